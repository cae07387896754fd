//! Nodes as a cache: `max-data`, and the policies of eviction. Full disks are in `disk.rs`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;

use super::backup::noise;
use super::export::redis::Redis;
use super::process::{Cluster, Node, SPREAD, eventually};
use super::users::ok;
use super::wire::{Value, Wire, request};

/// Long timeouts that prevent false failure detection on a busy machine.
pub const PATIENT: [&str; 6] = [
    "--peer-timeout-ms",
    "20000",
    "--failure-timeout-ms",
    "20000",
    "--partitions",
    "16",
];

pub fn figure(wire: &mut Wire, name: &str) -> u64 {
    let text = wire.say("INFO memory stats").text();
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap().parse().unwrap()
}

/// Sets `max-data`, and waits until the data size is within it.
fn bound(wire: &mut Wire, bytes: u64) {
    ok(wire, &[&format!("CONFIG SET max-data {bytes}")]);
    eventually("the data is within its bound", || {
        figure(wire, "max_data") == bytes && figure(wire, "used_data") <= bytes
    });
}

/// Runs `line` once per number, replacing `#` with the number and `$` with a 1,000-byte value. Returns the sum of the integer
/// replies.
pub fn each(wire: &mut Wire, numbers: Range<u64>, line: &str) -> i64 {
    let line = line.replace('$', &"v".repeat(1000));
    let fill_in = |n: u64| {
        request(
            &line
                .replace('#', &n.to_string())
                .split(' ')
                .collect::<Vec<_>>(),
        )
    };
    let requests: Vec<_> = numbers.map(fill_in).collect();
    let replies = requests.chunks(200).flat_map(|some| wire.pipeline(some));
    let numbers = replies.map(|reply| match reply {
        Value::Error(why) => panic!("{why}"),
        Value::Int(number) => number,
        _ => 0,
    });
    numbers.sum()
}

#[test]
fn each_eviction_policy_selects_the_expected_keys() {
    let cluster = Cluster::of(1, &PATIENT);
    let wire = &mut cluster.nodes[0].wire();
    let groups = ["oldest", "unused", "rare", "ending"];
    let orders = [
        ("lrm", "oldest"),
        ("lru", "unused"),
        ("lfu", "rare"),
        ("ttl", "ending"),
        ("random", ""),
    ];
    for (scope, (order, expected)) in ["allkeys", "volatile"]
        .into_iter()
        .flat_map(|it| orders.map(|order| (it, order)))
    {
        if (scope, order) == ("allkeys", "ttl") {
            continue;
        }
        let settings = format!(
            "CONFIG SET max-data 0 lfu-log-factor 0 lfu-decay-time 0 maxmemory-policy {scope}-{order}"
        );
        ok(wire, &["FLUSHALL", &settings]);
        let (lasting, ttl) = if scope == "volatile" {
            (100, " EX 9000")
        } else {
            (0, "")
        };
        each(wire, 0..lasting, "SET lasting:# $");
        for group in groups {
            each(
                wire,
                0..100,
                &format!(
                    "SET {group}:# ${}",
                    if group == "ending" { " EX 900" } else { ttl }
                ),
            );
            sleep(Duration::from_millis(2));
        }
        for (group, times) in [("unused", 3), ("oldest", 3), ("rare", 1), ("ending", 3)] {
            (0..times).for_each(|_| _ = each(wire, 0..100, &format!("STRLEN {group}:#")));
            if (order, group) == ("lru", "unused") {
                sleep(Duration::from_secs(1));
            }
        }
        let used = figure(wire, "used_data");
        bound(wire, used - 50_000);
        let lost = groups.map(|group| 100 - each(wire, 0..100, &format!("EXISTS {group}:#")));
        let all: i64 = lost.iter().sum();
        let is_right = match groups.iter().position(|group| *group == expected) {
            Some(at) => lost[at] * 3 > all * 2,
            None => lost.iter().all(|lost| lost * 3 < all * 2),
        };
        assert!(
            is_right && (45..60).contains(&all),
            "{scope}-{order}: {lost:?}"
        );
        assert_eq!(each(wire, 0..100, "EXISTS lasting:#") as u64, lasting);
    }
}

