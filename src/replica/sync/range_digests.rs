//! Range digests.
//!
//! Where the rows of two replicas differ, found by digests of ever shorter key ranges.
//!
//! A leaf of the Merkle tree may hold a collection of millions of rows. The side that pulls reads its rows once, cuts them
//! into a few key ranges, and names the digest of each; the other side says in which of them it has something else. Those
//! are cut again, until there are so few rows that they are named one by one: then the other side sends what is not among
//! them, and says which of them it lacks. So what travels is the rows that differ, and about a kilobyte to find one.
//!
//! The side that pulls keeps what is left to compare ([`Comparison`]), the other one nothing. No question makes either read
//! more than some ten thousand rows, no answer has more rows than a page. Where one side has nothing, nothing is digested.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::AntiEntropy;
use super::compare::LeafRows;
use super::weight::{cost, weigh};
use crate::base::id::Region;
use crate::causality::Cell;
use crate::model::{Fault, RowKey};
use crate::replica::region::{row_hash, tokens_of_leaf};
use crate::replica::{Replica, Snapshot};

/// Most rows of a key range that are listed individually. Small in tests, so that few rows reach
/// every path.
const FEW: usize = if cfg!(test) { 4 } else { 32 };
/// Most key ranges that a longer one is cut into.
const CUTS: usize = if cfg!(test) { 2 } else { 8 };
/// Rows that are read for one key range, at most: those of a longer one are for further questions. It takes some tens of
/// milliseconds.
const READ: usize = if cfg!(test) { 16 } else { 1 << 15 };
/// Most bytes of a request in memory, row keys included. On the wire it is much smaller.
const SAID: usize = 64 << 10;

/// A half-open range of row keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyRange {
    /// The first name that belongs to it.
    pub from: Bytes,
    /// The first one behind it.
    pub to: Bytes,
}

/// What one side says of its rows in a key range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RangeContents {
    /// The hash of each.
    Rows(Vec<u128>),
    /// The number of rows, and the exclusive or of their hashes.
    Digest(u64, u128),
}

/// A key range, and what the side that asks has there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Described {
    /// The range.
    pub key_range: KeyRange,
    /// The asking side's rows in it.
    pub said: RangeContents,
}

/// How many rows are said to be in some key ranges.
pub fn rows_said(key_ranges: &[Described]) -> usize {
    let rows = |described: &Described| match &described.said {
        RangeContents::Rows(hashes) => hashes.len(),
        RangeContents::Digest(rows, _) => *rows as usize,
    };
    key_ranges.iter().map(rows).sum()
}

/// How far a page came: key ranges before this one were compared as a whole, those behind it not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageEnd {
    /// The key range that it ends in, by its place among those asked about.
    pub key_range: u32,
    /// The row that it ends before.
    pub row: Bytes,
}

/// What a peer finds when it compares key ranges with its own rows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangeFindings {
    /// Its rows that are not among those named one by one.
    pub rows: LeafRows,
    /// Which of those it does not have, by their place among all that were named. They tell of rows on this page only.
    pub lacking: Vec<u32>,
    /// Digested key ranges in which it has something else, by their place among those asked about.
    pub differing: Vec<u32>,
    /// Digested key ranges in which the peer has no rows, by their index in the request.
    pub empty: Vec<u32>,
    /// Where the page ended, if it is incomplete. The findings say nothing about later rows.
    pub reached: Option<PageEnd>,
    /// The region's incarnation after all that was read: rows of another one than the sync began with say nothing, nor do
    /// those that are missing.
    pub incarnation: u64,
}

impl RangeFindings {
    /// How many rows, and about how many bytes they take.
    pub fn weight(&self) -> (usize, usize) {
        weigh(&self.rows)
    }
}

/// What to do next in a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// To ask the peer about these key ranges, ascending, and to let [`Comparison::receive`] the answer.
    Ask(Vec<Described>),
    /// Merge these rows with empty cells: the peer has seen versions of them, and holds none.
    Merge(LeafRows),
    /// Nothing: all is compared.
    Done,
}

/// What the side that pulls has still to compare.
///
/// Everything lies in one stack, what comes first on top, so questions ascend whatever the answers
/// were: the protocol promises that to the peer.
#[derive(Debug, Clone, Default)]
pub struct Comparison {
    /// What is left.
    left: Vec<Left>,
    /// What the peer was asked and has not answered yet.
    asked: Vec<Piece>,
}

/// A key range that is still to be compared.
#[derive(Debug, Clone)]
enum Left {
    /// It has to be read here.
    Unread(KeyRange),
    /// It was read, and asked about; a page did not come to it.
    Unsaid(Piece),
    /// The peer has nothing there.
    Gone(KeyRange),
}

