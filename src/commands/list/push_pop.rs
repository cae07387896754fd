//! List push, pop and move commands. They touch only the affected elements' rows, regardless of the list's length.

use bytes::Bytes;

use super::end_of;
use super::walk::from_end;
use crate::core::call::{Call, int_reply};
use crate::core::errors::{Answer, CommandError, wrong_arity};
use crate::core::spec::Keys;
use crate::elements::{parse_mpop, positive, put_persistent};
use crate::string::kept;
use redynamo_base::kind::Kind;
use redynamo_causality::Dot;
use redynamo_causality::ListPosition;
use redynamo_model::key_reader::CollectionInfo;
use redynamo_model::{Draft, Element, Fault, KeyReader};
use redynamo_resp::Reply;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Left,
    Right,
}

/// Decodes a list position from a row name. An invalid name is a storage fault.
pub(super) fn position_of(name: &[u8]) -> Result<ListPosition, Fault> {
    ListPosition::decode(name)
        .ok_or_else(|| Fault::Store("an element of a list has no position".into()))
}

/// Pushes elements in order onto one end of a list. The caller must have called `Draft::open_key_for_write`.
pub(crate) fn push(
    draft: &mut Draft,
    key: &[u8],
    end: End,
    elements: &[Bytes],
) -> Result<(), Fault> {
    let bounds = draft
        .kind_summary(key, Kind::List)?
        .and_then(|part| part.bounds);
    let outermost = bounds.map(|bounds| match end {
        End::Left => position_of(&bounds.first),
        End::Right => position_of(&bounds.last),
    });
    let mut outermost = outermost.transpose()?;
    // Each element takes at least one dot, so no later write gets one of these.
    let Dot { actor, counter } = draft.next_dot(key)?;
    let placed = elements.iter().enumerate().map(|(at, element)| {
        let (left, right) = match end {
            End::Left => (None, outermost.as_ref()),
            End::Right => (outermost.as_ref(), None),
        };
        let position = ListPosition::between(left, right, Dot::new(actor, counter + at as u64));
        (outermost.insert(position).encode(), element)
    });
    draft
        .put_elements((key, Kind::List), placed, kept)
        .map(drop)
}

/// Removes `elements` from the list at `key`. If that empties a long list, deletes the whole list instead, which writes one row
/// rather than one per element.
pub(super) fn remove(
    draft: &mut Draft,
    key: &[u8],
    held: CollectionInfo,
    elements: &[Element],
) -> Result<(), Fault> {
    if removes_whole_list(draft, key, held, elements.len())? {
        return Ok(());
    }
    elements
        .iter()
        .try_for_each(|element| draft.remove_scanned_element(key, held, element).map(drop))
}

/// Deletes the list at once if `count` are all of its elements, and many. Returns whether it has.
pub(super) fn removes_whole_list(
    draft: &mut Draft,
    key: &[u8],
    held: CollectionInfo,
    count: usize,
) -> Result<bool, Fault> {
    const MANY: usize = 100;
    Ok(count >= MANY && count as u64 >= held.count && remove_all(draft, key)?)
}

/// Deletes the whole list. Does nothing and returns false if the key also holds a concurrent value of another type.
pub(super) fn remove_all(draft: &mut Draft, key: &[u8]) -> Result<bool, Fault> {
    let holds = draft.contents(key)?;
    if holds.text || holds.parts.len() > 1 {
        return Ok(false);
    }
    draft.remove(key)
}

/// Pops up to `count` elements from the first non-empty list. Returns `None` if no key exists.
pub(crate) fn pop_first<'k>(
    draft: &mut Draft,
    keys: impl IntoIterator<Item = &'k Bytes>,
    end: End,
    count: u64,
) -> Result<Option<(&'k Bytes, Vec<Bytes>)>, Fault> {
    for key in keys {
        if let Some(held) = draft.open_collection(key, Kind::List)? {
            let popped = from_end(draft, key, held, end, count)?;
            remove(draft, key, held, &popped)?;
            let now = draft.now();
            let texts = popped.iter().map(|element| element.visible_value(now));
            return Ok(Some((key, texts.collect())));
        }
    }
    Ok(None)
}

pub(super) fn lpush(call: &Call, draft: &mut Draft) -> Answer {
    push_all(call, draft, End::Left, false)
}

pub(super) fn rpush(call: &Call, draft: &mut Draft) -> Answer {
    push_all(call, draft, End::Right, false)
}

pub(super) fn lpushx(call: &Call, draft: &mut Draft) -> Answer {
    push_all(call, draft, End::Left, true)
}

pub(super) fn rpushx(call: &Call, draft: &mut Draft) -> Answer {
    push_all(call, draft, End::Right, true)
}

