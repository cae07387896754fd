//! Evaluates the tasks of a step over the rows that it has fetched so far.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::dot_supply::DotSupply;
use super::open_rounds::JoinOutcome;
use super::try_state::CrossNodeStep;
use crate::Task;
use crate::shared::effects::PendingEffects;
use crate::shared::evaluator::KeyFacts;
use crate::shared::hooks::ScriptRows;
use crate::step::predictions::footprints::DotsOfKeys;
use crate::step::rounds::on_draft;
use redynamo_base::id::{Region, Term};
use redynamo_base::sort::set_of;
use redynamo_causality::Moment;
use redynamo_commands::{Answer, CommandError};
use redynamo_model::RegionChanges;
use redynamo_model::changed_keys::ensure_changes_have_dot;
use redynamo_model::{Draft, Fault, RowKey, RowSource};

/// A number of dots for each region.
pub(super) type DotCounts = BTreeMap<Region, u64>;

pub(super) enum Evaluated {
    Complete(StepEvaluation),
    /// The tasks must run again: with further rows, or without a failed task. So far they have used these dots.
    Incomplete(DotCounts),
}

/// The replies and the changes of tasks that ran without needing further rows to be fetched.
pub(super) struct StepEvaluation {
    pub(super) answer: Answer,
    pub(super) joined_answers: Vec<Answer>,
    pub(super) changes: BTreeMap<Region, RegionChanges>,
    /// The head rows of the changed collections.
    pub(super) heads: Vec<Bytes>,
}

