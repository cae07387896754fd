//! The bytes that this node keeps for peers to fetch.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::shared::fetch::TransferTable;
use redynamo_base::id::Region;
use redynamo_causality::StringData;
use redynamo_causality::text::{StringReadError, TextSource, copy_overlap};

/// The maximum number of values held for peers to fetch. Each may keep a deleted value on disk.
const MAX_LOANS: usize = 4_096;

/// The values that this node holds for peers to fetch, by loan id.
pub(super) type Loans = TransferTable<LentValue, MAX_LOANS>;

#[derive(Clone)]
pub(super) struct LentValue {
    /// The bytes, either in memory or readable on demand.
    pub(crate) text: StringData,
    /// The region for which progress is reported while a peer fetches the value, so that commands waiting there do not time out.
    pub(crate) region: Option<Region>,
}

/// Several buffers that are read as one value, without being concatenated.
struct BufferChain {
    /// Each buffer with its offset in the value.
    pieces: Vec<(usize, Bytes)>,
    len: usize,
}

/// Joins buffers into one value without copying them.
pub(super) fn chain_buffers(pieces: Vec<Bytes>) -> StringData {
    let mut len = 0;
    let place = |piece: Bytes| {
        len += piece.len();
        (len - piece.len(), piece)
    };
    let pieces = pieces.into_iter().map(place).collect();
    StringData::from_source(Arc::new(BufferChain { pieces, len }))
}

impl TextSource for BufferChain {
    fn size(&self) -> usize {
        self.len
    }

    fn read(&self, range: Range<usize>) -> Result<Bytes, StringReadError> {
        let ends_before = |(at, piece): &(usize, Bytes)| at + piece.len() <= range.start;
        let pieces = &self.pieces[self.pieces.partition_point(ends_before)..];
        if let Some((at, piece)) = pieces.first().filter(|(at, it)| range.end <= at + it.len()) {
            return Ok(piece.slice(range.start - at..range.end - at));
        }
        let mut out = vec![0; range.len()];
        for (at, piece) in pieces.iter().take_while(|(at, _)| *at < range.end) {
            copy_overlap(&mut out, range.start, (*at, piece));
        }
        Ok(out.into())
    }
}
