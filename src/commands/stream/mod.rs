//! Stream commands. Each entry is a row keyed by its id. Auxiliary rows hold the stream's metadata, groups, consumers and pending
//! entries.
//!
//! Adding, delivering or acknowledging an entry touches the same number of rows, regardless of the stream's length.

mod add;
mod changes;
mod delete;
mod dump;
mod group;
mod groups;
mod id;
mod idle_entries;
mod info;
mod log;
mod opened;
mod pending;
mod producers;
mod read;

use std::iter::repeat_n;

use bytes::Bytes;
use smallvec::SmallVec;

use super::core::call::{Call, int, signed};
use super::core::errors::{Answer, CommandError, NO_SUCH_KEY, SYNTAX};
use super::core::handling::{InScript, Mark};
use super::core::notify::{EventNames, Events};
use super::core::outcome::Obstacle;
use super::core::spec::{Flags, Group, Handler, KeySearch, Keys, ReadFn, Spec, WriteFn};
use super::core::syntax::ArgumentKind;
use super::elements::{READ_AT_ONCE, break_if};
use super::help::spec as help;
use crate::core::kind;
use redynamo_base::kind::{Kind, RowTag};
use redynamo_model::{Draft, Fault, KeyTransition, RowKey, View};
use redynamo_resp::{Long, Reply, ReplyShape};

pub(super) use changes::stream_changes;
pub(crate) use dump::{StreamEncoder, needs_redis_8, restore_stream};
pub(crate) use id::Id;
pub use opened::fields;
use opened::{Opened, Way, shown};
pub use producers::automatic_name;

