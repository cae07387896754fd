//! A pipeline runs in batches and in order, with the same replies as if each command had been sent alone.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use super::process::{Cluster, Node, SPREAD, eventually};
use super::transactions::coordinator_of;
use super::wire::{Value, Wire, request};

const BATCHES: &str = "redynamo_forwarded_batches_total";

fn pipeline(wire: &mut Wire, lines: &[&str]) -> Vec<Value> {
    let encode = |line: &&str| request(&Vec::from_iter(line.split(' ')));
    wire.pipeline(&Vec::from_iter(lines.iter().map(encode)))
}

fn forwarder(cluster: &Cluster) -> &Node {
    &cluster.nodes[(coordinator_of(cluster, "k") + 1) % 3]
}

#[test]
fn a_forwarded_pipeline_is_one_batch_even_if_it_repeats_keys_or_a_command_fails() {
    let cluster = Cluster::of(3, &[]);
    let node = forwarder(&cluster);
    let mut wire = node.wire();
    wire.say("MSET k 0 other 0");
    let replies = pipeline(
        &mut wire,
        &[
            "SET k 1",
            "SET other v",
            "INCR k",
            "LPUSH k x",
            "GET k",
            "DEL k",
            "GET k",
        ],
    );
    assert_eq!(replies[..3], ["OK".into(), "OK".into(), Value::Int(2)]);
    assert!(replies[3].error().starts_with("WRONGTYPE"));
    assert_eq!(replies[4..], ["2".into(), Value::Int(1), Value::Nil]);
    assert_eq!(node.figure(BATCHES), 1);
    assert_eq!(wire.say("WAIT 2 0"), Value::Int(2));

    let replies = pipeline(&mut wire, &["GET k", "LLEN other", "GET other"]);
    assert_eq!([&replies[0], &replies[2]], [&Value::Nil, &"v".into()]);
    assert!(replies[1].error().starts_with("WRONGTYPE"));
    assert_eq!(node.figure(BATCHES), 2);
}

#[test]
fn commands_on_one_key_keep_their_order_across_batches_and_databases() {
    let cluster = Cluster::of(3, &SPREAD);
    for node in &cluster.nodes {
        let mut wire = node.wire();
        wire.say("FLUSHALL");
        assert_eq!(
            pipeline(&mut wire, &["INCR k"; 3_000]),
            Vec::from_iter((1..=3_000).map(Value::Int))
        );
        let replies = pipeline(
            &mut wire,
            &[
                "GET k",
                "INCR k",
                "MSET k 7 b 0",
                "INCR k",
                "SELECT 1",
                "INCR k",
            ],
        );
        assert_eq!(
            replies,
            [
                "3000".into(),
                Value::Int(3_001),
                "OK".into(),
                Value::Int(8),
                "OK".into(),
                Value::Int(1)
            ]
        );
    }
}

#[test]
fn a_pipeline_with_large_replies_is_forwarded_in_shorter_batches_and_writes_once() {
    let cluster = Cluster::of(3, &[]);
    let node = forwarder(&cluster);
    let (mut wire, large) = (node.wire(), "x".repeat(3 << 20));
    wire.call(&["SET", "k", &large]);
    let replies = pipeline(
        &mut wire,
        &["INCR n", "APPEND k y", "GET k", "DEL k", "INCR n"],
    );
    assert!(replies[2].text() == large + "y");
    assert_eq!([&replies[0], &replies[4]], [&Value::Int(1), &Value::Int(2)]);
    assert_eq!(node.figure(BATCHES), 2, "before the GET, and after it");
}

#[test]
fn a_blocked_client_is_served_between_two_commands_of_a_forwarded_pipeline() {
    let cluster = Cluster::of(3, &[]);
    let coordinator = &cluster.nodes[coordinator_of(&cluster, "k")];
    let mut blocked = coordinator.wire();
    blocked.send(&request(&["BLPOP", "k", "0"])).unwrap();
    eventually("the client blocks", || {
        coordinator
            .wire()
            .say("INFO clients")
            .text()
            .contains("blocked_clients:1")
    });
    let mut wire = forwarder(&cluster).wire();
    wire.say("SET other v");
    assert_eq!(
        pipeline(&mut wire, &["RPUSH k a", "LPOP k"]),
        [Value::Int(1), Value::Nil]
    );
    assert_eq!(blocked.read().unwrap().items()[1], "a".into());
}

