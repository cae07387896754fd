//! Idempotent producers: the deduplication state of `XADD IDMP`, and the commands `XCFGSET` and `XIDMPRECORD`.
//!
//! | row and its key | value |
//! |---|---|
//! | message: producer, message name | the id of the stream entry |
//! | queue: producer | the numbers of the first and next queue slots |
//! | place (queue slot): producer, number | the entry id and message name |
//! | totals | the counters for `XINFO`, and the cursor of the cleanup sweep |
//! | window | the limits set by `XCFGSET` |
//!
//! An `XADD` touches only a few rows, regardless of the deduplication window's size. Expired messages are ignored. Their rows are
//! deleted on the producer's next `XADD`, or by the sweep that each new producer triggers.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use super::group::{MESSAGE_ROW, PLACE_ROW, QUEUE_ROW, SideRow, TOTALS_ROW, WINDOW_ROW, rows_of};
use super::id::Id;
use super::opened::{Opened, sides_of};
use crate::core::call::Call;
use crate::core::errors::{Answer, NO_SUCH_KEY, SYNTAX};
use redynamo_base::codec::{Reader, put_varint};
use redynamo_base::kind::RowTag;
use redynamo_base::type_settings::IdempotencyWindow;
use redynamo_model::{Draft, Element, ElementRange, Fault, KeyReader};
use redynamo_resp::Reply;

/// How many existing producers have their expired messages removed for each new idempotent producer. More than one, so that
/// abandoned producers are removed faster than new ones appear.
const SWEPT: usize = 3;

/// A stream's deduplication state for idempotent producers (`XADD IDMP`).
pub(super) struct Producers<'s> {
    stream: &'s Opened<'s>,
    pub(crate) window: IdempotencyWindow,
    pub(crate) totals: Totals,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(crate) added: u64,
    pub(crate) duplicates: u64,
    /// The id of the producer at which the next cleanup of expired deduplication records resumes.
    sweep_from: Bytes,
}

impl<'s> Producers<'s> {
    pub(crate) fn of(reader: &mut impl KeyReader, stream: &'s Opened<'s>) -> Result<Self, Fault> {
        let window = stream.side(reader, &[WINDOW_ROW], window_of)?;
        let totals = stream.side(reader, &[TOTALS_ROW], totals_of)?;
        Ok(Producers {
            stream,
            window: window.unwrap_or_default(),
            totals: totals.unwrap_or_default(),
        })
    }

    /// Returns the entry id of a producer's message, if the message is still in the deduplication window.
    pub(crate) fn find(
        &self,
        reader: &mut impl KeyReader,
        producer: &[u8],
        name: &[u8],
    ) -> Result<Option<Id>, Fault> {
        let row = message_row(producer, name);
        let id = self.stream.side(reader, &row, message_of)?;
        Ok(id.filter(|id| is_recent(*id, self.window, reader.now())))
    }

    /// Records a producer's message for deduplication. The message must not be a duplicate.
    pub(crate) fn record(
        &mut self,
        draft: &mut Draft,
        producer: &[u8],
        name: &[u8],
        id: Id,
    ) -> Result<(), Fault> {
        let stream = self.stream;
        let known = stream.side(draft, &queue_row(producer), queue_of)?;
        if known.is_none() {
            self.sweep(draft)?;
        }
        let places = known.unwrap_or_default();
        let mut data = Vec::new();
        id.put(&mut data);
        let place = place_row(producer, places.end);
        stream.put_side(draft, &place, [&data[..], name].concat())?;
        stream.put_side(draft, &message_row(producer, name), data)?;
        let left =
            self.forget_oldest(draft, producer, places.start..places.end.saturating_add(1))?;
        self.put_queue(draft, producer, left)?;
        self.totals.added = self.totals.added.saturating_add(1);
        self.put_totals(draft)
    }

    pub(crate) fn put_totals(&self, draft: &mut Draft) -> Result<(), Fault> {
        let mut data = pair(self.totals.added, self.totals.duplicates);
        data.extend_from_slice(&self.totals.sweep_from);
        self.stream.put_side(draft, &[TOTALS_ROW], data)
    }

    /// Returns the number of producers with messages in the deduplication window, and the number of those messages.
    pub(crate) fn count(&self, reader: &mut impl KeyReader) -> Result<(u64, u64), Fault> {
        let (mut producers, mut messages, now) = (BTreeSet::new(), 0, reader.now());
        self.stream.each_side(reader, &[MESSAGE_ROW], |_, row| {
            if let SideRow::Message { producer, .. } = SideRow::parse(&row.name)?
                && is_recent(message_of(row, now)?, self.window, now)
            {
                producers.insert(producer);
                messages += 1;
            }
            Ok(())
        })?;
        Ok((producers.len() as u64, messages))
    }

