//! Lanes, in which an owner applies committed steps beside the task that reads its peer, and beside each other.
//!
//! A partition always has the same lane, and a lane begins its jobs in order. So the changes of a row keep their order, which spares
//! fetches: see rule 11 (missed updates). Safety does not rest on that, since an intent stays until all its parts are applied.

use std::sync::{Arc, OnceLock};

use futures_util::future::{BoxFuture, FutureExt, join_all};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use redynamo_base::limits::{self, MAX_WAITING_JOBS_PER_LANE};
use redynamo_replica::intent_payload::DecodedPart;

/// Applying fewer rows takes about as long as waking another thread.
fn min_rows_for_lanes() -> usize {
    if limits::are_shrunk() { 1 } else { 16 }
}

/// Its place among the waiting jobs, unless all were taken.
type Job = (BoxFuture<'static, ()>, Option<OwnedSemaphorePermit>);

type Spawn = Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>;

pub(crate) struct ApplyLanes {
    spawn: Spawn,
    count: usize,
    /// A lane's task owns its queue, so that the jobs, which hold the node, end with that task.
    queues: OnceLock<Vec<mpsc::UnboundedSender<Job>>>,
    places: Arc<Semaphore>,
}

impl ApplyLanes {
    pub(crate) fn new(count: usize, spawn: Spawn) -> ApplyLanes {
        let count = count.max(1);
        ApplyLanes {
            spawn,
            count,
            queues: OnceLock::new(),
            places: Arc::new(Semaphore::new(count * MAX_WAITING_JOBS_PER_LANE)),
        }
    }

    /// Waits while the lanes are full, so that a coordinator cannot outrun them.
    pub(crate) async fn wait_for_room(&self) {
        if self.places.available_permits() == 0 {
            drop(self.places.acquire().await);
        }
    }

    /// Passes each lane's share of `parts` to `apply`, and returns whether all succeeded. The first poll queues them all.
    pub(super) async fn apply<F>(
        &self,
        parts: Vec<DecodedPart>,
        apply: impl Fn(Vec<DecodedPart>) -> F,
    ) -> bool
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let rows = || parts.iter().map(DecodedPart::row_count).sum::<usize>();
        let are_idle = self.places.available_permits() == self.count * MAX_WAITING_JOBS_PER_LANE;
        if self.count == 1 || are_idle && rows() < min_rows_for_lanes() {
            return apply(parts).await;
        }
        let mut shares = Vec::from_iter((0..self.count).map(|_| Vec::new()));
        for part in parts {
            shares[usize::from(part.region().partition.0) % self.count].push(part);
        }
        let queues = self.queues.get_or_init(|| self.start());
        let shares = shares.into_iter().zip(queues).filter(|it| !it.0.is_empty());
        let results = Vec::from_iter(shares.map(|(parts, queue)| {
            let (sender, result) = oneshot::channel();
            let job = apply(parts).map(|is_done| _ = sender.send(is_done));
            let _ = queue.send((job.boxed(), self.places.clone().try_acquire_owned().ok()));
            result
        }));
        let mut results = join_all(results).await.into_iter();
        results.all(|is_done| is_done == Ok(true))
    }

    fn start(&self) -> Vec<mpsc::UnboundedSender<Job>> {
        let start_lane = |_| {
            let (queue, jobs) = mpsc::unbounded_channel();
            (self.spawn)(run_lane(self.spawn.clone(), jobs).boxed());
            queue
        };
        (0..self.count).map(start_lane).collect()
    }
}

async fn run_lane(spawn: Spawn, mut jobs: mpsc::UnboundedReceiver<Job>) {
    while let Some((mut job, _place)) = jobs.recv().await {
        // A job that waits, as for the disk or for keys that a long command holds, must not stop the lane's other partitions.
        if (&mut job).now_or_never().is_none() {
            spawn(job);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use parking_lot::Mutex;

    use super::*;
    use redynamo_base::id::{Db, Partition, Region};
    use redynamo_model::Delta;

    fn two_lanes() -> ApplyLanes {
        ApplyLanes::new(2, Arc::new(|task| drop(tokio::spawn(task))))
    }

    fn step(partitions: &[u16], rows: usize) -> Vec<DecodedPart> {
        let delta = |partition: &u16| {
            let (db, partition) = (Db(0), Partition(*partition));
            let mut delta = Delta::new(Region { db, partition });
            delta.rows.extend((0..rows).map(|_| Default::default()));
            DecodedPart::Delta(delta)
        };
        partitions.iter().map(delta).collect()
    }

    #[tokio::test]
    async fn a_small_step_is_applied_at_once_unless_it_would_overtake_another() {
        let (lanes, applied) = (two_lanes(), Arc::new(Mutex::new(Vec::new())));
        let apply = |deltas: Vec<DecodedPart>| {
            let applied = applied.clone();
            async move {
                applied.lock().push(deltas[0].row_count());
                true
            }
        };
        assert_eq!(lanes.apply(step(&[0], 1), apply).now_or_never(), Some(true));
        let results = join_all([20, 2].map(|rows| lanes.apply(step(&[0], rows), apply)));
        assert_eq!(results.await, [true, true]);
        assert_eq!(*applied.lock(), [1, 20, 2]);
    }

    #[tokio::test]
    async fn a_step_is_applied_only_if_every_lane_has_applied_its_share() {
        let lanes = two_lanes();
        let apply = |share: Vec<DecodedPart>| ready(share.len() == 2);
        assert!(lanes.apply(step(&[0, 1, 2, 3], 20), apply).await);
        assert!(!lanes.apply(step(&[0, 1, 2], 20), apply).await);
    }

    #[tokio::test]
    async fn full_lanes_stop_the_peer_but_jobs_that_wait_stop_nothing() {
        let lanes = two_lanes();
        for _ in 0..2 * MAX_WAITING_JOBS_PER_LANE {
            assert!(lanes.wait_for_room().now_or_never().is_some());
            let queued = lanes.apply(step(&[0], 20), |_| pending());
            assert_eq!(queued.now_or_never(), None);
        }
        assert!(lanes.wait_for_room().now_or_never().is_none());
        lanes.wait_for_room().await;
        assert!(lanes.apply(step(&[2], 20), |_| ready(true)).await);
    }
}
