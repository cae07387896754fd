//! The archive: any recent moment can be restored, and one that cannot is refused.

mod backups;
mod bank;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redynamo::node::moment_text;
use tempfile::TempDir;

use super::backup::{fill, noise, seen, text};
use super::bucket::{fails, run, succeeds};
use super::process::{Cluster, Node, eventually};
use super::wire::Value;

/// Starts a cluster whose archive is in `shared`, and waits for its first moment.
fn archiving(count: usize, shared: &TempDir, more: &[&str]) -> Cluster {
    let location = ["--backup-location", shared.path().to_str().unwrap()];
    let words = [
        &["--partitions", "16", "--archive-keep", "1d"],
        &location[..],
        more,
    ]
    .concat();
    let cluster = Cluster::of(count, &words);
    moment(&cluster);
    cluster
}

fn empty(count: usize, shared: &TempDir) -> Cluster {
    Cluster::of(
        count,
        &[
            "--partitions",
            "16",
            "--backup-location",
            shared.path().to_str().unwrap(),
        ],
    )
}

fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis() as u64
}

/// Waits until the archive has a moment with all that was written, and returns its time.
pub fn moment(cluster: &Cluster) -> String {
    let (began, mut stored) = (now_ms(), None);
    eventually("the archive has caught up", || {
        // An idle cluster stores its moments only now and then.
        let poke = cluster
            .nodes
            .iter()
            .find_map(|it| super::wire::Wire::open(it.port).ok());
        poke.unwrap()
            .pipeline(&[["SELECT", "15"], ["INCR", "poke"]].map(|it| super::wire::request(&it)));
        let node = cluster
            .nodes
            .iter()
            .find(|it| super::process::answers(it.port))
            .unwrap();
        let ends = spans(node)
            .into_iter()
            .filter(|it| it["this-cluster"] == true);
        stored = ends.map(|it| it["to"].as_str().unwrap().to_owned()).max();
        stored > Some(moment_text(began))
    });
    stored.unwrap()
}

fn spans(node: &Node) -> Vec<serde_json::Value> {
    serde_json::from_slice(&succeeds(node, "backups archive --json").stdout).unwrap()
}

fn archive_in(shared: &TempDir) -> PathBuf {
    shared
        .path()
        .read_dir()
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path()
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap().to_str().unwrap().to_owned()
}

fn files(archive: &Path) -> Vec<PathBuf> {
    let mut files = Vec::from_iter(archive.read_dir().unwrap().map(|it| it.unwrap().path()));
    files.retain(|it| name_of(it).ends_with(".batches"));
    files.sort();
    files
}

pub fn say_all(node: &Node, lines: &[&str]) {
    let mut wire = node.wire();
    for line in lines {
        let reply = wire.say(line);
        assert!(!reply.is_error(), "{line}: {reply:?}");
    }
}

/// Returns every key of the first databases, with its value and its deadline.
pub fn state(node: &Node) -> BTreeMap<String, (Value, Value)> {
    let (mut wire, mut state) = (node.wire(), BTreeMap::new());
    for db in 0..4 {
        wire.say(&format!("SELECT {db}"));
        for key in wire.say("KEYS *").items().iter().map(Value::text) {
            // A large set has no order.
            let mut value = wire.call(&["SORT_RO", &key, "ALPHA"]);
            if wire.call(&["TYPE", &key]) != "set".into() {
                value = wire.call(&["DUMP", &key]);
            }
            let value = (value, wire.call(&["PEXPIRETIME", &key]));
            state.insert(format!("{db} {key}"), value);
        }
    }
    state
}

#[track_caller]
pub fn assert_state(node: &Node, expected: &BTreeMap<String, (Value, Value)>) {
    let found = state(node);
    let all = found.keys().chain(expected.keys());
    let differing = Vec::from_iter(
        all.filter(|key| found.get(*key) != expected.get(*key))
            .take(9),
    );
    assert_eq!(differing, [""; 0]);
}

