//! A runner keeps the rows of keys that it uses round after round, and locks them again before their clients return. See rule 30
//! (kept rows). `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose the seeds.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use futures_util::future::{FutureExt, join, join_all, join3};
use parking_lot::Mutex;
use redynamo::base::rng::Rng;
use redynamo::commands::core::outcome::CommandOutcome;
use redynamo::commands::core::session::ClientMode;
use redynamo::env::Env;
use redynamo::model::RowKey;
use redynamo::peer::{Found, Response, StepResponse};
use redynamo::replication::{CommandResult, Task};
use redynamo::resp::Reply;
use simulator::{World, assertions, nemesis};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::connections::{task_of, words};
use super::growth::{cluster, eval, fails_only_with_bug, intercept, keys_at, ms, script_task};
use super::scenarios::send;
use super::serializable::{Case, HEALING, Keys, Shape, TIMEOUT, has_step_faults, is_calm};
use super::step_faults::StepFaults;
use super::{number, seed_count, simulate};

/// Takes the next number, which determines all that it reads except the field `outside`. The two sets stay equal.
const NEXT: &str = "local n = redis.call('INCR', KEYS[1]) \
    redis.call('RPUSH', KEYS[2], n) redis.call('HSET', KEYS[3], n, ARGV[1] or '') redis.call('ZADD', KEYS[4], n, n % 40) \
    for _, set in ipairs({KEYS[5], KEYS[6]}) do \
        if n % 50 == 0 then redis.call('DEL', set) end redis.call('SADD', set, n) \
    end \
    return {n, tonumber(redis.call('HGET', KEYS[3], 'outside') or 0), n > 40 and tonumber(redis.call('LPOP', KEYS[2])) or 0, \
        tonumber(redis.call('ZRANGE', KEYS[4], 0, 0, 'WITHSCORES')[2]), redis.call('HEXISTS', KEYS[3], n - 1), \
        redis.call('SISMEMBER', KEYS[5], n - 1)}";

/// Checks a reply to [`NEXT`]. Returns its number and the field `outside`.
fn check_reply(reply: &Reply) -> (i64, i64) {
    let Reply::Array(all) = reply else {
        panic!("{reply:?}")
    };
    let [Reply::Int(n), Reply::Int(outside), rest @ ..] = &all[..] else {
        panic!("{reply:?}")
    };
    let expected = [
        (n - 40).max(0),
        (n - 39).max(1),
        (*n > 1).into(),
        (*n > 1 && n % 50 != 0).into(),
    ];
    assert_eq!(rest, expected.map(Reply::Int), "number {n}");
    (*n, *outside)
}

/// Returns the keys of a queue that node 0 has just used many times, for a client of node 4.
pub async fn busy_queue(world: &World) -> [String; 6] {
    let [a, b, c, d] = keys_at(world, [0, 1, 2, 3]).await;
    let keys = [
        (&a, "n"),
        (&b, "list"),
        (&c, "hash"),
        (&d, "zset"),
        (&a, "set"),
        (&b, "set"),
    ]
    .map(|(at, name)| format!("{{{at}}}{name}"));
    for _ in 0..5 {
        join(next(world, &keys), next(world, &keys)).await;
    }
    for _ in 0..100 {
        next(world, &keys).await;
    }
    keys
}

pub async fn next(world: &World, keys: &[String; 6]) -> (i64, i64) {
    check_reply(&eval(world, 4, NEXT, &keys.each_ref().map(String::as_str)).await)
}

fn edit_found(world: &World, edit: impl Fn(&mut Found) + Clone + Send + Sync + 'static) {
    intercept(world, move |_, request, send| {
        let edit = edit.clone();
        Box::pin(send(&request).map(move |mut answer| {
            if let Ok(Response::Step(response)) = &mut answer
                && let StepResponse::Read { found, .. } = &mut **response
            {
                found.iter_mut().for_each(edit);
            }
            answer
        }))
    });
}

#[test]
fn a_client_of_hot_keys_waits_neither_for_their_locks_nor_for_their_elements() {
    simulate(async {
        let world = &cluster(5, 32).await;
        let (keys, elements) = (busy_queue(world).await, Arc::new(AtomicUsize::new(0)));
        let counted = elements.clone();
        edit_found(world, move |found| {
            if let Found::Rows { rows, .. } = found {
                // The sets have just been deleted, and such a key is not kept.
                let is_counted = |row: &Bytes| {
                    !RowKey::is_head(row)
                        && !RowKey::decode(row.clone()).unwrap().key.ends_with(b"}set")
                };
                counted.fetch_add(rows.iter().filter(|it| is_counted(&it.0)).count(), SeqCst);
            }
        });
        let mut round_trips = Vec::new();
        for _ in 0..30 {
            let began = Instant::now();
            next(world, &keys).await;
            round_trips.push(began.elapsed().as_millis() / 2);
        }
        // One to the runner, and two for the prepare. A simulated disk adds a random delay.
        assert_eq!(
            (round_trips.iter().min(), elements.load(SeqCst)),
            (Some(&3), 0)
        );
        world.end();
    });
}

