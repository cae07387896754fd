//! The reply to a command, modelled on RESP3. [`encode()`](super::encode()) writes it in the client's protocol.
//!
//! The reply to a forwarded command travels in a compact, protocol-independent encoding ([`Reply::put`], [`Reply::read`]), and
//! the client's node converts it to RESP2 or RESP3. The type tags of that encoding never change.

use super::long::Long;
use bytes::{BufMut, Bytes, BytesMut};
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_signed, put_varint};
use redynamo_base::memory::NoHeadroom;
use redynamo_base::wire::wire;

/// The maximum nesting depth of a reply. Deeper items are replaced by an error.
pub const MAX_DEPTH: usize = 32;

/// The error that replaces an item nested too deeply.
pub(super) const TOO_DEEP: &[u8] = b"ERR reply is nested too deep";

/// A command's reply. A RESP2 client receives the closest RESP2 type.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// A status, `+OK`.
    Simple(Bytes),
    /// An error: its code in capitals, a space, its text; no CR LF.
    Error(Bytes),
    Int(i64),
    Bulk(Bytes),
    /// Null; a null bulk string in RESP2.
    Nil,
    /// Null; a null array in RESP2, as for an aborted EXEC or a BLPOP timeout.
    NilArray,
    /// A blocking command has no result yet. The caller retries with these arguments, in which relative ids such as `XREAD`'s `$`
    /// are resolved. A client sees a null array.
    NotYet(Vec<Bytes>),
    Array(Vec<Reply>),
    /// An ordered map; a flat array in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// Pairs whose keys may repeat: an array of arrays in RESP3, a flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// Pairs with unique keys: a map in RESP3, an array of arrays in RESP2.
    Named(Vec<(Reply, Reply)>),
    /// An unordered set; an array in RESP2.
    Set(Vec<Reply>),
    /// A double; a bulk string in RESP2.
    Double(f64),
    /// A preformatted double; a bulk string in RESP2.
    Decimal(Bytes),
    /// A boolean; 1 or 0 in RESP2.
    Bool(bool),
    /// An integer of any length in decimal digits; a bulk string in RESP2.
    BigNumber(Bytes),
    /// Human-readable text with a format tag; a bulk string in RESP2.
    Verbatim {
        /// Three letters, `txt` or `mkd`.
        format: [u8; 3],
        text: Bytes,
    },
    /// An out-of-band message, such as a Pub/Sub message or an invalidation; an array in RESP2.
    Push(Vec<Reply>),
    /// Consecutive top-level replies, such as one confirmation per channel of a SUBSCRIBE. Never nested or sent between nodes.
    Several(Vec<Reply>),
    /// A reply that is too large to hold in memory. It is streamed if it is the whole reply or a value of [`Reply::Named`], and
    /// buffered in full if it is nested anywhere else.
    Long(Long),
    /// Separate replies for RESP2 and RESP3, if neither can be derived from the other.
    ByProtocol(Box<[Reply; 2]>),
    /// A collection in its client's protocol, which is copied to the socket unread. `nils` of its `count` items are null.
    Encoded {
        bytes: Bytes,
        count: u16,
        nils: u16,
    },
}

impl From<NoHeadroom> for Reply {
    fn from(refused: NoHeadroom) -> Reply {
        Reply::error(refused.to_string())
    }
}

impl Reply {
    pub const fn ok() -> Self {
        Reply::Simple(Bytes::from_static(b"OK"))
    }

    pub const fn status(text: &'static str) -> Self {
        Reply::Simple(Bytes::from_static(text.as_bytes()))
    }

    /// Creates an error reply. `text` includes the code, as in `ERR syntax error`.
    pub fn error(text: impl Into<String>) -> Self {
        Reply::Error(Bytes::from(text.into()))
    }

    pub fn bulk(bytes: impl Into<Bytes>) -> Self {
        Reply::Bulk(bytes.into())
    }

