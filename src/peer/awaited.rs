//! What a client of another node waits for, as bytes.

use bytes::{BufMut, Bytes, BytesMut};

use super::parts::{put_all, put_option, read_all, read_kind, read_option};
use crate::base::codec::{Decoded, Reader, put_bytes};
use crate::base::id::Db;
use crate::base::kind::Kind;

/// What a blocked client waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Awaited {
    /// Its number among the clients that wait at its node.
    pub waiter: u64,
    /// The database of the keys.
    pub db: Db,
    /// Any of these keys.
    pub keys: Vec<Bytes>,
    /// What a key must hold; none: it is told of whatever becomes of them.
    pub kind: Option<Kind>,
    /// It has a place already, and used its turn.
    pub again: bool,
    /// Equal for clients of which either each finds something or none. A node of 0.2.0 cannot read it.
    pub question: Option<u128>,
}

const AGAIN: u8 = 1;
const HAS_QUESTION: u8 = 2;

impl Awaited {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.waiter);
        out.put_u8(self.db.0);
        put_all(out, &self.keys, |out, key| put_bytes(out, key));
        put_option(out, self.kind.as_ref(), |out, kind| out.put_u8(*kind as u8));
        out.put_u8(if self.again { AGAIN } else { 0 } | self.question.map_or(0, |_| HAS_QUESTION));
        if let Some(question) = self.question {
            out.put_u128(question);
        }
    }

    pub(super) fn read(reader: &mut Reader) -> Decoded<Awaited> {
        let (waiter, db) = (reader.u64()?, Db(reader.u8()?));
        let keys = read_all(reader, Reader::bytes)?;
        let kind = read_option(reader, |reader| read_kind(reader.u8()?))?;
        let flags = reader.u8()?;
        let question = (flags & HAS_QUESTION != 0)
            .then(|| reader.u128())
            .transpose()?;
        Ok(Awaited {
            waiter,
            db,
            keys,
            kind,
            again: flags & AGAIN != 0,
            question,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_awaited_arrives_as_it_was_sent() {
        for kind in [None, Some(Kind::List)] {
            let awaited = Awaited {
                waiter: 7,
                db: Db(3),
                keys: vec!["a".into(), "".into()],
                kind,
                again: true,
                question: kind.map(|_| 9),
            };
            let mut wire = BytesMut::new();
            awaited.put(&mut wire);
            assert_eq!(Awaited::read(&mut Reader::new(wire.freeze())), Ok(awaited));
        }
    }
}
