//! Reads at several coordinators in one round trip, without locks. See rule 29 (unlocked reads).
//!
//! Each coordinator runs its share of the commands, and says for how long their keys have been unchanged. If that reaches back to
//! before the requests were sent, all replies show that moment. Otherwise the task runs again as a step.
//!
//! A share travels in the [batch](super::batches) for its coordinator, or alone if it cannot.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::time::{Instant, timeout};

use super::Router;
use super::pipeline::{Pipeline, gives_same_result_in_batch};
use crate::shared::inbox::{Recipient, TaskInbox};
use crate::shared::load::LoadGuard;
use crate::shared::{trace, transaction};
use crate::step::consensus::calls::send_step_request;
use crate::step::entry;
use crate::step::rounds::leased_reads::{reaches_back_to, read_share};
use crate::step::rounds::on_draft::answer_to_result;
use crate::{MANY_ARGUMENTS, StartedCommand, Task, arguments};
use redynamo_base::id::NodeId;
use redynamo_base::metrics;
use redynamo_base::sort::{map_of, set_of};
use redynamo_base::timeouts::replication::LIVENESS_CHECK;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::spec::{Combine, Handler, KeyByKey};
use redynamo_commands::{Call, Spec};
use redynamo_peer::{StepRequest, StepResponse};
use redynamo_resp::{Arguments, Reply};

