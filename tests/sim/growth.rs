//! What commands cost on more nodes than replicas, and the rules that keep that low: rule 28 (early dots) and rule 29 (unlocked
//! reads). A simulated message takes 1 ms.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{FutureExt, join, join_all};
use redynamo::base::id::{Db, NodeId};
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::config::StrictDatabases;
use redynamo::env::{CallError, Env};
use redynamo::executor::scripts::script;
use redynamo::lua::Program;
use redynamo::node::Failover;
use redynamo::peer::{Action, CommandRequest, Request, Response, StepRequest, StepResponse};
use redynamo::replication::Task;
use redynamo::resp::Reply;
use simulator::clients::run_in_order;
use simulator::net::PendingCall;
use simulator::{World, assertions};
use tokio::time::{Instant, sleep};

use super::connections::{task_of, words};
use super::joined::action_of;
use super::scenarios::{config, coordinated_by, send, started};
use super::simulate;

pub const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub async fn cluster(nodes: usize, partitions: u16) -> Arc<World> {
    let mut config = config(nodes, 3, partitions);
    (config.spread, config.options.strict) = (false, StrictDatabases::All);
    config.options.sync_interval = Duration::from_secs(1_000);
    // A simulated sync would count as a round trip.
    config.sync = redynamo::storage::SyncPolicy::No;
    started(config, 1).await
}

/// Returns a key for each of `nodes`, which has taken it over and holds its leases.
pub async fn keys_at<const N: usize>(world: &World, nodes: [usize; N]) -> [String; N] {
    let keys = nodes.map(|at| coordinated_by(world, at).next().unwrap());
    for key in &keys {
        assert_eq!(send(world, 0, &format!("SET {key} 0")).await, Reply::ok());
    }
    for _ in 0..10 {
        send(world, 0, &format!("MGET {}", keys.join(" "))).await;
        sleep(ms(50)).await;
    }
    keys
}

pub fn script_task(text: &str, keys: &[&str], args: &[Bytes]) -> Task {
    let keys = Vec::from_iter(keys.iter().map(|it| Bytes::from(it.to_string())));
    let program = Arc::new(Program::new(text.to_owned().into()).unwrap()).into();
    script::build_eval_task(
        Db(0),
        Quorum::PLAIN,
        &program,
        false,
        None,
        &keys[0],
        (&keys, args),
    )
}

pub async fn eval(world: &World, at: usize, text: &str, keys: &[&str]) -> Reply {
    let task = script_task(text, keys, &[]);
    let executor = world.node(at).unwrap().0.executor.clone();
    let started = executor.start_atomic_cross_slot_task(task, ClientMode::Standalone);
    executor.await_finished(started).await.reply
}

pub fn intercept(
    world: &World,
    change: impl Fn(NodeId, Request, &dyn Fn(&Request) -> PendingCall) -> PendingCall
    + Send
    + Sync
    + 'static,
) {
    *world.net.interceptor.lock() = Some(Arc::new(move |(_, to), request, send| {
        change(to, request, send)
    }));
}

pub fn step_of(request: &Request) -> Option<&StepRequest> {
    match request {
        Request::Step(step) => Some(step),
        _ => None,
    }
}

fn respond(response: StepResponse) -> PendingCall {
    ready(Ok(Response::Step(Box::new(response)))).boxed()
}

/// Returns the round trips until the reply and all requests, for a command, two reads and a write of three keys, and a script.
async fn costs(nodes: usize, partitions: u16) -> Vec<(u128, usize)> {
    let world = cluster(nodes, partitions).await;
    let mut coordinators = (0..nodes).filter(|at| coordinated_by(&world, *at).next().is_some());
    let places = [(); 3].map(|()| coordinators.next().unwrap());
    let [a, b, c] = keys_at(&world, places).await;
    let (requests, mut costs, at) = (Arc::new(AtomicUsize::new(0)), Vec::new(), places[0]);
    let counted = requests.clone();
    intercept(&world, move |_, request, send| {
        counted.fetch_add(
            matches!(
                request,
                Request::Step(_) | Request::Command(_) | Request::Delta(_)
            )
            .into(),
            SeqCst,
        );
        send(&request)
    });
    let script = format!("redis.call('SET', KEYS[2], 1) return redis.call('SET', '{c}', 1)");
    for line in [
        format!("MGET {a} {b} {c}"),
        format!("SINTER {{{a}}} {{{b}}} {{{c}}}"),
        format!("SET {b} 1"),
        format!("MSET {a} 1 {b} 1 {c} 1"),
        script.clone(),
    ] {
        let mut samples = Vec::new();
        for _ in 0..20 {
            let began = Instant::now();
            let reply = if line == script {
                eval(&world, at, &line, &[&a, &b]).await
            } else {
                send(&world, at, &line).await
            };
            assert!(!reply.is_error(), "{reply:?}");
            let took = began.elapsed().as_millis();
            sleep(ms(30)).await;
            samples.push((took / 2, requests.swap(0, SeqCst)));
        }
        // A simulated disk adds a random delay.
        costs.push((
            samples.iter().map(|it| it.0).min().unwrap(),
            samples[1..].iter().map(|it| it.1).max().unwrap(),
        ));
    }
    world.end();
    costs
}

