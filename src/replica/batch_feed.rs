//! A feed records the changes of this node's regions between two cuts. See rule 34 (batches).
//!
//! Each change appends its rows to a log under the region's lock, so a cut only swaps buffers. The log also follows the region's
//! digest. A region whose log is missing, has overflowed, or does not explain its digest is copied at the cut instead.

mod former_rows;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;

pub use self::former_rows::{DirtyKeys, DirtyKeysError};
use super::apply::KeyUpdate;
use super::read::row_bounds;
use super::region::RegionState;
use super::{CopiedRows, Replica};
use redynamo_base::codec::{Reader, put_varint, split_varint};
use redynamo_base::id::Region;
use redynamo_base::kind::RowTag;
use redynamo_base::sort::IndirectSort;
use redynamo_base::wire::wire;
use redynamo_causality::{CellRef, Clock, StringData};
use redynamo_model::removals::Removals;
use redynamo_model::row::next_row_key;
use redynamo_model::summarize::added_tombstones;
use redynamo_model::{ElementEdit, Fault};

/// A longer value is read from the store at the cut, so that it is neither copied under the lock nor kept once for each change.
const MAX_LOGGED_VALUE_BYTES: usize = 16 << 10;

/// An entry is its kind, its length in four bytes, and a row key. The key is followed by the row's cell,
const ROW: u8 = 0;
/// by the length of its large values,
const LARGE_ROW: u8 = 1;
/// by a range tombstone, which is the region's if the key is empty,
const TOMBSTONE: u8 = 2;
/// by the cell that the row had before,
const FORMER_ROW: u8 = 3;
/// or by nothing, if the former rows of a key are of no use.
const WHOLE_KEY: u8 = 4;

/// A smaller log of former rows is not compacted.
const MIN_COMPACTED_BYTES: usize = 32 << 10;

/// What a feed logs of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FeedForm {
    NewRows,
    FormerRows,
}

/// How far a region has come.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegionPosition {
    /// The dots that the region has seen, with those of its range tombstone.
    pub clock: Clock,
    /// Equal digests mean equal rows. `None` while the replica doubts its Merkle tree.
    pub digest: Option<u64>,
}

wire!(struct RegionPosition { clock, digest });

/// A region at a cut.
pub struct RegionCut {
    pub region: Region,
    pub position: RegionPosition,
    pub changes: RegionDifference,
    /// All rows, if they were asked for.
    pub copy: Option<CopiedRows>,
}

/// What is known of a region's changes since the previous cut.
pub enum RegionDifference {
    Logged(LoggedRows),
    /// Two identical copies, since a comparison that finds too much begins again. There are none of a region without history.
    Unknown(Vec<CopiedRows>),
}

#[derive(Default)]
pub struct LoggedRows {
    entries: Vec<u8>,
    /// The rows that are not in the log, as they were at the cut.
    large: BTreeMap<Bytes, CopiedRows>,
    large_bytes: usize,
    has_flush: bool,
}

/// The last state of a changed row.
pub enum LoggedRow {
    /// The row's key and cell, encoded.
    Small(Bytes),
    /// Yields the row, unless a range tombstone hides it.
    Large(CopiedRows),
}

/// Records changes from its first cut until it is dropped.
pub struct BatchFeed {
    form: FeedForm,
    regions: Vec<Region>,
    logs: BTreeMap<Region, Arc<Mutex<RegionLog>>>,
    /// The memory that the logs may still take.
    room: Arc<AtomicUsize>,
}

struct RegionLog {
    /// `None` if a change is missing.
    entries: Option<FeedEntries>,
    /// What the entries make of the digest; `None` after a flush.
    digest: Option<u128>,
    /// For former rows: the size at which the log is compacted next.
    compacts_at: Option<usize>,
    room: Arc<AtomicUsize>,
}

/// Encoded changes.
#[derive(Default)]
struct FeedEntries {
    bytes: Vec<u8>,
    has_large_rows: bool,
    has_flush: bool,
}

/// A change in the forms that the feeds of its region need. It is appended only once the store has accepted it.
pub(crate) struct EncodedChange {
    new_rows: Option<FeedEntries>,
    former_rows: Option<FeedEntries>,
}

/// The logs to which a region appends its changes.
#[derive(Debug, Default, Clone)]
pub(crate) struct RegionFeeds(Vec<(FeedForm, Weak<Mutex<RegionLog>>)>);

