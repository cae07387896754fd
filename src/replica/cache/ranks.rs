//! Finds ranks in a large collection without scanning it. Rows are counted per chunk, and chunks per group. A lookup sums the
//! group counts, then one group's chunk counts, and scans a single chunk.
//!
//! The counts are built in memory on the first access by rank, and writes maintain them. The initial count may take several
//! batches, between which the region's lock is released. Rebuilding the counts costs only a scan, so complicated changes drop
//! them.
//!
//! A lookup reads at most 64 rows and adds at most 512 counts, plus one per 18,000 rows. A write (`LSET`, `ZREMRANGEBYRANK`)
//! keeps its key locked during the whole initial count. Storing the counts would add a row to every write.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::ops::ControlFlow;

use bytes::Bytes;

use redynamo_base::sort::set_of;
use redynamo_model::rank::{nth_row, row_beside, scan_elements};
use redynamo_model::{Fault, KeySet, RowKey, RowSource};

/// The maximum number of rows in a chunk; a larger chunk is split into half-full ones. A lookup reads half a chunk on average,
/// and each chunk takes about 100 bytes.
const MAX_CHUNK_ROWS: u32 = if cfg!(test) { 8 } else { 64 };

/// The maximum number of chunks in a group; a larger group is split in half.
const MAX_GROUP_CHUNKS: usize = if cfg!(test) { 6 } else { 512 };

/// The number of rows counted in one batch, which takes a few milliseconds.
const COUNT_BATCH_ROWS: u64 = if cfg!(test) { 16 } else { 16_384 };

/// Only collections with more rows than this get rank counts; smaller ones are scanned.
pub(crate) const MAX_SCANNED_ROWS: u64 = 2 * MAX_CHUNK_ROWS as u64;

/// A region keeps rank counts for at most this many collections, the most recently used.
const MAX_CACHED_COLLECTIONS: usize = 64;

/// Row counts per chunk of each collection in a region, which speed up rank queries. Keyed by the collection's row key prefix.
#[derive(Debug, Default)]
pub(crate) struct RankIndex {
    known: BTreeMap<Bytes, ChunkRowCounts>,
    asked: u64,
    in_turns: bool,
    /// Whether the last rank query paused before it had counted all rows of its collection. Rows are counted in batches, so that
    /// the region's lock can be released in between.
    stopped: bool,
}

impl RankIndex {
    #[inline]
    pub(crate) fn has_counts_of_key(&self, head: &[u8]) -> bool {
        let mut later = (self.known).range::<[u8], _>((Included(head), Unbounded));
        (later.next()).is_some_and(|(first, _)| RowKey::belongs_to_key(first, head))
    }

    /// Sets whether a collection's rank counts are built in batches, between which the region's lock can be released, or all at
    /// once. Returns whether the last batch ended before its collection was fully counted, and resets that flag.
    pub(crate) fn set_batched_and_take_unfinished(&mut self, is_batched: bool) -> bool {
        self.in_turns = is_batched;
        std::mem::take(&mut self.stopped)
    }

    /// Returns the rank of `row` in its collection or index.
    pub(crate) fn rank(&mut self, source: &mut impl RowSource, row: &Bytes) -> Result<u64, Fault> {
        let Some((first, end)) = RowKey::collection_bounds(row) else {
            return Ok(0);
        };
        let chunks = self.get_or_build_chunk_counts(source, first, &end)?;
        let (mut rank, chunk) = chunks.chunk_start_rank_and_key(row);
        scan_elements(source, &chunk, row, |_| {
            rank += 1;
            ControlFlow::Continue(())
        })?;
        Ok(rank)
    }

    /// Returns the row at `rank` in the collection or index whose rows have the prefix `row_prefix`.
    pub(crate) fn row_at_rank(
        &mut self,
        source: &mut impl RowSource,
        row_prefix: &Bytes,
        rank: u64,
    ) -> Result<Option<Bytes>, Fault> {
        let Some((first, end)) = RowKey::collection_bounds(row_prefix) else {
            return Ok(None);
        };
        let chunks = self.get_or_build_chunk_counts(source, first, &end)?;
        let Some((chunk, left)) = chunks.chunk_start_and_offset_at_rank(rank) else {
            return Ok(None);
        };
        nth_row(source, &chunk, &end, left)
    }

