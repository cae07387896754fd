//! Clock notes: log entries that list the dots that a batch added to a region's clock. At startup they are replayed on top of the
//! checkpointed clocks.

use bytes::Bytes;
use smallvec::SmallVec;

use crate::base::codec::{Decoded, Reader};
use crate::base::id::Region;
use crate::base::scratch::carve;
use crate::causality::Dot;
use crate::causality::dot::{put_dots, read_dots};
use crate::model::delta::{put_region, read_region};

/// Encodes the dots added to a region's clock. The result is empty if there are none.
pub(super) fn note(region: Region, gained: &[Dot]) -> Bytes {
    if gained.is_empty() {
        return Bytes::new();
    }
    carve(gained.len() * 16, |out| {
        put_region(region, out);
        put_dots(out, gained);
    })
}

/// Encodes a clock note without dots, which cancels all earlier notes of the region.
pub(super) fn cancel_notes(region: Region) -> Vec<u8> {
    let mut out = Vec::new();
    put_region(region, &mut out);
    put_dots(&mut out, &[]);
    out
}

/// Decodes a sequence of clock notes. A note without dots cancels the earlier notes of its region.
pub(super) fn read_notes(raw: Bytes, mut each: impl FnMut(Region, &[Dot])) -> Decoded<()> {
    let mut reader = Reader::new(raw);
    while reader.remaining() > 0 {
        let region = read_region(&mut reader)?;
        let dots: SmallVec<[Dot; 4]> = read_dots(&mut reader)?;
        each(region, &dots);
    }
    Ok(())
}
