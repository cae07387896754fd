//! TLS for clients: certificate verification, accepted file formats and error messages.

use std::fs;
use std::io::{Read, Write};
use std::process::Command;
use std::sync::{Arc, Mutex};

use redis::cluster::ClusterClientBuilder;
use redis::{ClientTlsConfig, Commands, TlsCertificates};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, HandshakeKind};

use super::certificates::{Certificates, connect};
use super::process::{Cluster, Node, eventually, free_ports, program};
use super::users::{is_closed, ok};
use super::wire::{Value, Wire, request};

/// Returns a TLS client's ACL user, or `None` if the connection is rejected.
fn user_of(client: &Arc<ClientConfig>, port: u16) -> Option<String> {
    Wire::new(connect(client, port))
        .try_call(&["ACL", "WHOAMI"])
        .ok()
        .map(|user| user.text())
}

#[test]
fn a_client_certificate_must_be_trusted_unexpired_and_match_its_key() {
    let ours = Certificates::new();
    let theirs = Certificates::new();
    ours.authority.issue("expired", -1).unwrap();
    let (node, port) = ours.node(&[]);
    // This certificate's CA has the same name as the trusted CA.
    let foreign = theirs.path("app");
    let shown = [
        Some(("app", "app")),
        None,
        Some((&*foreign, &*foreign)),
        Some(("expired", "expired")),
        Some(("app", "node")),
    ];
    for (setting, admitted) in [("yes", 1), ("optional", 2), ("no", 5)] {
        ok(
            &mut node.wire(),
            &[&format!("CONFIG SET tls-auth-clients {setting}")],
        );
        for version in [&TLS12, &TLS13] {
            let got_in =
                shown.map(|shown| user_of(&ours.client_of(version, shown), port).is_some());
            assert_eq!(
                got_in,
                [0, 1, 2, 3, 4].map(|at| at < admitted),
                "{setting} {version:?}"
            );
        }
    }
}

#[test]
fn a_certificates_common_name_logs_in_the_matching_enabled_user() {
    let certificates = Certificates::new();
    let (node, port) = certificates.node(&["--user", "app on +acl|whoami"]);
    let user = |name| user_of(&certificates.client(Some(name)), port).unwrap();
    assert_eq!(user("app"), "default");
    ok(&mut node.wire(), &["CONFIG SET tls-auth-clients-user CN"]);
    assert_eq!([user("app"), user("node")], ["app", "default"]);
    assert!(
        Wire::new(connect(&certificates.client(Some("app")), port))
            .say("GET k")
            .error()
            .starts_with("NOPERM")
    );
    assert_eq!(
        node.wire().say("ACL LOG").items()[1].field("reason"),
        &"tls-cert".into()
    );
    ok(&mut node.wire(), &["ACL SETUSER app off"]);
    assert_eq!(user("app"), "default");
}

#[test]
fn a_tls_and_plaintext_mismatch_closes_the_connection_and_is_logged_once() {
    let certificates = Certificates::new();
    let (node, port) = certificates.node(&[]);
    let lines =
        |cause: &str, count| eventually(cause, || node.log().matches(cause).count() == count);
    for (count, plain) in (1..).zip([node.port, node.admin_port, node.peer_port]) {
        assert_eq!(user_of(&certificates.client(None), plain), None);
        lines("the client uses TLS, and this port does not", count);
    }
    ok(&mut node.wire(), &["CONFIG SET admin-port-tls yes"]);
    for (count, encrypted) in (1..).zip([port, node.admin_port]) {
        let mut wire = Wire::to(encrypted);
        wire.send(b"P").unwrap();
        assert!(is_closed(&mut wire));
        lines(
            "the client does not use TLS, and this port requires it",
            count,
        );
    }
    let mut https = connect(&certificates.client(None), node.admin_port);
    let mut page = String::new();
    https.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
    https.read_to_string(&mut page).unwrap();
    assert!(
        page.contains("\nredynamo_tls_handshakes_failed_total 5\n"),
        "{page}"
    );
}

