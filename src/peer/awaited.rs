//! What a client of another node waits for, as bytes.

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{Codec, FieldFormat, Trailing, read_if};
use crate::base::codec::{Decoded, Reader};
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

impl Codec for Awaited {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.waiter);
        out.put_u8(self.db.0);
        self.keys.put(out);
        self.kind.put(out);
        out.put_u8(if self.again { AGAIN } else { 0 } | self.question.map_or(0, |_| HAS_QUESTION));
        Trailing::put(&self.question, out);
    }

    fn read(reader: &mut Reader) -> Decoded<Awaited> {
        let (waiter, db) = (reader.u64()?, Db(reader.u8()?));
        let (keys, kind) = Codec::read(reader)?;
        let flags = reader.u8()?;
        let question = read_if(flags & HAS_QUESTION != 0, reader)?;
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
