//! A healthy cluster serves many concurrent clients without errors.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::process::{ALONE, Cluster, TIMEOUT};
use super::wire::{Value, request};

/// A script that adds a job. It writes a hash, a list and a stream in different partitions.
const ADD: &str = "local id = redis.call('INCR', 'jobs:id') \
                   redis.call('HSET', 'jobs:' .. id, 'data', ARGV[1], 'by', ARGV[1]) \
                   redis.call('LPUSH', 'jobs:wait', id) \
                   redis.call('XADD', 'jobs:events', 'MAXLEN', '~', 50, '*', 'event', 'added', 'id', id) return id";
/// A script that pops the next job and marks it as done.
const WORK: &str = "local id = redis.call('RPOPLPUSH', 'jobs:wait', 'jobs:active') if not id then return 0 end \
                    redis.call('HSET', 'jobs:' .. id, 'done', redis.call('HGET', 'jobs:' .. id, 'data')) \
                    redis.call('LREM', 'jobs:active', -1, id) redis.call('ZADD', 'jobs:done', id, id) \
                    return redis.call('HEXISTS', 'jobs:' .. id, 'done')";

/// Job queues run cross-slot scripts on shared collections. Under constant writes, replica digests always differ, which must not
/// fail a quorum read.
#[test]
fn a_scripted_job_queue_serves_many_concurrent_clients_without_errors() {
    let cluster = Cluster::of(3, &[]);
    let end = Instant::now() + Duration::from_secs(5);
    let done: i64 = scope(|threads| {
        let clients: Vec<_> = (0..12)
            .map(|client| {
                let mut wire = cluster.nodes[client % 3].wire();
                threads.spawn(move || {
                    let mut done = 0;
                    while Instant::now() < end {
                        for script in [ADD, WORK] {
                            match wire.call(&["EVAL", script, "0", "x"]) {
                                Value::Int(number) => {
                                    done += i64::from(script == WORK && number > 0)
                                }
                                other => panic!("{other:?}"),
                            }
                        }
                        for look in [
                            "HGETALL jobs:1",
                            "LRANGE jobs:active 0 -1",
                            "ZCARD jobs:done",
                            "XLEN jobs:events",
                        ] {
                            let seen = wire.say(look);
                            assert!(!seen.is_error(), "{look}: {seen:?}");
                        }
                    }
                    done
                })
            })
            .collect();
        clients
            .into_iter()
            .map(|client| client.join().unwrap())
            .sum()
    });
    assert!(done > 0);
    assert_eq!(
        cluster.nodes[0].wire().say("ZCARD jobs:done"),
        Value::Int(done)
    );
}

/// A flush waits for the writes already sent to the nodes, so it takes longer under load.
#[test]
fn a_database_can_be_flushed_under_heavy_write_load() {
    const AT_ONCE: usize = 100;
    let _alone = ALONE
        .lock()
        .unwrap_or_else(|poisoned| poisoned.into_inner());
    let cluster = Cluster::of(3, &[]);
    let stop = AtomicBool::new(false);
    let written = AtomicUsize::new(0);
    let mut wire = cluster.nodes[0].wire();
    assert_eq!(wire.say("SET old x"), "OK".into());
    scope(|threads| {
        for client in 0..6 {
            let mut wire = cluster.nodes[client % 3].wire();
            let stop = &stop;
            let written = &written;
            threads.spawn(move || {
                let set = |key: usize| {
                    request(&[
                        "SET",
                        &format!("key:{client}:{}", key % 10_000),
                        &"x".repeat(100),
                    ])
                };
                for first in (0..).step_by(AT_ONCE) {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let replies =
                        wire.pipeline(&(first..first + AT_ONCE).map(set).collect::<Vec<_>>());
                    let done = replies
                        .into_iter()
                        .filter(|reply| *reply == "OK".into())
                        .count();
                    written.fetch_add(done, Ordering::Relaxed);
                }
            });
        }
        let emptying = threads.spawn(|| {
            let mut wire = cluster.nodes[0].wire();
            let mut longest = Duration::ZERO;
            for line in ["FLUSHALL", "FLUSHDB"].repeat(4) {
                let before = written.load(Ordering::Relaxed);
                let began = Instant::now();
                while began.elapsed() < Duration::from_millis(500)
                    || written.load(Ordering::Relaxed) < before + 1_000
                {
                    assert!(began.elapsed() < TIMEOUT, "nobody writes");
                    sleep(Duration::from_millis(10));
                }
                let asked = Instant::now();
                assert_eq!(
                    wire.say(line),
                    "OK".into(),
                    "{line} after {:?}",
                    asked.elapsed()
                );
                longest = longest.max(asked.elapsed());
            }
            println!(
                "{} keys were written, and no database took longer than {longest:?}",
                written.load(Ordering::Relaxed)
            );
        });
        // Stop the writers even if the flushing thread panicked.
        let emptied = emptying.join();
        stop.store(true, Ordering::Relaxed);
        emptied.unwrap();
    });
    assert_eq!(wire.say("GET old"), Value::Nil);
}
