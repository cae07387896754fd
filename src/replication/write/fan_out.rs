//! The fan-out of a write to a sloppy quorum: owners are sent the delta, stand-ins are sent it to
//! keep, and a replica that fails or is slow is replaced by the next stand-in of the preference
//! list (paper §4.6).
//!
//! ```text
//! told at once ─▶ answers ─▶ enough nodes that count have it: answered; the rest goes on behind the reply
//!                    ├─▶ failed, refused, or late: the next stand-in keeps it for that owner
//!                    └─▶ deposed, or a conflict: the coordinator must think again
//! ```
//!
//! A slow owner and its stand-in may both get the delta, which is harmless: W counts distinct nodes. If the nodes that
//! have it are in fewer than `write-zones` zones, a stand-in of a missing zone gets it too.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use smallvec::SmallVec;
use tokio::time::{Instant, timeout_at};

use super::term::SlowWrite;
use crate::base::budget::COUNTED_FROM;
use crate::base::id::{Db, NodeId, Partition, Region, Term};
use crate::cluster::view::{QuorumRole, ReplicaSlot, ReplicaSlots};
use crate::env::CallError;
use crate::metrics;
use crate::model::Delta;
use crate::peer::{Request, Response};
use crate::replication::Coordinator;
use crate::replication::quorum::Need;
use crate::replication::trace::{self, Step};
use crate::storage::Ticket;

/// A short list of nodes.
pub(in crate::replication) type Nodes = SmallVec<[NodeId; 4]>;

/// What a replica slot said.
type Said = (ReplicaSlot, Result<Response, CallError>);

/// The term and flags with which a delta is sent.
#[derive(Debug, Clone, Copy)]
pub(in crate::replication) struct Under {
    /// The coordinator's term, if it holds one.
    pub term: Option<Term>,
    /// Whether stand-ins check a conditional delta for conflicts. Their rows are often stale, so
    /// they never check in a strict quorum, and only once in a sloppy one.
    pub stand_ins_look: bool,
    /// Whether it is a strict write that was decided under that term, see [`written`](super::strict).
    pub exact: bool,
}

/// A call on its way.
pub(in crate::replication) type Call = BoxFuture<'static, Result<Response, CallError>>;

/// A delta on its way to the replicas.
pub(in crate::replication) struct FanOut {
    delta: Delta,
    /// How long a peer takes for it says nothing about that peer.
    is_large: bool,
    /// Held while its replicas may have to fetch something, and a client waits.
    slow: Option<SlowWrite>,
    conditional: bool,
    stand_ins_look: bool,
    asked: FuturesUnordered<BoxFuture<'static, Said>>,
    /// The replicas that have not answered yet.
    pending: SmallVec<[ReplicaSlot; 4]>,
    /// The nodes that were sent the delta or have it: none gets it twice.
    used: Nodes,
    /// The nodes that a stand-in has replaced: once is enough.
    replaced: Nodes,
    /// The replicas that have stored the delta.
    stored: SmallVec<[ReplicaSlot; 4]>,
    /// How many owners there are on each side: see [`ReplicaSlots::owners`].
    owners: [usize; 2],
    began: Instant,
    /// When those that have not answered are late.
    late_at: Instant,
    hurried: bool,
    /// The latest term that a replica named.
    deposed: Option<Term>,
    /// The replicas with versions that the delta did not see.
    conflicts: Nodes,
}

/// The result of a fan-out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::replication) enum FanOutResult {
    /// Enough have it.
    Enough,
    /// A replica reported a later term or a conflict.
    Doubted,
    /// Too few have it, and nobody is left to ask, or no time.
    Short,
}