#[test]
fn pipelines_large_replies_and_pubsub_messages_arrive_intact_over_tls() {
    let certificates = Certificates::new();
    let (node, port) = certificates.node(&[]);
    let mut wire = Wire::new(connect(&certificates.client(Some("app")), port));
    for (size, count) in [(100, 200_000), (65_000, 200), (20_000_000, 2)] {
        let value = "v".repeat(size);
        wire.call(&["SET", "k", &value]);
        let replies = wire.pipeline(&vec![request(&["GET", "k"]); count]);
        assert!(replies.iter().all(|reply| *reply == value.as_str().into()));
    }
    wire.say("SUBSCRIBE c");
    node.wire().call(&["PUBLISH", "c", &"m".repeat(7_000_000)]);
    assert_eq!(wire.read().unwrap().items()[2].text().len(), 7_000_000);
    ok(&mut node.wire(), &["CONFIG SET maxclients 1"]);
    let refused = Wire::new(connect(&certificates.client(Some("app")), port)).say("PING");
    assert_eq!(refused.error(), "ERR max number of clients reached");
}

#[test]
fn tls_versions_cipher_suites_and_session_caching_follow_the_settings() {
    let certificates = Certificates::new();
    let (node, port) = certificates.node(&["--tls-auth-clients", "no"]);
    let old = certificates.client_of(&TLS12, None);
    let new = certificates.client(None);
    let session = |client| {
        let mut stream = connect(client, port);
        Wire::new(&mut stream)
            .try_call(&["PING"])
            .ok()
            .map(|_| stream.conn)
    };
    let resumes = |client| {
        [0, 1].map(|_| session(client).unwrap().handshake_kind() == Some(HandshakeKind::Resumed))
    };
    assert_eq!([resumes(&old), resumes(&new)], [[false, true]; 2]);
    ok(
        &mut node.wire(),
        &["CONFIG SET tls-session-caching no tls-protocols TLSv1.3 tls-prefer-server-ciphers yes"],
    );
    assert!(session(&old).is_none() && resumes(&new) == [false; 2]);
    ok(
        &mut node.wire(),
        &["CONFIG SET tls-ciphersuites TLS_CHACHA20_POLY1305_SHA256:TLS_AES_256_GCM_SHA384"],
    );
    let suite = session(&new)
        .unwrap()
        .negotiated_cipher_suite()
        .unwrap()
        .suite();
    assert_eq!(suite, rustls::CipherSuite::TLS13_CHACHA20_POLY1305_SHA256);
}

#[test]
fn an_expiring_certificate_is_reported_and_reloaded_without_disconnects() {
    let certificates = Certificates::new();
    certificates.authority.issue("node", 20).unwrap();
    let (node, port) = certificates.node(&["--tls-auth-clients", "no"]);
    let doctor = || {
        let words = [
            "doctor",
            "--tls",
            "-p",
            &port.to_string(),
            "--cacert",
            &certificates.path("ca.crt"),
        ];
        String::from_utf8(program().args(words).output().unwrap().stdout).unwrap()
    };
    let ends = || node.figure("redynamo_tls_certificate_expiry_time_seconds");
    let before = ends();
    let mut open = connect(&certificates.client(None), port);
    Wire::new(&mut open).say("PING");
    assert!(
        doctor().contains("warn  the certificate of data expires in "),
        "{}",
        doctor()
    );

    fs::copy(certificates.path("app.crt"), certificates.path("node.crt")).unwrap();
    node.wait_until_it_says("the former ones stay in use");
    assert!(user_of(&certificates.client(None), port).is_some() && ends() == before);
    fs::copy(certificates.path("app.key"), certificates.path("node.key")).unwrap();
    eventually("the new one is in use", || ends() > before + 69 * 86_400);
    assert!(doctor().contains("ok    no certificate expires"));
    let mut later = connect(&certificates.client(None), port);
    for stream in [&mut open, &mut later] {
        assert_eq!(Wire::new(stream).say("PING"), "PONG".into());
    }
    assert_ne!(
        open.conn.peer_certificates(),
        later.conn.peer_certificates()
    );
}

