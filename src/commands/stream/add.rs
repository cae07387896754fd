//! `XADD` and `XTRIM`, which append and trim stream entries.
//!
//! With `~`, trimming may keep extra entries. As in Redis, it removes whole blocks of `stream-node-max-entries`, so most `XADD`
//! calls need not read any entries.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::delete::{ReferencePolicy, References};
use super::id::Id;
use super::opened::{Opened, Way};
use super::producers::{Producers, automatic_name};
use crate::core::call::{Call, int};
use crate::core::errors::{Answer, CommandError, SYNTAX, wrong_arity};
use crate::core::kind::{CommandKind, merges_if};
use crate::elements::break_if;
use redynamo_model::key_reader::PAGE_ROWS;
use redynamo_model::{Draft, Fault};
use redynamo_resp::Reply;

/// Returns Redis' default `LIMIT` for approximate trimming: 100 blocks of `block` entries, at most a million entries.
fn usual_limit(block: u64) -> u64 {
    match block {
        0 => 10_000,
        block => block.saturating_mul(100).min(1_000_000),
    }
}

const MAX_ENTRY_BYTES: usize = 1 << 30;

/// Which entries a trim keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stay {
    /// `MAXLEN`: keeps this many of the newest entries.
    Last(u64),
    /// `MINID`: keeps the entries whose id is at least this one.
    From(Id),
}

/// How a stream is to be trimmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Trim {
    stay: Stay,
    /// Maximum number of entries to remove.
    limit: u64,
    /// Whether trimming is approximate (`~`).
    about: bool,
    policy: ReferencePolicy,
}

/// The id argument of `XADD`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wanted {
    /// `*`: an id generated from the current time.
    Now,
    /// `ms-*`: the next sequence number in that millisecond.
    Within(u64),
    /// An explicit id.
    Exactly(Id),
}

/// The options of `XADD` and `XTRIM`.
#[derive(Debug, Default)]
struct Options {
    stay: Option<Stay>,
    about: bool,
    limit: Option<u64>,
    policy: Option<ReferencePolicy>,
    no_stream: bool,
    /// The idempotent producer's id and the message id; `IDMPAUTO` derives the latter from the fields.
    producer: Option<(Bytes, Option<Bytes>)>,
    /// For `XADD`: the requested entry id, and the argument position of the entry's first field.
    id: Option<(Wanted, usize)>,
}

/// An id that the client chooses must exceed the stream's last one, which is a condition.
pub(super) fn kind_of_xadd(call: &Call) -> CommandKind {
    let is_plain = |it: Options| {
        !it.no_stream && it.producer.is_none() && matches!(it.id, Some((Wanted::Now, _)))
    };
    merges_if(Options::parse(call, true).is_ok_and(is_plain))
}

impl Options {
    fn parse(call: &Call, adds: bool) -> Result<Options, CommandError> {
        let (mut options, mut at) = (Options::default(), 2);
        while let Some(word) = call.args.get(at) {
            let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            let more = call.args.len() - at - 1;
            if (is("MAXLEN") || is("MINID")) && more > 0 {
                at = options.take_bound(call, at, is("MAXLEN"))?;
            } else if is("LIMIT") && more > 0 {
                let limit = call.int(at + 1)?;
                options.limit =
                    Some(u64::try_from(limit).map_err(|_| "ERR The LIMIT argument must be >= 0.")?);
                at += 1;
            } else if let (None, Some(policy)) = (options.policy, ReferencePolicy::named(word)) {
                options.policy = Some(policy);
            } else if adds && is("NOMKSTREAM") {
                options.no_stream = true;
            } else if adds && is("IDMPAUTO") && more > 0 {
                options.take_producer("IDMPAUTO", call.arg(at + 1), None)?;
                at += 1;
            } else if adds && is("IDMP") && more > 1 {
                options.take_producer("IDMP", call.arg(at + 1), Some(call.arg(at + 2)))?;
                at += 2;
            } else if adds {
                let wanted = Wanted::parse(word)?;
                if options.producer.is_some() && wanted != Wanted::Now {
                    return Err(
                        "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs"
                            .into(),
                    );
                }
                options.id = Some((wanted, at + 1));
                break;
            } else {
                return Err(SYNTAX.into());
            }
            at += 1;
        }
        Ok(options)
    }

