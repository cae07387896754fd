//! Divides `maxmemory` among caches, memtables and queues.
//!
//! Each component gets a fixed share, because shrinking a cache on demand frees few whole memory pages. As an exception, the row
//! cache shrinks to offset slow growth outside the shares, such as fragmentation. Fast growth, such as a command's allocations,
//! is limited by the [headroom](crate::memory).

const MIB: u64 = 1 << 20;
/// The minimum effective `maxmemory`.
const LEAST: u64 = 128 * MIB;
/// The fixed overhead: program code, stacks, Merkle trees and connections.
const BASE: u64 = 40 * MIB;
/// The maximum size of a write-ahead log segment. A larger one would save little compaction work.
const LARGEST_SEGMENT: u64 = 64 * MIB;
/// The peak memory of the memtables, as a multiple of the log segment size: four memtables, each doubled by its index.
const SEGMENTS: u64 = 8;
/// The bytes of `maxmemory` needed per client: about twice the memory of a client that is waiting to be served.
const CLIENT_BYTES: u64 = 12 << 10;

/// The memory limit of each component, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryShares {
    /// The limit for the whole process.
    pub all: u64,
    /// Whether `maxmemory` is set. If not, `all` is only a target: large values in transit do not count towards it, and no
    /// command is refused for exceeding it.
    pub is_set: bool,
    /// The size of the row cache.
    pub rows: u64,
    /// The size below which the row cache does not shrink.
    pub min_rows: u64,
    /// The size of the block cache.
    pub blocks: u64,
    /// The size of one write-ahead log segment.
    pub segment: u64,
    /// The memory for large requests, replies and peer messages.
    pub in_flight: usize,
    /// The memory for the commands that this node coordinates.
    pub commands: usize,
    /// The memory for writes that are still being replicated after the client has received its reply.
    pub deltas: usize,
    /// The memory for cached scripts.
    pub scripts: usize,
    /// The memory for changes that await their commit.
    pub commits: usize,
    /// The memory for the requests queued for one peer.
    pub peer_link: usize,
    /// The memory for the pending requests and unread replies of all connections.
    pub client_buffers: usize,
    /// The memory for eviction's access statistics.
    pub key_stats: u64,
}

impl MemoryShares {
    /// Divides the memory among the components, on a machine with `total` bytes of RAM.
    pub fn within(total: u64, maxmemory: Option<u64>, max_in_flight: Option<u64>) -> MemoryShares {
        let all = maxmemory.unwrap_or(total / 4).max(LEAST);
        let segment = (all / 5 / SEGMENTS).min(LARGEST_SEGMENT);
        // Scans and compactions fill the block cache even if the row cache holds all data, so by default it is small.
        // It still holds the Bloom filters of twice as many short rows as the row cache holds.
        let blocks = maxmemory.map_or((all / 64).max(LEAST / 8), |_| all / 8);
        // Allow large values three fifths of RAM, so that a machine with 1 GB accepts a value of 512 MB.
        let chosen = if total > 0 { total / 5 * 3 } else { u64::MAX };
        let in_flight = max_in_flight.unwrap_or(maxmemory.map_or(chosen, |_| all / 4));
        let others = BASE + blocks + segment * SEGMENTS + maxmemory.map_or(0, |_| in_flight);
        let min_rows = all / 64;
        // Queues get a memory share only if `maxmemory` is set. They are seldom all full, so their shares are not subtracted from
        // the row cache's.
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

    /// Returns the row cache's next capacity, given its current capacity and size and the process's resident memory.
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

    /// Returns the resident memory size at which work is refused. It is 2 % above `maxmemory`, so that even with small unchecked
    /// allocations the process exceeds `maxmemory` by at most 10 %. `opened` holds the shares at startup: if the store's share
    /// was larger then, the difference is added, since an open store cannot shrink.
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

    /// Returns the resident size above which caches shrink. Under `maxmemory`, the memory above it is left for commands.
    pub fn tight(&self) -> u64 {
        self.all / 20 * if self.is_set { 17 } else { 19 }
    }
}

/// Returns the memory for table indexes. They seldom need it, so it is not reserved: the row cache shrinks as they grow.
pub fn index_bytes(maxmemory: u64) -> u64 {
    maxmemory.max(LEAST) / 8
}

/// Returns the size of table indexes at which only deletions are accepted; `None` without `maxmemory`. The store chooses block
/// sizes for the limit that it was opened with (`at_start`), so a lower one applies only after a restart.
#[inline]
pub fn index_limit(maxmemory: Option<u64>, at_start: u64) -> Option<u64> {
    maxmemory.map(|all| index_bytes(all).max(at_start))
}

/// `maxclients`, or the lower number of clients that fit into `maxmemory`.
#[inline]
pub fn max_clients(maxmemory: Option<u64>, maxclients: u32) -> usize {
    let fitting = maxmemory.map_or(u64::MAX, |all| all.max(LEAST) / CLIENT_BYTES);
    as_size(fitting.min(maxclients.into()))
}

#[inline]
fn as_size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn memory_shares_add_up_to_maxmemory() {
        for all in [1, 128 * MIB, 512 * MIB, 3 * GIB, 200 * GIB] {
            let it = MemoryShares::within(16 * GIB, Some(all), None);
            let sum = BASE + it.rows + it.blocks + it.segment * SEGMENTS + it.in_flight as u64;
            assert_eq!(sum, all.max(LEAST));
        }
    }

    #[test]
    fn default_memory_budget_is_a_quarter_of_ram_plus_an_allowance_for_values_in_transit() {
        let shares = MemoryShares::within(GIB, None, None);
        assert_eq!((shares.all, shares.client_buffers), (GIB / 4, usize::MAX));
        assert!(
            shares.in_flight as u64 > 512 * MIB && shares.all + (shares.in_flight as u64) < GIB
        );
    }

    #[test]
    fn lowering_maxmemory_at_run_time_tolerates_the_larger_store_memory_fixed_at_startup() {
        let [opened, lowered] =
            [None, Some(200 * MIB)].map(|it| MemoryShares::within(16 * GIB, it, None));
        assert_eq!(opened.ceiling(&opened), usize::MAX);
        assert_eq!(lowered.ceiling(&lowered) as u64, 204 * MIB);
        assert_eq!(lowered.ceiling(&opened) as u64, (204 + 576 - 65) * MIB);
    }

    #[test]
    fn the_row_cache_shrinks_under_memory_pressure_and_regrows() {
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
