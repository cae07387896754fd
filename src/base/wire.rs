//! Binary encodings derived from a list of fields. Fields are encoded in order, and an enum variant is prefixed with its number.

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use super::id::{ActorId, ClusterId, Db, NodeId, Partition, Region, Term};

/// A type with a binary encoding. Every value must encode to at least one byte.
pub trait Wire: Sized {
    /// Appends the value's encoding to `out`.
    fn encode(&self, out: &mut BytesMut);

    fn decode(reader: &mut Reader) -> Decoded<Self>;

    /// Encodes the value into a new buffer.
    fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.encode(&mut out);
        out.freeze()
    }

    /// Decodes a buffer that holds exactly one value.
    fn from_bytes(bytes: Bytes) -> Decoded<Self> {
        let mut reader = Reader::new(bytes);
        let value = Self::decode(&mut reader)?;
        reader.finish().map(|()| value)
    }
}

/// Implements [`Wire`] for a struct or enum from its fields, or for any type from an encode and a decode expression.
#[macro_export]
macro_rules! wire {
    (struct $name:ident { $($field:ident),* }) => {
        wire!($name, |it, out| { $($crate::wire::Wire::encode(&it.$field, out);)* },
            |reader| $name { $($field: $crate::wire::Wire::decode(reader)?),* });
    };
    (enum $name:ident { $($number:literal => $variant:ident { $($field:ident),* },)* }) => {
        wire!($name, |it, out| match it {
            $($name::$variant { $($field),* } => {
                bytes::BufMut::put_u8(out, $number);
                $($crate::wire::Wire::encode($field, out);)*
            })*
        }, |reader| match reader.u8()? {
            $($number => $name::$variant { $($field: $crate::wire::Wire::decode(reader)?),* },)*
            _ => return Err($crate::codec::DecodeError::Unknown(stringify!($name))),
        });
    };
    ($name:ty, |$it:ident, $out:ident| $encode:expr, |$reader:ident| $decode:expr) => {
        impl $crate::wire::Wire for $name {
            #[inline]
            fn encode(&self, $out: &mut bytes::BytesMut) {
                let $it = self;
                $encode
            }

            #[inline]
            fn decode($reader: &mut $crate::codec::Reader) -> $crate::codec::Decoded<Self> {
                let value = $decode;
                Ok(value)
            }
        }
    };
}
pub use wire;

wire!(bool, |it, out| out.put_u8((*it).into()), |reader| reader
    .u8()?
    != 0);
wire!(u64, |it, out| put_varint(out, *it), |reader| reader
    .varint()?);
wire!(usize, |it, out| put_varint(out, *it as u64), |reader| {
    usize::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("size"))?
});
wire!(u128, |it, out| out.put_u128(*it), |reader| reader.u128()?);
wire!(f64, |it, out| out.put_f64(*it), |reader| f64::from_bits(
    reader.u64()?
));
wire!(NonZeroU64, |it, out| out.put_u64(it.get()), |reader| {
    NonZeroU64::new(reader.u64()?).ok_or(DecodeError::Invalid("writer"))?
});
wire!(Bytes, |it, out| put_bytes(out, it), |reader| reader
    .bytes()?);
wire!(String, |it, out| put_bytes(out, it.as_bytes()), |reader| {
    reader.text()?
});
wire!(ClusterId, |it, out| out.put_u64(it.0), |reader| ClusterId(
    reader.u64()?
));
wire!(Db, |it, out| out.put_u8(it.0), |reader| Db(reader.u8()?));
wire!(Partition, |it, out| out.put_u16(it.0), |reader| Partition(
    reader.u16()?
));
wire!(NodeId, |it, out| out.put_u64(it.0), |reader| NodeId(
    reader.u64()?
));
wire!(ActorId, |it, out| out.put_u64(it.0), |reader| ActorId(
    reader.u64()?
));
wire!(struct Region { db, partition });
wire!(struct Term { number, node });

impl<T: Wire> Wire for Vec<T> {
    fn encode(&self, out: &mut BytesMut) {
        self.len().encode(out);
        self.iter().for_each(|item| item.encode(out));
    }

    fn decode(reader: &mut Reader) -> Decoded<Self> {
        reader.list(T::decode)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn encode(&self, out: &mut BytesMut) {
        self.is_some().encode(out);
        self.iter().for_each(|value| value.encode(out));
    }

    fn decode(reader: &mut Reader) -> Decoded<Self> {
        bool::decode(reader)?.then(|| T::decode(reader)).transpose()
    }
}

impl<T: Wire> Wire for Arc<T> {
    fn encode(&self, out: &mut BytesMut) {
        T::encode(self, out);
    }

    fn decode(reader: &mut Reader) -> Decoded<Self> {
        T::decode(reader).map(Arc::new)
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn encode(&self, out: &mut BytesMut) {
        self.0.encode(out);
        self.1.encode(out);
    }

    fn decode(reader: &mut Reader) -> Decoded<Self> {
        Ok((A::decode(reader)?, B::decode(reader)?))
    }
}