/// A key range as it was read here.
#[derive(Debug, Clone)]
struct Piece {
    key_range: KeyRange,
    rows: u64,
    digest: u128,
    /// All of its rows with their hashes, if they are few.
    named: Option<Vec<(Bytes, u128)>>,
}

impl Piece {
    /// Takes in the one that follows it, if both name their rows.
    fn join(&mut self, next: &mut Piece) -> bool {
        match (&mut self.named, &mut next.named) {
            (Some(mine), Some(more)) if self.key_range.to == next.key_range.from => {
                mine.append(more);
                self.key_range.to = std::mem::take(&mut next.key_range.to);
                true
            }
            _ => false,
        }
    }

    /// Forgets what lies before `row`; says whether there is something left.
    fn go_on_at(&mut self, row: &Bytes) -> bool {
        if self.key_range.from < *row {
            self.key_range.from = row.clone();
            self.named
                .iter_mut()
                .for_each(|named| named.retain(|(name, _)| name >= row));
        }
        self.key_range.from < self.key_range.to
    }

    /// How many rows were read for it; a look counts as one.
    fn read(&self) -> usize {
        self.named
            .as_ref()
            .map_or(self.rows as usize, |named| named.len().max(1))
    }

    /// About how many bytes it takes.
    fn weight(&self) -> usize {
        let names = self
            .named
            .iter()
            .flatten()
            .map(|(row, _)| row.len() + size_of::<u128>());
        self.key_range.to.len() + size_of::<u128>() + names.sum::<usize>()
    }

    fn described(&self) -> Described {
        let said = match &self.named {
            Some(named) => RangeContents::Rows(named.iter().map(|(_, hash)| *hash).collect()),
            None => RangeContents::Digest(self.rows, self.digest),
        };
        Described {
            key_range: self.key_range.clone(),
            said,
        }
    }
}

impl Comparison {
    /// Starts a comparison of ascending key ranges.
    pub fn of(key_ranges: impl IntoIterator<Item = KeyRange>) -> Comparison {
        let mut left: Vec<Left> = key_ranges.into_iter().map(Left::Unread).collect();
        left.reverse();
        Comparison {
            left,
            asked: Vec::new(),
        }
    }

    /// Reads here what is to be compared next. What is in memory only must be stored before the first time.
    pub fn next(
        &mut self,
        replica: &Replica,
        region: Region,
        theirs: &Snapshot,
    ) -> Result<Next, Fault> {
        let (mut said, mut read) = (0, 0);
        while self.asked.is_empty() || (read < READ / 2 && said < SAID) {
            let pieces = match self.left.pop() {
                None if self.asked.is_empty() => return Ok(Next::Done),
                None => break,
                Some(Left::Gone(key_range)) if self.asked.is_empty() => {
                    return self.gone(replica, region, key_range, theirs);
                }
                Some(gone @ Left::Gone(_)) => {
                    self.left.push(gone);
                    break;
                }
                Some(Left::Unsaid(piece)) => vec![piece],
                Some(Left::Unread(key_range)) => {
                    let (pieces, rest) = replica.anti_entropy().cut(region, key_range)?;
                    // Much was read then, hidden rows among it.
                    read += if rest.is_some() { READ } else { 0 };
                    self.left.extend(rest.map(Left::Unread));
                    pieces
                }
            };
            for mut piece in pieces {
                read += piece.read();
                said += piece.weight();
                if !self
                    .asked
                    .last_mut()
                    .is_some_and(|last| last.join(&mut piece))
                {
                    self.asked.push(piece);
                }
            }
        }
        Ok(Next::Ask(self.asked.iter().map(Piece::described).collect()))
    }

    /// Where the peer has nothing: those rows of which it has seen something.
    fn gone(
        &mut self,
        replica: &Replica,
        region: Region,
        at: KeyRange,
        theirs: &Snapshot,
    ) -> Result<Next, Fault> {
        let (sync, known) = (replica.anti_entropy(), theirs.known());
        let (rows, rest) = sync.deleted_by(known, region, (&at.from, &at.to), READ, |_| false)?;
        self.left
            .extend(rest.map(|from| Left::Gone(KeyRange { from, to: at.to })));
        Ok(Next::Merge(rows))
    }

