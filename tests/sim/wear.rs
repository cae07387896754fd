//! A command's latency does not grow with the number of blocked clients, and expiry keeps up. All times are simulated.

use std::time::Duration;

use futures_util::future::join_all;
use redynamo::base::limits;
use redynamo::resp::Reply;
use simulator::world::Crash;
use tokio::time::{Instant, sleep};

use super::scenarios::{config, send, started};
use super::simulate;

#[test]
fn a_new_stream_entry_wakes_only_one_blocked_consumer_per_group() {
    simulate(async {
        let world = &started(config(3, 3, 16), 1).await;
        let mut took = Vec::new();
        for consumers in [6, 120] {
            for group in 0..2 {
                send(
                    world,
                    0,
                    &format!("XGROUP CREATE s{consumers} g{group} $ MKSTREAM"),
                )
                .await;
            }
            let read = |n: usize| async move {
                let (group, ms) = (n % 2, 3_000 + n);
                let words = format!(
                    "XREADGROUP GROUP g{group} c{n} COUNT 1 BLOCK {ms} STREAMS s{consumers} >"
                );
                send(world, n % 3, &words).await
            };
            let add = async {
                sleep(Duration::from_secs(2)).await;
                let began = Instant::now();
                for _ in 0..2 {
                    send(world, 0, &format!("XADD s{consumers} * f v")).await;
                }
                took.push(began.elapsed());
            };
            let (replies, ()) = tokio::join!(join_all((0..consumers).map(read)), add);
            assert_eq!(
                replies.iter().filter(|it| **it != Reply::NilArray).count(),
                4
            );
        }
        assert!(took[1] < 3 * took[0], "{took:?}");
        world.end();
    });
}

#[test]
fn thousands_of_expired_keys_and_fields_in_one_partition_are_deleted_promptly() {
    simulate(async {
        let world = started(config(1, 1, 16), 1).await;
        let each = |before: &str| {
            (0..3_000)
                .map(|n| format!("{before}{n} v"))
                .collect::<Vec<_>>()
                .join(" ")
        };
        send(&world, 0, "HSET {a}hash stays v").await;
        for words in [
            format!("MSETEX 3000 {} PX 1000", each("{a}")),
            format!("HSETEX {{a}}hash PX 1000 FIELDS 3000 {}", each("f")),
        ] {
            assert_eq!(send(&world, 0, &words).await, Reply::Int(1));
            let replica = world.node(0).unwrap().0.replica().clone();
            let expiring = || {
                replica
                    .regions()
                    .map(|it| replica.key_counts(it).expiring)
                    .sum::<u64>()
            };
            assert!(expiring() > 0);
            sleep(Duration::from_millis(1_500)).await;
            assert_eq!(expiring(), 0);
        }
        world.end();
    });
}

/// The simulated disk reports a node that reads far more rows at once than it has.
#[test]
fn a_cold_key_that_exceeds_a_page_is_not_read_again_for_each_element() {
    limits::shrink_in_this_thread();
    simulate(async {
        let mut config = config(1, 1, 16);
        config.cache_bytes = 1 << 22;
        let world = started(config, 1).await;
        let each =
            |after: &str| Vec::from_iter((0..1_000).map(|n| format!("{n}{after}"))).join(" ");
        // The disk takes half of all keys for packed.
        for key in 0..6 {
            send(&world, 0, &format!("HSET h{key} {}", each(" v"))).await;
            world.crash(0, Crash::Kill);
            world.start(0);
            assert!(world.settled(Duration::from_secs(10)).await);
            let values = send(&world, 0, &format!("HMGET h{key} {}", each(""))).await;
            assert_eq!(values, Reply::Array(vec![Reply::bulk("v"); 1_000]));
        }
        assert_eq!(world.oracle.lock().violations(), [""; 0]);
        world.end();
    });
}
