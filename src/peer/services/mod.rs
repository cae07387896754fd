//! Requests, grouped by service. Each file declares the requests of one service with their numbers and fields, from which
//! the [encoding](super::codec) follows. The handlers are in `node/services`.
//!
//! ```text
//! Request::Sync(SyncRequest::Pull(region)) ─▶ put ─▶ 17 · region ─▶ read ─▶ the service that has number 17 ─▶ Response
//! ```
//!
//! All services share one range of message numbers, so no byte identifies the service. [`StepRequest`] and [`ServerRequest`] have
//! one number each, followed by a byte for the variant.
//!
//! Requests 9, 41, 42 and 46 and response 10 are retired: their numbers are never reused.

mod client_messages;
mod cluster_messages;
mod command_messages;
mod delta_messages;
mod fetch_messages;
mod large_messages;
mod server_messages;
mod step_messages;
mod sync_messages;
mod term_messages;

use bytes::{Bytes, BytesMut};

pub use self::client_messages::{BatchPosition, ClientRequest};
pub use self::cluster_messages::ClusterRequest;
pub use self::command_messages::CommandRequest;
pub(super) use self::command_messages::put_execute;
pub use self::command_messages::{ShardQuery, ShardTask};
pub(super) use self::delta_messages::APPLY;
pub use self::delta_messages::DeltaRequest;
pub use self::fetch_messages::FetchRequest;
pub use self::large_messages::LargeRequest;
pub use self::server_messages::{CountUpdate, LeaseTerms};
pub use self::server_messages::{InspectRequest, ServerRequest, Topic};
pub use self::step_messages::{Action, Found, PartState, StepRequest, StepResponse};
pub use self::step_messages::{Attempt, Gathered, LockWait, Query, StepOptions};
pub use self::sync_messages::SyncRequest;
pub use self::term_messages::TermRequest;
use crate::codec::{Codec, Variants};
use redynamo_base::codec::{DecodeError, Decoded, Reader};

const STEP: u8 = 61;
const SERVER: u8 = 66;

/// A request from one node to another.
#[derive(Debug, Clone)]
pub enum Request {
    Cluster(ClusterRequest),
    Command(CommandRequest),
    Delta(DeltaRequest),
    Term(TermRequest),
    Sync(SyncRequest),
    Fetch(FetchRequest),
    Large(LargeRequest),
    Client(ClientRequest),
    Step(Box<StepRequest>),
    Server(ServerRequest),
}

impl Request {
    /// Encodes the request for a peer with these [features](redynamo_cluster::FEATURES). The encoding is the same for all supported
    /// versions.
    pub fn put(&self, _features: u64, out: &mut BytesMut) {
        match self {
            Request::Cluster(request) => request.put(out),
            Request::Command(request) => request.put(out),
            Request::Delta(request) => request.put(out),
            Request::Term(request) => request.put(out),
            Request::Sync(request) => request.put(out),
            Request::Fetch(request) => request.put(out),
            Request::Large(request) => request.put(out),
            Request::Client(request) => request.put(out),
            Request::Step(request) => {
                STEP.put(out);
                request.put(out);
            }
            Request::Server(request) => {
                SERVER.put(out);
                request.put(out);
            }
        }
    }

    /// Reads what [`Request::put`] wrote.
    pub fn read(body: Bytes) -> Decoded<Request> {
        let mut body = Reader::new(body);
        let reader = &mut body;
        let request = match reader.u8()? {
            STEP => Request::Step(Codec::read(reader)?),
            SERVER => Request::Server(Codec::read(reader)?),
            n if DeltaRequest::has_number(n) => Request::Delta(Variants::read_variant(n, reader)?),
            n if CommandRequest::has_number(n) => {
                Request::Command(Variants::read_variant(n, reader)?)
            }
            n if ClusterRequest::has_number(n) => {
                Request::Cluster(Variants::read_variant(n, reader)?)
            }
            n if TermRequest::has_number(n) => Request::Term(Variants::read_variant(n, reader)?),
            n if SyncRequest::has_number(n) => Request::Sync(Variants::read_variant(n, reader)?),
            n if FetchRequest::has_number(n) => Request::Fetch(Variants::read_variant(n, reader)?),
            n if LargeRequest::has_number(n) => Request::Large(Variants::read_variant(n, reader)?),
            n if ClientRequest::has_number(n) => {
                Request::Client(Variants::read_variant(n, reader)?)
            }
            _ => return Err(DecodeError::Unknown("request")),
        };
        body.finish().map(|()| request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Response;
    use redynamo_base::id::Db;
    use redynamo_commands::core::session::Quorum;
    use redynamo_replica::KeyCounts;

    #[test]
    fn no_two_services_share_a_message_number() {
        for number in 0..=u8::MAX {
            let services = [
                number == STEP,
                number == SERVER,
                ClusterRequest::has_number(number),
                CommandRequest::has_number(number),
                DeltaRequest::has_number(number),
                TermRequest::has_number(number),
                SyncRequest::has_number(number),
                FetchRequest::has_number(number),
                LargeRequest::has_number(number),
                ClientRequest::has_number(number),
            ];
            assert!(services.iter().filter(|has| **has).count() <= 1, "{number}");
        }
    }

    #[test]
    fn quorum_of_a_forwarded_command_round_trips() {
        for strict in [None, Some(false), Some(true)] {
            for (read, write, report) in [(None, Some(2), true), (Some(3), None, false)] {
                let quorum = Quorum {
                    read,
                    write,
                    zones: read,
                    strict,
                    report,
                    trace: !report,
                    writer: std::num::NonZeroU64::new(report.into()),
                };
                let mut wire = BytesMut::new();
                Request::Command(CommandRequest::Execute {
                    step: StepOptions::default(),
                    turn: None,
                    hops: 2,
                    db: Db(3),
                    quorum,
                    args: vec!["get".into()],
                    until_ms: None,
                })
                .put(redynamo_cluster::FEATURES, &mut wire);
                let Ok(Request::Command(CommandRequest::Execute {
                    hops: 2,
                    quorum: read,
                    ..
                })) = Request::read(wire.freeze())
                else {
                    panic!("a command")
                };
                assert_eq!(read, quorum);
            }
        }
    }

    #[test]
    fn key_count_response_round_trips_and_is_rejected_when_truncated() {
        let tally = KeyCounts {
            keys: 1,
            expiring: 2,
            tombstones: 3,
            siblings: 4,
            next_deadline: 5,
        };
        let mut wire = BytesMut::new();
        Response::Tally(tally).put(&mut wire);
        let wire = wire.freeze();
        let Ok(Response::Tally(read)) = Response::read(wire.clone()) else {
            panic!("a tally")
        };
        assert_eq!(read, tally);
        assert!(Response::read(wire.slice(..wire.len() - 1)).is_err());
    }
}
