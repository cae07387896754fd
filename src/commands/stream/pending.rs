//! Commands for pending entries: `XACK`, `XNACK`, `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.
//!
//! Pending entries are counted on demand. A stored count would become permanently wrong if both sides of a network partition
//! updated it.

use bytes::Bytes;

use super::group::{ConsumerGroup, PendingEntry};
use super::id::Id;
use super::opened::{Opened, PendingPages, shown};
use super::{ids, no_group, signed};
use crate::core::call::{Call, above_zero, int, int_reply};
use crate::core::errors::{Answer, CommandError, SYNTAX, quoted};
use redynamo_model::{Draft, View};
use redynamo_resp::Reply;

pub(super) fn xack(call: &Call, draft: &mut Draft) -> Answer {
    let (key, group) = (call.arg(1), call.arg(2));
    let Some(stream) = Opened::change(draft, key)? else {
        return Ok(Reply::Int(0));
    };
    let Some(group) = stream.group(draft, group)? else {
        return Ok(Reply::Int(0));
    };
    let mut done = 0;
    for id in ids(call.args.get(3..).unwrap_or_default())? {
        if stream.pending(draft, &group, id)?.is_some() {
            stream.remove_pending(draft, &group, id)?;
            done += 1;
        }
    }
    Ok(Reply::Int(done))
}

/// The arguments of an XNACK.
struct Release {
    ids: Vec<Id>,
    /// The delivery count to set, from `RETRYCOUNT` or `FATAL`.
    times: Option<u64>,
    /// `XNACK SILENT`: decrement each entry's delivery count, so that its last delivery does not count.
    is_silent: bool,
    force: bool,
}

impl Release {
    fn parse(call: &Call) -> Result<Release, CommandError> {
        let mut rest = call.cursor(3);
        let mode = rest.take_any(&["SILENT", "FAIL", "FATAL"]);
        let mode = mode.ok_or("ERR mode must be SILENT, FAIL, or FATAL")?;
        let mut times = (mode == "FATAL").then_some(PendingEntry::MOST_TIMES);
        let (mut named, mut force) = (None, false);
        while let [word, more @ ..] = rest.rest() {
            if rest.take("FORCE") {
                force = true;
            } else if !more.is_empty() && rest.take("RETRYCOUNT") {
                let count = u64::try_from(rest.expect_int()?);
                times = Some(count.map_err(|_| "ERR Invalid RETRYCOUNT value, must be >= 0")?);
            } else if !more.is_empty() && rest.take("IDS") {
                let count = above_zero::<i32>(rest.expect()?);
                let count = count.ok_or("ERR numids must be a positive integer")?;
                let given = rest.next_args(count as usize);
                named = Some(given.ok_or("ERR number of IDs doesn't match numids")?);
            } else {
                let word = quoted(word, usize::MAX);
                return Err(format!("ERR Unrecognized XNACK option '{word}'").into());
            }
        }
        Ok(Release {
            ids: ids(named.ok_or("ERR syntax error, expected IDS keyword")?)?,
            times,
            is_silent: mode == "SILENT",
            force,
        })
    }
}

pub(super) fn xnack(call: &Call, draft: &mut Draft) -> Answer {
    let (stream, before) = existing(call, draft)?;
    let (release, mut group, mut released) = (Release::parse(call)?, before.clone(), 0);
    for id in release.ids {
        let times = match stream.pending(draft, &group, id)? {
            Some(pending) => pending.times.saturating_sub(release.is_silent.into()),
            None if release.force && stream.entry(draft, id)?.is_some() => 0,
            None => continue,
        };
        let pending = PendingEntry {
            consumer: None,
            delivered: 0,
            times: release.times.unwrap_or(times),
        };
        stream.put_pending(draft, &group, id, &pending)?;
        group.note_redelivery(id);
        released += 1;
    }
    if group != before {
        stream.put_group(draft, &group)?;
    }
    Ok(Reply::Int(released))
}

/// The filter of the extended form of `XPENDING`.
struct Asked<'a> {
    idle: i64,
    from: Id,
    until: Id,
    count: u64,
    consumer: Option<&'a Bytes>,
}

