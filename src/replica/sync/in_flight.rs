//! Tracks the versions that arrive from third nodes while a region is pulled from a peer.
//!
//! A pull ends by joining the clock that the peer had at the start (see rule 1 (clock join)). By then every row was compared, so
//! versions that the peer had superseded are deleted here too. But a handoff or a hint may deliver such a version after its row
//! was compared, and after the join it would stay permanently. That row is therefore recorded, and compared again before the
//! join.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::region_snapshot::RegionSyncSnapshot;
use redynamo_causality::{Clock, Dot};

/// The maximum number of concurrently changed rows that anti-entropy compares again. With more, the sync restarts. They include
/// the writes that were on their way here when the sync began, so this must cover the lag of a busy replica.
const MAX_RECHECKED_ROWS: usize = 65_536;

/// The most intervals in [`UnorderedDotSet::recent`].
const MAX_RECENT_INTERVALS: usize = if cfg!(test) { 4 } else { 4_096 };

/// A set of dots that arrive in no order, as when clients overwrite the fields of a large hash. In a single clock, each new dot
/// would move half of all intervals.
#[derive(Debug, Default)]
pub(super) struct UnorderedDotSet {
    older: Clock,
    recent: Clock,
}

impl UnorderedDotSet {
    fn join(&mut self, dots: &Clock) {
        self.recent.join(dots);
        if self.recent.interval_count() > MAX_RECENT_INTERVALS {
            self.older.join(&std::mem::take(&mut self.recent));
        }
    }

    pub(super) fn contains(&self, dot: Dot) -> bool {
        self.recent.contains(dot) || self.older.contains(dot)
    }
}

/// The anti-entropy pulls of a region that are in progress.
#[derive(Debug, Default)]
pub(crate) struct ActiveAntiEntropyPulls(Vec<AntiEntropyPull>);

#[derive(Debug)]
pub(super) struct AntiEntropyPull {
    pub(crate) peer: Arc<RegionSyncSnapshot>,
    /// The region's clock when the pull began.
    pub(crate) had: Clock,
    /// The dots of versions superseded or deleted locally since the pull began.
    pub(super) gone: UnorderedDotSet,
    /// The range tombstones that keys have got since the pull began, by head row. The owners may remove one before the pull ends,
    /// while a stand-in still holds the versions that it deleted. Its clock has the dots of other keys too, so it cannot join `gone`.
    pub(super) key_tombstones: BTreeMap<Bytes, Clock>,
    /// The dots of versions that this pull deleted because the peer appeared not to hold them.
    pub(crate) dropped: Clock,
    /// Whether this pull is verified to be complete: every version that it expected from the peer has arrived.
    is_proven: bool,
    /// The rows to compare again; `None` once there were too many to track.
    doubtful: Option<BTreeSet<Bytes>>,
}

impl AntiEntropyPull {
    fn new(peer: Arc<RegionSyncSnapshot>, local_clock: Clock) -> AntiEntropyPull {
        AntiEntropyPull {
            peer,
            had: local_clock,
            gone: UnorderedDotSet::default(),
            key_tombstones: BTreeMap::new(),
            dropped: Clock::new(),
            is_proven: false,
            doubtful: Some(BTreeSet::new()),
        }
    }

    fn add_key_tombstone(&mut self, head: &[u8], tombstone: &Clock) {
        // A clone would keep the whole message in memory.
        let head = Bytes::copy_from_slice(head);
        self.key_tombstones.entry(head).or_default().join(tombstone);
    }
}

impl ActiveAntiEntropyPulls {
    /// Registers a pull from `peer`; `local_clock` is the region's clock at this moment.
    pub(super) fn register_pull(&mut self, peer: Arc<RegionSyncSnapshot>, local_clock: Clock) {
        self.0.push(AntiEntropyPull::new(peer, local_clock));
    }

    /// Unregisters the pull from `peer`.
    pub(super) fn unregister_pull(&mut self, peer: &Arc<RegionSyncSnapshot>) {
        self.0.retain(|pull| !Arc::ptr_eq(&pull.peer, peer));
    }

