//! `BITFIELD`: integers of any width at any bit offset in a string, most significant bit first.

use std::collections::BTreeMap;
use std::ops::Range;

use super::offset;
use crate::core::call::{Call, Cursor, int_as, int_reply, keyword};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use redynamo_causality::StringData;
use redynamo_model::{Draft, Fault, ReadText, View};
use redynamo_resp::Reply;

const BAD_TYPE: &str = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.";

/// An integer's width and signedness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Width {
    signed: bool,
    bits: u32,
}

impl Width {
    /// Parses `i1` to `i64` and `u1` to `u63`.
    fn parse(arg: &[u8]) -> Result<Width, CommandError> {
        let (signed, most) = match arg.first() {
            Some(b'i') => (true, 64),
            Some(b'u') => (false, 63),
            _ => return Err(BAD_TYPE.into()),
        };
        let bits = arg.get(1..).and_then(int_as).ok_or(BAD_TYPE)?;
        if !(1..=most).contains(&bits) {
            return Err(BAD_TYPE.into());
        }
        Ok(Width { signed, bits })
    }

    fn least(self) -> i128 {
        if self.signed { -self.most() - 1 } else { 0 }
    }

    fn most(self) -> i128 {
        (1 << (self.bits - u32::from(self.signed))) - 1
    }

    /// Truncates `number` to this width, wrapping on overflow.
    fn wrap(self, number: i128) -> i128 {
        let low = number & ((1 << self.bits) - 1);
        if low > self.most() {
            low - (1 << self.bits)
        } else {
            low
        }
    }

    fn is_too_far_below(self, number: i64) -> bool {
        self.bits < 64 && self.most() - i128::from(number) > i64::MAX.into()
    }
}

/// How to handle a result that does not fit the integer's width.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

impl Overflow {
    fn parse(arg: &[u8]) -> Result<Overflow, CommandError> {
        let all = [
            ("WRAP", Self::Wrap),
            ("SAT", Self::Saturate),
            ("FAIL", Self::Fail),
        ];
        keyword(arg, &all).ok_or("ERR Invalid OVERFLOW type specified".into())
    }

