//! Answers the other site. A cut is taken only when its batch is asked for, so a slow follower gets fewer and larger batches.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Duration, Instant, sleep_until, timeout_at};

use super::messages::{SiteAnswer, SiteFacts, SiteRequest, StreamItem};
use super::{SiteError, SiteResult, Sites, link_record};
use redynamo_base::history::log_event;
use redynamo_base::id::Db;
use redynamo_base::sort::map_of;
use redynamo_base::timeouts::node::{IDLE_FEED, SITE_SILENCE};
use redynamo_base::wire::Wire;
use redynamo_cluster::{BATCH_STREAMS, SiteContact, SiteLink, SiteRole};
use redynamo_executor::export::{
    BatchReader, BatchStream, ExportError, RegionPositions, batch_memory_limit,
};

const CUT_INTERVAL: Duration = Duration::from_millis(100);
/// One answer is in flight at a time, so this limits a link to 50 MB a second over 80 ms.
const MAX_ANSWER_BYTES: usize = 4 << 20;

/// The stream that the other site is reading from this node.
pub(super) struct OutgoingBatches {
    id: u64,
    read_at: Mutex<Instant>,
    items: tokio::sync::Mutex<BoxStream<'static, SiteResult<StreamItem>>>,
}

/// Produces the items of a stream.
struct BatchSender {
    sites: Arc<Sites>,
    only: Vec<Db>,
    positions: RegionPositions,
    stream: Option<BatchStream>,
    cut_at: Option<Instant>,
    kept_alive_at: Instant,
    /// The epoch in which this site has yielded, and a time by which all its members knew that.
    yielded: Option<(u64, Instant)>,
    /// The batch that is being sent; the time of its cut, if that is a moment; the epoch in which this site had yielded.
    batch: Option<(BatchReader, Option<u64>, Option<u64>)>,
}

impl BatchSender {
    async fn next(&mut self) -> SiteResult<StreamItem> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let mut stream = BatchStream::open(&self.sites.core.executor, &self.only).await?;
                stream.resume_for_site(std::mem::take(&mut self.positions));
                self.stream.insert(stream)
            }
        };
        if let Some((reader, moment, yielded)) = &mut self.batch {
            if self.kept_alive_at.elapsed() > IDLE_FEED / 6 {
                self.kept_alive_at = Instant::now();
                stream.sources().keep_alive().await?;
            }
            if let Some(encoded) = reader.next().await? {
                return Ok(StreamItem::Frame { encoded });
            }
            let (moment, yielded) = (*moment, *yielded);
            self.batch = None;
            if let Some(at_ms) = moment {
                let age_ms = self.cut_at.map_or(0, |it| it.elapsed().as_millis() as u64);
                return Ok(StreamItem::End {
                    age_ms,
                    at_ms,
                    yielded,
                });
            }
        }
        loop {
            if let Some(last) = self.cut_at {
                // Once writes have stopped, clients are waiting for the last batch.
                let is_yielding = self.sites.own_facts().role <= SiteRole::Yielded;
                let usual = (last + CUT_INTERVAL).max(stream.earliest_next_cut());
                sleep_until(if is_yielding {
                    last + CUT_INTERVAL / 5
                } else {
                    usual
                })
                .await;
            }
            if !stream.sources().has_same_coordinators() {
                return Err(ExportError::LayoutChanged.into());
            }
            let (epoch, now) = (self.sites.confirm_yield().await, Instant::now());
            let known = self.yielded.filter(|it| Some(it.0) == epoch);
            self.yielded = known.or(epoch.map(|it| (it, now)));
            (self.cut_at, self.kept_alive_at) = (Some(now), now);
            if let Some(cut) = stream.cut(false).await? {
                cut.changes.sync_disks().await?;
                // A write that has checked the role before may come after the cut. Allow for 5 % of clock drift.
                let running_for = cut.running_for * 17 / 16;
                let yielded = self.yielded.filter(|it| running_for <= now - it.1);
                let complete_ms = cut.at_ms.saturating_sub(running_for.as_millis() as u64);
                let moment = cut.is_whole.then_some(complete_ms);
                self.batch = Some((cut.changes, moment, yielded.map(|it| it.0)));
                let (positions, flushed) = (Vec::from_iter(cut.positions), cut.flushed);
                return Ok(StreamItem::Cut { positions, flushed });
            }
        }
    }
}

impl OutgoingBatches {
    pub(super) fn is_abandoned(&self) -> bool {
        self.read_at.lock().elapsed() > IDLE_FEED
    }

    /// Returns the items up to the end of a batch, or those that are ready before the other site would give up.
    async fn read(&self) -> SiteResult<Vec<StreamItem>> {
        *self.read_at.lock() = Instant::now();
        let (deadline, mut items, mut bytes) = (Instant::now() + SITE_SILENCE / 3, Vec::new(), 0);
        let mut stream = self.items.lock().await;
        while bytes < MAX_ANSWER_BYTES.min(batch_memory_limit())
            && !matches!(items.last(), Some(StreamItem::End { .. }))
            && let Ok(next) = timeout_at(deadline, stream.next()).await
        {
            let item = next.ok_or(SiteError::StreamLost)??;
            if let StreamItem::Frame { encoded } = &item {
                bytes += encoded.len();
            }
            items.push(item);
        }
        Ok(items)
    }
}

