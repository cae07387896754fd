//! The console's logins and limits, the commands behind it, `redynamo events` and `redynamo report`. `tests/console` has a browser.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{Write, read_to_string};
use std::net::{Ipv4Addr, TcpStream};

use super::certificates::Certificates;
use super::damage::{files, tool};
use super::process::{Cluster, Node, TIMEOUT, eventually};
use super::wire::{Value, Wire, request};

const OWN_PAGE: &str = "Host: localhost:1\r\nOrigin: http://localhost:1\r\nConnection: keep-alive\r\nContent-Type: application/x-resp\r\n";

/// Returns the status code, a space and the body. `headers` come first, and so override those of the console's own page.
fn post_bytes(node: &Node, action: &str, headers: &str, body: &[u8]) -> String {
    let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, node.admin_port)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let length = body.len();
    let head = format!(
        "POST /console/{action} HTTP/1.1\r\n{headers}{OWN_PAGE}Content-Length: {length}\r\n\r\n"
    );
    socket.write_all(&[head.as_bytes(), body].concat()).unwrap();
    let mut response = Vec::new();
    std::io::copy(&mut socket, &mut response).unwrap();
    let response = String::from_utf8_lossy(&response);
    format!(
        "{} {}",
        &response[9..12],
        response.split_once("\r\n\r\n").unwrap().1
    )
}

#[track_caller]
fn expect(node: &Node, headers: &str, line: &str, beginning: &str) {
    let said = post_bytes(
        node,
        "call",
        headers,
        &request(&Vec::from_iter(line.split(' '))),
    );
    assert!(said.starts_with(beginning), "{headers}{line}: {said:.300}");
}

/// Returns the header of a new login, or the refusal.
fn log_in(node: &Node, headers: &str, user: &str, password: &str) -> String {
    let said = post_bytes(node, "login", headers, &request(&["AUTH", user, password]));
    said.replace("200 +", "X-Redynamo-Token: ")
}

fn run(wire: &mut Wire, lines: &[&str]) {
    for line in lines {
        let reply = wire.say(line);
        assert!(!reply.is_error(), "{line}: {reply:?}");
    }
}

#[test]
fn without_a_password_only_the_own_page_on_the_own_machine_is_served() {
    let node = &Cluster::of(1, &["--protected-mode", "no"]).nodes[0];
    for headers in [
        "Origin: http://elsewhere.example\r\n",
        "Origin: null\r\n",
        "Sec-Fetch-Site: same-site\r\n",
        "Content-Type: text/plain\r\n",
        "Host: localhost.example\r\nOrigin: http://localhost.example\r\n",
        "X-Forwarded-For: 192.0.2.1\r\n",
        // A bare proxy_pass of nginx, with a browser and with a client that forges its origin.
        "Origin: https://ops.example\r\nSec-Fetch-Site: same-origin\r\n",
        "Connection: close\r\n",
    ] {
        expect(node, headers, "DYNAMO.PUT k - v", "403");
        assert!(log_in(node, headers, "default", "any").starts_with("403"));
    }
    assert_eq!(node.wire().say("EXISTS k"), Value::Int(0));
    expect(node, "", "DYNAMO.PUT k - v", "200 +OK");
    expect(node, "", "FLUSHALL", "400");
    assert_eq!(node.wire().say("GET k").text(), "v");
}

#[test]
fn a_login_has_the_rights_of_its_user_and_ends_with_them() {
    let node = &Cluster::of(1, &[]).nodes[0];
    let admin = &mut node.wire();
    run(admin, &["CONFIG SET requirepass root"]);
    expect(node, "", "DYNAMO.OVERVIEW", "401 Log in");
    assert!(log_in(node, "", "default", "guess").starts_with("401 The user name or password"));
    assert_eq!(admin.say("ACL LOG").items().len(), 1);
    let proxied = format!(
        "Host: ops.example\r\nOrigin: http://ops.example:8080\r\nAuthorization: Basic b3BzOng=\r\nCookie: {}\r\n",
        "x".repeat(16_000)
    );
    for end in [
        &["ACL SETUSER u off", "ACL SETUSER u on"][..],
        &["ACL SETUSER u <pw", "ACL SETUSER u >pw"],
        &["ACL DELUSER u", "ACL SETUSER u on >pw ~* +@all"],
        &[],
    ] {
        run(
            admin,
            &["ACL SETUSER u reset on >pw %R~own:* +@dynamo -dynamo|hot"],
        );
        let login = log_in(node, &proxied, "u", "pw") + &proxied;
        run(admin, &["ACL SETUSER other on >other", "ACL DELUSER other"]);
        expect(node, &login, "DYNAMO.GET own:k", "200 %4");
        for line in [
            "DYNAMO.GET k",
            "DYNAMO.PUT own:k - v",
            "SELECT 1",
            "DYNAMO.ACTIVITY",
            "DYNAMO.SIBLINGS 0",
        ] {
            expect(node, &login, line, "200 -NOPERM");
        }
        match end {
            [] => drop(post_bytes(node, "logout", &login, b"")),
            end => run(admin, end),
        }
        expect(
            node,
            &login,
            "DYNAMO.GET own:k",
            "403 Your login has expired",
        );
    }
    run(admin, &["ACL SETUSER guest on >pw"]);
    let login =
        log_in(node, "", "guest", "pw").replace("X-Redynamo-Token:", "Authorization: Bearer");
    expect(node, &login, "DYNAMO.GET k", "200 -NOPERM");
    let unread = format!("Content-Length: 7000000\r\n{login}");
    expect(node, &unread, "DYNAMO.GET k", "403 This user may not");
}

