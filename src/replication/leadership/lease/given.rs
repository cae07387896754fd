//! Tracks the read leases that this node has granted, and waits for them to expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::lease_duration_ms;
use crate::Replicator;
use redynamo_base::id::{NodeId, Partition, Term};
use redynamo_base::invariant::check;
use redynamo_peer::{GrantedLeases, Request, Response, TermRequest};

/// The latest read lease that this node has granted for each partition.
pub struct GivenLeases {
    core: Arc<Replicator>,
    places: Vec<Mutex<Option<GivenLease>>>,
    /// The uptime at which all read leases that this node may have granted before its restart have expired; 0 afterwards. Grants
    /// are not stored, so until then any node must be assumed to hold one.
    forgotten_until_ms: AtomicU64,
    is_on: AtomicBool,
}

#[derive(Debug, Clone, Copy)]
struct GivenLease {
    /// The lease holder. It may not be the term's node: a cluster's first node coordinates before any term is claimed.
    holder: NodeId,
    term: Term,
    until_ms: u64,
}

impl GivenLeases {
    pub(crate) fn new(core: &Arc<Replicator>) -> Arc<GivenLeases> {
        let view = core.view.load();
        let until_ms = if view.is_sole_member() {
            0
        } else {
            core.env.uptime_ms() + lease_duration_ms(core.timeout)
        };
        let partitions = core.replica.partitions().count();
        Arc::new(GivenLeases {
            core: core.clone(),
            places: (0..partitions).map(|_| Mutex::default()).collect(),
            forgotten_until_ms: until_ms.into(),
            is_on: true.into(),
        })
    }

