//! Gets what a step needs from the coordinators of its keys: locks, rows and dots.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::{Duration, Instant, timeout};

use super::dot_supply::DotEvent;
use super::evaluate::DotCounts;
use super::open_rounds::OpenRound;
use super::retries::LockOrder;
use super::try_state::CrossNodeStep;
use crate::shared::script_call;
use crate::shared::write_error::WriteError;
use crate::step::databases::scanner::ScanScope;
use crate::step::databases::{flush, listings};
use crate::step::entry;
use crate::step::locks::KeyLockMode;
use crate::step::two_phase::runner::CrossNodeStepError;
use crate::{CommandResult, Replicator, Task};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::memory::HEADROOM;
use redynamo_base::sort::set_of;
use redynamo_base::timeouts::replication::UNORDERED_LOCK;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::spec::{Group, Handler};
use redynamo_model::RowKey;
use redynamo_peer::{Action, LockWait, Query};

/// A step's memory use (draft, deltas and intents) as a multiple of the size of its rows.
const MEMORY_FACTOR: usize = 8;

/// The dots that a script is first given for each key that it names, and for each other one.
const DOTS_OF_SCRIPT_KEY: u64 = 4;
const DOTS_OF_DERIVED_KEY: u64 = 2;

/// Limits the rows that a step fetches from the ends of its collections in advance.
const MAX_END_ROWS_OF_STEP: usize = 8_192;

