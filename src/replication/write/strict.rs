//! Records the terms of unfenced strict writes, to decide which of two concurrent values stays (see
//! rule 7 (terms)).
//!
//! A strict write is acknowledged once W owners that know no later term have it. A coordinator with
//! a later term reads from enough of its granters to see every acknowledged write. So if two strict
//! values are concurrent, the one with the earlier term was never acknowledged, and never will be:
//! its coordinator was deposed. That value is removed, or plain reads could show it instead of the
//! other.
//!
//! Each node records the terms of writes only in memory. A restarted or new owner therefore answers that it does not know them.
//! Unless N − W + 1 other owners still know the terms, the concurrent values are kept as siblings.
//!
//! If a strict write finds two concurrent values, and too few owners respond to establish their terms, the coordinator retries
//! and eventually refuses the write. Building on the wrong value could lose an acknowledged `APPEND`.

use std::cmp::max;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::UnfencedWriter;
use super::fan_out::Nodes;
use crate::base::id::{ActorId, Db, NodeId, Partition, Region, Term};
use crate::base::timeouts::replication::{READ_BEFORE_WRITE, REMOVED_VALUES_KEPT};
use crate::causality::{Clock, Dot, RowChange, Version};
use crate::model::{Delta, Draft, Fault, RowKey};
use crate::peer::{Request, Response, TermRequest};
use crate::replica::Replica;
use crate::replication::Task;
use crate::replication::quorum::to_meet_all;

/// For each partition, this node remembers the term of this many recent runs of writes. A run is a range of consecutive dots from
/// one coordinator.
const REMEMBERED: usize = 64;

/// The maximum number of intervals in a region's set of dots whose terms are no longer recorded. Beyond it, an actor's intervals
/// are merged into one to bound memory use.
const FORGOTTEN_INTERVALS: usize = 64;

/// The term recorded for writes of a cluster's first node before any term was claimed. Distinct from [`Term::NONE`], which means
/// unknown.
const FOUNDERS: Term = Term {
    number: 0,
    node: NodeId(1),
};

/// Returns the term to record for a write. [`Term::NONE`], under which a cluster's first node writes before any term is claimed,
/// becomes the placeholder [`FOUNDERS`], because a recorded `NONE` means "unknown".
pub(super) fn remembered(term: Term) -> Term {
    max(term, FOUNDERS)
}

/// A range of consecutive dots that one actor issued under one term.
#[derive(Debug, Clone, Copy)]
struct Run {
    db: Db,
    actor: ActorId,
    first: u64,
    last: u64,
    term: Term,
}

/// Records, for one partition, under which coordinator term each range of dots was written.
#[derive(Debug, Default)]
struct Remembered {
    runs: Vec<Run>,
    /// The dots for which this node may no longer know under which term they were written.
    forgotten: BTreeMap<Db, Clock>,
}

/// A record of versions that were discarded from a row because the coordinator that wrote them had been deposed.
struct Removed {
    region: Region,
    row: Bytes,
    dots: Vec<Dot>,
    at: Instant,
}

/// Why a write's version is missing from its row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Gone {
    /// As far as this node knows, the write took effect and was then overwritten by a later write.
    Replaced,
    /// The write was removed because its coordinator had been deposed. It never took effect.
    Removed,
    /// It is unknown whether the write took effect: it may have been overwritten by a deposed coordinator's version, which was
    /// itself removed later.
    Either,
}

/// The result of asking the owners under which coordinator terms the given versions were written.
pub(super) enum KnownTerms {
    /// For each version, the latest term under which it was written or seen.
    Terms(Vec<Term>),
    /// The versions' terms cannot be determined, because a replica may have lost its record of them or an owner was removed.
    Forgotten,
    /// Too few owners responded.
    TooFew,
}

/// Records under which term each strict-quorum write was made, so that the values of deposed coordinators can be recognized.
/// Covers only writes seen since this node started.
pub(in crate::replication) struct Written {
    places: Vec<Mutex<Remembered>>,
    removed: Mutex<Vec<Removed>>,
}

impl Written {
    /// Creates an empty record of the term under which each version was written. For versions that `replica` already has, the
    /// term is reported as unknown.
    pub(in crate::replication) fn new(replica: &Replica) -> Written {
        let places = (0..replica.partitions().count()).map(|_| Mutex::default());
        let written = Written {
            places: places.collect(),
            removed: Mutex::default(),
        };
        written.forget(replica, |_| true);
        written
    }

