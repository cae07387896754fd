//! A step whose keys have several coordinators. That of its first key is the runner, and all are [participants](super::participant).
//!
//! ```text
//! lock and read ─▶ evaluate ─▶ reserve dots ─▶ prepare ─▶ commit
//!       ▲             │  ▲          │
//!       └─ a row is missing         └─ others have issued dots since: evaluate with the reserved ones
//! ```
//!
//! The runner first tries all locks at once. If one is taken, it releases all, and waits for them node by node in ascending
//! order, so steps cannot deadlock. The step has committed as soon as all participants have prepared, whatever becomes of the runner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::calls::{ask, call};
use super::entry::{self, LOCKED, NO_TAKEOVER};
use super::locks::Mode;
use super::remote_rows::RemoteRows;
use super::{TIMEOUTS, ballot, is_overdue, resend, round, verdict};
use crate::base::headroom::HEADROOM;
use crate::base::id::{NodeId, Region};
use crate::causality::{Dot, Moment};
use crate::commands::core::outcome::{CommandOutcome, Obstacle};
use crate::commands::{Answer, CommandError};
use crate::metrics;
use crate::model::draft::RegionChanges;
use crate::model::intent::{DotSource, Part, delta_of, mark};
use crate::model::{Delta, Draft, Fault, RowKey, RowSource, Visible};
use crate::peer::{Action, Query, StepRequest, StepResponse};
use crate::replica::ROW_BYTES;
use crate::replication::load::Entered;
use crate::replication::pubsub::events::Noted;
use crate::replication::scripts::script;
use crate::replication::trace::{self, Step, Trace};
use crate::replication::under_way::UnderWay;
use crate::replication::write::WriteError;
use crate::replication::{Coordinator, Finished, Started, Task};

/// A step takes about this many times the bytes of its rows: for its draft, its deltas and its intents.
const MEMORY_FACTOR: usize = 8;

/// For how many peer timeouts a step may go on reading. A script that draws new keys in each evaluation would never end.
const READING_TIMEOUTS: u32 = 120;

/// The numbers of the steps that this node runs.
#[derive(Default)]
pub(super) struct Running(Mutex<BTreeSet<u64>>);

impl Running {
    pub fn has(&self, step: u64) -> bool {
        self.0.lock().contains(&step)
    }
}

/// How often the busiest scripts have run across coordinators, at least (the Misra-Gries summary).
#[derive(Default)]
pub(super) struct SpanningScripts(Mutex<BTreeMap<Bytes, u64>>);

impl SpanningScripts {
    const COUNTED: usize = 16;

    fn note(&self, task: &Task) {
        if !script::is(task.spec) {
            return;
        }
        let (name, mut counts) = (script::name_of(&task.call()), self.0.lock());
        if let Some(count) = counts.get_mut(&name) {
            *count += 1;
        } else if counts.len() < Self::COUNTED {
            counts.insert(Bytes::copy_from_slice(&name), 1);
        } else {
            counts.values_mut().for_each(|count| *count -= 1);
            counts.retain(|_, count| *count > 0);
        }
    }

    pub fn busiest(&self) -> Option<(Bytes, u64)> {
        self.0
            .lock()
            .iter()
            .max_by_key(|(_, count)| **count)
            .map(|(name, count)| (name.clone(), *count))
    }
}

/// One try at a step. When it is dropped, the participants release their locks.
struct Run<'a> {
    coordinator: &'a Arc<Coordinator>,
    task: &'a Task,
    home: Region,
    number: u64,
    /// The head rows of the keys that it is known to use. They outlast the try.
    heads: &'a mut BTreeSet<Bytes>,
    rows: RemoteRows,
    participants: BTreeSet<NodeId>,
    coordinators: BTreeMap<Region, NodeId>,
    noted: Noted,
}

/// Actions, each with its participant.
type Actions = Vec<(NodeId, Action)>;

/// Why a try has ended early.
enum Ended {
    /// Another step holds a key.
    Contended,
    /// A participant has failed or lost its term. Nothing was done.
    Aborted,
    /// The step has this result.
    With(Box<Finished>),
}