const COSTS: [(u128, usize); 5] = [(1, 2), (1, 2), (2, 5), (3, 18), (3, 14)];

#[test]
fn round_trips_and_messages_are_the_same_on_8_nodes_and_on_16() {
    for nodes in [8, 16] {
        assert_eq!(simulate(costs(nodes, 32)), COSTS, "{nodes} nodes");
    }
}

mod long {
    use super::{COSTS, costs, simulate};

    #[test]
    #[ignore = "long: a hundred nodes"]
    fn round_trips_and_messages_are_the_same_on_100_nodes() {
        assert_eq!(simulate(costs(100, 256)), COSTS);
    }
}

#[test]
fn steps_on_hot_keys_meet_at_one_runner() {
    simulate(async {
        let world = &cluster(5, 32).await;
        let keys = &keys_at(world, [0, 1, 2, 3]).await;
        // Each client's script has another first key, and so another coordinator.
        let client = |at: usize, calls| async move {
            for _ in 0..calls {
                let reply = eval(
                    world,
                    at,
                    "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])",
                    &[&keys[at], &keys[3]],
                )
                .await;
                assert!(matches!(reply, Reply::Int(_)), "{reply:?}");
            }
        };
        join_all((0..3).map(|at| client(at, 20))).await;
        let runners = Arc::new(parking_lot::Mutex::new(std::collections::BTreeSet::new()));
        let seen = runners.clone();
        intercept(world, move |_, request, send| {
            if let Some(StepRequest::Participate { runner, .. }) = step_of(&request) {
                seen.lock().insert(*runner);
            }
            send(&request)
        });
        join_all((0..3).map(|at| client(at, 20))).await;
        let runners = Vec::from_iter(runners.lock().clone());
        assert_eq!(runners.len(), 1);

        let runner = (0..5).find(|at| world.id(*at) == runners[0]).unwrap();
        let kill = async {
            sleep(ms(33)).await;
            world.crash(runner, simulator::world::Crash::Kill);
        };
        join(
            join_all(
                (0..3)
                    .filter(|at| *at != runner)
                    .take(2)
                    .map(|at| client(at, 20)),
            ),
            kill,
        )
        .await;
        assert_eq!(
            send(world, (runner + 1) % 5, &format!("GET {}", keys[3])).await,
            Reply::bulk("160")
        );
        world.end();
    });
}

#[test]
fn a_queue_that_numbers_its_jobs_needs_no_fetch_for_them() {
    const ADD: &str = "local id = redis.call('INCR', KEYS[2]) redis.call('HSET', 'job:' .. id, 'a', 1, 'b', 2) \
        redis.call('XADD', KEYS[3], '*', 'added', id) return redis.call('LPUSH', KEYS[1], id)";
    const TAKE: &str = "local id = redis.call('RPOP', KEYS[1]) redis.call('SET', 'job:' .. id .. ':lock', 1) \
        return redis.call('HINCRBY', 'job:' .. id, 'a', 1)";
    const FINISH: &str = "return redis.call('DEL', KEYS[2] .. ':lock', KEYS[2])";
    simulate(async {
        let world = &cluster(5, 32).await;
        let [list, counter, events] = &keys_at(world, [0, 1, 2]).await;
        send(world, 0, &format!("DEL {list} {events}")).await;
        for _ in 0..50 {
            eval(world, 0, ADD, &[list, counter, events]).await;
        }
        let fetches = Arc::new(AtomicUsize::new(0));
        let counted = fetches.clone();
        intercept(world, move |_, request, send| {
            counted.fetch_add(
                matches!(
                    action_of(&request),
                    Some(Action::LockAndReserve {
                        is_first: false,
                        ..
                    })
                )
                .into(),
                SeqCst,
            );
            send(&request)
        });
        for id in 1..60 {
            assert_eq!(
                eval(world, 0, ADD, &[list, counter, events]).await,
                Reply::Int(51)
            );
            assert_eq!(eval(world, 0, TAKE, &[list, counter]).await, Reply::Int(2));
            assert_eq!(
                eval(world, 0, FINISH, &[list, &format!("job:{id}"), counter]).await,
                Reply::Int(2)
            );
            assert!(fetches.swap(0, SeqCst) == 0 || id < 10, "job {id}");
        }
        world.end();
    });
}

