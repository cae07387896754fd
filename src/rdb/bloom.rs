//! RedisBloom's description of a scalable Bloom filter, in snapshots and as the first chunk of `BF.SCANDUMP`.

use std::io::Read;

use bytes::{Buf, BufMut, Bytes, TryGetError};

use super::input::Input;
use super::{Item, RdbError, Result};

const DAMAGED: RdbError = RdbError::Damaged("Bloom filter");

/// Upper bounds on a valid Bloom filter's numbers of hash functions and sub-filters. Each new sub-filter halves the error rate
/// and uses one more hash function, and an `f64` rate can be halved only 1,074 times. `MAX_LAYERS` is higher because merging
/// concurrent filters can add sub-filters.
const MAX_HASHES: u32 = 1100;
const MAX_LAYERS: usize = 1 << 14;

/// Limits a Bloom sub-filter's counts, so that their sum over all sub-filters fits an integer reply.
const MAX_COUNT: u64 = 1 << 48;

const CHUNK_BYTES: usize = 128 << 10;

/// The parameters of a scalable Bloom filter, without its bit arrays.
#[derive(Debug, Clone, PartialEq)]
pub struct BloomHeader {
    pub scaling: BloomScaling,
    /// The sub-filters, oldest first.
    pub layers: Vec<BloomLayer>,
}

/// What a filter does when it is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BloomScaling {
    /// The filter's option bits, as RedisBloom stores them.
    pub(crate) options: u32,
    /// The factor by which each new sub-filter's capacity exceeds that of the previous one.
    pub expansion: u32,
}

/// One fixed-size sub-filter (layer) of a scalable Bloom filter.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BloomLayer {
    /// The size of the bit array.
    pub bytes: u64,
    /// The number of items added.
    pub items: u64,
    /// The false-positive rate at full capacity.
    pub error: f64,
    /// Filter bits per item, derived from the false-positive rate.
    pub bits_per_item: f64,
    /// How many bits an item sets.
    pub hashes: u32,
    /// The number of items for which the layer is sized.
    pub capacity: u64,
    /// If not 0, only this many bits of each hash are used.
    pub hash_bits: u8,
}

impl BloomScaling {
    const UNROUNDED: u32 = 1;
    const WIDE_HASH: u32 = 4;
    const FIXED: u32 = 8;

    /// Creates the options that RedisBloom uses for new filters.
    pub fn new(expansion: u32, is_fixed: bool) -> BloomScaling {
        let fixed = if is_fixed { Self::FIXED } else { 0 };
        BloomScaling {
            options: Self::UNROUNDED | Self::WIDE_HASH | fixed,
            expansion,
        }
    }

    /// Returns whether a full filter rejects items instead of growing.
    pub fn is_fixed(self) -> bool {
        self.options & Self::FIXED != 0
    }

    /// Returns false for unknown options, and for the 32-bit hash of early RedisBloom releases.
    fn is_supported(self) -> bool {
        self.options < 16 && self.options & Self::WIDE_HASH != 0
    }
}

impl BloomLayer {
    /// Creates an empty layer. Returns `None` for invalid parameters.
    pub fn new(capacity: u64, error: f64) -> Option<BloomLayer> {
        // The constant is (ln 2)², rounded so that the sizes match RedisBloom's.
        let bits_per_item = -error.ln() / 0.480_453_013_918_201;
        let bits = (capacity as f64 * bits_per_item) as u64;
        let layer = BloomLayer {
            bytes: bits.max(1).div_ceil(64) * 8,
            items: 0,
            error,
            bits_per_item,
            hashes: hashes_for(bits_per_item),
            capacity,
            hash_bits: 0,
        };
        layer.is_valid().then_some(layer)
    }

    /// Returns the number of bits that the layer uses.
    pub fn modulus(&self) -> u64 {
        if self.hash_bits == 0 {
            self.bytes * 8
        } else {
            1 << self.hash_bits
        }
    }

    fn is_valid(&self) -> bool {
        (1..MAX_COUNT).contains(&self.bytes)
            && (1..MAX_COUNT).contains(&self.capacity)
            && self.items < MAX_COUNT
            && self.error > 0.0
            && self.error < 1.0
            && (1..MAX_HASHES).contains(&self.hashes)
            && self.hashes == hashes_for(self.bits_per_item)
            && self.hash_bits < 64
            && self.modulus() <= self.bytes * 8
    }
}

#[allow(
    clippy::approx_constant,
    reason = "the constant must match the one that RedisBloom validates filters with"
)]
fn hashes_for(bits_per_item: f64) -> u32 {
    (0.693_147_180_559_945 * bits_per_item).ceil() as u32
}