impl Coordinator {
    /// Sends the delta to all other replica slots, in order. The calls leave before this returns.
    pub(super) fn start_fan_out(
        &self,
        replica_slots: &ReplicaSlots,
        delta: Delta,
        under: Under,
        conditional: bool,
    ) -> FanOut {
        let me = self.view.load().me;
        let now = Instant::now();
        if let Some(term) = under.term.filter(|_| under.exact) {
            self.note_written(&delta, term);
        }
        let is_large = self.transfers.is_large(&delta);
        let slow = (is_large || delta.large_texts().next().is_some())
            .then(|| self.terms.slow_write(delta.region.partition));
        let mut request = Request::Apply {
            delta,
            term: under.term,
            conditional,
            exact: under.exact,
        };
        let owners = replica_slots
            .iter()
            .filter(|replica_slot| replica_slot.node != me && replica_slot.stands_in_for.is_none());
        let calls: SmallVec<[(ReplicaSlot, _); 4]> = owners
            .map(|replica_slot| {
                if let Request::Apply {
                    conditional: looks, ..
                } = &mut request
                {
                    // Any rival write shares an owner in force with this one. The others may still
                    // hold rows of an earlier ownership, and would report conflicts that are none.
                    *looks = conditional && replica_slot.roles[0] != QuorumRole::Neither;
                }
                (
                    *replica_slot,
                    self.transfers.call(replica_slot.node, &request),
                )
            })
            .collect();
        let mut fan_out = FanOut {
            delta: delta_in(request),
            is_large,
            slow,
            conditional,
            stand_ins_look: conditional && under.stand_ins_look,
            asked: FuturesUnordered::new(),
            pending: SmallVec::new(),
            used: SmallVec::new(),
            replaced: SmallVec::new(),
            stored: SmallVec::new(),
            owners: replica_slots.owners,
            began: now,
            late_at: now,
            hurried: false,
            deposed: None,
            conflicts: SmallVec::new(),
        };
        fan_out.used.push(me);
        trace::note(Step::Tells(
            replica_slots
                .iter()
                .filter(|replica_slot| replica_slot.node != me)
                .count(),
        ));
        calls
            .into_iter()
            .for_each(|(replica_slot, call)| fan_out.await_answer(replica_slot, call));
        for replica_slot in replica_slots
            .iter()
            .filter(|replica_slot| replica_slot.node != me)
        {
            if let Some(owner) = replica_slot.stands_in_for {
                fan_out.keep(self, *replica_slot, owner);
            }
        }
        let late = fan_out
            .pending
            .iter()
            .map(|replica_slot| self.peer_latencies.give_up_after(replica_slot.node))
            .max();
        let late = late.map(|late| if is_large { self.timeout } else { late });
        // There must be time left for the stand-in.
        fan_out.late_at = now + late.unwrap_or(Duration::ZERO).min(self.timeout / 2);
        fan_out
    }

    /// Continues the fan-out after the reply, so that a replica that fails later still gets a
    /// stand-in.
    pub(in crate::replication) fn finish_fan_out(self: &Arc<Self>, mut fan_out: FanOut) {
        fan_out.release_term();
        // What is dropped here, a sync heals.
        if fan_out.is_large && fan_out.delta.weight() > COUNTED_FROM {
            return self.drop_aside(fan_out);
        }
        if fan_out.pending.is_empty() {
            return;
        }
        let Some(entered) = self.behind.enter(fan_out.delta.weight()) else {
            return;
        };
        let this = self.clone();
        self.env.spawn(Box::pin(async move {
            let deadline = fan_out.began + this.timeout;
            // Nobody waits any more: there is time to wait for replicas that are only slow.
            fan_out.hurried = true;
            while let FanOutResult::Doubted = fan_out.await_acks(&this, Need::MORE, deadline).await
            {
                fan_out.acquit();
            }
            fan_out.hurry(&this);
            drop(entered);
        }));
    }
}