#[test]
fn dots_that_steps_do_not_use_leave_no_gaps_in_the_clocks() {
    simulate(async {
        let world = &cluster(5, 32).await;
        let [a, b] = &keys_at(world, [1, 2]).await;
        let intervals = || -> usize {
            let replicas = (0..5).map(|at| world.node(at).unwrap().0.replica().clone());
            let clocks =
                replicas.flat_map(|it| Vec::from_iter(it.regions().map(|region| it.clock(region))));
            clocks
                .map(|clock| {
                    clock
                        .iter()
                        .map(|(_, intervals)| intervals.len())
                        .sum::<usize>()
                })
                .sum()
        };
        let before = intervals();
        let scripts = [
            "return 0",
            "return redis.call('INCR', KEYS[1])",
            "for i = 1, 9 do redis.call('INCR', KEYS[2]) end",
        ];
        let steps = async {
            for text in scripts.repeat(10) {
                assert!(!eval(world, 1, text, &[a, b]).await.is_error());
            }
        };
        // These end first, so the later steps have their region to themselves.
        let neighbours = async {
            for _ in 0..40 {
                send(world, 2, &format!("SET {{{b}}}other 1")).await;
            }
        };
        join(steps, neighbours).await;
        sleep(ms(200)).await;
        assert_eq!(intervals(), before);
        world.end();
    });
}

/// Runs a scenario, which returns whether its clients saw the right thing, without its bug and with it.
pub fn fails_only_with_bug(scenario: impl AsyncFn(&Arc<World>, bool) -> bool) {
    for has_bug in [false, true] {
        simulate(async {
            if has_bug {
                assertions::note_planted();
            }
            let world = cluster(5, 32).await;
            assert_eq!(scenario(&world, has_bug).await, !has_bug);
            *world.net.interceptor.lock() = None;
            world.end();
        });
    }
}

/// The bug: a participant whose keys were only read is not asked to prepare.
#[test]
fn a_step_does_not_commit_if_it_lost_a_lock_before_it_had_the_last() {
    fails_only_with_bug(async |world, has_bug| {
        let [first, source, target] = keys_at(world, [0, 1, 2]).await;
        let (reader, is_first) = (world.id(1), AtomicBool::new(true));
        intercept(world, move |to, request, send| match action_of(&request) {
            Some(Action::LockAndReserve { .. }) if to == reader && is_first.swap(false, SeqCst) => {
                send(&request)
                    .then(|answer| sleep(ms(500)).map(|()| answer))
                    .boxed()
            }
            Some(Action::Prepare { .. }) if to == reader && has_bug => respond(StepResponse::Done),
            None if matches!(step_of(&request), Some(StepRequest::IsRunning { .. })) => {
                respond(StepResponse::Declined)
            }
            _ => send(&request),
        });
        let other_client = async {
            sleep(ms(300)).await;
            send(world, 3, &format!("SET {source} 10")).await;
            assert_eq!(
                send(world, 3, &format!("GET {target}")).await,
                Reply::bulk("0")
            );
        };
        let copy =
            format!("return redis.call('INCRBY', '{target}', redis.call('GET', KEYS[2]) + 1)");
        join(eval(world, 0, &copy, &[&first, &source]), other_client)
            .await
            .0
            == Reply::Int(11)
    });
}

/// The bug: the participant releases them, and the write that gets them next makes the step look committed.
#[test]
fn dots_that_another_intent_names_are_not_issued_again() {
    fails_only_with_bug(async |world, has_bug| {
        let [a, b] = keys_at(world, [0, 1]).await;
        let healed = Instant::now() + ms(100);
        intercept(world, move |_, mut request, send| {
            if let Request::Step(step) = &mut request
                && Instant::now() < healed
            {
                match &mut **step {
                    StepRequest::Judge { .. }
                    | StepRequest::Participate {
                        action: Action::Prepare { .. },
                        ..
                    } => return ready(Err(CallError::NoAnswer)).boxed(),
                    StepRequest::Participate {
                        action: action @ Action::Leave,
                        ..
                    } if has_bug => *action = Action::Confirm,
                    _ => {}
                }
            }
            send(&request)
        });
        let neighbour = async {
            sleep(ms(50)).await;
            send(world, 1, &format!("SET {{{b}}}other 1")).await
        };
        assert_eq!(
            join(send(world, 0, &format!("MSET {a} 1 {b} 1")), neighbour).await,
            (Reply::ok(), Reply::ok())
        );
        send(world, 0, &format!("MGET {a} {b}")).await == Reply::array(["1"; 2].map(Reply::bulk))
    });
}

