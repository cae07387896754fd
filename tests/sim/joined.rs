//! Scripts that contend for keys of several coordinators share rounds. See rule 27 (joined tasks).

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{FutureExt, join, join_all};
use redynamo::base::id::Db;
use redynamo::commands::core::outcome::CommandOutcome;
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::commands::resolve;
use redynamo::config::StrictDatabases;
use redynamo::env::{CallError, Env};
use redynamo::executor::scripts::script;
use redynamo::lua::Program;
use redynamo::peer::{Action, CommandRequest, Request, Response, StepRequest};
use redynamo::replication::{CommandResult, Task, arguments};
use redynamo::resp::Reply;
use simulator::net::PendingCall;
use simulator::world::Crash;
use simulator::{World, assertions};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::plants::steps::Bug;
use super::scenarios::{config, coordinated_by, send, started};
use super::{number, seed_count, simulate};

/// Adds a job and returns its id. It does not write its first key, and does not declare the job's.
const ADD: &str = "local id = redis.call('INCR', KEYS[2]) redis.call('HSET', 'job:' .. id, 'by', ARGV[1]) \
    if ARGV[1] == 'lists' then redis.call('KEYS', 'nothing') end \
    redis.call('RPUSH', KEYS[3], id) \
    if ARGV[1] == 'fails' then error('as asked') end \
    return id";
const CLIENTS: usize = 40;

/// Five nodes. Node 0 runs the scripts, node 1 coordinates the counter, and node 2 the list.
struct Queue {
    world: Arc<World>,
    /// Keys of node 0, in several regions.
    first_keys: Vec<String>,
    counter: String,
    list: String,
}

impl Queue {
    /// Returns a queue with one job, so that the script is known to end.
    async fn start(seed: u64) -> Queue {
        let mut config = config(5, 3, 32);
        (config.spread, config.options.strict) = (false, StrictDatabases::All);
        let world = started(config, seed).await;
        let [counter, list] = [1, 2].map(|at| coordinated_by(&world, at).next().unwrap());
        let first_keys = coordinated_by(&world, 0).take(7).collect();
        let queue = Queue {
            world,
            first_keys,
            counter,
            list,
        };
        let everywhere: String = (0..200).map(|n| format!(" other:{n} 1")).collect();
        assert_eq!(
            send(&queue.world, 0, &format!("MSET{everywhere}")).await,
            Reply::ok()
        );
        assert_eq!(queue.add(0, "first").await.unwrap().reply, Reply::Int(1));
        queue
    }

    fn first_key(&self, client: usize) -> &String {
        &self.first_keys[client % self.first_keys.len()]
    }

    /// Returns `None` if the client's node is killed.
    async fn add(&self, client: usize, name: &str) -> Option<CommandResult> {
        let (node, env) = self.world.node(client % 5)?;
        let first = self.first_key(client);
        let keys = [first, &self.counter, &self.list].map(|it| Bytes::from(it.clone()));
        let (program, args) = (
            Arc::new(Program::new(ADD.into()).unwrap()).into(),
            [Bytes::from(name.to_owned())],
        );
        let task = script::build_eval_task(
            Db(0),
            Quorum::PLAIN,
            &program,
            false,
            None,
            &keys[0],
            (&keys, &args),
        );
        let (executor, (tell, told)) = (node.executor.clone(), oneshot::channel());
        drop(node);
        env.spawn(Box::pin(async move {
            let started = executor.start_atomic_cross_slot_task(task, ClientMode::Standalone);
            drop(tell.send(executor.await_finished(started).await));
        }));
        told.await.ok()
    }

    async fn add_from_all_clients(&self) -> Vec<Option<CommandResult>> {
        join_all(
            (0..CLIENTS).map(|client| async move { self.add(client, &client.to_string()).await }),
        )
        .await
    }

    /// Returns who added each job, after checking that counter, list and jobs agree.
    async fn authors(&self, at: usize) -> Vec<Bytes> {
        let Reply::Array(ids) = send(&self.world, at, &format!("LRANGE {} 0 -1", self.list)).await
        else {
            panic!("the list cannot be read")
        };
        assert_eq!(
            ids,
            Vec::from_iter((1..=ids.len()).map(|id| Reply::bulk(id.to_string())))
        );
        assert_eq!(
            send(&self.world, at, &format!("GET {}", self.counter)).await,
            Reply::bulk(ids.len().to_string())
        );
        let author = async |id| match send(&self.world, at, &format!("HGET job:{id} by")).await {
            Reply::Bulk(name) => name,
            other => panic!("job {id}: {other:?}"),
        };
        join_all((1..=ids.len()).map(author)).await
    }

