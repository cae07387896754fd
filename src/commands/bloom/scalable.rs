//! A scalable Bloom filter stored in rows, with RedisBloom's hash functions and sizes.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::layers::{BLOCK_BYTES, BLOCKS, Block, Layer, header_of, read_block, read_layer};
use crate::core::errors::CommandError;
use redynamo_base::kind::Kind;
use redynamo_base::limits::MAX_BLOOM_BYTES;
use redynamo_base::memory::{Growth, HEADROOM};
use redynamo_base::murmur::murmur64;
use redynamo_causality::expiry::Deadline;
use redynamo_model::key_reader::ElementRange;
use redynamo_model::{CollectionInfo, Draft, Fault, KeyReader, Ttl};
use redynamo_rdb::bloom::{BloomHeader, BloomLayer};

pub(super) const NOT_FOUND: &str = "ERR not found";
pub(super) const BAD_CHUNK: &str = "ERR received bad data";

/// Maximum size of a `BF.SCANDUMP` reply, as in Redis.
const CHUNK_BYTES: usize = 16 << 20;

/// Identifies a block of a Bloom filter's bits: (sub-filter index, block number).
type BlockId = (usize, usize);

pub(super) enum Insertion {
    Added,
    Present,
    Full,
    CannotGrow,
}

/// A Bloom filter opened for one command. It has no sub-filters (layers) if the key does not exist.
pub(super) struct Filter<'a, L> {
    reader: &'a mut L,
    key: &'a [u8],
    held: Option<CollectionInfo>,
    layers: Vec<Layer>,
    blocks: BTreeMap<BlockId, Block>,
    changed_blocks: BTreeSet<BlockId>,
    /// The number of items that this command added to each changed sub-filter, by sub-filter index.
    changed_layers: BTreeMap<usize, i64>,
    growth: Growth,
}

fn hash(item: &[u8]) -> [u64; 2] {
    let first = murmur64(item, 0xc6a4_a793_5bd1_e995);
    [first, murmur64(item, first)]
}

/// Yields the Bloom filter bits for an item's two hashes, each as (block number, byte offset, bit mask).
fn bits_of(shape: BloomLayer, [first, step]: [u64; 2]) -> impl Iterator<Item = (usize, usize, u8)> {
    (0..u64::from(shape.hashes)).map(move |nth| {
        let bit = first.wrapping_add(nth.wrapping_mul(step)) % shape.modulus();
        let byte = (bit / 8) as usize;
        (byte / BLOCK_BYTES, byte % BLOCK_BYTES, 1 << (bit % 8))
    })
}

impl<'a, L: KeyReader> Filter<'a, L> {
    pub(crate) fn open(reader: &'a mut L, key: &'a [u8]) -> Result<Self, Fault> {
        let held = reader.open_collection(key, Kind::Bloom)?;
        let now = reader.now();
        let mut layers = Vec::new();
        if let Some(held) = held {
            let span = ElementRange::new(b"", Some(BLOCKS));
            reader.for_each_in_range(key, held, span, |row| read_layer(&mut layers, &row, now))?;
        }
        Ok(Filter {
            reader,
            key,
            held,
            layers,
            blocks: BTreeMap::new(),
            changed_blocks: BTreeSet::new(),
            changed_layers: BTreeMap::new(),
            growth: HEADROOM.growth(),
        })
    }

    pub(crate) fn exists(&self) -> bool {
        !self.layers.is_empty()
    }

    pub(crate) fn header(&self) -> Option<BloomHeader> {
        header_of(&self.layers)
    }

    pub(crate) fn contains(&mut self, item: &[u8]) -> Result<bool, Fault> {
        Ok(self.find(hash(item))?.is_some())
    }

    /// Returns the `BF.SCANDUMP` chunk at byte `offset` of the filter's concatenated bit arrays, or `None` at the end.
    pub(crate) fn chunk(&mut self, offset: u64) -> Result<Option<Bytes>, Fault> {
        let Some(((at, start), held)) = self.locate(offset).zip(self.held) else {
            return Ok(None);
        };
        let (layer, now) = (&self.layers[at], self.reader.now());
        let first = start / BLOCK_BYTES;
        let end = (layer.shape.bytes as usize).min(start + CHUNK_BYTES);
        self.growth.keep(end - start)?;
        let mut bits = vec![0; end - first * BLOCK_BYTES];
        let from = layer.block_name(first);
        let to = layer.block_name(end.div_ceil(BLOCK_BYTES));
        let span = ElementRange::new(&from, Some(&to));
        self.reader.for_each_in_range(self.key, held, span, |row| {
            read_block(&row, now, first, &mut bits);
            Ok::<(), Fault>(())
        })?;
        Ok(Some(Bytes::from(bits).slice(start % BLOCK_BYTES..)))
    }

    /// Converts a byte offset in the filter's concatenated bit arrays to (sub-filter index, offset in that sub-filter).
    fn locate(&self, mut offset: u64) -> Option<(usize, usize)> {
        for (at, layer) in self.layers.iter().enumerate() {
            if offset < layer.shape.bytes {
                return Some((at, offset as usize));
            }
            offset -= layer.shape.bytes;
        }
        None
    }

