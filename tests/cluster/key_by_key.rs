//! Commands across slots that are too large for `maxmemory` as one step, and so run key by key.

use super::damage::tool;
use super::process::Cluster;
use super::wire::{Value, Wire};

fn limited(nodes: usize) -> Cluster {
    let cluster = Cluster::of(nodes, &["--maxmemory", "64mb", "--partitions", "16"]);
    assert!(cluster.nodes.iter().all(|node| tool(node, &["wait"]).0));
    cluster
}

/// Runs a command, after showing that it is too large for a transaction, which is never split.
fn call_too_large(wire: &mut Wire, words: &[impl AsRef<[u8]>]) -> Value {
    assert_eq!(wire.say("MULTI"), "OK".into());
    assert_eq!(wire.call(words), "QUEUED".into());
    let refusal = wire.say("EXEC");
    assert!(refusal.error().starts_with("OOM "), "{refusal:?}");
    wire.call(words)
}

fn copy_count_rename_and_move(nodes: usize) {
    const MEMBERS: i64 = 20_000;
    let cluster = limited(nodes);
    let wire = &mut cluster.nodes[0].wire();
    let on_members = |command: &str, key: &str, first: i64| {
        let mut words = vec![command.to_owned(), key.to_owned()];
        words.extend((first..first + 100).map(|n| format!("{n:01000}")));
        words
    };
    for first in (0..MEMBERS).step_by(100) {
        assert_eq!(wire.call(&on_members("SADD", "a", first)), Value::Int(100));
    }
    assert_eq!(call_too_large(wire, &["COPY", "a", "b"]), Value::Int(1));
    assert_eq!(wire.say("SINTERCARD 2 a b"), Value::Int(MEMBERS));
    assert_eq!(call_too_large(wire, &["RENAME", "b", "c"]), "OK".into());
    assert_eq!(call_too_large(wire, &["MOVE", "c", "1"]), Value::Int(1));
    assert_eq!(wire.say("EXISTS b c"), Value::Int(0));
    assert_eq!(wire.say("SCARD a"), Value::Int(MEMBERS));
    assert_eq!(wire.say("SELECT 1"), "OK".into());
    assert_eq!(wire.say("SCARD c"), Value::Int(MEMBERS));
    for first in (0..MEMBERS).step_by(100) {
        let found = wire.call(&on_members("SMISMEMBER", "c", first));
        assert!(found.items().iter().all(|it| it.int() == 1), "{first}");
    }
}

/// The request is near the largest that a node accepts. It may still fit one step, and must succeed either way.
fn delete_many(nodes: usize) {
    const KEYS: i64 = 30_000;
    let cluster = limited(nodes);
    let wire = &mut cluster.nodes[0].wire();
    let keys = Vec::from_iter((0..KEYS).map(|n| format!("{n:08}")));
    for chunk in keys.chunks(50) {
        let mut words = vec!["MSET"];
        words.extend(chunk.iter().flat_map(|key| [key.as_str(), "x"]));
        assert_eq!(wire.call(&words), "OK".into());
    }
    let mut words = vec!["DEL"];
    words.extend(keys.iter().map(String::as_str));
    assert_eq!(wire.call(&words), Value::Int(KEYS));
    words[0] = "EXISTS";
    assert_eq!(wire.call(&words), Value::Int(0));
}

mod long {
    use super::{copy_count_rename_and_move, delete_many};

    #[test]
    #[ignore = "long: copies 20 MB three times"]
    fn one_node_copies_counts_renames_and_moves_a_large_set() {
        copy_count_rename_and_move(1);
    }

    #[test]
    #[ignore = "long: copies 20 MB three times"]
    fn three_nodes_copy_count_rename_and_move_a_large_set() {
        copy_count_rename_and_move(3);
    }

    #[test]
    #[ignore = "long: fills two clusters"]
    fn very_many_keys_are_deleted_by_one_command() {
        delete_many(1);
        delete_many(3);
    }
}