#[test]
fn pipelined_increments_run_once_and_in_order_when_their_coordinator_is_killed() {
    let mut cluster = Cluster::of(3, &[]);
    let (stop, rounds) = (AtomicBool::new(false), AtomicUsize::new(0));
    let coordinator = coordinator_of(&cluster, "k");
    let client = |mut wire: Wire, line: &str| {
        for first in (1..)
            .step_by(16)
            .take(100_000)
            .take_while(|_| !stop.load(SeqCst))
        {
            assert_eq!(
                pipeline(&mut wire, &[line; 16]),
                Vec::from_iter((first..first + 16).map(Value::Int))
            );
            rounds.fetch_add(1, SeqCst);
        }
    };
    std::thread::scope(|scope| {
        for line in ["INCR a", "INCR b", "INCR c", "INCR d"] {
            let wire = forwarder(&cluster).wire();
            scope.spawn(move || client(wire, line));
        }
        eventually("the clients write", || rounds.load(SeqCst) > 100);
        cluster.nodes[coordinator].kill();
        let before = rounds.load(SeqCst);
        eventually("the clients continue", || {
            rounds.load(SeqCst) > before + 100
        });
        stop.store(true, SeqCst);
    });
}

#[test]
fn object_idletime_does_not_see_a_later_read_of_its_pipeline() {
    let cluster = Cluster::of(3, &[]);
    let mut wire = forwarder(&cluster).wire();
    wire.say("SET k v");
    eventually("the key is idle", || {
        wire.say("OBJECT IDLETIME k").int() >= 2
    });
    assert!(pipeline(&mut wire, &["OBJECT IDLETIME k", "GET k"])[0].int() >= 2);
}

/// Each client sets its own flag and reads the other's. In any order of their commands, one of them sees a flag.
#[test]
fn a_read_does_not_overtake_an_earlier_write_of_another_key() {
    let cluster = Cluster::of(3, &[]);
    for (round, (one, other)) in (0..90).zip([(0, 0), (1, 1), (1, 2)].into_iter().cycle()) {
        let mut wires = [one, other].map(|at| cluster.nodes[at].wire());
        for (client, wire) in wires.iter_mut().enumerate() {
            let [own, others] = [client, 1 - client].map(|it| format!("{round}:{it}"));
            let requests = [request(&["SET", &own, "1"]), request(&["GET", &others])];
            wire.send(&requests.concat()).unwrap();
        }
        let seen = wires.map(|mut wire| wire.read().and_then(|_| wire.read()).unwrap());
        assert!(seen.contains(&"1".into()), "round {round}: {seen:?}");
    }
}

#[test]
fn the_events_of_a_pipeline_come_in_its_order_whatever_the_size_of_its_commands() {
    let cluster = Cluster::of(3, &["--notify-keyspace-events", "E$"]);
    let mut subscriber = cluster.nodes[0].wire();
    subscriber.say("SUBSCRIBE __keyevent@0__:set");
    let large = "x".repeat(2 << 20);
    for node in &cluster.nodes {
        let keys = Vec::from_iter((0..600).map(|at| format!("k{at}")));
        let write = |(at, key): (usize, &String)| match at % 200 {
            0 => request(&["SET", key, &large]),
            7 => request(&["MSET", key, "v"]),
            9 => request(&["DYNAMO.WITH", "W", "1", "SET", key, "v"]),
            _ => request(&["SET", key, "v"]),
        };
        let replies = node
            .wire()
            .pipeline(&Vec::from_iter(keys.iter().enumerate().map(write)));
        assert!(replies.iter().all(|it| *it == "OK".into()));
        let events = keys
            .iter()
            .map(|_| subscriber.read().unwrap().items()[2].text());
        assert_eq!(Vec::from_iter(events), keys);
    }
}

