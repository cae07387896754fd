//! Unfenced writes that meet a version which their coordinator had not seen: see rule 7 (terms).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redynamo::base::id::{Db, Partition};
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::executor::scripts::script;
use redynamo::lua::Program;
use redynamo::resp::Reply;
use redynamo::resp::parts::{field, items};
use simulator::config::Weather;
use simulator::net::Cut;
use tokio::time::{sleep, timeout};

use super::ranked::{Cluster, STRICT, bulk, starts_with};
use super::scenarios::unfenced;
use super::simulate;

/// Starts four owners with W = 2. No periodic sync repairs what a test has arranged.
async fn four_owners() -> Cluster {
    let mut config = unfenced(4, 4, 1);
    config.options.sync_interval = Duration::from_secs(3_600);
    let cluster = Cluster::ordinary(config, 1).await;
    sleep(Duration::from_secs(3)).await;
    cluster
}

async fn assert_siblings(cluster: &Cluster, values: &[&str]) {
    let read = cluster.insist(0, STRICT, "DYNAMO.GET k").await;
    let siblings = items(field(&read, "siblings")).iter();
    // A counter has a value and no siblings.
    let counter = (siblings.len() == 0 && *field(&read, "value") != Reply::Nil).then_some(&read);
    let siblings = Vec::from_iter(siblings.chain(counter));
    let has = |value: &&str| siblings.iter().any(|it| *field(it, "value") == bulk(value));
    assert!(
        siblings.len() == values.len() && values.iter().all(has),
        "{values:?}: {read:?}"
    );
}

/// Runs `command` at a deposed coordinator that has the writes `seen` and lacks its successor's write `unseen`. Asserts that `k`
/// is left with `values`, and returns the reply.
fn resolve(seen: &[&str], unseen: &str, command: &str, values: &[&str]) -> Reply {
    simulate(async {
        let cluster = four_owners().await;
        for words in seen {
            cluster.write_only_at(0..4, words);
        }
        cluster.depose_unnoticed();
        cluster.write_only_at(1..4, unseen);
        let reply = cluster.ask(0, STRICT, command).await;
        assert_siblings(&cluster, values).await;
        cluster.world.end();
        reply
    })
}

#[test]
fn a_write_without_a_concurrent_version_stands() {
    let reply = resolve(&["SET k a"], "SET other b", "APPEND k c", &["ac"]);
    assert_eq!(reply, Reply::Int(2));
}

#[test]
fn a_contested_write_is_withdrawn_and_runs_again() {
    let reply = resolve(&[], "SET k b", "SET k c NX", &["b"]);
    assert_eq!(reply, Reply::Nil);
    let reply = resolve(&["SET k a"], "SET k b", "SET k c", &["c"]);
    assert_eq!(reply, Reply::ok());
}

#[test]
fn a_write_that_built_on_the_replaced_value_stays_as_a_sibling() {
    let reply = resolve(&["SET k a"], "SET k b", "APPEND k c", &["ac", "b"]);
    assert_eq!(reply, Reply::Int(2));
}

#[test]
fn a_write_with_a_context_replaces_no_concurrent_version() {
    let reply = resolve(&[], "SET k b", "DYNAMO.PUT k - c", &["b", "c"]);
    assert_eq!(reply, Reply::ok());
}

#[test]
fn the_reply_to_an_increment_includes_concurrent_increments() {
    let reply = resolve(&[], "INCRBY k 5", "INCR k", &["6"]);
    assert_eq!(reply, Reply::Int(6));
}

#[test]
fn a_plain_deletion_is_repeated_for_a_version_that_it_had_not_seen() {
    let reply = resolve(&["SET k a"], "SET k b", "DEL k", &[]);
    assert_eq!(reply, Reply::Int(1));
}

