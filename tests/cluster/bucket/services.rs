//! S3-compatible services other than Amazon's, and HTTP proxies.

use std::sync::Arc;

use redynamo::config::{SharedLocation, Sources};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;

use super::mock::{Fault, Mock};
use super::{cluster, fails, fill_large, names, succeeds, use_bucket};
use crate::process::Cluster;

#[test]
fn s3_responses_are_parsed_in_any_xml_namespace() {
    let bucket = Mock::start(None);
    let cluster = cluster(1, &bucket, &[]);
    let node = &cluster.nodes[0];
    bucket.state().namespace = Some("");
    fill_large(node);
    succeeds(node, "backup b-1");
    bucket.state().namespace = Some("xmlns='http://doc.s3.amazonaws.com/2006-03-01'");
    assert_eq!(names(node), ["b-1"]);

    let list = |page: &'static str| {
        bucket.intercept(move |request| {
            (request.query.get("prefix")? == "shop/").then(|| Fault::Answer(page.into()))
        });
    };
    list(
        "<?xml version='1.0'?>\n<s:ListBucketResult xmlns:s='x'> <s:CommonPrefixes><s:Prefix>shop%2Fb&#45;<![CDATA[1/]]>\
         </s:Prefix></s:CommonPrefixes><s:NextContinuationToken/><s:EncodingType>url</s:EncodingType></s:ListBucketResult>",
    );
    assert_eq!(names(node), ["b-1"]);
    for page in [
        "",
        "<html/>",
        "<ListBucketResult>",
        "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
    ] {
        list(page);
        fails(node, "backups", "no valid listing");
    }
}

#[test]
fn a_self_signed_certificate_must_be_trusted_and_name_the_host() {
    for (host, is_right) in [("127.0.0.1", true), ("other.test", false)] {
        let [key, other_key] = [(); 2].map(|()| rcgen::KeyPair::generate().unwrap());
        let mut params = rcgen::CertificateParams::new([host.to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let [own, other] = [&key, &other_key].map(|key| params.self_signed(key).unwrap());
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        #[allow(deprecated, reason = "ring is the only provider that is built")]
        let tls = ServerConfig::builder()
            .with_no_client_auth()
            .with_single_cert(vec![own.der().clone()], key);
        let bucket = Mock::start(Some(Arc::new(tls.unwrap())));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, own.pem()).unwrap();
        let words = ["--backup-s3-ca-cert-file", file.path().to_str().unwrap()];
        let cluster = cluster(1, &bucket, &words);
        if is_right {
            succeeds(&cluster.nodes[0], "backup b");
        } else {
            fails(&cluster.nodes[0], "backup b", "not valid for name");
        }
        std::fs::write(&file, other.pem()).unwrap();
        fails(&cluster.nodes[0], "backup b", "TLS with the bucket failed");
    }
}

#[test]
fn s3_requests_use_the_proxy_for_their_url_scheme() {
    let [bucket, right, wrong] = [(); 3].map(|()| Mock::start(None));
    let cluster = Cluster::placed(1, &[], |node| {
        use_bucket(node, &bucket);
        for (name, proxy) in [("http_proxy", &right), ("HTTPS_PROXY", &wrong)] {
            let url = proxy.endpoint.replace("//", "//ann:p%40ss@");
            node.variables.push((name.into(), url));
        }
    });
    right.intercept(|request| {
        let has_login = request
            .head
            .iter()
            .any(|it| it.ends_with("Basic YW5uOnBAc3M="));
        (request.method == "CONNECT" && !has_login).then_some(Fault::Refuse(407, "NoLogin"))
    });
    succeeds(&cluster.nodes[0], "backup b");
    assert_eq!(right.data_files().len(), 1);
}

/// Returns the proxy that `variables` select for `url`, without opening a connection.
fn proxy_for(url: &str, variables: &str) -> Option<String> {
    let pairs = variables.split(';').filter_map(|pair| pair.split_once('='));
    let sources = Sources {
        stdin: Some("backup-location s3://b".into()),
        environment: pairs
            .map(|(name, value)| (name.into(), value.into()))
            .collect(),
        ..Sources::default()
    };
    let location = sources.load().unwrap().config().backup.location.clone();
    let Some(SharedLocation::Bucket(bucket)) = location else {
        panic!("{location:?}");
    };
    bucket
        .proxies
        .for_url(&url.parse().unwrap())
        .map(str::to_owned)
}

#[test]
fn proxy_variables_are_read_as_by_curl() {
    for (variables, proxy) in [
        ("http_proxy=a", None),
        ("HTTPS_PROXY=a;all_proxy=b", Some("a")),
        ("HTTPS_PROXY=a;https_proxy=b", Some("b")),
        ("https_proxy=;ALL_PROXY=b", Some("b")),
    ] {
        assert_eq!(proxy_for("https://s3.test", variables).as_deref(), proxy);
    }
    for (host, covering, others) in [
        (
            "s3.shop.test",
            "* SHOP.test .shop.test *.test s3.shop.test. shop.test:443",
            "hop.test s3 shop.test:80 .",
        ),
        (
            "127.1.2.3",
            "127.1.2.3 127.0.0.0/8 127.* 127.",
            "2.3 127.0.0.0/16 ::/0 127.1.2.3/x",
        ),
        ("[::1]:9", "::1 [::1] [::1]:9 ::/64", "::2 fd00::/8"),
    ] {
        let is_direct = |entry| {
            let variables = format!("all_proxy=a;NO_PROXY=localhost, {entry} ,");
            proxy_for(&format!("https://{host}"), &variables).is_none()
        };
        assert!(covering.split(' ').all(is_direct), "{host}");
        assert!(!others.split(' ').any(is_direct), "{host}");
    }
}