    /// Records that this node may no longer know under which terms the existing writes in the selected regions were made. Terms
    /// that are still recorded stay valid.
    fn forget(&self, replica: &Replica, regions: impl Fn(Region) -> bool) {
        for region in replica.regions().filter(|region| regions(*region)) {
            if let Some(place) = self.places.get(usize::from(region.partition.0)) {
                let seen = replica.clock(region);
                place
                    .lock()
                    .forgotten
                    .entry(region.db)
                    .or_default()
                    .join(&seen);
            }
        }
    }

    pub(super) fn note(&self, delta: &Delta, term: Term) {
        let Some(place) = self.places.get(usize::from(delta.region.partition.0)) else {
            return;
        };
        let mut place = place.lock();
        let new = delta.rows.iter().flat_map(|(_, change)| &change.new);
        // Terms are stored per range of consecutive dots. Include the dots that the command both issued and superseded, or each
        // deletion would leave a gap and need a new range.
        let superseded = delta.rows.iter().flat_map(|(_, change)| &change.superseded);
        // Also record this term for the versions that the command read and left in place.
        for dot in new
            .map(|version| version.dot)
            .chain(superseded.copied().filter(|dot| delta.passed(*dot)))
            .chain(delta.kept.iter().copied())
        {
            place.note(delta.region.db, dot, remembered(term));
        }
    }

    /// Returns, for each dot, the latest term in which a strict write created that version, or read it and left it in place;
    /// [`Term::NONE`] if there is none. Returns `None` if the record of any dot has been discarded.
    fn of(&self, region: Region, dots: &[Dot]) -> Option<Vec<Term>> {
        let remembered = self.places.get(usize::from(region.partition.0))?.lock();
        let forgotten = remembered.forgotten.get(&region.db);
        let latest = |dot: &Dot| {
            let holds = |run: &&Run| run.db == region.db && run.holds(*dot);
            match remembered
                .runs
                .iter()
                .filter(holds)
                .map(|run| run.term)
                .max()
            {
                None if forgotten.is_some_and(|forgotten| forgotten.contains(*dot)) => None,
                latest => Some(latest.unwrap_or(Term::NONE)),
            }
        };
        dots.iter().map(latest).collect()
    }

    fn note_removed(&self, region: Region, row: Bytes, dots: Vec<Dot>) {
        let mut removed = self.removed.lock();
        removed.retain(|removed| removed.at.elapsed() < REMOVED_VALUES_KEPT);
        removed.push(Removed {
            region,
            row,
            dots,
            at: Instant::now(),
        });
    }

    /// For a write whose versions are no longer in their rows, returns whether they were overwritten, or removed because their
    /// coordinator had been deposed.
    pub(super) fn outcome(&self, attempt: &Delta) -> Gone {
        let removed = self.removed.lock();
        let mut gone = Gone::Replaced;
        for (row, change) in &attempt.rows {
            let of_row = removed
                .iter()
                .filter(|removed| removed.region == attempt.region && removed.row == *row);
            for removed in of_row {
                if change.new.iter().any(|it| removed.dots.contains(&it.dot)) {
                    return Gone::Removed;
                }
                gone = Gone::Either;
            }
        }
        gone
    }
}

impl Run {
    fn holds(&self, dot: Dot) -> bool {
        self.actor == dot.actor && (self.first..=self.last).contains(&dot.counter)
    }
}

impl Remembered {
    fn note(&mut self, db: Db, dot: Dot, term: Term) {
        let continued = self
            .runs
            .iter_mut()
            .rev()
            .find(|run| (run.db, run.actor, run.term) == (db, dot.actor, term));
        if let Some(run) = continued
            && (run.holds(dot) || run.last + 1 == dot.counter)
        {
            run.last = max(run.last, dot.counter);
            return;
        }
        if self.runs.len() == REMEMBERED {
            let run = self.runs.remove(0);
            let forgotten = self.forgotten.entry(run.db).or_default();
            // `forgotten` holds the dots whose terms this node no longer knows. Once it has too many ranges, add all of this
            // actor's earlier dots too, which merges the ranges and bounds memory. At worst, some siblings are then kept that
            // could have been removed.
            let is_full = forgotten.len_intervals() >= FORGOTTEN_INTERVALS;
            forgotten.add_interval(run.actor, if is_full { 1 } else { run.first }, run.last);
        }
        self.runs.push(Run {
            db,
            actor: dot.actor,
            first: dot.counter,
            last: dot.counter,
            term,
        });
    }
}

