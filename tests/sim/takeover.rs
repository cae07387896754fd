//! Takeover: coordinators that die, return, or are slow and do not know that they were deposed (see rule 7 (terms)),
//! and stand-ins that take their place.

use std::time::Duration;

use redynamo::base::id::{ActorId, Db, Partition, Region};
use redynamo::base::rng::Rng;
use redynamo::causality::{Dot, Payload, RowChange, Value};
use redynamo::commands::core::session::Quorum;
use redynamo::config::StrictDatabases;
use redynamo::model::{Delta, RowKey};
use redynamo::resp::Reply;
use simulator::clients::{Asking, ask_as};
use simulator::net::Cut;
use tokio::time::sleep;

use super::ranked::{Cluster, PLAIN, SLOPPY, STRICT, bulk, starts_with};
use super::scenarios::{config, send, unfenced};
use super::simulate;

#[test]
fn a_lock_stays_taken_when_its_coordinator_is_killed_and_when_it_returns() {
    for seed in 0..5 {
        simulate(async {
            let cluster = Cluster::start(3, seed).await;
            assert_eq!(cluster.ask(0, STRICT, "SET lock a NX").await, Reply::ok());
            cluster.kill(0);
            cluster.follows(1, 1).await;
            assert_eq!(cluster.insist(1, STRICT, "SET lock b NX").await, Reply::Nil);
            assert_eq!(cluster.insist(2, STRICT, "GET lock").await, bulk("a"));
            assert_eq!(cluster.insist(1, STRICT, "DEL lock").await, Reply::Int(1));
            assert_eq!(
                cluster.insist(2, STRICT, "SET lock c NX").await,
                Reply::ok()
            );
            cluster.revive(0);
            cluster.follows(0, 0).await;
            assert_eq!(cluster.insist(0, STRICT, "SET lock d NX").await, Reply::Nil);
            cluster.heal().await;
            assert_eq!(cluster.ask(0, STRICT, "GET lock").await, bulk("c"));
            cluster.world.end();
        });
    }
}

#[test]
fn a_coordinator_deposed_while_paused_does_not_grant_a_lock_twice() {
    for seed in 0..10 {
        simulate(async {
            let cluster = Cluster::start(3, seed).await;
            // Hold back the coordinator's messages while it runs a write, so that it is deposed without noticing.
            let id = cluster.world.id(cluster.order[0]);
            cluster.world.net.set_paused(id, true);
            let sleeping = tokio::spawn({
                let (world, at) = (cluster.world.clone(), cluster.order[0]);
                async move {
                    let args: [&[u8]; 4] = [b"SET", b"lock", b"a", b"NX"];
                    ask_as(
                        &world,
                        at,
                        Asking {
                            db: Db(0),
                            quorum: STRICT,
                            wrote: None,
                        },
                        &args,
                    )
                    .await
                    .reply
                }
            });
            cluster.follows(1, 1).await;
            let other = cluster.insist(1, STRICT, "SET lock b NX").await;
            cluster.world.net.set_paused(id, false);
            let first = sleeping.await.unwrap();
            let won = [&other, &first]
                .into_iter()
                .filter(|reply| **reply == Reply::ok())
                .count();
            assert!(won <= 1, "{first:?} and {other:?}");
            cluster.heal().await;
            assert_eq!(cluster.siblings("lock"), 1, "{first:?} and {other:?}");
            cluster.world.end();
        });
    }
}

