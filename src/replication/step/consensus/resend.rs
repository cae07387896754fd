//! Finds out whether a forwarded write has committed after its response was lost. See rule 19 (attempts).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Duration, Instant, sleep};

use super::calls::send_step_request_with_deadline;
use super::{Consensus, verdict};
use crate::shared::quorum::{Nodes, distinct_nodes};
use crate::{CommandResult, Task};
use redynamo_base::codec::put_bytes;
use redynamo_base::id::{Region, Term};
use redynamo_base::invariant::check;
use redynamo_base::sort::set_of;
use redynamo_base::timeouts::replication::{NESTED_CALL, OUTCOME, STEP_POLL};
use redynamo_base::wire::Wire;
use redynamo_causality::Dot;
use redynamo_cluster::ClusterView;
use redynamo_commands::Answer;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_commands::core::session::Quorum;
use redynamo_model::intent::{Intent, IntentPart, replies_by_attempt, reply_for_attempt};
use redynamo_peer::{Attempt, StepRequest, StepResponse};
use redynamo_resp::Reply;

/// The largest reply that is stored for recovery after a failover.
const MAX_REPLY_BYTES: usize = 256 << 10;

/// The size limit for all stored replies on a node.
const MAX_STORED_BYTES: usize = 8 << 20;

/// A reply up to this size is kept as long as its step is. Longer ones are dropped first when space runs out, so that long
/// replies to some clients do not leave the writes of all others in doubt.
const SHORT_REPLY_BYTES: usize = 64;

/// How many of the latest steps an assertion searches for a repeated attempt.
const CHECKED_STEPS: usize = 16;

/// The memory overhead of one step's stored replies.
const STEP_BYTES: usize = 128;

/// The replies of recently committed steps, for forwarding nodes that lost the response.
pub(super) struct RecentReplies {
    kept_for: Duration,
    state: Mutex<StoredReplies>,
}

/// A step's dot in each of its regions, for a later `WAIT`.
type StepDots = Vec<(Region, Dot)>;

struct StoredReplies {
    steps: VecDeque<(Instant, StepDots, Bytes)>,
    bytes: usize,
    /// The number of steps at the front of `steps` whose long replies were dropped.
    shortened: usize,
    /// `steps` still holds the replies of all steps that committed after this time. Older replies may have been evicted.
    complete_since: Instant,
}

impl RecentReplies {
    pub(crate) fn new(retention: Duration) -> RecentReplies {
        let state = StoredReplies {
            steps: VecDeque::new(),
            bytes: 0,
            shortened: 0,
            complete_since: Instant::now(),
        };
        RecentReplies {
            kept_for: retention,
            state: Mutex::new(state),
        }
    }

    /// Looks up the dots and saved reply of a committed attempt. Also returns the length, in milliseconds, of the most recent
    /// period for which all replies are still saved.
    fn find_reply_and_history_ms(&self, attempt: u64) -> (Option<(StepDots, Bytes)>, u64) {
        let kept = self.state.lock();
        let mut steps = kept.steps.iter().rev();
        let found = steps.find_map(|(_, dots, replies)| {
            reply_for_attempt(replies, attempt).map(|reply| (dots.clone(), reply))
        });
        (found, kept.complete_since.elapsed().as_millis() as u64)
    }

    pub(crate) fn store_replies_of(&self, intent: &Intent) {
        let (_, replies) = intent.pubsub_messages_and_replies();
        if replies.is_empty() {
            return;
        }
        // Copy the replies, so that they do not keep the whole message buffer alive.
        let (replies, mut kept) = (Bytes::copy_from_slice(&replies), self.state.lock());
        let now = Instant::now();
        let dots = dots_of(intent.parts().chain(&intent.elsewhere));
        check!(
            !kept.other_step_answered_attempt(&dots, &replies),
            "an attempt has committed in two steps"
        );
        kept.bytes += STEP_BYTES + size_of_val(&dots[..]) + replies.len();
        kept.steps.push_back((now, dots, replies));
        kept.drop_long_replies();
        let is_old = |step: &(Instant, _, _)| step.0 + self.kept_for < now;
        while (kept.bytes > MAX_STORED_BYTES || kept.steps.front().is_some_and(is_old))
            && let Some((concluded, dots, replies)) = kept.steps.pop_front()
        {
            kept.bytes -= STEP_BYTES + size_of_val(&dots[..]) + replies.len();
            kept.shortened = kept.shortened.saturating_sub(1);
            kept.complete_since = concluded;
        }
    }
}

impl StoredReplies {
    /// Returns whether one of the last few steps, other than the one with `dots`, has answered an attempt in `replies`.
    fn other_step_answered_attempt(&self, dots: &StepDots, replies: &Bytes) -> bool {
        let attempts = set_of(replies_by_attempt(replies).map(|it| it.0));
        let last = self.steps.iter().rev().take(CHECKED_STEPS);
        last.filter(|(_, known, _)| !dots.iter().any(|dot| known.contains(dot)))
            .any(|(_, _, known)| replies_by_attempt(known).any(|it| attempts.contains(&it.0)))
    }

