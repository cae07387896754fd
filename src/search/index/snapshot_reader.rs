//! Reads an index as it was at one moment.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::columns::{BlockColumn, DOCUMENTS, DocumentTable, FieldColumn, entries_in, entry_of};
use super::decoded_cache::DecodedCache;
use super::id_set::{IDS_PER_BLOCK, IdSet, IdSets, add_id, join_id, split_id};
use super::index_batch::{IndexBatch, decode_record};
use super::postings::{PostingBlock, TermHead};
use super::row_names::{
    IDS_PER_CHUNK, RowNames, after_all, invalid_row, last_but_one_number, last_number, with_number,
};
use super::vector_lists::{Centroids, read_centroids};
use super::{LocalIndex, LocalIndexes};
use crate::content::{DocumentCopy, OpenDocument, read_document};
use crate::definition::IndexDefinition;
use crate::indexed::{Record, Source};
use crate::own_writes::OwnWrites;
use crate::quantizer::Codes;
use crate::query::Probe;
use crate::{Allowance, SearchResult};
use redynamo_base::id::Partition;
use redynamo_base::wire::Wire;
use redynamo_model::Fault;
use redynamo_replica::Replica;
use redynamo_storage::{KeyspaceSnapshot, Space};

/// A lookup of a row costs as much as reading this many in order.
const ROWS_PER_LOOKUP: usize = 4;

/// A block of ids, a chunk of vectors or a list.
#[derive(Clone, Copy)]
pub(crate) struct Part {
    pub(crate) number: u64,
    /// The number of documents or vectors. For a chunk, a bit for each.
    pub(crate) content: u64,
    version: u64,
}

impl Part {
    fn decode(number: u64, raw: &[u8]) -> Part {
        Part {
            number,
            content: last_but_one_number(raw),
            version: last_number(raw),
        }
    }
}

/// The vectors of one field in a chunk of ids.
#[derive(Default)]
pub(crate) struct VectorChunk {
    /// Each id with the size of its vectors.
    sizes: Vec<(u64, usize)>,
    vectors: Vec<u8>,
}

impl VectorChunk {
    pub(crate) fn documents(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let (sizes, mut rest) = (self.sizes.iter(), &self.vectors[..]);
        sizes.filter_map(move |(id, size)| Some((*id, rest.split_off(..*size)?)))
    }
}

pub struct IndexSnapshot<'a> {
    pub(crate) replica: &'a Replica,
    pub(crate) definition: Arc<IndexDefinition>,
    pub(crate) names: RowNames,
    /// The number of fields that have columns. An index that answers for its altered successor lacks the last ones.
    pub(crate) indexed_fields: usize,
    /// Whether some documents may have the rows of [release 0.4.0](super::former_indexes).
    pub(crate) has_former_rows: bool,
    /// The number of the last block that has had a document.
    pub(crate) last_block: u64,
    rows: Arc<dyn KeyspaceSnapshot>,
    cache: &'a DecodedCache,
    /// Later versions belong to uncommitted writes, and must stay out of the cache.
    last_stored_version: u64,
    own_documents: BTreeMap<Bytes, DocumentCopy>,
}

impl<'a> IndexSnapshot<'a> {
    pub(super) fn new(
        all: &'a LocalIndexes,
        index: &LocalIndex,
        definition: Arc<IndexDefinition>,
    ) -> Result<Self, Fault> {
        let rows = all.replica.store().snapshot_keyspace(Space::Search)?;
        let last_id = rows.get(&index.names.last_id())?.unwrap_or_default();
        Ok(IndexSnapshot {
            replica: &all.replica,
            definition,
            names: index.names,
            indexed_fields: index.definition.fields.len(),
            has_former_rows: index.unconverted.is_some(),
            last_block: last_number(&last_id) / IDS_PER_BLOCK,
            rows,
            cache: all.cache(),
            last_stored_version: u64::MAX,
            own_documents: BTreeMap::new(),
        })
    }

