//! List commands. Each element is a row keyed by its position. Concurrent pushes all survive, in the same order on every replica.
//! If two replicas pop an element concurrently, both deliver it.
//!
//! List commands are normally atomic over any keys. If a move between partitions cannot run as one step, it pops the element from
//! the source and then pushes it to the target.

mod blocking;
mod inner;
#[cfg(test)]
mod laws;
mod push_pop;
mod walk;

use std::cmp::Ordering;

use bytes::Bytes;
use smallvec::SmallVec;

use super::core::call::{Call, keyword};
use super::core::errors::{CommandError, SYNTAX};
use super::core::notify::{EventNames, Events, growth};
use super::core::spec::{Flags, Group, Handler, KeySearch, Keys, ReadFn, Spec, WriteFn};
use super::elements::cardinality;
use crate::core::kind;
use redynamo_base::kind::Kind;
use redynamo_model::KeyTransition;

pub(crate) use inner::{at_index, replace};
pub(crate) use push_pop::{End, ends_moved, push};

pub const TABLE: &[Spec] = &[
    write("LPUSH", "key element [element ...]", push_pop::lpush)
        .doc(
            "Prepends elements to a list; creates the key if needed.",
            "1.0.0",
            PER_ELEMENT,
        )
        .kind(kind::merges)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(INSERTS)
        .events(Events::Edits("lpush")),
    write("RPUSH", "key element [element ...]", push_pop::rpush)
        .doc(
            "Appends elements to a list; creates the key if needed.",
            "1.0.0",
            PER_ELEMENT,
        )
        .kind(kind::merges)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(INSERTS)
        .events(Events::Edits("rpush")),
    write("LPUSHX", "key element [element ...]", push_pop::lpushx)
        .doc(
            "Prepends elements to an existing list.",
            "2.2.0",
            PER_ELEMENT,
        )
        .kind(kind::decides)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(INSERTS)
        .events(Events::Edits("lpush")),
    write("RPUSHX", "key element [element ...]", push_pop::rpushx)
        .doc(
            "Appends elements to an existing list.",
            "2.2.0",
            PER_ELEMENT,
        )
        .kind(kind::decides)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(INSERTS)
        .events(Events::Edits("rpush")),
    write("LPOP", "key [count]", push_pop::lpop)
        .doc(
            "Removes the first elements of a list and returns them.",
            "1.0.0",
            PER_RETURNED,
        )
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(TAKES)
        .events(Events::Edits("lpop")),
    write("RPOP", "key [count]", push_pop::rpop)
        .doc(
            "Removes the last elements of a list and returns them.",
            "1.0.0",
            PER_RETURNED,
        )
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(TAKES)
        .events(Events::Edits("rpop")),
    write(
        "LMPOP",
        "numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
        push_pop::lmpop,
    )
    .doc(
        "Removes elements from an end of the first non-empty list.",
        "7.0.0",
        PER_RETURNED,
    )
    .kind(kind::decides)
    .keys(Keys::Found(
        |args| push_pop::counted_keys_at(args, 1),
        &[KeySearch::Counted(1, 1)],
    ))
    .access(TAKES)
    .events(Events::Computed(mpop_events)),
    write(
        "LMOVE",
        "source destination <LEFT | RIGHT> <LEFT | RIGHT>",
        push_pop::lmove,
    )
    .doc(
        "Moves an element from an end of a list to an end of another.",
        "6.2.0",
        "O(1)",
    )
    .kind(kind::decides)
    .flags(Flags::DENYOOM)
    .keys(TWO)
    .access(MOVES)
    .events(Events::Computed(move_events)),
    write("RPOPLPUSH", "source destination", push_pop::lmove)
        .doc(
            "Moves the last element of a list to the beginning of another.",
            "1.2.0",
            "O(1)",
        )
        .kind(kind::decides)
        .flags(Flags::DENYOOM)
        .keys(TWO)
        .access(MOVES)
        .deprecated("6.2.0", "`LMOVE` with the `RIGHT` and `LEFT` arguments")
        .events(Events::Computed(move_events)),
    read("LLEN", "key", |c, v| cardinality(c, v, Kind::List))
        .doc("Returns the number of elements of a list.", "1.0.0", "O(1)")
        .flags(Flags::FAST)
        .access(&[&["RO"]]),
    read("LRANGE", "key start stop", inner::lrange).doc(
        "Returns elements of a list from one index to another.",
        "1.0.0",
        TO_INDEX,
    ),
    read("LINDEX", "key index", inner::lindex).doc(
        "Returns the element of a list at an index.",
        "1.0.0",
        TO_INDEX,
    ),
    read(
        "LPOS",
        "key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
        inner::lpos,
    )
    .doc(
        "Returns the index of matching elements in a list.",
        "6.0.6",
        "O(N), N the number of elements examined",
    ),
    write("LSET", "key index element", inner::lset)
        .doc(
            "Writes the element of a list at an index.",
            "1.0.0",
            TO_INDEX,
        )
        .kind(kind::decides)
        .flags(Flags::DENYOOM)
        .access(&[&["RW", "update"]])
        .events(Events::Edits("lset")),
    write(
        "LINSERT",
        "key <BEFORE | AFTER> pivot element",
        inner::linsert,
    )
    .doc(
        "Inserts an element before or after another element of a list.",
        "2.2.0",
        "O(N), N the number of elements before the pivot",
    )
    .kind(kind::decides)
    .flags(Flags::DENYOOM)
    .access(INSERTS)
    .events(Events::Edits("linsert")),
    write("LREM", "key count element", inner::lrem)
        .doc(
            "Removes the elements of a list that equal a value.",
            "1.0.0",
            "O(N), N the number of elements examined",
        )
        .kind(kind::decides)
        .access(&[&["RW", "delete"]])
        .events(Events::Edits("lrem")),
    write("LTRIM", "key start stop", inner::ltrim)
        .doc(
            "Trims a list to a range of indexes.",
            "1.0.0",
            "O(N), N the number removed",
        )
        .kind(kind::decides)
        .access(&[&["RW", "delete"]])
        .events(Events::Edits("ltrim")),
    blocking::BLPOP,
    blocking::BRPOP,
    blocking::BLMPOP,
    blocking::BLMOVE,
    blocking::BRPOPLPUSH,
];

