//! Conflict resolution.
//!
//! If a replica reports a later term or a conflicting version, the write's reply is delayed (see rule 7 (terms)). The coordinator
//! claims a new term if needed, reads the rows again, and decides:
//!
//! - No concurrent version exists: the reply stands, and the delta is resent.
//! - The write only incremented a counter: increments never conflict, but the reply is recomputed.
//! - A concurrent version exists: the write is withdrawn and the command is evaluated again, in one draft.
//!
//! A deletion cannot be withdrawn, nor can a write that has built on the value that it replaced. Those stay beside the concurrent
//! version.
//!
//! A command is never evaluated again after its timeout. Its write keeps replicating for a while, and is withdrawn if another
//! coordinator wrote concurrently. Terms are compared before and after the rows are read, because a conflict may be reported
//! before the later term is.

use std::convert::identity;

use tokio::time::Instant;

use super::{ReplicationAttempt, UnfencedWriter, WriteInProgress};
use crate::fan_out::SendOptions;
use crate::shared::effects::PendingEffects;
use crate::shared::trace::{self, TraceEvent};
use crate::shared::write_error::WriteError;
use redynamo_base::id::Term;
use redynamo_base::metrics;
use redynamo_causality::counter::counter_share_of;
use redynamo_causality::{Dot, Payload, RowChange, Version};
use redynamo_cluster::view::ReplicaSlots;
use redynamo_commands::CommandError;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::outcome::CommandOutcome;
use redynamo_model::{ConflictStatus, Delta, Draft, Fault, RowKey, View};
use redynamo_resp::Reply;

/// The maximum number of tries to resolve a write's conflict after its deadline. Each try extends the deadline, so without this
/// limit the write might never time out.
const MAX_LATE_TRIES: u32 = 3;

/// The decision about a write that met a conflict or a later term.
enum ConflictDecision {
    /// The write and its reply remain valid.
    Stands,
    /// The write remains valid, with this corrected reply.
    Replies(Reply),
    /// The write must be withdrawn and evaluated again.
    Again,
}

impl UnfencedWriter {
    /// Resolves a write's conflict with a concurrent write, or fails if the deadline has passed. While a large operation makes
    /// progress in the region, the first `MAX_LATE_TRIES` tries may run past the deadline.
    pub(super) async fn resolve_conflict_by_deadline(
        &self,
        writing: &WriteInProgress,
        attempt: &mut ReplicationAttempt,
        retries: u32,
    ) -> Result<(), WriteError> {
        let region = Some(writing.region);
        let progress = &self.core.progress;
        let has_time = Instant::now() <= writing.deadline
            || retries < MAX_LATE_TRIES && progress.extended_deadline(region).is_some();
        if !has_time {
            return Err(WriteError::Rival);
        }
        trace::record_event(TraceEvent::ResolvesConflict);
        let resolving = Box::pin(self.resolve_conflict(writing, attempt, retries));
        let resolved = progress.timeout_at(region, writing.deadline, resolving);
        resolved.await.unwrap_or(Err(WriteError::Rival))
    }

    /// Handles a write for which a replica reported a later term or a conflicting version: takes over as coordinator, and
    /// replaces `attempt` with a new one. `retries` is the number of earlier calls for this write.
    async fn resolve_conflict(
        &self,
        writing: &WriteInProgress,
        attempt: &mut ReplicationAttempt,
        retries: u32,
    ) -> Result<(), WriteError> {
        let region = writing.region;
        let deposed = attempt.fan_out.deposing_term();
        let conflicts = attempt.fan_out.nodes_with_conflicts().to_vec();
        // A node that takes over first waits for the previous coordinator's large writes. If another node is competing for the
        // term, stop counting this write as in progress, or each node could wait for the other.
        if deposed.is_some() || self.core.replica.terms().latest(region.partition) != attempt.term {
            attempt.fan_out.stop_delaying_takeover();
        }
        if deposed.is_some() {
            metrics::DEPOSALS.increment();
            // Back off, so that two coordinators do not depose each other in lockstep.
            self.terms.back_off_before_next_claim(retries).await;
        } else {
            metrics::CONFLICTS.increment();
        }
        let (term, _) = self
            .claim_term_and_read_peers(writing, deposed, &conflicts)
            .await?;
        if term != attempt.term {
            // This node's term has changed since it sent the write. Another node may have coordinated between the two terms, so
            // treat the write as that of a deposed coordinator.
            attempt.fan_out.mark_deposed(term);
        }
        let slots = self.core.view.load().replica_slots(region);
        let delta = attempt.fan_out.delta();
        let now = self.core.env.now_ms();
        let outcome = self
            .core
            .replica
            .outcome_of_write_attempt(region, delta, now)?;
        let under = SendOptions::without_stand_in_conflict_check(Some(term));
        *attempt = match self.decide_conflict(writing, attempt, outcome) {
            ConflictDecision::Stands => self.replicate_again(&slots, attempt, under, None),
            ConflictDecision::Replies(reply) => {
                self.replicate_again(&slots, attempt, under, Some(reply))
            }
            ConflictDecision::Again if Instant::now() > writing.deadline && !writing.abandoned => {
                return Err(WriteError::Rival);
            }
            ConflictDecision::Again => self.undo_and_rerun_write(writing, &slots, attempt, term)?,
        };
        Ok(())
    }

