//! The expressions of `APPLY` and `FILTER`.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::datum::{Datum, ResultRow, column};
use super::indexed::point_in;
use super::query::tokens::{between_quotes, name_after, number_length, unescape};
use super::refusals::{over_limit, quoted, text_of, unsupported};
use super::time_functions;
use super::{Allowance, SearchResult};
use redynamo_commands::CommandError;
use redynamo_commands::geo::Point;

const MAX_DEPTH: usize = 32;

/// The operators, from the most loosely binding ones on.
const LEVELS: [&[&str]; 6] = [
    &["||"],
    &["&&"],
    &["==", "!=", "<=", ">=", "<", ">"],
    &["+", "-"],
    &["*", "/", "%"],
    &["^"],
];

/// The level of the comparisons, which `!` takes as one operand.
const COMPARISONS: usize = 2;

/// Each function with its number of arguments.
const FUNCTIONS: [(&str, RangeInclusive<usize>); 31] = [
    ("abs", 1..=1),
    ("case", 3..=3),
    ("ceil", 1..=1),
    ("contains", 2..=2),
    ("day", 1..=1),
    ("dayofmonth", 1..=1),
    ("dayofweek", 1..=1),
    ("dayofyear", 1..=1),
    ("exists", 1..=1),
    ("exp", 1..=1),
    ("floor", 1..=1),
    ("format", 1..=1_024),
    ("geodistance", 2..=4),
    ("hour", 1..=1),
    ("log", 1..=1),
    ("log2", 1..=1),
    ("lower", 1..=1),
    ("minute", 1..=1),
    ("month", 1..=1),
    ("monthofyear", 1..=1),
    ("parsetime", 2..=2),
    ("split", 1..=3),
    ("sqrt", 1..=1),
    ("startswith", 2..=2),
    ("strlen", 1..=1),
    ("substr", 3..=3),
    ("timefmt", 1..=2),
    ("to_number", 1..=1),
    ("to_str", 1..=1),
    ("upper", 1..=1),
    ("year", 1..=1),
];

pub(super) enum Expression {
    Literal(Datum),
    Property(Bytes),
    /// Operands of one level, each after its operator. A list, so that a long sum makes no deep tree.
    Chain(Box<Expression>, Vec<(&'static str, Expression)>),
    /// A function, or `!`.
    Call(&'static str, Vec<Expression>),
}

struct Parser<'a> {
    rest: &'a str,
    length: usize,
    depth: usize,
}

impl Parser<'_> {
    fn skip(&mut self, bytes: usize) {
        self.rest = self.rest[bytes..].trim_start();
    }

    fn take(&mut self, sign: &str) -> bool {
        self.rest
            .starts_with(sign)
            .then(|| self.skip(sign.len()))
            .is_some()
    }

    fn expect(&mut self, sign: &str) -> SearchResult<()> {
        if self.take(sign) {
            Ok(())
        } else {
            Err(self.syntax_error())
        }
    }

    fn syntax_error(&self) -> CommandError {
        format!(
            "SEARCH_EXPR Syntax error at offset {} near '{}'",
            self.length - self.rest.len(),
            quoted(self.rest)
        )
        .into()
    }

    fn nested(
        &mut self,
        read: impl FnOnce(&mut Self) -> SearchResult<Expression>,
    ) -> SearchResult<Expression> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(over_limit("The depth of the expression", MAX_DEPTH));
        }
        read(self).inspect(|_| self.depth -= 1)
    }

    fn chain(&mut self, level: usize) -> SearchResult<Expression> {
        let Some(operators) = LEVELS.get(level) else {
            return self.nested(Self::operand);
        };
        let (first, mut others) = (self.chain(level + 1)?, Vec::new());
        while let Some(operator) = operators.iter().find(|it| self.take(it)) {
            // Powers group from the right.
            let operand = if *operator == "^" {
                self.nested(|it| it.chain(level))
            } else {
                self.chain(level + 1)
            };
            others.push((*operator, operand?));
        }
        Ok(if others.is_empty() {
            first
        } else {
            Expression::Chain(Box::new(first), others)
        })
    }

    fn operand(&mut self) -> SearchResult<Expression> {
        let rest = self.rest;
        if self.take("(") {
            let inner = self.chain(0)?;
            return self.expect(")").map(|()| inner);
        }
        if self.take("!") {
            return Ok(Expression::Call("!", vec![self.chain(COMPARISONS)?]));
        }
        if let Some(name) = name_after(rest, '@') {
            self.skip(name.len() + 1);
            return Ok(Expression::Property(unescape(name).into()));
        }
        if let Some(text) = between_quotes(rest, '"').or_else(|| between_quotes(rest, '\'')) {
            self.skip(text.len() + 2);
            return Ok(Expression::Literal(Datum::Text(unescape(text).into())));
        }
        if let Ok(number) = rest[..number_length(rest)].parse() {
            self.skip(number_length(rest));
            return Ok(Expression::Literal(Datum::Number(number)));
        }
        let name = rest
            .split(|it: char| !it.is_ascii_alphanumeric() && it != '_')
            .next()
            .unwrap_or_default();
        self.skip(name.len());
        if name == "NULL" {
            return Ok(Expression::Literal(Datum::Null));
        }
        self.expect("(")?;
        let known = FUNCTIONS
            .into_iter()
            .find(|it| it.0.eq_ignore_ascii_case(name));
        let (name, counts) =
            known.ok_or_else(|| unsupported(format_args!("The function '{}'", quoted(name))))?;
        let mut args = vec![self.chain(0)?];
        while self.take(",") {
            args.push(self.chain(0)?);
        }
        if !counts.contains(&args.len()) {
            return Err(format!(
                "SEARCH_EXPR Function '{name}' cannot take {} arguments",
                args.len()
            )
            .into());
        }
        self.expect(")").map(|()| Expression::Call(name, args))
    }
}

