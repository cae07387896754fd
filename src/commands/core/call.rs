//! A command with its arguments, and a cursor for parsing the arguments that fails with Redis' error messages.

use bytes::Bytes;

use super::errors::{CommandError, NOT_AN_INTEGER, SYNTAX};
use super::spec::Spec;
use redynamo_base::num::parse_i64;
use redynamo_resp::Reply;

/// A command as a client sent it. Its number of arguments has been checked.
#[derive(Debug, Clone, Copy)]
pub struct Call<'a> {
    /// The declaration of the command, or of the subcommand if there is one.
    pub spec: &'static Spec,
    /// All arguments, name first.
    pub args: &'a [Bytes],
}

impl<'a> Call<'a> {
    /// Returns whether the call reads keys that its arguments do not name.
    #[inline]
    pub fn reads_undeclared_keys(&self) -> bool {
        self.spec
            .reads_undeclared_keys
            .is_some_and(|reads| reads(self))
    }

    /// Returns argument `at`, or an empty value if it is missing. The arity check guarantees the required arguments.
    pub fn arg(&self, at: usize) -> &'a Bytes {
        static EMPTY: Bytes = Bytes::new();
        self.args.get(at).unwrap_or(&EMPTY)
    }

    /// Argument `at` as a 64-bit integer.
    pub fn int(&self, at: usize) -> Result<i64, CommandError> {
        int(self.arg(at))
    }

    /// A cursor over the arguments from `at` on.
    pub fn cursor(&self, at: usize) -> Cursor<'a> {
        Cursor {
            rest: self.args.get(at..).unwrap_or_default(),
        }
    }

    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let args = self.args;
        let positions = self.spec.keys.each_position(args);
        positions.filter_map(move |at| args.get(at))
    }

    /// Returns the argument that follows the last key.
    pub(crate) fn arg_after_keys(&self) -> &'a Bytes {
        let keys = self.spec.keys.positions(self.args);
        self.arg(keys.last().map_or(0, |last| last + 1))
    }
}

pub(crate) fn int(arg: &[u8]) -> Result<i64, CommandError> {
    parse_i64(arg).ok_or(NOT_AN_INTEGER.into())
}

/// Parses a 64-bit integer that also fits `T`.
pub fn int_as<T: TryFrom<i64>>(arg: &[u8]) -> Option<T> {
    parse_i64(arg)?.try_into().ok()
}

/// Resolves a position among `len` items. A negative one counts from the end, and stays negative if it precedes the start.
pub(crate) fn from_front(at: i64, len: i64) -> i64 {
    if at < 0 { at.saturating_add(len) } else { at }
}

/// Parses an integer in `least..=most`, with Redis' error message.
pub(crate) fn ranged(arg: &[u8], least: i64, most: i64) -> Result<i64, CommandError> {
    let number = int(arg)?;
    if (least..=most).contains(&number) {
        return Ok(number);
    }
    // Redis' message also lacks the "be" in "must between".
    Err(format!("ERR value is out of range, value must between {least} and {most}").into())
}

/// Parses an integer greater than 0.
pub(crate) fn above_zero<T: TryFrom<i64>>(arg: &[u8]) -> Option<T> {
    parse_i64(arg).filter(|number| *number > 0)?.try_into().ok()
}

/// Returns the value of the keyword that equals `arg`, ignoring case.
pub fn keyword<T: Copy>(arg: &[u8], keywords: &[(&str, T)]) -> Option<T> {
    let mut keywords = keywords.iter();
    let found = keywords.find(|(name, _)| arg.eq_ignore_ascii_case(name.as_bytes()));
    found.map(|(_, value)| *value)
}

/// Returns whether `arg` equals one of `keywords`, ignoring case.
pub fn is_one_of(arg: &[u8], keywords: &[&str]) -> bool {
    let mut keywords = keywords.iter();
    keywords.any(|name| arg.eq_ignore_ascii_case(name.as_bytes()))
}

/// Returns a count as an integer reply, or `i64::MAX` if it does not fit.
pub fn int_reply(count: impl TryInto<i64>) -> Reply {
    Reply::Int(signed(count))
}

/// Converts a count or a time, or returns `i64::MAX` if it does not fit.
pub(crate) fn signed(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

/// Consumes arguments from left to right.
#[derive(Debug, Clone, Copy)]
pub struct Cursor<'a> {
    rest: &'a [Bytes],
}

impl<'a> Cursor<'a> {
    pub fn over(rest: &'a [Bytes]) -> Self {
        Cursor { rest }
    }

    pub fn next_arg(&mut self) -> Option<&'a Bytes> {
        self.rest.split_off_first()
    }

    /// Consumes `count` arguments; returns `None` if fewer remain.
    pub fn next_args(&mut self, count: usize) -> Option<&'a [Bytes]> {
        self.rest.split_off(..count)
    }

    /// The next argument, or a syntax error.
    pub(crate) fn expect(&mut self) -> Result<&'a Bytes, CommandError> {
        self.next_arg().ok_or(SYNTAX.into())
    }

    /// The next argument as an integer; a syntax error if there is none.
    pub(crate) fn expect_int(&mut self) -> Result<i64, CommandError> {
        int(self.expect()?)
    }

    /// Like [`Self::expect_int`], but returns `None` for an integer that is not positive.
    pub(crate) fn expect_above_zero(&mut self) -> Result<Option<u64>, CommandError> {
        Ok(u64::try_from(self.expect_int()?).ok().filter(|it| *it > 0))
    }

    /// Consumes the next argument if it equals `word`, ignoring case.
    pub fn take(&mut self, word: &str) -> bool {
        let is_word = matches!(self.rest, [arg, ..] if arg.eq_ignore_ascii_case(word.as_bytes()));
        if is_word {
            self.rest = &self.rest[1..];
        }
        is_word
    }

    /// Consumes the next argument if it is one of `words`, and returns that word.
    pub fn take_any(&mut self, words: &[&'static str]) -> Option<&'static str> {
        words.iter().copied().find(|word| self.take(word))
    }

    /// Returns the remaining arguments.
    pub fn rest(&self) -> &'a [Bytes] {
        self.rest
    }

    /// Returns a syntax error if any argument remains.
    pub fn finish(self) -> Result<(), CommandError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(SYNTAX.into())
        }
    }
}