#[test]
fn a_cache_miss_does_not_increase_the_lfu_counter() {
    let cluster = Cluster::of(
        1,
        &["--maxmemory-policy", "allkeys-lfu", "--lfu-decay-time", "0"],
    );
    let wire = &mut cluster.nodes[0].wire();
    for line in ["GET k:0", "SET k:0 v", "SET k:1 v", "SET k:2 v", "GET k:2"] {
        wire.say(line);
    }
    assert_eq!(
        [0, 1, 2].map(|n| wire.say(&format!("OBJECT FREQ k:{n}")).int()),
        [5, 5, 6]
    );
}

#[test]
fn writes_are_refused_only_while_no_key_can_be_evicted() {
    for count in [1, 3] {
        let cluster = Cluster::of(count, &[&PATIENT[..], &SPREAD].concat());
        let wire = &mut cluster.nodes[count - 1].wire();
        each(wire, 0..100, "SET k:# $");
        each(wire, 0..1, "HSETEX fields EX 900 FIELDS 1 f v");
        for policy in ["noeviction", "volatile-lru"] {
            ok(
                wire,
                &[&format!(
                    "CONFIG SET max-data 50kb maxmemory-policy {policy}"
                )],
            );
            for line in [
                "SET k:0 v",
                "DYNAMO.WITH W 1 SET k:0 v",
                "EVAL return(redis.call('SET',KEYS[1],1)) 1 k:0",
            ] {
                eventually(
                    line,
                    || matches!(wire.say(line), Value::Error(it) if it.starts_with("OOM ")),
                );
            }
            eventually("a transaction is refused", || {
                let [_, set, exec] = ["MULTI", "SET k:0 v", "EXEC"].map(|line| wire.say(line));
                set.is_error() && exec.error().starts_with("EXECABORT")
            });
            assert_eq!(wire.say("DBSIZE").int(), 101);
        }
        assert_eq!(
            wire.say("EVAL return(redis.call('DEL',KEYS[1])) 1 k:0")
                .int(),
            1
        );
        ok(
            wire,
            &["CONFIG SET maxmemory-policy allkeys-lru", "SET k:0 v"],
        );
        bound(wire, 50 << 10);
    }
}

/// Stores 100 KB, lowers `max-data` to half of that, and waits until every node refuses writes.
fn overfill(cluster: &Cluster) {
    let wire = &mut cluster.nodes[0].wire();
    ok(wire, &["CONFIG SET max-data 0"]);
    wire.call(&["SET", "large", &"v".repeat(100_000)]);
    ok(wire, &["CONFIG SET max-data 50kb"]);
    for node in &cluster.nodes {
        let mut wire = node.wire();
        eventually("writes are refused", || wire.say("SET k v").is_error());
    }
}

#[test]
fn a_write_succeeds_as_soon_as_there_is_room() {
    const WRITES: [&[&str]; 3] = [
        &["SET k v"],
        &["EVAL return(redis.call('SET',KEYS[1],1)) 1 k"],
        &["MULTI", "SET k v", "EXEC"],
    ];
    let requests = |lines: &[&str]| {
        let words = |line: &&str| request(&line.split(' ').collect::<Vec<_>>());
        Vec::from_iter(lines.iter().map(words))
    };
    for (count, words) in [(1, &[][..]), (3, &[]), (4, &SPREAD)] {
        let cluster = Cluster::of(count, &[&PATIENT[..], words].concat());
        let [first, last] = &mut [0, count - 1].map(|at| cluster.nodes[at].wire());
        let reliefs = [
            "DEL large",
            "FLUSHALL",
            "FLUSHDB",
            "CONFIG SET max-data 1mb",
        ];
        for (relief, write) in reliefs.into_iter().zip(WRITES.into_iter().cycle()) {
            overfill(&cluster);
            let mut replies = vec![first.say(relief)];
            replies.extend(last.pipeline(&requests(write)));
            overfill(&cluster);
            replies.extend(last.pipeline(&requests(&[&[relief], write].concat())));
            assert!(
                !replies.iter().any(Value::is_error),
                "{count} nodes, {relief}, {write:?}: {replies:?}"
            );
        }
    }
}

