//! A dot is the unique id of one change to a row.

use std::fmt;

use bytes::BufMut;

use redynamo_base::codec::{Decoded, Reader, put_varint};
use redynamo_base::id::ActorId;
use redynamo_base::wire::wire;

/// An actor and the sequence number of its change in a region. Counters start at 1 and are never
/// issued twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    pub actor: ActorId,
    /// The actor's sequence number for this change within the region.
    pub counter: u64,
}

impl Dot {
    #[inline]
    pub fn new(actor: ActorId, counter: u64) -> Self {
        Dot { actor, counter }
    }

    /// Encodes the actor (8 bytes) and the counter (varint).
    pub fn put(&self, out: &mut impl BufMut) {
        out.put_u64(self.actor.0);
        put_varint(out, self.counter);
    }

    /// Decodes the output of [`Dot::put`].
    #[inline]
    pub fn read(reader: &mut Reader) -> Decoded<Dot> {
        Ok(Dot::new(ActorId(reader.u64()?), reader.varint()?))
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor, self.counter)
    }
}

/// Encodes the number of dots, then each dot.
pub fn put_dots(out: &mut impl BufMut, dots: &[Dot]) {
    put_varint(out, dots.len() as u64);
    dots.iter().for_each(|dot| dot.put(out));
}

/// Decodes the output of [`put_dots`].
pub fn read_dots<C: FromIterator<Dot>>(reader: &mut Reader) -> Decoded<C> {
    reader.list(Dot::read)
}

wire!(struct Dot { actor, counter });
