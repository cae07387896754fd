//! A delta holds the changes that one command, script or repair made in a region. Replication, hinted handoff and repair all send
//! deltas.

use bytes::{BufMut, Bytes};

use super::KeySet;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use redynamo_base::id::{Db, Partition, Region};
use redynamo_causality::dot::{put_dots, read_dots};
use redynamo_causality::{Clock, Dot, Payload, RowChange, StringData, Version};

/// Changes of one region, applied together or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delta {
    pub region: Region,
    /// For FLUSHDB: all versions in this clock are deleted before `rows` apply. See rule 2 (range tombstones).
    pub clear: Option<Clock>,
    /// Encoded row keys with their changes. Each row appears once.
    pub rows: Vec<(Bytes, RowChange)>,
    /// Versions that the command saw and left in place, such as an increment's base value or the target of an EXPIRE. They are
    /// not conflicts. Set only for conditional commands.
    pub kept: Vec<Dot>,
    /// The first dot that the command issued. It lets replicas tell a whole write from a repair, which has none, and the versions
    /// that the command itself overwrote from writes that they missed. A node of 0.4.0 sets it only for the latter. In the delta
    /// of a flush the field has another use: see [`Delta::dot_of_flush_or_empty_delta`].
    pub first: Option<Dot>,
    /// The dots of another site that enter the clock after the rows. Those that no version has are dead. See rule 35 (links).
    pub site_dots: Option<Box<Clock>>,
}

impl Delta {
    pub fn new(region: Region) -> Self {
        Delta {
            region,
            clear: None,
            rows: Vec::new(),
            kept: Vec::new(),
            first: None,
            site_dots: None,
        }
    }

    pub fn of_row(region: Region, row: Bytes, change: RowChange) -> Self {
        Delta {
            rows: vec![(row, change)],
            ..Delta::new(region)
        }
    }

    /// Returns the keys that the delta changes.
    pub fn keys(&self) -> KeySet {
        match self.clear {
            Some(_) => KeySet::all(),
            None => KeySet::of_rows(self.rows.iter().map(|(row, _)| row)),
        }
    }

    /// Returns whether the delta contains only counter increments. Increments commute, so after a conflict such a write is kept,
    /// and only its reply to the client is recomputed.
    pub fn has_only_increments(&self) -> bool {
        let only_inherits = |change: &RowChange| matches!(&change.new[..], [only] if only.payload.is_inherited_expiry());
        let mut changes = self.rows.iter().map(|(_, change)| change);
        self.clear.is_none()
            && changes.clone().any(only_increments_counter)
            && changes.all(|it| only_increments_counter(it) || only_inherits(it))
    }