    /// Returns how many rows each chunk of `[first, end)` has, for lookups by rank. The rows are counted on first use;
    /// [`Fault::Uncounted`] means that the count is unfinished and continues on the next call.
    fn get_or_build_chunk_counts(
        &mut self,
        source: &mut impl RowSource,
        first: Bytes,
        end: &Bytes,
    ) -> Result<&ChunkRowCounts, Fault> {
        self.asked += 1;
        if !self.known.contains_key(&first) {
            self.retain_most_recent(MAX_CACHED_COLLECTIONS - 1);
            // Copy the key: a slice could keep a large buffer alive.
            let first = Bytes::copy_from_slice(&first);
            let chunks = self.known.entry(first.clone()).or_default();
            chunks.rest = Some(first);
        }
        let chunks = self.known.entry(first).or_default();
        chunks.asked = self.asked;
        let most = if self.in_turns {
            COUNT_BATCH_ROWS
        } else {
            u64::MAX
        };
        chunks.build_next_batch_of_chunks(source, end, most)?;
        self.stopped = chunks.rest.is_some();
        if self.stopped {
            Err(Fault::Uncounted)
        } else {
            Ok(chunks)
        }
    }

    /// Removes and returns the rank counts of the collections at `keys`.
    pub(crate) fn split_off(&mut self, keys: &KeySet) -> RankIndex {
        let all = std::mem::take(&mut self.known).into_iter();
        let (known, others) = all.partition(|(first, _)| keys.contains_key_of_row(first));
        self.known = others;
        RankIndex { known, ..*self }
    }

    /// Merges back `split_part`, the rank counts that a long command kept for its reserved keys while it ran without the region's lock.
    pub(crate) fn merge_back(&mut self, split_part: &mut RankIndex) {
        self.known.append(&mut split_part.known);
        self.asked = self.asked.max(split_part.asked);
        self.retain_most_recent(MAX_CACHED_COLLECTIONS);
    }

    /// Frees the cached rank counts of all but the `max_collections` most recently queried collections.
    pub(crate) fn retain_most_recent(&mut self, max_collections: usize) {
        while self.known.len() > max_collections
            && let Some((oldest, _)) = self.known.iter().min_by_key(|(_, chunks)| chunks.asked)
        {
            self.known.remove(&oldest.clone());
        }
    }

    /// Updates the rank counts for the added and removed rows in `updates`, and splits the chunks that have become too large.
    pub(crate) fn apply(&mut self, source: &mut impl RowSource, updates: RankUpdates) {
        let grown = set_of(
            updates
                .into_iter()
                .filter(|(row, came)| self.adjust_count_and_check_oversized(row, *came))
                .map(|(row, _)| row),
        );
        for row in grown {
            // Splitting an oversized chunk reads rows, and a read error must not fail the write. Discard the collection's rank
            // counts instead; the next rank query rebuilds them and reports any error.
            if self.split_oversized_chunk(source, &row).is_err()
                && let Some((first, _)) = RowKey::collection_bounds(&row)
            {
                self.known.remove(&first);
            }
        }
    }

    /// Drops the cached row counts that speed up rank lookups in the key with this head row.
    pub(crate) fn remove_counts_of_key(&mut self, head: &[u8]) {
        let key = head.split_last().map(|(_, key)| key);
        self.known
            .retain(|first, _| first.split_last().map(|(_, other)| other) != key);
    }

    /// Updates a collection's rank counts for a row that was added (`was_added`) or removed. Returns whether the row's chunk is now
    /// too large and must be split.
    fn adjust_count_and_check_oversized(&mut self, row: &Bytes, was_added: bool) -> bool {
        let chunks =
            RowKey::collection_bounds(row).and_then(|(first, _)| self.known.get_mut(&first));
        chunks.is_some_and(|chunks| chunks.adjust_count_and_check_oversized(row, was_added))
    }

    /// Splits the chunk that contains `row` if it is too large.
    fn split_oversized_chunk(
        &mut self,
        source: &mut impl RowSource,
        row: &Bytes,
    ) -> Result<(), Fault> {
        let Some((first, end)) = RowKey::collection_bounds(row) else {
            return Ok(());
        };
        self.known.get_mut(&first).map_or(Ok(()), |chunks| {
            chunks.split_oversized_chunk(source, row, end)
        })
    }
}

/// Rows that were added (true) or removed (false).
pub(crate) type RankUpdates = Vec<(Bytes, bool)>;

