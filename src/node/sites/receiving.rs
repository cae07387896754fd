//! Follows the home: asks for its batches, and has them merged. Whatever fails, it connects again and begins with a comparison.

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::{Notify, mpsc};
use tokio::time::{Duration, Instant, sleep, timeout};

use super::dialing::OtherSite;
use super::link_record::{self, ProgressWriter};
use super::merging::BatchMerger;
use super::messages::{SiteAnswer, SiteFacts, SiteRequest, StreamItem};
use super::{SiteError, SiteResult, Sites};
use redynamo_base::history::log_event;
use redynamo_base::id::Db;
use redynamo_base::sort::map_of;
use redynamo_base::timeouts::node::SITE_SILENCE;
use redynamo_cluster::{SiteLink, SiteRole};
use redynamo_executor::export::{ClusterCopy, RegionPositions};

/// The pauses before connecting again. The first is short, since a failover is the usual cause.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(50);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How often the record is stored while nothing changes, so that all nodes know the lag.
const IDLE_RECORD_INTERVAL: Duration = Duration::from_millis(500);

/// The items of one answer, and when it arrived.
type Received = (Vec<StreamItem>, u64);

impl Sites {
    fn is_to_follow_here(&self) -> bool {
        let executor = &self.core.executor;
        (!executor.site().is_writable() || !executor.site().shared().is_empty())
            && link_record::is_coordinated_here(executor)
            && !self.core.is_stopping()
    }

    /// Waits for a condition that changes with the view, as the link does.
    pub(super) async fn wait_until(&self, is_met: impl Fn() -> bool) {
        let never = Notify::new();
        while timeout(MAX_RETRY_PAUSE, self.core.wait_until(&never, &is_met))
            .await
            .is_err()
        {}
    }

    pub(super) async fn follow_loop(self: Arc<Self>) {
        let (mut pause, mut problem) = (MIN_RETRY_PAUSE, None);
        loop {
            self.wait_until(|| self.is_to_follow_here() || self.core.is_stopping())
                .await;
            if self.core.is_stopping() {
                return;
            }
            let began = Instant::now();
            let ended = tokio::select! {
                biased;
                ended = self.follow(problem.take()) => ended,
                // A promotion has still to tell the peers.
                () = self.wait_until(|| self.core.is_stopping() || !link_record::is_coordinated_here(&self.core.executor)) => Ok(()),
            };
            let Err(error) = ended else {
                pause = MIN_RETRY_PAUSE;
                continue;
            };
            tracing::debug!(%error, "the link is interrupted");
            // Looking for changes that the home lacks is costly, and only an operator ends that state.
            pause = match error {
                SiteError::Diverged => MAX_RETRY_PAUSE,
                _ if began.elapsed() > MAX_RETRY_PAUSE => MIN_RETRY_PAUSE,
                _ => MAX_RETRY_PAUSE.min(pause * 3 / 2),
            };
            problem = Some(error.to_string());
            sleep(pause).await;
        }
    }

    /// Follows until something fails, or this site has become the home. `problem` is why the last try has failed.
    async fn follow(&self, problem: Option<String>) -> SiteResult<()> {
        let mut progress = ProgressWriter::open(&self.core.executor).await?;
        let link = self.required_link()?;
        if progress.record.home_epoch > link.epoch {
            self.announce_home(progress.record.home_epoch).await;
            return Ok(());
        }
        if link.role == SiteRole::Home {
            return self.merge_shared_databases(progress).await;
        }
        if let Some(problem) = problem {
            progress.record.problem = problem;
        }
        progress.store().await?;
        self.announce_partial(link, progress.record.is_partial)
            .await;
        let mut home = self.dial_linked_site().await?;
        if self.required_link()?.role == SiteRole::Deposed {
            self.check_home_has_all_changes(&mut home).await?;
        }
        let own = self.own_facts();
        if !own.follows(&home.facts) {
            return Err(SiteError::NoHome);
        }
        let mut merged = RegionPositions::new();
        if progress.record.epoch == own.epoch {
            merged = link_record::read_positions(&self.core.executor).await?;
        }
        let positions = if progress.record.epoch == own.epoch && !progress.record.is_partial {
            merged.clone()
        } else {
            self.own_clocks().await?
        };
        let merger = BatchMerger::new(self, progress, Some(merged));
        let (sender, received) = mpsc::channel(1);
        tokio::select! {
            biased;
            ended = self.merge_batches(merger, received, &own) => ended,
            Err(error) = self.receive(home, (Vec::new(), positions), sender) => Err(error),
        }
    }