    pub fn set_enabled(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::Relaxed);
    }

    /// Grants `holder` a lease on each partition for which its term is the latest.
    pub fn grant(&self, holder: NodeId, terms: &[(Partition, Term)]) -> GrantedLeases {
        let ms = lease_duration_ms(self.core.timeout);
        let is_on = self.is_on.load(Ordering::Relaxed);
        let gives = |(partition, term): &&(Partition, Term)| {
            is_on && self.try_grant_lease(holder, *partition, *term, ms)
        };
        let partitions = terms.iter().filter(gives).map(|(at, _)| *at).collect();
        GrantedLeases { ms, partitions }
    }

    fn try_grant_lease(
        &self,
        holder: NodeId,
        partition: Partition,
        term: Term,
        duration_ms: u64,
    ) -> bool {
        let terms = self.core.replica.terms();
        let (Some(place), Ok(_)) = (
            self.lease_entry(partition),
            terms.adopt_term_if_newer(partition, term),
        ) else {
            return false;
        };
        // A thread that changes the term or the layout publishes the change first, and then inspects the leases under this lock.
        // So either that thread sees the new lease, or the check below sees the change and refuses the lease.
        let mut place = place.lock();
        let (view, now_ms) = (self.core.view.load(), self.core.env.uptime_ms());
        let is_taken = place.is_some_and(|it| it.holder != holder && it.until_ms > now_ms);
        let gives = !is_taken && !view.epoch.is_changing() && terms.latest(partition) == term;
        if gives {
            let until_ms = now_ms + duration_ms;
            *place = Some(GivenLease {
                holder,
                term,
                until_ms,
            });
        }
        gives
    }

    /// Returns whether a read lease that this node gave under an earlier term, or before a restart, may still be valid. If so,
    /// the node must not yet grant `term` or acknowledge a write under it. Store `term` before calling this, so that no further
    /// such lease can be given.
    pub fn has_lease_blocking_term(&self, partition: Partition, term: Term) -> bool {
        self.pre_restart_lease_time_left().is_some()
            || self.conflicting_lease(partition, term).is_some()
    }

    /// Returns whether read leases that this node granted before its restart may still be valid. It cannot write until they
    /// expire, so it should not start coordinating yet: that would depose coordinators that can.
    pub fn may_have_pre_restart_leases(&self) -> bool {
        self.pre_restart_lease_time_left().is_some()
    }

    /// Waits until all leases that this node may have granted before its restart have expired.
    pub(crate) async fn await_pre_restart_lease_expiry(&self) {
        while let Some(left) = self.pre_restart_lease_time_left() {
            sleep(left).await;
        }
    }

    /// Returns whether any granted lease may still be valid.
    pub fn may_have_unexpired_leases(&self) -> bool {
        let now_ms = self.core.env.uptime_ms();
        let lasts =
            |place: &Mutex<Option<GivenLease>>| place.lock().is_some_and(|it| it.until_ms > now_ms);
        self.pre_restart_lease_time_left().is_some() || self.places.iter().any(lasts)
    }

    /// Waits until no read lease that this node gave under an earlier term than those in `terms` is valid. Asks the holders to
    /// release their leases, so that only those of unreachable holders must expire.
    pub async fn await_end_of_earlier_leases(&self, terms: &[(Partition, Term)]) {
        let mut by_holder = BTreeMap::<NodeId, Vec<(Partition, Term)>>::new();
        for (partition, term) in terms {
            if let Some(lease) = self.conflicting_lease(*partition, *term) {
                let theirs = by_holder.entry(lease.holder).or_default();
                theirs.push((*partition, *term));
            }
        }
        let recalls = by_holder.into_iter();
        join_all(recalls.map(|(holder, terms)| self.revoke(holder, terms))).await;
        self.await_pre_restart_lease_expiry().await;
        // Assert that no read lease of an earlier term remains. This holds only for a term that is already stored, since until
        // then such leases can still be granted. See rule 14 (read leases).
        for (partition, term) in terms {
            check!(
                self.core.replica.terms().latest(*partition) < *term
                    || !self.has_lease_blocking_term(*partition, *term),
                "term {term} of {partition:?} started while another node holds a lease"
            );
        }
    }

    /// Revokes read leases by telling `holder` that `newer_terms` have replaced its own. If it does not confirm, waits until
    /// the leases expire.
    async fn revoke(&self, holder: NodeId, newer_terms: Vec<(Partition, Term)>) {
        let left = || {
            let leases = newer_terms
                .iter()
                .filter_map(|it| self.conflicting_lease(it.0, it.1));
            self.time_until(leases.map(|lease| lease.until_ms).max()?)
        };
        let request = Request::Term(TermRequest::Claim(newer_terms.clone()));
        let call = self.core.env.call(holder, &request);
        if let Ok(Ok(Response::Terms(known))) = timeout(left().unwrap_or_default(), call).await {
            for (partition, known) in known {
                let is_given_up = |it: &mut GivenLease| it.holder == holder && it.term < known;
                self.lease_entry(partition)
                    .and_then(|place| place.lock().take_if(is_given_up));
            }
        }
        while let Some(left) = left() {
            sleep(left).await;
        }
    }

    /// Returns the unexpired lease that another node holds under an earlier term, if any.
    fn conflicting_lease(&self, partition: Partition, term: Term) -> Option<GivenLease> {
        let lease = (*self.lease_entry(partition)?.lock())?;
        let is_against = lease.holder != term.node && lease.term < term;
        (is_against && self.time_until(lease.until_ms).is_some()).then_some(lease)
    }

    fn pre_restart_lease_time_left(&self) -> Option<Duration> {
        let until_ms = self.forgotten_until_ms.load(Ordering::Relaxed);
        let left = (until_ms > 0).then(|| self.time_until(until_ms))?;
        if left.is_none() {
            self.forgotten_until_ms.store(0, Ordering::Relaxed);
        }
        left
    }

    fn time_until(&self, until_ms: u64) -> Option<Duration> {
        let left = until_ms.saturating_sub(self.core.env.uptime_ms());
        (left > 0).then(|| Duration::from_millis(left))
    }

    fn lease_entry(&self, partition: Partition) -> Option<&Mutex<Option<GivenLease>>> {
        self.places.get(usize::from(partition.0))
    }
}
