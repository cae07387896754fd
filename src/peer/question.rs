//! A read's question about a row, and its answer.

use bytes::Bytes;
use smallvec::SmallVec;

use super::Request;
use super::codec::codec;
use crate::base::id::Region;
use crate::causality::Dot;
use crate::causality::cell::RowAnswer;
use crate::causality::dot::{put_dots, read_dots};
use crate::peer::SyncRequest;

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
        Request::Sync(SyncRequest::Row { region, row, dots })
    }
}

codec!(struct RowQuestion { region, row, dots });
codec! { SmallVec<[Dot; 2]>, |it, out| put_dots(out, it), |reader| read_dots(reader)? }
codec!(struct RowAnswer { change, unseen, digest });