    /// Returns the index of the newest sub-filter that may contain the item with these hashes.
    fn find(&mut self, hash: [u64; 2]) -> Result<Option<usize>, Fault> {
        'layers: for at in (0..self.layers.len()).rev() {
            for (number, byte, mask) in bits_of(self.layers[at].shape, hash) {
                if self.block((at, number))?[byte] & mask == 0 {
                    continue 'layers;
                }
            }
            return Ok(Some(at));
        }
        Ok(None)
    }

    fn block(&mut self, (at, number): BlockId) -> Result<&mut Block, Fault> {
        let entry = match self.blocks.entry((at, number)) {
            Entry::Occupied(entry) => return Ok(entry.into_mut()),
            Entry::Vacant(entry) => entry,
        };
        self.growth.measure()?;
        let mut block = [0; BLOCK_BYTES];
        if let Some(held) = self.held
            && let Some(row) =
                self.reader
                    .element(self.key, held, &self.layers[at].block_name(number))?
        {
            read_block(&row, self.reader.now(), number, &mut block);
        }
        Ok(entry.insert(block))
    }
}

impl Filter<'_, Draft<'_>> {
    pub(crate) fn create(&mut self, header: &BloomHeader) -> Result<(), CommandError> {
        if header.total(|layer| layer.bytes) > MAX_BLOOM_BYTES {
            return Err("ERR Insufficient memory to create filter".into());
        }
        self.held = self.reader.open_key_for_write(self.key, Kind::Bloom)?;
        for shape in &header.layers {
            let layer =
                Layer::after(self.layers.last(), header.scaling, *shape).ok_or(BAD_CHUNK)?;
            if shape.items > 0 {
                self.put(&layer.counter_name(), shape.items.to_string().into())?;
            }
            self.changed_layers.insert(self.layers.len(), 0);
            self.layers.push(layer);
        }
        Ok(())
    }

    /// Inserts an item. Rewrites even the bits that are already set, so that the item survives a concurrent deletion of the key.
    pub(crate) fn insert(&mut self, item: &[u8]) -> Result<Insertion, CommandError> {
        let hash = hash(item);
        let found = self.find(hash)?;
        let last = self.layers.last().ok_or(NOT_FOUND)?;
        if found.is_none() && last.shape.items >= last.shape.capacity {
            if last.scaling.is_fixed() {
                return Ok(Insertion::Full);
            }
            let Some(next) = self.next_layer() else {
                return Ok(Insertion::CannotGrow);
            };
            self.layers.push(next);
        }
        let at = found.unwrap_or(self.layers.len() - 1);
        for (number, byte, mask) in bits_of(self.layers[at].shape, hash) {
            self.block((at, number))?[byte] |= mask;
            self.changed_blocks.insert((at, number));
        }
        let added = self.changed_layers.entry(at).or_default();
        if found.is_some() {
            return Ok(Insertion::Present);
        }
        *added += 1;
        self.layers[at].shape.items += 1;
        Ok(Insertion::Added)
    }

    fn next_layer(&self) -> Option<Layer> {
        let last = self.layers.last()?;
        let expansion = last.scaling.expansion.into();
        let capacity = last.shape.capacity.checked_mul(expansion)?;
        let shape = BloomLayer::new(capacity, last.shape.error / 2.0)?;
        let space_left = MAX_BLOOM_BYTES.checked_sub(self.header()?.total(|layer| layer.bytes))?;
        Layer::after(Some(last), last.scaling, shape).filter(|_| shape.bytes <= space_left)
    }

    /// Loads a `BF.SCANDUMP` chunk. `cursor` is the chunk's end offset plus one.
    pub(crate) fn load(&mut self, cursor: u64, mut data: &[u8]) -> Result<(), CommandError> {
        match (self.exists(), cursor) {
            (false, 1) => return self.create(&BloomHeader::decode(data).ok_or(BAD_CHUNK)?),
            (false, _) => return Err(NOT_FOUND.into()),
            (true, 0) => return Err(BAD_CHUNK.into()),
            (true, _) => {}
        }
        let start = cursor.checked_sub(data.len() as u64).ok_or(BAD_CHUNK)?;
        let located = start.checked_sub(1).and_then(|offset| self.locate(offset));
        let (at, mut offset) = located.ok_or("ERR invalid offset - no link found")?;
        if (offset + data.len()) as u64 > self.layers[at].shape.bytes {
            return Err("ERR invalid chunk - Too big for current filter".into());
        }
        self.changed_layers.entry(at).or_default();
        while !data.is_empty() {
            let (id, within) = ((at, offset / BLOCK_BYTES), offset % BLOCK_BYTES);
            let (part, rest) = data.split_at(data.len().min(BLOCK_BYTES - within));
            let bits = &mut self.block(id)?[within..within + part.len()];
            if bits.iter().chain(part).any(|byte| *byte != 0) {
                bits.copy_from_slice(part);
                self.changed_blocks.insert(id);
            }
            (data, offset) = (rest, offset + part.len());
        }
        Ok(())
    }

    /// Saves the Bloom filter. A changed sub-filter's parameters are rewritten too, so that they survive a concurrent `DEL`.
    pub(crate) fn save(mut self) -> Result<(), CommandError> {
        for (at, added) in std::mem::take(&mut self.changed_layers) {
            let layer = self.layers[at].clone();
            self.put(&layer.name(), layer.parameters())?;
            if added > 0 {
                let counter = layer.counter_name();
                self.reader
                    .increment_element(self.key, Kind::Bloom, &counter, added)?;
            }
        }
        for ((at, number), block) in std::mem::take(&mut self.blocks) {
            if self.changed_blocks.contains(&(at, number)) {
                let last = block.iter().rposition(|byte| *byte != 0);
                let used = last.map_or(0, |last| last + 1);
                let name = self.layers[at].block_name(number);
                self.put(&name, Bytes::copy_from_slice(&block[..used]))?;
            }
        }
        Ok(())
    }

    fn put(&mut self, name: &[u8], data: Bytes) -> Result<(), Fault> {
        self.reader
            .put_element(self.key, Kind::Bloom, name, data, Ttl::Set(Deadline::Never))?;
        Ok(self.growth.measure()?)
    }
}