impl UnfencedWriter {
    /// Records `term` as the term of the versions in a strict-quorum write. If two such versions turn out to be concurrent, the
    /// one with the earlier term is removed.
    pub fn note_written(&self, delta: &Delta, term: Term) {
        self.written.note(delta, term);
    }

    /// Marks the terms of all existing writes in the selected regions as unknown. Called when a new or recovering owner has
    /// copied the regions from peers, because copied rows do not carry their terms.
    pub(crate) fn note_inherited(&self, regions: impl Fn(Region) -> bool) {
        self.written.forget(&self.core.replica, regions);
    }

    /// Returns the terms under which these dots were written; `None` if this node may have forgotten one.
    pub fn written_under(&self, region: Region, dots: &[Dot]) -> Option<Vec<(Partition, Term)>> {
        let terms = self.written.of(region, dots)?;
        Some(
            terms
                .into_iter()
                .map(|term| (region.partition, term))
                .collect(),
        )
    }

    /// Removes the values that deposed coordinators wrote from keys that recently gained siblings. Otherwise these values would
    /// remain until the key is next written.
    pub(crate) async fn repair_siblings(&self) {
        for (region, row) in self.core.replica.new_siblings().take() {
            if self.core.view.load().coordinator(region.partition) == Some(self.core.view.load().me)
                && self.may_be_deposed(region, &row)
                && !self.repair_row(region, &row).await
            {
                self.core.replica.new_siblings().note(region, &row);
            }
        }
    }

    /// Returns whether a row may hold a deposed coordinator's value: it has siblings, and this node knows the term under which at
    /// least one of them was written.
    fn may_be_deposed(&self, region: Region, row: &Bytes) -> bool {
        let cell = self.cell_or_empty(region, row);
        let dots: Vec<Dot> = cell.values().map(|version| version.dot).collect();
        let is_known = |dot: &Dot| {
            self.written
                .of(region, &[*dot])
                .is_some_and(|terms| terms != [Term::NONE])
        };
        dots.len() > 1 && dots.iter().any(is_known)
    }

    /// Reads a row from the other owners, and removes the values of deposed coordinators. Returns whether enough owners
    /// responded.
    async fn repair_row(&self, region: Region, row: &Bytes) -> bool {
        let others = self.others_to_read_in(region);
        if self
            .terms
            .granted_term(region, others, true)
            .await
            .is_none()
        {
            return false;
        }
        let Some(candidates) = self.granted(region) else {
            return false;
        };
        let rows = std::slice::from_ref(row);
        let asking = self.asking(others, candidates, false);
        let responders = self.reader.merge_from_peers(region, rows, &asking).await;
        responders.is_ok_and(|(responders, _)| responders.len() >= others)
            && self
                .remove_deposed(region, rows)
                .await
                .is_ok_and(|decided| decided)
    }

    /// Returns how many peers must be read to see every acknowledged write.
    pub(super) fn others_to_read_in(&self, region: Region) -> usize {
        self.terms
            .others_to_read(region, self.core.quorums.write_of(region.db).into())
    }

    /// Returns the region's live owners that granted this node's term; `None` if it does not hold the latest term.
    fn granted(&self, region: Region) -> Option<Nodes> {
        let view = self.core.view.load_full();
        let granted_term = self.terms.held(region.partition)?;
        let mut granted = self.terms.live_of(region.partition, &granted_term);
        granted.retain(|node| view.ring.owners_of(region).contains(node));
        Some(granted)
    }

    /// Returns whether any of a command's keys has siblings, which [`UnfencedWriter::remove_deposed`] may have to resolve.
    pub(super) fn has_siblings(&self, region: Region, task: &Task) -> bool {
        let mut keys = task.call().keys();
        keys.any(|key| {
            let cell = self.cell_or_empty(region, &RowKey::head(region.db, key));
            cell.values().count() > 1
        })
    }

