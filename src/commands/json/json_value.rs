//! An in-memory JSON value with parsing and printing. Unlike `serde_json::Value`, it preserves member order.

use std::fmt;

use indexmap::IndexMap;
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::core::errors::{CommandError, TOO_LONG};
use redynamo_base::limits::{MAX_JSON_VALUES, MAX_STRING_BYTES};
use redynamo_base::memory::{Growth, HEADROOM};
use redynamo_base::narrow_float::FloatFormat;

pub(super) const TOO_LARGE: &str = "ERR the JSON value is too large for one command";

#[derive(Debug, Clone, PartialEq)]
pub enum Json {
    Null,
    Bool(bool),
    Int(i64),
    /// An integer above `i64::MAX`. Redis prints it exactly, and mostly treats it as a float.
    Unsigned(u64),
    Float(f64),
    String(String),
    Array(Vec<Json>),
    Object(Box<IndexMap<String, Json>>),
}

pub(super) enum ParseError {
    Syntax(serde_json::Error),
    Limit(CommandError),
}

/// Redis also uses `serde_json`, and returns its message without an error code.
impl From<ParseError> for CommandError {
    fn from(error: ParseError) -> CommandError {
        match error {
            ParseError::Syntax(error) => error.to_string().into(),
            ParseError::Limit(error) => error,
        }
    }
}

/// A floating-point format, and the function that rounds a number to it.
pub(super) type Narrowing = (FloatFormat, fn(FloatFormat, f64) -> Option<f64>);

/// The whitespace options for printing JSON.
#[derive(Default, PartialEq)]
pub(super) struct Spacing<'a> {
    pub(crate) indent: &'a str,
    pub(crate) newline: &'a str,
    pub(crate) space: &'a str,
}

impl Json {
    /// Reads back what [`Json::compact`] has printed.
    pub fn of_compact(text: &[u8]) -> Option<Json> {
        Json::parse(str::from_utf8(text).ok()?, None).ok()
    }

    /// Parses JSON text. If `floats` is set, the numbers at the start of each array are rounded to that floating-point precision.
    pub(super) fn parse(text: &str, floats: Option<Narrowing>) -> Result<Json, ParseError> {
        let mut builder = Builder {
            floats,
            unread: text,
            values: 0,
            growth: HEADROOM.growth(),
            limit: None,
        };
        let mut parser = serde_json::Deserializer::from_str(text);
        let parsed = (&mut builder)
            .deserialize(&mut parser)
            .and_then(|value| parser.end().map(|()| value));
        parsed.map_err(|error| {
            builder
                .limit
                .map_or(ParseError::Syntax(error), ParseError::Limit)
        })
    }

    pub fn as_f64(&self) -> Option<f64> {
        match *self {
            Json::Int(number) => Some(number as f64),
            Json::Unsigned(number) => Some(number as f64),
            Json::Float(number) => Some(number),
            _ => None,
        }
    }

    pub(crate) fn is_array(&self) -> bool {
        matches!(self, Json::Array(_))
    }

    pub(crate) fn is_object(&self) -> bool {
        matches!(self, Json::Object(_))
    }

    pub(crate) fn is_container(&self) -> bool {
        self.is_array() || self.is_object()
    }

    /// Returns the nesting depth; 0 for a scalar.
    pub(crate) fn depth(&self) -> usize {
        match self {
            Json::Array(items) => 1 + items.iter().map(Json::depth).max().unwrap_or(0),
            Json::Object(members) => 1 + members.values().map(Json::depth).max().unwrap_or(0),
            _ => 0,
        }
    }

    pub fn compact(&self) -> Vec<u8> {
        self.print(&Spacing::default())
    }

    fn print(&self, spacing: &Spacing) -> Vec<u8> {
        let out = Vec::new();
        let mut printer = Printer { out, spacing };
        printer.value(self, 0);
        printer.out
    }

    /// Formats the value with the whitespace in `spacing`. Fails beforehand if the whitespace alone would exceed the string size
    /// limit or the free memory: it is repeated for each element and nesting level, so even short strings can produce huge
    /// output.
    pub(super) fn spaced(&self, spacing: &Spacing) -> Result<Vec<u8>, CommandError> {
        let white = self.white_space(spacing, 0);
        if white > MAX_STRING_BYTES {
            return Err(TOO_LONG.into());
        }
        HEADROOM.growth().keep(white)?;
        Ok(self.print(spacing))
    }

    /// Returns an upper bound for the bytes of whitespace in the output.
    fn white_space(&self, spacing: &Spacing, depth: usize) -> usize {
        let line = spacing.newline.len() + depth * spacing.indent.len() + spacing.space.len();
        let add =
            |sum: usize, child: &Json| sum.saturating_add(child.white_space(spacing, depth + 1));
        match self {
            Json::Array(items) => items.iter().fold(2 * line, add),
            Json::Object(members) => members.values().fold(2 * line, add),
            _ => line,
        }
    }
}

struct Printer<'a> {
    out: Vec<u8>,
    spacing: &'a Spacing<'a>,
}

