//! A coordinator that is unaware of being deposed never replies from its stale rows.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use redynamo::base::id::Partition;
use redynamo::env::CallError;
use redynamo::peer::Request;
use redynamo::resp::Reply;
use simulator::net::{Cut, PendingCall};
use tokio::time::sleep;

use super::ranked::{Cluster, PLAIN, SLOPPY, bulk, starts_with};
use super::scenarios::{config, unfenced};
use super::simulate;

/// Returns the old coordinator's reply to a command, and the key `new` afterwards. The other owners have first stored that key
/// under a later term. Writes are unfenced.
fn answer_when_deposed(strict: bool, words: &str) -> (Reply, Reply) {
    simulate(async move {
        let mut config = unfenced(4, 4, 1);
        config.options.sync_interval = Duration::from_secs(3_600);
        let cluster = Cluster::of(config, 1).await;
        sleep(Duration::from_secs(3)).await;
        let old = cluster.node(0);
        old.executor.quorums().set_strict(|_| strict);
        cluster.depose_unnoticed();
        cluster.write_only_at(1..4, "SET new v");
        assert!(old.executor.terms().is_authoritative(Partition(0)));
        let answer = cluster.ask(0, PLAIN, words).await;
        let after = cluster.ask(0, PLAIN, "GET new").await;
        cluster.world.end();
        (answer, after)
    })
}

/// Like `answer_when_deposed`, but the other owners cannot reach the coordinator, fence it out, and commit `new` by consensus.
fn answer_when_fenced_out(strict: bool, words: &str) -> (Reply, Reply) {
    simulate(async move {
        let mut config = config(3, 3, 1);
        config.options.sync_interval = Duration::from_secs(3_600);
        let cluster = Cluster::ordinary(config, 1).await;
        for place in 0..3 {
            cluster
                .node(place)
                .executor
                .quorums()
                .set_strict(|_| strict);
        }
        assert_eq!(cluster.ask(0, PLAIN, "DEL new").await, Reply::Int(0));
        let old = cluster.node(0);
        let (id, term) = (old.me, || old.replica().terms().latest(Partition(0)));
        let own = term();
        let intercept = move |(_, to), request: Request, send: &dyn Fn(&Request) -> PendingCall| {
            if to == id {
                ready(Err(CallError::NoAnswer)).boxed()
            } else {
                send(&request)
            }
        };
        *cluster.world.net.interceptor.lock() = Some(Arc::new(intercept));
        sleep(Duration::from_secs(10)).await;
        assert_eq!(cluster.ask(1, PLAIN, "SET new v").await, Reply::ok());
        assert_eq!(term(), own, "it has not heard of its successor");
        *cluster.world.net.interceptor.lock() = None;
        let answer = cluster.ask(0, PLAIN, words).await;
        let after = cluster.ask(0, PLAIN, "GET new").await;
        cluster.world.end();
        (answer, after)
    })
}

#[test]
fn scans_and_no_op_writes_on_a_deposed_coordinator_see_the_new_coordinators_write() {
    see_the_successor(answer_when_deposed);
}

#[test]
fn scans_and_no_op_writes_on_an_old_coordinator_see_commits_made_after_the_new_fence() {
    see_the_successor(answer_when_fenced_out);
}

fn see_the_successor(answer_to: fn(bool, &str) -> (Reply, Reply)) {
    for strict in [true, false] {
        for (words, answer, after) in [
            ("KEYS *", Reply::array([bulk("new")]), bulk("v")),
            ("RANDOMKEY", bulk("new"), bulk("v")),
            ("DBSIZE", Reply::Int(1), bulk("v")),
            ("RENAME new other", Reply::ok(), Reply::Nil),
            ("DEL new", Reply::Int(1), Reply::Nil),
            ("SET new w XX", Reply::ok(), bulk("w")),
            ("FLUSHDB", Reply::ok(), Reply::Nil),
        ] {
            let seen = answer_to(strict, words);
            assert_eq!(seen, (answer, after), "{words}, strict: {strict}");
        }
    }
}

/// Runs a scenario with W = 2 and this many stand-ins: on four owners, where writes are unfenced, and on three.
fn unfenced_and_with_steps(stand_ins: usize, scenario: impl AsyncFn(Cluster)) {
    for config in [unfenced(4 + stand_ins, 4, 1), config(3 + stand_ins, 3, 1)] {
        simulate(async { scenario(Cluster::ordinary(config, 1).await).await });
    }
}

#[test]
fn a_no_op_write_succeeds_with_a_sloppy_quorum_while_other_owners_are_down() {
    unfenced_and_with_steps(2, async |cluster| {
        assert_eq!(cluster.insist(0, SLOPPY, "SET k v").await, Reply::ok());
        (1..cluster.world.config.owners()).for_each(|place| cluster.kill(place));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(cluster.ask(0, SLOPPY, "SET k w NX").await, Reply::Nil);
        assert_eq!(cluster.ask(0, SLOPPY, "DBSIZE").await, Reply::Int(1));
        cluster.world.end();
    });
}

#[test]
fn an_isolated_node_refuses_scans_even_with_sloppy_quorums() {
    unfenced_and_with_steps(0, async |cluster| {
        assert_eq!(cluster.insist(0, PLAIN, "SET k v").await, Reply::ok());
        (1..cluster.world.config.owners())
            .for_each(|other| cluster.part(0, other, Some(Cut::Swallow)));
        cluster.follows(1, 1).await;
        assert_eq!(cluster.insist(1, PLAIN, "SET new v").await, Reply::ok());
        for words in ["KEYS *", "SCAN 0", "DBSIZE", "RANDOMKEY", "DEL new"].repeat(3) {
            let answer = cluster.ask(0, PLAIN, words).await;
            assert!(starts_with(&answer, "NOREPLICAS"), "{words}: {answer:?}");
        }
        cluster.world.end();
    });
}