#[test]
fn the_console_is_no_way_round_tls_or_client_certificates() {
    for (certificates_needed, lacking) in [("yes", "a certificate"), ("no", "TLS")] {
        let (certificates, dir) = (Certificates::new(), tempfile::tempdir().unwrap());
        let mut node = Node::new(dir.path(), "node", &[]);
        certificates.equip(&mut node);
        let words = [
            "--port",
            "0",
            "--admin-port-tls",
            "no",
            "--tls-auth-clients",
            certificates_needed,
        ];
        node.words.extend(words.map(str::to_owned));
        node.start().wait_until_it_says("Ready to accept");
        expect(
            &node,
            "",
            "DYNAMO.GET k",
            &format!("403 This node serves clients only with {lacking}"),
        );
    }
}

#[test]
fn broken_and_oversized_posts_are_refused() {
    let node = &Cluster::of(1, &[]).nodes[0];
    let whole = request(&["DYNAMO.SIBLINGS", "0", "COLLECTIONS"]);
    for at in 1..whole.len() {
        assert!(
            post_bytes(node, "call", "", &whole[..at]).starts_with("400"),
            "{at}"
        );
        for byte in *b"\0-9\n\xff" {
            let mut changed = whole.clone();
            changed[at] = byte;
            let said = post_bytes(node, "call", "", &changed);
            assert!(
                said.starts_with("400") || said.ends_with("+OK\r\n"),
                "{changed:?}: {said}"
            );
        }
    }
    assert!(post_bytes(node, "call", "", &whole.repeat(9)).starts_with("400"));
    expect(node, "Content-Length: 9000000\r\n", "DYNAMO.GET k", "413");
    expect(
        node,
        "",
        &format!("DYNAMO.PUT k - {}", "v".repeat(5 << 20)),
        "200 +OK",
    );
    expect(node, "", "DYNAMO.GET k", "413");
}

#[test]
fn the_files_are_small_and_one_setting_turns_the_console_off_on_all_nodes() {
    let nodes = &Cluster::of(2, &[]).nodes;
    let assets =
        files(concat!(env!("CARGO_MANIFEST_DIR"), "/src/admin/port/console/assets").as_ref());
    let pages = assets
        .iter()
        .map(|it| nodes[1].page(&format!("/console/{}", it.file_name().unwrap().display())));
    let pages = Vec::from_iter(pages.chain([nodes[1].page("/")]));
    assert!(
        pages
            .iter()
            .all(|it| it.starts_with("HTTP/1.1 200") && it.contains("default-src 'none'"))
    );
    assert!(pages.concat().len() < 300_000);
    run(&mut nodes[0].wire(), &["CONFIG SET console no"]);
    assert!(nodes[1].page("/").starts_with("HTTP/1.1 404"));
    expect(&nodes[1], "", "DYNAMO.OVERVIEW", "405");
}

/// Runs a whole iteration, which must list nothing twice.
fn siblings(wire: &mut Wire, option: &str) -> BTreeSet<String> {
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    loop {
        let page = wire.say(format!("DYNAMO.SIBLINGS {cursor} {option}").trim_end());
        assert!(page.items()[1].items().len() <= 300);
        for place in page.items()[1].items() {
            assert!(found.insert(Vec::from_iter(place.items().iter().map(Value::text)).join(" ")));
        }
        cursor = page.items()[0].text();
        if cursor == "0" {
            return found;
        }
    }
}

