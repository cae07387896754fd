//! Takes one cut after the other at the coordinators of a stream, and limits how long they hold commits back.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::Instant;

use super::batch_source::NodeCut;
use super::cut::decode_reply;
use super::{ClusterCut, ExportError};
use redynamo_base::timeouts;
use redynamo_peer::{BriefPause, FeedStep};
use redynamo_resp::Reply;

/// The shortest limit for the pause of a cut. The limit grows while cuts fail.
const MIN_PAUSE_LIMIT: Duration = Duration::from_millis(20);
/// Cuts are taken less often if they would pause clients for more than this share of the time, as between distant zones, or while
/// one coordinator cannot pause and the others wait for it.
const MAX_PAUSED_ONE_IN: u32 = 10;
/// The time over which that share is counted, and the longest delay of a cut.
const PAUSE_WINDOW: Duration = Duration::from_secs(4);

pub(super) struct PacedCuts {
    pause_limit: Duration,
    /// The time by which the pauses so far will have shrunk to their share.
    pauses_paid_at: Instant,
    /// Whether the last cut failed, so that a coordinator may have to take its regions over again.
    needs_preparing: bool,
}

pub(super) struct TakenCut {
    /// This node's time while all coordinators paused.
    pub(super) at_ms: u64,
    /// Whether the cut is a moment.
    pub(super) is_whole: bool,
    /// In the order of the coordinators.
    pub(super) replies: Vec<NodeCut>,
}

impl PacedCuts {
    pub(super) fn new() -> PacedCuts {
        PacedCuts {
            pause_limit: MIN_PAUSE_LIMIT,
            pauses_paid_at: Instant::now(),
            needs_preparing: false,
        }
    }

    /// Returns the time before which another cut would pause clients too much.
    pub(super) fn earliest_next(&self) -> Instant {
        let now = Instant::now();
        let wait = self.pauses_paid_at.saturating_duration_since(now);
        now + wait.saturating_sub(PAUSE_WINDOW)
    }

    /// Ends the batch `number`. Returns `None` if a coordinator cannot pause at present.
    pub(super) async fn take(
        &mut self,
        feeds: &ClusterCut,
        number: u64,
        copies_all: bool,
    ) -> Result<Option<TakenCut>, ExportError> {
        if self.needs_preparing && !all_agree(feeds, FeedStep::Prepare).await? {
            return Ok(None);
        }
        let (began, limit) = (Instant::now(), self.pause_limit);
        let taken = pause_and_cut(feeds, limit, number, copies_all).await?;
        let pauses = taken.iter().flat_map(|it| &it.replies);
        let paused = pauses.map(|it| it.paused_micros).max();
        let paused = paused
            .map_or(began.elapsed(), Duration::from_micros)
            .min(limit);
        self.pauses_paid_at = (self.pauses_paid_at.max(began) + paused * MAX_PAUSED_ONE_IN)
            .min(Instant::now() + 2 * PAUSE_WINDOW);
        self.needs_preparing = !taken.as_ref().is_some_and(|it| it.is_whole);
        tracing::trace!(?paused, ?limit, has_failed = self.needs_preparing, "cut");
        let next = if self.needs_preparing {
            limit * 2
        } else {
            limit * 15 / 16
        };
        let longest = timeouts::node::cut_write_hold(feeds.executor.peer_timeout());
        self.pause_limit = next.max(paused * 3).min(longest).max(MIN_PAUSE_LIMIT);
        Ok(taken)
    }
}

async fn pause_and_cut(
    feeds: &ClusterCut,
    limit: Duration,
    number: u64,
    copies_all: bool,
) -> Result<Option<TakenCut>, ExportError> {
    let env = feeds.executor.env();
    let pause = BriefPause {
        id: env.random(),
        limit_ms: limit.as_millis() as u32,
    };
    // The only coordinator has no other to wait for.
    let own_pause = (feeds.shares.len() == 1).then_some(pause);
    if own_pause.is_none() && !all_agree(feeds, FeedStep::HoldBriefly(pause)).await? {
        ask_all(feeds, FeedStep::Resume).await?;
        return Ok(None);
    }
    let at_ms = env.now_ms();
    let step = FeedStep::CutBatch {
        number,
        copies_all,
        pause: own_pause,
    };
    let replies = ask_all(feeds, step).await?;
    if replies.contains(&Reply::Nil) {
        return Ok(None);
    }
    let replies = replies.into_iter().map(decode_reply::<NodeCut>);
    let replies = replies.collect::<Result<Vec<_>, _>>()?;
    let is_whole = feeds.has_same_coordinators() && replies.iter().all(|it| it.is_confirmed);
    Ok(Some(TakenCut {
        at_ms,
        is_whole,
        replies,
    }))
}

async fn all_agree(feeds: &ClusterCut, step: FeedStep) -> Result<bool, ExportError> {
    let replies = ask_all(feeds, step).await?;
    Ok(replies.iter().all(|it| *it == Reply::Bool(true)))
}

async fn ask_all(feeds: &ClusterCut, step: FeedStep) -> Result<Vec<Reply>, ExportError> {
    let nodes = feeds.shares.keys();
    try_join_all(nodes.map(|it| feeds.request_from_node(*it, step.clone()))).await
}
