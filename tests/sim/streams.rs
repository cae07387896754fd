//! Redis streams written on both sides of a network partition.

use std::collections::BTreeSet;
use std::time::Duration;

use redynamo::base::id::Partition;
use redynamo::resp::Reply;
use simulator::net::Cut;
use simulator::{World, check};
use tokio::time::sleep;

use super::scenarios::{config, send, started};
use super::simulate;
use super::sloppy_steps::exec_with_reply;

/// Ids of the entries that an XREADGROUP delivers.
async fn read(world: &World, at: usize) -> Vec<String> {
    let Reply::Named(streams) = send(world, at, "XREADGROUP GROUP g c STREAMS s >").await else {
        return Vec::new();
    };
    let Some((_, Reply::Array(entries))) = streams.first() else {
        panic!("{streams:?}")
    };
    let id = |entry: &Reply| match entry {
        Reply::Array(parts) => format!("{:?}", parts[0]),
        _ => panic!("{entry:?}"),
    };
    entries.iter().map(id).collect()
}

fn cut(world: &World, how: Option<Cut>) {
    world.set_cut(0, 1, how);
    world.set_cut(1, 0, how);
}

/// Consumers read on one side of a network partition, while the other side adds entries with ids below the last delivered id.
#[test]
fn a_consumer_group_receives_entries_added_across_a_network_partition() {
    simulate(async {
        let mut config = config(2, 2, 1);
        (config.options.read_quorum, config.options.write_quorum) = (1, 1);
        let world = started(config, 5).await;
        for words in ["XADD s * f 0", "XGROUP CREATE s g 0"] {
            assert!(!send(&world, 0, words).await.is_error());
        }
        assert_eq!(read(&world, 0).await.len(), 1);
        cut(&world, Some(Cut::Refuse));
        sleep(Duration::from_secs(5)).await;
        let mut added = Vec::new();
        for at in [0, 1, 0, 1, 0] {
            added.push(format!("{:?}", send(&world, at, "XADD s * f v").await));
            sleep(Duration::from_millis(10)).await;
        }
        let mut given = read(&world, 0).await;
        assert_eq!(given.len(), 3, "{given:?}");
        cut(&world, None);
        sleep(Duration::from_secs(30)).await;
        check::converged(&world).unwrap();
        added.push(format!("{:?}", send(&world, 0, "XADD s * f v").await));
        let late = read(&world, 1).await;
        assert_eq!(
            late.len(),
            3,
            "what the other side added and what came since: {late:?}"
        );
        given.extend(late);
        given.sort();
        added.sort();
        assert_eq!(given, added);
        assert!(read(&world, 0).await.is_empty());
        world.end();
    });
}

/// The entry of a step has no mark, and the same writer as the entries that have overtaken it.
#[test]
fn a_consumer_group_receives_the_entry_of_a_step_that_is_decided_late() {
    for owner_count in [2, 3] {
        simulate(async {
            let config = config(owner_count + 1, owner_count as u8, 1).sloppy();
            let world = started(config, 5).await;
            let owners = world.owners(Partition(0));
            let cut_off_other_owners = |how| {
                for owner in &owners[1..] {
                    for other in (0..world.len()).filter(|it| it != owner) {
                        world.set_cut(*owner, other, how);
                        world.set_cut(other, *owner, how);
                    }
                }
            };
            let say = async |words: &str| send(&world, owners[0], words).await;
            assert!(!say("XGROUP CREATE s g 0 MKSTREAM").await.is_error());
            cut_off_other_owners(Some(Cut::Swallow));
            let undecided = format!("{:?}", say("XADD s * f early").await);
            assert!(undecided.contains("UNKNOWN"), "{undecided}");
            sleep(Duration::from_secs(10)).await;
            assert!(!say("XADD s * f later").await.is_error());
            let mut given = BTreeSet::from_iter(read(&world, owners[0]).await);
            assert_eq!(given.len(), 1);
            cut_off_other_owners(None);
            sleep(Duration::from_secs(30)).await;
            given.extend(read(&world, owners[0]).await);
            let entries = ids(&say("XRANGE s - +").await);
            assert_eq!((entries.len(), given.len()), (2, 2), "{owner_count} owners");
            world.end();
        });
    }
}