    /// Drops long replies, oldest first, while there are too many bytes. Their attempts stay known as committed.
    fn drop_long_replies(&mut self) {
        while self.bytes > MAX_STORED_BYTES
            && let Some((_, _, replies)) = self.steps.get_mut(self.shortened)
        {
            self.shortened += 1;
            if replies.len() > SHORT_REPLY_BYTES {
                let mut short = Vec::new();
                for (attempt, reply) in replies_by_attempt(replies) {
                    let fits = reply.len() <= SHORT_REPLY_BYTES;
                    short.put_u64(attempt);
                    put_bytes(&mut short, if fits { &reply } else { &[] });
                }
                self.bytes -= replies.len().saturating_sub(short.len());
                *replies = short.into_boxed_slice().into();
            }
        }
    }
}

/// Appends a forwarded write's reply to [`Intent::replies`], from which the forwarding node can recover it if the response is
/// lost. For an oversized reply, only the attempt's number is stored.
pub(crate) fn append_recoverable_reply(task: &Task, answer: &Answer, replies: &mut BytesMut) {
    if let (Some(attempt), Ok(reply)) = (task.options.attempt, answer) {
        let fits = !matches!(reply, Reply::Long(_))
            && !reply.has_long()
            && reply.weight() <= MAX_REPLY_BYTES;
        replies.put_u64(attempt.number);
        put_bytes(replies, &if fits { reply.to_bytes() } else { Bytes::new() });
    }
}

/// Refuses a forwarded write whose sender assumed the wrong coordinator term. The reply carries `term`: the current term, or
/// `None` if the write would run unfenced.
pub(crate) fn wrong_term_error(term: Option<Term>) -> CommandResult {
    let reply = Reply::bulk_or_nil(term.map(|term| term.to_bytes()));
    CommandResult {
        outcome: CommandOutcome::NotDone(Obstacle::OtherTerm),
        ..CommandResult::from_reply(reply)
    }
}

/// Refuses a forwarded write that would run unfenced because this node reaches no majority of the owners. Its sender may.
pub(crate) fn owners_unreachable_error() -> CommandResult {
    CommandResult {
        reply: Reply::Int(OWNERS_UNREACHABLE),
        ..wrong_term_error(None)
    }
}

/// The reply of [`owners_unreachable_error`].
pub(crate) const OWNERS_UNREACHABLE: i64 = 0;

/// Reports what this node knows of a forwarded write whose response was lost ([`StepRequest::Recall`]).
pub(crate) fn local_attempt_outcome(consensus: &Consensus, attempt: u64) -> StepResponse {
    let intents = consensus.replica.intents().all().into_iter();
    let open = intents
        .filter_map(|it| {
            reply_for_attempt(&it.replies, attempt)
                .map(|reply| (it.parts_needing_majority(), reply))
        })
        .collect();
    let (committed, complete_ms) = consensus.recent_replies.find_reply_and_history_ms(attempt);
    StepResponse::Recalled {
        committed,
        open,
        complete_ms,
    }
}

/// Handles a write refused for naming the [wrong term](wrong_term_error). Adopts the coordinator's term if it is later, and otherwise
/// makes the coordinator claim a new one. Returns the term for the next attempt.
pub(crate) async fn negotiate_term_for_retry(
    consensus: &Arc<Consensus>,
    region: Region,
    attempt: Attempt,
    encoded_peer_term: Bytes,
) -> Term {
    match Term::from_bytes(encoded_peer_term) {
        Ok(term) if term > attempt.term => {
            consensus.terms.adopt_term_if_later(region.partition, term);
            term
        }
        _ => {
            try_advance_coordinator_term(consensus, region, attempt.term).await;
            attempt.term
        }
    }
}

async fn try_advance_coordinator_term(
    consensus: &Arc<Consensus>,
    region: Region,
    term: Term,
) -> bool {
    let Some(node) = consensus.core.view.load().coordinator(region.partition) else {
        return false;
    };
    let request = StepRequest::Supersede { region, term };
    let response =
        send_step_request_with_deadline(consensus, node, request, consensus.core.call_deadline())
            .await;
    matches!(response, StepResponse::Done)
}

/// The outcome of a forwarded write whose reply was lost: `None` if unknown, `Some(None)` if it did not commit, and
/// `Some(Some((dots, reply)))` if it did.
type RecoveredOutcome = Option<Option<(StepDots, Reply)>>;

