//! Blocking list commands: their handlers and wait conditions.

use super::push_pop::{Counted, counted_keys_at, ends_moved, move_element, pop_first};
use super::{End, MOVES, PER_RETURNED, TAKES, TWO, write};
use crate::core::call::Call;
use crate::core::errors::Answer;
use crate::core::kind;
use crate::core::notify::Events;
use crate::core::spec::{Flags, KeySearch, Keys, Spec};
use crate::core::waiting::{BlockTimeout, Waits, last_as_seconds};
use redynamo_base::kind::Kind;
use redynamo_model::Draft;
use redynamo_resp::Reply;

const WAITS: Flags = Flags::BLOCKING;

pub(super) const BLPOP: Spec = write("BLPOP", "key [key ...] timeout", blpop)
    .doc(
        "Removes the first element of the first non-empty list; blocks if there is none.",
        "2.0.0",
        PER_KEY,
    )
    .kind(kind::decides)
    .flags(WAITS)
    .keys(ALL_BUT_TIMEOUT)
    .access(TAKES)
    .waits(FOR_ANY)
    .events(Events::Edits("lpop"));

pub(super) const BRPOP: Spec = write("BRPOP", "key [key ...] timeout", brpop)
    .doc(
        "Removes the last element of the first non-empty list; blocks if there is none.",
        "2.0.0",
        PER_KEY,
    )
    .kind(kind::decides)
    .flags(WAITS)
    .keys(ALL_BUT_TIMEOUT)
    .access(TAKES)
    .waits(FOR_ANY)
    .events(Events::Edits("rpop"));

pub(super) const BLMPOP: Spec = write(
    "BLMPOP",
    "timeout numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
    blmpop,
)
.doc(
    "Removes elements from an end of the first non-empty list; blocks if there is none.",
    "7.0.0",
    PER_RETURNED,
)
.kind(kind::decides)
.flags(Flags::BLOCKING)
.keys(Keys::Found(
    |args| counted_keys_at(args, 2),
    &[KeySearch::Counted(2, 1)],
))
.access(TAKES)
.waits(FOR_COUNTED)
.events(Events::Computed(super::mpop_events));

pub(super) const BLMOVE: Spec = write(
    "BLMOVE",
    "source destination <LEFT | RIGHT> <LEFT | RIGHT> timeout",
    blmove,
)
.doc(
    "Moves an element from an end of a list to an end of another; blocks if there is none.",
    "6.2.0",
    "O(1)",
)
.kind(kind::decides)
.flags(WAITS.and(Flags::DENYOOM))
.keys(TWO)
.access(MOVES)
.waits(FOR_SOURCE)
.events(Events::Computed(super::move_events));

pub(super) const BRPOPLPUSH: Spec = write("BRPOPLPUSH", "source destination timeout", blmove)
    .doc(
        "Moves the last element of a list to the beginning of another; blocks if there is none.",
        "2.2.0",
        "O(1)",
    )
    .kind(kind::decides)
    .flags(WAITS.and(Flags::DENYOOM))
    .keys(TWO)
    .access(MOVES)
    .deprecated("6.2.0", "`BLMOVE` with the `RIGHT` and `LEFT` arguments")
    .waits(FOR_SOURCE)
    .events(Events::Computed(super::move_events));

const PER_KEY: &str = "O(N), N the number of keys";
const ALL_BUT_TIMEOUT: Keys = Keys::between(1, -2);

/// Blocks on all keys; the timeout is the last argument.
const FOR_ANY: &Waits = &Waits::for_any(Kind::List);

/// Blocks on the keys of `timeout numkeys key [key ...]`.
const FOR_COUNTED: &Waits = &Waits {
    timeout: |call| {
        Counted::parse(call, 2)?;
        BlockTimeout::seconds(call.arg(1)).map(Some)
    },
    ..*FOR_ANY
};

/// Blocks on the source key; the timeout is the last argument.
const FOR_SOURCE: &Waits = &Waits {
    timeout: |call| {
        ends_moved(call)?;
        last_as_seconds(call)
    },
    keys: |_| vec![1],
    ..*FOR_ANY
};

fn blpop(call: &Call, draft: &mut Draft) -> Answer {
    pop_any(call, draft, End::Left)
}

fn brpop(call: &Call, draft: &mut Draft) -> Answer {
    pop_any(call, draft, End::Right)
}

fn pop_any(call: &Call, draft: &mut Draft, end: End) -> Answer {
    last_as_seconds(call)?;
    let popped = pop_first(draft, call.keys(), end, 1)?;
    Ok(popped.map_or(Reply::NilArray, |(key, elements)| {
        Reply::array([key.clone()].into_iter().chain(elements).map(Reply::Bulk))
    }))
}

fn blmpop(call: &Call, draft: &mut Draft) -> Answer {
    let asked = Counted::parse(call, 2)?;
    BlockTimeout::seconds(call.arg(1))?;
    asked.pop(draft)
}

fn blmove(call: &Call, draft: &mut Draft) -> Answer {
    let (from, to) = ends_moved(call)?;
    last_as_seconds(call)?;
    move_element(call, draft, from, to)
}
