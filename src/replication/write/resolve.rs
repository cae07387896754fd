//! Conflict resolution.
//!
//! If a replica reports a later term or a conflicting version, the write's reply is delayed (see rule 7 (terms)). The coordinator
//! claims a new term if needed, reads the rows again, and decides:
//!
//! - No concurrent version exists: the reply stands, and the delta is resent. The exception is a reply that depends on a replaced
//!   value, which another coordinator may already have overwritten and deleted.
//! - The write only incremented a counter: increments never conflict, but the reply is recomputed.
//! - A concurrent version exists: the write is withdrawn and the command is evaluated again, in one draft.
//!
//! If a conditional write has been overwritten meanwhile, its outcome is unknown. A deletion cannot be withdrawn: see
//! [`UnfencedWriter::judge_taken`].
//!
//! A command is never evaluated again after its timeout. Its write keeps replicating for a while, and is withdrawn if another
//! coordinator wrote concurrently. Terms are compared before and after the rows are read, because a conflict may be reported
//! before the later term is.

use tokio::time::Instant;

use super::fan_out::Under;
use super::strict::{Gone, KnownTerms, remembered};
use super::write_error::WriteError;
use super::{Attempt, UnfencedWriter, Writing};
use crate::base::id::{Region, Term};
use crate::causality::counter::share_of;
use crate::causality::{Dot, Payload, RowChange, Version};
use crate::cluster::view::ReplicaSlots;
use crate::commands::CommandError;
use crate::commands::core::handling::Mark;
use crate::commands::core::outcome::CommandOutcome;
use crate::metrics;
use crate::model::{Delta, Draft, Fault, RowKey, WriteOutcome};
use crate::replication::pubsub::events::Noted;
use crate::replication::scripts::{script, transaction};
use crate::replication::trace::{self, Step};
use crate::resp::Reply;

/// The maximum number of tries to resolve a write's conflict after its deadline. Each try extends the deadline, so without this
/// limit the write might never time out.
const LATE_TRIES: u32 = 3;

/// The decision about a write that met a conflict or a later term.
enum Judgement {
    /// The write and its reply remain valid.
    Stands,
    /// The write remains valid, with this corrected reply.
    Replies(Reply),
    /// The write must be withdrawn and evaluated again.
    Again,
    /// The outcome cannot be determined.
    Unknown,
}

impl UnfencedWriter {
    /// Resolves a write's conflict with a concurrent write, or fails if the deadline has passed. While a large operation makes
    /// progress in the region, the first `LATE_TRIES` tries may run past the deadline.
    pub(super) async fn resolve_in_time(
        &self,
        writing: &Writing,
        attempt: &mut Attempt,
        tried: u32,
    ) -> Result<(), WriteError> {
        let region = Some(writing.region);
        let has_time = Instant::now() <= writing.deadline
            || tried < LATE_TRIES && self.core.progress.later(region).is_some();
        if !has_time {
            return Err(WriteError::Rival);
        }
        trace::note(Step::ResolvesConflict);
        let resolving = Box::pin(self.resolve_conflict(writing, attempt, tried));
        let resolved = self
            .core
            .progress
            .timeout_at(region, writing.deadline, resolving);
        resolved.await.unwrap_or(Err(WriteError::Rival))
    }