/// The bug: a coordinator says that its keys have never changed.
#[test]
fn a_read_without_locks_does_not_see_half_of_a_write() {
    read_beside_a_write("MGET", Reply::array(["1"; 2].map(Reply::bulk)));
    // This one needs both values together.
    read_beside_a_write("LCS", Reply::bulk("1"));
}

fn read_beside_a_write(command: &str, expected: Reply) {
    fails_only_with_bug(async |world, has_bug| {
        let [a, b] = keys_at(world, [0, 2]).await;
        let (slow, is_first, env) = (world.id(2), AtomicBool::new(true), world.node(0).unwrap().1);
        intercept(world, move |to, request, send| {
            if to != slow
                || !matches!(
                    (&request, step_of(&request)),
                    (Request::Command(CommandRequest::Batch { .. }), _)
                        | (_, Some(StepRequest::QueryUnlocked { .. }))
                )
                || !is_first.swap(false, SeqCst)
            {
                return send(&request);
            }
            let env = env.clone();
            Box::pin(async move {
                sleep(ms(60)).await;
                let mut answer = env.call(to, &request).await;
                match answer.as_mut().ok().filter(|_| has_bug) {
                    Some(Response::Step(response)) => {
                        if let StepResponse::UnchangedRows { micros, .. } = &mut **response {
                            *micros = u64::MAX;
                        }
                    }
                    Some(Response::Replies(batch)) => {
                        if let Response::Finished {
                            reply: Reply::Array(share),
                            ..
                        } = &mut batch.responses[0].1
                        {
                            *share.last_mut().unwrap() = Reply::Int(i64::MAX);
                        }
                    }
                    _ => {}
                }
                answer
            })
        });
        let write = async {
            sleep(ms(5)).await;
            send(world, 1, &format!("MSET {a} 1 {b} 1")).await
        };
        let (read, _) = join(send(world, 0, &format!("{command} {a} {b}")), write).await;
        read == expected
    });
}

#[test]
fn a_read_passes_a_lock_only_for_a_moment_and_not_after_the_prepare() {
    // Whether the response to the lock is slow, when the read comes, and whether it is answered at once.
    for (is_lock_slow, after, passes) in [(true, 8, true), (true, 20, false), (false, 8, false)] {
        simulate(async {
            let world = &cluster(5, 32).await;
            let [a, b] = keys_at(world, [0, 1]).await;
            intercept(world, move |_, request, send| match action_of(&request) {
                Some(Action::LockAndReserve { .. }) if is_lock_slow => send(&request)
                    .then(|answer| sleep(ms(60)).map(|()| answer))
                    .boxed(),
                Some(Action::Commit { .. }) => std::future::pending().boxed(),
                _ => send(&request),
            });
            let read = async {
                sleep(ms(after)).await;
                send(world, 1, &format!("GET {b}")).await
            };
            let (_, read) = join(send(world, 0, &format!("MSET {a} 1 {b} 1")), read).await;
            assert_eq!(
                read,
                Reply::bulk(if passes { "0" } else { "1" }),
                "{is_lock_slow} {after}"
            );
            world.end();
        });
    }
}

/// See rule 23 (power cuts). Here all keys have the same owners, but each coordinator has an intent of its own.
#[test]
fn a_pipeline_is_synced_only_if_one_of_its_commands_spans_intents() {
    simulate(async {
        let world = &started(config(3, 3, 32), 1).await;
        let [a, b, c] = keys_at(world, [0, 1, 2]).await;
        let is_synced = Arc::new(AtomicBool::new(false));
        let seen = is_synced.clone();
        intercept(world, move |_, request, send| {
            seen.fetch_or(
                matches!(action_of(&request), Some(Action::Prepare { .. })),
                SeqCst,
            );
            send(&request)
        });
        for (last, spans) in [
            (format!("SET {c} 1"), false),
            (format!("MSET {b} 1 {c} 1"), true),
        ] {
            let tasks =
                [format!("SET {a} 1"), format!("SET {b} 1"), last].map(|it| task_of(words(&it)));
            let results = run_in_order(
                &world.node(0).unwrap().0.executor,
                tasks.into(),
                ClientMode::Standalone,
            )
            .await;
            assert!(results.iter().all(|it| it.reply == Reply::ok()));
            assert_eq!(is_synced.load(SeqCst), spans);
        }
        world.end();
    });
}

