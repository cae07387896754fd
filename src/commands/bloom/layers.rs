//! The rows of a Bloom filter, and how concurrent versions of them merge.
//!
//! ```text
//! 0 layer          the layer's parameters, as a header of BF.SCANDUMP
//! 0 layer 0        its number of items, a counter
//! 1 layer number   a block of its bits; siblings are ORed, and an absent block is all zeros
//! ```
//!
//! A layer (sub-filter) is identified by its index and parameters. Identical layers created concurrently merge into one. Layers
//! that differ are both kept, and lookups check all of them, so no merge causes a false negative.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use redynamo_base::memory::HEADROOM;
use redynamo_base::num::parse_u64;
use redynamo_model::{Element, Fault, VisibleRow};
use redynamo_rdb::bloom::{BloomHeader, BloomLayer, BloomScaling};
use redynamo_rdb::write::EncodedValue;

/// Bytes per stored block of a Bloom filter. Small, because each added item rewrites one block per hash. Part of the stored
/// format.
pub(super) const BLOCK_BYTES: usize = 256;

/// The row name prefix of bit blocks.
pub(super) const BLOCKS: &[u8] = &[1];

const ID_BYTES: usize = 16;

pub(super) type Block = [u8; BLOCK_BYTES];

#[derive(Clone)]
pub(super) struct Layer {
    /// The sub-filter's index, capacity and parameter hash. Of sub-filters created concurrently, the largest sorts last and
    /// receives new items.
    id: [u8; ID_BYTES],
    pub(crate) scaling: BloomScaling,
    pub(crate) shape: BloomLayer,
}

impl Layer {
    pub(crate) fn after(
        last: Option<&Layer>,
        scaling: BloomScaling,
        shape: BloomLayer,
    ) -> Option<Layer> {
        let place = last.map_or(Some(0), |last| {
            u16::from_be_bytes([last.id[0], last.id[1]]).checked_add(1)
        })?;
        let mut layer = Layer {
            id: [0; ID_BYTES],
            scaling,
            shape,
        };
        let hash = xxh3_64(&layer.parameters());
        let mut id = &mut layer.id[..];
        id.put_u16(place);
        id.put_uint(shape.capacity, 6);
        id.put_u64(hash);
        Some(layer)
    }

    pub(crate) fn parameters(&self) -> Bytes {
        let layers = vec![BloomLayer {
            items: 0,
            ..self.shape
        }];
        let scaling = self.scaling;
        BloomHeader { scaling, layers }.encode()
    }

    pub(crate) fn name(&self) -> Vec<u8> {
        [&[0], &self.id[..]].concat()
    }

    pub(crate) fn counter_name(&self) -> Vec<u8> {
        [&[0], &self.id[..], &[0]].concat()
    }

    pub(crate) fn block_name(&self, number: usize) -> Vec<u8> {
        [BLOCKS, &self.id[..], &(number as u32).to_be_bytes()].concat()
    }
}

/// Decodes the next metadata row (a layer's parameters or item count) into `layers`.
pub(super) fn read_layer(layers: &mut Vec<Layer>, row: &Element, now: u64) -> Result<(), Fault> {
    if let Some(Ok(id)) = row.name.get(1..).map(<[u8; ID_BYTES]>::try_from) {
        let layer = BloomHeader::decode(&row.visible_value(now)).and_then(|header| {
            Some(Layer {
                id,
                scaling: header.scaling,
                shape: *header.layers.first()?,
            })
        });
        layers.push(layer.ok_or_else(|| Fault::Store("a damaged layer of a Bloom filter".into()))?);
    } else if let Some(layer) = layers.last_mut()
        && row.name == layer.counter_name()
    {
        layer.shape.items = parse_u64(&row.visible_value(now)).unwrap_or(0);
    }
    Ok(())
}

pub(super) fn header_of(layers: &[Layer]) -> Option<BloomHeader> {
    Some(BloomHeader {
        scaling: layers.last()?.scaling,
        layers: layers.iter().map(|layer| layer.shape).collect(),
    })
}

/// ORs all siblings of a stored Bloom filter block into the bit array `bits`, which starts at block number `first`.
pub(super) fn read_block(row: &Element, now: u64, first: usize, bits: &mut [u8]) -> Option<()> {
    let number = u32::from_be_bytes(*row.name.last_chunk()?) as usize;
    let bits = bits.get_mut(number.checked_sub(first)? * BLOCK_BYTES..)?;
    for (_, value) in VisibleRow::from_versions(row.cell.versions(), now)?.values() {
        for (byte, more) in bits.iter_mut().zip(value.data.inline_bytes()) {
            *byte |= more;
        }
    }
    Some(())
}

/// Encodes a filter's rows, supplied in order, as an RDB value.
#[derive(Default)]
pub(crate) struct BloomEncoder {
    layers: Vec<Layer>,
    arrays: BTreeMap<[u8; ID_BYTES], Vec<u8>>,
    bytes: usize,
}

impl BloomEncoder {
    pub(crate) fn add(&mut self, row: &Element, now: u64) -> Result<(), Fault> {
        if let Some(name) = row.name.strip_prefix(BLOCKS) {
            let id = name.first_chunk::<ID_BYTES>();
            if let Some(array) = id.and_then(|id| self.arrays.get_mut(id)) {
                read_block(row, now, 0, array);
            }
            return Ok(());
        }
        read_layer(&mut self.layers, row, now)?;
        if let Some(layer) = self.layers.get(self.arrays.len()) {
            // A few stored rows can expand to a bit array of gigabytes, which encoding then copies, so check the free memory.
            let (mut array, bytes) = (Vec::new(), layer.shape.bytes as usize);
            self.bytes += bytes;
            HEADROOM.check(self.bytes + bytes)?;
            array
                .try_reserve_exact(bytes)
                .map_err(|_| Fault::NoMemory)?;
            array.resize(bytes, 0);
            self.arrays.insert(layer.id, array);
        }
        Ok(())
    }

    /// Returns the Bloom filter as an RDB value, or `None` if it has no sub-filter.
    pub(crate) fn finish(self) -> Option<EncodedValue> {
        let header = header_of(&self.layers)?;
        Some(EncodedValue::bloom(&header, self.arrays.into_values()))
    }
}
