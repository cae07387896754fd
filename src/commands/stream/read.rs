//! `XREAD` and `XREADGROUP`, which read stream entries directly or through a consumer group.

use std::time::Duration;

use bytes::Bytes;

use super::group::{ConsumerGroup, PendingEntry};
use super::id::Id;
use super::idle_entries::longest_idle;
use super::opened::{Opened, PendingPages, Way, shown, shown_by};
use super::{entries_from, no_group};
use crate::core::call::{Call, int_as, int_reply};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::core::waiting::{BlockTimeout, Waits};
use crate::elements::break_if;
use redynamo_base::kind::Kind;
use redynamo_base::version;
use redynamo_model::{Draft, Fault, View};
use redynamo_resp::Reply;

/// The parsed arguments of `XREAD` or `XREADGROUP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Reading<'a> {
    /// The position of the first key. One id per key follows the keys.
    pub(crate) at: usize,
    /// The number of stream keys in the command.
    pub(crate) streams: usize,
    /// The timeout of the `BLOCK` option; `None` if the command does not block.
    pub(crate) block: Option<BlockTimeout>,
    args: &'a [Bytes],
    /// The group and consumer names of `XREADGROUP`.
    pub(crate) group: Option<(&'a Bytes, &'a Bytes)>,
    /// Maximum number of entries per stream.
    count: u64,
    no_ack: bool,
    /// `CLAIM`: pending entries idle for this many milliseconds are delivered before new entries.
    claim: Option<u64>,
}

impl<'a> Reading<'a> {
    pub(crate) fn parse(call: &Call<'a>) -> Result<Reading<'a>, CommandError> {
        let (args, of_group) = (call.args, call.spec.name == "XREADGROUP");
        let mut asked = Reading {
            args,
            count: u64::MAX,
            ..Reading::default()
        };
        let mut rest = call.cursor(1);
        while let Some(word) = rest.next_arg() {
            let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            let more = rest.rest().len();
            if is("BLOCK") {
                asked.block = Some(BlockTimeout::milliseconds(rest.expect()?)?);
            } else if is("COUNT") {
                asked.count = rest.expect_above_zero()?.unwrap_or(u64::MAX);
            } else if is("STREAMS") && more > 0 {
                if more % 2 == 1 {
                    return Err(unbalanced(call));
                }
                (asked.at, asked.streams) = (args.len() - more, more / 2);
                break;
            } else if is("GROUP") && more > 1 {
                if !of_group {
                    return Err(only_groups("GROUP"));
                }
                asked.group = Some((rest.expect()?, rest.expect()?));
            } else if is("CLAIM") && more > 0 {
                if !of_group {
                    return Err(only_groups("CLAIM"));
                }
                let idle: i64 = int_as(rest.expect()?)
                    .ok_or("ERR min-idle-time is not an integer or out of range")?;
                let idle = u64::try_from(idle)
                    .map_err(|_| "ERR min-idle-time must be a positive integer")?;
                asked.claim = Some(idle);
            } else if is("NOACK") {
                if !of_group {
                    return Err(only_groups("NOACK"));
                }
                asked.no_ack = true;
            } else {
                return Err(SYNTAX.into());
            }
        }
        match asked {
            Reading { streams: 0, .. } => Err(SYNTAX.into()),
            Reading { group: None, .. } if of_group => {
                Err("ERR Missing GROUP option for XREADGROUP".into())
            }
            asked => Ok(asked),
        }
    }

    /// Yields each key with its unparsed id argument.
    pub(crate) fn each(&self) -> impl Iterator<Item = (&'a Bytes, &'a Bytes)> + use<'a> {
        let rest = self.args.get(self.at..).unwrap_or_default();
        let (keys, ids) = rest.split_at(self.streams);
        keys.iter().zip(ids)
    }
}

const IN_READING: &str = " in XREADGROUP with GROUP option";

