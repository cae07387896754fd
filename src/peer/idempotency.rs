//! The id that a node of 0.2.0 gives the writes of a script: see [`crate::replication::former_scripts`].

use bytes::{BufMut, BytesMut};

use crate::base::codec::{Decoded, Reader};

/// A write that is to be done once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotencyId {
    /// By which it is known again.
    pub number: u64,
    /// The write was sent before, to a coordinator that fell silent.
    pub again: bool,
}

/// Comes last in its message.
pub(super) fn put_idempotency_id(idempotency_id: Option<IdempotencyId>, out: &mut BytesMut) {
    if let Some(IdempotencyId { number, again }) = idempotency_id {
        out.put_u64(number);
        out.put_u8(again.into());
    }
}

pub(super) fn read_idempotency_id(reader: &mut Reader) -> Decoded<Option<IdempotencyId>> {
    match reader.remaining() {
        0 => Ok(None),
        _ => Ok(Some(IdempotencyId {
            number: reader.u64()?,
            again: reader.u8()? != 0,
        })),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::base::id::{Db, Partition, Region};
    use crate::cluster::FEATURES;
    use crate::commands::core::session::Quorum;
    use crate::model::Delta;
    use crate::model::delta::Answered;
    use crate::peer::Request;

    fn sent(request: &Request) -> Request {
        let mut wire = BytesMut::new();
        request.put(FEATURES, &mut wire);
        Request::read(wire.freeze()).unwrap()
    }

    #[test]
    fn an_idempotent_write_and_its_reply_arrive_as_they_were_sent() {
        let idempotency_id = Some(IdempotencyId {
            number: 7,
            again: true,
        });
        let args = vec![Bytes::from("GET")];
        let execute = Request::Execute {
            step: Default::default(),
            hops: 1,
            db: Db(0),
            quorum: Quorum::default(),
            args,
            idempotency_id,
            until_ms: None,
        };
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
        let apply = Request::Apply {
            delta,
            term: None,
            conditional: false,
            exact: false,
        };
        assert!(
            matches!(sent(&execute), Request::Execute { idempotency_id: read, .. } if read == idempotency_id)
        );
        assert!(matches!(sent(&apply), Request::Apply { delta, .. } if delta.answered == answered));
    }
}
