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
}

impl Awaited {
    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.waiter);
        out.put_u8(self.db.0);
        put_all(out, &self.keys, |out, key| put_bytes(out, key));
        put_option(out, self.kind.as_ref(), |out, kind| out.put_u8(*kind as u8));
        out.put_u8(self.again.into());
    }

    pub(super) fn read(reader: &mut Reader) -> Decoded<Awaited> {
        Ok(Awaited {
            waiter: reader.u64()?,
            db: Db(reader.u8()?),
            keys: read_all(reader, Reader::bytes)?,
            kind: read_option(reader, |reader| read_kind(reader.u8()?))?,
            again: reader.u8()? != 0,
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
            };
            let mut wire = BytesMut::new();
            awaited.put(&mut wire);
            assert_eq!(Awaited::read(&mut Reader::new(wire.freeze())), Ok(awaited));
        }
    }
}