    /// Processes the peer's answer and returns the rows to merge, ascending. `None` if the answer
    /// does not match the request or makes no progress.
    pub fn receive(&mut self, found: RangeFindings) -> Option<LeafRows> {
        let asked = std::mem::take(&mut self.asked);
        let end = match found.reached {
            Some(reached) => Some(End::of(reached, &asked)?),
            None => None,
        };
        let is_compared =
            |at: usize, row: &Bytes| end.as_ref().is_none_or(|end| end.is_behind(at, row));
        let is_answer = |(row, _): &(Bytes, Cell)| {
            let at = asked.partition_point(|piece| piece.key_range.to <= *row);
            asked
                .get(at)
                .is_some_and(|piece| piece.key_range.from <= *row)
                && is_compared(at, row)
        };
        if !found.rows.iter().all(is_answer) {
            return None;
        }
        let named = (0..)
            .zip(&asked)
            .flat_map(|(at, piece)| piece.named.iter().flatten().map(move |(row, _)| (at, row)));
        let named: Vec<(usize, &Bytes)> = named.collect();
        let lacking = found
            .lacking
            .iter()
            .filter_map(|place| named.get(*place as usize));
        let lacking = lacking
            .filter(|(at, row)| is_compared(*at, row))
            .map(|(_, row)| (Bytes::clone(row), Cell::default()));
        let mut rows: BTreeMap<Bytes, Cell> = lacking.collect();
        // A row that differs at the peer is both listed as lacking and sent.
        rows.extend(found.rows);
        let (differing, empty): (BTreeSet<u32>, BTreeSet<u32>) = (
            found.differing.into_iter().collect(),
            found.empty.into_iter().collect(),
        );
        for (at, mut piece) in asked.into_iter().enumerate().rev() {
            let left = match &end {
                Some(end) if at > end.at => Some(Left::Unsaid(piece)),
                Some(end) if at == end.at => {
                    piece.go_on_at(&end.row).then_some(Left::Unsaid(piece))
                }
                _ if piece.named.is_some() => None,
                _ if empty.contains(&(at as u32)) => Some(Left::Gone(piece.key_range)),
                _ if differing.contains(&(at as u32)) => Some(Left::Unread(piece.key_range)),
                _ => None,
            };
            self.left.extend(left);
        }
        Some(rows.into_iter().collect())
    }
}

/// Where an answer ended.
struct End {
    /// The piece that it came to.
    at: usize,
    /// The row there that it ended before.
    row: Bytes,
}

impl End {
    /// None if that is no place in what was asked, or nothing was compared.
    fn of(PageEnd { key_range, row }: PageEnd, asked: &[Piece]) -> Option<End> {
        let at = key_range as usize;
        let KeyRange { from, to } = &asked.get(at)?.key_range;
        let gets_on = at > 0 || *from < row;
        (gets_on && *from <= row && row < *to).then_some(End { at, row })
    }

    /// Whether a row of a piece was compared.
    fn is_behind(&self, at: usize, row: &Bytes) -> bool {
        at < self.at || (at == self.at && *row < self.row)
    }
}

impl AntiEntropy<'_> {
    /// The rows of a leaf.
    pub fn key_range_of_leaf(&self, region: Region, leaf: u16) -> KeyRange {
        let (first, end) = tokens_of_leaf(self.partitions, region.partition, leaf.into());
        KeyRange {
            from: RowKey::bound(region.db, first),
            to: RowKey::bound(region.db, end),
        }
    }

    /// Reads a key range and cuts it; what was too long for that is left over.
    fn cut(
        &self,
        region: Region,
        key_range: KeyRange,
    ) -> Result<(Vec<Piece>, Option<KeyRange>), Fault> {
        let mut cutter = Cutter::default();
        let rest = self.reader.each_row(
            region,
            (&key_range.from, &key_range.to),
            READ,
            |row, cell| {
                cutter.add(row, row_hash(self.hash_seed, row, &cell));
                ControlFlow::Continue(())
            },
        )?;
        let KeyRange { from, to } = key_range;
        let end = rest.clone().unwrap_or_else(|| to.clone());
        Ok((
            cutter.finish(from, end),
            rest.map(|from| KeyRange { from, to }),
        ))
    }

    /// Compares key ranges with what is here, until rows are gathered that cost about `limit`.
    pub fn compare(
        &self,
        region: Region,
        asked: &[Described],
        limit: usize,
    ) -> Result<RangeFindings, Fault> {
        let mut found = RangeFindings::default();
        let mut size = 0usize;
        let mut named = 0u32;
        for (at, Described { key_range, said }) in (0..).zip(asked) {
            let range = (&key_range.from[..], &key_range.to[..]);
            match said {
                RangeContents::Digest(rows, digest) => {
                    match self.digest_of(region, range, *rows)? {
                        Some((0, _)) => found.empty.push(at),
                        Some(here) if here == (*rows, *digest) => {}
                        _ => found.differing.push(at),
                    }
                }
                RangeContents::Rows(hashes) => {
                    let mut lacking: BTreeMap<u128, u32> =
                        hashes.iter().copied().zip(named..).collect();
                    named = named.saturating_add(hashes.len() as u32);
                    let stopped = self.reader.each_row(region, range, READ, |row, cell| {
                        if lacking
                            .remove(&row_hash(self.hash_seed, row, &cell))
                            .is_some()
                        {
                            return ControlFlow::Continue(());
                        }
                        if size >= limit {
                            return ControlFlow::Break(());
                        }
                        size += cost(row, &cell);
                        found.rows.push((Bytes::copy_from_slice(row), cell));
                        ControlFlow::Continue(())
                    })?;
                    found.lacking.extend(lacking.into_values());
                    found.reached = stopped.map(|row| PageEnd { key_range: at, row });
                }
            }
            if found.reached.is_some() {
                break;
            }
        }
        self.reader.make_rows_sendable(region, &mut found.rows)?;
        // Read last: if rows were being forgotten meanwhile, it waits for that to be over.
        found.incarnation = self.incarnation(region);
        Ok(found)
    }

    /// How many rows there are, and their digest; none if they are more than `most`, or too much is hidden among them.
    fn digest_of(
        &self,
        region: Region,
        range: (&[u8], &[u8]),
        most: u64,
    ) -> Result<Option<(u64, u128)>, Fault> {
        let (mut rows, mut digest) = (0, 0);
        let stopped = self.reader.each_row(region, range, 2 * READ, |row, cell| {
            if rows >= most {
                return ControlFlow::Break(());
            }
            rows += 1;
            digest ^= row_hash(self.hash_seed, row, &cell);
            ControlFlow::Continue(())
        })?;
        Ok(stopped.is_none().then_some((rows, digest)))
    }
}