    /// Removes and returns the rows that the sync from `peer` must compare again. Returns `None` if there were too many to track.
    pub(super) fn take_rows_to_recheck(
        &mut self,
        peer: &Arc<RegionSyncSnapshot>,
    ) -> Option<BTreeSet<Bytes>> {
        match self.0.iter_mut().find(|pull| Arc::ptr_eq(&pull.peer, peer)) {
            Some(pull) => pull.doubtful.as_mut().map(std::mem::take),
            // The region was dropped during the sync. Nothing needs comparing, since merging the peer's clock will be refused
            // anyway.
            None => Some(BTreeSet::new()),
        }
    }

    /// Returns the pull that began with this snapshot of a peer.
    pub(super) fn find_pull(&self, peer: &Arc<RegionSyncSnapshot>) -> Option<&AntiEntropyPull> {
        self.0.iter().find(|pull| Arc::ptr_eq(&pull.peer, peer))
    }

    /// Returns the pulls whose peer snapshot holds this very clock.
    fn pulls_with_peer_clock(
        &mut self,
        clock: &Clock,
    ) -> impl Iterator<Item = &mut AntiEntropyPull> {
        let is_by = move |pull: &&mut AntiEntropyPull| std::ptr::eq(clock, &pull.peer.clock);
        self.0.iter_mut().filter(is_by)
    }

    /// Returns an empty record for each sync in progress. A reservation notes the versions that it removes there, since it works
    /// without the region's lock. No sync begins or ends until [`ActiveAntiEntropyPulls::merge_back`] merges the records back.
    pub(crate) fn empty_copy_for_reservation(&self) -> ActiveAntiEntropyPulls {
        let blank = |pull: &AntiEntropyPull| AntiEntropyPull::new(pull.peer.clone(), Clock::new());
        ActiveAntiEntropyPulls(self.0.iter().map(blank).collect())
    }

    /// Merges `split_part`, from [`ActiveAntiEntropyPulls::empty_copy_for_reservation`], back in when a reservation ends, so that the syncs in progress know
    /// which versions the reservation removed.
    pub(crate) fn merge_back(&mut self, split_part: &mut ActiveAntiEntropyPulls) {
        for (pull, part) in self.0.iter_mut().zip(&mut split_part.0) {
            pull.gone.join(&part.gone.older);
            pull.gone.join(&part.gone.recent);
            for (head, tombstone) in &part.key_tombstones {
                pull.add_key_tombstone(head, tombstone);
            }
            let both = pull.doubtful.take().zip(part.doubtful.take());
            pull.doubtful = both.map(|(mut own, more)| {
                own.extend(more);
                own
            });
            pull.doubtful
                .take_if(|rows| rows.len() > MAX_RECHECKED_ROWS);
        }
    }

    /// Records versions that were removed here, or superseded before they arrived.
    pub(crate) fn record_superseded(&mut self, dots: &Clock) {
        self.0.iter_mut().for_each(|pull| pull.gone.join(dots));
    }

    /// Records that the key with this head row has got a range tombstone.
    pub(crate) fn record_key_tombstone(&mut self, head: &[u8], tombstone: &Clock) {
        for pull in &mut self.0 {
            pull.add_key_tombstone(head, tombstone);
        }
    }

