//! How `maxmemory` is shared out.
//!
//! Shares are fixed, since a cache that shrinks gives the system little back: the rows that stay lie on most of its pages.
//! The row cache yields to what grows slowly and has no share, such as the allocator's waste. What grows fast, as a command
//! does, is held to the [headroom](crate::memory).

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

/// Bytes for each use of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryShares {
    /// For the whole process.
    pub all: u64,
    /// Whether `all` was set. One that was chosen here leaves out what clients have in flight, and refuses nothing.
    pub is_set: bool,
    /// For decoded rows.
    pub rows: u64,
    /// The size below which the row cache does not shrink.
    pub min_rows: u64,
    /// For blocks of the tables.
    pub blocks: u64,
    /// For one segment of the write-ahead log.
    pub segment: u64,
    /// For large requests, replies and messages.
    pub in_flight: usize,
    /// For the commands that this node coordinates.
    pub commands: usize,
    /// For deltas that are replicated after their replies.
    pub deltas: usize,
    /// For cached scripts.
    pub scripts: usize,
    /// For changes that wait for their commit.
    pub commits: usize,
    /// For the requests that wait for one peer.
    pub peer_link: usize,
    /// For the waiting requests and unread replies of all connections.
    pub client_buffers: usize,
    /// For the access statistics of eviction.
    pub key_stats: u64,
}

impl MemoryShares {
    /// The shares on a machine with `total` bytes of memory.
    pub fn within(total: u64, maxmemory: Option<u64>, max_in_flight: Option<u64>) -> MemoryShares {
        let all = maxmemory.unwrap_or(total / 4).max(LEAST);
        let (blocks, segment) = (all / 8, (all / 5 / SEGMENTS).min(LARGEST_SEGMENT));
        // A machine of 1 GB takes a value of 512 MB.
        let chosen = if total > 0 { total / 5 * 3 } else { u64::MAX };
        let in_flight = max_in_flight.unwrap_or(maxmemory.map_or(chosen, |_| all / 4));
        let others = BASE + blocks + segment * SEGMENTS + maxmemory.map_or(0, |_| in_flight);
        let min_rows = all / 64;
        // Queues are limited only if `maxmemory` is set. They are seldom full together, so their shares overlap the others.
        let queue = |one_in: u64| maxmemory.map_or(usize::MAX, |_| as_size(all / one_in));
        MemoryShares {
            all,
            is_set: maxmemory.is_some(),
            rows: all.saturating_sub(others).max(min_rows),
            min_rows,
            blocks,
            segment,
            in_flight: as_size(in_flight),
            commands: queue(4),
            deltas: queue(16),
            scripts: queue(64),
            commits: queue(16),
            peer_link: queue(16),
            client_buffers: queue(8),
            key_stats: all / 16,
        }
    }

    /// The row cache's next capacity, given what it may hold and holds, and what the process takes.
    pub fn next_rows(&self, capacity: u64, held: u64, resident: u64) -> u64 {
        let next = if resident > self.tight() {
            let held = held.min(capacity);
            held.saturating_sub((resident - self.tight()).max(held / 8))
        } else if resident < self.tight() - self.all / 16 {
            capacity + self.all / 256
        } else {
            capacity
        };
        next.min(self.rows).max(self.min_rows)
    }

    /// The most that work may let the process take: a little more than all, which leaves most of a tenth for what is too small
    /// to be refused. The store keeps the shares that it was `opened` with.
    pub fn ceiling(&self, opened: &MemoryShares) -> usize {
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
    pub fn tight(&self) -> u64 {
        self.all / 20 * if self.is_set { 17 } else { 19 }
    }
}

/// `maxclients`, or the lower number of clients that fit into `maxmemory`.
pub fn max_clients(maxmemory: Option<u64>, maxclients: u32) -> usize {
    let fitting = maxmemory.map_or(u64::MAX, |all| all.max(LEAST) / CLIENT_BYTES);
    as_size(fitting.min(maxclients.into()))
}

fn as_size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn the_shares_of_a_limit_add_up_to_no_more_than_it() {
        for all in [1, 128 * MIB, 512 * MIB, 3 * GIB, 200 * GIB] {
            let it = MemoryShares::within(16 * GIB, Some(all), None);
            let sum = BASE + it.rows + it.blocks + it.segment * SEGMENTS + it.in_flight as u64;
            assert_eq!(sum, all.max(LEAST));
        }
    }

    #[test]
    fn without_a_limit_a_node_takes_a_quarter_and_large_values_beside_that() {
        let shares = MemoryShares::within(GIB, None, None);
        assert_eq!((shares.all, shares.client_buffers), (GIB / 4, usize::MAX));
        assert!(
            shares.in_flight as u64 > 512 * MIB && shares.all + (shares.in_flight as u64) < GIB
        );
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