impl Expression {
    pub(super) fn parse(text: &[u8]) -> SearchResult<Expression> {
        let text = text_of(text);
        let mut parser = Parser {
            rest: text.trim_start(),
            length: text.len(),
            depth: 0,
        };
        let parsed = parser.chain(0)?;
        if parser.rest.is_empty() {
            Ok(parsed)
        } else {
            Err(parser.syntax_error())
        }
    }

    pub(super) fn properties(&self) -> Vec<&Bytes> {
        match self {
            Expression::Literal(_) => Vec::new(),
            Expression::Property(name) => vec![name],
            Expression::Chain(first, others) => [&**first]
                .into_iter()
                .chain(others.iter().map(|it| &it.1))
                .flat_map(Self::properties)
                .collect(),
            Expression::Call(_, args) => args.iter().flat_map(Self::properties).collect(),
        }
    }

    pub(super) fn evaluate(
        &self,
        row: &ResultRow,
        allowance: &mut Allowance,
    ) -> SearchResult<Datum> {
        Evaluation {
            row,
            allowance,
            allows_missing: false,
        }
        .value(self)
    }

    /// Returns whether a document passes the `FILTER` of an index. It does not if that fails.
    pub(super) fn admits(&self, row: &ResultRow) -> bool {
        let allowance = &mut Allowance::without_deadline();
        Evaluation {
            row,
            allowance,
            allows_missing: true,
        }
        .value(self)
        .is_ok_and(|it| it.is_true())
    }
}

struct Evaluation<'a, 'b> {
    row: &'a ResultRow,
    allowance: &'a mut Allowance<'b>,
    /// Whether a missing value, and each comparison with one, is false instead of an error.
    allows_missing: bool,
}

impl Evaluation<'_, '_> {
    fn is_missing(&self, expression: &Expression) -> bool {
        matches!(expression, Expression::Property(name) if column(self.row, name).is_none())
    }

    fn value_if_present(&mut self, expression: &Expression) -> SearchResult<Option<Datum>> {
        if self.allows_missing && self.is_missing(expression) {
            Ok(None)
        } else {
            self.value(expression).map(Some)
        }
    }