/// Returns the rank count updates for a changed row key: the removal of `before` and the addition of `after`.
pub(crate) fn rank_updates_for_moved_row(
    before: Option<Bytes>,
    after: Option<Bytes>,
) -> impl Iterator<Item = (Bytes, bool)> {
    let stays = before == after;
    let moved = [before.map(|row| (row, false)), after.map(|row| (row, true))];
    moved.into_iter().flatten().filter(move |_| !stays)
}

/// The row counts used to find ranks in one collection or index. Consecutive rows are counted in chunks, and chunks in groups. No
/// group is empty.
#[derive(Debug, Default)]
struct ChunkRowCounts {
    groups: Vec<ChunkGroup>,
    /// The row at which counting resumes; `None` once all rows are counted.
    rest: Option<Bytes>,
    asked: u64,
}

/// Consecutive chunks of rows, with a total count that lets a rank lookup skip them together.
#[derive(Debug, Default)]
struct ChunkGroup {
    rows: u64,
    chunks: Vec<Chunk>,
}

/// A run of consecutive rows.
#[derive(Debug, Clone)]
struct Chunk {
    /// The chunk's lower bound, which separates it from the previous chunk.
    first: Bytes,
    rows: u32,
}

impl ChunkGroup {
    /// Packs consecutive chunks into groups of up to `GROUP / 2` chunks, and computes each group's row count.
    fn pack_chunks(chunks: &[Chunk]) -> impl Iterator<Item = ChunkGroup> {
        chunks.chunks(MAX_GROUP_CHUNKS / 2).map(|some| ChunkGroup {
            rows: some.iter().map(|chunk| u64::from(chunk.rows)).sum(),
            chunks: some.to_vec(),
        })
    }

    /// Merges a chunk into its predecessor if together they are at most half full.
    fn merge_small_chunk(&mut self, index: usize) {
        if let Some([one, other]) = index
            .checked_sub(1)
            .and_then(|before| self.chunks.get_mut(before..=index))
            && one.rows + other.rows <= MAX_CHUNK_ROWS / 2
        {
            one.rows += other.rows;
            self.chunks.remove(index);
        }
    }
}

impl ChunkRowCounts {
    /// Counts up to `max_rows` more rows. `end` is the collection's upper bound.
    fn build_next_batch_of_chunks(
        &mut self,
        source: &mut impl RowSource,
        end: &Bytes,
        max_rows: u64,
    ) -> Result<(), Fault> {
        let Some(rest) = &self.rest else {
            return Ok(());
        };
        let (chunks, rest) = build_chunks(source, rest, end, max_rows)?;
        self.groups.extend(ChunkGroup::pack_chunks(&chunks));
        self.rest = rest;
        Ok(())
    }

    /// Returns the indexes of the group and chunk whose range contains `row`.
    fn locate_chunk(&self, row: &[u8]) -> (usize, usize) {
        let begins = |chunk: &Chunk| chunk.first[..] <= *row;
        let group = self
            .groups
            .partition_point(|group| group.chunks.first().is_some_and(begins))
            .saturating_sub(1);
        let chunks = self.chunks_of(group);
        (group, chunks.partition_point(begins).saturating_sub(1))
    }

    fn chunks_of(&self, group: usize) -> &[Chunk] {
        self.groups.get(group).map_or(&[], |group| &group.chunks)
    }

    /// Returns the number of rows before the chunk that contains `row`, and that chunk's lower bound.
    fn chunk_start_rank_and_key(&self, row: &[u8]) -> (u64, Bytes) {
        let (group, at) = self.locate_chunk(row);
        let before: u64 = self.groups.iter().take(group).map(|group| group.rows).sum();
        let chunks = self.chunks_of(group);
        let within: u64 = chunks.iter().take(at).map(|it| u64::from(it.rows)).sum();
        let first = chunks.get(at).map(|chunk| chunk.first.clone());
        (before + within, first.unwrap_or_default())
    }

    /// Returns the lower bound of the chunk that holds the row at `rank`, and the row's rank within it; `None` if there are too
    /// few rows.
    fn chunk_start_and_offset_at_rank(&self, rank: u64) -> Option<(Bytes, u64)> {
        let mut left = rank;
        let mut contains = |rows| contains_rank_or_skip(&mut left, rows);
        let group = self.groups.iter().find(|it| contains(it.rows))?;
        let chunk = group.chunks.iter().find(|it| contains(it.rows.into()))?;
        Some((chunk.first.clone(), left))
    }

