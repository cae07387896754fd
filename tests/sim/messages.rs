//! Published messages reach the subscribers of all nodes once and in order, although links break and coordinators die.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{FutureExt, join, join_all};
use redynamo::base::id::{Db, NodeId};
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::env::Env;
use redynamo::peer::{ClientRequest, Request, StepRequest};
use redynamo::replication::shared::transaction;
use redynamo::resp::{Arguments, Reply};
use simulator::config::Weather;
use simulator::net::Cut;
use simulator::subscribers::{Subscriber, message, publish, subscribe_everywhere};
use simulator::world::Crash;
use simulator::{SimConfig, World};
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;

use super::scenarios::{config, coordinated_by, started};
use super::simulate;

const SEEDS: u64 = 12;
/// Long enough for all resends, and for all owners to resolve their intents.
const QUIET: Duration = Duration::from_secs(15);

fn texts(subscriber: &Subscriber) -> Vec<String> {
    let text = |it: &Option<Bytes>| match it {
        Some(text) => String::from_utf8_lossy(text).trim_end().to_owned(),
        None => "disconnected".to_owned(),
    };
    subscriber.received.lock().iter().map(text).collect()
}

#[test]
fn messages_arrive_once_and_in_order_whatever_happens_to_the_links() {
    for seed in 0..SEEDS {
        simulate(async {
            let world = started(config(3, 3, 16), seed).await;
            let subscribers = subscribe_everywhere(&world);
            world.net.set_weather(Weather {
                loss: 0.02,
                duplication: 0.05,
                reordering: 0.05,
                delay_ms: 5,
            });
            for number in 0..300 {
                (0..3).for_each(|at| publish(&world, at, format!("{at} {number}")));
                let (from, to) = (world.below(3) as usize, world.below(3) as usize);
                let cuts = [Some(Cut::Refuse), Some(Cut::Swallow), Some(Cut::Stall)];
                let cut = cuts.get(world.below(12) as usize).copied().flatten();
                world.set_cut(from, to, cut);
                sleep(Duration::from_millis(world.below(30))).await;
            }
            world.calm();
            sleep(QUIET).await;
            for (subscriber, at) in subscribers
                .iter()
                .flat_map(|it| [it; 3].into_iter().zip(0..))
            {
                let mut received = texts(subscriber);
                assert_eq!(received.len(), 900, "seed {seed}");
                received.retain(|it| it.starts_with(&format!("{at} ")));
                let sent = Vec::from_iter((0..300).map(|number| format!("{at} {number}")));
                assert_eq!(received, sent, "seed {seed}");
            }
            world.end();
        });
    }
}

#[test]
fn subscribers_are_disconnected_if_more_messages_pile_up_than_their_sender_keeps() {
    // The second size exceeds the limit in one message.
    for (size, count) in [(1 << 20, 12), (9 << 20, 1)] {
        simulate(async {
            let world = started(config(3, 3, 16), 0).await;
            let subscribers = subscribe_everywhere(&world);
            publish(&world, 0, "before");
            sleep(Duration::from_secs(1)).await;
            world.set_cut(0, 2, Some(Cut::Refuse));
            // Until the node is considered down, all is kept.
            sleep(Duration::from_secs(5)).await;
            for number in 0..count {
                publish(&world, 0, number.to_string() + &" ".repeat(size));
                sleep(Duration::from_millis(200)).await;
            }
            world.calm();
            sleep(QUIET).await;
            let mut all = vec!["before".to_owned()];
            all.extend((0..count).map(|number| number.to_string()));
            assert_eq!(texts(&subscribers[1]), all);
            let cut_off = texts(&subscribers[2]);
            assert_eq!(cut_off[..2], ["before", "disconnected"]);
            assert!(all.ends_with(&cut_off[2..]), "{cut_off:?}");
            world.end();
        });
    }
}

/// Makes messages take 50 ms, and returns the most bytes of them that were ever under way to node 1.
fn slow_down_messages(world: &World) -> Arc<AtomicU64> {
    let (under_way, most) = <(Arc<AtomicU64>, Arc<AtomicU64>)>::default();
    let (peak, watched) = (most.clone(), world.id(1));
    *world.net.interceptor.lock() = Some(Arc::new(move |(_, to), request, send| {
        let (answer, under_way) = (send(&request), under_way.clone());
        let bytes = match &request {
            Request::Client(ClientRequest::Messages(_, batch)) if to == watched => batch.len(),
            _ => return answer,
        } as u64;
        let now = under_way.fetch_add(bytes, Ordering::Relaxed) + bytes;
        peak.fetch_max(now, Ordering::Relaxed);
        Box::pin(async move {
            sleep(Duration::from_millis(50)).await;
            under_way.fetch_sub(bytes, Ordering::Relaxed);
            answer.await
        })
    }));
    most
}