    fn decide_conflict(
        &self,
        writing: &WriteInProgress,
        attempt: &ReplicationAttempt,
        outcome: ConflictStatus,
    ) -> ConflictDecision {
        let (delta, conditional) = (
            attempt.fan_out.delta(),
            attempt.fan_out.is_conditional_write(),
        );
        // A pending owner reports a conflict for a stale row too. Then this node has received no new version meanwhile.
        let is_spurious = || {
            let replica = &self.core.replica;
            attempt.fan_out.deposing_term().is_none()
                && !replica.has_remote_changes_since(writing.region, attempt.last)
        };
        // A client's context defines what its write replaces, and the write's dot may already be in another client's context.
        if has_client_causal_context(writing) || is_spurious() {
            return ConflictDecision::Stands;
        }
        let is_contested = outcome == ConflictStatus::Contested;
        let mut removals = delta.rows.iter().map(|(_, change)| is_pure_delete(change));
        let runs_again = if !writing.task.is_plain_command() {
            // An increment would count twice. A second run might also write other keys, and lose the values that the first replaced.
            let counts = new_versions(delta).any(|version| counter_share_of(version).is_some());
            is_contested
                && !(counts || conditional && (attempt.took_sums || supersedes_any_version(delta)))
        } else if delta.has_only_increments() {
            return self
                .recompute_counter_reply(delta)
                .map_or(ConflictDecision::Stands, ConflictDecision::Replies);
        } else if conditional && (attempt.took_sums || removals.clone().any(identity)) {
            // A second run would not find the removed data. Only a plain deletion is repeated, for the versions that it had not seen.
            !(writing.abandoned || attempt.took_sums)
                && removals.all(identity)
                && (is_contested || self.has_versions_surviving_delete(delta))
        } else {
            // Undoing a write also loses the value that it replaced, which the competing write may never have seen.
            is_contested && !(conditional && supersedes_any_version(delta))
        };
        if runs_again {
            ConflictDecision::Again
        } else {
            ConflictDecision::Stands
        }
    }

    /// Returns whether a row that `delta` deletes still holds a concurrent version, which the deleting command had not seen.
    fn has_versions_surviving_delete(&self, delta: &Delta) -> bool {
        let now = self.core.env.now_ms();
        let mut deleted = delta.rows.iter().filter(|(_, it)| is_pure_delete(it));
        deleted.any(|(row, change)| {
            let cell = self.core.replica.reader().read_cell(delta.region, row);
            cell.is_ok_and(|cell| delta.has_concurrent_version(change, &cell, now))
        })
    }

    /// Recomputes the reply to the increment in `delta` after other replicas' versions were merged: the counter's current value,
    /// minus the increments that this node made later. Returns `None` if the counter has since been deleted by a command that saw
    /// this increment.
    fn recompute_counter_reply(&self, delta: &Delta) -> Option<Reply> {
        let [(row, change)] = delta.rows.as_slice() else {
            return None;
        };
        let is_share = |version: &&Version| matches!(version.payload, Payload::Share(_));
        let mine = change.new.iter().find(is_share)?;
        let (name, then) = counter_share_of(mine).filter(|(_, share)| !share.is_decimal())?;
        let cell = self
            .core
            .replica
            .reader()
            .read_cell(delta.region, row)
            .ok()?;
        let mut runs = cell.versions().iter().filter_map(counter_share_of);
        let now = runs.find(|(run, _)| *run == name).map(|(_, run)| run.sum)?;
        let key = RowKey::decode(row.clone()).ok()?.key;
        let now_ms = self.core.env.now_ms();
        let read = |view: &mut View| view.string_bytes(&key);
        let shown = self
            .core
            .replica
            .with_region_view(delta.region, now_ms, read)
            .ok()??;
        let shown = i128::from(redynamo_base::num::parse_i64(&shown)?);
        i64::try_from(shown - (now - then.sum)).ok().map(Reply::Int)
    }

