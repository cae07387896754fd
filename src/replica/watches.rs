//! Notes writes to watched keys, for `WATCH`. See rule 24 (watches).
//!
//! A string's dots show every write to it. An absent key or a collection can return to an earlier state: the key comes and goes,
//! or a member does. Such a key gets a random **offset** when it is watched, which is part of its [`fingerprint`]. The first
//! write removes the offset, so the fingerprint never returns. Losing an offset for any other reason is safe: `EXEC` then aborts.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::Replica;
use crate::base::id::Region;
use crate::base::kind::Kind;
use crate::base::wire::wire;
use crate::causality::dot::put_dots;
use crate::causality::{Cell, Clock, Dot, KeySummary, Payload};
use crate::memory::HEADROOM;
use crate::model::intent::KeyId;
use crate::model::key_reader::kind_of_head;
use crate::model::{KeySet, RowKey, RowSource};
use crate::ring::partition::Partitions;

/// After this many new watches, without `maxmemory` and with it, those that no client needs any more are removed.
const WATCHES_PER_SWEEP: usize = 50_000;
const WATCHES_PER_SWEEP_WITH_MAXMEMORY: usize = 3_500;

/// The offsets of the watched keys.
pub(crate) struct Watches {
    partitions: Partitions,
    any: AtomicBool,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    recent: HashMap<KeyId, Watch>,
    /// The watches that began before the last sweep did.
    older: HashMap<KeyId, Watch>,
    is_sweeping: bool,
    /// How often each region has learned of writes without seeing their rows. Any of them may have been to a watched key.
    gaps: BTreeMap<Region, u64>,
}

struct Watch {
    offset: u128,
    /// The key's fingerprint at the time `at`. Later states are judged at that time too, so that the removal of a key that had
    /// already expired is no change.
    seen: Option<u128>,
    at: u64,
    /// The region's count of gaps when the watch began.
    gaps: u64,
}

/// A watch as it is sent to a new coordinator.
#[derive(Debug, Clone)]
pub struct SentWatch {
    key: KeyId,
    offset: u128,
    seen: Option<u128>,
    at: u64,
}

wire!(struct SentWatch { key, offset, seen, at });

/// A replica's watches in one region, and a clock of the writes that it has checked against them.
pub type RegionWatches = (Region, (Clock, Vec<SentWatch>));

/// Returns what `WATCH` compares of a key; empty if the key is absent and has no offset.
pub(crate) fn fingerprint(cell: &Cell, now: u64, offset: u128) -> Bytes {
    let hash = fingerprint_hash(cell, now, offset);
    hash.map_or_else(Bytes::new, |it| Bytes::copy_from_slice(&it.to_be_bytes()))
}

fn fingerprint_hash(cell: &Cell, now: u64, offset: u128) -> Option<u128> {
    let offset = match kind_of_head(cell, now) {
        None => return (offset != 0).then_some(offset),
        Some(Kind::Text) => 0,
        Some(_) => offset,
    };
    // Ignore counter tombstones, which can appear or disappear without a write to the key.
    let shown = cell
        .versions()
        .iter()
        .filter(|version| !matches!(version.payload, Payload::CounterTombstone(_)));
    let dots: Vec<Dot> = shown.map(|version| version.dot).collect();
    let mut out = Vec::new();
    put_dots(&mut out, &dots);
    // Add the digest of the key's collections, so that `WATCH` also detects a change to any element.
    out.put_u128(cell.summary().map_or(0, KeySummary::digest) ^ offset);
    Some(xxh3_128(&out))
}

impl Watches {
    pub(super) fn new(partitions: Partitions) -> Watches {
        Watches {
            partitions,
            any: AtomicBool::new(false),
            table: Mutex::default(),
        }
    }

    #[inline]
    pub(crate) fn any_active(&self) -> bool {
        self.any.load(Ordering::SeqCst)
    }

    /// Returns a key's offset, if it is watched.
    pub(crate) fn digest_offset(&self, key: KeyId) -> Option<u128> {
        self.with_watch(key, |watch| watch.as_ref().map(|it| it.offset))
    }