    fn take_producer(
        &mut self,
        option: &str,
        producer: &Bytes,
        name: Option<&Bytes>,
    ) -> Result<(), CommandError> {
        if self.producer.is_some() {
            return Err("ERR syntax error, IDMP/IDMPAUTO specified multiple times".into());
        }
        if producer.is_empty() {
            return Err(
                format!("ERR syntax error, {option} requires a non-empty producer ID").into(),
            );
        }
        if name.is_some_and(Bytes::is_empty) {
            return Err("ERR syntax error, IDMP requires a non-empty idempotent ID".into());
        }
        self.producer = Some((producer.clone(), name.cloned()));
        Ok(())
    }

    /// Parses `MAXLEN [= | ~] count` or `MINID [= | ~] id`. Returns the position of its last argument.
    fn take_bound(
        &mut self,
        call: &Call,
        mut at: usize,
        by_length: bool,
    ) -> Result<usize, CommandError> {
        if self.stay.is_some() {
            return Err(
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible"
                    .into(),
            );
        }
        at += 1;
        let operator = call.arg(at).as_ref();
        self.about = operator == b"~" && at + 1 < call.args.len();
        if self.about || (operator == b"=" && at + 1 < call.args.len()) {
            at += 1;
        }
        self.stay = Some(if by_length {
            let count = u64::try_from(int(call.arg(at))?)
                .map_err(|_| "ERR The MAXLEN argument must be >= 0.")?;
            Stay::Last(count)
        } else {
            Stay::From(Id::parse(call.arg(at), 0)?)
        });
        Ok(at)
    }

    /// Validates the trim options and returns them, if any. `block` is `stream-node-max-entries`.
    fn trim(&self, block: u64) -> Result<Option<Trim>, CommandError> {
        let limit = match (self.limit, self.stay) {
            (Some(1..), None) => {
                return Err(
                    "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
                        .into(),
                );
            }
            (Some(_), _) if !self.about => {
                return Err(
                    "ERR syntax error, LIMIT cannot be used without the special ~ option".into(),
                );
            }
            (None, _) if self.about => usual_limit(block),
            (None | Some(0), _) => u64::MAX,
            (Some(limit), _) => limit,
        };
        Ok(self.stay.map(|stay| Trim {
            stay,
            limit,
            about: self.about,
            policy: self.policy.unwrap_or_default(),
        }))
    }
}

impl Wanted {
    fn parse(text: &[u8]) -> Result<Wanted, CommandError> {
        Ok(match text {
            b"*" => Wanted::Now,
            text => match text.strip_suffix(b"-*").filter(|ms| !ms.contains(&b'-')) {
                Some(ms) => Wanted::Within(Id::parse(ms, 0).map(Id::ms)?),
                None => Wanted::Exactly(Id::parse(text, 0)?),
            },
        })
    }

    /// Resolves the requested id. Returns `None` unless the result is greater than `last`.
    fn after(self, last: Id, now: u64) -> Option<Id> {
        let id = match self {
            Wanted::Now if now > last.ms() => Id::new(now, 0),
            Wanted::Now => last.next()?,
            Wanted::Within(ms) if ms == last.ms() => last.next().filter(|next| next.ms() == ms)?,
            Wanted::Within(ms) => Id::new(ms, 0),
            Wanted::Exactly(id) => id,
        };
        Some(id).filter(|id| *id > last)
    }
}