pub const TABLE: &[Spec] = &[
    write(
        "XADD",
        "key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMPAUTO pid | IDMP pid iid] \
         [<MAXLEN | MINID> [= | ~] threshold [LIMIT count]] <* | id> field value [field value ...]",
        add::xadd,
    )
    .doc("Adds an entry to a stream; creates the key if needed.", "5.0.0", "O(1), and O(N) to trim N entries")
    .kind(add::kind_of_xadd)
    .flags(Flags::DENYOOM.and(Flags::FAST))
    .access(&[&["RW", "update"]])
    .tips(&["nondeterministic_output"])
    .events(Events::Computed(add_events))
    .mark(Mark::Bookkeeping),
    write("XCFGSET", "key [IDMP-DURATION idmp-duration] [IDMP-MAXSIZE idmp-maxsize]", producers::xcfgset)
        .doc("Sets how many idempotent message ids a stream retains, and for how long.", "8.6.0", "O(N) to discard N messages")
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(&[&["RW", "update"]])
        .argument_kinds(&[("idmp-duration", ArgumentKind::Integer), ("idmp-maxsize", ArgumentKind::Integer)])
        .events(Events::Computed(no_events))
        .mark(Mark::Bookkeeping),
    write("XIDMPRECORD", "key pid iid stream-id", producers::xidmprecord)
        .doc("Attaches a producer id and an idempotent id to an existing stream entry, so that XADD detects duplicates of it.", "8.6.2", "O(1)")
        .kind(kind::decides)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "update"]])
        .events(Events::Computed(no_events))
        .mark(Mark::Bookkeeping),
    write("XTRIM", "key <<MAXLEN | MINID> [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]>", add::xtrim)
        .doc("Removes entries from the front of a stream.", "5.0.0", "O(N), N the number of entries removed")
        .kind(kind::decides)
        .access(&[&["RW", "delete"]])
        .tips(&["nondeterministic_output"])
        .events(Events::Edits("xtrim")),
    write("XDEL", "key id [id ...]", delete::xdel)
        .doc("Removes entries from a stream.", "5.0.0", "O(N), N the number of entries")
        .kind(kind::merges)
        .flags(Flags::FAST)
        .access(&[&["RW", "delete"]])
        .events(Events::Edits("xdel")),
    write("XDELEX", "key [KEEPREF | DELREF | ACKED] <IDS numids id [id ...]>", delete::xdelex)
        .doc("Removes stream entries, with options for their consumer group references.", "8.2.0", "O(N*M), for N ids and M groups")
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(&[&["RW", "delete"]])
        .events(Events::Computed(delete_events))
        .mark(Mark::Bookkeeping),
    write("XACKDEL", "key group [KEEPREF | DELREF | ACKED] <IDS numids id [id ...]>", delete::xackdel)
        .doc("Acknowledges entries for a consumer group and removes them from the stream.", "8.2.0", "O(N*M), for N ids and M groups")
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(&[&["RW", "update", "delete"]])
        .events(Events::Computed(delete_events))
        .mark(Mark::Bookkeeping),
    write("XSETID", "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]", xsetid)
        .doc("Sets the last id of a stream.", "5.0.0", "O(1)")
        .kind(kind::decides)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "update"]])
        .events(Events::Edits("xsetid"))
        .mark(Mark::Bookkeeping),
    read("XLEN", "key", xlen)
        .doc("Returns the number of entries of a stream.", "5.0.0", "O(1)")
        .flags(Flags::FAST)
        .access(&[&["RO"]]),
    read("XRANGE", "key start end [COUNT count]", |c, v| range(c, v, Way::Up))
        .doc("Returns a range of stream entries, oldest first.", "5.0.0", "O(N), N the number of entries returned"),
    read("XREVRANGE", "key end start [COUNT count]", |c, v| range(c, v, Way::Down))
        .doc("Returns a range of stream entries, newest first.", "5.0.0", "O(N), N the number of entries returned"),
    read("XREAD", "[COUNT count] [BLOCK milliseconds] <STREAMS key [key ...] id [id ...]>", read::xread)
        .doc("Returns entries of streams after the given ids.", "5.0.0", "O(N), N the number of entries returned")
        .flags(Flags::BLOCKING)
        .keys(Keys::Found(read::keys, &[KeySearch::HalfAfter("STREAMS", 1)]))
        .waits(read::FOR_ENTRIES)
        .in_script(InScript::RefusesBlock),
    write(
        "XREADGROUP",
        "<GROUP group consumer> [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] \
         <STREAMS key [key ...] id [id ...]>",
        read::xreadgroup,
    )
    .doc(
        "Delivers new entries to a consumer of a group, or returns its pending entries.",
        "5.0.0",
        "O(N), N the number of entries returned; with CLAIM, of all that are pending",
    )
    .kind(kind::decides)
    .argument_kinds(&[("min-idle-time", ArgumentKind::Integer)])
    .flags(Flags::BLOCKING)
    .keys(Keys::Found(read::keys, &[KeySearch::HalfAfter("STREAMS", 4)]))
    .access(&[&["RO", "access"]])
    .waits(&read::FOR_ANYTHING)
    .events(Events::Computed(consumer_events))
    .mark(Mark::Bookkeeping)
    .in_script(InScript::RefusesBlock),
    write("XACK", "key group id [id ...]", pending::xack)
        .doc("Acknowledges entries that were delivered to a group.", "5.0.0", "O(N), N the number of ids")
        .kind(kind::merges)
        .flags(Flags::FAST)
        .access(&[&["RW", "update"]])
        .events(Events::Computed(no_events))
        .mark(Mark::Bookkeeping),
    write("XNACK", "key group <SILENT | FAIL | FATAL> <IDS numids id [id ...]> [RETRYCOUNT count] [FORCE]", pending::xnack)
        .doc("Releases pending entries, so that any consumer can claim them at once.", "8.8.0", "O(N), N the number of ids")
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(&[&["RW", "update"]])
        .events(Events::Computed(no_events))
        .mark(Mark::Bookkeeping),
    read("XPENDING", "key group [[IDLE min-idle-time] start end count [consumer]]", pending::xpending)
        .doc(
            "Returns the entries delivered to a group but not acknowledged.",
            "5.0.0",
            "O(N), N the number of entries returned; for the summary, of all that are pending",
        )
        .tips(&["nondeterministic_output"])
        .argument_kinds(&[("min-idle-time", ArgumentKind::Integer)]),
    write(
        "XCLAIM",
        "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT count] \
         [FORCE] [JUSTID] [LASTID lastid]",
        pending::xclaim,
    )
    .doc("Transfers pending entries to a consumer.", "5.0.0", "O(N), N the number of ids")
    .kind(kind::decides)
    .flags(Flags::FAST)
    .access(&[&["RW", "update"]])
    .tips(&["nondeterministic_output"])
    .events(Events::Computed(consumer_events))
    .mark(Mark::Bookkeeping),
    write("XAUTOCLAIM", "key group consumer min-idle-time start [COUNT count] [JUSTID]", pending::xautoclaim)
        .doc("Scans for idle pending entries and transfers them to a consumer.", "6.2.0", "O(1) if COUNT is small")
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(&[&["RW", "delete"]])
        .tips(&["nondeterministic_output"])
        .events(Events::Computed(consumer_events))
        .mark(Mark::Bookkeeping),
    container("XGROUP", GROUPS).doc("Manages consumer groups.", "5.0.0", "Depends on the subcommand"),
    container("XINFO", INFO).doc("Inspects streams and their consumer groups.", "5.0.0", "Depends on the subcommand"),
];

