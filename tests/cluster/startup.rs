//! Startup errors are reported in one line with a failing exit code. Only joining is retried indefinitely.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use redynamo::storage::format::FORMAT_VERSION;
use xxhash_rust::xxh3::xxh3_64;

use super::process::{Cluster, Node, TIMEOUT, free_ports};
use super::wire::Value;

/// Asserts that a node fails to start, and returns its output.
fn fails(dir: &Path, words: &[&str]) -> String {
    let beside = tempfile::tempdir().unwrap();
    let mut node = Node::new(beside.path(), "failing", words);
    node.dir = dir.to_owned();
    let status = node.start().wait_for_the_end();
    let said = node.log();
    assert_eq!(status.code(), Some(1), "{said}");
    assert!(!said.contains("panicked"), "{said}");
    said
}

/// Returns the only output line that contains `wanted`, which must be the last line.
fn complaint<'s>(said: &'s str, wanted: &str) -> &'s str {
    let complaints: Vec<&str> = said.lines().filter(|line| line.contains(wanted)).collect();
    let [one] = complaints[..] else {
        panic!("{} lines with '{wanted}' in:\n{said}", complaints.len())
    };
    assert_eq!(
        said.trim_end().lines().last(),
        Some(one),
        "something is said after it:\n{said}"
    );
    one
}

/// Returns the data directory of a cleanly stopped node with 100 keys.
fn used_directory() -> (tempfile::TempDir, PathBuf) {
    let parent = tempfile::tempdir().unwrap();
    let mut node = Node::new(parent.path(), "data", &[]);
    node.serve();
    let mut wire = node.wire();
    for n in 0..100 {
        assert_eq!(
            wire.call(&["SET", &format!("key:{n}"), "value"]),
            Value::from("OK")
        );
    }
    assert_eq!(node.terminate().code(), Some(0), "{}", node.log());
    let dir = node.dir.clone();
    (parent, dir)
}

#[test]
fn a_port_in_use_fails_startup_with_an_error_that_names_it() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    for directive in ["--port", "--peer-port", "--admin-port"] {
        let said = fails(&dir.path().join("data"), &[directive, &port]);
        let line = complaint(&said, "Could not listen on");
        assert!(
            line.contains(&format!("127.0.0.1:{port}")) && line.contains("in use"),
            "{line}"
        );
    }
    assert!(
        !dir.path().join("data").exists(),
        "a directory was made for nothing"
    );
}

#[test]
fn a_second_node_cannot_open_a_data_directory_in_use() {
    let parent = tempfile::tempdir().unwrap();
    let mut node = Node::new(parent.path(), "owner", &[]);
    node.serve();
    let said = fails(&node.dir, &[]);
    complaint(
        &said,
        &format!("{} is in use by another process", node.dir.display()),
    );
    assert_eq!(node.wire().say("PING"), Value::from("PONG"));
}

#[test]
fn a_foreign_directory_with_conflicting_file_names_is_refused_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("rows")).unwrap();
    fs::write(dir.path().join("rows/letter.txt"), "dear").unwrap();
    complaint(
        &fails(dir.path(), &[]),
        "is not a redynamo data directory, but contains the reserved name 'rows'",
    );
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    let file = dir.path().join("rows/letter.txt");
    assert!(fails(&file, &[]).contains("letter.txt"));
}

#[test]
fn the_first_start_tolerates_unrelated_files_in_the_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(
        dir.path(),
        "data",
        &["--logfile", "redis.log", "--pidfile", "redis.pid"],
    );
    fs::create_dir(&node.dir).unwrap();
    fs::write(node.dir.join("letter.txt"), "dear").unwrap();
    for _ in 0..2 {
        node.serve();
        assert_eq!(
            fs::read_to_string(node.dir.join("redis.pid"))
                .unwrap()
                .trim(),
            node.pid().to_string()
        );
        assert_eq!(node.terminate().code(), Some(0), "{}", node.log());
    }
    let log = fs::read_to_string(node.dir.join("redis.log")).unwrap();
    assert_eq!(
        log.matches("Ready to accept connections").count(),
        2,
        "{log}"
    );
    assert_eq!(fs::read(node.dir.join("letter.txt")).unwrap(), b"dear");
}

