//! Merges the answers of the shards, and gives them the shapes of RESP2 and RESP3.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::aggregate::Stage;
use super::datum::{Datum, ResultRow, column, set_column};
use super::matcher::Scorer;
use super::search_request::{SCORE_COLUMN, SearchRequest};
use super::shard::{SearchHit, ShardAnswer};
use super::{Allowance, SearchResult};
use redynamo_base::num::format_17;
use redynamo_base::sort::IndirectSort;
use redynamo_commands::core::call::int_reply;
use redynamo_resp::Reply;

/// Returns the number of matches, and the page of them that was asked for.
pub(super) fn merge(request: &SearchRequest, answer: ShardAnswer) -> (usize, Vec<SearchHit>) {
    let ShardAnswer {
        mut hits,
        mut total,
        best_score,
        ..
    } = answer;
    if let Some((count, _)) = request.query.nearest {
        hits.sort_indirect_by(|one, other| {
            one.distance
                .total_cmp(&other.distance)
                .then_with(|| one.compare_ages(other))
        });
        hits.truncate(count);
        total = hits.len() as u64;
    }
    hits.sort_indirect_by(|one, other| one.compare(other, request));
    hits.truncate(request.page.end);
    hits.drain(..request.page.start.min(hits.len()));
    if request.options.scorer == Scorer::Bm25Normalized && best_score > 0.0 {
        for hit in &mut hits {
            hit.score /= best_score;
            if request.options.has("ADDSCORES") {
                set_column(&mut hit.row, &SCORE_COLUMN.into(), Datum::Number(hit.score));
            }
        }
    }
    (total as usize, hits)
}

pub(super) fn status_map(pairs: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
    Reply::Map(
        pairs
            .into_iter()
            .map(|(name, value)| (Reply::status(name), value))
            .collect(),
    )
}

type ResultParts = Vec<(&'static str, Reply)>;

pub(super) fn row_reply(row: &ResultRow) -> Reply {
    Reply::Map(
        row.iter()
            .map(|(name, value)| (Reply::Bulk(name.clone()), value.to_reply()))
            .collect(),
    )
}

fn row_part(row: &ResultRow) -> (&'static str, Reply) {
    ("extra_attributes", row_reply(row))
}

fn sort_key_part(key: Option<&Datum>) -> (&'static str, Reply) {
    let reply = match key {
        Some(Datum::Number(number)) => Reply::bulk(format!("#{}", format_17(*number))),
        Some(Datum::Text(text)) => Reply::bulk([b"$", &text[..]].concat()),
        _ => Reply::Nil,
    };
    ("sortkey", reply)
}

fn results_reply(total: usize, results: Vec<ResultParts>) -> Reply {
    let flat = [int_reply(total)]
        .into_iter()
        .chain(results.iter().flatten().map(|it| it.1.clone()));
    let (flat, nothing) = (Reply::array(flat), || Reply::Array(Vec::new()));
    let results = results
        .into_iter()
        .map(|parts| status_map(parts.into_iter().chain([("values", nothing())])));
    let nested = status_map([
        ("attributes", nothing()),
        ("format", Reply::status("STRING")),
        ("results", Reply::array(results)),
        ("total_results", int_reply(total)),
        ("warning", nothing()),
    ]);
    Reply::by_protocol(flat, nested)
}

pub fn search_reply(request: &SearchRequest, answer: ShardAnswer) -> Reply {
    let ((total, hits), options) = (merge(request, answer), &request.options);
    let parts = |mut hit: SearchHit| {
        hit.row.retain(|it| !request.hidden.contains(&it.0));
        let parts = [
            Some(("id", Reply::Bulk(hit.key.clone()))),
            options
                .has("WITHSCORES")
                .then_some(("score", Reply::Double(hit.score))),
            options
                .has("WITHPAYLOADS")
                .then_some(("payload", Reply::Nil)),
            options
                .has("WITHSORTKEYS")
                .then(|| sort_key_part(hit.sort_key.as_ref())),
            (!options.has("NOCONTENT")).then(|| row_part(&hit.row)),
        ];
        parts.into_iter().flatten().collect()
    };
    results_reply(total, hits.into_iter().map(parts).collect())
}

/// Runs the stages of an aggregation. Returns its rows, and their number before any `LIMIT`.
pub fn aggregate_rows(
    request: &SearchRequest,
    answer: ShardAnswer,
    allowance: &mut Allowance,
) -> SearchResult<(usize, Vec<ResultRow>)> {
    let (mut total, hits) = merge(request, answer);
    let rows = run_stages(
        request,
        &request.stages,
        hits.into_iter().map(|it| it.row).collect(),
        &mut total,
        allowance,
    )?;
    Ok((total, rows))
}

pub(super) fn run_stages(
    request: &SearchRequest,
    stages: &[Stage],
    mut rows: Vec<ResultRow>,
    total: &mut usize,
    allowance: &mut Allowance,
) -> SearchResult<Vec<ResultRow>> {
    let inputs = BTreeSet::from_iter(stages.iter().flat_map(Stage::inputs));
    for column in request
        .columns
        .iter()
        .filter(|it| request.is_selection(&it.origin) && inputs.contains(&it.name))
    {
        for (_, value) in rows.iter_mut().flatten().filter(|it| it.0 == column.name) {
            allowance.keep(value.memory_bytes())?;
            value.select_first();
        }
    }
    for stage in stages {
        rows = stage.run(rows, total, allowance)?;
    }
    for row in &mut rows {
        row.retain(|it| !request.hidden.contains(&it.0));
        request.value_order.apply(row);
    }
    Ok(rows)
}

/// Returns the keys whose rows an aggregation [row by row](SearchRequest::is_row_by_row) returns, in order.
pub fn matching_keys(request: &SearchRequest, answer: ShardAnswer) -> Vec<Bytes> {
    let skipped = if let Some(Stage::Arrange { page, .. }) = request.stages.first() {
        page.start
    } else {
        0
    };
    merge(request, answer)
        .1
        .into_iter()
        .skip(skipped)
        .map(|it| it.key)
        .collect()
}

/// Returns the rows for some of the [matching keys](matching_keys), from the answer to the aggregation over these alone.
pub fn rows_of_keys(
    request: &SearchRequest,
    keys: &[Bytes],
    answer: ShardAnswer,
    allowance: &mut Allowance,
) -> SearchResult<Vec<ResultRow>> {
    let mut found = BTreeMap::from_iter(answer.hits.into_iter().map(|it| (it.key, it.row)));
    let rows = keys.iter().filter_map(|it| found.remove(it)).collect();
    run_stages(
        request,
        &request.stages[usize::from(request.is_arranged_by_shards)..],
        rows,
        &mut 0,
        allowance,
    )
}

pub fn aggregate_reply(request: &SearchRequest, total: usize, rows: &[ResultRow]) -> Reply {
    let sorted_by = request.stages.iter().rev().find_map(|it| match it {
        Stage::Arrange { keys, .. } => Some(keys.first()),
        _ => None,
    });
    let parts = |row: &ResultRow| {
        let key = || sort_key_part(sorted_by.flatten().and_then(|it| column(row, &it.0)));
        let key = request.options.has("WITHSORTKEYS").then(key);
        key.into_iter().chain([row_part(row)]).collect()
    };
    results_reply(total, rows.iter().map(parts).collect())
}
