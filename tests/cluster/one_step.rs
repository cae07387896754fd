//! Transactions, scripts and commands are atomic across keys and databases, under contention and when a node is killed.

use std::sync::Barrier;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread::scope;

use redynamo::base::rng::Rng;

use super::process::{Cluster, eventually};
use super::wire::{Value, Wire, request};

const CLIENTS: u64 = 6;
const ROUNDS: usize = 150;
const ACCOUNTS: u64 = 8;

fn requests<L: AsRef<str>>(lines: &[L]) -> Vec<Vec<u8>> {
    let encode = |line: &L| request(&line.as_ref().split(' ').collect::<Vec<_>>());
    lines.iter().map(encode).collect()
}

fn transaction<L: AsRef<str>>(lines: &[L]) -> Vec<Vec<u8>> {
    [requests(&["MULTI"]), requests(lines), requests(&["EXEC"])].concat()
}

fn exec<L: AsRef<str>>(wire: &mut Wire, lines: &[L]) -> Value {
    wire.pipeline(&transaction(lines)).pop().unwrap()
}

fn number(value: &Value) -> i64 {
    match value {
        Value::Nil => 0,
        Value::Int(number) => *number,
        text => text.text().parse().unwrap(),
    }
}

fn sum(values: &Value) -> i64 {
    values.items().iter().map(number).sum()
}

fn accounts() -> String {
    let names: Vec<_> = (0..ACCOUNTS).map(|n| format!("account:{n}")).collect();
    names.join(" ")
}

fn two_accounts(rng: &mut Rng) -> [String; 2] {
    let first = rng.below(ACCOUNTS);
    [first, (first + 1 + rng.below(ACCOUNTS - 1)) % ACCOUNTS].map(|n| format!("account:{n}"))
}

/// Starts a single node, a cluster with one coordinator, and a cluster with three coordinators, in turn.
fn clusters() -> impl Iterator<Item = Cluster> {
    [(1, &[][..]), (3, &[]), (3, &super::process::SPREAD)]
        .into_iter()
        .map(|(nodes, flags)| Cluster::of(nodes, flags))
}

/// Runs `round` repeatedly on several concurrent clients.
fn contend(cluster: &Cluster, round: impl Fn(&mut Wire, &mut Rng) + Sync) {
    let (start, round) = (&Barrier::new(CLIENTS as usize), &round);
    scope(|threads| {
        for client in 0..CLIENTS {
            let (mut wire, mut rng) = (
                cluster.nodes[client as usize % cluster.nodes.len()].wire(),
                Rng::new(client),
            );
            threads.spawn(move || {
                start.wait();
                (0..ROUNDS).for_each(|_| round(&mut wire, &mut rng));
            });
        }
    });
}

#[test]
fn transfers_between_accounts_never_change_their_sum() {
    for cluster in clusters() {
        contend(&cluster, |wire, rng| {
            let [from, to] = two_accounts(rng);
            exec(wire, &[format!("DECR {from}"), format!("INCR {to}")]);
            wire.say(&format!("WATCH {from} {to}"));
            let both = wire.say(&format!("MGET {from} {to}"));
            let [less, more] = [number(&both.items()[0]) - 3, number(&both.items()[1]) + 3];
            exec(
                wire,
                &[format!("SET {from} {less}"), format!("SET {to} {more}")],
            );
            assert_eq!(sum(&wire.say(&format!("MGET {}", accounts()))), 0);
        });
    }
}

