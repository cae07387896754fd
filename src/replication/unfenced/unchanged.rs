//! Confirms the results of writes that changed nothing, or failed because of the data that they read. Such a write sends no
//! delta, so a deposed coordinator would not learn of the later term, and could reply from stale data.
//!
//! Such a write replies once its term is confirmed. If the owners are down, it reads from W replicas instead.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::{FinishedOrRerouted, UnfencedWrite, UnfencedWriter, WriteInProgress, quorum_failure};
use crate::read::head_rows_of;
use crate::shared::quorum::{Nodes, RequiredQuorum, nodes_counted_in_quorum};
use crate::shared::write_error::WriteError;
use crate::{CommandResult, Task};
use redynamo_base::id::{Region, Term};
use redynamo_causality::Dot;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::{Answer, CommandError};

/// From this many retries on, a write backs off before each one, since it may have to wait for a read lease to expire.
const RETRIES_BEFORE_BACKOFF: u32 = 8;
/// The maximum number of times that a write is restarted. This bounds stack use, since each retry's future nests in the previous
/// one.
const MAX_RETRIES: u32 = 64;

/// Returns whether peers must confirm the result of a write that changed nothing. They must if the result depends on stored data,
/// which may be stale here, and the quorum is larger than one.
fn needs_peer_confirmation(need: RequiredQuorum, answer: &Answer) -> bool {
    let is_about_rows = matches!(
        answer,
        Ok(_) | Err(CommandError::Refused(_) | CommandError::Hindered(Obstacle::NoGroup, _))
    );
    is_about_rows && need.replicas > 1
}

impl UnfencedWriter {
    /// Replies to a write that changed nothing. Its result may be based on stale data, so the reply waits until [peers confirm
    /// it](UnfencedWriter::confirm_noop_write_with_peers), unless it needs no peers or is covered by read leases.
    pub(super) fn start_confirming_noop_write(
        self: Arc<Self>,
        view: &ClusterView,
        writing: WriteInProgress,
        answer: Answer,
        term: Term,
    ) -> UnfencedWrite {
        let WriteInProgress { region, need, .. } = writing;
        if !needs_peer_confirmation(need, &answer)
            || self.leases.check_lease_quorum_and_renew(view, region)
        {
            UnfencedWrite::Done(self.reply_to_noop_write(&writing, answer))
        } else {
            UnfencedWrite::Later(Box::pin(
                self.confirm_noop_write_with_peers(writing, answer, term),
            ))
        }
    }

    /// Replies to a write command that changed nothing. If its term cannot be confirmed and replicas have newer
    /// data, the command is evaluated again.
    pub(super) async fn confirm_noop_write_with_peers(
        self: Arc<Self>,
        mut writing: WriteInProgress,
        answer: Answer,
        term: Term,
    ) -> FinishedOrRerouted {
        let WriteInProgress { region, need, .. } = writing;
        if !needs_peer_confirmation(need, &answer) {
            return Ok(self.reply_to_noop_write(&writing, answer));
        }
        let before = self.local_dots_and_digests(region, &writing.task);
        if self.is_term_confirmed(region, term).await {
            return Ok(self.reply_to_noop_write(&writing, answer));
        }
        // If the term has changed, evaluate the command again. Do so only once: with sloppy quorums, two coordinators could
        // keep deposing each other.
        if writing.repeats == 0 && self.core.replica.terms().latest(region.partition) != term {
            return self.retry_write(writing).await;
        }
        let ticket = self.core.replica.last_commit_ticket(region);
        if let Err(error) = self.core.replica.committer().wait(ticket).await {
            return Ok(CommandResult::too_few_replicas(error));
        }
        // During an ownership change, a quorum of the pending owners (side 1) must have the data too.
        for side in [0, 1] {
            let reading = self.read_from_joint_quorum_side(side, region, need, &writing.task);
            if let Err(finished) = reading.await {
                return Ok(finished);
            }
        }
        // Run the command again if its rows have changed since it was evaluated. Do so at most once, since concurrent writes
        // could keep changing them.
        if !std::mem::replace(&mut writing.reevaluated, true)
            && self.local_dots_and_digests(region, &writing.task) != before
        {
            return self.retry_write(writing).await;
        }
        Ok(self.reply_to_noop_write(&writing, answer))
    }

    /// Returns whether this node is still the coordinator under `term`: enough owners know no later term, or have given it a read
    /// lease.
    async fn is_term_confirmed(&self, region: Region, term: Term) -> bool {
        let held = [(region, term)];
        self.leases
            .regions_with_unconfirmed_term(&held)
            .await
            .is_empty()
    }

    fn reply_to_noop_write(&self, writing: &WriteInProgress, answer: Answer) -> CommandResult {
        answer.map_or_else(CommandResult::from, |reply| {
            self.build_result(writing, reply, None, [])
        })
    }

    /// Evaluates a write again after a try that committed nothing. Repeated tries back off, and fail after `MAX_RETRIES` or at
    /// the deadline.
    pub(super) fn retry_write(
        self: Arc<Self>,
        mut writing: WriteInProgress,
    ) -> BoxFuture<'static, FinishedOrRerouted> {
        Box::pin(async move {
            writing.repeats += 1;
            if let Some(tried) = writing.repeats.checked_sub(RETRIES_BEFORE_BACKOFF) {
                if writing.repeats > MAX_RETRIES || Instant::now() >= writing.deadline {
                    return Ok(quorum_failure(WriteError::Rival));
                }
                self.terms.back_off_before_next_claim(tried).await;
            }
            self.write_after_quorum_read(writing).await
        })
    }

    /// Returns, for each of a command's keys, the dots in its head row and the digest of its collection elements on this node.
    fn local_dots_and_digests(&self, region: Region, task: &Task) -> Vec<(Vec<Dot>, u128)> {
        let known = |row: &Bytes| {
            let cell = self.cell_or_empty(region, row);
            let digest = cell.summary().map_or(0, |local| local.digest());
            (cell.dots().collect(), digest)
        };
        head_rows_of(region, task).iter().map(known).collect()
    }

    async fn read_from_joint_quorum_side(
        &self,
        side: usize,
        region: Region,
        need: RequiredQuorum,
        task: &Task,
    ) -> Result<(), CommandResult> {
        let view = self.core.view.load_full();
        let slots = view.replica_slots(region);
        let replicas = need.asked.min(slots.owners[side]);
        let counting = nodes_counted_in_quorum(&slots, side, need.strict);
        let (here, candidates): (Nodes, Nodes) = counting.partition(|node| *node == view.me);
        let have = here.len();
        let rows = head_rows_of(region, task);
        let others = if rows.is_empty() {
            0
        } else {
            replicas.saturating_sub(have)
        };
        let asking = self.plan_read_before_write(others, candidates);
        match self.reader.merge_from_peers(region, &rows, &asking).await {
            Ok((responders, _)) if responders.len() >= others => Ok(()),
            Ok((responders, _)) => Err(quorum_failure(format!(
                "{} of {replicas} replicas answered",
                have + responders.len()
            ))),
            Err(fault) => Err(CommandResult::too_few_replicas(fault)),
        }
    }
}
