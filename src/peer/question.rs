//! The query with which a quorum read compares its versions of one row with a peer's.

use bytes::Bytes;
use smallvec::SmallVec;

use super::Request;
use super::codec::codec;
use crate::SyncRequest;
use redynamo_base::id::Region;
use redynamo_causality::Dot;
use redynamo_causality::cell::DotComparison;
use redynamo_causality::dot::{put_dots, read_dots};

/// One entry of a [`SyncRequest::Rows`] batch.
#[derive(Debug, Clone)]
pub struct RowQuestion {
    pub region: Region,
    /// Encoded row key.
    pub row: Bytes,
    /// The dots of the requester's live versions of the row.
    pub dots: Vec<Dot>,
}

impl RowQuestion {
    /// Converts this entry into a request for a single row.
    pub fn into_single_request(self) -> Request {
        let RowQuestion { region, row, dots } = self;
        Request::Sync(SyncRequest::Row { region, row, dots })
    }
}

codec!(struct RowQuestion { region, row, dots });
codec! { SmallVec<Dot, 2>, |it, out| put_dots(out, it), |reader| read_dots(reader)? }
codec!(struct DotComparison { change, unseen, digest });