impl<E: Into<CommandError>> From<E> for Ended {
    fn from(error: E) -> Ended {
        Ended::With(Box::new(error.into().into()))
    }
}

/// The result of an evaluation that has missed no row.
struct Evaluated {
    answer: Answer,
    changes: BTreeMap<Region, RegionChanges>,
    /// The head rows of the collections that it has changed.
    heads: Vec<Bytes>,
}

/// Runs a step to its end, even if its client leaves.
pub(super) fn start(
    coordinator: &Arc<Coordinator>,
    home: Region,
    task: Task,
    entered: Entered,
) -> Started {
    let this = coordinator.clone();
    Started::Later(
        coordinator.detached(Trace::within(Trace::current(), async move {
            let _entered = entered;
            run(&this, home, &task).await
        })),
    )
}

async fn run(coordinator: &Arc<Coordinator>, home: Region, task: &Task) -> Finished {
    let deadline = task.deadline(coordinator, Instant::now());
    let mut heads: BTreeSet<Bytes> = entry::named_keys(task)
        .into_iter()
        .map(|(db, key)| RowKey::head(db, key))
        .collect();
    if heads.is_empty() {
        heads.insert(RowKey::head(task.db, b""));
    }
    let (mut waits, mut aborts) = (false, 0);
    loop {
        let ended = Run::new(coordinator, task, home, &mut heads)
            .perform(waits)
            .await;
        let why = match ended {
            Ok(finished) => {
                metrics::SPANNING_STEPS.increment();
                coordinator.steps.spanning_scripts.note(task);
                return finished;
            }
            Err(Ended::With(finished)) => return *finished,
            Err(Ended::Contended) => LOCKED,
            Err(Ended::Aborted) => {
                aborts += 1;
                coordinator.terms.step_back(aborts.min(4)).await;
                NO_TAKEOVER
            }
        };
        metrics::STEP_RESTARTS.increment();
        if is_overdue(coordinator, deadline) {
            return entry::timed_out(task, why);
        }
        waits = true;
    }
}