    /// Handles a write for which a replica reported a later term or a conflicting version: takes over as coordinator, and
    /// replaces `attempt` with a new one. `tried` is the number of earlier calls for this write.
    async fn resolve_conflict(
        &self,
        writing: &Writing,
        attempt: &mut Attempt,
        tried: u32,
    ) -> Result<(), WriteError> {
        let region = writing.region;
        let deposed = attempt.fan_out.deposed();
        let conflicts = attempt.fan_out.conflicts().to_vec();
        // A node that takes over first waits for the previous coordinator's large writes. If another node is competing for the
        // term, stop counting this write as in progress, or each node could wait for the other.
        if deposed.is_some() || self.core.replica.terms().latest(region.partition) != attempt.term {
            attempt.fan_out.release_term();
        }
        if deposed.is_some() {
            metrics::DEPOSALS.increment();
            // Back off, so that two coordinators do not depose each other in lockstep.
            self.terms.step_back(tried).await;
        } else {
            metrics::CONFLICTS.increment();
        }
        let (term, _) = self.take_over(writing, deposed, &conflicts).await?;
        if term != attempt.term {
            // This node's term has changed since it sent the write. Another node may have coordinated between the two terms, so
            // treat the write as that of a deposed coordinator.
            attempt.fan_out.depose(term);
        }
        let replica_slots = self.core.view.load().replica_slots(region);
        let outcome =
            self.core
                .replica
                .outcome(region, attempt.fan_out.delta(), self.core.env.now_ms())?;
        // Record the write under the new term only if it is still the row's sole value. If it has a sibling, it keeps its
        // original term, since the sibling may have been acknowledged under a later one.
        let stands = outcome == WriteOutcome::Stands
            || outcome == WriteOutcome::Contested && term == attempt.term;
        let exact = stands && self.is_exact(writing);
        let under = Under {
            term: Some(term),
            stand_ins_check: false,
            exact,
        };
        let is_built_on = match wrote_runs(writing, attempt) {
            Some(dots) => self.is_built_on(region, &dots, attempt.term).await,
            None => false,
        };
        *attempt = match self.judge(writing, attempt, outcome, is_built_on, tried) {
            Judgement::Stands => self.replicated_again(&replica_slots, attempt, under, None),
            Judgement::Replies(reply) => {
                self.replicated_again(&replica_slots, attempt, under, Some(reply))
            }
            Judgement::Again if Instant::now() > writing.deadline && !writing.abandoned => {
                return Err(WriteError::Rival);
            }
            Judgement::Again => self.evaluate_again(writing, &replica_slots, attempt, term)?,
            Judgement::Unknown => return Err(WriteError::Replaced),
        };
        Ok(())
    }

    /// Returns whether this write uses a strict quorum of at least the configured W, so that every later coordinator will see it
    /// once it is acknowledged. Returns false for a write with a client-supplied causal context, because its siblings must be
    /// kept.
    pub(super) fn is_exact(&self, writing: &Writing) -> bool {
        let Writing { region, need, .. } = writing;
        let set = self
            .core
            .view
            .load()
            .ring
            .owner_count(*region)
            .min(self.core.quorums.write_of(region.db).into());
        need.strict && need.replicas >= set && !names_its_context(writing)
    }

    /// Returns whether a coordinator with a term later than `term` has seen these dots. Also returns true if that cannot be
    /// determined.
    async fn is_built_on(&self, region: Region, dots: &[Dot], term: Term) -> bool {
        match self.ask_for_terms(region, dots).await {
            KnownTerms::Terms(terms) => terms.iter().any(|later| *later > remembered(term)),
            KnownTerms::Forgotten | KnownTerms::TooFew => true,
        }
    }