const GROUPS: &[Spec] = &[
    xgroup(
        "CREATE",
        "key group <id | $> [MKSTREAM] [ENTRIESREAD entries-read]",
        groups::create,
    )
    .doc("Creates a consumer group.", "5.0.0", "O(1)")
    .kind(kind::decides)
    .flags(Flags::DENYOOM)
    .access(&[&["RW", "insert"]])
    .events(Events::Edits("xgroup-create")),
    xgroup(
        "CREATECONSUMER",
        "key group consumer",
        groups::create_consumer,
    )
    .doc("Creates a consumer in a group.", "6.2.0", "O(1)")
    .kind(kind::decides)
    .flags(Flags::DENYOOM)
    .access(&[&["RW", "insert"]])
    .events(Events::Edits("xgroup-createconsumer")),
    xgroup("DELCONSUMER", "key group consumer", groups::delete_consumer)
        .doc(
            "Removes a consumer and its pending entries from a group.",
            "5.0.0",
            "O(N), N the number of the consumer's pending entries",
        )
        .kind(kind::decides)
        .access(&[&["RW", "delete"]])
        .events(Events::Edits("xgroup-delconsumer")),
    xgroup("DESTROY", "key group", groups::destroy)
        .doc(
            "Removes a consumer group.",
            "5.0.0",
            "O(N), N the number of entries pending",
        )
        .kind(kind::merges)
        .access(&[&["RW", "delete"]])
        .events(Events::Edits("xgroup-destroy")),
    help("XGROUP", Group::Stream, "5.0.0"),
    xgroup(
        "SETID",
        "key group <id | $> [ENTRIESREAD entries-read]",
        groups::set_id,
    )
    .doc("Sets the last delivered id of a group.", "5.0.0", "O(1)")
    .kind(kind::decides)
    .access(&[&["RW", "update"]])
    .events(Events::Edits("xgroup-setid")),
];

const INFO: &[Spec] = &[
    read("CONSUMERS", "key group", info::consumers)
        .of("XINFO")
        .doc(
            "Returns the consumers of a group.",
            "5.0.0",
            "O(N), N the number of entries pending",
        )
        .keys(SECOND)
        .tips(&["nondeterministic_output"]),
    read("GROUPS", "key", info::groups)
        .of("XINFO")
        .doc(
            "Returns the consumer groups of a stream.",
            "5.0.0",
            "O(N), N the number of entries pending",
        )
        .keys(SECOND),
    help("XINFO", Group::Stream, "5.0.0"),
    read("STREAM", "key [FULL [COUNT count]]", info::stream)
        .of("XINFO")
        .doc(
            "Returns information about a stream.",
            "5.0.0",
            "O(1); with FULL O(N), N the number of entries shown",
        )
        .keys(SECOND),
];

