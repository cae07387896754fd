//! What a forwarded write carries that is to be done once, whoever does it: see [`crate::replication::write::idempotency`].

use bytes::{BufMut, BytesMut};

use crate::base::codec::{Decoded, Reader};
use crate::cluster::ERRANDS;

/// A write that is to be done once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Errand {
    /// By which it is known again.
    pub number: u64,
    /// Somebody was sent with it before, and fell silent.
    pub again: bool,
}

/// Comes last in its message.
pub(super) fn put_errand(errand: Option<Errand>, features: u64, out: &mut BytesMut) {
    if let Some(Errand { number, again }) = errand.filter(|_| features & ERRANDS != 0) {
        out.put_u64(number);
        out.put_u8(again.into());
    }
}

pub(super) fn read_errand(reader: &mut Reader) -> Decoded<Option<Errand>> {
    match reader.remaining() {
        0 => Ok(None),
        _ => Ok(Some(Errand {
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

    fn sent(request: &Request, features: u64) -> Request {
        let mut wire = BytesMut::new();
        request.put(features, &mut wire);
        Request::read(wire.freeze()).unwrap()
    }

    #[test]
    fn an_errand_and_its_reply_reach_programs_that_know_of_them_and_do_not_disturb_others() {
        let (errand, args) = (
            Some(Errand {
                number: 7,
                again: true,
            }),
            vec![Bytes::from("GET")],
        );
        let execute = Request::Execute {
            hops: 1,
            db: Db(0),
            quorum: Quorum::default(),
            args,
            errand,
            until_ms: None,
        };
        let answered = Some(Box::new(Answered {
            errand: 7,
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
        for (features, errand, answered) in [
            (FEATURES, errand, answered),
            (FEATURES & !ERRANDS, None, None),
        ] {
            assert!(
                matches!(sent(&execute, features), Request::Execute { errand: read, .. } if read == errand)
            );
            assert!(
                matches!(sent(&apply, features), Request::Apply { delta, .. } if delta.answered == answered)
            );
        }
    }
}