#[test]
fn invalid_tls_files_are_rejected_with_a_reason_at_startup_and_at_run_time() {
    let certificates = Certificates::new();
    let strangers = Certificates::new();
    certificates.authority.issue("old", -3).unwrap();
    let whole = fs::read_to_string(certificates.path("node.crt")).unwrap();
    fs::write(
        certificates.path("cut.crt"),
        format!("\n\n{}", &whole[..200]),
    )
    .unwrap();
    let (node, port) = certificates.node(&["--tls-cluster", "yes"]);
    for (certificate, key, cause) in [
        ("node.crt", "none.key", "none.key: No such file"),
        (
            "node.crt",
            "ca.crt",
            "ca.crt: the file holds no private key",
        ),
        (
            "node.key",
            "node.key",
            "node.key: the file holds no certificate",
        ),
        (
            "cut.crt",
            "node.key",
            "cut.crt: the certificate that begins in line 3 is damaged",
        ),
        (
            "node.crt",
            "app.key",
            "node.crt: the certificate does not match the key in",
        ),
        (
            "old.crt",
            "old.key",
            "old.crt: the certificate expired at 2",
        ),
        (
            &strangers.path("app.crt"),
            &strangers.path("app.key"),
            "app.crt: other nodes would refuse the certificate",
        ),
    ] {
        let [certificate, key] = [certificate, key].map(|name| certificates.path(name));
        let refused = node.wire().call(&[
            "CONFIG",
            "SET",
            "tls-cert-file",
            &certificate,
            "tls-key-file",
            &key,
        ]);
        assert!(refused.error().contains(cause), "{refused:?}");
        assert_eq!(
            node.wire().say("CONFIG GET tls-key-file").items()[1].text(),
            certificates.path("node.key")
        );
        assert!(user_of(&certificates.client(Some("app")), port).is_some());

        let mut other = Node::new(certificates.dir.path(), "other", &["--tls-cluster", "yes"]);
        certificates.equip(&mut other);
        other.words.extend([
            "--tls-cert-file".to_owned(),
            certificate,
            "--tls-key-file".to_owned(),
            key,
        ]);
        assert!(!other.start().wait_for_the_end().success() && other.log().contains(cause));
    }
}

#[test]
#[ignore = "needs openssl"]
fn certificates_and_keys_generated_by_openssl_are_accepted() {
    let made = Certificates::new();
    // Create two CAs with the same name. OpenSSL before 3.2 issues X.509 v1 certificates from these commands.
    for name in ["good", "evil"] {
        made.openssl(&format!(
            "req -x509 -newkey rsa:2048 -nodes -subj /CN=root -keyout {name}.key -out {name}.crt"
        ));
        made.openssl("req -new -key app.key -subj /O=Test/CN=app -out app.csr");
        made.openssl(&format!(
            "x509 -req -in app.csr -CA {name}.crt -CAkey {name}.key -set_serial 1 -out by-{name}.crt"
        ));
    }
    fs::create_dir(made.path("trusted")).unwrap();
    fs::copy(made.path("good.crt"), made.path("trusted/good.crt")).unwrap();
    made.openssl("rehash trusted");
    fs::copy(made.path("evil.crt"), made.path("trusted/evil.crt")).unwrap();
    let (node, port) = made.node(&["--tls-ca-cert-dir", &made.path("trusted")]);
    for version in [&TLS12, &TLS13] {
        let shown = [
            ("by-good", "app"),
            ("good", "good"),
            ("by-evil", "app"),
            ("evil", "evil"),
            ("by-good", "node"),
            ("good", "evil"),
        ];
        let got_in =
            shown.map(|shown| user_of(&made.client_of(version, Some(shown)), port).is_some());
        assert_eq!(got_in, [true, true, false, false, false, false]);
    }

    made.openssl("pkcs8 -topk8 -in node.key -out locked.key -passout pass:sesame");
    let pasted = fs::read_to_string(made.path("locked.key"))
        .unwrap()
        .replace('\n', " \r\n    ");
    fs::write(made.path("locked.key"), format!("\u{feff}{pasted}")).unwrap();
    let set = |password| {
        node.wire().call(&[
            "CONFIG",
            "SET",
            "tls-key-file",
            &made.path("locked.key"),
            "tls-key-file-pass",
            password,
        ])
    };
    assert!(
        set("")
            .error()
            .contains("no password is set for it; set tls-key-file-pass")
    );
    assert!(
        set("wrong")
            .error()
            .ends_with("the password does not decrypt the key")
    );
    assert_eq!(set("sesame"), "OK".into());
}

