//! `WATCH` aborts a transaction if a watched key was written, whatever the key holds afterwards, and only then.

use super::process::{Cluster, Node};
use super::transactions::coordinator_of;
use super::wire::{Value, Wire, request};

/// The commands that set `k` up, and those that write it and restore its state.
const ROUND_TRIPS: [(&str, [&str; 2]); 7] = [
    ("PING", ["SET k v", "DEL k"]),
    ("PING", ["INCR k", "DEL k"]),
    ("PING", ["RPUSH k a", "LPOP k"]),
    ("PING", ["HSET k f v", "RENAME k other"]),
    ("SADD k kept", ["SADD k a", "SREM k a"]),
    ("RPUSH k kept", ["RPUSH k a", "RPOP k"]),
    ("ZADD k 1 kept", ["ZADD k 2 a", "ZPOPMAX k"]),
];

fn is_aborted(watcher: &mut Wire) -> bool {
    let lines = [
        request(&["MULTI"]),
        request(&["INCR", "claims"]),
        request(&["EXEC"]),
    ];
    let reply = watcher.pipeline(&lines).remove(2);
    assert!(!reply.is_error(), "{reply:?}");
    reply == Value::Nil
}

fn say_all<'a>(wire: &mut Wire, lines: impl IntoIterator<Item = &'a str>) {
    for line in lines {
        assert!(!wire.say(line).is_error(), "{line}");
    }
}

fn check_round_trips(watcher: &Node, writer: &Node) {
    let (mut watcher, mut writer) = (watcher.wire(), writer.wire());
    for (set_up, [there, back]) in ROUND_TRIPS {
        for changes in [vec![there, back], vec!["MULTI", there, back, "EXEC"]] {
            say_all(&mut watcher, ["DEL k", set_up, "WATCH k"]);
            say_all(&mut writer, changes.iter().copied());
            assert!(is_aborted(&mut watcher), "{set_up}, {changes:?}");
        }
        say_all(&mut watcher, ["WATCH k"]);
        say_all(
            &mut writer,
            ["WATCH k", "SET {k}next v", "DEL {k}next", "UNWATCH"],
        );
        assert!(!is_aborted(&mut watcher), "{set_up}, and another key");
    }
    for end in [["SET k v PX 1", "DEBUG SLEEP 0.01"], ["SET k v", "FLUSHDB"]] {
        say_all(&mut watcher, ["DEL k", "WATCH k"]);
        writer.say(end[0]);
        writer.say(end[1]);
        assert!(is_aborted(&mut watcher), "{end:?}");
    }
}

#[test]
fn a_key_that_returns_to_its_state_aborts_the_transaction_through_any_node() {
    for count in [1, 3, 5] {
        let cluster = Cluster::of(count, &[]);
        for (at, watcher) in cluster.nodes.iter().enumerate() {
            check_round_trips(watcher, &cluster.nodes[(at + 1) % count]);
        }
    }
}

#[test]
fn a_watch_of_an_absent_key_survives_a_failover() {
    let mut cluster = Cluster::of(3, &[]);
    let coordinator = coordinator_of(&cluster, "k");
    let survivor = &cluster.nodes[(coordinator + 1) % 3];
    let mut writer = survivor.wire();
    let mut watchers = ["{k}before", "{k}after", "{k}never"].map(|key| {
        let mut watcher = survivor.wire();
        assert_eq!(watcher.call(&["WATCH", key]), "OK".into());
        watcher
    });
    say_all(&mut writer, ["SET {k}before v", "DEL {k}before"]);
    assert_eq!(writer.say("WAIT 2 0"), Value::Int(2));
    cluster.nodes[coordinator].kill();
    say_all(&mut writer, ["SET {k}after v", "DEL {k}after"]);
    assert_eq!(watchers.each_mut().map(is_aborted), [true, true, false]);
}

/// Nodes sweep their watches after a few thousand.
#[test]
fn a_watch_outlasts_any_number_of_other_watches() {
    for count in [1, 3] {
        let cluster = Cluster::of(count, &[]);
        let mut watchers = Vec::from_iter(cluster.nodes.iter().map(Node::wire));
        for (at, watcher) in watchers.iter_mut().enumerate() {
            say_all(watcher, [&*format!("WATCH early:{at}")]);
        }
        let mut other = cluster.nodes[0].wire();
        for round in 0..40 {
            let keys = Vec::from_iter((0..400).map(|key| format!("{round}:{key}")));
            say_all(
                &mut other,
                [&*format!("WATCH {}", keys.join(" ")), "UNWATCH"],
            );
        }
        assert!(!watchers.iter_mut().any(is_aborted), "{count} nodes");
    }
}
