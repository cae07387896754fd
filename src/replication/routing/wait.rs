//! `WAIT` and `WAITAOF`: count the replicas that have a connection's writes. The replicas are queried directly, so the count
//! includes those that stored a write after its reply, or through repair.
//!
//! Regions have different owners, so the answer is the least count of any region that the connection wrote to.
//!
//! The result counts distinct nodes, because during a layout change one node may fill two replica slots.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::Router;
use crate::Replicator;
use crate::shared::wrote::{ConnectionWrites, DotSpan, RegionAndActor};
use redynamo_base::id::{ActorId, Db, NodeId, Partition, Region};
use redynamo_base::sort::set_of;
use redynamo_base::timeouts::replication::{LOCAL_SYNC, WAIT_POLL};
use redynamo_causality::{Clock, Dot};
use redynamo_peer::{
    DeltaRequest, PeerRefusal, Request, Response, StepRequest, StepResponse, SyncRequest,
};
use redynamo_resp::Reply;

/// A connection's database and writes.
type WaitingConnection<'a> = (Db, &'a ConnectionWrites);

/// Counts the replicas that have a connection's writes.
#[derive(Clone, Copy)]
pub struct WriteReplicaCounter<'a> {
    core: &'a Replicator,
}

impl Router {
    pub fn write_replica_counter(&self) -> WriteReplicaCounter<'_> {
        WriteReplicaCounter { core: &self.core }
    }
}

