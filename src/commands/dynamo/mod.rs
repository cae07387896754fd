//! The `DYNAMO` commands, which have no Redis equivalent: siblings and causal contexts, per-connection and per-command quorums,
//! and key placement.
//!
//! Each command has a subcommand form (`DYNAMO GET key`) and a dotted form (`DYNAMO.GET key`), for client libraries that require
//! one-word names.

pub(super) mod inspect;
pub mod layout;
pub mod operate;
pub(super) mod sites;

use std::sync::Arc;

use bytes::Bytes;

use super::core::call::{Call, Cursor, above_zero, int, int_reply, signed};
use super::core::errors::{Answer, CommandError, NOT_A_FLOAT, SYNTAX};
use super::core::handling::Mark;
use super::core::host::Host;
use super::core::notify::Events;
use super::core::session::{MAX_ZONES, Quorum, Session};
use super::core::spec::{ClusterCall, Flags, Group, Handler, Keys, Spec};
use super::core::when::When;
use super::elements::with_hash_prefix;
use super::help::help;
use super::json::sibling_documents;
use super::list::at_index;
use super::stream::{Id, fields};
use super::string::kept;
use crate::core::kind;
use redynamo_base::kind::Kind;
use redynamo_base::limits::MAX_SIBLINGS;
use redynamo_base::num::{format_f64, parse_f64};
use redynamo_base::sort::IndirectSort;
use redynamo_causality::context::Context;
use redynamo_causality::counter::counter_share_of;
use redynamo_causality::decimal::Decimal;
use redynamo_causality::expiry::Deadline;
use redynamo_causality::{Cell, Dot, Reached, Value, Version};
use redynamo_model::ReadText;
use redynamo_model::score::{from_stored_bytes, to_stored_bytes};
use redynamo_model::{Draft, Fault, KeyReader, RowKey, View, VisibleRow};
use redynamo_resp::Reply;

pub(super) const SINCE: &str = "0.1.0";

pub(super) const GET: Spec = sub(
    "GET",
    "key [FIELD field | MEMBER member | ENTRY id | INDEX index]",
    Handler::Read(get),
)
.doc(
    "Returns all siblings (concurrent values) of a key or element, with their causal context.",
    SINCE,
    "O(N), N the number of siblings",
)
.keys(KEY);
pub(super) const PUT: Spec = sub(
    "PUT",
    "key context value [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds] \
     [FIELD field | MEMBER member | INDEX index]",
    Handler::Write(put),
)
.doc(
    "Writes a string, element or score, replacing the versions in a context from DYNAMO GET; - is the empty context.",
    SINCE,
    "O(N), N the number of siblings",
)
.kind(kind::merges)
.flags(Flags::DENYOOM)
.keys(KEY)
.events(Events::Writes("set"))
.mark(Mark::NamesContext);
pub(super) const DEL: Spec = sub(
    "DEL",
    "key context [FIELD field | MEMBER member | ENTRY id | INDEX index | KIND kind]",
    Handler::Write(del),
)
.doc(
    "Deletes the versions in a causal context, optionally of one type, and returns the number of siblings left.",
    SINCE,
    "O(N), N the number of siblings, or of elements of a kind",
)
.kind(kind::merges)
.keys(KEY)
.events(Events::Writes("set"))
.mark(Mark::NamesContext);
pub(super) const QUORUM: Spec = sub(
    "QUORUM",
    "[R replicas] [W replicas] [ZONES zones] [STRICT <yes | no>]",
    Handler::Session(quorum),
)
.doc(
    "Sets or shows this connection's read and write quorums, required zones and strict mode.",
    SINCE,
    "O(1)",
)
.flags(Flags::FAST);
pub(super) const WHERE: Spec = sub("WHERE", "key", Handler::Cluster(place))
    .doc(
        "Returns which nodes own a key, which of them are alive, and what each holds.",
        SINCE,
        "O(N), N the number of replicas",
    )
    .flags(Flags::READONLY)
    .keys(KEY);