#[test]
fn a_flush_is_undone_without_losing_what_was_written_after_it() {
    let cluster = Cluster::of(3, &["--partitions", "16"]);
    let node = &cluster.nodes[1];
    fails(node, "restore missing --at latest", "set archive-keep");
    say_all(
        node,
        &[
            "CONFIG SET archive-keep 2h",
            "SET cart eggs",
            "HSET user name Ada",
        ],
    );
    moment(&cluster);
    sleep(Duration::from_millis(200));
    say_all(node, &["FLUSHALL", "SET cart milk"]);
    let said = text(&succeeds(node, "restore missing --before flush").stderr);
    assert!(
        said.contains("Before FLUSHALL") && said.contains("The restored moment is"),
        "{said}"
    );
    assert_eq!(node.wire().say("HGET user name"), "Ada".into());
    assert_eq!(node.wire().say("GET cart"), "milk".into());
    succeeds(node, "restore exact --before FLUSHALL");
    assert_eq!(node.wire().say("GET cart"), "eggs".into());

    // Without a shared location, each part stays on the node that has written it.
    let first = moment(&cluster);
    cluster.fail_over_to(2);
    say_all(node, &["SET cart bread"]);
    let second = moment(&cluster);
    for (time, cart) in [(first, "eggs"), (second, "bread")] {
        succeeds(node, &format!("restore replace match cart --at {time}"));
        assert_eq!(node.wire().say("GET cart"), cart.into());
    }
    fails(node, "restore --at latest", "add 'missing'");
    fails(node, "restore exact --at 14:02", "needs a time zone");
    fails(
        node,
        "restore exact --at 2100-01-01T00:00Z",
        "in the future",
    );
    fails(
        node,
        "restore exact --at 2020-01-01T00:00Z",
        "the nearest that can be restored",
    );
    fails(node, "restore exact --before earthquake", "no event");
    let listed = run(node, "restore");
    assert!(
        text(&listed.stdout).contains("archive-") && !listed.status.success(),
        "{listed:?}"
    );
}

/// Each stage changes data in ways that reach a batch differently.
pub fn stages() -> Vec<Vec<String>> {
    let members = |count: usize| Vec::from_iter((0..count).map(|it| format!("m{it}"))).join(" ");
    let word = |seed, len| noise(seed, len).replace(';', ":");
    let stages = [
        format!(
            "SADD big {};SADD small {};RPUSH list a b c;ZADD scores 1 a 2 b;INCRBY count 5;SET lasting v EX 9000;\
             SET large {};HSET fields a 1 b {};XADD feed 1-1 a b;XGROUP CREATE feed group 0;JSON.SET doc $ [1,2];\
             BF.ADD filter a;SET brief v;SELECT 1;MSET a 1 b 2;SADD big {}",
            members(3000), members(20), word(1, 5_000_000), word(2, 100_000), members(500)
        ),
        // The tombstone of `big` is gone from its row long before the last stage.
        "DEL big small;SADD big other;LPOP list;ZINCRBY scores 5 a;INCR count;SETRANGE large 70000 x;HDEL fields a;\
         XREADGROUP GROUP group reader STREAMS feed >;JSON.ARRAPPEND doc $ 3;PEXPIRE brief 1;SELECT 1;FLUSHDB;SET b 3"
            .to_owned(),
        "RENAME scores renamed;PERSIST lasting;APPEND large tail;DEL count fields;HSET fields c 3;MOVE list 2;SWAPDB 0 1".to_owned(),
        "FLUSHALL;SET only 1".to_owned(),
    ];
    Vec::from_iter(stages.map(|it| it.split(';').map(str::to_owned).collect()))
}

#[test]
fn each_moment_has_the_keys_of_its_time_in_this_cluster_and_in_a_new_one() {
    for count in [1, 5] {
        let shared = tempfile::tempdir().unwrap();
        let cluster = archiving(count, &shared, &[]);
        let (node, mut moments) = (&cluster.nodes[0], Vec::new());
        for stage in stages() {
            let mut wire = node.wire();
            for line in stage {
                let reply = wire.call(&Vec::from_iter(line.split(' ')));
                assert!(!reply.is_error(), "{line:.50}: {reply:?}");
            }
            moments.push((moment(&cluster), state(node)));
        }
        let name = name_of(&archive_in(&shared));
        for (time, expected) in &moments {
            let new = empty(1, &shared);
            fails(
                &new.nodes[0],
                &format!("restore --at {time}"),
                &format!("name one of {name}"),
            );
            new.nodes[0].wire().say("CONFIG SET archive-keep 0");
            succeeds(&new.nodes[0], &format!("restore {name} --at {time}"));
            assert_state(&new.nodes[0], expected);
        }
        for (time, expected) in [&moments[0], &moments[2], &moments[1], &moments[3]] {
            succeeds(node, &format!("restore exact --at {time}"));
            assert_state(node, expected);
        }
    }
}

