//! Intersections, unions and differences of sets.

use std::collections::BTreeSet;

use bytes::Bytes;

pub(crate) use crate::core::across::Operation;
use crate::core::call::{Call, above_zero, int_as, int_reply};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::elements::{member_reply, piece, put_persistent};
use redynamo_base::kind::Kind;
use redynamo_base::sort::IndirectSort;
use redynamo_model::key_reader::{CollectionInfo, ElementRange, PAGE_ROWS};
use redynamo_model::{Draft, Element, Fault, KeyReader, View};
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
    if elements.len() as u64 <= piece::MAX_ORDERED_ELEMENTS {
        piece::arrange(Kind::Set, &mut elements, view.now());
    }
    Ok(ReplyShape::Set.write(view.protocol, elements.iter().map(member_reply)))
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
    if !elements.is_empty() {
        draft.open_key_for_write(key, Kind::Set)?;
    }
    let count = elements.len();
    for element in elements {
        put_persistent(draft, key, Kind::Set, &element.name, Bytes::new())?;
    }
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
pub(crate) fn combine(
    reader: &mut impl KeyReader,
    keys: &[Bytes],
    operation: Operation,
    most: u64,
) -> Result<Vec<Element>, CommandError> {
    let mut sets = Vec::with_capacity(keys.len());
    for key in keys {
        sets.push((key, reader.open_collection(key, Kind::Set)?));
    }
    match operation {
        Operation::Union => union(reader, &sets),
        Operation::Diff => among(reader, &sets, false, most),
        Operation::Inter if sets.iter().any(|(_, held)| held.is_none()) => Ok(Vec::new()),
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
) -> Result<Vec<Element>, CommandError> {
    let mut found = Vec::new();
    let Some(((first, Some(held)), others)) = sets.split_first() else {
        return Ok(found);
    };
    let mut from = Some(Bytes::new());
    while let Some(at) = from {
        let (elements, next) =
            reader.read_element_page(first, *held, ElementRange::new(&at, None), PAGE_ROWS)?;
        from = next;
        'members: for element in elements {
            if found.len() as u64 >= most {
                return Ok(found);
            }
            for (other, held) in others {
                let Some(held) = held else { continue };
                if reader.element(other, *held, &element.name)?.is_some() != wanted {
                    continue 'members;
                }
            }
            found.push(element);
        }
    }
    Ok(found)
}

fn union(reader: &mut impl KeyReader, sets: &Sets) -> Result<Vec<Element>, CommandError> {
    let mut names = BTreeSet::new();
    let mut found = Vec::new();
    for (key, held) in sets {
        let Some(held) = held else { continue };
        reader.for_each_element(key, *held, |element| {
            if names.insert(element.name.clone()) {
                found.push(element);
            }
            Ok::<(), Fault>(())
        })?;
    }
    Ok(found)
}