impl Sites {
    /// Answers a message of another site.
    ///
    /// # Errors
    /// Fails only if the message cannot be decoded.
    pub async fn answer(self: &Arc<Self>, message: Bytes) -> SiteResult<Bytes> {
        self.received_bytes
            .fetch_add(message.len() as u64, Ordering::Relaxed);
        let (theirs, request) = <(SiteFacts, SiteRequest)>::from_bytes(message)?;
        self.observe(&theirs).await;
        let answer = self.answer_request(&theirs, request).await;
        let answer = answer.unwrap_or_else(|why| SiteAnswer::Refused {
            why: why.to_string(),
        });
        let answer = (self.own_facts(), answer).to_bytes();
        self.sent_bytes
            .fetch_add(answer.len() as u64, Ordering::Relaxed);
        Ok(answer)
    }

    async fn answer_request(
        self: &Arc<Self>,
        theirs: &SiteFacts,
        request: SiteRequest,
    ) -> SiteResult<SiteAnswer> {
        let is_linked = self.own_facts().is_linked_to(theirs.cluster);
        match request {
            SiteRequest::Hello => return Ok(self.describe_lag()),
            SiteRequest::Add { back } => self.become_home_of(theirs, back).await?,
            _ if !is_linked => return Err(SiteError::Stranger),
            SiteRequest::Yield => self.yield_home(theirs).await?,
            SiteRequest::Open {
                stream,
                only,
                positions,
            } => self.open_stream(stream, only, map_of(positions)),
            SiteRequest::Read { stream } => {
                let outgoing = self.outgoing.lock().clone().filter(|it| it.id == stream);
                let items = outgoing.ok_or(SiteError::StreamLost)?.read().await?;
                return Ok(SiteAnswer::Items { items });
            }
            SiteRequest::Positions => {
                let positions =
                    Vec::from_iter(link_record::read_positions(&self.core.executor).await?);
                return Ok(SiteAnswer::Positions { positions });
            }
        }
        Ok(SiteAnswer::Done)
    }

    fn open_stream(self: &Arc<Self>, id: u64, only: Vec<Db>, positions: RegionPositions) {
        let sender = BatchSender {
            sites: self.clone(),
            only,
            positions,
            stream: None,
            cut_at: None,
            kept_alive_at: Instant::now(),
            yielded: None,
            batch: None,
        };
        let items = stream::unfold(Some(sender), |sender| async move {
            let mut sender = sender?;
            let item = sender.next().await;
            let goes_on = item.is_ok();
            Some((item, goes_on.then_some(sender)))
        });
        *self.outgoing.lock() = Some(Arc::new(OutgoingBatches {
            id,
            read_at: Mutex::new(Instant::now()),
            items: items.fuse().boxed().into(),
        }));
    }

    /// Checks what both sites check before a link is added.
    pub(super) fn check_may_link(&self, theirs: &SiteFacts) -> SiteResult<()> {
        let own = self.own_facts();
        if theirs.cluster == own.cluster {
            Err(SiteError::Itself)
        } else if own.role != SiteRole::Unlinked && !own.is_linked_to(theirs.cluster) {
            Err(SiteError::LinkedElsewhere)
        } else if theirs.partitions != own.partitions {
            Err(SiteError::Unequal(
                "partitions",
                own.partitions,
                theirs.partitions,
            ))
        } else if theirs.databases != own.databases {
            Err(SiteError::Unequal(
                "databases",
                own.databases,
                theirs.databases,
            ))
        } else if !self.core.view().all_support(BATCH_STREAMS) {
            Err(ExportError::Outdated.into())
        } else {
            Ok(())
        }
    }

    /// Adds the link, or only changes the way to the other site if it exists.
    async fn become_home_of(&self, theirs: &SiteFacts, back: SiteContact) -> SiteResult<()> {
        self.check_may_link(theirs)?;
        let reached = self.dial(&back).await.map(|it| it.facts.cluster);
        let reached = reached.and_then(|it| {
            (it == theirs.cluster)
                .then_some(())
                .ok_or(SiteError::Stranger)
        });
        reached.map_err(|why| SiteError::NoWayBack(Box::new(why)))?;
        let link = self.link().unwrap_or_else(|| {
            log_event!(info, Link, "Another site follows this one from now on");
            let epoch = self.next_epoch().max(theirs.epoch + 1);
            SiteLink {
                added: epoch,
                other: theirs.cluster,
                epoch,
                role: SiteRole::Home,
                contact: Default::default(),
                partial_changes: 0,
                shared: Vec::new(),
            }
        });
        self.announce_contact(link, back).await;
        Ok(())
    }

    pub(super) async fn announce_contact(&self, mut link: SiteLink, contact: SiteContact) {
        link.contact = (self.core.env.now_ms().max(link.contact.0 + 1), contact);
        self.announce_link(link).await;
    }

    async fn yield_home(&self, theirs: &SiteFacts) -> SiteResult<()> {
        // While a member is away, the site could stop its writes but not confirm that.
        self.tell_all_members().await?;
        let (mut link, epoch) = (self.required_link()?, self.next_epoch());
        match link.role {
            SiteRole::Yielding | SiteRole::Yielded => return Ok(()),
            SiteRole::Home if theirs.follows(&self.own_facts()) => {}
            _ => return Err(SiteError::NoHome),
        }
        log_event!(
            info,
            Link,
            "This site gives the home to the other, and accepts no more writes"
        );
        link.advance_to(epoch, SiteRole::Yielding);
        self.store_link(link);
        self.confirm_yield().await;
        Ok(())
    }

    /// Returns the epoch in which this site has yielded, if all its members know that.
    async fn confirm_yield(&self) -> Option<u64> {
        let mut link = self.link().filter(|it| it.role <= SiteRole::Yielded)?;
        let epoch = link.epoch;
        if link.role == SiteRole::Yielding {
            self.tell_all_members().await.ok()?;
            link.advance_to(epoch, SiteRole::Yielded);
            self.announce_link(link).await;
        }
        Some(epoch)
    }
}