    /// Returns the counter rows that a replica with `clock` must fetch because it may have missed increments. If the delta's
    /// command read a version that is not in `clock`, these are all rows that the delta increments; otherwise there are none.
    /// Without the fetch, a later `INCR` on that replica could repeat an earlier reply.
    #[inline]
    pub fn counter_rows_to_fetch(&self, clock: &Clock) -> impl Iterator<Item = &Bytes> + use<'_> {
        let rows = if self.kept.iter().all(|dot| clock.contains(*dot)) {
            &[][..]
        } else {
            &self.rows[..]
        };
        rows.iter()
            .filter(|(_, change)| only_increments_counter(change))
            .map(|(row, _)| row)
    }

    /// Returns whether `dot`, which this delta supersedes, was issued by the delta's own command, as when a transaction writes a
    /// key twice.
    pub fn has_issued_dot(&self, dot: Dot) -> bool {
        self.first
            .is_some_and(|first| dot.actor == first.actor && dot.counter >= first.counter)
    }

    /// Adds the dots that the delta's command issued to `clock`. A repair adds none.
    #[inline]
    pub fn add_issued_dots_to(&self, clock: &mut Clock) {
        let dots = || {
            self.rows.iter().flat_map(|(_, change)| {
                let new = change.new.iter().map(|version| version.dot);
                new.chain(change.superseded.iter().copied())
            })
        };
        let after_flush = |clear: &Clock| dots().filter(|dot| !clear.contains(*dot)).min();
        if let Some(first) = self.first.or_else(|| after_flush(self.clear.as_ref()?)) {
            let own = dots().filter(|dot| dot.actor == first.actor);
            let last = own.fold(first.counter, |last, dot| last.max(dot.counter));
            clock.add_interval(first.actor, first.counter, last);
        }
    }

    /// Returns the dot issued for a flush or a delta without rows, so that `WAIT` can check which replicas applied the delta. No
    /// version has this dot.
    #[inline]
    pub fn dot_of_flush_or_empty_delta(&self) -> Option<Dot> {
        self.first
            .filter(|_| self.clear.is_some() || self.rows.is_empty())
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.clear.is_none() && self.rows.is_empty()
    }

    /// Returns the approximate size in bytes.
    pub fn approx_bytes(&self) -> usize {
        let row_bytes = |(row, change): &(Bytes, RowChange)| {
            let data: usize = change.new.iter().map(|it| it.payload.data_len()).sum();
            ROW_OVERHEAD_BYTES + row.len() + data
        };
        self.rows.iter().map(row_bytes).sum()
    }

    /// Returns the new values that are not inline, each with its row key and dot.
    pub fn large_values(&self) -> impl Iterator<Item = (&Bytes, Dot, &StringData)> + Clone {
        self.rows.iter().flat_map(|(row, change)| {
            change.new.iter().filter_map(move |version| {
                let text = version.payload.value_data()?;
                text.as_large().map(|_| (row, version.dot, text))
            })
        })
    }

    /// Encodes the delta. It must come last in its message: see [`Delta::read`].
    pub fn put(&self, out: &mut impl BufMut) {
        self.put_with_rows(out, self.rows.len(), |out| {
            for (row, change) in &self.rows {
                put_bytes(out, row);
                change.put(out);
            }
        });
    }

    pub(crate) fn put_with_rows<B: BufMut>(
        &self,
        out: &mut B,
        count: usize,
        put_rows: impl FnOnce(&mut B),
    ) {
        put_region(self.region, out);
        out.put_u8(u8::from(self.clear.is_some()) | u8::from(self.site_dots.is_some()) << 1);
        for clock in self.clear.iter().chain(self.site_dots.as_deref()) {
            clock.put(out);
        }
        put_varint(out, count as u64);
        put_rows(out);
        put_dots(out, &self.kept);
        put_dots(out, self.first.as_slice());
    }

    /// Decodes the output of [`Delta::put`]. Older releases omit the trailing field [`Delta::first`], so it is read only if bytes
    /// remain.
    pub fn read(reader: &mut Reader) -> Decoded<Delta> {
        let region = read_region(reader)?;
        let flags @ 0..4 = reader.u8()? else {
            return Err(DecodeError::Invalid("delta"));
        };
        let mut clock_if = |flag: u8| (flags & flag != 0).then(|| Clock::read(reader)).transpose();
        let (clear, site_dots) = (clock_if(1)?, clock_if(2)?.map(Box::new));
        let rows = reader.list(|it| Ok((it.bytes()?, RowChange::read(it)?)))?;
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
            site_dots,
        })
    }
}

/// The estimated overhead per row in a delta, excluding key and data.
pub(crate) const ROW_OVERHEAD_BYTES: usize = 64;

/// Returns whether a change increments a counter and sets no value.
#[inline]
pub(super) fn only_increments_counter(change: &RowChange) -> bool {
    let share = |version: &Version| matches!(version.payload, Payload::Share(_));
    let belongs = |version: &Version| {
        share(version)
            || version.payload.is_inherited_expiry()
            || matches!(version.payload, Payload::CounterTombstone(_))
    };
    change.new.iter().any(share) && change.new.iter().all(belongs)
}

/// Encodes the database (1 byte) and the partition (2 bytes).
pub fn put_region(region: Region, out: &mut impl BufMut) {
    out.put_u8(region.db.0);
    out.put_u16(region.partition.0);
}

/// Decodes the output of [`put_region`]. The caller must check that the partition exists.
pub fn read_region(reader: &mut Reader) -> Decoded<Region> {
    Ok(Region {
        db: Db(reader.u8()?),
        partition: Partition(reader.u16()?),
    })
}
