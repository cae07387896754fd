//! Blocking stream reads on one node while entries are added through another.

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::process::{Cluster, TIMEOUT, eventually};
use super::wire::{Value, Wire, request};

fn begin(wire: &mut Wire, line: &str) {
    wire.send(&request(&line.split(' ').collect::<Vec<_>>()))
        .unwrap();
}

/// Waits until the node reports `count` blocked clients.
fn until_waiting(wire: &mut Wire, count: usize) {
    let began = Instant::now();
    while !wire
        .say("INFO clients")
        .text()
        .contains(&format!("blocked_clients:{count}\r\n"))
    {
        assert!(began.elapsed() < TIMEOUT, "{:?}", wire.say("INFO clients"));
        sleep(Duration::from_millis(2));
    }
}

fn entry(id: &str, value: &str) -> Value {
    Value::Many(vec![id.into(), Value::Many(vec!["f".into(), value.into()])])
}

fn of_stream(name: &str, entries: Vec<Value>) -> Value {
    Value::Many(vec![Value::Many(vec![name.into(), Value::Many(entries)])])
}

#[test]
fn a_blocked_xread_receives_entries_added_through_another_node() {
    let cluster = Cluster::of(3, &[]);
    for round in 0..6 {
        let (reading, adding) = (&cluster.nodes[round % 3], &cluster.nodes[(round + 1) % 3]);
        let mut reader = reading.wire();
        let mut other = reading.wire();
        let mut adder = adding.wire();
        let (one, two) = (format!("s{round}"), format!("t{round}"));
        adder.say(&format!("XADD {one} 1-0 f old"));
        begin(
            &mut reader,
            &format!("XREAD BLOCK 0 STREAMS {two} {one} $ $"),
        );
        until_waiting(&mut other, 1);
        adder.say(&format!("XADD {one} 2-0 f new"));
        assert_eq!(
            reader.read().unwrap(),
            of_stream(&one, vec![entry("2-0", "new")])
        );
        begin(&mut reader, &format!("XREAD BLOCK 0 STREAMS {two} +"));
        until_waiting(&mut other, 1);
        adder.say(&format!("XADD {two} 7-0 f last"));
        assert_eq!(
            reader.read().unwrap(),
            of_stream(&two, vec![entry("7-0", "last")])
        );
        assert_eq!(
            reader.say(&format!("XREAD STREAMS {one} +")),
            of_stream(&one, vec![entry("2-0", "new")])
        );
    }
}

#[test]
fn each_entry_is_delivered_to_exactly_one_blocked_group_consumer() {
    const ENTRIES: usize = 300;
    let cluster = Cluster::of(3, &[]);
    cluster.nodes[0].wire().say("XGROUP CREATE s g $ MKSTREAM");
    let read = scope(|threads| {
        let readers = cluster.nodes.iter().enumerate().map(|(number, node)| {
            threads.spawn(move || {
                let mut wire = node.wire();
                let mut ids = Vec::new();
                loop {
                    let line =
                        format!("XREADGROUP GROUP g reader{number} COUNT 2 BLOCK 0 STREAMS s >");
                    let reply = wire.say(&line);
                    let entries = reply.items()[0].items()[1].items();
                    let values = entries
                        .iter()
                        .map(|entry| entry.items()[1].items()[1].text());
                    ids.extend(values.clone().filter(|value| value != "end"));
                    if values.into_iter().any(|value| value == "end") {
                        return ids;
                    }
                }
            })
        });
        let readers: Vec<_> = readers.collect();
        let mut wires: Vec<Wire> = cluster.nodes.iter().map(|node| node.wire()).collect();
        (0..ENTRIES).for_each(|n| drop(wires[n % 3].say(&format!("XADD s * f {n}"))));
        // Keep adding end markers, because one reader may consume two.
        eventually("all readers have ended", || {
            wires[0].say("XADD s * f end");
            readers.iter().all(|reader| reader.is_finished())
        });
        readers
            .into_iter()
            .flat_map(|reader| reader.join().unwrap())
            .collect::<Vec<String>>()
    });
    let mut numbers: Vec<usize> = read.iter().map(|value| value.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..ENTRIES).collect::<Vec<_>>());
}

/// `FLUSHDB` must wake a blocked reader even if its stream has never delivered an entry.
#[test]
fn a_blocked_xreadgroup_fails_when_its_group_or_stream_is_removed() {
    let cluster = Cluster::of(3, &[]);
    let gone = |name: &str| {
        format!(
            "NOGROUP No such key '{name}' or consumer group 'g' in XREADGROUP with GROUP option"
        )
    };
    let wrong = || "WRONGTYPE Operation against a key holding the wrong kind of value".to_owned();
    for (at, node) in cluster.nodes.iter().enumerate() {
        let mut reader = node.wire();
        let mut other = cluster.nodes[(at + 1) % 3].wire();
        let name = format!("s{at}");
        let ends = [
            (format!("XGROUP DESTROY {name} g"), gone(&name)),
            (format!("DEL {name}"), gone(&name)),
            (format!("RENAME {name} elsewhere"), gone(&name)),
            (format!("SET {name} text"), wrong()),
            ("FLUSHDB".to_owned(), gone(&name)),
        ];
        for (end, error) in ends {
            other.say(&format!("DEL {name}"));
            other.say(&format!("XGROUP CREATE {name} g $ MKSTREAM"));
            begin(
                &mut reader,
                &format!("XREADGROUP GROUP g alice BLOCK 0 STREAMS {name} >"),
            );
            until_waiting(&mut node.wire(), 1);
            assert!(!other.say(&end).is_error());
            assert_eq!(reader.read().unwrap(), Value::Error(error), "{end}");
        }
    }
}

#[test]
fn client_unblock_wakes_a_blocked_xread() {
    let cluster = Cluster::of(2, &[]);
    let node = &cluster.nodes[0];
    let mut reader = node.wire();
    let mut other = node.wire();
    let id = reader.say("CLIENT ID").int();
    for (how, told) in [
        ("TIMEOUT", Value::Nil),
        ("ERROR", Value::Error(UNBLOCKED.into())),
    ] {
        begin(&mut reader, "XREAD BLOCK 0 STREAMS a b $ $");
        until_waiting(&mut other, 1);
        assert_eq!(
            other.say(&format!("CLIENT UNBLOCK {id} {how}")),
            Value::Int(1)
        );
        assert_eq!(reader.read().unwrap(), told);
    }
}

const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

#[test]
fn a_waiting_consumer_claims_an_entry_when_it_is_released_or_has_become_idle() {
    let cluster = Cluster::of(2, &[]);
    let [mut first, mut second] = [0, 1].map(|at| cluster.nodes[at].wire());
    let deliveries = |reply: Value| reply.items()[0].items()[1].items()[0].items()[3].int();
    first.say("XADD s 1 f v");
    first.say("XGROUP CREATE s g 0");
    first.say("XREADGROUP GROUP g a STREAMS s >");
    begin(
        &mut second,
        "XREADGROUP GROUP g b BLOCK 0 CLAIM 9999999 STREAMS s >",
    );
    until_waiting(&mut cluster.nodes[1].wire(), 1);
    first.say("XNACK s g FAIL IDS 1 1");
    assert_eq!(deliveries(second.read().unwrap()), 1);
    // The idle time outlasts any wake-ups from the earlier commands, so only a timer can unblock this read.
    assert_eq!(
        deliveries(first.say("XREADGROUP GROUP g a BLOCK 0 CLAIM 1200 STREAMS s >")),
        2
    );
}
