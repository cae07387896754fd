//! Reads an index as it was at one moment. Vectors come from a cache, since a scan of the tables is slower than the arithmetic.

use std::sync::Arc;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use super::LocalIndex;
use super::row_names::{IDS_PER_CHUNK, RowNames, after_all, last_number};
use crate::definition::IndexDefinition;
use crate::indexed::Record;
use crate::query::Probe;
use crate::{Allowance, SearchResult};
use redynamo_base::id::Partition;
use redynamo_base::wire::Wire;
use redynamo_model::Fault;
use redynamo_replica::Replica;
use redynamo_storage::{KeyspaceSnapshot, Space};

/// The vectors of one field in a range of ids.
pub(super) struct Chunk {
    version: u64,
    /// Each id with the size of its vectors.
    sizes: Vec<(u64, usize)>,
    vectors: Vec<u8>,
}

#[derive(Clone)]
pub(super) struct ChunkBytes;

impl Weighter<Bytes, Arc<Chunk>> for ChunkBytes {
    fn weight(&self, _: &Bytes, chunk: &Arc<Chunk>) -> u64 {
        (256 + size_of_val(&chunk.sizes[..]) + chunk.vectors.len()) as u64
    }
}

/// Chunks by the name of the row that holds their version.
pub(super) type VectorCache = Cache<Bytes, Arc<Chunk>, ChunkBytes>;

pub(super) fn decode_record(raw: Bytes) -> Result<Record, Fault> {
    Record::from_bytes(raw)
        .map_err(|error| Fault::Store(format!("a record of a search index is invalid: {error}")))
}

pub struct IndexSnapshot<'a> {
    pub(crate) replica: &'a Replica,
    pub(crate) definition: Arc<IndexDefinition>,
    pub(crate) names: RowNames,
    rows: Arc<dyn KeyspaceSnapshot>,
    cache: &'a VectorCache,
}

impl<'a> IndexSnapshot<'a> {
    pub(super) fn new(
        replica: &'a Replica,
        index: LocalIndex,
        cache: &'a VectorCache,
    ) -> Result<Self, Fault> {
        let rows = replica.store().snapshot_keyspace(Space::Search)?;
        Ok(IndexSnapshot {
            replica,
            definition: index.definition,
            names: index.names,
            rows,
            cache,
        })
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

    pub(crate) fn records(&self) -> impl Iterator<Item = Result<(u64, Record), Fault>> {
        let all = self.names.records();
        self.rows(&all, &all)
            .map(|row| row.and_then(|(name, raw)| Ok((last_number(&name), decode_record(raw)?))))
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

    /// Returns the distance of every document within the probe's radius, in the order of their ids.
    pub(crate) fn distances(
        &self,
        probe: &Probe,
        allowance: &mut Allowance,
    ) -> SearchResult<Vec<(f64, u64)>> {
        let (all, mut found) = (self.names.chunks(probe.field), Vec::new());
        for row in self.rows(&all, &all) {
            let (name, version) = row?;
            let (chunk, known) = (
                self.chunk(probe.field, &name, last_number(&version))?,
                found.len(),
            );
            let mut rest = &chunk.vectors[..];
            for (id, size) in &chunk.sizes {
                found.extend(
                    rest.split_off(..*size)
                        .and_then(|it| probe.distance(it))
                        .map(|distance| (distance, *id)),
                );
            }
            allowance.spend(chunk.sizes.len())?;
            allowance.keep(size_of_val(&found[known..]))?;
        }
        Ok(found)
    }

    fn chunk(&self, field: usize, name: &Bytes, version: u64) -> Result<Arc<Chunk>, Fault> {
        if let Some(chunk) = self.cache.get(name).filter(|it| it.version == version) {
            return Ok(chunk);
        }
        let first = last_number(name) * IDS_PER_CHUNK;
        let mut chunk = Chunk {
            version,
            sizes: Vec::new(),
            vectors: Vec::new(),
        };
        for row in self.rows(
            &self.names.vectors(field, first),
            &self.names.vectors(field, first + IDS_PER_CHUNK - 1),
        ) {
            let (name, vectors) = row?;
            chunk.sizes.push((last_number(&name), vectors.len()));
            chunk.vectors.extend_from_slice(&vectors);
        }
        chunk.vectors.shrink_to_fit();
        let chunk = Arc::new(chunk);
        self.cache
            .insert(Bytes::copy_from_slice(name), chunk.clone());
        Ok(chunk)
    }
}
