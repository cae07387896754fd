//! How `maxmemory` is shared out, and the watch that keeps the process within it.
//!
//! Shares are fixed, since a cache that shrinks gives the system little back: the rows that stay lie on most of its pages.
//! The row cache yields to what grows slowly and has no share, such as the allocator's waste. What grows fast, as a command
//! does, is held to the [headroom](crate::base::headroom).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Server;
use super::memory_gauge::GAUGE;
use super::observe::system;
use crate::base::headroom::HEADROOM;
use crate::config::Config;
use crate::env::blocking;
use crate::node::Node;

const MIB: u64 = 1 << 20;
/// A smaller `maxmemory` counts as this much.
const LEAST: u64 = 128 * MIB;
/// The program, its stacks, Merkle trees and connections.
const BASE: u64 = 40 * MIB;
/// A larger segment of the write-ahead log saves little merging.
const LARGEST_SEGMENT: u64 = 64 * MIB;
/// Segments' worth of memory that memtables take at most: four of them, with an index as large as their rows.
const SEGMENTS: u64 = 8;
/// Bytes of `maxmemory` that each client needs: about twice what one takes that waits for its turn.
const CLIENT_BYTES: u64 = 12 << 10;
/// Bytes that cached rows leave free for each client: idle ones may all wake faster than the cache can shrink.
const WAKING_BYTES: u64 = 3 << 10;
/// How often the watch looks.
const LOOK: Duration = Duration::from_millis(100);

/// Bytes for each use of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryShares {
    /// For the whole process.
    pub all: u64,
    /// Whether `all` was set. One that was chosen here leaves out what clients have in flight, and refuses nothing.
    pub is_set: bool,
    /// For decoded rows.
    pub rows: u64,
    /// For blocks of the tables.
    pub blocks: u64,
    /// For one segment of the write-ahead log.
    pub segment: u64,
    /// For large requests, replies and messages.
    pub in_flight: u64,
}

impl MemoryShares {
    /// The shares of a node with these settings on this machine.
    pub fn of(config: &Config) -> MemoryShares {
        let total = system::total_memory();
        MemoryShares::within(total, config.maxmemory, config.max_in_flight)
    }

    fn within(total: u64, maxmemory: Option<u64>, max_in_flight: Option<u64>) -> MemoryShares {
        let all = maxmemory.unwrap_or(total / 4).max(LEAST);
        let (blocks, segment) = (all / 8, (all / 5 / SEGMENTS).min(LARGEST_SEGMENT));
        // A machine of 1 GB takes a value of 512 MB.
        let chosen = if total > 0 { total / 5 * 3 } else { u64::MAX };
        let in_flight = max_in_flight.unwrap_or(maxmemory.map_or(chosen, |_| all / 4));
        let others = BASE + blocks + segment * SEGMENTS + maxmemory.map_or(0, |_| in_flight);
        MemoryShares {
            all,
            is_set: maxmemory.is_some(),
            rows: all.saturating_sub(others).max(least_rows(all)),
            blocks,
            segment,
            in_flight,
        }
    }

    /// A part of `maxmemory` for a queue; no bound unless that was set. Queues and what is in flight are seldom full together.
    pub fn part(&self, one_in: u64) -> usize {
        let bytes = self.is_set.then(|| self.all / one_in);
        bytes.map_or(usize::MAX, as_size)
    }

    /// Hands a node the shares of its queues.
    pub(super) fn limit(&self, node: &Node) {
        let replica = node.replica();
        replica.pages().budget().set_limit(as_size(self.in_flight));
        replica.committer().set_limit_at_most(self.part(16));
        node.evictor.limit_stats(self.all / 16);
        node.coordinator
            .limit_queues(self.part(4), self.part(16), self.part(64));
    }

    /// The row cache's next capacity, given what it may hold and holds, and what the process takes.
    fn next_rows(&self, capacity: u64, held: u64, resident: u64) -> u64 {
        let next = if resident > self.tight() {
            let held = held.min(capacity);
            held.saturating_sub((resident - self.tight()).max(held / 8))
        } else if resident < self.tight() - self.all / 16 {
            capacity + self.all / 256
        } else {
            capacity
        };
        next.min(self.rows).max(least_rows(self.all))
    }

    /// The most that work may let the process take: a little more than all, which leaves most of a tenth for what is too small
    /// to be refused. The store keeps the shares that it was `opened` with.
    fn ceiling(&self, opened: &MemoryShares) -> usize {
        let beyond = opened.of_store().saturating_sub(self.of_store());
        let ceiling = self.all.saturating_add(self.all / 50 + beyond);
        if self.is_set {
            as_size(ceiling)
        } else {
            usize::MAX
        }
    }

