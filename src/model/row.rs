//! Row keys have the layout `database · token · key · kind · element`. The rows of a region form one contiguous range, as do the
//! rows of a key.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use redynamo_base::codec::{DecodeError, Decoded, Reader, put_varint};
use redynamo_base::id::{Db, Region};
use redynamo_base::kind::RowTag;
use redynamo_base::scratch::carve;
use redynamo_ring::partition::Partitions;
use redynamo_ring::slot::Token;

/// A decoded row key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowKey {
    pub db: Db,
    /// The key's position on the hash ring.
    pub token: Token,
    /// The key as the client sent it.
    pub key: Bytes,
}

impl RowKey {
    /// Encodes the row key of the head row of `key`.
    pub fn head(db: Db, key: &[u8]) -> Bytes {
        Self::head_with_token(db, Token::of(key), key)
    }

    /// Like [`RowKey::head`], for a caller that already has the key's token.
    pub fn head_with_token(db: Db, token: Token, key: &[u8]) -> Bytes {
        carve(key.len() + 16, |out| {
            Self::put_head_with_token(db, token, key, out)
        })
    }

    /// Appends the encoded key of a head row.
    pub fn put_head_with_token(db: Db, token: Token, key: &[u8], out: &mut impl BufMut) {
        let mut prefix = [db.0; 9];
        prefix[1..].copy_from_slice(&token.raw().to_be_bytes());
        out.put_slice(&prefix);
        put_varint(out, key.len() as u64);
        out.put_slice(key);
        out.put_u8(RowTag::HEAD.byte());
    }

    /// Returns the smallest row key at `token`, for use as a range bound.
    pub fn token_lower_bound(db: Db, token: u64) -> Bytes {
        let mut out = BytesMut::with_capacity(9);
        out.put_u8(db.0);
        out.put_u64(token);
        out.freeze()
    }

    /// Encodes the row key for `tag` and `element` under the key whose head row is `head`.
    pub fn element(head: &[u8], tag: RowTag, element: &[u8]) -> Bytes {
        let key = head.split_last().map(|(_, key)| key).unwrap_or_default();
        carve(head.len() + element.len(), |out| {
            out.put_slice(key);
            out.put_u8(tag.byte());
            out.put_slice(element);
        })
    }

    /// Returns the prefix (key and row type) shared by all rows of this row's collection or index, which is also their lower
    /// bound. Returns `None` for an invalid row key.
    #[inline]
    pub fn collection_prefix(row: &[u8]) -> Option<&[u8]> {
        row.get(..=Self::tag_offset(row)?)
    }

    /// Returns the half-open range of all rows in this row's collection or index. `None` for an invalid row key.
    pub fn collection_bounds(row: &Bytes) -> Option<(Bytes, Bytes)> {
        let first = row.slice(..=Self::tag_offset(row)?);
        let end = with_last_byte(&first, first.last()?.saturating_add(1));
        Some((first, end))
    }

    /// Returns the exclusive upper bound of the rows with `tag` under the key whose head row is `head`.
    pub fn tag_upper_bound(head: &[u8], tag: RowTag) -> Bytes {
        with_last_byte(head, tag.byte().saturating_add(1))
    }

    /// Returns the exclusive upper bound of all rows of the key whose head row is `head`.
    pub fn key_upper_bound(head: &[u8]) -> Bytes {
        with_last_byte(head, u8::MAX)
    }

    /// Returns the offset of the tag byte, or `None` for an invalid row key.
    #[inline]
    fn tag_offset(row: &[u8]) -> Option<usize> {
        Self::key_byte_range(row).map(|key| key.end)
    }

    /// Returns the byte range of the client's key within a row key.
    fn key_byte_range(row: &[u8]) -> Option<Range<usize>> {
        let mut at = 9usize;
        let mut len = 0usize;
        for shift in [0, 7, 14] {
            let byte = *row.get(at)?;
            at += 1;
            len |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return (row.len() > at + len).then_some(at..at + len);
            }
        }
        None
    }

    /// Returns whether `row` is the head row of `key`, in any database.
    pub fn is_head_of(row: &[u8], key: &[u8]) -> bool {
        let named = Self::key_byte_range(row).filter(|at| row.get(at.clone()) == Some(key));
        named.is_some_and(|at| row.get(at.end..) == Some(&[RowTag::HEAD.byte()]))
    }

    /// Returns whether `row` belongs to the key whose head row is `head`.
    #[inline]
    pub fn belongs_to_key(row: &[u8], head: &[u8]) -> bool {
        head.split_last()
            .is_some_and(|(_, key)| row.starts_with(key))
    }

    /// Returns a row's tag and element. `None` for an invalid row key.
    #[inline]
    pub fn tag_and_element(row: &[u8]) -> Option<(RowTag, &[u8])> {
        let (tag, element) = row.get(Self::tag_offset(row)?..)?.split_first()?;
        Some((RowTag::of(*tag)?, element))
    }

    /// Returns the key as the client sent it. `None` for an invalid row key.
    #[inline]
    pub fn client_key_of(row: &[u8]) -> Option<&[u8]> {
        row.get(Self::key_byte_range(row)?)
    }

    /// Returns the element name in a row key.
    pub fn element_of(row: &Bytes) -> Bytes {
        Self::tag_offset(row).map_or_else(Bytes::new, |at| row.slice(at + 1..))
    }

    #[inline]
    pub fn is_head(row: &[u8]) -> bool {
        row.last() == Some(&RowTag::HEAD.byte())
            && Self::tag_offset(row).is_some_and(|at| at + 1 == row.len())
    }

    /// Returns the head row of a row's key. `None` for an invalid row key.
    #[inline]
    pub fn head_of(row: &[u8]) -> Option<Bytes> {
        Self::collection_prefix(row).map(|prefix| with_last_byte(prefix, RowTag::HEAD.byte()))
    }

    pub fn decode(row: Bytes) -> Decoded<RowKey> {
        let mut reader = Reader::new(row);
        let db = Db(reader.u8()?);
        let token = Token::from_raw(reader.u64()?).ok_or(DecodeError::Invalid("token"))?;
        let key = reader.bytes()?;
        Ok(RowKey { db, token, key })
    }

    /// Returns the region of an encoded row key. `None` for an invalid one.
    #[inline]
    pub fn region_of(row: &[u8], partitions: Partitions) -> Option<Region> {
        Some(Region {
            db: Db(*row.first()?),
            partition: partitions.of_token(Self::token_of(row)?),
        })
    }

    /// Returns the token of an encoded row key. `None` for an invalid one.
    #[inline]
    pub fn token_of(row: &[u8]) -> Option<Token> {
        Token::from_raw(u64::from_be_bytes(*row.get(1..)?.first_chunk()?))
    }
}