impl CrossNodeStep<'_> {
    /// Locks the keys of the plan, and those of the tasks that join before it is this round's turn.
    pub(super) async fn lock_named_keys(&mut self) -> Result<(), CrossNodeStepError> {
        let is_whole =
            !self.plan.databases.is_empty() && Box::pin(self.try_lock_whole_databases()).await?;
        let (across, plan) = (self.across, &mut *self.plan);
        let (mut counts, mut calls_on_ends) = (DotCounts::new(), count_calls_on_ends(self.task));
        if self.dots.comes_with_rows() && !plan.is_ahead() {
            guess_dots(&across.core, self.task, &mut counts);
        }
        if plan.databases.is_empty()
            && (plan.admitted_class().is_some()
                || self.task.has_script() && self.dots.comes_with_rows())
        {
            let round = across.open_rounds.open(
                self.runner.number,
                plan.admitted_class(),
                plan.heads.clone(),
                !plan.retries.sharing.has_keys_of_others(),
            );
            let round = self.round.insert(round);
            if plan.retries.order == LockOrder::AtOnce && plan.gathers(self.task) {
                round
                    .gather_unrelated_tasks(&across.two_phase, self.task)
                    .await;
            }
            round
                .await_turn(plan.deadline.at.min(across.core.call_deadline()))
                .await;
            round.with_waiting(|waiting| {
                for joined in waiting {
                    plan.retries.sharing.add_keys_of_others();
                    calls_on_ends += count_calls_on_ends(&joined.task);
                    plan.heads.extend(joined.heads.iter().cloned());
                    guess_dots(&across.core, &joined.task, &mut counts);
                }
            });
        }
        if self.dots.comes_with_rows()
            && plan.admitted_class().is_some()
            && !plan.locks_node_by_node()
        {
            let view = across.core.view.load();
            self.hot = across.predictions.footprints.steady_keys(&plan.heads);
            self.expected = across
                .predictions
                .footprints
                .take_expected_tasks(&plan.heads);
            calls_on_ends = calls_on_ends.max(self.expected.map_or(0, |it| it.count));
            for (head, dots) in across.predictions.footprints.predict(&plan.heads) {
                if let Some(region) = RowKey::region_of(&head, across.replica.partitions())
                    .filter(|it| view.has_live_majority(*it))
                {
                    *counts.entry(region).or_default() += dots;
                    if plan.heads.insert(head) {
                        calls_on_ends += 1;
                        plan.retries.sharing.add_keys_of_others();
                    }
                    self.dots.advance(DotEvent::KeyPredicted);
                }
            }
        }
        // Further tasks may join while the locks are on their way.
        let count = calls_on_ends + 8;
        let count = count.min(MAX_END_ROWS_OF_STEP / plan.heads.len().max(1));
        let kept = &mut self.runner.rows.kept;
        kept.extend(
            self.hot
                .iter()
                .filter_map(|head| Some((head.clone(), across.predictions.kept_keys.take(head)?))),
        );
        let query = |row| match kept.get(&row) {
            Some(kept) => Query::HeadAndEnds {
                unless: kept.digest_if_ends_are_known(&row, count),
                row,
                count: 2 * count,
            },
            None if self.dots.comes_with_rows() && calls_on_ends > 0 => Query::HeadAndEnds {
                row,
                count,
                unless: None,
            },
            None => Query::Row { row },
        };
        let queries = plan.heads.iter().cloned().map(query).collect();
        for region in plan
            .heads
            .iter()
            .filter(|_| self.dots.comes_with_rows())
            .filter_map(|head| RowKey::region_of(head, across.replica.partitions()))
        {
            counts.entry(region).or_insert(DOTS_OF_DERIVED_KEY);
        }
        let in_order = plan.locks_node_by_node() && !is_whole;
        if !self.has_unrelated_tasks() {
            return self.fetch(queries, counts, in_order).await;
        }
        // Then each task tries again with its own keys.
        let limit = across.two_phase.participants.round_trips(&across.core, 2)
            + UNORDERED_LOCK.of(across.core.timeout);
        let locked = timeout(limit, self.fetch(queries, counts, in_order)).await;
        locked.unwrap_or(Err(CrossNodeStepError::Aborted))
    }

    pub(super) fn has_unrelated_tasks(&self) -> bool {
        self.round
            .as_ref()
            .is_some_and(OpenRound::has_unrelated_tasks)
    }

    /// Admits the tasks that wait for the round, if there are at least `fewest`, and locks their keys.
    pub(super) async fn admit_waiting_tasks(
        &mut self,
        fewest: usize,
    ) -> Result<(), CrossNodeStepError> {
        let admitted = self
            .round
            .as_ref()
            .map_or_else(Vec::new, |it| it.admit(fewest));
        if !admitted.is_empty() {
            self.plan.retries.sharing.add_keys_of_others();
        }
        let further = admitted
            .iter()
            .flat_map(|it| it.heads.difference(&self.plan.heads));
        let queries = set_of(further.map(|row| Query::Row { row: row.clone() }));
        let (mut counts, mut guessed) = (DotCounts::new(), DotCounts::new());
        if !queries.is_empty() {
            admitted
                .iter()
                .for_each(|it| guess_dots(&self.across.core, &it.task, &mut guessed));
        }
        for region in queries
            .iter()
            .filter_map(|it| RowKey::region_of(it.row(), self.across.replica.partitions()))
        {
            let reserved = self.runner.rows.reserved.get(&region).unwrap_or(&0);
            counts.insert(
                region,
                reserved + guessed.get(&region).unwrap_or(&DOTS_OF_DERIVED_KEY),
            );
        }
        self.joined.extend(admitted);
        self.fetch(queries, counts, false).await
    }

    /// Locks all keys at the coordinators of the step's databases. For a client in cluster mode, a database consists of the slots
    /// of the node that it asked. Returns false, and locks nothing, if stand-ins serve a part of them.
    async fn try_lock_whole_databases(&mut self) -> Result<bool, CrossNodeStepError> {
        let (across, task) = (self.across, self.task);
        let scope = if !task.options.one_database {
            ScanScope::Everywhere
        } else if task.hops > 0 && task.named_keys().is_empty() {
            return Err(Obstacle::OtherRegion.into());
        } else {
            ScanScope::OwnSlots
        };
        let mut sources = BTreeMap::new();
        for &db in &self.plan.databases {
            sources.insert(
                db,
                across
                    .databases
                    .scanner()
                    .node_for_each_region(scope, db)
                    .map_err(listings::to_step_error)?,
            );
        }
        let regions = Vec::from_iter(sources.values().flatten().map(|(region, _)| *region));
        let has_owners = {
            let view = across.core.view.load();
            if view.is_sole_member_and_owner() {
                return Err(Obstacle::OtherRegion.into());
            }
            regions.iter().all(|it| {
                view.has_live_or_relayed_majority(*it)
                    || !entry::may_run_without_majority(&across.core, *it, task.quorum, false)
            })
        };
        let runner = &mut self.runner;
        if has_owners {
            flush::lock_all_keys_in_regions(
                &across.core,
                runner,
                regions,
                &mut self.plan.deadline,
                None,
            )
            .await?;
            // Read the regions that were ever written, at the nodes that hold their locks.
            for (db, sources) in &mut sources {
                let written = runner.rows.regions.keys().filter(|region| region.db == *db);
                *sources = written
                    .filter_map(|it| Some((*it, *runner.coordinators.get(it)?)))
                    .collect();
            }
        }
        runner.rows.listings.sources = sources;
        runner.rows.listings.is_locked = has_owners && scope == ScanScope::Everywhere;
        Ok(has_owners)
    }

    /// Fetches the listings that an evaluation lacked, and returns how long that took.
    pub(super) async fn fetch_missing_listings(&mut self) -> Result<Duration, CrossNodeStepError> {
        let (cache, began) = (&mut self.runner.rows.listings, Instant::now());
        let unlisted = cache.databases_with_cache_misses();
        if !unlisted.is_subset(&self.plan.databases) {
            self.plan.databases.extend(unlisted);
            return Err(CrossNodeStepError::Contended);
        }
        if !unlisted.is_empty() {
            Box::pin(listings::fetch_missing_listings(
                &self.across.databases,
                cache,
                self.home,
            ))
            .await?;
        }
        Ok(began.elapsed())
    }

    /// Sends each query to its key's coordinator, which locks the key and returns the rows. Also asks for `counts` dots in the regions
    /// where the step has fewer.
    pub(super) async fn fetch(
        &mut self,
        queries: BTreeSet<Query>,
        mut counts: DotCounts,
        in_order: bool,
    ) -> Result<(), CrossNodeStepError> {
        let mut by_node = BTreeMap::<NodeId, (Vec<Query>, Vec<(Region, u64)>)>::new();
        for query in queries {
            // A newly locked key may have been written since its region's dots were fetched, and the draft's must be higher. Other
            // dots stay the same: some row keys contain them, so new ones could make the step need yet more rows.
            if RowKey::head_of(query.row()).is_some_and(|head| self.plan.heads.insert(head))
                && let Some(region) =
                    RowKey::region_of(query.row(), self.across.replica.partitions())
            {
                self.runner.rows.regions.remove(&region);
                self.runner.rows.reserved.remove(&region);
                self.dots.advance(DotEvent::KeyAdded);
            }
            by_node
                .entry(self.coordinator_of(query.row())?)
                .or_default()
                .0
                .push(query);
        }
        if let Some(snapshot) = &mut self.snapshot {
            let queries = by_node.into_iter().map(|(node, it)| (node, it.0)).collect();
            snapshot
                .fetch(&self.across.consensus, queries, &mut self.runner.rows)
                .await
                .ok_or(CrossNodeStepError::Contended)?;
            return Ok(HEADROOM.check(self.runner.rows.bytes * MEMORY_FACTOR)?);
        }
        counts.retain(|region, count| {
            self.dots.comes_with_rows() && self.runner.rows.reserved.get(region) < Some(&*count)
        });
        for (region, count) in &counts {
            if let Some(node) = self.runner.coordinators.get(region) {
                self.runner.rows.reserved.remove(region);
                self.runner.has_asked_for_dots = true;
                by_node.entry(*node).or_default().1.push((*region, *count));
            }
        }
        let (shared, quorum) = (self.plan.mode == KeyLockMode::Shared, self.task.quorum);
        let wait = if in_order {
            LockWait::InOrder
        } else {
            LockWait::Briefly
        };
        let holds_locks = self.runner.has_participants();
        let mut actions = Vec::new();
        for (node, (queries, counts)) in by_node {
            let is_first = self.runner.add_participant_if_new(node);
            let action = if self.locks_single_keys() {
                Action::LockAndReserve {
                    is_first,
                    wait,
                    shared,
                    quorum,
                    queries,
                    counts,
                }
            } else if is_first {
                Action::Lock {
                    waits: in_order,
                    shared,
                    quorum,
                    queries,
                }
            } else {
                Action::Read { queries }
            };
            actions.push((node, action));
        }
        if in_order {
            self.runner
                .await_locks(actions, &mut self.plan.deadline)
                .await?;
        } else if self.locks_single_keys() && !holds_locks {
            self.runner
                .await_locks_in_parallel(actions, &mut self.plan.deadline)
                .await?;
        } else {
            self.runner.send_actions(actions).await?;
        }
        if !counts
            .keys()
            .all(|it| self.runner.rows.reserved.contains_key(it))
        {
            self.dots.advance(DotEvent::DotsWithheld);
        }
        Ok(HEADROOM.check(self.runner.rows.bytes * MEMORY_FACTOR)?)
    }

    /// Returns the node that coordinates a row in this step.
    fn coordinator_of(&mut self, row: &[u8]) -> Result<NodeId, CrossNodeStepError> {
        let across = self.across;
        let region = RowKey::region_of(row, across.replica.partitions())
            .ok_or(CrossNodeStepError::Aborted)?;
        if let Some(node) = self.runner.coordinators.get(&region) {
            return Ok(*node);
        }
        let view = across.core.view.load();
        let may_serve = view.has_live_or_relayed_majority(region)
            || entry::may_run_without_majority(
                &across.core,
                region,
                self.task.quorum,
                self.plan.mode == KeyLockMode::Shared,
            );
        match view.coordinator(region.partition).filter(|_| may_serve) {
            _ if view.is_sole_member_and_owner() => Err(Obstacle::OtherRegion.into()),
            Some(node) => Ok(*self.runner.coordinators.entry(region).or_insert(node)),
            None if across.core.has_view_changed_recently() => Err(CrossNodeStepError::Aborted),
            None => Err(CrossNodeStepError::from_result(
                CommandResult::too_few_replicas(WriteError::NoMajority),
            )),
        }
    }
}

/// Returns how many of a task's commands probably use an end of a collection.
fn count_calls_on_ends(task: &Task) -> usize {
    task.calls()
        .filter(|(_, call)| {
            matches!(
                call.spec.group,
                Group::List | Group::Stream | Group::Scripting
            )
        })
        .count()
}

/// Adds the dots that a task will probably use, judging by its arguments.
fn guess_dots(core: &Replicator, task: &Task, counts: &mut DotCounts) {
    for (db, call) in task.calls() {
        let is_script = script_call::is_eval(call.spec);
        let each = match call.spec.in_step() {
            _ if is_script => DOTS_OF_SCRIPT_KEY,
            Handler::Read(_) => 0,
            _ if matches!(call.spec.group, Group::String | Group::Generic) => 1,
            _ => (call.args.len() / call.keys().count().max(1)) as u64,
        };
        for key in call.keys().filter(|key| !is_script || !key.is_empty()) {
            let count = counts.entry(core.region_of(db, key)).or_default();
            *count = if is_script {
                each.max(*count)
            } else {
                1.max(*count + each)
            };
        }
    }
}