    fn judge(
        &self,
        writing: &Writing,
        attempt: &Attempt,
        outcome: WriteOutcome,
        is_built_on: bool,
        tried: u32,
    ) -> Judgement {
        let delta = attempt.fan_out.delta();
        let conditional = attempt.fan_out.is_conditional();
        let strict = self.core.quorums.is_strict(writing.region.db);
        let went_on = supersedes(delta);
        let is_deposed = attempt.fan_out.deposed().is_some();
        let is_awaited_strict = writing.need.strict && !writing.abandoned;
        let gone = self.written.outcome(delta);
        let went_on_for_good =
            attempt.took_sums || delta.rows.iter().any(|(_, change)| removes(change));
        match outcome {
            // The client's context defines what the write replaces, and siblings are an expected result. The write must also keep
            // its dot, which may already be in another client's context.
            _ if names_its_context(writing) => Judgement::Stands,
            // Keep the write if this node was not deposed and has received no new version since it evaluated the command. The
            // conflict is then spurious: a pending owner reported it because of a stale row.
            _ if attempt.fan_out.deposed().is_none()
                && !self
                    .core
                    .replica
                    .has_learned_since(writing.region, attempt.last) =>
            {
                Judgement::Stands
            }
            outcome if transaction::is(writing.task.spec) || script::is(writing.task.spec) => {
                judge_transaction(writing, attempt, outcome)
            }
            _ if delta.only_shares() && is_awaited_strict => {
                self.judge_strict_increment(attempt, is_built_on, tried)
            }
            _ if delta.only_shares() => self
                .count_again(delta)
                .map_or(Judgement::Stands, Judgement::Replies),
            _ if went_on_for_good && conditional => self.judge_taken(writing, attempt, outcome),
            // While this node was deposed, another coordinator may have replaced and then deleted the value that this write
            // modified. That cannot be detected, so reply `UNKNOWN` rather than with a result computed from a deleted value.
            WriteOutcome::Stands if conditional && went_on && is_awaited_strict && is_deposed => {
                Judgement::Unknown
            }
            WriteOutcome::Stands => Judgement::Stands,
            WriteOutcome::Replaced if is_awaited_strict && gone != Gone::Replaced => match gone {
                Gone::Removed => Judgement::Again,
                _ => Judgement::Unknown,
            },
            // The written value is no longer in the row. This node cannot tell whether a later write replaced it, or a new
            // coordinator discarded it for its outdated term. Report an unknown outcome: if a discarded write were acknowledged,
            // the client could then read an older value.
            WriteOutcome::Replaced
                if !writing.abandoned
                    && is_deposed
                    && self.is_exact(writing)
                    && sets_strings(delta) =>
            {
                Judgement::Unknown
            }
            WriteOutcome::Replaced if !is_awaited_strict || !conditional => Judgement::Stands,
            WriteOutcome::Replaced => Judgement::Unknown,
            // Keep this write and the competing one as siblings. Undoing this write would also lose the value that it replaced,
            // which may have been acknowledged and which the competing write may never have seen. Report an unknown outcome if a
            // later coordinator, or a client reading from stand-ins, may have seen another result.
            WriteOutcome::Contested if conditional && went_on => {
                if strict && !is_deposed || !is_awaited_strict {
                    Judgement::Stands
                } else {
                    Judgement::Unknown
                }
            }
            WriteOutcome::Contested => Judgement::Again,
        }
    }

    /// Decides the outcome of a strict increment that met a conflict or a later term. No two increments may return the same
    /// number, so recomputing the reply is not always safe: it could equal the reply to a later increment that already includes
    /// this one.
    fn judge_strict_increment(
        &self,
        attempt: &Attempt,
        is_built_on: bool,
        tried: u32,
    ) -> Judgement {
        let delta = attempt.fan_out.delta();
        let last = attempt.last;
        // Recompute the counter's value for the reply first, and only then check the rows for concurrent writes. In the opposite
        // order, the reply could include an increment that the check had not seen.
        let counted = self.count_again(delta);
        let mut has_rival = false;
        let mut is_overtaken = false;
        for (row, change) in &delta.rows {
            let Ok(cell) = self.core.replica.reader().cell(delta.region, row) else {
                return Judgement::Unknown;
            };
            is_overtaken |= change
                .new
                .iter()
                .any(|own| cell.dots().all(|dot| dot != own.dot));
            for version in cell.versions() {
                if version.dot.actor == last.actor && matches!(version.payload, Payload::Share(_)) {
                    is_overtaken |= version.dot.counter > last.counter;
                } else {
                    // Detect a concurrent version that the increment's reply does not account for. On a retry, assume that any
                    // version may be one, because `delta.kept` may by then list versions that the command never saw.
                    has_rival |= tried > 0 || !delta.kept.contains(&version.dot);
                }
            }
        }
        if is_built_on || has_rival && is_overtaken {
            Judgement::Unknown
        } else if has_rival {
            counted.map_or(Judgement::Unknown, Judgement::Replies)
        } else {
            Judgement::Stands
        }
    }

    /// Decides the outcome of a conflicting write that removed data, such as a counter's sum or the source of a rename. Running
    /// it again would not find that data. It is also unknown whether a concurrent value came before the removal or after it, so
    /// with a strict quorum a doubtful case yields `UNKNOWN`.
    fn judge_taken(
        &self,
        writing: &Writing,
        attempt: &Attempt,
        outcome: WriteOutcome,
    ) -> Judgement {
        let delta = attempt.fan_out.delta();
        let only_removes = delta.rows.iter().all(|(_, change)| removes(change));
        let left = outcome == WriteOutcome::Contested || self.has_left_something(delta);
        if writing.abandoned {
            Judgement::Stands
        } else if writing.need.strict {
            if left || outcome == WriteOutcome::Replaced || attempt.fan_out.deposed().is_some() {
                Judgement::Unknown
            } else {
                Judgement::Stands
            }
        } else if left && only_removes && !attempt.took_sums {
            // Repeat the deletion to remove the versions that it had not seen. Concurrent increments are treated as happening
            // after the deletion.
            Judgement::Again
        } else {
            Judgement::Stands
        }
    }

