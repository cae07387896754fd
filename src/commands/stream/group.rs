//! The storage format of consumer groups: one row per group, per consumer and per pending entry.
//!
//! If two replicas deliver entries concurrently, a consumer group gets two versions, and each replica has delivered only the
//! entries that it knew. The merged group therefore resumes at the earlier position, and skips entries that one replica both
//! added and delivered.

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;

use super::id::{ID_BYTES, Id};
use super::log::Log;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_varint};
use redynamo_base::id::ActorId;
use redynamo_base::sort::IndirectSort;
use redynamo_base::version;
use redynamo_model::Fault;
use redynamo_model::summarize::{PENDING_ROW, put_length_prefixed};

const LOG_ROW: u8 = 0;
const GROUP_ROW: u8 = 1;
const CONSUMER_ROW: u8 = 2;
/// The first byte of each row type that holds `XADD IDMP` deduplication state: see `producers.rs`.
pub(crate) const WINDOW_ROW: u8 = 4;
pub(crate) const TOTALS_ROW: u8 = 5;
pub(crate) const QUEUE_ROW: u8 = 6;
pub(crate) const PLACE_ROW: u8 = 7;
pub(crate) const MESSAGE_ROW: u8 = 8;

/// The name of the stream's metadata row.
pub(crate) const LOG: &[u8] = &[LOG_ROW];

/// The parsed name of a stream row that is not an entry.
pub(crate) enum SideRow {
    Log,
    Group(Bytes),
    Consumer {
        group: Bytes,
        name: Bytes,
    },
    Pending {
        group: Bytes,
        id: Id,
    },
    Window,
    Totals,
    /// A row of the queue that orders an idempotent producer's messages by age, or the mark of a late entry.
    Queue,
    Message {
        producer: Bytes,
        name: Bytes,
    },
}

impl SideRow {
    pub(crate) fn parse(name: &Bytes) -> Result<SideRow, Fault> {
        SideRow::read(&mut Reader::new(name.clone()))
            .map_err(|error| Fault::Store(format!("invalid stored row of a stream: {error}")))
    }

    fn read(reader: &mut Reader) -> Decoded<SideRow> {
        let owner =
            |reader: &mut Reader| reader.u16().and_then(|length| reader.take(length.into()));
        Ok(match reader.u8()? {
            LOG_ROW => SideRow::Log,
            GROUP_ROW => SideRow::Group(reader.rest()),
            CONSUMER_ROW => SideRow::Consumer {
                group: owner(reader)?,
                name: reader.rest(),
            },
            PENDING_ROW => SideRow::Pending {
                group: owner(reader)?,
                id: Id::of_name(&reader.rest()),
            },
            WINDOW_ROW => SideRow::Window,
            TOTALS_ROW => SideRow::Totals,
            QUEUE_ROW | PLACE_ROW => SideRow::Queue,
            MESSAGE_ROW => SideRow::Message {
                producer: owner(reader)?,
                name: reader.rest(),
            },
            _ => return Err(DecodeError::Invalid("name")),
        })
    }
}

/// The name of a group's row. Groups are in the order of their names.
pub(crate) fn group_row(group: &[u8]) -> Vec<u8> {
    [&[GROUP_ROW], group].concat()
}

/// Returns the row name prefix of a group's consumers.
pub(crate) fn consumer_rows(group: &[u8]) -> Vec<u8> {
    rows_of(CONSUMER_ROW, group)
}

/// Returns whether `name` is the row name of a consumer.
pub(crate) fn is_consumer(name: &[u8]) -> bool {
    name.first() == Some(&CONSUMER_ROW)
}

/// Returns the row name prefix of a group's pending entries.
pub(crate) fn pending_rows(group: &[u8]) -> Vec<u8> {
    rows_of(PENDING_ROW, group)
}

/// The name of a pending entry's row.
pub(crate) fn pending_row(group: &[u8], id: Id) -> Vec<u8> {
    [&pending_rows(group)[..], &id.name()].concat()
}

/// Returns the index row prefix of a consumer's pending entries.
pub(crate) fn owned_rows(group: &[u8], consumer: &[u8]) -> Vec<u8> {
    let mut name = owned_rows_of_all(group);
    put_length_prefixed(&mut name, consumer);
    name
}

/// Returns the index row prefix of a group's pending entries. Its consumers follow by length, and then by name.
pub(crate) fn owned_rows_of_all(group: &[u8]) -> Vec<u8> {
    let mut name = Vec::new();
    put_length_prefixed(&mut name, group);
    name
}

/// Returns the consumer that an index row of this group names.
pub(crate) fn owner_in_index<'a>(group: &[u8], name: &'a [u8]) -> &'a [u8] {
    let begin = group.len() + 2 * size_of::<u16>();
    (name.get(begin..name.len().saturating_sub(ID_BYTES))).unwrap_or_default()
}

