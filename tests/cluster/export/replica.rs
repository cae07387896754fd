//! A Redis server that replicates from a node with `REPLICAOF`.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use super::data::{LIBRARY, PATIENT, Writer, assert_same, let_expire};
use super::redis::Redis;
use crate::certificates::Certificates;
use crate::process::{Cluster, Node, eventually, signal};
use crate::users::ok;
use crate::wire::Value;

/// Waits until the replica has all earlier writes.
fn catch_up(node: &Node, redis: &Redis) {
    static MARK: AtomicU64 = AtomicU64::new(0);
    // Without cuts, as after a failover, a write can arrive one batch after a later marker.
    for _ in 0..3 {
        let mark = MARK.fetch_add(1, Ordering::Relaxed).to_string();
        eventually("the mark is written", || {
            !node.wire().call(&["SET", "mark", &mark]).is_error()
        });
        eventually("the replica has the mark", || {
            redis.wire().say("GET mark") == mark.as_str().into()
        });
    }
}

fn assert_follows(node: &Node, redis: &Redis) {
    let_expire();
    catch_up(node, redis);
    assert_same(node.port, redis.port);
    assert!(
        !redis.log().contains("CRITICAL"),
        "the replica has refused a command"
    );
}

/// `REDYNAMO_FUZZ` sets the number of random writes.
#[test]
#[ignore = "needs redis-server"]
fn a_redis_replica_receives_every_change_and_resyncs_when_a_node_dies() {
    let redis = Redis::start(&[]);
    let mut cluster = Cluster::of(3, PATIENT);
    let mut writer = Writer::new(redis.knows("HEXPIRE"));
    let mut wire = cluster.nodes[1].wire();
    writer.fill(&mut wire);
    let node = &cluster.nodes[0];
    ok(
        &mut redis.wire(),
        &[&format!("REPLICAOF 127.0.0.1 {}", node.port)],
    );
    for _ in 0..std::env::var("REDYNAMO_FUZZ").map_or(4000, |count| count.parse().unwrap()) / 500 {
        for count in [200, 100, 80, 40, 40, 20, 10, 10] {
            writer.change(&mut wire, count);
            sleep(Duration::from_millis(20));
        }
        assert_follows(node, &redis);
    }
    wire.call(&["FUNCTION", "LOAD", LIBRARY]);
    eventually("the replica has the function", || {
        redis.wire().say("FUNCTION LIST").items().len() == 1
    });
    ok(
        &mut wire,
        &["SELECT 3", "FLUSHDB", "SET after flush", "SELECT 0"],
    );
    assert_follows(node, &redis);
    assert_eq!(node.log().matches("Sent a snapshot").count(), 1);

    cluster.nodes[2].kill();
    writer.change(&mut wire, 300);
    assert_follows(&cluster.nodes[0], &redis);
}