#[test]
fn a_transaction_that_contains_keyless_commands_is_still_atomic() {
    const BETWEEN: [&str; 9] = [
        "WAIT 0 0",
        "WAITAOF 0 0 0",
        "SCRIPT EXISTS none",
        "FUNCTION LIST",
        "HELLO 2",
        "ACL WHOAMI",
        "PUBSUB NUMPAT",
        "EVALSHA 0000000000000000000000000000000000000000 0",
        "FCALL none 0",
    ];
    const LAST: [&str; 2] = ["AUTH default any", "ACL DELUSER nobody"];
    for nodes in [1, 3] {
        contend(&Cluster::of(nodes, &[]), |wire, rng| {
            let between = BETWEEN[rng.below(BETWEEN.len() as u64) as usize];
            let last = LAST[rng.below(LAST.len() as u64) as usize];
            let replies = exec(wire, &["INCR a", between, "INCR b", last]);
            assert_eq!(
                replies.items()[0].int(),
                replies.items()[2].int(),
                "{between}, {last}"
            );
        });
    }
}

#[test]
fn script_cache_and_acl_changes_apply_to_the_rest_of_their_transaction() {
    let cluster = Cluster::of(1, &[]);
    let wire = &mut cluster.nodes[0].wire();
    let call = &format!("EVALSHA {} 0", redynamo::base::sha1::sha1_hex(b"return(7)"));
    let early = exec(wire, &["INCR a", call, "SCRIPT LOAD return(7)"]);
    assert!(early.items()[1].error().starts_with("NOSCRIPT"));
    let flushed = exec(wire, &["INCR a", "SCRIPT FLUSH", call]);
    assert!(flushed.items()[2].error().starts_with("NOSCRIPT"));
    let loaded = exec(wire, &["INCR a", "SCRIPT LOAD return(7)", call]);
    assert_eq!(loaded.items()[2], Value::Int(7));
    wire.say("ACL SETUSER keyless on >pw +@all");
    for change in [
        "AUTH keyless pw",
        "HELLO 2 auth keyless pw",
        "ACL SETUSER default resetkeys",
    ] {
        let replies = exec(&mut cluster.nodes[0].wire(), &["GET a", change, "INCR a"]);
        assert_eq!(replies.items()[0], "3".into(), "{change}");
        assert!(replies.items()[2].error().starts_with("NOPERM"), "{change}");
    }
}

#[test]
fn scripts_with_undeclared_keys_in_two_databases_are_isolated_and_run_once() {
    const SCRIPT: &str = "
        redis.call('TIME')
        redis.call('DECR', ARGV[1])
        redis.call('SELECT', 1)
        redis.call('INCR', ARGV[2])
        local sum = 0
        for db = 0, 1 do
            redis.call('SELECT', db)
            for n = 0, 7 do sum = sum + (redis.call('GET', 'account:' .. n) or 0) end
        end
        return sum";
    for cluster in clusters() {
        contend(&cluster, |wire, rng| {
            let [from, to] = two_accounts(rng);
            assert_eq!(wire.call(&["EVAL", SCRIPT, "0", &from, &to]), Value::Int(0));
        });
        let debts = cluster.nodes[0].wire().say(&format!("MGET {}", accounts()));
        assert_eq!(sum(&debts), -(CLIENTS as i64 * ROUNDS as i64));
    }
}

#[test]
fn lmove_smove_rename_and_move_never_lose_or_duplicate_data() {
    for cluster in clusters() {
        let fill = [
            "RPUSH todo 1 2 3 4 5",
            "SADD red a",
            "HSET inbox a 1 b 2",
            "SET token t",
        ];
        exec(&mut cluster.nodes[0].wire(), &fill);
        let moves: [&[&str]; 8] = [
            &["LMOVE todo doing LEFT RIGHT"],
            &["BRPOPLPUSH doing todo 0.001"],
            &["SMOVE red blue a"],
            &["SMOVE blue red a"],
            &["RENAME inbox working"],
            &["RENAME working inbox"],
            &["MOVE token 1"],
            &["SELECT 1", "MOVE token 0", "SELECT 0"],
        ];
        let counts = [
            "LLEN todo",
            "LLEN doing",
            "SCARD red",
            "SCARD blue",
            "HLEN inbox",
            "HLEN working",
            "EXISTS token",
            "SELECT 1",
            "EXISTS token",
            "SELECT 0",
        ];
        contend(&cluster, |wire, rng| {
            wire.pipeline(&requests(rng.pick(&moves).unwrap()));
            let counts = exec(wire, &counts);
            let both = |(one, other): (usize, usize)| {
                counts.items()[one].int() + counts.items()[other].int()
            };
            assert_eq!([(0, 1), (2, 3), (4, 5), (6, 8)].map(both), [5, 1, 2, 1]);
        });
    }
}