impl EncodedChange {
    /// Adds the head rows, which are complete only after the elements are edited.
    pub(crate) fn add_heads(&mut self, heads: &[KeyUpdate]) {
        if let Some(entries) = &mut self.former_rows {
            entries.add_former_heads(heads);
        }
    }
}

impl FeedEntries {
    fn of_new_rows(updates: &[KeyUpdate]) -> FeedEntries {
        let mut entries = FeedEntries::default();
        entries.bytes.reserve(256);
        for key in updates {
            if key.changes_head_versions() {
                for tombstone in added_tombstones(&key.before, &key.after) {
                    entries.push(TOMBSTONE, &key.head, |out| tombstone.put(out));
                }
                entries.push_new_row((&key.head, &[RowTag::HEAD.byte()]), (&key.after).into());
            }
            for edit in key.edits().filter(ElementEdit::changes_versions) {
                entries.push_new_row((&key.head, edit.name), edit.after);
            }
        }
        entries
    }

    fn push_new_row(&mut self, row: (&[u8], &[u8]), cell: CellRef) {
        if cell.has_value_above(MAX_LOGGED_VALUE_BYTES) {
            let bytes: usize = cell.to_cell().value_data().map(StringData::len).sum();
            self.push_named(LARGE_ROW, row, |out| out.put_u64(bytes as u64));
            self.has_large_rows = true;
        } else {
            self.push_named(ROW, row, |out| cell.put(out));
        }
    }

    fn push(&mut self, kind: u8, row: &[u8], put_rest: impl FnOnce(&mut Vec<u8>)) {
        self.push_named(kind, (row, &row[row.len().saturating_sub(1)..]), put_rest);
    }

    /// Adds an entry for the row that has `name` under the key with this head row.
    fn push_named(
        &mut self,
        kind: u8,
        (head, name): (&[u8], &[u8]),
        put_rest: impl FnOnce(&mut Vec<u8>),
    ) {
        self.bytes.extend_from_slice(&[kind, 0, 0, 0, 0]);
        let (start, key) = (self.bytes.len(), &head[..head.len().saturating_sub(1)]);
        put_varint(&mut self.bytes, (key.len() + name.len()) as u64);
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(name);
        put_rest(&mut self.bytes);
        let len = (self.bytes.len() - start) as u32;
        self.bytes[start - 4..start].copy_from_slice(&len.to_le_bytes());
    }
}

struct Entry<'a> {
    kind: u8,
    row: &'a [u8],
    rest: &'a [u8],
    /// The row key and the rest, as encoded.
    whole: &'a [u8],
}

fn entries_of(mut log: &[u8]) -> impl Iterator<Item = Entry<'_>> {
    std::iter::from_fn(move || {
        let ([kind, len @ ..], after) = log.split_first_chunk::<5>()?;
        let whole;
        (whole, log) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        let (row_len, after) = split_varint(whole)?;
        let (row, rest) = after.split_at_checked(row_len as usize)?;
        Some(Entry {
            kind: *kind,
            row,
            rest,
            whole,
        })
    })
}

/// Returns the last entry of each row, in the order of the rows.
fn last_entries(log: &[u8]) -> Vec<Entry<'_>> {
    let mut rows = Vec::from_iter(entries_of(log).filter(|it| it.kind != TOMBSTONE));
    rows.reverse();
    rows.sort_indirect_by_key(|it| it.row);
    rows.dedup_by_key(|it| it.row);
    rows
}

impl LoggedRows {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn has_flush(&self) -> bool {
        self.has_flush
    }

    /// Returns an upper estimate of the rows' size.
    pub fn approx_bytes(&self) -> usize {
        self.entries.len() + self.large_bytes
    }

    /// Returns what range tombstones have removed, and the changed rows in order. A deleted row has an empty cell.
    pub fn into_sorted(mut self) -> Result<(Removals, Vec<LoggedRow>), Fault> {
        let (log, mut removals) = (Bytes::from(self.entries), Removals::default());
        for entry in entries_of(&log).filter(|it| it.kind == TOMBSTONE) {
            let tombstone = Clock::read(&mut Reader::new(log.slice_ref(entry.rest)))
                .map_err(|error| Fault::Store(error.to_string()))?;
            removals.add_tombstone(entry.row, &tombstone);
        }
        let rows = last_entries(&log).into_iter();
        let rows = rows.map(|entry| match self.large.remove(entry.row) {
            Some(copy) => LoggedRow::Large(copy),
            None => LoggedRow::Small(log.slice_ref(entry.whole)),
        });
        Ok((removals, rows.collect()))
    }
}

