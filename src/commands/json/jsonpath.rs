//! The syntax of paths: Redis' dialect of JSONPath, and its legacy form without `$`.
//!
//! The parser is custom because the libraries (`jsonpath-rust` 1.0, `serde_json_path` 0.7) implement RFC 9535, which rejects
//! syntax that Redis accepts: `$.user-id`, `$.2024`, `$.[0]`, `=~`, and comparisons of several values. They also need the
//! document in memory, so changing one field would read all of it.

use super::json_value::Json;
use crate::core::errors::CommandError;

/// Maximum nesting of filters and parentheses, which are parsed and evaluated recursively.
const MAX_NESTING: usize = 64;

/// Limits the path length, because a parsed path is many times larger than its text.
const MAX_PATH_BYTES: usize = 1 << 20;

/// An unparsed path. As in Redis, it is parsed only if the document exists.
#[derive(Clone, Copy)]
pub(super) struct Path<'a>(pub(crate) &'a str);

pub(super) enum Selector {
    Members(Vec<String>),
    Indexes(Vec<i64>),
    Slice {
        start: i64,
        end: i64,
        step: usize,
    },
    Children,
    /// The value itself and all nested values (`..`).
    Descendants,
    Filter(Condition),
}

impl Selector {
    /// Returns whether the selector names one member or one element.
    pub(super) fn is_single(&self) -> bool {
        match self {
            Selector::Members(names) => names.len() == 1,
            Selector::Indexes(indexes) => indexes.len() == 1,
            _ => false,
        }
    }
}

pub(super) enum Condition {
    Any(Vec<Condition>),
    All(Vec<Condition>),
    Exists(Operand),
    Compare(Operand, Comparison, Operand),
}

pub(super) enum Operand {
    Literal(Json),
    FromCurrent(Vec<Selector>),
    FromRoot(Vec<Selector>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    Unequal,
    Less,
    AtMost,
    Greater,
    AtLeast,
    Matches,
}

pub(super) struct PathError {
    position: usize,
    expected: &'static str,
}

impl From<PathError> for CommandError {
    fn from(PathError { position, expected }: PathError) -> CommandError {
        format!("Error occurred at position {position}, expected one of the following: {expected}")
            .into()
    }
}

impl Path<'_> {
    /// Returns whether the path uses the legacy syntax, which yields one value instead of a list.
    pub(crate) fn is_legacy(self) -> bool {
        !matches!(self.0.as_bytes(), [b'$'] | [b'$', b'.' | b'[', ..])
    }

    pub(crate) fn is_root(self) -> bool {
        matches!(self.0, "$" | ".")
    }

    pub(crate) fn parse(self) -> Result<Vec<Selector>, PathError> {
        if self.0.len() > MAX_PATH_BYTES {
            return Err(PathError {
                position: MAX_PATH_BYTES,
                expected: "a shorter path",
            });
        }
        let text = match self.0 {
            "." => "$".to_owned(),
            text if !self.is_legacy() => text.to_owned(),
            text if text.starts_with('.') => format!("${text}"),
            text => format!("$.{text}"),
        };
        let mut parser = Parser {
            rest: &text,
            length: text.len(),
            nesting: 0,
        };
        parser.expect("$")?;
        let selectors = parser.selectors()?;
        if parser.rest.is_empty() {
            Ok(selectors)
        } else {
            Err(parser.error("the end of the path"))
        }
    }
}

struct Parser<'a> {
    /// The unparsed input, without leading spaces.
    rest: &'a str,
    length: usize,
    nesting: usize,
}

impl<'a> Parser<'a> {
    /// Parses the selectors after `$` or `@`. The first name needs no dot.
    fn selectors(&mut self) -> Result<Vec<Selector>, PathError> {
        let mut selectors = Vec::from_iter(self.shorthand());
        loop {
            if self.take("..") {
                selectors.push(Selector::Descendants);
            } else if !self.take(".") && !self.rest.starts_with('[') {
                return Ok(selectors);
            }
            if self.take("[") {
                selectors.push(self.bracketed()?);
                self.expect("]")?;
            } else {
                let selector = self.shorthand();
                selectors.push(selector.ok_or_else(|| self.error("a name, * or ["))?);
            }
        }
    }

    fn shorthand(&mut self) -> Option<Selector> {
        if self.take("*") {
            return Some(Selector::Children);
        }
        let name = self.token(|c| c.is_ascii_alphanumeric() || "#$%+-/:^_`~".contains(c))?;
        Some(Selector::Members(vec![name.to_owned()]))
    }

