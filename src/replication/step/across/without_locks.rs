//! The first try at a read that needs the rows of several coordinators together, as `SINTER` does. See rule 29 (unlocked reads).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::lock_plan::LockPlan;
use crate::shared::{trace, transaction};
use crate::step::consensus::Consensus;
use crate::step::consensus::calls::send_step_request;
use crate::step::locks::KeyLockMode;
use crate::step::rounds::leased_reads::reaches_back_to;
use crate::step::two_phase::remote_rows::RemoteRows;
use crate::{MANY_ARGUMENTS, Task};
use redynamo_base::id::NodeId;
use redynamo_base::timeouts::replication::LIVENESS_CHECK;
use redynamo_causality::Moment;
use redynamo_commands::core::spec::Group;
use redynamo_peer::{Found, Query, StepRequest, StepResponse};

/// A read that has fetched more takes locks. It would probably meet a write, and hold up the coordinators' links.
const MAX_UNLOCKED_BYTES: usize = 256 << 10;

/// The moment that all rows of a read must show.
pub(super) struct UnlockedSnapshot {
    began: Instant,
    /// A later time could expire a key whose deadline has since been extended.
    pub(super) moment: Moment,
    /// By head row. Anti-entropy takes no locks, so only these show that it has changed a key between two queries.
    digests: BTreeMap<Bytes, u128>,
}

impl UnlockedSnapshot {
    /// Returns `None` if the task needs locks.
    pub(super) fn begin(consensus: &Consensus, task: &Task, plan: &LockPlan) -> Option<Self> {
        let is_possible = plan.mode == KeyLockMode::Shared
            && !plan.locks_node_by_node()
            && !task.step.as_ref().is_some_and(|it| it.needs_locks)
            && !transaction::is_watch_fingerprint_command(task.spec)
            && task.queued_commands().is_none_or(|it| !it.has_watches())
            && task
                .calls()
                .all(|(_, call)| call.spec.group != Group::Dynamo)
            && !task.has_script()
            && consensus.leases.is_enabled()
            && !trace::is_active();
        is_possible.then(|| UnlockedSnapshot {
            began: Instant::now(),
            moment: consensus
                .replica
                .evaluator()
                .next_timestamp(consensus.core.env.now_ms()),
            digests: BTreeMap::new(),
        })
    }

    /// Adds the answers to `rows`. Returns `None` if one may show another moment.
    pub(super) async fn fetch(
        &mut self,
        consensus: &Arc<Consensus>,
        queries: Vec<(NodeId, Vec<Query>)>,
        rows: &mut RemoteRows,
    ) -> Option<()> {
        if rows.bytes > MAX_UNLOCKED_BYTES || queries.iter().any(|it| it.1.len() >= MANY_ARGUMENTS)
        {
            return None;
        }
        let calls = queries.into_iter().map(|(node, queries)| {
            send_step_request(consensus, node, StepRequest::QueryUnlocked { queries })
        });
        for response in timeout(LIVENESS_CHECK.of(consensus.core.timeout), join_all(calls))
            .await
            .ok()?
        {
            let StepResponse::UnchangedRows { found, micros } = response else {
                return None;
            };
            reaches_back_to(self.began, micros).then_some(())?;
            for found in found {
                match found {
                    Found::Digest { head, digest } => {
                        (*self.digests.entry(head).or_insert(digest) == digest).then_some(())?
                    }
                    found => rows.add_query_result(found),
                }
            }
        }
        Some(())
    }
}
