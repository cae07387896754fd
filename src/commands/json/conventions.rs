//! Argument parsing, reply formats and errors shared by the JSON commands.

use super::document::Result;
use super::json_value::{Json, ParseError, Spacing};
use super::jsonpath::Path;
use crate::core::call::{Call, Cursor};
use crate::core::errors::{Answer, CommandError, wrong_arity};
use redynamo_base::num::parse_i64;
use redynamo_resp::Reply;

pub(super) const NO_KEY: &str = "ERR could not perform this operation on a key that doesn't exist";
pub(super) const NO_PATH: &str = "ERR Path does not exist";
pub(super) const NO_ARRAY: &str = "ERR Path does not exist or not an array";
pub(super) const NO_OBJECT: &str = "ERR Path does not exist or not an object";

pub(super) fn expected(name: &str) -> CommandError {
    format!("WRONGTYPE wrong type of path value - expected {name}").into()
}

pub(super) fn utf8(arg: &[u8]) -> Result<&str> {
    Ok(str::from_utf8(arg).map_err(|_| "Couldn't parse as UTF-8 string")?)
}

pub(super) fn integer(arg: &[u8]) -> Result<i64> {
    Ok(parse_i64(arg).ok_or("Couldn't parse as integer")?)
}

/// Returns the path at argument `at`, defaulting to the legacy root path `.`.
pub(super) fn path_at<'a>(call: &Call<'a>, at: usize) -> Result<Path<'a>> {
    call.args.get(at).map_or(Ok("."), |arg| utf8(arg)).map(Path)
}

pub(super) fn option_value<'a>(call: &Call, options: &mut Cursor<'a>) -> Result<&'a str> {
    let value = options.next_arg();
    utf8(value.ok_or_else(|| wrong_arity(call.spec.name))?)
}

/// Parses a JSON value for storing.
pub(super) fn json(arg: &[u8]) -> Result<Json> {
    Ok(Json::parse(utf8(arg)?, None)?)
}

/// Parses a JSON operand for arithmetic or comparison. For operands, Redis prefixes syntax errors with `ERR`.
pub(super) fn operand(arg: &[u8]) -> Result<Json> {
    Json::parse(utf8(arg)?, None).map_err(|error| match error {
        ParseError::Syntax(error) => format!("ERR {error}").into(),
        ParseError::Limit(error) => error,
    })
}

/// Builds the array reply for a JSONPath, with nil for each match of the wrong type.
pub(super) fn listed(results: Vec<Option<Reply>>) -> Reply {
    Reply::array(results.into_iter().map(|it| it.unwrap_or(Reply::Nil)))
}

/// The reply format that the `FORMAT` option of a JSON command selects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyFormat {
    Text,
    /// `EXPAND1`: strings, arrays and objects are returned as JSON text, and other values as native RESP3 types.
    Scalars,
    Expanded,
}

impl ReplyFormat {
    /// Parses the value of the `FORMAT` option. `text` is the keyword with which this command selects plain JSON text.
    pub(crate) fn named(name: &str, text: &str) -> Result<ReplyFormat> {
        match name {
            "EXPAND" => Ok(ReplyFormat::Expanded),
            "EXPAND1" => Ok(ReplyFormat::Scalars),
            _ if name == text => Ok(ReplyFormat::Text),
            _ => Err("ERR wrong reply format".into()),
        }
    }

    pub(crate) fn reply(self, value: Json, spacing: &Spacing) -> Answer {
        let is_text = match self {
            ReplyFormat::Text => true,
            ReplyFormat::Scalars => value.is_container() || matches!(value, Json::String(_)),
            ReplyFormat::Expanded => false,
        };
        if is_text {
            value.spaced(spacing).map(Reply::bulk)
        } else {
            Ok(expanded(value))
        }
    }
}

/// Converts a JSON value to native RESP3 types.
pub(super) fn expanded(value: Json) -> Reply {
    match value {
        Json::Null => Reply::Nil,
        Json::Bool(truth) => Reply::Bool(truth),
        Json::Int(number) => Reply::Int(number),
        Json::Unsigned(number) => Reply::Double(number as f64),
        Json::Float(number) => Reply::Double(number),
        Json::String(text) => Reply::bulk(text),
        Json::Array(items) => Reply::array(items.into_iter().map(expanded)),
        Json::Object(members) => {
            let member = |(name, item)| (Reply::bulk(name), expanded(item));
            Reply::Map(members.into_iter().map(member).collect())
        }
    }
}
