//! Enforces rule 6 (amnesia) at run time. If a peer or client sends a dot of this node's actor that the node has not issued, the
//! disk was rolled back or another node uses the same actor id. The request is refused, and the actor is marked as doubted and
//! issues no more dots. The node then takes a new actor id and catches up.
//!
//! There are no false positives: a region's counter advances under its lock before a dot leaves the node, it resumes above all
//! leased counters after an unclean stop, and the dots of a former actor count as foreign.

use super::region::RegionState;
use redynamo_causality::counter::CancelledIncrements;
use redynamo_causality::{Cell, Clock, Dot, KnownDots, Payload, Version};
use redynamo_model::Delta;

/// Returns whether a delta contains a dot of this node that the node never issued.
pub(super) fn delta_has_unissued_dot(state: &RegionState, delta: &Delta) -> bool {
    let unissued = |dot: &Dot| state.is_unissued(*dot);
    let mut clocks = delta.clear.iter().chain(delta.site_dots.as_deref());
    clocks.any(|it| state.has_unissued_dots(it))
        || delta
            .kept
            .iter()
            .chain(&delta.dot_of_flush_or_empty_delta())
            .any(unissued)
        || delta.rows.iter().any(|(_, change)| {
            change.superseded.iter().any(unissued) || any_has_unissued_dot(state, &change.new)
        })
}

/// Returns whether a peer's clock or range tombstone contains a dot of this node that the node never issued.
pub(super) fn clock_has_unissued_dot(state: &RegionState, peer: KnownDots<'_>) -> bool {
    let has = |clock: &Clock| state.has_unissued_dots(clock);
    has(peer.clock) || peer.clear.is_some_and(has)
}

/// Returns whether a peer's row, or its clock at the start of the sync, contains a dot of this node that the node never issued.
pub(super) fn peer_has_unissued_dot(state: &RegionState, cell: &Cell, peer: KnownDots<'_>) -> bool {
    any_has_unissued_dot(state, cell.versions()) || clock_has_unissued_dot(state, peer)
}

fn any_has_unissued_dot(state: &RegionState, versions: &[Version]) -> bool {
    versions
        .iter()
        .any(|it| version_has_unissued_dot(state, it))
}

/// Returns whether a version refers to a dot of this node that the node never issued.
pub(super) fn version_has_unissued_dot(state: &RegionState, version: &Version) -> bool {
    let unissued = |dot: Dot| state.is_unissued(dot);
    let seen_unissued = |seen: &CancelledIncrements| {
        seen.iter()
            .any(|&(share, counter, _)| unissued(Dot { counter, ..share }) || unissued(share))
    };
    unissued(version.dot)
        || match &version.payload {
            Payload::Value(value) => {
                value.generation.is_some_and(unissued) || seen_unissued(&value.seen)
            }
            Payload::Share(share) => share.first.is_some_and(unissued),
            Payload::CounterTombstone(seen) => seen_unissued(seen),
            Payload::Expiry(expiry) => expiry.generations.iter().any(|dot| unissued(*dot)),
            Payload::RangeTombstone(clock) => state.has_unissued_dots(clock),
        }
}
