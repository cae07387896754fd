//! Rows that are read ahead while lookups wait for the disk.

use std::time::Duration;

use redynamo::resp::Reply;
use tokio::time::sleep;

use super::scenarios::{config, send, started};
use super::simulate;

#[test]
fn owners_with_a_slow_disk_do_not_scan_a_hash_for_each_written_field() {
    simulate(async {
        let mut config = config(3, 3, 16);
        config.cache_bytes = 1 << 12;
        let world = &started(config, 1).await;
        let fields = String::from_iter((0..300).map(|n| format!(" {n} v")));
        for added in [300, 0, 0, 0, 0, 0] {
            let reply = send(world, 0, &format!("HSET hash{fields}")).await;
            assert_eq!(reply, Reply::Int(added));
            sleep(Duration::from_millis(100)).await;
            // Other keys push the hash out of the caches.
            for key in 0..300 {
                send(world, 0, &format!("SET {key} v")).await;
            }
        }
        assert_eq!(world.oracle.lock().violations(), [""; 0]);
        world.end();
    });
}
