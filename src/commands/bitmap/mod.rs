//! Bitmap commands, which treat strings as bit arrays, most significant bit first.
//!
//! A bitmap is a string, so concurrent changes become siblings and their bits are not merged. Redis' active-active replication
//! does not merge them either.

mod field;
mod range;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use self::range::{Span, Unit};
use super::core::call::{Call, Cursor, int, int_as, keyword};
use super::core::errors::{Answer, CommandError, SYNTAX};
use super::core::notify::Events;
use super::core::spec::{Flags, Group, Handler, Keys, ReadFn, Spec, WriteFn};
use crate::core::kind;
use redynamo_base::limits::MAX_STRING_BYTES;
use redynamo_base::num::parse_i64;
use redynamo_causality::StringData;
use redynamo_causality::expiry::Deadline;
use redynamo_causality::text::{StringReadError, TextSource};
use redynamo_model::text::{load_without_memory_budget, split_range};
use redynamo_model::{Draft, ReadText, Ttl, View};
use redynamo_resp::Reply;

pub const TABLE: &[Spec] = &[
    write("SETBIT", "key offset value", setbit)
        .doc(
            "Sets or clears a bit of a string, padding it with zeros as needed.",
            "2.2.0",
            "O(1)",
        )
        .kind(kind::decides)
        .flags(Flags::DENYOOM)
        .events(Events::Writes("setbit")),
    read("GETBIT", "key offset", getbit)
        .doc("Returns a bit of a string.", "2.2.0", "O(1)")
        .flags(Flags::FAST),
    read("BITCOUNT", "key [start end [BYTE | BIT]]", bitcount).doc(
        "Counts the bits of a string that are set.",
        "2.6.0",
        "O(N), N the bytes examined",
    ),
    read("BITPOS", "key bit [start [end [BYTE | BIT]]]", bitpos).doc(
        "Finds the first bit of a string that is set, or clear.",
        "2.8.7",
        "O(N), N the bytes examined",
    ),
    write(
        "BITOP",
        "<AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE> destkey key [key ...]",
        bitop,
    )
    .doc(
        "Stores the result of a bitwise operation on several strings.",
        "2.6.0",
        "O(N), N the bytes of all strings",
    )
    .kind(kind::decides)
    .flags(Flags::DENYOOM)
    .keys(Keys::between(2, -1))
    .access(&[&["OW", "update"], &["RO", "access"]])
    .events(Events::Writes("set")),
    write(
        "BITFIELD",
        "key [GET encoding offset | [OVERFLOW <WRAP | SAT | FAIL>] <SET encoding offset value | \
         INCRBY encoding offset increment> ...]",
        field::bitfield,
    )
    .doc(
        "Reads and changes integers of any width within a string.",
        "3.2.0",
        "O(1) for each subcommand",
    )
    .kind(kind::reads_unless_it_stores)
    .flags(Flags::DENYOOM)
    .access(&[&["RW", "access", "update", "variable_flags"]])
    .events(Events::Writes("setbit"))
    .access_of_call(access_of_bitfield),
    read(
        "BITFIELD_RO",
        "key [GET encoding offset [GET encoding offset ...]]",
        field::bitfield_ro,
    )
    .doc(
        "Reads integers of any width within a string.",
        "6.0.0",
        "O(1) for each subcommand",
    )
    .flags(Flags::FAST),
];

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::Bitmap, Handler::Read(run)).keys(Keys::FIRST)
}

const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::Bitmap, Handler::Write(run)).keys(Keys::FIRST)
}

const BAD_OFFSET: &str = "ERR bit offset is not an integer or out of range";
const BAD_BIT: &str = "ERR bit is not an integer or out of range";

/// Parses a bit offset, multiplies it by `times`, and checks it against the maximum string length.
fn offset(arg: &[u8], times: u64) -> Result<u64, CommandError> {
    int_as::<u64>(arg)
        .and_then(|at| at.checked_mul(times))
        .filter(|at| at >> 3 < MAX_STRING_BYTES as u64)
        .ok_or(BAD_OFFSET.into())
}

/// The index of the byte that holds a bit, and the bit's mask in that byte.
fn place(bit: u64) -> (usize, u8) {
    ((bit >> 3) as usize, 0x80 >> (bit & 7))
}

fn setbit(call: &Call, draft: &mut Draft) -> Answer {
    let at = offset(call.arg(2), 1)?;
    let set = match parse_i64(call.arg(3)) {
        Some(0) => false,
        Some(1) => true,
        _ => return Err(BAD_BIT.into()),
    };
    let key = call.arg(1);
    let old = draft.string(key)?.unwrap_or_default();
    let (at, mask) = place(at);
    let byte = draft
        .read_small_string_range(&old, at..at + 1)?
        .first()
        .copied();
    let was = byte.map(|byte| byte & mask != 0);
    // Write a new version only if the bit changes or the string must grow.
    if was != Some(set) {
        let byte = byte.unwrap_or(0);
        let byte = if set { byte | mask } else { byte & !mask };
        draft.write_ranges(key, &[(at, vec![byte].into())])?;
    }
    Ok(Reply::Int(was.unwrap_or(false).into()))
}

