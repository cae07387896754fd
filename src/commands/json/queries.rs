//! The commands that read documents. Each has Redis' own replies for an absent key, an absent path and a wrong type.

use indexmap::IndexMap;

use super::conventions::{
    NO_ARRAY, NO_KEY, NO_OBJECT, NO_PATH, ReplyFormat, expanded, expected, integer, listed,
    operand, option_value, path_at, utf8,
};
use super::document::{Document, Node, Result};
use super::json_value::{Json, Spacing};
use super::jsonpath::Path;
use super::selection::clamped;
use super::stored_form::{Address, Record, encode};
use crate::core::call::{Call, int_reply};
use crate::core::errors::{Answer, CommandError, wrong_arity};
use redynamo_base::kind::Kind;
use redynamo_base::memory::HEADROOM;
use redynamo_model::View;
use redynamo_resp::Reply;

type Viewed<'a, 'v> = Document<'a, View<'v>>;

pub(super) fn get(call: &Call, view: &mut View) -> Answer {
    let (mut paths, mut spacing, mut options) = (Vec::new(), Spacing::default(), call.cursor(2));
    let (mut format, mut needs_resp3) = (ReplyFormat::Text, false);
    while !options.rest().is_empty() {
        if options.take("INDENT") {
            spacing.indent = option_value(call, &mut options)?;
        } else if options.take("NEWLINE") {
            spacing.newline = option_value(call, &mut options)?;
        } else if options.take("SPACE") {
            spacing.space = option_value(call, &mut options)?;
        } else if options.take("FORMAT") {
            needs_resp3 |= paths.is_empty();
            format = ReplyFormat::named(option_value(call, &mut options)?, "STRING")?;
        } else if !options.take("NOESCAPE") {
            paths.push(Path(utf8(options.expect()?)?));
        }
    }
    if paths.is_empty() {
        paths.push(Path("."));
    }
    let reply = match Document::open(view, call.arg(1))? {
        None => Reply::Nil,
        Some(mut document) if format == ReplyFormat::Text => match paths[..] {
            [path] if path.is_root() && spacing == Spacing::default() => {
                whole(&mut document, path)?
            }
            _ => format.reply(gather(&mut document, &paths)?, &spacing)?,
        },
        Some(mut document) => {
            let lists = paths
                .iter()
                .map(|path| formatted(&mut document, *path, format, &spacing));
            let lists = Reply::Array(lists.collect::<Result<_>>()?);
            if needs_resp3 {
                lists
            } else {
                // For RESP2 clients, Redis ignores a `FORMAT` option that follows a path, and replies with JSON text.
                let text = match gather(&mut document, &paths) {
                    Err(refused @ CommandError::Refused(_)) => refused.into_reply(),
                    value => ReplyFormat::Text.reply(value?, &spacing)?,
                };
                Reply::by_protocol(text, lists)
            }
        }
    };
    if !needs_resp3 {
        return Ok(reply);
    }
    let refusal = Reply::error("ERR FORMAT argument is not supported on RESP2");
    Ok(Reply::by_protocol(refusal, reply))
}

fn whole(document: &mut Viewed, root: Path) -> Answer {
    let (text, brackets) = (document.text_in_brackets()?, usize::from(root.is_legacy()));
    Ok(Reply::Bulk(text.slice(brackets..text.len() - brackets)))
}

fn formatted(document: &mut Viewed, path: Path, format: ReplyFormat, spacing: &Spacing) -> Answer {
    let mut replies = Vec::new();
    for node in document.select_if_valid(path)?.unwrap_or_default() {
        let reply = format.reply(document.value(&node)?, spacing)?;
        document.effort.spend(reply.weight())?;
        replies.push(reply);
    }
    Ok(Reply::Array(replies))
}

/// Returns the matches of a single path or, for several paths, an object keyed by path.
fn gather(document: &mut Viewed, paths: &[Path]) -> Result<Json> {
    let is_legacy = paths.iter().all(|path| path.is_legacy());
    if let [path] = paths {
        let nodes = document.select(*path)?;
        return Ok(selected(document, &nodes, is_legacy)?.ok_or(NO_PATH)?);
    }
    let mut members = IndexMap::new();
    for path in paths {
        if let Some(nodes) = document.select_if_valid(*path)? {
            let value = selected(document, &nodes, is_legacy)?.ok_or(NO_PATH)?;
            members.insert(path.0.to_owned(), value);
        }
    }
    Ok(Json::Object(members.into()))
}