#[test]
fn a_damaged_metadata_file_fails_startup_with_an_error_that_names_it() {
    let (_parent, dir) = used_directory();
    for (file, what) in [("FORMAT", "FORMAT"), ("MARK", "MARK file")] {
        let path = dir.join(file);
        let sound = fs::read(&path).unwrap();
        let mut flipped = sound.clone();
        flipped[sound.len() / 2] ^= 0x20;
        for broken in [
            &sound[..sound.len() / 2],
            &[],
            &flipped,
            b"\xff\xfe nonsense",
        ] {
            fs::write(&path, broken).unwrap();
            let said = fails(&dir, &[]);
            assert!(complaint(&said, "damaged").contains(what), "{file}: {said}");
        }
        fs::write(&path, &sound).unwrap();
    }
    // The failed starts must not have damaged the data.
    let mut node = Node::new(dir.parent().unwrap(), "data", &[]);
    node.serve();
    assert_eq!(node.wire().say("DBSIZE"), Value::Int(100));
}

#[test]
fn damaged_storage_files_either_fail_startup_or_lose_no_data() {
    let (parent, dir) = used_directory();
    let sound = parent.path().join("sound");
    copy(&dir, &sound);
    let mut told = 0;
    for file in files(&dir.join("rows")) {
        let name = file.strip_prefix(&dir).unwrap();
        let bytes = fs::read(sound.join(name)).unwrap();
        for (how, broken) in damages(&bytes) {
            fs::remove_dir_all(&dir).unwrap();
            copy(&sound, &dir);
            fs::write(&file, broken).unwrap();
            told += u32::from(is_told_or_harmless(
                &dir,
                &format!("{} {how}", name.display()),
            ));
        }
    }
    assert!(told > 0, "no damage was noticed at all");
}

/// Returns named, corrupted variants of a file's contents.
fn damages(sound: &[u8]) -> Vec<(&'static str, Vec<u8>)> {
    let half = &sound[..sound.len() / 2];
    let mut garbled = sound.to_vec();
    garbled
        .iter_mut()
        .for_each(|byte| *byte = byte.wrapping_mul(31).wrapping_add(7));
    vec![("cut in half", half.to_vec()), ("garbled", garbled)]
}

/// Starts a node on a damaged directory: true if it refuses. If it serves, all keys must be there.
fn is_told_or_harmless(dir: &Path, damage: &str) -> bool {
    let mut node = Node::new(dir.parent().unwrap(), "data", &[]);
    let before = node.log().len();
    node.start();
    loop {
        if let Some(status) = node.ended() {
            let log = node.log();
            let said = &log[before..];
            assert_eq!(status.code(), Some(1), "{damage}: {said}");
            assert!(!said.contains("panicked"), "{damage}: {said}");
            let last = said.trim_end().lines().last().unwrap_or_default();
            assert!(
                last.contains(&dir.display().to_string()) || last.contains("damaged"),
                "{damage}: {said}"
            );
            return true;
        }
        if node.log()[before..].contains("Ready to accept connections") {
            break;
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    assert_eq!(
        node.wire().say("DBSIZE"),
        Value::Int(100),
        "{damage}: {}",
        node.log()
    );
    false
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path))
        } else {
            found.push(path)
        }
    }
    found.sort();
    found
}

