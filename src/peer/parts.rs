//! What several messages are made of, as bytes.

use bytes::{BufMut, BytesMut};

use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use crate::base::id::{NodeId, Partition, Term};
use crate::base::kind::Kind;
use crate::base::wire::Wire;
use crate::causality::Clock;
use crate::commands::core::session::{MAX_ZONES, Quorum};
use crate::model::Delta;
use crate::model::delta::Answered;
use crate::replica::Snapshot;
use crate::resp::ReplyShape;

pub(super) fn put_all<T>(out: &mut BytesMut, items: &[T], mut put: impl FnMut(&mut BytesMut, &T)) {
    put_varint(out, items.len() as u64);
    items.iter().for_each(|item| put(out, item));
}

pub(super) fn read_all<T>(
    reader: &mut Reader,
    mut read: impl FnMut(&mut Reader) -> Decoded<T>,
) -> Decoded<Vec<T>> {
    (0..reader.count()?).map(|_| read(reader)).collect()
}

/// Comes last in its message.
pub(super) fn put_delta(delta: &Delta, out: &mut BytesMut) {
    delta.put(out);
    if let Some(Answered {
        idempotency_id,
        reply,
    }) = delta.answered.as_deref()
    {
        out.put_u64(*idempotency_id);
        put_bytes(out, reply);
    }
}

pub(super) fn read_delta(reader: &mut Reader) -> Decoded<Delta> {
    let mut delta = Delta::read(reader)?;
    if reader.remaining() > 0 {
        delta.answered = Some(Box::new(Answered {
            idempotency_id: reader.u64()?,
            reply: reader.bytes()?,
        }));
    }
    Ok(delta)
}

pub(super) fn read_kind(number: u8) -> Decoded<Kind> {
    Kind::of_number(number).ok_or(DecodeError::Unknown("kind"))
}

pub(super) fn read_shape(reader: &mut Reader) -> Decoded<ReplyShape> {
    let number = reader.u8()?;
    let shapes = [
        ReplyShape::Array,
        ReplyShape::Set,
        ReplyShape::Map,
        ReplyShape::Pairs,
        ReplyShape::Named,
        ReplyShape::Bulk,
    ];
    shapes
        .into_iter()
        .find(|shape| *shape as u8 == number)
        .ok_or(DecodeError::Unknown("shape"))
}

pub(super) fn put_option<T>(
    out: &mut BytesMut,
    item: Option<&T>,
    put: impl FnOnce(&mut BytesMut, &T),
) {
    out.put_u8(item.is_some().into());
    if let Some(item) = item {
        put(out, item);
    }
}

pub(super) fn read_option<T>(
    reader: &mut Reader,
    read: impl FnOnce(&mut Reader) -> Decoded<T>,
) -> Decoded<Option<T>> {
    match reader.u8()? {
        0 => Ok(None),
        1 => read(reader).map(Some),
        _ => Err(DecodeError::Invalid("option")),
    }
}

pub(super) fn put_term(out: &mut BytesMut, term: &Term) {
    put_varint(out, term.number);
    out.put_u64(term.node.0);
}

pub(super) fn read_term(reader: &mut Reader) -> Decoded<Term> {
    Ok(Term {
        number: reader.varint()?,
        node: NodeId(reader.u64()?),
    })
}

pub(super) fn put_terms(out: &mut BytesMut, terms: &[(Partition, Term)]) {
    put_all(out, terms, |out, (partition, term)| {
        out.put_u16(partition.0);
        put_term(out, term);
    });
}

pub(super) fn read_claim(reader: &mut Reader) -> Decoded<(Partition, Term)> {
    Ok((Partition(reader.u16()?), read_term(reader)?))
}

const STRICT_KNOWN: u8 = 1;
const STRICT: u8 = 2;
const REPORT: u8 = 4;
const TRACE: u8 = 8;
/// The number of zones begins at this bit.
const ZONES: u32 = 4;

pub(super) fn put_quorum(quorum: Quorum, out: &mut BytesMut) {
    if let Some(writer) = quorum.writer {
        out.put_slice(&WRITER_FOLLOWS);
        writer.encode(out);
    }
    let strict = match quorum.strict {
        None => 0,
        Some(false) => STRICT_KNOWN,
        Some(true) => STRICT_KNOWN | STRICT,
    };
    out.put_u8(quorum.read.unwrap_or(0));
    out.put_u8(quorum.write.unwrap_or(0));
    let asked = if quorum.report { REPORT } else { 0 } | if quorum.trace { TRACE } else { 0 };
    out.put_u8(strict | asked | quorum.zones.unwrap_or(0).min(MAX_ZONES) << ZONES);
}

/// No quorum is encoded like this. It is sent only while all members have [`TRACKING`](crate::cluster::TRACKING).
const WRITER_FOLLOWS: [u8; 3] = [0, 0, STRICT];

pub(super) fn read_quorum(reader: &mut Reader) -> Decoded<Quorum> {
    let asked = |n: u8| (n > 0).then_some(n);
    let (mut raw, mut writer) = ([reader.u8()?, reader.u8()?, reader.u8()?], None);
    if raw == WRITER_FOLLOWS {
        writer = Some(Wire::decode(reader)?);
        raw = [reader.u8()?, reader.u8()?, reader.u8()?];
    }
    let (read, write, flags) = (asked(raw[0]), asked(raw[1]), raw[2]);
    let strict = (flags & STRICT_KNOWN != 0).then_some(flags & STRICT != 0);
    let zones = asked(flags >> ZONES);
    Ok(Quorum {
        read,
        write,
        zones,
        strict,
        report: flags & REPORT != 0,
        trace: flags & TRACE != 0,
        writer,
    })
}

pub(super) fn put_snapshot(snapshot: &Snapshot, out: &mut BytesMut) {
    put_varint(out, snapshot.incarnation);
    snapshot.clock.put(out);
    put_option(out, snapshot.clear.as_ref(), |out, clear| clear.put(out));
    put_all(out, &snapshot.branches, |out, hash| out.put_u128(*hash));
}

pub(super) fn read_snapshot(reader: &mut Reader) -> Decoded<Snapshot> {
    Ok(Snapshot {
        incarnation: reader.varint()?,
        clock: Clock::read(reader)?,
        clear: read_option(reader, Clock::read)?,
        branches: read_all(reader, Reader::u128)?,
    })
}