fn push_all(call: &Call, draft: &mut Draft, end: End, only_there: bool) -> Answer {
    let (key, elements) = (call.arg(1), call.args.get(2..).unwrap_or_default());
    let held = if only_there {
        draft.open_collection(key, Kind::List)?
    } else {
        draft.open_key_for_write(key, Kind::List)?
    };
    if only_there && held.is_none() {
        return Ok(Reply::Int(0));
    }
    push(draft, key, end, elements)?;
    let count = held
        .map_or(0, |held| held.count)
        .saturating_add(elements.len() as u64);
    Ok(int_reply(count))
}

pub(super) fn lpop(call: &Call, draft: &mut Draft) -> Answer {
    pop_some(call, draft, End::Left)
}

pub(super) fn rpop(call: &Call, draft: &mut Draft) -> Answer {
    pop_some(call, draft, End::Right)
}

fn pop_some(call: &Call, draft: &mut Draft, end: End) -> Answer {
    let key = call.arg(1);
    if call.args.len() > 3 {
        return Err(wrong_arity(&call.spec.full_name()));
    }
    let count = call.args.get(2).map(|arg| positive(arg)).transpose()?;
    let Some(held) = draft.open_collection(key, Kind::List)? else {
        return Ok(count.map_or(Reply::Nil, |_| Reply::NilArray));
    };
    let popped = from_end(draft, key, held, end, count.unwrap_or(1))?;
    remove(draft, key, held, &popped)?;
    let now = draft.now();
    let mut popped = popped
        .iter()
        .map(|element| Reply::Bulk(element.visible_value(now)));
    Ok(match count {
        Some(_) => Reply::Array(popped.collect()),
        None => popped.next().unwrap_or(Reply::Nil),
    })
}

/// Returns the positions of the keys that follow the key count at argument `at`.
pub(super) fn counted_keys_at(args: &[Bytes], at: usize) -> Vec<usize> {
    Keys::Counted { at, beside: false }.positions(args)
}

pub(super) fn lmpop(call: &Call, draft: &mut Draft) -> Answer {
    Counted::parse(call, 1)?.pop(draft)
}

/// The parsed arguments `numkeys key [key ...] <LEFT | RIGHT> [COUNT count]`.
pub(super) struct Counted<'a> {
    keys: &'a [Bytes],
    end: End,
    count: u64,
}

impl<'a> Counted<'a> {
    /// Parses the arguments starting at position `at`.
    pub(super) fn parse(call: &Call<'a>, at: usize) -> Result<Counted<'a>, CommandError> {
        let (keys, end, count) =
            parse_mpop(call, at, [("LEFT", End::Left), ("RIGHT", End::Right)])?;
        Ok(Counted { keys, end, count })
    }

    /// Pops from the first key that has elements.
    pub(super) fn pop(self, draft: &mut Draft) -> Answer {
        let popped = pop_first(draft, self.keys, self.end, self.count)?;
        Ok(popped.map_or(Reply::NilArray, |(key, elements)| {
            Reply::array([
                Reply::Bulk(key.clone()),
                Reply::array(elements.into_iter().map(Reply::Bulk)),
            ])
        }))
    }
}

pub(super) fn lmove(call: &Call, draft: &mut Draft) -> Answer {
    let (from, to) = ends_moved(call)?;
    move_element(call, draft, from, to)
}

/// Moves an element between the two keys of a call.
pub(super) fn move_element(call: &Call, draft: &mut Draft, from: End, to: End) -> Answer {
    let (source, target) = (call.arg(1), call.arg(2));
    let Some(held) = draft.open_collection(source, Kind::List)? else {
        return Ok(Reply::Nil);
    };
    draft.open_collection(target, Kind::List)?;
    let Some(element) = from_end(draft, source, held, from, 1)?.pop() else {
        return Ok(Reply::Nil);
    };
    let text = element.visible_value(draft.now());
    if source == target && (held.count == 1 || from == to) {
        // The move pops and pushes at the same position of one list, so rewrite the element in place.
        let name = &element.name;
        put_persistent(draft, source, Kind::List, name, text.clone())?;
        return Ok(Reply::Bulk(text));
    }
    draft.open_key_for_write(target, Kind::List)?;
    push(draft, target, to, std::slice::from_ref(&text))?;
    draft.remove_scanned_element(source, held, &element)?;
    Ok(Reply::Bulk(text))
}

/// Returns the source end and the target end of `LMOVE`, `RPOPLPUSH` or their blocking forms.
pub(crate) fn ends_moved(call: &Call) -> Result<(End, End), CommandError> {
    match call.spec.name {
        "LMOVE" | "BLMOVE" => Ok((end_of(call.arg(3))?, end_of(call.arg(4))?)),
        _ => Ok((End::Right, End::Left)),
    }
}