/// The first owner is deposed while it deletes a lock. The third owner gets the intent but does not
/// answer. The second, by then the coordinator, gets it after granting the lock to another client.
async fn deposed_while_it_deletes(seed: u64, words: &'static str) -> (Cluster, Reply, Reply) {
    let mut config = config(3, 3, 1);
    config.options.peer_timeout = Duration::from_secs(20);
    let cluster = Cluster::of(config, seed).await;
    assert_eq!(
        cluster.insist(0, STRICT, "SET lock a NX").await,
        Reply::ok()
    );
    let way = |from: usize, to: usize, cut| {
        cluster
            .world
            .set_cut(cluster.order[from], cluster.order[to], cut)
    };
    way(0, 1, Some(Cut::Stall));
    way(1, 0, Some(Cut::Stall));
    way(2, 0, Some(Cut::Stall));
    let deleting = tokio::spawn({
        let (world, at) = (cluster.world.clone(), cluster.order[0]);
        async move {
            let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            ask_as(
                &world,
                at,
                Asking {
                    db: Db(0),
                    quorum: STRICT,
                    wrote: None,
                },
                &args,
            )
            .await
            .reply
        }
    });
    cluster.follows(1, 1).await;
    let taken = cluster.insist(1, STRICT, "SET lock b NX").await;
    // Restore the second owner's link first, so that its response arrives before the third's.
    way(0, 1, None);
    way(1, 0, None);
    sleep(Duration::from_millis(500)).await;
    way(2, 0, None);
    (cluster, deleting.await.unwrap(), taken)
}

/// The deletion has committed, and a retry would remove a lock acquired since.
#[test]
fn a_delete_by_a_deposed_coordinator_does_not_remove_a_reacquired_lock() {
    for seed in 0..10 {
        for words in ["DEL lock", "GETDEL lock", "UNLINK lock"] {
            simulate(async {
                let (cluster, deleted, taken) = deposed_while_it_deletes(seed, words).await;
                assert_eq!(
                    taken,
                    Reply::ok(),
                    "seed {seed}: {words} took effect where it was heard"
                );
                let done = if words == "GETDEL lock" {
                    bulk("a")
                } else {
                    Reply::Int(1)
                };
                assert_eq!(deleted, done, "seed {seed}: {words}");
                assert_eq!(
                    cluster.insist(1, STRICT, "GET lock").await,
                    bulk("b"),
                    "seed {seed}: {words}"
                );
                cluster.heal().await;
                assert_eq!(
                    cluster.ask(0, STRICT, "GET lock").await,
                    bulk("b"),
                    "seed {seed}: {words}"
                );
                cluster.world.end();
            });
        }
    }
}

#[test]
fn two_competing_coordinators_grant_each_lock_at_most_once() {
    for seed in 0..10 {
        simulate(async {
            let cluster = Cluster::start(3, seed).await;
            cluster.part(0, 1, Some(Cut::Refuse));
            cluster.follows(1, 1).await;
            cluster.follows(0, 0).await;
            for round in 0..10 {
                let words = |name| format!("SET lock{round} {name} NX");
                let (a, b) = (words("a"), words("b"));
                let (one, other) =
                    tokio::join!(cluster.ask(0, STRICT, &a), cluster.ask(1, STRICT, &b));
                let won = [&one, &other]
                    .into_iter()
                    .filter(|reply| **reply == Reply::ok())
                    .count();
                assert!(
                    won <= 1,
                    "seed {seed}, round {round}: {one:?} and {other:?}"
                );
            }
            cluster.heal().await;
            (0..10).for_each(|round| assert!(cluster.siblings(&format!("lock{round}")) <= 1));
            cluster.world.end();
        });
    }
}

#[test]
fn a_client_that_switches_coordinators_reads_its_writes_and_creates_no_siblings() {
    for seed in 0..30 {
        simulate(async {
            let config = if seed < 20 {
                config(3, 3, 1)
            } else {
                unfenced(4, 4, 1)
            };
            let cluster = Cluster::of(config, seed).await;
            let mut rng = Rng::new(seed);
            cluster.part(0, 1, Some(Cut::Refuse));
            cluster.follows(1, 1).await;
            for n in 0..25 {
                let (writes, reads) = (rng.below(2) as usize, rng.below(3) as usize);
                let (words, left) = match rng.below(4) {
                    0 => ("DEL k".to_owned(), Reply::Nil),
                    _ => (format!("SET k {n}"), bulk(&n.to_string())),
                };
                assert!(!cluster.insist(writes, STRICT, &words).await.is_error());
                assert_eq!(
                    cluster.insist(reads, STRICT, "GET k").await,
                    left,
                    "seed {seed}: {words}"
                );
            }
            cluster.insist(1, STRICT, "SET k last").await;
            cluster.heal().await;
            assert_eq!(cluster.siblings("k"), 1, "seed {seed}");
            cluster.world.end();
        });
    }
}

