//! Counts over chunks of a key's rows, so that a place in the order of a large collection is found without a walk of the
//! whole: a sum of counts, those of groups of chunks and those of one group's chunks, and a walk within one chunk.
//!
//! The counts are built in memory when a large collection is first asked by rank, and the apply
//! path maintains them. The first count may take several turns, between which the region's lock is
//! released. Losing the counts costs only a walk, so complicated changes just drop them.
//!
//! An answer reads at most 64 rows and adds at most 512 counts, plus one per 18,000 rows. A write (LSET,
//! ZREMRANGEBYRANK) holds its key for all of the first count. Storing the counts would cost every write another row.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::model::rank::{find, walk};
use crate::model::{Fault, KeySet, RowKey, RowSource};

/// Rows of a chunk at most; one with more is cut in pieces of half as many. For each place that is asked for half a chunk
/// is read on average, and each chunk costs about 100 bytes.
const MOST: u32 = if cfg!(test) { 8 } else { 64 };

/// Chunks of a group at most; one with more is cut in halves.
const GROUP: usize = if cfg!(test) { 6 } else { 512 };

/// Rows that are counted in one turn: some milliseconds.
const TURN: u64 = if cfg!(test) { 16 } else { 16_384 };

/// Collections of more rows are large: smaller ones are walked.
pub const LARGE: u64 = 2 * MOST as u64;

/// Collections of which a region keeps counts; of more, those that were asked last.
const KEPT: usize = 64;

/// Counts of a region's collections, by their first possible row.
#[derive(Debug, Default)]
pub struct Ranks {
    known: BTreeMap<Bytes, Chunks>,
    asked: u64,
    in_turns: bool,
    /// The last turn was too short.
    stopped: bool,
}

impl Ranks {
    /// Whether there is nothing to be kept right.
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// From now on a collection is counted in turns, or all at once. Says whether the turn that ends was too short.
    pub fn count_in_turns(&mut self, in_turns: bool) -> bool {
        self.in_turns = in_turns;
        std::mem::take(&mut self.stopped)
    }

    /// The rank of `row` in its order.
    pub fn rank(&mut self, row_source: &mut impl RowSource, row: &Bytes) -> Result<u64, Fault> {
        let Some((first, end)) = RowKey::kin_of(row) else {
            return Ok(0);
        };
        let (mut rank, chunk) = self.chunks(row_source, first, &end)?.before(row);
        walk(row_source, &chunk, row, |_| {
            rank += 1;
            ControlFlow::Continue(())
        })?;
        Ok(rank)
    }

    /// The row at a rank, in the order to which `kin` belongs.
    pub fn at_rank(
        &mut self,
        row_source: &mut impl RowSource,
        kin: &Bytes,
        rank: u64,
    ) -> Result<Option<Bytes>, Fault> {
        let Some((first, end)) = RowKey::kin_of(kin) else {
            return Ok(None);
        };
        let Some((chunk, left)) = self.chunks(row_source, first, &end)?.holding(rank) else {
            return Ok(None);
        };
        find(row_source, &chunk, &end, left)
    }

    /// The chunks of the rows from `first` to before `end`; made if they were not asked for before.
    fn chunks(
        &mut self,
        row_source: &mut impl RowSource,
        first: Bytes,
        end: &Bytes,
    ) -> Result<&Chunks, Fault> {
        self.asked += 1;
        if !self.known.contains_key(&first) {
            self.keep(KEPT - 1);
            // Copy the key: a slice could keep a large buffer alive.
            let first = Bytes::copy_from_slice(&first);
            self.known.insert(
                first.clone(),
                Chunks {
                    rest: Some(first),
                    ..Chunks::default()
                },
            );
        }
        let chunks = self.known.entry(first).or_default();
        chunks.asked = self.asked;
        chunks.go_on(row_source, end, if self.in_turns { TURN } else { u64::MAX })?;
        self.stopped = chunks.rest.is_some();
        if self.stopped {
            Err(Fault::Uncounted)
        } else {
            Ok(chunks)
        }
    }

    /// Takes out the counts of some keys.
    pub fn split_off(&mut self, keys: &KeySet) -> Ranks {
        let all = std::mem::take(&mut self.known).into_iter();
        let (known, others) = all.partition(|(first, _)| keys.has_row(first));
        self.known = others;
        Ranks { known, ..*self }
    }

    /// Takes back what was split off.
    pub fn rejoin(&mut self, part: &mut Ranks) {
        self.known.append(&mut part.known);
        self.asked = self.asked.max(part.asked);
        self.keep(KEPT);
    }

    /// Forgets all but the `count` collections that were asked last.
    pub fn keep(&mut self, count: usize) {
        while self.known.len() > count
            && let Some((oldest, _)) = self.known.iter().min_by_key(|(_, chunks)| chunks.asked)
        {
            self.known.remove(&oldest.clone());
        }
    }