#[test]
fn a_new_cluster_gets_the_functions_indexes_users_and_settings_of_the_moment() {
    let shared = tempfile::tempdir().unwrap();
    let old = archiving(3, &shared, &[]);
    let node = &old.nodes[0];
    fill(&mut node.wire());
    let code = "#!lua name=lib\nredis.register_function('one', function() return 1 end)";
    assert_eq!(node.wire().call(&["FUNCTION", "LOAD", code]), "lib".into());
    say_all(
        node,
        &[
            "FT.CREATE people PREFIX 1 p: SCHEMA name TAG",
            "HSET p:1 name ada",
            "ACL SETUSER early on",
            "CONFIG SET timeout 900",
        ],
    );
    let (time, before) = (moment(&old), seen(&mut node.wire()));
    say_all(
        node,
        &[
            "FUNCTION FLUSH",
            "FT.DROPINDEX people",
            "ACL SETUSER late on",
            "CONFIG SET timeout 5",
            "FLUSHALL",
        ],
    );
    moment(&old);
    succeeds(node, &format!("restore settings --at {time}"));
    assert_eq!(
        node.wire()
            .say("CONFIG GET timeout")
            .field("timeout")
            .text(),
        "900"
    );
    let name = name_of(&archive_in(&shared));
    drop(old);
    let new = empty(2, &shared);
    succeeds(&new.nodes[0], &format!("restore {name} --at {time}"));
    let mut wire = new.nodes[1].wire();
    assert_eq!(seen(&mut wire), before);
    eventually("the function and the index serve", || {
        wire.say("FCALL one 0") == Value::Int(1)
            && wire.say("FT.SEARCH people @name:{ada}").items().len() == 3
    });
    assert_eq!(
        Vec::from_iter(wire.say("ACL USERS").items().iter().map(Value::text)),
        ["default", "early"]
    );
    assert_eq!(
        wire.say("CONFIG GET timeout").field("timeout").text(),
        "900"
    );
}

#[test]
fn an_exact_restore_changes_only_the_selected_keys_that_its_user_may_write() {
    let shared = tempfile::tempdir().unwrap();
    let cluster = archiving(3, &shared, &[]);
    let node = &cluster.nodes[0];
    let set_all = |value: &str, keys: std::ops::Range<usize>| {
        let pairs = keys.flat_map(|it| [format!("a:{it} {value}"), format!("b:{it} {value}")]);
        let line = format!("MSET {}", Vec::from_iter(pairs).join(" "));
        say_all(node, &[&line, "SELECT 1", &line]);
    };
    set_all("old", 0..1500);
    say_all(node, &["SET a:brief old PX 2000"]);
    let (time, old) = (moment(&cluster), state(node));
    succeeds(node, "backup named");
    set_all("new", 700..2500);
    say_all(
        node,
        &[
            "SET a:brief new",
            "DEL a:1",
            "ACL SETUSER ops on >o +@all ~a:2* %R~a:1*",
        ],
    );
    sleep(Duration::from_secs(2));
    let mut expected = state(node);
    let mut roll_back = |prefix: &str| {
        expected.retain(|key, _| !key.starts_with(prefix));
        expected.extend(
            old.clone()
                .into_iter()
                .filter(|it| it.0.starts_with(prefix) && it.0 != "0 a:brief"),
        );
        assert_state(node, &expected);
    };

    let said = text(
        &succeeds(
            node,
            &format!("restore exact match a:2499 --at {time} --db 0 --dry-run"),
        )
        .stderr,
    );
    assert!(
        said.contains("Would delete \"a:2499\" in database 0"),
        "{said}"
    );
    roll_back("nothing");
    succeeds(
        node,
        &format!("restore exact match a:2499 --at {time} --db 0"),
    );
    roll_back("0 a:2499");
    let said = text(
        &succeeds(
            node,
            &format!("restore exact --at {time} --db 0 --user ops --pass o"),
        )
        .stderr,
    );
    assert!(
        said.contains("may not write") && !said.contains("\"b:"),
        "{said}"
    );
    roll_back("0 a:2");
    succeeds(node, &format!("restore exact match a:* --at {time} --db 0"));
    roll_back("0 a:");
    succeeds(node, "restore named exact --db 1");
    roll_back("1 ");
    fails(node, "restore named exact partial", "only whole states");
}