    /// Resends the delta under another term. Concurrent versions that conflict resolution decided to keep are marked as seen, so
    /// that owners stop reporting them as conflicts.
    fn replicate_again(
        &self,
        slots: &ReplicaSlots,
        attempt: &ReplicationAttempt,
        options: SendOptions,
        reply: Option<Reply>,
    ) -> ReplicationAttempt {
        let fan_out = &attempt.fan_out;
        let term = options.term.unwrap_or(attempt.term);
        let mut delta = fan_out.delta().clone();
        let conditional = fan_out.is_conditional_write();
        if conditional {
            self.mark_local_siblings_as_seen(&mut delta);
        }
        let region = delta.region;
        let delta_sender = &self.delta_sender;
        let mut fan_out = delta_sender.start_fan_out(slots, delta, options, conditional);
        // Count this node towards the quorum once the delta is committed here. The delta is already in the commit queue, so
        // waiting for the queue's last ticket suffices.
        let ticket = self.core.replica.committer().last_submitted();
        delta_sender.add_local_commit_as_ack(&mut fan_out, slots, ticket);
        delta_sender.mark_if_deposed(region, term, &mut fan_out);
        ReplicationAttempt {
            reply: reply.unwrap_or_else(|| attempt.reply.clone()),
            term,
            fan_out,
            ..*attempt
        }
    }

    /// Adds to `delta.kept` the other versions that this replica now has in the delta's rows. Replicas then treat them as seen by
    /// the write, and do not report them as conflicts.
    fn mark_local_siblings_as_seen(&self, delta: &mut Delta) {
        for (row, change) in &delta.rows {
            let Ok(cell) = self.core.replica.reader().read_cell(delta.region, row) else {
                continue;
            };
            let own = |dot: &Dot| change.new.iter().any(|version| version.dot == *dot);
            let is_unlisted = |dot: &Dot| !own(dot) && !delta.kept.contains(dot);
            let known: Vec<Dot> = cell.dots().filter(is_unlisted).collect();
            delta.kept.extend(known);
        }
    }

    /// Undoes a write that had a conflict, and runs its command again. Both happen in one draft, and so commit atomically.
    fn undo_and_rerun_write(
        &self,
        writing: &WriteInProgress,
        slots: &ReplicaSlots,
        attempt: &ReplicationAttempt,
        term: Term,
    ) -> Result<ReplicationAttempt, WriteError> {
        let former = attempt.fan_out.delta();
        // Discard the keyspace events of this evaluation, because the command's first evaluation has already published them.
        let change = |draft: &mut Draft| {
            draft.set_replica_backing(self.classify_write_quorum(former.region, slots));
            let answer =
                self.evaluator
                    .run_write(&writing.task, draft, &mut PendingEffects::default());
            self.evaluator.issue_dot_for_removals(draft);
            answer
        };
        let under = SendOptions::without_stand_in_conflict_check(Some(term));
        let (replica, delta_sender) = (&self.core.replica, &self.delta_sender);
        let replicate =
            Some(|delta, conditional| delta_sender.start_fan_out(slots, delta, under, conditional));
        let now = self.core.env.now_ms();
        let again: Result<_, CommandError> = if writing.abandoned {
            // The client has stopped waiting for this write, so do not evaluate it again. This error causes the first attempt to
            // be undone below.
            Err(CommandError::from("ERR given up"))
        } else {
            replica.retry_update(former.region, now, former, change, replicate)
        };
        let outcome = again
            .as_ref()
            .map_or_else(CommandError::outcome, |_| CommandOutcome::Done);
        let (reply, commit) = match again {
            Ok(done) => done,
            // Running the command again failed. Its first attempt must still be undone, so replace that attempt with an empty
            // change.
            Err(error) => {
                let nothing = |_: &mut Draft| Ok::<(), Fault>(());
                let now = self.core.env.now_ms();
                let ((), commit) =
                    replica.retry_update(former.region, now, former, nothing, replicate)?;
                (error.into_reply(), commit)
            }
        };
        let (_, again) =
            self.track_replication_of_commit(writing.region, slots, term, reply, commit);
        let again = again.ok_or(WriteError::NothingToWithdraw)?;
        Ok(ReplicationAttempt {
            outcome,
            took_sums: attempt.took_sums | again.took_sums,
            ..again
        })
    }
}

/// Returns whether a change deletes versions without writing a new value.
fn is_pure_delete(change: &RowChange) -> bool {
    let leaves_counter_tombstone =
        |version: &Version| matches!(version.payload, Payload::CounterTombstone(_));
    !change.superseded.is_empty() && change.new.iter().all(leaves_counter_tombstone)
}

/// Returns whether a client's causal context defines what the command replaces, as in `DYNAMO PUT` and `DYNAMO DEL`. False for
/// internal commands.
fn has_client_causal_context(writing: &WriteInProgress) -> bool {
    writing.task.spec.has(Mark::NamesContext)
}

fn supersedes_any_version(delta: &Delta) -> bool {
    delta.rows.iter().any(|it| !it.1.superseded.is_empty())
}

fn new_versions(delta: &Delta) -> impl Iterator<Item = &Version> {
    delta.rows.iter().flat_map(|(_, change)| &change.new)
}