impl BloomHeader {
    /// Sums the value that `figure` returns for each sub-filter.
    pub fn total(&self, figure: impl Fn(&BloomLayer) -> u64) -> u64 {
        self.layers.iter().map(figure).fold(0, u64::saturating_add)
    }

    /// Encodes the header as the first chunk of `BF.SCANDUMP`.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u64_le(self.total(|layer| layer.items));
        out.put_u32_le(self.layers.len() as u32);
        out.put_u32_le(self.scaling.options);
        out.put_u32_le(self.scaling.expansion);
        for layer in &self.layers {
            out.put_u64_le(layer.bytes);
            out.put_u64_le(layer.bytes * 8);
            out.put_u64_le(layer.items);
            out.put_f64_le(layer.error);
            out.put_f64_le(layer.bits_per_item);
            out.put_u32_le(layer.hashes);
            out.put_u64_le(layer.capacity);
            out.put_u8(layer.hash_bits);
        }
        out.into()
    }

    /// Decodes and validates a Bloom filter header, the first chunk of `BF.SCANDUMP`.
    pub fn decode(chunk: &[u8]) -> Option<BloomHeader> {
        // `parse` skips derived fields such as the item and layer counts. Verify them by encoding the header again and comparing
        // the bytes.
        Self::parse(chunk)
            .ok()
            .filter(|header| header.is_valid() && header.encode() == chunk)
    }

    fn parse(mut chunk: &[u8]) -> Result<BloomHeader, TryGetError> {
        let (_items, _layers) = (chunk.try_get_u64_le()?, chunk.try_get_u32_le()?);
        let scaling = BloomScaling {
            options: chunk.try_get_u32_le()?,
            expansion: chunk.try_get_u32_le()?,
        };
        let mut layers = Vec::new();
        while !chunk.is_empty() && layers.len() < MAX_LAYERS {
            let (bytes, _bits) = (chunk.try_get_u64_le()?, chunk.try_get_u64_le()?);
            layers.push(BloomLayer {
                bytes,
                items: chunk.try_get_u64_le()?,
                error: chunk.try_get_f64_le()?,
                bits_per_item: chunk.try_get_f64_le()?,
                hashes: chunk.try_get_u32_le()?,
                capacity: chunk.try_get_u64_le()?,
                hash_bits: chunk.try_get_u8()?,
            });
        }
        Ok(BloomHeader { scaling, layers })
    }

    fn is_valid(&self) -> bool {
        self.scaling.is_supported()
            && !self.layers.is_empty()
            && self.layers.iter().all(BloomLayer::is_valid)
    }
}

/// Reads a Bloom filter as chunks, or returns `None` for an unsupported version or hash. The whole filter is buffered, because
/// the first chunk describes all layers.
pub(super) fn read(input: &mut Input<impl Read>, version: u64) -> Result<Option<Vec<Item>>> {
    if !(2..=4).contains(&version) {
        return Ok(None);
    }
    let _items = input.integer_field()?;
    let count = narrow::<usize>(input.integer_field()?)?;
    let scaling = BloomScaling {
        options: narrow(input.integer_field()?)?,
        expansion: if version < 4 {
            2
        } else {
            narrow(input.integer_field()?)?
        },
    };
    if !scaling.is_supported() || count > MAX_LAYERS {
        return Ok(None);
    }
    let (mut layers, mut chunks, mut cursor) = (Vec::new(), Vec::new(), 1);
    for _ in 0..count {
        let (capacity, error) = (input.integer_field()?, input.double_field()?);
        let (hashes, bits_per_item) = (narrow(input.integer_field()?)?, input.double_field()?);
        let (bits, hash_bits) = (input.integer_field()?, narrow(input.integer_field()?)?);
        let (array, items) = (input.string_field()?, input.integer_field()?);
        let bytes = array.len() as u64;
        if bits != bytes * 8 {
            return Err(DAMAGED);
        }
        layers.push(BloomLayer {
            bytes,
            items,
            error,
            bits_per_item,
            hashes,
            capacity,
            hash_bits,
        });
        for part in array.chunks(CHUNK_BYTES) {
            cursor += part.len() as u64;
            let data = array.slice_ref(part);
            chunks.push(Item::Chunk { cursor, data });
        }
    }
    let header = Some(BloomHeader { scaling, layers }).filter(BloomHeader::is_valid);
    let data = header.ok_or(DAMAGED)?.encode();
    chunks.insert(0, Item::Chunk { cursor: 1, data });
    Ok(Some(chunks))
}

fn narrow<T: TryFrom<u64>>(number: u64) -> Result<T> {
    T::try_from(number).map_err(|_| DAMAGED)
}