impl<'a> Asked<'a> {
    fn parse(call: &Call<'a>) -> Result<Asked<'a>, CommandError> {
        let mut at = 3;
        let mut idle = 0;
        if call.arg(3).eq_ignore_ascii_case(b"IDLE") {
            idle = call.int(4)?;
            if call.args.len() < 8 {
                return Err(SYNTAX.into());
            }
            at = 5;
        }
        let count = u64::try_from(call.int(at + 2)?).unwrap_or(0);
        Ok(Asked {
            idle,
            count,
            from: Id::parse_from(call.arg(at))?,
            until: Id::parse_until(call.arg(at + 1))?,
            consumer: call.args.get(at + 3),
        })
    }
}

pub(super) fn xpending(call: &Call, view: &mut View) -> Answer {
    let (key, group) = (call.arg(1), call.arg(2));
    let asked = match call.args.len() {
        3 => None,
        6..=9 => Some(Asked::parse(call)?),
        _ => return Err(SYNTAX.into()),
    };
    let stream = Opened::read(view, key)?.ok_or_else(|| no_group(key, group, ""))?;
    let group = stream
        .group(view, group)?
        .ok_or_else(|| no_group(key, group, ""))?;
    match asked {
        None => summary(view, &stream, &group),
        Some(asked) => listed(view, &stream, &group, &asked),
    }
}

/// Builds the `XPENDING` summary: the total, the id range, and the count per consumer.
fn summary(view: &mut View, stream: &Opened, group: &ConsumerGroup) -> Answer {
    let Some((first, last)) = stream.pending_ends(view, group)? else {
        let empty = [Reply::Int(0), Reply::Nil, Reply::Nil, Reply::NilArray];
        return Ok(Reply::array(empty));
    };
    let mut sum = stream.count_released(view, group)?;
    let mut consumers = Vec::new();
    for (name, _, count) in stream.counted_consumers(view, group)? {
        if count > 0 {
            sum += count;
            let count = Reply::bulk(count.to_string());
            consumers.push(Reply::array([Reply::Bulk(name), count]));
        }
    }
    Ok(Reply::array([
        int_reply(sum),
        first.reply(),
        last.reply(),
        Reply::Array(consumers),
    ]))
}

fn listed(view: &mut View, stream: &Opened, group: &ConsumerGroup, asked: &Asked) -> Answer {
    let now = view.now();
    let mut found = Vec::new();
    let mut pages = PendingPages::new(group, asked.consumer, asked.from, asked.count);
    while let Some(page) = pages.next(view, stream)? {
        for (id, pending) in page {
            if id > asked.until || found.len() as u64 == asked.count {
                return Ok(Reply::Array(found));
            }
            if asked.idle == 0 || is_idle(&pending, now, asked.idle) {
                let (owner, idle) = match pending.consumer {
                    Some(name) => (Reply::Bulk(name), elapsed(now, pending.delivered).max(0)),
                    None => (Reply::Bulk(Bytes::new()), -1),
                };
                let times = int_reply(pending.times);
                found.push(Reply::array([id.reply(), owner, Reply::Int(idle), times]));
            }
        }
    }
    Ok(Reply::Array(found))
}

/// Returns `now - then` in milliseconds, which is negative for a future time.
fn elapsed(now: u64, then: u64) -> i64 {
    signed(now).saturating_sub(signed(then))
}

/// Returns whether a pending entry was released by `XNACK`, or has been idle for at least `least` milliseconds.
fn is_idle(pending: &PendingEntry, now: u64, least: i64) -> bool {
    pending.consumer.is_none() || elapsed(now, pending.delivered) >= least
}

/// The options of `XCLAIM`.
#[derive(Debug, Default)]
struct Claim {
    delivered: Option<i64>,
    times: Option<u64>,
    force: bool,
    just_id: bool,
    last: Id,
}

impl Claim {
    fn parse(call: &Call, mut at: usize, now: u64) -> Result<Claim, CommandError> {
        let mut claim = Claim::default();
        while let Some(word) = call.args.get(at) {
            let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            let has_value = at + 1 < call.args.len();
            let number = |what: &str| {
                int(call.arg(at + 1))
                    .map_err(|_| format!("ERR Invalid {what} option argument for XCLAIM"))
            };
            if is("FORCE") {
                claim.force = true;
            } else if is("JUSTID") {
                claim.just_id = true;
            } else if is("IDLE") && has_value {
                claim.delivered = Some(signed(now).wrapping_sub(number("IDLE")?));
            } else if is("TIME") && has_value {
                claim.delivered = Some(number("TIME")?);
            } else if is("RETRYCOUNT") && has_value {
                claim.times = u64::try_from(number("RETRYCOUNT")?).ok();
            } else if is("LASTID") && has_value {
                claim.last = Id::parse(call.arg(at + 1), 0)?;
            } else {
                let word = quoted(word, usize::MAX);
                return Err(format!("ERR Unrecognized XCLAIM option '{word}'").into());
            }
            at += if is("FORCE") || is("JUSTID") { 1 } else { 2 };
        }
        Ok(claim)
    }
}

pub(super) fn xclaim(call: &Call, draft: &mut Draft) -> Answer {
    let (consumer, now) = (call.arg(3), draft.now());
    let (stream, before) = existing(call, draft)?;
    let mut group = before.clone();
    let least_idle = least_idle(call)?;
    let rest = call.args.get(5..).unwrap_or_default();
    let ids: Vec<Id> = rest
        .iter()
        .map_while(|arg| Id::parse(arg, 0).ok())
        .collect();
    let claim = Claim::parse(call, 5 + ids.len(), now)?;
    group.last = claim.last.max(group.last);
    // Replace a negative or future time with the current time, because client clocks may be skewed.
    let delivered = claim
        .delivered
        .and_then(|at| u64::try_from(at).ok())
        .filter(|at| *at <= now)
        .unwrap_or(now);
    let mut claimed = Vec::new();
    for id in ids {
        let pending = stream.pending(draft, &group, id)?;
        let Some(entry) = stream.entry(draft, id)? else {
            if pending.is_some() {
                stream.remove_pending(draft, &group, id)?;
            }
            continue;
        };
        let times = match pending {
            Some(pending) if least_idle > 0 && !is_idle(&pending, now, least_idle) => {
                continue;
            }
            Some(pending) => pending.times,
            None if claim.force => 1,
            None => continue,
        };
        let times = claim.times.unwrap_or(if claim.just_id {
            times
        } else {
            PendingEntry::once_more(times)
        });
        let taken = PendingEntry::owned_by(consumer, delivered, times);
        stream.put_pending(draft, &group, id, &taken)?;
        group.note_redelivery(id);
        if claim.just_id {
            claimed.push(id.reply())
        } else {
            claimed.extend(shown(id, &entry, now))
        }
    }
    if group != before {
        stream.put_group(draft, &group)?;
    }
    stream.note_consumer(draft, &group, consumer, !claimed.is_empty())?;
    Ok(Reply::Array(claimed))
}

/// Opens a stream and its consumer group, failing if either is missing.
fn existing<'k>(
    call: &Call<'k>,
    draft: &mut Draft,
) -> Result<(Opened<'k>, ConsumerGroup), CommandError> {
    let refused = || no_group(call.arg(1), call.arg(2), "");
    let stream = Opened::change(draft, call.arg(1))?.ok_or_else(refused)?;
    let group = stream.group(draft, call.arg(2))?.ok_or_else(refused)?;
    Ok((stream, group))
}

