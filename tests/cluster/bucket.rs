//! Backups to an S3 bucket or a shared directory: schedules, restores and failures.

mod mock;
mod roles;
mod services;

use std::collections::BTreeMap;
use std::process::Output;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use self::mock::{ACCESS_KEY, Fault, Mock};
use super::archive::moment;
use super::backup::{fill, noise, seen, text};
use super::certificates::Certificates;
use super::process::{Cluster, Node, eventually, program};
use super::wire::Value;

fn use_bucket(node: &mut Node, bucket: &Mock) {
    let words = [
        "--backup-location",
        "s3://store/shop",
        "--backup-s3-endpoint",
        &bucket.endpoint,
    ];
    node.words.extend(
        words
            .into_iter()
            .chain(["--backup-s3-part-size", "5mb"])
            .map(str::to_owned),
    );
    let variables = [
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", "hush"),
        ("AWS_SESSION_TOKEN", "hush-token"),
    ];
    node.variables
        .extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
}

fn cluster(count: usize, bucket: &Mock, words: &[&str]) -> Cluster {
    Cluster::placed(count, &[&["--partitions", "16"], words].concat(), |node| {
        use_bucket(node, bucket)
    })
}

pub fn run(node: &Node, line: &str) -> Output {
    program()
        .args(line.split(' '))
        .args(["--port", &node.port.to_string()])
        .output()
        .unwrap()
}

#[track_caller]
pub fn succeeds(node: &Node, line: &str) -> Output {
    let output = run(node, line);
    assert!(output.status.success(), "{line}: {output:?}");
    output
}

/// Asserts that a subcommand fails with a one-line error, and neither prints nor logs a secret.
#[track_caller]
pub fn fails(node: &Node, line: &str, because: &str) {
    let output = run(node, line);
    let error = text(&output.stderr);
    assert!(
        output.status.code() == Some(1) && error.contains(because),
        "{line}: {output:?}"
    );
    assert_eq!(error.lines().count(), 1, "{error}");
    let shown = format!("{output:?}{}", node.log());
    assert!(
        !shown.contains("hush") && !shown.contains("X-Amz"),
        "{shown}"
    );
}

pub fn backups(node: &Node) -> Vec<serde_json::Value> {
    serde_json::from_slice(&succeeds(node, "backups --json").stdout).unwrap()
}

pub fn names(node: &Node) -> Vec<String> {
    backups(node)
        .iter()
        .map(|backup| backup["name"].as_str().unwrap().to_owned())
        .collect()
}

/// Writes enough data for a two-part upload, and returns a value that exceeds the part size.
fn fill_large(node: &Node) -> Value {
    let mut wire = node.wire();
    for key in 0..50 {
        wire.say(&format!("SET small:{key} {key}"));
    }
    assert_eq!(
        wire.call(&["SET", "large", &noise(0, 6_300_000)]),
        Value::from("OK")
    );
    wire.say("GET large")
}

#[test]
fn an_archive_in_a_bucket_loses_nothing_in_a_short_outage() {
    let bucket = Mock::start(None);
    let cluster = cluster(3, &bucket, &["--archive-keep", "1d"]);
    let node = &cluster.nodes[1];
    let large = fill_large(node);
    moment(&cluster);
    bucket.intercept(|request| (request.method == "PUT").then_some(Fault::Refuse(503, "SlowDown")));
    node.wire().say("SET small:1 during");
    std::thread::sleep(Duration::from_secs(2));
    node.wire().say("FLUSHALL");
    bucket.intercept(|_| None);
    moment(&cluster);
    succeeds(node, "restore exact --before flush");
    assert_eq!(node.wire().say("GET small:1"), "during".into());
    assert!(node.wire().say("GET large") == large);
    assert_eq!(names(node), [""; 0]);
}