    /// Removes values of deposed coordinators that are siblings of a later coordinator's value. The caller must just have read
    /// these rows from the owners that granted its term.
    ///
    /// Returns false if too few nodes answered to establish the siblings' terms. A write could then build on the wrong sibling
    /// and hide an acknowledged one.
    pub(super) async fn remove_deposed(
        &self,
        region: Region,
        rows: &[Bytes],
    ) -> Result<bool, Fault> {
        for row in rows {
            let cell = self.core.replica.reader().cell(region, row)?;
            let values: Vec<&Version> = cell.values().collect();
            if values.len() < 2 {
                continue;
            }
            let dots: Vec<Dot> = values.iter().map(|version| version.dot).collect();
            let terms = match self.ask_for_terms(region, &dots).await {
                KnownTerms::Terms(terms) => terms,
                KnownTerms::Forgotten => {
                    tracing::trace!(%region, ?dots, "keeping all concurrent values, since their coordinator terms are unknown");
                    continue;
                }
                KnownTerms::TooFew => return Ok(false),
            };
            let latest = terms.iter().copied().max().unwrap_or(Term::NONE);
            tracing::trace!(%region, ?dots, ?terms, "keeping only the concurrent values written under term {latest}");
            let deposed = |(_, term): &(&Version, Term)| *term != Term::NONE && *term < latest;
            let deposed = values
                .into_iter()
                .zip(terms)
                .filter(deposed)
                .map(|(version, _)| version.clone());
            let change = RowChange {
                new: deposed.collect(),
                ..RowChange::default()
            };
            if !change.new.is_empty() {
                let dots = change.new.iter().map(|version| version.dot).collect();
                self.written.note_removed(region, row.clone(), dots);
                let former = Delta::of_row(region, row.clone(), change);
                let nothing = |_: &mut Draft| Ok::<(), Fault>(());
                let replicate = |delta, _| self.replicator.replicate(delta);
                self.core.replica.update_again(
                    region,
                    self.core.env.now_ms(),
                    &former,
                    nothing,
                    Some(replicate),
                )?;
            }
        }
        Ok(true)
    }

    /// Returns, for each of `dots`, the latest term under which that version was written or seen. Combines this node's record
    /// with those of the owners that granted its current term.
    pub(super) async fn ask_for_terms(&self, region: Region, dots: &[Dot]) -> KnownTerms {
        let view = self.core.view.load_full();
        if !view
            .holders(region)
            .iter()
            .all(|owner| view.is_member(*owner))
        {
            return KnownTerms::Forgotten;
        }
        let own = self.written.of(region, dots);
        let mut forgotten = own.is_none();
        let needed = if forgotten {
            let write = self.core.quorums.write_of(region.db).into();
            to_meet_all(view.ring.owner_count(region), write)
        } else {
            self.others_to_read_in(region)
        };
        let mut latest = own.unwrap_or_else(|| vec![Term::NONE; dots.len()]);
        let Some(granted) = self.granted(region) else {
            return if forgotten {
                KnownTerms::Forgotten
            } else {
                KnownTerms::TooFew
            };
        };
        let request = Request::Term(TermRequest::Written {
            region,
            dots: dots.to_vec(),
        });
        let asked = granted.iter().map(|node| {
            timeout(
                READ_BEFORE_WRITE.of(self.core.timeout),
                self.core.env.call(*node, &request),
            )
        });
        let mut responders = 0;
        for answer in join_all(asked).await {
            match answer {
                Ok(Ok(Response::Terms(terms))) if terms.len() == latest.len() => {
                    latest
                        .iter_mut()
                        .zip(terms)
                        .for_each(|(latest, (_, known))| *latest = max(*latest, known));
                    responders += 1;
                }
                Ok(Ok(_)) => forgotten = true,
                _ => {}
            }
        }
        if responders >= needed {
            KnownTerms::Terms(latest)
        } else if forgotten {
            KnownTerms::Forgotten
        } else {
            KnownTerms::TooFew
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_of_each_writes_term_stays_bounded_even_for_non_consecutive_dots() {
        let mut remembered = Remembered::default();
        let dots = || (1..5_000).map(|n| Dot::new(ActorId(n % 3), 2 * n));
        dots().for_each(|dot| remembered.note(Db(0), dot, FOUNDERS));
        let forgotten = &remembered.forgotten[&Db(0)];
        assert!(forgotten.len_intervals() <= FORGOTTEN_INTERVALS + 3);
        assert_eq!(remembered.runs.len(), REMEMBERED);
        for dot in dots() {
            let is_known = remembered.runs.iter().any(|run| run.holds(dot));
            assert_ne!(is_known, forgotten.contains(dot), "{dot:?}");
        }
    }
}
