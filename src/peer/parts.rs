//! The encodings of field types that several messages share.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};

use super::codec::{Compact, codec};
use super::{
    DataUsageReport, KeyLogPage, PeerRefusal, ServerRequest, StepOptions, StepRequest, StepResponse,
};
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes};
use redynamo_base::id::{Db, NodeId, Partition, Region, Term};
use redynamo_base::kind::Kind;
use redynamo_base::sort::set_of;
use redynamo_base::wire::Wire;
use redynamo_causality::cell::RowChange;
use redynamo_causality::text::Loan;
use redynamo_causality::{Cell, Clock, Dot};
use redynamo_cluster::{Health, HealthAssessment, Membership, MembershipDigest, PingReport};
use redynamo_commands::acl::UserRecord;
use redynamo_commands::core::outcome::CommandOutcome;
use redynamo_commands::core::session::Quorum;
use redynamo_config::SettingRecord;
use redynamo_model::{Delta, KeySet};
use redynamo_replica::{KeyCounts, RegionSyncSnapshot};
use redynamo_resp::{Reply, ReplyShape};
use redynamo_storage::backup::FramePosition;
use redynamo_storage::backup::catalog::CatalogEntry;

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
    |reader| set_of(Vec::<u16>::read(reader)?)
);
codec!(struct FramePosition { at, frames });
codec!(struct RegionSyncSnapshot { incarnation as Compact, clock, clear, branches });
codec!(struct KeyCounts { keys, expiring, tombstones, next_deadline, siblings });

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
