//! Writes that meet a version which their coordinator had not seen.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use redynamo::base::id::{Db, Partition, Region};
use redynamo::model::{Delta, Draft, Ttl};
use simulator::config::Weather;
use tokio::time::{sleep, timeout};

use super::ranked::{Cluster, STRICT, bulk};
use super::scenarios::config;
use super::simulate;

/// A successor claims its term once no large write is reported. If the report paused between two attempts of a write, the
/// successor would depose its coordinator.
#[test]
fn a_large_write_stays_reported_as_in_progress_while_it_is_retried_after_a_conflict() {
    simulate(async {
        let mut config = config(3, 3, 1);
        config.options.sync_interval = Duration::from_secs(3_600);
        let cluster = Cluster::of(config, 1).await;
        sleep(Duration::from_secs(3)).await;
        cluster.world.net.set_weather(Weather {
            delay_ms: 10,
            ..Weather::default()
        });
        let (db, partition, now) = (Db(0), Partition(0), cluster.world.net.now_ms());
        let [first, second, third] = [0, 1, 2].map(|place| cluster.node(place));
        let set = |draft: &mut Draft| draft.set(b"k", Bytes::from("unseen"), Ttl::Keep);
        let send = |delta: Delta, _| third.replica().apply(&delta, now, false).unwrap();
        second
            .replica()
            .update(Region { db, partition }, now, set, Some(send))
            .unwrap();

        let words = format!("SET k {} GET", "v".repeat(3 << 20));
        let (mut asked, mut told) = (pin!(cluster.ask(0, STRICT, &words)), Vec::new());
        let reply = loop {
            match timeout(Duration::from_millis(1), &mut asked).await {
                Ok(reply) => break reply,
                Err(_) => told.push(
                    first
                        .coordinator
                        .terms()
                        .partitions_with_slow_writes(&[partition])
                        .len(),
                ),
            }
        };
        assert_eq!(reply, bulk("unseen"));
        told.dedup();
        assert_eq!(told.iter().sum::<usize>(), 1, "{told:?}");
        cluster.world.end();
    });
}
