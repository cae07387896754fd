//! The keyspace events that a write declares.

use std::cmp::Ordering;

use bytes::Bytes;
use smallvec::SmallVec;

use super::call::Call;
use crate::base::kind::Kind;
use crate::causality::Cell;
use crate::model::Became;

/// Names of events, in order.
pub type EventNames = SmallVec<[&'static str; 2]>;

/// Event names in order, each with the affected hash fields.
pub type FieldEvents = SmallVec<[(&'static str, Vec<Bytes>); 2]>;

/// The keyspace events of a write. `new`, `expired` and `del` are derived from the change itself.
#[derive(Debug, Clone, Copy)]
pub enum Events {
    /// The command writes a whole value. If it deletes the key, only `del` is sent.
    Writes(&'static str),
    /// Like `Writes`, but always in the list event class.
    WritesList(&'static str),
    /// Like `Writes`, but the event name depends on the call. The command keeps the expiry by default; removing it adds
    /// `persist`.
    Amends(fn(&Call) -> &'static str),
    /// The command changes elements. If it deletes the key, `del` follows this event.
    Edits(&'static str),
    /// Like `Edits`, with names that depend on the call, the change and the time.
    Computed(fn(&Call, &Became, u64) -> EventNames),
    /// Like `Computed`, with the fields for subkey notifications. An event without fields is not sent.
    Fields(fn(&Call, &Became, u64) -> FieldEvents),
    /// The command moves a key: (source event, target event).
    Moves(&'static str, &'static str),
    /// Sends `expire` or `persist`.
    Expiry,
    /// Sends `evicted` instead of `del`.
    Evicts,
    /// An internal part of another command, whose coordinator sends the events.
    Inner,
    /// Like `Inner`, but sends `del` itself, because only the key's node knows whether the key existed.
    StoringInner,
}

/// Compares a collection's size after a change with its size before.
pub(crate) fn growth(became: &Became, kind: Kind) -> Ordering {
    let count = |cell: &Cell| {
        cell.summary()
            .and_then(|summary| summary.part(kind))
            .map_or(0, |part| part.count)
    };
    count(&became.after).cmp(&count(&became.before))
}
