//! Writes that changed nothing, or failed on what they found. They send no delta, so no replica would report a later term.
//!
//! A strict one is answered only after W owners have what it found, and then have confirmed the term. For a sloppy one the
//! confirmed term is enough; if the owners are away, it reads from W replicas instead.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::fan_out::Nodes;
use super::write_error::WriteError;
use super::{UnfencedWriter, Writing, too_few};
use crate::base::id::{Region, Term};
use crate::base::timeouts::replication::READ_BEFORE_WRITE;
use crate::causality::Dot;
use crate::cluster::ClusterView;
use crate::commands::core::outcome::Obstacle;
use crate::commands::{Answer, CommandError};
use crate::replication::quorum::Need;
use crate::replication::read::{Asking, rows_of};
use crate::replication::route::Router;
use crate::replication::{Finished, Started, Task};

/// A write that has started over this often pauses before each further time: what is in its way may last for a lease's length.
const REPEATS_AT_ONCE: u32 = 8;
/// Each repeat is polled from within the one before it, and so takes room on the thread's stack.
const MAX_REPEATS: u32 = 64;

/// Whether an answer says something about rows, and its quorum is more than this node.
fn needs_peers(need: Need, answer: &Answer) -> bool {
    let is_about_rows = matches!(
        answer,
        Ok(_) | Err(CommandError::Refused(_) | CommandError::Hindered(Obstacle::NoGroup, _))
    );
    is_about_rows && (need.strict || need.replicas > 1)
}

impl UnfencedWriter {
    /// Like [`UnfencedWriter::found`], but replies at once where no peer has to be asked.
    pub(super) fn start_found(
        self: Arc<Self>,
        view: &ClusterView,
        writing: Writing,
        answer: Answer,
        term: Term,
        router: impl FnOnce() -> Router,
    ) -> Started {
        let Writing { region, need, .. } = writing;
        if !needs_peers(need, &answer) || !need.strict && self.leases.hold_and_renew(view, region) {
            Started::Done(self.answer_unchanged(&writing, answer))
        } else {
            Started::Later(Box::pin(self.found(writing, answer, term, router())))
        }
    }

    /// Replies to a write that changed nothing. The state that it found may come from an
    /// unacknowledged write that only this node has, so a strict write replies once W replicas have
    /// that state. If they knew more, the command is evaluated again: a disk that was rolled back
    /// looks sound until a peer is asked.
    pub(super) async fn found(
        self: Arc<Self>,
        mut writing: Writing,
        answer: Answer,
        term: Term,
        router: Router,
    ) -> Finished {
        let Writing { region, need, .. } = writing;
        if !needs_peers(need, &answer) {
            return self.answer_unchanged(&writing, answer);
        }
        let before = self.known_of(region, &writing.task);
        if !need.strict {
            if self.is_confirmed(region, term).await {
                return self.answer_unchanged(&writing, answer);
            }
            // Only once: two sloppy coordinators may go on deposing each other.
            if writing.repeats == 0 && self.core.replica.terms().latest(region.partition) != term {
                return self.decide_again(writing, router).await;
            }
        }
        if let Err(error) = self
            .core
            .replica
            .committer()
            .wait(self.core.replica.submitted(region))
            .await
        {
            return Finished::not_done(error);
        }
        // While owners change, enough of those that are to read it must have it as well.
        for side in [0, 1] {
            if let Err(finished) = self.find_on(side, region, need, &writing.task).await {
                return finished;
            }
        }
        // In this order: a later coordinator then pulls what was found, before it reads under leases.
        if need.strict && !self.is_confirmed(region, term).await {
            return self.decide_again(writing, router).await;
        }
        // Evaluate again only once, since concurrent writes change the rows too.
        if !std::mem::replace(&mut writing.reevaluated, true)
            && self.known_of(region, &writing.task) != before
        {
            return self.decide_again(writing, router).await;
        }
        self.answer_unchanged(&writing, answer)
    }

    /// Whether enough owners know no later term, or have promised to grant none.
    async fn is_confirmed(&self, region: Region, term: Term) -> bool {
        self.leases.unconfirmed(&[(region, term)]).await.is_empty()
    }

    fn answer_unchanged(&self, writing: &Writing, answer: Answer) -> Finished {
        answer.map_or_else(Finished::from, |reply| {
            self.finished(writing, reply, None, [])
        })
    }

    /// Starts over with a write of which nothing is committed.
    pub(super) fn decide_again(
        self: Arc<Self>,
        mut writing: Writing,
        router: Router,
    ) -> BoxFuture<'static, Finished> {
        Box::pin(async move {
            writing.repeats += 1;
            if let Some(tried) = writing.repeats.checked_sub(REPEATS_AT_ONCE) {
                if writing.repeats > MAX_REPEATS || Instant::now() >= writing.deadline {
                    return too_few(WriteError::Rival);
                }
                self.terms.step_back(tried).await;
            }
            self.write_after_asking(writing, router).await
        })
    }

    /// What this node knows of a command's keys: their dots, and digests of their other rows.
    fn known_of(&self, region: Region, task: &Task) -> Vec<(Vec<Dot>, u128)> {
        let cells = rows_of(region, task).into_iter().map(|row| {
            self.core
                .replica
                .reader()
                .cell(region, &row)
                .unwrap_or_default()
        });
        cells
            .map(|cell| {
                (
                    cell.dots().collect(),
                    cell.summary().map_or(0, |local| local.digest()),
                )
            })
            .collect()
    }

    async fn find_on(
        &self,
        side: usize,
        region: Region,
        need: Need,
        task: &Task,
    ) -> Result<(), Finished> {
        let view = self.core.view.load_full();
        let replica_slots = view.replica_slots(region);
        let replicas = need.asked.min(replica_slots.owners[side]);
        let counting = replica_slots
            .iter()
            .filter(|replica_slot| replica_slot.counts(side, need.strict))
            .map(|replica_slot| replica_slot.node);
        let (here, candidates): (Nodes, Nodes) = counting.partition(|node| *node == view.me);
        let have = here.len();
        let rows = rows_of(region, task);
        let others = if rows.is_empty() {
            0
        } else {
            replicas.saturating_sub(have)
        };
        let asking = Asking {
            others,
            candidates,
            timeout: READ_BEFORE_WRITE.of(self.core.timeout),
            repairs: need.strict,
        };
        match self.reader.merge_from_peers(region, &rows, &asking).await {
            Ok((responders, _)) if responders.len() >= others => Ok(()),
            Ok((responders, _)) => Err(too_few(format!(
                "{} of {replicas} replicas answered",
                have + responders.len()
            ))),
            Err(fault) => Err(Finished::not_done(fault)),
        }
    }
}
