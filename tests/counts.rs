//! What one operation of each kind costs a node, in counts that do not depend on the machine. `--nocapture` prints them.
//!
//! The node runs in this process, whose allocator counts. Each figure is the least of several samples, which leaves out periodic work.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test")]

use std::alloc::System;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use redynamo::base::tally;
use redynamo::cli::{self, Invocation, Surroundings};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use support::process::{Node, eventually, program};
use support::wire::Wire;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const SAMPLES: usize = 10;
const OPERATIONS_OF_SAMPLE: usize = 50;

/// Commands that are sent together, in which `#` is a serial number and `~` a long list of floats. Then their allocations, the bytes
/// that they write to files, the system calls for that, and the bytes copied, rows encoded and hashes of [`tally`]. Two of the
/// allocations are their batch's.
const COSTS: [(&str, [usize; 6]); 24] = [
    ("SET page:# value EX 600", [13, 125, 1, 53, 1, 5]),
    ("GET page:#", [2, 0, 0, 53, 0, 3]),
    (
        "MGET page:# page:1000 page:1001 page:1002",
        [9, 0, 0, 212, 0, 16],
    ),
    ("INCR visits", [10, 117, 1, 74, 1, 5]),
    (
        "MULTI\nHSET login:# a 1 b 2 c 3\nEXPIRE login:# 600\nSADD team #\nEXEC",
        [50, 397, 1, 230, 6, 14],
    ),
    (
        "HGETALL login:#\nEXPIRE login:# 600",
        [20, 189, 1, 315, 1, 11],
    ),
    (
        "ZINCRBY scores 1 player\nZREVRANK scores player",
        [26, 248, 1, 582, 3, 17],
    ),
    (
        "RPUSH ready #\nLMOVE ready busy LEFT RIGHT\nLREM busy 1 #",
        [89, 321, 1, 695, 4, 30],
    ),
    (
        "EVAL redis.call('RPUSH',KEYS[1],ARGV[1]);redis.call('LMOVE',KEYS[1],KEYS[2],'LEFT','RIGHT');\
         redis.call('LREM',KEYS[2],1,ARGV[1]) 2 ready busy #",
        [91, 172, 1, 263, 0, 15],
    ),
    ("EVAL return(1) 0", [19, 0, 0, 0, 0, 0]),
    // A command's arguments, a collection as its reply, and the libraries.
    (
        "EVAL for\tat=1,10\tdo\tredis.call('EXISTS',KEYS[1],KEYS[1],'a','b',at)end 1 page:#",
        [42, 0, 0, 794, 0, 65],
    ),
    (
        "EVAL return(redis.call('HGETALL',KEYS[1])) 1 login:#",
        [39, 0, 0, 160, 0, 6],
    ),
    (
        "EVAL return(cjson.encode(cmsgpack.unpack(cmsgpack.pack(cjson.decode(ARGV[1]))))) 0 {\"a\":[1,2,3],\"b\":\"#\"}",
        [62, 0, 0, 0, 0, 0],
    ),
    ("INFO server", [9, 0, 0, 0, 0, 0]),
    ("INFO", [238, 0, 0, 0, 0, 0]),
    ("INFO replication", [20, 0, 0, 0, 0, 0]),
    (
        "XADD feed * a 1\nXREADGROUP GROUP readers one STREAMS feed >",
        [96, 526, 1, 719, 8, 27],
    ),
    // Hundreds of entries are pending by now.
    (
        "XADD feed * a 1\nXREADGROUP GROUP readers one CLAIM 600000 STREAMS feed >",
        [115, 547, 1, 1127, 8, 30],
    ),
    (
        "JSON.SET user:# $ {\"a\":[1,2,3],\"b\":\"c\"}\nJSON.GET user:#",
        [69, 312, 1, 833, 7, 21],
    ),
    (
        "JSON.SET row:# $ [1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16]",
        [63, 508, 1, 560, 18, 21],
    ),
    ("JSON.GET row:1000", [3, 0, 0, 38, 0, 6]),
    ("BF.ADD seen #", [54, 486, 1, 864, 3, 16]),
    // These come last, because the flushes that they cause would outlast all samples of a small command.
    (
        "JSON.SET embedding:# $ [~0.5]",
        [1649, 45124, 2, 19018, 770, 773],
    ),
    (
        "JSON.SET wide:# $ [~~0.5]",
        [3229, 90522, 2, 38188, 1537, 1541],
    ),
];

