//! Commands that wait for a member: what they do when there is one, and how they wait when there is none.

use bytes::Bytes;

use super::members::Scored;
use super::pop::{Popping, pop};
use super::table::{FOR_EACH, POPS, write};
use crate::base::kind::Kind;
use crate::commands::core::across::KeyByKey;
use crate::commands::core::call::Call;
use crate::commands::core::errors::{Answer, CommandError};
use crate::commands::core::notify::Events;
use crate::commands::core::spec::{Flags, Keys, Spec};
use crate::commands::core::waiting::{BlockTimeout, Waits, with_arguments};
use crate::model::Draft;
use crate::resp::{Arguments, Reply};

const WAITS: Flags = Flags::BLOCKING.and(Flags::FAST);

pub(super) const BZPOPMIN: Spec = write("BZPOPMIN", "key [key ...] timeout", bzpopmin)
    .doc(
        "Removes the member with the lowest score of the first sorted set that is there, and waits for one.",
        "5.0.0",
        PER_KEY,
    )
    .arity(-3)
    .flags(WAITS)
    .keys(ALL_BUT_TIMEOUT)
    .access(POPS)
    .waits(FOR_ANY)
    .events(Events::Edits("zpopmin"))
    .key_by_key(KeyByKey::FirstOf);

pub(super) const BZPOPMAX: Spec = write("BZPOPMAX", "key [key ...] timeout", bzpopmax)
    .doc(
        "Removes the member with the highest score of the first sorted set that is there, and waits for one.",
        "5.0.0",
        PER_KEY,
    )
    .arity(-3)
    .flags(WAITS)
    .keys(ALL_BUT_TIMEOUT)
    .access(POPS)
    .waits(FOR_ANY)
    .events(Events::Edits("zpopmax"))
    .key_by_key(KeyByKey::FirstOf);

pub(super) const BZMPOP: Spec = write(
    "BZMPOP",
    "timeout numkeys key [key ...] <MIN | MAX> [COUNT count]",
    bzmpop,
)
.doc(
    "Removes members from an end of the first sorted set that is there, and waits for one.",
    "7.0.0",
    FOR_EACH,
)
.arity(-5)
.flags(Flags::BLOCKING.and(Flags::MOVABLEKEYS))
.keys(Keys::Counted {
    at: 2,
    beside: false,
})
.access(POPS)
.waits(&Waits {
    timeout: |call| {
        Popping::parse(call, 2)?;
        BlockTimeout::seconds(call.arg(1)).map(Some)
    },
    keys: |call| call.spec.keys.positions(call.args),
    kind: Some(Kind::Zset),
    question: None,
    retry_after: |_| None,
    alone: |call, at| counted_alone(call, 2, at),
})
.events(Events::Computed(super::mpop_events))
.key_by_key(KeyByKey::FirstOf);

/// Never blocks. Declared so that `ZMPOP` tries its keys in order, as the blocking commands do.
pub(super) const NEVER: &Waits = &Waits {
    timeout: |call| Popping::parse(call, 1).map(|_| None),
    keys: |call| call.spec.keys.positions(call.args),
    kind: Some(Kind::Zset),
    question: None,
    retry_after: |_| None,
    alone: |call, at| counted_alone(call, 1, at),
};

const PER_KEY: &str = "O(N), N the number of keys";
const ALL_BUT_TIMEOUT: Keys = Keys::Range {
    first: 1,
    last: -2,
    step: 1,
};

/// Blocks on all keys; the timeout is the last argument.
const FOR_ANY: &Waits = &Waits {
    timeout: |call| last_as_seconds(call).map(Some),
    keys: |call| (1..call.args.len() - 1).collect(),
    kind: Some(Kind::Zset),
    question: None,
    retry_after: |_| None,
    alone: |call, at| with_arguments(call, 1..call.args.len() - 1, [call.arg(at).clone()]),
};

/// The call with one of its keys alone, of which the number stands at `number`.
fn counted_alone(call: &Call, number: usize, at: usize) -> Arguments {
    let keys = call.spec.keys.positions(call.args).len();
    with_arguments(
        call,
        number..number + 1 + keys,
        [Bytes::from_static(b"1"), call.arg(at).clone()],
    )
}

fn last_as_seconds(call: &Call) -> Result<BlockTimeout, CommandError> {
    BlockTimeout::seconds(call.arg(call.args.len() - 1))
}

fn bzpopmin(call: &Call, draft: &mut Draft) -> Answer {
    pop_any(call, draft, false)
}

fn bzpopmax(call: &Call, draft: &mut Draft) -> Answer {
    pop_any(call, draft, true)
}

fn pop_any(call: &Call, draft: &mut Draft, max: bool) -> Answer {
    last_as_seconds(call)?;
    for key in call.keys() {
        if let Some(Scored { member, score }) =
            pop(draft, key, max, 1)?.and_then(|mut popped| popped.pop())
        {
            return Ok(Reply::array([
                Reply::Bulk(key.clone()),
                Reply::Bulk(member),
                Reply::Double(score),
            ]));
        }
    }
    Ok(Reply::NilArray)
}

fn bzmpop(call: &Call, draft: &mut Draft) -> Answer {
    let asked = Popping::parse(call, 2)?;
    BlockTimeout::seconds(call.arg(1))?;
    Ok(asked.run(draft)?.unwrap_or(Reply::NilArray))
}
