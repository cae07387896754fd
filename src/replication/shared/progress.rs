//! Extends timeouts while large work is in progress on any node, so that slow work is not mistaken for a failure.
//!
//! Four times per `peer-timeout-ms`, a node reports to all peers in which regions it is transferring or storing large data. A
//! wait in such a partition ends no earlier than one timeout after the last report. A dead, paused or partitioned node sends no
//! reports, so failure detection is not delayed. Reports are not relayed.
//!
//! Progress is checked only after a timeout expires, so small commands have no overhead.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};

use redynamo_base::id::Region;
use redynamo_base::timeouts;

/// Tracks when the transfer or storage of large data last made progress in each region, so that timeouts there can be extended.
pub struct LongOperationTracker {
    timeout: Duration,
    regions: Mutex<BTreeMap<Region, RegionProgress>>,
    /// Notified when this node has progress to report.
    begun: Notify,
}

#[derive(Clone, Copy)]
struct RegionProgress {
    /// The number of large operations in progress on this node.
    in_progress: usize,
    /// When local work last began, advanced or ended.
    own: Option<Instant>,
    /// When work last made progress on any node.
    any: Instant,
}

/// Marks a large operation as in progress in a region, which extends the timeouts of requests that wait for the region, until the
/// guard is dropped.
pub struct ProgressGuard {
    progress: Arc<LongOperationTracker>,
    region: Region,
}

impl LongOperationTracker {
    pub(crate) fn new(timeout: Duration) -> Arc<LongOperationTracker> {
        Arc::new(LongOperationTracker {
            timeout,
            regions: Mutex::default(),
            begun: Notify::new(),
        })
    }

    /// Marks a large operation as in progress in `region`, which extends timeouts until the guard is dropped.
    pub fn begin(self: &Arc<Self>, region: Region) -> ProgressGuard {
        self.record_progress_and_op_count(region, 1);
        let progress = self.clone();
        ProgressGuard { progress, region }
    }

    /// Whether work has run long enough to need progress reports.
    pub(crate) fn needs_progress_report(&self, elapsed: Duration) -> bool {
        elapsed > timeouts::node::progress_report(self.timeout)
    }

    /// Records that this node has made progress transferring or storing large data in a region, which extends the timeouts there.
    pub fn record_local_progress(&self, region: Region) {
        self.record_progress_and_op_count(region, 0);
    }

    /// Records a peer's report of progress in these regions.
    pub fn record_remote_progress(&self, regions: impl Iterator<Item = Region>) {
        let mut all = self.regions.lock();
        regions.for_each(|region| _ = set_last_progress_to_now(&mut all, region));
    }

    /// Returns the time of the last progress in the region's partition, or anywhere for `None`. The whole partition counts
    /// because its databases share one term.
    pub fn last_progress_at(&self, region: Option<Region>) -> Option<Instant> {
        let all = self.regions.lock();
        let counts = |at: &Region| region.is_none_or(|it| it.partition == at.partition);
        let signs = all.iter().filter(|(at, _)| counts(at));
        signs.map(|(_, signs)| signs.last_progress_at()).max()
    }

    /// Returns an extended deadline: one timeout after a large operation last made progress in `region` (in any region for
    /// `None`). Returns `None` if there was no progress that recently.
    pub fn extended_deadline(&self, region: Option<Region>) -> Option<Instant> {
        let later = self.last_progress_at(region)? + self.timeout;
        (later > Instant::now()).then_some(later)
    }

    /// Waits for `work` until `deadline`, which is extended while there is progress in `region` (anywhere for `None`).
    pub(crate) async fn timeout_at<T>(
        &self,
        region: Option<Region>,
        mut deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        let mut work = pin!(work);
        loop {
            match timeout_at(deadline, &mut work).await {
                Err(elapsed) => deadline = self.extended_deadline(region).ok_or(elapsed)?,
                done => return done,
            }
        }
    }

    /// Waits until a progress report is due, and returns the regions to report.
    pub async fn await_regions_to_report(&self) -> Vec<Region> {
        let pause = timeouts::node::progress_report(self.timeout);
        loop {
            let since = Instant::now();
            tokio::time::sleep(pause).await;
            let is_news = |signs: &RegionProgress| {
                signs.has_active_local_operation() || signs.own >= Some(since)
            };
            let news: Vec<Region> = {
                let all = self.regions.lock();
                let news = all.iter().filter(|(_, signs)| is_news(signs));
                news.map(|(region, _)| *region).collect()
            };
            if !news.is_empty() {
                return news;
            }
            self.begun.notified().await;
        }
    }

    fn record_progress_and_op_count(&self, region: Region, operation_count_change: isize) {
        let mut all = self.regions.lock();
        let signs = set_last_progress_to_now(&mut all, region);
        signs.own = Some(signs.any);
        signs.in_progress = signs
            .in_progress
            .saturating_add_signed(operation_count_change);
        self.begun.notify_one();
    }
}

fn set_last_progress_to_now(
    progress_by_region: &mut BTreeMap<Region, RegionProgress>,
    region: Region,
) -> &mut RegionProgress {
    let any = Instant::now();
    let signs = progress_by_region.entry(region).or_insert(RegionProgress {
        in_progress: 0,
        own: None,
        any,
    });
    signs.any = any;
    signs
}

impl RegionProgress {
    fn has_active_local_operation(&self) -> bool {
        let is_recent = |own: Instant| own.elapsed() < timeouts::node::STUCK_WORK;
        self.in_progress > 0 && self.own.is_some_and(is_recent)
    }

    fn last_progress_at(&self) -> Instant {
        if self.has_active_local_operation() {
            Instant::now()
        } else {
            self.any
        }
    }
}

impl Drop for ProgressGuard {
    fn drop(&mut self) {
        self.progress.record_progress_and_op_count(self.region, -1);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use redynamo_base::id::{Db, Partition};

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn region(partition: u16) -> Region {
        Region {
            db: Db(0),
            partition: Partition(partition),
        }
    }

    async fn waited(progress: &LongOperationTracker, region: Region) -> Duration {
        let began = Instant::now();
        let never = progress.timeout_at(Some(region), began + TIMEOUT, pending::<()>());
        assert!(never.await.is_err());
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn large_work_in_progress_extends_request_timeouts_only_in_its_own_region() {
        let progress = LongOperationTracker::new(TIMEOUT);
        let work = progress.begin(region(1));
        tokio::spawn(async move {
            tokio::time::sleep(TIMEOUT * 7).await;
            drop(work);
        });
        let both = tokio::join!(waited(&progress, region(1)), waited(&progress, region(2)));
        assert_eq!(both, (TIMEOUT * 8, TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_work_does_not_extend_timeouts_indefinitely() {
        let progress = LongOperationTracker::new(TIMEOUT);
        let _stuck = progress.begin(region(1));
        assert!(waited(&progress, region(1)).await <= timeouts::node::STUCK_WORK + TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn progress_report_omits_regions_whose_progress_was_only_reported_by_peers() {
        let progress = LongOperationTracker::new(TIMEOUT);
        progress.record_remote_progress([region(2)].into_iter());
        let _work = progress.begin(region(1));
        assert_eq!(progress.await_regions_to_report().await, [region(1)]);
    }
}
