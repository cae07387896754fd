//! Applies the [shares of memory](redynamo_base::memory) to a node, and shrinks the row cache when the process grows.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::memory_gauge::GAUGE;
use crate::clients::Clients;
use crate::observe::system;
use redynamo_base::memory::{HEADROOM, MemoryShares};
use redynamo_config::{Config, Settings};
use redynamo_node::{CurrentNode, Node};
use redynamo_peer::env::{Env, blocking};
use redynamo_search::search_cache_limit;

/// The memory per client that the row cache leaves free, since idle clients may become active faster than the cache can shrink.
const WAKING_BYTES: u64 = 3 << 10;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const PURGES_PER_CHECK: u32 = 10;
/// How often the node checks whether its allocations have settled, and by how many bytes they may still vary.
const SETTLE_INTERVAL: Duration = Duration::from_secs(5);
const SETTLED_BYTES: u64 = 1 << 20;

/// Returns the division of memory for these settings on this machine.
pub fn memory_shares(config: &Config) -> MemoryShares {
    let total = system::total_memory();
    MemoryShares::within(total, config.maxmemory, config.max_in_flight)
}

/// Applies the memory limits in `shares` to a node's queues, large values in flight and access statistics.
pub(crate) fn apply_shares(shares: &MemoryShares, node: &Node) {
    let replica = node.replica();
    replica
        .large_values()
        .memory_budget()
        .set_limit(shares.in_flight);
    replica.committer().set_capped_queue_limit(shares.commits);
    node.evictors
        .of_node()
        .set_stats_memory_limit(shares.key_stats);
    node.executor
        .set_byte_limits(shares.commands, shares.deltas, shares.scripts);
}

/// Keeps the process within its memory, for as long as it runs.
pub(crate) async fn watch_memory(
    current: CurrentNode,
    settings: Arc<Settings>,
    clients: Arc<Clients>,
) {
    let total = system::total_memory();
    let shares = || {
        let config = settings.config();
        MemoryShares::within(total, config.maxmemory, config.max_in_flight)
    };
    let opened = shares();
    let (mut allocated, mut measured_at) = (0, Instant::now());
    loop {
        let shares = shares();
        HEADROOM.set_limit(shares.ceiling(&opened), GAUGE);
        clients.buffers().set_limit(shares.client_buffers);
        let node = current.get();
        let env = node.executor.env().clone();
        let for_clients = clients.len() as u64 * WAKING_BYTES;
        let is_tight = shares.is_set && system::resident() > shares.tight();
        blocking(&*env, move || fit(&node, &shares, for_clients)).await;
        if measured_at.elapsed() >= SETTLE_INTERVAL {
            let before = std::mem::replace(&mut allocated, system::allocated());
            measured_at = Instant::now();
            // jemalloc returns free pages only as threads allocate, so those of flushed memtables would stay with an idle node.
            if before.abs_diff(allocated) < SETTLED_BYTES {
                blocking(&*env, system::purge).await;
            }
        }
        if is_tight {
            purge_until_next_check(&*env, shares.tight().midpoint(HEADROOM.limit() as u64)).await;
        } else {
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Flushes and merges can leave tens of megabytes of free pages between two checks, for which a process near its limit has no room.
async fn purge_until_next_check(env: &dyn Env, above_bytes: u64) {
    for _ in 0..PURGES_PER_CHECK {
        sleep(CHECK_INTERVAL / PURGES_PER_CHECK).await;
        if system::resident() > above_bytes {
            blocking(env, system::purge).await;
        }
    }
}

/// Adjusts the node's caches to the available memory. Under pressure, first returns the allocator's free pages to the operating
/// system, then shrinks the row cache, then that of searches and the in-memory indexes. Otherwise lets them grow again. Blocks the thread.
fn fit(node: &Node, shares: &MemoryShares, for_clients: u64) {
    let replica = node.replica();
    let in_flight = replica.large_values().memory_budget().used() as u64;
    let resident = || system::resident().saturating_sub(if shares.is_set { 0 } else { in_flight });
    if resident() > shares.tight() {
        system::purge();
    }
    let cache = replica.row_cache();
    let capacity = cache.capacity();
    let next = shares.next_rows(capacity, cache.memory_bytes(), resident() + for_clients);
    if next != capacity {
        cache.resize(next);
    }
    // One search may need all of its cache, so that gives way only after the rows.
    let searcher = node.executor.searcher();
    let pressure = if next == shares.min_rows {
        resident() + for_clients
    } else {
        0
    };
    let searched = searcher.cache();
    let bytes = shares.next_rows(searched.capacity(), searched.memory_bytes(), pressure);
    searched.resize(bytes.min(search_cache_limit(shares.rows)));
    replica.reclaimer().trim_expiry_indexes(shares.rows);
    if next == shares.min_rows && HEADROOM.is_tight() {
        replica.reclaimer().shrink_region_caches();
    } else if let Err(fault) = replica.reclaimer().reload_purge_list() {
        tracing::debug!(%fault, "could not list range tombstones");
    }
}
