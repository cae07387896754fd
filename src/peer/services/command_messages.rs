//! Requests that a node sends to a coordinator on behalf of a client.

use bytes::{BufMut, Bytes, BytesMut};

use crate::base::codec::{Decoded, Reader};
use crate::base::id::{Db, Region};
use crate::base::kind::Kind;
use crate::commands::core::session::Quorum;
use crate::peer::codec::{Codec, FieldFormat, Trailing, codec, messages, put_all, read_if};
use crate::peer::parts::read_kind;
use crate::peer::{Awaited, FailoverUpdate, IdempotencyId, StepOptions};

messages! {
    #[derive(Debug, Clone)]
    pub enum CommandRequest: "request" {
        /// Visible keys of a region from a token on.
        11 => Scan {
            region: Region,
            /// First token.
            from: u64,
            /// About how many.
            count: u32,
            /// Only those that are of this kind.
            of: Option<Kind> as KindOrAny,
        },
        /// Tallies of regions.
        12 => Tally(regions: Vec<Region>),
        /// A client of mine waits for keys that you coordinate: answer when its turn has come, with the number of the key.
        34 => Await(awaited: Awaited),
        /// It waits no more: its number.
        35 => Leave(waiter: u64),
        /// From 0.2.0 only: have you heard of this idempotent write, and what was the reply?
        41 => IdempotencyId(number: u64),
        /// From 0.2.0 only: about a script that one of us finishes if the other ends in the middle of it.
        42 => FailoverLog(update: FailoverUpdate),
    }
    irregular(put_with_deadline, read_with_deadline) {
        /// A command whose coordinator you are, as it came from the client.
        3 | 43 | 62 | 63 => Execute {
            /// How often it was forwarded, this time included.
            hops: u8,
            /// The client's database.
            db: Db,
            /// The client's quorums.
            quorum: Quorum,
            /// Name and arguments.
            args: Vec<Bytes>,
            /// The id of a write that a node of 0.2.0 may resend.
            idempotency_id: Option<IdempotencyId>,
            /// Until when it may be begun, as your clock shows it.
            until_ms: Option<u64>,
            /// The default, unless all members have [steps](crate::cluster::STEPS).
            step: StepOptions,
        },
        /// Clear these regions, as their coordinator.
        13 | 44 => Clear {
            regions: Vec<Region>,
            /// Until when it may be begun, as your clock shows it.
            until_ms: Option<u64>,
        },
    }
}

codec!(
    KindOrAny for Option<Kind>,
    |kind, out| out.put_u8(kind.map_or(u8::MAX, |kind| kind as u8)),
    |reader| Some(reader.u8()?).filter(|kind| *kind != u8::MAX).map(read_kind).transpose()?
);

/// The number of the request shows which of its optional fields follow.
fn put_with_deadline(request: &CommandRequest, out: &mut BytesMut) {
    let CommandRequest::Clear { regions, until_ms } = request else {
        return put_execute(request, out, |out, arg| arg.put(out));
    };
    out.put_u8(if until_ms.is_some() { 44 } else { 13 });
    until_ms.iter().for_each(|until_ms| out.put_u64(*until_ms));
    regions.put(out);
}

fn read_with_deadline(number: u8, reader: &mut Reader) -> Decoded<CommandRequest> {
    Ok(match number {
        13 | 44 => CommandRequest::Clear {
            until_ms: read_if(number == 44, reader)?,
            regions: Codec::read(reader)?,
        },
        _ => CommandRequest::Execute {
            step: read_if(number >= 62, reader)?.unwrap_or_default(),
            until_ms: read_if(matches!(number, 43 | 63), reader)?,
            hops: Codec::read(reader)?,
            db: Codec::read(reader)?,
            quorum: Codec::read(reader)?,
            args: Codec::read(reader)?,
            idempotency_id: Trailing::read(reader)?,
        },
    })
}

/// Appends a [`CommandRequest::Execute`], each argument as `put_argument` does.
pub(in crate::peer) fn put_execute(
    request: &CommandRequest,
    out: &mut BytesMut,
    put_argument: impl FnMut(&mut BytesMut, &Bytes),
) {
    let CommandRequest::Execute {
        hops,
        db,
        quorum,
        args,
        idempotency_id,
        until_ms,
        step,
    } = request
    else {
        return;
    };
    if *step == StepOptions::default() {
        out.put_u8(if until_ms.is_some() { 43 } else { 3 });
    } else {
        out.put_u8(if until_ms.is_some() { 63 } else { 62 });
        step.put(out);
    }
    until_ms.iter().for_each(|until_ms| out.put_u64(*until_ms));
    out.put_u8(*hops);
    out.put_u8(db.0);
    quorum.put(out);
    put_all(out, args, put_argument);
    Trailing::put(idempotency_id, out);
}