impl Printer<'_> {
    fn value(&mut self, value: &Json, depth: usize) {
        match value {
            Json::Null => self.raw("null"),
            Json::Bool(truth) => self.raw(if *truth { "true" } else { "false" }),
            Json::Int(number) => self.raw(itoa::Buffer::new().format(*number)),
            Json::Unsigned(number) => self.raw(itoa::Buffer::new().format(*number)),
            // serde_json writes `1e+30` where Redis writes `1e30`.
            Json::Float(number) => self.raw(ryu::Buffer::new().format(*number)),
            Json::String(text) => self.string(text),
            Json::Array(items) => {
                self.container(*b"[]", items.iter().map(|item| (None, item)), depth)
            }
            Json::Object(members) => self.container(
                *b"{}",
                members.iter().map(|(name, item)| (Some(name), item)),
                depth,
            ),
        }
    }

    fn container<'a>(
        &mut self,
        [open, close]: [u8; 2],
        children: impl Iterator<Item = (Option<&'a String>, &'a Json)>,
        depth: usize,
    ) {
        self.out.push(open);
        for (name, child) in children {
            self.new_line(depth + 1);
            if let Some(name) = name {
                self.string(name);
                self.out.push(b':');
                self.raw(self.spacing.space);
            }
            self.value(child, depth + 1);
            self.out.push(b',');
        }
        if self.out.pop_if(|last| *last == b',').is_some() {
            self.new_line(depth);
        }
        self.out.push(close);
    }

    fn new_line(&mut self, depth: usize) {
        self.raw(self.spacing.newline);
        (0..depth).for_each(|_| self.raw(self.spacing.indent));
    }

    fn string(&mut self, text: &str) {
        // Writing a string to memory cannot fail.
        let _ = serde_json::to_writer(&mut self.out, text);
    }

    fn raw(&mut self, text: &str) {
        self.out.extend_from_slice(text.as_bytes());
    }
}

struct Builder<'a> {
    floats: Option<Narrowing>,
    /// The JSON source text after the most recently parsed number.
    unread: &'a str,
    values: usize,
    growth: Growth,
    limit: Option<CommandError>,
}

impl Builder<'_> {
    /// Returns the source text of the number just parsed, for exact conversion. serde_json's floats can be off in the last digit,
    /// which would change a document on every export and import.
    fn next_number(&mut self) -> Option<&str> {
        let (mut is_quoted, mut is_escaped) = (false, false);
        let start = self.unread.bytes().position(|byte| {
            is_quoted ^= byte == b'"' && !is_escaped;
            is_escaped = byte == b'\\' && !is_escaped;
            !is_quoted && matches!(byte, b'-' | b'0'..=b'9')
        })?;
        let rest = self.unread.get(start..)?;
        self.unread =
            rest.trim_start_matches(|c| matches!(c, '0'..='9' | '-' | '+' | '.' | 'e' | 'E'));
        rest.get(..rest.len() - self.unread.len())
    }
}

impl<'de> DeserializeSeed<'de> for &mut Builder<'_> {
    type Value = Json;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<Json, D::Error> {
        self.values += 1;
        self.limit = if self.values > MAX_JSON_VALUES {
            Some(TOO_LARGE.into())
        } else {
            self.growth.measure().err().map(CommandError::from)
        };
        if self.limit.is_some() {
            return Err(de::Error::custom("the JSON value exceeds a parser limit"));
        }
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Builder<'_> {
    type Value = Json;

    fn expecting(&self, out: &mut fmt::Formatter) -> fmt::Result {
        out.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E>(self, truth: bool) -> Result<Json, E> {
        Ok(Json::Bool(truth))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Json, E> {
        self.next_number();
        Ok(Json::Int(number))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Json, E> {
        self.next_number();
        Ok(i64::try_from(number).map_or(Json::Unsigned(number), Json::Int))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Json, E> {
        let exact = self.next_number().and_then(|it| it.parse::<f64>().ok());
        let exact = exact.filter(|it| it.is_finite());
        Ok(Json::Float(exact.unwrap_or(number)))
    }

    fn visit_str<E>(self, text: &str) -> Result<Json, E> {
        Ok(Json::String(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut source: A) -> Result<Json, A::Error> {
        let (mut items, mut floats) = (Vec::new(), self.floats);
        while let Some(mut item) = source.next_element_seed(&mut *self)? {
            if let Some(((format, round), number)) = floats.zip(item.as_f64()) {
                let out_of_range =
                    || de::Error::custom(format!("value out of range for {format:?}"));
                item = Json::Float(round(format, number).ok_or_else(out_of_range)?);
            } else {
                floats = None;
            }
            items.push(item);
        }
        Ok(Json::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut source: A) -> Result<Json, A::Error> {
        let mut members = IndexMap::new();
        while let Some(name) = source.next_key::<String>()? {
            members.insert(name, source.next_value_seed(&mut *self)?);
        }
        Ok(Json::Object(members.into()))
    }
}
