//! The stages of `FT.AGGREGATE`. They run on the client's node, over the rows of all shards.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::datum::{Datum, ResultRow, column, compare_sort_keys, set_column};
use super::expression::Expression;
use super::reducer::Reducer;
use super::refusals::{OptionValues, bad_arguments, over_limit, quoted};
use super::search_request::{MAX_COLUMNS, property, read_page};
use super::{Allowance, SearchResult};
use redynamo_base::sort::IndirectSort;
use redynamo_commands::core::call::Cursor;

pub(super) const DEFAULT_PAGE: Range<usize> = 0..10;

pub(super) enum Stage {
    Apply(Expression, Bytes),
    Filter(Expression),
    Group {
        keys: Vec<Bytes>,
        reducers: Vec<Reducer>,
    },
    /// `SORTBY` and `LIMIT`. Each key has whether it descends.
    Arrange {
        keys: Vec<(Bytes, bool)>,
        page: Range<usize>,
    },
}

/// The places of the values in a row. Redis returns them as the command first mentions them, and others after these.
#[derive(Default)]
pub(super) struct ValueOrder(BTreeMap<Bytes, usize>);

impl ValueOrder {
    /// Each of the `loaded` names comes with the number of stages before it.
    pub(super) fn new(loaded: impl Iterator<Item = (usize, Bytes)>, stages: &[Stage]) -> Self {
        let (mut loaded, mut names) = (loaded.peekable(), Vec::new());
        for (at, stage) in stages.iter().enumerate() {
            names.extend(std::iter::from_fn(|| loaded.next_if(|it| it.0 <= at)).map(|it| it.1));
            names.extend(stage.inputs().into_iter().cloned());
            stage.rename_columns(&mut names);
        }
        names.extend(loaded.map(|it| it.1));
        let mut places = BTreeMap::new();
        for (at, name) in names.into_iter().enumerate() {
            places.entry(name).or_insert(at);
        }
        ValueOrder(places)
    }

    pub(super) fn apply(&self, row: &mut ResultRow) {
        let place = |it: &(Bytes, Datum)| self.0.get(&it.0).copied().unwrap_or(usize::MAX);
        if !row.is_sorted_by_key(place) {
            row.sort_indirect_by(|one, other| place(one).cmp(&place(other)));
        }
    }
}

fn read_property(option: &str, name: &Bytes) -> SearchResult<Bytes> {
    if !name.starts_with(b"@") {
        return Err(bad_arguments(
            option,
            format_args!("Unknown property `{0}`. Did you mean `@{0}`?", quoted(name)),
        ));
    }
    Ok(property(name))
}

pub(super) fn read_stage(
    option: &str,
    rest: &mut Cursor,
    stages: &mut Vec<Stage>,
) -> SearchResult<()> {
    let stage = match option {
        "APPLY" => {
            let text = rest.value(option)?;
            Stage::Apply(
                Expression::parse(text)?,
                if rest.take("AS") {
                    rest.value("AS")?
                } else {
                    text
                }
                .clone(),
            )
        }
        "FILTER" => Stage::Filter(Expression::parse(rest.value(option)?)?),
        "GROUPBY" => {
            let keys = rest
                .list(option)?
                .iter()
                .map(|it| read_property(option, it))
                .collect::<SearchResult<_>>()?;
            let reducers = std::iter::from_fn(|| rest.take("REDUCE").then(|| Reducer::read(rest)));
            Stage::Group {
                keys,
                reducers: reducers.collect::<SearchResult<_>>()?,
            }
        }
        _ => {
            let (new_keys, new_page) = if option == "LIMIT" {
                (Vec::new(), Some(read_page(rest)?))
            } else {
                read_order(rest)?
            };
            // As in Redis, the `SORTBY` and the `LIMIT` between two groupings are one stage, in the place of the first.
            match stages
                .iter_mut()
                .rfind(|it| matches!(it, Stage::Group { .. } | Stage::Arrange { .. }))
            {
                Some(Stage::Arrange { keys, page }) if keys.is_empty() || new_keys.is_empty() => {
                    keys.extend(new_keys);
                    // `LIMIT 0 0` asks for no rows, whatever `MAX` says.
                    let new_page = new_page.filter(|_| option == "LIMIT" || page.end > 0);
                    *page = new_page.unwrap_or(page.clone());
                    return Ok(());
                }
                _ => Stage::Arrange {
                    page: new_page.unwrap_or(if new_keys.is_empty() {
                        0..usize::MAX
                    } else {
                        DEFAULT_PAGE
                    }),
                    keys: new_keys,
                },
            }
        }
    };
    let width = if let Stage::Group { keys, reducers } = &stage {
        keys.len() + reducers.len()
    } else {
        0
    };
    if width.max(stages.len() + 1) > MAX_COLUMNS {
        return Err(over_limit(
            "The number of stages or of their values",
            MAX_COLUMNS,
        ));
    }
    stages.push(stage);
    Ok(())
}