#[test]
fn a_missing_or_damaged_piece_is_named_and_nothing_is_written() {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = archiving(1, &shared, &[]);
    let mut times = Vec::new();
    for value in 0..3 {
        // A restart keeps the pieces from being joined.
        say_all(&cluster.nodes[0], &[&format!("SET key {value}")]);
        times.push(moment(&cluster));
        cluster.nodes[0].kill();
        cluster.nodes[0].serve();
    }
    say_all(
        &cluster.nodes[0],
        &["CONFIG SET archive-keep 0", "SET key now"],
    );
    let (node, archive) = (&cluster.nodes[0], archive_in(&shared));
    let ms = |time: &str| {
        time.parse::<jiff::Timestamp>()
            .unwrap()
            .as_millisecond()
            .to_string()
    };
    let piece = files(&archive)
        .into_iter()
        .find(|it| name_of(it).starts_with(&ms(&times[1])))
        .unwrap();
    let restore = |time: &String| format!("restore exact --at {time}");
    for file in [&files(&archive)[0], &piece] {
        let whole = fs::read(file).unwrap();
        let mut flipped = whole.clone();
        flipped[whole.len() - 14] ^= 1;
        for damaged in [&flipped, &whole[..whole.len() / 2]] {
            fs::write(file, damaged).unwrap();
            fails(
                node,
                &restore(&times[2]),
                &format!("{} is damaged", name_of(file)),
            );
        }
        fs::write(file, whole).unwrap();
    }
    fs::remove_file(&piece).unwrap();
    let missing = format!("{}-*.batches is missing", &name_of(&piece)[..22]);
    fails(node, &restore(&times[2]), &missing);
    assert!(text(&succeeds(node, "backups").stderr).contains(&missing));
    assert_eq!(node.wire().say("GET key"), "now".into());
    assert!(!node.dir.join("backups/.restore").exists());
    succeeds(node, &restore(&times[0]));
    assert_eq!(node.wire().say("GET key"), "0".into());

    // The archive goes on from the last piece that can be used.
    say_all(node, &["SET key later", "CONFIG SET archive-keep 1d"]);
    let time = moment(&cluster);
    say_all(node, &["DEL key"]);
    succeeds(node, &restore(&time));
    assert_eq!(node.wire().say("GET key"), "later".into());
}

#[test]
fn clients_are_served_while_the_archive_is_away_and_the_gap_shows() {
    let shared = tempfile::tempdir().unwrap();
    let cluster = archiving(1, &shared, &["--maxmemory", "128mb"]);
    let (node, archive) = (&cluster.nodes[0], archive_in(&shared));
    let aside = shared.path().join("aside");
    eventually("a file is in the archive's place", || {
        let _ = fs::remove_dir_all(&aside);
        fs::rename(&archive, &aside).is_ok() && fs::write(&archive, "").is_ok()
    });
    // This is more than waits in memory.
    let (mut wire, mut count) = (node.wire(), 0);
    eventually("the archive is reported", || {
        for _ in 0..20 {
            count += 1;
            assert_eq!(
                wire.call(&[
                    "SET",
                    &format!("key:{}", count % 500),
                    &noise(count, 10_000)
                ]),
                "OK".into()
            );
        }
        wire.say("INFO everything")
            .text()
            .contains("archive_behind:1")
    });
    let during = moment_text(now_ms() - 1500);
    let page = node.page("/metrics");
    let lag = page
        .lines()
        .find_map(|it| it.strip_prefix("redynamo_archive_age_seconds "));
    assert!(lag.unwrap().parse::<f64>().unwrap() > 10.0, "{lag:?}");
    assert!(
        wire.say("DYNAMO.BACKUP")
            .field("archive-error")
            .text()
            .contains(&name_of(&archive))
    );
    assert!(text(&run(node, "doctor").stdout).contains("RedynamoArchiveBehind"));
    node.wait_until_it_says("The archive cannot be written");

    fs::remove_file(&archive).unwrap();
    eventually("the files are back", || {
        fs::create_dir_all(&archive).unwrap();
        files(&aside)
            .iter()
            .all(|it| fs::rename(it, archive.join(name_of(it))).is_ok())
    });
    let (time, expected) = (moment(&cluster), state(node));
    node.wait_until_it_says("The archive is being written again");
    assert!(spans(node).len() >= 2);
    fails(
        node,
        &format!("restore exact --at {during}"),
        "has no moment in the second before",
    );
    say_all(node, &["FLUSHALL"]);
    succeeds(node, &format!("restore exact --at {time}"));
    assert_state(node, &expected);
}