/// Returns the first row key after `row`.
pub fn next_row_key(row: &[u8]) -> Bytes {
    // Allocate the exact size, to avoid another allocation on `push` and on the conversion to `Bytes`.
    let mut next = Vec::with_capacity(row.len() + 1);
    next.extend_from_slice(row);
    next.push(0);
    next.into()
}

#[inline]
fn with_last_byte(row: &[u8], byte: u8) -> Bytes {
    let mut out = row.to_vec();
    if let Some(last) = out.last_mut() {
        *last = byte;
    }
    out.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use redynamo_base::kind::Kind;

    proptest! {
        #[test]
        fn row_key_encoding_round_trips(db: u8, key: Vec<u8>) {
            let row = RowKey::head(Db(db), &key);
            prop_assert_eq!(RowKey::token_of(&row), Some(Token::of(&key)));
            let parts = RowKey { db: Db(db), token: Token::of(&key), key: key.into() };
            prop_assert_eq!(RowKey::decode(row), Ok(parts));
        }

        #[test]
        fn element_rows_sort_by_name_between_their_head_row_and_the_next_key(key: Vec<u8>, a: Vec<u8>, b: Vec<u8>) {
            let head = RowKey::head(Db(0), &key);
            let row = |element: &[u8]| RowKey::element(&head, Kind::Set.tag(), element);
            prop_assert_eq!(row(&a).cmp(&row(&b)), a.cmp(&b));
            prop_assert!(head < row(&a) && row(&a) < RowKey::tag_upper_bound(&head, Kind::Set.tag()));
            prop_assert!(RowKey::tag_upper_bound(&head, RowTag::ZSET_INDEX) <= RowKey::key_upper_bound(&head));
            prop_assert_eq!(RowKey::head_of(&row(&a)), Some(head.clone()));
            prop_assert_eq!(RowKey::head_of(&head), Some(head.clone()));
            prop_assert!(RowKey::is_head_of(&head, &key) && !RowKey::is_head_of(&row(&a), &key));
            prop_assert!(RowKey::belongs_to_key(&row(&a), &head) && RowKey::belongs_to_key(&head, &head));
            let other = [&b[..], &key].concat();
            prop_assert_eq!(RowKey::is_head_of(&head, &other), b.is_empty());
            prop_assert_eq!(RowKey::belongs_to_key(&row(&a), &RowKey::head(Db(0), &other)), b.is_empty());
            prop_assert!(RowKey::is_head(&head) && !RowKey::is_head(&row(&a)));
            let first = row(&a);
            prop_assert_eq!(RowKey::tag_and_element(&first), Some((Kind::Set.tag(), &a[..])));
            let kin = (row(b""), RowKey::tag_upper_bound(&head, Kind::Set.tag()));
            prop_assert_eq!(RowKey::collection_bounds(&first), Some(kin));
            prop_assert_eq!(RowKey::element_of(&first), a);
            prop_assert_eq!(RowKey::token_of(&row(&b)), Some(Token::of(&key)));
        }

        #[test]
        fn parsing_random_bytes_as_a_row_key_does_not_panic(raw: Vec<u8>) {
            RowKey::tag_and_element(&raw);
            RowKey::is_head(&raw);
            RowKey::head_of(&raw);
        }

        #[test]
        fn row_keys_sort_within_the_range_bounds_of_their_token(db in 0u8..3, key: Vec<u8>) {
            let (row, token) = (RowKey::head(Db(db), &key), Token::of(&key).raw());
            prop_assert!(RowKey::token_lower_bound(Db(db), token) <= row && row < RowKey::token_lower_bound(Db(db), token + 1));
        }
    }
}