#[test]
fn a_burst_of_messages_leaves_the_link_to_replication_and_loses_nothing() {
    for (is_paced, most_megabytes) in [(true, 3), (false, 9)] {
        simulate(async {
            let world = started(config(3, 3, 16), 0).await;
            let subscribers = subscribe_everywhere(&world);
            let most_under_way = slow_down_messages(&world);
            let (node, _) = world.node(0).unwrap();
            let publisher = node.executor.publisher();
            let client = |client: usize| async move {
                for number in 0..4 {
                    let news = message(format!("{client} {number}") + &"-".repeat(1_000_000));
                    if is_paced {
                        publisher.pace_message(&news).await;
                    }
                    publisher.publish(news);
                }
            };
            join_all((0..5).map(client)).await;
            sleep(QUIET).await;
            assert!(most_under_way.load(Ordering::Relaxed) <= most_megabytes << 20);
            let published = subscribers[0].received.lock().clone();
            assert_eq!(published.len(), 20);
            assert!(*subscribers[1].received.lock() == published);
            world.end();
        });
    }
}

/// Increments `keys` and publishes `text` in one transaction. Returns the new value of the first key, if the client learns it.
async fn count_and_publish(world: &World, at: usize, keys: &[String], text: String) -> Option<i64> {
    let (node, env) = world.node(at)?;
    let increment = |key: &String| Arguments::from_iter(["INCR".into(), key.clone().into()]);
    let mut commands = Vec::from_iter(keys.iter().map(increment));
    commands.push(transaction::encode_publish_call(message(text)));
    let in_database = commands.iter().map(|args| (Db(0), args));
    let task = transaction::build_exec_task(Db(0), Quorum::PLAIN, &[], in_database);
    let (executor, (tell, told)) = (node.executor.clone(), oneshot::channel());
    env.spawn(Box::pin(async move {
        let started = executor.start_atomic_cross_slot_task(task, ClientMode::Standalone);
        let _ = tell.send(executor.await_finished(started).await.reply);
    }));
    match told.await.ok()? {
        Reply::Array(replies) => match replies[0] {
            Reply::Int(value) => Some(value),
            _ => None,
        },
        _ => None,
    }
}

/// Has `node` die while it publishes a step: `deaf` get nothing from it from then on, and the others only the end of that step.
async fn die_while_publishing(world: &World, node: usize, deaf: Vec<NodeId>) {
    sleep(Duration::from_millis(100 + world.below(100))).await;
    let (dying, step, died) = (world.id(node), AtomicU64::new(0), Arc::new(Notify::new()));
    let notice = died.clone();
    *world.net.interceptor.lock() = Some(Arc::new(move |(from, to), request, send| {
        let publishes = matches!(request, Request::Client(ClientRequest::Messages(..)));
        if from == dying && publishes && step.fetch_add(1, Ordering::Relaxed) == 0 {
            notice.notify_one();
        }
        let concludes =
            matches!(&request, Request::Step(it) if matches!(**it, StepRequest::Conclude { .. }));
        let gets_through = (publishes || concludes) && !deaf.contains(&to);
        if from == dying && step.load(Ordering::Relaxed) > 0 && !gets_through {
            return pending().boxed();
        }
        send(&request)
    }));
    died.notified().await;
    sleep(Duration::from_millis(20)).await;
    world.crash(node, Crash::Kill);
}

#[test]
fn a_transaction_publishes_once_although_its_coordinator_dies_at_the_commit() {
    for seed in 0..SEEDS {
        simulate(async {
            // With spread coordinators the step spans two, of which the runner dies.
            let spread = seed % 2 == 1;
            let world = started(
                SimConfig {
                    spread,
                    ..config(3, 3, 16)
                },
                seed,
            )
            .await;
            let subscribers = subscribe_everywhere(&world);
            let first_of = |at| coordinated_by(&world, at).next();
            let keys = Vec::from_iter((0..=usize::from(spread)).filter_map(first_of));
            assert_eq!(keys.len(), 1 + usize::from(spread));
            let deaf = [vec![1, 2], vec![1], vec![2], vec![]][seed as usize / 2 % 4].clone();
            let (world, keys) = (&world, &keys);
            let client = |client: usize| async move {
                let mut values = BTreeMap::new();
                for number in 0..40 {
                    let text = format!("{client} {number}");
                    let value = count_and_publish(world, 2, keys, text.clone()).await;
                    values.insert(value.expect("a failover is only a pause"), text);
                }
                values
            };
            let ids = deaf.iter().map(|at| world.id(*at)).collect();
            let dying = die_while_publishing(world, 0, ids);
            let (values, ()) = join(join_all((0..3).map(client)), dying).await;
            sleep(QUIET).await;
            let in_order =
                Vec::from_iter(BTreeMap::from_iter(values.into_iter().flatten()).into_values());
            assert_eq!(in_order.len(), 120);
            for subscriber in &subscribers[1..] {
                let (mut received, mut expected) = (texts(subscriber), in_order.clone());
                // If the successor had heard of the commit, the repeat comes later, from the other owner.
                if spread || deaf == [2] {
                    received.sort();
                    expected.sort();
                }
                assert_eq!(received, expected, "seed {seed}");
            }
            world.end();
        });
    }
}
