//! What a consumer group is made of, and how its rows are named: the group, its consumers, and a row for each entry that was
//! delivered and not acknowledged.
//!
//! Concurrent deliveries leave two versions of a group, and each side has delivered only the
//! entries that it knew. So the merged group resumes at the earlier position, and skips the entries
//! that each side both added and delivered.

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;

use super::id::{ID_BYTES, Id};
use super::log::Log;
use crate::base::codec::{DecodeError, Decoded, Reader, put_varint};
use crate::base::id::ActorId;
use crate::base::version;
use crate::model::Fault;
use crate::model::summarize::{PENDING_ROW, put_name};

const LOG_ROW: u8 = 0;
const GROUP_ROW: u8 = 1;
const CONSUMER_ROW: u8 = 2;
/// The rows of idempotent producers: see `producers.rs`.
pub const WINDOW_ROW: u8 = 4;
pub const TOTALS_ROW: u8 = 5;
pub const QUEUE_ROW: u8 = 6;
pub const PLACE_ROW: u8 = 7;
pub const MESSAGE_ROW: u8 = 8;

/// The name of the log's row.
pub const LOG: &[u8] = &[LOG_ROW];

/// What a row beside the entries is about.
pub enum SideRow {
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
    /// The queue of a producer, or a place in it.
    Queue,
    Message {
        producer: Bytes,
        name: Bytes,
    },
}

impl SideRow {
    /// Takes a row's name apart.
    pub fn parse(name: &Bytes) -> Result<SideRow, Fault> {
        SideRow::read(&mut Reader::new(name.clone()))
            .map_err(|error| Fault::Store(format!("a row of a stream: {error}")))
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
pub fn group_row(group: &[u8]) -> Vec<u8> {
    [&[GROUP_ROW], group].concat()
}

/// How the names of a group's consumers begin.
pub fn consumer_rows(group: &[u8]) -> Vec<u8> {
    rows_of(CONSUMER_ROW, group)
}

/// Whether a row beside the entries is a consumer's.
pub fn is_consumer(name: &[u8]) -> bool {
    name.first() == Some(&CONSUMER_ROW)
}

/// How the names of a group's pending entries begin.
pub fn pending_rows(group: &[u8]) -> Vec<u8> {
    rows_of(PENDING_ROW, group)
}

/// The name of a pending entry's row.
pub fn pending_row(group: &[u8], id: Id) -> Vec<u8> {
    [&pending_rows(group)[..], &id.name()].concat()
}

/// How the names of index rows begin that stand for what a consumer has.
pub fn owned_rows(group: &[u8], consumer: &[u8]) -> Vec<u8> {
    let mut name = Vec::with_capacity(group.len() + consumer.len() + 4 + ID_BYTES);
    put_name(&mut name, group);
    put_name(&mut name, consumer);
    name
}

/// How the names of one kind of rows of a group or a producer begin.
pub fn rows_of(first: u8, owner: &[u8]) -> Vec<u8> {
    let mut name = vec![first];
    put_name(&mut name, owner);
    name
}

/// After this many deliveries, a group's `pending_from` is recomputed.
const RECHECK_AFTER: u64 = if cfg!(test) { 20 } else { 1_000 };

/// A consumer group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConsumerGroup {
    /// Its name, which its row has.
    pub name: Bytes,
    /// The last id that was delivered.
    pub last: Id,
    /// How many entries had been added until that one; none if it is not known.
    pub read: Option<i64>,
    /// Entries after `last` that were delivered already: for each writer, all of its entries up to
    /// an id.
    pub passed: SmallVec<[(ActorId, Id); 0]>,
    /// No entry before this id is pending, so scans can skip the acknowledged ones.
    pub pending_from: Id,
    /// Deliveries since `pending_from` was computed.
    pub since: u64,
}

impl ConsumerGroup {
    /// What versions of several writers come to, if one side may have entries behind `parted` that another did not know of.
    pub fn join(sides: &[(ActorId, ConsumerGroup)], parted: Option<Id>) -> ConsumerGroup {
        let earliest = sides
            .iter()
            .map(|(_, side)| side.last)
            .chain(parted)
            .min()
            .unwrap_or_default();
        match sides {
            [(_, only)] if only.last == earliest => return only.clone(),
            _ => {}
        }
        let mut joined = ConsumerGroup {
            last: earliest,
            ..ConsumerGroup::default()
        };
        joined.pending_from = sides
            .iter()
            .map(|(_, side)| side.pending_from)
            .min()
            .unwrap_or_default();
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
        self.passed.sort();
    }

    /// Whether an entry that `writer` added was delivered.
    pub fn has_passed(&self, id: Id, writer: ActorId) -> bool {
        id <= self.last
            || self
                .passed
                .iter()
                .any(|(actor, until)| *actor == writer && id <= *until)
    }