#[test]
fn incr_and_append_apply_exactly_once_across_coordinator_changes() {
    for seed in 0..10 {
        simulate(async {
            let cluster = Cluster::start(3, seed).await;
            let mut rng = Rng::new(seed);
            let mut words = String::new();
            for round in 1..=30 {
                match round {
                    8 => cluster.kill(0),
                    16 => cluster.revive(0),
                    24 => {
                        // Wait for the takeover to finish before cutting the link; otherwise a write could end with UNKNOWN.
                        assert!(cluster.world.settled(Duration::from_secs(60)).await);
                        cluster.part(0, 1, Some(Cut::Refuse));
                    }
                    _ => {}
                }
                let at = loop {
                    let at = rng.below(3) as usize;
                    if cluster.world.node(cluster.order[at]).is_some() {
                        break at;
                    }
                };
                assert_eq!(
                    cluster.insist(at, STRICT, "INCR n").await,
                    Reply::Int(round),
                    "seed {seed}"
                );
                words += &format!("{round};");
                let length = Reply::Int(words.len() as i64);
                assert_eq!(
                    cluster
                        .insist(at, STRICT, &format!("APPEND a {round};"))
                        .await,
                    length,
                    "seed {seed}"
                );
            }
            cluster.heal().await;
            assert_eq!(
                cluster.ask(1, STRICT, "GET n").await,
                bulk("30"),
                "seed {seed}"
            );
            assert_eq!(
                cluster.ask(1, STRICT, "GET a").await,
                bulk(&words),
                "seed {seed}"
            );
            cluster.world.end();
        });
    }
}

/// An owner has a stale row after missing an unfenced write. The steps that follow need that owner.
#[test]
fn a_stale_replica_does_not_cause_unknown_write_outcomes() {
    for seed in 0..10 {
        simulate(async {
            let cluster = Cluster::start(3, seed).await;
            let [one, all] = [1, 3].map(|write| Quorum {
                write: Some(write),
                ..STRICT
            });
            assert_eq!(cluster.ask(0, all, "APPEND a 1;").await, Reply::Int(2));
            cluster.part(0, 2, Some(Cut::Refuse));
            assert_eq!(cluster.ask(0, one, "APPEND a 2;").await, Reply::Int(4));
            cluster.part(0, 2, None);
            let told = tokio::join!(
                cluster.ask(0, all, "APPEND a 3;"),
                cluster.ask(0, all, "APPEND a 4;")
            );
            assert_eq!(told, (Reply::Int(6), Reply::Int(8)), "seed {seed}");
            cluster.heal().await;
            assert_eq!(
                cluster.ask(0, STRICT, "GET a").await,
                bulk("1;2;3;4;"),
                "seed {seed}"
            );
            cluster.world.end();
        });
    }
}

/// Pops the queue and expects `word`. After UNKNOWN, checks whether the element was removed before retrying.
async fn pop(cluster: &Cluster, at: usize, word: i64) {
    loop {
        let told = cluster.ask(at, STRICT, "LPOP q").await;
        if !told.is_error() {
            return assert_eq!(told, bulk(&word.to_string()));
        }
        sleep(Duration::from_millis(50)).await;
        if starts_with(&told, "UNKNOWN")
            && cluster.insist(at, STRICT, "LINDEX q 0").await != bulk(&word.to_string())
        {
            return;
        }
    }
}

