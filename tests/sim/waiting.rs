//! Blocking commands, with the blocked clients and the writer on any node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use redynamo::base::id::Db;
use redynamo::base::timeouts::replication::BLOCKED_TURN;
use redynamo::commands::core::session::ClientMode;
use redynamo::executor::scripts::script::build_eval_task;
use redynamo::lua::Program;
use redynamo::peer::{CommandRequest, Request};
use redynamo::resp::Reply;
use redynamo::resp::parts::items;
use simulator::World;
use simulator::net::PendingCall;
use simulator::world::Crash;
use tokio::time::{Instant, sleep};

use super::ranked::{Cluster, PLAIN, starts_with};
use super::scenarios::{config, coordinated_by, send, started};
use super::simulate;

/// The node that coordinates `key`, as node `seen_by` sees it.
fn coordinator(world: &World, seen_by: usize, key: &str) -> usize {
    let view = world.node(seen_by).unwrap().0.executor.view().load_full();
    let id = view
        .coordinator(world.config.partitions.of_key(key.as_bytes()))
        .unwrap();
    (0..world.len()).find(|at| world.id(*at) == id).unwrap()
}

fn given(key: &str, value: &str) -> Reply {
    Reply::array([Reply::bulk(key.to_owned()), Reply::bulk(value.to_owned())])
}

async fn later(world: &World, after: u64, at: usize, words: impl AsRef<str>) -> Reply {
    sleep(Duration::from_millis(after)).await;
    send(world, at, words.as_ref()).await
}

#[test]
fn blocked_clients_on_different_nodes_are_served_in_arrival_order() {
    simulate(async {
        let world = started(config(3, 3, 16), 1).await;
        for key in ["a", "b", "c", "d", "e", "f"] {
            let waits = |at| format!("BLPOP none {key} {at}");
            let (first, second, third, pushed) = tokio::join!(
                later(&world, 0, 0, waits(9)),
                later(&world, 50, 1, waits(9)),
                later(&world, 100, 2, waits(9)),
                later(&world, 200, 1, format!("RPUSH {key} 1 2 3 4")),
            );
            assert_eq!(pushed, Reply::Int(4));
            assert_eq!(
                [first, second, third],
                ["1", "2", "3"].map(|value| given(key, value))
            );
            assert_eq!(send(&world, 0, &format!("LLEN {key}")).await, Reply::Int(1));
        }
        world.end();
    });
}

#[test]
fn a_blocked_client_pops_an_element_before_the_pushers_next_command() {
    simulate(async {
        let world = started(config(3, 3, 16), 2).await;
        for n in 0..12 {
            let key = format!("k{n}");
            let push = async {
                sleep(Duration::from_millis(100)).await;
                send(&world, n % 3, &format!("RPUSH {key} v")).await;
                send(&world, n % 3, &format!("EXISTS {key}")).await
            };
            let (waited, exists) =
                tokio::join!(later(&world, 0, n / 3 % 3, format!("BLPOP {key} 9")), push);
            assert_eq!((waited, exists), (given(&key, "v"), Reply::Int(0)), "{key}");
        }
        world.end();
    });
}

/// The push waits for the woken client, so that client's own pop must not wait in the same way.
#[test]
fn a_blocked_cross_slot_brpoplpush_does_not_delay_a_push() {
    simulate(async {
        let world = started(config(3, 3, 16), 2).await;
        let partition = |key: &[u8]| world.config.partitions.of_key(key);
        assert_ne!(partition(b"a"), partition(b"b"));
        let push = async {
            sleep(Duration::from_millis(200)).await;
            let began = Instant::now();
            send(&world, 0, "LPUSH a job").await;
            began.elapsed()
        };
        let (moved, took) = tokio::join!(send(&world, 1, "BRPOPLPUSH a b 9"), push);
        assert_eq!(moved, Reply::bulk("job"));
        assert!(
            took < Duration::from_millis(200),
            "{took:?} of simulated time"
        );
        world.end();
    });
}