#[test]
fn a_bucket_is_restored_into_larger_and_smaller_clusters_while_a_client_writes() {
    let bucket = Mock::start(None);
    let old = cluster(3, &bucket, &[]);
    fill(&mut old.nodes[0].wire());
    let before = seen(&mut old.nodes[0].wire());
    succeeds(&old.nodes[1], "backup nightly");
    let listed = &backups(&old.nodes[2])[0];
    assert!(
        listed["name"] == "nightly" && listed["verified"] == 3 && listed["complete"] == true,
        "{listed}"
    );
    fails(&old.nodes[0], "restore nightly", "is from this cluster");
    assert!(!old.nodes[0].dir.join("backups").exists());
    drop(old);

    for (count, partitions, line) in [
        (4, "32", "restore nightly"),
        (1, "4", "restore nightly anew"),
    ] {
        let new = cluster(count, &bucket, &["--partitions", partitions]);
        let mut wire = new.nodes[count - 1].wire();
        let mut written = 0;
        wire.say("SET string:7 newer");
        std::thread::scope(|scope| {
            let restore = scope.spawn(|| succeeds(&new.nodes[0], line));
            while !restore.is_finished() || written < 40 {
                assert_eq!(
                    wire.say(&format!("INCR live:{}", written % 40)),
                    Value::Int(written / 40 + 1)
                );
                written += 1;
            }
        });
        let counts = (0..40).map(|key| {
            wire.say(&format!("GETDEL live:{key}"))
                .text()
                .parse::<i64>()
                .unwrap()
        });
        assert_eq!(counts.sum::<i64>(), written);
        assert_eq!(wire.say("GETSET string:7 7"), Value::from("newer"));
        assert!(seen(&mut wire) == before, "{line}");
        fails(
            &new.nodes[0],
            "backup nightly",
            "another cluster has a backup of this name",
        );
    }
}

#[test]
fn a_multipart_backup_succeeds_although_each_request_fails_at_first() {
    let bucket = Mock::start(None);
    let mut attempts = BTreeMap::new();
    bucket.intercept(move |request| {
        request
            .query
            .retain(|name, _| name != "X-Amz-Date" && name != "X-Amz-Signature");
        let same = (
            request.method.clone(),
            request.key.clone(),
            request.query.clone(),
            request.range,
        );
        match (
            *attempts
                .entry(same)
                .and_modify(|count| *count += 1)
                .or_insert(1),
            request.method.as_str(),
        ) {
            (1, "POST") => Some(Fault::Refuse(200, "InternalError")),
            (1, "PUT") => Some(Fault::Refuse(503, "SlowDown")),
            (1, _) | (2, "POST") => Some(Fault::HangUp),
            _ => None,
        }
    });
    let cluster = cluster(1, &bucket, &[]);
    let node = &cluster.nodes[0];
    let large = fill_large(node);
    succeeds(node, "backup b");
    assert_eq!(bucket.state().largest_request, 5 << 20);
    node.wire().say("FLUSHALL");
    succeeds(node, "restore b anew");
    assert!(node.wire().say("GET large") == large);
    assert_eq!(node.wire().say("DBSIZE"), Value::Int(51));
}

#[test]
fn a_failed_backup_reports_its_cause_and_keeps_the_previous_backup() {
    let bucket = Mock::start(None);
    let cluster = cluster(1, &bucket, &["--loglevel", "debug"]);
    let node = &cluster.nodes[0];
    succeeds(node, "backup b");
    let good = bucket.state().objects.clone();
    let made = node.figure("redynamo_backup_last_success_time_seconds");
    fails(node, "backup s3://store/b", "backup-location");
    fails(node, "restore c", "there is no backup c in s3://store/shop");

    node.wire().say("CONFIG SET backup-s3-access-key wrong");
    fails(node, "backup b", "no credentials");
    node.wire().say("CONFIG SET backup-s3-secret-key hush");
    for line in ["backup b", "backups", "restore b"] {
        fails(node, line, "403 InvalidAccessKeyId: check the access key");
    }
    node.wire().call(&[
        "CONFIG",
        "SET",
        "backup-s3-access-key",
        "",
        "backup-s3-secret-key",
        "",
    ]);

    bucket.intercept(|request| {
        *request.body.get_mut(32)? ^= 1;
        None
    });
    fails(
        node,
        "backup b",
        "is damaged: a frame does not match its checksum",
    );
    fill_large(node);
    bucket.intercept(|request| {
        (request.query.get("partNumber")? == "2").then_some(Fault::Refuse(507, "Full"))
    });
    fails(node, "backup b", "507 Full");
    assert!(bucket.state().uploads.is_empty(), "the upload is aborted");
    bucket.intercept(|request| (request.query.get("partNumber")? == "2").then_some(Fault::HangUp));
    fails(node, "backup b", "the bucket cannot be reached");

    assert!(bucket.state().objects == good);
    assert_eq!(node.figure("redynamo_backup_failed"), 1);
    assert_eq!(
        node.figure("redynamo_backup_last_success_time_seconds"),
        made
    );
    assert!(
        node.figure("redynamo_backup_age_seconds") >= 7,
        "the retries alone took that long"
    );
    bucket.intercept(|_| None);
    succeeds(node, "backup b");
    assert_eq!(
        (
            bucket.data_files().len(),
            node.figure("redynamo_backup_failed")
        ),
        (1, 0)
    );
}