    /// Returns whether no client has two jobs, and each reply tells the truth.
    async fn agrees_with(&self, at: usize, results: &[Option<CommandResult>]) -> bool {
        let authors = self.authors(at).await;
        BTreeSet::from_iter(&authors).len() == authors.len()
            && results.iter().enumerate().all(|(client, result)| {
                let id = authors
                    .iter()
                    .position(|it| *it == client.to_string())
                    .map(|at| Reply::Int(at as i64 + 1));
                result.as_ref().is_none_or(|it| match it.outcome {
                    CommandOutcome::Done => id.as_ref() == Some(&it.reply),
                    CommandOutcome::NotDone(_) => id.is_none(),
                    CommandOutcome::Unknown(_) => true,
                })
            })
    }

    /// Counts the commits of the counter from now on.
    fn count_commits(&self) -> Arc<AtomicUsize> {
        let (commits, coordinator) = (Arc::new(AtomicUsize::new(0)), self.world.id(1));
        let counted = commits.clone();
        let intercept = move |(_, to), request: Request, send: &dyn Fn(&Request) -> PendingCall| {
            counted.fetch_add(
                (to == coordinator && matches!(action_of(&request), Some(Action::Commit { .. })))
                    .into(),
                SeqCst,
            );
            send(&request)
        };
        *self.world.net.interceptor.lock() = Some(Arc::new(intercept));
        commits
    }
}

pub fn action_of(request: &Request) -> Option<&Action> {
    let Request::Step(step) = request else {
        return None;
    };
    let StepRequest::Participate { action, .. } = &**step else {
        return None;
    };
    Some(action)
}

#[track_caller]
fn assert_served(results: &[Option<CommandResult>], seed: u64) {
    for result in results.iter().flatten() {
        assert!(
            matches!(result.reply, Reply::Int(_)),
            "seed {seed}: {:?}",
            result.reply
        );
    }
}

#[test]
fn forty_scripts_on_one_queue_take_a_few_commits() {
    simulate(async {
        let queue = Queue::start(1).await;
        let commits = queue.count_commits();
        let results = queue.add_from_all_clients().await;
        assert_served(&results, 1);
        assert!((1..=4).contains(&commits.load(SeqCst)), "{commits:?}");
        // A forwarding node that loses the reply looks for it in the region of the first key.
        for (client, result) in results
            .iter()
            .flatten()
            .enumerate()
            .filter(|it| it.0 % 5 != 0)
        {
            let home = queue
                .world
                .config
                .partitions
                .of_key(queue.first_key(client).as_bytes());
            assert!(
                result.wrote.all().iter().any(|it| it.0.partition == home),
                "client {client}"
            );
        }
        assert!(queue.agrees_with(4, &results).await);
        queue.world.end();
    });
}

#[test]
fn a_script_that_fails_or_lists_keys_does_not_fail_its_round() {
    simulate(async {
        let queue = Queue::start(1).await;
        let commits = queue.count_commits();
        let (results, (failed, listed)) = join(
            queue.add_from_all_clients(),
            join(queue.add(1, "fails"), queue.add(2, "lists")),
        )
        .await;
        assert!(failed.unwrap().reply.is_error());
        assert_served(&[listed], 1);
        assert_served(&results, 1);
        assert!((2..=6).contains(&commits.load(SeqCst)), "{commits:?}");
        assert!(queue.agrees_with(4, &results).await);
        // As in Redis, a script keeps what it wrote before its error.
        assert_eq!(queue.authors(4).await.len(), CLIENTS + 3);
        queue.world.end();
    });
}

#[test]
fn joined_scripts_whose_replies_are_lost_run_once_and_are_answered() {
    for bug in [None, Some(Bug::RepliesForgotten)] {
        simulate(async {
            if bug.is_some() {
                assertions::note_planted();
            }
            let (queue, forwarded) = (Queue::start(1).await, AtomicUsize::new(0));
            let intercept = move |_,
                                  request: Request,
                                  send: &dyn Fn(&Request) -> PendingCall|
                  -> PendingCall {
                let commands = match &request {
                    Request::Command(CommandRequest::Execute { .. }) => 1,
                    Request::Command(CommandRequest::Batch { commands, .. }) => commands.len(),
                    _ => 0,
                };
                let is_lost = commands > 0 && forwarded.fetch_add(commands, SeqCst) < 2 * CLIENTS;
                Box::pin(send(&request).map(move |mut answer| {
                    if is_lost && matches!(answer, Ok(Response::Step(_) | Response::Replies(_))) {
                        return Err(CallError::NoAnswer);
                    }
                    if let Ok(Response::Step(response)) = &mut answer {
                        bug.inspect(|it| it.on_response(response));
                    }
                    answer
                }))
            };
            *queue.world.net.interceptor.lock() = Some(Arc::new(intercept));
            let results = queue.add_from_all_clients().await;
            *queue.world.net.interceptor.lock() = None;
            assert_served(&results, 1);
            assert_eq!(queue.agrees_with(4, &results).await, bug.is_none());
            queue.world.end();
        });
    }
}