#[test]
fn a_deletion_that_moved_a_value_or_took_a_counter_is_not_repeated() {
    let reply = resolve(&["SET k a"], "SET k b", "RENAME k {k}2", &["b"]);
    assert_eq!(reply, Reply::ok());
    let reply = resolve(&["INCR k"], "INCRBY k 5", "GETDEL k", &["5"]);
    assert_eq!(reply, Reply::bulk("1"));
}

#[test]
fn a_write_stands_if_the_conflicting_version_was_already_deleted() {
    simulate(async {
        let cluster = four_owners().await;
        cluster.write_only_at(0..4, "SET k a");
        cluster.write_only_at(0..1, "DEL k");
        assert_eq!(cluster.ask(0, STRICT, "SET k c NX").await, Reply::ok());
        assert_siblings(&cluster, &["c"]).await;
        cluster.world.end();
    });
}

#[test]
fn a_write_that_meets_a_conflict_after_its_timeout_is_withdrawn_and_not_repeated() {
    simulate(async {
        let cluster = four_owners().await;
        cluster.write_only_at(1..4, "SET k b");
        (1..4).for_each(|other| cluster.part(0, other, Some(Cut::Stall)));
        let reply = cluster.ask(0, STRICT, "APPEND k c").await;
        assert!(starts_with(&reply, "UNKNOWN"), "{reply:?}");
        cluster.world.net.heal_all();
        sleep(Duration::from_secs(5)).await;
        assert_siblings(&cluster, &["b"]).await;
        cluster.world.end();
    });
}

/// `REPORT` keeps a script from being a step.
#[test]
fn a_contested_script_runs_again_unless_it_counted_or_built_on_a_value() {
    for (source, values) in [
        ("redis.call('SET', 'k', 'c')", &["c"][..]),
        ("redis.call('APPEND', 'k', 'c')", &["ac", "b"]),
        (
            "redis.call('SET', 'k', 'c') redis.call('INCR', '{k}n')",
            &["b", "c"],
        ),
    ] {
        simulate(async {
            let cluster = four_owners().await;
            cluster.write_only_at(0..4, "SET k a");
            cluster.depose_unnoticed();
            cluster.write_only_at(1..4, "SET k b");
            let program = Arc::new(Program::new(source.into()).unwrap()).into();
            let quorum = Quorum {
                report: true,
                ..STRICT
            };
            let keys = ["k", "{k}n"].map(Bytes::from);
            let task = script::build_eval_task(
                Db(0),
                quorum,
                &program,
                false,
                None,
                &Bytes::new(),
                (&keys, &[]),
            );
            let executor = cluster.node(0).executor.clone();
            let started = executor.start_atomic_cross_slot_task(task, ClientMode::Standalone);
            let reply = executor.await_finished(started).await.reply;
            assert!(!reply.is_error(), "{source}: {reply:?}");
            assert_siblings(&cluster, values).await;
            cluster.world.end();
        });
    }
}

/// A successor claims its term once no large write is reported. If the report paused between two attempts of a write, the
/// successor would depose its coordinator.
#[test]
fn a_large_write_stays_reported_as_in_progress_while_it_is_retried_after_a_conflict() {
    simulate(async {
        let cluster = four_owners().await;
        cluster.world.net.set_weather(Weather {
            delay_ms: 10,
            ..Weather::default()
        });
        let (first, partition) = (cluster.node(0), Partition(0));
        cluster.write_only_at(1..4, "SET k unseen");

        let words = format!("SET k {} GET", "v".repeat(3 << 20));
        let (mut asked, mut told) = (pin!(cluster.ask(0, STRICT, &words)), Vec::new());
        let reply = loop {
            match timeout(Duration::from_millis(1), &mut asked).await {
                Ok(reply) => break reply,
                Err(_) => told.push(
                    first
                        .executor
                        .terms()
                        .partitions_with_large_writes(&[partition])
                        .len(),
                ),
            }
        };
        assert_eq!(reply, bulk("unseen"));
        told.dedup();
        assert_eq!(told.iter().sum::<usize>(), 1, "{told:?}");
        cluster.world.end();
    });
}
