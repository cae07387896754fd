//! List commands that access elements by index, value or range.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::End;
use super::push_pop::{position_of, push, remove, remove_all, removes_whole_list};
use super::walk::{from_end, scan_from, slice};
use crate::core::call::{Call, int_as, int_reply, keyword};
use crate::core::errors::{Answer, CommandError, NO_SUCH_KEY, SYNTAX};
use crate::elements::listed::{Listed, Shown};
use crate::elements::{break_if, index_range, put_persistent, scrolled, within_signs};
use crate::string::kept;
use redynamo_base::kind::Kind;
use redynamo_base::scratch;
use redynamo_causality::ListPosition;
use redynamo_model::key_reader::{CollectionInfo, ElementRange};
use redynamo_model::value_scan::ValueScan;
use redynamo_model::{Draft, Element, Fault, KeyReader, View};
use redynamo_resp::{Reply, ReplyShape};

pub(super) fn lrange(call: &Call, view: &mut View) -> Answer {
    let (key, start, stop) = (call.arg(1), call.int(2)?, call.int(3)?);
    let Some(held) = view.open_collection(key, Kind::List)? else {
        return Ok(Reply::Array(Vec::new()));
    };
    let (first, len) = index_range(start, stop, held.count);
    let start = match (first, len) {
        (0, _) | (_, 0) => Some(Bytes::new()),
        _ => view.element_name_at_rank(key, held, held.kind.tag(), first)?,
    };
    let (len, start) = (start.as_ref().map_or(0, |_| len), start.unwrap_or_default());
    let scan = ValueScan {
        span: ElementRange::new(&start, None),
        ..ValueScan::of(key, held)
    };
    match Listed::read_for_reply(view, scan, (0, len), true)? {
        Some(listed) => Ok(listed.into_reply(ReplyShape::Array, Shown::Values, view.protocol)),
        None => scrolled(
            view,
            key,
            held,
            (&start, len),
            ReplyShape::Array,
            Shown::Values,
        ),
    }
}

/// Returns the list element at `index`. A negative index counts from the end.
pub(crate) fn at_index(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
    index: i64,
) -> Result<Option<Element>, Fault> {
    let (first, 1) = index_range(index, index, held.count) else {
        return Ok(None);
    };
    Ok(slice(reader, key, held, first, 1)?.pop())
}

pub(super) fn lindex(call: &Call, view: &mut View) -> Answer {
    let key = call.arg(1);
    let Some(held) = view.open_collection(key, Kind::List)? else {
        return Ok(Reply::Nil);
    };
    let element = at_index(view, key, held, call.int(2)?)?;
    Ok(Reply::bulk_or_nil(
        element.map(|element| element.visible_value(view.now())),
    ))
}

pub(super) fn lset(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let held = draft.open_collection(key, Kind::List)?.ok_or(NO_SUCH_KEY)?;
    let element = at_index(draft, key, held, call.int(2)?)?.ok_or("ERR index out of range")?;
    put_persistent(draft, key, Kind::List, &element.name, kept(call.arg(3)))?;
    Ok(Reply::ok())
}

/// Scans up to `most` elements from one end. Calls `found` with the name of each element equal to `wanted` and its distance from that end.
fn seek(
    reader: &mut impl KeyReader,
    (key, held): (&[u8], CollectionInfo),
    from: End,
    wanted: &[u8],
    most: u64,
    mut found: impl FnMut(&[u8], u64) -> ControlFlow<()>,
) -> Result<(), Fault> {
    let mut distance = 0;
    scan_from(key, held, from).run(reader, &mut |element| {
        if distance >= most {
            return ControlFlow::Break(());
        }
        distance += 1;
        if element.value == wanted {
            found(element.name, distance - 1)
        } else {
            ControlFlow::Continue(())
        }
    })
}

pub(super) fn linsert(call: &Call, draft: &mut Draft) -> Answer {
    let (key, pivot) = (call.arg(1), call.arg(3));
    let before = keyword(call.arg(2), &[("BEFORE", true), ("AFTER", false)]).ok_or(SYNTAX)?;
    let Some(held) = draft.open_collection(key, Kind::List)? else {
        return Ok(Reply::Int(0));
    };
    let Some((left, right)) = neighbours(draft, key, held, pivot, before)? else {
        return Ok(Reply::Int(-1));
    };
    let position = ListPosition::between(left.as_ref(), right.as_ref(), draft.next_dot(key)?);
    let element = kept(call.arg(4));
    put_persistent(draft, key, Kind::List, &position.encode(), element)?;
    Ok(int_reply(held.count.saturating_add(1)))
}

/// The positions of the elements on either side of an insertion point.
type Neighbours = (Option<ListPosition>, Option<ListPosition>);

