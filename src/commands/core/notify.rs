//! Types with which a write command declares the keyspace notifications that it causes.

use std::cmp::Ordering;

use bytes::Bytes;
use smallvec::SmallVec;

use super::call::Call;
use redynamo_base::kind::Kind;
use redynamo_causality::Cell;
use redynamo_model::KeyTransition;

/// Names of events, in order.
pub type EventNames = SmallVec<&'static str, 2>;

/// Event names in order, each with the affected hash fields.
pub type FieldEvents = SmallVec<(&'static str, Vec<Bytes>), 2>;

/// Declares which keyspace events a write command causes. `new`, `expired` and `del` need no declaration, since they are derived
/// from how the key changed.
#[derive(Debug, Clone, Copy)]
pub enum Events {
    /// The event name of a command that writes a whole value. If the command deletes the key, only `del` is sent.
    Writes(&'static str),
    /// The event name of a command that writes a whole list. `notify-keyspace-events` treats it as a list event, even if the
    /// command is not a list command.
    WritesList(&'static str),
    /// Computes the event name of a command that rewrites a value and normally keeps its expiry. If the command removes the
    /// expiry, `persist` is also sent.
    Amends(fn(&Call) -> &'static str),
    /// The event name of a command that changes collection elements. If the key is deleted as a result, `del` follows.
    Edits(&'static str),
    /// Computes the event names of a collection command from the call, the key's change and the current time.
    Computed(fn(&Call, &KeyTransition, u64) -> EventNames),
    /// Computes event names with the affected hash fields, for subkey notifications. An event without fields is not sent.
    Fields(fn(&Call, &KeyTransition, u64) -> FieldEvents),
    /// The command moves a key: (source event, target event).
    Moves(&'static str, &'static str),
    /// The command changes a key's expiry, and causes the event `expire` or `persist`.
    Expiry,
    /// The command evicts a key, and causes the event `evicted` instead of `del`.
    Evicts,
    /// The command publishes no keyspace event itself. For example, the events of a script or transaction come from the commands
    /// inside it.
    Inner,
    /// An internal command (`.FILL`) that writes another command's result to the destination key. If that deletes the key, it
    /// publishes the `del` event itself, because only the destination's coordinator knows whether the key existed.
    StoringInner,
}

/// Compares a collection's size after a change with its size before.
pub(crate) fn growth(became: &KeyTransition, kind: Kind) -> Ordering {
    let count = |cell: &Cell| {
        cell.summary()
            .and_then(|summary| summary.kind_summary(kind))
            .map_or(0, |part| part.count)
    };
    count(&became.after).cmp(&count(&became.before))
}
