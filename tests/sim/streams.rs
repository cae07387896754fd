//! Redis streams written on both sides of a network partition.

use std::time::Duration;

use redynamo::base::id::Partition;
use redynamo::resp::Reply;
use redynamo::sim::net::Cut;
use redynamo::sim::{World, check};
use tokio::time::sleep;

use super::scenarios::{config, send, started};
use super::simulate;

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