/// The client's position in the wait queue is lost with the coordinator, so it queues again at the next one.
#[test]
fn a_blocked_client_is_served_after_coordinator_failover() {
    for (seed, pauses) in [(3, false), (4, true)] {
        simulate(async {
            let world = started(config(3, 3, 16), seed).await;
            let at = coordinator(&world, 0, "q");
            let (waits, pushes) = ((at + 1) % 3, (at + 2) % 3);
            let trouble = async {
                sleep(Duration::from_millis(500)).await;
                if pauses {
                    world.set_paused(at, true);
                } else {
                    world.crash(at, Crash::Kill);
                }
                // Wait for the other nodes to detect the failure.
                sleep(Duration::from_secs(4)).await;
                let pushed = send(&world, pushes, "RPUSH q v").await;
                (pushed, Instant::now())
            };
            let waiting = async { (send(&world, waits, "BLPOP q 15").await, Instant::now()) };
            let ((waited, served), (pushed, done)) = tokio::join!(waiting, trouble);
            assert_eq!((pushed, waited), (Reply::Int(1), given("q", "v")));
            assert!(served < done + Duration::from_secs(1), "paused: {pauses}");
            world.set_paused(at, false);
            sleep(Duration::from_secs(5)).await;
            assert_eq!(
                send(&world, waits, "RPUSH q w").await,
                Reply::Int(1),
                "nobody waits any more"
            );
            assert_eq!(
                send(&world, pushes, "LRANGE q 0 -1").await,
                Reply::array([Reply::bulk("w")])
            );
            world.end();
        });
    }
}

#[test]
fn a_timed_out_blocking_pop_consumes_no_element() {
    simulate(async {
        let world = started(config(3, 3, 16), 5).await;
        assert_eq!(send(&world, 0, "BLPOP q 0.3").await, Reply::NilArray);
        assert_eq!(
            send(&world, 1, "BLMOVE q r LEFT RIGHT 0.3").await,
            Reply::NilArray
        );
        assert_eq!(send(&world, 2, "RPUSH q v").await, Reply::Int(1));
        assert_eq!(
            send(&world, 1, "LRANGE q 0 -1").await,
            Reply::array([Reply::bulk("v")])
        );
        world.end();
    });
}

#[test]
fn blmove_wakes_a_client_blocked_on_its_destination() {
    simulate(async {
        let world = started(config(3, 3, 64), 6).await;
        let (one, other, pushed) = tokio::join!(
            send(&world, 0, "BLMOVE a b LEFT RIGHT 9"),
            later(&world, 50, 1, "BLPOP b 9"),
            later(&world, 200, 2, "RPUSH a v"),
        );
        assert_eq!(
            (one, other, pushed),
            (Reply::bulk("v"), given("b", "v"), Reply::Int(1))
        );
        assert_eq!(send(&world, 0, "EXISTS a b").await, Reply::Int(0));
        world.end();
    });
}

#[test]
fn lmpop_with_zero_keys_returns_a_numkeys_error() {
    simulate(async {
        let world = started(config(3, 3, 16), 7).await;
        for words in ["LMPOP 0 q LEFT", "BLMPOP 9 0 q LEFT"] {
            assert_eq!(
                send(&world, 1, words).await,
                Reply::error("ERR numkeys should be greater than 0"),
                "{words}"
            );
        }
        world.end();
    });
}

/// The time between the arrivals of two clients that must queue in that order, in milliseconds.
const APART: u64 = 50;

/// Blocks `count` clients one after the other, on all nodes in turn, and then runs `write`. Returns their replies, and how long
/// after the start of `write` the last one came.
async fn serve(
    world: &World,
    count: u64,
    words: impl Fn(u64) -> String,
    write: impl Future,
) -> (Vec<Reply>, Duration) {
    let at = |n| n as usize % world.len();
    let clients = join_all((0..count).map(|n| later(world, n * APART, at(n), words(n))));
    let write = async {
        sleep(Duration::from_millis(count * APART + 1_000)).await;
        let began = Instant::now();
        write.await;
        began
    };
    let clients = async { (clients.await, Instant::now()) };
    let ((replies, ended), began) = tokio::join!(clients, write);
    (replies, ended - began)
}

/// Returns the entries in the reply to a read of one stream.
fn entries(reply: &Reply) -> Vec<Reply> {
    let Reply::Named(streams) = reply else {
        panic!("{reply:?}")
    };
    match &streams[0].1 {
        Reply::Long(long) => items(&long.whole()).to_vec(),
        entries => items(entries).to_vec(),
    }
}

fn entry_ids(reply: &Reply) -> Vec<Reply> {
    Vec::from_iter(entries(reply).iter().map(|it| items(it)[0].clone()))
}