pub(super) fn xadd(call: &Call, draft: &mut Draft) -> Answer {
    let (key, now) = (call.arg(1), draft.now());
    let options = Options::parse(call, true)?;
    let trim = options.trim(draft.type_settings().block)?;
    let (wanted, at) = options.id.ok_or_else(|| wrong_arity("xadd"))?;
    let fields = call.args.get(at..).unwrap_or_default();
    if fields.is_empty() || fields.len() % 2 == 1 {
        return Err(wrong_arity("xadd"));
    }
    if wanted == Wanted::Exactly(Id::MIN) {
        return Err("ERR The ID specified in XADD must be greater than 0-0".into());
    }
    let mut stream = if options.no_stream {
        match Opened::change(draft, key)? {
            Some(stream) => stream,
            None => return Ok(Reply::Nil),
        }
    } else {
        Opened::begin(draft, key)?
    };
    let message = options
        .producer
        .map(|(producer, name)| (producer, name.unwrap_or_else(|| automatic_name(fields))));
    if let Some((producer, name)) = &message {
        let mut producers = Producers::of(draft, &stream)?;
        if let Some(id) = producers.find(draft, producer, name)? {
            producers.totals.duplicates = producers.totals.duplicates.saturating_add(1);
            producers.put_totals(draft)?;
            return Ok(id.reply());
        }
    }
    if stream.log.last == Id::MAX {
        return Err(
            "ERR The stream has exhausted the last possible ID, unable to add more items".into(),
        );
    }
    let id = wanted.after(stream.log.last, now);
    let id = id.ok_or(
        "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    )?;
    let id = match (wanted, stream.id_suffix) {
        (Wanted::Now | Wanted::Within(_), Some(suffix)) => id.set_apart(suffix),
        _ => id,
    };
    if fields.iter().map(|field| field.len()).sum::<usize>() > MAX_ENTRY_BYTES {
        return Err("ERR Elements are too large to be stored".into());
    }
    stream.add(draft, id, fields)?;
    if let Some((producer, name)) = &message {
        Producers::of(draft, &stream)?.record(draft, producer, name, id)?;
    }
    if let Some(trim) = trim {
        trim_to(draft, &mut stream, trim)?;
    }
    stream.put_log(draft)?;
    Ok(id.reply())
}

pub(super) fn xtrim(call: &Call, draft: &mut Draft) -> Answer {
    let trim = Options::parse(call, false)?.trim(draft.type_settings().block)?;
    let trim = trim.ok_or("ERR syntax error, XTRIM must be called with a trimming strategy")?;
    let Some(mut stream) = Opened::change(draft, call.arg(1))? else {
        return Ok(Reply::Int(0));
    };
    let removed = trim_to(draft, &mut stream, trim)?;
    if removed > 0 {
        stream.put_log(draft)?;
    }
    Ok(Reply::Int(removed))
}

/// Removes the oldest entries and returns their number.
fn trim_to(draft: &mut Draft, stream: &mut Opened, trim: Trim) -> Result<i64, Fault> {
    let surplus = match trim.stay {
        Stay::Last(count) => stream.len.saturating_sub(count),
        Stay::From(first) if first <= stream.log.first => 0,
        Stay::From(_) => stream.len,
    };
    let len = stream.len;
    let before = stream.log.added.saturating_sub(len);
    let block = draft.type_settings().block;
    // Approximate trimming (`~`) removes only whole blocks of entries, unless it empties the stream.
    let allowed = |most: u64| {
        if trim.about && most < len {
            whole_blocks(before, most, block)
        } else {
            most
        }
    };
    if trim.policy != ReferencePolicy::KeepRef {
        return trim_singly(draft, stream, trim, surplus.min(allowed(trim.limit)));
    }
    let most = match trim.stay {
        Stay::Last(_) => allowed(surplus.min(trim.limit)),
        Stay::From(_) => surplus.min(trim.limit),
    };
    if most == 0 {
        return Ok(0);
    }
    let stays = |id: Id| matches!(trim.stay, Stay::From(first) if id >= first);
    let mut going = Vec::new();
    let mut first = Id::MIN;
    let expected = most.saturating_add(1);
    stream.walk(draft, (Id::MIN, Id::MAX), Way::Up, expected, |id, _| {
        if going.len() as u64 == most || stays(id) {
            first = id;
            return ControlFlow::Break(());
        }
        going.push(id);
        ControlFlow::Continue(())
    })?;
    let whole = usize::try_from(allowed(going.len() as u64)).unwrap_or(going.len());
    first = going.get(whole).copied().unwrap_or(first);
    going.truncate(whole);
    if going.is_empty() {
        return Ok(0);
    }
    going.iter().try_for_each(|id| stream.remove(draft, *id))?;
    stream.log.first = first;
    Ok(going.len() as i64)
}

/// Trims up to `most` entries one by one, for the `DELREF` and `ACKED` options. As in Redis, `~` then trims exactly.
fn trim_singly(
    draft: &mut Draft,
    stream: &mut Opened,
    trim: Trim,
    most: u64,
) -> Result<i64, Fault> {
    if most == 0 {
        return Ok(0);
    }
    let references = References::of(draft, stream, trim.policy)?;
    let until = match trim.stay {
        Stay::From(first) => references
            .horizon()
            .min(first.previous().unwrap_or(Id::MIN)),
        Stay::Last(_) => references.horizon(),
    };
    let (mut removed, mut next) = (0, Some(Id::MIN));
    while let Some(from) = next.filter(|_| removed < most) {
        let (mut page, wanted) = (Vec::new(), (most - removed).min(PAGE_ROWS as u64));
        stream.walk(draft, (from, until), Way::Up, wanted, |id, _| {
            page.push(id);
            break_if(page.len() as u64 == wanted)
        })?;
        next = page.last().and_then(|id| id.next());
        for id in page {
            if references.release(draft, stream, id)? {
                stream.remove(draft, id)?;
                removed += 1;
            }
        }
    }
    stream.find_first(draft, stream.log.first)?;
    Ok(super::signed(removed))
}

/// Returns how many entries, up to `most`, an approximate (`~`) trim removes. As in Redis, it removes only whole blocks of
/// `block` entries. `before` is the number of entries removed from the stream earlier.
fn whole_blocks(before: u64, most: u64, block: u64) -> u64 {
    let end = before.saturating_add(most);
    // A block size of 0 means unlimited, so no block is ever complete.
    (end - end.checked_rem(block).unwrap_or(end)).saturating_sub(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn approximate_trim_removes_only_whole_blocks() {
        for (before, most, block, whole) in [
            (0, 99, 100, 0),
            (0, 100, 100, 100),
            (0, 250, 100, 200),
            (100, 99, 100, 0),
            (130, 70, 100, 70),
            (130, 69, 100, 0),
            (30, 17, 10, 10),
            (0, 250, 0, 0),
        ] {
            assert_eq!(
                whole_blocks(before, most, block),
                whole,
                "{most} behind {before} in blocks of {block}"
            );
        }
    }

    #[test]
    fn new_entry_id_must_exceed_the_last_id() {
        let (id, last) = (Id::new, Id::new(5, 3));
        for (wanted, now, expected) in [
            (Wanted::Now, 9, Some(id(9, 0))),
            (Wanted::Now, 5, Some(id(5, 4))),
            (Wanted::Now, 2, Some(id(5, 4))),
            (Wanted::Within(5), 9, Some(id(5, 4))),
            (Wanted::Within(7), 9, Some(id(7, 0))),
            (Wanted::Within(4), 9, None),
            (Wanted::Exactly(id(5, 3)), 9, None),
            (Wanted::Exactly(id(5, 9)), 9, Some(id(5, 9))),
        ] {
            assert_eq!(wanted.after(last, now), expected, "{wanted:?} at {now}");
        }
        assert_eq!(Wanted::Now.after(Id::new(5, u64::MAX), 5), Some(id(6, 0)));
        assert_eq!(Wanted::Within(5).after(Id::new(5, u64::MAX), 5), None);
        assert_eq!(Wanted::Within(0).after(Id::MIN, 5), Some(id(0, 1)));
    }
}