impl FanOut {
    /// This node's own commit, which counts as what its replica slot does.
    pub(in crate::replication) fn commit_here(
        &mut self,
        coordinator: &Coordinator,
        replica_slot: ReplicaSlot,
        ticket: Ticket,
    ) {
        let committer = coordinator.replica.committer().clone();
        self.pending.push(replica_slot);
        self.asked.push(Box::pin(async move {
            let stored = committer.wait(ticket).await;
            (
                replica_slot,
                stored
                    .map(|()| Response::Done)
                    .map_err(|_| CallError::NoAnswer),
            )
        }));
    }

    /// Waits until as many replicas that count have it as are needed, or one reports a later term
    /// or a conflict.
    pub(in crate::replication) async fn await_acks(
        &mut self,
        coordinator: &Coordinator,
        need: Need,
        mut deadline: Instant,
    ) -> FanOutResult {
        let (progress, region) = (&coordinator.progress, Some(self.delta.region));
        loop {
            if self.deposed.is_some() || !self.conflicts.is_empty() {
                return FanOutResult::Doubted;
            }
            let enough = need.is_met(self.owners, |side| self.have(side, need.strict));
            if enough && (need.zones <= 1 || !self.reach_zones(coordinator, need)) {
                return FanOutResult::Enough;
            }
            let until = if self.hurried {
                deadline
            } else {
                self.late_at.min(deadline)
            };
            match timeout_at(until, self.asked.next()).await {
                Ok(Some(said)) => self.take(coordinator, said),
                Ok(None) => return FanOutResult::Short,
                Err(_) if until < deadline => match progress.later(region) {
                    Some(later) if self.is_large => self.late_at = later,
                    _ => self.hurry(coordinator),
                },
                Err(_) => match progress.later(region) {
                    Some(later) => deadline = later,
                    None => return FanOutResult::Short,
                },
            }
        }
    }

    /// Whether the delta is in too few zones. If it was sent to no node of a zone, a stand-in there
    /// keeps it for an owner of that zone.
    fn reach_zones(&mut self, coordinator: &Coordinator, need: Need) -> bool {
        let view = coordinator.view.load();
        let region = self.delta.region;
        if need.lacks_zones(&view, region, &self.stored).is_none() {
            return false;
        }
        let told: SmallVec<[ReplicaSlot; 8]> =
            self.stored.iter().chain(&self.pending).copied().collect();
        if !need.strict && need.lacks_zones(&view, region, &told).is_some() {
            let mut reached = view.zones_of(told.iter().map(|replica_slot| replica_slot.node));
            for owner in view
                .holders(region)
                .into_iter()
                .filter(|owner| reached.insert(view.zone_of(*owner)))
            {
                let is_free = |node| !self.used.contains(&node);
                if let Some(replica_slot) = view.stand_in_beside(region, owner, is_free) {
                    self.keep(coordinator, replica_slot, owner);
                }
            }
        }
        true
    }

    /// How many replicas that count have stored the delta, on one side of a layout change.
    pub(in crate::replication) fn have(&self, side: usize, strict: bool) -> usize {
        self.stored
            .iter()
            .filter(|replica_slot| replica_slot.counts(side, strict))
            .count()
    }

    /// The replicas that have stored the delta.
    pub(super) fn stored(&self) -> &[ReplicaSlot] {
        &self.stored
    }

    /// The replicas that have not answered yet.
    pub(super) fn waited_for(&self) -> impl Iterator<Item = NodeId> {
        self.pending.iter().map(|replica_slot| replica_slot.node)
    }

    /// No client waits for it any more, so no new coordinator has to.
    pub(super) fn release_term(&mut self) {
        self.slow = None;
    }

    /// The time since the fan-out began.
    pub(super) fn took(&self) -> Duration {
        self.began.elapsed()
    }

    /// The delta that is being sent.
    pub(super) fn delta(&self) -> &Delta {
        &self.delta
    }

    /// Whether its command looked before it wrote.
    pub(super) fn is_conditional(&self) -> bool {
        self.conditional
    }

    /// The latest term that a replica named.
    pub(in crate::replication) fn deposed(&self) -> Option<Term> {
        self.deposed
    }

