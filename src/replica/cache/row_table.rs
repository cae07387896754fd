//! One shard of the row cache: open addressing with linear probing, and CLOCK eviction.
//!
//! A general-purpose cache (quick_cache) needs three dependent memory loads to reach a cold entry, a sixth of the cost of a
//! pipelined `GET`. Here the hash is the key and determines the slot, so a lookup is one load, which can be prefetched.

use std::sync::atomic::{AtomicU32, Ordering};

use super::cached_key::CachedKey;
use redynamo_storage::CommitTicket;

const MIN_SLOTS: usize = 16;
/// The stride of the eviction hand. Evicting in slot order would empty one part of the table and leave long probe sequences in
/// the rest. It is prime, so the hand reaches every slot.
const EVICTION_STRIDE: usize = 2_654_435_761;

/// The bits of a slot's `mark`: occupied, used since the eviction hand last passed, and the low bits of the commit ticket.
const OCCUPIED_BIT: u32 = 1 << 31;
const USED_BIT: u32 = 1 << 30;
const TICKET_MASK: u32 = USED_BIT - 1;

impl CachedKey {
    /// Returns the memory usage in bytes, including two table slots and an average allocator overhead of one eighth.
    fn memory_bytes(&self) -> u64 {
        let bytes = self.heap_bytes();
        (bytes + bytes / 8 + 2 * size_of::<TableSlot>()) as u64
    }
}

/// The tickets of writes that are not stored yet: after `committed`, up to and including `last`.
#[derive(Debug, Clone, Copy)]
pub(super) struct UncommittedTickets {
    pub(crate) committed: CommitTicket,
    pub(crate) last: CommitTicket,
}

/// A hash table of cached keys, identified by the lower 96 bits of their hashes.
#[derive(Debug)]
pub(super) struct RowTable {
    /// The slots. At least one is always free.
    places: Box<[TableSlot]>,
    len: usize,
    weight: u64,
    hand: usize,
    /// Whether an existing key was ever evicted, so that a miss does not prove absence.
    has_lost: bool,
}

#[derive(Debug, Default)]
#[repr(align(32))]
struct TableSlot {
    low: u64,
    high: u32,
    mark: AtomicU32,
    key: CachedKey,
}

impl TableSlot {
    fn has_flag(&self, bit: u32) -> bool {
        self.mark.load(Ordering::Relaxed) & bit != 0
    }

    /// Returns whether the entry is committed. Only the low bits of its ticket are kept, so a very old entry may briefly appear
    /// uncommitted.
    fn is_committed(&self, UncommittedTickets { committed, last }: UncommittedTickets) -> bool {
        let mark = self.mark.load(Ordering::Relaxed);
        let ahead = mark.wrapping_sub(committed.0 as u32) & TICKET_MASK;
        ahead == 0 || u64::from(ahead) > last.0.saturating_sub(committed.0)
    }
}

impl RowTable {
    pub(crate) fn new() -> RowTable {
        RowTable {
            places: empty_slots(MIN_SLOTS),
            len: 0,
            weight: 0,
            hand: 0,
            has_lost: false,
        }
    }

