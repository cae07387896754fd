//! Writes a memtable to the tables. Each key is written once, however often it has changed, and not at all if it came and went.
//!
//! A flush can write far more than its segment holds, because an edit of a few bytes rewrites a block. It therefore goes in steps
//! that fit the free disk space, and compaction reclaims the replaced blocks between them.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use ::fjall::{Error, Keyspace};
use bytes::Bytes;

use super::blocks::is_block_row;
use super::key_writer::KeyWriter;
use super::reading::may_be_packed;
use super::stale::{FlushedBytes, Sampler};
use super::{Tables, encode_marker, manifest};
use crate::capacity::DiskCapacity;
use crate::memtable::Memtable;
use crate::pack::{StoredElements, StoredHead};
use crate::span::Span;
use crate::wal::FlushPosition;
use crate::{RESERVED_KEY, Space, StoreError};
use redynamo_base::rng::Rng;

/// Takes rows in order; `None` removes one.
pub(super) type RowSink<'a> = dyn FnMut(Bytes, Option<Bytes>) -> Result<(), Error> + 'a;

/// A step may take this part of the free disk space beyond the size of its segment.
const FREE_BYTES_PER_STEP_BYTE: u64 = 16;

/// The part of a flush that is written next.
#[derive(Debug, Clone)]
pub(crate) struct FlushStep {
    /// The head row with which it begins; empty for the first step.
    from: Bytes,
    /// It ends after the key with which it has written this much.
    max_bytes: u64,
    /// Whether there is space for keys to become loose by choice, which makes them up to three times as large.
    may_unpack: bool,
}

impl FlushStep {
    pub(crate) const ALL: FlushStep = FlushStep {
        from: Bytes::new(),
        max_bytes: u64::MAX,
        may_unpack: true,
    };

    pub(crate) fn new(from: Bytes, segment_bytes: u64, capacity: DiskCapacity) -> FlushStep {
        FlushStep {
            from,
            max_bytes: segment_bytes.saturating_add(capacity.free / FREE_BYTES_PER_STEP_BYTE),
            may_unpack: !capacity.is_nearly_full(),
        }
    }
}

impl Tables {
    /// Durably writes one step of a flush, and returns where the next begins. The last one stores `marker`. Idempotent.
    pub(crate) fn ingest_step(
        &self,
        memtable: &Memtable,
        marker: FlushPosition,
        step: &FlushStep,
    ) -> Result<Option<Bytes>, String> {
        let _alone = self.writing.lock();
        let ingest = |space, step: &FlushStep| {
            if memtable.row_count(space) == 0 {
                return Ok(None);
            }
            self.ingest_and_count_stale(space, || self.ingest_space(space, memtable, None, step))
        };
        self.run_update(|| {
            if step.from.is_empty() {
                ingest(Space::Pages, &FlushStep::ALL)?;
            }
            if let Some(next) = ingest(Space::Data, step)? {
                return Ok(Some(next));
            }
            for space in [Space::Hints, Space::Node, Space::Search] {
                ingest(space, &FlushStep::ALL)?;
            }
            self.ingest_space(Space::Clocks, memtable, Some(marker), &FlushStep::ALL)?;
            Ok(None)
        })
    }