    /// Updates the counts for rows that the apply path added or removed.
    pub fn apply(&mut self, row_source: &mut impl RowSource, moved: Moved) {
        let grown: BTreeSet<Bytes> = moved
            .into_iter()
            .filter(|(row, came)| self.moved(row, *came))
            .map(|(row, _)| row)
            .collect();
        for row in grown {
            // The write stands even if the cut fails: the next reader gets the error.
            if self.cut(row_source, &row).is_err()
                && let Some((first, _)) = RowKey::kin_of(&row)
            {
                self.known.remove(&first);
            }
        }
    }

    /// Forgets all of the key of a head row.
    pub fn forget(&mut self, head: &[u8]) {
        let key = head.split_last().map(|(_, key)| key);
        self.known
            .retain(|first, _| first.split_last().map(|(_, other)| other) != key);
    }

    /// A row came, or went; says whether its chunk has too many now.
    fn moved(&mut self, row: &Bytes, came: bool) -> bool {
        let chunks = RowKey::kin_of(row).and_then(|(first, _)| self.known.get_mut(&first));
        chunks.is_some_and(|chunks| chunks.moved(row, came))
    }

    /// Cuts the chunk of a row if it has too many.
    fn cut(&mut self, row_source: &mut impl RowSource, row: &Bytes) -> Result<(), Fault> {
        let Some((first, end)) = RowKey::kin_of(row) else {
            return Ok(());
        };
        self.known
            .get_mut(&first)
            .map_or(Ok(()), |chunks| chunks.cut(row_source, row, end))
    }
}

/// Rows that came (true) or went.
pub type Moved = Vec<(Bytes, bool)>;

/// What comes and goes where a row had one place and has another.
pub fn moved_between(
    before: Option<Bytes>,
    after: Option<Bytes>,
) -> impl Iterator<Item = (Bytes, bool)> {
    let stays = before == after;
    let moved = before
        .map(|row| (row, false))
        .into_iter()
        .chain(after.map(|row| (row, true)));
    moved.filter(move |_| !stays)
}

/// The rows of one order, cut into chunks: groups of them, never empty.
#[derive(Debug, Default)]
struct Chunks {
    groups: Vec<Group>,
    /// From here on rows are not counted yet.
    rest: Option<Bytes>,
    asked: u64,
}

/// Chunks that stand together.
#[derive(Debug, Default)]
struct Group {
    /// How many rows they have.
    rows: u64,
    chunks: Vec<Chunk>,
}

/// Rows that stand together.
#[derive(Debug, Clone)]
struct Chunk {
    /// The chunk's lower bound, which separates it from the previous chunk.
    first: Bytes,
    rows: u32,
}

impl Group {
    /// Groups that have room for more.
    fn all_of(chunks: &[Chunk]) -> impl Iterator<Item = Group> {
        chunks.chunks(GROUP / 2).map(|some| Group {
            rows: some.iter().map(|chunk| u64::from(chunk.rows)).sum(),
            chunks: some.to_vec(),
        })
    }

    /// Joins a chunk with the one before it if both have few rows.
    fn join(&mut self, at: usize) {
        if let Some([one, other]) = at
            .checked_sub(1)
            .and_then(|before| self.chunks.get_mut(before..=at))
            && one.rows + other.rows <= MOST / 2
        {
            one.rows += other.rows;
            self.chunks.remove(at);
        }
    }
}

impl Chunks {
    /// Counts `most` of the rows that are not counted yet. `end` is where the rows end.
    fn go_on(
        &mut self,
        row_source: &mut impl RowSource,
        end: &Bytes,
        most: u64,
    ) -> Result<(), Fault> {
        let Some(rest) = &self.rest else {
            return Ok(());
        };
        let (chunks, rest) = counted(row_source, rest, end, most)?;
        self.groups.extend(Group::all_of(&chunks));
        self.rest = rest;
        Ok(())
    }

    /// The group and the chunk in which `row` lies or would lie.
    fn at(&self, row: &[u8]) -> (usize, usize) {
        let begins = |chunk: &Chunk| chunk.first[..] <= *row;
        let group = self
            .groups
            .partition_point(|group| group.chunks.first().is_some_and(begins))
            .saturating_sub(1);
        let chunks = self
            .groups
            .get(group)
            .map_or(&[][..], |group| &group.chunks[..]);
        (group, chunks.partition_point(begins).saturating_sub(1))
    }

