//! A coordinator's answers to the queries with which a runner fetches [rows](crate::step::two_phase::remote_rows).

use bytes::Bytes;

use super::fetched_key::scan_bound_after;
use redynamo_base::kind::{Kind, RowTag};
use redynamo_causality::key_summary::KindSummary;
use redynamo_causality::{Cell, StringData};
use redynamo_model::row::next_row_key;
use redynamo_model::{Fault, ReadText, RowKey, RowSource};
use redynamo_peer::{Found, Query};

/// A collection of up to this many rows is sent together with its head row.
const SMALL_COLLECTION_ROWS: usize = 32;

/// The most rows that are sent from one end of a collection before a step asks for them.
const MAX_END_ROWS: usize = 256;

/// Answers a step runner's query from this coordinator's rows, and appends the result to `found`. Collection elements are
/// returned with their complete values.
pub(crate) fn answer_query(
    source: &mut (impl RowSource + ReadText),
    query: &Query,
    found: &mut Vec<Found>,
) -> Result<(), Fault> {
    let row = query.row().clone();
    let answer = match *query {
        Query::Row { .. } | Query::HeadAndEnds { .. } => {
            let cell = source.read_row(&row)?;
            let parts = cell.summary().map(|summary| &summary.parts[..]);
            let is_kept = matches!(*query, Query::HeadAndEnds { unless: kept @ Some(_), .. } if kept == digest_of_elements(&cell));
            for part in parts.filter(|_| !is_kept).unwrap_or_default() {
                if let Query::HeadAndEnds { count, .. } = *query {
                    for (all, descends, count) in ends_of(&row, part, count) {
                        found.push(read_range(source, all, descends, (count, 0))?);
                    }
                }
                if part.rows <= SMALL_COLLECTION_ROWS as u64 {
                    // `DEL` looks at the rows of all tags, and a job's hash is often deleted by the step that finds it.
                    let (from, to) = match part.kind {
                        Kind::Hash => (next_row_key(&row), RowKey::key_upper_bound(&row)),
                        kind => (
                            RowKey::element(&row, kind.tag(), b""),
                            RowKey::tag_upper_bound(&row, kind.tag()),
                        ),
                    };
                    let limits = (SMALL_COLLECTION_ROWS + 1, 0);
                    found.push(read_range(source, (from, to), false, limits)?);
                }
            }
            let to = if RowKey::is_head(&row) && parts.is_none() {
                RowKey::key_upper_bound(&row)
            } else {
                next_row_key(&row)
            };
            let cell = source.load_values_if_element(&row, cell)?;
            Found::Rows {
                from: row.clone(),
                to,
                rows: Vec::from_iter((!cell.has_nothing_to_store()).then_some((row, cell))),
            }
        }
        Query::Range {
            ref to,
            descends,
            limit,
            bytes,
            ..
        } if row < *to => read_range(source, (row, to.clone()), descends, (limit.max(1), bytes))?,
        Query::Range { .. } => return Ok(()),
        Query::Rank { .. } => Found::Rank {
            rank: source.rank(&row)?,
            row,
        },
        Query::AtRank { rank, .. } => Found::AtRank {
            found: source.at_rank(&row, rank)?,
            row,
            rank,
        },
        Query::Pages { id, start, end, .. } => {
            let cell = source.read_row(&row)?;
            let text = cell.value_data().find(|text| {
                text.as_paged()
                    .is_some_and(|it| it.id == id && start <= end && end <= it.len)
            });
            let text =
                text.ok_or_else(|| Fault::Store("a value changed while it was locked".into()))?;
            let bytes = source.read_string_range(text, start..end)?;
            Found::Pages { id, start, bytes }
        }
    };
    found.push(answer);
    Ok(())
}

/// Returns whether a query asks for an element that came with its head row.
pub(crate) fn is_just_answered(query: &Query, found: &[Found]) -> bool {
    let Query::Row { row } = query else {
        return false;
    };
    let covers = |it: &Found| matches!(it, Found::Rows { from, to, .. } if from < row && row < to);
    !RowKey::is_head(row) && found.iter().rev().take(3).any(covers)
}

/// Returns the parts of a collection at which queues add and take elements: a range, whether its end is meant, and how many rows.
pub(crate) fn ends_of(
    head: &Bytes,
    part: &KindSummary,
    count: usize,
) -> Vec<((Bytes, Bytes), bool, usize)> {
    let (kind, rows, count) = (part.kind, part.rows, count.clamp(1, MAX_END_ROWS));
    let is_small = rows <= SMALL_COLLECTION_ROWS as u64;
    let ends: &[(RowTag, bool, usize)] = match kind {
        Kind::List if !is_small => &[(kind.tag(), false, count), (kind.tag(), true, count)],
        Kind::Zset if rows < count as u64 => &[(RowTag::ZSET_INDEX, false, count)],
        Kind::Zset => &[
            (RowTag::ZSET_INDEX, false, count),
            (RowTag::ZSET_INDEX, true, 1),
        ],
        Kind::Stream => &[(RowTag::STREAM_SIDE, false, count), (kind.tag(), true, 1)],
        _ => &[],
    };
    let all = |tag| {
        (
            RowKey::element(head, tag, b""),
            RowKey::tag_upper_bound(head, tag),
        )
    };
    ends.iter()
        .map(|&(tag, descends, count)| (all(tag), descends, count))
        .collect()
}

/// Reads up to `max_rows` rows. Stops before the next large value once `max_large_value_bytes` bytes of large values are loaded.
fn read_range(
    source: &mut (impl RowSource + ReadText),
    (from, to): (Bytes, Bytes),
    descends: bool,
    (max_rows, max_large_value_bytes): (usize, usize),
) -> Result<Found, Fault> {
    let (mut rows, mut loaded) = (Vec::new(), 0);
    let mut next = Some(if descends { to.clone() } else { from.clone() });
    // Keep reading if a range tombstone hides all rows of a page.
    while let Some(at) = next.clone().filter(|_| rows.is_empty()) {
        (rows, next) = if descends {
            source.range_back(&from, &at, max_rows)?
        } else {
            source.range(&at, &to, max_rows)?
        };
    }
    for at in 0..rows.len() {
        let (row, cell) = &mut rows[at];
        if cell.has_large_value() && loaded >= max_large_value_bytes {
            next = Some(scan_bound_after(row, !descends));
            rows.truncate(at);
            break;
        }
        if cell.has_large_value() {
            loaded += cell.value_data().map(StringData::len).sum::<usize>();
            *cell = source.load_values_if_element(row, cell.clone())?;
        }
    }
    let (from, to) = if descends {
        (next.unwrap_or(from), to)
    } else {
        (from, next.unwrap_or(to))
    };
    Ok(Found::Rows { from, to, rows })
}

/// Returns the digest of a key's elements. `None` if it has none, or has rows that the digest does not cover.
pub(crate) fn digest_of_elements(head: &Cell) -> Option<u128> {
    Some(
        head.summary()
            .filter(|_| !head.needs_collection_cleanup())?
            .digest(),
    )
}