    /// Records that a pull deleted the local versions `dots` because its peer appeared not to hold them. `peer_clock` identifies the
    /// pull: it is the clock in that peer's snapshot.
    pub(crate) fn record_deleted_by_pull(&mut self, dots: &[Dot], peer_clock: &Clock) {
        for pull in self.pulls_with_peer_clock(peer_clock) {
            dots.iter().for_each(|dot| _ = pull.dropped.add(*dot));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records that the versions `dots` have arrived in `row`. Each running pull whose peer had seen one of them must compare the
    /// row again, because that peer may have deleted the version. If a pull delivered the versions itself, pass its peer's clock
    /// as `source_peer_clock` to exempt it; the clock is matched by address, so a copy does not work.
    pub(crate) fn record_received_versions(
        &mut self,
        row: &Bytes,
        dots: &[Dot],
        source_peer_clock: Option<&Clock>,
    ) {
        for AntiEntropyPull { peer, doubtful, .. } in &mut self.0 {
            let is_its_own = source_peer_clock.is_some_and(|it| std::ptr::eq(it, &peer.clock));
            if is_its_own || !dots.iter().any(|dot| peer.clock.contains(*dot)) {
                continue;
            }
            if let Some(rows) = doubtful {
                // A clone would keep the whole message in memory.
                rows.insert(Bytes::copy_from_slice(row));
            }
            doubtful.take_if(|rows| rows.len() > MAX_RECHECKED_ROWS);
        }
    }

    /// Records that a row was just compared with the peer whose clock is `peer_clock`, and needs no further comparison.
    pub(crate) fn mark_row_compared(&mut self, row: &Bytes, peer_clock: &Clock) {
        for pull in self.pulls_with_peer_clock(peer_clock) {
            pull.doubtful.as_mut().map(|rows| rows.remove(row));
        }
    }

    /// Records that the pull from `peer` is verified to be complete.
    pub(super) fn mark_pull_verified(&mut self, peer: &Arc<RegionSyncSnapshot>) {
        for pull in &mut self.0 {
            pull.is_proven |= Arc::ptr_eq(&pull.peer, peer);
        }
    }

    /// Returns whether the running sync that pulls the peer's snapshot `peer` has verified that all expected versions have
    /// arrived.
    pub(super) fn is_pull_verified(&self, peer: &RegionSyncSnapshot) -> bool {
        self.0
            .iter()
            .any(|pull| std::ptr::eq(&*pull.peer, peer) && pull.is_proven)
    }

    /// Returns whether the pull from `peer` must compare any row again.
    pub(crate) fn has_rows_to_recheck(&self, peer: &RegionSyncSnapshot) -> bool {
        let is_sure =
            |pull: &AntiEntropyPull| pull.doubtful.as_ref().is_some_and(BTreeSet::is_empty);
        self.0
            .iter()
            .any(|pull| std::ptr::eq(&*pull.peer, peer) && !is_sure(pull))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_base::id::ActorId;

    #[test]
    fn scattered_dots_hold_exactly_what_was_added() {
        let dot = |counter| Dot::new(ActorId(counter % 2), counter);
        let (mut scattered, mut all) = (UnorderedDotSet::default(), Clock::new());
        for counter in (0..100).map(|at| 1 + at * 37 % 300) {
            scattered.join(&Clock::from_iter([dot(counter)]));
            all.add(dot(counter));
            assert!((0..400).all(|it| scattered.contains(dot(it)) == all.contains(dot(it))));
        }
        assert!(!scattered.older.is_empty());
    }

    #[test]
    fn sync_cannot_complete_if_too_many_rows_change_while_it_runs() {
        let dot = Dot::new(ActorId(1), 1);
        let mut clock = Clock::default();
        clock.add(dot);
        let peer = Arc::new(RegionSyncSnapshot {
            incarnation: 1,
            clock,
            clear: None,
            branches: Vec::new(),
        });
        let mut syncs_in_flight =
            ActiveAntiEntropyPulls(vec![AntiEntropyPull::new(peer.clone(), Clock::new())]);
        let row = |at: usize| Bytes::from(at.to_string());
        let note = |syncs_in_flight: &mut ActiveAntiEntropyPulls, rows: std::ops::Range<usize>| {
            rows.for_each(|at| syncs_in_flight.record_received_versions(&row(at), &[dot], None));
        };
        note(&mut syncs_in_flight, 0..MAX_RECHECKED_ROWS);
        (0..MAX_RECHECKED_ROWS)
            .for_each(|at| syncs_in_flight.mark_row_compared(&row(at), &peer.clock));
        assert!(!syncs_in_flight.has_rows_to_recheck(&peer));
        note(&mut syncs_in_flight, 0..MAX_RECHECKED_ROWS + 2);
        (0..MAX_RECHECKED_ROWS + 2)
            .for_each(|at| syncs_in_flight.mark_row_compared(&row(at), &peer.clock));
        assert!(syncs_in_flight.has_rows_to_recheck(&peer));
    }
}