    /// Removes a producer's messages that have left the deduplication window. `places` holds the sequence numbers of
    /// its remembered messages, oldest first; returns those that remain.
    fn forget_oldest(
        &self,
        draft: &mut Draft,
        producer: &[u8],
        mut places: Range<u64>,
    ) -> Result<Range<u64>, Fault> {
        while !places.is_empty() {
            let place = place_row(producer, places.start);
            // A position in the producer's deduplication queue can hold several messages, if both sides of a network partition
            // wrote it.
            let messages = self
                .stream
                .sides(draft, &place, |it| Ok((Id::read(it)?, it.rest())))?;
            if messages.is_empty() {
                places.start = self.next_place(draft, producer, &places)?;
                continue;
            }
            let has_recent = messages
                .iter()
                .any(|(_, (id, _))| is_recent(*id, self.window, draft.now()));
            if has_recent && places.end - places.start <= self.window.size {
                break;
            }
            for (_, (id, name)) in messages {
                let row = message_row(producer, &name);
                // Delete the deduplication row only if it still refers to this stream entry: a later `XADD` may have reused the
                // idempotency id.
                if self.stream.side(draft, &row, message_of)? == Some(id) {
                    self.stream.remove_side(draft, &row)?;
                }
            }
            self.stream.remove_side(draft, &place)?;
            places.start += 1;
        }
        Ok(places)
    }

    /// Returns the next occupied position in a producer's message queue. Many positions can be empty if one side of a network
    /// partition restarted the queue's numbering.
    fn next_place(
        &self,
        draft: &mut Draft,
        producer: &[u8],
        places: &Range<u64>,
    ) -> Result<u64, Fault> {
        let (mut next, rows) = (places.end, rows_of(PLACE_ROW, producer));
        self.stream
            .beside(draft, RowTag::STREAM_SIDE, &rows, Id::MIN, |name, _| {
                let number = name.first_chunk().map_or(0, |it| u64::from_be_bytes(*it));
                if number <= places.start {
                    return Ok(ControlFlow::Continue(()));
                }
                next = next.min(number);
                Ok(ControlFlow::Break(()))
            })?;
        Ok(next)
    }

    /// Removes the expired deduplication records of up to `SWEPT` producers, continuing where the previous call stopped.
    fn sweep(&mut self, draft: &mut Draft) -> Result<(), Fault> {
        let from = queue_row(&self.totals.sweep_from);
        let span = ElementRange::new(&from, Some(&[QUEUE_ROW + 1]));
        let Opened { key, held, .. } = *self.stream;
        let (rows, next) = draft.read_page_with_tag(key, held, RowTag::STREAM_SIDE, span, SWEPT)?;
        let producer_of = |name: &[u8]| Bytes::copy_from_slice(name.get(1..).unwrap_or_default());
        for row in rows {
            let (producer, places) = (producer_of(&row.name), queue_of(&row, draft.now())?);
            let left = self.forget_oldest(draft, &producer, places.clone())?;
            if left != places {
                self.put_queue(draft, &producer, left)?;
            }
        }
        self.totals.sweep_from = next.as_deref().map(producer_of).unwrap_or_default();
        Ok(())
    }

    fn put_queue(
        &self,
        draft: &mut Draft,
        producer: &[u8],
        places: Range<u64>,
    ) -> Result<(), Fault> {
        if places.is_empty() {
            self.stream.remove_side(draft, &queue_row(producer))
        } else {
            self.stream
                .put_side(draft, &queue_row(producer), pair(places.start, places.end))
        }
    }
}

fn queue_row(producer: &[u8]) -> Vec<u8> {
    [&[QUEUE_ROW], producer].concat()
}

fn place_row(producer: &[u8], number: u64) -> Vec<u8> {
    [&rows_of(PLACE_ROW, producer)[..], &number.to_be_bytes()].concat()
}

fn message_row(producer: &[u8], name: &[u8]) -> Vec<u8> {
    [&rows_of(MESSAGE_ROW, producer)[..], name].concat()
}

fn pair(first: u64, second: u64) -> Vec<u8> {
    let mut data = Vec::new();
    put_varint(&mut data, first);
    put_varint(&mut data, second);
    data
}

/// Decodes each version of a row as two varints and the remaining bytes.
fn pairs_of(row: &Element, now: u64) -> Result<impl Iterator<Item = (u64, u64, Bytes)>, Fault> {
    let sides = sides_of(row, now, |it: &mut Reader| {
        Ok((it.varint()?, it.varint()?, it.rest()))
    })?;
    Ok(sides.into_iter().map(|(_, side)| side))
}

