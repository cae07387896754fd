//! Scripts that find their keys as they run, on five nodes: the number of evaluations does not grow with the keys.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use redynamo::commands::core::outcome::Obstacle;
use redynamo::commands::core::questions::Questions;
use redynamo::commands::core::session::ClientMode;
use redynamo::commands::{Answer, Call};
use redynamo::model::{Draft, Fault};
use redynamo::resp::Reply;
use simulator::World;
use simulator::world::Crash;
use tokio::time::{Instant, sleep};

use super::growth::{cluster, eval, keys_at, ms, script_task};
use super::scenarios::send;
use super::simulate;

/// Follows a chain of keys, and counts its visit at each.
const WALK: &str = "local at, links = redis.call('GET', KEYS[1]), 0 \
    while at do links = links + 1 redis.call('INCR', at .. ':visits') at = redis.call('GET', at) end return links";

/// Counts the evaluations of a task.
#[derive(Default)]
struct Evaluations(AtomicUsize);

impl Questions for Evaluations {
    fn begin_evaluation(&self, _: &mut Draft) {
        self.0.fetch_add(1, Relaxed);
    }

    fn answer(&self, _: &Call, _: &mut Draft) -> Answer {
        Err(Obstacle::OtherRegion.into())
    }

    fn may_commit(&self, _: &mut Draft) -> Result<bool, Fault> {
        Ok(true)
    }
}

/// Runs a script at node 0, and returns its reply and the number of its evaluations.
async fn counted(world: &World, text: &str, key: &str) -> (Reply, usize) {
    let (mut task, count) = (
        script_task(text, &[key], &[]),
        Arc::<Evaluations>::default(),
    );
    task.require_local_evaluation(count.clone());
    let executor = world.node(0).unwrap().0.executor.clone();
    let started = executor.start_atomic_cross_slot_task(task, ClientMode::Standalone);
    let reply = executor.await_finished(started).await.reply;
    (reply, count.0.load(Relaxed))
}

/// Links `link:0` to `link:1`, and so on up to `link:{links}`.
async fn make_chain(world: &World, links: usize) {
    let pairs = (0..links).map(|n| format!(" link:{n} link:{}", n + 1));
    let line = format!("MSET{}", String::from_iter(pairs));
    assert_eq!(send(world, 0, &line).await, Reply::ok());
}

async fn assert_visits(world: &World, at: usize, links: usize, visits: usize) {
    let keys = String::from_iter((1..=links).map(|n| format!(" link:{n}:visits")));
    let expected = vec![Reply::bulk(visits.to_string()); links];
    let found = send(world, at, &format!("MGET{keys}")).await;
    assert_eq!(found, Reply::Array(expected));
}

#[test]
fn a_script_that_follows_a_chain_of_keys_is_suspended_for_them() {
    simulate(async {
        let world = &cluster(5, 32).await;
        make_chain(world, 150).await;
        // Lua cannot yield within `pcall` or `gsub`.
        let nested = format!(
            "local links pcall(string.gsub, 'x', 'x', function() links = (function() {WALK} end)() end) return links"
        );
        for script in [WALK, &nested] {
            let (reply, evaluations) = counted(world, script, "link:0").await;
            assert_eq!(reply, Reply::Int(150));
            assert!(evaluations <= 15, "{evaluations}");
        }
        assert_visits(world, 1, 150, 2).await;
        world.end();
    });
}

