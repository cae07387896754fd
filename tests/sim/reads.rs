//! Quorum reads from divergent replicas.

use std::time::Duration;

use redynamo::base::id::{ActorId, Db, Partition, Region};
use redynamo::causality::{Dot, Payload, RowChange, Stamp, Value, Version};
use redynamo::commands::core::session::Quorum;
use redynamo::model::{Delta, RowKey};
use redynamo::resp::Reply;
use simulator::Plant;
use simulator::config::Weather;
use tokio::time::sleep;

use super::ranked::{Cluster, PLAIN, STRICT, bulk, starts_with};
use super::scenarios::{started_with, unfenced};
use super::simulate;

/// The reading node has neither write; one owner has the first, and another has replaced it.
#[test]
fn a_quorum_read_does_not_resurrect_an_overwritten_value() {
    for seed in 0..10 {
        simulate(async {
            let mut config = unfenced(3, 3, 1);
            config.options.sync_interval = Duration::from_secs(3_600);
            let cluster = Cluster::of(config, seed).await;
            let region = Region {
                db: Db(0),
                partition: Partition(0),
            };
            let write = |actor, text: &'static str, stamp, superseded: &[Dot]| {
                let dot = Dot::new(ActorId(actor), 1);
                let payload = Payload::Value(Value::without_expiry(text.into()));
                let new = [Version {
                    dot,
                    stamp,
                    payload,
                }]
                .into_iter()
                .collect();
                let change = RowChange {
                    new,
                    superseded: superseded.iter().copied().collect(),
                };
                Delta {
                    rows: vec![(RowKey::head(Db(0), b"k"), change)],
                    ..Delta::new(region)
                }
            };
            // The first writer's clock was ahead, so as a sibling its value would be the one shown.
            let first = write(77, "first", Stamp::first_in_ms(2_000), &[]);
            let second = write(
                78,
                "second",
                Stamp::first_in_ms(1_000),
                &[Dot::new(ActorId(77), 1)],
            );
            for (place, delta) in [(1, &first), (2, &first), (2, &second)] {
                cluster
                    .node(place)
                    .replica()
                    .apply(delta, 0, false)
                    .unwrap();
            }
            let all = Quorum {
                read: Some(3),
                ..STRICT
            };
            assert_eq!(
                cluster.ask(0, all, "GET k").await,
                bulk("second"),
                "seed {seed}"
            );
            assert_eq!(cluster.siblings("k"), 1, "seed {seed}");
            cluster.world.end();
        });
    }
}

/// The coordinator reports its version to the peers, then its disk fails before storing it. The peers omit that version from
/// their responses, so the read must be refused.
#[test]
fn a_quorum_read_is_correct_or_refused_if_the_local_disk_fails_meanwhile() {
    let mut refused = 0;
    for pause in 1..30 {
        simulate(async {
            let cluster = Cluster::of(unfenced(4, 4, 1), pause).await;
            cluster.world.net.set_weather(Weather {
                delay_ms: 20,
                ..Weather::default()
            });
            let at = cluster.order[0];
            cluster.world.set_slow_disk(at, true);
            assert_eq!(cluster.ask(0, STRICT, "SET k v").await, Reply::ok());
            let breaks = async {
                sleep(Duration::from_millis(pause)).await;
                cluster.world.break_disk(at);
                cluster.world.set_slow_disk(at, false);
            };
            let (read, ()) = tokio::join!(cluster.ask(0, STRICT, "GET k"), breaks);
            assert!(
                read == bulk("v") || starts_with(&read, "NOREPLICAS"),
                "after {pause} ms: {read:?}"
            );
            refused += u32::from(read.is_error());
            cluster.world.end();
        });
    }
    assert!(refused > 0, "the store never failed in between");
}

#[test]
fn a_read_learns_of_a_deletion_that_its_coordinator_has_missed() {
    let read = |plant| {
        simulate(async move {
            let mut config = unfenced(3, 3, 1);
            config.options.sync_interval = Duration::from_secs(3_600);
            let cluster = Cluster::in_world(started_with(config, 0, plant).await).await;
            assert_eq!(cluster.ask(0, STRICT, "SET k old").await, Reply::ok());
            sleep(Duration::from_secs(2)).await;
            cluster.write_only_at(1..3, "DEL k");
            let terms = cluster.node(0).executor.terms().clone();
            terms.revoke_authority(Partition(0));
            let read = cluster.ask(0, STRICT, "GET k").await;
            cluster.world.end();
            read
        })
    };
    assert_eq!(
        [read(None), read(Some(Plant::RowsWithoutDeletions))],
        [Reply::Nil, bulk("old")]
    );
}