#[test]
fn a_script_or_function_with_allow_oom_writes_to_a_full_store() {
    let cluster = Cluster::of(2, &PATIENT);
    let library = "#!lua name=l\nredis.register_function{function_name='f', flags={'allow-oom'}, \
                   callback=function() return redis.call('INCR', 'n') end}";
    cluster.nodes[0].wire().call(&["FUNCTION", "LOAD", library]);
    overfill(&cluster);
    for (node, before) in cluster.nodes.iter().zip([0, 2]) {
        let mut wire = node.wire();
        let mut eval = |flags: &str| {
            let script = format!("#!lua{flags}\nreturn redis.call('INCR', KEYS[1])");
            wire.call(&["EVAL", &script, "1", "n"])
        };
        assert!(eval("").error().starts_with("OOM "));
        assert_eq!(eval(" flags=allow-oom"), Value::Int(before + 1));
        assert_eq!(wire.say("FCALL f 1 n"), Value::Int(before + 2));
    }
}

/// Cleanup jobs delete the keys whose idle time is long.
#[test]
fn a_key_that_was_just_read_is_not_idle_although_the_read_was_forgotten() {
    let mut cluster = Cluster::of(1, &PATIENT);
    let wire = &mut cluster.nodes[0].wire();
    each(wire, 0..20, "SET k:# v");
    eventually("the keys are idle", || {
        wire.say("OBJECT IDLETIME k:19").int() >= 3
    });
    let assert_used_since = |wire: &mut Wire, read: Instant| {
        for n in 0..20 {
            let idle = wire.say(&format!("OBJECT IDLETIME k:{n}")).int();
            assert!(idle <= read.elapsed().as_secs() as i64 + 1, "k:{n}: {idle}");
        }
    };
    let read = Instant::now();
    each(wire, 0..20, "STRLEN k:#");
    // Reads of other keys push these out of the table of recent keys.
    let others = Vec::from_iter((0..30_000).map(|n| format!("{{k}}{n}")));
    wire.call(&[vec!["TOUCH".to_owned()], others].concat());
    assert_used_since(wire, read);

    let read = Instant::now();
    each(wire, 0..20, "STRLEN k:#");
    cluster.nodes[0].terminate();
    assert_used_since(&mut cluster.nodes[0].serve().wire(), read);
}

#[test]
fn all_types_count_towards_max_data_across_restarts_and_are_evicted() {
    let mut cluster = Cluster::of(1, &PATIENT);
    let node = &mut cluster.nodes[0];
    let wire = &mut node.wire();
    ok(
        wire,
        &["CONFIG SET maxmemory 1 maxmemory-policy allkeys-lru max-data 50%"],
    );
    eventually("the bound is half of the disk", || {
        let half = node.figure("redynamo_disk_size_bytes") / 100 * 50;
        half > 0 && node.figure("redynamo_data_limit_bytes") == half
    });
    let writes = [
        "APPEND text $",
        "HSET hash # $",
        "SADD set #$",
        "ZADD zset # #$",
        "RPUSH list $",
        "XADD stream * f $",
    ];
    let mut used = 0;
    for write in writes {
        each(wire, 0..300, write);
        let before = std::mem::replace(&mut used, figure(wire, "used_data"));
        assert!((300_000..700_000).contains(&(used - before)), "{write}");
    }
    let is_as_before = |wire: &mut Wire| figure(wire, "used_data").abs_diff(used) < used / 100;
    // Both commands purge rows lazily, so the next writes overwrite some deleted rows.
    for removal in ["FLUSHALL", "DEL text hash set zset list stream"] {
        wire.say(removal);
        assert_eq!(figure(wire, "used_data"), 0);
        for write in writes {
            each(wire, 0..300, write);
        }
        eventually(removal, || is_as_before(wire));
    }
    assert_eq!(figure(wire, "evicted_keys"), 0);
    node.kill();
    let wire = &mut node.serve().wire();
    eventually("a restart finds the same size", || is_as_before(wire));
    bound(wire, 1);
    assert_eq!(wire.say("DBSIZE").int(), 0);
}

