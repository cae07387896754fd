//! Requests that replicate deltas to owners and stand-ins.

use bytes::{BufMut, BytesMut};

use crate::ChangeBatch;
use crate::codec::{Codec, messages};
use redynamo_base::codec::{Decoded, Reader};
use redynamo_base::id::{NodeId, Region, Term};
use redynamo_causality::Dot;
use redynamo_model::Delta;

messages! {
    #[derive(Debug, Clone)]
    pub enum DeltaRequest: "request" {
        /// Asks a stand-in to apply a delta, and to store it as a hint for the unreachable `owner`.
        15 => Keep {
            owner: NodeId,
            /// Whether to report a conflict if a row has live versions that the writer did not see.
            conditional: bool,
            delta: Delta ,
        },
        /// The next batch of the sender's replication stream.
        54 => Changes(batch: ChangeBatch),
        /// Requests the result of a batched change that the receiver reported as delayed under this id.
        55 => Delayed(number: u64),
        /// Asks whether the receiver has stored the write with this dot.
        14 => Has {
            region: Region,
            dot: Dot,
            /// Whether to respond only after the write is synced to disk.
            synced: bool,
        },
    }
    irregular(put_apply, read_apply) {
        /// Asks an owner to apply a delta.
        4 => Apply {
            delta: Delta,
            /// The coordinator's term; `None` for repairs, hints and expiry, which need no term.
            term: Option<Term>,
            /// Whether to report a conflict if a row has live versions that the writer did not see.
            conditional: bool,
        },
    }
}

/// The message number of [`DeltaRequest::Apply`].
pub(crate) const APPLY: u8 = 4;
/// The only flag. Other bits are ignored.
const CONDITIONAL: u8 = 1;

fn put_apply(request: &DeltaRequest, out: &mut BytesMut) {
    if let DeltaRequest::Apply {
        delta,
        term,
        conditional,
    } = request
    {
        out.put_u8(APPLY);
        term.put(out);
        out.put_u8(if *conditional { CONDITIONAL } else { 0 });
        delta.put(out);
    }
}

fn read_apply(_number: u8, reader: &mut Reader) -> Decoded<DeltaRequest> {
    let (term, flags) = (Codec::read(reader)?, reader.u8()?);
    Ok(DeltaRequest::Apply {
        delta: Delta::read(reader)?,
        term,
        conditional: flags & CONDITIONAL != 0,
    })
}