    fn of_store(&self) -> u64 {
        self.blocks + self.segment * SEGMENTS
    }

    /// From where on memory is given back. Under a limit that was set, the rest is the headroom of commands.
    fn tight(&self) -> u64 {
        self.all / 20 * if self.is_set { 17 } else { 19 }
    }
}

/// `maxclients`, or as many as `maxmemory` has room for.
pub(super) fn most_clients(config: &Config) -> usize {
    let room = config
        .maxmemory
        .map_or(u64::MAX, |all| all.max(LEAST) / CLIENT_BYTES);
    as_size(room.min(config.maxclients.into()))
}

fn least_rows(all: u64) -> u64 {
    all / 64
}

fn as_size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

impl Server {
    /// Keeps the process within its memory, for as long as it runs.
    pub async fn watch_memory(self: Arc<Self>) {
        let total = system::total_memory();
        let shares = || {
            let config = self.settings.config();
            MemoryShares::within(total, config.maxmemory, config.max_in_flight)
        };
        let opened = shares();
        loop {
            let shares = shares();
            HEADROOM.set_limit(shares.ceiling(&opened), GAUGE);
            self.clients.buffers.set_limit(shares.part(8));
            let node = self.node();
            let env = node.coordinator.env.clone();
            let for_clients = self.clients.len() as u64 * WAKING_BYTES;
            blocking(&*env, move || fit(&node, &shares, for_clients)).await;
            sleep(LOOK).await;
        }
    }
}

/// Gives back free pages, cached rows and at last indexes if the process takes too much, and lets them grow again if it
/// does not. Blocks.
fn fit(node: &Node, shares: &MemoryShares, for_clients: u64) {
    let replica = node.replica();
    let in_flight = replica.pages().budget().used() as u64;
    let resident = || system::resident().saturating_sub(if shares.is_set { 0 } else { in_flight });
    if resident() > shares.tight() {
        system::purge();
    }
    let capacity = replica.cache_capacity();
    let next = shares.next_rows(capacity, replica.cache_bytes(), resident() + for_clients);
    if next != capacity {
        replica.set_cache_bytes(next);
    }
    replica.spill_deadlines(shares.rows);
    if next == least_rows(shares.all) && HEADROOM.is_tight() {
        replica.shed();
    } else if let Err(fault) = replica.relist() {
        tracing::debug!(%fault, "range tombstones were not listed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_shares_of_a_limit_add_up_to_no_more_than_it() {
        for all in [1, 128 * MIB, 512 * MIB, 3 * GIB, 200 * GIB] {
            let it = MemoryShares::within(16 * GIB, Some(all), None);
            let sum = BASE + it.rows + it.blocks + it.segment * SEGMENTS + it.in_flight;
            assert_eq!(sum, all.max(LEAST));
        }
    }

    #[test]
    fn without_a_limit_a_node_takes_a_quarter_and_large_values_beside_that() {
        let shares = MemoryShares::within(GIB, None, None);
        assert_eq!((shares.all, shares.part(8)), (GIB / 4, usize::MAX));
        assert!(shares.in_flight > 512 * MIB && shares.all + shares.in_flight < GIB);
    }

    #[test]
    fn a_limit_that_is_lowered_leaves_the_store_what_it_was_opened_with() {
        let [opened, lowered] =
            [None, Some(200 * MIB)].map(|it| MemoryShares::within(16 * GIB, it, None));
        assert_eq!(opened.ceiling(&opened), usize::MAX);
        assert_eq!(lowered.ceiling(&lowered) as u64, 204 * MIB);
        assert_eq!(lowered.ceiling(&opened) as u64, (204 + 1024 - 65) * MIB);
    }

    #[test]
    fn the_row_cache_yields_to_other_memory_and_comes_back() {
        let shares = MemoryShares::within(16 * GIB, Some(512 * MIB), None);
        let settle = |mut capacity, others| {
            for _ in 0..500 {
                capacity = shares.next_rows(capacity, capacity, others + capacity);
            }
            capacity
        };
        let squeezed = settle(shares.rows, 370 * MIB);
        assert!((28 * MIB..=67 * MIB).contains(&squeezed), "{squeezed}");
        assert_eq!(settle(squeezed, 600 * MIB), 8 * MIB);
        assert_eq!(settle(squeezed, 200 * MIB), shares.rows);
    }
}