/// Commands of a pipeline of this depth in a cluster of three. Then its allocations, peer messages, tasks and timers at its
/// coordinator, and at a node that forwards it and stores a copy.
const CLUSTER_COSTS: [(&str, usize, [[usize; 4]; 2]); 4] = [
    ("GET page:#", 32, [[3, 0, 1, 0], [24, 1, 3, 0]]),
    ("SET page:# value", 32, [[336, 4, 3, 0], [261, 2, 4, 0]]),
    ("GET page:#", 1, [[2, 0, 1, 0], [15, 1, 3, 0]]),
    ("SET page:# value", 1, [[84, 4, 3, 0], [50, 2, 4, 0]]),
];

fn counts() -> [usize; 6] {
    let io = std::fs::read_to_string("/proc/self/io").unwrap();
    let field = |name| {
        io.lines()
            .find_map(|it| it.strip_prefix(name)?.parse().ok())
            .unwrap()
    };
    let (heap, [copied, rows, hashes, ..]) = (ALLOCATOR.stats(), tally::counts());
    [
        heap.allocations + heap.reallocations,
        field("wchar: "),
        field("syscw: "),
        copied,
        rows,
        hashes,
    ]
}

fn encode(commands: &str) -> String {
    let bulk = |word: &str| format!("${}\r\n{word}\r\n", word.len());
    let request = |line: &str| {
        format!(
            "*{}\r\n{}",
            line.split(' ').count(),
            String::from_iter(line.split(' ').map(bulk))
        )
    };
    let commands = commands.replace('~', &"0.25,".repeat(767));
    commands.lines().chain(["PING"]).map(request).collect()
}

/// Sends commands that end with `PING`, and reads the replies into `line`, which needs no allocation.
fn exchange(client: &mut BufReader<UnixStream>, commands: &str, line: &mut String) {
    client.get_mut().write_all(commands.as_bytes()).unwrap();
    loop {
        line.clear();
        assert!(
            client.read_line(line).unwrap() > 0 && !line.starts_with('-'),
            "{commands}{line}"
        );
        if line.starts_with("+PONG") {
            return;
        }
    }
}

/// Returns the hashes that a node computes in a second in which nothing is written, while a client is blocked on `keys` keys.
fn hashes_while_blocked(socket: &Path, keys: usize) -> usize {
    let keys = String::from_iter((0..keys).map(|n| format!(" idle:{n}")));
    let mut client = UnixStream::connect(socket).unwrap();
    let request = encode(&format!("BLPOP{keys} 0"));
    client.write_all(request.as_bytes()).unwrap();
    let (mut asker, mut line) = (
        BufReader::new(UnixStream::connect(socket).unwrap()),
        String::new(),
    );
    while !line.starts_with("total_blocking_keys:1") {
        asker.get_mut().write_all(b"INFO clients\n").unwrap();
        let mut lines = (&mut asker).lines().map(Result::unwrap);
        line = lines
            .find(|it| it.starts_with("total_blocking_keys:"))
            .unwrap();
    }
    let of_a_second = |_| {
        let before = tally::counts()[2];
        std::thread::sleep(Duration::from_secs(1));
        tally::counts()[2] - before
    };
    (0..2).map(of_a_second).min().unwrap()
}

/// Lets two further nodes join, and returns the rows of [`CLUSTER_COSTS`] that cost more than recorded.
fn dearer_in_cluster(
    client: &mut BufReader<UnixStream>,
    dir: &Path,
    [port, peer_port]: [u16; 2],
) -> Vec<(&'static str, [usize; 4])> {
    let (mut wire, mut line) = (Wire::to(port), String::new());
    wire.say("FLUSHALL");
    let seed = format!("127.0.0.1:{peer_port}");
    let mut nodes = ["second", "third"].map(|name| Node::new(dir, name, &["--join", &seed]));
    nodes.iter_mut().for_each(|node| _ = node.serve());
    let mut dearer_under = |role: usize| {
        let (coordinator, mut dearer) = (["counted", "second"][role], Vec::new());
        for port in [nodes[0].port, nodes[1].port, port] {
            let waited = program()
                .args(["wait", "--port", &port.to_string()])
                .output();
            assert!(waited.unwrap().status.success());
        }
        eventually("the coordinator takes over", || {
            !wire
                .say(&format!("DYNAMO.FAILOVER TO {coordinator}"))
                .is_error()
        });
        exchange(
            client,
            &encode(&String::from_iter(
                (0..32).map(|n| format!("SET page:{n} value\n")),
            )),
            &mut line,
        );
        eventually("the partitions of all keys have their leases", || {
            (0..32).all(|n| {
                let trace = wire.say(&format!("DYNAMO.TRACE GET page:{n}"));
                let mut steps = trace.field("steps").items().iter();
                steps.any(|step| step.items()[2].text().starts_with("holds read leases"))
            })
        });
        for (command, depth, recorded) in CLUSTER_COSTS {
            let lines = (0..depth).map(|n| command.replace('#', &n.to_string()) + "\n");
            let requests = encode(&String::from_iter(lines));
            let counts = || {
                let (heap, [.., messages, tasks, timers]) = (ALLOCATOR.stats(), tally::counts());
                [
                    heap.allocations + heap.reallocations,
                    messages,
                    tasks,
                    timers,
                ]
            };
            let sample = |_| {
                let before = counts();
                exchange(client, &requests, &mut line);
                let after = counts();
                [0, 1, 2, 3].map(|at| after[at] - before[at])
            };
            let mut all = Vec::from_iter((0..SAMPLES * OPERATIONS_OF_SAMPLE).map(sample));
            // The least would be a sample that left its write to the next one.
            let rank = all.len() / 3;
            let usual =
                [0, 1, 2, 3].map(|at| all.select_nth_unstable_by_key(rank, |it| it[at]).1[at]);
            println!("{usual:?} {command:?} at depth {depth}, coordinated by {coordinator}");
            if usual
                .iter()
                .zip(recorded[role])
                .any(|(now, then)| *now > then + then / 5)
            {
                dearer.push((command, usual));
            }
        }
        dearer
    };
    // On a busy machine, leases or the coordinator's role may lapse during the samples. A real cost shows in every try.
    let in_every_try = |role| {
        let mut dearer = dearer_under(role);
        for _ in 0..2 {
            if !dearer.is_empty() {
                dearer = dearer_under(role);
            }
        }
        dearer
    };
    [0, 1].into_iter().flat_map(in_every_try).collect()
}

