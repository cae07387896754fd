//! The frames of backup files, batches and the archive, and their encoding.

use std::collections::BTreeMap;
use std::io;

use bytes::{BufMut, Bytes};

use super::RegionPositions;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use redynamo_base::id::{ClusterId, Region};
use redynamo_base::sort::map_of;
use redynamo_base::wire::{Wire, wire};
use redynamo_causality::text::{LargeString, Loan};
use redynamo_causality::{Cell, Clock, StringData};
use redynamo_commands::acl::UserRecord;
use redynamo_model::Fault;
use redynamo_model::delta::{put_region, read_region};
use redynamo_model::removals::Removals;
use redynamo_model::text::split_range;
use redynamo_replica::{LeafRows, RegionSyncSnapshot};
use redynamo_ring::partition::Partitions;
use redynamo_storage::backup::{BackupReader, corruption_error};

/// The approximate size of the rows in one frame.
pub(super) const PAGE_BYTES: usize = 256 << 10;
/// Longer values are split into parts, even if they are in memory.
const MAX_INLINE_BYTES: usize = 4 << 20;

/// One record of a backup file or a batch.
pub enum DataFrame {
    /// The first frame: the origin of the file.
    Origin {
        cluster: ClusterId,
        partitions: Partitions,
    },
    /// All ACL users. This frame precedes the first region, and is absent in version 1 of the backup format.
    Users(Vec<UserRecord>),
    /// The header of a region.
    Region(Region, RegionSyncSnapshot),
    /// Rows of the current region.
    Rows(LeafRows),
    /// A chunk of the large values of the next `Rows` frame, which holds placeholders for them in the same order. At the end of
    /// the file, this frame type holds a copy of the manifest instead.
    Part(Bytes),
    /// In a batch, the header of a region. Its rows replace those of earlier batches.
    Changes(Region, Removals),
    /// In the archive, the header of a batch.
    Batch(BatchHeader),
    /// The cluster-wide settings.
    Settings(BTreeMap<String, String>),
    /// The name under which a piece of the archive was written.
    Label(String),
}

/// Describes the cut at which a batch of the archive ends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BatchHeader {
    pub at_ms: u64,
    /// Whether the batches up to this one give a state that existed.
    pub is_whole: bool,
    /// Whether `positions` has all regions, and not only those that have changed.
    pub lists_all: bool,
    pub positions: RegionPositions,
    /// The size of the latest full copy; 0 until it is written.
    pub base_bytes: u64,
    /// The size of the batches since that copy.
    pub bytes_since_base: u64,
}

wire!(
    BatchHeader,
    |it, out| {
        (it.at_ms, (it.is_whole, it.lists_all)).encode(out);
        (it.base_bytes, it.bytes_since_base).encode(out);
        Vec::from_iter(it.positions.clone()).encode(out);
    },
    |reader| BatchHeader {
        at_ms: Wire::decode(reader)?,
        is_whole: Wire::decode(reader)?,
        lists_all: Wire::decode(reader)?,
        base_bytes: Wire::decode(reader)?,
        bytes_since_base: Wire::decode(reader)?,
        positions: map_of(Vec::decode(reader)?),
    }
);

const ORIGIN: u8 = 0;
const REGION: u8 = 1;
const ROWS: u8 = 2;
const PART: u8 = 3;
const USERS: u8 = 4;
const CHANGES: u8 = 5;
const BATCH: u8 = 6;
const SETTINGS: u8 = 7;
const LABEL: u8 = 8;

/// Returns the region of an encoded [`DataFrame::Changes`], and `None` for other frames.
pub(super) fn region_of_changes(frame: &[u8]) -> Option<Region> {
    let region = frame.strip_prefix(&[CHANGES])?.get(..3)?;
    read_region(&mut Reader::new(Bytes::copy_from_slice(region))).ok()
}

/// Encodes a [`DataFrame::Rows`] from rows that are already encoded.
pub(super) fn encode_rows(rows: &[Bytes]) -> Vec<u8> {
    let mut out = Vec::with_capacity(rows.iter().map(Bytes::len).sum::<usize>() + 8);
    out.put_u8(ROWS);
    put_varint(&mut out, rows.len() as u64);
    rows.iter().for_each(|row| out.put_slice(row));
    out
}

/// Reads about [`PAGE_BYTES`] of rows. The result is empty at the end.
fn read_row_batch<E>(
    rows: &mut dyn Iterator<Item = Result<(Bytes, Cell), E>>,
) -> Result<LeafRows, E> {
    let mut page = LeafRows::new();
    let mut bytes = 0;
    while bytes < PAGE_BYTES
        && let Some(read) = rows.next()
    {
        let (row, cell) = read?;
        let versions = cell.versions().iter();
        let sizes = versions.map(|it| 32 + it.payload.value_data().map_or(0, StringData::len));
        bytes += row.len() + sizes.sum::<usize>();
        page.push((row, cell));
    }
    Ok(page)
}

/// Converts a region's rows into frames lazily.
pub fn frames_of<E: From<Fault>>(
    mut rows: impl Iterator<Item = Result<(Bytes, Cell), E>>,
) -> impl Iterator<Item = Result<DataFrame, E>> {
    let pages = std::iter::from_fn(move || {
        Some(read_row_batch(&mut rows)).filter(|page| !page.as_ref().is_ok_and(Vec::is_empty))
    });
    pages.flat_map(|mut page| {
        let rows = page.iter_mut().flatten();
        let texts = rows.flat_map(|(_, cell)| cell.value_data_mut());
        let is_large =
            |text: &StringData| text.as_large().is_some() || text.len() > MAX_INLINE_BYTES;
        let large = texts.filter(|text| is_large(text)).map(|text| {
            let len = text.len();
            let loan = Loan { number: 0, len };
            std::mem::replace(text, LargeString::Lent(loan).into())
        });
        let parts = large.collect::<Vec<_>>().into_iter().flat_map(|text| {
            let parts = split_range(0..text.len(), PAGE_BYTES);
            parts.map(move |part| Ok(DataFrame::Part(text.read(part).map_err(Fault::from)?)))
        });
        parts.chain([page.map(DataFrame::Rows)])
    })
}

