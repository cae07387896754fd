//! What a sender has to know of a message before it encodes it: whether it is large, and what it is about.

use bytes::{BufMut, Bytes, BytesMut};

use super::services::put_execute;
use super::{Request, Response};
use crate::base::codec::put_varint;
use crate::base::id::Region;
use crate::model::{Delta, KeySet};
use crate::peer::{CommandRequest, DeltaRequest, SyncRequest};
use crate::replica::weigh;

/// What an argument costs beside its bytes: a long list of short ones is slow as well.
const ARGUMENT_BYTES: usize = 16;

impl Request {
    /// The delta that it carries.
    pub fn delta(&self) -> Option<&Delta> {
        match self {
            Request::Delta(
                DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. },
            ) => Some(delta),
            _ => None,
        }
    }

    /// That delta, to give its texts another form.
    pub fn delta_mut(&mut self) -> Option<&mut Delta> {
        match self {
            Request::Delta(
                DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. },
            ) => Some(delta),
            _ => None,
        }
    }

    /// The one region whose lock it needs. Commands look for themselves.
    pub fn region(&self) -> Option<Region> {
        match self {
            Request::Delta(
                DeltaRequest::Apply { delta, .. } | DeltaRequest::Keep { delta, .. },
            ) => Some(delta.region),
            Request::Sync(
                SyncRequest::Row { region, .. }
                | SyncRequest::Leaves { region, .. }
                | SyncRequest::Compare { region, .. }
                | SyncRequest::Held { region, .. },
            )
            | Request::Command(CommandRequest::Scan { region, .. })
            | Request::Delta(DeltaRequest::Has { region, .. })
            | Request::Sync(
                SyncRequest::Pull(region)
                | SyncRequest::Snapshot(region)
                | SyncRequest::Incarnation(region),
            ) => Some(*region),
            _ => None,
        }
    }

    /// The keys of its region that it needs; none if it is about the region as a whole.
    pub fn keys(&self) -> Option<KeySet> {
        match self {
            Request::Sync(SyncRequest::Row { row, .. }) => Some(KeySet::of_row(row)),
            request => request.delta().map(Delta::keys),
        }
    }

    /// About how many bytes a command or a delta takes; 0 for other requests.
    pub fn weight(&self) -> usize {
        match self {
            Request::Command(CommandRequest::Execute { args, .. }) => {
                args.iter().map(|arg| ARGUMENT_BYTES + arg.len()).sum()
            }
            request => request.delta().map_or(0, Delta::weight),
        }
    }

    /// What [`Request::put`] writes, in pieces. An argument of over `shared` bytes is a piece of its own and not copied;
    /// all other pieces pass through `encoded`.
    pub fn pieces(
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
                out.reserve(request.weight());
                request.put(features, &mut out);
            }
        }
        pieces.push(encoded(out.freeze()));
        pieces
    }
}

impl Response {
    /// About how many bytes an answer takes whose asker would fetch it if it were lent; 0 for others.
    pub fn weight(&self) -> usize {
        match self {
            Response::Reply { reply, .. } | Response::Finished { reply, .. } => reply.weight(),
            Response::Step(response) => response.weight(),
            Response::Part { items, .. } => items.len(),
            Response::Row(answer) => answer
                .change
                .new
                .iter()
                .map(|it| it.payload.data_len())
                .sum(),
            Response::Compared(found) => weigh(&found.rows).1,
            _ => 0,
        }
    }
}