#[test]
fn a_list_pops_each_element_once_and_in_order_across_coordinator_changes() {
    for seed in 0..10 {
        simulate(async {
            let cluster = Cluster::start(3, seed).await;
            let mut rng = Rng::new(seed);
            for word in 1..=30 {
                assert_eq!(
                    cluster.insist(0, STRICT, &format!("RPUSH q {word}")).await,
                    Reply::Int(word),
                    "seed {seed}"
                );
            }
            for word in 1..=30 {
                match word {
                    8 => cluster.kill(0),
                    16 => cluster.revive(0),
                    24 => cluster.part(0, 1, Some(Cut::Refuse)),
                    _ => {}
                }
                let at = if (8..16).contains(&word) {
                    1 + rng.below(2)
                } else {
                    rng.below(3)
                } as usize;
                pop(&cluster, at, word).await;
            }
            cluster.heal().await;
            assert_eq!(
                cluster.ask(1, STRICT, "EXISTS q").await,
                Reply::Int(0),
                "seed {seed}"
            );
            cluster.world.end();
        });
    }
}

#[test]
fn stand_ins_coordinate_without_losing_writes_while_all_owners_are_down() {
    simulate(async {
        let cluster = Cluster::start(6, 1).await;
        assert_eq!(cluster.ask(4, SLOPPY, "SET old 1").await, Reply::ok());
        (0..3).for_each(|owner| cluster.kill(owner));
        cluster.follows(4, 3).await;
        cluster.follows(3, 3).await;
        for n in 0..20 {
            assert_eq!(
                cluster
                    .insist(3 + n % 3, SLOPPY, &format!("SET k{n} {n}"))
                    .await,
                Reply::ok()
            );
            assert_eq!(
                cluster.insist(3 + n % 3, SLOPPY, "INCR n").await,
                Reply::Int(n as i64 + 1)
            );
        }
        assert_eq!(cluster.insist(5, SLOPPY, "GET k7").await, bulk("7"));
        assert_eq!(
            cluster.insist(5, SLOPPY, "DBSIZE").await,
            Reply::Int(21),
            "stand-ins answer for what they hold"
        );
        assert!(starts_with(
            &cluster.ask(4, STRICT, "SET k 1").await,
            "NOREPLICAS"
        ));
        (0..3).for_each(|owner| cluster.revive(owner));
        cluster.heal().await;
        for n in 0..20 {
            assert_eq!(
                cluster.ask(0, STRICT, &format!("GET k{n}")).await,
                bulk(&n.to_string())
            );
        }
        assert_eq!(cluster.ask(1, STRICT, "GET n").await, bulk("20"));
        assert_eq!(cluster.ask(1, STRICT, "GET old").await, bulk("1"));
        cluster.world.end();
    });
}

#[test]
fn a_step_succeeds_with_stand_ins_when_owners_do_not_respond() {
    simulate(async {
        let cluster = Cluster::ordinary(config(5, 3, 1), 2).await;
        (1..3).for_each(|owner| cluster.world.set_paused(cluster.order[owner], true));
        assert_eq!(cluster.ask(0, PLAIN, "SET k 1").await, Reply::ok());
        let strict = cluster.ask(0, STRICT, "SET k 2").await;
        assert!(starts_with(&strict, "NOREPLICAS"), "{strict:?}");
        cluster.heal().await;
        assert_eq!(cluster.ask(1, STRICT, "GET k").await, bulk("1"));
        cluster.world.end();
    });
}

#[test]
fn an_unfenced_write_uses_a_stand_in_promptly_when_owners_do_not_respond() {
    simulate(async {
        let cluster = Cluster::of(unfenced(6, 4, 1), 2).await;
        // All other owners stop responding, and the failure detector has not noticed yet.
        for owner in 1..4 {
            cluster
                .world
                .net
                .set_paused(cluster.world.id(cluster.order[owner]), true);
        }
        let asked = tokio::time::Instant::now();
        assert_eq!(cluster.ask(0, PLAIN, "SET k 1").await, Reply::ok());
        assert!(
            asked.elapsed() < Duration::from_millis(900),
            "{:?}",
            asked.elapsed()
        );
        assert!(
            starts_with(&cluster.ask(0, STRICT, "SET k 2").await, "UNKNOWN"),
            "stand-ins do not count"
        );
        cluster.heal().await;
        cluster.world.end();
    });
}

