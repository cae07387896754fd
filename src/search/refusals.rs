//! The errors of search, worded as in Redis 8.8, and the reading of arguments that fails with them.

use std::borrow::Cow;
use std::fmt::Display;

use bytes::Bytes;

use super::SearchResult;
use redynamo_base::num::parse_f64;
use redynamo_commands::CommandError;
use redynamo_commands::core::call::{Cursor, int_as};

/// Each byte that is not UTF-8 becomes its own character for private use, so that different binary tags stay different.
pub(super) fn text_of(bytes: &[u8]) -> Cow<'_, str> {
    str::from_utf8(bytes)
        .map(Cow::Borrowed)
        .unwrap_or_else(|_| {
            let private = |byte: &u8| char::from_u32(0x10_0000 + u32::from(*byte));
            bytes
                .utf8_chunks()
                .flat_map(|it| {
                    it.valid()
                        .chars()
                        .chain(it.invalid().iter().filter_map(private))
                })
                .collect()
        })
}

/// Returns the start of a client's text, in a form that fits the one line of an error.
pub fn quoted(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    text_of(&bytes[..bytes.len().min(200)]).replace(char::is_control, " ")
}

pub fn unsupported(what: impl Display) -> CommandError {
    format!("ERR {what} is not supported by redynamo's search").into()
}

pub fn over_limit(what: &str, limit: usize) -> CommandError {
    format!("SEARCH_LIMIT_OVER {what} exceeds maximum of {limit}").into()
}

pub fn no_such_index(name: &[u8]) -> CommandError {
    format!("SEARCH_INDEX_NOT_FOUND Index not found: {}", quoted(name)).into()
}

pub fn unknown_argument(argument: &[u8]) -> CommandError {
    format!(
        "SEARCH_ARG_UNRECOGNIZED Unknown argument `{}`",
        quoted(argument)
    )
    .into()
}

pub(super) fn bad_arguments(option: &str, problem: impl Display) -> CommandError {
    format!("SEARCH_PARSE_ARGS Bad arguments for {option}: {problem}").into()
}

/// Reads the values of an option.
pub trait OptionValues<'a> {
    fn value(&mut self, option: &str) -> SearchResult<&'a Bytes>;
    /// Reads a count, and then that many values.
    fn list(&mut self, option: &str) -> SearchResult<&'a [Bytes]>;

    fn count(&mut self, option: &str) -> SearchResult<usize> {
        int_as(self.value(option)?).ok_or_else(|| bad_arguments(option, NOT_CONVERTED))
    }

    fn number(&mut self, option: &str) -> SearchResult<f64> {
        parse_f64(self.value(option)?).ok_or_else(|| bad_arguments(option, NOT_CONVERTED))
    }
}

const NOT_CONVERTED: &str = "Could not convert argument to expected type";
const NOT_PROVIDED: &str = "Expected an argument, but none provided";

impl<'a> OptionValues<'a> for Cursor<'a> {
    fn value(&mut self, option: &str) -> SearchResult<&'a Bytes> {
        self.next_arg()
            .ok_or_else(|| bad_arguments(option, NOT_PROVIDED))
    }

    fn list(&mut self, option: &str) -> SearchResult<&'a [Bytes]> {
        let count = self.count(option)?;
        self.next_args(count)
            .ok_or_else(|| bad_arguments(option, NOT_PROVIDED))
    }
}

/// Returns an argument in capitals, for comparison with keywords.
pub(super) fn keyword_of(argument: &[u8]) -> String {
    quoted(argument).to_ascii_uppercase()
}