#[test]
fn lru_evicts_from_a_cold_database_first_and_eviction_aborts_watch() {
    let cluster = Cluster::of(1, &["--maxmemory-policy", "allkeys-lru"]);
    let (cold, hot) = (&mut cluster.nodes[0].wire(), &mut cluster.nodes[0].wire());
    cold.say("SELECT 5");
    each(cold, 0..600, "SET {tag}# $");
    each(cold, 0..600, "WATCH {tag}#");
    sleep(Duration::from_millis(2));
    each(hot, 0..600, "SET k:# $");
    bound(hot, 1_000_000);
    assert!(hot.say("DBSIZE").int() > 590);
    cold.say("MULTI");
    assert_eq!(cold.say("EXEC"), Value::Nil);
}

#[test]
fn max_data_on_one_node_evicts_keys_from_all_replicas() {
    const BOUND: u64 = 300_000;
    let words = [
        &PATIENT[..],
        &SPREAD,
        &[
            "--maxmemory-policy",
            "allkeys-lru",
            "--notify-keyspace-events",
            "Eeg",
        ],
    ]
    .concat();
    let mut cluster = Cluster::placed(3, &words, |node| {
        if node.name == "node-2" {
            node.words
                .extend(["--max-data".to_owned(), BOUND.to_string()]);
        }
    });
    cluster.nodes.sort_by_key(|node| node.name == "node-2");
    let (wire, mut listener) = (&mut cluster.nodes[0].wire(), cluster.nodes[1].wire());
    listener.say("PSUBSCRIBE __keyevent@0__:*");
    each(wire, 0..1500, "SET k:# $");
    let all =
        |name: &str| -> Vec<u64> { cluster.nodes.iter().map(|node| node.figure(name)).collect() };
    let mut evicted = Vec::new();
    eventually("all replicas are equal, and just within the bound", || {
        let sizes = all("redynamo_data_bytes");
        evicted = all("redis_evicted_keys_total");
        sizes
            .iter()
            .all(|size| *size == sizes[0] && (BOUND * 8 / 10..=BOUND).contains(size))
            && evicted.iter().sum::<u64>() + wire.say("DBSIZE").int() as u64 == 1500
    });
    assert_eq!(all("redynamo_data_limit_bytes"), [0, 0, BOUND]);
    assert!(evicted.iter().all(|count| *count > 100), "{evicted:?}");
    let mut keys = BTreeSet::new();
    for _ in 0..evicted.iter().sum::<u64>() {
        let message = listener.read().unwrap();
        assert_eq!(message.items()[2].text(), "__keyevent@0__:evicted");
        assert!(keys.insert(message.items()[3].text()));
    }
    assert!(
        wire.say("KEYS *")
            .items()
            .iter()
            .all(|key| !keys.contains(&key.text()))
    );
}

/// Clients that read keys of a Zipf distribution, and write those that they miss.
struct ZipfLoad {
    /// The cumulative Zipf weights of the keys.
    weights: Vec<f64>,
    value: String,
    /// How many keys each client writes.
    writes: u64,
}

impl ZipfLoad {
    const CLIENTS: u64 = 4;

    /// Creates a load that writes ten times `bound` bytes over a key space twenty times the cache's capacity.
    fn new(bound: u64) -> ZipfLoad {
        let fitting = bound / 1000;
        let weights = (1..=fitting * 20).scan(0.0, |sum, rank| {
            *sum += (rank as f64).powf(-0.99);
            Some(*sum)
        });
        ZipfLoad {
            weights: weights.collect(),
            value: noise(1, 1000),
            writes: fitting * 10 / Self::CLIENTS,
        }
    }

    /// Returns the hit rate in percent. Calls `watch` meanwhile.
    fn run(&self, ports: &[u16], mut watch: impl FnMut()) -> f64 {
        thread::scope(|scope| {
            let start = |(seed, port): (u64, u16)| scope.spawn(move || self.client(port, seed));
            let clients: Vec<_> = (0..Self::CLIENTS)
                .zip(ports.iter().copied().cycle())
                .map(start)
                .collect();
            while !clients.iter().all(|client| client.is_finished()) {
                watch();
                sleep(Duration::from_millis(20));
            }
            clients
                .into_iter()
                .map(|client| client.join().unwrap())
                .sum::<f64>()
                / Self::CLIENTS as f64
        })
    }