/// Decodes the deduplication window. Concurrent versions merge to the longest duration and the largest size.
pub(super) fn window_of(row: &Element, now: u64) -> Result<IdempotencyWindow, Fault> {
    let (seconds, size) = pairs_of(row, now)?.fold((1, 1), |(a, b), it| (it.0.max(a), it.1.max(b)));
    Ok(IdempotencyWindow { seconds, size })
}

pub(super) fn totals_of(row: &Element, now: u64) -> Result<Totals, Fault> {
    let (added, duplicates, sweep_from) = pairs_of(row, now)?.max().unwrap_or_default();
    Ok(Totals {
        added,
        duplicates,
        sweep_from,
    })
}

fn queue_of(row: &Element, now: u64) -> Result<Range<u64>, Fault> {
    let sides = pairs_of(row, now)?.map(|(start, end, _)| start..end);
    Ok(sides
        .reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))
        .unwrap_or_default())
}

pub(super) fn message_of(row: &Element, now: u64) -> Result<Id, Fault> {
    let ids = sides_of(row, now, Id::read)?.into_iter().map(|(_, id)| id);
    Ok(ids.max().unwrap_or_default())
}

pub(super) fn is_recent(id: Id, window: IdempotencyWindow, now: u64) -> bool {
    id.ms().saturating_add(window.seconds.saturating_mul(1000)) > now
}

/// Computes the message id for `IDMPAUTO`, independent of field order. It must match Redis' hash, which RDB files contain.
pub fn automatic_name(fields: &[Bytes]) -> Bytes {
    let (mut sums, mut parity) = ([0u64; 2], 0u128);
    let halves = |hash: u128| [hash as u64, (hash >> 64) as u64];
    for [field, value] in fields.as_chunks::<2>().0 {
        let mut hasher = Xxh3::new();
        hasher.update(field);
        hasher.update(&(field.len() as u64).to_le_bytes());
        hasher.update(value);
        let hash = hasher.digest128();
        sums = [0, 1].map(|at| sums[at].wrapping_add(halves(hash)[at]));
        parity ^= hash;
    }
    let half = |at: usize| (sums[at] ^ halves(parity)[1 - at].rotate_left(1)).to_le_bytes();
    [half(0), half(1)].concat().into()
}

pub(super) fn xcfgset(call: &Call, draft: &mut Draft) -> Answer {
    let stream = Opened::change(draft, call.arg(1))?.ok_or(NO_SUCH_KEY)?;
    let (mut seconds, mut size, mut rest) = (None, None, call.cursor(2));
    if rest.rest().is_empty() {
        return Err("ERR At least one parameter must be specified".into());
    }
    while rest.rest().len() > 1 {
        let name = rest.take_any(&["IDMP-DURATION", "IDMP-MAXSIZE"]);
        let name = name.ok_or(SYNTAX)?;
        let (value, range, unit) = match name {
            "IDMP-DURATION" => (&mut seconds, IdempotencyWindow::SECONDS, "seconds"),
            _ => (&mut size, IdempotencyWindow::SIZES, "entries"),
        };
        if value.is_some() {
            return Err(format!("ERR {name} specified multiple times").into());
        }
        *value = u64::try_from(rest.expect_int()?)
            .ok()
            .filter(|it| range.contains(it));
        if value.is_none() {
            return Err(format!("ERR {name} must be between 1 and {} {unit}", range.end()).into());
        }
    }
    rest.finish()?;
    let before = Producers::of(draft, &stream)?.window;
    let window = IdempotencyWindow {
        seconds: seconds.unwrap_or(before.seconds),
        size: size.unwrap_or(before.size),
    };
    if window != before {
        stream.put_window(draft, window)?;
        for rows in [QUEUE_ROW, PLACE_ROW, MESSAGE_ROW] {
            stream.remove_rows(draft, &[rows])?;
        }
    }
    Ok(Reply::ok())
}

pub(super) fn xidmprecord(call: &Call, draft: &mut Draft) -> Answer {
    let (producer, name, id) = (call.arg(2), call.arg(3), Id::parse(call.arg(4), 0)?);
    if producer.is_empty() {
        return Err("ERR producer ID must be non-empty".into());
    }
    if name.is_empty() {
        return Err("ERR idempotent ID must be non-empty".into());
    }
    let stream = Opened::change(draft, call.arg(1))?.ok_or(NO_SUCH_KEY)?;
    stream
        .entry(draft, id)?
        .ok_or("ERR No such message in stream")?;
    let mut producers = Producers::of(draft, &stream)?;
    match producers.find(draft, producer, name)? {
        None => producers.record(draft, producer, name, id)?,
        Some(known) if known == id => {}
        Some(_) => {
            return Err(
                "ERR IID already exists for this producer with a different stream ID".into(),
            );
        }
    }
    Ok(Reply::ok())
}
