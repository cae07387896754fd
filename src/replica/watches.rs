//! Notes writes to watched keys, for `WATCH`. See rule 24 (watches).
//!
//! A string's dots show every write to it. An absent key or a collection can return to an earlier state: the key comes and goes,
//! or a member does. Such a key gets a random **offset** when it is watched, which is part of its [`fingerprint`]. The first
//! write removes the offset, so the fingerprint never returns. Losing an offset for any other reason is safe: `EXEC` then aborts.
//!
//! The other owners hold copies, so that a watch survives its coordinator. A copy counts only if every write that its replica has
//! applied was checked against the watch, here or on another owner.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::Replica;
use redynamo_base::id::Region;
use redynamo_base::kind::Kind;
use redynamo_base::wire::wire;
use redynamo_causality::dot::put_dots;
use redynamo_causality::{Cell, CellRef, Clock, Dot, KeySummary, Payload, Version};
use redynamo_model::KeySet;
use redynamo_model::intent::KeyId;
use redynamo_model::key_reader::kind_of_head;
use redynamo_ring::partition::Partitions;

/// After this many new watches, those that no client needs any more are removed.
const WATCHES_PER_SWEEP: usize = 3_500;

/// The offsets of the watched keys.
pub struct Watches {
    partitions: Partitions,
    any: AtomicBool,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    regions: BTreeMap<Region, HashMap<KeyId, Watch>>,
    count: usize,
    count_after_sweep: usize,
    is_sweeping: bool,
}

struct Watch {
    offset: u128,
    /// The key's fingerprint at the time `at`. Later states are judged at that time too, so that the removal of a key that had
    /// already expired is no change.
    seen: Option<u128>,
    at: u64,
    /// Writes that another owner has checked, and that may yet arrive here. Those to the key are older than the watch.
    checked_elsewhere: Clock,
    /// Writes that this replica has applied and nobody is known to have checked. Any of them may have been to the key.
    unchecked: Clock,
    /// Whether the watch began after the last sweep did.
    is_recent: bool,
}

/// A watch as it is sent to another owner.
#[derive(Debug, Clone)]
struct SentWatch {
    key: KeyId,
    offset: u128,
    seen: Option<u128>,
    at: u64,
}

wire!(struct SentWatch { key, offset, seen, at });

/// Watches in one region, and a clock of the writes that their sender has checked against them.
#[derive(Debug, Clone)]
pub struct RegionWatches {
    region: Region,
    checked: Clock,
    watches: Vec<SentWatch>,
}

wire!(struct RegionWatches { region, checked, watches });

