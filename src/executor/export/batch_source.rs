//! A coordinator's side of a [stream of batches](super::batch_stream): it turns the regions of a cut into frames.

use std::collections::BTreeMap;
use std::iter::once;

use bytes::{Bytes, BytesMut};

use super::frame::{DataFrame, PAGE_BYTES, encode_rows, frames_of};
use super::{CHUNK_BYTES, ExportError};
use redynamo_base::codec::put_bytes;
use redynamo_base::id::Region;
use redynamo_base::memory::HEADROOM;
use redynamo_base::sort::IndirectSort;
use redynamo_base::wire::wire;
use redynamo_causality::{Cell, Clock, Dot, StringData};
use redynamo_model::Fault;
use redynamo_model::removals::Removals;
use redynamo_replica::{
    BatchFeed, CopiedRows, LoggedRow, LoggedRows, RegionDifference, RegionPosition, Replica,
};

/// The memory of a row in a comparison, besides its key and values.
const ROW_OVERHEAD_BYTES: usize = 200;

type Frames = Box<dyn Iterator<Item = Result<Vec<u8>, Fault>> + Send>;

/// Returns how much memory each stage of a stream may take.
pub fn batch_memory_limit() -> usize {
    (HEADROOM.limit() / 32).min(32 << 20)
}

/// A coordinator's reply to a cut.
pub(super) struct NodeCut {
    /// Whether its pause and its terms have lasted.
    pub(super) is_confirmed: bool,
    /// How long it has held commits back; the maximum if the pause has ended by itself.
    pub(super) paused_micros: u64,
    /// How long ago the oldest of its writes that come after the cut has taken its locks.
    pub(super) running_micros: u64,
    /// The regions that may have changed.
    pub(super) regions: Vec<RegionAtCut>,
}

wire!(struct NodeCut { is_confirmed, paused_micros, running_micros, regions });

/// A region in the reply to a cut.
pub(super) struct RegionAtCut {
    pub(super) region: Region,
    pub(super) position: RegionPosition,
    /// The size of its logged changes; `None` if it has to be compared.
    pub(super) logged_bytes: Option<usize>,
    pub(super) is_flushed: bool,
}

wire!(struct RegionAtCut { region, position, logged_bytes, is_flushed });

/// The feed of a stream, and its batches that are yet to be read.
pub(super) struct BatchSource {
    feed: BatchFeed,
    unread: BTreeMap<u64, UnreadBatch>,
}

/// This node's part of a batch.
pub(super) struct UnreadBatch {
    regions: BTreeMap<Region, RegionDifference>,
    frames: Frames,
    unsent: BytesMut,
}

impl BatchSource {
    pub(super) fn new(regions: Vec<Region>) -> BatchSource {
        BatchSource {
            feed: BatchFeed::new(regions, batch_memory_limit()),
            unread: BTreeMap::new(),
        }
    }

    /// Keeps the changes since the previous cut as the batch `number`, and with `copies_all` all rows as the next one.
    pub(super) fn cut(
        &mut self,
        replica: &Replica,
        number: u64,
        copies_all: bool,
    ) -> Result<Vec<RegionAtCut>, Fault> {
        let (mut changes, mut copies, mut listed) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        for cut in self.feed.cut(replica, copies_all)? {
            listed.push(RegionAtCut {
                region: cut.region,
                position: cut.position,
                is_flushed: matches!(&cut.changes, RegionDifference::Logged(rows) if rows.has_flush()),
                logged_bytes: match &cut.changes {
                    RegionDifference::Logged(rows) => Some(rows.approx_bytes()),
                    RegionDifference::Unknown(_) => None,
                },
            });
            changes.insert(cut.region, cut.changes);
            copies.extend((cut.copy).map(|it| (cut.region, RegionDifference::Unknown(vec![it]))));
        }
        for (number, regions) in [(number, changes), (number.wrapping_add(1), copies)] {
            if !regions.is_empty() {
                self.put_back(number, UnreadBatch::of(regions));
            }
        }
        Ok(listed)
    }

    /// Takes a batch out, so that reading it does not hold up the next cut.
    pub(super) fn take(&mut self, number: u64) -> Option<UnreadBatch> {
        self.unread.remove(&number)
    }

    pub(super) fn split(&mut self, number: u64, region: Region, to: u64) {
        let batch = self.unread.get_mut(&number);
        let taken = batch.and_then(|it| it.regions.remove_entry(&region));
        self.put_back(to, UnreadBatch::of(taken.into_iter().collect()));
    }

    pub(super) fn put_back(&mut self, number: u64, batch: UnreadBatch) {
        self.unread.insert(number, batch);
    }
}

