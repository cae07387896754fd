//! The functions that reduce the rows of a group to one value.

use bytes::Bytes;

use super::SearchResult;
use super::datum::{Datum, ResultRow, column, compare_sort_keys};
use super::refusals::{OptionValues, bad_arguments, keyword_of, unknown_argument, unsupported};
use super::search_request::property;
use redynamo_commands::core::call::Cursor;

pub(super) struct Reducer {
    pub(super) name: Bytes,
    input: Option<Bytes>,
    function: Function,
}

enum Function {
    Count,
    CountDistinct,
    ToList,
    OfNumbers(fn(&[f64]) -> f64),
    Quantile(f64),
    /// The property that decides which row is the first, and whether it descends.
    FirstValue(Option<(Bytes, bool)>),
}

fn mean(numbers: &[f64]) -> f64 {
    numbers.iter().sum::<f64>() / numbers.len() as f64
}

fn standard_deviation(numbers: &[f64]) -> f64 {
    let mean = mean(numbers);
    (numbers.iter().map(|it| (it - mean).powi(2)).sum::<f64>() / (numbers.len().max(2) - 1) as f64)
        .sqrt()
}

impl Reducer {
    /// Reads what follows `REDUCE`.
    pub(super) fn read(rest: &mut Cursor) -> SearchResult<Reducer> {
        let called = &keyword_of(rest.value("REDUCE")?)[..];
        let all = rest.list(called)?;
        let mut args = Cursor::over(all);
        let input = (called != "COUNT")
            .then(|| args.value(called).map(property))
            .transpose()?;
        let function = match called {
            "COUNT" => Function::Count,
            "COUNT_DISTINCT" | "COUNT_DISTINCTISH" => Function::CountDistinct,
            "TOLIST" => Function::ToList,
            "SUM" => Function::OfNumbers(|all| {
                all.iter()
                    .copied()
                    .reduce(|sum, it| sum + it)
                    .unwrap_or(f64::NAN)
            }),
            "MIN" => Function::OfNumbers(|all| all.iter().copied().fold(f64::INFINITY, f64::min)),
            "MAX" => {
                Function::OfNumbers(|all| all.iter().copied().fold(f64::NEG_INFINITY, f64::max))
            }
            "AVG" => Function::OfNumbers(mean),
            "STDDEV" => Function::OfNumbers(standard_deviation),
            "QUANTILE" => match args.number(called)? {
                share @ 0.0..=1.0 => Function::Quantile(share),
                _ => {
                    return Err(bad_arguments(
                        called,
                        "Percentage must be between 0.0 and 1.0",
                    ));
                }
            },
            "FIRST_VALUE" if args.take("BY") => Function::FirstValue(Some((
                property(args.value("BY")?),
                args.take_any(&["ASC", "DESC"]) == Some("DESC"),
            ))),
            "FIRST_VALUE" => Function::FirstValue(None),
            _ => return Err(unsupported(format_args!("The reducer {called}"))),
        };
        if let Some(extra) = args.next_arg() {
            return Err(unknown_argument(extra));
        }
        let name = if rest.take("AS") {
            rest.value("AS")?.clone()
        } else {
            let args = Vec::from_iter(all.iter().map(property)).join(&b',');
            [b"__generated_alias", called.as_bytes(), &args]
                .concat()
                .to_ascii_lowercase()
                .into()
        };
        Ok(Reducer {
            name,
            input,
            function,
        })
    }

    pub(super) fn inputs(&self) -> impl Iterator<Item = &Bytes> {
        let order = if let Function::FirstValue(order) = &self.function {
            order.as_ref()
        } else {
            None
        };
        self.input.iter().chain(order.map(|it| &it.0))
    }

    pub(super) fn reduce(&self, rows: &[&ResultRow]) -> Datum {
        let input = self.input.as_deref().unwrap_or_default();
        let values = || {
            rows.iter()
                .filter_map(|row| column(row, input))
                .flat_map(Datum::items)
                .map(Datum::plain)
                .filter(|it| **it != Datum::Null)
        };
        let sorted = |mut values: Vec<Datum>| {
            values.sort_unstable();
            values
        };
        let distinct = || {
            let mut values = sorted(values().cloned().collect());
            values.dedup();
            values
        };
        match &self.function {
            Function::Count => Datum::Number(rows.len() as f64),
            Function::CountDistinct => Datum::Number(distinct().len() as f64),
            Function::ToList => Datum::List(distinct()),
            Function::OfNumbers(compute) => {
                Datum::Number(compute(&Vec::from_iter(values().filter_map(Datum::number))))
            }
            Function::Quantile(share) => {
                let numbers = sorted(
                    values()
                        .filter_map(Datum::number)
                        .map(Datum::Number)
                        .collect(),
                );
                let rank = (share * numbers.len() as f64).ceil() as usize;
                numbers
                    .get(rank.saturating_sub(1))
                    .cloned()
                    .unwrap_or(Datum::Number(f64::NAN))
            }
            Function::FirstValue(order) => {
                let first = order.as_ref().map_or(rows.first(), |(name, descends)| {
                    rows.iter().min_by(|one, other| {
                        compare_sort_keys(column(one, name), column(other, name), *descends)
                    })
                });
                first
                    .and_then(|row| column(row, input))
                    .cloned()
                    .unwrap_or(Datum::Null)
            }
        }
    }
}