#[test]
fn a_damaged_or_incomplete_backup_is_restored_only_with_the_partial_option() {
    let bucket = Mock::start(None);
    let (old, new) = (cluster(3, &bucket, &[]), cluster(1, &bucket, &[]));
    let node = &new.nodes[0];
    let mut wire = old.nodes[0].wire();
    for key in 0..50 {
        assert_eq!(
            wire.say(&format!("DYNAMO.WITH W 3 SET key:{key} {key}")),
            Value::from("OK")
        );
    }
    succeeds(&old.nodes[0], "backup b");
    let files = bucket.data_files();
    bucket.state().objects.get_mut(&files[2]).unwrap().pop();
    for line in ["restore b", "restore b anew"] {
        fails(
            node,
            line,
            &format!("{} is damaged: it is truncated; add 'partial'", files[2]),
        );
    }
    assert_eq!(node.wire().say("DBSIZE"), Value::Int(0));
    assert!(
        text(&succeeds(node, "restore b partial").stderr).contains("is damaged and was left out")
    );
    assert_eq!(node.wire().say("DBSIZE"), Value::Int(50));

    bucket.state().objects.remove(&files[2]);
    succeeds(node, "restore b");
    bucket.state().objects.remove(&files[1]);
    node.wire().say("FLUSHALL");
    fails(
        node,
        "restore b anew",
        "incomplete: the backup lacks the files of node-",
    );
    assert_eq!(backups(node)[0]["complete"], false);
    succeeds(node, "restore b anew partial");
    assert_eq!(node.wire().say("DBSIZE"), Value::Int(50));
    bucket.state().objects.get_mut(&files[0]).unwrap().clear();
    fails(
        node,
        "restore b anew partial",
        "every file of the backup is damaged",
    );
}

#[test]
fn a_restore_interrupted_by_a_bucket_error_keeps_its_keys_and_can_be_repeated() {
    let bucket = Mock::start(None);
    let old = cluster(1, &bucket, &[]);
    for key in 0..50 {
        old.nodes[0].wire().call(&[
            "HSET",
            &format!("key:{key}"),
            "a",
            &noise(key, 100_000),
            "b",
            "1",
        ]);
    }
    succeeds(&old.nodes[0], "backup b");
    for line in ["restore b", "restore b anew"] {
        let new = cluster(1, &bucket, &[]);
        let mut wire = new.nodes[0].wire();
        let mut reads = 0;
        // Let the verification pass read the file's second byte range, then fail when the restore reads it.
        bucket.intercept(move |request| {
            reads += usize::from(request.range?.0 > 0);
            (reads > 1).then_some(Fault::Refuse(400, "ExpiredToken"))
        });
        fails(&new.nodes[0], line, "renew the session token");
        assert!((1..50).contains(&wire.say("DBSIZE").int()));
        bucket.intercept(|_| None);
        succeeds(&new.nodes[0], line);
        assert!(
            (0..50).all(|key| wire.say(&format!("HLEN key:{key}")) == Value::Int(2)),
            "{line}"
        );
    }
}