    /// Flushes one keyspace of a memtable to tables. Also stores `marker`, the flushed WAL position, if given. Returns where the
    /// next step begins.
    pub(crate) fn ingest_space(
        &self,
        space: Space,
        memtable: &Memtable,
        marker: Option<FlushPosition>,
        step: &FlushStep,
    ) -> Result<(FlushedBytes, Option<Bytes>), Error> {
        let (stored, marker) = (self.snapshot(), marker.map(encode_marker));
        let mut sampler = Sampler::new(memtable.range(space, b"", b"").estimate_row_count());
        let mut chance = step.may_unpack.then(|| Rng::new(self.db.seqno()));
        let (mut bytes, mut next) = (FlushedBytes::default(), None);
        let ranges = stored.cuts.ranges_by_tree(space, &step.from, b"");
        for (tree, from, to) in ranges.into_iter().flatten() {
            let span = Span::new(space, from, to);
            // Record the flushed WAL position only with the last key range, once all other rows are written.
            let marker = marker.clone().filter(|_| to.is_empty());
            ingest(self.tree(space, tree), marker, |table| {
                for entry in memtable.entries(&span) {
                    // A key that has begun in the other tree is finished first.
                    if bytes.written > step.max_bytes && span.contains(entry.key()) {
                        next = Some(entry.key_bytes());
                        break;
                    }
                    let mut write = |row: Bytes, value: Option<Bytes>| {
                        if !span.contains(&row) {
                            return Ok(());
                        }
                        bytes.written += (row.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
                        bytes.replaced += sampler
                            .weigh(|| self.bytes_of_stored_row(space, &row, value.is_none()));
                        table(row, value)
                    };
                    match entry.elements() {
                        Some(edits) => KeyWriter::new(self, &stored, &entry, edits)?
                            .write(chance.as_mut(), &mut write)?,
                        None => write(
                            entry.key_bytes(),
                            entry.value().map(|it| plain_value(space, entry.key(), it)),
                        )?,
                    }
                }
                Ok(())
            })?;
            if next.is_some() {
                break;
            }
        }
        Ok((bytes, next))
    }

    /// From now on, every key that is flushed is written loose.
    pub(crate) fn stop_packing(&self) {
        self.packs.store(false, Relaxed);
    }

    /// Removes every block, once all keys are loose. A damaged head row leaves some behind, as does a crash within the flush of a key
    /// that is split between two trees.
    pub(crate) fn remove_unlisted_blocks(&self) -> Result<(), String> {
        let _alone = self.writing.lock();
        let (stored, trees) = (self.snapshot(), self.trees_by_index(Space::Data));
        let remove = |(tree, from, to): (usize, &[u8], &[u8])| {
            ingest(trees[tree], None, |write| {
                for row in stored.stored_rows(trees, Space::Data, from, to) {
                    let (row, _) = row.map_err(io::Error::other)?;
                    if is_block_row(&row) {
                        write(row, None)?;
                    }
                }
                Ok(())
            })
        };
        let ranges = stored.cuts.ranges_by_tree(Space::Data, b"", b"");
        self.run_update(|| ranges.into_iter().flatten().try_for_each(remove))
    }

    /// Returns whether the key is stored as the former format has it.
    pub(crate) fn is_loose(&self, head: &[u8]) -> Result<bool, StoreError> {
        Ok(self.stored_elements(head)? == StoredElements::Loose)
    }

    pub(super) fn stored_elements(&self, head: &[u8]) -> Result<StoredElements, StoreError> {
        Ok(self
            .get_head(head)?
            .map(|it| it.elements)
            .unwrap_or_default())
    }
}

fn plain_value(space: Space, row: &[u8], value: Bytes) -> Bytes {
    if !may_be_packed(space, row, &value) {
        return value;
    }
    StoredHead {
        head: value,
        elements: StoredElements::Loose,
    }
    .encode()
}

/// Bulk-loads the sorted rows that `fill` writes into an LSM tree. `reserved` is optional store metadata, written under
/// `RESERVED_KEY`.
pub(super) fn ingest(
    tree: &Keyspace,
    mut reserved: Option<Vec<u8>>,
    fill: impl FnOnce(&mut RowSink) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut ingestion = None;
    let mut write = |row: Bytes, value: Option<Bytes>| {
        let is_first = ingestion.is_none();
        let ingestion = match &mut ingestion {
            Some(ingestion) => ingestion,
            None => {
                manifest::check_run_limit(tree)?;
                ingestion.insert(tree.start_ingestion()?)
            }
        };
        match value {
            Some(value) => ingestion.write(row, value),
            // Omit the tombstone if the tables do not contain the row. Never omit the first entry, so that the flush is not
            // empty: a flush that is repeated after a crash must still sync the manifest.
            None if !is_first && matches!(tree.contains_key(&row), Ok(false)) => Ok(()),
            None => ingestion.write_tombstone(row),
        }
    };
    let reserved_key = || Bytes::from_static(&RESERVED_KEY);
    fill(&mut |row, value| {
        if let Some(reserved) = reserved.take_if(|_| row[..] > RESERVED_KEY[..]) {
            write(reserved_key(), Some(reserved.into()))?;
        }
        write(row, value)
    })?;
    if let Some(reserved) = reserved {
        write(reserved_key(), Some(reserved.into()))?;
    }
    ingestion.map_or(Ok(()), |ingestion| ingestion.finish())
}
