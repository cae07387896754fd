//! `WAIT` and `WAITAOF` count a replica only if it has all writes of the connection.

use std::time::Duration;

use bytes::Bytes;
use redynamo::base::id::{Db, Partition};
use redynamo::commands::core::spec::ClusterCall;
use redynamo::commands::resolve;
use redynamo::replication::repair::throttle::Work;
use redynamo::replication::{ConnectionWrites, Task};
use redynamo::resp::{Arguments, Reply};
use redynamo::sim::net::Cut;
use tokio::time::sleep;

use super::ranked::{Cluster, SLOPPY};
use super::scenarios::config;
use super::simulate;

fn task(db: u8, words: &str) -> Task {
    let args: Arguments = words
        .split(' ')
        .map(|word| Bytes::from(word.to_owned()))
        .collect();
    Task::new(resolve(&args).unwrap(), args, Db(db), SLOPPY)
}

/// What `WAIT` and `WAITAOF` count.
async fn counts(cluster: &Cluster, writes: &ConnectionWrites) -> [Reply; 2] {
    let (node, local, replicas, timeout_ms) = (cluster.node(0), 0, 1, 3_000);
    let ask = |call| {
        node.coordinator
            .sweep(call, task(0, "WAIT 1 3000"), writes.clone())
    };
    let stored = ask(ClusterCall::Wait {
        replicas,
        timeout_ms,
    })
    .await;
    let synced = ask(ClusterCall::WaitAof {
        local,
        replicas,
        timeout_ms,
    })
    .await;
    [stored.reply, synced.reply]
}

#[test]
fn a_replica_that_missed_any_write_counts_only_when_it_has_caught_up() {
    let both = |n| [Reply::Int(n), Reply::array([Reply::Int(0), Reply::Int(n)])];
    for (missed, later_db) in [
        ("DEL k", None),
        ("SET k w", Some(0)),
        ("DEL k", Some(0)),
        ("SET k w", Some(1)),
        ("FLUSHDB", None),
        ("FLUSHDB", Some(0)),
        ("FLUSHDB", Some(1)),
    ] {
        simulate(async move {
            let mut config = config(3, 3, 1);
            config.options.sync_interval = Duration::from_secs(3_600);
            let cluster = Cluster::of(config, 1).await;
            let (node, mut writes) = (cluster.node(0), ConnectionWrites::default());
            let mut write = async |db, words: &str| {
                let finished = if words == "FLUSHDB" {
                    // Through another node, which learns of the clear from the coordinator's answer.
                    let (other, call) = (cluster.node(1), ClusterCall::Flush(Some(Db(db))));
                    other
                        .coordinator
                        .sweep(call, task(db, words), writes.clone())
                        .await
                } else {
                    node.coordinator.run(task(db, words)).await
                };
                assert!(!finished.reply.is_error(), "{finished:?}");
                writes.note(&finished.wrote, false);
            };
            write(0, "SET k v").await;
            sleep(Duration::from_secs(3)).await;
            cluster.part(0, 2, Some(Cut::Swallow));
            write(0, missed).await;
            cluster.part(0, 2, None);
            if let Some(db) = later_db {
                write(db, "SET later v").await;
            }
            assert_eq!(
                counts(&cluster, &writes).await,
                both(1),
                "{missed}, {later_db:?}"
            );
            let behind = cluster.node(2);
            behind
                .coordinator
                .syncs
                .sync_with(node.me, &[Partition(0)], Work::CatchUp)
                .await;
            assert_eq!(
                counts(&cluster, &writes).await,
                both(2),
                "{missed}, {later_db:?}"
            );
            cluster.world.end();
        });
    }
}