    /// Fits `number` into `width`; `None` if it overflows and must not be written.
    fn fit(self, number: i128, width: Width) -> Option<i128> {
        if (width.least()..=width.most()).contains(&number) {
            return Some(number);
        }
        match self {
            Overflow::Wrap => Some(width.wrap(number)),
            Overflow::Saturate => Some(number.clamp(width.least(), width.most())),
            Overflow::Fail => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FieldOperation {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

/// One `GET`, `SET` or `INCRBY` clause of `BITFIELD`.
#[derive(Debug, Clone, Copy)]
struct Step {
    width: Width,
    /// The bit at which the integer begins.
    at: u64,
    action: FieldOperation,
}

impl Step {
    fn parse_all(mut args: Cursor) -> Result<Vec<Step>, CommandError> {
        let mut steps = Vec::new();
        let mut overflow = Overflow::Wrap;
        while let Some(word) = args.next_arg() {
            let left = args.rest().len();
            let is = |name: &str, takes: usize| {
                left >= takes && word.eq_ignore_ascii_case(name.as_bytes())
            };
            if is("OVERFLOW", 1) {
                overflow = Overflow::parse(args.expect()?)?;
                continue;
            }
            let (get, set, add) = (is("GET", 2), is("SET", 3), is("INCRBY", 3));
            if !(get || set || add) {
                return Err(SYNTAX.into());
            }
            let width = Width::parse(args.expect()?)?;
            let at = start(args.expect()?, width)?;
            let action = match (get, set) {
                (true, _) => FieldOperation::Get,
                (_, true) => FieldOperation::Set(args.expect_int()?, overflow),
                _ => FieldOperation::Add(args.expect_int()?, overflow),
            };
            steps.push(Step { width, at, action });
        }
        Ok(steps)
    }

    /// Returns the byte range that the integer overlaps.
    fn bytes(&self) -> Range<usize> {
        (self.at / 8) as usize..(self.at + u64::from(self.width.bits)).div_ceil(8) as usize
    }

    /// Returns this operation with its offset relative to the first byte that it touches.
    fn within_bytes(self) -> Step {
        Step {
            at: self.at % 8,
            ..self
        }
    }

    fn read(&self, text: &[u8]) -> i128 {
        let bits = self.at..self.at + u64::from(self.width.bits);
        let bit = |at: u64| {
            text.get((at / 8) as usize)
                .is_some_and(|byte| byte & (0x80 >> (at % 8)) != 0)
        };
        self.width
            .wrap(bits.fold(0, |number, at| number << 1 | i128::from(bit(at))))
    }

    fn write(&self, text: &mut [u8], number: i128) {
        for (at, shift) in (self.at..).zip((0..self.width.bits).rev()) {
            let mask = 0x80 >> (at % 8);
            if let Some(byte) = text.get_mut((at / 8) as usize) {
                *byte = if number >> shift & 1 == 1 {
                    *byte | mask
                } else {
                    *byte & !mask
                };
            }
        }
    }

    /// Applies the operation. Returns the old value for `SET`, the new value for `INCRBY`, or nil on overflow with `FAIL`.
    fn run(&self, text: &mut [u8]) -> Reply {
        let old = self.read(text);
        let (new, overflow) = match self.action {
            FieldOperation::Get => return int_reply(old),
            // As in Redis, the value is reinterpreted as unsigned, so -1 is the maximum.
            FieldOperation::Set(new, overflow) if !self.width.signed => {
                (i128::from(new as u64), overflow)
            }
            // Match a Redis quirk: a value so negative that `max - value` overflows 64 bits saturates to the maximum, not the
            // minimum.
            FieldOperation::Set(new, Overflow::Saturate) if self.width.is_too_far_below(new) => {
                (self.width.most(), Overflow::Saturate)
            }
            FieldOperation::Set(new, overflow) => (new.into(), overflow),
            FieldOperation::Add(more, overflow) => (old + i128::from(more), overflow),
        };
        let Some(new) = overflow.fit(new, self.width) else {
            return Reply::Nil;
        };
        self.write(text, new);
        let is_set = matches!(self.action, FieldOperation::Set(..));
        int_reply(if is_set { old } else { new })
    }
}

/// Parses a bit offset. With a `#` prefix, the number is multiplied by the integer's width.
fn start(arg: &[u8], width: Width) -> Result<u64, CommandError> {
    match arg.strip_prefix(b"#") {
        Some(arg) => offset(arg, width.bits.into()),
        None => offset(arg, 1),
    }
}

pub(super) fn bitfield(call: &Call, draft: &mut Draft) -> Answer {
    let (key, steps) = (call.arg(1), Step::parse_all(call.cursor(2))?);
    let old = draft.string(key)?.unwrap_or_default();
    let (replies, changed) = run_all(&steps, draft, &old)?;
    // An unchanged value gets no new version.
    if !changed.is_empty() {
        let writes = changed
            .into_iter()
            .map(|(at, byte)| (at, vec![byte].into()));
        draft.write_ranges(key, &writes.collect::<Vec<_>>())?;
    }
    Ok(replies)
}

pub(super) fn bitfield_ro(call: &Call, view: &mut View) -> Answer {
    let steps = Step::parse_all(call.cursor(2))?;
    if steps.iter().any(|step| step.action != FieldOperation::Get) {
        return Err("ERR BITFIELD_RO only supports the GET subcommand".into());
    }
    let text = view.string(call.arg(1))?.unwrap_or_default();
    Ok(run_all(&steps, view, &text)?.0)
}

/// Runs the operations, reading only the bytes that they touch. Returns the replies and the changed or added bytes.
fn run_all(
    steps: &[Step],
    reader: &mut impl ReadText,
    text: &StringData,
) -> Result<(Reply, BTreeMap<usize, u8>), Fault> {
    let (mut replies, mut written) = (Vec::new(), BTreeMap::new());
    for step in steps {
        let old = reader.read_small_string_range(text, step.bytes())?;
        let old = |at: usize| old.get(at - step.bytes().start).copied();
        let byte = |at| written.get(&at).copied().or(old(at)).unwrap_or(0);
        let mut bytes: Vec<u8> = step.bytes().map(byte).collect();
        replies.push(step.within_bytes().run(&mut bytes));
        if step.action == FieldOperation::Get {
            continue;
        }
        for (at, byte) in step.bytes().zip(bytes) {
            if old(at) == Some(byte) {
                written.remove(&at);
            } else {
                written.insert(at, byte);
            }
        }
    }
    Ok((Reply::Array(replies), written))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn width() -> impl Strategy<Value = Width> {
        prop_oneof![
            (1u32..=64).prop_map(|bits| Width { signed: true, bits }),
            (1u32..=63).prop_map(|bits| Width {
                signed: false,
                bits
            }),
        ]
    }

    proptest! {
        #[test]
        fn bit_field_write_reads_back_and_preserves_adjacent_bits(
            width in width(),
            at in 0u64..70,
            new: i64,
            before in prop::collection::vec(any::<u8>(), 17),
        ) {
            let step = Step { width, at, action: FieldOperation::Get };
            let number = width.wrap(new.into());
            let mut text = before.clone();
            step.write(&mut text, number);
            prop_assert_eq!(step.read(&text), number);
            let old = step.read(&before);
            step.write(&mut text, old);
            prop_assert_eq!(text, before);
        }

        #[test]
        fn overflow_modes_affect_only_out_of_range_values(width in width(), a: i64, b: i64) {
            let sum = i128::from(a) + i128::from(b);
            let fits = (width.least()..=width.most()).contains(&sum);
            prop_assert_eq!(Overflow::Fail.fit(sum, width), fits.then_some(sum));
            for overflow in [Overflow::Wrap, Overflow::Saturate] {
                let fitted = overflow.fit(sum, width).unwrap();
                prop_assert!((width.least()..=width.most()).contains(&fitted));
                prop_assert!(!fits || fitted == sum);
            }
            let wrapped = Overflow::Wrap.fit(sum, width).unwrap();
            prop_assert_eq!((sum - wrapped).rem_euclid(1 << width.bits), 0);
        }
    }
}