#[test]
fn siblings_are_found_in_all_partitions_and_only_where_the_user_may_read() {
    let nodes = &Cluster::of(4, &["--partitions", "16"]).nodes;
    let wire = &mut nodes[3].wire();
    let keys = (0..100)
        .map(|at| format!("k{at}"))
        .chain((0..350).map(|at| format!("{{tag}}{at}")));
    let mut expected = BTreeSet::from_iter(keys);
    let long = format!("MEMBER {}", "m".repeat(70_000));
    let elements = [("hash", "FIELD f"), ("zset", "MEMBER m"), ("zset", &long)];
    for value in ["1", "2"] {
        wire.pipeline(&Vec::from_iter(
            expected
                .iter()
                .map(|key| request(&["DYNAMO.PUT", key, "-", value])),
        ));
        for (key, element) in elements {
            run(wire, &[&format!("DYNAMO.PUT {key} - {value} {element}")]);
        }
    }
    run(
        wire,
        &[
            "SET k0 resolved",
            "DEL k1",
            "HSET hash other v",
            "SADD both m",
            "DYNAMO.PUT both - v",
        ],
    );
    eventually(
        "a node without clients shows its work and its console",
        || {
            let overview = wire.say("DYNAMO.OVERVIEW");
            let mut shown = nodes[..3].iter().zip(overview.field("nodes").items());
            shown.any(|(node, shown)| {
                let report = shown.field("report");
                matches!(report, Value::Many(_))
                    && report.field("coordinated_quorums").int() > 0
                    && report.field("console").text() == format!("http:{}", node.admin_port)
            })
        },
    );
    expected.retain(|key| key != "k0" && key != "k1");
    assert_eq!(siblings(wire, ""), expected);
    expected.extend(elements.map(|(key, element)| format!("{key} {element}")));
    expected.insert("both".into());
    let found = siblings(wire, "COLLECTIONS");
    assert_eq!(
        Vec::from_iter((&found ^ &expected).iter().map(|it| format!("{it:.30}"))),
        [""; 0]
    );
    assert_eq!(
        wire.say("DYNAMO.SIBLINGS 9223372036854775807 COLLECTIONS")
            .items()[0]
            .text(),
        "0"
    );
    run(
        wire,
        &["ACL SETUSER u on >pw ~k42 +@read +select", "AUTH u pw"],
    );
    assert_eq!(siblings(wire, "COLLECTIONS"), ["k42".to_owned()].into());
    run(wire, &["SELECT 1"]);
    assert!(siblings(wire, "").is_empty());
}

#[test]
fn the_history_has_each_event_once_and_survives_the_death_of_all_nodes() {
    let nodes = &mut Cluster::of(3, &[]).nodes;
    run(&mut nodes[0].wire(), &["SET k v", "CONFIG SET timeout 777"]);
    assert!(tool(&nodes[0], &["backup", "nightly"]).0);
    nodes[0].kill();
    let failover = "from node-1 to node-2, because node-1 was unreachable";
    // Only the new coordinator is sure to be a witness.
    for (node, last) in nodes[1..].iter().zip([failover, "Backup nightly is done"]) {
        let file = node.dir.join("history.jsonl");
        eventually("it is saved", || {
            fs::read_to_string(&file).is_ok_and(|it| it.contains(last))
        });
    }
    nodes[1..].iter_mut().for_each(Node::kill);
    nodes[1..].iter_mut().for_each(|it| _ = it.serve());
    let mut said = String::new();
    eventually("both answer", || {
        said = tool(&nodes[2], &["events"]).1;
        !said.contains("node-2 cannot")
    });
    let events = [
        "joined",
        "node-2,node-3  timeout was set to '777'",
        "Backup nightly is done",
        failover,
        "node-1 cannot be reached",
    ];
    assert!(
        events.map(|it| said.find(it).expect(&said)).is_sorted(),
        "{said}"
    );
    assert_eq!(said.matches("777'").count(), 1, "{said}");
    assert_eq!(
        nodes[1]
            .wire()
            .say("DYNAMO.EVENTS 2")
            .field("events")
            .items()
            .len(),
        2
    );
}