    /// Returns whether a row that `delta` deletes still holds a concurrent version, which the deleting command had not seen.
    fn has_left_something(&self, delta: &Delta) -> bool {
        let now = self.core.env.now_ms();
        delta
            .rows
            .iter()
            .filter(|(_, change)| removes(change))
            .any(|(row, change)| {
                let cell = self.core.replica.reader().cell(delta.region, row);
                cell.is_ok_and(|cell| delta.conflicts(change, &cell, now))
            })
    }

    /// Recomputes the reply to the increment in `delta` after other replicas' versions were merged: the counter's current value,
    /// minus the increments that this node made later. Returns `None` if the counter has since been deleted by a command that saw
    /// this increment.
    fn count_again(&self, delta: &Delta) -> Option<Reply> {
        let [(row, change)] = delta.rows.as_slice() else {
            return None;
        };
        let mine = change
            .new
            .iter()
            .find(|version| matches!(version.payload, Payload::Share(_)))?;
        let (name, then) = share_of(mine)?;
        let cell = self.core.replica.reader().cell(delta.region, row).ok()?;
        let mut runs = cell.versions().iter().filter_map(share_of);
        let now = runs.find(|(run, _)| *run == name).map(|(_, run)| run.sum)?;
        let key = RowKey::decode(row.clone()).ok()?.key;
        let shown = self
            .core
            .replica
            .view(delta.region, self.core.env.now_ms(), |view| view.text(&key))
            .ok()??;
        let shown = i128::from(crate::base::num::parse_i64(&shown)?);
        i64::try_from(shown - (now - then.sum)).ok().map(Reply::Int)
    }

    /// Resends the delta under another term. Concurrent versions that conflict resolution decided to keep are marked as seen, so
    /// that owners stop reporting them as conflicts.
    fn replicated_again(
        &self,
        replica_slots: &ReplicaSlots,
        attempt: &Attempt,
        under: Under,
        reply: Option<Reply>,
    ) -> Attempt {
        let fan_out = &attempt.fan_out;
        let term = under.term.unwrap_or(attempt.term);
        let mut delta = fan_out.delta().clone();
        let conditional = fan_out.is_conditional();
        if conditional {
            self.keep_what_is_known(&mut delta);
        }
        let region = delta.region;
        let mut fan_out = self
            .replicator
            .start_fan_out(replica_slots, delta, under, conditional);
        // Count this node towards the quorum once the delta is committed here. The delta is already in the commit queue, so
        // waiting for the queue's last ticket suffices.
        self.replicator.commit_here(
            &mut fan_out,
            replica_slots,
            self.core.replica.committer().last(),
        );
        self.replicator.doubt_if_deposed(region, term, &mut fan_out);
        Attempt {
            reply: reply.unwrap_or_else(|| attempt.reply.clone()),
            term,
            fan_out,
            ..*attempt
        }
    }

    /// Adds to `delta.kept` the other versions that this replica now has in the delta's rows. Replicas then treat them as seen by
    /// the write, and do not report them as conflicts.
    fn keep_what_is_known(&self, delta: &mut Delta) {
        for (row, change) in &delta.rows {
            let Ok(cell) = self.core.replica.reader().cell(delta.region, row) else {
                continue;
            };
            let own = |dot: &Dot| change.new.iter().any(|version| version.dot == *dot);
            let known: Vec<Dot> = cell
                .dots()
                .filter(|dot| !own(dot) && !delta.kept.contains(dot))
                .collect();
            delta.kept.extend(known);
        }
    }

