//! One shard of the row cache: open addressing with linear probing, and CLOCK eviction.
//!
//! A general cache (quick_cache) reaches a cold entry by three dependent memory loads, which were a sixth of a pipelined
//! `GET`. Here the hash is the key and says where its entry lies, so that is one load, which can be begun ahead.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::causality::{Cell, KeySummary, Version};
use crate::storage::Ticket;

/// The least number of places.
const LEAST_PLACES: usize = 16;
/// The hand's step. Evicting in the order of places would thin out one part of the table and leave long runs in the rest.
const STRIDE: usize = 0x9e37_79b9;

/// Bytes of an entry beside its payload: the cell's allocation, two places, and a value's reference count.
const ENTRY_BYTES: usize = (size_of::<Cell>() + 16).next_multiple_of(32) + 64 + 32;

/// Cells by the hash of their row.
#[derive(Debug)]
pub(super) struct RowTable {
    /// A power of two, and never all taken.
    places: Box<[RowPlace]>,
    len: usize,
    weight: u64,
    capacity: u64,
    hand: usize,
    /// Nothing could be evicted when this much was committed.
    stuck_at: Option<Ticket>,
    /// A row that exists was evicted.
    has_lost: bool,
}

#[derive(Debug, Default)]
#[repr(align(32))]
struct RowPlace {
    hash: u128,
    cell: Option<Arc<Cell>>,
    /// Twice the submission after which the store has the cell, plus 1 if it was used since the hand came by.
    mark: AtomicU64,
}

impl RowPlace {
    fn ticket(&self) -> Ticket {
        Ticket(self.mark.load(Ordering::Relaxed) >> 1)
    }
}

impl RowTable {
    /// An empty table for about `capacity` bytes.
    pub fn new(capacity: u64) -> RowTable {
        RowTable {
            places: places(LEAST_PLACES),
            len: 0,
            weight: 0,
            capacity,
            hand: 0,
            stuck_at: None,
            has_lost: false,
        }
    }

    /// Bytes in use, as weighed.
    pub fn weight(&self) -> u64 {
        self.weight
    }

    /// Whether a row that exists was ever evicted.
    pub fn has_lost(&self) -> bool {
        self.has_lost
    }

    /// Prefetches the place of a hash.
    pub fn touch(&self, hash: u128) -> u64 {
        self.places[self.home(hash)].hash as u64
    }

    /// A cell, without counting that as a use.
    pub fn peek(&self, hash: u128) -> Option<&Arc<Cell>> {
        self.places[self.find(hash)].cell.as_ref()
    }

    /// A cell, and the submission after which the store has it.
    pub fn get(&self, hash: u128) -> Option<(Arc<Cell>, Ticket)> {
        let place = &self.places[self.find(hash)];
        let cell = place.cell.clone()?;
        let mark = place.mark.load(Ordering::Relaxed);
        if mark & 1 == 0 {
            place.mark.store(mark | 1, Ordering::Relaxed);
        }
        Some((cell, Ticket(mark >> 1)))
    }

    /// Puts a cell. What is not `committed` yet is never evicted, since the store does not have it.
    pub fn put(&mut self, hash: u128, cell: Arc<Cell>, ticket: Ticket, committed: Ticket) {
        self.weight += weigh(&cell);
        let place = &mut self.places[self.find(hash)];
        let before = place.cell.replace(cell);
        // A new row counts as unused, so that a scan evicts only what it has brought.
        *place.mark.get_mut() = ticket.0 << 1 | u64::from(before.is_some());
        place.hash = hash;
        match before {
            Some(before) => self.weight -= weigh(&before),
            None => self.len += 1,
        }
        self.evict(committed);
        if self.len * 4 > self.places.len() * 3 {
            self.rebuild(self.places.len() * 2);
        }
    }

    /// Forgets a row that is absent, if the store knows that too.
    pub fn remove_blank(&mut self, hash: u128, committed: Ticket) {
        let at = self.find(hash);
        let place = &self.places[at];
        if place.cell.as_ref().is_some_and(|it| it.is_blank()) && place.ticket() <= committed {
            self.remove(at);
        }
    }

    /// Changes how many bytes it may hold.
    pub fn set_capacity(&mut self, capacity: u64, committed: Ticket) {
        self.capacity = capacity;
        self.evict(committed);
    }

    fn evict(&mut self, committed: Ticket) {
        let mut in_vain = 0;
        while self.weight > self.capacity && self.stuck_at != Some(committed) {
            self.hand = self.hand.wrapping_add(STRIDE) & (self.places.len() - 1);
            let mark = self.places[self.hand].mark.get_mut();
            let was_used = std::mem::replace(mark, *mark & !1) & 1 == 1;
            let place = &self.places[self.hand];
            let is_stored = place.ticket() <= committed;
            match &place.cell {
                Some(cell) if is_stored && !was_used => {
                    self.has_lost |= !cell.is_blank();
                    self.remove(self.hand);
                    in_vain = 0;
                }
                _ if in_vain > 2 * self.places.len() => self.stuck_at = Some(committed),
                _ => in_vain += 1,
            }
        }
    }