/// Returns a row name prefix: the row type byte `first`, then the consumer group or producer name `owner`.
pub(crate) fn rows_of(first: u8, owner: &[u8]) -> Vec<u8> {
    let mut name = vec![first];
    put_length_prefixed(&mut name, owner);
    name
}

/// A consumer group's lowest pending id is recomputed after this many deliveries.
const RECHECK_AFTER: u64 = if cfg!(test) { 20 } else { 1_000 };

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ConsumerGroup {
    /// The consumer group's name, which is stored in the row's name instead of its value.
    pub(crate) name: Bytes,
    /// The id of the last stream entry delivered to the group.
    pub(crate) last: Id,
    /// Redis' `entries-read`: the number of entries added up to the last delivered id, if known.
    pub(crate) read: Option<i64>,
    /// For each writing actor, the id up to which its entries were delivered. Merging concurrent versions of the stream can move
    /// `last` backwards; this keeps those entries from being delivered twice.
    pub(crate) passed: SmallVec<(ActorId, Id), 0>,
    /// No entry before this id is pending, so scans can skip the acknowledged ones.
    pub(crate) pending_from: Id,
    /// The number of entries delivered since `pending_from` was last computed. It is computed again after `RECHECK_AFTER`
    /// deliveries.
    pub(crate) since: u64,
    /// The pending entries after this id were delivered in the order of their ids. Known only once `CLAIM` has read many of them.
    pub(crate) ordered_after: Option<Id>,
}

/// `ordered_after` is stored as the entry of this actor in `passed`.
const NO_ACTOR: ActorId = ActorId(0);

impl ConsumerGroup {
    /// Merges concurrent versions of a group. `parted` is the id after which the replicas' entries may have diverged.
    pub(crate) fn join(sides: &[(ActorId, ConsumerGroup)], parted: Option<Id>) -> ConsumerGroup {
        let of = |id: fn(&ConsumerGroup) -> Id| sides.iter().map(move |(_, side)| id(side));
        let earliest = of(|side| side.last).chain(parted).min().unwrap_or_default();
        if let [(_, only)] = sides
            && only.last == earliest
        {
            return only.clone();
        }
        let mut joined = ConsumerGroup {
            last: earliest,
            pending_from: of(|side| side.pending_from).min().unwrap_or_default(),
            ..ConsumerGroup::default()
        };
        for (actor, side) in sides {
            joined.pass(*actor, side.last);
            side.passed
                .iter()
                .for_each(|(actor, id)| joined.pass(*actor, *id));
        }
        joined
    }

    fn pass(&mut self, actor: ActorId, until: Id) {
        if until <= self.last {
            return;
        }
        match self.passed.iter_mut().find(|(known, _)| *known == actor) {
            Some((_, id)) => *id = until.max(*id),
            None => self.passed.push((actor, until)),
        }
        self.passed.sort_indirect();
    }

    /// Returns the group as `reader` sees it on a copy with gaps, where it continues after its own deliveries.
    pub(crate) fn resumed_by(&self, reader: ActorId) -> ConsumerGroup {
        let own = self.passed.iter().find(|(actor, _)| *actor == reader);
        ConsumerGroup {
            last: own.map_or(self.last, |(_, until)| self.last.max(*until)),
            ..self.clone()
        }
    }

    /// Returns this group after `reader` has advanced it to `reached` on a copy with gaps. Its positions stay, so that a whole
    /// copy finds the entries that `reader` lacked.
    pub(crate) fn read_by(&self, reader: ActorId, reached: &ConsumerGroup) -> ConsumerGroup {
        let mut group = ConsumerGroup {
            pending_from: self.pending_from.min(reached.pending_from),
            since: reached.since,
            ordered_after: None,
            ..self.clone()
        };
        group.pass(reader, reached.last);
        group
    }

    /// Returns whether the group has already delivered the entry `id` that `writer` added.
    pub(crate) fn has_passed(&self, id: Id, writer: ActorId) -> bool {
        let mut passed = self.passed.iter();
        id <= self.last || passed.any(|(actor, until)| *actor == writer && id <= *until)
    }

    /// Advances the group past the entry `id`: sets its last delivered id and updates `entries-read`. `len` is the stream's
    /// length.
    pub(crate) fn advance(&mut self, id: Id, log: &Log, len: u64) {
        // When emulating Redis 7.2, ignore deletions between the last delivered id and `id`; 7.2 undercounts `entries-read`.
        let from = if version::is_7_2() { id } else { self.last };
        self.read = match self.read {
            // Increment `entries-read` only if it is reliable. While the group's last delivered id precedes the stream's first
            // entry, a client may have set the count to any value, so recompute it.
            Some(read) if self.last >= log.first && !log.has_gap_behind(from, len) => {
                Some(read.saturating_add(1))
            }
            _ => log
                .added_until(id, len)
                .and_then(|added| i64::try_from(added).ok()),
        };
        self.last = id;
        self.passed.retain(|(_, until)| *until > id);
    }

