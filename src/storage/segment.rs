//! The file format of WAL segments.
//!
//! ```text
//! segment  magic 8 · version 4 · number 8 · salt 8 · boot id 16 · xxh3 8        then frames (all sizes in bytes)
//! frame    xxh3 8 · magic 4 · length 8 · sequence 8 · last synced sequence 8    then `length` bytes of rows
//! row      keyspace 1 (+ 0x80: a tombstone, + 0x40: an edit list) · key length 2 · value length 4 · key · value
//! repeat   the same, + 0x20, with an offset of 4 bytes in place of the key and the value
//! ```
//!
//! A repeat's key and value lie together at that offset, in an earlier frame of the same segment.
//!
//! Integers are big-endian. A frame's checksum covers the rest of the frame and is seeded with the segment's random salt, so a
//! client cannot forge a frame inside a value. Sequence numbers are consecutive across segments. `synced` is the last frame that
//! was durable when this frame was written; recovery uses it to decide whether a power cut can explain a missing frame.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use memchr::memmem;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::memtable::Row;
use super::{Change, EditList, Space};
use redynamo_base::codec::{DecodeError, Decoded, Reader};

const SEGMENT_MAGIC: [u8; 8] = *b"redynamJ";
const SEGMENT_VERSION: u32 = 1;
const FRAME_MAGIC: [u8; 4] = [0x9e, b'F', b'R', 0xd7];

/// Bytes of a segment before its first frame.
pub(super) const HEADER_BYTES: usize = 52;

/// Bytes of a frame before its rows.
pub(super) const FRAME_HEADER_BYTES: usize = 36;

/// The size of a row's header.
pub(super) const ROW_HEADER_BYTES: usize = 7;

const CHECKSUM_BYTES: usize = 8;
const TOMBSTONE_FLAG: u8 = 0x80;
const EDIT_LIST_FLAG: u8 = 0x40;
const REPEAT_FLAG: u8 = 0x20;

/// A change whose key and value the segment already holds.
#[derive(Debug)]
pub(super) struct Repeat {
    /// Its position in the batch.
    pub(super) change: usize,
    pub(super) offset: u32,
    /// The key and the value at that offset.
    pub(super) bytes: Bytes,
}

/// The encoded rows of a frame that was just written, and its repeats.
#[derive(Debug)]
pub(super) struct AppendedRows {
    pub(super) encoded: Bytes,
    pub(super) repeats: Vec<Repeat>,
}

impl AppendedRows {
    pub(super) fn size_bytes(&self) -> usize {
        self.encoded.len() + self.repeats.iter().map(|it| it.bytes.len()).sum::<usize>()
    }

    pub(super) fn read(self, each: impl FnMut(Space, Row)) -> Decoded<()> {
        let mut repeats = self.repeats.into_iter();
        read_rows_and_repeats(&self.encoded, |_| Some(repeats.next()?.bytes), each)
    }
}

/// The header of a WAL segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// The segment's number, which orders the segments.
    pub(crate) number: u64,
    /// The random seed of the segment's frame checksums.
    pub(crate) salt: u64,
    /// The machine's boot id when the segment was created.
    pub(crate) boot: u128,
}

/// A WAL frame with a valid checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Frame {
    /// The sequence number, consecutive across segments.
    pub sequence: u64,
    /// The sequence number of the last synced frame at the time this frame was written.
    pub synced: u64,
    /// The encoded rows.
    pub rows: Bytes,
    /// The frame's size in bytes, including its header.
    pub len: usize,
}

impl Header {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.put_slice(&SEGMENT_MAGIC);
        out.put_u32(SEGMENT_VERSION);
        out.put_u64(self.number);
        out.put_u64(self.salt);
        out.put_u128(self.boot);
        out.put_u64(xxh3_64(&out));
        out
    }

    /// Decodes and verifies a segment's header.
    pub(crate) fn read(segment: &Bytes) -> Decoded<Header> {
        let raw = segment.get(..HEADER_BYTES).ok_or(DecodeError::Truncated)?;
        let (body, sum) = raw.split_last_chunk().ok_or(DecodeError::Truncated)?;
        if u64::from_be_bytes(*sum) != xxh3_64(body) {
            return Err(DecodeError::Invalid("checksum"));
        }
        let mut reader = Reader::new(segment.slice(..HEADER_BYTES));
        if reader.take(SEGMENT_MAGIC.len())?[..] != SEGMENT_MAGIC
            || reader.u32()? != SEGMENT_VERSION
        {
            return Err(DecodeError::Unknown("kind of segment"));
        }
        Ok(Header {
            number: reader.u64()?,
            salt: reader.u64()?,
            boot: reader.u128()?,
        })
    }
}

/// Pairs each change with its repeat, if it is one.
pub(super) fn with_repeats<'a>(
    changes: &'a [Change],
    repeats: &'a [Repeat],
) -> impl Iterator<Item = (&'a Change, Option<&'a Repeat>)> {
    let mut repeats = repeats.iter().peekable();
    let changes = changes.iter().enumerate();
    changes.map(move |(at, change)| (change, repeats.next_if(|it| it.change == at)))
}

