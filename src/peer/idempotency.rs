//! The idempotency id that a 0.2.0 node attaches to each write of a script: see [`crate::replication::former_scripts`].

use super::codec::codec;

/// Identifies a write that must be executed at most once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotencyId {
    pub number: u64,
    /// Whether the write is being resent after a coordinator failed to respond.
    pub again: bool,
}

codec!(struct IdempotencyId { number, again });

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};

    use super::*;
    use crate::base::id::{Db, Partition, Region};
    use crate::cluster::FEATURES;
    use crate::commands::core::session::Quorum;
    use crate::model::Delta;
    use crate::model::delta::Answered;
    use crate::peer::{CommandRequest, DeltaRequest, Request};

    fn sent(request: &Request) -> Request {
        let mut wire = BytesMut::new();
        request.put(FEATURES, &mut wire);
        Request::read(wire.freeze()).unwrap()
    }

    #[test]
    fn idempotency_id_and_recorded_reply_round_trip() {
        let idempotency_id = Some(IdempotencyId {
            number: 7,
            again: true,
        });
        let args = vec![Bytes::from("GET")];
        let execute = Request::Command(CommandRequest::Execute {
            step: Default::default(),
            hops: 1,
            db: Db(0),
            quorum: Quorum::default(),
            args,
            idempotency_id,
            until_ms: None,
        });
        let answered = Some(Box::new(Answered {
            idempotency_id: 7,
            reply: "+OK".into(),
        }));
        let delta = Delta {
            answered: answered.clone(),
            ..Delta::new(Region {
                db: Db(0),
                partition: Partition(1),
            })
        };
        let apply = Request::Delta(DeltaRequest::Apply {
            delta,
            term: None,
            conditional: false,
            exact: false,
        });
        assert!(
            matches!(sent(&execute), Request::Command(CommandRequest::Execute { idempotency_id: read, .. }) if read == idempotency_id)
        );
        assert!(
            matches!(sent(&apply), Request::Delta(DeltaRequest::Apply { delta, .. }) if delta.answered == answered)
        );
    }
}