#[test]
fn both_sides_of_a_network_partition_accept_writes_and_both_values_survive() {
    simulate(async {
        let cluster = Cluster::start(5, 3).await;
        // Two owners and a stand-in on one side, one owner and a stand-in on the other.
        for (one, other) in [(0, 2), (0, 4), (1, 2), (1, 4), (3, 2), (3, 4)] {
            cluster.part(one, other, Some(Cut::Swallow));
        }
        cluster.follows(4, 2).await;
        cluster.follows(3, 0).await;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(
            cluster.insist(3, SLOPPY, "SET k majority").await,
            Reply::ok()
        );
        assert_eq!(
            cluster.insist(4, SLOPPY, "SET k minority").await,
            Reply::ok()
        );
        assert_eq!(cluster.insist(3, STRICT, "SET s 1").await, Reply::ok());
        assert!(starts_with(
            &cluster.ask(4, STRICT, "SET s 2").await,
            "NOREPLICAS"
        ));
        for at in [3, 4] {
            assert!(!cluster.insist(at, SLOPPY, "INCRBY n 5").await.is_error());
        }
        cluster.heal().await;
        assert_eq!(cluster.siblings("k"), 2);
        assert_eq!(cluster.ask(0, STRICT, "GET n").await, bulk("10"));
        cluster.world.end();
    });
}

#[test]
fn flushed_keys_stay_deleted_when_an_offline_owner_returns() {
    simulate(async {
        let cluster = Cluster::start(5, 4).await;
        assert_eq!(cluster.ask(0, PLAIN, "SET k 1").await, Reply::ok());
        cluster.kill(0);
        cluster.follows(1, 1).await;
        assert_eq!(cluster.insist(1, PLAIN, "FLUSHDB").await, Reply::ok());
        assert_eq!(cluster.insist(1, PLAIN, "SET l 1").await, Reply::ok());
        cluster.heal().await;
        assert_eq!(cluster.ask(0, STRICT, "GET k").await, Reply::Nil);
        assert_eq!(cluster.ask(0, STRICT, "GET l").await, bulk("1"));
        cluster.world.end();
    });
}

/// The deletion leaves no version that could reveal a conflict, so only the term protects the reply.
#[test]
fn a_deposed_coordinator_does_not_return_a_value_deleted_by_its_successor() {
    for seed in 0..5 {
        for words in ["GETSET k c", "SET k c GET", "SET k c XX", "APPEND k c"] {
            simulate(async {
                let cluster = Cluster::start(3, seed).await;
                assert_eq!(cluster.ask(0, STRICT, "SET k a").await, Reply::ok());
                cluster.part(0, 1, Some(Cut::Refuse));
                cluster.follows(1, 1).await;
                cluster.follows(0, 0).await;
                assert_eq!(cluster.insist(1, STRICT, "SET k b").await, Reply::ok());
                assert_eq!(cluster.insist(1, STRICT, "DEL k").await, Reply::Int(1));
                let told = cluster.ask(0, STRICT, words).await;
                let gone = if words.starts_with("APPEND") {
                    Reply::Int(1)
                } else {
                    Reply::Nil
                };
                assert!(
                    told == gone || starts_with(&told, "UNKNOWN"),
                    "seed {seed}: {words}: {told:?}"
                );
                cluster.world.end();
            });
        }
    }
}