    /// Returns the number of undelivered entries, if known.
    pub(crate) fn lag(&self, log: &Log, len: u64) -> Option<i64> {
        let added = i64::try_from(log.added).unwrap_or(i64::MAX);
        match self.read {
            _ if added == 0 || len == 0 => Some(0),
            // The group has not reached the stream's first entry, and no later entry was deleted, so the lag equals the stream's
            // length.
            _ if self.last < log.first && log.deleted < log.first => i64::try_from(len).ok(),
            Some(read) if !log.has_gap_behind(self.last, len) => Some(added.saturating_sub(read)),
            _ => log
                .added_until(self.last, len)
                .map(|until| added.saturating_sub(until as i64)),
        }
    }

    /// Records that entry `id` has become pending, by lowering `pending_from` to it if necessary.
    pub(crate) fn hold(&mut self, id: Id) {
        self.pending_from = id.min(self.pending_from);
    }

    /// Records that entry `id` has got another delivery time than that of a new entry.
    pub(crate) fn note_redelivery(&mut self, id: Id) {
        self.hold(id);
        self.ordered_after = self.ordered_after.map(|it| it.max(id));
    }

    /// Records that `delivered` more entries were delivered to the group. Returns whether there have been enough deliveries that
    /// `pending_from` should be recomputed.
    pub(crate) fn is_recheck_due(&mut self, delivered: usize) -> bool {
        self.since = self.since.saturating_add(delivered as u64);
        self.since >= RECHECK_AFTER
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.last.put(&mut out);
        self.pending_from.put(&mut out);
        put_varint(&mut out, self.since);
        put_optional(&mut out, self.read.and_then(|read| read.try_into().ok()));
        for (actor, id) in self
            .ordered_after
            .map(|id| (NO_ACTOR, id))
            .iter()
            .chain(&self.passed)
        {
            out.put_u64(actor.0);
            id.put(&mut out);
        }
        out
    }

