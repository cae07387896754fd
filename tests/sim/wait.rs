//! `WAIT` and `WAITAOF` count a replica only if it has all writes of the connection.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redynamo::base::id::{Db, Partition};
use redynamo::commands::core::spec::ClusterCall;
use redynamo::commands::resolve;
use redynamo::node::Node;
use redynamo::peer::{Action, Request, StepRequest};
use redynamo::replication::shared::throttle::WorkPriority;
use redynamo::replication::{ConnectionWrites, Task};
use redynamo::resp::{Arguments, Reply};
use simulator::SimConfig;
use simulator::net::{Cut, PendingCall};
use simulator::world::Crash;
use tokio::time::sleep;

use super::ranked::{Cluster, PLAIN, starts_with};
use super::scenarios::{config, coordinated_by, send, started, unfenced};
use super::simulate;

fn task(db: u8, words: &str) -> Task {
    let args: Arguments = words
        .split(' ')
        .map(|word| Bytes::from(word.to_owned()))
        .collect();
    Task::new(resolve(&args).unwrap(), args, Db(db), PLAIN)
}

/// Returns the replies of `WAIT` and `WAITAOF` for a connection's writes.
async fn counts(node: &Node, writes: &ConnectionWrites) -> [Reply; 2] {
    let (local, replicas, timeout_ms) = (0, 1, 3_000);
    let ask = |call| {
        node.executor
            .run_cluster_call(call, task(0, "WAIT 1 3000"), writes.clone())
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

fn both(count: i64) -> [Reply; 2] {
    [
        Reply::Int(count),
        Reply::array([Reply::Int(0), Reply::Int(count)]),
    ]
}

#[test]
fn wait_counts_a_replica_that_missed_an_unfenced_write_only_after_catch_up() {
    miss_writes(&unfenced(3, 3, 1));
}

#[test]
fn wait_counts_a_replica_that_missed_a_commit_only_after_catch_up() {
    miss_writes(&config(3, 3, 1));
}

fn miss_writes(config: &SimConfig) {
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
            let mut config = config.clone();
            config.options.sync_interval = Duration::from_secs(3_600);
            let cluster = Cluster::ordinary(config, 1).await;
            let (node, mut writes) = (cluster.node(0), ConnectionWrites::default());
            let mut write = async |db, words: &str| {
                let finished = if words == "FLUSHDB" {
                    // Flush through another node, which learns of the range tombstone from the coordinator's response.
                    let (other, call) = (cluster.node(1), ClusterCall::Flush(Some(Db(db))));
                    other
                        .executor
                        .run_cluster_call(call, task(db, words), writes.clone())
                        .await
                } else {
                    node.executor.run(task(db, words)).await
                };
                assert!(!finished.reply.is_error(), "{finished:?}");
                writes.record(&finished.wrote, false);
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
                counts(&node, &writes).await,
                both(1),
                "{missed}, {later_db:?}"
            );
            let behind = cluster.node(2);
            behind
                .executor
                .anti_entropy_puller()
                .sync_with(node.me, &[Partition(0)], WorkPriority::CatchUp)
                .await;
            assert_eq!(
                counts(&node, &writes).await,
                both(2),
                "{missed}, {later_db:?}"
            );
            cluster.world.end();
        });
    }
}

/// Runs `WAIT` and `WAITAOF` after two writes with an aborted one between them, whose dot no replica will ever have.
fn counts_after_an_aborted_step(is_owner_down: bool) -> [Reply; 2] {
    simulate(async {
        let world = started(config(3, 3, 8), 1).await;
        let [a, b] = [0, 1].map(|at| coordinated_by(&world, at).next().unwrap());
        let (node, mut writes) = (world.node(0).unwrap().0, ConnectionWrites::default());
        let mut write = async || {
            let finished = node.executor.run(task(0, &format!("INCR {a}"))).await;
            writes.record(&finished.wrote, false);
            finished.wrote.last().unwrap().1.counter
        };
        let first = write().await;
        *world.net.interceptor.lock() = Some(Arc::new(
            |_, request: Request, send: &dyn Fn(&Request) -> PendingCall| match &request {
                Request::Step(step) if is_prepare(step) => Box::pin(pending()),
                _ => send(&request),
            },
        ));
        let refused = send(&world, 0, &format!("MSET {a} 7 {b} 7")).await;
        assert!(starts_with(&refused, "NOREPLICAS"), "{refused:?}");
        *world.net.interceptor.lock() = None;
        if is_owner_down {
            world.crash(2, Crash::Kill);
        }
        assert!(write().await > first + 1);
        sleep(Duration::from_secs(5)).await;
        let counts = counts(&node, &writes).await;
        world.end();
        counts
    })
}

fn is_prepare(request: &StepRequest) -> bool {
    matches!(
        request,
        StepRequest::Participate {
            action: Action::Prepare { .. },
            ..
        }
    )
}

#[test]
fn an_aborted_write_does_not_lower_the_replica_count_of_wait() {
    assert_eq!(counts_after_an_aborted_step(false), both(2));
}

#[test]
fn an_aborted_write_does_not_lower_the_replica_count_of_wait_while_an_owner_is_down() {
    assert_eq!(counts_after_an_aborted_step(true), both(1));
}
