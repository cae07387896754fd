//! The JSON commands that modify numbers, booleans, strings and arrays within a document.

use std::cmp::Reverse;

use super::conventions::{
    NO_ARRAY, NO_KEY, ReplyFormat, expanded, expected, integer, json, listed, operand,
    option_value, path_at,
};
use super::document::{Node, Result};
use super::editor::Editor;
use super::json_value::{Json, Spacing};
use super::jsonpath::Path;
use super::selection::clamped;
use super::stored_form::Address;
use crate::core::call::{Call, int_reply};
use crate::core::errors::Answer;
use redynamo_model::Draft;
use redynamo_resp::Reply;

/// Applies `change` to each match. `change` returns `None` for a value of the wrong type.
fn update<T>(
    call: &Call,
    draft: &mut Draft,
    path: Path,
    change: impl Fn(&mut Editor, &Node) -> Result<Option<T>>,
) -> Result<Vec<Option<T>>> {
    let mut editor = Editor::open(draft, call.arg(1))?.ok_or(NO_KEY)?;
    let mut results = Vec::new();
    for mut node in editor.document.select(path)? {
        // Read the value again, because a path can match it twice and the first update may have changed it.
        if !results.is_empty() {
            node = editor.document.current(&node)?.unwrap_or(node);
        }
        results.push(change(&mut editor, &node)?);
    }
    Ok(results)
}

/// Replies with all results for a JSONPath. For a legacy path, replies with the last result, or with `error` if there is none.
fn reply_to(path: Path, results: Vec<Option<Reply>>, error: &'static str) -> Answer {
    if path.is_legacy() {
        Ok(results.into_iter().flatten().next_back().ok_or(error)?)
    } else {
        Ok(listed(results))
    }
}

pub(super) fn numincrby(call: &Call, draft: &mut Draft) -> Answer {
    calculate(call, draft, i128::checked_add, |a, b| a + b)
}

pub(super) fn nummultby(call: &Call, draft: &mut Draft) -> Answer {
    calculate(call, draft, i128::checked_mul, |a, b| a * b)
}

pub(super) fn numpowby(call: &Call, draft: &mut Draft) -> Answer {
    let power = |a: i128, b: i128| a.checked_pow(b.try_into().ok()?);
    calculate(call, draft, power, f64::powf)
}

fn calculate(
    call: &Call,
    draft: &mut Draft,
    on_integers: fn(i128, i128) -> Option<i128>,
    on_floats: fn(f64, f64) -> f64,
) -> Answer {
    // Defer the error for an invalid operand: it is reported only if the path matches a number.
    let (path, by) = (path_at(call, 2)?, operand(call.arg(3)));
    let results = update(call, draft, path, |editor, node| {
        let Some(number) = node.shallow().as_f64() else {
            return Ok(None);
        };
        // Redis uses unsigned 64-bit arithmetic only for numbers that are array elements.
        let in_array = matches!(&node.parent, Some(parent) if parent.shallow().is_array());
        let integer = |value: &Json| match *value {
            Json::Int(number) => Some(i128::from(number)),
            Json::Unsigned(number) if in_array => Some(i128::from(number)),
            _ => None,
        };
        let narrowed = |wide: i128| match i64::try_from(wide) {
            Ok(number) => Some(Json::Int(number)),
            Err(_) if in_array => u64::try_from(wide).ok().map(Json::Unsigned),
            Err(_) => None,
        };
        let by = by.clone()?;
        let result = if let Some((number, by)) = integer(node.shallow()).zip(integer(&by)) {
            on_integers(number, by)
                .and_then(narrowed)
                .ok_or("ERR numeric overflow")?
        } else {
            let result = on_floats(number, by.as_f64().ok_or("bad input number")?);
            result
                .is_finite()
                .then_some(Json::Float(result))
                .ok_or("ERR result is not a number")?
        };
        editor.replace(node, &result)?;
        Ok(Some(result))
    })?;
    let last = results.iter().flatten().next_back().cloned();
    let all = results.into_iter().map(|it| it.unwrap_or(Json::Null));
    let all = Json::Array(all.collect());
    let text = match last {
        _ if !path.is_legacy() => Reply::bulk(all.compact()),
        Some(last) => Reply::bulk(last.compact()),
        None => Reply::error("ERR Path does not exist or does not contains a number"),
    };
    Ok(Reply::by_protocol(text, expanded(all)))
}

pub(super) fn toggle(call: &Call, draft: &mut Draft) -> Answer {
    let path = path_at(call, 2)?;
    let results = update(call, draft, path, |editor, node| {
        let Json::Bool(before) = *node.shallow() else {
            return Ok(None);
        };
        let after = !before;
        editor.replace(node, &Json::Bool(after))?;
        Ok(Some(if path.is_legacy() {
            Reply::bulk(after.to_string())
        } else {
            Reply::Int(after.into())
        }))
    })?;
    reply_to(path, results, "ERR Path does not exist or not a bool")
}