#[test]
fn after_the_first_base_only_changes_are_written_even_across_a_failover() {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = archiving(3, &shared, &[]);
    let mut wire = cluster.nodes[1].wire();
    for key in 0..4000 {
        wire.call(&["SET", &format!("key:{key}"), &noise(key, 1000)]);
    }
    moment(&cluster);
    let archive = archive_in(&shared);
    let size = || {
        files(&archive)
            .iter()
            .filter_map(|it| Some(it.metadata().ok()?.len()))
            .sum::<u64>()
    };
    let scans = |cluster: &Cluster| cluster.nodes[0].figure("redynamo_archive_scans_total");
    let (before, scans_before) = (size(), scans(&cluster));
    say_all(
        &cluster.nodes[1],
        &[
            "SET key:1 changed",
            "SADD set a b",
            "DEL key:2 set",
            "PEXPIRE key:3 1",
        ],
    );
    moment(&cluster);
    assert_eq!(scans(&cluster), scans_before);
    cluster.nodes[0].kill();
    let changes = (4..200).map(|it| format!("key:{it}"));
    eventually("another node coordinates", || {
        !wire.say("SET key:0 changed").is_error()
    });
    assert_eq!(
        wire.say(&format!("DEL {}", Vec::from_iter(changes).join(" ")))
            .int(),
        196
    );
    let (time, expected) = (moment(&cluster), state(&cluster.nodes[1]));
    assert!(
        before > 3_000_000 && size() < before + 60_000,
        "{before} then {}",
        size()
    );
    wire.say("FLUSHALL");
    succeeds(&cluster.nodes[2], &format!("restore exact --at {time}"));
    assert_state(&cluster.nodes[1], &expected);
}

#[test]
fn old_pieces_expire_and_a_lost_one_is_made_up_for_by_a_new_base() {
    let shared = tempfile::tempdir().unwrap();
    let cluster = archiving(1, &shared, &[]);
    let (node, archive) = (&cluster.nodes[0], archive_in(&shared));
    say_all(node, &["SET early 1"]);
    let (first, base) = (moment(&cluster), files(&archive).remove(0));
    say_all(node, &["CONFIG SET archive-keep 4s"]);
    eventually("the first base has expired", || !base.exists());
    let oldest = spans(node)[0]["from"].as_str().unwrap().to_owned();
    assert!(
        first < oldest && oldest <= moment_text(now_ms() - 4000),
        "{oldest}"
    );

    say_all(node, &["CONFIG SET archive-keep 20s"]);
    moment(&cluster);
    files(&archive)
        .iter()
        .filter(|it| name_of(it).contains("base"))
        .for_each(|it| drop(fs::remove_file(it)));
    node.wait_until_it_says("The archive has lost");
    let time = moment(&cluster);
    say_all(node, &["DEL early"]);
    succeeds(node, &format!("restore missing --at {time}"));
    assert_eq!(node.wire().say("GET early"), "1".into());
}

#[test]
fn the_archive_follows_a_node_that_has_lost_writes() {
    let (shared, old) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut cluster = archiving(1, &shared, &[]);
    let old_keys = [
        "MSET a old b old",
        "SADD c 1 2",
        "SELECT 2",
        "SET f old",
        "SELECT 3",
        "SET g old",
    ];
    say_all(&cluster.nodes[0], &old_keys);
    moment(&cluster);
    let node = &mut cluster.nodes[0];
    node.terminate();
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([&node.dir, old.path()])
        .status();
    assert!(copied.unwrap().success());
    node.serve();
    // Each of these has a region to itself.
    for lost in [
        &["SET a lost"][..],
        &["DEL b"],
        &["MULTI", "SREM c 1", "EXEC"],
        &["SET d lost"],
        &["SELECT 1", "SET e lost"],
        &["SELECT 2", "FLUSHDB"],
        &["SELECT 3", "MULTI", "FLUSHDB", "EXEC"],
    ] {
        say_all(node, lost);
    }
    moment(&cluster);
    let node = &mut cluster.nodes[0];
    node.kill();
    fs::remove_dir_all(&node.dir).unwrap();
    fs::rename(old.path().join(name_of(&node.dir)), &node.dir).unwrap();
    node.serve();
    // Reading database 1 first would give the node that region again.
    let (time, expected) = (moment(&cluster), state(&cluster.nodes[0]));
    assert_eq!(
        Vec::from_iter(expected.keys()),
        ["0 a", "0 b", "0 c", "2 f", "3 g"]
    );
    say_all(&cluster.nodes[0], &["FLUSHALL"]);
    succeeds(&cluster.nodes[0], &format!("restore exact --at {time}"));
    assert_state(&cluster.nodes[0], &expected);
}