/// Returns the arguments of a blocking stream read without the consumer and the timeout, which do not affect whether entries are
/// available.
fn question(call: &Call) -> Vec<Bytes> {
    let (mut question, mut args) = (Vec::new(), call.args.iter().cloned());
    while let Some(word) = args.next() {
        let is = |name: &[u8]| word.eq_ignore_ascii_case(name);
        question.push(word.clone());
        if is(b"STREAMS") {
            question.extend(args.by_ref());
        } else if is(b"GROUP") {
            question.extend(args.next());
            args.next();
        } else if is(b"BLOCK") {
            args.next();
        }
    }
    question
}

/// The blocking behaviour of `XREAD`, which waits for new entries.
pub(super) const FOR_ENTRIES: &Waits = &Waits {
    kind: Some(Kind::Stream),
    ..FOR_ANYTHING
};

/// A blocked `XREADGROUP` also wakes when its stream or group is deleted.
pub(super) const FOR_ANYTHING: Waits = Waits {
    timeout: |call| Ok(Reading::parse(call)?.block),
    keys: |call| keys(call.args),
    kind: None,
    question: Some(question),
    // With `CLAIM`, poll for idle entries, less often for a long idle time.
    retry_after: |call| {
        let idle = Reading::parse(call).ok()?.claim?;
        Some(Duration::from_millis((idle / 10).clamp(100, 1_000)))
    },
    group: |call| Some(Reading::parse(call).ok()?.group?.0.clone()),
};

fn unbalanced(call: &Call) -> CommandError {
    let mark = if call.spec.name == "XREADGROUP" {
        " or '>'"
    } else if version::is_7_2() {
        " or '$'"
    } else {
        ", '+', or '$'"
    };
    format!(
        "ERR Unbalanced '{}' list of streams: for each stream key an ID{mark} must be specified.",
        call.spec.full_name()
    )
    .into()
}

fn only_groups(option: &str) -> CommandError {
    format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.")
        .into()
}

/// Returns the key positions; empty for a malformed call.
pub(super) fn keys(args: &[Bytes]) -> Vec<usize> {
    let mut at = 1;
    while let Some(word) = args.get(at) {
        let more = args.len() - at - 1;
        at += match word.to_ascii_uppercase().as_slice() {
            b"NOACK" => 1,
            b"BLOCK" | b"COUNT" | b"CLAIM" => 2,
            b"GROUP" => 3,
            b"STREAMS" if more.is_multiple_of(2) => return (at + 1..at + 1 + more / 2).collect(),
            _ => return Vec::new(),
        };
    }
    Vec::new()
}

pub(super) fn xread(call: &Call, view: &mut View) -> Answer {
    let asked = Reading::parse(call)?;
    let mut opened = Vec::with_capacity(asked.streams);
    let mut ids = Vec::with_capacity(asked.streams);
    for (key, id) in asked.each() {
        let stream = Opened::read(view, key)?;
        let behind = match id.as_ref() {
            b"$" => stream.as_ref().map_or(Id::MIN, |stream| stream.log.last),
            b"+" => match &stream {
                Some(stream) => stream
                    .last(view)?
                    .and_then(Id::previous)
                    .unwrap_or(stream.log.last),
                None => Id::MIN,
            },
            b">" => {
                return Err("ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
                            <consumer> option."
                    .into());
            }
            id => Id::parse(id, 0)?,
        };
        // Keep `+` unresolved, so that a blocked client gets the entry that is last when it wakes.
        ids.push(if id.as_ref() == b"+" {
            id.clone()
        } else {
            behind.to_string().into()
        });
        if let (Some(stream), Some(from)) = (stream, behind.next()) {
            opened.push((key, stream, from));
        }
    }
    let mut found = Vec::new();
    for (key, stream, from) in opened {
        if let Some(entries) = entries_from(view, &stream, from, asked.count)? {
            found.push((Reply::Bulk(key.clone()), entries));
        }
    }
    if found.is_empty() && asked.block.is_some() {
        let before = call.args.iter().take(asked.at + asked.streams).cloned();
        return Ok(Reply::NotYet(before.chain(ids).collect()));
    }
    Ok(answer(found))
}

