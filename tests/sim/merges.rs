//! A removal on one side of a network partition meets increments on the other.

use std::time::Duration;

use redynamo::base::id::{Db, Partition, Region};
use redynamo::model::RowKey;
use redynamo::resp::Reply;
use simulator::net::Cut;
use tokio::time::sleep;

use super::ranked::{Cluster, SLOPPY, bulk};
use super::simulate;

/// Cuts one owner and the stand-in off from the other owners, runs the commands, and heals.
async fn apart(cluster: &Cluster, owner: usize, commands: &[(usize, &str)]) {
    for other in (0..3).filter(|it| *it != owner) {
        cluster.part(owner, other, Some(Cut::Refuse));
        cluster.part(3, other, Some(Cut::Refuse));
    }
    sleep(Duration::from_secs(5)).await;
    for (place, words) in commands {
        cluster.insist(*place, SLOPPY, words).await;
    }
    cluster.heal().await;
}

#[test]
fn a_flush_on_either_side_keeps_only_concurrent_increments_and_their_expiry() {
    for cut_off in [0, 2] {
        simulate(async {
            let cluster = Cluster::start(4, 1).await;
            for words in ["INCRBY k 100", "EXPIRE k 6000", "HINCRBYFLOAT h f 100"] {
                cluster.insist(0, SLOPPY, words).await;
            }
            // The second time, the flush meets the shares from the first partition.
            for turn in 0..2 {
                sleep(Duration::from_secs(1)).await;
                apart(
                    &cluster,
                    cut_off,
                    &[(2, "FLUSHDB"), (0, "INCR k"), (0, "HINCRBYFLOAT h f 0.5")],
                )
                .await;
                for (words, right) in [
                    ("GET k", bulk("1")),
                    ("HGET h f", bulk("0.5")),
                    ("EXPIRE k 9 NX", Reply::Int(0)),
                ] {
                    assert_eq!(
                        cluster.insist(1, SLOPPY, words).await,
                        right,
                        "{words}: {cut_off}, turn {turn}"
                    );
                }
            }
            cluster.world.end();
        });
    }
}

#[test]
fn the_expiry_that_a_removal_leaves_goes_at_its_deadline() {
    simulate(async {
        let cluster = Cluster::start(4, 1).await;
        for words in ["SADD k a", "EXPIRE k 60"] {
            cluster.insist(0, SLOPPY, words).await;
        }
        sleep(Duration::from_secs(1)).await;
        apart(&cluster, 2, &[(2, "DEL k")]).await;
        let region = Region {
            db: Db(0),
            partition: Partition(0),
        };
        let is_stored = |at| {
            !cluster
                .node(at)
                .replica()
                .reader()
                .read_cell(region, &RowKey::head(Db(0), b"k"))
                .unwrap()
                .is_empty()
        };
        assert!((0..3).all(is_stored));
        assert_eq!(cluster.insist(0, SLOPPY, "DBSIZE").await, Reply::Int(0));
        sleep(Duration::from_secs(70)).await;
        assert!(!(0..3).any(is_stored));
        cluster.world.end();
    });
}

#[test]
fn a_key_that_the_owners_create_anew_does_not_take_the_expiry_that_the_other_side_kept() {
    simulate(async {
        let cluster = Cluster::start(4, 1).await;
        for words in ["SADD k old", "EXPIRE k 6000"] {
            cluster.insist(0, SLOPPY, words).await;
        }
        sleep(Duration::from_secs(1)).await;
        apart(
            &cluster,
            2,
            &[(2, "SADD k a"), (0, "DEL k"), (0, "SADD k b")],
        )
        .await;
        assert_eq!(cluster.insist(1, SLOPPY, "SCARD k").await, Reply::Int(2));
        assert_eq!(cluster.insist(1, SLOPPY, "TTL k").await, Reply::Int(-1));
        cluster.world.end();
    });
}
