//! Stream tests that need long command sequences.

use std::ops::ControlFlow;

use super::opened::Opened;
use super::*;
use crate::harness::TestReplica;
use redynamo_model::ReplicaBacking;

#[test]
fn xpending_skips_acknowledged_entries_but_finds_one_reclaimed_by_xclaim_force() {
    let mut replica = TestReplica::new(1);
    replica.run("XGROUP CREATE s g 0 MKSTREAM");
    for n in 1..=25 {
        replica.run(&format!("XADD s {n}-0 f v"));
        assert!(!replica.run("XREADGROUP GROUP g c STREAMS s >").is_error());
        assert_eq!(replica.run(&format!("XACK s g {n}-0")), Reply::Int(1));
    }
    let pending_from = |replica: &mut TestReplica| {
        replica.view(Default::default(), |view| {
            let stream = Opened::read(view, b"s").unwrap().unwrap();
            stream.group(view, b"g").unwrap().unwrap().pending_from
        })
    };
    assert_eq!(pending_from(&mut replica), Id::new(20, 0));
    replica.run("XCLAIM s g d 0 7-0 FORCE JUSTID");
    assert_eq!(pending_from(&mut replica), Id::new(7, 0));
    let summary = format!("{:?}", replica.run("XPENDING s g"));
    assert!(
        summary.starts_with("Array([Int(1), Bulk(b\"7-0\"), Bulk(b\"7-0\")"),
        "{summary}"
    );
}

#[test]
fn xpending_counts_the_entries_of_each_consumer_whatever_the_lengths_of_their_names() {
    let mut replica = TestReplica::new(1);
    (1..=10).for_each(|n| drop(replica.run(&format!("XADD s {n}-0 f v"))));
    for (group, consumer, count) in [("g", "b", 1), ("g", "aa", 2), ("g", "a", 3), ("gg", "a", 4)] {
        replica.run(&format!("XGROUP CREATE s {group} 0"));
        replica.run(&format!(
            "XREADGROUP GROUP {group} {consumer} COUNT {count} STREAMS s >"
        ));
    }
    replica.run("XGROUP CREATECONSUMER s g ab");
    let counts = [["a", "3"], ["aa", "2"], ["b", "1"]].map(|it| Reply::array(it.map(Reply::bulk)));
    let [first, last] = ["1-0", "6-0"].map(Reply::bulk);
    let summary = [Reply::Int(6), first, last, Reply::array(counts)];
    assert_eq!(replica.run("XPENDING s g"), Reply::array(summary));
}

#[test]
fn long_range_replies_are_streamed_in_both_directions_and_with_count() {
    let mut replica = TestReplica::new(1);
    let entries = READ_AT_ONCE + 10;
    (1..=entries).for_each(|n| drop(replica.run(&format!("XADD s {n}-0 f v"))));
    let ids = |reply: Reply| -> Vec<u64> {
        let Reply::Long(long) = reply else {
            panic!("not held in memory as a whole")
        };
        let Reply::Array(entries) = long.whole() else {
            panic!("entries")
        };
        let id = |entry: &Reply| match entry {
            Reply::Array(entry) => match &entry[0] {
                Reply::Bulk(id) => String::from_utf8(id.to_vec())
                    .unwrap()
                    .trim_end_matches("-0")
                    .parse()
                    .unwrap(),
                other => panic!("no id: {other:?}"),
            },
            other => panic!("no entry: {other:?}"),
        };
        entries.iter().map(id).collect()
    };
    let some = READ_AT_ONCE + 1;
    assert_eq!(
        ids(replica.run("XREVRANGE s + -")),
        (1..=entries).rev().collect::<Vec<_>>()
    );
    assert_eq!(
        ids(replica.run(&format!("XREVRANGE s + - COUNT {some}"))),
        (10..=entries).rev().collect::<Vec<_>>()
    );
    assert_eq!(
        ids(replica.run(&format!("XRANGE s 3 + COUNT {some}"))),
        (3..=some + 2).collect::<Vec<_>>()
    );
    assert!(matches!(replica.run("XRANGE s - + COUNT 3"), Reply::Array(three) if three.len() == 3));
}

