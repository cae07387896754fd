//! Steps in a cluster: atomic, isolated commands, transactions and scripts over any keys.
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
//! | [`entry`] | what a task needs before it can be a step: a quorum and its locks |
//! | [`locks`] | key locks, and the queue that batches commands into rounds |
//! | [`round`] | runs commands whose keys have one coordinator |
//! | [`leased_reads`], [`write_times`] | read keys without locking them |
//! | [`script_turns`] | limits how many slow scripts run at once |
//! | [`across`], [`remote_rows`] | evaluate a step whose keys have several coordinators |
//! | [`row_answers`], [`fetched_key`], [`kept_rows`] | send its rows, hold them, and keep the hot ones for the next round |
//! | [`open_rounds`] | lets tasks join such a step while it waits for its locks |
//! | [`shared_runners`] | brings the steps on hot keys to one node |
//! | [`derived_keys`], [`footprints`] | predict keys that a script does not name |
//! | [`reserved_dots`] | the dots that a participant sets aside |
//! | [`runner`], [`participant`] | two-phase commit across coordinators |
//! | [`sloppy`] | keeps a step atomic when stand-ins replace owners |
//! | [`flush`], [`listings`], [`scanner`] | flush, list and count whole databases |
//! | [`ballot`], [`acceptor`] | replicate intents: the coordinator's side, and an owner's |
//! | [`takeover`] | resolves the unfinished steps of earlier coordinators |
//! | [`verdict`] | determines the outcome of a step from any node |
//! | [`resend`] | finds out whether a forwarded write has committed |
//! | [`leftovers`] | waits for open steps after the cluster has shrunk to one node |
//! | [`calls`] | sends the peer requests of steps |
//!
//! The [unfenced write path](super::unfenced), which uses no intents, handles single-region commands whose quorum is below a
//! majority or needs stand-ins.

pub mod acceptor;
pub(super) mod across;
mod ballot;
pub(super) mod calls;
mod derived_keys;
pub mod entry;
mod fetched_key;
pub(super) mod flush;
mod footprints;
mod gaps;
mod kept_rows;
pub(super) mod leased_reads;
pub(super) mod leftovers;
mod listings;
pub mod locks;
mod open_rounds;
mod participant;
mod remote_rows;
pub(super) mod resend;
mod reserved_dots;
pub(crate) mod round;
mod row_answers;
pub(crate) mod runner;
pub mod scanner;
mod script_counts;
mod script_turns;
mod shared_runners;
pub mod sloppy;
pub(crate) mod sweep_error;
pub mod takeover;
pub mod verdict;
mod write_times;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::time::Instant;

use super::Replicator;
use super::fan_out::DeltaSender;
use super::leadership::lease::{GivenLeases, HeldLeases};
use super::leadership::term::HeldTerms;
use super::read::QuorumReader;
use super::repair::sync::AntiEntropyPuller;
use super::shared::evaluator::Evaluator;
use super::shared::hooks::{BlockedClients, Subscribers};
use super::shared::large::LargeTransfers;
use super::shared::lost_copies::ReplicaLossTracker;
use super::shared::watched::KeyWatcher;
use redynamo_base::id::{Region, Term};
use redynamo_base::memory::Budget;
use redynamo_base::shared_runs::SharedRuns;
use redynamo_base::timeouts::replication::REPLIES_KEPT;
use redynamo_cluster::ClusterView;
use redynamo_model::Fault;
use redynamo_model::intent::{Intent, IntentPart};
use redynamo_replica::Replica;

/// The state of steps, and the components that they use.
pub struct StepEngine {
    core: Arc<Replicator>,
    replica: Arc<Replica>,
    behind: Arc<Budget>,
    terms: Arc<HeldTerms>,
    leases: Arc<HeldLeases>,
    given_leases: Arc<GivenLeases>,
    syncs: Arc<AntiEntropyPuller>,
    transfers: Arc<LargeTransfers>,
    lost_copies: Arc<ReplicaLossTracker>,
    watched: Arc<KeyWatcher>,
    waiters: Arc<dyn BlockedClients>,
    reader: Arc<QuorumReader>,
    evaluator: Arc<Evaluator>,
    replicator: Arc<DeltaSender>,
    publisher: Arc<dyn Subscribers>,
    locks: Arc<locks::KeyLocks>,
    fences: takeover::Fences,
    ballots: ballot::OpenStepProposals,
    intent_numbers: gaps::IntentSequenceNumbers,
    replies: resend::RecentReplies,
    participants: participant::Participants,
    running: runner::RunningSteps,
    open_rounds: open_rounds::OpenRounds,
    contended_keys: shared_runners::ContendedKeys,
    derived_keys: derived_keys::DerivedKeys,
    footprints: footprints::Footprints,
    kept_keys: kept_rows::KeptKeys,
    unused_dots: reserved_dots::UnusedDots,
    /// Cloned by [`StepEngine::cluster_membership_guard`].
    membership_holds: Arc<()>,
    /// The last id given to a step or attempt. Starts at a random value, so that ids do not collide across nodes or restarts.
    last_number: AtomicU64,
    script_turns: script_turns::SlowScriptLimiter,
    spanning_scripts: script_counts::CrossNodeScriptCounts,
    /// Held during a sync of the disk, so that the steps that need one share the next.
    syncing: Arc<tokio::sync::Mutex<()>>,
    may_have_leftovers: AtomicBool,
    catch_ups: SharedRuns<Vec<Region>, Result<(), sweep_error::KeyspaceCommandError>>,
}

