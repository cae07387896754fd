//! The batches in which a node forwards the commands of different clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{join_all, ready};
use redynamo::base::id::Db;
use redynamo::commands::core::session::Quorum;
use redynamo::commands::resolve;
use redynamo::peer::env::CallError;
use redynamo::peer::{CommandRequest, Request, Response, StepRequest};
use redynamo::replication::Task;
use redynamo::resp::{Arguments, Reply};
use simulator::World;
use simulator::clients::is_forwarding;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::growth::{intercept, step_of};
use super::scenarios::{config, coordinated_by, send, started};
use super::simulate;

const CLIENTS: usize = 32;

/// Returns a cluster, and keys with the value 0 that node 0 reads under its leases.
async fn with_keys(seed: u64) -> (Arc<World>, Vec<String>) {
    let world = started(config(3, 3, 8), seed).await;
    let keys = Vec::from_iter(coordinated_by(&world, 0).take(CLIENTS));
    for key in &keys {
        assert_eq!(send(&world, 1, &format!("SET {key} 0")).await, Reply::ok());
    }
    for _ in 0..10 {
        send(&world, 1, &format!("GET {}", keys[0])).await;
        sleep(Duration::from_millis(100)).await;
    }
    (world, keys)
}

/// Starts commands at node 1, as clients do whose requests one poll brings.
fn start_all(world: &World, lines: impl Iterator<Item = String>) -> Vec<JoinHandle<Reply>> {
    let executor = world.node(1).unwrap().0.executor.clone();
    let start = |line: String| {
        let args = Arguments::from_iter(line.split(' ').map(|it| Bytes::from(it.to_owned())));
        let task = Task::new(resolve(&args).unwrap(), args, Db(0), Quorum::PLAIN);
        let (started, executor) = (executor.start(task), executor.clone());
        tokio::spawn(async move { executor.await_finished(started).await.reply })
    };
    lines.map(start).collect()
}

/// Reads the keys at even positions, and increments the others.
fn mixed(keys: &[String]) -> impl Iterator<Item = String> {
    let names = ["GET", "INCR"].into_iter().cycle();
    names.zip(keys).map(|(name, key)| format!("{name} {key}"))
}

async fn assert_mixed_replies(running: Vec<JoinHandle<Reply>>) {
    for (at, reply) in join_all(running).await.into_iter().enumerate() {
        assert_eq!(reply.unwrap(), [Reply::bulk("0"), Reply::Int(1)][at % 2]);
    }
}

fn is_accept(request: &Request) -> bool {
    matches!(step_of(request), Some(StepRequest::AcceptNumbered { .. }))
}

#[test]
fn the_commands_of_one_poll_take_one_request_and_one_round() {
    simulate(async {
        let (world, keys) = with_keys(1).await;
        let counts = Arc::new([0, 0].map(AtomicUsize::new));
        let counted = counts.clone();
        intercept(&world, move |_, request, send| {
            counted[0].fetch_add(is_forwarding(&request).into(), SeqCst);
            counted[1].fetch_add(is_accept(&request).into(), SeqCst);
            send(&request)
        });
        assert_mixed_replies(start_all(&world, mixed(&keys))).await;
        assert_eq!(counts.each_ref().map(|it| it.load(SeqCst)), [1, 2]);
        world.end();
    });
}

#[test]
fn a_command_that_waits_or_fails_does_not_hold_up_or_fail_its_batch() {
    simulate(async {
        let (world, keys) = with_keys(2).await;
        intercept(&world, |_, request, send| {
            let delay = Duration::from_millis(if is_accept(&request) { 300 } else { 0 });
            let answer = send(&request);
            sleep(delay).then(|()| answer).boxed()
        });
        let wrong = format!("HGETALL {}", keys[0]);
        let mut running = start_all(&world, mixed(&keys).chain([wrong]));
        sleep(Duration::from_millis(150)).await;
        for (at, command) in running.iter().enumerate() {
            assert_eq!(command.is_finished(), at % 2 == 0, "command {at}");
        }
        let refused = running.pop().unwrap().await.unwrap();
        assert!(matches!(refused, Reply::Error(it) if it.starts_with(b"WRONGTYPE")));
        assert_mixed_replies(running).await;
        world.end();
    });
}

#[test]
fn each_write_of_a_batch_is_done_once_and_answered_whichever_message_is_lost() {
    for lost in 0..3 {
        simulate(async {
            let (world, keys) = with_keys(3).await;
            let losses = Arc::new(AtomicUsize::new(0));
            let counted = losses.clone();
            intercept(&world, move |_, request, send| {
                if !matches!(request, Request::Command(CommandRequest::Batch { .. }))
                    || counted.fetch_add(1, SeqCst) > 0
                {
                    return send(&request);
                }
                let silence = || ready(Err(CallError::NoAnswer)).boxed();
                match lost {
                    0 => silence(),
                    1 => send(&request).then(move |_| silence()).boxed(),
                    _ => send(&request)
                        .inspect(move |first| {
                            let next = first.as_ref().ok().and_then(Response::next_response);
                            let (next, answer) = (next.unwrap(), next.unwrap().take().unwrap());
                            next.set(answer.then(move |_| silence()).boxed());
                        })
                        .boxed(),
                }
            });
            assert_mixed_replies(start_all(&world, mixed(&keys))).await;
            assert!(losses.load(SeqCst) > 0);
            for key in keys.iter().skip(1).step_by(2) {
                let stored = send(&world, 2, &format!("GET {key}")).await;
                assert_eq!(stored, Reply::bulk("1"), "message {lost} was lost");
            }
            world.end();
        });
    }
}