    /// How many rows lie before the chunk of `row`, and from where that goes.
    fn before(&self, row: &[u8]) -> (u64, Bytes) {
        let (group, at) = self.at(row);
        let before: u64 = self.groups.iter().take(group).map(|group| group.rows).sum();
        let chunks = self
            .groups
            .get(group)
            .map_or(&[][..], |group| &group.chunks[..]);
        let within: u64 = chunks
            .iter()
            .take(at)
            .map(|chunk| u64::from(chunk.rows))
            .sum();
        (
            before + within,
            chunks
                .get(at)
                .map(|chunk| chunk.first.clone())
                .unwrap_or_default(),
        )
    }

    /// The lower bound of the chunk that holds the row at `rank`, and the row's rank within it;
    /// `None` if there are too few rows.
    fn holding(&self, rank: u64) -> Option<(Bytes, u64)> {
        let mut left = rank;
        let group = self
            .groups
            .iter()
            .find(|group| passes(&mut left, group.rows))?;
        let chunk = group
            .chunks
            .iter()
            .find(|chunk| passes(&mut left, chunk.rows.into()))?;
        Some((chunk.first.clone(), left))
    }

    /// A row came, or went; says whether its chunk has too many now. What has few is joined with what stands before it.
    fn moved(&mut self, row: &[u8], came: bool) -> bool {
        if self.rest.as_ref().is_some_and(|rest| row >= &rest[..]) {
            return false;
        }
        let (at, chunk) = self.at(row);
        let Some(group) = self.groups.get_mut(at) else {
            return false;
        };
        let Some(Chunk { rows, .. }) = group.chunks.get_mut(chunk) else {
            return false;
        };
        if came {
            (*rows, group.rows) = (rows.saturating_add(1), group.rows + 1);
            return *rows > MOST;
        }
        (*rows, group.rows) = (rows.saturating_sub(1), group.rows.saturating_sub(1));
        group.join(chunk.max(1));
        self.join(at.max(1));
        false
    }

    /// Joins a group with the one before it if both have few chunks.
    fn join(&mut self, at: usize) {
        let Some([one, other]) = at
            .checked_sub(1)
            .and_then(|before| self.groups.get_mut(before..=at))
        else {
            return;
        };
        let seam = one.chunks.len();
        if seam + other.chunks.len() <= GROUP / 2 {
            one.rows += other.rows;
            one.chunks.append(&mut other.chunks);
            one.join(seam);
            self.groups.remove(at);
        }
    }

    /// Cuts the chunk of `row` if it has too many, and its group. `end` is where the rows end.
    fn cut(
        &mut self,
        row_source: &mut impl RowSource,
        row: &[u8],
        end: Bytes,
    ) -> Result<(), Fault> {
        let ((at, chunk), end) = (self.at(row), self.rest.clone().unwrap_or(end));
        let next = self
            .groups
            .get(at + 1)
            .and_then(|group| group.chunks.first())
            .map_or(end, |next| next.first.clone());
        let Some(group) = self.groups.get_mut(at) else {
            return Ok(());
        };
        let Some(Chunk { first, .. }) = group.chunks.get(chunk).filter(|chunk| chunk.rows > MOST)
        else {
            return Ok(());
        };
        let next = group
            .chunks
            .get(chunk + 1)
            .map_or(next, |next| next.first.clone());
        let (pieces, _) = counted(row_source, first, &next, u64::MAX)?;
        group.chunks.splice(chunk..=chunk, pieces);
        if group.chunks.len() > GROUP {
            let upper: Vec<Group> = Group::all_of(&group.chunks.split_off(GROUP / 2)).collect();
            group.rows -= upper.iter().map(|group| group.rows).sum::<u64>();
            self.groups.splice(at + 1..at + 1, upper);
        }
        Ok(())
    }
}

/// Whether rank `left` falls within the next `rows` rows. If not, subtracts them from `left`.
fn passes(left: &mut u64, rows: u64) -> bool {
    let has = *left < rows;
    *left -= if has { 0 } else { rows };
    has
}

/// Counts the first `most` rows from `from` to before `to`, in chunks that have room for more; with them the row that comes
/// next, if there is one.
fn counted(
    row_source: &mut impl RowSource,
    from: &Bytes,
    to: &Bytes,
    most: u64,
) -> Result<(Vec<Chunk>, Option<Bytes>), Fault> {
    // Copy the keys: slices could keep large buffers alive.
    let chunk = |first: &Bytes, rows| Chunk {
        first: Bytes::copy_from_slice(first),
        rows,
    };
    let mut chunks = vec![chunk(from, 0)];
    let mut left = most;
    let mut rest = None;
    walk(row_source, from, to, |row| {
        if left == 0 {
            rest = Some(Bytes::copy_from_slice(row));
            return ControlFlow::Break(());
        }
        left -= 1;
        match chunks.last_mut() {
            Some(last) if last.rows < MOST / 2 => last.rows += 1,
            _ => chunks.push(chunk(row, 1)),
        }
        ControlFlow::Continue(())
    })?;
    Ok((chunks, rest))
}
