//! Replicas that are slow but still considered live.

use redynamo::resp::Reply;
use tokio::time::Instant;

use super::ranked::{Cluster, PLAIN, bulk};
use super::simulate;

#[test]
fn a_read_does_not_wait_for_a_replica_that_is_slow_when_another_can_answer() {
    simulate(async {
        let cluster = Cluster::start(3, 1).await;
        assert_eq!(
            cluster.ask(0, PLAIN, "DYNAMO.WITH W 3 SET k 1").await,
            Reply::ok()
        );
        for _ in 0..50 {
            assert_eq!(
                cluster.ask(0, PLAIN, "DYNAMO.WITH R 2 GET k").await,
                bulk("1")
            );
        }
        let timeout = cluster.world.config.options.peer_timeout;
        // Pause each peer in turn, so that in one round the slow peer is the one queried first.
        for slow in [1, 2] {
            cluster.world.set_paused(cluster.order[slow], true);
            let began = Instant::now();
            assert_eq!(
                cluster.ask(0, PLAIN, "DYNAMO.WITH R 2 GET k").await,
                bulk("1")
            );
            assert!(
                began.elapsed() < timeout / 10,
                "it took {:?}",
                began.elapsed()
            );
            cluster.world.set_paused(cluster.order[slow], false);
            cluster.heal().await;
        }
        cluster.world.end();
    });
}