#[test]
fn a_write_to_a_hot_key_waits_for_one_round_at_most() {
    simulate(async {
        let world = &cluster(5, 32).await;
        let (keys, number) = (busy_queue(world).await, Cell::new(110));
        let queue = async {
            while number.get() < 200 {
                number.set(next(world, &keys).await.0);
            }
        };
        let others = async {
            while number.get() < 200 {
                let before = number.get();
                assert!(
                    !send(world, 2, &format!("HINCRBY {} outside 1", keys[2]))
                        .await
                        .is_error()
                );
                // The reply of the round before may have been on its way.
                assert!(number.get() <= before + 2);
                sleep(ms(world.below(40))).await;
            }
        };
        join(queue, others).await;
        world.end();
    });
}

/// The bug: the runner does not notice that the digest has changed.
#[test]
fn a_runner_drops_its_rows_when_another_node_has_written_the_key() {
    fails_only_with_bug(async |world, has_bug| {
        let (keys, heads) = (
            busy_queue(world).await,
            Arc::new(Mutex::new(BTreeMap::new())),
        );
        sleep(ms(100)).await;
        edit_found(world, move |found| {
            if let Found::Rows { rows, .. } = found
                && let [(row, cell)] = &mut rows[..]
                && RowKey::is_head(row)
                && has_bug
            {
                *cell = heads
                    .lock()
                    .entry(row.clone())
                    .or_insert(cell.clone())
                    .clone();
            }
        });
        let named = [&keys[0][..], &keys[2]];
        let read = "return redis.call('HGET', KEYS[2], 'outside')";
        // The first call of a script runs alone.
        for _ in 0..2 {
            assert_eq!(eval(world, 0, read, &named).await, Reply::Nil);
        }
        send(world, 2, &format!("HSET {} outside 1", keys[2])).await;
        eval(world, 0, read, &named).await == Reply::bulk("1")
    });
}

/// Returns `None` if the node is down, or does not answer.
async fn run_at(world: &World, at: usize, task: Task) -> Option<CommandResult> {
    let (node, env) = world.node(at).filter(|_| world.serves(at))?;
    let (tell, told) = oneshot::channel();
    env.spawn(Box::pin(async move {
        let started = node
            .executor
            .start_atomic_cross_slot_task(task, ClientMode::Standalone);
        drop(
            tell.send(
                node.executor
                    .await_finished(started)
                    .await
                    .fetch_whole_reply()
                    .await,
            ),
        );
    }));
    timeout(TIMEOUT, told).await.ok()?.ok()
}

/// What the clients of a queue have been told.
#[derive(Default)]
struct QueueHistory {
    keys: [String; 6],
    calls: Cell<u64>,
    /// The number that each call got; `None` if it was refused.
    numbers: RefCell<BTreeMap<String, Option<i64>>>,
    last_number: Cell<i64>,
    last_outside: Cell<i64>,
}

impl QueueHistory {
    /// Returns whether the call succeeded.
    async fn try_next(&self, world: &World, at: usize) -> bool {
        let name = format!("call {}", self.calls.replace(self.calls.get() + 1));
        let before = (self.last_number.get(), self.last_outside.get());
        let task = script_task(
            NEXT,
            &self.keys.each_ref().map(String::as_str),
            &[name.clone().into()],
        );
        let number = match run_at(world, at, task)
            .await
            .map(|it| (it.outcome, it.reply))
        {
            Some((CommandOutcome::Done, reply)) => {
                let (number, outside) = check_reply(&reply);
                assert!(
                    number > before.0 && outside >= before.1,
                    "{reply:?} after {before:?}"
                );
                self.last_number.update(|it| it.max(number));
                Some(number)
            }
            Some((CommandOutcome::NotDone(_), _)) => None,
            _ => return false,
        };
        self.numbers.borrow_mut().insert(name, number);
        number.is_some()
    }