/// Asserts that `command` returns `expected` when the deleted write `removed` arrives late, as from a hint, during the quorum
/// read. The coordinator has the writes `before`, and has missed `others`, `removed` and `removal`.
fn answers_although_a_removed_write_arrives(
    (before, others, removed, removal): (&[&str], &[&str], &str, &str),
    quorum: Quorum,
    command: &str,
    expected: &Reply,
) {
    for pause in 0..if others.is_empty() { 12 } else { 90 } {
        simulate(async {
            let mut config = unfenced(3, 3, 1);
            config.options.sync_interval = Duration::from_secs(3_600);
            let cluster = Cluster::of(config, pause).await;
            sleep(Duration::from_secs(2)).await;
            for words in before {
                assert!(!cluster.ask(0, quorum, words).await.is_error());
            }
            sleep(Duration::from_secs(1)).await;
            cluster.world.net.set_weather(Weather {
                delay_ms: 10,
                ..Weather::default()
            });
            for words in others {
                cluster.write_only_at(1..3, words);
            }
            let late = cluster.write_only_at(1..3, removed);
            cluster.write_only_at(1..3, removal);
            let node = cluster.node(0);
            node.executor.terms().revoke_authority(Partition(0));
            let arrives = async {
                sleep(Duration::from_millis(pause)).await;
                let now = node.executor.env().now_ms();
                node.replica().apply(&late, now, false).unwrap();
            };
            let (told, ()) = tokio::join!(cluster.ask(0, quorum, command), arrives);
            assert_eq!(told, *expected, "{command} after {pause} ms");
            cluster.world.end();
        });
    }
}

#[test]
fn a_late_replicated_write_does_not_resurrect_a_deleted_key_during_a_quorum_read() {
    for quorum in [STRICT, PLAIN] {
        let writes = (&[][..], &[][..], "SET k old", "DEL k");
        answers_although_a_removed_write_arrives(writes, quorum, "GET k", &Reply::Nil);
    }
}

#[test]
fn read_modify_write_commands_ignore_a_late_replicated_value_of_a_deleted_key() {
    let writes = (&[][..], &[][..], "SET k old", "DEL k");
    for (command, expected) in [
        ("GETSET k new", Reply::Nil),
        ("APPEND k new", Reply::Int(3)),
        ("SET k new NX", Reply::ok()),
    ] {
        answers_although_a_removed_write_arrives(writes, STRICT, command, &expected);
    }
}

#[test]
fn a_late_replicated_sadd_does_not_resurrect_a_removed_member_during_a_quorum_read() {
    let writes = (&["SADD k stays"][..], &[][..], "SADD k old", "SREM k old");
    answers_although_a_removed_write_arrives(writes, STRICT, "SISMEMBER k old", &Reply::Int(0));
}

/// The coordinator lacks an element, so it syncs the list with a peer. The already popped element arrives during that sync.
#[test]
fn a_late_replicated_push_does_not_resurrect_a_popped_element_during_a_list_sync() {
    let writes = (&[][..], &["RPUSH k next"][..], "LPUSH k old", "LPOP k");
    for command in ["LPOP k", "LINDEX k 0"] {
        answers_although_a_removed_write_arrives(writes, STRICT, command, &bulk("next"));
    }
}

#[test]
fn a_read_without_leases_is_not_starved_by_the_steps_of_its_coordinator() {
    simulate(async {
        let cluster = Cluster::ordinary(super::scenarios::config(3, 3, 1), 1).await;
        let all = Quorum {
            read: Some(3),
            ..STRICT
        };
        assert_eq!(cluster.insist(0, PLAIN, "HSET h f 1").await, Reply::Int(1));
        let writes = async {
            loop {
                assert_eq!(cluster.ask(0, PLAIN, "HSET h f 1").await, Reply::Int(0));
            }
        };
        let reads = async {
            for _ in 0..20 {
                assert_eq!(cluster.ask(0, all, "HGET h f").await, bulk("1"));
            }
        };
        tokio::select! {
            biased;
            () = reads => {}
            () = writes => {}
        }
        cluster.world.end();
    });
}
