//! Consensus on the parts of steps: a coordinator has a majority of the owners store their intents, and its successor decides
//! those that it has left open. See rule 17 (intents) and rule 18 (fences).
//!
//! | file | job |
//! |---|---|
//! | [`calls`] | sends the peer requests of steps |
//! | [`gaps`] | syncs the steps that an owner has missed |
//! | [`apply`] | applies committed deltas, and removes decided intents |
//! | [`leftovers`] | waits for open steps after the cluster has shrunk to one node |
//! | [`stuck_locks`] | finds the locks of steps that cannot be decided now |
//! | [`gather`], [`recent_steps`] | get a new coordinator the writes that it lacks |
//! | [`takeover`] | resolves the unfinished steps of earlier coordinators |
//! | [`verdict`] | determines the outcome of a step from any node |
//! | [`proposal`], [`acceptor`] | replicate intents: the coordinator's side, and an owner's |
//! | [`cuts`] | waits for the steps that come before a cut |
//! | [`resend`] | finds out whether a forwarded write has committed |

pub(super) mod acceptor;
pub mod apply;
pub mod calls;
pub mod cuts;
pub(super) mod gaps;
mod gather;
pub(crate) mod leftovers;
pub(super) mod proposal;
mod recent_steps;
pub(crate) mod resend;
pub(super) mod stuck_locks;
pub mod takeover;
pub mod verdict;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use self::calls::OwnRequestHandler;
use super::StepDependencies;
use super::locks::KeyLocks;
use crate::Replicator;
use crate::fan_out::DeltaSender;
use crate::leadership::lease::{GivenLeases, HeldLeases};
use crate::leadership::term::HeldTerms;
use crate::repair::sync::AntiEntropyPuller;
use crate::shared::hooks::Subscribers;
use crate::shared::large::LargeTransfers;
use crate::shared::lost_copies::ReplicaLossTracker;
use redynamo_base::id::{Region, Term};
use redynamo_base::memory::Budget;
use redynamo_base::timeouts::replication::REPLIES_KEPT;
use redynamo_cluster::ClusterView;
use redynamo_model::Fencing;
use redynamo_model::intent::{Intent, IntentPart};
use redynamo_replica::Replica;

/// What this node knows of undecided steps, as a coordinator and as an owner.
pub struct Consensus {
    pub(super) core: Arc<Replicator>,
    pub(super) replica: Arc<Replica>,
    pub(super) locks: Arc<KeyLocks>,
    pub(super) terms: Arc<HeldTerms>,
    pub(super) leases: Arc<HeldLeases>,
    given_leases: Arc<GivenLeases>,
    pub(super) anti_entropy: Arc<AntiEntropyPuller>,
    pub(super) transfers: Arc<LargeTransfers>,
    pub(super) lost_copies: Arc<ReplicaLossTracker>,
    pub(super) delta_sender: Arc<DeltaSender>,
    /// Limits the deltas that are still being replicated after their clients have had a reply.
    backlog: Arc<Budget>,
    pub(super) publisher: Arc<dyn Subscribers>,
    own_requests: Weak<dyn OwnRequestHandler>,

    pub(super) fences: takeover::Fences,
    open_proposals: proposal::OpenStepProposals,
    intent_numbers: gaps::IntentSequenceNumbers,
    recent_replies: resend::RecentReplies,
    pub(super) recent_steps: recent_steps::RecentSteps,
    /// Whether a takeover has found that this node lacks many writes which a fit owner has.
    is_far_behind: AtomicBool,
    /// The last id given to a step or attempt. Starts at a random value, so that ids do not collide across nodes or restarts.
    last_id: AtomicU64,
    /// Held during a sync of the disk, so that the steps that need one share the next.
    disk_sync_turn: Arc<tokio::sync::Mutex<()>>,
    may_have_leftovers: AtomicBool,
}

impl Consensus {
    /// Returns the fencing of a step that this coordinator evaluates now.
    pub(crate) fn fencing(&self) -> Fencing {
        self.lost_copies
            .fencing_of_step(self.locks.has_undecided_intents())
    }