fn getbit(call: &Call, view: &mut View) -> Answer {
    let (at, mask) = place(offset(call.arg(2), 1)?);
    let text = view.string(call.arg(1))?.unwrap_or_default();
    let byte = view
        .read_small_string_range(&text, at..at + 1)?
        .first()
        .copied();
    Ok(Reply::Int(byte.is_some_and(|byte| byte & mask != 0).into()))
}

fn bitcount(call: &Call, view: &mut View) -> Answer {
    let Some(text) = view.string(call.arg(1))? else {
        return Ok(Reply::Int(0));
    };
    let mut args = call.cursor(2);
    let span = match args.rest() {
        [] => Span::whole(text.len()),
        [_, _] | [_, _, _] => {
            let (start, end) = (args.expect_int()?, args.expect_int()?);
            // As in Redis, a reversed negative range returns 0 even if the `BYTE` or `BIT` argument is invalid.
            if start < 0 && end < 0 && start > end {
                return Ok(Reply::Int(0));
            }
            Span::of(text.len(), start, Some(end), unit(&mut args)?)
        }
        _ => return Err(SYNTAX.into()),
    };
    let Some(span) = span else {
        return Ok(Reply::Int(0));
    };
    let mut count = 0;
    for part in split_range(span.bytes(), view.source().size_thresholds().part) {
        count += span.count(part.start, &view.read_small_string_range(&text, part)?);
    }
    Ok(Reply::Int(count as i64))
}

/// Parses `BYTE` (the default) or `BIT`.
fn unit(args: &mut Cursor) -> Result<Unit, CommandError> {
    if args.take("BIT") {
        return Ok(Unit::Bit);
    }
    if !args.take("BYTE") {
        args.finish()?;
    }
    Ok(Unit::Byte)
}

fn bitpos(call: &Call, view: &mut View) -> Answer {
    let set = match call.int(2)? {
        0 => false,
        1 => true,
        _ => return Err("ERR The bit argument must be 1 or 0.".into()),
    };
    // A missing key counts as an infinite run of zeros.
    let Some(text) = view.string(call.arg(1))? else {
        return Ok(Reply::Int(if set { -1 } else { 0 }));
    };
    call.cursor(6).finish()?;
    let mut args = call.cursor(3);
    let start = args.next_arg().map_or(Ok(0), |start| int(start))?;
    let end = args.next_arg();
    let unit = unit(&mut args)?;
    let end = end.map(|end| int(end)).transpose()?;
    let Some(span) = Span::of(text.len(), start, end, unit) else {
        return Ok(Reply::Int(-1));
    };
    for part in split_range(span.bytes(), view.source().size_thresholds().part) {
        if let Some(found) = span.find(part.start, &view.read_small_string_range(&text, part)?, set)
        {
            return Ok(Reply::Int(found as i64));
        }
    }
    // Without an explicit end, the string counts as padded with zeros.
    let behind = (!set && end.is_none()).then_some(text.len() as i64 * 8);
    Ok(Reply::Int(behind.unwrap_or(-1)))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    And,
    Or,
    Xor,
    Not,
    /// Bits set only in the first source.
    Diff,
    /// Bits clear in the first source and set in any other.
    Diff1,
    /// Bits set in the first source and in at least one other.
    AndOr,
    /// Bits set in exactly one source.
    One,
}

impl Operation {
    fn named(name: &[u8]) -> Option<Operation> {
        let all = [
            ("AND", Self::And),
            ("OR", Self::Or),
            ("XOR", Self::Xor),
            ("NOT", Self::Not),
            ("DIFF", Self::Diff),
            ("DIFF1", Self::Diff1),
            ("ANDOR", Self::AndOr),
            ("ONE", Self::One),
        ];
        keyword(name, &all)
    }

    /// Applies the operation to strings of any length. Shorter strings are padded with zeros.
    pub(crate) fn of(self, texts: &[Bytes]) -> Vec<u8> {
        let longest = texts.iter().map(Bytes::len).max().unwrap_or_default();
        let Some((first, others)) = texts.split_first() else {
            return Vec::new();
        };
        let mut out = first.to_vec();
        out.resize(longest, 0);
        let union = || [Self::Or.of(others).into()];
        match self {
            Self::And => fold_into(&mut out, others, |a, b| a & b),
            Self::Or => fold_into(&mut out, others, |a, b| a | b),
            Self::Xor => fold_into(&mut out, others, |a, b| a ^ b),
            Self::Not => out.iter_mut().for_each(|byte| *byte = !*byte),
            Self::Diff => fold_into(&mut out, others, |a, b| a & !b),
            Self::Diff1 => fold_into(&mut out, &union(), |a, b| !a & b),
            Self::AndOr => fold_into(&mut out, &union(), |a, b| a & b),
            Self::One => {
                let mut seen = out.clone();
                for text in others {
                    for ((once, seen), byte) in out.iter_mut().zip(&mut seen).zip(text) {
                        *once = (*once & !byte) | (!*seen & byte);
                        *seen |= byte;
                    }
                }
            }
        }
        out
    }
}

