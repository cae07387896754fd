//! Small and large commands that run concurrently in one partition.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::scope;

use super::process::{Cluster, eventually};
use super::wire::{Value, Wire};

const ELEMENTS: usize = 30_000;

/// Builds a command with `ELEMENTS` elements, using `each` for every element's arguments.
fn large(command: &str, each: fn(usize) -> Vec<String>) -> Vec<String> {
    let head = [command.to_owned(), format!("{{t}}{command}")];
    head.into_iter()
        .chain((0..ELEMENTS).flat_map(each))
        .collect()
}

/// Runs `INCR` and `RPUSH` until `stop` is set, and returns the iteration count. Also checks that the large list is never partly
/// visible.
fn count_beside(mut wire: Wire, name: usize, stop: &AtomicBool) -> i64 {
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        count += 1;
        assert_eq!(wire.say(&format!("INCR {{t}}count{name}")).int(), count);
        assert_eq!(
            wire.say(&format!("RPUSH {{t}}list{name} {count}")).int(),
            count
        );
        if name == 0 {
            let length = wire.say("LLEN {t}RPUSH").int();
            assert!([0, ELEMENTS as i64].contains(&length), "{length}");
        }
    }
    count
}

#[test]
fn concurrent_large_and_small_writes_to_one_partition_survive_a_kill() {
    let mut cluster = Cluster::of(3, &[]);
    let commands = [
        large("RPUSH", |n| vec![n.to_string()]),
        large("HSET", |n| vec![format!("field {n}"), n.to_string()]),
        large("ZADD", |n| vec![n.to_string(), format!("member {n}")]),
        // A short request that reads a large key.
        ["ZUNIONSTORE", "{t}union", "1", "{t}ZADD"]
            .map(String::from)
            .into(),
    ];
    let (stop, all) = (AtomicBool::new(false), Value::Int(ELEMENTS as i64));
    let counts: Vec<i64> = scope(|threads| {
        let start = |name: usize| {
            let (wire, stop) = (cluster.nodes[name].wire(), &stop);
            threads.spawn(move || count_beside(wire, name, stop))
        };
        let counters = [0, 1, 2].map(start);
        let send =
            |(at, words): (usize, &Vec<String>)| cluster.nodes[at % 3].wire().try_call(words).ok();
        let replies: Vec<_> = commands.iter().enumerate().map(send).collect();
        stop.store(true, Ordering::Relaxed);
        assert_eq!(replies, [const { Some(Value::Int(ELEMENTS as i64)) }; 4]);
        counters.map(|counter| counter.join().unwrap()).into()
    });
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| _ = node.start());
    cluster.wait_until_whole();
    let mut wire = cluster.nodes[0].wire();
    for words in [
        "LLEN {t}RPUSH",
        "HLEN {t}HSET",
        "ZCARD {t}ZADD",
        "ZCARD {t}union",
    ] {
        eventually(words, || {
            wire.say(&format!("DYNAMO.WITH R 3 {words}")) == all
        });
    }
    for (name, count) in counts.into_iter().enumerate() {
        assert_eq!(wire.say(&format!("INCR {{t}}count{name}")).int(), count + 1);
        let list = wire.say(&format!("LRANGE {{t}}list{name} 0 -1"));
        let pushed: Vec<String> = (1..=count).map(|n| n.to_string()).collect();
        assert_eq!(
            list.items().iter().map(Value::text).collect::<Vec<_>>(),
            pushed
        );
    }
}
