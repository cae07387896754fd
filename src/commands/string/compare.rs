//! Conditions on a string's value (`IFEQ`, `IFNE`, `IFDEQ`, `IFDNE`), and conditional deletion.

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use crate::core::call::Call;
use crate::core::errors::{Answer, CommandError, wrong_arity};
use redynamo_causality::StringData;
use redynamo_model::text::split_range;
use redynamo_model::{Draft, Fault, ReadText, View};
use redynamo_resp::Reply;

const DIGEST_DIGITS: usize = 16;

/// The kind of condition on a string's value: `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Comparison {
    wants_equal: bool,
    by_digest: bool,
}

impl Comparison {
    /// Parses `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE`.
    pub(super) fn named(word: &[u8]) -> Option<Comparison> {
        let all = [
            ("IFEQ", true, false),
            ("IFNE", false, false),
            ("IFDEQ", true, true),
            ("IFDNE", false, true),
        ];
        all.into_iter()
            .find(|(name, ..)| word.eq_ignore_ascii_case(name.as_bytes()))
            .map(|(_, wants_equal, by_digest)| Comparison {
                wants_equal,
                by_digest,
            })
    }

    /// Evaluates the comparison for the string at `key`. A missing key is unequal to every operand.
    pub(super) fn holds(
        self,
        draft: &mut Draft,
        key: &[u8],
        operand: &[u8],
    ) -> Result<bool, CommandError> {
        let is_equal = match draft.string(key)? {
            None => false,
            Some(text) if !self.by_digest => equals(draft, &text, operand)?,
            Some(_) if operand.len() != DIGEST_DIGITS => {
                return Err(
                    format!("ERR must be exactly {DIGEST_DIGITS} hexadecimal characters").into(),
                );
            }
            Some(text) => operand.eq_ignore_ascii_case(digest_of(draft, &text)?.as_bytes()),
        };
        Ok(is_equal == self.wants_equal)
    }
}

fn equals(rows: &mut impl ReadText, text: &StringData, operand: &[u8]) -> Result<bool, Fault> {
    if text.len() != operand.len() {
        return Ok(false);
    }
    for part in split_range(0..text.len(), rows.source().size_thresholds().part) {
        if operand.get(part.clone()) != Some(&rows.read_small_string_range(text, part)?[..]) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn digest_of(rows: &mut impl ReadText, text: &StringData) -> Result<String, Fault> {
    let mut hash = Xxh3::new();
    for part in split_range(0..text.len(), rows.source().size_thresholds().part) {
        hash.update(&rows.read_small_string_range(text, part)?);
    }
    Ok(format!("{:0DIGEST_DIGITS$x}", hash.digest()))
}

pub(super) fn digest(call: &Call, view: &mut View) -> Answer {
    match view.string(call.arg(1))? {
        None => Ok(Reply::Nil),
        Some(text) => Ok(Reply::bulk(digest_of(view, &text)?)),
    }
}

pub(super) fn delex(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let is_due = match call.cursor(2).rest() {
        [] => true,
        [word, operand] => match draft.string(key) {
            Ok(None) => false,
            Ok(Some(_)) => Comparison::named(word)
                .ok_or("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")?
                .holds(draft, key, operand)?,
            Err(Fault::WrongKind) => {
                return Err("ERR Key should be of string type if conditions are specified".into());
            }
            Err(fault) => return Err(fault.into()),
        },
        _ => return Err(wrong_arity("delex")),
    };
    Ok(Reply::Int((is_due && draft.remove(key)?).into()))
}

pub(super) fn delifeq(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let Some(text) = draft.string(key)? else {
        return Ok(Reply::Int(0));
    };
    let is_due = equals(draft, &text, call.arg(2))?;
    Ok(Reply::Int((is_due && draft.remove(key)?).into()))
}

pub(super) fn access_of_delex(args: &[Bytes]) -> &'static [&'static str] {
    let mut options = args.iter().skip(2);
    if options.any(|arg| Comparison::named(arg).is_some()) {
        &["RW", "delete"]
    } else {
        &["RM", "delete"]
    }
}