#[test]
fn changing_a_watched_key_in_another_database_aborts_the_transaction() {
    for cluster in clusters() {
        let (mut wire, mut other) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
        for (db, expected) in [(0, Value::Many(vec![Value::Int(1)])), (3, Value::Nil)] {
            wire.pipeline(&requests(&["SELECT 3", "WATCH k", "SELECT 0"]));
            other.pipeline(&requests(&[&format!("SELECT {db}"), "SET k v"]));
            assert_eq!(exec(&mut wire, &["INCR runs"]), expected);
        }
        assert_eq!(wire.say("GET runs"), "1".into());
    }
}

/// `RENAME` reserves both keys, and is re-evaluated whenever a concurrent write uses the version numbers (dots) that it expected.
#[test]
fn a_large_rename_is_atomic_under_concurrent_writes_to_its_partitions() {
    const MEMBERS: i64 = 9_000;
    let mut cluster = Cluster::of(1, &[]);
    let node = &mut cluster.nodes[0];
    let members: Vec<_> = (0..MEMBERS).map(|n| format!("{n} m{n}")).collect();
    let [mut renamer, mut reader, mut neighbour] = [(); 3].map(|()| node.wire());
    renamer.say(&format!("ZADD {{a}} {}", members.join(" ")));
    let (renamed, mut written) = (AtomicI64::new(0), 0);
    scope(|threads| {
        threads.spawn(|| {
            let replies = ["{a} {b}", "{b} {a}", "{a} {b}"]
                .map(|keys| renamer.try_call(&["RENAME", &keys[..3], &keys[4..]]).ok());
            renamed.store(1, Ordering::Relaxed);
            assert_eq!(replies, [(); 3].map(|()| Some("OK".into())));
        });
        threads.spawn(|| {
            while renamed.load(Ordering::Relaxed) == 0 {
                let sizes = exec(&mut reader, &["ZCARD {a}", "ZCARD {b}"]);
                assert!(
                    sum(&sizes) == MEMBERS && sizes.items().contains(&Value::Int(0)),
                    "{sizes:?}"
                );
            }
        });
        while renamed.load(Ordering::Relaxed) == 0 {
            written += 2;
            assert_eq!(
                sum(&exec(&mut neighbour, &["INCR {a}n", "INCR {b}n"])),
                written
            );
        }
    });
    node.kill();
    let mut wire = node.serve().wire();
    assert_eq!(sum(&wire.say("MGET {a}n {b}n")), written);
    assert_eq!(wire.say("ZRANGE {b} 0 -1").items().len() as i64, MEMBERS);
    assert_eq!(wire.say("EXISTS {a}"), Value::Int(0));
}

#[test]
fn a_kill_leaves_every_transaction_whole_or_absent() {
    let mut cluster = Cluster::of(1, &[]);
    let node = &mut cluster.nodes[0];
    let keys: Vec<_> = (0..1_000).map(|n| format!("key:{n}")).collect();
    let lines: Vec<_> = keys.iter().map(|key| format!("INCR {key}")).collect();
    let script =
        "for n = 0, 999 do redis.call('INCR', 'key:' .. n) end return {redis.call('GET', 'key:0')}";
    let steps = [transaction(&lines), vec![request(&["EVAL", script, "0"])]];
    let acknowledged = AtomicI64::new(0);
    for _ in 0..5 {
        let enough = acknowledged.load(Ordering::Relaxed) + 3;
        scope(|threads| {
            for step in &steps {
                let (mut wire, acknowledged) = (node.wire(), &acknowledged);
                threads.spawn(move || {
                    while wire.send(&step.concat()).is_ok()
                        && let Ok(replies) = step
                            .iter()
                            .map(|_| wire.read())
                            .collect::<Result<Vec<_>, _>>()
                    {
                        acknowledged.fetch_max(
                            number(&replies[step.len() - 1].items()[0]),
                            Ordering::Relaxed,
                        );
                    }
                });
            }
            eventually("some steps are done", || {
                acknowledged.load(Ordering::Relaxed) >= enough
            });
            node.kill();
        });
        let values = node.serve().wire().say(&format!("MGET {}", keys.join(" ")));
        let mut values: Vec<_> = values.items().iter().map(number).collect();
        values.dedup();
        assert!(
            matches!(values[..], [all] if all >= acknowledged.load(Ordering::Relaxed)),
            "{values:?}"
        );
    }
}