/// Simulated time passes only for messages and disks, so it counts round trips.
#[test]
fn a_hundred_clients_of_a_key_are_served_about_as_soon_as_three() {
    simulate(async {
        let world = started(config(3, 3, 16), 8).await;
        let mut times = Vec::new();
        for count in [3, 100] {
            let jobs = String::from_iter((0..count).map(|n| format!(" {n}")));
            let push = later(&world, 0, 0, format!("RPUSH q{jobs}"));
            let (replies, popped) =
                serve(&world, count, |_| "BLPOP {q}none q 15".into(), push).await;
            let in_order = (0..count).map(|n| given("q", &n.to_string()));
            assert_eq!(replies, Vec::from_iter(in_order));

            for n in 0..count {
                send(&world, 0, &format!("XGROUP CREATE s g{n} $ MKSTREAM")).await;
            }
            let readers: [fn(u64) -> String; 2] = [
                |n| format!("XREAD COUNT {} BLOCK 15000 STREAMS s $", n + 1),
                |n| format!("XREADGROUP GROUP g{n} c BLOCK 15000 STREAMS s >"),
            ];
            let mut took = vec![popped];
            for reader in readers {
                send(&world, 0, "XTRIM s MAXLEN 0").await;
                let add = send(&world, 0, "XADD s * f v");
                let (replies, read) = serve(&world, count, reader, add).await;
                assert!(replies.iter().all(|it| entries(it).len() == 1));
                took.push(read);
            }
            send(&world, 0, "DEL s").await;
            times.push(took);
        }
        let is_soon = |(few, many): (&Duration, &Duration)| *many < *few * 4;
        assert!(times[0].iter().zip(&times[1]).all(is_soon), "{times:?}");
        world.end();
    });
}

#[test]
fn equal_stream_reads_of_a_node_are_retried_once() {
    simulate(async {
        let world = started(config(3, 3, 16), 9).await;
        let requests = Arc::new(AtomicUsize::new(0));
        let counted = requests.clone();
        let count = move |_, request: Request, send: &dyn Fn(&Request) -> PendingCall| {
            let commands = match &request {
                Request::Command(CommandRequest::Execute { .. } | CommandRequest::Leave(_)) => 1,
                Request::Command(CommandRequest::Batch { commands, .. }) => commands.len(),
                _ => 0,
            };
            counted.fetch_add(commands, SeqCst);
            send(&request)
        };
        let add = async {
            *world.net.interceptor.lock() = Some(Arc::new(count));
            send(&world, coordinator(&world, 0, "s"), "XADD s 1-1 f v").await
        };
        // The first client of each node gives up before the entry comes.
        let read = |n| {
            format!(
                "XREAD BLOCK {} STREAMS s $",
                if n < 3 { 500 } else { 9_000 + n }
            )
        };
        let (replies, _) = serve(&world, 60, read, add).await;
        assert_eq!(replies[..3], [const { Reply::NilArray }; 3]);
        assert!(
            replies[3..]
                .iter()
                .all(|it| entry_ids(it) == [Reply::bulk("1-1")])
        );
        assert_eq!(requests.load(SeqCst), 4, "two nodes retry and leave");
        world.end();
    });
}

#[test]
fn each_of_equal_stream_reads_gets_a_whole_long_reply() {
    const ENTRIES: usize = 4_200;
    simulate(async {
        let world = started(config(3, 3, 1), 10).await;
        join_all((0..ENTRIES).map(|_| send(&world, 0, "XADD filled * f v"))).await;
        let read = |_| "XREAD BLOCK 9000 STREAMS s 0".into();
        let (replies, _) = serve(&world, 6, read, send(&world, 0, "RENAME filled s")).await;
        assert!(replies.iter().all(|it| entries(it).len() == ENTRIES));
        world.end();
    });
}

#[test]
fn the_consumers_of_a_group_get_its_entries_in_arrival_order() {
    simulate(async {
        let world = started(config(3, 3, 16), 11).await;
        for n in 1..=20 {
            send(&world, 0, &format!("XADD s {n}-0 f v")).await;
        }
        send(&world, 0, "XGROUP CREATE s g $").await;
        let read = |n| format!("XREADGROUP GROUP g c{n} COUNT 1 BLOCK 9000 STREAMS s >");
        let (replies, _) = serve(&world, 24, read, send(&world, 0, "XGROUP SETID s g 0")).await;
        for (n, reply) in (1..).zip(&replies[..20]) {
            assert_eq!(entry_ids(reply), [Reply::bulk(format!("{n}-0"))]);
        }
        assert_eq!(replies[20..], [const { Reply::NilArray }; 4]);
        world.end();
    });
}

