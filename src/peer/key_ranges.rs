//! The encoding of key range comparisons and their results.
//!
//! Row keys are prefix-compressed: each stores only the suffix that differs from the previous key.

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{Codec, codec, put_all};
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use redynamo_base::limits::MAX_ROW_KEY_BYTES;
use redynamo_causality::dot::{put_dots, read_dots};
use redynamo_replica::{
    HeldVersions, KeyRange, PartialResponseEnd, RangeContents, RangeDifferences, RangeHashes,
};

pub(super) fn put_key_ranges(out: &mut BytesMut, key_ranges: &[RangeHashes]) {
    let mut last = Bytes::new();
    put_varint(out, key_ranges.len() as u64);
    for RangeHashes { key_range, said } in key_ranges {
        put_prefix_compressed(out, &last, &key_range.from);
        put_prefix_compressed(out, &key_range.from, &key_range.to);
        last = key_range.to.clone();
        match said {
            RangeContents::Rows(hashes) => {
                out.put_u8(0);
                hashes.put(out);
            }
            RangeContents::Digest(rows, digest) => {
                out.put_u8(1);
                put_varint(out, *rows);
                out.put_u128(*digest);
            }
        }
    }
}

pub(super) fn read_key_ranges(reader: &mut Reader) -> Decoded<Vec<RangeHashes>> {
    let mut last = Bytes::new();
    reader.list(|reader| {
        let from = read_prefix_compressed(reader, &last)?;
        let to = read_prefix_compressed(reader, &from)?;
        last = to.clone();
        let said = match reader.u8()? {
            0 => RangeContents::Rows(reader.list(Reader::u128)?),
            1 => RangeContents::Digest(reader.varint()?, reader.u128()?),
            _ => return Err(DecodeError::Unknown("stretch")),
        };
        let key_range = KeyRange { from, to };
        Ok(RangeHashes { key_range, said })
    })
}

/// Encodes `name` as the length of the prefix shared with `last`, followed by the remaining bytes.
fn put_prefix_compressed(out: &mut BytesMut, last: &[u8], name: &[u8]) {
    let same = last.iter().zip(name).take_while(|(a, b)| a == b).count();
    put_varint(out, same as u64);
    put_bytes(out, name.get(same..).unwrap_or_default());
}

fn read_prefix_compressed(reader: &mut Reader, last: &Bytes) -> Decoded<Bytes> {
    let same = usize::try_from(reader.varint()?)
        .ok()
        .and_then(|same| last.get(..same));
    let same = same.ok_or(DecodeError::Invalid("name"))?;
    let rest = reader.bytes()?;
    match same.len() + rest.len() {
        _ if rest.is_empty() && same.len() == last.len() => Ok(last.clone()),
        0..=MAX_ROW_KEY_BYTES => Ok([same, &rest].concat().into()),
        _ => Err(DecodeError::Invalid("name")),
    }
}

pub(super) fn put_findings(out: &mut BytesMut, found: &RangeDifferences) {
    found.rows.put(out);
    for places in [&found.lacking, &found.differing, &found.empty] {
        put_all(out, places, |out, place| put_varint(out, (*place).into()));
    }
    found.reached.as_ref().map(|end| end.row.clone()).put(out);
    out.put_u64(found.incarnation);
    if let Some(reached) = &found.reached {
        out.put_u32(reached.key_range);
    }
}

pub(super) fn read_findings(reader: &mut Reader) -> Decoded<RangeDifferences> {
    let place = |reader: &mut Reader| {
        u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("place"))
    };
    let rows = Codec::read(reader)?;
    let lacking = reader.list(place)?;
    let differing = reader.list(place)?;
    let empty = reader.list(place)?;
    let end = Option::<Bytes>::read(reader)?;
    let incarnation = reader.u64()?;
    let reached = end.map(|row| {
        reader
            .u32()
            .map(|key_range| PartialResponseEnd { key_range, row })
    });
    Ok(RangeDifferences {
        rows,
        lacking,
        differing,
        empty,
        reached: reached.transpose()?,
        incarnation,
    })
}

codec! { HeldVersions, |it, out| put_held_versions(out, it), |reader| read_held_versions(reader)? }

fn put_held_versions(out: &mut BytesMut, held: &HeldVersions) {
    let mut last = Bytes::new();
    put_all(out, &held.rows, |out, (row, dots)| {
        put_prefix_compressed(out, &last, row);
        last = row.clone();
        put_dots(out, dots);
    });
    held.next.put(out);
    out.put_u64(held.incarnation);
}

fn read_held_versions(reader: &mut Reader) -> Decoded<HeldVersions> {
    let mut last = Bytes::new();
    let rows = reader.list(|reader| {
        last = read_prefix_compressed(reader, &last)?;
        Ok((last.clone(), read_dots(reader)?))
    })?;
    Ok(HeldVersions {
        rows,
        next: Option::<Bytes>::read(reader)?,
        incarnation: reader.u64()?,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn described() -> impl Strategy<Value = RangeHashes> {
        let said = prop_oneof![
            prop::collection::vec(any::<u128>(), 0..4).prop_map(RangeContents::Rows),
            any::<(u64, u128)>().prop_map(|(rows, digest)| RangeContents::Digest(rows, digest)),
        ];
        let name = || prop::collection::vec(0u8..3, 0..6).prop_map(Bytes::from);
        (name(), name(), said).prop_map(|(from, to, said)| RangeHashes {
            key_range: KeyRange { from, to },
            said,
        })
    }

    proptest! {
        #[test]
        fn key_ranges_round_trip(key_ranges in prop::collection::vec(described(), 0..6)) {
            let mut wire = BytesMut::new();
            put_key_ranges(&mut wire, &key_ranges);
            let mut reader = Reader::new(wire.freeze());
            prop_assert_eq!(read_key_ranges(&mut reader), Ok(key_ranges));
            prop_assert_eq!(reader.remaining(), 0);
        }

        #[test]
        fn decoding_arbitrary_bytes_as_key_ranges_does_not_panic(raw: Vec<u8>) {
            let _ = read_key_ranges(&mut Reader::new(raw.clone().into()));
            let _ = read_findings(&mut Reader::new(raw.into()));
        }
    }

    #[test]
    fn consecutive_row_keys_are_prefix_compressed() {
        let names: Vec<Bytes> = (0..3u8)
            .map(|last| [&[7; 200][..], &[last]].concat().into())
            .collect();
        let key_range = |at: usize| KeyRange {
            from: names[at].clone(),
            to: names[at + 1].clone(),
        };
        let said = |at| RangeHashes {
            key_range: key_range(at),
            said: RangeContents::Digest(1, 2),
        };
        let mut wire = BytesMut::new();
        put_key_ranges(&mut wire, &[said(0), said(1)]);
        assert!(wire.len() < 200 + 2 * (16 + 12), "{} bytes", wire.len());
    }
}
