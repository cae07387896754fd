//! The expressions of `APPLY` and `FILTER`.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::datum::{Datum, ResultRow, column};
use super::indexed::point_in;
use super::query::tokens::{between_quotes, name_after, number_length, unescape};
use super::refusals::{over_limit, quoted, text_of, unsupported};
use super::words::lowercase;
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

/// Each function with its number of arguments.
const FUNCTIONS: [(&str, RangeInclusive<usize>); 19] = [
    ("abs", 1..=1),
    ("case", 3..=3),
    ("ceil", 1..=1),
    ("contains", 2..=2),
    ("exists", 1..=1),
    ("exp", 1..=1),
    ("floor", 1..=1),
    ("geodistance", 2..=4),
    ("log", 1..=1),
    ("log2", 1..=1),
    ("lower", 1..=1),
    ("split", 1..=3),
    ("sqrt", 1..=1),
    ("startswith", 2..=2),
    ("strlen", 1..=1),
    ("substr", 3..=3),
    ("to_number", 1..=1),
    ("to_str", 1..=1),
    ("upper", 1..=1),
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

    fn chain(&mut self, level: usize) -> SearchResult<Expression> {
        let Some(operators) = LEVELS.get(level) else {
            self.depth += 1;
            if self.depth > MAX_DEPTH {
                return Err(over_limit("The depth of the expression", MAX_DEPTH));
            }
            return self.operand().inspect(|_| self.depth -= 1);
        };
        let (first, mut others) = (self.chain(level + 1)?, Vec::new());
        while let Some(operator) = operators.iter().find(|it| self.take(it)) {
            others.push((*operator, self.chain(level + 1)?));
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
            return Ok(Expression::Call("!", vec![self.chain(LEVELS.len())?]));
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
        allowance.spend(1)?;
        match self {
            Expression::Literal(value) => Ok(value.clone()),
            Expression::Property(name) => column(row, name).cloned().ok_or_else(|| {
                let advice = "consider using EXISTS if applicable for";
                format!("SEARCH_VALUE_NOT_FOUND Could not find the value for a parameter name, {advice} {}", quoted(name)).into()
            }),
            Expression::Chain(first, others) => others.iter().try_fold(first.evaluate(row, allowance)?, |left, (operator, right)| match *operator {
                "||" => Ok(Datum::of_truth(left.is_true() || right.evaluate(row, allowance)?.is_true())),
                "&&" => Ok(Datum::of_truth(left.is_true() && right.evaluate(row, allowance)?.is_true())),
                _ => operate(operator, &left, &right.evaluate(row, allowance)?).ok_or("SEARCH_NUMERIC_VALUE_INVALID Could not convert value to a number".into()),
            }),
            Expression::Call(name, args) => match (*name, &args[..]) {
                ("exists", [Expression::Property(name)]) if column(row, name).is_none() => Ok(Datum::of_truth(false)),
                ("case", [test, yes, no]) => if test.evaluate(row, allowance)?.is_true() { yes } else { no }.evaluate(row, allowance),
                _ => {
                    let args = args.iter().map(|it| it.evaluate(row, allowance)).collect::<SearchResult<Vec<_>>>()?;
                    allowance.spend(args.iter().map(|it| it.memory_bytes() / 256).sum())?;
                    call(name, &args).ok_or_else(|| format!("SEARCH_EXPR Invalid type of an argument of function '{name}'").into())
                }
            },
        }
    }
}

fn operate(operator: &str, left: &Datum, right: &Datum) -> Option<Datum> {
    let numbers = left.number().zip(right.number());
    let order = match (left, right) {
        (Datum::Number(_), _) | (_, Datum::Number(_)) => {
            numbers.and_then(|(left, right)| left.partial_cmp(&right))
        }
        _ => Some(left.cmp(right)),
    };
    let compare = |test: fn(Ordering) -> bool| Some(Datum::of_truth(order.is_some_and(test)));
    let compute = |function: fn(f64, f64) -> f64| {
        numbers.map(|(left, right)| Datum::Number(function(left, right)))
    };
    match operator {
        "==" => compare(Ordering::is_eq),
        "!=" => Some(Datum::of_truth(order != Some(Ordering::Equal))),
        "<" => compare(Ordering::is_lt),
        "<=" => compare(Ordering::is_le),
        ">" => compare(Ordering::is_gt),
        ">=" => compare(Ordering::is_ge),
        "+" => compute(|a, b| a + b),
        "-" => compute(|a, b| a - b),
        "*" => compute(|a, b| a * b),
        "/" => compute(|a, b| a / b),
        "%" => compute(|a, b| a % b),
        _ => compute(f64::powf),
    }
}

/// Returns `None` if an argument has the wrong type.
fn call(name: &str, args: &[Datum]) -> Option<Datum> {
    /// Redis stops splitting here too.
    const MAX_PIECES: usize = 1_024;
    let (first, text) = (args.first()?, |at: usize| args.get(at)?.text());
    let compute =
        |function: fn(f64) -> f64| Datum::Number(first.number().map_or(f64::NAN, function));
    let convert = |function: fn(&str) -> String| {
        text(0).map_or(Datum::Null, |it| {
            Datum::Text(function(&text_of(&it)).into())
        })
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
        "lower" => convert(lowercase),
        "upper" => convert(str::to_uppercase),
        "to_number" => Datum::Number(first.number()?),
        "to_str" => Datum::Text(text(0).unwrap_or_default()),
        "strlen" => Datum::Number(text(0)?.len() as f64),
        "startswith" => Datum::of_truth(text(0)?.starts_with(&text(1)?)),
        "contains" => Datum::Number(memchr::memmem::find_iter(&text(0)?, &text(1)?).count() as f64),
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
            let rest = text.split_off(resolve(args.get(1)?.number()?, text.len()));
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
        _ => {
            let mut args = args.iter();
            let mut point = || match args.next()? {
                Datum::Number(longitude) => Point::new(*longitude, args.next()?.number()?),
                other => point_in(&text_of(&other.text()?)),
            };
            Datum::Number(point().zip(point()).map_or(f64::NAN, |(one, other)| {
                (one.distance(other) * 100.0).round() / 100.0
            }))
        }
    })
}