    /// Watches a key whose head row is `cell`, and returns its offset. That is `fresh` unless the key is watched already. The
    /// caller holds the key's lock.
    pub(crate) fn watch_key(&self, key: KeyId, cell: &Cell, now: u64, fresh: u128) -> u128 {
        let is_current =
            |it: &Watch| it.offset != 0 && it.seen == fingerprint_hash(cell, now, it.offset);
        let known = self.with_watch(key, |watch| watch.take().filter(is_current));
        self.insert(key, cell, now, known.map_or(fresh, |it| it.offset))
    }

    /// Changes a key's offset by `by`, which cancels a change of its digest that `WATCH` must not see. A second call with the same
    /// value undoes the first.
    pub(crate) fn xor_digest_offset(&self, head: &[u8], by: u128) {
        if let Some(key) = KeyId::of_row(head) {
            self.with_watch(key, |watch| watch.iter_mut().for_each(|it| it.offset ^= by));
        }
    }

    /// Ends the watch of a key if this change of its head row is visible.
    pub(super) fn invalidate_if_changed(&self, key: KeyId, before: &Cell, after: &Cell) {
        let is_written = |it: &mut Watch| {
            kind_of_head(before, it.at) != kind_of_head(after, it.at)
                || fingerprint_hash(after, it.at, it.offset) != it.seen
        };
        self.with_watch(key, |watch| watch.take_if(is_written));
    }

    /// Ends the watch of a key if versions came and went without ever being in this row: within one step, or on other nodes.
    /// `unseen` are the dots that the change adds to the clock. One of them may only number the removal of older versions, if
    /// `may_mark` allows that.
    pub(super) fn invalidate_if_unseen_writes<'d>(
        &self,
        row: &[u8],
        (before, after): (&Cell, &Cell),
        unseen: impl Iterator<Item = &'d Dot>,
        may_mark: impl Fn(Dot) -> bool,
    ) {
        // A version that stays changes the fingerprint.
        if after.versions().iter().any(|it| !it.payload.is_tombstone()) {
            return;
        }
        let mut gone = unseen.filter(|dot| !after.holds(**dot));
        let is_written = match (gone.next(), gone.next()) {
            (None, _) => false,
            (Some(dot), None) => !may_mark(*dot) || before.dots().all(|it| after.holds(it)),
            _ => true,
        };
        if let Some(key) = KeyId::of_row(row).filter(|_| is_written) {
            self.with_watch(key, |watch| *watch = None);
        }
    }

    /// Ends all watches in a region.
    pub(super) fn forget_region(&self, region: Region) {
        if self.any_active() {
            *self.table.lock().gaps.entry(region).or_default() += 1;
        }
    }

    /// Returns whether enough watches have begun for a sweep. If so, the caller must call [`Watches::end_sweep`].
    pub(crate) fn begin_sweep(&self) -> bool {
        let most = if HEADROOM.is_limited() {
            WATCHES_PER_SWEEP_WITH_MAXMEMORY
        } else {
            WATCHES_PER_SWEEP
        };
        let table = &mut *self.table.lock();
        // With many watches in use, sweep less often, so that the cost per watch stays constant.
        let is_due = !table.is_sweeping && table.recent.len() >= most.max(table.older.len());
        if is_due {
            table.older.extend(std::mem::take(&mut table.recent));
            table.is_sweeping = true;
        }
        is_due
    }

    /// Removes the watches that began before the sweep did and are not `in_use`.
    pub(crate) fn end_sweep(&self, in_use: &HashSet<KeyId>) {
        let mut table = self.table.lock();
        table.older.retain(|key, _| in_use.contains(key));
        table.older.shrink_to_fit();
        table.is_sweeping = false;
    }

    fn insert(&self, key: KeyId, cell: &Cell, at: u64, offset: u128) -> u128 {
        let seen = fingerprint_hash(cell, at, offset);
        self.insert_sent_watch(SentWatch {
            key,
            offset,
            seen,
            at,
        });
        offset
    }

    fn insert_sent_watch(&self, watch: SentWatch) {
        let (key, mut table) = (watch.key, self.table.lock());
        let watch = Watch {
            offset: watch.offset,
            seen: watch.seen,
            at: watch.at,
            gaps: table.unseen_write_count(key.region(self.partitions)),
        };
        table.older.remove(&key);
        table.recent.insert(key, watch);
        self.any.store(true, Ordering::SeqCst);
    }

    /// Calls `work` with a key's watch, which it may change or remove.
    fn with_watch<T>(&self, key: KeyId, work: impl FnOnce(&mut Option<Watch>) -> T) -> T {
        let mut table = self.table.lock();
        let found = table.recent.remove(&key);
        let is_recent = found.is_some();
        let found = found.or_else(|| table.older.remove(&key));
        let mut watch =
            found.filter(|it| it.gaps == table.unseen_write_count(key.region(self.partitions)));
        let result = work(&mut watch);
        match watch {
            Some(watch) if is_recent => drop(table.recent.insert(key, watch)),
            Some(watch) => drop(table.older.insert(key, watch)),
            None if table.recent.is_empty() && table.older.is_empty() => {
                self.any.store(false, Ordering::SeqCst)
            }
            None => {}
        }
        result
    }
}