#[test]
fn xread_streams_long_results_and_buffers_short_ones() {
    let mut replica = TestReplica::new(1);
    let entries = READ_AT_ONCE + 10;
    (1..=entries).for_each(|n| drop(replica.run(&format!("XADD s {n}-0 f v"))));
    replica.run("XADD t 1-0 f v");
    let mut lengths = |line: &str| -> Vec<usize> {
        let Reply::Named(streams) = replica.run(line) else {
            panic!("streams")
        };
        let length = |reply: &Reply| match reply {
            Reply::Array(entries) => entries.len(),
            // A streamed reply must deliver as many entries as it announced. Add 1,000,000 to its length, so that the assertions
            // can tell it from a buffered reply.
            Reply::Long(long) => match (long.left(), long.whole()) {
                (left, Reply::Array(entries)) if left == entries.len() as u64 => {
                    entries.len() + 1_000_000
                }
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        };
        streams.iter().map(|(_, entries)| length(entries)).collect()
    };
    let long = |count: u64| count as usize + 1_000_000;
    assert_eq!(lengths("XREAD STREAMS s t 0 0"), [long(entries), 1]);
    assert_eq!(lengths("XREAD STREAMS s t 5 1"), [long(entries - 5)]);
    assert_eq!(
        lengths(&format!("XREAD COUNT {} STREAMS s 2", READ_AT_ONCE + 1)),
        [long(READ_AT_ONCE + 1)]
    );
    assert_eq!(lengths("XREAD COUNT 7 STREAMS t s 0 0"), [1, 7]);
    assert_eq!(lengths("XREAD STREAMS s 10"), [READ_AT_ONCE as usize]);
}

/// Counts the rows of idempotent producer state in stream `s`.
fn producer_rows(replica: &mut TestReplica) -> usize {
    replica.view(Default::default(), |view| {
        let (stream, mut count) = (Opened::read(view, b"s").unwrap().unwrap(), 0);
        for kind in [group::QUEUE_ROW, group::PLACE_ROW, group::MESSAGE_ROW] {
            stream
                .beside(view, RowTag::STREAM_SIDE, &[kind], Id::MIN, |_, _| {
                    count += 1;
                    Ok(ControlFlow::Continue(()))
                })
                .unwrap();
        }
        count
    })
}

#[test]
fn idempotency_records_expire_and_abandoned_producers_are_cleaned_up() {
    let mut replica = TestReplica::new(1);
    let first = replica.run("XADD s IDMP p 1 * f v");
    replica.now += 99_999;
    assert_eq!(replica.run("XADD s IDMP p 1 * f v"), first);
    replica.now += 1;
    let second = replica.run("XADD s IDMP p 1 * f v");
    assert_ne!(second, first);
    assert_eq!(replica.run("XADD s IDMP p 1 * f v"), second);
    // With one new producer every 10 s, ten are inside the 100 s deduplication window at any time.
    for producer in 0..200 {
        replica.now += 10_000;
        replica.run(&format!("XADD s IDMP p{producer} 1 * f v"));
        assert!(producer_rows(&mut replica) <= 20 * 3);
    }
}

#[test]
fn xadd_idmp_deduplicates_ids_from_both_merged_replicas_and_later_evicts_old_ones() {
    let [mut one, mut other] = [1, 2].map(TestReplica::new);
    let add = |side: &mut TestReplica, name: u32| side.run(&format!("XADD s IDMP p {name} * f v"));
    one.run("XADD s 1 f v");
    one.run("XCFGSET s IDMP-MAXSIZE 3");
    one.send_to(&mut other);
    other.now += 5;
    let own: Vec<Reply> = (0..9).map(|name| add(&mut one, name)).collect();
    let foreign = add(&mut other, 100);
    other.send_to(&mut one);
    assert_eq!(
        [add(&mut one, 8), add(&mut one, 100)],
        [own[8].clone(), foreign]
    );
    (10..13).for_each(|name| drop(add(&mut one, name)));
    assert_eq!(producer_rows(&mut one), 1 + 3 + 3);
}

/// Returns an owner with the group `g` of the stream `s`, and a cut-off node that has a copy.
fn owner_and_cut_off_node() -> [TestReplica; 2] {
    let (mut owner, mut away) = (TestReplica::new(1), TestReplica::new(2));
    owner.run("XGROUP CREATE s g 0 MKSTREAM");
    owner.send_to(&mut away);
    away.backing = ReplicaBacking::StandIns;
    [owner, away]
}

/// Reads the group to its end, one entry at a time. Returns the first parts of the ids.
fn drain(replica: &mut TestReplica) -> Vec<u64> {
    let next = || {
        let text = format!(
            "{:?}",
            replica.run("XREADGROUP GROUP g c COUNT 1 STREAMS s >")
        );
        let before = text.split_once("-1\"")?.0;
        before.rsplit('"').next()?.parse().ok()
    };
    std::iter::from_fn(next).take(100).collect()
}

#[test]
fn a_group_receives_an_entry_that_arrives_after_later_ones() {
    let [mut owner, mut away] = owner_and_cut_off_node();
    let [one, two, three] = [1, 2, 3].map(|n| {
        away.run(&format!("XADD s {n}-1 f v"));
        away.news()
    });
    owner.receive(&one);
    owner.receive(&three);
    assert_eq!(drain(&mut owner), [1, 3]);
    assert_eq!(owner.run("XDEL s 1-1"), Reply::Int(1));
    owner.receive(&two);
    assert_eq!(drain(&mut owner), [2, 3]);
    assert_eq!(drain(&mut owner), [0; 0]);
    assert!(format!("{:?}", owner.run("XRANGE s - + COUNT 1")).contains("2-1"));
}

#[test]
fn a_group_does_not_repeat_what_a_cut_off_node_added_and_delivered() {
    let [mut owner, mut away] = owner_and_cut_off_node();
    (1..=10).for_each(|n| drop(away.run(&format!("XADD s {n}-1 f v"))));
    assert_eq!(drain(&mut away).len(), 10);
    away.run("XADD s 11-1 f v");
    away.send_to(&mut owner);
    let delivered = (0..4).flat_map(|_| drain(&mut owner));
    let mut delivered = Vec::from_iter(delivered);
    delivered.dedup();
    assert_eq!(delivered, [11]);
}

#[test]
fn marks_are_removed_with_their_entries_and_by_the_owner() {
    let marks = |replica: &mut TestReplica| {
        replica.view(Default::default(), |view| {
            let (stream, mut count) = (Opened::read(view, b"s").unwrap().unwrap(), 0);
            let each = |_, _: &_| {
                count += 1;
                Ok(())
            };
            stream.each_side(view, &[group::PLACE_ROW], each).unwrap();
            count
        })
    };
    let [mut owner, mut away] = owner_and_cut_off_node();
    (1..=10).for_each(|n| drop(away.run(&format!("XADD s MAXLEN 3 {n}-1 f v"))));
    assert_eq!(away.run("XCFGSET s IDMP-MAXSIZE 5"), Reply::ok());
    assert_eq!(marks(&mut away), 3);
    away.send_to(&mut owner);
    owner.run("XADD s 11-1 f v");
    assert_eq!(marks(&mut owner), 0);
}