    pub(super) fn new(
        uses: &StepDependencies,
        locks: &Arc<KeyLocks>,
        own_requests: Weak<dyn OwnRequestHandler>,
    ) -> Arc<Consensus> {
        let core = uses.core;
        Arc::new(Consensus {
            core: core.clone(),
            replica: core.replica.clone(),
            locks: locks.clone(),
            terms: uses.terms.clone(),
            leases: uses.leases.clone(),
            given_leases: uses.given_leases.clone(),
            anti_entropy: uses.anti_entropy.clone(),
            transfers: uses.transfers.clone(),
            lost_copies: uses.lost_copies.clone(),
            delta_sender: uses.delta_sender.clone(),
            backlog: uses.backlog.clone(),
            publisher: uses.publisher.clone(),
            own_requests,
            fences: takeover::Fences::new(core),
            open_proposals: Default::default(),
            intent_numbers: Default::default(),
            recent_replies: resend::RecentReplies::new(REPLIES_KEPT.of(core.timeout)),
            recent_steps: Default::default(),
            is_far_behind: false.into(),
            last_id: core.env.random().into(),
            disk_sync_turn: Arc::default(),
            may_have_leftovers: true.into(),
        })
    }

    /// Returns the term under which this node has fenced `region`, and so may run its steps.
    #[inline]
    pub fn own_coordinator_term(&self, region: Region) -> Option<Term> {
        self.fences.term(region)
    }

    /// Returns a new id for an attempt or a step.
    pub(crate) fn next_step_or_attempt_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Handles a change of the cluster view: stops running steps in the regions that this node no longer coordinates.
    pub fn on_view_change(&self, old: &ClusterView, new: &ClusterView) {
        self.fences.on_view_change(old, new);
        if new.is_self_ready() {
            self.recent_steps.clear();
        }
        if !old.is_sole_member_and_owner() && new.is_sole_member_and_owner() {
            self.may_have_leftovers.store(true, Ordering::SeqCst);
        }
    }

    /// Returns, once, whether this node should catch up and leave its role to another owner meanwhile.
    pub fn take_far_behind_flag(&self) -> bool {
        self.is_far_behind.swap(false, Ordering::Relaxed)
    }

    /// Returns whether a step, a fence or a repair is waiting for a sync of this node's disk.
    pub fn awaits_disk_sync(&self) -> bool {
        self.disk_sync_turn.try_lock().is_err()
    }

    /// Returns whether keys are locked here until the outcome of this intent is known.
    pub fn awaits_outcome_of(&self, intent: &Intent) -> bool {
        self.locks.has_keys_locked_by_intent(&intent.id)
    }

    /// Returns whether this node stores sloppy parts that may have reached only some of their regions.
    pub fn has_undelivered_sloppy_intents(&self) -> bool {
        let intents = self.replica.intents().all();
        intents.iter().any(|intent| !intent.id.needs_majority())
    }

    /// Publishes the messages of a committed step, if its coordinator was replaced without having reported the commit.
    pub fn republish_pubsub_if_deposed(&self, intent: &Intent) {
        let IntentPart { region, term, .. } = intent.id;
        if self.replica.terms().latest(region.partition) > term {
            self.publisher.republish_intent_messages(intent);
        }
    }

    /// Returns whether this node is still replicating `intent` as its coordinator. If so, this node will apply or abort the
    /// intent itself.
    pub fn is_proposing(&self, intent: &Intent) -> bool {
        self.open_proposals
            .is_stored_by_majority(&intent.id)
            .is_some()
    }

    /// Returns whether a step that is left undecided may still change `region`, after the writes that run now.
    pub(crate) fn has_undecided_step_in(&self, region: Region) -> bool {
        self.replica.intents().all().iter().any(|intent| {
            let mut parts = intent.parts().filter(|it| it.needs_majority());
            parts.any(|it| it.region == region) && !self.is_proposing(intent)
        })
    }

    /// Waits until a takeover by this node finds intents that an earlier coordinator left unresolved. Used to wake the task that
    /// resolves them.
    pub async fn await_takeover_found_intents(&self) {
        self.fences.wait_until_takeover_finds_intents().await;
    }
}