/// A node merges stream state from both sides of a network partition while it still lacks an entry. It must not assume that its
/// own entries are complete.
#[test]
fn a_stream_entry_replicated_late_after_a_network_partition_becomes_visible() {
    simulate(async {
        let mut config = config(3, 3, 1);
        (
            config.options.read_quorum,
            config.options.write_quorum,
            config.hint_limit,
        ) = (1, 1, 0);
        config.options.sync_interval = Duration::from_secs(600);
        let world = started(config, 5).await;
        let [a, b, c] = world.owners(Partition(0))[..] else {
            panic!("three owners")
        };
        let set = |pairs: &[(usize, usize)], how| {
            pairs
                .iter()
                .flat_map(|(x, y)| [(*x, *y), (*y, *x)])
                .for_each(|(from, to)| world.set_cut(from, to, how));
        };
        let say = async |at: usize, words: &str| {
            let told = send(&world, at, words).await;
            assert!(!told.is_error(), "{words}: {told:?}");
            told
        };
        sleep(Duration::from_secs(10)).await;
        set(&[(a, b), (a, c), (b, c)], Some(Cut::Refuse));
        sleep(Duration::from_secs(5)).await;
        say(a, "XADD s 1-1 f v").await;
        say(c, "XGROUP CREATE s g 0 MKSTREAM").await;
        set(&[(a, b)], None);
        sleep(Duration::from_secs(5)).await;
        say(a, "DYNAMO.WITH W 2 XADD s 2-1 f v").await;
        set(&[(a, b)], Some(Cut::Refuse));
        set(&[(b, c)], None);
        sleep(Duration::from_secs(5)).await;
        say(b, "XADD s 3-1 f v").await;
        assert_eq!(
            ids(&say(c, "XRANGE s - +").await),
            ["2-1", "3-1"],
            "nobody here has heard of the first"
        );
        set(&[(a, b), (a, c)], None);
        sleep(Duration::from_secs(1_300)).await;
        check::converged(&world).unwrap();
        for at in [a, b, c] {
            assert_eq!(ids(&say(at, "XRANGE s - +").await), ["1-1", "2-1", "3-1"]);
        }
        assert_eq!(read(&world, b).await.len(), 3);
        world.end();
    });
}

/// Leaves two stand-ins alone with the group `g` and entry 3-1 of the stream `s`, but not with its entries 1-1 and 2-1. Runs
/// `commands` on them and heals the network. `MULTI` before a command makes it a transaction. Returns the replies, the
/// stream's entries, and what the group delivers then.
fn on_stand_ins_with_a_gap(commands: &[&str]) -> (Vec<String>, Vec<String>, Vec<String>) {
    simulate(async {
        let world = started(config(5, 3, 1).sloppy(), 5).await;
        let owners = world.owners(Partition(0));
        let stand_ins: Vec<usize> = (0..5).filter(|at| !owners.contains(at)).collect();
        let split = async |side: &[usize]| {
            for (from, to) in (0..5).flat_map(|from| (0..5).map(move |to| (from, to))) {
                let is_across = side.contains(&from) != side.contains(&to);
                world.set_cut(from, to, is_across.then_some(Cut::Refuse));
            }
            sleep(Duration::from_secs(10)).await;
        };
        let say = async |at: usize, words: &str| {
            let told = match words.strip_prefix("MULTI ") {
                Some(line) => exec_with_reply(&world, at, &[line.into()]).await.unwrap().1,
                None => send(&world, at, words).await,
            };
            assert!(!told.is_error(), "{words}: {told:?}");
            told
        };
        say(owners[0], "XADD s 1-1 f v").await;
        say(owners[0], "XADD s 2-1 f v").await;
        split(&owners[1..]).await;
        say(owners[0], "XGROUP CREATE s g 0").await;
        say(owners[0], "XADD s 3-1 f v").await;
        split(&stand_ins).await;
        assert_eq!(ids(&say(stand_ins[0], "XRANGE s - +").await), ["3-1"]);
        let mut replies = Vec::new();
        for words in commands {
            replies.push(format!("{:?}", say(stand_ins[0], words).await));
        }
        split(&[]).await;
        sleep(Duration::from_secs(30)).await;
        check::converged(&world).unwrap();
        let entries = ids(&say(owners[0], "XRANGE s - +").await);
        let delivered = match say(owners[0], READ).await {
            Reply::Named(streams) => ids(&streams[0].1),
            _ => Vec::new(),
        };
        world.end();
        (replies, entries, delivered)
    })
}

const READ: &str = "XREADGROUP GROUP g c STREAMS s >";

#[test]
fn a_consumer_group_receives_entries_that_its_stand_in_lacked() {
    for read in [READ, &format!("MULTI {READ}")] {
        let (replies, _, later) = on_stand_ins_with_a_gap(&[read, "XADD s 4-1 f v", read, read]);
        let has = |reply: &String| ["3-1", "4-1"].map(|id| reply.contains(id));
        assert_eq!(
            [0, 2, 3].map(|at| has(&replies[at])),
            [[true, false], [false, true], [false, false]],
            "the stand-in delivers each entry once: {replies:?}"
        );
        assert_eq!(later, ["1-1", "2-1", "3-1"], "{read}");
    }
}

#[test]
fn a_stand_in_hides_no_entries_that_it_lacked() {
    for commands in [
        ["XADD s 4-1 f v", "XDEL s 3-1"],
        ["XDEL s 3-1", "XADD s 4-1 f v"],
        ["XADD s 4-1 f v", "XTRIM s MAXLEN 1"],
        ["XADD s 4-1 f v", "MULTI XDEL s 3-1"],
    ] {
        let (_, entries, delivered) = on_stand_ins_with_a_gap(&commands);
        assert_eq!(entries, ["1-1", "2-1", "4-1"], "{commands:?}");
        assert_eq!(delivered, entries, "{commands:?}");
    }
}

fn ids(entries: &Reply) -> Vec<String> {
    let Reply::Array(entries) = entries else {
        panic!("{entries:?}")
    };
    let id = |entry: &Reply| match entry {
        Reply::Array(parts) => match &parts[0] {
            Reply::Bulk(id) => String::from_utf8_lossy(id).into_owned(),
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    };
    entries.iter().map(id).collect()
}