pub(super) fn strappend(call: &Call, draft: &mut Draft) -> Answer {
    let (path, suffix) = match call.args.get(3) {
        Some(suffix) => (path_at(call, 2)?, operand(suffix)),
        None => (Path("."), operand(call.arg(2))),
    };
    let results = update(call, draft, path, |editor, node| {
        let Json::String(text) = node.shallow() else {
            return Ok(None);
        };
        let Json::String(suffix) = suffix.clone()? else {
            return Err(expected("string"));
        };
        editor.replace(node, &Json::String(format!("{text}{suffix}")))?;
        Ok(Some(int_reply(text.len() + suffix.len())))
    })?;
    reply_to(path, results, "ERR Path does not exist or not a string")
}

fn values_from(call: &Call, at: usize) -> Result<Vec<Json>> {
    call.cursor(at).rest().iter().map(|arg| json(arg)).collect()
}

pub(super) fn arrappend(call: &Call, draft: &mut Draft) -> Answer {
    let (path, values) = (path_at(call, 2)?, values_from(call, 3)?);
    let results = update(call, draft, path, |editor, node| {
        if !node.shallow().is_array() {
            return Ok(None);
        }
        let length = editor.document.length(node)?;
        editor.insert(node, length, &values)?;
        Ok(Some(int_reply(length + values.len() as u64)))
    })?;
    reply_to(path, results, NO_ARRAY)
}

/// One component of a JSON path, ordered so that sorting paths gives Redis' order of array updates: nested arrays and higher
/// indexes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Turn {
    Member(Vec<u8>),
    Element(Reverse<Address>),
    Itself,
}

fn turn_of(node: &Node) -> Vec<Turn> {
    let (mut turns, mut child) = (vec![Turn::Itself], node);
    for parent in node.ancestors() {
        turns.push(if parent.shallow().is_array() {
            Turn::Element(Reverse(child.address.clone()))
        } else {
            Turn::Member(child.address.step_from(&parent.address).to_vec())
        });
        child = parent;
    }
    turns.reverse();
    turns
}

/// Calls `change` with each selected array and its length.
fn update_arrays(
    call: &Call,
    draft: &mut Draft,
    path: Path,
    change: impl Fn(&mut Editor, &Node, u64) -> Answer,
) -> Answer {
    let mut editor = Editor::open(draft, call.arg(1))?.ok_or(NO_KEY)?;
    let nodes = editor.document.select(path)?;
    let mut arrays: Vec<_> = nodes
        .iter()
        .enumerate()
        .filter(|(_, node)| node.shallow().is_array())
        .collect();
    arrays.sort_by_cached_key(|(_, node)| turn_of(node));
    let mut results = vec![None; nodes.len()];
    for (at, array) in arrays {
        let length = editor.document.length(array)?;
        results[if path.is_legacy() { 0 } else { at }] = Some(change(&mut editor, array, length)?);
    }
    reply_to(path, results, NO_ARRAY)
}

pub(super) fn arrinsert(call: &Call, draft: &mut Draft) -> Answer {
    let path = path_at(call, 2)?;
    let index = integer(call.arg(3))?;
    let values = values_from(call, 4)?;
    update_arrays(call, draft, path, |editor, array, length| {
        if index.unsigned_abs() > length {
            return Err("ERR index out of bounds".into());
        }
        editor.insert(array, clamped(index, length), &values)?;
        Ok(int_reply(length + values.len() as u64))
    })
}

pub(super) fn arrpop(call: &Call, draft: &mut Draft) -> Answer {
    let mut options = call.cursor(2);
    let (format, at) = if options.rest().len() > 1 && options.take("FORMAT") {
        let name = option_value(call, &mut options)?;
        (ReplyFormat::named(name, "STRINGS")?, 4)
    } else {
        (ReplyFormat::Text, 2)
    };
    // As in Redis, a non-numeric index pops the last element.
    let (path, index) = (path_at(call, at)?, integer(call.arg(at + 1)).unwrap_or(-1));
    if path.is_legacy() && format != ReplyFormat::Text {
        return Err("Legacy paths are supported only with FORMAT STRINGS".into());
    }
    update_arrays(call, draft, path, |editor, array, length| {
        let index = clamped(index, length).min(length.saturating_sub(1));
        let Some(element) = editor.document.element(array, index)? else {
            return Ok(Reply::Nil);
        };
        let value = editor.document.value(&element)?;
        editor.remove(&element)?;
        format.reply(value, &Spacing::default())
    })
}

pub(super) fn arrtrim(call: &Call, draft: &mut Draft) -> Answer {
    let path = path_at(call, 2)?;
    let (start, stop) = (integer(call.arg(3))?, integer(call.arg(4))?);
    update_arrays(call, draft, path, |editor, array, length| {
        let start = clamped(start, length);
        let end = (clamped(stop, length) + 1).clamp(start, length);
        let mut removed = editor.document.elements(array, 0..start)?;
        removed.extend(editor.document.elements(array, end..length)?);
        removed.iter().try_for_each(|it| editor.remove(it))?;
        Ok(int_reply(end - start))
    })
}
