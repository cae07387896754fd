//! Intersections, unions and differences of sets.

use std::ops::ControlFlow;

use bytes::Bytes;

pub(crate) use crate::core::across::Operation;
use crate::core::call::{Call, above_zero, int_as, int_reply};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::elements::break_if;
use crate::elements::listed::{Listed, Shown};
use redynamo_base::kind::Kind;
use redynamo_base::sort::IndirectSort;
use redynamo_model::key_reader::CollectionInfo;
use redynamo_model::positions::Positions;
use redynamo_model::value_scan::ValueScan;
use redynamo_model::{Draft, KeyReader, View};
use redynamo_resp::{Reply, ReplyShape};

pub(super) fn sinter(call: &Call, view: &mut View) -> Answer {
    show(call, view, Operation::Inter)
}

pub(super) fn sunion(call: &Call, view: &mut View) -> Answer {
    show(call, view, Operation::Union)
}

pub(super) fn sdiff(call: &Call, view: &mut View) -> Answer {
    show(call, view, Operation::Diff)
}

fn show(call: &Call, view: &mut View, operation: Operation) -> Answer {
    let keys = call.args.get(1..).unwrap_or_default();
    let mut elements = combine(view, keys, operation, u64::MAX)?;
    elements.arrange(Kind::Set);
    Ok(elements.into_reply(ReplyShape::Set, Shown::Members, view.protocol))
}

pub(super) fn sinterstore(call: &Call, draft: &mut Draft) -> Answer {
    store(call, draft, Operation::Inter)
}

pub(super) fn sunionstore(call: &Call, draft: &mut Draft) -> Answer {
    store(call, draft, Operation::Union)
}

pub(super) fn sdiffstore(call: &Call, draft: &mut Draft) -> Answer {
    store(call, draft, Operation::Diff)
}

fn store(call: &Call, draft: &mut Draft, operation: Operation) -> Answer {
    let elements = combine(draft, call.cursor(2).rest(), operation, u64::MAX)?;
    let key = call.arg(1);
    draft.remove(key)?;
    let count = elements.len();
    if count > 0 {
        draft.open_key_for_write(key, Kind::Set)?;
    }
    super::add(draft, key, elements.iter().map(|it| it.name))?;
    Ok(int_reply(count))
}

pub(super) fn sintercard(call: &Call, view: &mut View) -> Answer {
    let count: usize = above_zero(call.arg(1)).ok_or("ERR numkeys should be greater than 0")?;
    if count > call.args.len() - 2 {
        return Err("ERR Number of keys can't be greater than number of args".into());
    }
    let mut rest = call.cursor(2 + count);
    let mut limit = 0;
    while !rest.rest().is_empty() {
        if !rest.take("LIMIT") {
            return Err(SYNTAX.into());
        }
        limit = int_as(rest.expect()?).ok_or("ERR LIMIT can't be negative")?;
    }
    let keys = call.args.get(2..2 + count).unwrap_or_default();
    let most = if limit == 0 { u64::MAX } else { limit };
    Ok(Reply::Int(
        combine(view, keys, Operation::Inter, most)?.len() as i64,
    ))
}

/// Computes a union, intersection or difference in row order. `most` limits the size of an intersection or difference.
fn combine(
    reader: &mut impl KeyReader,
    keys: &[Bytes],
    operation: Operation,
    most: u64,
) -> Result<Listed, CommandError> {
    let mut sets = Vec::with_capacity(keys.len());
    for key in keys {
        sets.push((key, reader.open_collection(key, Kind::Set)?));
    }
    match operation {
        Operation::Union => union(reader, &sets),
        Operation::Diff => among(reader, &sets, false, most),
        Operation::Inter if sets.iter().any(|(_, held)| held.is_none()) => Ok(Listed::default()),
        Operation::Inter => {
            sets.sort_indirect_by_key(|(_, held)| held.map(|held| held.count));
            among(reader, &sets, true, most)
        }
    }
}

type Sets<'a> = [(&'a Bytes, Option<CollectionInfo>)];

/// Returns up to `most` members of the sets' intersection if `wanted` is true, and otherwise of their difference.
fn among(
    reader: &mut impl KeyReader,
    sets: &Sets,
    wanted: bool,
    most: u64,
) -> Result<Listed, CommandError> {
    let mut found = Listed::default();
    let Some(((first, Some(held)), others)) = sets.split_first() else {
        return Ok(found);
    };
    Listed::for_each_page(reader, first, *held, |reader, page| {
        let mut left = Vec::from_iter(0..page.len());
        for (key, other) in others
            .iter()
            .filter_map(|(key, held)| Some((key, (*held)?)))
        {
            let mut has = vec![false; page.len()];
            page.find_in(reader, (key, other), (&left, held.count), |at, _| {
                has[at] = true
            })?;
            left.retain(|at| has[*at] == wanted);
        }
        for at in left
            .into_iter()
            .take(usize::try_from(most).unwrap_or(usize::MAX) - found.len())
        {
            found.push(page.get(at));
        }
        Ok(break_if(found.len() as u64 >= most))
    })?;
    Ok(found)
}

fn union(reader: &mut impl KeyReader, sets: &Sets) -> Result<Listed, CommandError> {
    let mut names = Positions::with_seed(reader.source().next_random());
    let mut found = Listed::default();
    for (key, held) in sets {
        let Some(held) = held else { continue };
        ValueScan::of(key, *held).run(reader, &mut |element| {
            let name_at = |at: usize| (0, found.get(at).name);
            names.catch_up(found.len(), name_at);
            if names
                .find((0, element.name), found.len(), name_at)
                .is_none()
            {
                found.push(element);
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(found)
}