fn copy(from: &Path, to: &Path) {
    for file in files(from) {
        let target = to.join(file.strip_prefix(from).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::copy(&file, target).unwrap();
    }
}

#[test]
fn a_newer_data_format_is_reported_as_unsupported_not_as_damage() {
    let (_parent, dir) = used_directory();
    let body = format!(
        "redynamo data directory\nformat {}\ncreated by 9.0.0\n",
        FORMAT_VERSION + 1
    );
    fs::write(
        dir.join("FORMAT"),
        format!("{body}checksum {:016x}\n", xxh3_64(body.as_bytes())),
    )
    .unwrap();
    let said = fails(&dir, &[]);
    let line = complaint(&said, &format!("has data format {}", FORMAT_VERSION + 1));
    assert!(
        line.contains(&format!("knows up to {FORMAT_VERSION}")),
        "{line}"
    );
}

#[test]
fn a_node_started_on_a_copied_data_directory_takes_a_new_actor_id() {
    let (parent, dir) = used_directory();
    copy(&dir, &parent.path().join("copied"));
    let mut node = Node::new(parent.path(), "copied", &[]);
    node.serve();
    assert!(
        node.log().contains("takes a new actor id"),
        "{}",
        node.log()
    );
    assert_eq!(node.wire().say("DBSIZE"), Value::Int(100));
}

#[test]
fn startup_fails_if_the_databases_setting_excludes_a_non_empty_database() {
    let parent = tempfile::tempdir().unwrap();
    let mut node = Node::new(parent.path(), "data", &[]);
    node.serve();
    let mut wire = node.wire();
    wire.say("SELECT 9");
    wire.say("SET k v");
    assert_eq!(node.terminate().code(), Some(0));
    let said = fails(&node.dir, &["--databases", "4"]);
    assert!(
        said.lines()
            .last()
            .unwrap()
            .contains("database 9 holds keys: 'databases' must be at least 10"),
        "{said}"
    );
}

#[test]
fn a_node_that_cannot_join_logs_why_keeps_retrying_and_shuts_down_cleanly() {
    let parent = tempfile::tempdir().unwrap();
    let mut first = Node::new(parent.path(), "first", &["--cluster-secret", "right"]);
    first.serve();
    let seed = format!("127.0.0.1:{}", first.peer_port);
    let [nobody] = free_ports();
    let nobody = format!("127.0.0.1:{nobody}");
    for (name, words, why) in [
        ("unreachable", vec!["--join", &nobody], "refused"),
        ("no-secret", vec!["--join", &seed], "secret"),
        (
            "wrong-secret",
            vec!["--join", &seed, "--cluster-secret", "wrong"],
            "secret",
        ),
        (
            "other-name",
            vec![
                "--join",
                &seed,
                "--cluster-secret",
                "right",
                "--cluster-name",
                "other",
            ],
            "'redynamo', not 'other'",
        ),
        (
            "first",
            vec!["--join", &seed, "--cluster-secret", "right"],
            "taken",
        ),
    ] {
        let below = parent.path().join(format!("case {name}"));
        fs::create_dir(&below).unwrap();
        let mut node = Node::new(&below, name, &words);
        node.start()
            .wait_until_it_says("Not joined yet, trying again");
        let log = node.log();
        let line = log
            .lines()
            .find(|line| line.contains("Not joined yet"))
            .unwrap();
        assert!(line.contains(why), "{name}: {line}");
        assert_eq!(
            log.matches("Not joined yet").count(),
            1,
            "{name} repeats itself: {log}"
        );
        assert_eq!(node.terminate().code(), Some(0), "{name}: {}", node.log());
    }
    assert!(!first.log().contains("panicked"));
    assert_eq!(
        first.wire().say("SET k v"),
        Value::from("OK"),
        "nobody who was refused counts"
    );
}

#[test]
fn a_waiting_node_joins_once_its_seed_node_starts() {
    let parent = tempfile::tempdir().unwrap();
    let mut first = Node::new(parent.path(), "first", &[]);
    let mut second = Node::new(
        parent.path(),
        "second",
        &["--join", &format!("127.0.0.1:{}", first.peer_port)],
    );
    second.start().wait_until_it_says("Not joined yet");
    first.serve();
    second.wait_until_it_answers();
    assert_eq!(first.wire().say("SET k v"), Value::from("OK"));
    assert_eq!(second.wire().say("GET k"), Value::from("v"));
}

#[test]
fn a_node_notifies_systemd_when_ready_and_removes_its_pid_file_on_exit() {
    let dir = tempfile::tempdir().unwrap();
    let (pid_file, path) = (dir.path().join("node.pid"), dir.path().join("notify"));
    let supervisor = UnixDatagram::bind(&path).unwrap();
    supervisor.set_read_timeout(Some(TIMEOUT)).unwrap();
    let heard = || {
        let mut buffer = [0; 200];
        let length = supervisor.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    let words = [
        "--supervised",
        "systemd",
        "--pidfile",
        pid_file.to_str().unwrap(),
    ];
    let mut node = Node::new(dir.path(), "supervised", &words);
    node.variables.push((
        "NOTIFY_SOCKET".to_owned(),
        path.to_str().unwrap().to_owned(),
    ));
    node.start();
    assert!(heard().starts_with("READY=1\n"));
    assert_eq!(
        node.wire().say("PING"),
        Value::from("PONG"),
        "it serves when it says so"
    );
    assert_eq!(
        fs::read_to_string(&pid_file).unwrap(),
        format!("{}\n", node.pid())
    );
    assert_eq!(node.terminate().code(), Some(0), "{}", node.log());
    assert!(heard().starts_with("STOPPING=1\n"));
    assert!(!pid_file.exists());
}

#[test]
fn startup_fails_if_rename_command_names_an_unknown_command() {
    let dir = tempfile::tempdir().unwrap();
    let said = fails(
        &dir.path().join("data"),
        &["--rename-command", "gat", "get2"],
    );
    assert!(
        complaint(&said, "rename-command")
            .contains("rename-command gat \"get2\": there is no such command")
    );
}

#[test]
fn a_renamed_command_is_forwarded_under_its_original_name() {
    let mut cluster = Cluster::of(3, &[]);
    let renamed = &mut cluster.nodes[0];
    renamed.terminate();
    renamed.words.extend(
        [
            "--rename-command",
            "get",
            "fetch",
            "--rename-command",
            "set",
            "",
        ]
        .map(str::to_owned),
    );
    renamed.serve();
    cluster.wait_until_whole();
    let mut renamed = cluster.nodes[0].wire();
    let mut other = cluster.nodes[1].wire();
    for key in (0..20).map(|n| format!("key:{n}")) {
        assert_eq!(other.call(&["SET", &key, "v"]), Value::from("OK"));
        assert_eq!(renamed.call(&["FETCH", &key]), Value::from("v"));
        for refused in [
            renamed.call(&["GET", &key]),
            renamed.call(&["SET", &key, "w"]),
        ] {
            assert!(
                refused.error().starts_with("ERR unknown command"),
                "{refused:?}"
            );
        }
    }
}

/// Models `redis-cli shutdown; redis-server`. The connection must not close before the ports and data directory are released.
#[test]
fn a_node_can_restart_as_soon_as_shutdown_closes_the_connection() {
    let parent = tempfile::tempdir().unwrap();
    let mut nodes: Vec<Node> = Vec::new();
    for round in 1..=5 {
        let mut node = Node::new(parent.path(), "data", &[]);
        if let Some(last) = nodes.last() {
            [node.port, node.peer_port, node.admin_port] =
                [last.port, last.peer_port, last.admin_port];
        }
        let mut wire = node.serve().wire();
        assert_eq!(wire.say("INCR rounds"), Value::Int(round));
        assert!(
            wire.try_call(&["SHUTDOWN"]).is_err(),
            "it says nothing, and the connection ends"
        );
        nodes.push(node);
    }
}

#[test]
fn a_starting_node_waits_for_an_exiting_process_to_release_the_directory() {
    let parent = tempfile::tempdir().unwrap();
    let mut node = Node::new(parent.path(), "data", &[]);
    node.serve().kill();
    let lock = std::fs::File::open(node.dir.join("LOCK")).unwrap();
    lock.lock().unwrap();
    node.start();
    std::thread::sleep(std::time::Duration::from_millis(300));
    lock.unlock().unwrap();
    node.wait_until_it_answers();
}