    /// Merges the follower's changes to the shared databases into the home.
    async fn merge_shared_databases(&self, mut progress: ProgressWriter<'_>) -> SiteResult<()> {
        let (follower, own) = (self.dial_linked_site().await?, self.own_facts());
        if own.shared.is_empty() || !follower.facts.follows(&own) || own.role != SiteRole::Home {
            return Err(SiteError::NoFollower);
        }
        progress.store().await?;
        // A database that has just been shared has no positions, and this site's own rows need not come back.
        let mut positions = self.own_clocks().await?;
        if progress.record.epoch == own.epoch {
            positions.extend(link_record::read_positions(&self.core.executor).await?);
        }
        positions.retain(|region, _| own.shared.contains(&region.db));
        let (merger, (sender, received)) =
            (BatchMerger::new(self, progress, None), mpsc::channel(1));
        tokio::select! {
            biased;
            ended = self.merge_batches(merger, received, &own) => ended,
            Err(error) = self.receive(follower, (own.shared.clone(), positions), sender) => Err(error),
        }
    }

    /// Returns positions from which the other site compares every region that has ever had a row here.
    async fn own_clocks(&self) -> SiteResult<RegionPositions> {
        let mut positions = ClusterCopy::take(&self.core.executor).await?.positions;
        positions.values_mut().for_each(|it| it.digest = None);
        Ok(positions)
    }

    /// Lets a deposed site follow if its regions are as the new home has merged them.
    async fn check_home_has_all_changes(&self, home: &mut OtherSite<'_>) -> SiteResult<()> {
        let mut link = self.required_link()?;
        let SiteAnswer::Positions { positions } = home.ask(SiteRequest::Positions).await? else {
            return Err(SiteError::Misanswered);
        };
        // A member that has not heard of the new home may still be writing.
        self.announce_link(link.clone()).await;
        let (merged, own) = (
            map_of(positions),
            ClusterCopy::take(&self.core.executor).await?.positions,
        );
        for region in own
            .keys()
            .chain(merged.keys())
            .filter(|it| it.db != Db::OWN && !link.shared.contains(&it.db))
        {
            let digest = |all: &RegionPositions| all.get(region).map_or(Some(0), |it| it.digest);
            if digest(&own).is_none() || digest(&own) != digest(&merged) {
                return Err(SiteError::Diverged);
            }
        }
        log_event!(
            info,
            Link,
            "The new home has all changes of this site, which follows it from now on"
        );
        link.advance_to(link.epoch, SiteRole::Following);
        self.announce_link(link).await;
        Ok(())
    }

    /// Asks for the next items while the last are being merged.
    async fn receive(
        &self,
        mut other: OtherSite<'_>,
        (only, positions): (Vec<Db>, RegionPositions),
        sender: mpsc::Sender<Received>,
    ) -> SiteResult<Infallible> {
        let (stream, positions) = (self.core.env.random(), Vec::from_iter(positions));
        other
            .ask(SiteRequest::Open {
                stream,
                only,
                positions,
            })
            .await?;
        loop {
            let place = sender.reserve().await.map_err(|_| SiteError::NotRunning)?;
            let SiteAnswer::Items { items } = other.ask(SiteRequest::Read { stream }).await? else {
                return Err(SiteError::Misanswered);
            };
            place.send((items, self.core.env.now_ms()));
        }
    }

