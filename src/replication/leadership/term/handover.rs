//! Lets the previous coordinator finish its writes before a new term is claimed.
//!
//! Once a new term is claimed, replicas report the previous coordinator as deposed, and its writes in flight may end as
//! `UNKNOWN`. One round trip to that coordinator ensures that its small writes have arrived. Large writes are fetched separately,
//! so it is polled until it has none left. Correctness does not depend on this wait.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::HeldTerms;
use redynamo_base::id::{Db, NodeId, Partition, Region, Term};
use redynamo_base::timeouts::replication::{CLAIM_GRACE, HANDOVER, HANDOVER_POLL};
use redynamo_peer::{Request, Response, TermRequest};

/// A guard that marks a large write as still being fetched by replicas, which delays a new coordinator's takeover.
pub(crate) struct LargeWriteGuard(Arc<HeldTerms>, Partition);

impl HeldTerms {
    /// Counts a large write as in progress until the returned guard is dropped, so that a new coordinator can wait for the
    /// replicas to fetch it.
    pub(crate) fn begin_large_write(self: &Arc<Self>, partition: Partition) -> LargeWriteGuard {
        self.with_partition(partition, |place| place.slow_writes += 1);
        LargeWriteGuard(self.clone(), partition)
    }

    /// Returns the partitions in which this node is replicating or may be evaluating a large write, with their latest terms.
    pub fn partitions_with_large_writes(&self, partitions: &[Partition]) -> Vec<(Partition, Term)> {
        // Check key reservations before `slow_writes`. A large write increments `slow_writes` before it ends its reservation, so
        // the opposite order could miss it in both.
        let has_some = |at: &&Partition| {
            self.core
                .replica
                .long_work_registry()
                .holds_keys_in_partition(**at)
                || self.with_partition(**at, |place| place.slow_writes) > Some(0)
        };
        let with_term = |at: &Partition| (*at, self.core.replica.terms().latest(*at));
        partitions.iter().filter(has_some).map(with_term).collect()
    }

    /// Before a takeover, lets each partition's previous coordinator finish its writes. Waits only if that node is live, and the
    /// partition is changing owners or has a large operation in progress. Any other takeover suggests that the node is failing,
    /// so waiting would only delay the failover.
    pub(super) async fn await_former_coordinator_writes(&self, partitions: &[Partition]) {
        let view = self.core.view.load_full();
        let mut former = BTreeMap::<NodeId, Vec<Partition>>::new();
        let progress = &self.core.progress;
        let is_busy = |at| progress.extended_deadline(Some(any_region(at))).is_some();
        let waits = |at: &&Partition| view.is_changing_owners(**at) || is_busy(**at);
        for partition in partitions.iter().filter(waits) {
            let node = self.core.replica.terms().latest(*partition).node;
            if node != view.me && view.is_live(node) {
                former.entry(node).or_default().push(*partition);
            }
        }
        let wait = |(node, partitions)| self.await_large_writes_of(node, partitions);
        join_all(former.into_iter().map(wait)).await;
    }

    async fn await_large_writes_of(&self, node: NodeId, partitions: Vec<Partition>) {
        let request = Request::Term(TermRequest::Writing(partitions));
        let (began, time) = (Instant::now(), CLAIM_GRACE.of(self.core.timeout));
        while began.elapsed() < HANDOVER
            && let Ok(Ok(Response::Terms(busy))) =
                timeout(time, self.core.env.call(node, &request)).await
            && !busy.is_empty()
        {
            let busy = busy.into_iter().map(|(at, _)| any_region(at));
            self.core.progress.record_remote_progress(busy);
            sleep(HANDOVER_POLL).await;
        }
    }
}

/// Returns an arbitrary region of the partition, which suffices because progress is tracked per partition.
fn any_region(partition: Partition) -> Region {
    Region {
        db: Db::OWN,
        partition,
    }
}

impl Drop for LargeWriteGuard {
    fn drop(&mut self) {
        self.0
            .with_partition(self.1, |place| place.slow_writes -= 1);
    }
}