    #[inline]
    pub fn bulk_or_nil(bytes: Option<Bytes>) -> Self {
        bytes.map_or(Reply::Nil, Reply::Bulk)
    }

    pub const fn bulk_static(text: &'static str) -> Self {
        Reply::Bulk(Bytes::from_static(text.as_bytes()))
    }

    pub fn array(items: impl IntoIterator<Item = Reply>) -> Self {
        Reply::Array(items.into_iter().collect())
    }

    pub fn map(pairs: impl IntoIterator<Item = (&'static str, Reply)>) -> Self {
        let named = |(name, value)| (Reply::bulk_static(name), value);
        Reply::Map(pairs.into_iter().map(named).collect())
    }

    pub fn by_protocol(resp2: Reply, resp3: Reply) -> Self {
        Reply::ByProtocol(Box::new([resp2, resp3]))
    }

    /// Creates a verbatim string in `txt` format.
    pub fn text(text: impl Into<Bytes>) -> Self {
        Reply::Verbatim {
            format: *b"txt",
            text: text.into(),
        }
    }

    /// Returns whether this is a map-like reply ([`Reply::Named`]) with a streamed value.
    #[inline]
    pub fn has_long(&self) -> bool {
        matches!(self, Reply::Named(pairs) if pairs.iter().any(|(_, value)| matches!(value, Reply::Long(_))))
    }

    /// Buffers all streamed parts, so that the reply can be used more than once.
    pub fn into_whole(self) -> Reply {
        match self {
            Reply::Long(long) => long.whole(),
            Reply::Named(pairs) => {
                let whole = |(name, value): (Reply, Reply)| (name, value.into_whole());
                Reply::Named(pairs.into_iter().map(whole).collect())
            }
            reply => reply,
        }
    }

    /// Estimates the memory held, including allocation overhead.
    pub fn memory(&self) -> usize {
        self.weight() + 3 * size_of::<Reply>()
    }

    /// Estimates the size in bytes, excluding streamed parts.
    #[inline]
    pub fn weight(&self) -> usize {
        let pair = |(one, other): &(Reply, Reply)| one.weight() + other.weight();
        8 + match self {
            Reply::Bulk(bytes)
            | Reply::Encoded { bytes, .. }
            | Reply::Verbatim { text: bytes, .. } => bytes.len(),
            Reply::Array(items) | Reply::Set(items) => items.iter().map(Reply::weight).sum(),
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Named(pairs) => {
                pairs.iter().map(pair).sum()
            }
            Reply::ByProtocol(both) => both.iter().map(Reply::weight).sum(),
            _ => 0,
        }
    }

    pub fn is_error(&self) -> bool {
        matches!(self, Reply::Error(_))
    }

    /// Encodes the reply in the compact format used between nodes.
    pub fn put(&self, out: &mut BytesMut) {
        self.put_at(0, out);
    }

    fn put_at(&self, depth: usize, out: &mut BytesMut) {
        match self {
            Reply::Simple(text) => put_tagged(tag::SIMPLE, text, out),
            Reply::Error(text) => put_tagged(tag::ERROR, text, out),
            Reply::Bulk(bytes) => put_tagged(tag::BULK, bytes, out),
            Reply::BigNumber(digits) => put_tagged(tag::BIG_NUMBER, digits, out),
            Reply::Decimal(digits) => put_tagged(tag::DECIMAL, digits, out),
            Reply::Encoded { bytes, count, nils } => {
                put_tagged(tag::ENCODED, bytes, out);
                out.put_u16(*count);
                out.put_u16(*nils);
            }
            Reply::Nil => out.put_u8(tag::NIL),
            Reply::NilArray => out.put_u8(tag::NIL_ARRAY),
            Reply::Bool(value) => out.put_u8(if *value { tag::TRUE } else { tag::FALSE }),
            Reply::Int(value) => {
                out.put_u8(tag::INT);
                put_signed(out, *value);
            }
            Reply::Double(value) => {
                out.put_u8(tag::DOUBLE);
                out.put_f64(*value);
            }
            Reply::Verbatim { format, text } => {
                out.put_u8(tag::VERBATIM);
                out.put_slice(format);
                put_bytes(out, text);
            }
            Reply::Array(items) | Reply::Several(items) => put_items(tag::ARRAY, items, depth, out),
            Reply::ByProtocol(both) => put_items(tag::BY_PROTOCOL, &both[..], depth, out),
            Reply::Set(items) => put_items(tag::SET, items, depth, out),
            Reply::Push(items) => put_items(tag::PUSH, items, depth, out),
            Reply::Map(pairs) => put_pairs(tag::MAP, pairs, depth, out),
            Reply::Pairs(pairs) => put_pairs(tag::PAIRS, pairs, depth, out),
            Reply::Named(pairs) => put_pairs(tag::NAMED, pairs, depth, out),
            Reply::NotYet(args) => {
                out.put_u8(tag::NOT_YET);
                put_varint(out, args.len() as u64);
                args.iter().for_each(|arg| put_bytes(out, arg));
            }
            Reply::Long(long) => long.whole().put_at(depth, out),
        }
    }

    /// Decodes the output of [`Reply::put`]. Strings are zero-copy slices of the input.
    ///
    /// # Errors
    /// [`DecodeError`] for an unknown tag, truncated input, or nesting deeper than [`MAX_DEPTH`].
    #[inline]
    pub fn read(reader: &mut Reader) -> Decoded<Self> {
        Self::read_at(reader, 0)
    }

    fn read_at(reader: &mut Reader, depth: usize) -> Decoded<Self> {
        Ok(match reader.u8()? {
            tag::SIMPLE => Reply::Simple(reader.bytes()?),
            tag::ERROR => Reply::Error(reader.bytes()?),
            tag::BULK => Reply::Bulk(reader.bytes()?),
            tag::BIG_NUMBER => Reply::BigNumber(reader.bytes()?),
            tag::DECIMAL => Reply::Decimal(reader.bytes()?),
            tag::ENCODED => Reply::Encoded {
                bytes: reader.bytes()?,
                count: reader.u16()?,
                nils: reader.u16()?,
            },
            tag::NIL => Reply::Nil,
            tag::NIL_ARRAY => Reply::NilArray,
            tag::TRUE => Reply::Bool(true),
            tag::FALSE => Reply::Bool(false),
            tag::INT => Reply::Int(reader.signed()?),
            tag::DOUBLE => Reply::Double(f64::from_bits(reader.u64()?)),
            tag::VERBATIM => Reply::Verbatim {
                format: [reader.u8()?, reader.u8()?, reader.u8()?],
                text: reader.bytes()?,
            },
            tag::ARRAY => Reply::Array(read_items(reader, depth)?),
            tag::BY_PROTOCOL => Reply::ByProtocol(
                read_items(reader, depth)?
                    .try_into()
                    .map_err(|_| DecodeError::Invalid("reply by protocol"))?,
            ),
            tag::SET => Reply::Set(read_items(reader, depth)?),
            tag::PUSH => Reply::Push(read_items(reader, depth)?),
            tag::MAP => Reply::Map(read_pairs(reader, depth)?),
            tag::PAIRS => Reply::Pairs(read_pairs(reader, depth)?),
            tag::NAMED => Reply::Named(read_pairs(reader, depth)?),
            tag::NOT_YET => Reply::NotYet(reader.list(Reader::bytes)?),
            _ => return Err(DecodeError::Unknown("reply tag")),
        })
    }
}

/// The type tags of the encoding between nodes. Add new ones; never change or reuse one.
mod tag {
    pub(super) const SIMPLE: u8 = 1;
    pub(super) const ERROR: u8 = 2;
    pub(super) const INT: u8 = 3;
    pub(super) const BULK: u8 = 4;
    pub(super) const NIL: u8 = 5;
    pub(super) const NIL_ARRAY: u8 = 6;
    pub(super) const ARRAY: u8 = 7;
    pub(super) const MAP: u8 = 8;
    pub(super) const SET: u8 = 9;
    pub(super) const DOUBLE: u8 = 10;
    pub(super) const TRUE: u8 = 11;
    pub(super) const FALSE: u8 = 12;
    pub(super) const BIG_NUMBER: u8 = 13;
    pub(super) const VERBATIM: u8 = 14;
    pub(super) const PUSH: u8 = 15;
    pub(super) const PAIRS: u8 = 16;
    pub(super) const NAMED: u8 = 17;
    pub(super) const DECIMAL: u8 = 18;
    pub(super) const NOT_YET: u8 = 19;
    pub(super) const BY_PROTOCOL: u8 = 20;
    pub(super) const ENCODED: u8 = 21;
}

/// The maximum number of items to preallocate, because one byte on the wire takes forty in memory.
const MAX_RESERVED: usize = 1024;

fn put_tagged(tag: u8, bytes: &[u8], out: &mut BytesMut) {
    out.put_u8(tag);
    put_bytes(out, bytes);
}

fn put_items(tag: u8, items: &[Reply], depth: usize, out: &mut BytesMut) {
    if depth >= MAX_DEPTH {
        return put_tagged(tag::ERROR, TOO_DEEP, out);
    }
    out.put_u8(tag);
    put_varint(out, items.len() as u64);
    items
        .iter()
        .for_each(|item| item.put_at(depth.saturating_add(1), out));
}

fn put_pairs(tag: u8, pairs: &[(Reply, Reply)], depth: usize, out: &mut BytesMut) {
    if depth >= MAX_DEPTH {
        return put_tagged(tag::ERROR, TOO_DEEP, out);
    }
    out.put_u8(tag);
    put_varint(out, pairs.len() as u64);
    for (key, value) in pairs {
        key.put_at(depth.saturating_add(1), out);
        value.put_at(depth.saturating_add(1), out);
    }
}

fn read_items(reader: &mut Reader, depth: usize) -> Decoded<Vec<Reply>> {
    read_many(reader, depth, Reply::read_at)
}

fn read_pairs(reader: &mut Reader, depth: usize) -> Decoded<Vec<(Reply, Reply)>> {
    read_many(reader, depth, |reader, depth| {
        let key = Reply::read_at(reader, depth)?;
        Ok((key, Reply::read_at(reader, depth)?))
    })
}

fn read_many<T>(
    reader: &mut Reader,
    depth: usize,
    one: impl Fn(&mut Reader, usize) -> Decoded<T>,
) -> Decoded<Vec<T>> {
    if depth >= MAX_DEPTH {
        return Err(DecodeError::Invalid("reply depth"));
    }
    let count = reader.count()?;
    let mut many = Vec::with_capacity(count.min(MAX_RESERVED));
    for _ in 0..count {
        many.push(one(reader, depth.saturating_add(1))?);
    }
    Ok(many)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Generates replies that RESP3 can represent: no CR or LF in lines, and no NaN.
    pub(crate) fn any_reply() -> impl Strategy<Value = Reply> {
        let line = || "[ -~]{0,12}".prop_map(Bytes::from);
        let bytes = || prop::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from);
        let leaf = prop_oneof![
            line().prop_map(Reply::Simple),
            line().prop_map(Reply::Error),
            any::<i64>().prop_map(Reply::Int),
            bytes().prop_map(Reply::Bulk),
            Just(Reply::Nil),
            Just(Reply::NilArray),
            prop::collection::vec(bytes(), 0..4).prop_map(Reply::NotYet),
            prop_oneof![
                any::<f64>().prop_filter("a number", |value| !value.is_nan()),
                Just(1.5),
                Just(f64::INFINITY)
            ]
            .prop_map(Reply::Double),
            any::<bool>().prop_map(Reply::Bool),
            "-?[1-9][0-9]{0,4}\\.[0-9]{1,17}".prop_map(|digits| Reply::Decimal(digits.into())),
            "-?[1-9][0-9]{0,30}".prop_map(|digits| Reply::BigNumber(digits.into())),
            bytes().prop_map(Reply::text),
        ];
        leaf.prop_recursive(4, 24, 5, move |inner| {
            let many = || prop::collection::vec(inner.clone(), 0..5);
            // Map keys and set members are unique strings, because other decoders store them in hash tables.
            prop_oneof![
                many().prop_map(Reply::Array),
                many().prop_map(Reply::Push),
                prop::collection::btree_set(bytes(), 0..5)
                    .prop_map(|names| Reply::Set(names.into_iter().map(Reply::Bulk).collect())),
                prop::collection::btree_map(bytes(), inner.clone(), 0..4).prop_map(|pairs| {
                    Reply::Named(
                        pairs
                            .into_iter()
                            .map(|(k, v)| (Reply::Bulk(k), v))
                            .collect(),
                    )
                }),
                prop::collection::btree_map(bytes(), inner, 0..4).prop_map(|pairs| Reply::Map(
                    pairs
                        .into_iter()
                        .map(|(k, v)| (Reply::Bulk(k), v))
                        .collect()
                )),
            ]
        })
    }