impl<'a> Run<'a> {
    fn new(
        coordinator: &'a Arc<Coordinator>,
        task: &'a Task,
        home: Region,
        heads: &'a mut BTreeSet<Bytes>,
    ) -> Run<'a> {
        let number = coordinator.steps.next_number();
        coordinator.steps.running.0.lock().insert(number);
        Run {
            coordinator,
            task,
            home,
            number,
            heads,
            rows: RemoteRows::new(coordinator.replica.clone()),
            participants: BTreeSet::new(),
            coordinators: BTreeMap::new(),
            noted: Noted::default(),
        }
    }

    async fn perform(mut self, waits: bool) -> Result<Finished, Ended> {
        let coordinator = self.coordinator;
        let named = self
            .heads
            .iter()
            .map(|row| Query::Row { row: row.clone() })
            .collect();
        self.read(named, waits).await?;
        trace::note(Step::Locked);
        let term = self.rows.regions.get(&self.home).map(|(term, _)| *term);
        if self
            .task
            .step_options()
            .attempt
            .is_some_and(|attempt| Some(attempt.term) != term)
        {
            return Err(Ended::With(Box::new(resend::other_term(term))));
        }
        let moment = coordinator.replica.moment(coordinator.env.now_ms());
        let (mut reserved, locked) = (BTreeMap::new(), Instant::now());
        while locked.elapsed() < coordinator.timeout * READING_TIMEOUTS {
            if locked.elapsed() > coordinator.timeout / 4 {
                coordinator.progress.advance(self.home);
            }
            let Some(evaluated) = self.evaluate(moment)? else {
                let missing = std::mem::take(&mut self.rows.missing);
                let keys = self.heads.len();
                self.read(missing, false).await?;
                // Only a new lock needs a new reservation. Dots are part of some row keys, so new ones may miss again.
                if self.heads.len() > keys {
                    reserved.clear();
                }
                continue;
            };
            trace::note(Step::Evaluated);
            if evaluated.changes.is_empty() {
                return self.confirm(evaluated.answer).await;
            }
            let counts = self.counts_of(&evaluated);
            if counts == reserved || self.reserve(&evaluated, &counts).await? {
                return self.commit(evaluated).await;
            }
            reserved = counts;
        }
        Err(Ended::With(Box::new(Finished::not_done(
            "reading its keys from other nodes takes too long",
        ))))
    }

    /// Has the coordinators of these queries lock their keys and answer them.
    async fn read(&mut self, queries: BTreeSet<Query>, waits: bool) -> Result<(), Ended> {
        let mut by_node = BTreeMap::<NodeId, Vec<Query>>::new();
        for query in queries {
            self.heads.extend(RowKey::head_of(query.row()));
            by_node
                .entry(self.coordinator_of(query.row())?)
                .or_default()
                .push(query);
        }
        let (shared, mut actions) = (entry::mode_of(self.task) == Mode::Shared, Vec::new());
        for (node, queries) in by_node {
            if self.participants.insert(node) {
                trace::note(Step::Participant(node));
                actions.push((
                    node,
                    Action::Lock {
                        waits,
                        shared,
                        queries,
                    },
                ));
            } else {
                actions.push((node, Action::Read { queries }));
            }
            if waits {
                self.act(std::mem::take(&mut actions)).await?;
            }
        }
        self.act(actions).await?;
        Ok(HEADROOM.check(self.rows.bytes * MEMORY_FACTOR)?)
    }

    /// The participant for a row.
    fn coordinator_of(&mut self, row: &[u8]) -> Result<NodeId, Ended> {
        let (coordinator, task) = (self.coordinator, self.task);
        let region =
            RowKey::region_of(row, coordinator.replica.partitions()).ok_or(Ended::Aborted)?;
        if let Some(node) = self.coordinators.get(&region) {
            return Ok(*node);
        }
        let view = coordinator.view.load();
        match view
            .coordinator(region.partition)
            .filter(|_| view.has_steps() && view.reaches_majority(region))
        {
            Some(node) => Ok(*self.coordinators.entry(region).or_insert(node)),
            None if entry::may_go_unfenced(coordinator, region, task) => {
                Err(Obstacle::OtherRegion.into())
            }
            None if coordinator.is_view_fresh() => Err(Ended::Aborted),
            None => Err(Ended::With(Box::new(Finished::not_done(
                WriteError::NoMajority,
            )))),
        }
    }

    /// Sends actions side by side, and takes in what they have read.
    async fn act(&mut self, actions: Actions) -> Result<(), Ended> {
        let deadline = Instant::now() + self.coordinator.timeout * 2;
        let reserves = matches!(actions.first(), Some((_, Action::Reserve { .. })));
        let requests: Vec<_> = actions
            .into_iter()
            .map(|(node, action)| ask(self.coordinator, node, self.request(action), deadline))
            .collect();
        for response in join_all(requests).await {
            match response {
                StepResponse::Done => {}
                StepResponse::Read { regions, found } => {
                    for (region, (term, dots)) in regions {
                        let known = self.rows.regions.get(&region).filter(|_| !reserves);
                        let last = known.map_or(dots.last, |(_, known)| known.last);
                        self.rows
                            .regions
                            .insert(region, (term, DotSource { last, ..dots }));
                    }
                    found.into_iter().for_each(|found| self.rows.add(found));
                }
                StepResponse::Contended => return Err(Ended::Contended),
                StepResponse::Failed { outcome, reply } => {
                    return Err(Ended::With(Box::new(Finished {
                        outcome,
                        ..Finished::reply(reply)
                    })));
                }
                _ => return Err(Ended::Aborted),
            }
        }
        Ok(())
    }

    fn request(&self, action: Action) -> StepRequest {
        StepRequest::Participate {
            runner: self.coordinator.view.load().me,
            step: self.number,
            action,
        }
    }

    /// Moves a large step off the threads that serve sockets, and has others wait for it.
    fn note_if_long(&self) -> Option<UnderWay> {
        let rows = self.task.args.len() + self.rows.bytes / ROW_BYTES.min(128);
        self.coordinator.replica.long_work().is_long(rows).then(|| {
            self.coordinator.env.step_aside();
            self.coordinator.progress.begin(self.home)
        })
    }

    /// Runs the task over the rows that have arrived; `None` if it needs more.
    fn evaluate(&mut self, moment: Moment) -> Result<Option<Evaluated>, Fault> {
        let (coordinator, task, _under_way) = (self.coordinator, self.task, self.note_if_long());
        let options = task.step_options();
        self.rows.rewind(self.number, task.args.len());
        let (context, offsets) = (
            self.rows.enter(
                Region {
                    db: task.db,
                    ..self.home
                },
                moment,
            )?,
            self.rows.digest_offsets.clone(),
        );
        let draft = Draft::new(&mut self.rows, coordinator.replica.sealer(), context);
        let mut draft = draft.in_any_region(if options.one_database {
            0
        } else {
            coordinator.databases
        });
        let answer = round::perform(coordinator, task, &mut draft, &mut self.noted, &|head| {
            offsets.get(head).copied().unwrap_or(0)
        });
        self.noted.expired = draft.outlived();
        let heads = draft.changed_collections().cloned().collect();
        let mut changes = if answer.is_ok() {
            draft.finish_regions()
        } else {
            drop(draft);
            BTreeMap::new()
        };
        if !self.rows.missing.is_empty() {
            return Ok(None);
        }
        if answer.is_err() {
            coordinator.discard(&mut self.noted);
        }
        // The sender of an attempt looks for its step in the home region.
        let needs_home = options.attempt.is_some() && !changes.is_empty();
        for (region, (_, dots)) in &self.rows.regions {
            if changes.contains_key(region) || needs_home && *region == self.home {
                mark(
                    dots.last.actor,
                    changes
                        .entry(*region)
                        .or_insert_with(|| (Default::default(), dots.last.counter)),
                );
            }
        }
        Ok(Some(Evaluated {
            answer,
            changes,
            heads,
        }))
    }

    /// Ends a step that changes nothing, if all its locks have held until now.
    async fn confirm(mut self, answer: Answer) -> Result<Finished, Ended> {
        let participants = std::mem::take(&mut self.participants);
        self.act(
            participants
                .into_iter()
                .map(|node| (node, Action::Confirm))
                .collect(),
        )
        .await?;
        self.coordinator.tell_of(std::mem::take(&mut self.noted));
        Ok(round::finished_with(self.task, answer))
    }

    /// How many dots an evaluation has used in each region.
    fn counts_of(&self, evaluated: &Evaluated) -> BTreeMap<Region, u64> {
        let regions = self.rows.regions.iter();
        regions
            .filter_map(|(region, (_, dots))| {
                Some((
                    *region,
                    evaluated.changes.get(region)?.1 - dots.last.counter,
                ))
            })
            .collect()
    }

    /// Reserves dots. Returns whether they are those that the evaluation has used.
    async fn reserve(
        &mut self,
        evaluated: &Evaluated,
        counts: &BTreeMap<Region, u64>,
    ) -> Result<bool, Ended> {
        // All locks are held, so a client that is told UNKNOWN from now on cannot read past the step.
        if self.coordinator.progress.later(None).is_none() {
            self.coordinator.check_time(self.task)?;
        }
        let starts = |rows: &RemoteRows| {
            rows.regions
                .values()
                .map(|(_, dots)| dots.last)
                .collect::<Vec<Dot>>()
        };
        let action = |node: &NodeId| {
            let own = counts
                .iter()
                .filter(|(region, _)| self.coordinators.get(region) == Some(node));
            let counts: Vec<_> = own.map(|(region, count)| (*region, *count)).collect();
            let mut rows = counts
                .iter()
                .filter_map(|(region, _)| evaluated.changes.get(region))
                .flat_map(|it| &it.0);
            let grows = rows.any(|row| Visible::of(row.after.versions(), 0).is_some());
            (*node, Action::Reserve { counts, grows })
        };
        let (before, actions) = (
            starts(&self.rows),
            self.participants.iter().map(action).collect(),
        );
        self.act(actions).await?;
        Ok(before == starts(&self.rows))
    }

    /// The parts of the step, and the actions that prepare them.
    fn intents_of(
        &self,
        changes: BTreeMap<Region, RegionChanges>,
        answer: &Answer,
    ) -> Result<(Vec<Part>, Actions), Ended> {
        let (_under_way, mut parts) = (self.note_if_long(), Vec::new());
        let mut by_node = BTreeMap::<NodeId, Vec<(Part, Delta)>>::new();
        for (region, (changed, counter)) in changes {
            let ((term, dots), node) = self
                .rows
                .regions
                .get(&region)
                .zip(self.coordinators.get(&region))
                .ok_or(Ended::Aborted)?;
            let dot = |counter| Dot::new(dots.last.actor, counter);
            let part = Part {
                region,
                term: *term,
                dot: dot(counter),
            };
            parts.push(part);
            by_node
                .entry(*node)
                .or_default()
                .push((part, delta_of(region, dot(dots.last.counter + 1), &changed)));
        }
        let mut actions = Vec::new();
        for (node, deltas) in by_node {
            let mut replies = BytesMut::new();
            if self.coordinators.get(&self.home) == Some(&node) {
                resend::put_reply(self.task, answer, &mut replies);
            }
            let intents = ballot::pack(self.coordinator, deltas, &parts, &replies.freeze())?;
            actions.push((
                node,
                Action::Prepare {
                    intents: intents.into_iter().map(|(intent, _)| intent).collect(),
                },
            ));
        }
        Ok((parts, actions))
    }

    async fn commit(
        mut self,
        Evaluated {
            answer,
            changes,
            heads,
        }: Evaluated,
    ) -> Result<Finished, Ended> {
        let (coordinator, task) = (self.coordinator, self.task);
        let (parts, actions) = self.intents_of(changes, &answer)?;
        if let Err(ended) = self.act(actions).await {
            self.leave();
            let deadline = Instant::now() + coordinator.timeout * (TIMEOUTS - 1);
            match Box::pin(verdict::await_outcome(coordinator, &parts, deadline)).await {
                Some(true) => {}
                Some(false) => return Err(ended),
                None => return Ok(ballot::unknown(&WriteError::NoMajority)),
            }
        }
        trace::note(Step::Prepared(parts.len()));
        coordinator.tell_of(std::mem::take(&mut self.noted));
        let (fed, participants) = (
            coordinator.waiters.fed_heads(task, heads),
            std::mem::take(&mut self.participants),
        );
        let action = |node: &NodeId| {
            let region = |head: &Bytes| RowKey::region_of(head, coordinator.replica.partitions());
            let own = fed.iter().filter(|head| {
                region(head).and_then(|it| self.coordinators.get(&it)) == Some(node)
            });
            (
                *node,
                Action::Commit {
                    quorum: task.quorum,
                    fed: own.cloned().collect(),
                    blocking: task.spec.waits.is_some(),
                },
            )
        };
        let actions = participants.iter().map(action).collect();
        let applied = self.act(actions).await;
        let owners = coordinator.view.load().ring.owner_count(self.home);
        let needs_more = coordinator
            .quorums
            .write(task, owners)
            .exceeds_majority(owners);
        Ok(match applied {
            Err(Ended::With(finished))
                if matches!(finished.outcome, CommandOutcome::Unknown(_)) =>
            {
                *finished
            }
            _ if needs_more && (applied.is_err() || participants.is_empty()) => {
                ballot::unknown(&WriteError::Rival)
            }
            _ => {
                let wrote: Vec<_> = parts.iter().map(|part| (part.region, part.dot)).collect();
                Finished {
                    wrote: wrote.into(),
                    ..round::finished_with(task, answer)
                }
            }
        })
    }

    fn leave(&mut self) {
        self.coordinator.steps.running.0.lock().remove(&self.number);
        for node in std::mem::take(&mut self.participants) {
            drop(call(self.coordinator, node, self.request(Action::Leave)));
        }
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        self.coordinator.discard(&mut self.noted);
        self.leave();
    }
}
