//! Blocking list commands, with the blocked client and the pushing client on any node.

use std::time::Duration;

use redynamo::resp::Reply;
use simulator::World;
use simulator::world::Crash;
use tokio::time::{Instant, sleep};

use super::scenarios::{config, send, started};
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