fn selected(document: &mut Viewed, nodes: &[Node], is_legacy: bool) -> Result<Option<Json>> {
    if is_legacy {
        nodes.first().map(|node| document.value(node)).transpose()
    } else {
        Ok(Some(Json::Array(document.values(nodes)?)))
    }
}

pub(super) fn mget(call: &Call, view: &mut View) -> Answer {
    let path = path_at(call, call.args.len() - 1)?;
    let (mut results, mut growth) = (Vec::new(), HEADROOM.growth());
    for key in call.keys() {
        let mut value = None;
        if view.kind(key)? == Some(Kind::Json)
            && let Some(mut document) = Document::open(view, key)?
            && let Some(nodes) = document.select_if_valid(path)?
        {
            value = if path.is_root() {
                Some(whole(&mut document, path)?)
            } else {
                selected(&mut document, &nodes, path.is_legacy())?
                    .map(|it| Reply::bulk(it.compact()))
            };
        }
        results.push(value);
        growth.measure()?;
    }
    Ok(listed(results))
}

/// The reply when a legacy JSON path (one without `$`) matches nothing.
#[derive(PartialEq)]
enum IfAbsent {
    /// Reply nil. A malformed path also gets nil instead of an error.
    Nil,
    Error,
}

/// Calls `answer` for each match, or only for the first match of a legacy path. Returns `None` if that first match has the wrong
/// type.
fn inspect(
    mut document: Viewed,
    path: Path,
    if_absent: IfAbsent,
    answer: impl Fn(&mut Viewed, &Node) -> Result<Option<Reply>>,
) -> Result<Option<Reply>> {
    if path.is_legacy() && if_absent == IfAbsent::Nil {
        let nodes = document.select_if_valid(path)?.unwrap_or_default();
        return nodes
            .first()
            .map_or(Ok(Some(Reply::Nil)), |node| answer(&mut document, node));
    }
    let nodes = document.select(path)?;
    if path.is_legacy() {
        return answer(&mut document, nodes.first().ok_or(NO_PATH)?);
    }
    let results = nodes.iter().map(|node| answer(&mut document, node));
    Ok(Some(listed(results.collect::<Result<_>>()?)))
}

fn absent_key(path: Path, error: &'static str) -> Answer {
    if path.is_legacy() {
        Ok(Reply::Nil)
    } else {
        Err(error.into())
    }
}

pub(super) fn type_of(call: &Call, view: &mut View) -> Answer {
    let mut reply = None;
    if let Some(document) = Document::open(view, call.arg(1))? {
        reply = inspect(document, path_at(call, 2)?, IfAbsent::Nil, |_, node| {
            Ok(Some(Reply::bulk_static(match node.shallow() {
                Json::Null => "null",
                Json::Bool(_) => "boolean",
                Json::Int(_) | Json::Unsigned(_) => "integer",
                Json::Float(_) => "number",
                Json::String(_) => "string",
                Json::Array(_) => "array",
                Json::Object(_) => "object",
            })))
        })?;
    }
    let reply = reply.unwrap_or(Reply::Nil);
    Ok(Reply::by_protocol(reply.clone(), Reply::array([reply])))
}

pub(super) fn strlen(call: &Call, view: &mut View) -> Answer {
    let path = path_at(call, 2)?;
    let Some(document) = Document::open(view, call.arg(1))? else {
        return absent_key(path, NO_KEY);
    };
    let reply = inspect(document, path, IfAbsent::Error, |_, node| {
        match node.shallow() {
            Json::String(text) => Ok(Some(int_reply(text.len()))),
            _ => Ok(None),
        }
    });
    reply?.ok_or_else(|| expected("string"))
}

pub(super) fn arrlen(call: &Call, view: &mut View) -> Answer {
    let path = path_at(call, 2)?;
    let Some(document) = Document::open(view, call.arg(1))? else {
        return absent_key(path, NO_KEY);
    };
    let reply = inspect(document, path, IfAbsent::Error, |document, node| {
        let length = node.shallow().is_array().then(|| document.length(node));
        Ok(length.transpose()?.map(int_reply))
    });
    Ok(reply?.ok_or(NO_ARRAY)?)
}