/// A command that changes nothing may depend on an intent that only its coordinator has. That step must be decided before the
/// reply.
#[test]
fn a_key_that_del_reported_absent_stays_absent_after_failover() {
    for seed in 0..10 {
        simulate(async {
            let mut config = config(3, 3, 1);
            config.options.peer_timeout = Duration::from_millis(300);
            config.options.sync_interval = Duration::from_secs(3_600);
            let cluster = Cluster::of(config, seed).await;
            assert_eq!(cluster.ask(0, STRICT, "SET k a").await, Reply::ok());
            [1, 2]
                .into_iter()
                .for_each(|other| cluster.part(0, other, Some(Cut::Swallow)));
            assert!(
                starts_with(&cluster.ask(0, STRICT, "DEL k").await, "UNKNOWN"),
                "no other owner has the intent"
            );
            cluster.world.net.heal_all();
            assert_eq!(cluster.insist(0, STRICT, "DEL k").await, Reply::Int(0));
            cluster.kill(0);
            cluster.follows(1, 1).await;
            assert_eq!(
                cluster.insist(1, STRICT, "GET k").await,
                Reply::Nil,
                "seed {seed}"
            );
            cluster.world.end();
        });
    }
}

/// A strict FLUSHDB with nothing to clear sends no delta, so it must have its term confirmed separately.
#[test]
fn flushdb_on_a_deposed_coordinator_without_keys_is_refused() {
    for seed in 0..5 {
        simulate(async {
            let mut config = config(3, 3, 1);
            config.options.strict = StrictDatabases::These(vec![0]);
            let cluster = Cluster::of(config, seed).await;
            assert_eq!(
                cluster.ask(0, STRICT, "FLUSHDB").await,
                Reply::ok(),
                "nothing is there, and all say so"
            );
            [1, 2]
                .into_iter()
                .for_each(|other| cluster.part(0, other, Some(Cut::Refuse)));
            cluster.follows(1, 1).await;
            assert_eq!(cluster.insist(1, STRICT, "SET k 1").await, Reply::ok());
            let flushed = cluster.ask(0, STRICT, "FLUSHDB").await;
            assert!(
                starts_with(&flushed, "NOREPLICAS"),
                "seed {seed}: {flushed:?}"
            );
            cluster.heal().await;
            assert_eq!(
                cluster.ask(2, STRICT, "GET k").await,
                bulk("1"),
                "seed {seed}"
            );
            cluster.world.end();
        });
    }
}

/// A coordinator died after replicating an APPEND to one owner only. Undoing the next, conflicting APPEND would lose the
/// acknowledged value that it replaced, so both remain as siblings.
#[test]
fn a_late_unacknowledged_append_does_not_displace_an_acknowledged_one() {
    for seed in 0..5 {
        simulate(async {
            let mut config = unfenced(4, 4, 1);
            config.options.strict = StrictDatabases::These(vec![0]);
            let cluster = Cluster::of(config, seed).await;
            assert_eq!(cluster.ask(0, STRICT, "APPEND log a;").await, Reply::Int(2));
            sleep(Duration::from_secs(1)).await;
            let region = Region {
                db: Db(0),
                partition: Partition(0),
            };
            let row = RowKey::head(Db(0), b"log");
            let first = cluster
                .node(0)
                .replica()
                .reader()
                .read_cell(region, &row)
                .unwrap();
            assert_eq!(cluster.ask(0, STRICT, "APPEND log b;").await, Reply::Int(4));
            sleep(Duration::from_secs(1)).await;

            let mut unknown = first.versions()[0].clone();
            let payload = Payload::Value(Value::without_expiry("a;unknown;".into()));
            (unknown.dot, unknown.payload) = (Dot::new(ActorId(77), 1), payload);
            let change = RowChange {
                new: [unknown].into_iter().collect(),
                superseded: first.dots().collect(),
            };
            let delta = Delta {
                rows: vec![(row.clone(), change)],
                ..Delta::new(region)
            };
            cluster.node(1).replica().apply(&delta, 0, false).unwrap();

            // Leave only the owner with the unacknowledged value reachable.
            (2..4).for_each(|other| cluster.part(0, other, Some(Cut::Refuse)));
            let told = cluster.ask(0, STRICT, "APPEND log c;").await;
            assert!(
                matches!(told, Reply::Int(_)) || starts_with(&told, "UNKNOWN"),
                "seed {seed}: {told:?}"
            );
            cluster.heal().await;
            let cell = cluster
                .node(2)
                .replica()
                .reader()
                .read_cell(region, &row)
                .unwrap();
            let shown = format!("{cell:?}");
            assert!(
                shown.contains("a;b;") && shown.contains("a;unknown;"),
                "seed {seed}: {told:?}, {shown}"
            );
            assert!(
                starts_with(&told, "UNKNOWN") || shown.contains("c;"),
                "seed {seed}: {told:?}, {shown}"
            );
            cluster.world.end();
        });
    }
}