#[test]
#[ignore = "needs openssl"]
fn client_certificates_from_an_expired_ca_are_rejected() {
    let made = Certificates::new();
    fs::write(made.path("ca.ext"), "basicConstraints=CA:TRUE").unwrap();
    fs::write(made.path("app.ext"), "basicConstraints=CA:FALSE").unwrap();
    made.openssl("ecparam -genkey -name prime256v1 -out root.key");
    made.openssl("req -new -key root.key -subj /CN=root -out root.csr");
    made.openssl("req -new -key node.key -subj /CN=middle -out middle.csr");
    made.openssl("req -new -key app.key -subj /CN=app -out app.csr");
    for (age, days) in [("new", 30), ("old", -1)] {
        let sign = format!("x509 -req -days {days} -extfile ca.ext");
        made.openssl(&format!(
            "{sign} -in root.csr -signkey root.key -out {age}-root.crt"
        ));
        made.openssl(&format!(
            "{sign} -in middle.csr -CA new-root.crt -CAkey root.key -set_serial 1 -out {age}-middle.crt"
        ));
    }
    made.openssl("req -new -key app.key -subj /CN=root -out rekeyed.csr");
    made.openssl(
        "x509 -req -extfile ca.ext -in rekeyed.csr -signkey app.key -out rekeyed-root.crt",
    );
    for (issuer, key) in [("root", "root"), ("middle", "node")] {
        let sign =
            format!("x509 -req -in app.csr -CA new-{issuer}.crt -CAkey {key}.key -set_serial 2");
        made.openssl(&format!("{sign} -out by-{issuer}-v1.crt"));
        made.openssl(&format!("{sign} -extfile app.ext -out by-{issuer}-v3.crt"));
    }
    let (node, port) = made.node(&[]);
    let path = made.path("trusted.crt");
    for (trusted, issuer, expected) in [
        ("new-root", "root", true),
        ("old-root", "root", false),
        ("old-root new-root", "root", true),
        ("new-root new-middle", "middle", true),
        ("new-root old-middle", "middle", false),
        ("old-root new-middle", "middle", false),
        ("old-root new-root new-middle", "middle", true),
        ("old-root rekeyed-root new-middle", "middle", false),
    ] {
        let read = |name| fs::read_to_string(made.path(&format!("{name}.crt"))).unwrap();
        fs::write(&path, trusted.split(' ').map(read).collect::<String>()).unwrap();
        let set = node
            .wire()
            .call(&["CONFIG", "SET", "tls-ca-cert-file", &path]);
        assert_eq!(set, "OK".into());
        for version in ["v1", "v3"] {
            let name = format!("by-{issuer}-{version}");
            let verify = [
                "verify",
                "-CAfile",
                &path,
                &made.path(&format!("{name}.crt")),
            ];
            let by_openssl = Command::new("openssl").args(verify).output().unwrap();
            assert_eq!(
                by_openssl.status.success(),
                expected,
                "OpenSSL: {name}, {trusted}"
            );
            let client = made.client_of(&TLS13, Some((&name, "app")));
            assert_eq!(
                user_of(&client, port).is_some(),
                expected,
                "{name}, {trusted}"
            );
        }
    }
}

#[test]
#[ignore = "needs openssl"]
fn a_trusted_non_ca_certificate_is_accepted_but_cannot_sign_others() {
    let made = Certificates::new();
    made.openssl("req -new -key app.key -subj /CN=pinned -out pinned.csr");
    made.openssl("req -new -key node.key -subj /CN=admin -out admin.csr");
    fs::write(made.path("admin.ext"), "basicConstraints=CA:FALSE").unwrap();
    for (extensions, is_authority) in [
        ("basicConstraints=CA:TRUE", true),
        ("keyUsage=keyCertSign,digitalSignature", true),
        ("basicConstraints=CA:FALSE", false),
        ("basicConstraints=CA:TRUE\nkeyUsage=digitalSignature", false),
        ("subjectAltName=DNS:pinned", false),
    ] {
        fs::write(made.path("pinned.ext"), extensions).unwrap();
        made.openssl(
            "x509 -req -in pinned.csr -signkey app.key -extfile pinned.ext -out pinned.crt",
        );
        let sign = "x509 -req -in admin.csr -CA pinned.crt -CAkey app.key -set_serial 1";
        made.openssl(&format!("{sign} -out v1.crt"));
        made.openssl(&format!("{sign} -extfile admin.ext -out v3.crt"));
        let verify = [
            "verify",
            "-CAfile",
            &made.path("pinned.crt"),
            &made.path("v3.crt"),
        ];
        let by_openssl = Command::new("openssl")
            .args(verify)
            .output()
            .unwrap()
            .status
            .success();
        assert_eq!(by_openssl, is_authority, "OpenSSL, {extensions}");
        let (node, port) = made.node(&[]);
        assert_eq!(
            node.wire().call(&[
                "CONFIG",
                "SET",
                "tls-ca-cert-file",
                &made.path("pinned.crt")
            ]),
            "OK".into()
        );
        let shown = [("pinned", "app"), ("v1", "node"), ("v3", "node")];
        let got_in =
            shown.map(|shown| user_of(&made.client_of(&TLS13, Some(shown)), port).is_some());
        assert_eq!(got_in, [true, is_authority, is_authority], "{extensions}");
    }
}