fn least_idle(call: &Call) -> Result<i64, CommandError> {
    let text = || format!("ERR Invalid min-idle-time argument for {}", call.spec.name);
    Ok(int(call.arg(4)).map_err(|_| text())?.max(0))
}

/// `XAUTOCLAIM` examines at most `COUNT` times this many pending entries.
const EXAMINED_PER_CLAIM: u64 = 10;

pub(super) fn xautoclaim(call: &Call, draft: &mut Draft) -> Answer {
    let consumer = call.arg(3);
    let (least_idle, from) = (least_idle(call)?, Id::parse_from(call.arg(5))?);
    let mut count = 100;
    let mut just_id = false;
    let mut rest = call.cursor(6);
    while let Some(word) = rest.next_arg() {
        if word.eq_ignore_ascii_case(b"COUNT") && !rest.rest().is_empty() {
            count = count_of(rest.expect()?)?;
        } else if word.eq_ignore_ascii_case(b"JUSTID") {
            just_id = true;
        } else {
            return Err(SYNTAX.into());
        }
    }
    let (stream, before) = existing(call, draft)?;
    let (mut group, now) = (before.clone(), draft.now());
    let (mut claimed, mut gone) = (Vec::new(), Vec::new());
    let mut examined = 0;
    let mut left = count;
    // The next cursor, which stays `0-0` if the scan reaches the end.
    let mut next = Id::MIN;
    let mut pages = PendingPages::new(&before, None, from, count);
    'scan: while let Some(page) = pages.next(draft, &stream)? {
        for (id, mut pending) in page {
            if left == 0 || examined == count.saturating_mul(EXAMINED_PER_CLAIM) {
                next = id;
                break 'scan;
            }
            examined += 1;
            let Some(entry) = stream.entry(draft, id)? else {
                stream.remove_pending(draft, &group, id)?;
                gone.push(id.reply());
                left -= 1;
                continue;
            };
            if least_idle > 0 && !is_idle(&pending, now, least_idle) {
                continue;
            }
            if just_id {
                claimed.push(id.reply());
            } else {
                pending.times = PendingEntry::once_more(pending.times);
                claimed.extend(shown(id, &entry, now));
            }
            let taken = PendingEntry::owned_by(consumer, now, pending.times);
            stream.put_pending(draft, &group, id, &taken)?;
            group.note_redelivery(id);
            left -= 1;
        }
    }
    if group != before {
        stream.put_group(draft, &group)?;
    }
    stream.note_consumer(draft, &group, consumer, !claimed.is_empty())?;
    let parts = [next.reply(), Reply::Array(claimed), Reply::Array(gone)];
    Ok(Reply::array(parts))
}

fn count_of(arg: &[u8]) -> Result<u64, CommandError> {
    /// The largest `COUNT` that Redis accepts.
    const MOST: u64 = i64::MAX as u64 / 16;
    let count = above_zero(arg).filter(|count| *count <= MOST);
    count.ok_or("ERR COUNT must be > 0".into())
}
