//! A coordinator that was deposed and does not know it answers nothing from its old rows.

use std::time::Duration;

use bytes::Bytes;
use redynamo::base::id::{Db, Partition, Region};
use redynamo::model::{Delta, Draft, Ttl};
use redynamo::resp::Reply;
use redynamo::sim::net::Cut;
use tokio::time::sleep;

use super::ranked::{Cluster, SLOPPY, bulk, starts_with};
use super::scenarios::config;
use super::simulate;

/// What the coordinator answers after the other owners have granted a later term and stored `new` under it.
fn answer_when_deposed(strict: bool, words: &str) -> (Reply, Reply) {
    simulate(async move {
        let mut config = config(3, 3, 1);
        config.options.sync_interval = Duration::from_secs(3_600);
        let cluster = Cluster::of(config, 1).await;
        sleep(Duration::from_secs(3)).await;
        let (db, partition) = (Db(0), Partition(0));
        let [old, new, third] = [0, 1, 2].map(|place| cluster.node(place));
        old.coordinator.quorums.set_strict(|_| strict);
        let term = new.replica().terms().latest(partition).next(new.me);
        for node in [&new, &third] {
            node.replica().terms().adopt(partition, term).unwrap();
        }
        let now = cluster.world.net.now_ms();
        let set = |draft: &mut Draft| draft.set(b"new", Bytes::from("v"), Ttl::Keep);
        let send = |delta: Delta, _| third.replica().apply(&delta, now, false).unwrap();
        new.replica()
            .update(Region { db, partition }, now, set, Some(send))
            .unwrap();
        assert!(old.coordinator.terms.is_authoritative(partition));
        let answer = cluster.ask(0, SLOPPY, words).await;
        let after = cluster.ask(0, SLOPPY, "GET new").await;
        cluster.world.end();
        (answer, after)
    })
}

#[test]
fn scans_errors_and_writes_that_change_nothing_see_the_successors_write() {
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
            let seen = answer_when_deposed(strict, words);
            assert_eq!(seen, (answer, after), "{words}, strict: {strict}");
        }
    }
}

#[test]
fn a_sloppy_write_that_changes_nothing_is_answered_while_the_other_owners_are_away() {
    simulate(async {
        let cluster = Cluster::start(5, 1).await;
        assert_eq!(cluster.insist(0, SLOPPY, "SET k v").await, Reply::ok());
        (1..3).for_each(|place| cluster.kill(place));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(cluster.ask(0, SLOPPY, "SET k w NX").await, Reply::Nil);
        assert_eq!(cluster.ask(0, SLOPPY, "DBSIZE").await, Reply::Int(1));
        cluster.world.end();
    });
}

#[test]
fn a_node_that_is_cut_off_answers_no_sloppy_scan() {
    simulate(async {
        let cluster = Cluster::start(3, 1).await;
        assert_eq!(cluster.insist(0, SLOPPY, "SET k v").await, Reply::ok());
        (1..3).for_each(|other| cluster.part(0, other, Some(Cut::Swallow)));
        cluster.follows(1, 1).await;
        assert_eq!(cluster.insist(1, SLOPPY, "SET new v").await, Reply::ok());
        for words in ["KEYS *", "SCAN 0", "DBSIZE", "RANDOMKEY", "DEL new"].repeat(3) {
            let answer = cluster.ask(0, SLOPPY, words).await;
            assert!(starts_with(&answer, "NOREPLICAS"), "{words}: {answer:?}");
        }
        cluster.world.end();
    });
}