impl UnreadBatch {
    pub(super) fn of(regions: BTreeMap<Region, RegionDifference>) -> UnreadBatch {
        UnreadBatch {
            regions,
            frames: Box::new(std::iter::empty()),
            unsent: BytesMut::new(),
        }
    }

    /// Selects the logged regions, and those for which `since` has the receiver's clock.
    pub(super) fn begin(&mut self, since: Vec<(Region, Clock)>) {
        let mut regions = std::mem::take(&mut self.regions);
        let mut clocks = BTreeMap::new();
        for (region, clock) in since {
            // The receiver has rows of a region that this node has never held.
            (regions.entry(region)).or_insert(RegionDifference::Unknown(Vec::new()));
            clocks.insert(region, clock);
        }
        self.frames = Box::new(regions.into_iter().flat_map(move |(region, changes)| {
            let found = match (changes, clocks.get(&region)) {
                (RegionDifference::Logged(rows), _) if !rows.is_empty() => logged_changes(rows),
                (RegionDifference::Unknown(copies), Some(clock)) => compare(copies, clock),
                _ => return Box::new(std::iter::empty()) as Frames,
            };
            match found {
                Ok((removals, rows)) => {
                    Box::new(once(Ok(DataFrame::Changes(region, removals).encoded())).chain(rows))
                }
                Err(fault) => Box::new(once(Err(fault))),
            }
        }));
    }

    /// Returns the next bytes of the frames, each with its length before it, and whether they are the last.
    pub(super) fn next_chunk(&mut self) -> Result<(Bytes, bool), ExportError> {
        while self.unsent.len() < CHUNK_BYTES {
            match self.frames.next().transpose()? {
                Some(frame) => put_bytes(&mut self.unsent, &frame),
                None => return Ok((self.unsent.split().freeze(), true)),
            }
        }
        Ok((self.unsent.split_to(CHUNK_BYTES).freeze(), false))
    }
}

fn encoded(rows: CopiedRows) -> Frames {
    Box::new(frames_of(rows).map(|frame| frame.map(|it| it.encoded())))
}

fn logged_changes(rows: LoggedRows) -> Result<(Removals, Frames), Fault> {
    let (removals, rows) = rows.into_sorted()?;
    let mut rows = rows.into_iter().peekable();
    let pages = std::iter::from_fn(move || {
        let (mut page, mut bytes) = (Vec::new(), 0);
        while bytes < PAGE_BYTES
            && let Some(LoggedRow::Small(row)) =
                rows.next_if(|it| matches!(it, LoggedRow::Small(_)))
        {
            bytes += row.len();
            page.push(row);
        }
        match rows.next_if(|_| page.is_empty()) {
            Some(LoggedRow::Large(copy)) => Some(encoded(copy)),
            _ if page.is_empty() => None,
            _ => Some(Box::new(once(Ok(encode_rows(&page)))) as Frames),
        }
    });
    Ok((removals, Box::new(pages.flatten())))
}

/// Returns what turns the region as it was at `clock` into the copy. That is the whole copy if the difference is too large.
fn compare(mut copies: Vec<CopiedRows>, clock: &Clock) -> Result<(Removals, Frames), Fault> {
    let mut next_copy = || copies.pop().unwrap_or(Box::new(std::iter::empty()));
    if !clock.is_empty()
        && let Some((survivors, changed)) = find_changes(next_copy(), clock)?
    {
        let rows = encoded(Box::new(changed.into_iter().map(Ok)));
        return Ok((Removals::all_but(survivors), rows));
    }
    Ok((Removals::all_but(Clock::new()), encoded(next_copy())))
}

type Difference = (Clock, Vec<(Bytes, Cell)>);

/// Returns the dots of the rows that `clock` has seen, and the other rows; `None` if they exceed the memory limit.
fn find_changes(rows: CopiedRows, clock: &Clock) -> Result<Option<Difference>, Fault> {
    let (mut seen, mut changed, mut bytes) = (Vec::<Dot>::new(), Vec::new(), 0);
    for read in rows {
        let (row, cell) = read?;
        if cell.dots().all(|dot| clock.contains(dot)) {
            seen.extend(cell.dots());
        } else {
            let values: usize = cell.value_data().map(StringData::approx_bytes).sum();
            bytes += ROW_OVERHEAD_BYTES + row.len() + values;
            changed.push((row, cell));
        }
        if bytes + size_of_val(&seen[..]) > batch_memory_limit() {
            return Ok(None);
        }
    }
    // A clock adds dots quickly only at its end.
    seen.sort_indirect();
    Ok(Some((seen.into_iter().collect(), changed)))
}