    async fn contend(&self, world: &World, is_calm: bool) {
        let end = Instant::now() + world.config.chaos;
        let ask = async |line: String| {
            sleep(ms(1 + world.below(200))).await;
            let at = world.below(world.len() as u64) as usize;
            run_at(world, at, task_of(words(&line)))
                .await
                .map(|it| it.reply)
                .filter(|it| !it.is_error())
        };
        let client = async |at| {
            while Instant::now() < end {
                let is_done = self.try_next(world, at).await;
                assert!(is_done || !is_calm, "a call failed without any fault");
                if !is_done || world.below(16) == 0 {
                    sleep(ms(1 + world.below(800))).await;
                }
            }
        };
        let writer = async {
            while Instant::now() < end {
                if let Some(Reply::Int(value)) =
                    ask(format!("HINCRBY {} outside 1", self.keys[2])).await
                {
                    self.last_outside.set(value);
                }
            }
        };
        let reader = async {
            while Instant::now() < end {
                let first = world.below(2) as usize;
                if let Some(reply) = ask(format!(
                    "SDIFF {} {}",
                    self.keys[4 + first],
                    self.keys[5 - first]
                ))
                .await
                {
                    assert_eq!(reply.into_whole(), Reply::Set(Vec::new()));
                }
            }
        };
        join3(
            join_all((0..world.config.nodes).map(client)),
            writer,
            reader,
        )
        .await;
    }

    async fn check_each_call_ran_as_told(&self, world: &World, at: usize) {
        assert!(
            self.try_next(world, at).await,
            "a call failed after all was healed"
        );
        let fields: String = (1..=self.last_number.get())
            .map(|n| format!(" {n}"))
            .collect();
        let Reply::Array(names) = send(world, at, &format!("HMGET {}{fields}", self.keys[2]))
            .await
            .into_whole()
        else {
            panic!("the hash cannot be read")
        };
        let mut stored = BTreeMap::new();
        for (number, name) in (1..).zip(names) {
            let Reply::Bulk(name) = name else {
                panic!("number {number} is lost")
            };
            assert_eq!(stored.insert(name, number), None, "a call ran twice");
        }
        for (name, number) in self.numbers.borrow().iter() {
            assert_eq!(stored.get(name.as_bytes()), number.as_ref(), "{name}");
        }
    }
}

#[test]
fn a_busy_queue_is_strictly_serializable() {
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    let seeds = first..first + seed_count(20);
    let failed = seeds.filter(|&seed| {
        std::panic::catch_unwind(|| simulate(run_queue_under_faults(seed))).is_err()
    });
    assert_eq!(Vec::from_iter(failed), [0u64; 0]);
}

/// Many tasks wait for the same round here, so the order in which they wake shows.
#[test]
fn a_seed_replays_the_same_history_of_a_busy_queue() {
    for seed in 1..4 {
        let [first, others @ ..] = [(); 4].map(|()| simulate(run_queue_under_faults(seed)));
        assert!(others.iter().all(|it| *it == first), "seed {seed}");
    }
}

/// Returns the number that each call got.
async fn run_queue_under_faults(seed: u64) -> BTreeMap<String, Option<i64>> {
    let mut rng = Rng::new(seed);
    let mut config = Case::new(Shape::Strict, Keys::Anywhere, seed).draw(&mut rng);
    // A round does not wait for clients that are far away.
    config.faults.weather.delay_ms = 1 + rng.below(4);
    let world = &World::new(config, rng.fork(), None);
    world.start_all();
    world
        .net
        .interceptor
        .lock()
        .get_or_insert_with(|| Arc::new(|_, request, send| send(&request)));
    let step_faults = StepFaults::install(world, None);
    assert!(world.settled(HEALING).await);
    let keys = ["n", "list", "hash", "zset", "one", "other"].map(|name| format!("{seed}:{name}"));
    let history = QueueHistory {
        keys,
        ..Default::default()
    };
    let faults = nemesis::unleash(world);
    tokio::select! {
        biased;
        () = history.contend(world, is_calm(seed)) => {}
        () = step_faults.inject(world), if has_step_faults(seed) => {}
    }
    drop(faults);
    step_faults.end();
    world.calm();
    world.rests(HEALING).await.unwrap();
    assert!(world.settled(HEALING).await);
    sleep(ms(2_000) + 4 * world.config.options.max_skew).await;
    history
        .check_each_call_ran_as_told(world, world.members()[0])
        .await;
    world.end();
    assert_eq!(Vec::from_iter(assertions::take()), [""; 0]);
    assert_eq!(world.oracle.lock().violations(), [""; 0]);
    history.numbers.into_inner()
}
