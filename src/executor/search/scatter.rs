//! Sends a query to the coordinators of all partitions at once, and answers such a query for this node's partitions.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{Inquiry, Searcher};
use crate::Executor;
use redynamo_base::id::{NodeId, Partition, Region};
use redynamo_base::timeouts::replication::{SEARCH_QUERY, SEARCH_RETRY, STEP};
use redynamo_base::wire::Wire;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_peer::{CommandRequest, Request, Response, ShardQuery, ShardTask};
use redynamo_replica::INDEXED_DB;
use redynamo_replication::CommandResult;
use redynamo_resp::Reply;
use redynamo_search::refusals::no_such_index;
use redynamo_search::{
    Allowance, IndexDefinition, SearchRequest, SearchResult, Shard, ShardAnswer,
};

/// How often a shard is searched while its results change under the search.
const MAX_TRIES: usize = 4;

/// `None` if the index is not complete yet.
type Answered = Result<Option<ShardAnswer>, CommandResult>;

impl Searcher<'_> {
    pub(super) async fn ask_all(
        self,
        inquiry: Inquiry<'_>,
        work: ShardTask,
    ) -> Result<ShardAnswer, CommandResult> {
        let all = Vec::from_iter(self.0.replica().partitions().iter());
        self.ask_shards(inquiry, work, &all).await
    }

    /// Returns the merged answers for `partitions`. Waits while an index is being built, and while a coordinator is replaced.
    pub(super) async fn ask_shards(
        self,
        Inquiry {
            index,
            task,
            own_writes,
        }: Inquiry<'_>,
        work: ShardTask,
        partitions: &[Partition],
    ) -> Result<ShardAnswer, CommandResult> {
        let (mut merged, mut left, mut failing_since) =
            (ShardAnswer::default(), partitions.to_vec(), None);
        let mut definition = index.encoded.clone();
        while !left.is_empty() {
            // Holding the view keeps its owners from giving their partitions away.
            let (view, mut shares) = (self.0.view().load_full(), BTreeMap::<_, Vec<_>>::new());
            left.sort_unstable();
            left.drain(..)
                .for_each(|it| shares.entry(view.coordinator(it)).or_default().push(it));
            let ask = |(node, partitions): (&Option<NodeId>, &Vec<Partition>)| {
                self.ask_shard(
                    *node,
                    ShardQuery {
                        definition: definition.clone(),
                        partitions: partitions.clone(),
                        work: work.clone(),
                        own_writes: own_writes.clone(),
                    },
                )
            };
            let (answers, mut failed) =
                (join_all(Vec::from_iter(shares.iter().map(ask))).await, None);
            for (answer, partitions) in answers.into_iter().zip(shares.into_values()) {
                match answer {
                    Ok(Some(answer)) => merged.add(answer),
                    Err(refused) if !may_pass(refused.outcome) => return Err(refused),
                    unanswered => {
                        failed = failed.or(unanswered.err());
                        left.extend(partitions);
                    }
                }
            }
            drop(view);
            failing_since = failed
                .as_ref()
                .map(|_| failing_since.unwrap_or_else(Instant::now));
            match failed.zip(failing_since) {
                Some((failed, since)) if since.elapsed() > STEP.of(self.0.peer_timeout()) => {
                    return Err(failed);
                }
                Some(_) => sleep(SEARCH_RETRY).await,
                None if left.is_empty() => {}
                // An index that was altered or dropped meanwhile would never be complete.
                None => match self.find_index(&index.name).await? {
                    current if current.prefixes == index.prefixes => definition = current.encoded,
                    _ => return Err(no_such_index(&index.name).into()),
                },
            }
            if !left.is_empty() && !task.allows_retry(false) {
                return Err(CommandResult::client_disconnected());
            }
        }
        Ok(merged)
    }

    async fn ask_shard(self, coordinator: Option<NodeId>, query: ShardQuery) -> Answered {
        let coordinator = coordinator.ok_or_else(|| {
            CommandResult::too_few_replicas("a partition has no reachable replica")
        })?;
        let (node, first) = (
            self.0.view().load().next_hop(coordinator),
            query.partitions[0],
        );
        if node == self.0.view().load().me {
            return self.answer_here(query).await;
        }
        let silent =
            || CommandResult::too_few_replicas(format_args!("node {node} did not answer a search"));
        let (began, mut call) = (
            Instant::now(),
            self.0.env().call(
                node,
                &Request::Command(CommandRequest::Search(coordinator, query)),
            ),
        );
        // A search may take long, so the failure detector decides when to give up.
        let response = loop {
            if let Ok(response) = timeout(SEARCH_RETRY, &mut call).await {
                break response.map_err(|_| silent())?;
            }
            let view = self.0.view().load();
            if !view.is_live(node)
                || view.coordinator(first) != Some(coordinator)
                || began.elapsed() > 2 * SEARCH_QUERY
            {
                return Err(silent());
            }
        };
        let response = self
            .0
            .transfers()
            .fetch_response_if_large(node, response)
            .await
            .map_err(CommandResult::too_few_replicas)?;
        match CommandResult::from_response(response, |it| it).ok_or_else(silent)? {
            CommandResult {
                reply: Reply::Bulk(encoded),
                ..
            } => Wire::from_bytes(encoded).map_err(|_| silent()),
            failed => Err(failed),
        }
    }

    /// Answers a peer. One that cannot reach the coordinator sends its query through this node.
    pub async fn answer_peer(
        self,
        from: NodeId,
        coordinator: NodeId,
        query: ShardQuery,
    ) -> Response {
        let count = self.0.replica().partitions().count();
        let is_valid =
            query.partitions.is_sorted() && query.partitions.last().is_some_and(|it| it.0 < count);
        let answer = if is_valid && self.0.view().load().next_hop(coordinator) == coordinator {
            self.ask_shard(Some(coordinator), query).await
        } else {
            Err(CommandResult::too_few_replicas(
                "a search cannot be passed on to its coordinator",
            ))
        };
        self.0.long_replies().build_response(
            from,
            answer.map_or_else(|failed| failed, |it| Reply::Bulk(it.to_bytes()).into()),
        )
    }

    async fn answer_here(self, query: ShardQuery) -> Answered {
        let regions = Vec::from_iter(query.partitions.iter().map(|it| Region {
            db: INDEXED_DB,
            partition: *it,
        }));
        let _pinned = self
            .0
            .scanner()
            .await_acknowledged_writes(&regions)
            .await
            .map_err(CommandResult::too_few_replicas)?;
        let (query, log, began) = (
            Arc::new(query),
            self.0.replica().change_log(),
            Instant::now(),
        );
        let (mut log_end, mut tries) = (log.unread().end, 1);
        // Starting over would move the end of the log, so that a steady writer could keep the search waiting.
        while log.unread().start < log_end || began.elapsed() < self.0.peer_timeout() || tries > 1 {
            let query = query.clone();
            match self
                .on_search_thread(move |this, allowance| {
                    try_answer(this, &query, log_end, allowance)
                })
                .await?
            {
                None => self.wake_upkeep(),
                Some(answer) if answer.has_lost_hits && tries < MAX_TRIES => {
                    (log_end, tries) = (log.unread().end, tries + 1)
                }
                answer => return Ok(answer),
            }
        }
        Ok(None)
    }
}