impl RegionFeeds {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Encodes updates while they still have all their rows.
    #[inline]
    pub(crate) fn encode(&self, updates: &[KeyUpdate]) -> Option<Box<EncodedChange>> {
        let encode =
            |form, of: fn(&[KeyUpdate]) -> FeedEntries| self.has(form).then(|| of(updates));
        (!self.is_empty()).then(|| {
            Box::new(EncodedChange {
                new_rows: encode(FeedForm::NewRows, FeedEntries::of_new_rows),
                former_rows: encode(FeedForm::FormerRows, FeedEntries::of_former_elements),
            })
        })
    }

    /// Appends a change that has altered the region's digest by `difference`.
    pub(crate) fn append(&mut self, change: &EncodedChange, difference: u128) {
        self.for_each(FeedForm::NewRows, |log| {
            log.digest = log.digest.map(|it| it ^ difference);
            log.append(change.new_rows.as_ref());
        });
        self.for_each(FeedForm::FormerRows, |log| {
            log.append(change.former_rows.as_ref())
        });
    }

    pub(crate) fn append_flush(
        &mut self,
        tombstone: &Clock,
        stored_rows: impl FnOnce() -> Result<Vec<Bytes>, Fault>,
    ) {
        self.for_each(FeedForm::NewRows, |log| {
            let mut entries = FeedEntries::default();
            entries.push(TOMBSTONE, b"", |out| tombstone.put(out));
            (log.digest, entries.has_flush) = (None, true);
            log.append(Some(&entries));
        });
        if self.has(FeedForm::FormerRows) {
            let entries = stored_rows().map(|it| FeedEntries::of_whole_keys(&it));
            self.for_each(FeedForm::FormerRows, |log| {
                log.append(entries.as_ref().ok())
            });
        }
    }

    /// Discards the logs of new rows, because they cannot tell what has changed. The region is then compared.
    pub(crate) fn discard(&mut self) {
        self.for_each(FeedForm::NewRows, |log| drop(log.take()));
    }

    fn has(&self, form: FeedForm) -> bool {
        self.0.iter().any(|it| it.0 == form)
    }

    fn for_each(&mut self, form: FeedForm, mut change: impl FnMut(&mut RegionLog)) {
        self.0.retain(|(of_log, log)| {
            *of_log != form || log.upgrade().map(|it| change(&mut it.lock())).is_some()
        });
    }
}

impl RegionLog {
    /// Appends a change; `None` if it was not encoded, which leaves the log incomplete.
    fn append(&mut self, new: Option<&FeedEntries>) {
        match (&mut self.entries, new, self.compacts_at) {
            (Some(old), Some(new), Some(most)) if old.bytes.len() + new.bytes.len() > most => {
                let compacted = FeedEntries::compacted([&old.bytes, &new.bytes]);
                self.compacts_at = Some(MIN_COMPACTED_BYTES.max(4 * compacted.bytes.len()));
                old.bytes.clear();
                self.extend(&compacted);
            }
            (_, Some(new), _) => self.extend(new),
            (_, None, _) => drop(self.take()),
        }
    }

    fn extend(&mut self, new: &FeedEntries) {
        let Some(FeedEntries {
            bytes,
            has_large_rows,
            has_flush,
        }) = &mut self.entries
        else {
            return;
        };
        let needed = bytes.len() + new.bytes.len();
        // All regions share the counter, so only growth is counted.
        if needed > bytes.capacity() {
            let capacity = needed.max(bytes.capacity() * 3 / 2).max(1 << 10);
            let take = |room: usize| room.checked_sub(capacity - bytes.capacity());
            let taken = (self.room).try_update(Ordering::Relaxed, Ordering::Relaxed, take);
            if taken.is_err() {
                return drop(self.take());
            }
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&new.bytes);
        *has_large_rows |= new.has_large_rows;
        *has_flush |= new.has_flush;
    }

    fn take(&mut self) -> Option<FeedEntries> {
        let entries = self.entries.take()?;
        self.room
            .fetch_add(entries.bytes.capacity(), Ordering::Relaxed);
        Some(entries)
    }
}

impl BatchFeed {
    /// Makes a feed whose logs take at most `max_bytes`.
    pub fn new(regions: Vec<Region>, max_bytes: usize) -> BatchFeed {
        BatchFeed {
            form: FeedForm::NewRows,
            regions,
            logs: BTreeMap::new(),
            room: Arc::new(max_bytes.into()),
        }
    }

