//! Scripts that draw, read the time and discover their keys behave on one, three and five nodes as on Redis, although a cluster may
//! evaluate them several times.

use std::collections::BTreeSet;

use support::process::Cluster;
use support::wire::{Value, Wire, request};

use super::servers::{Server, wall_clock_ms};

const TRIES: usize = 300;

/// Each wins with a chance of one in three, and only then uses another key. A loser has used only `KEYS[1]`, or no key.
const LOTTERIES: [(&str, &str); 4] = [
    (
        "1",
        "redis.call('INCR', KEYS[1]) local wins = math.random(3) == 1",
    ),
    ("0", "local wins = math.random(3) == 1"),
    (
        "1",
        "redis.call('SADD', KEYS[1], 1, 2, 3) local wins = redis.call('SPOP', KEYS[1]) == '1'",
    ),
    (
        "1",
        "local wins = math.random(3) == 1 if wins then redis.call('INFO', 'server') end",
    ),
];

const DISCOVERIES: [&str; 4] = [
    "for n = 1, 80 do redis.call('SET', 'link:' .. n, 'link:' .. n + 1) redis.call('ZADD', KEYS[1], n, n) \
     redis.call('HSET', 'job:' .. n, 'data', cjson.encode {queue = 'q' .. n % 3}) end",
    "local at, path = 'link:1', {} while at do path[#path + 1] = at at = redis.call('GET', at) end return path",
    "local lengths = {} for _, id in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do \
     local job = cjson.decode(redis.call('HGET', 'job:' .. id, 'data')) \
     lengths[#lengths + 1] = redis.call('RPUSH', 'ready:' .. job.queue, id) end return lengths",
    "math.randomseed(5) local drawn = {} for n = 1, 40 do local key = 'link:' .. math.random(200) \
     drawn[n] = redis.call('GETDEL', key) or math.random(9) end return drawn",
];

fn check_odds(wire: &mut Wire, name: &str) {
    for (number, (keys, draw)) in LOTTERIES.iter().enumerate() {
        let script = format!(
            "{draw} if wins then redis.call('INCR', 'prize:' .. ARGV[#ARGV]) return 1 end return 0"
        );
        let mut win = |n| {
            let user = format!("user:{number}:{n}");
            wire.call(&["EVAL", &script, keys, &user, &user]).int()
        };
        // 100 are expected, and the limits are five standard deviations away. Drawing twice gives about 33.
        let wins: i64 = (0..TRIES).map(&mut win).sum();
        assert!((59..=141).contains(&wins), "{name}: {wins} wins of {draw}");
    }
}

fn check_draws_and_time(wire: &mut Wire, name: &str) {
    let script = "local time = redis.call('TIME') local now = time[1] * 1000 + math.floor(time[2] / 1000) \
        local last = redis.call('GETSET', 'last', now) return {now, tonumber(last) or 0, math.random(2^30)}";
    let call = |n| request(&["EVAL", script, "1", &format!("key:{n}")]);
    let began = wall_clock_ms() as i64;
    let replies = wire.pipeline(&Vec::from_iter((0..20).map(call)));
    let (ended, mut draws) = (wall_clock_ms() as i64, BTreeSet::new());
    for reply in &replies {
        let [now, last, draw] = [0, 1, 2].map(|at| reply.items()[at].int());
        assert!(
            (began.max(last)..=ended).contains(&now),
            "{name}: {replies:?}"
        );
        assert!(draws.insert(draw), "{name}: {replies:?}");
    }
}

fn run_all(wire: &mut Wire, name: &str) -> Vec<Value> {
    check_odds(wire, name);
    check_draws_and_time(wire, name);
    let run = |script: &&str| wire.call(&["EVAL", script, "1", "due"]);
    DISCOVERIES.iter().map(run).collect()
}

#[test]
#[ignore = "needs redis-server"]
fn scripts_that_draw_read_the_time_and_discover_keys_behave_as_on_redis() {
    let redis = Server::redis();
    let expected = run_all(&mut Wire::new(redis.dial()), "Redis");
    assert!(!expected.iter().any(Value::is_error), "{expected:?}");
    for nodes in [1, 3, 5] {
        let cluster = Cluster::of(nodes, &[]);
        let wire = &mut cluster.nodes[nodes - 1].wire();
        assert_eq!(run_all(wire, &format!("{nodes} nodes")), expected);
    }
}