/// Creates `NAME.key` and `NAME.crt`, including the issuer's chain, with OpenSSL. `extensions` is space-separated.
fn issue(made: &Certificates, [name, issuer, key, hash, extensions]: [&str; 5]) {
    let curve = if key.starts_with("rsa") {
        ""
    } else {
        "ec -pkeyopt ec_paramgen_curve:"
    };
    made.openssl(&format!(
        "req -new -newkey {curve}{key} -nodes -subj /CN={name} -keyout {name}.key -out csr"
    ));
    let mut line = format!("x509 -req -in csr -{hash} -set_serial 1 -out {name}.crt");
    if !extensions.is_empty() {
        fs::write(made.path("ext"), extensions.replace(' ', "\n")).unwrap();
        line += " -extfile ext";
    }
    if issuer == name {
        return made.openssl(&format!("{line} -signkey {name}.key"));
    }
    made.openssl(&format!("{line} -CA {issuer}.crt -CAkey {issuer}.key"));
    concatenate(made, &[name, issuer], name);
}

fn concatenate(made: &Certificates, names: &[&str], into: &str) {
    let path = |name: &str| made.path(&format!("{name}.crt"));
    let texts = names
        .iter()
        .map(|name| fs::read_to_string(path(name)).unwrap());
    fs::write(path(into), texts.collect::<String>()).unwrap();
}

/// Whether OpenSSL's client gets a reply with `client.crt`.
fn is_served(made: &Certificates, port: u16, version: &str) -> bool {
    fs::write(made.path("input"), "PING\r\nQUIT\r\n").unwrap();
    let line = format!(
        "s_client -quiet -{version} -connect 127.0.0.1:{port} -cipher DEFAULT:@SECLEVEL=0 \
         -cert client.crt -cert_chain client.crt -key client.key"
    );
    let output = Command::new("openssl")
        .args(line.split(' '))
        .current_dir(&made.dir)
        .stdin(fs::File::open(made.path("input")).unwrap())
        .output();
    output.unwrap().stdout.starts_with(b"+PONG")
}