#[test]
fn pipelined_scripts_and_transactions_share_a_batch_and_fail_alone() {
    let cluster = Cluster::of(3, &[]);
    let node = forwarder(&cluster);
    let mut wire = node.wire();
    let add = "EVAL return(redis.call('INCR',KEYS[1])) 1 k";
    let lines = [
        add,
        "MULTI",
        "INCR k",
        "LPUSH k x",
        "EXEC",
        "EVAL error('asked') 1 k",
        add,
        "GET k",
    ];
    // A batch ends early if its scripts are slow, as they are when a busy machine suspends their thread.
    eventually("the pipeline is one batch", || {
        wire.say("SET k 0");
        wire.say("CONFIG RESETSTAT");
        let before = node.figure(BATCHES);
        let replies = pipeline(&mut wire, &lines);
        assert_eq!(
            replies[..4],
            [Value::Int(1), "OK".into(), "QUEUED".into(), "QUEUED".into()]
        );
        assert_eq!(replies[4].items()[0], Value::Int(2));
        assert!(replies[4].items()[1].error().starts_with("WRONGTYPE"));
        assert!(replies[5].error().contains("asked"));
        assert_eq!(replies[6..], [Value::Int(3), "3".into()]);
        assert_eq!(node.figure("redynamo_spanning_steps_total"), 0);
        assert!(
            wire.say("INFO commandstats")
                .text()
                .contains("cmdstat_lpush:calls=1,")
        );
        node.figure(BATCHES) == before + 1
    });
    assert_eq!(wire.say("WAIT 2 0"), Value::Int(2));

    // These need a whole database and the client's node, which a batch cannot give them.
    let (counts, asks) = (
        "EVAL return(redis.call('DBSIZE')) 1 k",
        "EVAL return(math.min(1,#redis.call('INFO','server'))) 1 k",
    );
    assert_eq!(
        pipeline(&mut wire, &[add, counts, add, asks, add]),
        [4, 1, 5, 1, 6].map(Value::Int)
    );
}

#[test]
fn a_slow_script_ends_its_batch_and_the_rest_of_the_pipeline_runs_once() {
    let cluster = Cluster::of(3, &[]);
    let node = forwarder(&cluster);
    let mut wire = node.wire();
    wire.say("SET k 0");
    let slow = "local began = os.clock()
        while os.clock() - began < 0.1 do end
        return redis.call('INCR', KEYS[1])";
    let add = request(&["INCR", "k"]);
    let replies = wire.pipeline(&[
        add.clone(),
        request(&["EVAL", slow, "1", "k"]),
        add.clone(),
        add.clone(),
        add,
    ]);
    assert_eq!(replies, [1, 2, 3, 4, 5].map(Value::Int));
    assert!(node.figure(BATCHES) > 1);
}

#[test]
fn a_blocked_client_is_served_after_a_pipelined_script_or_transaction_and_not_within() {
    for nodes in [3, 5] {
        let cluster = Cluster::of(nodes, &[]);
        let (mut blocked, mut wire) = (cluster.nodes[0].wire(), cluster.nodes[1].wire());
        let script = ["EVAL redis.call('RPUSH','k','a')return{1,redis.call('LLEN','k')} 1 other"];
        for push in [&script[..], &["MULTI", "RPUSH k a", "LLEN k", "EXEC"]] {
            blocked.send(&request(&["BLPOP", "k", "0"])).unwrap();
            eventually("the client blocks", || {
                cluster.nodes[0]
                    .wire()
                    .say("INFO clients")
                    .text()
                    .contains("blocked_clients:1")
            });
            let spread = "MSET a 1 b 1 c 1 d 1 e 1";
            wire.say(spread);
            let replies = pipeline(&mut wire, &[&[spread], push, &["LPOP k", spread]].concat());
            assert_eq!(replies[push.len()].items()[1], Value::Int(1));
            assert_eq!(replies[push.len() + 1..], [Value::Nil, "OK".into()]);
            assert_eq!(blocked.read().unwrap().items()[1], "a".into());
        }
    }
}

#[test]
fn of_two_clients_that_set_a_flag_and_then_read_the_other_one_sees_it_on_five_nodes() {
    let cluster = Cluster::of(5, &[]);
    let mut wires = [(); 2].map(|()| cluster.nodes[4].wire());
    for turn in 0..200 {
        let fillers = turn % 2 * 5;
        for (at, wire) in wires.iter_mut().enumerate() {
            let mut all = request(&["SET", &format!("{at}:{turn}"), "1"]);
            all.extend((0..fillers).flat_map(|n| request(&["INCR", &format!("filler:{at}:{n}")])));
            all.extend(request(&["GET", &format!("{}:{turn}", 1 - at)]));
            wire.send(&all).unwrap();
        }
        let seen = wires
            .each_mut()
            .map(|wire| (0..fillers + 2).fold(Value::Nil, |_, _| wire.read().unwrap()));
        assert!(seen.contains(&"1".into()), "turn {turn}: {seen:?}");
    }
}