#[test]
fn no_operation_costs_a_fifth_more_than_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let (data, socket) = (dir.path().join("data"), dir.path().join("socket"));
    let free = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let [port, peer_port] = free.map(|it| it.local_addr().unwrap().port());
    let words = format!(
        "redynamo --bind 127.0.0.1 --port {port} --peer-port {peer_port} --admin-port off --io-threads 1 --node-name counted --dir"
    );
    let paths = [
        data.into_os_string(),
        "--unixsocket".into(),
        socket.clone().into(),
    ];
    let surroundings = Surroundings {
        environment: Default::default(),
        stdin: &|| Ok(String::new()),
    };
    let Ok(Invocation::Serve(settings)) =
        cli::read(words.split(' ').map(Into::into).chain(paths), surroundings)
    else {
        panic!("the settings are refused")
    };
    let node = std::thread::spawn(|| {
        redynamo::runtime::run_node(Arc::new(settings), cli::import::load_at_start).is_ok()
    });
    let connect = |_| {
        std::thread::sleep(Duration::from_millis(100));
        let mut client = BufReader::new(UnixStream::connect(&socket).ok()?);
        client
            .get_mut()
            .write_all(b"XGROUP CREATE feed readers $ MKSTREAM\n")
            .ok()?;
        ((&mut client).lines().next()?.ok()? == "+OK").then_some(client)
    };
    let (mut client, mut line) = ((0..600).find_map(connect).unwrap(), String::new());
    let mut dearer = Vec::new();
    for (commands, recorded) in COSTS {
        let is_dearer = |least: &[usize; 6]| {
            least
                .iter()
                .zip(recorded)
                .any(|(now, then)| *now > then + then / 5)
        };
        let (mut numbers, mut least) = (1_000.., [usize::MAX; 6]);
        for taken in 0..2 * SAMPLES {
            // On a busy machine, the flushes that large values cause may last through all samples, unless they get time to end.
            if taken >= SAMPLES {
                if !commands.contains('~') || !is_dearer(&least) {
                    break;
                }
                std::thread::sleep(Duration::from_secs(2));
            }
            let numbers = numbers.by_ref().take(OPERATIONS_OF_SAMPLE);
            let sample =
                Vec::from_iter(numbers.map(|n| encode(&commands.replace('#', &n.to_string()))));
            let before = counts();
            sample
                .iter()
                .for_each(|it| exchange(&mut client, it, &mut line));
            for (at, after) in counts().into_iter().enumerate() {
                least[at] = least[at].min((after - before[at]) / sample.len());
            }
        }
        println!("{least:?} {commands:?}");
        if is_dearer(&least) {
            dearer.push((commands, least));
        }
    }
    let idle_hashes = hashes_while_blocked(&socket, 1_000);
    let dearer_in_cluster = dearer_in_cluster(&mut client, dir.path(), [port, peer_port]);
    client.get_mut().write_all(b"SHUTDOWN\n").unwrap();
    assert!(node.join().unwrap());
    assert_eq!(dearer, []);
    assert_eq!(dearer_in_cluster, []);
    assert!(idle_hashes < 100, "{idle_hashes} hashes for idle keys");
}
