//! One side of a network partition deletes a large hash while the other increments its fields.

use std::time::Duration;

use futures_util::future::join_all;
use redynamo::base::id::{Db, Partition, Region};
use redynamo::commands::core::session::Quorum;
use redynamo::resp::Reply;
use simulator::net::Cut;
use tokio::time::sleep;

use super::ranked::{Cluster, SLOPPY, bulk};
use super::simulate;

/// Too many fields for a deletion to record all their counters in its own delta.
const FIELDS: usize = 4_200;

#[test]
fn deleting_a_large_hash_keeps_only_concurrent_increments() {
    for seed in 0..3 {
        simulate(async {
            let cluster = Cluster::start(6, seed).await;
            for fields in (0..FIELDS).collect::<Vec<_>>().chunks(100) {
                let words: Vec<String> = fields
                    .iter()
                    .map(|field| format!("HINCRBY h {field} 10"))
                    .collect();
                let counted =
                    join_all(words.iter().map(|words| cluster.ask(0, SLOPPY, words))).await;
                assert!(counted.iter().all(|reply| !reply.is_error()), "{counted:?}");
            }
            for one in [0, 3, 4] {
                [1, 2, 5]
                    .into_iter()
                    .for_each(|other| cluster.part(one, other, Some(Cut::Refuse)));
            }
            cluster.follows(1, 1).await;
            // Let the first owner notice too: a step that it proposed to the others would stay undecided.
            sleep(Duration::from_secs(3)).await;
            let quorum = Quorum {
                read: Some(1),
                ..SLOPPY
            };
            assert_eq!(
                cluster.insist(0, quorum, "HINCRBY h 7 1").await,
                Reply::Int(11)
            );
            assert_eq!(cluster.insist(1, quorum, "DEL h").await, Reply::Int(1));
            assert_eq!(
                cluster.insist(0, quorum, "HINCRBY h 7 1").await,
                Reply::Int(12)
            );
            assert_eq!(
                cluster.insist(0, quorum, "HINCRBY h 8 -3").await,
                Reply::Int(7)
            );
            assert_eq!(
                cluster.insist(1, quorum, "HINCRBY h 8 5").await,
                Reply::Int(5)
            );
            cluster.heal().await;
            // The counters are exact once all owners have learned of the deletion.
            sleep(Duration::from_secs(20)).await;
            assert_eq!(
                cluster.ask(2, SLOPPY, "HLEN h").await,
                Reply::Int(2),
                "seed {seed}"
            );
            for (field, sum) in [("7", "2"), ("8", "2")] {
                assert_eq!(
                    cluster.ask(2, SLOPPY, &format!("HGET h {field}")).await,
                    bulk(sum),
                    "seed {seed}, {field}"
                );
            }
            cluster.heal().await;
            let region = Region {
                db: Db(0),
                partition: Partition(0),
            };
            (0..3).for_each(|at| {
                let node = cluster.node(at);
                let reclaimer = node.replica().reclaimer();
                assert!(
                    reclaimer.keys_to_purge(region).is_empty()
                        && reclaimer.keys_with_saved_counter_totals(region).is_empty()
                        && reclaimer.tombstones() == Default::default(),
                    "seed {seed}, {at}"
                )
            });
            cluster.world.end();
        });
    }
}