    pub(crate) fn nested(depth: usize) -> Reply {
        (0..depth).fold(Reply::Int(7), |inner, _| Reply::Array(vec![inner]))
    }

    fn compact(reply: &Reply) -> Bytes {
        let mut out = BytesMut::new();
        reply.put(&mut out);
        out.freeze()
    }

    proptest! {
        #[test]
        fn binary_encoding_round_trips(reply in any_reply()) {
            let mut reader = Reader::new(compact(&reply));
            prop_assert_eq!(Reply::read(&mut reader), Ok(reply));
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn any_bytes_are_read_or_refused_without_a_panic(raw in prop::collection::vec(0u8..21, 0..60)) {
            let _ = Reply::read(&mut Reader::new(raw.into()));
        }

        #[test]
        fn a_truncated_binary_encoding_of_a_reply_is_rejected(reply in any_reply(), keep in 0.0..1.0) {
            let whole = compact(&reply);
            let cut = (whole.len() as f64 * keep) as usize;
            prop_assert!(Reply::read(&mut Reader::new(whole.slice(..cut))).is_err());
        }
    }

    #[test]
    fn the_reply_type_is_at_most_48_bytes() {
        assert!(size_of::<Reply>() <= 48);
    }

    #[test]
    fn nesting_round_trips_up_to_the_limit_and_becomes_an_error_beyond_it() {
        let deepest = nested(MAX_DEPTH);
        assert_eq!(
            Reply::read(&mut Reader::new(compact(&deepest))),
            Ok(deepest)
        );
        let read = Reply::read(&mut Reader::new(compact(&nested(MAX_DEPTH + 1)))).unwrap();
        assert!(format!("{read:?}").contains("nested too deep"));
    }

    #[test]
    fn received_nesting_beyond_the_limit_is_refused() {
        let raw = [tag::ARRAY, 1].repeat(100_000);
        assert_eq!(
            Reply::read(&mut Reader::new(raw.into())),
            Err(DecodeError::Invalid("reply depth"))
        );
    }

    #[test]
    fn a_huge_item_count_fails_as_truncated_without_allocating() {
        let mut raw = vec![tag::MAP];
        put_varint(&mut raw, u64::MAX);
        assert_eq!(
            Reply::read(&mut Reader::new(raw.into())),
            Err(DecodeError::Truncated)
        );
    }

    #[test]
    fn decoded_strings_are_zero_copy_slices_of_the_frame() {
        let frame = compact(&Reply::bulk("value of some length"));
        let Ok(Reply::Bulk(bytes)) = Reply::read(&mut Reader::new(frame.clone())) else {
            panic!("a bulk")
        };
        assert!(frame.as_ptr_range().contains(&bytes.as_ptr()));
    }
}

wire!(Reply, |it, out| it.put(out), |reader| Reply::read(reader)?);