#[test]
fn dynamo_with_report_lists_the_replicas_used_even_for_forwarded_commands() {
    simulate(async {
        let cluster = Cluster::start(5, 5).await;
        let field = |reply: &Reply, name: &str| match reply {
            Reply::Map(pairs) => pairs
                .iter()
                .find(|(key, _)| *key == bulk(name))
                .map(|(_, value)| value.clone()),
            other => panic!("{other:?} is no map"),
        };
        let count = |reply: &Reply, name| match field(reply, name) {
            Some(Reply::Array(items)) => items.len(),
            other => panic!("{other:?} is no list"),
        };
        for place in [0, 4] {
            let wrote = cluster
                .ask(place, PLAIN, "DYNAMO.WITH W 3 REPORT SET k 1")
                .await;
            assert_eq!(field(&wrote, "reply"), Some(Reply::ok()));
            assert_eq!(
                (count(&wrote, "owners"), count(&wrote, "stand-ins")),
                (3, 0),
                "{wrote:?}"
            );
            let read = cluster
                .ask(place, PLAIN, "DYNAMO.WITH R 2 REPORT GET k")
                .await;
            assert_eq!(
                (field(&read, "reply"), count(&read, "owners")),
                (Some(bulk("1")), 2),
                "{read:?}"
            );
        }
        (1..3).for_each(|owner| cluster.kill(owner));
        sleep(Duration::from_secs(5)).await;
        let wrote = cluster
            .insist(3, PLAIN, "DYNAMO.WITH W 3 REPORT SET k 2")
            .await;
        assert_eq!(
            (count(&wrote, "owners"), count(&wrote, "stand-ins")),
            (1, 2),
            "{wrote:?}"
        );
        assert!(starts_with(
            &cluster
                .ask(3, PLAIN, "DYNAMO.WITH W 3 STRICT SET k 3")
                .await,
            "NOREPLICAS"
        ));
        let several = cluster.ask(0, PLAIN, "DYNAMO.WITH REPORT DBSIZE").await;
        assert!(starts_with(&several, "ERR REPORT"), "{several:?}");
        assert_eq!(
            send(&cluster.world, cluster.order[0], "GET k").await,
            bulk("2")
        );
        cluster.world.end();
    });
}

#[test]
fn an_overloaded_node_refuses_commands_without_side_effects() {
    simulate(async {
        let cluster = Cluster::start(3, 6).await;
        let load = cluster.node(0).executor.in_flight_budget().clone();
        let busy: Vec<_> = std::iter::from_fn(|| load.enter(0)).collect();
        for (place, words) in [(0, "SET k 1"), (0, "DYNAMO.WITH R 2 GET k"), (1, "SET k 1")] {
            let told = cluster.ask(place, PLAIN, words).await;
            assert_eq!(
                told,
                Reply::error("NOREPLICAS not done: this node is overloaded"),
                "{words}"
            );
        }
        drop(busy);
        assert_eq!(cluster.ask(0, PLAIN, "GET k").await, Reply::Nil);
        assert_eq!(cluster.ask(1, PLAIN, "SET k 1").await, Reply::ok());
        assert_eq!((load.shares(), load.used()), (0, 0));
        cluster.world.end();
    });
}