    /// Returns the estimated memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.weight
    }

    /// Returns the number of steps in a full cycle of the eviction hand.
    pub(crate) fn slot_count(&self) -> usize {
        self.places.len()
    }

    /// Returns whether a key that exists in the store was ever evicted from this table. If so, a cache miss does not prove that a
    /// key is absent.
    pub(crate) fn has_ever_evicted_stored_key(&self) -> bool {
        self.has_lost
    }

    /// Prefetches the slot for a hash.
    pub(crate) fn prefetch_slot_into_cpu_cache(&self, hash: u128) -> u64 {
        self.places[self.home_slot(hash as u64)].low
    }

    /// Looks up a key without marking it as used. An uncached key appears absent.
    #[inline]
    pub(crate) fn peek(&self, hash: u128) -> &CachedKey {
        &self.places[self.find_slot(hash)].key
    }

    #[inline]
    pub(crate) fn get(&self, hash: u128) -> Option<&CachedKey> {
        let place = &self.places[self.find_slot(hash)];
        let mark = place.mark.load(Ordering::Relaxed);
        if mark & (OCCUPIED_BIT | USED_BIT) == OCCUPIED_BIT {
            place.mark.store(mark | USED_BIT, Ordering::Relaxed);
        }
        (mark & OCCUPIED_BIT != 0).then_some(&place.key)
    }

    /// Returns whether the cached head row is committed.
    pub(crate) fn is_committed(&self, hash: u128, uncommitted: UncommittedTickets) -> bool {
        self.places[self.find_slot(hash)].is_committed(uncommitted)
    }

    /// Modifies a key's entry, first inserting an empty one if necessary. The entry cannot be evicted until `ticket` is
    /// committed.
    #[inline]
    pub(crate) fn upsert_with(
        &mut self,
        hash: u128,
        ticket: CommitTicket,
        change: impl FnOnce(&mut CachedKey),
    ) {
        let place = &mut self.places[self.find_slot(hash)];
        // Do not mark a new entry as recently used. A scan over many keys then evicts its own entries rather than frequently used
        // ones.
        let used = if place.has_flag(OCCUPIED_BIT) {
            self.weight -= place.key.memory_bytes();
            USED_BIT
        } else {
            self.len += 1;
            0
        };
        (place.low, place.high) = (hash as u64, (hash >> 64) as u32);
        *place.mark.get_mut() = OCCUPIED_BIT | used | (ticket.0 as u32 & TICKET_MASK);
        change(&mut place.key);
        self.weight += place.key.memory_bytes();
        if self.len * 4 > self.places.len() * 3 {
            // Grow by a half and a third in turn. After doubling, the free slots would take half as much memory as short rows do.
            self.rebuild(self.places.len() + (1 << self.places.len().ilog2()) / 2);
        }
    }

    /// Changes the entry of a key, if it is cached.
    pub(crate) fn modify(&mut self, hash: u128, change: impl FnOnce(&mut CachedKey)) {
        self.modify_at(self.find_slot(hash), change);
    }

    /// A free slot has the entry of an absent key, which `change` must leave as it is.
    fn modify_at<T>(&mut self, at: usize, change: impl FnOnce(&mut CachedKey) -> T) -> T {
        let key = &mut self.places[at].key;
        let before = key.memory_bytes();
        let result = change(key);
        self.weight = self.weight + key.memory_bytes() - before;
        result
    }

    /// Removes the entry of a deleted key, if the deletion is committed.
    pub(crate) fn remove_if_deleted(&mut self, hash: u128, uncommitted: UncommittedTickets) {
        let at = self.find_slot(hash);
        let place = &self.places[at];
        if place.has_flag(OCCUPIED_BIT) && place.key.is_absent() && place.is_committed(uncommitted)
        {
            self.remove(at);
        }
    }

    /// Evicts the entry under the CLOCK hand, unless it was recently used or is uncommitted. Returns whether the hand advanced; a
    /// large collection takes one call per block of rows.
    pub(crate) fn try_evict_next_slot(&mut self, uncommitted: UncommittedTickets) -> bool {
        let at = self.hand % self.places.len();
        let has_more_pieces = self.modify_at(at, |key| match key {
            CachedKey::Decoded(key) if !key.1.is_single_block() => {
                Some(key.1.try_evict_next_block())
            }
            _ => None,
        });
        if has_more_pieces == Some(true) {
            return false;
        }
        let place = &mut self.places[at];
        if place.has_flag(USED_BIT) {
            *place.mark.get_mut() &= !USED_BIT;
        } else if place.has_flag(OCCUPIED_BIT)
            && has_more_pieces.is_none()
            && place.is_committed(uncommitted)
        {
            self.has_lost |= !place.key.is_absent();
            self.remove(at);
        }
        self.hand = at + EVICTION_STRIDE;
        true
    }

    /// Empties a slot, and shifts later entries back so that linear probing still finds them.
    fn remove(&mut self, mut slot: usize) {
        let count = self.places.len();
        let distance = |from: usize, to: usize| {
            if from <= to {
                to - from
            } else {
                to + count - from
            }
        };
        self.weight -= std::mem::take(&mut self.places[slot]).key.memory_bytes();
        self.len -= 1;
        let mut at = self.next_slot(slot);
        while self.places[at].has_flag(OCCUPIED_BIT) {
            if distance(self.home_slot(self.places[at].low), at) >= distance(slot, at) {
                self.places.swap(slot, at);
                slot = at;
            }
            at = self.next_slot(at);
        }
        if self.len * 8 < self.places.len() && self.places.len() > MIN_SLOTS {
            self.rebuild(MIN_SLOTS.max(count / 2));
        }
    }

    fn rebuild(&mut self, slot_count: usize) {
        let former = std::mem::replace(&mut self.places, empty_slots(slot_count));
        for place in former.into_iter().filter(|it| it.has_flag(OCCUPIED_BIT)) {
            let at = self.find_slot(u128::from(place.high) << 64 | u128::from(place.low));
            self.places[at] = place;
        }
    }

    /// Returns the slot that holds this hash, or else the free slot in which to insert it.
    #[inline]
    fn find_slot(&self, hash: u128) -> usize {
        let wanted = (hash as u64, (hash >> 64) as u32);
        let mut at = self.home_slot(wanted.0);
        while self.places[at].has_flag(OCCUPIED_BIT)
            && (self.places[at].low, self.places[at].high) != wanted
        {
            at = self.next_slot(at);
        }
        at
    }

    #[inline]
    fn home_slot(&self, hash_low_bits: u64) -> usize {
        ((u128::from(hash_low_bits) * self.places.len() as u128) >> 64) as usize
    }

    #[inline]
    fn next_slot(&self, at: usize) -> usize {
        if at + 1 < self.places.len() {
            at + 1
        } else {
            0
        }
    }
}

