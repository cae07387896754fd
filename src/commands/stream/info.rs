//! `XINFO`: reports on streams, consumer groups and consumers.

use super::group::ConsumerGroup;
use super::id::Id;
use super::opened::{Opened, PendingPages, Way};
use super::producers::Producers;
use super::{entries, no_such_group, signed};
use crate::core::call::{Call, int, int_reply};
use crate::core::errors::{Answer, CommandError, NO_SUCH_KEY, misused};
use redynamo_base::version;
use redynamo_model::{Fault, View};
use redynamo_resp::Reply;

/// Redis' default number of entries per radix tree node, used to estimate `radix-tree-keys`.
const BLOCK: u64 = 100;

/// The default `COUNT` of `XINFO STREAM FULL`.
const SHOWN: u64 = 10;

fn existing<'k>(call: &Call<'k>, view: &mut View) -> Result<Opened<'k>, CommandError> {
    Opened::read(view, call.arg(2))?.ok_or(NO_SUCH_KEY.into())
}

pub(super) fn consumers(call: &Call, view: &mut View) -> Answer {
    let (stream, name, now) = (existing(call, view)?, call.arg(3), signed(view.now()));
    let group = stream
        .group(view, name)?
        .ok_or_else(|| no_such_group(call.arg(2), name))?;
    let mut shown = Vec::new();
    for (name, consumer, pending) in stream.counted_consumers(view, &group)? {
        let inactive = consumer.active.map_or(-1, |at| now - signed(at));
        shown.push(Reply::map([
            ("name", Reply::Bulk(name)),
            ("pending", int_reply(pending)),
            ("idle", Reply::Int((now - signed(consumer.seen)).max(0))),
            ("inactive", Reply::Int(inactive)),
        ]));
    }
    Ok(Reply::Array(shown))
}

pub(super) fn groups(call: &Call, view: &mut View) -> Answer {
    let stream = existing(call, view)?;
    let mut shown = Vec::new();
    for group in stream.groups(view)? {
        let count = stream.count_consumers(view, &group)?;
        let pending = stream.count_pending(view, &group)?;
        let [read, lag] = progress(&stream, &group);
        shown.push(Reply::map([
            ("name", Reply::Bulk(group.name)),
            ("consumers", int_reply(count)),
            ("pending", int_reply(pending)),
            ("last-delivered-id", group.last.reply()),
            ("entries-read", read),
            ("lag", lag),
        ]));
    }
    Ok(Reply::Array(shown))
}

/// The `entries-read` and `lag` of a group.
fn progress(stream: &Opened, group: &ConsumerGroup) -> [Reply; 2] {
    [group.read, group.lag(&stream.log, stream.len)]
        .map(|count| count.map_or(Reply::Nil, Reply::Int))
}

pub(super) fn stream(call: &Call, view: &mut View) -> Answer {
    let stream = existing(call, view)?;
    let mut rest = call.cursor(3);
    if rest.rest().is_empty() {
        let fields = itself(view, &stream)?.into_iter();
        return Ok(Reply::map(fields.chain(ends(view, &stream)?)));
    }
    let (full, count) = (rest.take("FULL"), rest.take("COUNT"));
    let count = match rest.rest() {
        [] if full && !count => SHOWN,
        [count_of] if full && count => match int(count_of)? {
            0 => u64::MAX,
            count => u64::try_from(count).unwrap_or(SHOWN),
        },
        _ => return Err(misused(call)),
    };
    let shown = entries(view, &stream, (Id::MIN, Id::MAX), Way::Up, count)?;
    let mut groups = Vec::new();
    for group in stream.groups(view)? {
        groups.push(full_group(view, &stream, &group, count)?);
    }
    let more = [
        ("entries", Reply::Array(shown)),
        ("groups", Reply::Array(groups)),
    ];
    Ok(Reply::map(itself(view, &stream)?.into_iter().chain(more)))
}

