//! The message that registers a blocked client with the coordinator of its keys.

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{Codec, FieldFormat, Trailing, read_if};
use redynamo_base::codec::{Decoded, Reader};
use redynamo_base::id::Db;
use redynamo_base::kind::Kind;

/// What a blocked client waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwaitedKeys {
    /// The client's id among the blocked clients of its node.
    pub waiter: u64,
    pub db: Db,
    /// The client waits for any of these keys.
    pub keys: Vec<Bytes>,
    /// The type that a key must have to wake the client; `None` wakes it on any change.
    pub kind: Option<Kind>,
    /// Whether the client is already in the keys' wait queues, and is blocking again after it was woken.
    pub again: bool,
    /// Whether the receiver coordinates all keys of the client's command, and so can start its retry in turn.
    pub retries_here: bool,
    /// A hash of what the blocked command waits for. If one client finds no data, others with the same hash need not be woken.
    pub question: Option<u128>,
    /// Clients compete for data only if this is equal. A node of 0.4.0 cannot read it.
    pub rivals: Option<u64>,
}

const AGAIN: u8 = 1;
const HAS_QUESTION: u8 = 2;
const RETRIES_HERE: u8 = 4;

impl Codec for AwaitedKeys {
    fn put(&self, out: &mut BytesMut) {
        out.put_u64(self.waiter);
        out.put_u8(self.db.0);
        self.keys.put(out);
        self.kind.put(out);
        let flag = |is_set: bool, flag: u8| u8::from(is_set) * flag;
        out.put_u8(
            flag(self.again, AGAIN)
                | flag(self.question.is_some(), HAS_QUESTION)
                | flag(self.retries_here, RETRIES_HERE),
        );
        Trailing::put(&self.question, out);
        Trailing::put(&self.rivals, out);
    }

    fn read(reader: &mut Reader) -> Decoded<AwaitedKeys> {
        let (waiter, db) = (reader.u64()?, Db(reader.u8()?));
        let (keys, kind) = Codec::read(reader)?;
        let flags = reader.u8()?;
        let question = read_if(flags & HAS_QUESTION != 0, reader)?;
        Ok(AwaitedKeys {
            waiter,
            db,
            keys,
            kind,
            again: flags & AGAIN != 0,
            retries_here: flags & RETRIES_HERE != 0,
            question,
            rivals: Trailing::read(reader)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_client_registration_round_trips() {
        for kind in [None, Some(Kind::List)] {
            let awaited = AwaitedKeys {
                waiter: 7,
                db: Db(3),
                keys: vec!["a".into(), "".into()],
                kind,
                again: true,
                retries_here: kind.is_none(),
                question: kind.map(|_| 9),
                rivals: kind.map(|_| 5),
            };
            let mut wire = BytesMut::new();
            awaited.put(&mut wire);
            assert_eq!(
                AwaitedKeys::read(&mut Reader::new(wire.freeze())),
                Ok(awaited)
            );
        }
    }
}
