//! Finds the rows in which two replicas differ, by comparing digests of successively smaller key ranges.
//!
//! A Merkle leaf may hold a collection of millions of rows. The pulling node reads its rows once, splits them into a few key
//! ranges, and sends the digest of each. The peer reports which ranges differ. Those are split again, until a range is small
//! enough to send a hash per row. The peer then returns the rows that are not listed, and reports which listed rows it lacks. So
//! only differing rows are transferred, plus about a kilobyte to find each.
//!
//! The pulling node tracks the remaining ranges ([`RangeComparison`]); the peer keeps no state. A request makes each side read at most
//! a few tens of thousands of rows, and a response holds at most one page of rows. No digests are computed for a range that is
//! empty on one side.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::AntiEntropy;
use super::compare::LeafRows;
use super::weight::{row_and_byte_counts, row_bytes_in_response};
use crate::region::tokens_of_leaf;
use crate::row_hashes::row_hash;
use crate::{RegionSyncSnapshot, Replica};
use redynamo_base::id::Region;
use redynamo_causality::Cell;
use redynamo_model::{Fault, RowKey};

/// A key range with up to this many rows is described row by row. Tests use a small value to reach every code path with few rows.
const MAX_LISTED_ROWS: usize = if cfg!(test) { 4 } else { 32 };
/// The maximum number of subranges into which a key range is split.
const MAX_SUBRANGES: usize = if cfg!(test) { 2 } else { 8 };
/// The maximum number of rows read for one key range, which takes tens of milliseconds. Further rows are left to later requests.
const MAX_ROWS_READ_PER_RANGE: usize = if cfg!(test) { 16 } else { 1 << 15 };
/// The maximum size of a request in memory, including row keys. On the wire it is much smaller.
const MAX_REQUEST_BYTES: usize = 64 << 10;

/// A half-open range of row keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyRange {
    pub from: Bytes,
    pub to: Bytes,
}

/// A replica's description of its rows in a key range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RangeContents {
    /// The hash of each row.
    Rows(Vec<u128>),
    /// The number of rows, and the exclusive or of their hashes.
    Digest(u64, u128),
}

/// A key range, and a description of the requesting node's rows in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeHashes {
    pub key_range: KeyRange,
    pub said: RangeContents,
}

impl RangeHashes {
    /// Returns the number of rows that the description covers.
    pub fn row_count(&self) -> usize {
        match &self.said {
            RangeContents::Rows(hashes) => hashes.len(),
            RangeContents::Digest(rows, _) => *rows as usize,
        }
    }
}

/// The position at which a partial response ends. Earlier key ranges were fully compared, and later ones not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartialResponseEnd {
    /// The index in the request of the key range in which the response ends.
    pub key_range: u32,
    /// The first row that was not compared.
    pub row: Bytes,
}

/// The differences that a peer found between the requested key ranges and its own rows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangeDifferences {
    /// The peer's rows whose hashes the request did not list.
    pub rows: LeafRows,
    /// The rows that the peer lacks, as indexes into the concatenated row hashes of the request. Valid only for rows before
    /// `reached`, where the peer stopped comparing.
    pub lacking: Vec<u32>,
    /// The key ranges whose digest differs at the peer, by their index in the request.
    pub differing: Vec<u32>,
    /// The key ranges sent as digests in which the peer has no rows, by their index in the request.
    pub empty: Vec<u32>,
    /// Where the peer stopped comparing, if it did not cover all requested key ranges. The rows after that position have yet to
    /// be compared.
    pub reached: Option<PartialResponseEnd>,
    /// The region's incarnation after the rows were read. If it has changed since the sync began, these findings are invalid.
    pub incarnation: u64,
}

impl RangeDifferences {
    /// Returns how many rows were compared, given the `row_counts` of the requested ranges. A full page leaves the later ranges
    /// unread, and they may hold a thousand times as many rows.
    pub fn rows_compared(&self, row_counts: &[usize]) -> usize {
        let last = self.reached.as_ref().map(|end| end.key_range as usize);
        let compared = last.and_then(|last| row_counts.get(..=last));
        compared
            .unwrap_or(row_counts)
            .iter()
            .fold(0, |sum, rows| sum.saturating_add(*rows))
    }