type SortOrder = (Vec<(Bytes, bool)>, Option<Range<usize>>);

fn read_order(rest: &mut Cursor) -> SearchResult<SortOrder> {
    const MAX_KEYS: usize = 16;
    let (mut list, mut keys) = (Cursor::over(rest.list("SORTBY")?), Vec::new());
    while let Some(name) = list.next_arg() {
        keys.push((
            read_property("SORTBY", name)?,
            list.take_any(&["ASC", "DESC"]) == Some("DESC"),
        ));
        if keys.len() > MAX_KEYS {
            return Err(over_limit("SORTBY", MAX_KEYS));
        }
    }
    let most = rest.take("MAX").then(|| rest.count("MAX")).transpose()?;
    Ok((
        keys,
        most.map(|it| if it > 0 { 0..it } else { DEFAULT_PAGE }),
    ))
}

impl Stage {
    /// Returns the names of the values that the stage reads.
    pub(super) fn inputs(&self) -> Vec<&Bytes> {
        match self {
            Stage::Apply(expression, _) | Stage::Filter(expression) => expression.properties(),
            Stage::Group { keys, reducers } => keys
                .iter()
                .chain(reducers.iter().flat_map(Reducer::inputs))
                .collect(),
            Stage::Arrange { keys, .. } => keys.iter().map(|it| &it.0).collect(),
        }
    }

    /// Turns the names of a row before the stage into those after it.
    pub(super) fn rename_columns(&self, names: &mut Vec<Bytes>) {
        match self {
            Stage::Apply(_, name) => names.push(name.clone()),
            Stage::Group { keys, reducers } => {
                *names = keys
                    .iter()
                    .chain(reducers.iter().map(|it| &it.name))
                    .cloned()
                    .collect()
            }
            Stage::Filter(_) | Stage::Arrange { .. } => {}
        }
    }

    pub(super) fn run(
        &self,
        mut rows: Vec<ResultRow>,
        total: &mut usize,
        allowance: &mut Allowance,
    ) -> SearchResult<Vec<ResultRow>> {
        match self {
            Stage::Apply(expression, name) => {
                for row in &mut rows {
                    let value = expression.evaluate(row, allowance)?;
                    allowance.keep(value.memory_bytes())?;
                    set_column(row, name, value);
                }
            }
            Stage::Filter(expression) => {
                for row in std::mem::take(&mut rows) {
                    if expression.evaluate(&row, allowance)?.is_true() {
                        rows.push(row);
                    } else {
                        *total = total.saturating_sub(1);
                    }
                }
            }
            Stage::Group { keys, reducers } => {
                rows = group(&rows, keys, reducers, allowance)?;
                *total = rows.len();
            }
            Stage::Arrange { keys, page } => {
                allowance.spend(rows.len())?;
                rows.sort_indirect_by(|one, other| {
                    let mut orders = keys.iter().map(|(name, descends)| {
                        compare_sort_keys(column(one, name), column(other, name), *descends)
                    });
                    orders.find(|it| it.is_ne()).unwrap_or(Ordering::Equal)
                });
                rows.truncate(page.end);
                rows.drain(..page.start.min(rows.len()));
            }
        }
        Ok(rows)
    }
}

/// A row with a list among its keys joins one group for each item, or that of null if there is none.
fn group(
    rows: &[ResultRow],
    keys: &[Bytes],
    reducers: &[Reducer],
    allowance: &mut Allowance,
) -> SearchResult<Vec<ResultRow>> {
    let mut groups = BTreeMap::<Vec<&Datum>, Vec<&ResultRow>>::new();
    for row in rows {
        let mut combinations = vec![Vec::new()];
        for items in keys.iter().map(|key| {
            column(row, key)
                .map(Datum::items)
                .filter(|it| !it.is_empty())
                .unwrap_or(&[Datum::Null])
        }) {
            allowance.keep(
                combinations
                    .len()
                    .saturating_mul(items.len().saturating_sub(1))
                    .saturating_mul(64 + 8 * keys.len()),
            )?;
            combinations = combinations
                .iter()
                .flat_map(|start| items.iter().map(|it| [&start[..], &[it]].concat()))
                .collect();
        }
        let known = groups.len();
        combinations
            .into_iter()
            .for_each(|values| groups.entry(values).or_default().push(row));
        allowance.keep((groups.len() - known) * (1 + keys.len()) * size_of::<(Bytes, Datum)>())?;
    }
    let mut reduced = Vec::new();
    for (values, rows) in groups {
        let mut row = ResultRow::from_iter(keys.iter().cloned().zip(values.into_iter().cloned()));
        for reducer in reducers {
            allowance.spend(rows.len())?;
            let value = reducer.reduce(&rows);
            allowance.keep(value.memory_bytes())?;
            set_column(&mut row, &reducer.name, value);
        }
        reduced.push(row);
    }
    Ok(reduced)
}