    fn value(&mut self, expression: &Expression) -> SearchResult<Datum> {
        self.allowance.spend(1)?;
        match expression {
            Expression::Literal(value) => Ok(value.clone()),
            Expression::Property(name) => column(self.row, name).cloned().ok_or_else(|| {
                let advice = "consider using EXISTS if applicable for";
                format!("SEARCH_VALUE_NOT_FOUND Could not find the value for a parameter name, {advice} {}", quoted(name)).into()
            }),
            Expression::Chain(first, others) => {
                let mut left = self.value_if_present(first)?;
                for (operator, right) in others {
                    left = Some(self.operate(operator, left, right)?);
                }
                Ok(left.unwrap_or(Datum::Null))
            }
            Expression::Call(name, args) => self.call(name, args),
        }
    }

    fn operate(
        &mut self,
        operator: &str,
        left: Option<Datum>,
        right: &Expression,
    ) -> SearchResult<Datum> {
        let is_true = |value: Option<Datum>| value.is_some_and(|it| it.is_true());
        Ok(Datum::of_truth(match operator {
            "||" => is_true(left) || is_true(self.value_if_present(right)?),
            "&&" => is_true(left) && is_true(self.value_if_present(right)?),
            _ if LEVELS[COMPARISONS].contains(&operator) => {
                match left.zip(self.value_if_present(right)?) {
                    Some((left, right)) => compare(operator, left.plain(), right.plain())?,
                    None => false,
                }
            }
            _ => {
                let numbers = left
                    .and_then(|it| it.number())
                    .zip(self.value(right)?.number());
                let (left, right) = numbers
                    .ok_or("SEARCH_NUMERIC_VALUE_INVALID Could not convert value to a number")?;
                return Ok(Datum::Number(compute(operator, left, right)));
            }
        }))
    }

    fn call(&mut self, name: &str, args: &[Expression]) -> SearchResult<Datum> {
        match (name, args) {
            ("exists", [property]) if self.is_missing(property) => {
                return Ok(Datum::of_truth(false));
            }
            ("case", [test, yes, no]) => {
                let chosen = if self.value(test)?.is_true() { yes } else { no };
                return self.value(chosen);
            }
            _ => {}
        }
        let args = args
            .iter()
            .map(|it| self.value(it))
            .collect::<SearchResult<Vec<_>>>()?;
        let bytes: usize = args.iter().map(Datum::memory_bytes).sum();
        self.allowance.spend(bytes / 256)?;
        if let ("format", [Datum::Text(pattern), values @ ..]) = (name, &args[..]) {
            self.allowance.keep(bytes)?;
            return format_values(pattern, values);
        }
        call(name, &args).ok_or_else(|| {
            format!("SEARCH_EXPR Invalid type of an argument of function '{name}'").into()
        })
    }
}

fn compare(operator: &str, left: &Datum, right: &Datum) -> SearchResult<bool> {
    let order = match (left, right) {
        // As in Redis, a NaN equals every number.
        (Datum::Number(_), Datum::Number(_) | Datum::Text(_))
        | (Datum::Text(_), Datum::Number(_)) => left
            .number()
            .zip(right.number())
            .map(|(left, right)| left.partial_cmp(&right).unwrap_or(Ordering::Equal)),
        _ => Some(left.cmp(right)),
    };
    Ok(match (operator, order) {
        ("==", _) => order == Some(Ordering::Equal),
        ("!=", _) => order != Some(Ordering::Equal),
        (_, None) => return Err("SEARCH_NUMERIC_VALUE_INVALID Error converting string".into()),
        ("<", Some(order)) => order.is_lt(),
        ("<=", Some(order)) => order.is_le(),
        (">", Some(order)) => order.is_gt(),
        (_, Some(order)) => order.is_ge(),
    })
}

fn compute(operator: &str, left: f64, right: f64) -> f64 {
    match operator {
        "+" => left + right,
        "-" => left - right,
        "*" => left * right,
        "/" => left / right,
        "%" => left % right,
        _ => left.powf(right),
    }
}