    /// Returns the index as it will be after the [encoded](crate::encode_own_writes) writes of a step.
    pub fn with_own_writes(
        mut self,
        encoded: &Bytes,
        allowance: &mut Allowance,
    ) -> SearchResult<Self> {
        if encoded.is_empty() {
            return Ok(self);
        }
        let writes = OwnWrites::from_bytes(encoded.clone())
            .map_err(|_| "ERR the writes before a search cannot be read")?;
        if writes.has_flushed {
            self.names = RowNames(0);
        }
        self.last_stored_version = self.count(&self.names.last_version())?;
        self.rows = IndexBatch::new(self.replica, self.cache).preview(self.rows, |batch| {
            for ((key, copy), order) in writes.documents.into_iter().zip(1..) {
                let read =
                    |copy| Source::read(&self.definition, &key, &mut OpenDocument::of_copy(copy));
                let new = copy
                    .as_ref()
                    .map_or(Ok(None), read)?
                    .map(|it| it.analyze(&self.definition));
                batch.put_document((self.names, &self.definition), &key, (new, order), true)?;
                allowance.keep(std::mem::take(&mut batch.work_bytes))?;
                self.own_documents.extend(copy.map(|it| (key, it)));
            }
            Ok(())
        })?;
        self.last_block = self.count(&self.names.last_id())? / IDS_PER_BLOCK;
        Ok(self)
    }

    /// Calls `read` with the document at `key`, if there is one at `now`.
    pub(crate) fn read_document<T>(
        &self,
        key: &[u8],
        now: u64,
        mut read: impl FnMut(&mut OpenDocument) -> SearchResult<T>,
    ) -> SearchResult<Option<T>> {
        match self.own_documents.get(key) {
            Some(copy) => read(&mut OpenDocument::of_copy(copy)).map(Some),
            None => read_document(self.replica, (key, self.definition.kind), now, read),
        }
    }

    pub(crate) fn get(&self, row: &[u8]) -> Result<Option<Bytes>, Fault> {
        Ok(self.rows.get(row)?)
    }

    pub(crate) fn count(&self, row: &[u8]) -> Result<u64, Fault> {
        Ok(last_number(&self.get(row)?.unwrap_or_default()))
    }

    /// Returns the rows from `first` through those that start with `last`.
    pub(crate) fn rows(
        &self,
        first: &[u8],
        last: &[u8],
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), Fault>> + use<> {
        self.rows
            .iter_range(first, &after_all(last))
            .map(|row| Ok(row?))
    }

    pub(crate) fn record(&self, id: u64) -> Result<Option<Record>, Fault> {
        self.get(&self.names.record(id))?
            .map(decode_record)
            .transpose()
    }

    fn records_in(&self, block: u64) -> impl Iterator<Item = Result<(u64, Bytes), Fault>> {
        let [first, last] = [0, IDS_PER_BLOCK as usize - 1].map(|it| join_id(block, it));
        let rows = self.rows(&self.names.record(first), &self.names.record(last));
        rows.map(|row| row.map(|(name, raw)| (last_number(&name), raw)))
    }

    /// Calls `visit` with the records of some documents of a block.
    pub(crate) fn visit_records(
        &self,
        (block, places): (Part, &IdSet),
        mut visit: impl FnMut(u64, Record) -> SearchResult<()>,
    ) -> SearchResult<()> {
        let count = places.count();
        if count > ROWS_PER_LOOKUP && (count * ROWS_PER_LOOKUP) as u64 > block.content {
            for row in self.records_in(block.number) {
                let (id, raw) = row?;
                if places.contains(split_id(id).1) {
                    visit(id, decode_record(raw)?)?;
                }
            }
            return Ok(());
        }
        for id in places.places().map(|it| join_id(block.number, it)) {
            self.record(id)?.map_or(Ok(()), |it| visit(id, it))?;
        }
        Ok(())
    }

    pub(crate) fn id_of(&self, key: &[u8]) -> Result<Option<u64>, Fault> {
        Ok(self.get(&self.names.id_of(key))?.map(|it| last_number(&it)))
    }

    pub(crate) fn ids_in(&self, partition: Partition) -> impl Iterator<Item = Result<u64, Fault>> {
        let tokens = self.replica.partitions().tokens(partition).into_iter();
        let rows = tokens.flat_map(|it| {
            self.rows(
                &self.names.ids_from(it.start().raw()),
                &self.names.ids_from(it.end().raw()),
            )
        });
        rows.map(|row| Ok(last_number(&row?.1)))
    }