    /// Returns the number of rows and their approximate size in bytes.
    pub fn row_and_byte_counts(&self) -> (usize, usize) {
        row_and_byte_counts(&self.rows)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ComparisonAction {
    /// Send these ascending key ranges to the peer, and pass its response to [`RangeComparison::advance_and_get_rows_to_merge`].
    Ask(Vec<RangeHashes>),
    /// Merge these empty cells, one for each local row that the peer has deleted. The merge removes the local versions that the
    /// peer has seen.
    Merge(LeafRows),
    Done,
}

/// The key ranges that the pulling node has yet to compare.
///
/// The ranges form one stack with the lowest on top, so each request lists them in ascending order, as the protocol requires.
#[derive(Debug, Clone, Default)]
pub struct RangeComparison {
    left: Vec<PendingRange>,
    /// The key ranges of the outstanding request.
    asked: Vec<DigestedRange>,
}

/// A key range that is still to be compared.
#[derive(Debug, Clone)]
enum PendingRange {
    /// The local rows of this range are not read yet.
    Unread(KeyRange),
    /// The range must be sent again, because the peer's response ended before covering it.
    Unsaid(DigestedRange),
    /// The peer has no rows in this range.
    Gone(KeyRange),
}

/// A key range with the count and digest of its local rows.
#[derive(Debug, Clone)]
struct DigestedRange {
    key_range: KeyRange,
    rows: u64,
    digest: u128,
    /// Every row key with its hash, if the range has few rows.
    named: Option<Vec<(Bytes, u128)>>,
}

impl DigestedRange {
    /// Appends the adjacent range `next` if both list their rows individually. Returns whether it did.
    fn try_append(&mut self, next: &mut DigestedRange) -> bool {
        match (&mut self.named, &mut next.named) {
            (Some(mine), Some(more)) if self.key_range.to == next.key_range.from => {
                mine.append(more);
                self.key_range.to = std::mem::take(&mut next.key_range.to);
                true
            }
            _ => false,
        }
    }

    /// Trims the range to start at `row`. Returns whether it is still non-empty.
    fn trim_start_and_check_nonempty(&mut self, row: &Bytes) -> bool {
        if self.key_range.from < *row {
            self.key_range.from = row.clone();
            self.named
                .iter_mut()
                .for_each(|named| named.retain(|(name, _)| name >= row));
        }
        self.key_range.from < self.key_range.to
    }

    /// Returns the number of rows read for this range; an empty range counts as one.
    fn rows_read(&self) -> usize {
        self.named
            .as_ref()
            .map_or(self.rows as usize, |named| named.len().max(1))
    }

    /// Returns the approximate memory usage in bytes.
    fn memory_bytes(&self) -> usize {
        let named = self.named.iter().flatten();
        let names = named.map(|(row, _)| row.len() + size_of::<u128>());
        self.key_range.to.len() + size_of::<u128>() + names.sum::<usize>()
    }

    fn to_range_hashes(&self) -> RangeHashes {
        let said = match &self.named {
            Some(named) => RangeContents::Rows(named.iter().map(|(_, hash)| *hash).collect()),
            None => RangeContents::Digest(self.rows, self.digest),
        };
        RangeHashes {
            key_range: self.key_range.clone(),
            said,
        }
    }
}

impl RangeComparison {
    /// Starts comparing the rows in `key_ranges` with a peer's. The ranges must be in ascending order.
    pub fn from_ranges(key_ranges: impl IntoIterator<Item = KeyRange>) -> RangeComparison {
        let mut left: Vec<PendingRange> =
            key_ranges.into_iter().map(PendingRange::Unread).collect();
        left.reverse();
        RangeComparison {
            left,
            asked: Vec::new(),
        }
    }

    /// Moves half of the remaining ranges to a comparison of their own, if the next range lies within one collection.
    pub fn split_within_collection(&mut self) -> Option<RangeComparison> {
        let KeyRange { from, to } = match self.left.last()? {
            PendingRange::Unread(range) | PendingRange::Gone(range) => range,
            PendingRange::Unsaid(piece) => &piece.key_range,
        };
        let half = self.left.len() / 2;
        let splits = half > 0 && RowKey::token_of(from)? == RowKey::token_of(to)?;
        splits.then(|| RangeComparison {
            left: self.left.drain(..half).collect(),
            asked: Vec::new(),
        })
    }

    /// Advances the comparison by reading local rows as needed, and returns what the caller must do next. Pending writes must be
    /// committed before the first call.
    pub fn next_action(
        &mut self,
        replica: &Replica,
        region: Region,
        peer_snapshot: &RegionSyncSnapshot,
    ) -> Result<ComparisonAction, Fault> {
        let (mut said, mut read) = (0, 0);
        while self.asked.is_empty()
            || (read < MAX_ROWS_READ_PER_RANGE / 2 && said < MAX_REQUEST_BYTES)
        {
            let pieces = match self.left.pop() {
                None if self.asked.is_empty() => return Ok(ComparisonAction::Done),
                None => break,
                Some(PendingRange::Gone(key_range)) if self.asked.is_empty() => {
                    return self.find_peer_deletions(replica, region, key_range, peer_snapshot);
                }
                Some(gone @ PendingRange::Gone(_)) => {
                    self.left.push(gone);
                    break;
                }
                Some(PendingRange::Unsaid(piece)) => vec![piece],
                Some(PendingRange::Unread(key_range)) => {
                    let (pieces, rest) = replica.anti_entropy().split_range(region, key_range)?;
                    // A scan that stopped early has reached the row limit, even if it read only hidden rows. Charge the whole
                    // limit to this request.
                    if rest.is_some() {
                        read += MAX_ROWS_READ_PER_RANGE;
                    }
                    self.left.extend(rest.map(PendingRange::Unread));
                    pieces
                }
            };
            for mut piece in pieces {
                read += piece.rows_read();
                said += piece.memory_bytes();
                let last = self.asked.last_mut();
                if !last.is_some_and(|last| last.try_append(&mut piece)) {
                    self.asked.push(piece);
                }
            }
        }
        Ok(ComparisonAction::Ask(
            self.asked
                .iter()
                .map(DigestedRange::to_range_hashes)
                .collect(),
        ))
    }

    /// Handles a key range in which the peer has no rows. The peer must have deleted any version there that its clock contains,
    /// so this returns empty cells which, when merged, delete those versions locally.
    fn find_peer_deletions(
        &mut self,
        replica: &Replica,
        region: Region,
        key_range: KeyRange,
        peer_snapshot: &RegionSyncSnapshot,
    ) -> Result<ComparisonAction, Fault> {
        let (sync, known) = (replica.anti_entropy(), peer_snapshot.known_dots());
        let range = (&key_range.from[..], &key_range.to[..]);
        let most = MAX_ROWS_READ_PER_RANGE;
        let (rows, rest) = sync.rows_deleted_by_peer(known, region, range, most, |_| false)?;
        self.left.extend(rest.map(|from| {
            PendingRange::Gone(KeyRange {
                from,
                to: key_range.to,
            })
        }));
        Ok(ComparisonAction::Merge(rows))
    }

    /// Processes the peer's answer and returns the rows to merge, ascending. `None` if the answer
    /// does not match the request or makes no progress.
    pub fn advance_and_get_rows_to_merge(
        &mut self,
        differences: RangeDifferences,
    ) -> Option<LeafRows> {
        let asked = std::mem::take(&mut self.asked);
        let end = match differences.reached {
            Some(reached) => Some(reached.validate(&asked)?),
            None => None,
        };
        let is_compared =
            |at: usize, row: &Bytes| end.as_ref().is_none_or(|end| end.was_compared(at, row));
        let is_answer = |(row, _): &(Bytes, Cell)| {
            let at = asked.partition_point(|piece| piece.key_range.to <= *row);
            asked.get(at).is_some_and(|it| it.key_range.from <= *row) && is_compared(at, row)
        };
        if !differences.rows.iter().all(is_answer) {
            return None;
        }
        let named = (0..)
            .zip(&asked)
            .flat_map(|(at, piece)| piece.named.iter().flatten().map(move |(row, _)| (at, row)));
        let named: Vec<(usize, &Bytes)> = named.collect();
        let lacking = differences
            .lacking
            .iter()
            .filter_map(|place| named.get(*place as usize))
            .filter(|(at, row)| is_compared(*at, row))
            .map(|(_, row)| (Bytes::clone(row), Cell::default()));
        let mut rows: BTreeMap<Bytes, Cell> = lacking.collect();
        // Rows whose local version the peer lacks were entered above as empty cells. Overwrite those for which the peer sent its
        // own version.
        rows.extend(differences.rows);
        let differing = BTreeSet::from_iter(differences.differing);
        let empty = BTreeSet::from_iter(differences.empty);
        for (at, mut piece) in asked.into_iter().enumerate().rev() {
            let left = match &end {
                Some(end) if at > end.key_range as usize => Some(PendingRange::Unsaid(piece)),
                Some(end) if at == end.key_range as usize => piece
                    .trim_start_and_check_nonempty(&end.row)
                    .then_some(PendingRange::Unsaid(piece)),
                _ if piece.named.is_some() => None,
                _ if empty.contains(&(at as u32)) => Some(PendingRange::Gone(piece.key_range)),
                _ if differing.contains(&(at as u32)) => {
                    Some(PendingRange::Unread(piece.key_range))
                }
                _ => None,
            };
            self.left.extend(left);
        }
        Some(rows.into_iter().collect())
    }
}

impl PartialResponseEnd {
    /// Validates the position at which a peer's partial response stopped. Returns `None` if it lies outside the requested key
    /// ranges, or at their very start, so that the comparison would not advance.
    fn validate(self, requested_ranges: &[DigestedRange]) -> Option<PartialResponseEnd> {
        let KeyRange { from, to } = &requested_ranges.get(self.key_range as usize)?.key_range;
        let gets_on = self.key_range > 0 || *from < self.row;
        (gets_on && (from..to).contains(&&self.row)).then_some(self)
    }

    /// Returns whether `row` lies before the point at which the peer stopped comparing. `range_index` is the index of the row's key range
    /// in the request.
    fn was_compared(&self, range_index: usize, row: &Bytes) -> bool {
        (range_index, row) < (self.key_range as usize, &self.row)
    }
}

impl AntiEntropy<'_> {
    pub fn key_range_of_leaf(&self, region: Region, leaf: u16) -> KeyRange {
        let (first, end) = tokens_of_leaf(self.partitions, region.partition, leaf.into());
        KeyRange {
            from: RowKey::token_lower_bound(region.db, first),
            to: RowKey::token_lower_bound(region.db, end),
        }
    }

    /// Reads a key range and splits it into subranges with digests. Also returns the unread remainder of a very long range.
    fn split_range(
        &self,
        region: Region,
        key_range: KeyRange,
    ) -> Result<(Vec<DigestedRange>, Option<KeyRange>), Fault> {
        let mut cutter = RangeSplitter::default();
        let KeyRange { from, to } = key_range;
        let range = (&from[..], &to[..]);
        let most = MAX_ROWS_READ_PER_RANGE;
        let rest = self
            .reader
            .for_each_visible_row(region, range, most, |row, cell| {
                cutter.add(row, row_hash(self.hash_seed, row, &cell));
                ControlFlow::Continue(())
            })?;
        let end = rest.clone().unwrap_or_else(|| to.clone());
        let pieces = cutter.finish(from, end);
        Ok((pieces, rest.map(|from| KeyRange { from, to })))
    }

    /// Compares a peer's range descriptions with the local rows, until the response holds about `max_response_bytes` bytes.
    pub fn compare_ranges(
        &self,
        region: Region,
        requested_ranges: &[RangeHashes],
        max_response_bytes: usize,
    ) -> Result<RangeDifferences, Fault> {
        let mut found = RangeDifferences::default();
        let mut size = 0usize;
        let mut named = 0u32;
        for (at, RangeHashes { key_range, said }) in (0..).zip(requested_ranges) {
            let range = (&key_range.from[..], &key_range.to[..]);
            match said {
                RangeContents::Digest(rows, digest) => {
                    match self.range_count_and_digest(region, range, *rows)? {
                        Some((0, _)) => found.empty.push(at),
                        Some(here) if here == (*rows, *digest) => {}
                        _ => found.differing.push(at),
                    }
                }
                RangeContents::Rows(hashes) => {
                    let mut lacking: BTreeMap<u128, u32> =
                        hashes.iter().copied().zip(named..).collect();
                    named = named.saturating_add(hashes.len() as u32);
                    let most = MAX_ROWS_READ_PER_RANGE;
                    let stopped =
                        self.reader
                            .for_each_visible_row(region, range, most, |row, cell| {
                                let hash = row_hash(self.hash_seed, row, &cell);
                                if lacking.remove(&hash).is_some() {
                                    return ControlFlow::Continue(());
                                }
                                if size >= max_response_bytes {
                                    return ControlFlow::Break(());
                                }
                                size += row_bytes_in_response(row, &cell);
                                found.rows.push((Bytes::copy_from_slice(row), cell));
                                ControlFlow::Continue(())
                            })?;
                    found.lacking.extend(lacking.into_values());
                    found.reached = stopped.map(|row| PartialResponseEnd { key_range: at, row });
                }
            }
            if found.reached.is_some() {
                break;
            }
        }
        self.reader
            .resolve_page_refs_in_rows(region, &mut found.rows)?;
        // Read the region's incarnation after its rows. The read waits for a concurrent drop of the region to finish, so a drop
        // during the scan shows as a changed incarnation.
        found.incarnation = self.region_incarnation(region);
        Ok(found)
    }

    /// Returns the number and digest of the rows in a range, or `None` if there are more than `max_rows` or too many hidden rows to
    /// scan.
    fn range_count_and_digest(
        &self,
        region: Region,
        range: (&[u8], &[u8]),
        max_rows: u64,
    ) -> Result<Option<(u64, u128)>, Fault> {
        let (mut rows, mut digest) = (0, 0);
        let stopped = self.reader.for_each_visible_row(
            region,
            range,
            2 * MAX_ROWS_READ_PER_RANGE,
            |row, cell| {
                if rows >= max_rows {
                    return ControlFlow::Break(());
                }
                rows += 1;
                digest ^= row_hash(self.hash_seed, row, &cell);
                ControlFlow::Continue(())
            },
        )?;
        Ok(stopped.is_none().then_some((rows, digest)))
    }
}

/// Splits a stream of rows of unknown length into a few equally long ranges, in one pass.
#[derive(Default)]
struct RangeSplitter {
    /// Each range's lower bound, row count and digest.
    pieces: Vec<(Bytes, u64, u128)>,
    /// How many times neighbouring ranges were merged in pairs to limit their number. Each merge doubles the rows per range.
    doubled: u32,
    /// The keys and hashes of the first few rows. If these are all the rows in the key range, the peer is sent this list instead
    /// of one digest for the range.
    named: Vec<(Bytes, u128)>,
    last: Vec<u8>,
}

impl RangeSplitter {
    fn add(&mut self, row: &[u8], hash: u128) {
        let length = ((MAX_LISTED_ROWS / MAX_SUBRANGES) as u64) << self.doubled;
        let last = self.pieces.last();
        if last.is_none_or(|(_, rows, _)| *rows >= length) {
            if self.pieces.len() == MAX_SUBRANGES {
                self.pieces = self.pieces.chunks(2).map(merge_subranges).collect();
                self.doubled += 1;
            }
            self.pieces
                .push((shortest_separator(&self.last, row), 0, 0));
        }
        if let Some((_, rows, digest)) = self.pieces.last_mut() {
            (*rows, *digest) = (*rows + 1, *digest ^ hash);
        }
        if self.named.len() <= MAX_LISTED_ROWS {
            self.named.push((Bytes::copy_from_slice(row), hash));
        }
        self.last.clear();
        self.last.extend_from_slice(row);
    }

