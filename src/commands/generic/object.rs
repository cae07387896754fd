//! `OBJECT`. Values are not stored in Redis' encodings; the replies are those that Redis would give for the same value written in
//! one command.

use crate::core::call::{Call, int_reply};
use crate::core::errors::Answer;
use crate::elements::piece;
use crate::list;
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_i64;
use redynamo_causality::StringData;
use redynamo_model::key_reader::last_write_ms;
use redynamo_model::{KeyReader, View};
use redynamo_resp::Reply;

/// Maximum length in bytes of Redis' `embstr` encoding.
const EMBEDDED: usize = 44;

/// Redis shares the objects of integers below this value, and reports the maximum reference count for them.
const SHARED_INTEGERS: i64 = 10_000;

pub(crate) fn encoding(call: &Call, view: &mut View) -> Answer {
    let key = call.arg(2);
    match view.kind(key)? {
        Some(kind @ (Kind::Set | Kind::Hash | Kind::Zset)) => {
            let held = view.open_collection(key, kind)?;
            let encoding = held
                .map(|held| piece::encoding(view, key, held))
                .transpose()?;
            Ok(encoding.map_or(Reply::Nil, |(name, _)| Reply::bulk_static(name)))
        }
        // Lists, streams, JSON documents and Bloom filters report one encoding regardless of size: the one that Redis uses for
        // large values.
        Some(Kind::List) => Ok(Reply::bulk_static(list::ENCODING)),
        Some(Kind::Stream) => Ok(Reply::bulk_static("stream")),
        Some(Kind::Json | Kind::Bloom) => Ok(Reply::bulk_static("raw")),
        _ => of_text(call, view, |text| {
            Reply::bulk_static(match parse_i64(text.inline_bytes()) {
                Some(_) => "int",
                None if text.len() <= EMBEDDED => "embstr",
                None => "raw",
            })
        }),
    }
}

pub(crate) fn refcount(call: &Call, view: &mut View) -> Answer {
    if !matches!(view.kind(call.arg(2))?, None | Some(Kind::Text)) {
        return Ok(Reply::Int(1));
    }
    of_text(call, view, |text| match parse_i64(text.inline_bytes()) {
        Some(0..SHARED_INTEGERS) => Reply::Int(i32::MAX.into()),
        _ => Reply::Int(1),
    })
}

pub(crate) fn freq(call: &Call, view: &mut View) -> Answer {
    if !view.exists(call.arg(2))? {
        return Ok(Reply::Nil);
    }
    let frequency = view.key_access_stats(call.arg(2)).frequency.ok_or(
        "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching \
         between policies at runtime LRU and LFU data will take some time to adjust.",
    )?;
    Ok(Reply::Int(frequency.into()))
}

/// Returns the time since the key's last access. Programs delete keys that seem idle, so a read that may have gone unrecorded
/// counts as having happened.
pub(crate) fn idletime(call: &Call, view: &mut View) -> Answer {
    let (cell, now) = (view.cell(call.arg(2))?, view.now());
    if !view.exists(call.arg(2))? {
        return Ok(Reply::Nil);
    }
    let usage = view.key_access_stats(call.arg(2));
    if usage.frequency.is_some() {
        return Err("ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching \
                    between policies at runtime LRU and LFU data will take some time to adjust."
            .into());
    }
    let mut used = usage.last_access_ms(last_write_ms(&cell).unwrap_or(now));
    if !usage.backdated {
        used = used.max(usage.unknown_until_ms);
    }
    Ok(int_reply(now.saturating_sub(used) / 1000))
}

fn of_text(call: &Call, view: &mut View, answer: impl Fn(&StringData) -> Reply) -> Answer {
    Ok(view
        .string(call.arg(2))?
        .map_or(Reply::Nil, |text| answer(&text)))
}
