//! Converts between a stream's rows and its RDB value.

use bytes::Bytes;

use super::group::{Consumer, ConsumerGroup, PendingEntry, SideRow};
use super::id::Id;
use super::log::Log;
use super::opened::{
    Opened, WriteOrder, consumer_of, field_texts, pending_of, sides_of, write_order,
};
use super::producers::{Producers, Totals, is_recent, message_of, totals_of, window_of};
use crate::CommandError;
use crate::core::errors::BAD_FORMAT;
use redynamo_base::kind::{Kind, RowTag};
use redynamo_base::sort::IndirectSort;
use redynamo_base::type_settings::IdempotencyWindow;
use redynamo_model::{Draft, Element, Fault, View};
use redynamo_rdb::write::{
    ConsumerState, Delivery, EncodedValue, GroupState, RdbVersion, StreamState, StreamWriter,
};
use redynamo_rdb::{Item, StreamId};

/// Encodes a stream from its rows in storage order: entries, metadata, groups, consumers, pending entries, producers.
pub(crate) struct StreamEncoder {
    writer: StreamWriter,
    state: StreamState,
    /// If the stream was written concurrently on several replicas, the entry id after which they may differ. Consumer groups are
    /// moved back to this id, so that they miss no entry.
    parted: Option<Id>,
    /// Entries released by `XNACK`, with their groups. They are sorted into write order at the end.
    released: Vec<(WriteOrder, Bytes, Delivery)>,
}

impl StreamEncoder {
    /// Creates an encoder that uses at most RDB version `newest`.
    pub(crate) fn new(newest: RdbVersion) -> StreamEncoder {
        StreamEncoder {
            writer: StreamWriter::new(newest),
            state: StreamState::default(),
            parted: None,
            released: Vec::new(),
        }
    }

    /// Adds the next row. Skips rows of deleted groups, which concurrent changes can leave behind.
    pub(crate) fn add(&mut self, tag: RowTag, row: &Element, now: u64) -> Result<(), Fault> {
        if tag != RowTag::STREAM_SIDE {
            let fields: Vec<Bytes> = field_texts(&row.visible_value(now)).collect();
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
                let state = GroupState {
                    last: group.last.into(),
                    read,
                    ..GroupState::default()
                };
                groups.insert(name, state);
            }
            SideRow::Consumer { group, name } => {
                let Some(group) = groups.get_mut(&group) else {
                    return Ok(());
                };
                let consumer = consumer_of(row, now)?;
                let state = ConsumerState {
                    seen_ms: consumer.seen,
                    active_ms: consumer.active,
                    pending: Vec::new(),
                };
                group.consumers.insert(name, state);
            }
            SideRow::Pending { group: name, id } => {
                let Some(group) = groups.get_mut(&name) else {
                    return Ok(());
                };
                let pending = pending_of(row, now)?;
                let delivery = Delivery {
                    id: id.into(),
                    at_ms: pending.delivered,
                    count: pending.times,
                };
                match pending.consumer {
                    Some(consumer) => {
                        let consumer = group.consumers.entry(consumer).or_default();
                        consumer.pending.push(delivery);
                    }
                    None => self.released.push((write_order(row), name, delivery)),
                }
            }
            SideRow::Window => self.state.window = window_of(row, now)?,
            SideRow::Totals => {
                let totals = totals_of(row, now)?;
                self.state.message_totals = [totals.added, totals.duplicates];
            }
            SideRow::Queue => {}
            SideRow::Message { producer, name } => {
                let id = message_of(row, now)?;
                if is_recent(id, self.state.window, now) {
                    let messages = self.state.producers.entry(producer).or_default();
                    messages.insert((id.into(), name));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> EncodedValue {
        self.released.sort_indirect_by_key(|(order, ..)| *order);
        for (_, group, delivery) in self.released {
            let group = self.state.groups.entry(group).or_default();
            group.released.push(delivery);
        }
        self.writer.finish(self.state)
    }
}

/// Returns whether the key is a stream that only Redis 8.8's encoding can represent in full.
pub(crate) fn needs_redis_8(view: &mut View, key: &[u8]) -> Result<bool, Fault> {
    if view.kind(key)? != Some(Kind::Stream) {
        return Ok(false);
    }
    let Some(stream) = Opened::read(view, key)? else {
        return Ok(false);
    };
    for group in stream.groups(view)? {
        if stream.count_released(view, &group)? > 0 {
            return Ok(true);
        }
    }
    let producers = Producers::of(view, &stream)?;
    Ok(producers.window != IdempotencyWindow::default() || producers.totals != Totals::default())
}

/// Decodes and merges the versions of a stream's metadata row. Also returns the entry id at which they diverged, if any.
pub(super) fn log_of(row: &Element, now: u64) -> Result<(Log, Option<Id>), Fault> {
    let sides = sides_of(row, now, Log::read)?;
    let sides: Vec<Log> = sides.into_iter().map(|(_, log)| log).collect();
    Ok(Log::join(&sides))
}

impl From<StreamId> for Id {
    fn from(id: StreamId) -> Id {
        Id::new(id.ms, id.seq)
    }
}

/// Restores a stream to a key that does not exist. For a payload from before Redis 7, each group's `entries-read` is estimated.
pub(crate) fn restore_stream(
    draft: &mut Draft,
    key: &[u8],
    items: impl Iterator<Item = Result<Item, CommandError>>,
    lacks_counters: bool,
) -> Result<(), CommandError> {
    let mut stream = Opened::begin(draft, key)?;
    let mut group = ConsumerGroup::default();
    let mut consumer = None;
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
                consumer = Some(name);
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
            Item::Released => consumer = None,
            Item::Window(window) => stream.put_window(draft, window)?,
            Item::Message { producer, name, id } => {
                let mut producers = Producers::of(draft, &stream)?;
                if producers.find(draft, &producer, &name)?.is_none() {
                    producers.record(draft, &producer, &name, id.into())?;
                }
            }
            Item::MessageTotals {
                added: 0,
                duplicates: 0,
            } => {}
            Item::MessageTotals { added, duplicates } => {
                let mut producers = Producers::of(draft, &stream)?;
                producers.totals.added = counter(added)?;
                producers.totals.duplicates = counter(duplicates)?;
                producers.put_totals(draft)?;
            }
            _ => return Err(BAD_FORMAT.into()),
        }
    }
    Ok(())
}

/// Rejects a count that does not fit a RESP integer.
fn counter(count: u64) -> Result<u64, CommandError> {
    i64::try_from(count).map_err(|_| BAD_FORMAT)?;
    Ok(count)
}