/// A task's commands, divided among their coordinators.
pub(super) struct DividedReads {
    shares: BTreeMap<NodeId, Vec<(&'static Spec, Arguments)>>,
    sources: Vec<ReplySource>,
}

/// Where the reply of a command comes from.
enum ReplySource {
    One(NodeId),
    /// The coordinator of each key.
    Several(Combine, Vec<NodeId>),
}

/// Returns `None` unless the task only reads, at several coordinators, and no command needs the rows of more than one.
pub(super) fn divide(router: &Router, view: &ClusterView, task: &Task) -> Option<DividedReads> {
    let coordinator = |key: &Bytes| view.coordinator(router.region_of(task.db, key).partition);
    let is_plain_read = |(db, call): (_, Call)| {
        matches!(call.spec.run, Handler::Read(_))
            && db == task.db
            && Pipeline::can_queue(&call)
            && gives_same_result_in_batch(&call)
    };
    let partitions = router.replica.partitions();
    let is_possible = task.hops == 0
        && task.args.len() < MANY_ARGUMENTS
        && !task.step.as_ref().is_some_and(|it| it.needs_locks)
        && !entry::are_all_equal(
            task.key_ids()
                .iter()
                .map(|key| view.coordinator(key.region(partitions).partition)),
        )
        && task.calls().all(is_plain_read)
        && task.queued_commands().is_none_or(|it| !it.has_watches())
        && router.leases.is_enabled()
        && !trace::is_active();
    let mut reads = is_possible.then(|| DividedReads {
        shares: BTreeMap::new(),
        sources: Vec::new(),
    })?;
    for (_, call) in task.calls() {
        let nodes: Vec<NodeId> = call.keys().map(coordinator).collect::<Option<_>>()?;
        let first = *nodes.first()?;
        if nodes.iter().all(|node| *node == first) {
            reads
                .shares
                .entry(first)
                .or_default()
                .push((call.spec, call.args.iter().cloned().collect()));
            reads.sources.push(ReplySource::One(first));
            continue;
        }
        let KeyByKey::Split(combine) = call.spec.key_by_key else {
            return None;
        };
        let mut parts = BTreeMap::new();
        for (key, node) in call.keys().zip(&nodes) {
            parts
                .entry(*node)
                .or_insert_with(|| arguments([call.arg(0).clone()]))
                .push(key.clone());
        }
        parts.into_iter().for_each(|(node, args)| {
            reads
                .shares
                .entry(node)
                .or_default()
                .push((call.spec, args))
        });
        reads.sources.push(ReplySource::Several(combine, nodes));
    }
    Some(reads)
}

pub(super) fn start(
    router: &Arc<Router>,
    view: &ClusterView,
    mut task: Task,
    reads: DividedReads,
) -> StartedCommand {
    let (router, entered) = match LoadGuard::admit(&router.load, view, &task.args) {
        Ok(entered) => (router.clone(), entered),
        Err(overloaded) => return StartedCommand::Done(overloaded),
    };
    StartedCommand::Later(Box::pin(async move {
        if let Ok(Some(reply)) = timeout(
            LIVENESS_CHECK.of(router.timeout),
            read(&router, &task, reads),
        )
        .await
        {
            metrics::SPANNING_STEPS.increment();
            return answer_to_result(&task, Ok(reply));
        }
        drop(entered);
        metrics::STEP_RESTARTS.increment();
        task.step_state_mut().needs_locks = true;
        Box::pin(router.await_finished(router.start(task))).await
    }))
}

async fn read(router: &Arc<Router>, task: &Task, reads: DividedReads) -> Option<Reply> {
    let (sent, db) = (Instant::now(), task.db);
    let ask = |(node, commands): (NodeId, Vec<(&'static Spec, Arguments)>)| async move {
        let calls = commands.iter().map(|(spec, args)| Call { spec, args });
        match send_share(router, node, transaction::build_share_task(db, calls)).await {
            Some((replies, micros)) if reaches_back_to(sent, micros) => {
                Ok((node, replies.into_iter()))
            }
            _ => Err(()),
        }
    };
    let mut shares = map_of(try_join_all(reads.shares.into_iter().map(ask)).await.ok()?);
    let mut next_of = |node: NodeId| shares.get_mut(&node)?.next();
    let mut replies = reads.sources.into_iter().map(|source| match source {
        ReplySource::One(node) => next_of(node),
        ReplySource::Several(combine, nodes) => combine_replies(combine, &nodes, &mut next_of),
    });
    if task.is_plain_command() {
        return replies.next()?;
    }
    replies.collect::<Option<_>>().map(Reply::Array)
}

/// Returns the replies of a share, and for how many microseconds its keys have been unchanged.
async fn send_share(
    router: &Arc<Router>,
    node: NodeId,
    mut share: Task,
) -> Option<(Vec<Reply>, u64)> {
    let (region, view) = (
        entry::first_key_region(router, &share),
        router.view.load_full(),
    );
    let finished = if node == view.me {
        drop(view);
        router.await_finished(router.start_share(share)).await
    } else if let Some(batch) = router.choose_batch(&view, region, &mut share) {
        let (inbox, entered) = (
            TaskInbox::default(),
            LoadGuard::admit(&router.load, &view, &share.args).ok()?,
        );
        drop(view);
        router.add_to_batch(
            batch,
            (region, share),
            entered,
            Recipient(&inbox, 0).address(),
        );
        router
            .await_finished(router.resume(inbox.next().await.1))
            .await
    } else {
        drop(view);
        let (db, args) = (share.db, share.args.into_vec());
        let request = StepRequest::ReadUnlocked { db, args };
        return match send_step_request(router.steps.consensus(), node, request).await {
            StepResponse::Unchanged { replies, micros } => Some((replies, micros)),
            _ => None,
        };
    };
    let Reply::Array(mut replies) = finished.reply else {
        return None;
    };
    match replies.pop()? {
        Reply::Int(micros) => Some((replies, micros.try_into().ok()?)),
        _ => None,
    }
}

impl Router {
    /// Runs this node's [share](transaction::SHARE) of a read.
    pub fn start_share(self: &Arc<Self>, share: Task) -> StartedCommand {
        let answer = |router: &Router, share: &Task| match read_share(router.steps.rounds(), share)
        {
            Some(StepResponse::Unchanged {
                mut replies,
                micros,
            }) => {
                replies.push(Reply::Int(micros.try_into().unwrap_or(i64::MAX)));
                Reply::Array(replies).into()
            }
            _ => Reply::Nil.into(),
        };
        let Some(rows) = self.disk_reads().slow_rows_of(&share) else {
            return StartedCommand::Done(answer(self, &share));
        };
        let router = self.clone();
        StartedCommand::Later(Box::pin(async move {
            router.disk_reads().read_ahead(rows).await;
            answer(&router, &share)
        }))
    }
}

fn combine_replies(
    combine: Combine,
    nodes: &[NodeId],
    mut next_of: impl FnMut(NodeId) -> Option<Reply>,
) -> Option<Reply> {
    let (mut arrays, mut sum) = (BTreeMap::new(), 0i64);
    for node in set_of(nodes) {
        match next_of(*node)? {
            Reply::Array(values) => drop(arrays.insert(node, values.into_iter())),
            Reply::Int(count) => sum = sum.checked_add(count)?,
            _ => return None,
        }
    }
    match combine {
        Combine::Sum => Some(Reply::Int(sum)),
        _ => nodes
            .iter()
            .map(|node| arrays.get_mut(node)?.next())
            .collect::<Option<_>>()
            .map(Reply::Array),
    }
}
