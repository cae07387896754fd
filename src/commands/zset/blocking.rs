//! Blocking sorted set commands: their handlers and wait conditions.

use super::pop::{Popping, pop};
use super::table::{FOR_EACH, POPS, write};
use crate::core::call::Call;
use crate::core::errors::Answer;
use crate::core::kind;
use crate::core::notify::Events;
use crate::core::spec::{Flags, Keys, Spec};
use crate::core::waiting::{BlockTimeout, Waits, last_as_seconds};
use redynamo_base::kind::Kind;
use redynamo_model::Draft;
use redynamo_resp::Reply;

const WAITS: Flags = Flags::BLOCKING.and(Flags::FAST);

pub(super) const BZPOPMIN: Spec = write("BZPOPMIN", "key [key ...] timeout", bzpopmin)
    .doc(
        "Removes the member with the lowest score of the first non-empty sorted set; blocks if there is none.",
        "5.0.0",
        PER_KEY,
    )
    .kind(kind::decides)
    .flags(WAITS)
    .keys(ALL_BUT_TIMEOUT)
    .access(POPS)
    .waits(FOR_ANY)
    .events(Events::Edits("zpopmin"));

pub(super) const BZPOPMAX: Spec = write("BZPOPMAX", "key [key ...] timeout", bzpopmax)
    .doc(
        "Removes the member with the highest score of the first non-empty sorted set; blocks if there is none.",
        "5.0.0",
        PER_KEY,
    )
    .kind(kind::decides)
    .flags(WAITS)
    .keys(ALL_BUT_TIMEOUT)
    .access(POPS)
    .waits(FOR_ANY)
    .events(Events::Edits("zpopmax"));

pub(super) const BZMPOP: Spec = write(
    "BZMPOP",
    "timeout numkeys key [key ...] <MIN | MAX> [COUNT count]",
    bzmpop,
)
.doc(
    "Removes members from an end of the first non-empty sorted set; blocks if there is none.",
    "7.0.0",
    FOR_EACH,
)
.kind(kind::decides)
.flags(Flags::BLOCKING)
.keys(Keys::Counted {
    at: 2,
    beside: false,
})
.access(POPS)
.waits(FOR_COUNTED)
.events(Events::Computed(super::mpop_events));

/// Blocks on the keys of `timeout numkeys key [key ...]`.
const FOR_COUNTED: &Waits = &Waits {
    timeout: |call| {
        Popping::parse(call, 2)?;
        BlockTimeout::seconds(call.arg(1)).map(Some)
    },
    ..*FOR_ANY
};

const PER_KEY: &str = "O(N), N the number of keys";
const ALL_BUT_TIMEOUT: Keys = Keys::between(1, -2);

/// Blocks on all keys; the timeout is the last argument.
const FOR_ANY: &Waits = &Waits::for_any(Kind::Zset);

fn bzpopmin(call: &Call, draft: &mut Draft) -> Answer {
    pop_any(call, draft, false)
}

fn bzpopmax(call: &Call, draft: &mut Draft) -> Answer {
    pop_any(call, draft, true)
}

fn pop_any(call: &Call, draft: &mut Draft, max: bool) -> Answer {
    last_as_seconds(call)?;
    for key in call.keys() {
        if let Some(scored) = pop(draft, key, max, 1)?.and_then(|mut popped| popped.pop()) {
            let (member, score) = scored.pair();
            return Ok(Reply::array([Reply::Bulk(key.clone()), member, score]));
        }
    }
    Ok(Reply::NilArray)
}

fn bzmpop(call: &Call, draft: &mut Draft) -> Answer {
    let asked = Popping::parse(call, 2)?;
    BlockTimeout::seconds(call.arg(1))?;
    asked.run(draft)
}