#[test]
fn joined_scripts_share_an_unknown_outcome_and_do_not_run_again() {
    simulate(async {
        let queue = Queue::start(1).await;
        let (runner, counter, prepares) =
            (queue.world.id(0), queue.world.id(1), AtomicUsize::new(0));
        // The runner gets no answer to its first prepare, and no node can ask for the outcome.
        let intercept = move |link,
                              request: Request,
                              send: &dyn Fn(&Request) -> PendingCall|
              -> PendingCall {
            match action_of(&request) {
                Some(Action::Prepare { .. })
                    if link == (runner, counter) && prepares.fetch_add(1, SeqCst) == 0 =>
                {
                    send(&request).map(|_| Err(CallError::NoAnswer)).boxed()
                }
                None if matches!(&request, Request::Step(it) if matches!(**it, StepRequest::Judge { .. })) => {
                    ready(Err(CallError::NoAnswer)).boxed()
                }
                _ => send(&request),
            }
        };
        *queue.world.net.interceptor.lock() = Some(Arc::new(intercept));
        let queue = &queue;
        let results = join_all(
            (0..CLIENTS).map(|client| async move { queue.add(0, &client.to_string()).await }),
        )
        .await;
        *queue.world.net.interceptor.lock() = None;
        sleep(Duration::from_secs(10)).await;
        assert!(queue.agrees_with(4, &results).await);
        assert!(
            results
                .iter()
                .flatten()
                .filter(|it| matches!(it.outcome, CommandOutcome::Unknown(_)))
                .count()
                > 1
        );
        queue.world.end();
    });
}

#[test]
fn each_script_runs_once_whichever_node_is_killed_during_its_round() {
    let first = number("REDYNAMO_FIRST").unwrap_or_default();
    for seed in first..first + seed_count(20) {
        simulate(async {
            let (queue, victim) = (Queue::start(seed).await, [0, 0, 1, 2, 3][seed as usize % 5]);
            let kill = async {
                sleep(Duration::from_millis(queue.world.below(60))).await;
                queue.world.crash(victim, Crash::Kill);
            };
            let (results, ()) = join(queue.add_from_all_clients(), kill).await;
            sleep(Duration::from_secs(5)).await;
            assert!(queue.agrees_with(4, &results).await, "seed {seed}");
            assert_served(&results, seed);
            queue.world.end();
        });
    }
}

/// Starts an `MSET` of two new keys at node 0 for each of `others`, which coordinates the second.
fn start_writes(world: &World, others: &[usize]) -> Vec<JoinHandle<CommandResult>> {
    let executor = world.node(0).unwrap().0.executor.clone();
    let start = |(client, other): (usize, &usize)| {
        let [own, far] = [0, *other].map(|at| coordinated_by(world, at).nth(10 + client).unwrap());
        let args = arguments([
            "MSET".into(),
            own.into(),
            "1".into(),
            far.into(),
            "1".into(),
        ]);
        let started = executor.start(Task::new(
            resolve(&args).unwrap(),
            args,
            Db(0),
            Quorum::PLAIN,
        ));
        let executor = executor.clone();
        tokio::spawn(async move { executor.await_finished(started).await })
    };
    others.iter().enumerate().map(start).collect()
}

#[test]
fn writes_on_different_keys_that_arrive_together_take_one_commit_and_learn_only_their_own_dots() {
    simulate(async {
        let queue = Queue::start(1).await;
        let commits = queue.count_commits();
        let results = join_all(start_writes(&queue.world, &[1; 20])).await;
        assert_eq!(commits.load(SeqCst), 1);
        for result in results.into_iter().skip(1).map(Result::unwrap) {
            assert_eq!((&result.reply, result.wrote.all().len()), (&Reply::ok(), 2));
        }
        queue.world.end();
    });
}

#[test]
fn a_coordinator_that_hangs_holds_up_only_briefly_the_writes_that_do_not_need_it() {
    for others in [[1, 2, 2, 2], [2, 2, 1, 2]] {
        simulate(async {
            let queue = Queue::start(1).await;
            queue.world.set_paused(1, true);
            let running = start_writes(&queue.world, &others);
            sleep(queue.world.config.options.peer_timeout / 2).await;
            for (write, other) in running.iter().zip(others) {
                assert_eq!(write.is_finished(), other == 2, "{others:?}");
            }
            queue.world.set_paused(1, false);
            for result in join_all(running).await {
                assert_eq!(result.unwrap().reply, Reply::ok());
            }
            queue.world.end();
        });
    }
}

#[test]
fn a_joined_script_learns_the_dots_of_the_keys_that_it_does_not_declare() {
    simulate(async {
        let queue = Queue::start(1).await;
        for result in queue.add_from_all_clients().await.into_iter().flatten() {
            let Reply::Int(id) = result.reply else {
                panic!("{result:?}")
            };
            let job = queue
                .world
                .config
                .partitions
                .of_key(format!("job:{id}").as_bytes());
            assert!(
                result.wrote.all().iter().any(|it| it.0.partition == job),
                "job {id}"
            );
        }
        queue.world.end();
    });
}
