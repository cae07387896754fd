//! A coordinator's share of a step that [another one runs](super::across): it locks and reads its keys, issues their dots, and
//! replicates their intents. Each step has a task here, which takes the runner's actions in order.
//!
//! If the runner is gone, a participant that has not prepared releases its locks, and one that has finds the outcome itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::acceptor::{done_if, now};
use super::ballot::{self, Ballot, Failure};
use super::calls::{Pending, ask};
use super::locks::{Guard, KeyIds, Mode};
use super::{entry, remote_rows, takeover};
use crate::base::id::{Db, NodeId, Region, Term};
use crate::causality::Dot;
use crate::commands::CommandError;
use crate::commands::core::session::Quorum;
use crate::model::intent::{Intent, KeyId, Part};
use crate::model::{KeySet, RowKey};
use crate::peer::{Action, Found, Query, StepRequest, StepResponse};
use crate::replica::Intake;
use crate::replication::{Coordinator, Finished};

/// A runner, and its number for a step.
type StepId = (NodeId, u64);

type Order = (Action, oneshot::Sender<StepResponse>);

/// The steps in which this node takes part.
#[derive(Default)]
pub(super) struct Participants(Mutex<BTreeMap<StepId, mpsc::UnboundedSender<Order>>>);

struct Participant {
    coordinator: Arc<Coordinator>,
    /// Dropped before the locks: it may have to give up its fences first.
    ballot: Option<Ballot>,
    guard: Option<Guard>,
    /// The term under which each region was first read.
    terms: BTreeMap<Region, Term>,
}

/// Passes an action to the task of its step. The runner waits for each answer, which bounds the channel.
pub(super) fn act(coordinator: &Arc<Coordinator>, id: StepId, action: Action) -> Pending {
    let mut all = coordinator.steps.participants.0.lock();
    if matches!(action, Action::Lock { .. }) && !all.contains_key(&id) {
        let (sender, orders) = mpsc::unbounded_channel();
        all.insert(id, sender);
        let participant = Participant {
            coordinator: coordinator.clone(),
            ballot: None,
            guard: None,
            terms: BTreeMap::new(),
        };
        coordinator.env.spawn(Box::pin(participant.run(id, orders)));
    }
    let (answer, answered) = oneshot::channel();
    match all.get(&id).map(|orders| orders.send((action, answer))) {
        Some(Ok(())) => answered
            .map(|it| it.unwrap_or(StepResponse::Declined))
            .boxed(),
        _ => now(StepResponse::Declined),
    }
}

impl Participant {
    async fn run(mut self, id: StepId, mut orders: mpsc::UnboundedReceiver<Order>) {
        let coordinator = self.coordinator.clone();
        while let Some((action, answer)) = next_order(&coordinator, id, &mut orders).await {
            let is_last = matches!(
                action,
                Action::Commit { .. } | Action::Confirm | Action::Leave
            );
            let response = self
                .take(action)
                .await
                .unwrap_or_else(|error| failed(error.into()));
            let goes_on =
                !is_last && matches!(response, StepResponse::Done | StepResponse::Read { .. });
            drop(answer.send(response));
            if !goes_on {
                break;
            }
        }
        coordinator.steps.participants.0.lock().remove(&id);
        if let Some(ballot) = &mut self.ballot
            && let Some(committed) = Box::pin(ballot.await_outcome()).await
        {
            ballot.conclude(committed).await;
        }
    }

    async fn take(&mut self, action: Action) -> Result<StepResponse, CommandError> {
        match action {
            Action::Lock {
                waits,
                shared,
                queries,
            } => {
                self.read(
                    &queries,
                    Some((
                        if shared {
                            Mode::Shared
                        } else {
                            Mode::Exclusive
                        },
                        waits,
                    )),
                )
                .await
            }
            Action::Read { queries } => self.read(&queries, None).await,
            Action::Reserve { counts, grows } => {
                self.reserve(BTreeMap::from_iter(counts), grows).await
            }
            Action::Prepare { intents } => self.prepare(intents).await,
            Action::Commit {
                quorum,
                fed,
                blocking,
            } => Ok(self.commit(quorum, fed, blocking).await),
            Action::Confirm => Ok(done_if(self.confirm(|_| true).await)),
            Action::Leave => Ok(StepResponse::Done),
        }
    }