pub(super) const READY: Spec = sub("READY", "", Handler::Cluster(|_, _| Ok(ClusterCall::Ready)))
    .doc(
        "Sends a command to each coordinator, and returns OK if this node can serve its clients.",
        "0.4.0",
        "O(N), N the number of nodes",
    );
pub(super) const STATUS: Spec = sub(
    "STATUS",
    "",
    Handler::Cluster(|_, _| Ok(ClusterCall::Status)),
)
.doc(
    "Shows a readable summary of the cluster: its members, their health, and any problems.",
    SINCE,
    "O(N), N the number of nodes",
);
pub(super) const HELP: Spec =
    sub("HELP", "", Handler::Node(help)).doc("Lists the subcommands.", SINCE, "O(1)");

const KEY: Keys = Keys::at(2);

pub(super) const fn sub(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::Dynamo, run).of("DYNAMO")
}

/// Returns the position of the first argument after the one-word or two-word command name.
pub(super) fn first(call: &Call) -> usize {
    if call.spec.container.is_empty() { 1 } else { 2 }
}

fn get(call: &Call, view: &mut View) -> Answer {
    let key = call.arg(first(call));
    if let Some(of) = Of::parse(&mut call.cursor(first(call) + 1))? {
        let of = of.settled(view, key)?;
        let cell = of.cell(view, key)?;
        let context = view.signed_row_causal_context(&of.row(view, key), &cell);
        return Ok(Reply::map(shown(context, &cell, view.now(), of.kind)));
    }
    let (cell, parts) = (view.cell(key)?, view.contents(key)?.parts);
    let cell = view.load_large_values(cell)?;
    let mut kinds = Vec::new();
    for held in &parts {
        let mut fields = vec![
            ("kind", Reply::bulk_static(held.kind.name())),
            ("count", int_reply(held.count)),
        ];
        if held.kind == Kind::Json
            && let others = sibling_documents(view, key, *held)?
            && !others.is_empty()
        {
            fields.push((
                "siblings",
                Reply::array(others.into_iter().map(Reply::Bulk)),
            ));
        }
        kinds.push(Reply::map(fields));
    }
    let kinds = (!parts.is_empty()).then(|| ("collections", Reply::array(kinds)));
    let fields = shown(
        view.signed_causal_context(key, &cell),
        &cell,
        view.now(),
        Kind::Text,
    );
    Ok(Reply::map(fields.into_iter().chain(kinds)))
}