    /// Undoes a write that had a conflict, and runs its command again. Both happen in one draft, and so commit atomically.
    fn evaluate_again(
        &self,
        writing: &Writing,
        replica_slots: &ReplicaSlots,
        attempt: &Attempt,
        term: Term,
    ) -> Result<Attempt, WriteError> {
        let former = attempt.fan_out.delta();
        let call = writing.task.call();
        // Discard the keyspace events of this evaluation, because the command's first evaluation has already published them.
        let change = |draft: &mut Draft| {
            draft.set_backing(self.backing(former.region, replica_slots));
            let answer =
                self.evaluator
                    .change(&call, writing.command, draft, &mut Noted::default());
            self.evaluator.mark_removals(draft);
            answer
        };
        let under = Under {
            term: Some(term),
            stand_ins_check: false,
            exact: self.is_exact(writing),
        };
        let (replica, replicator) = (&self.core.replica, &self.replicator);
        let replicate_under = |under| {
            Some(move |delta, conditional| {
                replicator.start_fan_out(replica_slots, delta, under, conditional)
            })
        };
        let now = self.core.env.now_ms();
        let again: Result<_, CommandError> = if writing.abandoned {
            // The client has stopped waiting for this write, so do not evaluate it again. This error causes the first attempt to
            // be undone below.
            Err(CommandError::from("ERR given up"))
        } else {
            replica.update_again(former.region, now, former, change, replicate_under(under))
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
                let replicate = replicate_under(Under::plain(Some(term)));
                let now = self.core.env.now_ms();
                let ((), commit) =
                    replica.update_again(former.region, now, former, nothing, replicate)?;
                (error.into_reply(), commit)
            }
        };
        let again = self
            .attempted(writing.region, replica_slots, term, reply, commit)
            .1;
        let again = again.ok_or(WriteError::NothingToWithdraw)?;
        Ok(Attempt {
            outcome,
            took_sums: attempt.took_sums | again.took_sums,
            ..again
        })
    }
}

/// Returns the dots of a strict increment whose client is still waiting, so that the caller can check whether a later coordinator
/// has seen them. Returns `None` for other writes.
fn wrote_runs(writing: &Writing, attempt: &Attempt) -> Option<Vec<Dot>> {
    let delta = attempt.fan_out.delta();
    let new = || new_versions(delta).map(|version| version.dot).collect();
    (writing.need.strict && !writing.abandoned && delta.only_shares()).then(new)
}

/// Returns whether a delta writes a string value. A new coordinator may discard a deposed coordinator's string values, but none
/// of its other changes.
fn sets_strings(delta: &Delta) -> bool {
    let is_value = |version: &Version| matches!(version.payload, Payload::Value(_));
    delta
        .rows
        .iter()
        .any(|(row, change)| RowKey::is_head(row) && change.new.iter().any(is_value))
}

/// Returns whether a change deletes versions without writing a new value.
fn removes(change: &RowChange) -> bool {
    let leaves_counter_tombstone =
        |version: &Version| matches!(version.payload, Payload::CounterTombstone(_));
    !change.superseded.is_empty() && change.new.iter().all(leaves_counter_tombstone)
}

/// Returns whether a client's causal context defines what the command replaces, as in `DYNAMO PUT` and `DYNAMO DEL`. False for
/// internal commands.
fn names_its_context(writing: &Writing) -> bool {
    writing.task.spec.has(Mark::NamesContext)
}

/// Decides how to resolve a transaction's write conflict. The transaction is never evaluated again if it incremented a counter,
/// since the increment would count twice. Nor is it if it both read and overwrote data: a second run might write other keys, and
/// the values that the first overwrote would be lost. If it read data and this node was deposed, its reply is unreliable, since
/// the new coordinator may have deleted that data.
fn judge_transaction(writing: &Writing, attempt: &Attempt, outcome: WriteOutcome) -> Judgement {
    let delta = attempt.fan_out.delta();
    let went_on = attempt.took_sums || supersedes(delta);
    let counts = new_versions(delta).any(|version| share_of(version).is_some());
    let conditional = attempt.fan_out.is_conditional();
    match outcome {
        WriteOutcome::Stands if !(counts || conditional && attempt.fan_out.deposed().is_some()) => {
            Judgement::Stands
        }
        WriteOutcome::Contested if !(counts || went_on && conditional) => Judgement::Again,
        _ if writing.abandoned || !writing.need.strict => Judgement::Stands,
        _ => Judgement::Unknown,
    }
}

fn supersedes(delta: &Delta) -> bool {
    delta.rows.iter().any(|it| !it.1.superseded.is_empty())
}

fn new_versions(delta: &Delta) -> impl Iterator<Item = &Version> {
    delta.rows.iter().flat_map(|(_, change)| &change.new)
}