    /// Locks the keys of queries and answers them. The `first` locks have a mode, and may be waited for.
    async fn read(
        &mut self,
        queries: &[Query],
        first: Option<(Mode, bool)>,
    ) -> Result<StepResponse, CommandError> {
        let (coordinator, replica) = (&self.coordinator, &self.coordinator.replica);
        let is_known =
            |key: &KeyId| key.0 != Db::OWN && replica.knows(key.region(replica.partitions()));
        let Some(keys) = queries
            .iter()
            .map(|it| KeyId::of_row(it.row()).filter(is_known))
            .collect::<Option<KeyIds>>()
        else {
            return Ok(StepResponse::Declined);
        };
        let regions: BTreeSet<Region> = keys
            .iter()
            .map(|key| key.region(replica.partitions()))
            .collect();
        let deadline = Instant::now() + coordinator.timeout;
        for region in &regions {
            coordinator.scripts.running.wait_for(*region).await?;
            match takeover::await_own_fence(coordinator, *region, deadline).await {
                Ok(term) if *self.terms.entry(*region).or_insert(term) == term => {}
                _ => return Ok(StepResponse::Declined),
            }
        }
        match first {
            Some((mode, true)) => {
                self.guard = entry::lock(coordinator, keys.clone(), mode, deadline).await
            }
            Some((mode, false)) => self.guard = coordinator.steps.locks.try_lock(&keys, mode),
            None => drop(self.guard.take_if(|guard| !guard.extend(&keys))),
        }
        if self.guard.is_none() {
            return Ok(StepResponse::Contended);
        }
        if queries.len() >= crate::replication::MANY_ARGUMENTS {
            coordinator.env.step_aside();
        }
        let (mut found, now) = (Vec::new(), coordinator.env.now_ms());
        for (query, key) in queries.iter().zip(keys) {
            coordinator
                .await_keys(key.region(replica.partitions()), || {
                    KeySet::from_iter([key.1])
                })
                .await;
            replica.read_rows(key, |rows| remote_rows::answer(rows, query, &mut found))?;
            if let Query::Row { row } = query
                && RowKey::is_head(row)
            {
                let offset = coordinator.watched.digest_offset(row);
                found.extend((offset != 0).then(|| Found::DigestOffset {
                    head: row.clone(),
                    offset,
                }));
                RowKey::decode(row.clone())
                    .iter()
                    .for_each(|it| replica.access_stats().note(it.db, &it.key, now));
            }
        }
        let terms = self
            .terms
            .iter()
            .filter(|(region, _)| regions.contains(region));
        let regions = terms.map(|(region, term)| {
            replica
                .reserve_dots(*region, 0)
                .map(|dots| (*region, (*term, dots)))
        });
        Ok(StepResponse::Read {
            regions: regions.collect::<Result<_, _>>()?,
            found,
        })
    }

    /// The step has all its locks by now. So what it has only read may be released after this, and needs no part.
    async fn reserve(
        &mut self,
        counts: BTreeMap<Region, u64>,
        grows: bool,
    ) -> Result<StepResponse, CommandError> {
        let (coordinator, replica) = (&self.coordinator, &self.coordinator.replica);
        let is_fenced = |(region, term): (&Region, &Term)| {
            coordinator.steps.fences.term(*region) == Some(*term)
        };
        if !self.confirm(|region| !counts.contains_key(region)).await
            || !self.terms.iter().all(is_fenced)
        {
            return Ok(StepResponse::Declined);
        }
        if grows {
            replica.intake().check_takes(Intake::Leaving)?;
        }
        let (mut regions, mut parts) = (Vec::new(), Vec::new());
        for (&region, &term) in &self.terms {
            if let Some(&count) = counts
                .get(&region)
                .filter(|count| u32::try_from(**count).is_ok())
            {
                let dots = replica.reserve_dots(region, count)?;
                parts.push(Part {
                    region,
                    term,
                    dot: Dot::new(dots.last.actor, dots.last.counter + count),
                });
                regions.push((region, (term, dots)));
            }
        }
        self.ballot = Some(Ballot::open(coordinator, parts));
        Ok(StepResponse::Read {
            regions,
            found: Vec::new(),
        })
    }

    async fn prepare(&mut self, intents: Vec<Intent>) -> Result<StepResponse, CommandError> {
        let is_reserved = |part: &Part| self.coordinator.steps.ballots.is_chosen(part).is_some();
        let Some(ballot) = self
            .ballot
            .as_mut()
            .filter(|_| intents.iter().flat_map(Intent::parts).all(is_reserved))
        else {
            return Ok(StepResponse::Declined);
        };
        match ballot
            .propose(
                intents
                    .into_iter()
                    .map(|intent| (intent, Vec::new()))
                    .collect(),
            )
            .await
        {
            Err(Failure::Fault(fault)) => Err(fault.into()),
            proposed => Ok(done_if(proposed.is_ok())),
        }
    }

    async fn commit(&mut self, quorum: Quorum, fed: Vec<Bytes>, blocking: bool) -> StepResponse {
        let Some(mut ballot) = self.ballot.take() else {
            return StepResponse::Declined;
        };
        ballot.conclude(true).await;
        self.guard = None;
        let reached = ballot.reach(quorum).await;
        self.coordinator.waiters.serve_heads(fed, blocking).await;
        reached.map_or_else(|why| failed(ballot::unknown(&why)), |_| StepResponse::Done)
    }

    fn confirm(&self, is_meant: impl Fn(&Region) -> bool) -> impl Future<Output = bool> {
        let coordinator = &self.coordinator;
        let terms: Vec<_> = self
            .terms
            .iter()
            .filter(|it| is_meant(it.0))
            .map(|it| (*it.0, *it.1))
            .collect();
        async move { takeover::confirm(coordinator, &terms).await }
    }
}

/// The runner's next action; `None` once it no longer says that it is at work.
async fn next_order(
    coordinator: &Arc<Coordinator>,
    (runner, step): StepId,
    orders: &mut mpsc::UnboundedReceiver<Order>,
) -> Option<Order> {
    loop {
        if let Ok(order) = timeout(coordinator.timeout / 8, orders.recv()).await {
            return order;
        }
        let asking = ask(
            coordinator,
            runner,
            StepRequest::IsRunning { step },
            Instant::now() + coordinator.timeout,
        );
        tokio::select! {
            biased;
            order = orders.recv() => return order,
            response = Box::pin(asking) => matches!(response, StepResponse::Done).then_some(())?,
        }
    }
}

fn failed(Finished { outcome, reply, .. }: Finished) -> StepResponse {
    StepResponse::Failed { outcome, reply }
}
