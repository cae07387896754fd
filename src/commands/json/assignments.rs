//! The commands that set, merge and delete JSON values of any type.

use std::collections::BTreeSet;

use super::conventions::{NO_KEY, json, option_value, path_at, utf8};
use super::document::{Node, Result};
use super::editor::{Editor, TOO_DEEP, fits_at};
use super::json_value::{Json, Narrowing, ParseError};
use super::jsonpath::{Path, Selector};
use crate::core::call::{Call, Cursor, int_reply};
use crate::core::errors::{Answer, BAD_FORMAT, SYNTAX, wrong_arity};
use redynamo_base::narrow_float::FloatFormat;
use redynamo_model::Draft;
use redynamo_rdb::Item;
use redynamo_resp::Reply;

const NOT_AT_ROOT: &str = "ERR new objects must be created at the root";

#[derive(Clone, Copy, PartialEq, Eq)]
enum When {
    Always,
    Absent,
    Present,
}

/// The locations that a write to a path affects.
enum Target {
    Nowhere,
    Invalid(&'static str),
    Existing(Vec<Node>),
    NewMember(Node, String),
}

fn target(editor: &mut Editor, path: Path, when: When) -> Result<Target> {
    let mut selectors = path.parse()?;
    let nodes = editor.document.follow(&selectors)?;
    if when != When::Absent && !nodes.is_empty() {
        return Ok(Target::Existing(nodes));
    }
    if when == When::Present {
        return Ok(Target::Nowhere);
    }
    if !selectors.iter().all(Selector::is_single) {
        return Ok(Target::Invalid("Err wrong static path"));
    }
    Ok(match selectors.pop() {
        _ if !nodes.is_empty() => Target::Nowhere,
        Some(Selector::Members(mut names)) => {
            match (editor.document.follow(&selectors)?.pop(), names.pop()) {
                (Some(node), Some(name)) if node.shallow().is_object() => {
                    Target::NewMember(node, name)
                }
                _ => Target::Nowhere,
            }
        }
        _ => Target::Invalid("ERR array index out of range"),
    })
}

/// Removes duplicate nodes, and descendants of other listed nodes.
fn outermost(mut nodes: Vec<Node>) -> Vec<Node> {
    let mut all = BTreeSet::new();
    nodes.retain(|node| all.insert(node.address.clone()));
    nodes.retain(|node| !node.ancestors().any(|above| all.contains(&above.address)));
    nodes
}

/// Writes `value` to the target, and returns whether anything was written. As in Redis, locations that would exceed the depth
/// limit are silently skipped.
fn assign(editor: &mut Editor, target: Target, value: &Json) -> Result<bool> {
    match target {
        Target::Invalid(error) => Err(error.into()),
        Target::Existing(nodes) => {
            let mut nodes = outermost(nodes);
            nodes.retain(|node| fits_at(node.address.depth(), value));
            for node in &nodes {
                editor.replace(node, value)?;
            }
            Ok(!nodes.is_empty())
        }
        Target::NewMember(object, name) if fits_at(object.address.depth() + 1, value) => {
            editor.add_member(&object, &name, value).map(|()| true)
        }
        Target::NewMember(..) | Target::Nowhere => Ok(false),
    }
}

fn create(draft: &mut Draft, key: &[u8], path: Path, value: &Json) -> Answer {
    if !path.is_root() {
        return Err(NOT_AT_ROOT.into());
    }
    Editor::create(draft, key, value).map(|()| Reply::ok())
}

fn ok_if(is_written: bool) -> Reply {
    if is_written { Reply::ok() } else { Reply::Nil }
}

/// Consumes `FORMAT JSON` or `FORMAT STRING`, which both mean JSON text.
fn skip_format(call: &Call, options: &mut Cursor) -> Result<()> {
    if !options.take("FORMAT") {
        return Err(SYNTAX.into());
    }
    match option_value(call, options)? {
        "JSON" | "STRING" => Ok(()),
        _ => Err("ERR wrong format".into()),
    }
}

pub(super) fn set(call: &Call, draft: &mut Draft) -> Answer {
    let (key, path, text) = (call.arg(1), path_at(call, 2)?, utf8(call.arg(3))?);
    let (mut when, mut floats, mut options) = (When::Always, None, call.cursor(4));
    while !options.rest().is_empty() {
        if when == When::Always && options.take("NX") {
            when = When::Absent;
        } else if when == When::Always && options.take("XX") {
            when = When::Present;
        } else if options.take("FPHA") {
            let format = FloatFormat::named(option_value(call, &mut options)?.as_bytes());
            let format = format.ok_or("ERR invalid FPHA type")?;
            floats = Some::<Narrowing>((format, FloatFormat::shortest));
        } else {
            skip_format(call, &mut options)?;
        }
    }
    if let Some(mut editor) = Editor::open(draft, key)? {
        let value = Json::parse(text, floats)?;
        let target = target(&mut editor, path, when)?;
        return assign(&mut editor, target, &value).map(ok_if);
    }
    let value = Json::parse(text, floats)?;
    if when == When::Present {
        Ok(Reply::Nil)
    } else {
        create(draft, key, path, &value)
    }
}

/// Runs `JSON.MSET`. As in Redis, each path is validated against the document as it was before the command.
pub(super) fn mset(call: &Call, draft: &mut Draft) -> Answer {
    let mut writes = Vec::new();
    for [key, path, text] in call.cursor(1).rest().as_chunks::<3>().0 {
        let path = Path(utf8(path)?);
        let has_target = match Editor::open(draft, key)? {
            _ if path.is_root() => true,
            None => return Err(NOT_AT_ROOT.into()),
            Some(mut editor) => match target(&mut editor, path, When::Always)? {
                Target::Invalid(error) => return Err(error.into()),
                target => !matches!(target, Target::Nowhere),
            },
        };
        let value = json(text)?;
        writes.extend(has_target.then_some((key, path, value)));
    }
    for (key, path, value) in writes {
        if let Some(mut editor) = Editor::open(draft, key)? {
            let target = target(&mut editor, path, When::Always)?;
            if !matches!(target, Target::Invalid(_)) {
                assign(&mut editor, target, &value)?;
            }
        } else {
            create(draft, key, path, &value)?;
        }
    }
    Ok(Reply::ok())
}

pub(super) fn merge(call: &Call, draft: &mut Draft) -> Answer {
    let (key, path, mut options) = (call.arg(1), path_at(call, 2)?, call.cursor(4));
    while !options.rest().is_empty() {
        skip_format(call, &mut options)?;
    }
    let Some(mut editor) = Editor::open(draft, key)? else {
        return create(draft, key, path, &json(call.arg(3))?);
    };
    let patch = json(call.arg(3))?;
    let nodes = match target(&mut editor, path, When::Always)? {
        Target::Existing(nodes) => nodes,
        Target::NewMember(object, _) if !fits_at(object.address.depth() + 1, &patch) => {
            return Err(TOO_DEEP.into());
        }
        target => return assign(&mut editor, target, &patch).map(ok_if),
    };
    let mut is_written = false;
    for node in &nodes {
        if fits_at(node.address.depth(), &patch)
            && let Some(node) = editor.document.current(node)?
        {
            apply_patch(&mut editor, &node, &patch)?;
            is_written = true;
        }
    }
    Ok(ok_if(is_written))
}

/// Applies a JSON Merge Patch (RFC 7396), writing only the members that the patch names.
fn apply_patch(editor: &mut Editor, node: &Node, patch: &Json) -> Result<()> {
    let (Json::Object(_), Json::Object(members)) = (node.shallow(), patch) else {
        return editor.replace(node, &without_nulls(patch));
    };
    editor.renew(node)?;
    for (name, patch) in members.iter() {
        match (editor.document.member(node, name)?, patch) {
            (None, Json::Null) => {}
            (Some(member), Json::Null) => editor.remove(&member)?,
            (None, _) => editor.add_member(node, name, &without_nulls(patch))?,
            (Some(member), _) => apply_patch(editor, &member, patch)?,
        }
    }
    Ok(())
}

fn without_nulls(patch: &Json) -> Json {
    let Json::Object(members) = patch else {
        return patch.clone();
    };
    let kept = members.iter().filter(|(_, value)| **value != Json::Null);
    let kept = kept.map(|(name, value)| (name.clone(), without_nulls(value)));
    Json::Object(Box::new(kept.collect()))
}

/// Runs `JSON.DEL`. As in Redis, deleting the root's last member or element deletes the key.
pub(super) fn del(call: &Call, draft: &mut Draft) -> Answer {
    let (key, path) = (call.arg(1), path_at(call, 2)?);
    let Some(mut editor) = Editor::open(draft, key)? else {
        return Ok(Reply::Int(0));
    };
    let nodes = outermost(editor.document.select(path)?);
    let root = editor.document.root()?;
    let on_top = nodes.iter().filter(|it| it.address.depth() == 1).count();
    if path.is_root() || (on_top > 0 && editor.document.length(&root)? == on_top as u64) {
        editor.document.reader.remove(key)?;
    } else {
        nodes.iter().try_for_each(|node| editor.remove(node))?;
    }
    Ok(int_reply(nodes.len()))
}

pub(super) fn clear(call: &Call, draft: &mut Draft) -> Answer {
    if call.args.len() > 3 {
        return Err(wrong_arity(call.spec.name));
    }
    let mut editor = Editor::open(draft, call.arg(1))?.ok_or(NO_KEY)?;
    let mut cleared = 0;
    for node in outermost(editor.document.select(path_at(call, 2)?)?) {
        if node.shallow().is_container() && editor.document.length(&node)? > 0 {
            editor.replace(&node, node.shallow())?;
            cleared += 1;
        } else if node.shallow().as_f64().is_some_and(|number| number != 0.0) {
            editor.replace(&node, &Json::Int(0))?;
            cleared += 1;
        }
    }
    Ok(Reply::Int(cleared))
}

/// Restores a JSON document from a `DUMP` payload. The key must not exist.
pub(crate) fn restore_document(draft: &mut Draft, key: &[u8], item: Option<Item>) -> Result<()> {
    let Some(Item::Document(text)) = item else {
        return Err(BAD_FORMAT.into());
    };
    match Json::parse(str::from_utf8(&text).map_err(|_| BAD_FORMAT)?, None) {
        Ok(value) => Editor::create(draft, key, &value),
        Err(ParseError::Syntax(_)) => Err(BAD_FORMAT.into()),
        Err(ParseError::Limit(error)) => Err(error),
    }
}