    /// Decodes a consumer group's row value.
    pub(crate) fn read(reader: &mut Reader) -> Decoded<ConsumerGroup> {
        let (last, pending_from, since) = (Id::read(reader)?, Id::read(reader)?, reader.varint()?);
        let read = read_optional(reader)?;
        let (mut passed, mut ordered_after) = (SmallVec::new(), None);
        while reader.remaining() > 0 {
            match (ActorId(reader.u64()?), Id::read(reader)?) {
                (NO_ACTOR, id) => ordered_after = Some(id),
                entry => passed.push(entry),
            }
        }
        let read = read.and_then(|read| i64::try_from(read).ok());
        Ok(ConsumerGroup {
            name: Bytes::new(),
            last,
            read,
            passed,
            pending_from,
            since,
            ordered_after,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Consumer {
    /// The time of the last attempted read or claim, in milliseconds since the epoch.
    pub seen: u64,
    /// The time of the last successful read or claim.
    pub active: Option<u64>,
}

impl Consumer {
    /// Merges two concurrent versions of a consumer, keeping the later of each timestamp.
    pub fn join(self, other: Consumer) -> Consumer {
        Consumer {
            seen: self.seen.max(other.seen),
            active: self.active.max(other.active),
        }
    }

    /// Encodes the consumer's row value.
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(&mut out, self.seen);
        put_optional(&mut out, self.active);
        out
    }

    /// Decodes a consumer's row value.
    pub fn read(reader: &mut Reader) -> Decoded<Consumer> {
        Ok(Consumer {
            seen: reader.varint()?,
            active: read_optional(reader)?,
        })
    }
}

/// An entry that was delivered and not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingEntry {
    /// The owning consumer; `None` after `XNACK`.
    pub(crate) consumer: Option<Bytes>,
    /// The last delivery time, in milliseconds since the epoch.
    pub(crate) delivered: u64,
    /// The delivery count.
    pub(crate) times: u64,
}

impl PendingEntry {
    /// The maximum delivery count.
    pub(crate) const MOST_TIMES: u64 = i64::MAX as u64;

    pub(crate) fn owned_by(consumer: &Bytes, delivered: u64, times: u64) -> Self {
        PendingEntry {
            consumer: Some(consumer.clone()),
            delivered,
            times,
        }
    }

    /// Increments a delivery count, saturating at the maximum.
    pub(crate) fn once_more(times: u64) -> u64 {
        times.saturating_add(1).min(Self::MOST_TIMES)
    }

    /// Encodes a pending entry. The consumer's name comes first, because the per-consumer index is derived from it. An entry
    /// released by `XNACK` has an empty name and an extra trailing byte.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let consumer = self.consumer.as_deref().unwrap_or_default();
        let mut out = Vec::with_capacity(consumer.len() + 12);
        put_length_prefixed(&mut out, consumer);
        put_varint(&mut out, self.delivered);
        put_varint(&mut out, self.times);
        out.extend(self.consumer.is_none().then_some(1u8));
        out
    }

    /// Decodes a pending entry's row value.
    pub(crate) fn read(reader: &mut Reader) -> Decoded<PendingEntry> {
        let len = reader.u16()?;
        let consumer = reader.take(len.into())?;
        let (delivered, times) = (reader.varint()?, reader.varint()?);
        Ok(PendingEntry {
            consumer: (reader.remaining() == 0).then_some(consumer),
            delivered,
            times,
        })
    }
}

/// Encodes `None` as 0 and `Some(n)` as `n + 1`.
fn put_optional(out: &mut Vec<u8>, number: Option<u64>) {
    put_varint(out, number.map_or(0, |number| number.saturating_add(1)));
}

fn read_optional(reader: &mut Reader) -> Decoded<Option<u64>> {
    Ok(reader.varint()?.checked_sub(1))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id(ms: u64) -> Id {
        Id::new(ms, 0)
    }

    fn any_group() -> impl Strategy<Value = ConsumerGroup> {
        let passed = proptest::collection::btree_map(1u64..4, 100u64..200, 0..3);
        (0u64..99, proptest::option::of(0i64..99), passed).prop_map(|(last, read, passed)| {
            ConsumerGroup {
                last: id(last),
                read,
                since: last,
                ordered_after: (last % 2 == 0).then(|| id(last)),
                pending_from: id(last / 2),
                name: Bytes::new(),
                passed: passed
                    .into_iter()
                    .map(|(actor, until)| (ActorId(actor), id(until)))
                    .collect(),
            }
        })
    }

    proptest! {
        #[test]
        fn group_consumer_and_pending_encodings_round_trip(group in any_group(), seen: u64, active in proptest::option::of(0u64..99), name: Vec<u8>) {
            prop_assert_eq!(ConsumerGroup::read(&mut Reader::new(group.to_bytes().into())), Ok(group));
            let consumer = Consumer { seen, active };
            prop_assert_eq!(Consumer::read(&mut Reader::new(consumer.to_bytes().into())), Ok(consumer));
            let pending = PendingEntry { consumer: active.map(|_| name.into()), delivered: seen, times: 3 };
            prop_assert_eq!(PendingEntry::read(&mut Reader::new(pending.to_bytes().into())), Ok(pending));
        }

        /// A merged consumer group skips entries that one replica both added and delivered, but never an entry that no replica
        /// could have delivered.
        #[test]
        fn merging_consumer_group_replicas_never_marks_an_undelivered_entry_as_delivered(
            lasts in proptest::collection::vec(1u64..50, 1..4),
            parted in proptest::option::of(0u64..50),
            at in 1u64..60,
        ) {
            let sides: Vec<_> = (1..).zip(&lasts).map(|(actor, last)| (ActorId(actor), ConsumerGroup { last: id(*last), ..ConsumerGroup::default() })).collect();
            let joined = ConsumerGroup::join(&sides, parted.map(id));
            for (actor, side) in &sides {
                prop_assert_eq!(joined.has_passed(id(at), *actor), id(at) <= side.last);
            }
            let known_to_all = lasts.iter().copied().chain(parted).min().unwrap_or_default();
            prop_assert_eq!(joined.has_passed(id(at), ActorId(99)), at <= known_to_all);
            let mut others = sides.clone();
            others.reverse();
            prop_assert_eq!(ConsumerGroup::join(&others, parted.map(id)), joined);
        }

        #[test]
        fn a_reader_with_gaps_passes_only_its_own_entries_for_others(group in any_group(), to in 200u64..300, at in 0u64..400) {
            let (reader, other) = (ActorId(7), ActorId(1));
            let reached = ConsumerGroup { last: id(to), pending_from: id(to), ..group.clone() };
            let stored = group.read_by(reader, &reached);
            prop_assert_eq!(stored.resumed_by(reader).last, id(to));
            prop_assert_eq!(stored.has_passed(id(at), reader), at <= to);
            prop_assert_eq!(stored.has_passed(id(at), other), group.has_passed(id(at), other));
            prop_assert_eq!(stored.pending_from, group.pending_from);
        }

        #[test]
        fn decoding_arbitrary_group_rows_does_not_panic(raw: Vec<u8>) {
            let _ = ConsumerGroup::read(&mut Reader::new(raw.clone().into()));
            let _ = Consumer::read(&mut Reader::new(raw.clone().into()));
            let _ = PendingEntry::read(&mut Reader::new(raw.into()));
        }
    }
}