/// Buffers the chunks of large values read from a backup file until the frame with their rows is read.
#[derive(Default)]
pub struct LargeValueBuffer(Vec<u8>);

impl LargeValueBuffer {
    /// Buffers a `Part` frame and returns `None`. Returns any other frame, with the buffered large values inserted into its rows.
    pub fn reassemble(&mut self, mut frame: DataFrame) -> Decoded<Option<DataFrame>> {
        match &mut frame {
            DataFrame::Part(part) => {
                self.0.extend_from_slice(part);
                return Ok(None);
            }
            DataFrame::Rows(rows) => {
                let mut parts = Reader::new(std::mem::take(&mut self.0).into());
                let texts = rows.iter_mut().flat_map(|(_, cell)| cell.value_data_mut());
                for text in texts.filter(|text| text.as_large().is_some()) {
                    *text = parts.take(text.len())?.into();
                }
                parts.finish()?;
            }
            _ => {}
        }
        Ok(Some(frame))
    }
}

impl DataFrame {
    /// The next frame of a file; `None` at its end.
    pub fn read(reader: &mut BackupReader) -> io::Result<Option<DataFrame>> {
        let mut gathered = LargeValueBuffer::default();
        while let Some(raw) = reader.read()? {
            let frame = DataFrame::decode(raw).and_then(|frame| gathered.reassemble(frame));
            if let Some(frame) = frame.map_err(|error| corruption_error(&error.to_string()))? {
                return Ok(Some(frame));
            }
        }
        Ok(None)
    }

    pub fn encoded(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            DataFrame::Origin {
                cluster,
                partitions,
            } => {
                out.put_u8(ORIGIN);
                out.put_u64(cluster.0);
                out.put_u16(partitions.count());
            }
            DataFrame::Users(records) => {
                out.put_u8(USERS);
                put_varint(&mut out, records.len() as u64);
                out.extend(records.iter().flat_map(UserRecord::encode));
            }
            DataFrame::Region(region, known) => {
                out.put_u8(REGION);
                put_region(*region, &mut out);
                out.put_u64(known.incarnation);
                known.clock.put(&mut out);
                out.put_u8(known.clear.is_some().into());
                known.clear.iter().for_each(|clear| clear.put(&mut out));
            }
            DataFrame::Part(part) => {
                out.put_u8(PART);
                put_bytes(&mut out, part);
            }
            DataFrame::Changes(region, removals) => {
                out.put_u8(CHANGES);
                put_region(*region, &mut out);
                out.put_slice(&removals.to_bytes());
            }
            DataFrame::Batch(header) => {
                out.put_u8(BATCH);
                out.put_slice(&header.to_bytes());
            }
            DataFrame::Settings(settings) => {
                out.put_u8(SETTINGS);
                put_varint(&mut out, settings.len() as u64);
                for text in settings.iter().flat_map(|(name, value)| [name, value]) {
                    put_bytes(&mut out, text.as_bytes());
                }
            }
            DataFrame::Label(name) => {
                out.put_u8(LABEL);
                put_bytes(&mut out, name.as_bytes());
            }
            DataFrame::Rows(rows) => {
                out.put_u8(ROWS);
                put_varint(&mut out, rows.len() as u64);
                for (row, cell) in rows {
                    put_bytes(&mut out, row);
                    cell.put(&mut out);
                }
            }
        }
        out
    }

    pub fn decode(frame: Bytes) -> Decoded<DataFrame> {
        let mut reader = Reader::new(frame);
        let frame = match reader.u8()? {
            ORIGIN => {
                let cluster = ClusterId(reader.u64()?);
                let partitions = Partitions::new(reader.u16()?)
                    .ok_or(DecodeError::Invalid("number of partitions"))?;
                DataFrame::Origin {
                    cluster,
                    partitions,
                }
            }
            REGION => {
                let region = read_region(&mut reader)?;
                let known = RegionSyncSnapshot {
                    incarnation: reader.u64()?,
                    clock: Clock::read(&mut reader)?,
                    clear: match reader.u8()? {
                        0 => None,
                        _ => Some(Clock::read(&mut reader)?),
                    },
                    branches: Vec::new(),
                };
                DataFrame::Region(region, known)
            }
            USERS => DataFrame::Users(reader.list(UserRecord::read)?),
            PART => DataFrame::Part(reader.bytes()?),
            CHANGES => DataFrame::Changes(read_region(&mut reader)?, Wire::decode(&mut reader)?),
            BATCH => DataFrame::Batch(Wire::decode(&mut reader)?),
            SETTINGS => DataFrame::Settings(reader.list(|it| Ok((it.text()?, it.text()?)))?),
            LABEL => DataFrame::Label(reader.text()?),
            ROWS => DataFrame::Rows(reader.list(|it| Ok((it.bytes()?, Cell::read(it)?)))?),
            _ => return Err(DecodeError::Unknown("frame of a backup")),
        };
        reader.finish()?;
        Ok(frame)
    }
}