pub(crate) async fn recover_forwarded_write_outcome(
    consensus: &Arc<Consensus>,
    view_when_sent: &ClusterView,
    (region, quorum): (Region, Quorum),
    attempt: Attempt,
    sent_at: Instant,
) -> RecoveredOutcome {
    let (deadline, mut is_closed) = (Instant::now() + OUTCOME.of(consensus.core.timeout), false);
    loop {
        is_closed =
            is_closed || try_advance_coordinator_term(consensus, region, attempt.term).await;
        if is_closed
            && let Some(recalled) = ask_owners_for_outcome(
                consensus,
                view_when_sent,
                (region, quorum),
                attempt,
                (sent_at, deadline),
            )
            .await
        {
            return recalled;
        }
        // Give up if too few owners are reachable, but only once the forwarded write is too old to start. Otherwise it could
        // start after its client has received `UNKNOWN`.
        let view = consensus.core.view.load_full();
        let is_reachable = |node| view.reaches_directly_or_by_relay(node);
        let is_cut_off = !(view.has_live_or_relayed_majority(region)
            && verdict::is_rejection_final(&consensus.core, region, quorum, is_reachable))
            && sent_at.elapsed() > NESTED_CALL.of(consensus.core.timeout) + STEP_POLL;
        drop(view);
        if is_cut_off || consensus.core.is_overdue(deadline) {
            return None;
        }
        sleep(STEP_POLL).await;
    }
}

/// Asks the owners whether an attempt committed. Returns `None` if the caller should ask again.
async fn ask_owners_for_outcome(
    consensus: &Arc<Consensus>,
    view_when_sent: &ClusterView,
    (region, quorum): (Region, Quorum),
    attempt: Attempt,
    (sent_at, give_up_at): (Instant, Instant),
) -> Option<RecoveredOutcome> {
    let (view, deadline) = (
        consensus.core.view.load_full(),
        consensus.core.call_deadline(),
    );
    let current = view.joint_owners(region).into_iter();
    let owners = distinct_nodes(current.chain(view_when_sent.joint_owners(region)));
    let attempt = attempt.number;
    let asking = |node| async move {
        let request = StepRequest::Recall { attempt };
        let response = send_step_request_with_deadline(consensus, node, request, deadline).await;
        (node, response)
    };
    let mut answers: FuturesUnordered<_> = owners.into_iter().map(asking).collect();
    let done = |dots: StepDots, reply: Bytes| {
        let reply = Reply::from_bytes(reply).ok();
        Some(reply.map(|reply| Some((dots, reply))))
    };
    let (mut certain, mut without_intent) = (Nodes::new(), Nodes::new());
    while [view_when_sent, &view]
        .iter()
        .any(|view| !view.is_majority(region, |node| certain.contains(&node)))
        || !verdict::is_rejection_final(&consensus.core, region, quorum, |node| {
            without_intent.contains(&node)
        })
    {
        let Some((node, response)) = answers.next().await else {
            // All that can answer have, so no large work is in the way. Restarted owners will never know more.
            return (Instant::now() >= give_up_at).then_some(None);
        };
        let StepResponse::Recalled {
            committed,
            open,
            complete_ms,
        } = response
        else {
            continue;
        };
        // The owner's records of forwarded writes are complete for the last `complete_ms`. A missing record is conclusive only if
        // the write was sent within that time. Subtract 1/16 to allow for 5 % of clock drift.
        if Duration::from_millis(complete_ms - complete_ms / 16) > sent_at.elapsed() {
            certain.push(node);
        }
        if let Some((dots, reply)) = committed {
            return done(dots, reply);
        }
        if open.is_empty() {
            without_intent.push(node);
        }
        for (parts, reply) in open {
            if verdict::query_commit_decision(consensus, &parts).await? {
                return done(dots_of(&parts), reply);
            }
        }
    }
    Some(Some(None))
}

fn dots_of<'a>(parts: impl IntoIterator<Item = &'a IntentPart>) -> StepDots {
    parts.into_iter().map(|it| (it.region, it.dot)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_base::id::{ActorId, Db, Partition};

    fn committed(attempt: u64, reply: &[u8]) -> Intent {
        let mut replies = BytesMut::new();
        replies.put_u64(attempt);
        put_bytes(&mut replies, reply);
        let region = Region {
            db: Db(0),
            partition: Partition(0),
        };
        let dot = Dot {
            actor: ActorId(1),
            counter: attempt,
        };
        Intent {
            id: IntentPart {
                region,
                term: Term::NONE,
                dot,
            },
            further: Vec::new(),
            elsewhere: Vec::new(),
            replies: replies.freeze(),
            pieces: Vec::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn long_replies_displace_neither_short_ones_nor_the_record_of_any_commit() {
        let replies = RecentReplies::new(Duration::from_secs(10));
        replies.store_replies_of(&committed(1, b"short"));
        sleep(Duration::from_secs(1)).await;
        let long = vec![b'x'; 200_000];
        (2..200).for_each(|attempt| replies.store_replies_of(&committed(attempt, &long)));
        let kept = |attempt| {
            replies
                .find_reply_and_history_ms(attempt)
                .0
                .map(|(_, reply)| reply.len())
        };
        assert_eq!(
            [1, 2, 199, 200].map(kept),
            [Some(5), Some(0), Some(long.len()), None]
        );
        assert_eq!(
            replies.find_reply_and_history_ms(200).1,
            1_000,
            "an absent attempt did not commit"
        );
        assert!(replies.state.lock().bytes <= MAX_STORED_BYTES);
    }
}
