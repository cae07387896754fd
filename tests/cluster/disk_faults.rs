//! Disk errors and hangs on a running node, injected with strace.

use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::damage::scrub;
use super::disk::{takes_writes, wait_until};
use super::injection::{HANGS, Injection, SYNCS};
use super::process::{Node, TIMEOUT};
use super::wire::{Value, request};

#[test]
#[ignore = "needs strace"]
fn writes_are_refused_while_fsync_fails_and_resume_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "single", &["--appendfsync", "always"]);
    node.serve();
    let mut wire = node.wire();
    assert_eq!(wire.say("SET before x"), Value::from("OK"));
    let broken = Injection::into(node.pid(), SYNCS, "error=EIO", &[]);
    let failed = wire.say("SET during x");
    assert!(failed.error().starts_with("UNKNOWN"), "{failed:?}");
    let mut wire = node.wire();
    wait_until("writes are refused", || {
        wire.say("SET during y")
            .error()
            .starts_with("MISCONF not done")
    });
    assert_eq!(wire.say("GET before"), Value::from("x"));
    sleep(Duration::from_secs(2));
    assert!(
        wire.say("SET during y").is_error(),
        "a disk that does not sync is not taken for well"
    );
    drop(broken);
    wait_until("writes are taken again", || takes_writes(node.port));
    assert_eq!(
        (wire.say("GET before"), wire.say("SET after x")),
        (Value::from("x"), Value::from("OK"))
    );
    assert_eq!(node.terminate().code(), Some(0), "{}", node.log());
}

#[test]
#[ignore = "needs strace"]
fn a_disk_that_hangs_ends_the_process_with_a_message_for_the_operator() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(
        dir.path(),
        "single",
        &["--appendfsync", "always", "--disk-stall-timeout", "2"],
    );
    node.serve();
    let mut wire = node.wire();
    assert_eq!(wire.say("SET before x"), Value::from("OK"));
    let hanging = Injection::into(node.pid(), SYNCS, HANGS, &[]);
    let began = Instant::now();
    let unknown = wire.say("SET during x");
    assert!(unknown.error().starts_with("UNKNOWN"), "{unknown:?}");
    assert!(
        began.elapsed() < Duration::from_secs(20),
        "nobody waits for ever"
    );
    let mut wire = node.wire();
    assert!(
        wire.say("SET during y")
            .error()
            .starts_with("MISCONF not done")
    );
    node.wait_until_it_says("cannot be recovered by this process: a write to the store is hanging");
    // Detach strace so that the process can exit.
    drop(hanging);
    assert_eq!(node.wait_for_the_end().code(), Some(1));
}

#[test]
#[ignore = "needs strace"]
fn a_hung_disk_write_stops_the_process_even_with_one_io_thread() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(
        dir.path(),
        "single",
        &["--io-threads", "1", "--disk-stall-timeout", "2"],
    );
    node.serve();
    let mut wire = node.wire();
    assert_eq!(wire.say("SET before x"), Value::from("OK"));
    let wal = fs::read_dir(node.dir.join("journal"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let wal: Vec<PathBuf> = wal.collect();
    let hanging = Injection::into(node.pid(), "write,writev,pwrite64,pwritev", HANGS, &wal);
    wire.send(&request(&["SET", "during", "x"])).unwrap();
    let began = Instant::now();
    while !["the process exits", "cannot be recovered by this process"]
        .iter()
        .any(|said| node.log().contains(said))
    {
        assert!(began.elapsed() < TIMEOUT, "{}", node.log());
        sleep(Duration::from_millis(20));
    }
    drop(hanging);
    assert_eq!(node.wait_for_the_end().code(), Some(1));
    node.serve();
    assert_eq!(node.wire().say("GET before"), Value::from("x"));
}

#[test]
#[ignore = "needs strace"]
fn a_key_that_waits_for_the_disk_holds_up_no_other_client() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(
        dir.path(),
        "single",
        &["--io-threads", "1", "--maxmemory", "128mb"],
    );
    let (mut wire, value) = (node.serve().wire(), "v".repeat(8_000));
    for first in (0..16_000).step_by(100) {
        let sets = (first..first + 100).map(|n| request(&["SET", &n.to_string(), &value]));
        assert!(
            !wire
                .pipeline(&Vec::from_iter(sets))
                .iter()
                .any(Value::is_error)
        );
    }
    let slow = Injection::into(node.pid(), "pread64", "delay_enter=1000", &[]);
    (0..200).for_each(|n| assert_eq!(wire.say(&format!("STRLEN {n}")), Value::Int(8_000)));
    assert_eq!(wire.say("SET hot 1"), "OK".into());
    drop(slow);

    let hanging = Injection::into(node.pid(), "pread64", HANGS, &[]);
    let mut waiting = [
        "STRLEN #",
        "APPEND # ",
        "EVAL return(redis.call('STRLEN',KEYS[1])) 1 #",
    ]
    .map(|it| (it, node.wire()));
    for ((line, client), first) in waiting.iter_mut().zip([1_000, 2_000, 3_000]) {
        for n in first..first + 30 {
            client
                .send(&request(&Vec::from_iter(
                    line.replace('#', &n.to_string()).split(' '),
                )))
                .unwrap();
        }
    }
    sleep(Duration::from_millis(500));
    assert_eq!(wire.say("INCR hot"), Value::Int(2));
    drop(hanging);
    for (_, client) in &mut waiting {
        (0..30).for_each(|_| assert_eq!(client.read().unwrap(), Value::Int(8_000)));
    }
}

#[test]
#[ignore = "needs strace"]
fn other_clients_are_served_while_a_read_waits_for_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "single", &["--io-threads", "1"]);
    let mut wire = node.serve().wire();
    let fill = "for n = 1, 20000 do local v = string.rep(n, 20) redis.call('XADD', 'log', n, 'f', v) \
        redis.call('ZADD', 'board', n, v) redis.call('HSET', 'hash', n, v) end";
    assert_eq!(wire.call(&["EVAL", fill, "0"]), Value::Nil);
    wire.say("SET cached x");
    wire.call(&["SET", "blob", &"v".repeat(5 << 20)]);
    scrub(&node);
    for line in [
        "XRANGE log 19000 19005",
        "ZRANGEBYSCORE board 15000 15005",
        "HGETALL hash",
        "GETRANGE blob 3000000 3000005",
        "EVAL return(redis.call('HMGET','hash',1,2,3,4,5,6,7,8)) 0",
    ] {
        let expected = node.wire().say(line);
        node.terminate();
        let (mut reader, mut other) = (node.serve().wire(), node.wire());
        assert_eq!(other.say("GET cached"), "x".into());
        let slow = Injection::into(node.pid(), "pread64", "delay_enter=2000", &[]);
        for first in (2_000..15_000).step_by(100) {
            assert_eq!(
                reader
                    .say(&format!("XRANGE log {first} {first}"))
                    .items()
                    .len(),
                1
            );
        }
        drop(slow);
        let hanging = Injection::into(node.pid(), "pread64", HANGS, &[]);
        reader
            .send(&request(&Vec::from_iter(line.split(' '))))
            .unwrap();
        std::thread::scope(|scope| {
            let (reading, hanging) = (scope.spawn(|| reader.read().unwrap()), hanging);
            sleep(Duration::from_millis(300));
            assert_eq!(other.try_call(&["GET", "cached"]).expect(line), "x".into());
            assert!(!reading.is_finished(), "{line} did not need the disk");
            drop(hanging);
            assert!(reading.join().unwrap() == expected, "{line}");
        });
    }
}
