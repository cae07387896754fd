//! Keeps this node's indexes current in the background, so that it can take over a partition without first building them.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Searcher;
use redynamo_peer::{CommandRequest, Request};
use redynamo_replication::CommandResult;
use redynamo_replication::shared::throttle::WorkPriority;
use redynamo_search::refusals::quoted;
use redynamo_search::{SearchResult, Verification};

/// Changes gather for this long, so that a hot key is indexed once for many of them.
const INDEXING_INTERVAL: Duration = Duration::from_millis(50);
const CATALOG_INTERVAL: Duration = Duration::from_secs(2);

impl Searcher<'_> {
    pub fn wake_upkeep(self) {
        self.0.search.upkeep_due.notify_one();
    }

    /// Runs until the node stops. A node that has never had an index does nothing.
    pub async fn upkeep_loop(self, is_stopping: &(dyn Fn() -> bool + Sync)) {
        let log = self.0.replica().change_log();
        if !log.was_used() {
            self.0.search.upkeep_due.notified().await;
        }
        let indexing = async {
            while !is_stopping() {
                let (began, from) = (Instant::now(), log.unread().start);
                let reached = self
                    .on_thread(|this| this.search.indexes.index_changes())
                    .await;
                let reached = reached.inspect_err(|cause| {
                    tracing::debug!(?cause, "could not update the search indexes")
                });
                self.set_pace(
                    reached
                        .is_ok()
                        .then(|| (log.unread().start - from, began.elapsed())),
                );
                if reached != Ok(false) {
                    self.0.search.cursors.close_idle();
                    let _ = timeout(
                        INDEXING_INTERVAL,
                        self.0.search.pacing.writer_waits.notified(),
                    )
                    .await;
                }
            }
        };
        let building = async {
            while !is_stopping() {
                match self
                    .on_thread(|this| this.search.indexes.build_or_purge())
                    .await
                {
                    Ok(bytes @ 1..) => {
                        self.0
                            .background_throttle()
                            .acquire_bytes(WorkPriority::Repair, bytes as u64)
                            .await
                    }
                    _ => sleep(INDEXING_INTERVAL).await,
                }
            }
        };
        let spreading = async {
            let mut last = Instant::now();
            while !is_stopping() {
                if log.is_active() && last.elapsed() >= CATALOG_INTERVAL {
                    last = Instant::now();
                    self.tell_random_peer_to_read_catalog();
                    let _ = self.follow_catalog().await;
                }
                sleep(INDEXING_INTERVAL).await;
            }
        };
        tokio::join!(indexing, building, spreading);
    }

    /// A node without an index does not read the catalog by itself. This reaches one that is new, or missed the announcement.
    fn tell_random_peer_to_read_catalog(self) {
        let view = self.0.view().load();
        let peer = view
            .nodes
            .keys()
            .nth(self.0.env().random() as usize % view.nodes.len().max(1));
        if let Some(&peer) = peer.filter(|it| **it != view.me) {
            drop(
                self.0
                    .env()
                    .call(peer, &Request::Command(CommandRequest::ReadIndexes)),
            );
        }
    }

    pub(crate) async fn announce_catalog(self) {
        let request = Request::Command(CommandRequest::ReadIndexes);
        let _ = tokio::join!(self.follow_catalog(), self.0.call_live_peers(&request));
    }

    /// Creates and drops this node's indexes as the catalog says.
    pub async fn follow_catalog(self) -> Result<(), CommandResult> {
        // An index that a search creates after this line may be newer than the catalog that is read.
        let mut unwanted = self
            .on_thread(|this| this.search.indexes.definitions())
            .await?;
        let (read_at, catalog) = (Instant::now(), self.read_catalog().await?);
        self.0
            .search
            .cursors
            .close_dropped(read_at, |name| catalog.has_index(name));
        let wanted = catalog.definitions();
        unwanted.retain(|it| !wanted.contains(it));
        self.wake_upkeep();
        Ok(self
            .on_thread(move |this| {
                this.search
                    .indexes
                    .change(&unwanted, &wanted, this.env().uptime_ms())
            })
            .await?)
    }

    /// Compares every index with the keys, and builds it again if they differ.
    pub async fn scrub_indexes(self) -> SearchResult<()> {
        for definition in self
            .on_thread(|this| this.search.indexes.definitions())
            .await?
        {
            for partition in self.0.replica().partitions().iter() {
                let mut next = Some(0);
                while let Some(from) = next.take() {
                    let definition = definition.clone();
                    match self
                        .on_thread(move |this| {
                            this.search.indexes.verify(&definition, partition, from)
                        })
                        .await?
                    {
                        Verification::Agrees(bytes, rest) => {
                            next = rest;
                            self.0
                                .value_scrubber()
                                .record_bytes_and_throttle(bytes)
                                .await;
                        }
                        Verification::Differs(index) => {
                            redynamo_base::metrics::DAMAGE_FOUND.increment();
                            tracing::warn!(
                                "The search index '{}' differs from its keys, and is built again",
                                quoted(index)
                            );
                        }
                    }
                }
            }
        }
        Ok(())
    }
}