impl StepEngine {
    #[expect(clippy::too_many_arguments)]
    pub(super) fn new(
        core: &Arc<Replicator>,
        background_budget: &Arc<Budget>,
        terms: &Arc<HeldTerms>,
        leases: &Arc<HeldLeases>,
        given_leases: &Arc<GivenLeases>,
        syncs: &Arc<AntiEntropyPuller>,
        transfers: &Arc<LargeTransfers>,
        lost_copies: &Arc<ReplicaLossTracker>,
        watched: &Arc<KeyWatcher>,
        waiters: &Arc<dyn BlockedClients>,
        reader: &Arc<QuorumReader>,
        evaluator: &Arc<Evaluator>,
        replicator: &Arc<DeltaSender>,
        publisher: &Arc<dyn Subscribers>,
    ) -> StepEngine {
        StepEngine {
            core: core.clone(),
            replica: core.replica.clone(),
            behind: background_budget.clone(),
            terms: terms.clone(),
            leases: leases.clone(),
            given_leases: given_leases.clone(),
            syncs: syncs.clone(),
            transfers: transfers.clone(),
            lost_copies: lost_copies.clone(),
            watched: watched.clone(),
            waiters: waiters.clone(),
            reader: reader.clone(),
            evaluator: evaluator.clone(),
            replicator: replicator.clone(),
            publisher: publisher.clone(),
            locks: locks::KeyLocks::new(core.replica.partitions()),
            fences: takeover::Fences::new(core),
            ballots: Default::default(),
            intent_numbers: Default::default(),
            replies: resend::RecentReplies::new(REPLIES_KEPT.of(core.timeout)),
            participants: Default::default(),
            running: Default::default(),
            open_rounds: Default::default(),
            contended_keys: Default::default(),
            unused_dots: Default::default(),
            footprints: Default::default(),
            kept_keys: Default::default(),
            derived_keys: Default::default(),
            membership_holds: Arc::default(),
            last_number: core.env.random().into(),
            script_turns: Default::default(),
            spanning_scripts: Default::default(),
            syncing: Arc::default(),
            may_have_leftovers: true.into(),
            catch_ups: SharedRuns::new(),
        }
    }

    pub(super) fn key_watcher(&self) -> &KeyWatcher {
        &self.watched
    }

    pub(super) fn locks(&self) -> &Arc<locks::KeyLocks> {
        &self.locks
    }

    pub(super) fn script_turns(&self) -> &script_turns::SlowScriptLimiter {
        &self.script_turns
    }

    /// Returns the term under which this node has fenced `region`, and so may run its steps.
    #[inline]
    pub(super) fn own_coordinator_term(&self, region: Region) -> Option<Term> {
        self.fences.term(region)
    }

    /// Returns whether this node is the runner of a two-phase commit that is in progress.
    pub fn is_driving_two_phase_commit(&self) -> bool {
        Arc::strong_count(&self.membership_holds) > 1
    }

    /// Keeps this node from leaving the cluster until the result is dropped. A runner holds it across all its tries, because peers
    /// accept neither a retry nor a question about the outcome from a node that has left.
    fn cluster_membership_guard(&self) -> Arc<()> {
        self.membership_holds.clone()
    }

    /// Returns a new id for an attempt or a step.
    pub(crate) fn next_step_or_attempt_id(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Handles a change of the cluster view: stops running steps in the regions that this node no longer coordinates.
    pub fn on_view_change(&self, old: &ClusterView, new: &ClusterView) {
        self.fences.on_view_change(old, new);
        if !old.is_sole_member_and_owner() && new.is_sole_member_and_owner() {
            self.may_have_leftovers.store(true, Ordering::SeqCst);
        }
    }

    /// Returns whether keys are locked here until the outcome of this intent is known.
    pub fn awaits_outcome_of(&self, intent: &Intent) -> bool {
        self.locks.has_keys_locked_by_intent(&intent.id)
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
        self.ballots.is_stored_by_majority(&intent.id).is_some()
    }

    /// Returns the script or function that this node has run across coordinators most often, with a lower bound on its count.
    pub fn most_run_cross_node_script(&self) -> Option<(bytes::Bytes, u64)> {
        self.spanning_scripts.most_run_script()
    }

    /// Waits until a takeover by this node finds intents that an earlier coordinator left unresolved. Used to wake the task that
    /// resolves them.
    pub async fn await_takeover_found_intents(&self) {
        self.fences.wait_until_takeover_finds_intents().await;
    }
}

/// Removes an intent whose deltas are applied, or whose step is aborted.
pub fn remove_intent(steps: &StepEngine, intent: &Intent, committed: bool) -> Result<(), Fault> {
    // Save the replies of forwarded commands before removing the intent that holds them. A concurrent lookup of a lost reply
    // checks intents first and saved replies second, and could otherwise find it in neither.
    if committed {
        steps.replies.store_replies_of(intent);
    }
    steps.replica.intents().remove(&intent.id)?;
    steps.publisher.on_intent_stored_or_removed(intent, false);
    steps.locks.unlock_decided_intent_keys(&intent.id);
    Ok(())
}

/// Returns whether `deadline` has passed. It is extended while a large command or transfer is making progress in any region.
pub(crate) fn is_overdue(core: &Replicator, deadline: Instant) -> bool {
    Instant::now() >= deadline && core.progress.extended_deadline(None).is_none()
}