    fn client(&self, port: u16, seed: u64) -> f64 {
        let (mut wire, mut rng, mut reads, mut misses) = (Wire::to(port), Rng::new(seed), 0, 0);
        while misses < self.writes {
            let keys: [String; 32] = std::array::from_fn(|_| {
                let drawn = rng.next_u64() as f64 / u64::MAX as f64 * self.weights.last().unwrap();
                format!(
                    "key:{:08}",
                    self.weights.partition_point(|sum| *sum < drawn)
                )
            });
            let found = wire.pipeline(&keys.each_ref().map(|key| request(&["GET", key])));
            assert!(!found.iter().any(Value::is_error), "{found:?}");
            let missed = keys
                .iter()
                .zip(found)
                .filter(|(_, value)| *value == Value::Nil);
            let writes: Vec<_> = missed
                .map(|(key, _)| request(&["SET", key, &self.value]))
                .collect();
            for reply in wire.pipeline(&writes) {
                assert_eq!(reply, "OK".into());
            }
            (reads, misses) = (reads + keys.len(), misses + writes.len() as u64);
        }
        100.0 - 100.0 * misses as f64 / reads as f64
    }
}

/// Compares a cluster's cache hit rate with that of a Redis sized for the same number of keys.
fn compare_with_redis(nodes: usize, policy: &str, bytes: u64) {
    let (load, words) = (ZipfLoad::new(bytes), ["--maxmemory-policy", policy]);
    let cluster = Cluster::of(nodes, &[&PATIENT[..4], &words].concat());
    let mut wires: Vec<Wire> = cluster.nodes.iter().map(Node::wire).collect();
    wires.iter_mut().for_each(|wire| bound(wire, bytes));
    let (mut least, mut most, began) = (u64::MAX, 0, Instant::now());
    let ours = load.run(&cluster.ports(), || {
        for wire in &mut wires {
            let is_evicting = figure(wire, "evicted_keys") > 0;
            let used = figure(wire, "used_data");
            (least, most) = (
                if is_evicting { least.min(used) } else { least },
                most.max(used),
            );
        }
    });
    let (took, keys) = (began.elapsed(), wires[0].say("DBSIZE").int());
    let files = cluster.nodes[0].figure("redynamo_storage_disk_bytes");
    drop(cluster);

    let redis = Redis::start(&words);
    let wire = &mut redis.wire();
    each(wire, 0..keys as u64, "SET key:-# $");
    // Redis counts client buffers against `maxmemory`.
    let memory = figure(wire, "used_memory") + ZipfLoad::CLIENTS * 50_000;
    ok(
        wire,
        &["FLUSHALL", &format!("CONFIG SET maxmemory {memory}")],
    );
    let theirs = load.run(&[redis.port], || {});
    println!(
        "{policy}, {nodes} nodes, max-data {bytes}: {took:.1?}, data {least} to {most}, files {files}; \
         hits {ours:.1} % with {keys} keys, Redis {theirs:.1} % with {}",
        wire.say("DBSIZE").int()
    );
    assert!(least.abs_diff(bytes) <= bytes / 10 && most <= bytes + bytes / 10);
    assert!(ours >= theirs - 3.0);
}

#[test]
#[ignore = "needs redis-server"]
fn a_cache_stays_near_max_data_and_matches_the_hit_rate_of_redis() {
    compare_with_redis(1, "allkeys-lru", 2 << 20);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: writes more than a gigabyte"]
    fn a_large_cache_stays_near_max_data_and_matches_the_hit_rate_of_redis() {
        compare_with_redis(1, "allkeys-lru", 64 << 20);
        compare_with_redis(1, "allkeys-lfu", 16 << 20);
        compare_with_redis(3, "allkeys-lru", 16 << 20);
    }
}