/// Replies with the streams and their entries, or nil if there are none.
fn answer(found: Vec<(Reply, Reply)>) -> Reply {
    if found.is_empty() {
        Reply::NilArray
    } else {
        Reply::Named(found)
    }
}

/// The id argument of `XREADGROUP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wants {
    /// `>`: entries never delivered to the group.
    New,
    /// The consumer's pending entries after this id.
    Own(Id),
}

pub(super) fn xreadgroup(call: &Call, draft: &mut Draft) -> Answer {
    let mut asked = Reading::parse(call)?;
    let Some((group, consumer)) = asked.group else {
        return Err(SYNTAX.into());
    };
    let mut opened = Vec::with_capacity(asked.streams);
    for (key, id) in asked.each() {
        let refused = || no_group(key, group, IN_READING);
        let stream = Opened::change(draft, key)?.ok_or_else(refused)?;
        stream.group(draft, group)?.ok_or_else(refused)?;
        let wants = match id.as_ref() {
            b"$" => return Err(meaningless('$')),
            b"+" if !version::is_7_2() => return Err(meaningless('+')),
            b">" => Wants::New,
            id => Wants::Own(Id::parse(id, 0)?),
        };
        opened.push((key, stream, wants));
    }
    let mut found = Vec::new();
    for (key, stream, wants) in opened {
        // Re-read the group, because the command may name a stream twice.
        let group = stream.group(draft, group)?.unwrap_or_default();
        // As in Redis, once a stream is read with an explicit id instead of `>`, `CLAIM` is ignored for that stream and all later
        // ones in the command.
        asked.claim = asked.claim.filter(|_| wants == Wants::New);
        let reader = Reader {
            stream: &stream,
            group,
            consumer,
            asked: &asked,
        };
        let entries = match wants {
            Wants::New => reader.deliver(draft)?,
            Wants::Own(behind) => reader.deliver_again(draft, behind)?,
        };
        if !entries.is_empty() || wants != Wants::New {
            found.push((Reply::Bulk(key.clone()), Reply::Array(entries)));
        }
    }
    Ok(answer(found))
}

/// Appends the idle time and previous delivery count to an entry, for `CLAIM`.
fn with_history(mut entry: Reply, idle: u64, times: u64) -> Reply {
    if let Reply::Array(parts) = &mut entry {
        parts.extend([idle, times].map(int_reply));
    }
    entry
}

fn meaningless(id: char) -> CommandError {
    format!(
        "ERR The {id} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
         specifying a proper ID, or use the > ID to get new messages. The {id} ID would just return an empty result set."
    )
    .into()
}

/// The state of one consumer's `XREADGROUP` on one stream.
struct Reader<'r, 'k> {
    stream: &'r Opened<'k>,
    group: ConsumerGroup,
    consumer: &'r Bytes,
    asked: &'r Reading<'r>,
}