pub(super) fn objlen(call: &Call, view: &mut View) -> Answer {
    let path = path_at(call, 2)?;
    let Some(document) = Document::open(view, call.arg(1))? else {
        return absent_key(path, NO_OBJECT);
    };
    let reply = inspect(document, path, IfAbsent::Nil, |document, node| {
        let length = node.shallow().is_object().then(|| document.length(node));
        Ok(length.transpose()?.map(int_reply))
    });
    reply?.ok_or_else(|| expected("object"))
}

pub(super) fn objkeys(call: &Call, view: &mut View) -> Answer {
    let path = path_at(call, 2)?;
    let Some(document) = Document::open(view, call.arg(1))? else {
        return absent_key(path, NO_KEY);
    };
    let reply = inspect(document, path, IfAbsent::Nil, |document, node| {
        if !node.shallow().is_object() {
            return Ok(None);
        }
        let name = |child: &Node| Reply::bulk(child.address.step_from(&node.address).to_vec());
        Ok(Some(Reply::array(
            document.children(node)?.iter().map(name),
        )))
    });
    Ok(reply?.ok_or(NO_OBJECT)?)
}

pub(super) fn arrindex(call: &Call, view: &mut View) -> Answer {
    let bound = |at: usize| call.args.get(at).map_or(Ok(0), |arg| integer(arg));
    let (path, start, stop) = (path_at(call, 2)?, bound(4)?, bound(5)?);
    if call.args.len() > 6 {
        return Err(wrong_arity(call.spec.name));
    }
    let wanted = operand(call.arg(3))?;
    let document = Document::open(view, call.arg(1))?.ok_or(NO_PATH)?;
    let reply = inspect(document, path, IfAbsent::Error, |document, node| {
        if !node.shallow().is_array() {
            return Ok(None);
        }
        let length = document.length(node)?;
        let start = clamped(start, length).min(length.saturating_sub(1));
        let stop = if stop == 0 {
            length
        } else {
            clamped(stop, length)
        };
        for (index, element) in (start..).zip(document.elements(node, start..stop)?) {
            if element.shallow().is_container() == wanted.is_container()
                && document.value(&element)? == wanted
            {
                return Ok(Some(int_reply(index)));
            }
        }
        Ok(Some(Reply::Int(-1)))
    });
    reply?.ok_or_else(|| expected("array"))
}

pub(super) fn resp(call: &Call, view: &mut View) -> Answer {
    let Some(document) = Document::open(view, call.arg(1))? else {
        return Ok(Reply::Nil);
    };
    let path = path_at(call, 2)?;
    let reply = inspect(document, path, IfAbsent::Error, |document, node| {
        Ok(Some(bracketed(document.value(node)?)))
    });
    Ok(reply?.unwrap_or(Reply::Nil))
}

/// Converts a value for `JSON.RESP`: arrays and objects become RESP arrays that start with `[` or `{`.
fn bracketed(value: Json) -> Reply {
    let open = |bracket| std::iter::once(Reply::status(bracket));
    match value {
        Json::Bool(truth) => Reply::status(if truth { "true" } else { "false" }),
        Json::Array(items) => Reply::array(open("[").chain(items.into_iter().map(bracketed))),
        Json::Object(members) => {
            let member = |(name, item)| [Reply::bulk(name), bracketed(item)];
            Reply::array(open("{").chain(members.into_iter().flat_map(member)))
        }
        scalar => expanded(scalar),
    }
}

pub(super) fn memory(call: &Call, view: &mut View) -> Answer {
    let path = path_at(call, 3)?;
    let Some(document) = Document::open(view, call.arg(2))? else {
        return Ok(if path.is_legacy() {
            Reply::Int(0)
        } else {
            Reply::Array(Vec::new())
        });
    };
    let size = |address: &Address, record: &Record| {
        address.0.len() + encode(&record.value, record.ordinal, record.next_ordinal).len()
    };
    let reply = inspect(document, path, IfAbsent::Error, |document, node| {
        let rows = document.descendants(node)?;
        let below: usize = rows.iter().map(|(at, record)| size(at, record)).sum();
        Ok(Some(int_reply(size(&node.address, &node.record) + below)))
    });
    Ok(reply?.unwrap_or(Reply::Nil))
}
