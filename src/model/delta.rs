//! A delta: what one command, script or repair changed in a region. The same value is replicated, hinted and repaired.

use bytes::{BufMut, Bytes};

use super::{KeySet, RowKey};
use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use crate::base::id::{Db, Partition, Region};
use crate::causality::dot::{put_dots, read_dots};
use crate::causality::{Clock, Dot, Payload, RowChange, Text, Version};

/// Changes of one region, applied together or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delta {
    /// Where.
    pub region: Region,
    /// Everything that this clock contains goes first (FLUSHDB): rule 2 (range tombstones).
    pub clear: Option<Clock>,
    /// Encoded row key and its change; no row is there twice.
    pub rows: Vec<(Bytes, RowChange)>,
    /// Dots of versions of these rows that were seen and left where they are (an increment's base, what a deadline is
    /// given to): beside them the change is in no conflict. Filled for conditional commands only.
    pub kept: Vec<Dot>,
    /// The first dot that its command gave, if some of them came and went within it: nobody lacks an earlier change for
    /// want of those. For a clear, see [`Delta::dot_of_clear`].
    pub first: Option<Dot>,
    /// What replicas of 0.2.0 answer if its write is resent. Sent, and not stored.
    pub answered: Option<Box<Answered>>,
}

/// The reply to an idempotent write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answered {
    /// The number by which the write is known again.
    pub idempotency_id: u64,
    /// Encoded.
    pub reply: Bytes,
}

impl Delta {
    /// A delta that changes nothing yet.
    pub fn new(region: Region) -> Self {
        Delta {
            region,
            clear: None,
            rows: Vec::new(),
            kept: Vec::new(),
            first: None,
            answered: None,
        }
    }

    /// A delta that changes one row.
    pub fn of_row(region: Region, row: Bytes, change: RowChange) -> Self {
        Delta {
            rows: vec![(row, change)],
            ..Delta::new(region)
        }
    }

    /// The keys that it changes.
    pub fn keys(&self) -> KeySet {
        let tokens = self.rows.iter().map(|(row, _)| RowKey::token_of(row));
        let keys = self.clear.is_none().then(|| tokens.collect()).flatten();
        keys.unwrap_or_else(KeySet::all)
    }

    /// Whether it consists of increments. Those are never withdrawn: they count wherever they stand in the order of
    /// things, and only what was replied is to be computed again.
    pub fn only_shares(&self) -> bool {
        self.clear.is_none()
            && !self.rows.is_empty()
            && self.rows.iter().all(|(_, change)| adds_shares(change))
    }

    /// The counters that it increments, if its command saw a version that `clock` lacks. The number that the client
    /// is told includes that version, so a replica without it would give the same number again.
    pub fn counters_ahead_of(&self, clock: &Clock) -> impl Iterator<Item = &Bytes> + use<'_> {
        let rows = if self.kept.iter().all(|dot| clock.contains(*dot)) {
            &[][..]
        } else {
            &self.rows[..]
        };
        rows.iter()
            .filter(|(_, change)| adds_shares(change))
            .map(|(row, _)| row)
    }

    /// Whether a dot is one that its command gave and replaced.
    pub fn passed(&self, dot: Dot) -> bool {
        self.first
            .is_some_and(|first| dot.actor == first.actor && dot.counter >= first.counter)
    }

    /// The dot that stands in clocks for its clear, or for a part without rows, so that `WAIT` can ask who has it. No version has that dot. A node of
    /// 0.2.0 ignores it, and gains it with the next join of clocks.
    pub fn dot_of_clear(&self) -> Option<Dot> {
        self.first
            .filter(|_| self.clear.is_some() || self.rows.is_empty())
    }

    /// True when it changes nothing.
    pub fn is_empty(&self) -> bool {
        self.clear.is_none() && self.rows.is_empty()
    }

    /// About how many bytes it takes.
    pub fn weight(&self) -> usize {
        let change = |change: &RowChange| {
            change
                .new
                .iter()
                .map(|version| version.payload.data_len())
                .sum::<usize>()
        };
        self.rows
            .iter()
            .map(|(row, changed)| ROW_BYTES + row.len() + change(changed))
            .sum()
    }

    /// The texts of its new versions that are not whole, each with its row and its dot.
    pub fn large_texts(&self) -> impl Iterator<Item = (&Bytes, Dot, &Text)> + Clone {
        self.rows.iter().flat_map(|(row, change)| {
            change.new.iter().filter_map(move |version| {
                let text = version.payload.text()?;
                text.large().map(|_| (row, version.dot, text))
            })
        })
    }

    /// Appends the delta. Nothing may stand behind it: see [`Delta::read`].
    pub fn put(&self, out: &mut impl BufMut) {
        put_region(self.region, out);
        out.put_u8(self.clear.is_some().into());
        if let Some(clear) = &self.clear {
            clear.put(out);
        }
        put_varint(out, self.rows.len() as u64);
        for (row, change) in &self.rows {
            put_bytes(out, row);
            change.put(out);
        }
        put_dots(out, &self.kept);
        put_dots(out, self.first.as_slice());
    }

    /// Reads what [`Delta::put`] wrote. It ends where its message or hint does, and an old one may lack `first`.
    pub fn read(reader: &mut Reader) -> Decoded<Delta> {
        let region = read_region(reader)?;
        let clear = match reader.u8()? {
            0 => None,
            1 => Some(Clock::read(reader)?),
            _ => return Err(DecodeError::Invalid("delta")),
        };
        let rows = (0..reader.count()?)
            .map(|_| Ok((reader.bytes()?, RowChange::read(reader)?)))
            .collect::<Decoded<_>>()?;
        let kept = read_dots(reader)?;
        let first = if reader.remaining() > 0 {
            read_dots::<Vec<_>>(reader)?.pop()
        } else {
            None
        };
        Ok(Delta {
            region,
            clear,
            rows,
            kept,
            first,
            answered: None,
        })
    }
}

/// What a row takes in a delta beside its key and its data.
const ROW_BYTES: usize = 64;

/// Whether a change adds to counters and sets nothing.
pub(super) fn adds_shares(change: &RowChange) -> bool {
    let share = |version: &Version| matches!(version.payload, Payload::Share(_));
    let share_or_tombstone = |version: &Version| {
        share(version) || matches!(version.payload, Payload::CounterTombstone(_))
    };
    change.new.iter().any(share) && change.new.iter().all(share_or_tombstone)
}

/// Appends database (1 byte) and partition (2 bytes).
pub fn put_region(region: Region, out: &mut impl BufMut) {
    out.put_u8(region.db.0);
    out.put_u16(region.partition.0);
}

/// Reads what [`put_region`] wrote. Whether the partition exists is for the caller to check.
pub fn read_region(reader: &mut Reader) -> Decoded<Region> {
    Ok(Region {
        db: Db(reader.u8()?),
        partition: Partition(reader.u16()?),
    })
}
