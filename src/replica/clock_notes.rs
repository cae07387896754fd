//! Clock notes: the dots that a region's clock gained with a batch. Opening a replica replays them
//! on top of the regions' records.

use bytes::Bytes;
use smallvec::SmallVec;

use crate::base::codec::{Decoded, Reader};
use crate::base::id::Region;
use crate::base::scratch::carve;
use crate::causality::Dot;
use crate::causality::dot::{put_dots, read_dots};
use crate::model::delta::{put_region, read_region};

/// A note: which region gained which dots; nothing for none.
pub(super) fn note(region: Region, gained: &[Dot]) -> Bytes {
    if gained.is_empty() {
        return Bytes::new();
    }
    carve(gained.len() * 16, |out| {
        put_region(region, out);
        put_dots(out, gained);
    })
}

/// A note without dots: all that the log had of the region before it is void.
pub(super) fn cancel_notes(region: Region) -> Vec<u8> {
    let mut out = Vec::new();
    put_region(region, &mut out);
    put_dots(&mut out, &[]);
    out
}

/// Reads notes one after the other. One without dots voids those of its region before it.
pub(super) fn read_notes(raw: Bytes, mut each: impl FnMut(Region, &[Dot])) -> Decoded<()> {
    let mut reader = Reader::new(raw);
    while reader.remaining() > 0 {
        let region = read_region(&mut reader)?;
        let dots: SmallVec<[Dot; 4]> = read_dots(&mut reader)?;
        each(region, &dots);
    }
    Ok(())
}