    /// Makes a feed for a Redis replica. After its first cut, it is read with [`BatchFeed::take_changed_keys`].
    pub fn of_former_rows(regions: Vec<Region>, max_bytes: usize) -> BatchFeed {
        BatchFeed {
            form: FeedForm::FormerRows,
            ..BatchFeed::new(regions, max_bytes)
        }
    }

    /// Returns the regions that may have changed since the previous cut; with `copies_all`, all regions and their rows. They show
    /// one moment only while commands are paused. Blocks the thread.
    pub fn cut(&mut self, replica: &Replica, copies_all: bool) -> Result<Vec<RegionCut>, Fault> {
        replica.intake.check_operational()?;
        let mut cuts = Vec::new();
        for at in 0..self.regions.len() {
            let region = self.regions[at];
            let Some(mut state) = replica.regions.lock_existing(region) else {
                continue;
            };
            let entries = self.restart_log(region, &mut state);
            if !copies_all && entries.as_ref().is_some_and(|it| it.bytes.is_empty()) {
                continue;
            }
            let reader = replica.reader();
            let copy = |bounds: [Bytes; 2]| {
                reader.commit_writes_of(&state)?;
                let streamed = match self.form {
                    FeedForm::NewRows => replica.pages.size_thresholds().blob,
                    FeedForm::FormerRows => usize::MAX,
                };
                reader.snapshot_visible_rows(bounds, &state, streamed)
            };
            let copy_region = || copy(row_bounds(replica.partitions, region));
            let changes = match entries {
                Some(entries) => RegionDifference::Logged(with_large_rows(entries, &copy)?),
                None if state.has_no_history() => RegionDifference::Unknown(Vec::new()),
                None => RegionDifference::Unknown(vec![copy_region()?, copy_region()?]),
            };
            cuts.push(RegionCut {
                region,
                position: position_of(&state),
                changes,
                copy: copies_all.then(copy_region).transpose()?,
            });
        }
        Ok(cuts)
    }

    /// Begins an empty log, and returns the former entries if they hold all changes.
    fn restart_log(&mut self, region: Region, state: &mut RegionState) -> Option<FeedEntries> {
        let log = self.logs.entry(region).or_insert_with(|| {
            Arc::new(Mutex::new(RegionLog {
                entries: None,
                digest: None,
                compacts_at: None,
                room: self.room.clone(),
            }))
        });
        // A region forgets its logs when it is dropped.
        let logs = &mut state.feeds.0;
        let is_attached = logs.iter().any(|it| it.1.as_ptr() == Arc::as_ptr(log));
        if !is_attached {
            logs.retain(|it| it.1.strong_count() > 0);
            logs.push((self.form, Arc::downgrade(log)));
        }
        let (mut log, digest) = (log.lock(), state.tree.root());
        let has_former_rows = self.form == FeedForm::FormerRows;
        let is_explained =
            has_former_rows || log.digest.replace(digest).is_none_or(|it| it == digest);
        log.compacts_at = has_former_rows.then_some(MIN_COMPACTED_BYTES);
        let entries = log.take();
        log.entries = Some(FeedEntries::default());
        entries.filter(|_| is_attached && is_explained)
    }
}

fn position_of(state: &RegionState) -> RegionPosition {
    let mut clock = state.clock.clone();
    state.clear.iter().for_each(|clear| clock.join(clear));
    let digest = (!state.is_miscounted).then_some(state.tree.root() as u64);
    RegionPosition { clock, digest }
}

fn with_large_rows(
    entries: FeedEntries,
    copy: &dyn Fn([Bytes; 2]) -> Result<CopiedRows, Fault>,
) -> Result<LoggedRows, Fault> {
    let mut sizes = BTreeMap::new();
    for entry in entries_of(&entries.bytes).take_while(|_| entries.has_large_rows) {
        match (entry.kind, entry.rest.first_chunk()) {
            (LARGE_ROW, Some(size)) => _ = sizes.insert(entry.row, u64::from_be_bytes(*size)),
            (ROW, _) => _ = sizes.remove(entry.row),
            _ => {}
        }
    }
    let mut rows = LoggedRows::default();
    for (row, size) in sizes {
        let row = Bytes::copy_from_slice(row);
        rows.large_bytes += size as usize;
        rows.large
            .insert(row.clone(), copy([row.clone(), next_row_key(&row)])?);
    }
    (rows.entries, rows.has_flush) = (entries.bytes, entries.has_flush);
    Ok(rows)
}