    /// Counts an added (`was_added`) or removed row, and merges chunks that have become small. Returns whether the row's chunk must be
    /// split.
    fn adjust_count_and_check_oversized(&mut self, row: &[u8], was_added: bool) -> bool {
        if self.rest.as_ref().is_some_and(|rest| row >= &rest[..]) {
            return false;
        }
        let (at, chunk) = self.locate_chunk(row);
        let Some(group) = self.groups.get_mut(at) else {
            return false;
        };
        let Some(Chunk { rows, .. }) = group.chunks.get_mut(chunk) else {
            return false;
        };
        if was_added {
            (*rows, group.rows) = (rows.saturating_add(1), group.rows + 1);
            return *rows > MAX_CHUNK_ROWS;
        }
        (*rows, group.rows) = (rows.saturating_sub(1), group.rows.saturating_sub(1));
        group.merge_small_chunk(chunk.max(1));
        self.merge_small_group(at.max(1));
        false
    }

    /// Merges the group of chunks at `index` into the previous group, if together they have at most `GROUP / 2` chunks.
    fn merge_small_group(&mut self, index: usize) {
        let Some([one, other]) = index
            .checked_sub(1)
            .and_then(|before| self.groups.get_mut(before..=index))
        else {
            return;
        };
        let seam = one.chunks.len();
        if seam + other.chunks.len() <= MAX_GROUP_CHUNKS / 2 {
            one.rows += other.rows;
            one.chunks.append(&mut other.chunks);
            one.merge_small_chunk(seam);
            self.groups.remove(index);
        }
    }

    /// Splits the chunk that contains `row`, and then its group, if they are too large. `end` is the collection's upper bound.
    fn split_oversized_chunk(
        &mut self,
        source: &mut impl RowSource,
        row: &[u8],
        end: Bytes,
    ) -> Result<(), Fault> {
        let ((at, chunk), end) = (self.locate_chunk(row), self.rest.clone().unwrap_or(end));
        let next = self.chunks_of(at).get(chunk + 1);
        let next = next.or(self.chunks_of(at + 1).first());
        let next = next.map_or(end, |next| next.first.clone());
        let Some(group) = self.groups.get_mut(at) else {
            return Ok(());
        };
        let is_oversized = |chunk: &&Chunk| chunk.rows > MAX_CHUNK_ROWS;
        let Some(Chunk { first, .. }) = group.chunks.get(chunk).filter(is_oversized) else {
            return Ok(());
        };
        let (pieces, _) = build_chunks(source, first, &next, u64::MAX)?;
        group.chunks.splice(chunk..=chunk, pieces);
        if group.chunks.len() > MAX_GROUP_CHUNKS {
            let upper: Vec<ChunkGroup> =
                ChunkGroup::pack_chunks(&group.chunks.split_off(MAX_GROUP_CHUNKS / 2)).collect();
            group.rows -= upper.iter().map(|group| group.rows).sum::<u64>();
            self.groups.splice(at + 1..at + 1, upper);
        }
        Ok(())
    }
}

/// Returns whether rank `remaining_rank` falls within the next `chunk_rows` rows. If not, subtracts them from `remaining_rank`.
fn contains_rank_or_skip(remaining_rank: &mut u64, chunk_rows: u64) -> bool {
    let has = *remaining_rank < chunk_rows;
    *remaining_rank -= if has { 0 } else { chunk_rows };
    has
}

/// Builds the rank index's chunks (first row key and row count) for the first `max_rows` rows of `[from, to)`. Chunks are filled only
/// halfway, leaving room for insertions. Also returns the first row that was not counted, if any.
fn build_chunks(
    source: &mut impl RowSource,
    from: &Bytes,
    to: &Bytes,
    max_rows: u64,
) -> Result<(Vec<Chunk>, Option<Bytes>), Fault> {
    let chunk = |first, rows| Chunk { first, rows };
    // Copy the key: a slice could keep a large buffer alive.
    let mut chunks = vec![chunk(Bytes::copy_from_slice(from), 0)];
    let mut left = max_rows;
    let mut rest = None;
    scan_elements(source, from, to, |name| {
        if left == 0 {
            rest = Some(row_beside(from, name));
            return ControlFlow::Break(());
        }
        left -= 1;
        match chunks.last_mut() {
            Some(last) if last.rows < MAX_CHUNK_ROWS / 2 => last.rows += 1,
            _ => chunks.push(chunk(row_beside(from, name), 1)),
        }
        ControlFlow::Continue(())
    })?;
    Ok((chunks, rest))
}
