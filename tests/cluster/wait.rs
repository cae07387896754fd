//! `WAIT` and `WAITAOF` after removals, and after writes to several partitions.

use super::batches::key_of;
use super::process::{Cluster, eventually};
use super::wire::Value;

#[test]
fn wait_counts_replicas_even_if_a_new_coordinators_only_write_is_an_lpop() {
    let mut cluster = Cluster::of(3, &[]);
    let key = key_of(&cluster, 0);
    let push = format!("DYNAMO.WITH W 3 RPUSH {key}{}", " a".repeat(50));
    assert_eq!(cluster.nodes[1].wire().say(&push), Value::Int(50));
    cluster.nodes[0].kill();
    let mut wire = cluster.nodes[1].wire();
    eventually("another node pops", || {
        wire.call(&["LPOP", &key]) == "a".into()
    });
    assert_eq!(wire.say("WAIT 1 10000"), Value::Int(1));
    assert_eq!(wire.say("WAITAOF 0 1 10000").items()[1], Value::Int(1));
}

#[test]
fn wait_returns_the_lowest_replica_count_among_the_written_partitions() {
    let mut cluster = Cluster::of(4, &[]);
    let mut wire = cluster.nodes[0].wire();
    // Find one key that the last node owns, and one that it does not.
    let last = cluster.nodes[3].wire().say("CONFIG GET node-name").items()[1].clone();
    let [short, whole] = ["owner", "stand-in"].map(|role| {
        let has_role =
            |node: &Value| *node.field("name") == last && node.field("role").text() == role;
        let fits = |key: &String| {
            wire.call(&["DYNAMO.WHERE", key])
                .field("nodes")
                .items()
                .iter()
                .any(has_role)
        };
        (0..10_000).map(|n| format!("k{n}")).find(fits).unwrap()
    });
    let script = "redis.call('set',KEYS[1],1);redis.call('set',KEYS[2],1)";
    let sessions = [
        format!("SET {short} 1|SET {whole} 1"),
        format!("MSET {short} 1 {whole} 1"),
        format!("MULTI|SET {short} 1|SET {whole} 1|EXEC"),
        format!("EVAL {script} 2 {short} {whole}"),
        format!("RENAME {short} {whole}"),
    ];
    let mut wires = sessions.each_ref().map(|lines| {
        let mut wire = cluster.nodes[0].wire();
        lines
            .split('|')
            .for_each(|line| assert!(!wire.say(line).is_error(), "{line}"));
        wire
    });
    cluster.nodes[3].kill();
    assert_eq!(wire.call(&["SET", &whole, "1"]), "OK".into());
    assert_eq!(wire.say("WAIT 2 10000"), Value::Int(2));
    for (wire, lines) in wires.iter_mut().zip(sessions) {
        assert_eq!(wire.say("WAIT 1 10000"), Value::Int(1), "{lines}");
    }
}