pub(super) fn row_len(change: &Change, repeat: Option<&Repeat>) -> usize {
    let content = repeat.map_or(change.size_bytes(), |it| size_of_val(&it.offset));
    ROW_HEADER_BYTES.saturating_add(content)
}

/// Returns the size of the frame that encodes `changes`.
pub(super) fn frame_len(changes: &[Change], repeats: &[Repeat]) -> usize {
    let rows = with_repeats(changes, repeats).map(|(change, repeat)| row_len(change, repeat));
    rows.fold(FRAME_HEADER_BYTES, usize::saturating_add)
}

/// Encodes a frame into the empty buffer `out`. The caller has validated the key and value lengths.
pub(super) fn put_frame(
    out: &mut BytesMut,
    salt: u64,
    sequence: u64,
    synced: u64,
    (changes, repeats): (&[Change], &[Repeat]),
) {
    out.put_u64(0);
    out.put_slice(&FRAME_MAGIC);
    out.put_u64(frame_len(changes, repeats).saturating_sub(FRAME_HEADER_BYTES) as u64);
    out.put_u64(sequence);
    out.put_u64(synced);
    for (change, repeat) in with_repeats(changes, repeats) {
        let flag = match change.value {
            None => TOMBSTONE_FLAG,
            Some(_) if change.is_edit_list => EDIT_LIST_FLAG,
            Some(_) => 0,
        };
        let mut header = [change.space as u8 | flag | repeat.map_or(0, |_| REPEAT_FLAG); 7];
        let value = change.value.as_deref().unwrap_or_default();
        header[1..3].copy_from_slice(&(change.key.len() as u16).to_be_bytes());
        header[3..].copy_from_slice(&(value.len() as u32).to_be_bytes());
        out.extend_from_slice(&header);
        if let Some(repeat) = repeat {
            out.put_u32(repeat.offset);
        } else {
            out.extend_from_slice(&change.key);
            out.extend_from_slice(value);
        }
    }
    let sum = xxh3_64_with_seed(out.get(CHECKSUM_BYTES..).unwrap_or_default(), salt);
    if let Some(place) = out.first_chunk_mut() {
        *place = sum.to_be_bytes();
    }
}

/// Decodes the frame at offset `at`, if it is complete and its checksum matches.
pub(super) fn frame_at(segment: &Bytes, at: usize, salt: u64) -> Option<Frame> {
    let head = segment.get(at..at.checked_add(FRAME_HEADER_BYTES)?)?;
    let mut reader = Reader::new(segment.slice_ref(head));
    let sum = reader.u64().ok()?;
    if reader.take(FRAME_MAGIC.len()).ok()?[..] != FRAME_MAGIC {
        return None;
    }
    let rows = usize::try_from(reader.u64().ok()?).ok()?;
    let (sequence, synced) = (reader.u64().ok()?, reader.u64().ok()?);
    let len = FRAME_HEADER_BYTES.checked_add(rows)?;
    let frame = segment.get(at..at.checked_add(len)?)?;
    if xxh3_64_with_seed(frame.get(CHECKSUM_BYTES..)?, salt) != sum {
        return None;
    }
    let rows = segment.slice_ref(frame.get(FRAME_HEADER_BYTES..)?);
    Some(Frame {
        sequence,
        synced,
        rows,
        len,
    })
}

/// Returns whether the invalid data at offset `at` is a full-length but corrupt frame. An interrupted append leaves a shorter
/// one.
pub(super) fn is_corrupt_frame(segment: &Bytes, at: usize, salt: u64) -> bool {
    let mut tail = segment.get(at..).unwrap_or_default().to_vec();
    let Some(rows) = tail.len().checked_sub(FRAME_HEADER_BYTES) else {
        return false;
    };
    let actual = (rows as u64).to_be_bytes();
    let stated = &mut tail[CHECKSUM_BYTES + FRAME_MAGIC.len()..][..actual.len()];
    if *stated <= actual[..] {
        // An all-zero header indicates an append lost to a power cut, not corruption.
        return tail.iter().take(FRAME_HEADER_BYTES).any(|byte| *byte != 0);
    }
    // The frame appears truncated, but its length field may be corrupt instead. Substitute the actual length: if the checksum
    // then matches, the frame is complete and the field was corrupt.
    stated.copy_from_slice(&actual);
    frame_at(&tail.into(), 0, salt).is_some()
}

/// Searches for the first valid frame at any offset from `from` on.
pub(super) fn find_frame(segment: &Bytes, from: usize, salt: u64) -> Option<(usize, Frame)> {
    let begin = from.checked_add(CHECKSUM_BYTES)?;
    memmem::find_iter(segment.get(begin..)?, &FRAME_MAGIC).find_map(|found| {
        frame_at(segment, from.checked_add(found)?, salt).map(|frame| (from + found, frame))
    })
}

/// Calls `each` with the rows of a frame that stands alone, in order. They share the frame's memory.
pub(super) fn read_rows(rows: &Bytes, each: impl FnMut(Space, Row)) -> Decoded<()> {
    read_rows_and_repeats(rows, |_| None, each)
}

