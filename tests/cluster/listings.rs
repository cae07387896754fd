//! `KEYS`, `DBSIZE` and `RANDOMKEY` see a database at one moment, and they and `SCAN` are part of the step that calls them.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use super::process::{Cluster, SPREAD};
use super::wire::{Value, Wire, request};

/// Calls `check` with one node on four threads, three nodes, and five that all coordinate.
pub fn on_each_cluster(check: impl Fn(&Cluster)) {
    check(&Cluster::of(1, &["--io-threads", "4"]));
    check(&Cluster::of(3, &[]));
    check(&Cluster::of(5, &SPREAD));
}

fn names(value: &Value) -> BTreeSet<String> {
    value.items().iter().map(Value::text).collect()
}

pub fn transaction(wire: &mut Wire, lines: &[&str]) -> Vec<Value> {
    let lines = ["MULTI"].iter().chain(lines).chain(&["EXEC"]);
    let requests = lines.map(|line| request(&Vec::from_iter(line.split(' '))));
    let replies = wire.pipeline(&Vec::from_iter(requests));
    replies.last().unwrap().items().to_vec()
}

#[test]
fn a_key_that_is_being_renamed_is_listed_and_counted_once() {
    on_each_cluster(|cluster| {
        let (mut renamer, is_over) = (cluster.nodes[0].wire(), &AtomicBool::new(false));
        assert_eq!(renamer.say("SET name:0 v"), "OK".into());
        let mut readers = Vec::from_iter(cluster.nodes.iter().map(|node| node.wire()));
        let seen = std::thread::scope(|scope| {
            scope.spawn(move || {
                for n in (0u64..).take_while(|_| !is_over.load(SeqCst)) {
                    let line = format!("RENAME name:{} name:{}", n % 20, (n + 1) % 20);
                    assert_eq!(renamer.say(&line), "OK".into());
                }
            });
            let read = |round: usize| {
                let wire = &mut readers[round % cluster.nodes.len()];
                ["KEYS name:*", "DBSIZE", "RANDOMKEY"].map(|line| wire.say(line))
            };
            let seen = Vec::from_iter((0..100).map(read));
            is_over.store(true, SeqCst);
            seen
        });
        for [keys, size, any] in seen {
            assert_eq!((keys.items().len(), size), (1, Value::Int(1)), "{keys:?}");
            assert!(any.text().starts_with("name:"), "{any:?}");
        }
    });
}

#[test]
fn a_lock_script_that_looks_for_holders_with_keys_has_one_winner() {
    const LOCK: &str = "if #redis.call('KEYS', ARGV[1] .. ':*') > 0 then return 0 end \
                        redis.call('SET', ARGV[1] .. ':' .. ARGV[2], 1) return 1";
    on_each_cluster(|cluster| {
        let nodes = cluster.nodes.iter().cycle();
        let mut wires = Vec::from_iter(nodes.take(6).map(|node| node.wire()));
        for lock in 0..10 {
            for (client, wire) in wires.iter_mut().enumerate() {
                let (lock, client) = (format!("lock{lock}"), client.to_string());
                let call = request(&["EVAL", LOCK, "0", &lock, &client]);
                wire.send(&call).unwrap();
            }
            let winners: i64 = wires.iter_mut().map(|it| it.read().unwrap().int()).sum();
            assert_eq!(winners, 1);
        }
    });
}

#[test]
fn a_transaction_lists_and_counts_its_own_changes() {
    on_each_cluster(|cluster| {
        let mut wire = cluster.nodes.last().unwrap().wire();
        for line in ["MSET kept 1 gone 1 retyped 1", "SADD emptied a"] {
            assert!(!wire.say(line).is_error());
        }
        let changes = [
            "DEL gone retyped",
            "SREM emptied a",
            "RPUSH retyped a",
            "HSET new f v",
        ];
        let reads = ["DBSIZE", "KEYS *e*", "SCAN 0 TYPE list", "SCAN 0 MATCH k*"];
        let elsewhere = ["SELECT 1", "RANDOMKEY", "SET only 1", "RANDOMKEY", "DBSIZE"];
        let replies = transaction(&mut wire, &[&changes[..], &reads, &elsewhere].concat());
        assert_eq!(replies[4], Value::Int(3));
        assert_eq!(
            Vec::from_iter(names(&replies[5])),
            ["kept", "new", "retyped"]
        );
        for (reply, key) in replies[6..8].iter().zip(["retyped", "kept"]) {
            assert_eq!(reply.items(), ["0".into(), Value::Many(vec![key.into()])]);
        }
        let last = [Value::Nil, "OK".into(), "only".into(), Value::Int(1)];
        assert_eq!(replies[9..], last);
    });
}

#[test]
fn a_script_that_scans_in_a_loop_deletes_each_key_once() {
    const PURGE: &str = "redis.call('SELECT', 2) local cursor, deleted = '0', 0 repeat \
                           local page = redis.call('SCAN', cursor, 'MATCH', 'old:*', 'COUNT', 7) cursor = page[1] \
                           for _, key in ipairs(page[2]) do redis.call('DEL', key) deleted = deleted + 1 end \
                         until cursor == '0' return {deleted, redis.call('DBSIZE')}";
    on_each_cluster(|cluster| {
        let (mut filler, mut wire) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
        let pairs = Vec::from_iter((0..300).map(|n| format!("old:{n} v new:{n} v")));
        for line in ["SELECT 2", &format!("MSET {}", pairs.join(" "))] {
            assert_eq!(filler.say(line), "OK".into());
        }
        let reply = wire.call(&["EVAL", PURGE, "0"]);
        assert_eq!(reply.items(), [300, 300].map(Value::Int));
        assert_eq!(filler.say("KEYS old:*").items(), []);
    });
}

#[test]
fn randomkey_draws_each_key_equally_often_also_if_most_share_a_hashtag() {
    const DRAWS: usize = 100;
    on_each_cluster(|cluster| {
        let mut wire = cluster.nodes.last().unwrap().wire();
        for (prefix, count) in [("{tag}", 900), ("plain", 100)] {
            let pairs = String::from_iter((0..count).map(|n| format!(" {prefix}{n} v")));
            assert_eq!(wire.say(&format!("MSET{pairs}")), "OK".into());
        }
        let alone = Vec::from_iter((0..DRAWS).map(|_| wire.say("RANDOMKEY")));
        // A transaction draws from the keys that it has made, and none that it has deleted.
        let deleted = String::from_iter((0..100).map(|n| format!(" plain{n}")));
        let made = String::from_iter((0..100).map(|n| format!(" new{n} v")));
        let changes = [format!("DEL{deleted}"), format!("MSET{made}")];
        let lines = [&[&*changes[0], &*changes[1]][..], &["RANDOMKEY"; DRAWS]].concat();
        let within = transaction(&mut wire, &lines).split_off(2);
        for (drawn, prefix) in [(alone, "plain"), (within, "new")] {
            let (tagged, others): (Vec<_>, Vec<_>) =
                (drawn.iter().map(Value::text)).partition(|key| key.starts_with("{tag}"));
            // The expected values are 10 and 86, with standard deviations of about 3.
            let different = BTreeSet::from_iter(&tagged).len();
            assert!(
                (1..30).contains(&others.len()) && different > 60,
                "{} without the tag, {different} different ones with it",
                others.len()
            );
            assert!(others.iter().all(|key| key.starts_with(prefix)));
        }
    });
}
