//! Slow is not dead: where large work is under way, in this node or another, time limits wait for it.
//!
//! A node tells all others, four times in a `peer-timeout-ms`, in which regions it is transferring or storing something
//! large. A wait in such a partition ends no earlier than one timeout after the last of these signs. A node that is dead,
//! stopped or cut off gives none, so failures are noticed as soon as ever. Signs are not passed on.
//!
//! Nothing is looked up before a time limit has passed, so small commands pay nothing for this.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};

use crate::base::id::Region;
use crate::base::timeouts;

/// The last signs of progress in each region.
pub struct Progress {
    timeout: Duration,
    regions: Mutex<BTreeMap<Region, Signs>>,
    /// Notified when this node has something to tell.
    begun: Notify,
}

#[derive(Clone, Copy)]
struct Signs {
    /// Pieces of work that are under way here.
    in_progress: usize,
    /// When work here last began, advanced or ended.
    own: Option<Instant>,
    /// When work last did so on any node.
    any: Instant,
}

/// Large work that is under way until this is dropped.
pub struct ProgressGuard {
    progress: Arc<Progress>,
    region: Region,
}

impl Progress {
    pub(in crate::replication) fn new(timeout: Duration) -> Arc<Progress> {
        Arc::new(Progress {
            timeout,
            regions: Mutex::default(),
            begun: Notify::new(),
        })
    }

    /// Large work begins here.
    pub fn begin(self: &Arc<Self>, region: Region) -> ProgressGuard {
        self.note_own(region, 1);
        let progress = self.clone();
        ProgressGuard { progress, region }
    }

    /// Whether work that has taken so long should count as large.
    pub fn is_worth_reporting(&self, taken: Duration) -> bool {
        taken > timeouts::node::progress_report(self.timeout)
    }

    /// Large work has advanced here.
    pub fn advance(&self, region: Region) {
        self.note_own(region, 0);
    }

    /// A peer says that it is working in these regions.
    pub fn note_remote(&self, regions: impl Iterator<Item = Region>) {
        let mut all = self.regions.lock();
        regions.for_each(|region| _ = signs_now(&mut all, region));
    }

    /// The last sign of progress in a region's partition, or in any. All databases of a partition wait for its term.
    pub fn last(&self, region: Option<Region>) -> Option<Instant> {
        let all = self.regions.lock();
        let counts = |at: &Region| region.is_none_or(|it| it.partition == at.partition);
        let signs = all.iter().filter(|(at, _)| counts(at));
        signs.map(|(_, signs)| signs.last()).max()
    }

    /// A later deadline for one that has passed, if there was progress since a timeout before now.
    pub fn later(&self, region: Option<Region>) -> Option<Instant> {
        let later = self.last(region)? + self.timeout;
        (later > Instant::now()).then_some(later)
    }

    /// Waits for `work` until `deadline`, and beyond that for as long as there is progress in a region, or in any.
    pub async fn timeout_at<T>(
        &self,
        region: Option<Region>,
        mut deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        let mut work = pin!(work);
        loop {
            match timeout_at(deadline, &mut work).await {
                Err(elapsed) => deadline = self.later(region).ok_or(elapsed)?,
                done => return done,
            }
        }
    }

    /// Waits until there is something to tell the other nodes, and answers it.
    pub async fn next_report(&self) -> Vec<Region> {
        let pause = timeouts::node::progress_report(self.timeout);
        loop {
            let since = Instant::now();
            tokio::time::sleep(pause).await;
            let is_news = |signs: &Signs| signs.is_working() || signs.own >= Some(since);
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

    fn note_own(&self, region: Region, more: isize) {
        let mut all = self.regions.lock();
        let signs = signs_now(&mut all, region);
        signs.own = Some(signs.any);
        signs.in_progress = signs.in_progress.saturating_add_signed(more);
        self.begun.notify_one();
    }
}

fn signs_now(all: &mut BTreeMap<Region, Signs>, region: Region) -> &mut Signs {
    let any = Instant::now();
    let signs = all.entry(region).or_insert(Signs {
        in_progress: 0,
        own: None,
        any,
    });
    signs.any = any;
    signs
}

impl Signs {
    fn is_working(&self) -> bool {
        self.in_progress > 0
            && self
                .own
                .is_some_and(|own| own.elapsed() < timeouts::node::STUCK_WORK)
    }

    fn last(&self) -> Instant {
        if self.is_working() {
            Instant::now()
        } else {
            self.any
        }
    }
}

impl Drop for ProgressGuard {
    fn drop(&mut self) {
        self.progress.note_own(self.region, -1);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::base::id::{Db, Partition};

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn region(partition: u16) -> Region {
        Region {
            db: Db(0),
            partition: Partition(partition),
        }
    }

    async fn waited(progress: &Progress, region: Region) -> Duration {
        let began = Instant::now();
        let never = progress.timeout_at(Some(region), began + TIMEOUT, pending::<()>());
        assert!(never.await.is_err());
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_ends_one_timeout_after_the_last_sign_in_its_region() {
        let progress = Progress::new(TIMEOUT);
        let work = progress.begin(region(1));
        tokio::spawn(async move {
            tokio::time::sleep(TIMEOUT * 7).await;
            drop(work);
        });
        let both = tokio::join!(waited(&progress, region(1)), waited(&progress, region(2)));
        assert_eq!(both, (TIMEOUT * 8, TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn work_that_is_stuck_keeps_nobody_waiting_for_ever() {
        let progress = Progress::new(TIMEOUT);
        let _stuck = progress.begin(region(1));
        assert!(waited(&progress, region(1)).await <= timeouts::node::STUCK_WORK + TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_nodes_own_work_is_news() {
        let progress = Progress::new(TIMEOUT);
        progress.note_remote([region(2)].into_iter());
        let _work = progress.begin(region(1));
        assert_eq!(progress.next_report().await, [region(1)]);
    }
}