/// Puts the next value in the place of each `%s`.
fn format_values(pattern: &[u8], values: &[Datum]) -> SearchResult<Datum> {
    let (mut rest, mut values, mut text) = (pattern.iter(), values.iter(), Vec::new());
    while let Some(byte) = rest.next() {
        match (*byte == b'%').then(|| rest.next()) {
            None | Some(Some(b'%')) => text.push(*byte),
            Some(Some(b's')) => match values
                .next()
                .ok_or("SEARCH_PARSE_ARGS Not enough arguments for format")?
                .plain()
            {
                Datum::Null => text.extend(b"(null)"),
                value => text.extend(value.text().unwrap_or_default()),
            },
            Some(Some(_)) => return Err("SEARCH_PARSE_ARGS Unknown format specifier passed".into()),
            Some(None) => return Err("SEARCH_PARSE_ARGS Bad format string!".into()),
        }
    }
    Ok(Datum::Text(text.into()))
}

/// Counts the places at which `part` begins, also where they overlap, in linear time.
fn count_occurrences(text: &[u8], part: &[u8]) -> usize {
    if part.is_empty() {
        return text.len() + 1;
    }
    // For each length of a partial match, the length of the one that is left if the next byte differs.
    let mut shorter = vec![0; 2];
    let extend = |shorter: &[usize], mut length: usize, byte: &u8| {
        while length > 0 && part.get(length) != Some(byte) {
            length = shorter[length];
        }
        length + usize::from(part[length] == *byte)
    };
    for (at, byte) in part.iter().enumerate().skip(1) {
        shorter.push(extend(&shorter, shorter[at], byte));
    }
    let lengths = text.iter().scan(0, |length, byte| {
        *length = extend(&shorter, *length, byte);
        Some(*length)
    });
    lengths.filter(|it| *it == part.len()).count()
}

