//! Syncs in flight.
//!
//! Tracks the versions that arrive from third nodes while a region is pulled from a peer.
//!
//! A pull ends by joining the clock that the peer had when it began (see rule 1 (clock join)).
//! Every row was compared, so versions that the peer had superseded are gone here too. But a
//! handoff or a hint may deliver such a version after its row was compared, and after the join it
//! would stay for good. So that row is noted, and compared again before the join.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::region_snapshot::Snapshot;
use crate::causality::{Clock, Dot};

/// Most rows noted for one pull. Beyond that the pull starts over.
const MOST: usize = 1_000;

/// The pulls of a region that are under way.
#[derive(Debug, Default)]
pub struct SyncsInFlight(Vec<Pull>);

#[derive(Debug)]
pub(super) struct Pull {
    pub peer: Arc<Snapshot>,
    /// The region's clock when the pull began.
    pub had: Clock,
    /// What was replaced, removed or hidden here since.
    pub gone: Clock,
    /// What was removed because this peer was said not to have it.
    pub dropped: Clock,
    /// Whether all versions that were due are verified to have arrived.
    is_proven: bool,
    /// None once there were too many: which they were is not known any more.
    doubtful: Option<BTreeSet<Bytes>>,
}

impl Pull {
    fn new(peer: Arc<Snapshot>, had: Clock) -> Pull {
        Pull {
            peer,
            had,
            gone: Clock::new(),
            dropped: Clock::new(),
            is_proven: false,
            doubtful: Some(BTreeSet::new()),
        }
    }
}

impl SyncsInFlight {
    /// Registers a pull from `peer`; `had` is the region's clock at this moment.
    pub(super) fn begin(&mut self, peer: Arc<Snapshot>, had: Clock) {
        self.0.push(Pull::new(peer, had));
    }

    /// Unregisters the pull from `peer`.
    pub(super) fn end(&mut self, peer: &Arc<Snapshot>) {
        self.0.retain(|pull| !Arc::ptr_eq(&pull.peer, peer));
    }

    /// Takes the rows noted for the pull from `peer`. `None` if there were too many.
    pub(super) fn take_doubtful(&mut self, peer: &Arc<Snapshot>) -> Option<BTreeSet<Bytes>> {
        match self.0.iter_mut().find(|pull| Arc::ptr_eq(&pull.peer, peer)) {
            Some(pull) => pull.doubtful.as_mut().map(std::mem::take),
            // The region was forgotten meanwhile: joining fails.
            None => Some(BTreeSet::new()),
        }
    }

    /// The pull that began with this snapshot of a peer.
    pub(super) fn of(&self, peer: &Arc<Snapshot>) -> Option<&Pull> {
        self.0.iter().find(|pull| Arc::ptr_eq(&pull.peer, peer))
    }

    /// These pulls, of which nothing is noted yet. None begins or ends until [`SyncsInFlight::rejoin`].
    pub fn split_off(&self) -> SyncsInFlight {
        let blank = |pull: &Pull| Pull::new(pull.peer.clone(), Clock::new());
        SyncsInFlight(self.0.iter().map(blank).collect())
    }

    /// Adds what was noted in `part`.
    pub fn rejoin(&mut self, part: &mut SyncsInFlight) {
        for (pull, part) in self.0.iter_mut().zip(&mut part.0) {
            pull.gone.join(&part.gone);
            let both = pull.doubtful.take().zip(part.doubtful.take());
            pull.doubtful = both.map(|(own, more)| &own | &more);
            pull.doubtful.take_if(|rows| rows.len() > MOST);
        }
    }

    /// Records versions that were removed here, or superseded before they arrived.
    pub fn note_gone(&mut self, dots: &Clock) {
        self.0.iter_mut().for_each(|pull| pull.gone.join(dots));
    }

    /// Versions are removed since a peer does not have them, which was read when its clock was `by`.
    pub fn note_dropped(&mut self, dots: &[Dot], by: &Clock) {
        for pull in self
            .0
            .iter_mut()
            .filter(|pull| std::ptr::eq(by, &pull.peer.clock))
        {
            dots.iter().for_each(|dot| _ = pull.dropped.add(*dot));
        }
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes a row that gains new versions. If they come from a pull, `by` is that peer's clock:
    /// the same object, since pulls are told apart by its address.
    pub fn note(&mut self, row: &Bytes, dots: &[Dot], by: Option<&Clock>) {
        for Pull { peer, doubtful, .. } in &mut self.0 {
            let is_its_own = by.is_some_and(|by| std::ptr::eq(by, &peer.clock));
            if is_its_own || !dots.iter().any(|dot| peer.clock.contains(*dot)) {
                continue;
            }
            if let Some(rows) = doubtful {
                rows.insert(row.clone());
            }
            doubtful.take_if(|rows| rows.len() > MOST);
        }
    }

    /// Records that a row has just been compared with the peer whose clock is `by`, which ends any
    /// doubt about it.
    pub fn note_compared(&mut self, row: &Bytes, by: &Clock) {
        for pull in self
            .0
            .iter_mut()
            .filter(|pull| std::ptr::eq(by, &pull.peer.clock))
        {
            pull.doubtful.as_mut().map(|rows| rows.remove(row));
        }
    }

    /// Records that the pull from `peer` has passed its proof.
    pub(super) fn note_proven(&mut self, peer: &Arc<Snapshot>) {
        for pull in &mut self.0 {
            pull.is_proven |= Arc::ptr_eq(&pull.peer, peer);
        }
    }

    /// Whether a pull from `peer` is under way, and has passed its proof.
    pub(super) fn is_proven(&self, peer: &Snapshot) -> bool {
        self.0
            .iter()
            .any(|pull| std::ptr::eq(&*pull.peer, peer) && pull.is_proven)
    }

    /// Whether something is noted for the pull from `peer`.
    pub fn has_doubts(&self, peer: &Snapshot) -> bool {
        let is_sure = |pull: &Pull| pull.doubtful.as_ref().is_some_and(BTreeSet::is_empty);
        self.0
            .iter()
            .any(|pull| std::ptr::eq(&*pull.peer, peer) && !is_sure(pull))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::ActorId;

    #[test]
    fn where_too_many_rows_were_noted_no_comparison_makes_up_for_those_that_were_not() {
        let dot = Dot::new(ActorId(1), 1);
        let mut clock = Clock::default();
        clock.add(dot);
        let peer = Arc::new(Snapshot {
            incarnation: 1,
            clock,
            clear: None,
            branches: Vec::new(),
        });
        let mut syncs_in_flight = SyncsInFlight(vec![Pull::new(peer.clone(), Clock::new())]);
        let row = |at: usize| Bytes::from(at.to_string());
        let note = |syncs_in_flight: &mut SyncsInFlight, rows: std::ops::Range<usize>| {
            rows.for_each(|at| syncs_in_flight.note(&row(at), &[dot], None));
        };
        note(&mut syncs_in_flight, 0..MOST);
        (0..MOST).for_each(|at| syncs_in_flight.note_compared(&row(at), &peer.clock));
        assert!(!syncs_in_flight.has_doubts(&peer));
        note(&mut syncs_in_flight, 0..MOST + 2);
        (0..MOST + 2).for_each(|at| syncs_in_flight.note_compared(&row(at), &peer.clock));
        assert!(syncs_in_flight.has_doubts(&peer));
    }
}