impl CrossNodeStep<'_> {
    /// Runs the tasks on the rows fetched so far.
    pub(super) fn run_tasks_on_fetched_rows(&mut self, moment: Moment) -> Result<Evaluated, Fault> {
        let (across, task, _in_progress) =
            (self.across, self.task, self.extend_timeouts_if_large());
        let locks_single_keys = self.locks_single_keys();
        self.discard_effects();
        let arguments = self.tasks().map(|it| it.args.len()).sum();
        self.runner
            .rows
            .begin_evaluation(self.runner.number, 1 + self.joined.len(), arguments);
        let region = Region {
            db: task.db,
            ..self.home
        };
        let context = self.runner.rows.lock_region(region, moment)?;
        let offsets = self.runner.rows.digest_offsets.clone();
        let awaited = self.runner.rows.awaited.clone();
        let reapable = self.runner.rows.reapable.clone();
        let lost_copies = &across.consensus.lost_copies;
        let fencing = lost_copies.fencing_of_step(self.runner.rows.has_undecided_steps);
        let draft = Draft::new(
            &mut self.runner.rows,
            across.replica.causal_context_sealer(),
            context,
        );
        let mut draft = draft.allow_any_region(task.selectable_database_count(&across.core));
        draft.editor().set_fencing(fencing);
        draft
            .editor()
            .set_may_be_partitioned(across.core.view.load().may_be_partitioned());
        let is_awaited = |db, key: &Bytes| awaited.contains(&RowKey::head(db, key));
        let facts = KeyFacts {
            digest_offset: &|head| offsets.get(head).copied().unwrap_or(0),
            is_awaited: (!awaited.is_empty()).then_some(&is_awaited),
            has_missing_rows: locks_single_keys,
            script_rows: ScriptRows::Fetched {
                time_ms: self.script_time_ms,
            },
        };
        let tasks = [task]
            .into_iter()
            .chain(self.joined.iter().map(|it| &it.task));
        self.noted
            .resize_with(1 + self.joined.len(), PendingEffects::default);
        let mut answers = Vec::new();
        let mut performed = on_draft::evaluate_round(
            &across.rounds,
            tasks,
            (&mut draft, &mut self.noted),
            &facts,
            &mut answers,
        );
        self.noted
            .truncate(answers.len() + usize::from(performed.is_err()));
        let is_stopped = |it: &Answer| matches!(it, Err(CommandError::Fault(Fault::Stopped)));
        let stopped_at = answers.iter().position(is_stopped);
        let failed_at = stopped_at.or(performed.is_err().then_some(answers.len()));
        if let (Ok(()), Some(effects)) = (&performed, self.noted.first_mut()) {
            performed = across
                .consensus
                .publisher
                .delete_accessed_expired_keys(&mut draft, effects, |region| {
                    reapable.contains(&region)
                })
                .map_err(CommandError::from);
        }
        let heads = draft
            .working_set()
            .changed_collection_head_keys()
            .cloned()
            .collect();
        let (mut changes, mut counters) = (BTreeMap::new(), BTreeMap::new());
        if performed.is_err() {
            drop(draft);
            self.runner.rows.listings.flushed.clear();
            self.discard_effects();
        } else if draft.missing_row_count() > 0 {
            // A guessed row has the dots of another key, so changes of it would mean nothing.
            counters = draft.into_last_counters();
        } else {
            changes = draft.into_changes_by_region();
            counters.extend(last_counters(&changes));
        }
        if performed.is_ok() {
            self.dismiss_joined_from(answers.len() - 1);
        }
        let rows = &mut self.runner.rows;
        // A failed task's changes cannot be removed from the draft, so the others are evaluated again without it.
        let needs_listing = !rows.listings.databases_with_cache_misses().is_empty();
        if !self.joined.is_empty()
            && (needs_listing || performed.is_err() && rows.missing.is_empty())
        {
            rows.listings = Default::default();
            match failed_at {
                Some(at @ 1..) => self.joined.remove(at - 1).end(JoinOutcome::Excluded),
                _ => self.dismiss_joined_from(0),
            }
            return Ok(Evaluated::Incomplete(DotCounts::new()));
        }
        let rows = &self.runner.rows;
        if !rows.missing.is_empty() || needs_listing {
            return Ok(Evaluated::Incomplete(self.used_dots(counters)));
        }
        if stopped_at.is_some() {
            return Err(Fault::Stopped);
        }
        let answer = performed.and_then(|()| answers.remove(0));
        for (region, (_, dots)) in &rows.regions {
            if rows.listings.flushed.contains(&region.db) && !dots.clock.is_empty() {
                changes
                    .entry(*region)
                    .or_insert_with(|| (Default::default(), dots.last.counter));
            }
        }
        // A forwarded write needs a part in its first key's region (`home`), even if it changes nothing there. If the reply is
        // lost, the forwarding node looks in that region to learn whether the step committed.
        // That part's intent also carries the step's messages.
        let has_messages = self
            .noted
            .iter()
            .any(|it| !it.news.is_empty() || !it.events.is_empty());
        let is_forwarded = |task: &Task| task.options.attempt.is_some();
        let homes = self
            .joined
            .iter()
            .filter(|it| is_forwarded(&it.task))
            .map(|it| it.home);
        let homes = homes.chain((is_forwarded(task) || has_messages).then_some(self.home));
        let homes = set_of(homes.filter(|_| !changes.is_empty()));
        // A part in a region that was only read proves that its coordinator still has the locks. See rule 28 (early dots).
        let read = self
            .runner
            .rows
            .used
            .iter()
            .filter(|_| locks_single_keys && !changes.is_empty());
        let read =
            set_of(read.filter_map(|head| RowKey::region_of(head, across.replica.partitions())));
        for (region, (term, dots)) in &self.runner.rows.regions {
            if changes.contains_key(region)
                || homes.contains(region)
                || read.contains(region) && *term != Term::NONE
            {
                ensure_changes_have_dot(
                    dots.last.actor,
                    changes
                        .entry(*region)
                        .or_insert_with(|| (Default::default(), dots.last.counter)),
                );
            }
        }
        Ok(Evaluated::Complete(StepEvaluation {
            answer,
            joined_answers: answers,
            changes,
            heads,
        }))
    }

    /// Records what a complete evaluation has used, if later rounds cannot tell that from their arguments.
    pub(super) fn record_footprint(&self, evaluated: &StepEvaluation) {
        let (mut named, used) = (BTreeSet::new(), &self.runner.rows.used);
        let has_predicted = self.dots == DotSupply::Predicted;
        if !self.dots.comes_with_rows() || !has_predicted && !self.tasks().any(Task::has_script) {
            return;
        }
        named.extend(
            self.plan
                .expected
                .iter()
                .chain(self.joined.iter().flat_map(|it| &it.heads))
                .cloned(),
        );
        if has_predicted || !self.joined.is_empty() || !used.is_subset(&named) {
            let mut dots = DotsOfKeys::from_iter(used.iter().map(|head| (head.clone(), 0)));
            for changed in evaluated.changes.values().flat_map(|it| &it.0) {
                if let Some(count) = dots.get_mut(&changed.head) {
                    *count += changed.issued_dot_count();
                }
            }
            self.across.predictions.footprints.record(&named, dots);
        }
    }

    /// Returns how many dots are used in each region, up to these last counters.
    pub(super) fn used_dots(&self, counters: impl IntoIterator<Item = (Region, u64)>) -> DotCounts {
        let before = |region| {
            self.runner
                .rows
                .regions
                .get(&region)
                .map_or(0, |it| it.1.last.counter)
        };
        counters
            .into_iter()
            .map(|(region, counter)| (region, counter.saturating_sub(before(region))))
            .collect()
    }
}

pub(super) fn last_counters(
    changes: &BTreeMap<Region, RegionChanges>,
) -> impl Iterator<Item = (Region, u64)> {
    changes.iter().map(|(region, it)| (*region, it.1))
}
