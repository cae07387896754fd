//! A connection's commands execute and reply in request order, whichever nodes own their keys.

use std::io::{ErrorKind, Write};
use std::thread;
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;

use super::process::{Cluster, TIMEOUT, signal};
use super::transactions::coordinator_of;
use super::wire::{Value, Wire, request};

const DEPTH: usize = 1_000;

#[test]
fn replies_to_a_deep_pipeline_come_in_order_with_any_coordinator() {
    let cluster = Cluster::of(3, &[]);
    for node in &cluster.nodes {
        let mut wire = node.wire();
        let name = &node.name;
        let sets: Vec<_> = (0..DEPTH)
            .map(|n| request(&["SET", &format!("{name}:{n}"), &n.to_string()]))
            .collect();
        assert!(
            wire.pipeline(&sets)
                .iter()
                .all(|reply| *reply == Value::from("OK"))
        );
        // Mix local, forwarded, multi-key and invalid commands in one pipeline.
        let mixed: Vec<_> = (0..DEPTH)
            .map(|n| match n % 7 {
                0 => request(&["ECHO", &n.to_string()]),
                1 => request(&[
                    "MGET",
                    &format!("{name}:{n}"),
                    &format!("{name}:{}", n - 1),
                    "nothing",
                ]),
                2 => request(&["NOSUCH", &n.to_string()]),
                _ => request(&["GET", &format!("{name}:{n}")]),
            })
            .collect();
        for (n, reply) in wire.pipeline(&mixed).into_iter().enumerate() {
            let text = |n: usize| Value::from(n.to_string().as_str());
            match n % 7 {
                1 => assert_eq!(reply, Value::Many(vec![text(n), text(n - 1), Value::Nil])),
                2 => assert!(reply.error().contains(&format!("'{n}'")), "{reply:?}"),
                _ => assert_eq!(reply, text(n)),
            }
        }
    }
}

/// With W = 1, a suspended coordinator delays all later replies of a pipeline, but commands for other coordinators still execute.
#[test]
fn an_unfenced_pipeline_runs_at_all_coordinators_at_once_and_is_answered_in_order() {
    let patient = [
        "--peer-timeout-ms",
        "60000",
        "--failure-timeout-ms",
        "60000",
        "--read-quorum",
        "1",
        "--write-quorum",
        "1",
    ];
    let cluster = Cluster::of(3, &[&patient[..], &super::process::SPREAD].concat());
    let keys: Vec<String> = (0..100).map(|n| format!("key:{n}")).collect();
    let (held, free): (Vec<_>, Vec<_>) = keys
        .iter()
        .partition(|key| coordinator_of(&cluster, key) == 2);
    assert!(!held.is_empty() && free.len() > 20, "{held:?}");
    let mut wire = cluster.nodes[0].wire();
    let mut other = cluster.nodes[1].wire();
    // With W = 1 a coordinator needs its term from all owners, so it must have it before one of them stops.
    for key in &keys {
        assert_eq!(wire.call(&["SET", key, "0"]), "OK".into());
        assert_eq!(wire.call(&["DEL", key]), Value::Int(1));
    }
    signal(cluster.nodes[2].pid(), "STOP");
    let asked = [&held[..1], &free, &held[1..]].concat();
    let requests: Vec<_> = asked
        .iter()
        .enumerate()
        .map(|(n, key)| request(&["INCRBY", key, &n.to_string()]))
        .collect();
    wire.send(&requests.concat()).unwrap();
    let exist = [
        vec!["EXISTS"],
        free.iter().map(|key| key.as_str()).collect(),
    ]
    .concat();
    let began = Instant::now();
    while other.call(&exist) != Value::Int(free.len() as i64) {
        assert!(began.elapsed() < TIMEOUT, "they wait for the first one");
        thread::sleep(Duration::from_millis(10));
    }
    let socket = wire.writer();
    socket.set_nonblocking(true).unwrap();
    assert_eq!(
        socket.peek(&mut [0]).unwrap_err().kind(),
        ErrorKind::WouldBlock,
        "a reply has overtaken the first"
    );
    socket.set_nonblocking(false).unwrap();
    signal(cluster.nodes[2].pid(), "CONT");
    let replies: Vec<_> = asked.iter().map(|_| wire.read().unwrap()).collect();
    assert_eq!(
        replies,
        (0..asked.len() as i64).map(Value::Int).collect::<Vec<_>>()
    );
}

