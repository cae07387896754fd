//! Writes a memtable to the tables. Each key is written once, however often it has changed, and not at all if it came and went.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use ::fjall::{Error, Keyspace};
use bytes::Bytes;

use super::blocks::is_block_row;
use super::key_writer::KeyWriter;
use super::pack::{StoredElements, StoredHead};
use super::reading::may_be_packed;
use super::stale::{FlushedBytes, Sampler};
use super::{Tables, encode_marker, manifest};
use crate::memtable::Memtable;
use crate::span::Span;
use crate::wal::FlushPosition;
use crate::{RESERVED_KEY, Space, StoreError};
use redynamo_base::rng::Rng;

/// Takes rows in order; `None` removes one.
pub(super) type RowSink<'a> = dyn FnMut(Bytes, Option<Bytes>) -> Result<(), Error> + 'a;

impl Tables {
    /// Flushes one keyspace of a memtable to tables. Also stores `marker`, the flushed WAL position, if given.
    pub(crate) fn ingest_space(
        &self,
        space: Space,
        memtable: &Memtable,
        marker: Option<FlushPosition>,
    ) -> Result<FlushedBytes, Error> {
        let (stored, marker) = (self.snapshot(), marker.map(encode_marker));
        let mut sampler = Sampler::new(memtable.range(space, b"", b"").estimate_row_count());
        let (mut bytes, mut rng) = (FlushedBytes::default(), Rng::new(self.db.seqno()));
        for (tree, from, to) in stored
            .cuts
            .ranges_by_tree(space, b"", b"")
            .into_iter()
            .flatten()
        {
            let span = Span::new(space, from, to);
            // Record the flushed WAL position only with the last key range, once all other rows are written.
            let marker = marker.clone().filter(|_| to.is_empty());
            ingest(self.tree(space, tree), marker, |table| {
                let mut write = |row: Bytes, value: Option<Bytes>| {
                    if !span.contains(&row) {
                        return Ok(());
                    }
                    bytes.written += (row.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
                    bytes.replaced +=
                        sampler.weigh(|| self.bytes_of_stored_row(space, &row, value.is_none()));
                    table(row, value)
                };
                memtable
                    .entries(&span)
                    .try_for_each(|entry| match entry.elements() {
                        Some(edits) => KeyWriter::new(self, &stored, &entry, edits)?
                            .write(&mut rng, &mut write),
                        None => write(
                            entry.key_bytes(),
                            entry.value().map(|it| plain_value(space, entry.key(), it)),
                        ),
                    })
            })?;
        }
        Ok(bytes)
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

    /// Returns whether the head row holds the key's elements.
    pub(crate) fn is_in_one_row(&self, head: &[u8]) -> Result<bool, StoreError> {
        let elements = self.stored_elements(head)?;
        Ok(matches!(elements, StoredElements::Packed(_)))
    }

    /// Returns whether the key is stored as the former format has it.
    pub(crate) fn is_loose(&self, head: &[u8]) -> Result<bool, StoreError> {
        Ok(self.stored_elements(head)? == StoredElements::Loose)
    }

    pub(super) fn stored_elements(&self, head: &[u8]) -> Result<StoredElements, StoreError> {
        let stored = self
            .snapshot()
            .get_head(self.trees_by_index(Space::Data), head)?;
        Ok(stored.map(|it| it.elements).unwrap_or_default())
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
