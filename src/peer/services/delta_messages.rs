//! Requests that replicate deltas to owners and stand-ins.

use bytes::{BufMut, BytesMut};

use crate::base::codec::{Decoded, Reader};
use crate::base::id::{NodeId, Region, Term};
use crate::causality::Dot;
use crate::model::Delta;
use crate::model::delta::Answered;
use crate::peer::ChangeBatch;
use crate::peer::codec::{Codec, FieldFormat, Trailing, codec, messages};

messages! {
    #[derive(Debug, Clone)]
    pub enum DeltaRequest: "request" {
        /// A delta of a region whose `owner` is away: apply it, and keep it as a hint.
        15 => Keep {
            /// The owner that the hint is for.
            owner: NodeId,
            /// Whether live versions that it did not see are to be told.
            conditional: bool,
            delta: Delta as WithReply,
        },
        /// The next changes of my stream.
        54 => Changes(batch: ChangeBatch),
        /// What became of the change that you have delayed under this number?
        55 => Delayed(number: u64),
        /// Have you seen this dot; and, if asked for, is it on your disk?
        14 => Has {
            region: Region,
            dot: Dot,
            /// Wait until it is synced.
            synced: bool,
        },
    }
    irregular(put_apply, read_apply) {
        /// A delta of a region that you own.
        4 => Apply {
            delta: Delta,
            /// The coordinator's term; none where it does not matter (repairs, hints, what has expired).
            term: Option<Term>,
            /// Whether live versions that it did not see are to be told.
            conditional: bool,
            /// It was made, or stands, under the term as a strict write.
            exact: bool,
        },
    }
}

/// The number of [`Request::Apply`].
pub(in crate::peer) const APPLY: u8 = 4;
const CONDITIONAL: u8 = 1;
const EXACT: u8 = 2;

fn put_apply(request: &DeltaRequest, out: &mut BytesMut) {
    if let DeltaRequest::Apply {
        delta,
        term,
        conditional,
        exact,
    } = request
    {
        out.put_u8(APPLY);
        term.put(out);
        out.put_u8(if *conditional { CONDITIONAL } else { 0 } | if *exact { EXACT } else { 0 });
        WithReply::put(delta, out);
    }
}

fn read_apply(_number: u8, reader: &mut Reader) -> Decoded<DeltaRequest> {
    let (term, flags) = (Codec::read(reader)?, reader.u8()?);
    Ok(DeltaRequest::Apply {
        delta: WithReply::read(reader)?,
        term,
        conditional: flags & CONDITIONAL != 0,
        exact: flags & EXACT != 0,
    })
}

// The reply is optional, so a delta comes last in its message.
codec!(
    WithReply for Delta,
    |delta, out| {
        delta.put(out);
        Trailing::put(&delta.answered, out);
    },
    |reader| {
        let mut delta = Delta::read(reader)?;
        delta.answered = Trailing::read(reader)?;
        delta
    }
);
codec!(struct Answered { idempotency_id, reply });
