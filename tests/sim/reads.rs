//! Reads of replicas that know different things.

use std::time::Duration;

use redynamo::base::id::{ActorId, Db, Partition, Region};
use redynamo::causality::{Dot, Payload, RowChange, Stamp, Value, Version};
use redynamo::commands::core::session::Quorum;
use redynamo::model::{Delta, RowKey};
use redynamo::resp::Reply;
use redynamo::sim::config::Weather;
use tokio::time::sleep;

use super::ranked::{Cluster, STRICT, bulk, starts_with};
use super::scenarios::config;
use super::simulate;

/// The reading node has neither write; one owner has the first, and another has replaced it.
#[test]
fn what_one_owner_has_replaced_another_does_not_bring_back() {
    for seed in 0..10 {
        simulate(async {
            let mut config = config(3, 3, 1);
            config.options.sync_interval = Duration::from_secs(3_600);
            let cluster = Cluster::of(config, seed).await;
            let region = Region {
                db: Db(0),
                partition: Partition(0),
            };
            let write = |actor, text: &'static str, stamp, superseded: &[Dot]| {
                let dot = Dot::new(ActorId(actor), 1);
                let payload = Payload::Value(Value::plain(text.into()));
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
            let first = write(77, "first", Stamp::at(2_000), &[]);
            let second = write(78, "second", Stamp::at(1_000), &[Dot::new(ActorId(77), 1)]);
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

/// It has told the others which version it has; its disk has not got it, and never will.
/// Peers leave that version out of their answers, so the read must be refused.
#[test]
fn a_read_does_not_miss_what_the_store_lost_while_others_were_heard() {
    let mut refused = 0;
    for pause in 1..30 {
        simulate(async {
            let cluster = Cluster::start(3, pause).await;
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