impl Table {
    fn unseen_write_count(&self, region: Region) -> u64 {
        self.gaps.get(&region).copied().unwrap_or(0)
    }
}

impl Replica {
    pub(crate) fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Watches a key as its coordinator does, so that the watch survives a failover. `clock` holds the writes that the coordinator
    /// has checked. If this replica has applied any other, that may have been to the key, and nothing is done.
    pub(crate) fn adopt_coordinator_watch(
        &self,
        head: &Bytes,
        offset: u128,
        clock: &Clock,
        now: u64,
    ) {
        let Some(key) = KeyId::of_row(head).filter(|_| RowKey::is_head(head)) else {
            return;
        };
        let region = key.region(self.partitions);
        if !self.is_valid_region(region) || self.is_held_by_long_work(region, &KeySet::all) {
            return;
        }
        let state = self.regions.lock(region);
        if clock.covers(&state.clock)
            && let Ok(cell) = self.reader().rows(&state).read_row(head)
        {
            self.watches.insert(key, &cell, now, offset);
        }
    }

    /// Returns this replica's watches in some regions, for a new coordinator.
    pub(crate) fn watches_in(&self, regions: &[Region]) -> Vec<RegionWatches> {
        if !self.watches.any_active() {
            return Vec::new();
        }
        // Read the clocks first: a watch that still exists afterwards has seen all writes in them.
        let is_free = |it: &&Region| {
            self.is_valid_region(**it) && !self.is_held_by_long_work(**it, &KeySet::all)
        };
        let clocks = regions.iter().filter(is_free);
        let mut found = BTreeMap::from_iter(clocks.map(|it| (*it, (self.clock(*it), Vec::new()))));
        let table = self.watches.table.lock();
        for (&key, watch) in table.recent.iter().chain(&table.older) {
            let region = key.region(self.partitions);
            if let Some((_, watches)) = found.get_mut(&region)
                && watch.gaps == table.unseen_write_count(region)
            {
                watches.push(SentWatch {
                    key,
                    offset: watch.offset,
                    seen: watch.seen,
                    at: watch.at,
                });
            }
        }
        found.retain(|_, (_, watches)| !watches.is_empty());
        found.into_iter().collect()
    }

    /// Takes over the watches of an owner that has checked every write that this replica has applied.
    pub(crate) fn adopt_watches(&self, (region, (clock, watches)): RegionWatches) {
        if !self.is_valid_region(region) || self.is_held_by_long_work(region, &KeySet::all) {
            return;
        }
        let state = self.regions.lock(region);
        for watch in watches.into_iter().filter(|_| clock.covers(&state.clock)) {
            if watch.key.region(self.partitions) == region
                && self.watches.digest_offset(watch.key).is_none()
            {
                self.watches.insert_sent_watch(watch);
            }
        }
    }
}