/// Runs the same random commands individually in one database and as transactions in another. The collections are large enough to
/// exercise paging, ranks and range tombstones.
#[test]
fn random_commands_get_the_same_replies_inside_and_outside_a_transaction() {
    const TEMPLATES: &[&str] = &[
        "RPUSH l# N N N N",
        "LPUSH l# N N N",
        "LPOP l#",
        "RPOP l#",
        "LPOP l# 5",
        "LINDEX l# N",
        "LSET l# N N",
        "LRANGE l# N N",
        "LINSERT l# BEFORE N N",
        "LREM l# 1 N",
        "LTRIM l# 1 -2",
        "LMOVE l# l# LEFT RIGHT",
        "ZADD z# N mN N mN N mN N mN",
        "ZINCRBY z# N mN",
        "ZREM z# mN",
        "ZPOPMIN z#",
        "ZPOPMAX z# 2",
        "ZRANK z# mN",
        "ZRANGE z# N N",
        "ZREVRANGEBYSCORE z# N -inf LIMIT 2 3",
        "ZCOUNT z# N N",
        "ZREMRANGEBYRANK z# 90 91",
        "ZRANGE z# N +inf BYSCORE LIMIT 0 4",
        "ZADD l# 1 wrong",
        "HINCRBY h# fN 1",
        "HDEL h# fN",
        "HLEN h#",
    ];
    const RARE: &[&str] = &[
        "COPY l2 l# REPLACE",
        "COPY z2 z# REPLACE",
        "RENAME z# z#",
        "DEL h#",
        "ZUNIONSTORE z# 2 z# z2",
    ];
    for cluster in clusters() {
        let (mut separate, mut together) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
        together.say("SELECT 1");
        let mut compare = |lines: &[String]| {
            let replies = exec(&mut together, lines);
            assert_eq!(replies.items().len(), lines.len());
            for (line, reply) in lines.iter().zip(replies.items()) {
                assert_eq!(*reply, separate.say(line), "{line}");
            }
        };
        let fill = |n| {
            [
                format!("RPUSH l{} {n}", n % 3),
                format!("ZADD z{} {1} m{1}", n % 3, n / 3),
            ]
        };
        compare(&(0..1_200).flat_map(fill).collect::<Vec<_>>());
        let mut rng = Rng::new(1);
        for length in [5, 30, 1_500, 100, 1_500, 300] {
            let draw = |_| {
                let templates = if rng.chance(0.003) { RARE } else { TEMPLATES };
                let words = rng
                    .pick(templates)
                    .unwrap()
                    .split(' ')
                    .map(|word| match word {
                        "N" | "mN" | "fN" => word.replace('N', &rng.below(400).to_string()),
                        _ => word.replace('#', &rng.below(2).to_string()),
                    });
                words.collect::<Vec<_>>().join(" ")
            };
            compare(&(0..length).map(draw).collect::<Vec<_>>());
        }
        // Replies this long are streamed, here after the transaction has deleted the key.
        let members: Vec<_> = (0..5_000).map(|n| format!("{n} m{n:040}")).collect();
        compare(&[format!("ZADD long {}", members.join(" "))]);
        let reads = [
            "ZRANGE long 0 -1",
            &format!("ZADD long 77 new 9999 m{:040} -1 m{:040}", 3, 4),
            &format!("ZREM long m{:040}", 9),
            "ZRANGE long 0 -1",
            "ZREVRANGE long 0 -1",
            "DEL long",
        ];
        compare(&reads.map(String::from));
    }
}