#[test]
fn the_clients_of_a_paused_node_neither_hold_up_nor_reorder_the_others() {
    simulate(async {
        let world = started(config(3, 3, 16), 12).await;
        let at = coordinator(&world, 0, "q");
        let paused = (at + 1) % 3;
        let push = async {
            world.set_paused(paused, true);
            let jobs = String::from_iter((0..30).map(|n| format!(" {n}")));
            send(&world, at, &format!("RPUSH q{jobs}")).await;
            sleep(Duration::from_millis(200)).await;
            assert_eq!(send(&world, at, "LLEN q").await, Reply::Int(10));
            world.set_paused(paused, false);
        };
        let (replies, _) = serve(&world, 30, |_| "BLPOP q 15".into(), push).await;
        let job = |n: usize| given("q", &n.to_string());
        let others = replies.iter().enumerate().filter(|(n, _)| n % 3 != paused);
        assert!(
            others.map(|it| it.1.clone()).eq((0..20).map(job)),
            "{replies:?}"
        );
        assert!((20..30).all(|n| replies.contains(&job(n))), "{replies:?}");
        world.end();
    });
}

#[test]
fn a_change_that_no_command_reports_wakes_a_blocked_client() {
    simulate(async {
        let cluster = Cluster::start(3, 13).await;
        let after_a_while = async |words| {
            sleep(Duration::from_secs(2)).await;
            cluster.write_only_at(0..3, words);
            Instant::now()
        };
        let served = async |words| (cluster.ask(1, PLAIN, words).await, Instant::now());
        let ((popped, ended), began) =
            tokio::join!(served("BLPOP q 9"), after_a_while("RPUSH q v"));
        assert_eq!(popped, given("q", "v"));
        assert!(ended - began < Duration::from_secs(1));

        for end in ["PEXPIRE s 700", "FLUSHDB"] {
            cluster.ask(0, PLAIN, "XGROUP CREATE s g $ MKSTREAM").await;
            let (read, _) = tokio::join!(
                cluster.ask(1, PLAIN, "XREADGROUP GROUP g c BLOCK 4000 STREAMS s >"),
                later(&cluster.world, 2_000, 0, end),
            );
            assert!(starts_with(&read, "NOGROUP"), "{end}: {read:?}");
        }
        cluster.world.end();
    });
}

/// Pushes `jobs` to each of `keys` in one script, in that order.
async fn push_to_each(world: &World, at: usize, keys: [&String; 2], jobs: u8) {
    let text = format!(
        "for _, key in ipairs(KEYS) do for job = 1, {jobs} do redis.call('RPUSH', key, job) end end"
    );
    let program = Arc::new(Program::new(text.into()).unwrap()).into();
    let keys = keys.map(|key| Bytes::from(key.clone()));
    let task = build_eval_task(
        Db(0),
        PLAIN,
        &program,
        false,
        None,
        &Bytes::new(),
        (&keys, &[]),
    );
    let executor = world.node(at).unwrap().0.executor.clone();
    let started = executor.start_atomic_cross_slot_task(task, ClientMode::Standalone);
    assert_eq!(executor.await_finished(started).await.reply, Reply::Nil);
}

#[test]
fn the_keys_of_a_step_are_served_in_the_order_of_its_writes_at_any_coordinators() {
    simulate(async {
        let world = started(config(5, 3, 32), 14).await;
        for at in 0..5 {
            let keys =
                [at, (at + 2) % 5].map(|at| Vec::from_iter(coordinated_by(&world, at).take(6)));
            let mut pairs = keys[0].iter().zip(keys[1].iter().rev());
            let mut check = async |blocked: &[&str], is_a_first: bool, jobs, expected: &[&str]| {
                let (a, b) = pairs.next().unwrap();
                send(&world, 0, &format!("DEL {a} {b}")).await;
                let named = |text: &str| text.replace("{a}", a).replace("{b}", b);
                let push = push_to_each(&world, 0, if is_a_first { [a, b] } else { [b, a] }, jobs);
                let words = |n| named(blocked[n as usize]);
                let (replies, took) = serve(&world, blocked.len() as u64, words, push).await;
                let reply = |text: &&str| match named(text).split_once(' ') {
                    Some((key, job)) => given(key, job),
                    None if text.is_empty() => Reply::NilArray,
                    None => Reply::bulk(named(text)),
                };
                assert_eq!(replies, Vec::from_iter(expected.iter().map(reply)));
                assert!(took < BLOCKED_TURN || expected.contains(&""), "{took:?}");
            };
            let rivals = ["BLPOP {a} 2", "BLPOP {a} {b} 2"];
            check(&rivals, true, 1, &["{a} 1", "{b} 1"]).await;
            check(&rivals, false, 1, &["", "{a} 1"]).await;
            check(
                &[rivals[1]; 4],
                false,
                2,
                &["{a} 1", "{a} 2", "{b} 1", "{b} 2"],
            )
            .await;
            let moves = ["BLMOVE {a} {b} RIGHT LEFT 2", "BLPOP {b} 2", "BLPOP {a} 2"];
            check(&moves, true, 2, &["2", "{b} 2", "{a} 1"]).await;
        }
        world.end();
    });
}