impl WriteReplicaCounter<'_> {
    pub async fn wait_for_replicas(
        self,
        waiter: WaitingConnection<'_>,
        replicas: i64,
        timeout_ms: u64,
    ) -> Reply {
        let count = self.await_replica_count(waiter, replicas, timeout_ms, false);
        Reply::Int(count.await)
    }

    pub async fn wait_aof(
        self,
        waiter: WaitingConnection<'_>,
        num_local: i64,
        num_replicas: i64,
        timeout_ms: u64,
    ) -> Reply {
        let timeout = if timeout_ms == 0 {
            LOCAL_SYNC.of(self.core.timeout)
        } else {
            Duration::from_millis(timeout_ms)
        };
        let here = num_local > 0 && self.await_disk_sync(Instant::now() + timeout).await;
        let others = self
            .await_replica_count(waiter, num_replicas, timeout_ms, true)
            .await;
        Reply::Array(vec![Reply::Int(here.into()), Reply::Int(others)])
    }

    /// Returns the replica count for `WAIT`: the number of nodes, including stand-ins, that have the connection's least
    /// replicated write, minus one for the primary. Waits until that reaches `min_replicas`, or for `timeout_ms` (0: forever).
    /// With `fsynced_only`, only copies synced to disk count.
    async fn await_replica_count(
        self,
        (db, writes): WaitingConnection<'_>,
        min_replicas: i64,
        timeout_ms: u64,
        fsynced_only: bool,
    ) -> i64 {
        let deadline = (timeout_ms > 0).then(|| Instant::now() + Duration::from_millis(timeout_ms));
        // Poll quickly at first, because owners apply a step just after its reply is sent.
        let (mut open, mut pause) = (writes.unconfirmed_dot_ranges(fsynced_only), WAIT_POLL / 16);
        loop {
            let limit = deadline.unwrap_or_else(|| self.core.call_deadline());
            let mut counts = Vec::new();
            for (origin, span) in &mut open {
                counts.push(self.count_replicas_with_dots(
                    writes,
                    *origin,
                    span,
                    fsynced_only,
                    limit,
                ));
            }
            let Some(least) = join_all(counts).await.into_iter().min() else {
                // The connection has no writes to wait for, so report the number of live replicas, using partition 0 as a sample.
                let partition = Partition(0);
                let view = self.core.view.load();
                return view.live_joint_peers(Region { db, partition }).len() as i64;
            };
            let have = i64::from(least.saturating_sub(1));
            if have >= min_replicas || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return have;
            }
            sleep(pause).await;
            pause = WAIT_POLL.min(pause * 2);
        }
    }

    /// Counts the distinct replicas that confirm before `deadline` that they have all dots in `span`.
    async fn count_replicas_with_dots(
        self,
        writes: &ConnectionWrites,
        origin: RegionAndActor,
        span: &mut DotSpan,
        fsynced_only: bool,
        deadline: Instant,
    ) -> u8 {
        let (region, actor) = origin;
        let (nodes, owners) = {
            let view = self.core.view.load();
            let nodes = set_of(view.replica_slots(region).iter().map(|it| it.node));
            (nodes, view.joint_owners(region))
        };
        // Confirm a sole owner's writes directly: it has no replicas to wait for, and its deletions have no dots to look up.
        if owners.len() == 1 {
            writes.cache_acked_replica_count(
                origin,
                span.last,
                fsynced_only,
                DotSpan::NO_CHECK_NEEDED,
            );
            return 1;
        }
        let known = span.copies[usize::from(fsynced_only)];
        if usize::from(known) >= nodes.len() {
            return known;
        }
        let mut asked = Vec::new();
        for node in &nodes {
            let dots = self.fetch_dots_held_by(*node, origin, *span, fsynced_only, deadline);
            asked.push(timeout_at(deadline, dots));
        }
        let answers = join_all(asked).await.into_iter().zip(nodes);
        let (clocks, mut answered): (Vec<Clock>, Vec<NodeId>) = answers
            .filter_map(|(dots, node)| Some((dots.ok()??, node)))
            .unzip();
        let mut due = Clock::new();
        due.add_interval(actor, span.first, span.last);
        let mut is_lost = false;
        let nowhere = clocks.iter().fold(due.clone(), |left, it| left.without(it));
        answered.retain(|node| owners.contains(node));
        let has_gaps = !nowhere.is_empty() && !nowhere.contains(Dot::new(actor, span.last));
        if answered.len() == owners.len()
            || has_gaps
                && timeout_at(deadline, self.any_node_has_actor_id(actor, &answered)).await
                    == Ok(true)
        {
            // Do not wait for dots that no node has: a crash or an aborted step left them unused. But the range's first and last
            // dots belong to real writes, so if no node has one of those, a write was lost.
            is_lost = [span.first, span.last]
                .iter()
                .any(|end| nowhere.contains(Dot::new(actor, *end)));
            if !is_lost {
                due = due.without(&nowhere);
            }
        }
        let copies = clocks.iter().filter(|clock| clock.covers(&due)).count();
        // Stop tracking writes that all owners have. `WAIT` also stops tracking writes that no replica has any more, which would
        // otherwise lower every later result. `WAITAOF` (`fsynced_only`) does not, because it cannot tell a lost write from one
        // that is not yet synced to disk.
        let is_settled = copies >= owners.len() || is_lost && !fsynced_only;
        let copies = known.max(u8::try_from(copies).unwrap_or(u8::MAX));
        span.copies[usize::from(fsynced_only)] = copies;
        let confirmed = if is_settled {
            DotSpan::NO_CHECK_NEEDED
        } else {
            copies
        };
        writes.cache_acked_replica_count(origin, span.last, fsynced_only, confirmed);
        copies
    }

    async fn any_node_has_actor_id(self, actor: ActorId, nodes: &[NodeId]) -> bool {
        let view = self.core.view.load_full();
        let request = Request::Step(Box::new(StepRequest::IsActor { actor }));
        let peers = nodes.iter().filter(|node| **node != view.me);
        let calls = Vec::from_iter(peers.map(|node| self.core.env.call(*node, &request)));
        let is_yes =
            |answer| matches!(answer, Ok(Response::Step(it)) if matches!(*it, StepResponse::Done));
        nodes.contains(&view.me) && self.core.is_own_actor_without_data_loss(actor)
            || join_all(calls).await.into_iter().any(is_yes)
    }

    /// Returns a clock that shows which dots of `span` a node has; `None` if the node does not respond.
    async fn fetch_dots_held_by(
        self,
        node: NodeId,
        (region, actor): RegionAndActor,
        span: DotSpan,
        fsynced_only: bool,
        deadline: Instant,
    ) -> Option<Clock> {
        let dot = Dot::new(actor, span.last);
        let is_here = node == self.core.view.load().me;
        let mut clock = Clock::new();
        if span.first == span.last {
            clock.add(dot);
        } else if is_here {
            clock = self.core.replica.clock(region);
        } else {
            let request = Request::Sync(SyncRequest::Snapshot(region));
            match self.core.env.call(node, &request).await {
                Ok(Response::Snapshot(snapshot)) if fsynced_only => clock = snapshot.clock,
                Ok(Response::Snapshot(snapshot)) => return Some(snapshot.clock),
                _ => return None,
            }
        }
        // Wait for the fsync only after reading the replica's clock, so that every write in that clock is then on disk.
        let has_last = if is_here {
            self.core.replica.has_seen_dot(region, dot)
                && (!fsynced_only || self.await_disk_sync(deadline).await)
        } else {
            let request = Request::Delta(DeltaRequest::Has {
                region,
                dot,
                synced: fsynced_only,
            });
            match self.core.env.call(node, &request).await {
                Ok(Response::Done) => true,
                Ok(Response::Refused(PeerRefusal::DotMissing)) => false,
                _ => return None,
            }
        };
        Some(if has_last { clock } else { Clock::new() })
    }

    /// Waits until all submitted changes are synced to disk. Returns false on failure, or if `deadline` passes first.
    pub async fn await_disk_sync(self, deadline: Instant) -> bool {
        let committer = self.core.replica.committer().clone();
        let last = committer.last_submitted();
        if committer.policy() == redynamo_storage::SyncPolicy::No {
            let sync = committer.clone();
            redynamo_peer::env::blocking(&*self.core.env, move || {
                sync.commit_pending();
                sync.sync()
            })
            .await;
        }
        let synced = timeout_at(deadline, committer.wait_synced(last)).await;
        matches!(synced, Ok(Ok(())))
    }
}