/// Streamed replies keep their position in a pipeline, even when forwarded or inside a transaction.
#[test]
fn streamed_replies_keep_their_position_in_a_pipeline() {
    const MEMBERS: usize = 30_000;
    let cluster = Cluster::of(2, &[]);
    let names: Vec<String> = (0..MEMBERS)
        .map(|n| format!("a member with the number {n}"))
        .collect();
    let mut wire = cluster.nodes[0].wire();
    for some in names.chunks(1_000) {
        let mut args = vec!["SADD", "long"];
        args.extend(some.iter().map(String::as_str));
        assert_eq!(wire.pipeline(&[request(&args)]), [Value::Int(1_000)]);
    }
    let asked = [
        "ECHO before",
        "SMEMBERS long",
        "ECHO between",
        "SMEMBERS long",
        "MULTI",
        "SMEMBERS long",
        "SCARD long",
        "EXEC",
    ];
    let asked: Vec<_> = asked
        .iter()
        .map(|line| request(&line.split(' ').collect::<Vec<_>>()))
        .collect();
    for node in &cluster.nodes {
        let replies = node.wire().pipeline(&asked);
        assert_eq!(
            (&replies[0], &replies[2]),
            (&Value::from("before"), &Value::from("between"))
        );
        let Value::Many(executed) = &replies[7] else {
            panic!("{:?}", replies[7])
        };
        assert_eq!(executed[1], Value::Int(MEMBERS as i64));
        for reply in [&replies[1], &replies[3], &executed[0]] {
            let Value::Many(members) = reply else {
                panic!("{reply:?}")
            };
            let there: std::collections::HashSet<_> =
                members.iter().map(|member| format!("{member:?}")).collect();
            assert_eq!((members.len(), there.len()), (MEMBERS, MEMBERS));
        }
    }
}

/// A connection that uses private keys must see the same replies as on a single server.
#[test]
fn commands_of_one_connection_to_one_key_never_overtake_each_other() {
    let cluster = Cluster::of(3, &[]);
    thread::scope(|scope| {
        for (number, port) in cluster.ports().into_iter().cycle().take(6).enumerate() {
            scope.spawn(move || follow_a_model(port, number as u64));
        }
    });
}

/// The values that the keys are expected to hold.
#[derive(Default, Clone)]
struct Model(Vec<Option<String>>);

impl Model {
    /// Returns a random command and its expected reply.
    fn step(&mut self, owner: u64, rng: &mut Rng) -> (Vec<u8>, Value) {
        let at = rng.below(self.0.len() as u64) as usize;
        let other = rng.below(self.0.len() as u64) as usize;
        let name = |at: usize| format!("own:{owner}:{at}");
        let shown = |held: &Option<String>| held.as_deref().map_or(Value::Nil, Value::from);
        let number = rng.below(1_000).to_string();
        match rng.below(9) {
            0 | 1 => {
                self.0[at] = Some(number.clone());
                (request(&["SET", &name(at), &number]), Value::from("OK"))
            }
            2 | 3 => {
                let next = self.0[at]
                    .as_ref()
                    .map_or(0, |text| text.parse::<i64>().unwrap())
                    + 1;
                self.0[at] = Some(next.to_string());
                (request(&["INCR", &name(at)]), Value::Int(next))
            }
            4 => (
                request(&["DEL", &name(at)]),
                Value::Int(self.0[at].take().map_or(0, |_| 1)),
            ),
            5 => {
                let due = Value::Many(vec![shown(&self.0[at]), shown(&self.0[other])]);
                (request(&["MGET", &name(at), &name(other)]), due)
            }
            6 => {
                let before = shown(&self.0[at]);
                self.0[at] = Some(number.clone());
                (request(&["SET", &name(at), &number, "GET"]), before)
            }
            7 => {
                self.0[at] = Some(number.clone());
                self.0[other] = Some("7".to_owned());
                (
                    request(&["MSET", &name(at), &number, &name(other), "7"]),
                    Value::from("OK"),
                )
            }
            _ => (request(&["GET", &name(at)]), shown(&self.0[at])),
        }
    }
}

