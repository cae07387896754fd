//! Temporary credentials. Every service that issues them is a mock on loopback.

use std::fs;

use super::mock::{ACCESS_KEY, Fault, Mock, Request};
use super::{fails, succeeds, use_bucket};
use crate::process::Cluster;

const ROLES: &str = "/latest/meta-data/iam/security-credentials/";
const ENABLED: (&str, &str) = ("AWS_EC2_METADATA_DISABLED", "false");

/// Starts a node without an access key. The metadata and STS endpoints both point to the mock `issuer`, so no default is
/// contacted.
fn without_key(bucket: &Mock, issuer: &Mock, variables: &[(&str, &str)]) -> Cluster {
    Cluster::placed(1, &["--loglevel", "debug"], |node| {
        use_bucket(node, bucket);
        node.variables.retain(|(name, _)| !name.starts_with("AWS_"));
        let endpoints = ["AWS_EC2_METADATA_SERVICE_ENDPOINT", "AWS_ENDPOINT_URL_STS"]
            .map(|name| (name, issuer.endpoint.as_str()));
        for (name, value) in endpoints.iter().chain(variables) {
            node.variables.push((name.to_string(), value.to_string()));
        }
    })
}

fn json(token: usize, year: u32) -> Fault {
    let fields = serde_json::json!({
        "AccessKeyId": ACCESS_KEY,
        "SecretAccessKey": "hush",
        "Token": format!("hush-{token}"),
        "Expiration": format!("{year}-01-01T00:00:00Z"),
    });
    Fault::Answer(fields.to_string())
}

fn has_header(request: &Request, start: &str) -> bool {
    request.head.iter().any(|line| line.starts_with(start))
}

/// Makes `issuer` act as an EC2 metadata service. `issue(n)` produces the response to the n-th credentials request.
fn serve_metadata(issuer: &Mock, version: u8, issue: fn(usize) -> Fault) {
    let mut count = 0;
    issuer.intercept(move |request| {
        Some(match (request.method.as_str(), request.key.as_str()) {
            ("PUT", "/latest/api/token")
                if version == 2 && has_header(request, "x-aws-ec2-metadata-token-ttl-seconds") =>
            {
                Fault::Answer("hush".into())
            }
            _ if version == 2 && !has_header(request, "x-aws-ec2-metadata-token: hush") => {
                Fault::Refuse(401, "Unauthorized")
            }
            ("GET", ROLES) => Fault::Answer("shop\n".into()),
            ("GET", path) if path == format!("{ROLES}shop") => {
                count += 1;
                issue(count)
            }
            _ => Fault::Refuse(404, "NotFound"),
        })
    });
}

/// Makes the bucket refuse a token that was used before.
fn refuse_reuse(bucket: &Mock, code: &'static str) {
    let mut seen = std::collections::BTreeSet::new();
    bucket.intercept(move |request| {
        let is_new = seen.insert(request.query.get("X-Amz-Security-Token")?.clone());
        (!is_new).then_some(Fault::Refuse(400, code))
    });
}

#[test]
fn instance_role_credentials_are_renewed_during_a_backup() {
    let [bucket, issuer] = [(); 2].map(|()| Mock::start(None));
    // The metadata service must be reached without the proxy.
    let cluster = without_key(
        &bucket,
        &issuer,
        &[ENABLED, ("http_proxy", &bucket.endpoint)],
    );
    let node = &cluster.nodes[0];

    serve_metadata(&issuer, 2, |count| json(count, 3000));
    refuse_reuse(&bucket, "NotRetried");
    fails(node, "backup cached", "400 NotRetried");
    refuse_reuse(&bucket, "ExpiredToken");
    succeeds(node, "backup renewed-when-refused");

    serve_metadata(&issuer, 1, |count| json(count, 2000));
    refuse_reuse(&bucket, "NotRetried");
    succeeds(node, "backup renewed-when-due");

    bucket.intercept(|_| None);
    serve_metadata(&issuer, 2, |count| match count {
        1 => Fault::Refuse(503, "Busy"),
        2 => json(count, 2000),
        _ => Fault::Refuse(404, "NotFound"),
    });
    succeeds(node, "backups");
    fails(
        node,
        "backups",
        "the instance metadata service answered 404",
    );
    serve_metadata(&issuer, 2, |_| Fault::Answer("hush".into()));
    fails(node, "backups", "without valid credentials");
}

#[test]
fn the_instance_role_is_not_used_if_disabled_or_if_an_access_key_id_is_set() {
    let [bucket, issuer] = [(); 2].map(|()| Mock::start(None));
    serve_metadata(&issuer, 2, |count| json(count, 3000));
    for variables in [&[][..], &[ENABLED, ("AWS_ACCESS_KEY_ID", ACCESS_KEY)]] {
        let cluster = without_key(&bucket, &issuer, variables);
        fails(&cluster.nodes[0], "backup b", "no credentials");
    }
}

#[test]
fn container_and_web_identity_credentials_reread_their_token_file() {
    let [bucket, issuer] = [(); 2].map(|()| Mock::start(None));
    issuer.intercept(|request| {
        let form = "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleArn=shop&RoleSessionName=redynamo&WebIdentityToken=hush2";
        Some(if request.key == "/pod" && has_header(request, "authorization: hush2") {
            json(1, 3000)
        } else if request.body == form.as_bytes() {
            Fault::Answer(format!(
                "<Response xmlns='sts'><Credentials><AccessKeyId>{ACCESS_KEY}</AccessKeyId><SecretAccessKey>hush</SecretAccessKey>\
                 <SessionToken>hush</SessionToken><Expiration>3000-01-01T00:00:00Z</Expiration></Credentials></Response>"
            ))
        } else {
            Fault::Refuse(400, "InvalidIdentityToken")
        })
    });
    let url = format!("{}/pod", issuer.endpoint);
    for (source, file_variable) in [
        (("AWS_ROLE_ARN", "shop"), "AWS_WEB_IDENTITY_TOKEN_FILE"),
        (
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", url.as_str()),
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let cluster = without_key(
            &bucket,
            &issuer,
            &[source, (file_variable, file.to_str().unwrap())],
        );
        let node = &cluster.nodes[0];
        fails(node, "backups", "needs the token in");
        fs::write(&file, "hush1\n").unwrap();
        fails(node, "backups", "answered 400 InvalidIdentityToken");
        fs::write(&file, "hush2\n").unwrap();
        succeeds(node, "backups");
    }
}