#[test]
fn the_history_names_who_flushed_or_changed_users_and_settings() {
    let nodes = &Cluster::of(2, &["--partitions", "4", "--peer-timeout-ms", "10000"]).nodes;
    let script = "redis.call('SELECT', 3) return redis.call('FLUSHDB')";
    run(
        &mut nodes[0].wire(),
        &["ACL SETUSER ann on >HUSH ~* &* +@all"],
    );
    let mut expected = vec!["user ACL SETUSER ann on passwords rights, by default".to_owned()];
    // One of the nodes forwards the scripts.
    for (at, node) in nodes.iter().enumerate() {
        let wire = &mut node.wire();
        let (user, timeout) = (format!("u{at}"), format!("CONFIG SET timeout 70{at}"));
        let create = format!("ACL SETUSER {user} on nopass ~* &* +@all");
        run(
            wire,
            &[
                "AUTH ann HUSH",
                &create,
                &format!("AUTH {user} x"),
                &timeout,
            ],
        );
        run(
            wire,
            &[
                "FLUSHALL",
                "SWAPDB 0 1",
                "FUNCTION FLUSH",
                "ACL DELUSER nobody",
            ],
        );
        run(
            wire,
            &[
                "MULTI",
                "FLUSHALL SYNC",
                "DISCARD",
                "MULTI",
                "SELECT 2",
                "FLUSHDB",
                "EXEC",
            ],
        );
        assert!(wire.say("FLUSHDB HUSH").is_error());
        assert_eq!(wire.call(&["EVAL", script, "0"]), "OK".into());
        expected.push(format!(
            "user ACL SETUSER {user} on passwords rights, by ann"
        ));
        let deeds = [
            &format!("setting timeout was set to '70{at}'"),
            "flush FLUSHALL",
            "flush SWAPDB 0 1",
            "flush FUNCTION FLUSH",
            "flush FLUSHDB of database 2",
            "flush FLUSHDB of database 3 in a script",
        ];
        expected.extend(deeds.map(|it| format!("{it}, by {user}")));
    }
    run(&mut nodes[0].wire(), &["SCRIPT FLUSH"; 5]);
    expected.extend(["flush SCRIPT FLUSH, by default"; 2].map(str::to_owned));
    expected.sort();
    eventually("each deed has one line", || {
        let reply = nodes[0].wire().say("DYNAMO.EVENTS 999");
        let mut lines = Vec::from_iter(reply.field("events").items().iter().filter_map(|it| {
            let line = format!("{} {}", it.field("kind").text(), it.field("text").text());
            Some(line.split_once(" at 127.0.0.1:")?.0.to_owned())
        }));
        lines.sort();
        assert!(lines.iter().all(|it| expected.contains(it)), "{lines:#?}");
        lines == expected
    });
    assert!(nodes.iter().all(|it| !it.log().contains("HUSH")));
    run(&mut nodes[0].wire(), &["ACL SETUSER ann -acl"]);
    let (_, said) = tool(&nodes[0], &["events", "--user", "ann", "--pass", "HUSH"]);
    assert!(
        said.contains("FLUSHALL") && !said.contains("SETUSER"),
        "{said}"
    );
}

#[test]
fn a_report_covers_all_nodes_and_has_no_keys_values_or_secrets() {
    let words = [
        "--cluster-secret",
        "HUSH1",
        "--loglevel",
        "debug",
        "--slowlog-log-slower-than",
        "0",
    ];
    let nodes = &mut Cluster::of(3, &words).nodes;
    let wire = &mut nodes[1].wire();
    run(
        wire,
        &[
            "SET HUSH2 HUSH3",
            "CONFIG SET masterauth HUSH4 backup-s3-secret-key HUSH5 requirepass HUSH6",
        ],
    );
    assert!(
        wire.call(&[
            "EVAL",
            "redis.log(redis.LOG_WARNING, 'HUSH7') return {err='HUSH8 x'}",
            "0"
        ])
        .is_error()
    );
    nodes[2].kill();
    let path = nodes[0].dir.with_file_name("report.tar.gz");
    let report = || {
        tool(
            &nodes[0],
            &["report", path.to_str().unwrap(), "-a", "HUSH6"],
        )
    };
    let (is_written, said) = report();
    assert!(
        is_written && said.contains("Not in the report: node-3"),
        "{said}"
    );
    assert!(report().1.contains("File exists"));
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(File::open(&path).unwrap()));
    let entries = archive.entries().unwrap().map(Result::unwrap);
    let texts = BTreeMap::from_iter(entries.map(|it| {
        (
            it.path().unwrap().display().to_string(),
            read_to_string(it).unwrap(),
        )
    }));
    for (file, count, text) in [
        ("status.txt", 1, "2 of 3 nodes answer"),
        ("history.txt", 1, "requirepass was set to '***'"),
        ("settings.txt", 2, "cluster-secret ***\n"),
        ("info.txt", 2, "node_name:node-"),
        ("log.txt", 2, "Ready to accept connections\n"),
        ("metrics.txt", 2, "\nredynamo_peer_live{"),
    ] {
        let found = texts
            .iter()
            .filter(|(name, it)| name.ends_with(file) && it.contains(text));
        assert_eq!(found.count(), count, "{file}");
    }
    assert_eq!(
        texts
            .values()
            .flat_map(|it| it.lines())
            .find(|it| it.contains("HUSH")),
        None
    );
}