fn empty_slots(slot_count: usize) -> Box<[TableSlot]> {
    (0..slot_count).map(|_| TableSlot::default()).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use redynamo_base::rng::Rng;

    #[test]
    fn a_growing_table_stays_at_least_half_full() {
        let (mut rng, mut table) = (Rng::new(1), RowTable::new());
        for len in 1..10_000 {
            table.upsert_with(rng.next_u64().into(), CommitTicket(0), |_| {});
            assert!(table.places.len() <= MIN_SLOTS.max(2 * len), "{len}");
        }
    }

    /// The test picks hashes near the end of the table, so that probe sequences are long and wrap around. It also picks commit
    /// tickets that overflow the bits that an entry stores of them.
    #[test]
    fn lookup_never_returns_a_stale_row_or_misses_an_uncommitted_one() {
        assert_eq!(size_of::<TableSlot>(), 32);
        for seed in 0..40 {
            let (mut rng, mut table, mut model) =
                (Rng::new(seed), RowTable::new(), BTreeMap::new());
            let first = CommitTicket(u64::from(TICKET_MASK) - seed * 30);
            let mut queue = UncommittedTickets {
                committed: first,
                last: first,
            };
            for turn in 1..1_500 {
                let hash = u128::from(rng.below(8)) << 64 | u128::from(!(rng.below(40) << 56));
                match rng.below(if turn < 900 { 10 } else { 5 }) {
                    0 => queue.committed = queue.last,
                    1..=3 => table.remove_if_deleted(hash, queue),
                    kind => {
                        let row: Box<[u8]> =
                            vec![turn as u8; if kind > 4 { turn % 300 } else { 0 }].into();
                        queue.last.0 += 1;
                        table.upsert_with(hash, queue.last, |key| {
                            *key = CachedKey::Packed(row.clone())
                        });
                        model.insert(hash, (row, queue.last));
                    }
                }
                (0..seed % 3 * 9).for_each(|_| _ = table.try_evict_next_slot(queue));
                for (hash, (row, ticket)) in model.iter().skip(turn % 5).step_by(5) {
                    match table.get(*hash) {
                        Some(found) => assert!(matches!(found, CachedKey::Packed(it) if it == row)),
                        None => assert!(
                            *ticket <= queue.committed && (table.has_lost || row.is_empty())
                        ),
                    }
                }
            }
            let taken = || table.places.iter().filter(|it| it.has_flag(OCCUPIED_BIT));
            assert_eq!(
                table.weight,
                taken().map(|it| it.key.memory_bytes()).sum::<u64>()
            );
            assert_eq!(table.len, taken().count());
            queue.committed = queue.last;
            (0..20_000).for_each(|_| _ = table.try_evict_next_slot(queue));
            assert_eq!((table.len, table.places.len()), (0, MIN_SLOTS));
        }
    }
}