fn follow_a_model(port: u16, owner: u64) {
    let mut rng = Rng::new(owner);
    let mut model = Model(vec![None; 5]);
    let mut wire = Wire::to(port);
    let rounds = 10;
    for round in 0..rounds {
        let (requests, due): (Vec<_>, Vec<_>) =
            (0..DEPTH).map(|_| model.step(owner, &mut rng)).unzip();
        for (n, reply) in wire.pipeline(&requests).into_iter().enumerate() {
            let before: Vec<_> = requests[n.saturating_sub(12)..=n]
                .iter()
                .map(|one| one.escape_ascii().to_string())
                .collect();
            assert_eq!(
                reply,
                due[n],
                "round {round}, owner {owner}, after\n{}",
                before.join("\n")
            );
        }
    }
}

#[test]
fn pipelined_increments_return_consecutive_numbers() {
    let cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[2].wire();
    let increments = vec![request(&["INCR", "n"]); DEPTH];
    let due: Vec<_> = (1..=DEPTH as i64).map(Value::Int).collect();
    assert_eq!(wire.pipeline(&increments), due);
}

#[test]
fn concurrent_increments_return_each_number_exactly_once() {
    let cluster = Cluster::of(3, &[]);
    let ports = cluster.ports();
    let mut answers: Vec<i64> = thread::scope(|scope| {
        let counters: Vec<_> = (0..6)
            .map(|number| {
                let port = ports[number % 3];
                scope.spawn(move || Wire::to(port).pipeline(&vec![request(&["INCR", "n"]); DEPTH]))
            })
            .collect();
        counters
            .into_iter()
            .flat_map(|counter| counter.join().unwrap())
            .map(|reply| reply.int())
            .collect()
    });
    answers.sort_unstable();
    assert_eq!(answers, (1..=6 * DEPTH as i64).collect::<Vec<_>>());
}

#[test]
fn client_reply_off_suppresses_replies_but_commands_still_run() {
    let cluster = Cluster::of(3, &[]);
    let mut wire = cluster.nodes[0].wire();
    let mut requests = vec![request(&["CLIENT", "REPLY", "OFF"])];
    requests.extend((0..DEPTH).map(|n| request(&["SET", &format!("k{n}"), "x"])));
    requests.push(request(&["INCR", "n"]));
    requests.push(request(&["NOSUCH"]));
    requests.push(request(&["CLIENT", "REPLY", "ON"]));
    requests.push(request(&["CLIENT", "REPLY", "SKIP"]));
    requests.push(request(&["INCR", "n"]));
    requests.push(request(&["INCR", "n"]));
    wire.send(&requests.concat()).unwrap();
    assert_eq!(wire.read().unwrap(), Value::from("OK"), "of ON");
    assert_eq!(
        wire.read().unwrap(),
        Value::Int(3),
        "the one after what was skipped"
    );
    let exist: Vec<_> = (0..DEPTH)
        .map(|n| request(&["EXISTS", &format!("k{n}")]))
        .collect();
    assert!(
        wire.pipeline(&exist)
            .iter()
            .all(|reply| *reply == Value::Int(1))
    );
}

#[test]
fn a_large_value_sent_in_chunks_round_trips_through_any_node() {
    let cluster = Cluster::of(3, &[]);
    let mut rng = Rng::new(1);
    let big: Vec<u8> = (0..(50 << 20) / 8)
        .flat_map(|_| rng.next_u64().to_le_bytes())
        .collect();
    // Write through every node, so that at least two writes are forwarded.
    for (at, node) in cluster.nodes.iter().enumerate() {
        let wire = &mut node.wire();
        let set = request(&[b"SET".as_slice(), b"big", &big]);
        for piece in set.chunks(3_000_001) {
            wire.writer().write_all(piece).unwrap();
        }
        assert_eq!(wire.read().unwrap(), Value::from("OK"), "{}", node.name);
        let reader = &cluster.nodes[(at + 1) % 3];
        assert!(
            reader.wire().say("GET big") == Value::Text(big.clone()),
            "through {}",
            reader.name
        );
        assert_eq!(node.wire().say("STRLEN big"), Value::Int(big.len() as i64));
        assert_eq!(node.wire().say("DEL big"), Value::Int(1));
    }
}