#[test]
#[ignore = "needs redis-server"]
fn a_redis_replica_shows_whole_steps_in_the_order_of_their_replies() {
    const STATES: usize = 100;
    let keys = |prefix: &str, suffix: &str| {
        String::from_iter((0..32).map(|n| format!(" {prefix}:{n}{suffix}")))
    };
    for nodes in [1, 3, 5] {
        let (cluster, redis) = (Cluster::of(nodes, PATIENT), Redis::start(&[]));
        let (node, mut replica) = (&cluster.nodes[0], redis.wire());
        let fill = format!("MSET{}{}", keys("together", " 0"), keys("in-turn", " 0"));
        ok(&mut node.wire(), &[&fill]);
        ok(
            &mut replica,
            &[&format!("REPLICAOF 127.0.0.1 {}", node.port)],
        );
        catch_up(node, &redis);
        let states = thread::scope(|scope| {
            let reader = scope.spawn(|| {
                let read = format!("MGET{}{}", keys("together", ""), keys("in-turn", ""));
                let mut states = BTreeSet::new();
                while states.len() < STATES {
                    let number = |it: &Value| it.text().parse::<u64>().unwrap();
                    states.insert(Vec::from_iter(
                        replica.say(&read).items().iter().map(number),
                    ));
                    sleep(Duration::from_millis(1));
                }
                states
            });
            let (mut wire, mut other) = (node.wire(), cluster.nodes[nodes - 1].wire());
            thread::scope(|writers| {
                writers.spawn(|| {
                    for round in (1..).take_while(|_| !reader.is_finished()) {
                        other.say(&format!("MSET{}", keys("together", &format!(" {round}"))));
                    }
                });
                for n in (0..32).cycle().take_while(|_| !reader.is_finished()) {
                    wire.say(&format!("INCR in-turn:{n}")).int();
                }
            });
            reader.join().unwrap()
        });
        for state in states {
            let (together, in_turn) = state.split_at(32);
            assert!(
                together.iter().all(|it| *it == together[0]),
                "{nodes} nodes: {together:?}"
            );
            assert!(
                in_turn.is_sorted_by(|a, b| a >= b) && in_turn[0] - in_turn[31] <= 1,
                "{nodes} nodes: {in_turn:?}"
            );
        }
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_small_change_to_a_large_collection_is_replicated_incrementally() {
    let redis = Redis::start(&[]);
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let mut wire = cluster.nodes[0].wire();
    Writer::new(false).fill(&mut wire);
    let_expire();
    ok(
        &mut redis.wire(),
        &[&format!("REPLICAOF 127.0.0.1 {}", node.port)],
    );
    catch_up(node, &redis);
    let lines = "HINCRBY large:hash f7 1; SPOP large:set; ZINCRBY large:zset 1 m7; EXPIRE list 900; LPOP list; RPUSH list a; \
        LSET list 200 x; LREM list 3 e5; XADD large:stream MAXLEN 140 * a b; XGROUP CREATE large:stream g 0; \
        XREADGROUP GROUP g c COUNT 5 STREAMS large:stream >";
    lines
        .split("; ")
        .for_each(|line| assert!(!wire.say(line).is_error(), "{line}"));
    assert_follows(node, &redis);
    assert!(
        !redis
            .wire()
            .say("INFO commandstats")
            .text()
            .contains("cmdstat_restore")
    );

    let info = || node.wire().say("INFO replication").text();
    eventually("it is level", || {
        info().contains(&format!("port={},state=online", redis.port)) && info().contains("lag=0")
    });
    signal(redis.pid(), "STOP");
    eventually("it lags", || {
        !info().contains("lag=0") && !info().contains("lag=1\r")
    });
    assert_eq!(wire.say("CLIENT KILL TYPE replica"), Value::Int(1));
}

#[test]
#[ignore = "needs redis-server"]
fn a_redis_replica_syncs_over_tls_until_its_user_loses_psync_permission() {
    let certificates = Certificates::new();
    let (node, port) = certificates.node(&["--user", "out on >pw +psync +replconf +ping"]);
    let port = port.to_string();
    let mut words = vec![
        "--tls-replication",
        "yes",
        "--masteruser",
        "out",
        "--masterauth",
        "pw",
        "--replicaof",
        "127.0.0.1",
        &port,
    ];
    let files = certificates
        .settings()
        .map(|[name, path]| [format!("--{name}"), path])
        .concat();
    words.extend(files.iter().map(String::as_str));
    let redis = Redis::start(&words);
    catch_up(&node, &redis);
    ok(&mut node.wire(), &["ACL SETUSER out -psync"]);
    node.wait_until_it_says("lost the permission to replicate");
    eventually("it is gone", || {
        node.wire().say("ROLE").items()[2].items().is_empty()
    });
}

mod long {
    use super::*;
    use crate::upgrade::former;

    #[test]
    #[ignore = "long: needs redis-server, and a build of 0.4.0 in REDYNAMO_FORMER"]
    fn a_redis_replica_follows_a_node_of_either_release_during_an_upgrade() {
        let mut cluster = Cluster::placed(5, PATIENT, |node| node.build = Some(former()));
        // Some partitions then have only upgraded owners, so both releases coordinate.
        for at in 0..3 {
            cluster.nodes[at].terminate();
            cluster.nodes[at].build = None;
            cluster.nodes[at].serve();
            cluster.wait_until_whole();
        }
        let (mut writer, mut wire) = (Writer::new(false), cluster.nodes[1].wire());
        writer.fill(&mut wire);
        for node in [&cluster.nodes[0], &cluster.nodes[4]] {
            let redis = Redis::start(&[]);
            let follow = format!("REPLICAOF 127.0.0.1 {}", node.port);
            ok(&mut redis.wire(), &[&follow]);
            for _ in 0..2 {
                assert_follows(node, &redis);
                writer.change(&mut wire, 500);
            }
            assert_follows(node, &redis);
        }
    }
}