/// Returns the fields common to `XINFO STREAM` with and without `FULL`.
fn itself(view: &mut View, stream: &Opened) -> Result<Vec<(&'static str, Reply)>, Fault> {
    let (log, blocks) = (&stream.log, stream.len.div_ceil(BLOCK));
    let mut fields = vec![
        ("length", int_reply(stream.len)),
        ("radix-tree-keys", int_reply(blocks)),
        ("radix-tree-nodes", int_reply(blocks + 1)),
        ("last-generated-id", log.last.reply()),
        ("max-deleted-entry-id", log.deleted.reply()),
        ("entries-added", int_reply(log.added)),
        ("recorded-first-entry-id", log.first.reply()),
    ];
    if !version::is_7_2() {
        let producers = Producers::of(view, stream)?;
        let (active, messages) = producers.count(view)?;
        let counts = [
            ("idmp-duration", producers.window.seconds),
            ("idmp-maxsize", producers.window.size),
            ("pids-tracked", active),
            ("iids-tracked", messages),
            ("iids-added", producers.totals.added),
            ("iids-duplicates", producers.totals.duplicates),
        ];
        fields.extend(counts.map(|(name, count)| (name, int_reply(count))));
    }
    Ok(fields)
}

fn ends(view: &mut View, stream: &Opened) -> Result<[(&'static str, Reply); 3], CommandError> {
    let groups = stream.groups(view)?.len() as u64;
    let mut end = |way| {
        let found = entries(view, stream, (Id::MIN, Id::MAX), way, 1)?;
        Ok::<_, CommandError>(found.into_iter().next().unwrap_or(Reply::Nil))
    };
    let (first, last) = (end(Way::Up)?, end(Way::Down)?);
    Ok([
        ("groups", int_reply(groups)),
        ("first-entry", first),
        ("last-entry", last),
    ])
}

fn full_group(view: &mut View, stream: &Opened, group: &ConsumerGroup, count: u64) -> Answer {
    let pending = pending_of(view, stream, group, None, count)?;
    let mut consumers = Vec::new();
    for (consumer, known, owned) in stream.counted_consumers(view, group)? {
        let own = pending_of(view, stream, group, Some(&consumer), count)?;
        consumers.push(Reply::map([
            ("name", Reply::Bulk(consumer)),
            ("seen-time", int_reply(known.seen)),
            ("active-time", Reply::Int(known.active.map_or(-1, signed))),
            ("pel-count", int_reply(owned)),
            ("pending", own),
        ]));
    }
    let [read, lag] = progress(stream, group);
    let mut fields = vec![
        ("name", Reply::Bulk(group.name.clone())),
        ("last-delivered-id", group.last.reply()),
        ("entries-read", read),
        ("lag", lag),
        ("pel-count", int_reply(stream.count_pending(view, group)?)),
    ];
    if !version::is_7_2() {
        let released = stream.count_released(view, group)?;
        fields.push(("nacked-count", int_reply(released)));
    }
    fields.extend([("pending", pending), ("consumers", Reply::Array(consumers))]);
    Ok(Reply::map(fields))
}

/// Lists up to `count` pending entries of a group. With `consumer`, lists only that consumer's entries and omits its name.
fn pending_of(
    view: &mut View,
    stream: &Opened,
    group: &ConsumerGroup,
    consumer: Option<&bytes::Bytes>,
    count: u64,
) -> Result<Reply, Fault> {
    let mut shown = Vec::new();
    let mut pages = PendingPages::new(group, consumer, Id::MIN, count);
    while (shown.len() as u64) < count
        && let Some(page) = pages.next(view, stream)?
    {
        let left = usize::try_from(count).unwrap_or(usize::MAX) - shown.len();
        for (id, pending) in page.into_iter().take(left) {
            let owner = consumer
                .is_none()
                .then(|| Reply::Bulk(pending.consumer.unwrap_or_default()));
            let history = [pending.delivered, pending.times].map(int_reply);
            let parts = [id.reply()].into_iter().chain(owner).chain(history);
            shown.push(Reply::array(parts));
        }
    }
    Ok(Reply::Array(shown))
}
