//! Collections in unusual states.

use super::process::Cluster;
use super::wire::{Value, request};

fn requests(lines: &[&str]) -> Vec<Vec<u8>> {
    let words = |line: &&str| request(&line.split(' ').collect::<Vec<_>>());
    lines.iter().map(words).collect()
}

/// After a crash, deleting a counter leaves a tombstone in its row.
#[test]
fn a_large_collection_with_a_counter_from_before_a_crash_can_be_replaced_in_one_step() {
    let mut cluster = Cluster::of(1, &[]);
    let node = &mut cluster.nodes[0];
    let filler: String = (0..100).map(|n| format!(" {n} {n}")).collect();
    let mut wire = node.wire();
    for key in ["h1", "h2", "h3", "h4"] {
        wire.say(&format!("HINCRBY {key} visits 1"));
        wire.say(&format!("HSET {key}{filler}"));
    }
    wire.say("ZINCRBY z 1 visits");
    wire.say(&format!("ZADD z{filler}"));
    node.kill();
    let mut wire = node.serve().wire();
    wire.say("HSET new visits 7");
    wire.say("ZADD scores 7 visits");
    for (lines, size) in [
        (&["DEL h1", "HSET h1 visits 0"][..], "HLEN h1"),
        (
            &[
                "DEL h2",
                "HINCRBY h2 visits 1",
                "DEL h2",
                "HSET h2 visits 0",
            ],
            "HLEN h2",
        ),
        (&["COPY new h3 REPLACE"], "HLEN h3"),
        (&["RENAME new h4"], "HLEN h4"),
        (&["ZUNIONSTORE z 1 scores"], "ZCARD z"),
    ] {
        let replies = wire.pipeline(&requests(&[&["MULTI"], lines, &[size, "EXEC"]].concat()));
        let inside = replies.last().unwrap().items().last();
        assert_eq!(inside, Some(&Value::Int(1)), "{lines:?}");
        assert_eq!(wire.say(size).int(), 1, "{lines:?}");
    }
}
