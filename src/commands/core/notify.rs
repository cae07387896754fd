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

/// Names of events, in order, each with the fields of a hash that it is about.
pub type FieldEvents = SmallVec<[(&'static str, Vec<Bytes>); 2]>;

/// The events of a write. `new`, `expired` and `del` follow from the change itself.
#[derive(Debug, Clone, Copy)]
pub enum Events {
    /// It writes a whole value. If the key is gone afterwards, only `del` is sent.
    Writes(&'static str),
    /// Like `Writes`, in the class of lists whatever the command's family.
    WritesList(&'static str),
    /// Like `Writes`, with a name that depends on the call. It keeps the expiry unless asked, so `persist` may follow.
    Amends(fn(&Call) -> &'static str),
    /// It changes elements. If the key is gone afterwards, `del` follows this event.
    Edits(&'static str),
    /// Like `Edits`, with names that depend on the call, the change and the time.
    Computed(fn(&Call, &Became, u64) -> EventNames),
    /// Like `Computed`, with the fields for subkey notifications. An event without fields is not sent.
    Fields(fn(&Call, &Became, u64) -> FieldEvents),
    /// It moves a key: the events of the source, and of the target.
    Moves(&'static str, &'static str),
    /// `expire` or `persist`.
    Expiry,
    /// `evicted`, in the place of `del`.
    Evicts,
    /// It is a part of another command, whose coordinator sends the events.
    Inner,
    /// Like `Inner`, but it sends `del`: only the key's node knows that there was a key.
    StoringInner,
}

/// Whether a collection has more elements than before the change, fewer, or as many.
pub fn growth(became: &Became, kind: Kind) -> Ordering {
    let count = |cell: &Cell| {
        cell.summary()
            .and_then(|summary| summary.part(kind))
            .map_or(0, |part| part.count)
    };
    count(&became.after).cmp(&count(&became.before))
}