    /// Returns the partitions for which the index is not complete.
    pub(crate) fn unbuilt_partitions(&self) -> Result<Vec<Partition>, Fault> {
        let all = self.names.sweeps();
        self.rows(&all, &all)
            .map(|row| Ok(Partition(last_number(&row?.0) as u16)))
            .collect()
    }

    pub(crate) fn distance(&self, probe: &Probe, id: u64) -> Result<Option<f64>, Fault> {
        let vectors = self.get(&self.names.vectors(probe.field, id))?;
        Ok(vectors.and_then(|it| probe.distance(&it)))
    }

    /// Returns whether looking up the rows of some blocks is faster than reading those of all.
    fn are_few(&self, blocks: &[u64]) -> bool {
        (blocks.len() * ROWS_PER_LOOKUP) as u64 <= self.last_block + ROWS_PER_LOOKUP as u64
    }

    /// Returns the postings of a term by block: of all blocks, or at least of some. `former` gets the documents whose postings are
    /// those of release 0.4.0, and perhaps others.
    pub(crate) fn postings(
        &self,
        term: (usize, &[u8]),
        within: Option<&[u64]>,
        former: &mut IdSets,
    ) -> Result<Vec<(u64, PostingBlock)>, Fault> {
        if self.has_former_rows {
            let all = self.names.single_postings(term);
            for row in self.rows(&all, &all) {
                add_id(former, last_number(&row?.0));
            }
        }
        let head = TermHead::decode(&self.get(&self.names.term(term))?.unwrap_or_default());
        let (all, mut stored) = (self.names.posting_blocks(term), Vec::new());
        match within.filter(|it| self.are_few(it)) {
            _ if !head.has_blocks => {}
            Some(blocks) => {
                for block in blocks {
                    stored.extend(self.get(&with_number(&all, *block))?.map(|it| (*block, it)));
                }
            }
            None => {
                for row in self.rows(&all, &all) {
                    let (name, raw) = row?;
                    stored.extend((name.len() == all.len() + 8).then(|| (last_number(&name), raw)));
                }
            }
        }
        let (mut recent, mut found) = (head.changes()?, Vec::new());
        let mut add = |block, raw: Option<Bytes>| {
            let is_wanted = within.is_none_or(|it| it.binary_search(&block).is_ok());
            let decoded = raw.filter(|_| is_wanted).map(PostingBlock::decode);
            found.extend(decoded.transpose()?.map(|it| (block, it)));
            Ok::<_, Fault>(())
        };
        for (block, raw) in stored {
            match recent.remove(&block) {
                Some(changes) => add(block, PostingBlock::changed(Some(raw), &changes)?)?,
                None => add(block, Some(raw))?,
            }
        }
        for (block, changes) in recent {
            add(block, PostingBlock::changed(None, &changes)?)?;
        }
        Ok(found)
    }

    fn cached<T: Any + Send + Sync>(
        &self,
        (name, version): (&Bytes, u64),
        load: impl FnOnce() -> Result<(T, usize), Fault>,
    ) -> Result<Arc<T>, Fault> {
        if version <= self.last_stored_version {
            self.cache.get_or_load((name, version), load)
        } else {
            Ok(Arc::new(load()?.0))
        }
    }

    /// Returns the parts whose rows begin with `all`, in ascending order.
    fn parts(&self, all: &Bytes) -> Result<Arc<Vec<Part>>, Fault> {
        self.cached((all, self.count(&self.names.last_version())?), || {
            let decode = |(name, raw): (Bytes, Bytes)| Part::decode(last_number(&name), &raw);
            let parts = self.rows(all, all).map(|row| row.map(decode));
            let parts = parts.collect::<Result<Vec<_>, _>>()?;
            let bytes = parts.capacity() * size_of::<Part>();
            Ok((parts, bytes))
        })
    }