/// Folds each string of `texts` into `out`, byte by byte with `combine`. `out` must be as long as the longest string.
fn fold_into(out: &mut [u8], texts: &[Bytes], combine: impl Fn(u8, u8) -> u8) {
    for text in texts {
        let (shared, rest) = out.split_at_mut(text.len());
        for (byte, other) in shared.iter_mut().zip(text) {
            *byte = combine(*byte, *other);
        }
        rest.iter_mut().for_each(|byte| *byte = combine(*byte, 0));
    }
}

/// Parses the operation of `BITOP`.
///
/// # Errors
/// Fails if the operation is unknown or has the wrong number of source keys.
pub(crate) fn operation(call: &Call) -> Result<Operation, CommandError> {
    let operation = Operation::named(call.arg(1)).ok_or(SYNTAX)?;
    match (operation, call.cursor(3).rest().len()) {
        (Operation::Not, 2..) => {
            Err("ERR BITOP NOT must be called with a single source key.".into())
        }
        (Operation::Diff | Operation::Diff1 | Operation::AndOr, 1) => {
            let name = String::from_utf8_lossy(call.arg(1)).to_uppercase();
            Err(format!("ERR BITOP {name} must be called with at least two source keys.").into())
        }
        _ => Ok(operation),
    }
}

fn bitop(call: &Call, draft: &mut Draft) -> Answer {
    let operation = operation(call)?;
    let mut texts = Vec::new();
    for key in call.cursor(3).rest() {
        let text = draft.string(key)?.unwrap_or_default();
        texts.push(draft.open_snapshot_of(&text)?);
    }
    let mut out = StringData::from_source(Arc::new(Combined { operation, texts }));
    let (key, len) = (call.arg(2), out.len());
    if len < draft.source().size_thresholds().blob {
        out = load_without_memory_budget(&out)?.into();
    }
    if out.is_empty() {
        draft.remove(key)?;
    } else {
        draft.set_string_data(key, out, Ttl::Set(Deadline::Never))?;
    }
    Ok(Reply::Int(len as i64))
}

/// The result of `BITOP`, computed chunk by chunk while it is stored.
struct Combined {
    operation: Operation,
    texts: Vec<StringData>,
}

impl TextSource for Combined {
    fn size(&self) -> usize {
        self.texts.iter().map(StringData::len).max().unwrap_or(0)
    }

    fn read(&self, range: Range<usize>) -> Result<Bytes, StringReadError> {
        let parts = self.texts.iter().map(|text| text.read(range.clone()));
        let parts = parts.collect::<Result<Vec<_>, _>>()?;
        Ok(self.operation.of(&parts).into())
    }
}

fn access_of_bitfield(args: &[Bytes]) -> &'static [&'static str] {
    let mut options = args.iter().skip(2);
    if options.any(|arg| arg.eq_ignore_ascii_case(b"set") || arg.eq_ignore_ascii_case(b"incrby")) {
        &["RW", "access", "update"]
    } else {
        &["RO", "access"]
    }
}
#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn bitop_matches_a_bit_by_bit_model(texts in prop::collection::vec(any::<Vec<u8>>(), 1..4)) {
            let texts: Vec<Bytes> = texts.into_iter().map(Bytes::from).collect();
            let bit = |text: &[u8], at: u64| text.get(place(at).0).is_some_and(|byte| byte & place(at).1 != 0);
            for operation in [Operation::And, Operation::Or, Operation::Xor] {
                let out = operation.of(&texts);
                for at in 0..out.len() as u64 * 8 {
                    let bits: Vec<bool> = texts.iter().map(|text| bit(text, at)).collect();
                    let expected = match operation {
                        Operation::And => bits.iter().all(|bit| *bit),
                        Operation::Or => bits.iter().any(|bit| *bit),
                        _ => bits.iter().filter(|bit| **bit).count() % 2 == 1,
                    };
                    prop_assert_eq!(bit(&out, at), expected);
                }
            }
            let not = Operation::Not.of(&texts[..1]);
            prop_assert!(not.iter().zip(&texts[0]).all(|(out, byte)| *out == !*byte));
        }
    }

    #[test]
    fn bit_offsets_beyond_the_maximum_string_length_are_rejected() {
        assert_eq!(offset(b"4294967295", 1), Ok(u64::from(u32::MAX)));
        for text in [
            "4294967296",
            "-1",
            "x",
            "",
            "9223372036854775807",
            "9223372036854775808",
        ] {
            assert_eq!(offset(text.as_bytes(), 1), Err(BAD_OFFSET.into()), "{text}");
        }
        assert_eq!(offset(b"9223372036854775807", 64), Err(BAD_OFFSET.into()));
    }
}