#[test]
fn a_script_that_fails_on_an_absent_job_finds_all_jobs_in_a_few_round_trips() {
    const MOVE: &str = "local ids = redis.call('ZRANGE', KEYS[1], 0, -1) \
        for _, id in ipairs(ids) do redis.call('LPUSH', 'ready:' .. cjson.decode(READ).queue, id) end return #ids";
    simulate(async {
        let world = &cluster(5, 32).await;
        for n in 0..150 {
            for line in [
                format!(r#"SET text:{n} {{"queue":"mail"}}"#),
                format!(r#"HSET job:{n} data {{"queue":"mail"}}"#),
                format!("ZADD due {n} {n}"),
            ] {
                assert!(!send(world, 0, &line).await.is_error());
            }
        }
        for read in [
            "redis.call('GET', 'text:' .. id)",
            "redis.call('HGET', 'job:' .. id, 'data')",
            "redis.call('HGETALL', 'job:' .. id)[2]",
        ] {
            let began = Instant::now();
            let (reply, evaluations) = counted(world, &MOVE.replace("READ", read), "due").await;
            assert_eq!(reply, Reply::Int(150));
            assert!(evaluations <= 8, "{read}: {evaluations}");
            assert!(began.elapsed() < ms(60), "{read}: {:?}", began.elapsed());
        }
        assert_eq!(send(world, 1, "LLEN ready:mail").await, Reply::Int(450));
        world.end();
    });
}

#[test]
fn a_wrong_guess_keeps_no_script_in_a_loop() {
    simulate(async {
        let world = &cluster(5, 32).await;
        let [first, other] = &keys_at(world, [0, 1]).await;
        let read = format!("redis.call('GET', '{other}')");
        for again in ["false", &read] {
            let script =
                format!("local found = {read} while not found do found = {again} end return found");
            assert_eq!(counted(world, &script, first).await.0, Reply::bulk("0"));
            // These begin in a round at the coordinator of their key, which may hold no copy of the other.
            for key in &keys_at(world, [0, 2, 3, 4]).await {
                assert_eq!(eval(world, 0, &script, &[key]).await, Reply::bulk("0"));
            }
        }
        world.end();
    });
}

#[test]
fn suspended_scripts_that_contend_or_lose_a_coordinator_take_effect_once() {
    simulate(async {
        let world = &cluster(5, 32).await;
        make_chain(world, 60).await;
        let walks = (0..4).map(|at| eval(world, at, WALK, &["link:0"]));
        assert_eq!(join_all(walks).await, vec![Reply::Int(60); 4]);

        make_chain(world, 120).await;
        let walk = async { counted(world, WALK, "link:0").await.0 };
        let crash = async {
            sleep(ms(100)).await;
            world.crash(4, Crash::Kill);
        };
        assert_eq!(join(walk, crash).await.0, Reply::Int(120));
        assert_visits(world, 1, 60, 5).await;
        world.end();
    });
}

#[test]
fn a_script_keeps_its_time_unless_it_finds_a_later_write() {
    const NOW: &str = "local time = redis.call('TIME') local now = time[1] * 1000 + time[2] / 1000";
    simulate(async {
        let world = &cluster(5, 32).await;
        let [first, second, third] = &keys_at(world, [0, 1, 2]).await;
        let env = world.node(0).unwrap().0.executor.env().clone();

        // The first evaluation is in a round of node 0, and the last one some round trips later.
        let script = format!("{NOW} redis.call('INCR', '{second}') return now");
        let began = env.now_ms();
        assert_eq!(
            eval(world, 0, &script, &[first]).await,
            Reply::Int(began as i64)
        );

        make_chain(world, 10).await;
        let stamp = format!("{NOW} redis.call('SET', KEYS[1], now) return now");
        let script = format!(
            "{NOW} local links = (function() {WALK} end)() return {{now, links == 10 and redis.call('GET', '{third}')}}"
        );
        let write = async {
            sleep(ms(8)).await;
            eval(world, 2, &stamp, &[third]).await
        };
        let (read, written) = join(eval(world, 0, &script, &["link:0"]), write).await;
        let (Reply::Array(read), Reply::Int(written)) = (read, written) else {
            panic!("a script has failed");
        };
        assert_eq!(read[1], Reply::Bulk(Bytes::from(written.to_string())));
        assert!(
            matches!(read[0], Reply::Int(now) if now >= written),
            "{read:?}"
        );
        world.end();
    });
}

#[test]
fn a_script_may_overwrite_a_guessed_row_whose_dot_is_of_another_region() {
    const MARK: &str = "for n = 1, 100 do redis.call('GET', 'other' .. string.rep(':', n)) end \
        for n = 0, 99 do redis.call('SET', 'job:' .. n, #redis.call('GET', 'job:' .. n)) end return 0";
    simulate(async {
        let world = &cluster(5, 32).await;
        // The other jobs are guessed to be like the first, whose dot is beyond the counters of their regions.
        for n in (0..100).chain([0; 200]) {
            let reply = send(world, 0, &format!("SET job:{n} new")).await;
            assert_eq!(reply, Reply::ok());
        }
        assert_eq!(counted(world, MARK, "due").await.0, Reply::Int(0));
        assert_eq!(send(world, 1, "GET job:99").await, Reply::bulk("3"));
        world.end();
    });
}