impl Reader<'_, '_> {
    /// Returns entries for `XREADGROUP`: first the idle pending entries taken by the `CLAIM` option, then entries not yet
    /// delivered to the group.
    fn deliver(&self, draft: &mut Draft) -> Result<Vec<Reply>, Fault> {
        let (stream, now) = (self.stream, draft.now());
        let mut group = match stream.gaps {
            Some(gaps) => self.group.resumed_by(gaps.reader),
            None => self.group.clone(),
        };
        let mut given = Vec::new();
        let mut found = Vec::new();
        let claimed = self.claim(draft, &mut group, &mut found)?;
        let count = self.asked.count - claimed;
        if let Some(from) = group
            .last
            .next()
            .filter(|_| count > 0 && group.last < stream.log.last)
        {
            stream.walk(draft, (from, Id::MAX), Way::Up, count, |id, entry| {
                let had = found.len();
                let new = shown_by(id, entry, now, |writer| !group.has_passed(id, writer));
                found.extend(new.map(|entry| match self.asked.claim {
                    Some(_) => with_history(entry, 0, 0),
                    None => entry,
                }));
                group.advance(id, &stream.log, stream.len);
                if found.len() > had {
                    given.push(id);
                }
                break_if(given.len() as u64 == count)
            })?;
        }
        let got = !given.is_empty() && !self.asked.no_ack;
        if got {
            let pending = PendingEntry::owned_by(self.consumer, now, 1);
            given
                .iter()
                .try_for_each(|id| stream.put_pending(draft, &group, *id, &pending))?;
            group.hold(given.first().copied().unwrap_or(Id::MAX));
            if group.is_recheck_due(given.len()) {
                (group.pending_from, group.since) = (stream.first_pending(draft, &group)?, 0);
            }
        }
        if let Some(gaps) = stream.gaps {
            group = self.group.read_by(gaps.reader, &group);
        }
        if group != self.group {
            stream.put_group(draft, &group)?;
        }
        let got = got || claimed > 0;
        if got || self.is_to_be_noted(draft)? {
            stream.note_consumer(draft, &group, self.consumer, got)?;
        }
        Ok(found)
    }

    /// Claims pending entries: first those released by `XNACK`, then the longest idle. Returns the number claimed.
    fn claim(
        &self,
        draft: &mut Draft,
        group: &mut ConsumerGroup,
        found: &mut Vec<Reply>,
    ) -> Result<u64, Fault> {
        let Some(least_idle) = self.asked.claim else {
            return Ok(0);
        };
        let (stream, now) = (self.stream, draft.now());
        let idle = longest_idle(stream, draft, group, least_idle, self.asked.count)?;
        for (id, pending, entry) in &idle {
            let idle_ms = now.saturating_sub(pending.delivered);
            found.extend(
                shown(*id, entry, now).map(|entry| with_history(entry, idle_ms, pending.times)),
            );
            let taken =
                PendingEntry::owned_by(self.consumer, now, PendingEntry::once_more(pending.times));
            stream.put_pending(draft, group, *id, &taken)?;
            group.note_redelivery(*id);
        }
        Ok(idle.len() as u64)
    }

    /// Returns whether to update the `seen-time` of a consumer that received no entries. Blocked consumers update it at most once
    /// a second, because each write wakes all other blocked consumers.
    fn is_to_be_noted(&self, draft: &mut Draft) -> Result<bool, Fault> {
        const LATELY_MS: u64 = 1_000;
        let known = self.stream.consumer(draft, &self.group, self.consumer)?;
        let waits = self.asked.block.is_some();
        Ok(!waits || known.is_none_or(|known| draft.now().saturating_sub(known.seen) >= LATELY_MS))
    }

    /// Redelivers the consumer's pending entries after the id `behind`.
    fn deliver_again(&self, draft: &mut Draft, behind: Id) -> Result<Vec<Reply>, Fault> {
        let stream = self.stream;
        let mut found = Vec::new();
        let (mut left, mut group) = (self.asked.count, self.group.clone());
        let now = draft.now();
        let from = behind.next().unwrap_or(Id::MAX);
        let mut pages = PendingPages::new(&self.group, Some(self.consumer), from, self.asked.count);
        while left > 0
            && let Some(page) = pages.next(draft, stream)?
        {
            let most = usize::try_from(left).unwrap_or(usize::MAX);
            for (id, mut pending) in page.into_iter().take(most) {
                left -= 1;
                let Some(entry) = stream.entry(draft, id)? else {
                    found.push(Reply::array([id.reply(), Reply::NilArray]));
                    continue;
                };
                found.extend(shown(id, &entry, now));
                (pending.delivered, pending.times) = (now, PendingEntry::once_more(pending.times));
                stream.put_pending(draft, &group, id, &pending)?;
                group.note_redelivery(id);
            }
        }
        if group != self.group {
            stream.put_group(draft, &group)?;
        }
        stream.note_consumer(draft, &self.group, self.consumer, false)?;
        Ok(found)
    }
}