const PER_ELEMENT: &str = "O(1) for each element";
const PER_RETURNED: &str = "O(N), N the number of elements returned";
const TO_INDEX: &str = "O(M+N/18000) for M of N elements; the first call also counts all N";
const TWO: Keys = Keys::between(1, 2);
const INSERTS: &[&[&str]] = &[&["RW", "insert"]];
const TAKES: &[&[&str]] = &[&["RW", "access", "delete"]];
const MOVES: &[&[&str]] = &[&["RW", "access", "delete"], &["RW", "insert"]];

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::List, Handler::Read(run)).keys(Keys::FIRST)
}

const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::List, Handler::Write(run)).keys(Keys::FIRST)
}

/// The `OBJECT ENCODING` reported for lists.
pub(crate) const ENCODING: &str = "quicklist";

fn pop_event(end: End) -> &'static str {
    if end == End::Left { "lpop" } else { "rpop" }
}

fn mpop_events(call: &Call, _: &KeyTransition, _: u64) -> EventNames {
    let end = end_of(call.arg_after_keys()).unwrap_or(End::Left);
    SmallVec::from([pop_event(end)])
}

/// Derives a move's events from the list's change in length: the target grows, the source shrinks, and a rotated list keeps its
/// length.
fn move_events(call: &Call, became: &KeyTransition, _: u64) -> EventNames {
    let Ok((from, to)) = ends_moved(call) else {
        return EventNames::new();
    };
    let pushed = if to == End::Left { "lpush" } else { "rpush" };
    match growth(became, Kind::List) {
        Ordering::Greater => SmallVec::from([pushed]),
        Ordering::Less => SmallVec::from([pop_event(from)]),
        Ordering::Equal => SmallVec::from([pushed, pop_event(from)]),
    }
}

/// Parses `LEFT` or `RIGHT`.
fn end_of(arg: &Bytes) -> Result<End, CommandError> {
    Ok(keyword(arg, &[("LEFT", End::Left), ("RIGHT", End::Right)]).ok_or(SYNTAX)?)
}