    /// Returns the blocks that may have documents: all, or those among some ascending numbers.
    pub(crate) fn blocks(&self, within: Option<&[u64]>) -> Result<Vec<Part>, Fault> {
        let all = self.names.blocks();
        if !self.has_former_rows && within.is_none_or(|it| !self.are_few(it)) {
            let is_wanted =
                |it: &Part| within.is_none_or(|all| all.binary_search(&it.number).is_ok());
            return Ok(self
                .parts(&all)?
                .iter()
                .copied()
                .filter(is_wanted)
                .collect());
        }
        let mut blocks = Vec::new();
        for number in within.map_or_else(|| (0..=self.last_block).collect(), <[_]>::to_vec) {
            let mut block = Part::decode(
                number,
                &self.get(&with_number(&all, number))?.unwrap_or_default(),
            );
            block.content = if self.has_former_rows {
                IDS_PER_BLOCK
            } else {
                block.content
            };
            blocks.extend((block.content > 0).then_some(block));
        }
        Ok(blocks)
    }

    fn column<T: BlockColumn + Any + Send + Sync>(
        &self,
        column: usize,
        block: Part,
    ) -> Result<Arc<T>, Fault> {
        let [first, last] =
            [0, IDS_PER_BLOCK as usize - 1].map(|it| join_id(block.number, it) / IDS_PER_CHUNK);
        let name = self.names.column(column, first);
        self.cached((&name, block.version), || {
            let mut decoded = T::default();
            if self.has_former_rows {
                let index = (&*self.definition, self.replica.partitions());
                for row in self.records_in(block.number) {
                    let (id, raw) = row?;
                    let entry = entry_of(&decode_record(raw)?, column, index);
                    if !entry.is_empty() {
                        decoded.push(split_id(id).1, entry)?;
                    }
                }
            } else {
                for row in self.rows(&name, &self.names.column(column, last)) {
                    let (name, chunk) = row?;
                    let start = split_id(last_number(&name).wrapping_mul(IDS_PER_CHUNK)).1;
                    for (slot, entry) in entries_in(&chunk) {
                        decoded.push(start + slot, chunk.slice_ref(entry))?;
                    }
                }
            }
            let bytes = decoded.finish();
            Ok((decoded, bytes))
        })
    }

    pub(crate) fn documents(&self, block: Part) -> Result<Arc<DocumentTable>, Fault> {
        self.column(DOCUMENTS, block)
    }

    pub(crate) fn values(&self, field: usize, block: Part) -> Result<Arc<FieldColumn>, Fault> {
        self.column(field, block)
    }

    pub(crate) fn vector_chunks(&self, field: usize) -> Result<Arc<Vec<Part>>, Fault> {
        self.parts(&self.names.chunks(field))
    }

    pub(crate) fn vectors(&self, field: usize, chunk: Part) -> Result<Arc<VectorChunk>, Fault> {
        let first = chunk.number.wrapping_mul(IDS_PER_CHUNK);
        let name = self.names.vectors(field, first);
        self.cached((&name, chunk.version), || {
            let mut chunk = VectorChunk::default();
            for row in self.rows(
                &name,
                &self.names.vectors(field, first | (IDS_PER_CHUNK - 1)),
            ) {
                let (name, vectors) = row?;
                chunk.sizes.push((last_number(&name), vectors.len()));
                chunk.vectors.extend_from_slice(&vectors);
            }
            chunk.vectors.shrink_to_fit();
            let bytes = size_of_val(&chunk.sizes[..]) + chunk.vectors.len();
            Ok((chunk, bytes))
        })
    }

    pub(crate) fn lists(&self, field: usize) -> Result<Arc<Vec<Part>>, Fault> {
        self.parts(&self.names.lists(field))
    }

    pub(crate) fn centroids(&self, field: usize) -> Result<Arc<Centroids>, Fault> {
        let all = self.names.centroids(field);
        let version = self.count(&self.names.centroids_version(field))?;
        self.cached((&all, version), || read_centroids(self.rows(&all, &all)))
    }

    pub(crate) fn codes(&self, probe: &Probe, list: Part) -> Result<Arc<Codes>, Fault> {
        let all = self.names.codes(probe.field, list.number);
        self.cached((&all, list.version), || {
            let mut codes = Codes::new(probe.space);
            for row in self.rows(&all, &all) {
                let (name, code) = row?;
                let id = RowNames::vector_of_code(&name).0;
                codes.push(id, &code).ok_or_else(invalid_row)?;
            }
            let bytes = codes.finish();
            Ok((codes, bytes))
        })
    }
}
