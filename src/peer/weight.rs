//! The properties of a message that are needed before it is encoded: its size, region and keys.

use bytes::{BufMut, Bytes, BytesMut};

use super::services::put_execute;
use super::{Request, Response};
use crate::{CommandRequest, DeltaRequest, SyncRequest};
use redynamo_base::codec::put_varint;
use redynamo_base::id::Region;
use redynamo_model::{Delta, KeySet};
use redynamo_replica::row_and_byte_counts;

/// The overhead counted per argument, since many short arguments are slow to process too.
const ARGUMENT_BYTES: usize = 16;

impl Request {
    /// Returns the delta that the request carries.
    #[inline]
    pub fn delta(&self) -> Option<&Delta> {
        match self {
            Request::Delta(
                DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. },
            ) => Some(delta),
            _ => None,
        }
    }

    pub fn delta_mut(&mut self) -> Option<&mut Delta> {
        match self {
            Request::Delta(
                DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. },
            ) => Some(delta),
            _ => None,
        }
    }

    /// Returns the single region whose lock the request needs. Returns `None` for forwarded commands, which take their own locks.
    pub fn region(&self) -> Option<Region> {
        match self {
            Request::Sync(
                SyncRequest::Row { region, .. }
                | SyncRequest::Leaves { region, .. }
                | SyncRequest::Compare { region, .. }
                | SyncRequest::Held { region, .. }
                | SyncRequest::Pull(region)
                | SyncRequest::Snapshot(region)
                | SyncRequest::Incarnation(region),
            )
            | Request::Command(CommandRequest::Scan { region, .. })
            | Request::Delta(DeltaRequest::Has { region, .. }) => Some(*region),
            request => request.delta().map(|delta| delta.region),
        }
    }

    /// Returns the keys that the request accesses, or `None` if it names no particular keys.
    pub fn keys(&self) -> Option<KeySet> {
        match self {
            Request::Sync(SyncRequest::Row { row, .. }) => Some(KeySet::of_row(row)),
            request => request.delta().map(Delta::keys),
        }
    }

    /// Returns the approximate size of a command or delta in bytes, and 0 for other requests.
    #[inline]
    pub fn approximate_bytes(&self) -> usize {
        match self {
            Request::Command(CommandRequest::Execute { args, .. }) => {
                args.iter().map(|arg| ARGUMENT_BYTES + arg.len()).sum()
            }
            request => request.delta().map_or(0, Delta::approx_bytes),
        }
    }

    /// Encodes the request as a list of buffers. A command argument longer than `shared` bytes becomes its own buffer, without a
    /// copy. The callback `encoded` is applied to each newly allocated buffer.
    pub fn encode_as_buffers(
        &self,
        features: u64,
        shared: usize,
        encoded: impl Fn(Bytes) -> Bytes,
    ) -> Vec<Bytes> {
        let (mut pieces, mut out) = (Vec::new(), BytesMut::new());
        match self {
            Request::Command(execute @ CommandRequest::Execute { .. }) => {
                put_execute(execute, &mut out, |out, arg| {
                    put_varint(out, arg.len() as u64);
                    if arg.len() > shared {
                        pieces.extend([encoded(out.split().freeze()), arg.clone()]);
                    } else {
                        out.put_slice(arg);
                    }
                })
            }
            request => {
                out.reserve(request.approximate_bytes());
                request.put(features, &mut out);
            }
        }
        pieces.push(encoded(out.freeze()));
        pieces
    }
}

impl Response {
    /// Returns the approximate size in bytes, or 0 for responses that cannot be fetched in parts.
    pub fn approximate_bytes(&self) -> usize {
        match self {
            Response::Reply { reply, .. } | Response::Finished { reply, .. } => reply.weight(),
            Response::Step(response) => response.approximate_bytes(),
            Response::Part { items, .. } => items.len(),
            Response::Row(row) => row.change.new.iter().map(|it| it.payload.data_len()).sum(),
            Response::Compared(found) => row_and_byte_counts(&found.rows).1,
            _ => 0,
        }
    }
}