const SECOND: Keys = Keys::at(2);

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::Stream, Handler::Read(run)).keys(Keys::FIRST)
}

const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::Stream, Handler::Write(run)).keys(Keys::FIRST)
}

const fn xgroup(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    write(name, syntax, run)
        .of("XGROUP")
        .keys(SECOND)
        .mark(Mark::Bookkeeping)
}

const fn container(name: &'static str, children: &'static [Spec]) -> Spec {
    Spec::new(name, "", Group::Stream, Handler::Container)
        .children(children)
        .categories(&[])
}

/// Whether a change has added or removed entries.
pub(super) fn has_changed_entries(became: &KeyTransition) -> bool {
    let tag_of = |row| RowKey::tag_and_element(row).map(|(tag, _)| tag);
    let mut rows = became.rows.iter();
    rows.any(|(row, ..)| tag_of(row) == Some(Kind::Stream.tag()))
}

/// Whether a change has removed entries.
fn has_lost_entries(became: &KeyTransition, now: u64) -> bool {
    became.count_added_or_removed(now, false, |tag, _| tag == Kind::Stream.tag()) > 0
}

fn delete_events(_: &Call, became: &KeyTransition, now: u64) -> EventNames {
    repeat_n("xdel", has_lost_entries(became, now).into()).collect()
}

fn add_events(_: &Call, became: &KeyTransition, now: u64) -> EventNames {
    if has_lost_entries(became, now) {
        SmallVec::from(["xadd", "xtrim"])
    } else {
        repeat_n("xadd", has_changed_entries(became).into()).collect()
    }
}

/// Returns one `xgroup-createconsumer` event for each consumer that the command created. Delivering entries to a consumer causes
/// no event.
fn consumer_events(_: &Call, became: &KeyTransition, now: u64) -> EventNames {
    let consumers = became.count_added_or_removed(now, true, |tag, name| {
        tag == RowTag::STREAM_SIDE && group::is_consumer(name)
    });
    repeat_n("xgroup-createconsumer", consumers).collect()
}

fn no_events(_: &Call, _: &KeyTransition, _: u64) -> EventNames {
    EventNames::new()
}

fn ids(args: &[Bytes]) -> Result<Vec<Id>, CommandError> {
    args.iter().map(|arg| Id::parse(arg, 0)).collect()
}

/// Returns the error for a missing stream or consumer group.
fn no_group(key: &[u8], group: &[u8], after: &str) -> CommandError {
    let [key, group] = [key, group].map(String::from_utf8_lossy);
    let detail = format!("No such key '{key}' or consumer group '{group}'{after}");
    CommandError::hindered(Obstacle::NoGroup, detail)
}

/// The error for a missing group of a stream that exists.
fn no_such_group(key: &[u8], group: &[u8]) -> CommandError {
    let [key, group] = [key, group].map(String::from_utf8_lossy);
    let detail = format!("No such consumer group '{group}' for key name '{key}'");
    CommandError::hindered(Obstacle::NoGroup, detail)
}

fn xlen(call: &Call, view: &mut View) -> Answer {
    Ok(Reply::Int(
        Opened::read(view, call.arg(1))?.map_or(0, |stream| signed(stream.len)),
    ))
}

fn xsetid(call: &Call, draft: &mut Draft) -> Answer {
    let (last, mut rest) = (Id::parse(call.arg(2), 0)?, call.cursor(3));
    let mut added = None;
    let mut deleted = Id::MIN;
    while let Some(word) = rest.next_arg() {
        if word.eq_ignore_ascii_case(b"ENTRIESADDED") {
            let count = u64::try_from(rest.expect_int()?);
            added = Some(count.map_err(|_| "ERR entries_added must be positive")?);
        } else if word.eq_ignore_ascii_case(b"MAXDELETEDID") {
            deleted = Id::parse(rest.expect()?, 0)?;
            if last < deleted {
                return Err("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id".into());
            }
        } else {
            return Err(SYNTAX.into());
        }
    }
    let mut stream = Opened::change(draft, call.arg(1))?.ok_or(NO_SUCH_KEY)?;
    if last < stream.log.deleted {
        return Err(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id".into(),
        );
    }
    if stream.last(draft)?.is_some_and(|top| last < top) {
        return Err(
            "ERR The ID specified in XSETID is smaller than the target stream top item".into(),
        );
    }
    if added.is_some_and(|added| added < stream.len) {
        return Err(
            "ERR The entries_added specified in XSETID is smaller than the target stream length"
                .into(),
        );
    }
    stream.log.last = last;
    stream.log.added = added.unwrap_or(stream.log.added);
    stream.log.deleted = Some(deleted)
        .filter(|id| *id != Id::MIN)
        .unwrap_or(stream.log.deleted);
    stream.put_log(draft)?;
    Ok(Reply::ok())
}

