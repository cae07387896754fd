//! Steps in a cluster: commands, transactions and scripts that are isolated, and all or nothing, over any keys.
//!
//! ```text
//! lock the keys ─▶ evaluate ─▶ a majority of the owners stores the intent ─▶ apply ─▶ unlock, reply, have the owners apply
//! ```
//!
//! Rows change only after their step has committed. So anti-entropy, hints and backups never carry anything that would have
//! to be taken back. A step has one part for each region, each part is decided like one instance of Paxos, and the step commits
//! if all are chosen (Gray and Lamport's Paxos Commit). See rule 17 (intents) and rule 18 (fences).
//!
//! | file | job |
//! |---|---|
//! | [`entry`] | chooses how a command runs at its coordinator |
//! | [`locks`] | key locks, and the queue that collects commands into rounds |
//! | [`round`] | runs commands whose keys have one coordinator |
//! | [`across`], [`remote_rows`] | evaluate a step whose keys have several |
//! | [`runner`], [`participant`] | commit it in two phases |
//! | [`sloppy`] | keeps it whole where stand-ins replace the owners |
//! | [`flush`], [`swap`] | `FLUSHDB` and `SWAPDB` as steps |
//! | [`ballot`], [`acceptor`] | replicate intents: the coordinator's side, and an owner's |
//! | [`takeover`] | a new coordinator decides what its predecessors have left open |
//! | [`verdict`] | any node finds the outcome of a step |
//! | [`resend`] | a forwarded command is done once, even if its coordinator dies |
//! | [`leftovers`] | open steps end before a node goes on without steps |
//! | [`calls`] | sends the requests of all these |
//!
//! Single commands of one region with a weak quorum or through stand-ins, and clusters with a node of 0.2.0, take the
//! unfenced [write path](super::write) instead.

pub mod acceptor;
mod across;
mod ballot;
mod calls;
pub(super) mod entry;
pub(super) mod flush;
pub(super) mod leftovers;
pub(super) mod locks;
mod participant;
mod remote_rows;
pub(super) mod resend;
mod round;
mod runner;
pub mod sloppy;
pub(super) mod swap;
pub mod takeover;
pub mod verdict;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::time::{Duration, Instant};

use super::{Coordinator, CoordinatorCore, Task};
use crate::base::timeouts::replication::{REPLIES_KEPT, REPLY_MARGIN, STEP};
use crate::cluster::ClusterView;
use crate::model::Fault;
use crate::model::intent::Intent;
use crate::peer::StepOptions;

/// The state of a node's steps.
pub struct StepTables {
    locks: Arc<locks::Locks>,
    fences: takeover::Fences,
    ballots: ballot::Ballots,
    replies: resend::RecentReplies,
    participants: participant::Participants,
    running: runner::Running,
    /// Begins at random, so that no other node or life has the same.
    last_number: AtomicU64,
    known_scripts: round::KnownScripts,
    spanning_scripts: across::SpanningScripts,
    rerouted: entry::Rerouted,
    may_have_leftovers: AtomicBool,
}

impl StepTables {
    pub(super) fn new(core: &Arc<CoordinatorCore>) -> StepTables {
        StepTables {
            locks: locks::Locks::new(core.replica.partitions()),
            fences: takeover::Fences::new(core),
            ballots: Default::default(),
            replies: resend::RecentReplies::new(REPLIES_KEPT.of(core.timeout)),
            participants: Default::default(),
            running: Default::default(),
            last_number: core.env.random().into(),
            known_scripts: Default::default(),
            spanning_scripts: Default::default(),
            rerouted: Default::default(),
            may_have_leftovers: true.into(),
        }
    }

    /// A number for an attempt or a step.
    fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Gives up the regions that this node no longer coordinates.
    pub fn follow(&self, old: &ClusterView, new: &ClusterView) {
        self.fences.follow(old, new);
        if !old.is_sole_everywhere() && !new.has_steps() {
            self.may_have_leftovers.store(true, Ordering::SeqCst);
        }
    }

    /// Whether keys are locked here until the outcome of this intent is known.
    pub fn awaits(&self, intent: &Intent) -> bool {
        self.locks.has_doubt(&intent.id)
    }

    /// Whether this node is still proposing an intent, and so will conclude it itself.
    pub fn is_proposing(&self, intent: &Intent) -> bool {
        self.ballots.is_chosen(&intent.id).is_some()
    }

    /// The script or function that this node has run across coordinators most often, and how often at least.
    pub fn busiest_spanning_script(&self) -> Option<(bytes::Bytes, u64)> {
        self.spanning_scripts.busiest()
    }

    /// Resolves when a takeover has found intents.
    pub async fn until_awaited(&self) {
        self.fences.found_intents.notified().await;
    }
}

/// Removes an intent whose deltas are applied, or whose step is aborted.
pub fn forget(coordinator: &Coordinator, intent: &Intent, committed: bool) -> Result<(), Fault> {
    // In this order, since a recall reads the intents first.
    if committed {
        coordinator.steps.replies.keep(intent);
    }
    coordinator.replica.intents().remove(&intent.id)?;
    coordinator.steps.locks.end_doubt(&intent.id);
    Ok(())
}

/// What a [`Task`] carries if it is more than a plain command on its first try.
#[derive(Debug, Clone, Default)]
pub struct StepState {
    /// The part that is forwarded with it.
    pub options: StepOptions,
    /// When it gives up, once it has had to wait.
    deadline: Option<Instant>,
    /// How often it was routed again.
    reroutes: u32,
    /// It uses a key that is not fenced here.
    spans: bool,
    /// It has its turn among the [rerouted](entry::Rerouted) commands.
    has_turn: bool,
}

impl StepState {
    /// The state of a task that begins with these options.
    pub fn of(options: StepOptions) -> Option<Box<StepState>> {
        (options != StepOptions::default()).then(|| {
            Box::new(StepState {
                options,
                ..StepState::default()
            })
        })
    }
}

impl Task {
    pub(super) fn step_options(&self) -> StepOptions {
        self.step.as_ref().map(|it| it.options).unwrap_or_default()
    }

    pub(super) fn step_mut(&mut self) -> &mut StepState {
        self.step.get_or_insert_default()
    }

    /// When it stops waiting, if it began to wait at `began`. A forwarded command does so while its sender still listens.
    fn deadline(&self, core: &CoordinatorCore, began: Instant) -> Instant {
        let own = self.step.as_ref().and_then(|it| it.deadline);
        let own = own.unwrap_or(began + STEP.of(core.timeout));
        self.until_ms.map_or(own, |until_ms| {
            let left = Duration::from_millis(until_ms.saturating_sub(core.env.uptime_ms()));
            own.min(
                Instant::now()
                    + left
                        .min(STEP.of(core.timeout))
                        .saturating_sub(REPLY_MARGIN.of(core.timeout)),
            )
        })
    }
}

/// Whether a deadline has passed, and no large work explains that.
fn is_overdue(core: &CoordinatorCore, deadline: Instant) -> bool {
    Instant::now() >= deadline && core.progress.later(None).is_none()
}
