//! Commits an evaluated step, and replies to its tasks.

use std::collections::BTreeMap;
use std::vec::IntoIter;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use tokio::time::Instant;

use super::evaluate::StepEvaluation;
use super::open_rounds::JoinOutcome;
use super::try_state::CrossNodeStep;
use crate::shared::effects::PendingEffects;
use crate::shared::wrote::CommandWrites;
use crate::step::consensus::resend;
use crate::step::entry;
use crate::step::locks::KeyLockMode;
use crate::step::rounds::on_draft;
use crate::step::two_phase::runner::CrossNodeStepError;
use crate::{CommandResult, Task};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::invariant::{check, enforce};
use redynamo_base::sort::set_of;
use redynamo_causality::Dot;
use redynamo_commands::Answer;
use redynamo_model::PartChanges;
use redynamo_model::changed_keys::use_dots_up_to;
use redynamo_model::intent::IntentPart;

impl CrossNodeStep<'_> {
    /// Ends a step that has changed nothing.
    pub(super) async fn confirm_reads(
        &mut self,
        evaluated: StepEvaluation,
    ) -> Result<CommandResult, CrossNodeStepError> {
        self.keep_hot_rows(&evaluated.changes);
        self.round = None;
        self.runner.confirm_locks_held().await?;
        self.publish_effects();
        Ok(self.reply_to_tasks(evaluated, Vec::new().into_iter()))
    }

    /// Publishes the effects of a step that has committed, or changed nothing.
    fn publish_effects(&mut self) {
        self.noted
            .drain(..)
            .for_each(|it| self.across.consensus.publisher.publish_effects(it));
    }

    /// Returns the writes of the joined tasks, and then those of the first. That may flush a database, so it gets them all.
    fn writes_of_tasks(&mut self, dots: &[(Region, Dot)]) -> IntoIter<CommandWrites> {
        let partitions = self.across.replica.partitions();
        let joined = self.joined.iter().zip(self.noted.iter_mut().skip(1));
        let own = joined.map(|(joined, effects)| {
            let keys = joined.task.key_ids().iter();
            let written = &mut effects.script_partitions;
            written.add(keys.map(|key| key.region(partitions).partition));
            written.select(dots.iter().copied())
        });
        Vec::from_iter(own.chain([dots.to_vec().into()])).into_iter()
    }

    /// Replies to the joined tasks, and returns the result of the first.
    fn reply_to_tasks(
        &mut self,
        evaluated: StepEvaluation,
        mut writes: IntoIter<CommandWrites>,
    ) -> CommandResult {
        for (joined, answer) in self.joined.drain(..).zip(evaluated.joined_answers) {
            let finished = Box::new(result_of(&joined.task, answer, writes.next()));
            joined.end(JoinOutcome::Finished(finished));
        }
        result_of(self.task, evaluated.answer, writes.next_back())
    }

    /// Returns for each task whether its reply waits until the clients that are blocked on `fed` are served. A woken client's own
    /// command does not, because the others wait for it.
    fn which_tasks_have_fed(&self, fed: &[Bytes]) -> Vec<bool> {
        let is_any_fed = fed
            .iter()
            .any(|head| self.runner.rows.awaited.contains(head));
        let has_fed = |(task, effects): (&Task, &PendingEffects)| match task.spec.waits {
            Some(_) => self.may_feed_blocked_clients(task),
            None => {
                effects.has_written_awaited_key || task.is_plain_command() || self.joined.is_empty()
            }
        };
        self.tasks()
            .zip(&self.noted)
            .map(|it| is_any_fed && has_fed(it))
            .collect()
    }

    pub(super) async fn commit(
        &mut self,
        mut evaluated: StepEvaluation,
    ) -> Result<CommandResult, CrossNodeStepError> {
        let (across, task, in_progress) = (self.across, self.task, self.extend_timeouts_if_large());
        let (mut deltas, mut replies) = (Vec::new(), BTreeMap::<NodeId, BytesMut>::new());
        for (region, mut changes) in std::mem::take(&mut evaluated.changes) {
            let (term, dots) = self
                .runner
                .rows
                .regions
                .get(&region)
                .ok_or(CrossNodeStepError::Aborted)?;
            let dot = |counter| Dot::new(dots.last.actor, counter);
            let reserved = self.runner.rows.reserved.get(&region).copied().unwrap_or(0);
            enforce!(
                changes.1 <= dots.last.counter + reserved,
                "a step uses dots that it has not reserved"
            );
            use_dots_up_to(dot(dots.last.counter + reserved), &mut changes);
            let (changed, counter) = changes;
            check!(
                self.plan.mode == KeyLockMode::Exclusive
                    && changed.iter().all(|it| self.plan.heads.contains(&it.head)),
                "a step changes a key that it has not locked"
            );
            let part = PartChanges {
                region,
                actor: dots.last.actor,
                counters: dots.last.counter + 1..=counter,
                keys: changed,
            };
            let mut delta = part.to_delta();
            if self.runner.rows.listings.flushed.contains(&region.db) && !dots.clock.is_empty() {
                delta.clear = Some(dots.clock.clone());
                // Beside a range tombstone, `first` would name a dot that no version has.
                delta.first.take_if(|_| !part.keys.is_empty());
            }
            deltas.push((
                IntentPart {
                    region,
                    term: *term,
                    dot: dot(counter),
                },
                delta,
            ));
            if !self.hot.is_empty() {
                evaluated.changes.insert(region, (part.keys, counter));
            }
        }
        let coordinator = |home: Region| {
            self.runner
                .coordinators
                .get(&home)
                .copied()
                .ok_or(CrossNodeStepError::Aborted)
        };
        let first = replies.entry(coordinator(self.home)?).or_default();
        let messages =
            across
                .consensus
                .publisher
                .take_messages_for_intent(&mut self.noted, first, &|| {
                    across.consensus.next_step_or_attempt_id()
                });
        resend::append_recoverable_reply(task, &evaluated.answer, first);
        for (joined, answer) in self.joined.iter().zip(&evaluated.joined_answers) {
            resend::append_recoverable_reply(
                &joined.task,
                answer,
                replies.entry(coordinator(joined.home)?).or_default(),
            );
        }
        let intent_of = |region| {
            (
                self.runner.coordinators.get(&region),
                across.core.view.load().owner_set_key(region),
            )
        };
        let is_divisible = self.locks_single_keys()
            && self
                .tasks()
                .all(|it| entry::is_divisible(&across.core, it, None, intent_of));
        let mut packed = self
            .runner
            .group_deltas_into_intents(deltas, replies, is_divisible)?;
        let is_large = in_progress.is_some();
        drop(in_progress);

        let proposed = Instant::now();
        self.runner.prepare(&mut packed).await?;
        self.keep_hot_rows(&evaluated.changes);
        let mut fed = std::mem::take(&mut evaluated.heads);
        let is_blocking = self.tasks().all(|it| it.spec.waits.is_some());
        if is_blocking {
            let targets = self
                .tasks()
                .flat_map(|it| it.rows_that_may_unblock_clients(fed.clone()));
            fed = set_of(targets).into_iter().collect();
        }
        let have_fed = self.which_tasks_have_fed(&fed);
        let mut writes = self.writes_of_tasks(&packed.dots);
        across.consensus.publisher.publish_batch(&messages);
        self.publish_effects();
        if !self.dots.comes_with_rows() || is_large || !self.runner.may_reply_before_apply(&packed)
        {
            self.round = None;
            self.runner.commit(&packed, &fed, is_blocking).await?;
            return Ok(self.reply_to_tasks(evaluated, writes));
        }
        let served = self
            .runner
            .commit_in_background(&fed, is_blocking)
            .boxed()
            .shared();
        self.round = None;
        // Blocked clients need the keys first.
        if !self.hot.is_empty() && !have_fed.contains(&true) {
            self.expect_next_round(proposed.elapsed());
        }
        for ((joined, answer), has_fed) in self
            .joined
            .drain(..)
            .zip(evaluated.joined_answers)
            .zip(&have_fed[1..])
        {
            let finished =
                JoinOutcome::Finished(Box::new(result_of(&joined.task, answer, writes.next())));
            if *has_fed {
                across
                    .core
                    .env
                    .spawn(served.clone().map(|()| joined.end(finished)).boxed());
            } else {
                joined.end(finished);
            }
        }
        if have_fed[0] {
            served.await;
        }
        Ok(result_of(task, evaluated.answer, writes.next_back()))
    }
}

fn result_of(task: &Task, answer: Answer, writes: Option<CommandWrites>) -> CommandResult {
    CommandResult {
        wrote: writes.filter(|_| answer.is_ok()).unwrap_or_default(),
        ..on_draft::answer_to_result(task, answer)
    }
}