/// Returns whether another coordinator could answer.
fn may_pass(outcome: CommandOutcome) -> bool {
    matches!(
        outcome,
        CommandOutcome::NotDone(Obstacle::NoReplicas | Obstacle::NoWrites | Obstacle::Unavailable)
    )
}

fn try_answer(
    this: &Executor,
    query: &ShardQuery,
    log_end: u64,
    allowance: &mut Allowance,
) -> SearchResult<Option<ShardAnswer>> {
    let complete = if matches!(query.work, ShardTask::Statistics) {
        &[]
    } else {
        &query.partitions[..]
    };
    let request_of = |index: &IndexDefinition| match &query.work {
        ShardTask::Search { args } => SearchRequest::of_search(index, args).map(Some),
        ShardTask::Aggregate { args } => SearchRequest::of_aggregate(index, args).map(Some),
        ShardTask::Matches { args } => {
            SearchRequest::of_aggregate(index, args).map(|it| Some(it.without_values()))
        }
        _ => Ok(None),
    };
    let fields_used = |index: &IndexDefinition| {
        Ok(request_of(index)?.map_or(index.fields.len(), |it| it.fields_used(index)))
    };
    let Some(index) =
        this.search
            .indexes
            .snapshot(&query.definition, complete, log_end, &fields_used)?
    else {
        return Ok(None);
    };
    let shard = Shard {
        index: index.with_own_writes(&query.own_writes, allowance)?,
        partitions: &query.partitions,
        now: this.env().now_ms(),
    };
    let answer = match (request_of(shard.definition())?, &query.work) {
        (Some(request), _) => shard.search(&request, allowance),
        (None, ShardTask::Tags { field }) => shard.tags(field, allowance),
        (None, ShardTask::Keys) => shard.keys(allowance),
        (None, _) => shard.statistics(),
    }?;
    // The documents may have changed since the snapshot. Like any read, show only what is stored.
    if this.replica().change_log().unread().end > log_end {
        this.replica().committer().commit_pending();
    }
    this.replica().write_acceptance().check_operational()?;
    Ok(Some(answer))
}
