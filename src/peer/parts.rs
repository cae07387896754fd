//! The encodings of field types that several messages share.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{Compact, codec};
use super::{
    DataUsageReport, KeyLogPage, PeerRefusal, ServerRequest, StepOptions, StepRequest, StepResponse,
};
use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes};
use crate::base::id::{Db, NodeId, Partition, Region, Term};
use crate::base::kind::Kind;
use crate::base::wire::{Wire, wire};
use crate::causality::cell::RowChange;
use crate::causality::text::Loan;
use crate::causality::{Cell, Clock, Dot};
use crate::cluster::{Health, HealthAssessment, Membership, MembershipDigest, PingReport};
use crate::commands::acl::UserRecord;
use crate::commands::core::outcome::CommandOutcome;
use crate::commands::core::session::{MAX_ZONES, Quorum};
use crate::config::SettingRecord;
use crate::model::{Delta, KeySet};
use crate::replica::{KeyCounts, RegionSyncSnapshot};
use crate::resp::{Reply, ReplyShape};
use crate::storage::backup::FramePosition;
use crate::storage::backup::catalog::CatalogEntry;

/// Implements [`Codec`](super::codec::Codec) for each type by delegating to its existing methods `$put` and `$read`.
macro_rules! encoded_by {
    ($put:ident, $read:ident: $($type:ty),*) => {
        $(codec!($type, |it, out| <$type>::$put(it, out), |reader| <$type>::$read(reader)?);)*
    };
}

encoded_by!(encode, decode: bool, u128, Bytes, Db, Partition, Region, NodeId, Term, Quorum, CommandOutcome, HealthAssessment);
encoded_by!(encode, decode: DataUsageReport, KeyLogPage, SettingRecord, ServerRequest, StepOptions, StepRequest, StepResponse);
encoded_by!(put, read: Cell, Clock, Delta, MembershipDigest, Dot, Health, KeySet, Loan, Membership, PingReport, Reply, RowChange);
encoded_by!(encode_into, decode: CatalogEntry);

codec! { u8, |it, out| out.put_u8(*it), |reader| reader.u8()? }
codec! { u16, |it, out| out.put_u16(*it), |reader| reader.u16()? }
codec! { u32, |it, out| out.put_u32(*it), |reader| reader.u32()? }
codec! { u64, |it, out| out.put_u64(*it), |reader| reader.u64()? }
codec! { String, |it, out| put_bytes(out, it.as_bytes()), |reader| reader.text()? }
codec! { Kind, |it, out| out.put_u8(*it as u8), |reader| read_kind(reader.u8()?)? }
codec! { ReplyShape, |it, out| out.put_u8(*it as u8), |reader| read_shape(reader)? }
codec! { UserRecord, |it, out| out.put_slice(&it.encode()), |reader| UserRecord::read(reader)? }
codec! { PeerRefusal, |it, out| it.wire_text().put(out), |reader| PeerRefusal::from_wire_text(reader.text()?) }
codec!(
    BTreeSet<u16>,
    |it, out| Vec::from_iter(it.iter().copied()).put(out),
    |reader| BTreeSet::from_iter(Vec::<u16>::read(reader)?)
);
codec!(struct FramePosition { at, frames });
codec!(struct RegionSyncSnapshot { incarnation as Compact, clock, clear, branches });
codec!(struct KeyCounts { keys, expiring, tombstones, next_deadline, siblings });
wire! { Quorum, |it, out| put_quorum(*it, out), |reader| read_quorum(reader)? }

pub(super) fn read_kind(number: u8) -> Decoded<Kind> {
    Kind::of_number(number).ok_or(DecodeError::Unknown("kind"))
}

fn read_shape(reader: &mut Reader) -> Decoded<ReplyShape> {
    use ReplyShape::{Array, Bulk, Map, Named, Pairs, Set};
    let number = reader.u8()?;
    [Array, Set, Map, Pairs, Named, Bulk]
        .into_iter()
        .find(|shape| *shape as u8 == number)
        .ok_or(DecodeError::Unknown("shape"))
}

const STRICT_KNOWN: u8 = 1;
const STRICT: u8 = 2;
const REPORT: u8 = 4;
const TRACE: u8 = 8;
/// The bit offset of the zone count in a quorum's flags.
const ZONES_SHIFT: u32 = 4;

fn put_quorum(quorum: Quorum, out: &mut BytesMut) {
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
    out.put_u8(strict | asked | quorum.zones.unwrap_or(0).min(MAX_ZONES) << ZONES_SHIFT);
}

/// A marker which says that the writing client's id comes next, followed by the quorum options. No valid quorum options encode to
/// these bytes.
const WRITER_FOLLOWS: [u8; 3] = [0, 0, STRICT];

fn read_quorum(reader: &mut Reader) -> Decoded<Quorum> {
    let asked = |n: u8| (n > 0).then_some(n);
    let (mut raw, mut writer) = ([reader.u8()?, reader.u8()?, reader.u8()?], None);
    if raw == WRITER_FOLLOWS {
        writer = Some(Wire::decode(reader)?);
        raw = [reader.u8()?, reader.u8()?, reader.u8()?];
    }
    let (read, write, flags) = (asked(raw[0]), asked(raw[1]), raw[2]);
    let strict = (flags & STRICT_KNOWN != 0).then_some(flags & STRICT != 0);
    let zones = asked(flags >> ZONES_SHIFT);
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