/// Returns `None` if an argument has the wrong type.
fn call(name: &str, args: &[Datum]) -> Option<Datum> {
    /// Redis stops splitting here too.
    const MAX_PIECES: usize = 1_024;
    let (first, text) = (args.first()?, |at: usize| args.get(at)?.text());
    let compute =
        |function: fn(f64) -> f64| Datum::Number(first.number().map_or(f64::NAN, function));
    let convert = |function: fn(&[u8]) -> Vec<u8>| match first.plain() {
        Datum::Text(text) => Datum::Text(function(text).into()),
        _ => Datum::Null,
    };
    Some(match name {
        "!" => Datum::of_truth(!first.is_true()),
        "exists" => Datum::of_truth(*first != Datum::Null),
        "abs" => compute(f64::abs),
        "ceil" => compute(f64::ceil),
        "floor" => compute(f64::floor),
        "exp" => compute(f64::exp),
        "log" => compute(f64::ln),
        "log2" => compute(f64::log2),
        "sqrt" => compute(f64::sqrt),
        "lower" => convert(<[u8]>::to_ascii_lowercase),
        "upper" => convert(<[u8]>::to_ascii_uppercase),
        "to_number" => Datum::Number(first.number()?),
        "to_str" => Datum::Text(text(0).unwrap_or_default()),
        "strlen" => Datum::Number(text(0)?.len() as f64),
        "startswith" => Datum::of_truth(text(0)?.starts_with(&text(1)?)),
        "contains" => Datum::Number(count_occurrences(&text(0)?, &text(1)?) as f64),
        "substr" => {
            let resolve = |number: f64, length: usize| {
                ((if number < 0.0 {
                    length as f64 + number
                } else {
                    number
                }) as usize)
                    .min(length)
            };
            let mut text = text(0)?;
            // As in Redis, an offset before the start gives nothing.
            let offset = Some(args.get(1)?.number()?.trunc()).filter(|it| -it <= text.len() as f64);
            let rest = text.split_off(resolve(offset.unwrap_or(f64::MAX), text.len()));
            Datum::Text(rest.slice(..resolve(args.get(2)?.number()?, rest.len())))
        }
        "split" => {
            let texts = [
                text(0)?,
                text(1).unwrap_or(",".into()),
                text(2).unwrap_or(" ".into()),
            ];
            let [whole, separators, blanks] = texts.each_ref().map(|it| text_of(it));
            let [separators, blanks] =
                [separators, blanks].map(|it| HashSet::<char>::from_iter(it.chars()));
            let pieces = whole
                .split(|it| separators.contains(&it))
                .map(|piece| piece.trim_matches(|it| blanks.contains(&it)));
            Datum::List(
                pieces
                    .filter(|it| !it.is_empty())
                    .take(MAX_PIECES)
                    .map(|it| Datum::Text(it.to_owned().into()))
                    .collect(),
            )
        }
        "format" => return None,
        "timefmt" => time_functions::format_time(
            first,
            args.get(1).map_or(Some("%FT%TZ".into()), Datum::text)?,
        ),
        "parsetime" => time_functions::parse_time(&text(0)?, &text(1)?),
        "geodistance" => {
            let mut args = args.iter().map(Datum::plain);
            let mut point = || match args.next()? {
                Datum::Number(longitude) => Point::new(*longitude, args.next()?.number()?),
                other => point_in(&text_of(&other.text()?)),
            };
            Datum::Number(point().zip(point()).map_or(f64::NAN, |(one, other)| {
                (one.distance(other) * 100.0).round() / 100.0
            }))
        }
        _ => time_functions::part_of_time(name, first),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_have_the_values_that_redis_gives_them() {
        for (text, due) in [
            ("2^3^2", "512"),
            ("8/4/2", "1"),
            ("!1 == 2", "1"),
            ("!0 && 0", "0"),
            ("NULL < -1", "1"),
            ("contains('aaa', 'aa')", "2"),
            ("contains('aabaabaaab', 'aabaa')", "2"),
            ("contains('ab', '')", "3"),
            ("substr('abc', -3, 2)", "ab"),
            ("substr('abc', -4, 2)", ""),
            ("upper('ärger')", "äRGER"),
            ("format('%s%% of %s', 5, NULL)", "5% of (null)"),
            // Thursday, 29 February 2024, 13:45:30.
            ("timefmt(1709214330)", "2024-02-29T13:45:30Z"),
            (
                "timefmt(1709214330, '%a %e %b, %I %p')",
                "Thu 29 Feb, 01 PM",
            ),
            ("minute(1709214330)", "1709214300"),
            ("hour(1709214330)", "1709211600"),
            ("day(1709214330)", "1709164800"),
            ("month(1709214330)", "1706745600"),
            ("year(1709214330)", "2024"),
            ("monthofyear(1709214330)", "1"),
            ("dayofmonth(1709214330)", "29"),
            ("dayofweek(1709214330)", "4"),
            ("dayofyear(1709214330)", "59"),
            ("parsetime('2024-02-29T13:45:30Z', '%FT%TZ')", "1709214330"),
            (
                "parsetime('29 Feb 2024, at noon', '%d %b %Y')",
                "1709164800",
            ),
            (
                "exists(parsetime('soon', '%F')) + exists(year(-1)) + exists(day('x'))",
                "0",
            ),
        ] {
            let value = Expression::parse(text.as_bytes())
                .unwrap()
                .evaluate(&Vec::new(), &mut Allowance::without_deadline());
            assert_eq!(value.unwrap().text().unwrap(), due, "{text}");
        }
    }

    #[test]
    fn a_long_chain_of_powers_is_refused() {
        assert!(Expression::parse(format!("{}2", "2^".repeat(50_000)).as_bytes()).is_err());
    }

    #[test]
    fn the_filter_of_an_index_takes_a_comparison_with_a_missing_value_as_false() {
        let row = vec![("age".into(), Datum::Text("20".into()))];
        for (text, due) in [
            ("@age > 16", true),
            ("@name != 'x'", false),
            ("!(@name == 'x')", true),
            ("@name || @age == 20", true),
            ("strlen(@name) == 0 || 1", false),
        ] {
            assert_eq!(
                Expression::parse(text.as_bytes()).unwrap().admits(&row),
                due,
                "{text}"
            );
        }
    }
}
