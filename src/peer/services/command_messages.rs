//! Requests that a node sends to a coordinator on behalf of a client.

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::{Codec, Compact, FieldFormat, Trailing, codec, messages, put_all, read_if};
use crate::parts::read_kind;
use crate::{AwaitedKeys, ForwardedCommand, StepOptions};
use redynamo_base::codec::{Decoded, Reader};
use redynamo_base::id::{Db, NodeId, Partition, Region};
use redynamo_base::kind::Kind;
use redynamo_base::wire::{Wire, wire};
use redynamo_commands::core::session::Quorum;

messages! {
    #[derive(Debug, Clone)]
    pub enum CommandRequest: "request" {
        /// Lists the visible keys of a region in hash ring order.
        11 => Scan {
            region: Region,
            /// The hash ring position at which the scan starts.
            from: u64,
            /// The approximate number of keys to return.
            count: u32,
            /// Restricts the scan to keys of this type.
            of: Option<Kind> as KindOrAny,
        },
        /// Like `RangeScan`, for several regions of one database in ascending order.
        95 => ScanRegions {
            regions: Vec<Region>,
            from: u64,
            count: u32,
            of: Option<Kind> as KindOrAny,
        },
        /// Requests the total key counts of these regions.
        12 => Tally(regions: Vec<Region>),
        /// Requests up to `count` random keys of these regions.
        120 => DrawKeys { regions: Vec<Region>, count: u32 },
        /// Registers a blocked client with the coordinator of its keys. The response arrives when the client can be served, and
        /// says how it is to retry.
        34 => Await(awaited: AwaitedKeys),
        /// Unregisters the blocked client with this id.
        35 => Leave(waiter: u64),
        /// Wakes the clients that are blocked on the keys with these head rows, and responds when they are served. `blocking` is
        /// set if a blocking command has written the keys.
        121 => Wake { heads: Vec<Bytes>, blocking: bool },
        /// Queries a search index at `coordinator`, to which the receiver passes it on if need be.
        96 => Search(coordinator: NodeId as Compact, query: ShardQuery as Compact),
        /// Asks the receiver to read the definitions of the search indexes.
        97 => ReadIndexes,
        /// Forwards the commands of different clients, which may run in any order. The response is
        /// [`Replies`](crate::Response::Replies).
        122 => Batch {
            /// The deadline for starting a command, in milliseconds of the receiver's uptime.
            until_ms: Option<u64>,
            commands: Vec<ForwardedCommand>,
        },
    }
    irregular(put_with_deadline, read_with_deadline) {
        /// Forwards a command that cannot travel in a batch, or that is sent again.
        3 | 43 | 62 | 63 => Execute {
            /// How many times the command has been forwarded, including this time.
            hops: u8,
            /// The client's database.
            db: Db,
            /// The client's quorums.
            quorum: Quorum,
            /// The command name and its arguments.
            args: Vec<Bytes>,
            /// The deadline for starting the command, in milliseconds of the receiver's uptime.
            until_ms: Option<u64>,
            /// Options for running the command as a step.
            step: StepOptions,
            /// The id of the blocked client in whose turn the command is to start.
            turn: Option<u64>,
        },
        /// Asks the coordinator of these regions to delete all their keys.
        13 | 44 => Clear {
            regions: Vec<Region>,
            /// The deadline for starting the deletion, in milliseconds of the receiver's uptime.
            until_ms: Option<u64>,
        },
    }
}

#[derive(Debug, Clone)]
pub struct ShardQuery {
    /// A receiver that lacks the index builds it.
    pub definition: Bytes,
    /// In ascending order.
    pub partitions: Vec<Partition>,
    pub work: ShardTask,
    /// The documents that the asking script or transaction has written, but not yet committed. Usually empty, and then not sent.
    pub own_writes: Bytes,
}

wire!(
    ShardQuery,
    |it, out| {
        it.definition.encode(out);
        it.partitions.encode(out);
        it.work.encode(out);
        out.put_slice(&it.own_writes);
    },
    |reader| ShardQuery {
        definition: Wire::decode(reader)?,
        partitions: Wire::decode(reader)?,
        work: Wire::decode(reader)?,
        own_writes: reader.rest(),
    }
);

messages! {
    #[derive(Debug, Clone)]
    pub enum ShardTask: Wire {
        1 => Search { args: Vec<Bytes> },
        2 => Aggregate { args: Vec<Bytes> },
        3 => Statistics,
        4 => Tags { field: Bytes },
        /// Lists the keys of all documents.
        5 => Keys,
        /// Like `Aggregate`, without the values of the results.
        6 => Matches { args: Vec<Bytes> },
    }
}

codec!(
    KindOrAny for Option<Kind>,
    |kind, out| out.put_u8(kind.map_or(u8::MAX, |kind| kind as u8)),
    |reader| Some(reader.u8()?).filter(|kind| *kind != u8::MAX).map(read_kind).transpose()?
);

/// Encodes an `Execute` or `Clear` request. The message number indicates which optional fields are present.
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
            turn: Trailing::read(reader)?,
        },
    })
}

/// Encodes a [`CommandRequest::Execute`], using `put_argument` for each argument.
pub(crate) fn put_execute(
    request: &CommandRequest,
    out: &mut BytesMut,
    put_argument: impl FnMut(&mut BytesMut, &Bytes),
) {
    let CommandRequest::Execute {
        hops,
        db,
        quorum,
        args,
        until_ms,
        step,
        turn,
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
    Trailing::put(turn, out);
}
