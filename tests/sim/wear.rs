//! A command's latency does not grow with the number of blocked clients, and expiry keeps up. All times are simulated.

use std::time::Duration;

use futures_util::future::join_all;
use redynamo::resp::Reply;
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