    /// An entry was delivered, or passed over: the next behind `last`. `len` is that of the stream.
    pub fn advance(&mut self, id: Id, log: &Log, len: u64) {
        // Redis 7.2 overlooks a deleted entry just before this one, and then counts too few.
        let from = if version::is_7_2() { id } else { self.last };
        self.read = match self.read {
            // Before the first entry that is there it may have been told anything.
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

    /// How many entries are still to be delivered; none if that is not known.
    pub fn lag(&self, log: &Log, len: u64) -> Option<i64> {
        let added = i64::try_from(log.added).unwrap_or(i64::MAX);
        match self.read {
            _ if added == 0 || len == 0 => Some(0),
            // Nothing that is there was delivered, and nothing is missing from it.
            _ if self.last < log.first && log.deleted < log.first => i64::try_from(len).ok(),
            Some(read) if !log.has_gap_behind(self.last, len) => Some(added.saturating_sub(read)),
            _ => log
                .added_until(self.last, len)
                .map(|until| added.saturating_sub(until as i64)),
        }
    }

    /// This entry is pending now.
    pub fn hold(&mut self, id: Id) {
        self.pending_from = id.min(self.pending_from);
    }

    /// Counts deliveries, and returns whether `pending_from` is due to be recomputed.
    pub fn is_recheck_due(&mut self, delivered: usize) -> bool {
        self.since = self.since.saturating_add(delivered as u64);
        self.since >= RECHECK_AFTER
    }

    /// The content of its row.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        [self.last, self.pending_from]
            .into_iter()
            .for_each(|id| id.put(&mut out));
        put_varint(&mut out, self.since);
        put_optional(
            &mut out,
            self.read.and_then(|read| u64::try_from(read).ok()),
        );
        for (actor, id) in &self.passed {
            out.put_u64(actor.0);
            id.put(&mut out);
        }
        out
    }

    /// Reads what [`ConsumerGroup::to_bytes`] wrote.
    pub fn read(reader: &mut Reader) -> Decoded<ConsumerGroup> {
        let (last, pending_from, since) = (Id::read(reader)?, Id::read(reader)?, reader.varint()?);
        let read = read_optional(reader)?;
        let mut passed = SmallVec::new();
        while reader.remaining() > 0 {
            passed.push((ActorId(reader.u64()?), Id::read(reader)?));
        }
        let read = read.and_then(|read| i64::try_from(read).ok());
        Ok(ConsumerGroup {
            name: Bytes::new(),
            last,
            read,
            passed,
            pending_from,
            since,
        })
    }
}

/// A consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Consumer {
    /// When it last asked for something, in milliseconds since the epoch.
    pub seen: u64,
    /// When it last got something.
    pub active: Option<u64>,
}

impl Consumer {
    /// Merges two concurrent versions.
    pub fn join(self, other: Consumer) -> Consumer {
        Consumer {
            seen: self.seen.max(other.seen),
            active: self.active.max(other.active),
        }
    }

    /// The content of its row.
    pub fn to_bytes(self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(&mut out, self.seen);
        put_optional(&mut out, self.active);
        out
    }

    /// Reads what [`Consumer::to_bytes`] wrote.
    pub fn read(reader: &mut Reader) -> Decoded<Consumer> {
        Ok(Consumer {
            seen: reader.varint()?,
            active: read_optional(reader)?,
        })
    }
}

/// An entry that was delivered and not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingEntry {
    /// The consumer that holds it; none after `XNACK`.
    pub consumer: Option<Bytes>,
    /// When it was last delivered, in milliseconds since the epoch.
    pub delivered: u64,
    /// How often.
    pub times: u64,
}

impl PendingEntry {
    /// The most deliveries that are counted.
    pub const MOST_TIMES: u64 = i64::MAX as u64;

    /// The count of deliveries after one more.
    pub fn once_more(times: u64) -> u64 {
        times.saturating_add(1).min(Self::MOST_TIMES)
    }

    /// The content of its row. It begins with the consumer, by whom an index row is named. A released entry has the empty name
    /// there, and one more byte at the end, which 0.2.0 ignores.
    pub fn to_bytes(&self) -> Vec<u8> {
        let consumer = self.consumer.as_deref().unwrap_or_default();
        let mut out = Vec::with_capacity(consumer.len() + 12);
        put_name(&mut out, consumer);
        put_varint(&mut out, self.delivered);
        put_varint(&mut out, self.times);
        out.extend(self.consumer.is_none().then_some(1u8));
        out
    }

    /// Reads what [`PendingEntry::to_bytes`] wrote.
    pub fn read(reader: &mut Reader) -> Decoded<PendingEntry> {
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

/// 0 for none, else the number plus one.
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
        let passed = proptest::collection::btree_map(0u64..3, 100u64..200, 0..3);
        (0u64..99, proptest::option::of(0i64..99), passed).prop_map(|(last, read, passed)| {
            ConsumerGroup {
                last: id(last),
                read,
                since: last,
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
        fn rows_survive_their_encoding(group in any_group(), seen: u64, active in proptest::option::of(0u64..99), name: Vec<u8>) {
            prop_assert_eq!(ConsumerGroup::read(&mut Reader::new(group.to_bytes().into())), Ok(group));
            let consumer = Consumer { seen, active };
            prop_assert_eq!(Consumer::read(&mut Reader::new(consumer.to_bytes().into())), Ok(consumer));
            let pending = PendingEntry { consumer: active.map(|_| name.into()), delivered: seen, times: 3 };
            prop_assert_eq!(PendingEntry::read(&mut Reader::new(pending.to_bytes().into())), Ok(pending));
        }

        /// What some side delivered of its own entries is passed over; what no side can have delivered is not.
        #[test]
        fn joined_sides_have_passed_what_each_had_of_its_own_and_nothing_unseen(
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
        fn any_bytes_are_rows_or_errors(raw: Vec<u8>) {
            let _ = ConsumerGroup::read(&mut Reader::new(raw.clone().into()));
            let _ = Consumer::read(&mut Reader::new(raw.clone().into()));
            let _ = PendingEntry::read(&mut Reader::new(raw.into()));
        }
    }
}