    /// Returns the subranges, which together cover `[from, to)`.
    fn finish(self, from: Bytes, to: Bytes) -> Vec<DigestedRange> {
        if self.named.len() <= MAX_LISTED_ROWS {
            return vec![DigestedRange {
                key_range: KeyRange { from, to },
                rows: 0,
                digest: 0,
                named: Some(self.named),
            }];
        }
        let starts = self.pieces.iter().skip(1).map(|(from, ..)| from.clone());
        let ends: Vec<Bytes> = starts.chain([to]).collect();
        let mut begin = from;
        let pieces = self.pieces.into_iter().zip(ends);
        let piece = |((_, rows, digest), to): (_, Bytes)| {
            let from = std::mem::replace(&mut begin, to.clone());
            DigestedRange {
                key_range: KeyRange { from, to },
                rows,
                digest,
                named: None,
            }
        };
        pieces.map(piece).collect()
    }
}

fn merge_subranges(pair: &[(Bytes, u64, u128)]) -> (Bytes, u64, u128) {
    let begin = pair.first().map_or(Bytes::new(), |(from, ..)| from.clone());
    pair.iter()
        .fold((begin, 0, 0), |(from, rows, digest), (_, more, other)| {
            (from, rows + more, digest ^ other)
        })
}

/// Returns a shortest key that is greater than `last` and at most `row`.
fn shortest_separator(last: &[u8], row: &[u8]) -> Bytes {
    let same = last.iter().zip(row).take_while(|(a, b)| a == b).count();
    Bytes::copy_from_slice(row.get(..=same).unwrap_or(row))
}
