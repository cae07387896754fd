//! A read's question about a row, and its answer.

use bytes::{BufMut, Bytes, BytesMut};

use super::message::Request;
use crate::base::codec::{Decoded, Reader, put_bytes};
use crate::base::id::Region;
use crate::causality::Dot;
use crate::causality::cell::{RowAnswer, RowChange};
use crate::causality::dot::{put_dots, read_dots};
use crate::model::delta::{put_region, read_region};

/// A [`Request::Row`] as one of several.
#[derive(Debug, Clone)]
pub struct RowQuestion {
    /// Where.
    pub region: Region,
    /// Encoded row key.
    pub row: Bytes,
    /// The asker's dots.
    pub dots: Vec<Dot>,
}

impl RowQuestion {
    /// The request that asks it alone.
    pub fn alone(self) -> Request {
        let RowQuestion { region, row, dots } = self;
        Request::Row { region, row, dots }
    }

    pub(super) fn read(reader: &mut Reader) -> Decoded<RowQuestion> {
        Ok(RowQuestion {
            region: read_region(reader)?,
            row: reader.bytes()?,
            dots: read_dots(reader)?,
        })
    }
}

pub(super) fn put_question(out: &mut BytesMut, region: Region, row: &[u8], dots: &[Dot]) {
    put_region(region, out);
    put_bytes(out, row);
    put_dots(out, dots);
}

pub(super) fn put_row_answer(out: &mut BytesMut, answer: &RowAnswer) {
    answer.change.put(out);
    put_dots(out, &answer.unseen);
    out.put_u128(answer.digest);
}

pub(super) fn read_row_answer(reader: &mut Reader) -> Decoded<RowAnswer> {
    Ok(RowAnswer {
        change: RowChange::read(reader)?,
        unseen: read_dots(reader)?,
        digest: reader.u128()?,
    })
}