/// Returns what `WATCH` compares of a key; empty if the key is absent and has no offset.
pub fn fingerprint(cell: &Cell, now: u64, offset: u128) -> Bytes {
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

impl Watch {
    fn is_valid(&self) -> bool {
        self.unchecked.is_empty()
    }

    fn to_wire_if_valid(&self, key: KeyId) -> Option<SentWatch> {
        self.is_valid().then_some(SentWatch {
            key,
            offset: self.offset,
            seen: self.seen,
            at: self.at,
        })
    }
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
    pub fn any_active(&self) -> bool {
        self.any.load(Ordering::SeqCst)
    }

    /// Returns a key's offset, if it is watched.
    pub fn digest_offset(&self, key: KeyId) -> Option<u128> {
        self.with_watch(key, |watch| {
            Some(watch.as_ref().filter(|it| it.is_valid())?.offset)
        })
    }

    /// Watches a key whose head row is `cell`, and returns its offset. That is `new_offset` unless the key is watched already.
    /// The caller holds the key's lock.
    pub fn watch_and_get_digest_offset(
        &self,
        key: KeyId,
        cell: &Cell,
        now: u64,
        new_offset: u128,
    ) -> u128 {
        let is_current = |it: &Watch| {
            it.is_valid() && it.offset != 0 && it.seen == fingerprint_hash(cell, now, it.offset)
        };
        self.with_watch(key, |watch| {
            let offset = watch
                .take()
                .filter(is_current)
                .map_or(new_offset, |it| it.offset);
            *watch = Some(Watch {
                offset,
                seen: fingerprint_hash(cell, now, offset),
                at: now,
                checked_elsewhere: Clock::new(),
                unchecked: Clock::new(),
                is_recent: true,
            });
            offset
        })
    }

    /// Changes a key's offset to cancel a change of its digest that `WATCH` must not see. A second call with the same value
    /// undoes the first.
    pub fn xor_digest_offset(&self, head: &[u8], digest_change: u128) {
        if let Some(key) = KeyId::of_row(head) {
            self.with_watch(key, |watch| {
                watch.iter_mut().for_each(|it| it.offset ^= digest_change)
            });
        }
    }

    /// Ends the watch of a key if this change of its head row, which adds `new_dots` to the clock, is visible.
    pub(super) fn invalidate_if_changed(
        &self,
        key: KeyId,
        (before, after): (&Cell, &Cell),
        new_dots: &[Dot],
    ) {
        let is_written = |it: &mut Watch| {
            // Without a new dot a change only removes versions, and so alters the fingerprint for good.
            let is_older = !it.checked_elsewhere.is_empty()
                && new_dots
                    .iter()
                    .all(|dot| it.checked_elsewhere.contains(*dot));
            !is_older
                && (kind_of_head(before, it.at) != kind_of_head(after, it.at)
                    || fingerprint_hash(after, it.at, it.offset) != it.seen)
        };
        self.with_watch(key, |watch| watch.take_if(is_written));
    }

    /// Ends the watch of a key if versions came and went without ever being in this row: within one step, or on other nodes.
    /// `new_dots` are those that the change adds to the clock. One of them may only number the removal of older versions, if
    /// `may_be_marker` allows that.
    pub(super) fn invalidate_if_unseen_writes<'d>(
        &self,
        row: &[u8],
        (before, after): (CellRef, CellRef),
        new_dots: impl Iterator<Item = &'d Dot>,
        may_be_marker: impl Fn(Dot) -> bool,
    ) {
        // A version that stays changes the fingerprint.
        let is_value = |it: &Version| !it.payload.is_tombstone();
        if matches!(after, CellRef::Plain(_)) || after.decoded_versions().iter().any(is_value) {
            return;
        }
        let is_written = |watch: &mut Watch| {
            let mut gone = new_dots.filter(|dot| {
                !after.contains_dot(**dot) && !watch.checked_elsewhere.contains(**dot)
            });
            match (gone.next(), gone.next()) {
                (None, _) => false,
                (Some(dot), None) => {
                    !may_be_marker(*dot) || before.dots().all(|it| after.contains_dot(it))
                }
                _ => true,
            }
        };
        if let Some(key) = KeyId::of_row(row) {
            self.with_watch(key, |watch| watch.take_if(is_written));
        }
    }

    /// Records that a region joins a peer's clock, and so gains `new_dots` without seeing their rows.
    pub(super) fn record_clock_join(&self, region: Region, peer_clock: &Clock, new_dots: &Clock) {
        let mut table = self.table.lock();
        let watches = table
            .regions
            .get_mut(&region)
            .into_iter()
            .flat_map(HashMap::values_mut);
        for watch in watches.filter(|it| !it.checked_elsewhere.covers(new_dots)) {
            // The whole clock has few intervals, whereas the new dots may have very many.
            watch.unchecked.join(peer_clock);
        }
    }

    pub fn any_in(&self, region: Region) -> bool {
        let table = self.table.lock();
        table.regions.get(&region).is_some_and(|it| !it.is_empty())
    }

    /// Counts the writes that a peer has checked as checked, for those of its watches that this replica has too.
    pub fn merge_writes_checked_by_peer(&self, theirs: &RegionWatches) {
        let mut table = self.table.lock();
        let Some(watches) = table.regions.get_mut(&theirs.region) else {
            return;
        };
        for sent in &theirs.watches {
            if let Some(watch) = watches
                .get_mut(&sent.key)
                .filter(|it| it.offset == sent.offset)
            {
                watch.unchecked = watch.unchecked.without(&theirs.checked);
                watch.checked_elsewhere.join(&theirs.checked);
            }
        }
    }

    /// Returns whether enough watches have begun for a sweep. If so, the caller must call [`Watches::end_sweep`].
    pub fn begin_sweep_if_due(&self) -> bool {
        let table = &mut *self.table.lock();
        // With many watches in use, sweep less often, so that the cost per watch stays constant.
        let due_at = table.count_after_sweep + WATCHES_PER_SWEEP.max(table.count_after_sweep);
        let is_due = !table.is_sweeping && table.count >= due_at;
        if is_due {
            let watches = table.regions.values_mut().flat_map(HashMap::values_mut);
            watches.for_each(|watch| watch.is_recent = false);
            table.is_sweeping = true;
        }
        is_due
    }

    /// Removes the watches that began before the sweep did and are not `in_use`.
    pub fn end_sweep(&self, in_use: &HashSet<KeyId>) {
        let table = &mut *self.table.lock();
        for watches in table.regions.values_mut() {
            watches.retain(|key, watch| watch.is_recent || in_use.contains(key));
            watches.shrink_to_fit();
        }
        table.count = table.regions.values().map(HashMap::len).sum();
        table.count_after_sweep = table.count;
        table.is_sweeping = false;
    }

    /// Calls `work` with a key's watch, which it may add, change or remove.
    fn with_watch<T>(&self, key: KeyId, work: impl FnOnce(&mut Option<Watch>) -> T) -> T {
        let table = &mut *self.table.lock();
        let watches = table
            .regions
            .entry(key.region(self.partitions))
            .or_default();
        let elsewhere = table.count - watches.len();
        let mut watch = watches.remove(&key);
        let result = work(&mut watch);
        if let Some(watch) = watch {
            watches.insert(key, watch);
        }
        table.count = elsewhere + watches.len();
        if self.any_active() != (table.count > 0) {
            self.any.store(table.count > 0, Ordering::SeqCst);
        }
        result
    }
}

