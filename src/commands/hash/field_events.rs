//! Keyspace events of hash commands, with the affected fields for subkey notifications.

use bytes::Bytes;
use smallvec::SmallVec;

use crate::core::call::Call;
use crate::core::notify::{Events, FieldEvents};
use redynamo_base::num::parse_i64;
use redynamo_base::sort::set_of;
use redynamo_model::KeyTransition;

pub(super) const SET: Events = Events::Fields(|call, _, _| named("hset", call));
pub(super) const INCREMENT: Events = Events::Fields(|call, _, _| named("hincrby", call));
pub(super) const INCREMENT_FLOAT: Events = Events::Fields(|call, _, _| named("hincrbyfloat", call));
pub(super) const DELETE: Events =
    Events::Fields(|_, became, now| SmallVec::from([("hdel", became.changed_fields(now))]));
pub(super) const PERSIST: Events =
    Events::Fields(|_, became, now| SmallVec::from([("hpersist", became.changed_fields(now))]));

/// Returns `event` with the affected field names, for a command of the form `COMMAND key field value [field value ...]`.
fn named(event: &'static str, call: &Call) -> FieldEvents {
    SmallVec::from([(
        event,
        call.args.iter().skip(2).step_by(2).cloned().collect(),
    )])
}

/// Returns the keyspace event of `HGETEX` or the `HEXPIRE` family, with the affected fields. A field that the command names twice
/// is listed twice, unless the second mention has no effect.
pub(super) fn of_expiry(call: &Call, became: &KeyTransition, now: u64) -> FieldEvents {
    let is = |arg: &Bytes, word: &str| arg.eq_ignore_ascii_case(word.as_bytes());
    let mut rest = call.args.iter().skip(2);
    let mut options: Vec<&Bytes> = rest.by_ref().take_while(|arg| !is(arg, "FIELDS")).collect();
    let count = rest.next().and_then(|count| parse_i64(count)).unwrap_or(0);
    let named: Vec<&Bytes> = rest.by_ref().take(count as usize).collect();
    options.extend(rest);
    let has = |word: &str| options.iter().any(|arg| is(arg, word));
    let changed = became.changed_fields(now);
    SmallVec::from([if has("PERSIST") {
        ("hpersist", changed)
    } else if became.count_added_or_removed(now, false, |_, _| true) > 0 {
        ("hdel", changed)
    } else if has("NX") || has("GT") || has("LT") {
        ("hexpire", changed)
    } else {
        let changed = set_of(changed);
        let named = named.into_iter().filter(|field| changed.contains(*field));
        ("hexpire", named.cloned().collect())
    }])
}