fn neighbours(
    draft: &mut Draft,
    key: &[u8],
    held: CollectionInfo,
    pivot: &[u8],
    before: bool,
) -> Result<Option<Neighbours>, Fault> {
    let (mut last, mut found) = (Vec::new(), None);
    scan_from(key, held, End::Left).run(draft, &mut |element| {
        let name = || Some(Bytes::copy_from_slice(element.name));
        if let Some((_, next)) = &mut found {
            *next = name();
            return ControlFlow::Break(());
        }
        if element.value == pivot {
            let last = (!last.is_empty()).then(|| Bytes::copy_from_slice(&last));
            found = Some(if before {
                (last, name())
            } else {
                (name(), None)
            });
            return break_if(before);
        }
        element.name.clone_into(&mut last);
        ControlFlow::Continue(())
    })?;
    let position = |name: Option<Bytes>| name.map(|name| position_of(&name)).transpose();
    found
        .map(|(left, right)| Ok((position(left)?, position(right)?)))
        .transpose()
}

pub(super) fn lrem(call: &Call, draft: &mut Draft) -> Answer {
    let (key, count, wanted) = (call.arg(1), within_signs(call.arg(2))?, call.arg(3));
    let Some(held) = draft.open_collection(key, Kind::List)? else {
        return Ok(Reply::Int(0));
    };
    let from = if count < 0 { End::Right } else { End::Left };
    let most = count.unsigned_abs();
    let mut found = Vec::new();
    seek(draft, (key, held), from, wanted, u64::MAX, |name, _| {
        found.push(scratch::copy(name));
        break_if(found.len() as u64 == most)
    })?;
    if !removes_whole_list(draft, key, held, found.len())? {
        for name in &found {
            draft.remove_element(key, Kind::List, name)?;
        }
    }
    Ok(int_reply(found.len()))
}

pub(super) fn ltrim(call: &Call, draft: &mut Draft) -> Answer {
    let (key, start, stop) = (call.arg(1), call.int(2)?, call.int(3)?);
    let Some(held) = draft.open_collection(key, Kind::List)? else {
        return Ok(Reply::ok());
    };
    let (first, len) = index_range(start, stop, held.count);
    if len == 0 && remove_all(draft, key)? {
        return Ok(Reply::ok());
    }
    let front = if len == 0 { held.count } else { first };
    let mut trimmed = from_end(draft, key, held, End::Left, front)?;
    if len > 0 {
        let back = held.count - first - len;
        trimmed.extend(from_end(draft, key, held, End::Right, back)?);
    }
    remove(draft, key, held, &trimmed)?;
    Ok(Reply::ok())
}

struct Search {
    rank: i64,
    count: Option<u64>,
    most: u64,
}

impl Search {
    fn parse(call: &Call) -> Result<Search, CommandError> {
        let mut search = Search {
            rank: 1,
            count: None,
            most: u64::MAX,
        };
        let mut rest = call.cursor(3);
        while let Some(option) = rest.next_arg() {
            let value = rest.expect()?;
            if option.eq_ignore_ascii_case(b"RANK") {
                search.rank = within_signs(value)?;
            } else if option.eq_ignore_ascii_case(b"COUNT") {
                search.count = Some(int_as(value).ok_or("ERR COUNT can't be negative")?);
            } else if option.eq_ignore_ascii_case(b"MAXLEN") {
                let most = int_as(value).ok_or("ERR MAXLEN can't be negative")?;
                search.most = if most == 0 { u64::MAX } else { most };
            } else {
                return Err(SYNTAX.into());
            }
            if search.rank == 0 {
                return Err(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
                            negative to start from the end of the list"
                        .into(),
                );
            }
        }
        Ok(search)
    }
}

pub(super) fn lpos(call: &Call, view: &mut View) -> Answer {
    let (key, search) = (call.arg(1), Search::parse(call)?);
    let mut skipped = search.rank.unsigned_abs() - 1;
    let mut indexes = Vec::new();
    let most = search.count.unwrap_or(1);
    if let Some(held) = view.open_collection(key, Kind::List)? {
        let from = if search.rank < 0 {
            End::Right
        } else {
            End::Left
        };
        let found = |_: &[u8], distance: u64| {
            if skipped > 0 {
                skipped -= 1;
                return ControlFlow::Continue(());
            }
            let index = if from == End::Left {
                distance
            } else {
                held.count.saturating_sub(distance + 1)
            };
            indexes.push(int_reply(index));
            break_if(indexes.len() as u64 == most)
        };
        seek(view, (key, held), from, call.arg(2), search.most, found)?;
    }
    Ok(match search.count {
        Some(_) => Reply::Array(indexes),
        None => indexes.pop().unwrap_or(Reply::Nil),
    })
}

/// Replaces the key's value with a list. An empty list deletes the key.
pub(crate) fn replace(draft: &mut Draft, key: &[u8], elements: &[Bytes]) -> Result<(), Fault> {
    draft.remove(key)?;
    if elements.is_empty() {
        return Ok(());
    }
    draft.open_key_for_write(key, Kind::List)?;
    push(draft, key, End::Right, elements)
}