impl Replica {
    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Returns this replica's watches in a region for another owner, if it has any.
    pub fn watches_in(&self, region: Region, only_key: Option<KeyId>) -> Option<RegionWatches> {
        if !self.watches.any_active() || !self.can_lock_promptly(region) {
            return None;
        }
        // Read the clock first: a watch that is still valid afterwards has seen all writes in it.
        let checked = self.clock(region);
        let table = self.watches.table.lock();
        let all = table.regions.get(&region)?;
        let watches: Vec<_> = match only_key {
            Some(key) => vec![all.get(&key)?.to_wire_if_valid(key)?],
            None => all
                .iter()
                .filter_map(|(key, it)| it.to_wire_if_valid(*key))
                .collect(),
        };
        (!watches.is_empty()).then_some(RegionWatches {
            region,
            checked,
            watches,
        })
    }

    /// Copies another owner's watches. Returns whether all their keys now have a valid watch here.
    pub fn try_adopt_peer_watches(&self, theirs: &RegionWatches) -> bool {
        if !self.can_lock_promptly(theirs.region) {
            return false;
        }
        let state = self.regions.lock(theirs.region);
        self.watches.merge_writes_checked_by_peer(theirs);
        let checked_elsewhere = theirs.checked.without(&state.clock);
        let unchecked = state.clock.without(&theirs.checked);
        let is_in_region = |it: &&SentWatch| it.key.region(self.partitions) == theirs.region;
        let mut are_valid = true;
        for sent in theirs.watches.iter().filter(is_in_region) {
            // Of two watches on one key, only the later can still be in use.
            let is_outdated = |own: &Watch| {
                own.offset != sent.offset
                    && (own.at < sent.at || own.at == sent.at && unchecked.is_empty())
            };
            are_valid &= self.watches.with_watch(sent.key, |watch| {
                watch.take_if(|own| is_outdated(own));
                let copy = || Watch {
                    offset: sent.offset,
                    seen: sent.seen,
                    at: sent.at,
                    checked_elsewhere: checked_elsewhere.clone(),
                    unchecked: unchecked.clone(),
                    is_recent: true,
                };
                watch.get_or_insert_with(copy).is_valid()
            });
        }
        are_valid
    }

    fn can_lock_promptly(&self, region: Region) -> bool {
        self.is_valid_region(region) && !self.is_held_by_long_work(region, &KeySet::all)
    }
}
