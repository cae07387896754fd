//! A stream's rows as an RDB value, and back.

use bytes::Bytes;

use super::group::{Consumer, ConsumerGroup, PendingEntry, SideRow};
use super::id::Id;
use super::log::Log;
use super::opened::{Opened, field_texts, pending_of, sides_of};
use crate::base::kind::Tag;
use crate::commands::CommandError;
use crate::commands::core::errors::BAD_FORMAT;
use crate::model::{Draft, Element, Fault};
use crate::rdb::write::{
    ConsumerState, Delivery, EncodedValue, GroupState, RdbVersion, StreamState, StreamWriter,
};
use crate::rdb::{Item, StreamId};

/// Takes the rows of a stream in their stored order: entries, log, groups, consumers, pending entries.
pub struct StreamEncoder {
    writer: StreamWriter,
    state: StreamState,
    /// The id at which concurrent writers of the stream diverged. Groups resume there, so that they
    /// miss no entry.
    parted: Option<Id>,
}

impl StreamEncoder {
    /// An encoder for no newer version than `newest`.
    pub fn new(newest: RdbVersion) -> StreamEncoder {
        StreamEncoder {
            writer: StreamWriter::new(newest),
            state: StreamState::default(),
            parted: None,
        }
    }

    /// Takes the next row. Concurrent changes can leave rows of a group that is gone; those are passed over.
    pub fn add(&mut self, tag: Tag, row: &Element, now: u64) -> Result<(), Fault> {
        if tag != Tag::STREAM_SIDE {
            let fields: Vec<Bytes> = field_texts(&row.text(now)).collect();
            self.writer.entry(Id::of_name(&row.name).into(), &fields);
            return Ok(());
        }
        let groups = &mut self.state.groups;
        match SideRow::parse(&row.name)? {
            SideRow::Log => {
                let (log, parted) = log_of(row, now)?;
                self.parted = parted;
                self.state.last = log.last.into();
                self.state.deleted = log.deleted.into();
                self.state.added = log.added;
            }
            SideRow::Group(name) => {
                let group =
                    ConsumerGroup::join(&sides_of(row, now, ConsumerGroup::read)?, self.parted);
                let read = group.read.and_then(|read| u64::try_from(read).ok());
                groups.insert(
                    name,
                    GroupState {
                        last: group.last.into(),
                        read,
                        ..GroupState::default()
                    },
                );
            }
            SideRow::Consumer { group, name } => {
                let Some(group) = groups.get_mut(&group) else {
                    return Ok(());
                };
                let sides = sides_of(row, now, Consumer::read)?
                    .into_iter()
                    .map(|(_, consumer)| consumer);
                let Consumer { seen, active } = sides.reduce(Consumer::join).unwrap_or_default();
                group.consumers.insert(
                    name,
                    ConsumerState {
                        seen_ms: seen,
                        active_ms: active,
                        pending: Vec::new(),
                    },
                );
            }
            SideRow::Pending { group, id } => {
                let Some(group) = groups.get_mut(&group) else {
                    return Ok(());
                };
                let PendingEntry {
                    consumer,
                    delivered,
                    times,
                } = pending_of(row, now)?;
                let delivery = Delivery {
                    id: id.into(),
                    at_ms: delivered,
                    count: times,
                };
                group
                    .consumers
                    .entry(consumer)
                    .or_default()
                    .pending
                    .push(delivery);
            }
        }
        Ok(())
    }

    /// The value.
    pub fn finish(self) -> EncodedValue {
        self.writer.finish(&self.state)
    }
}

/// [`Log::join`] of the versions of a row.
pub(super) fn log_of(row: &Element, now: u64) -> Result<(Log, Option<Id>), Fault> {
    let sides: Vec<Log> = sides_of(row, now, Log::read)?
        .into_iter()
        .map(|(_, log)| log)
        .collect();
    Ok(Log::join(&sides))
}

impl From<StreamId> for Id {
    fn from(id: StreamId) -> Id {
        Id::new(id.ms, id.seq)
    }
}

/// Writes a stream under a key that is absent. For a payload that `lacks_counters`, what groups have read is estimated.
pub fn restore_stream(
    draft: &mut Draft,
    key: &[u8],
    items: impl Iterator<Item = Result<Item, CommandError>>,
    lacks_counters: bool,
) -> Result<(), CommandError> {
    let mut stream = Opened::begin(draft, key)?;
    let mut group = ConsumerGroup::default();
    let mut consumer = Bytes::new();
    for item in items {
        match item? {
            Item::Entry { id, fields } => stream.add(draft, id.into(), &fields)?,
            Item::StreamState {
                last_id,
                max_deleted,
                entries_added,
            } => {
                stream.log.last = last_id.into();
                stream.log.deleted = max_deleted.into();
                stream.log.added = counter(entries_added)?.max(stream.len);
                stream.put_log(draft)?;
            }
            Item::Group {
                name,
                last_id,
                entries_read,
            } => {
                if stream.group(draft, &name)?.is_some() {
                    return Err(BAD_FORMAT.into());
                }
                let last = last_id.into();
                let read = if lacks_counters {
                    stream.log.added_until(last, stream.len)
                } else {
                    entries_read
                };
                group = ConsumerGroup {
                    name,
                    last,
                    read: read.and_then(|read| read.try_into().ok()),
                    ..ConsumerGroup::default()
                };
                stream.put_group(draft, &group)?;
            }
            Item::Consumer { name, seen, active } => {
                stream.put_consumer(draft, &group, &name, Consumer { seen, active })?;
                consumer = name;
            }
            Item::Pending {
                id,
                delivered,
                deliveries,
            } => {
                let pending = PendingEntry {
                    consumer: consumer.clone(),
                    delivered,
                    times: counter(deliveries)?,
                };
                stream.put_pending(draft, &group, id.into(), &pending)?;
            }
            Item::Omitted(_) => {}
            _ => return Err(BAD_FORMAT.into()),
        }
    }
    Ok(())
}

/// Refuses a count that no reply could state.
fn counter(count: u64) -> Result<u64, CommandError> {
    if i64::try_from(count).is_ok() {
        Ok(count)
    } else {
        Err(BAD_FORMAT.into())
    }
}