/// Builds the reply fields of `DYNAMO.GET` from a row's versions.
fn shown(context: String, cell: &Cell, now: u64, kind: Kind) -> [(&'static str, Reply); 4] {
    let visible = VisibleRow::from_versions(cell.versions(), now);
    let (value, siblings, runs) = match visible {
        Some(visible) => (
            value_of(kind, visible.resolved_value().inline_bytes().clone()),
            siblings(&visible, kind),
            runs(cell),
        ),
        None => (Reply::Nil, Reply::array([]), Reply::array([])),
    };
    [
        ("context", Reply::bulk(context)),
        ("value", value),
        ("siblings", siblings),
        ("runs", runs),
    ]
}

/// Converts a row's stored value to its client representation.
fn value_of(kind: Kind, data: Bytes) -> Reply {
    match kind {
        Kind::Stream => Reply::Array(fields(&data)),
        // Scores are stored as binary doubles.
        Kind::Zset => Reply::Bulk(text_of(from_stored_bytes(&data))),
        _ => Reply::Bulk(data),
    }
}

fn text_of(score: f64) -> Bytes {
    Bytes::copy_from_slice(format_f64(score).as_bytes())
}

/// The collection element that a command targets.
struct Of {
    kind: Kind,
    /// The element's row name. For a list, it holds the client's index until that is resolved to a row.
    name: Bytes,
}

impl Of {
    /// Parses an optional `FIELD field`, `MEMBER member`, `ENTRY id` or `INDEX index`.
    fn parse(rest: &mut Cursor) -> Result<Option<Of>, CommandError> {
        let (kind, name) = if rest.take("FIELD") {
            (Kind::Hash, with_hash_prefix(rest.expect()?))
        } else if rest.take("MEMBER") {
            (Kind::Set, with_hash_prefix(rest.expect()?))
        } else if rest.take("ENTRY") {
            let id = Id::parse(rest.expect()?, 0)?;
            (Kind::Stream, id.name().to_vec().into())
        } else if rest.take("INDEX") {
            (Kind::List, rest.expect()?.clone())
        } else {
            return rest.finish().map(|()| None);
        };
        rest.finish()?;
        Ok(Some(Of { kind, name }))
    }

    /// Resolves the element that a client named, using the key's contents. A set member becomes a sorted set member if the key
    /// holds a sorted set. A list index becomes the row name of the element at that index.
    fn settled(mut self, reader: &mut impl KeyReader, key: &[u8]) -> Result<Of, CommandError> {
        let held = |reader: &mut _, kind| {
            KeyReader::contents(reader, key).map(|holds| holds.collection(kind))
        };
        match self.kind {
            Kind::Set if held(reader, Kind::Zset)?.is_some() => self.kind = Kind::Zset,
            Kind::List => {
                let (index, list) = (int(&self.name)?, held(reader, Kind::List)?);
                let element = list.map_or(Ok(None), |list| at_index(reader, key, list, index))?;
                self.name = element.ok_or("ERR index out of range")?.name;
            }
            _ => {}
        }
        Ok(self)
    }

    /// Returns the element's row key, to which its causal contexts are bound.
    fn row(&self, reader: &impl KeyReader, key: &[u8]) -> Bytes {
        RowKey::element(&reader.head_row_key(key), self.kind.tag(), &self.name)
    }

    fn cell(&self, reader: &mut impl KeyReader, key: &[u8]) -> Result<Arc<Cell>, Fault> {
        let Some(held) = reader.contents(key)?.collection(self.kind) else {
            return Ok(Arc::default());
        };
        let element = reader.element(key, held, &self.name)?;
        Ok(element.map(|element| element.cell).unwrap_or_default())
    }
}

/// Lists the live values, starting with the one that `GET` returns.
fn siblings(visible: &VisibleRow, kind: Kind) -> Reply {
    let mut values: Vec<_> = visible.values().collect();
    values.sort_indirect_by_key(|(version, _)| std::cmp::Reverse((version.stamp, version.dot)));
    let show = |(version, value)| sibling(visible, version, value, kind);
    Reply::array(values.into_iter().map(show))
}

fn sibling(visible: &VisibleRow, version: &Version, value: &Value, kind: Kind) -> Reply {
    let expires = visible.deadline_of(version, value).ms().map_or(-1, signed);
    let data = [("value", value_of(kind, value.data.inline_bytes().clone()))];
    let ends = [("expires", Reply::Int(expires))];
    Reply::map(data.into_iter().chain(named(version)).chain(ends))
}

/// Lists a counter's subtotals for `DYNAMO.GET`, one per run (a sequence of increments, identified by its first dot).
fn runs(cell: &Cell) -> Reply {
    let live = cell
        .versions()
        .iter()
        .filter_map(|version| Some((version, counter_share_of(version)?)));
    Reply::array(live.map(|(version, (name, run))| {
        let added = match run.reached {
            None => Bytes::from(run.sum.to_string()),
            Some(Reached::Decimal(_)) => Decimal(run.sum).to_text(),
            Some(Reached::Score(_)) => text_of(f64::from_bits(run.sum as u64)),
        };
        let sum = [
            ("sum", Reply::Bulk(added)),
            ("run", Reply::bulk(name.to_string())),
        ];
        Reply::map(sum.into_iter().chain(named(version)))
    }))
}

/// Returns a version's actor, counter and timestamp as reply fields.
fn named(version: &Version) -> [(&'static str, Reply); 3] {
    let Dot { actor, counter } = version.dot;
    let stamp = version.stamp.ms();
    [
        ("actor", Reply::bulk(actor.to_string())),
        ("counter", int_reply(counter)),
        ("stamp", int_reply(stamp)),
    ]
}

fn put(call: &Call, draft: &mut Draft) -> Answer {
    let at = first(call);
    let (key, value) = (call.arg(at), call.arg(at + 2));
    let mut rest = call.cursor(at + 3);
    let deadline = parse_end(call, &mut rest, draft.now())?;
    if let Some(of) = Of::parse(&mut rest)? {
        return put_element(draft, key, of, call.arg(at + 1), (kept(value), deadline));
    }
    let context = open(draft, key, call.arg(at + 1))?;
    if matches!(deadline, Deadline::At(at) if at <= draft.now()) {
        // The requested expiry time has passed, so only delete the versions in the client's context. Storing the value would be
        // wrong: a value written after its expiry time stays visible.
        draft.remove_with_context(key, &context)?;
        return Ok(Reply::ok());
    }
    draft.put_with_context(key, kept(value), deadline, &context)?;
    if draft.sibling_count(key)? > MAX_SIBLINGS {
        return Err(too_many());
    }
    Ok(Reply::ok())
}

fn put_element(
    draft: &mut Draft,
    key: &[u8],
    of: Of,
    text: &Bytes,
    mut value: (Bytes, Deadline),
) -> Answer {
    let mut of = of.settled(draft, key)?;
    if matches!(of.kind, Kind::Set | Kind::Zset) {
        // `DYNAMO.PUT ... MEMBER` always writes a sorted set score, because members of plain sets have no value.
        of.kind = Kind::Zset;
        value.0 = to_stored_bytes(parse_f64(&value.0).ok_or(NOT_A_FLOAT)?);
        if value.1 != Deadline::Never {
            return Err(SYNTAX.into());
        }
    }
    let context = open(draft, &of.row(draft, key), text)?;
    draft.open_key_for_write(key, of.kind)?;
    let ended = matches!(value.1, Deadline::At(at) if at <= draft.now());
    let value = (!ended).then_some(value);
    draft.resolve_element_siblings(key, of.kind, &of.name, &context, value)?;
    let left = VisibleRow::from_versions(of.cell(draft, key)?.versions(), draft.now())
        .map_or(0, |visible| visible.values().count());
    if left > MAX_SIBLINGS {
        return Err(too_many());
    }
    Ok(Reply::ok())
}

fn too_many() -> CommandError {
    format!(
        "ERR too many siblings: this write would leave more than {MAX_SIBLINGS}. Read them with DYNAMO GET and \
         write with the context it gives"
    )
    .into()
}

fn parse_end(call: &Call, rest: &mut Cursor, now: u64) -> Result<Deadline, CommandError> {
    let Some(when) = rest.rest().first().and_then(|word| When::option(word)) else {
        return Ok(Deadline::Never);
    };
    rest.next_arg();
    let number = rest.expect()?;
    when.deadline(number, now, call.spec).map(Deadline::At)
}

fn del(call: &Call, draft: &mut Draft) -> Answer {
    let at = first(call);
    let (key, mut rest) = (call.arg(at), call.cursor(at + 2));
    if rest.take("KIND") {
        let kind = Kind::named(rest.expect()?).ok_or("ERR unknown data type for KIND")?;
        rest.finish()?;
        let context = open(draft, key, call.arg(at + 1))?;
        return Ok(Reply::Int(
            draft.remove_versions_of_kind(key, kind, &context)?.into(),
        ));
    }
    if let Some(of) = Of::parse(&mut rest)? {
        let of = of.settled(draft, key)?;
        let context = open(draft, &of.row(draft, key), call.arg(at + 1))?;
        draft.resolve_element_siblings(key, of.kind, &of.name, &context, None)?;
        return Ok(values_left(&*of.cell(draft, key)?, draft.now()));
    }
    let context = open(draft, key, call.arg(at + 1))?;
    draft.remove_with_context(key, &context)?;
    if !draft.contents(key)?.parts.is_empty() {
        // The reply is the number of values that survive the deletion. A collection counts as one.
        return Ok(Reply::Int(1));
    }
    Ok(values_left(&*draft.head_cell(key)?, draft.now()))
}

fn values_left(cell: &Cell, now: u64) -> Reply {
    // A counter that was only ever incremented has no base value, but counts as one value.
    let visible = VisibleRow::from_versions(cell.versions(), now);
    int_reply(visible.map_or(0, |visible| visible.values().count().max(1)))
}

/// Verifies and decodes a client's causal context. `-` and the empty string mean the empty context.
fn open(draft: &Draft, key: &[u8], text: &Bytes) -> Result<Context, CommandError> {
    if matches!(text.as_ref(), b"" | b"-") {
        return Ok(Context::default());
    }
    draft
        .verify_causal_context(key, text)
        .map_err(|error| format!("ERR invalid context: {error}").into())
}

fn quorum(call: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    show_or_set(call, &mut session.quorum)
}

fn show_or_set(call: &Call, quorum: &mut Quorum) -> Answer {
    let mut rest = call.cursor(first(call));
    if rest.rest().is_empty() {
        let shown = |replicas: Option<u8>| {
            replicas.map_or(Reply::bulk_static("-"), |n| Reply::Int(n.into()))
        };
        let strict = quorum
            .strict
            .map_or("-", |strict| if strict { "yes" } else { "no" });
        return Ok(Reply::map([
            ("r", shown(quorum.read)),
            ("w", shown(quorum.write)),
            ("zones", shown(quorum.zones)),
            ("strict", Reply::bulk_static(strict)),
        ]));
    }
    let asked = take_settings(&mut rest, *quorum)?;
    rest.finish()?;
    *quorum = asked;
    Ok(Reply::ok())
}

/// Parses `R n`, `W n`, `ZONES n` and `STRICT yes|no|-` in any order. Omitted options keep their value from `quorum`.
fn take_settings(rest: &mut Cursor, mut quorum: Quorum) -> Result<Quorum, CommandError> {
    loop {
        if rest.take("STRICT") {
            quorum.strict = match rest.expect()?.to_ascii_lowercase().as_slice() {
                b"yes" => Some(true),
                b"no" => Some(false),
                b"-" => None,
                _ => {
                    return Err(
                        "ERR STRICT must be yes, no, or - for the database's default".into(),
                    );
                }
            };
        } else if !take_replicas(rest, &mut quorum)? {
            return Ok(quorum);
        }
    }
}

/// Parses `R n`, `W n`, `ZONES n`, `STRICT`, `SLOPPY` and `REPORT` in any order.
pub(super) fn take_quorum(rest: &mut Cursor) -> Result<Quorum, CommandError> {
    let mut quorum = Quorum::default();
    loop {
        if rest.take("STRICT") {
            quorum.strict = Some(true);
        } else if rest.take("SLOPPY") {
            quorum.strict = Some(false);
        } else if rest.take("REPORT") {
            quorum.report = true;
        } else if !take_replicas(rest, &mut quorum)? {
            return Ok(quorum);
        }
    }
}

/// Parses one `R n`, `W n` or `ZONES n` option. Returns false if none comes next.
fn take_replicas(rest: &mut Cursor, quorum: &mut Quorum) -> Result<bool, CommandError> {
    if rest.take("R") {
        quorum.read = replicas(rest.expect()?)?;
    } else if rest.take("W") {
        quorum.write = replicas(rest.expect()?)?;
    } else if rest.take("ZONES") {
        quorum.zones = zones(rest.expect()?)?;
    } else {
        return Ok(false);
    }
    Ok(true)
}

/// Parses a replica count; `-` selects the database's setting.
fn replicas(arg: &Bytes) -> Result<Option<u8>, CommandError> {
    if arg.as_ref() == b"-" {
        return Ok(None);
    }
    above_zero(arg).map(Some).ok_or(
        "ERR a quorum is a number of replicas from 1 to 255, or - for the database's default"
            .into(),
    )
}

/// Parses a zone count; `-` selects the node's setting.
fn zones(arg: &Bytes) -> Result<Option<u8>, CommandError> {
    match replicas(arg) {
        Ok(zones) if zones <= Some(MAX_ZONES) => Ok(zones),
        _ => Err(format!(
            "ERR ZONES is a number of zones from 1 to {MAX_ZONES}, or - for the node's default"
        )
        .into()),
    }
}

fn place(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    Ok(ClusterCall::Where(call.arg(first(call)).clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_resp::inline;

    fn ask(quorum: &mut Quorum, line: &str) -> Answer {
        let args = inline::split(line.as_bytes()).unwrap();
        show_or_set(
            &Call {
                spec: super::super::resolve(&args).unwrap(),
                args: &args,
            },
            quorum,
        )
    }

    #[test]
    fn connection_quorum_can_be_shown_set_and_reset() {
        let mut quorum = Quorum::default();
        let unset = || Reply::bulk_static("-");
        let shown = |r: Reply, w: Reply, strict| {
            Ok(Reply::map([
                ("r", r),
                ("w", w),
                ("zones", unset()),
                ("strict", Reply::bulk_static(strict)),
            ]))
        };
        assert_eq!(
            ask(&mut quorum, "DYNAMO QUORUM"),
            shown(unset(), unset(), "-")
        );
        assert_eq!(ask(&mut quorum, "DYNAMO.QUORUM w 2"), Ok(Reply::ok()));
        assert_eq!(
            ask(&mut quorum, "DYNAMO QUORUM"),
            shown(unset(), Reply::Int(2), "-")
        );
        assert_eq!(
            ask(&mut quorum, "DYNAMO QUORUM STRICT yes"),
            Ok(Reply::ok())
        );
        assert_eq!(
            ask(&mut quorum, "DYNAMO QUORUM"),
            shown(unset(), Reply::Int(2), "yes")
        );
        assert_eq!(ask(&mut quorum, "DYNAMO QUORUM STRICT -"), Ok(Reply::ok()));
        assert_eq!(ask(&mut quorum, "DYNAMO QUORUM W 255 R 1"), Ok(Reply::ok()));
        assert_eq!(ask(&mut quorum, "DYNAMO QUORUM W -"), Ok(Reply::ok()));
        assert_eq!(
            quorum,
            Quorum {
                read: Some(1),
                ..Quorum::default()
            }
        );
        assert_eq!(
            ask(&mut quorum, "DYNAMO QUORUM R - ZONES 2"),
            Ok(Reply::ok())
        );
        assert_eq!(
            quorum,
            Quorum {
                zones: Some(2),
                ..Quorum::default()
            }
        );
    }

    #[test]
    fn invalid_quorum_is_rejected_and_changes_nothing() {
        let mut quorum = Quorum {
            read: Some(1),
            write: Some(2),
            ..Quorum::default()
        };
        let before = quorum;
        for words in [
            "R 0",
            "R 256",
            "W -1",
            "W two",
            "R",
            "X 1",
            "R 3 W",
            "R 3 X",
            "3",
            "STRICT",
            "STRICT maybe",
            "REPORT",
            "ZONES 16",
        ] {
            assert!(
                ask(&mut quorum, &format!("DYNAMO QUORUM {words}")).is_err(),
                "{words}"
            );
            assert_eq!(quorum, before);
        }
    }
}
