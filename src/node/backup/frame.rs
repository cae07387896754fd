//! What a backup's frames say.

use std::io;

use bytes::{BufMut, Bytes};

use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use crate::base::id::{ClusterId, Region};
use crate::causality::{Cell, Clock};
use crate::model::Fault;
use crate::model::delta::{put_region, read_region};
use crate::replica::{LeafRows, Snapshot};
use crate::ring::partition::Partitions;
use crate::storage::backup::{BackupReader, damage};

/// About how many bytes of rows lie in a frame.
const PAGE_BYTES: usize = 256 << 10;

/// What a frame says.
pub(super) enum Frame {
    /// The first frame: the origin of the file.
    Origin {
        cluster: ClusterId,
        partitions: Partitions,
    },
    /// A region begins.
    Region(Region, Snapshot),
    /// Rows of the region that began last.
    Rows(LeafRows),
}

const ORIGIN: u8 = 0;
const REGION: u8 = 1;
const ROWS: u8 = 2;

/// The next rows, about a page of them; none at the end.
pub(super) fn page_of(
    rows: &mut (dyn Iterator<Item = Result<(Bytes, Cell), Fault>> + Send),
) -> Result<LeafRows, Fault> {
    let mut page = LeafRows::new();
    let mut bytes = 0;
    while bytes < PAGE_BYTES
        && let Some(read) = rows.next()
    {
        let (row, cell) = read?;
        let data: usize = cell
            .versions()
            .iter()
            .map(|version| 32 + version.payload.data_len())
            .sum();
        bytes += row.len() + data;
        page.push((row, cell));
    }
    Ok(page)
}

impl Frame {
    /// The next frame of a file; `None` at its end.
    pub(super) fn read(reader: &mut BackupReader) -> io::Result<Option<Frame>> {
        reader
            .read()?
            .map(Frame::decode)
            .transpose()
            .map_err(|error| damage(&error.to_string()))
    }

    pub(super) fn encoded(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Frame::Origin {
                cluster,
                partitions,
            } => {
                out.put_u8(ORIGIN);
                out.put_u64(cluster.0);
                out.put_u16(partitions.count());
            }
            Frame::Region(region, known) => {
                out.put_u8(REGION);
                put_region(*region, &mut out);
                out.put_u64(known.incarnation);
                known.clock.put(&mut out);
                out.put_u8(known.clear.is_some().into());
                known.clear.iter().for_each(|clear| clear.put(&mut out));
            }
            Frame::Rows(rows) => {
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

    pub(super) fn decode(frame: Bytes) -> Decoded<Frame> {
        let mut reader = Reader::new(frame);
        let frame = match reader.u8()? {
            ORIGIN => {
                let cluster = ClusterId(reader.u64()?);
                let partitions = Partitions::new(reader.u16()?)
                    .ok_or(DecodeError::Invalid("number of partitions"))?;
                Frame::Origin {
                    cluster,
                    partitions,
                }
            }
            REGION => {
                let region = read_region(&mut reader)?;
                let incarnation = reader.u64()?;
                let clock = Clock::read(&mut reader)?;
                let clear = if reader.u8()? == 0 {
                    None
                } else {
                    Some(Clock::read(&mut reader)?)
                };
                Frame::Region(
                    region,
                    Snapshot {
                        incarnation,
                        clock,
                        clear,
                        branches: Vec::new(),
                    },
                )
            }
            ROWS => {
                let rows =
                    (0..reader.count()?).map(|_| Ok((reader.bytes()?, Cell::read(&mut reader)?)));
                Frame::Rows(rows.collect::<Decoded<_>>()?)
            }
            _ => return Err(DecodeError::Unknown("frame of a backup")),
        };
        reader.finish()?;
        Ok(frame)
    }
}