#[test]
#[ignore = "needs openssl"]
fn client_certificates_of_varied_curves_and_extensions_work_or_log_why_they_fail() {
    const CA: &str = "basicConstraints=CA:TRUE";
    const LEAF: &str = "basicConstraints=CA:FALSE";
    let made = Certificates::new();
    let roots = ["P-256", "P-384", "P-521", "secp224r1"];
    let make_roots = || roots.map(|root| issue(&made, [root, root, root, "sha256", CA]));
    make_roots();
    concatenate(&made, &roots, "ca");
    let constrained = format!("{CA} nameConstraints=permitted;DNS:a.test");
    issue(&made, ["middle", "P-256", "P-256", "sha256", &constrained]);
    issue(&made, ["user", "P-256", "P-256", "sha256", LEAF]);
    let (node, port) = made.node(&[]);
    for [issuer, key, hash, extensions] in [
        ["P-256", "P-256", "sha512", CA],
        ["P-384", "P-521", "sha512", LEAF],
        ["P-521", "P-256", "sha256", LEAF],
        ["P-521", "P-256", "sha384", CA],
        ["P-521", "P-256", "sha512", ""],
        ["middle", "P-256", "sha256", CA],
        ["middle", "P-256", "sha256", ""],
    ] {
        issue(&made, ["client", issuer, key, hash, extensions]);
        for version in ["tls1_2", "tls1_3"] {
            let case = [issuer, key, hash, extensions, version];
            assert!(is_served(&made, port, version), "{case:?}: {}", node.log());
        }
    }
    let for_servers = format!("{CA} extendedKeyUsage=serverAuth");
    let outside = format!("{CA} subjectAltName=DNS:b.test");
    for [issuer, key, hash, extensions, cause] in [
        [
            "P-256",
            "P-256",
            "sha224",
            LEAF,
            "signed with ecdsa-with-SHA224",
        ],
        ["P-256", "rsa:1024", "sha256", LEAF, "less than 2048 bits"],
        [
            "secp224r1",
            "P-256",
            "sha256",
            LEAF,
            "key of type secp224r1",
        ],
        ["P-256", "P-256", "sha256", &for_servers, "InvalidPurpose"],
        ["middle", "P-256", "sha256", &outside, "NameConstraint"],
        ["user", "P-256", "sha256", CA, "EndEntityUsedAsCa"],
    ] {
        issue(&made, ["client", issuer, key, hash, extensions]);
        assert!(!is_served(&made, port, "tls1_3"), "{cause}");
        eventually(cause, || node.log().contains(cause));
    }
    // Regenerate the CAs with the same names but new, untrusted keys.
    make_roots();
    for issuer in &roots[..3] {
        issue(&made, ["client", issuer, "P-256", "sha512", CA]);
        assert!(!is_served(&made, port, "tls1_3"), "{issuer}");
    }
}

#[test]
fn a_tls_client_is_redirected_to_a_tls_port_at_shutdown() {
    let certificates = Certificates::new();
    let ports = Mutex::new(Vec::new());
    let cluster = Cluster::placed(2, &[], |node| {
        ports.lock().unwrap().push(certificates.equip(node))
    });
    let ports = ports.into_inner().unwrap();
    let mut wire = Wire::new(connect(&certificates.client(Some("app")), ports[0]));
    wire.say("HELLO 3");
    assert_eq!(
        wire.say("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip"),
        "OK".into()
    );
    super::process::signal(cluster.nodes[0].pid(), "TERM");
    assert_eq!(
        wire.read().unwrap().items()[3],
        Value::from(&*format!("127.0.0.1:{}", ports[1]))
    );
}

#[test]
fn redis_rs_connects_over_tls_in_standalone_and_cluster_mode() {
    let certificates = Certificates::new();
    let ports = Mutex::new([0; 2]);
    let words = [
        "--tls-cluster",
        "yes",
        "--cluster-port-tls",
        "yes",
        "--tls-auth-clients",
        "optional",
        "--user",
        "app on >pw ~app:* +@all",
    ];
    let _cluster = Cluster::placed(3, &words, |node| {
        let [mode] = free_ports();
        node.words
            .extend(["--cluster-port".to_owned(), mode.to_string()]);
        *ports.lock().unwrap() = [certificates.equip(node), mode];
    });
    let [plain, mode] = ports
        .into_inner()
        .unwrap()
        .map(|port| format!("rediss://app:pw@127.0.0.1:{port}"));
    let read = |name| fs::read(certificates.path(name)).unwrap();
    fn works(connection: &mut impl Commands) {
        for key in (0..20).map(|n| format!("app:{n}")) {
            connection.set::<_, _, ()>(&key, &key).unwrap();
            assert_eq!(connection.get::<_, String>(&key).unwrap(), key);
        }
        assert_eq!(
            connection.get::<_, ()>("other").unwrap_err().code(),
            Some("NOPERM")
        );
    }
    for client_tls in [
        None,
        Some(ClientTlsConfig {
            client_cert: read("app.crt"),
            client_key: read("app.key"),
        }),
    ] {
        let files = TlsCertificates {
            client_tls,
            root_cert: Some(read("ca.crt")),
        };
        works(
            &mut redis::Client::build_with_tls(&*plain, files.clone())
                .unwrap()
                .get_connection()
                .unwrap(),
        );
        works(
            &mut ClusterClientBuilder::new([&*mode])
                .certs(files)
                .build()
                .unwrap()
                .get_connection()
                .unwrap(),
        );
    }
}
