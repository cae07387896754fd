//! The commands that a node forwards to a peer in one request, and the responses that bring their replies.
//!
//! ```text
//! Batch [GET a, SET b, GET c] ─▶
//!                             ◀─ Replies [0, 2], more follow
//!                             ◀─ Replies [1]
//! ```
//!
//! This is the only request with several responses. So no command waits for a slower one, and none costs a further round trip.

use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::codec::{Codec, Variants, codec, put_all};
use crate::env::CallError;
use crate::{Response, StepOptions};
use redynamo_base::codec::{DecodeError, Decoded, Reader};
use redynamo_base::id::Db;
use redynamo_commands::core::session::Quorum;
use redynamo_resp::{Arguments, Protocol, Reply};

/// The number of [`Response::Replies`].
const REPLIES: u8 = 122;

/// A client's command in a batch. The fields are those of [`Execute`](crate::CommandRequest::Execute).
#[derive(Debug, Clone)]
pub struct ForwardedCommand {
    pub db: Db,
    pub quorum: Quorum,
    pub step: StepOptions,
    pub encoding: ReplyEncoding,
    pub args: Arguments,
}

codec!(struct ForwardedCommand { db, quorum, step, encoding, args });

codec!(
    Arguments,
    |args, out| put_all(out, args, |out, arg| arg.put(out)),
    |reader| {
        let count = reader.count()?;
        let mut args = Arguments::with_capacity(count.min(64));
        for _ in 0..count {
            args.push(reader.bytes()?);
        }
        args
    }
);

/// Which collections in a reply the client's node would only encode, so that they need no tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReplyEncoding {
    #[default]
    None,
    Whole(Protocol),
    /// The reply of each command of a transaction or pipeline.
    Items(Protocol),
}

const ENCODINGS: [ReplyEncoding; 5] = [
    ReplyEncoding::None,
    ReplyEncoding::Whole(Protocol::Resp2),
    ReplyEncoding::Whole(Protocol::Resp3),
    ReplyEncoding::Items(Protocol::Resp2),
    ReplyEncoding::Items(Protocol::Resp3),
];

codec!(
    ReplyEncoding,
    |it, out| out.put_u8(ENCODINGS.iter().position(|known| known == it).unwrap_or(0) as u8),
    |reader| *ENCODINGS
        .get(usize::from(reader.u8()?))
        .ok_or(DecodeError::Unknown("reply encoding"))?
);

impl ReplyEncoding {
    #[inline]
    pub fn protocol(self) -> Option<Protocol> {
        match self {
            ReplyEncoding::None => None,
            ReplyEncoding::Whole(protocol) | ReplyEncoding::Items(protocol) => Some(protocol),
        }
    }

    /// Encodes the collections in `reply` that their commands have not.
    pub fn apply(self, reply: &mut Reply) {
        match (self, reply) {
            (ReplyEncoding::Items(protocol), Reply::Array(items)) => {
                items.iter_mut().for_each(|it| it.encode_in_place(protocol));
            }
            (ReplyEncoding::Whole(protocol), reply) => reply.encode_in_place(protocol),
            _ => {}
        }
    }
}

/// The responses to some commands of a batch.
#[derive(Debug, Clone)]
pub struct BatchReplies {
    /// Each with the position of its command.
    pub responses: Vec<(u16, Response)>,
    /// Set if other commands are still running.
    pub next: Option<NextResponse>,
}

codec!(struct BatchReplies { responses as Unnested, next });

codec!(
    Unnested for Vec<(u16, Response)>,
    |it, out| it.put(out),
    |reader| reader.list(read_unnested)?
);

/// Refuses a batch's replies within another's, whose depth would have no limit.
fn read_unnested(reader: &mut Reader) -> Decoded<(u16, Response)> {
    match (reader.u16()?, reader.u8()?) {
        (_, REPLIES) => Err(DecodeError::Invalid("nested replies")),
        (position, number) => Ok((position, Response::read_variant(number, reader)?)),
    }
}

type PendingAnswer = BoxFuture<'static, Result<Response, CallError>>;

/// A further response to the same request. The transport takes it at the responder, and sets it at the caller.
#[derive(Clone, Default)]
pub struct NextResponse(Arc<Mutex<Option<PendingAnswer>>>);

impl Codec for NextResponse {
    fn put(&self, _: &mut BytesMut) {}

    fn read(_: &mut Reader) -> Decoded<Self> {
        Ok(NextResponse::default())
    }
}

impl NextResponse {
    pub fn set(&self, answer: PendingAnswer) {
        *self.0.lock() = Some(answer);
    }

    pub fn take(&self) -> Option<PendingAnswer> {
        self.0.lock().take()
    }
}

impl fmt::Debug for NextResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NextResponse")
    }
}

impl Response {
    /// Returns the response that follows this one, if any does.
    #[inline]
    pub fn next_response(&self) -> Option<&NextResponse> {
        match self {
            Response::Replies(replies) => replies.next.as_ref(),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use redynamo_resp::encode;

    use super::*;

    fn replies(responses: Vec<(u16, Response)>) -> Response {
        let next = Some(NextResponse::default());
        Response::Replies(BatchReplies { responses, next })
    }

    fn sent(response: &Response) -> Decoded<Response> {
        let mut out = BytesMut::new();
        response.put(&mut out);
        Response::read(out.freeze())
    }

    #[test]
    fn replies_arrive_with_their_positions_but_never_within_other_replies() {
        let inner = replies(vec![(7, Response::Number(3))]);
        let Ok(Response::Replies(read)) = sent(&inner) else {
            panic!("not read")
        };
        assert!(matches!(read.responses[..], [(7, Response::Number(3))]));
        assert!(read.next.is_some());
        assert_eq!(
            sent(&replies(vec![(0, inner)])).err(),
            Some(DecodeError::Invalid("nested replies"))
        );
    }

    #[test]
    fn a_client_receives_the_same_bytes_whichever_node_encodes_its_reply() {
        let pairs = || vec![(Reply::bulk("a"), Reply::Double(1.5))];
        let items = vec![
            Reply::Map(pairs()),
            Reply::Pairs(pairs()),
            Reply::Set(vec![Reply::Nil]),
            Reply::error("ERR stays readable"),
        ];
        for encoding in ENCODINGS {
            let Some(protocol) = encoding.protocol() else {
                continue;
            };
            let bytes = |reply: &Reply| {
                let mut out = BytesMut::new();
                encode(reply, protocol, &mut out);
                out
            };
            let (tree, mut reply) = (Reply::Array(items.clone()), Reply::Array(items.clone()));
            encoding.apply(&mut reply);
            assert_ne!(reply, tree);
            assert_eq!(bytes(&reply), bytes(&tree));
            if let Reply::Array(encoded) = reply {
                assert!(encoded[3].is_error());
            }
        }
    }
}
