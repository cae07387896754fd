//! Writes the items of a collection's reply straight into a buffer, in its client's protocol.
//!
//! Scripts and other commands read replies, so they get a tree. So does a client whose reply is large, since a tree shares its
//! values with the cache, and can be sent in parts.

use std::borrow::Borrow;
use std::cell::Cell;

use bytes::{Buf, BufMut, BytesMut};

use super::encode::{bulk, encode_pair};
use super::{Protocol, Reply, ReplyShape};

/// The limit of a reply that is [encoded](Reply::Encoded) before it reaches its connection.
const MAX_ENCODED_BYTES: usize = 64 << 10;
/// Replies are cut from blocks of this size.
const BLOCK_BYTES: usize = 16 << 10;
/// The room for a header, which is written once the items are counted.
const HEAD_BYTES: usize = 8;

thread_local! {
    static BLOCK: Cell<BytesMut> = Cell::default();
}

impl ReplyShape {
    /// Returns the reply with these items. It is encoded if its `protocol` is known.
    #[inline]
    pub fn write(
        self,
        protocol: Option<Protocol>,
        items: impl Iterator<Item = Reply> + Clone,
    ) -> Reply {
        protocol
            .and_then(|protocol| self.encode(protocol, items.clone()))
            .unwrap_or_else(|| self.reply(items.collect()))
    }

    /// Encodes a reply whose items are all bulk strings. Returns `None` if it is too large.
    #[inline]
    pub fn encode_bulks<'a>(
        self,
        protocol: Protocol,
        items: impl Iterator<Item = &'a [u8]>,
    ) -> Option<Reply> {
        let (mut out, mut count) = (begin(), 0u16);
        for item in items {
            if out.len() + item.len() + 8 > MAX_ENCODED_BYTES {
                return None;
            }
            if count.is_multiple_of(2) {
                encode_pair(self, protocol, &mut out);
            }
            bulk(item, &mut out);
            count += 1;
        }
        Some(self.finish(protocol, out, (count, 0)))
    }

    /// Returns `None` if the reply is too large.
    fn encode(
        self,
        protocol: Protocol,
        items: impl Iterator<Item = impl Borrow<Reply>>,
    ) -> Option<Reply> {
        let (mut out, mut count, mut nils) = (begin(), 0u16, 0);
        for item in items {
            let item = item.borrow();
            if out.len() + item.weight() > MAX_ENCODED_BYTES {
                return None;
            }
            // The number of items that are left is even when that of the written ones is.
            self.put_item(item, count.into(), protocol, &mut out);
            count += 1;
            nils += u16::from(matches!(item, Reply::Nil));
        }
        Some(self.finish(protocol, out, (count, nils)))
    }

    fn finish(self, protocol: Protocol, mut out: BytesMut, (count, nils): (u16, u16)) -> Reply {
        let end = out.len();
        self.put_head(count.into(), protocol, &mut out);
        let start = HEAD_BYTES - (out.len() - end);
        out.copy_within(end.., start);
        out.truncate(end);
        out.advance(start);
        let bytes = out.split().freeze();
        BLOCK.set(out);
        Reply::Encoded { bytes, count, nils }
    }
}

/// Takes the thread's block, with room for a header.
fn begin() -> BytesMut {
    let mut out = BLOCK.take();
    if out.capacity() < BLOCK_BYTES / 4 {
        out.reserve(BLOCK_BYTES);
    }
    out.put_bytes(0, HEAD_BYTES);
    out
}

impl Reply {
    /// Encodes a collection that a command has built as a tree, unless it is too large.
    pub fn encode_in_place(&mut self, protocol: Protocol) {
        fn flat(pairs: &[(Reply, Reply)]) -> impl Iterator<Item = &Reply> {
            pairs.iter().flat_map(|(one, other)| [one, other])
        }
        let encoded = match &*self {
            Reply::Array(all) => ReplyShape::Array.encode(protocol, all.iter()),
            Reply::Set(all) => ReplyShape::Set.encode(protocol, all.iter()),
            Reply::Map(all) => ReplyShape::Map.encode(protocol, flat(all)),
            Reply::Pairs(all) => ReplyShape::Pairs.encode(protocol, flat(all)),
            _ => None,
        };
        if let Some(encoded) = encoded {
            *self = encoded;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::encode;

    fn sent(reply: &Reply, protocol: Protocol) -> BytesMut {
        let mut out = BytesMut::new();
        encode(reply, protocol, &mut out);
        out
    }

    proptest! {
        #[test]
        fn a_client_receives_the_same_bytes_as_from_a_tree(
            kinds in prop::collection::vec(0..3u8, 0..40),
            repeats in prop::sample::select(vec![2, 20, 600]),
            shape in prop::sample::select(vec![ReplyShape::Array, ReplyShape::Set, ReplyShape::Map, ReplyShape::Pairs]),
            protocol in prop::sample::select(vec![Protocol::Resp2, Protocol::Resp3]),
        ) {
            let item = |kind: &u8| [Reply::Nil, Reply::Double(1.5), Reply::bulk("a\r\nb")][usize::from(*kind)].clone();
            let items = std::iter::repeat_n(&kinds, repeats).flatten().map(item);
            let (tree, written) = (shape.write(None, items.clone()), shape.write(Some(protocol), items.clone()));
            let bytes = sent(&tree, protocol);
            prop_assert_eq!(&sent(&written, protocol), &bytes);
            if let Reply::Encoded { count, nils, .. } = written {
                prop_assert!(bytes.len() < MAX_ENCODED_BYTES + 64);
                prop_assert_eq!(usize::from(count), items.clone().count());
                prop_assert_eq!(usize::from(nils), items.filter(|it| *it == Reply::Nil).count());
            } else {
                prop_assert!(bytes.len() > MAX_ENCODED_BYTES - 64);
            }
        }
    }
}