/// A step reads one key and writes another. A client then overwrites the first under a new coordinator, and so comes after the step.
#[test]
fn a_read_does_not_pass_a_step_whose_other_lock_ended_with_a_handover() {
    read_after_a_handover(0);
    // A large step reserves its dots in a round trip of its own.
    read_after_a_handover(300_000);
}

fn read_after_a_handover(padding: usize) {
    simulate(async {
        let world = &cluster(5, 32).await;
        let [first, source, target] = keys_at(world, [0, 1, 2]).await;
        let nodes = Vec::from_iter((0..5).map(|at| (world.id(at), world.node(at).unwrap().0)));
        // Only the request that stops the reads of the target takes any time.
        *world.net.interceptor.lock() = Some(Arc::new(move |(from, to), request, _| {
            let node = nodes.iter().find(|it| it.0 == to).unwrap().1.clone();
            let is_slow = to == nodes[2].0
                && matches!(
                    action_of(&request),
                    Some(Action::Prepare { .. } | Action::Reserve { .. })
                );
            let answer = tokio::spawn(async move {
                if is_slow {
                    sleep(ms(60)).await;
                }
                node.answer_peer_request(from, request).await
            });
            answer.map(|it| Ok(it.unwrap())).boxed()
        }));
        let other_client = async {
            sleep(ms(2)).await;
            world
                .node(1)
                .unwrap()
                .0
                .gossip
                .fail_over(Failover::From(world.id(1)))
                .unwrap();
            assert_eq!(
                send(world, 1, &format!("SET {source} 10")).await,
                Reply::ok()
            );
            send(world, 2, &format!("GET {target}")).await
        };
        let copy = "return redis.call('INCRBY', KEYS[3], redis.call('GET', KEYS[2]) + 1)";
        let task = script_task(
            copy,
            &[&first, &source, &target],
            &[vec![0; padding].into()],
        );
        let runner = world.node(0).unwrap().0.executor.clone();
        let started = runner.start_atomic_cross_slot_task(task, ClientMode::Standalone);
        let (copied, read) = join(runner.await_finished(started), other_client).await;
        *world.net.interceptor.lock() = None;
        let serial_orders = [
            (Reply::Int(1), Reply::bulk("1")),
            (Reply::Int(11), Reply::bulk("0")),
        ];
        let replies = (copied.reply, read);
        assert!(serial_orders.contains(&replies), "{padding}: {replies:?}");
        world.end();
    });
}

#[test]
fn a_step_that_cannot_get_a_key_says_so_and_changes_nothing() {
    simulate(async {
        let world = &cluster(5, 32).await;
        let [a, held, free] = keys_at(world, [0, 1, 2]).await;
        // The participant keeps its lock for a runner that seems to be still at work.
        intercept(world, |_, request, send| match step_of(&request) {
            Some(StepRequest::IsRunning { .. }) => respond(StepResponse::Done),
            Some(StepRequest::Participate {
                action: Action::Commit { .. },
                ..
            }) => std::future::pending().boxed(),
            _ => send(&request),
        });
        assert_eq!(
            send(world, 0, &format!("MSET {a} 1 {held} 1")).await,
            Reply::ok()
        );
        assert_eq!(
            send(world, 2, &format!("MSET {free} 2 {held} 2")).await,
            Reply::error("NOREPLICAS not done: another command keeps these keys locked")
        );
        *world.net.interceptor.lock() = None;
        assert_eq!(
            send(world, 3, &format!("MGET {free} {held}")).await,
            Reply::array(["0", "1"].map(Reply::bulk))
        );
        world.end();
    });
}

#[test]
fn a_step_that_committed_without_its_participants_still_reaches_all_owners() {
    for loses_commit in [false, true] {
        simulate(async {
            let mut config = config(5, 3, 32);
            (config.options.strict, config.options.write_quorum) = (StrictDatabases::All, 3);
            let world = &started(config, 1).await;
            let [a, b] = keys_at(world, [0, 1]).await;
            intercept(world, move |_, request, send| match action_of(&request) {
                Some(Action::Prepare { .. }) if !loses_commit => {
                    send(&request).map(|_| Err(CallError::NoAnswer)).boxed()
                }
                Some(Action::Commit { .. }) => ready(Err(CallError::NoAnswer)).boxed(),
                _ => send(&request),
            });
            let add = "return redis.call('INCR', KEYS[1]) + redis.call('INCR', KEYS[2])";
            assert_eq!(eval(world, 0, add, &[&a, &b]).await, Reply::Int(2));
            simulator::check::converged(world).unwrap();
            assert_eq!(eval(world, 0, add, &[&a, &b]).await, Reply::Int(4));
            world.end();
        });
    }
}