    async fn merge_batches(
        &self,
        mut merger: BatchMerger<'_>,
        mut received: mpsc::Receiver<Received>,
        own: &SiteFacts,
    ) -> SiteResult<()> {
        let (epoch, mut stored_at) = (own.epoch, None::<Instant>);
        while let Some((items, arrived_ms)) = received.recv().await {
            for item in items {
                let link = self.required_link()?;
                if link.epoch != epoch || own.role == SiteRole::Home && link.shared != own.shared {
                    return Err(SiteError::Superseded);
                }
                let StreamItem::End {
                    age_ms,
                    at_ms,
                    yielded,
                } = item
                else {
                    merger.add(item).await?;
                    continue;
                };
                merger.add(item).await?;
                let is_due = merger.has_changes()
                    || merger.progress.record.is_partial
                    || yielded.is_some()
                    || stored_at.is_none_or(|it| it.elapsed() >= IDLE_RECORD_INTERVAL);
                if !is_due {
                    continue;
                }
                let record = &mut merger.progress.record;
                (record.epoch, record.is_partial) = (epoch, false);
                (record.moment_ms, record.problem) =
                    (Some(arrived_ms.saturating_sub(age_ms)), String::new());
                record.their_moment_ms = at_ms;
                record.home_epoch = yielded.unwrap_or(record.home_epoch);
                let link = self.required_link()?;
                merger.commit().await?;
                stored_at = Some(Instant::now());
                if let Some(home_epoch) = yielded {
                    self.announce_home(home_epoch).await;
                    return Ok(());
                }
                self.announce_partial(link, false).await;
            }
        }
        std::future::pending().await
    }

    /// Merges the changes that only the other site has, beside this site's own writes.
    pub(super) async fn merge_once(&self) -> SiteResult<()> {
        let other = self.dial_linked_site().await?;
        let progress = ProgressWriter::without_record(&self.core.executor);
        let (mut merger, positions) = (
            BatchMerger::new(self, progress, None),
            self.own_clocks().await?,
        );
        let (sender, mut received) = mpsc::channel::<Received>(1);
        let merging = async {
            while let Some((items, _)) = received.recv().await {
                for item in items {
                    let is_end = matches!(item, StreamItem::End { .. });
                    merger.add(item).await?;
                    if is_end {
                        return merger.commit().await;
                    }
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            ended = merging => ended,
            Err(error) = self.receive(other, (Vec::new(), positions), sender) => Err(error),
        }
    }

    /// Makes the nodes refuse or serve reads, as the record says that the last step has stored. `link` must be from before that
    /// step, so that a node which has been replaced since does not undo its successor's announcement.
    async fn announce_partial(&self, mut link: SiteLink, is_partial: bool) {
        if link.is_partial() != is_partial {
            link.set_partial(is_partial);
            self.announce_link(link).await;
        }
    }

    /// Succeeds once all live members refuse reads. Any of them may run a read, whichever nodes have its keys.
    pub(super) async fn stop_reads(&self) -> SiteResult<()> {
        let deadline = Instant::now() + SITE_SILENCE;
        loop {
            self.announce_partial(self.required_link()?, true).await;
            match self.gossip.find_uninformed_peer().await {
                None if self.required_link()?.is_partial() => return Ok(()),
                Some(peer) if Instant::now() > deadline => {
                    return Err(SiteError::StillReads(self.core.name_of(peer)));
                }
                _ => sleep(MIN_RETRY_PAUSE).await,
            }
        }
    }

    pub(super) async fn announce_home(&self, epoch: u64) {
        if let Some(mut link) = self.link().filter(|it| it.epoch < epoch) {
            log_event!(info, Link, "This site is the home from now on");
            link.advance_to(epoch, SiteRole::Home);
            link.set_partial(false);
            self.announce_link(link).await;
        }
    }
}