    /// A later term was granted here.
    pub(super) fn depose(&mut self, term: Term) {
        self.deposed = self.deposed.max(Some(term));
    }

    /// The replicas with versions that the delta did not see.
    pub(super) fn conflicts(&self) -> &[NodeId] {
        &self.conflicts
    }

    /// Forgets the later terms and conflicts that were reported.
    fn acquit(&mut self) {
        self.deposed = None;
        self.conflicts.clear();
    }

    /// Sends the delta to a stand-in, as a hint for `owner`.
    fn keep(&mut self, coordinator: &Coordinator, replica_slot: ReplicaSlot, owner: NodeId) {
        metrics::HINTS_SENT.increment();
        let request = Request::Keep {
            owner,
            delta: self.delta.clone(),
            conditional: self.stand_ins_look,
        };
        let call = coordinator.transfers.call(replica_slot.node, &request);
        self.await_answer(replica_slot, call);
    }

    fn await_answer(&mut self, replica_slot: ReplicaSlot, call: Call) {
        self.used.push(replica_slot.node);
        self.pending.push(replica_slot);
        self.asked
            .push(Box::pin(async move { (replica_slot, call.await) }));
    }

    fn take(&mut self, coordinator: &Coordinator, (replica_slot, said): Said) {
        self.pending
            .retain(|pending| pending.node != replica_slot.node);
        let me = coordinator.view.load().me;
        if said.is_ok() && replica_slot.node != me && !self.is_large {
            coordinator
                .peer_latencies
                .note(replica_slot.node, self.began.elapsed());
        }
        trace::note(match said {
            Ok(Response::Done) if replica_slot.node == me => Step::Stored,
            Ok(Response::Done) => Step::Has(replica_slot.node, replica_slot.stands_in_for),
            _ => Step::Refused(replica_slot.node),
        });
        match said {
            Ok(Response::Done) => self.stored.push(replica_slot),
            Ok(Response::Deposed(term)) => self.depose(term),
            Ok(Response::Conflict) => self.conflicts.push(replica_slot.node),
            Ok(Response::NonVoting) => {
                self.stored.push(ReplicaSlot {
                    votes: false,
                    ..replica_slot
                });
                // The replica has the delta but does not vote, so it needs a stand-in, unless it
                // already has one.
                if replica_slot.votes {
                    self.replace(coordinator, replica_slot);
                }
            }
            _ => self.replace(coordinator, replica_slot),
        }
    }

    /// Each replica that has not answered by now gets a stand-in; if it answers later, so much the
    /// better.
    fn hurry(&mut self, coordinator: &Coordinator) {
        self.hurried = true;
        let me = coordinator.view.load().me;
        for replica_slot in self
            .pending
            .clone()
            .into_iter()
            .filter(|replica_slot| replica_slot.node != me)
        {
            self.replace(coordinator, replica_slot);
        }
    }

    /// Sends the delta to the next unused stand-in, as a hint for this replica slot's owner.
    fn replace(&mut self, coordinator: &Coordinator, replica_slot: ReplicaSlot) {
        if self.replaced.contains(&replica_slot.node) {
            return;
        }
        self.replaced.push(replica_slot.node);
        let view = coordinator.view.load();
        let stand_ins = view.ring.stand_ins_of(self.delta.region);
        if let Some(node) = stand_ins
            .iter()
            .copied()
            .find(|node| view.counts(*node) && !self.used.contains(node))
        {
            self.keep(
                coordinator,
                replica_slot.taken_by(node),
                replica_slot.stands_in_for.unwrap_or(replica_slot.node),
            );
        }
    }
}

/// The delta that a request carries.
fn delta_in(request: Request) -> Delta {
    match request {
        Request::Apply { delta, .. } | Request::Keep { delta, .. } => delta,
        // No other request carries a delta.
        _ => Delta::new(Region {
            db: Db(0),
            partition: Partition(0),
        }),
    }
}