/// Like [`read_rows`], for a frame of a segment. `earlier` returns the bytes of that segment for each repeat in turn.
pub(super) fn read_rows_and_repeats(
    rows: &Bytes,
    mut earlier: impl FnMut(Range<usize>) -> Option<Bytes>,
    mut each: impl FnMut(Space, Row),
) -> Decoded<()> {
    let mut at = 0;
    while let Some([kind, k0, k1, v0, v1, v2, v3]) = rows
        .get(at..)
        .and_then(<[u8]>::first_chunk::<ROW_HEADER_BYTES>)
    {
        let space = Space::ALL
            .get(usize::from(
                kind & !(TOMBSTONE_FLAG | EDIT_LIST_FLAG | REPEAT_FLAG),
            ))
            .ok_or(DecodeError::Unknown("space"))?;
        let key_len = u16::from_be_bytes([*k0, *k1]);
        let value_len = u32::from_be_bytes([*v0, *v1, *v2, *v3]) as usize;
        let begin = at + ROW_HEADER_BYTES;
        let len = usize::from(key_len).saturating_add(value_len);
        let both = if kind & REPEAT_FLAG == 0 {
            at = begin.saturating_add(len);
            (at <= rows.len()).then(|| rows.slice(begin..at))
        } else {
            at = begin + size_of::<u32>();
            let offset = rows[begin..].first_chunk().copied().map(u32::from_be_bytes);
            offset.and_then(|it| earlier(it as usize..(it as usize).saturating_add(len)))
        };
        let both = both.ok_or(DecodeError::Truncated)?;
        let row = Row::new(both, key_len, kind & TOMBSTONE_FLAG != 0);
        let is_list = kind & EDIT_LIST_FLAG != 0;
        if is_list {
            EditList::check_form(row.value_slice().unwrap_or_default())?;
        }
        each(*space, if is_list { row.into_edit_list() } else { row });
    }
    if at == rows.len() {
        Ok(())
    } else {
        Err(DecodeError::Trailing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn changes() -> impl Strategy<Value = Vec<Change>> {
        let value = prop::option::of(prop::collection::vec(any::<u8>(), 0..20));
        let key = prop::collection::vec(any::<u8>(), 1..9);
        let change =
            (prop::sample::select(&Space::ALL[..]), key, value).prop_map(|(space, key, value)| {
                Change {
                    space,
                    key: key.into(),
                    value: value.map(Bytes::from),
                    is_edit_list: false,
                }
            });
        prop::collection::vec(change, 0..6)
    }

    fn encoded(salt: u64, sequence: u64, changes: &[Change]) -> Bytes {
        let mut out = BytesMut::new();
        put_frame(&mut out, salt, sequence, 3, (changes, &[]));
        assert_eq!(out.len(), frame_len(changes, &[]));
        out.freeze()
    }

    fn decoded(frame: &Frame) -> Vec<Change> {
        let mut changes = Vec::new();
        let each = |space, row: Row| {
            changes.push(Change {
                space,
                key: row.key_bytes(),
                value: row.value(),
                is_edit_list: false,
            })
        };
        read_rows(&frame.rows, each).unwrap();
        changes
    }

    proptest! {
        #[test]
        fn frame_round_trips_and_is_rejected_with_a_different_salt(changes in changes(), salt: u64, sequence: u64) {
            let raw = encoded(salt, sequence, &changes);
            let frame = frame_at(&raw, 0, salt).unwrap();
            prop_assert_eq!((frame.sequence, frame.synced, frame.len), (sequence, 3, raw.len()));
            prop_assert_eq!(decoded(&frame), changes);
            prop_assert_eq!(frame_at(&raw, 0, salt.wrapping_add(1)), None);
        }

        #[test]
        fn frame_search_skips_arbitrary_leading_bytes(before in prop::collection::vec(any::<u8>(), 0..60), changes in changes()) {
            let frame = encoded(7, 1, &changes);
            let raw = Bytes::from([&before[..], &frame].concat());
            let (at, found) = find_frame(&raw, 0, 7).unwrap();
            prop_assert_eq!((at, decoded(&found)), (before.len(), changes));
            prop_assert!(find_frame(&raw, before.len() + 1, 7).is_none());
        }

        #[test]
        fn decoding_arbitrary_bytes_as_a_segment_does_not_panic(raw: Vec<u8>) {
            let raw = Bytes::from(raw);
            prop_assert!(Header::read(&raw).is_err());
            prop_assert_eq!(frame_at(&raw, 0, 0), None);
            let _ = read_rows(&raw, |_, row| assert!(row.key().len() <= raw.len()));
        }
    }

    #[test]
    fn segment_header_with_any_corrupt_byte_is_rejected() {
        let header = Header {
            number: 7,
            salt: 8,
            boot: 9,
        };
        let good = header.encode();
        assert_eq!(Header::read(&Bytes::from(good.clone())), Ok(header));
        assert_eq!(good.len(), HEADER_BYTES);
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x20;
            assert!(Header::read(&bad.into()).is_err(), "byte {at}");
        }
    }
}