    fn bracketed(&mut self) -> Result<Selector, PathError> {
        if self.take("*") {
            return Ok(Selector::Children);
        }
        if self.take("?") {
            return self.condition().map(Selector::Filter);
        }
        if self.rest.starts_with(['"', '\'']) {
            return self.separated(",", Self::string).map(Selector::Members);
        }
        let before = self.rest;
        let start = self.integer_or(0)?;
        if !self.take(":") {
            self.rest = before;
            return self.separated(",", Self::integer).map(Selector::Indexes);
        }
        let end = self.integer_or(i64::MAX)?;
        let step = if self.take(":") {
            self.integer_or(1)?
        } else {
            1
        };
        match usize::try_from(step) {
            Ok(step @ 1..) => Ok(Selector::Slice { start, end, step }),
            _ => Err(self.error("a positive step")),
        }
    }

    fn condition(&mut self) -> Result<Condition, PathError> {
        if self.nesting == MAX_NESTING {
            return Err(self.error("fewer nested filters"));
        }
        self.nesting += 1;
        let any = self.separated("||", |parser| {
            parser.separated("&&", Self::test).map(Condition::All)
        });
        self.nesting -= 1;
        any.map(Condition::Any)
    }

    fn test(&mut self) -> Result<Condition, PathError> {
        use Comparison::*;
        if self.take("(") {
            let inner = self.condition()?;
            return self.expect(")").map(|()| inner);
        }
        let left = self.operand()?;
        let signs = [
            ("==", Equal),
            ("!=", Unequal),
            ("<=", AtMost),
            ("<", Less),
            (">=", AtLeast),
            (">", Greater),
            ("=~", Matches),
        ];
        Ok(match signs.into_iter().find(|(sign, _)| self.take(sign)) {
            Some((_, comparison)) => Condition::Compare(left, comparison, self.operand()?),
            None => Condition::Exists(left),
        })
    }

    fn operand(&mut self) -> Result<Operand, PathError> {
        if self.take("@") {
            return self.selectors().map(Operand::FromCurrent);
        }
        if self.take("$") {
            return self.selectors().map(Operand::FromRoot);
        }
        if self.rest.starts_with(['"', '\'']) {
            return Ok(Operand::Literal(Json::String(self.string()?)));
        }
        let error = self.error("a path or a value");
        let word = self.token(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
        word.and_then(|word| Json::parse(word, None).ok())
            .map(Operand::Literal)
            .ok_or(error)
    }

    /// Parses a quoted string, in which only the quote and the backslash can be escaped.
    fn string(&mut self) -> Result<String, PathError> {
        let (mut chars, mut text) = (self.rest.chars(), String::new());
        let quote = chars
            .next()
            .filter(|c| matches!(c, '"' | '\''))
            .ok_or_else(|| self.error("a string"))?;
        loop {
            let next = match chars.next() {
                Some('\\') => chars.next().filter(|c| [quote, '\\'].contains(c)),
                Some(c) if c == quote => break,
                other => other,
            };
            text.push(next.ok_or_else(|| self.error("a string"))?);
        }
        self.advance(chars.as_str());
        Ok(text)
    }

    /// Parses an array index, saturating on overflow.
    fn integer(&mut self) -> Result<i64, PathError> {
        let error = self.error("an index");
        let word = self
            .token(|c| c.is_ascii_digit() || c == '-')
            .unwrap_or_default();
        let (digits, beyond) = word
            .strip_prefix('-')
            .map_or((word, i64::MAX), |digits| (digits, i64::MIN));
        if digits.contains('-') || matches!(digits.as_bytes(), [] | [b'0', _, ..]) {
            return Err(error);
        }
        Ok(word.parse().unwrap_or(beyond))
    }

    fn integer_or(&mut self, default: i64) -> Result<i64, PathError> {
        if self.rest.starts_with([':', ']']) {
            Ok(default)
        } else {
            self.integer()
        }
    }

    fn separated<T>(
        &mut self,
        separator: &str,
        item: fn(&mut Self) -> Result<T, PathError>,
    ) -> Result<Vec<T>, PathError> {
        let mut items = vec![item(self)?];
        while self.take(separator) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn token(&mut self, is_part: fn(char) -> bool) -> Option<&'a str> {
        let end = self.rest.find(|c| !is_part(c)).unwrap_or(self.rest.len());
        let (token, rest) = self.rest.split_at(end);
        self.advance(rest);
        (end > 0).then_some(token)
    }

    fn take(&mut self, sign: &str) -> bool {
        let rest = self.rest.strip_prefix(sign);
        rest.map(|rest| self.advance(rest)).is_some()
    }

    fn expect(&mut self, sign: &'static str) -> Result<(), PathError> {
        if self.take(sign) {
            Ok(())
        } else {
            Err(self.error(sign))
        }
    }

    fn advance(&mut self, rest: &'a str) {
        self.rest = rest.trim_start_matches(' ');
    }

    fn error(&self, expected: &'static str) -> PathError {
        PathError {
            position: self.length - self.rest.len(),
            expected,
        }
    }
}