    /// Empties a place, and moves up the entries that a search would no longer come to.
    fn remove(&mut self, mut free: usize) {
        let mask = self.places.len() - 1;
        let gone = std::mem::take(&mut self.places[free]).cell;
        self.weight -= gone.map_or(0, |cell| weigh(&cell));
        self.len -= 1;
        let mut at = (free + 1) & mask;
        while self.places[at].cell.is_some() {
            let from_home = at.wrapping_sub(self.home(self.places[at].hash)) & mask;
            if from_home >= at.wrapping_sub(free) & mask {
                self.places.swap(free, at);
                free = at;
            }
            at = (at + 1) & mask;
        }
        if self.len * 8 < self.places.len() && self.places.len() > LEAST_PLACES {
            self.rebuild(self.places.len() / 2);
        }
    }

    fn rebuild(&mut self, count: usize) {
        let former = std::mem::replace(&mut self.places, places(count));
        for place in former.into_iter().filter(|place| place.cell.is_some()) {
            let at = self.find(place.hash);
            self.places[at] = place;
        }
    }

    /// The place that has this hash, or else the free one where it belongs.
    #[inline]
    fn find(&self, hash: u128) -> usize {
        let mut at = self.home(hash);
        while self.places[at].cell.is_some() && self.places[at].hash != hash {
            at = (at + 1) & (self.places.len() - 1);
        }
        at
    }

    #[inline]
    fn home(&self, hash: u128) -> usize {
        hash as usize & (self.places.len() - 1)
    }
}

fn places(count: usize) -> Box<[RowPlace]> {
    (0..count).map(|_| RowPlace::default()).collect()
}

/// The memory that a cell takes. An allocator rounds a payload up by an eighth, in the mean.
fn weigh(cell: &Cell) -> u64 {
    let versions = cell.versions();
    let payloads: usize = versions.iter().map(|it| it.payload.data_len()).sum();
    let spilled = versions
        .get(1)
        .map_or(0, |_| size_of_val::<[Version]>(versions));
    let summary = cell.summary().map_or(0, |_| size_of::<KeySummary>());
    (ENTRY_BYTES + payloads + payloads / 8 + spilled + summary) as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::base::id::ActorId;
    use crate::base::rng::Rng;
    use crate::causality::{Dot, Payload, Stamp, Value};

    fn cell(counter: u64) -> Arc<Cell> {
        Arc::new(Cell::of([Version {
            dot: Dot::new(ActorId(1), counter),
            stamp: Stamp::default(),
            payload: Payload::Value(Value::plain(vec![0; counter as usize % 300].into())),
        }]))
    }

    /// Hashes crowd around the end of the table, so that runs are long and wrap around.
    #[test]
    fn it_gives_the_latest_cell_or_none_and_never_none_for_what_the_store_lacks() {
        for seed in 0..40 {
            let mut rng = Rng::new(seed);
            let mut table = RowTable::new([2_000, 30_000, u64::MAX][seed as usize % 3]);
            let (mut model, mut committed) = (BTreeMap::new(), Ticket(0));
            for ticket in (1..1_500).map(Ticket) {
                let hash = u128::from(rng.below(8)) << 64 | u128::from(!rng.below(40));
                match rng.below(if ticket.0 < 900 { 10 } else { 5 }) {
                    0 => committed = Ticket(ticket.0 - 1),
                    1..=3 => table.remove_blank(hash, committed),
                    kind => {
                        let cell = if kind > 4 {
                            cell(ticket.0)
                        } else {
                            Arc::default()
                        };
                        table.put(hash, cell.clone(), ticket, committed);
                        model.insert(hash, (cell, ticket));
                    }
                }
                for (hash, latest) in model.iter().skip(ticket.0 as usize % 5).step_by(5) {
                    let may_miss = latest.1 <= committed && (table.has_lost || latest.0.is_blank());
                    let found = table.get(*hash);
                    assert!(found.as_ref() == Some(latest) || found.is_none() && may_miss);
                }
            }
            let cells = || table.places.iter().filter_map(|it| it.cell.as_ref());
            assert_eq!(table.weight, cells().map(|cell| weigh(cell)).sum::<u64>());
            assert_eq!(table.len, cells().count());
            table.set_capacity(0, Ticket(u64::MAX));
            assert_eq!((table.len, table.places.len()), (0, LEAST_PLACES));
        }
    }

    #[test]
    fn rows_that_are_used_outlast_a_scan() {
        let mut table = RowTable::new(1_000 * weigh(&cell(0)));
        let mut rng = Rng::new(1);
        let mut hash = || u128::from(rng.next_u64());
        let hot: Vec<u128> = (0..100).map(|_| hash()).collect();
        let mut misses = 0;
        for round in 0..20_000 {
            table.put(hash(), cell(0), Ticket(0), Ticket(0));
            if table.get(hot[round % 100]).is_none() {
                table.put(hot[round % 100], cell(0), Ticket(0), Ticket(0));
                misses += 1;
            }
        }
        assert!(misses < 200, "{misses}");
    }
}