#[test]
fn the_certificate_of_a_bucket_is_verified() {
    let own = Certificates::new();
    let other = Certificates::new();
    let chain = vec![CertificateDer::from_pem_file(own.path("node.crt")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(own.path("node.key")).unwrap();
    #[allow(deprecated, reason = "ring is the only provider that is built")]
    let tls = ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let bucket = Mock::start(Some(Arc::new(tls)));
    let trusting = |authority: &Certificates| {
        cluster(
            1,
            &bucket,
            &["--backup-s3-ca-cert-file", &authority.path("ca.crt")],
        )
    };
    fails(
        &trusting(&other).nodes[0],
        "backup b",
        "TLS with the bucket failed",
    );
    succeeds(&trusting(&own).nodes[0], "backup b");
}

#[test]
fn a_bucket_certificate_from_an_expired_ca_is_rejected() {
    let [authority_key, key] = [(); 2].map(|()| rcgen::KeyPair::generate().unwrap());
    let mut authority = rcgen::CertificateParams::default();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let issuer = rcgen::Issuer::new(authority.clone(), &authority_key);
    let server = rcgen::CertificateParams::new(["127.0.0.1", "localhost"].map(str::to_owned));
    let chain = vec![
        server
            .unwrap()
            .signed_by(&key, &issuer)
            .unwrap()
            .der()
            .clone(),
    ];
    #[allow(deprecated, reason = "ring is the only provider that is built")]
    let tls = ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into()))
        .unwrap();
    let bucket = Mock::start(Some(Arc::new(tls)));
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut trust_until = |year| {
        authority.not_after = rcgen::date_time_ymd(year, 1, 1);
        std::fs::write(&file, authority.self_signed(&authority_key).unwrap().pem()).unwrap();
    };
    trust_until(4000);
    let cluster = cluster(
        1,
        &bucket,
        &["--backup-s3-ca-cert-file", file.path().to_str().unwrap()],
    );
    succeeds(&cluster.nodes[0], "backup b");
    trust_until(2000);
    fails(&cluster.nodes[0], "backup b", "TLS with the bucket failed");
}

fn set_schedule(cluster: &Cluster, schedule: &str) {
    for node in &cluster.nodes {
        assert_eq!(
            node.wire()
                .call(&["CONFIG", "SET", "backup-schedule", schedule]),
            Value::from("OK")
        );
    }
}

/// Runs scheduled backups until the first has expired, then restores the newest.
fn rotate(cluster: &Cluster) {
    let node = &cluster.nodes[0];
    node.wire().say("SET key value");
    succeeds(node, "backup manual");
    set_schedule(cluster, "*/2 * * * * *");
    eventually("a scheduled backup", || names(node).len() > 1);
    let first = names(node).remove(0);
    eventually("the first one has expired", || {
        !names(node).contains(&first)
    });
    assert!((2..4).contains(&node.figure("redynamo_backup_age_limit_seconds")));
    set_schedule(cluster, "");
    let is_idle = |node: &Node| node.wire().say("DYNAMO.BACKUP").field("running").int() == 0;
    eventually("the last one has ended", || {
        cluster.nodes.iter().all(is_idle)
    });
    let mut kept = backups(node);
    assert_eq!(kept.pop().unwrap()["name"], "manual");
    let newest = kept
        .iter()
        .rfind(|backup| backup["verified"] == cluster.nodes.len() || backup["complete"] == true);
    node.wire().say("DEL key");
    succeeds(
        node,
        &format!("restore {} anew", newest.unwrap()["name"].as_str().unwrap()),
    );
    assert_eq!(node.wire().say("GET key"), Value::from("value"));
}

#[test]
fn scheduled_backups_rotate_in_a_bucket() {
    let bucket = Mock::start(None);
    rotate(&cluster(3, &bucket, &["--backup-keep", "1"]));
}

#[test]
fn scheduled_backups_rotate_beside_an_archive() {
    let bucket = Mock::start(None);
    let cluster = cluster(3, &bucket, &["--archive-keep", "1d", "--backup-keep", "1"]);
    rotate(&cluster);
    assert!(
        backups(&cluster.nodes[0])
            .iter()
            .all(|it| it["archive"].is_string())
    );
}

#[test]
fn scheduled_backups_rotate_in_a_shared_directory() {
    let dir = tempfile::tempdir().unwrap();
    rotate(&Cluster::of(
        2,
        &[
            "--backup-keep",
            "1",
            "--backup-location",
            dir.path().to_str().unwrap(),
        ],
    ));
    assert_eq!(dir.path().join("manual").read_dir().unwrap().count(), 4);
}

#[test]
fn scheduled_backups_rotate_in_the_data_directory_and_their_age_survives_a_restart() {
    let mut cluster = Cluster::of(1, &["--backup-keep", "1"]);
    rotate(&cluster);
    let node = &mut cluster.nodes[0];
    assert_eq!(node.dir.join("backups").read_dir().unwrap().count(), 2);
    let made = node.figure("redynamo_backup_last_success_time_seconds");
    node.terminate();
    assert!(
        made > 0
            && node
                .serve()
                .figure("redynamo_backup_last_success_time_seconds")
                == made
    );
}