fn range(call: &Call, view: &mut View, way: Way) -> Answer {
    let (first, last) = if way == Way::Up { (2, 3) } else { (3, 2) };
    let span = (
        Id::parse_from(call.arg(first))?,
        Id::parse_until(call.arg(last))?,
    );
    let mut rest = call.cursor(4);
    let mut count = None;
    while let Some(word) = rest.next_arg() {
        if !word.eq_ignore_ascii_case(b"COUNT") {
            return Err(SYNTAX.into());
        }
        count = Some(u64::try_from(int(rest.expect()?)?).unwrap_or(0));
    }
    let Some(stream) = Opened::read(view, call.arg(1))? else {
        return Ok(Reply::Array(Vec::new()));
    };
    match count.unwrap_or(u64::MAX) {
        0 => Ok(Reply::NilArray),
        count if count.min(stream.len) > READ_AT_ONCE => long(view, &stream, span, way, count),
        count => Ok(Reply::Array(entries(view, &stream, span, way, count)?)),
    }
}

/// Returns a streamed reply with the entries in an id range, limited to `count` distinct ids.
fn long(view: &mut View, stream: &Opened, span: (Id, Id), way: Way, count: u64) -> Answer {
    let most = usize::try_from(count).unwrap_or(usize::MAX);
    let mut read = || Ok::<_, Fault>(stream.scroll(view, span, way)?.take(most));
    let (counted, read, now) = (read()?, read()?, view.now());
    // Count the reply's entries in a separate scan. The number of ids is not enough, because concurrently added entries can share
    // an id.
    let count = move || {
        // Count a read error as an item; otherwise the streamed reply would end before the error and appear complete.
        counted
            .map(|entry| entry.map_or(1, |entry| shown(Id::MIN, &entry, now).count() as u64))
            .sum()
    };
    let entries = read.flat_map(move |entry| match entry {
        Ok(entry) => shown(Id::of_name(&entry.name), &entry, now).collect(),
        Err(fault) => vec![CommandError::from(fault).into_reply()],
    });
    let long = Long::counted(ReplyShape::Array, count, entries);
    Ok(Reply::Long(long))
}

/// Returns the entries starting at `from`, or `None` if there are none. Large results are streamed.
fn entries_from(
    view: &mut View,
    stream: &Opened,
    from: Id,
    count: u64,
) -> Result<Option<Reply>, CommandError> {
    let span = (from, Id::MAX);
    let first = entries(view, stream, span, Way::Up, count.min(READ_AT_ONCE + 1))?;
    match first.len() as u64 {
        0 => Ok(None),
        found if found > READ_AT_ONCE => long(view, stream, span, Way::Up, count).map(Some),
        _ => Ok(Some(Reply::Array(first))),
    }
}

/// Returns the entries of a range as replies, limited to `count` ids.
fn entries(
    view: &mut View,
    stream: &Opened,
    span: (Id, Id),
    way: Way,
    count: u64,
) -> Result<Vec<Reply>, CommandError> {
    let mut found = Vec::new();
    let mut left = count;
    let now = view.now();
    stream.walk(view, span, way, count, |id, entry| {
        found.extend(shown(id, entry, now));
        left -= 1;
        break_if(left == 0)
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests;