/// Cuts rows into a few pieces of the same length while they are read, however many there will be.
#[derive(Default)]
struct Cutter {
    /// Where each piece begins, how many rows it has, and their digest.
    pieces: Vec<(Bytes, u64, u128)>,
    /// How often pieces were joined in pairs, so that they became twice as long.
    doubled: u32,
    /// All rows, as long as they are few.
    named: Vec<(Bytes, u128)>,
    last: Vec<u8>,
}

impl Cutter {
    fn add(&mut self, row: &[u8], hash: u128) {
        let length = ((FEW / CUTS) as u64) << self.doubled;
        if self
            .pieces
            .last()
            .is_none_or(|(_, rows, _)| *rows >= length)
        {
            if self.pieces.len() == CUTS {
                self.pieces = self.pieces.chunks(2).map(joined).collect();
                self.doubled += 1;
            }
            self.pieces.push((between(&self.last, row), 0, 0));
        }
        if let Some((_, rows, digest)) = self.pieces.last_mut() {
            (*rows, *digest) = (*rows + 1, *digest ^ hash);
        }
        if self.named.len() <= FEW {
            self.named.push((Bytes::copy_from_slice(row), hash));
        }
        self.last.clear();
        self.last.extend_from_slice(row);
    }

    /// What was read from `from` to before `to`.
    fn finish(self, from: Bytes, to: Bytes) -> Vec<Piece> {
        if self.named.len() <= FEW {
            return vec![Piece {
                key_range: KeyRange { from, to },
                rows: 0,
                digest: 0,
                named: Some(self.named),
            }];
        }
        let ends: Vec<Bytes> = self
            .pieces
            .iter()
            .skip(1)
            .map(|(from, ..)| from.clone())
            .chain([to])
            .collect();
        let mut begin = from;
        let pieces = self.pieces.into_iter().zip(ends);
        let piece = |((_, rows, digest), to): (_, Bytes)| {
            let from = std::mem::replace(&mut begin, to.clone());
            Piece {
                key_range: KeyRange { from, to },
                rows,
                digest,
                named: None,
            }
        };
        pieces.map(piece).collect()
    }
}

fn joined(pair: &[(Bytes, u64, u128)]) -> (Bytes, u64, u128) {
    let begin = pair
        .first()
        .map(|(from, ..)| from.clone())
        .unwrap_or_default();
    pair.iter()
        .fold((begin, 0, 0), |(from, rows, digest), (_, more, other)| {
            (from, rows + more, digest ^ other)
        })
}

/// The shortest name behind `last` that is not behind `row`.
fn between(last: &[u8], row: &[u8]) -> Bytes {
    let same = last
        .iter()
        .zip(row)
        .take_while(|(last, row)| last == row)
        .count();
    Bytes::copy_from_slice(row.get(..=same).unwrap_or(row))
}