#[test]
fn a_blocked_pop_is_served_only_after_a_script_ends_even_if_its_key_is_undeclared() {
    for cluster in clusters() {
        let (mut waiter, mut wire) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
        waiter.say("SELECT 2");
        waiter
            .send(&request(&["BRPOPLPUSH", "wait", "active", "0"]))
            .unwrap();
        eventually("it waits", || {
            cluster.nodes.iter().any(|node| {
                node.wire()
                    .say("INFO clients")
                    .text()
                    .contains("total_blocking_keys:1")
            })
        });
        let script = "redis.call('SELECT', 2) redis.call('RPUSH', 'wait', 'kept', 'taken back') redis.call('SET', 'other', 1) \
                  return redis.call('RPOP', 'wait')";
        assert_eq!(wire.call(&["EVAL", script, "0"]), "taken back".into());
        assert_eq!(waiter.read().unwrap(), "kept".into());
    }
}

#[test]
fn publish_in_a_script_counts_subscribers_and_debug_stays_disabled_in_multi() {
    let cluster = Cluster::of(1, &[]);
    let (mut subscriber, mut wire) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
    subscriber.say("PSUBSCRIBE news.*");
    let script = "redis.call('SET', KEYS[1], 1) return redis.call('PUBLISH', 'news.today', 'set')";
    assert_eq!(wire.call(&["EVAL", script, "1", "k"]), Value::Int(1));
    let refused = wire.say("DEBUG OBJECT k");
    assert!(refused.is_error());
    assert_eq!(exec(&mut wire, &["DEBUG OBJECT k"]).items(), [refused]);
}

#[test]
fn an_endless_script_blocks_only_the_partitions_that_it_has_accessed() {
    let cluster = Cluster::of(1, &["--busy-reply-threshold", "100"]);
    let (mut caught, mut wire) = (cluster.nodes[0].wire(), cluster.nodes[0].wire());
    let script = "redis.call('GET', 'a') redis.call('GET', 'b') while true do end";
    caught.send(&request(&["EVAL", script, "0"])).unwrap();
    eventually("it is busy", || wire.say("GET b").is_error());
    assert!(wire.say("MSET c 1 a 1").error().starts_with("BUSY"));
    let other = "redis.call('SET', 'c', 1) redis.pcall('SET', 'b', 1)";
    assert!(wire.call(&["EVAL", other, "0"]).error().starts_with("BUSY"));
    assert_eq!(wire.say("MSETNX c 2 d 2"), Value::Int(1));
    assert_eq!(wire.say("SCRIPT KILL"), "OK".into());
    assert!(caught.read().unwrap().error().contains("killed by user"));
    assert_eq!(wire.say("EXISTS a b"), Value::Int(0));
}

#[test]
fn a_script_reads_a_collection_that_it_has_just_created_without_the_store() {
    let cluster = super::process::Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let (mut wire, misses) = (node.wire(), || {
        node.figure("redynamo_row_cache_misses_total")
    });
    for (add, read) in [
        ("'RPUSH','k','a'", "'LRANGE','k',0,-1"),
        ("'HSET','k','f','a'", "'HVALS','k'"),
        ("'SADD','k','a'", "'SMEMBERS','k'"),
        ("'ZADD','k',1,'a'", "'ZRANGE','k',0,-1"),
    ] {
        let script = format!(
            "redis.call({add}) local all = redis.call({read}) redis.call('DEL','k') return all[1]"
        );
        let before = misses();
        (0..100).for_each(|_| assert_eq!(wire.call(&["EVAL", &script, "1", "k"]), "a".into()));
        assert!(misses() - before < 10, "{read}");
    }
}
