//! What each prediction of a runner saves, on the load that it was made for. `src/replication/step/predictions/mod.rs` has the
//! figures with it and without it; each limit here lies between the two.

use std::sync::Arc;

use futures_util::future::{FutureExt, join_all};
use parking_lot::Mutex;
use redynamo::peer::{Found, Request, Response, StepResponse};
use redynamo::resp::Reply;
use simulator::World;
use tokio::time::Instant;

use super::growth::{cluster, eval, intercept, keys_at};
use super::hot_keys::{busy_queue, next};
use super::scenarios::send;
use super::simulate;

const ADD: &str = "local id = redis.call('INCR', KEYS[2]) redis.call('HSET', 'job:' .. id, 'a', 1, 'b', 2) \
    redis.call('XADD', KEYS[3], '*', 'added', id) return redis.call('LPUSH', KEYS[1], id)";
const TAKE: &str = "local id = redis.call('RPOP', KEYS[1]) redis.call('SET', 'job:' .. id .. ':lock', 1) \
    return redis.call('HINCRBY', 'job:' .. id, 'a', 1)";
const FINISH: &str = "redis.call('INCR', KEYS[1]) redis.call('INCR', KEYS[3]) return redis.call('DEL', KEYS[2] .. ':lock', KEYS[2])";

/// The cost of one script call.
#[derive(Debug, Default, Clone, Copy)]
struct CallCost {
    /// The simulated time of the whole load, divided by its calls.
    millis: f64,
    requests: f64,
    /// The rows that peers have sent to runners.
    rows: f64,
}

/// Runs `load`, which makes so many `calls`, and ends the world.
async fn cost_of(world: &World, calls: u32, load: impl Future<Output = ()>) -> CallCost {
    let (total, share) = (
        Arc::new(Mutex::new(CallCost::default())),
        1.0 / f64::from(calls),
    );
    let counted = total.clone();
    intercept(world, move |_, request, send| {
        if matches!(
            request,
            Request::Step(_) | Request::Command(_) | Request::Delta(_)
        ) {
            counted.lock().requests += share;
        }
        let counted = counted.clone();
        Box::pin(send(&request).inspect(move |answer| {
            if let Ok(Response::Step(response)) = answer
                && let StepResponse::Read { found, .. } = &**response
            {
                for found in found {
                    if let Found::Rows { rows, .. } = found {
                        counted.lock().rows += share * rows.len() as f64;
                    }
                }
            }
        }))
    });
    let began = Instant::now();
    load.await;
    let cost = CallCost {
        millis: began.elapsed().as_millis() as f64 * share,
        ..*total.lock()
    };
    println!("{cost:.1?}");
    world.end();
    cost
}

#[test]
fn footprints_speed_up_a_queue_that_numbers_its_jobs() {
    let cost = simulate(async {
        let world = &cluster(5, 32).await;
        let [list, counter, events] = &keys_at(world, [0, 1, 2]).await;
        send(world, 0, &format!("DEL {list} {events}")).await;
        for _ in 0..20 {
            eval(world, 0, ADD, &[list, counter, events]).await;
        }
        let jobs = async |count| {
            for _ in 0..count {
                assert_eq!(
                    eval(world, 0, ADD, &[list, counter, events]).await,
                    Reply::Int(21)
                );
                assert_eq!(eval(world, 0, TAKE, &[list, counter]).await, Reply::Int(2));
            }
        };
        jobs(20).await;
        cost_of(world, 200, jobs(100)).await
    });
    assert!(cost.millis < 10.2, "{cost:?}");
}

#[test]
fn derived_keys_speed_up_jobs_that_finish_out_of_order() {
    let cost = simulate(async {
        let world = &cluster(5, 32).await;
        let [first, counter] = &keys_at(world, [0, 1]).await;
        let job = |n: u32| format!("job:{}", n * 37 % 127);
        let stored: String = (0..120)
            .map(|n| format!(" {0} 1 {0}:lock 1", job(n)))
            .collect();
        assert_eq!(send(world, 0, &format!("MSET{stored}")).await, Reply::ok());
        let finish = async |jobs: std::ops::Range<u32>| {
            for n in jobs {
                assert_eq!(
                    eval(world, 0, FINISH, &[first, &job(n), counter]).await,
                    Reply::Int(2)
                );
            }
        };
        finish(0..20).await;
        cost_of(world, 100, finish(20..120)).await
    });
    assert!(cost.millis < 9.5, "{cost:?}");
}

#[test]
fn kept_rows_spare_a_busy_queue_from_fetching_its_collections() {
    let cost = simulate(async {
        let world = &cluster(5, 32).await;
        let keys = busy_queue(world).await;
        let load = async {
            for _ in 0..100 {
                next(world, &keys).await;
            }
        };
        cost_of(world, 100, load).await
    });
    assert!(cost.rows < 30.0, "{cost:?}");
}

#[test]
fn a_shared_runner_speeds_up_scripts_that_contend_from_three_nodes() {
    const COUNT: &str = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])";
    let cost = simulate(async {
        let world = &cluster(5, 32).await;
        let keys = &keys_at(world, [0, 1, 2, 3]).await;
        let client = async |at: usize| {
            for _ in 0..20 {
                let reply = eval(world, at, COUNT, &[&keys[at], &keys[3]]).await;
                assert!(matches!(reply, Reply::Int(_)), "{reply:?}");
            }
        };
        let load = async || drop(join_all((0..12).map(|n| client(n % 3))).await);
        load().await;
        cost_of(world, 240, load()).await
    });
    assert!(cost.millis < 1.2, "{cost:?}");
}
