//! Resends forwarded writes safely, so that clients see a failover only as a delay. See rule 19 (attempts).
//!
//! ```text
//! attempt ─▶ no response ─▶ a later term fences the region ─▶ ask the owners ─▶ committed: return the stored reply
//!    ▲                                                                      └─▶ a majority knows of no such step
//!    └──────────────────────────────────────────────────────────────────────────────┘
//! ```

use std::collections::{BTreeSet, VecDeque};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Duration, Instant, sleep, sleep_until};

use super::calls::ask;
use super::runner::LockDeadline;
use super::{StepEngine, across, entry, is_overdue, verdict};
use crate::base::codec::put_bytes;
use crate::base::id::{Region, Term};
use crate::base::invariant::check;
use crate::base::timeouts::replication::{NESTED_CALL, OUTCOME, STEP_POLL};
use crate::base::wire::Wire;
use crate::causality::Dot;
use crate::cluster::{ClusterView, Health};
use crate::commands::core::outcome::{CommandOutcome, Obstacle, SILENT};
use crate::commands::core::spec::{Flags, Handler};
use crate::commands::{Answer, CommandError};
use crate::metrics;
use crate::model::intent::{Intent, Part, replies_in, reply_to};
use crate::peer::{Attempt, StepRequest, StepResponse};
use crate::replication::scripts::transaction;
use crate::replication::write::fan_out::Nodes;
use crate::replication::{Finished, StepRouter, Task};
use crate::resp::Reply;

/// The maximum size of a forwarded command that can be retried after a failover without being applied twice. Larger commands are
/// excluded because the protocol transfers a command a second time whenever the sender's term is outdated.
const COMMAND_BYTES: usize = 8 << 20;

/// The largest reply that is stored for recovery after a failover.
const REPLY_BYTES: usize = 256 << 10;

/// The size limit for all stored replies on a node.
const KEPT_BYTES: usize = 8 << 20;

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
    state: Mutex<Kept>,
}

/// A step's dot in each of its regions, for a later `WAIT`.
type StepDots = Vec<(Region, Dot)>;

struct Kept {
    steps: VecDeque<(Instant, StepDots, Bytes)>,
    bytes: usize,
    /// The number of steps at the front of `steps` whose long replies were dropped.
    shortened: usize,
    /// `steps` still holds the replies of all steps that committed after this time. Older replies may have been evicted.
    complete_since: Instant,
}

impl RecentReplies {
    pub(crate) fn new(kept_for: Duration) -> RecentReplies {
        let state = Kept {
            steps: VecDeque::new(),
            bytes: 0,
            shortened: 0,
            complete_since: Instant::now(),
        };
        RecentReplies {
            kept_for,
            state: Mutex::new(state),
        }
    }

    /// Looks up the dots and saved reply of a committed attempt. Also returns the length, in milliseconds, of the most recent
    /// period for which all replies are still saved.
    fn find(&self, attempt: u64) -> (Option<(StepDots, Bytes)>, u64) {
        let kept = self.state.lock();
        let mut steps = kept.steps.iter().rev();
        let found = steps.find_map(|(_, dots, replies)| {
            reply_to(replies, attempt).map(|reply| (dots.clone(), reply))
        });
        (found, kept.complete_since.elapsed().as_millis() as u64)
    }

    pub(crate) fn keep(&self, intent: &Intent) {
        let (_, replies) = intent.messages_and_replies();
        if replies.is_empty() {
            return;
        }
        // Copy the replies, so that they do not keep the whole message buffer alive.
        let (replies, mut kept) = (Bytes::copy_from_slice(&replies), self.state.lock());
        let (now, dots) = (
            Instant::now(),
            dots_of(intent.parts().chain(&intent.elsewhere)),
        );
        check!(
            !kept.has_other_step(&dots, &replies),
            "an attempt has committed in two steps"
        );
        kept.bytes += STEP_BYTES + size_of_val(&dots[..]) + replies.len();
        kept.steps.push_back((now, dots, replies));
        kept.shorten();
        while (kept.bytes > KEPT_BYTES
            || kept
                .steps
                .front()
                .is_some_and(|it| it.0 + self.kept_for < now))
            && let Some((concluded, dots, replies)) = kept.steps.pop_front()
        {
            kept.bytes -= STEP_BYTES + size_of_val(&dots[..]) + replies.len();
            kept.shortened = kept.shortened.saturating_sub(1);
            kept.complete_since = concluded;
        }
    }
}

impl Kept {
    /// Returns whether one of the last few steps, other than the one with `dots`, has answered an attempt in `replies`.
    fn has_other_step(&self, dots: &StepDots, replies: &Bytes) -> bool {
        let attempts = BTreeSet::from_iter(replies_in(replies).map(|it| it.0));
        let last = self.steps.iter().rev().take(CHECKED_STEPS);
        last.filter(|(_, known, _)| !dots.iter().any(|dot| known.contains(dot)))
            .any(|(_, _, known)| replies_in(known).any(|it| attempts.contains(&it.0)))
    }

    /// Drops long replies, oldest first, while there are too many bytes. Their attempts stay known as committed.
    fn shorten(&mut self) {
        while self.bytes > KEPT_BYTES
            && let Some((_, _, replies)) = self.steps.get_mut(self.shortened)
        {
            self.shortened += 1;
            if replies.len() > SHORT_REPLY_BYTES {
                let mut short = Vec::new();
                for (attempt, reply) in replies_in(replies) {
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
pub(super) fn put_reply(task: &Task, answer: &Answer, replies: &mut BytesMut) {
    if let (Some(attempt), Ok(reply)) = (task.step_options().attempt, answer) {
        let fits =
            !matches!(reply, Reply::Long(_)) && !reply.has_long() && reply.weight() <= REPLY_BYTES;
        replies.put_u64(attempt.number);
        put_bytes(replies, &if fits { reply.to_bytes() } else { Bytes::new() });
    }
}

/// Refuses a forwarded write whose sender assumed the wrong coordinator term. The reply carries `term`: the current term, or
/// `None` if the write would run unfenced.
pub(super) fn other_term(term: Option<Term>) -> Finished {
    let reply = Reply::bulk_or_nil(term.map(|term| term.to_bytes()));
    Finished {
        outcome: CommandOutcome::NotDone(Obstacle::OtherTerm),
        ..Finished::reply(reply)
    }
}

/// Reports what this node knows of a forwarded write whose response was lost ([`StepRequest::Recall`]).
pub(super) fn recall_here(steps: &StepEngine, attempt: u64) -> StepResponse {
    let intents = steps.replica.intents().all().into_iter();
    let open = intents
        .filter_map(|it| reply_to(&it.replies, attempt).map(|reply| (it.step(), reply)))
        .collect();
    let (committed, complete_ms) = steps.replies.find(attempt);
    StepResponse::Recalled {
        committed,
        open,
        complete_ms,
    }
}

/// Forwards a client's command, and resends it as long as it is certain to have had no effect.
pub(crate) async fn forward(steps: &StepRouter<'_>, region: Region, task: &mut Task) -> Finished {
    let (mut began, mut is_fenced, mut was_late) = (None, true, false);
    // The term learned from the coordinator's last refusal. The next attempt uses it even if the local store has failed to record
    // it.
    let mut learned = Term::NONE;
    let (mut deadline, mut has_failed) = (None, false);
    for tried in 0u32.. {
        if tried > 0 && !task.allows_retry(has_failed) {
            return Finished::abandoned();
        }
        if task.step_options().any_keys && runs_here(steps, region, task, was_late) {
            if transaction::is_batch(task.spec) && task.spec.flags.has(Flags::WRITE) {
                // Have the pipeline route its commands anew, so that blocked clients are served between them.
                return CommandError::from(Obstacle::OtherRegion).into();
            }
            task.step_mut().options.attempt = None;
            let started = across::start(steps, region, task.clone(), None);
            return Box::pin(steps.core.finish(started)).await;
        }
        let (view, sent) = (steps.core.view.load_full(), Instant::now());
        let began = *began.get_or_insert(sent);
        is_fenced = is_fenced && is_fenced_write(steps, &view, region, task);
        let attempt = (is_fenced && can_be_recalled(&view, task)).then(|| Attempt {
            number: steps.next_number(),
            term: steps.replica.terms().latest(region.partition).max(learned),
        });
        if attempt != task.step_options().attempt {
            task.step_mut().options.attempt = attempt;
        }
        let finished = steps.send(region, task).await;
        has_failed |= matches!(
            finished.outcome,
            SILENT | CommandOutcome::NotDone(Obstacle::TooLate)
        );
        // A coordinator that has lost its majority cannot learn the outcome, but its successor can.
        let is_failover_due = || has_majority_without_coordinator(steps, &view, region, task);
        let outcome = match finished.outcome {
            CommandOutcome::Unknown(_) if attempt.is_some() && is_failover_due() => SILENT,
            outcome => outcome,
        };
        match (outcome, attempt) {
            (CommandOutcome::NotDone(Obstacle::OtherTerm), Some(attempt)) => match finished.reply {
                Reply::Bulk(term) => {
                    learned = Box::pin(agree_on_term(steps, region, attempt, term)).await
                }
                _ => is_fenced = false,
            },
            (CommandOutcome::NotDone(Obstacle::TooLate), _) => was_late = true,
            (SILENT, Some(attempt)) => {
                match Box::pin(recall(steps, &view, region, attempt, sent)).await {
                    Some(Some((dots, reply)))
                        if promises_only_its_commit(steps, &view, region, task) =>
                    {
                        // The connection's later commands are as late as a resent one would be.
                        task.allows_retry(true);
                        return Finished::done(reply, dots);
                    }
                    Some(None) => {
                        metrics::RESENT_COMMANDS.increment();
                        was_late |= sent.elapsed() > NESTED_CALL.of(steps.core.timeout);
                    }
                    recalled => {
                        metrics::UNKNOWN_OUTCOMES.increment();
                        if recalled.is_none() {
                            Box::pin(outlast(steps, task, sent)).await;
                        }
                        return finished;
                    }
                }
            }
            (SILENT, None) if is_fenced => {
                Box::pin(outlast(steps, task, sent)).await;
                return finished;
            }
            _ => return finished,
        }
        if let Some(tried) = tried.checked_sub(2) {
            let deadline = deadline
                .get_or_insert_with(|| LockDeadline::new(task.deadline(&steps.core, began), true));
            if !deadline.allows_retry(&steps.core) {
                break;
            }
            Box::pin(steps.terms.step_back(tried)).await;
        }
    }
    Finished::not_done("the coordinator of these keys could not run the command in time")
}

/// Returns whether owners that this node reaches could serve a task without the node that coordinated it in the view `then`.
fn has_majority_without_coordinator(
    steps: &StepEngine,
    then: &ClusterView,
    region: Region,
    task: &Task,
) -> bool {
    let (view, former) = (steps.core.view.load(), then.coordinator(region.partition));
    let is_well = |node| {
        let standing = view.nodes.get(&node);
        Some(node) != former && standing.is_some_and(|it| it.live && it.health == Health::WELL)
    };
    let partitions = steps.replica.partitions();
    let mut regions = entry::key_ids(task)
        .into_iter()
        .map(|it| it.region(partitions));
    view.has_demotions()
        && promises_only_its_commit(steps, &view, region, task)
        && view.is_majority(region, is_well)
        && regions.all(|it| view.has_majority(it))
}

/// Returns whether this node should run a step although another node coordinates its first key. It does if it coordinates any of
/// the keys, which saves a hop. It may also run a step that timed out on the other node (`was_late`), because here the step can
/// wait for as long as its lock queue advances.
fn runs_here(steps: &StepEngine, home: Region, task: &Task, was_late: bool) -> bool {
    let view = steps.core.view.load();
    let is_own = |(db, key): &(_, &Bytes)| {
        view.coordinator(steps.core.region_of(*db, key).partition) == Some(view.me)
    };
    let is_apart = |partition| view.coordinator(partition) != view.coordinator(home.partition);
    view.is_member(view.me)
        && (entry::named_keys(task).iter().any(is_own)
            || was_late && view.ring.partitions().iter().any(is_apart))
}

fn is_fenced_write(steps: &StepEngine, view: &ClusterView, region: Region, task: &Task) -> bool {
    matches!(task.spec.in_step(), Handler::Write(_))
        && !view.is_sole_everywhere()
        && !entry::is_weak(&steps.core, view, region, task.quorum, false)
}

fn can_be_recalled(view: &ClusterView, task: &Task) -> bool {
    view.is_member(view.me) && task.args.iter().map(Bytes::len).sum::<usize>() <= COMMAND_BYTES
}

/// Returns whether knowing that a write has committed is enough to acknowledge it. It is not if W exceeds a majority of the
/// owners, or if the client asked for a quorum report (`REPORT`).
fn promises_only_its_commit(
    steps: &StepEngine,
    view: &ClusterView,
    region: Region,
    task: &Task,
) -> bool {
    let owners = view.ring.owner_count(region);
    !task.quorum.report
        && !steps
            .core
            .quorums
            .write(task, owners)
            .exceeds_majority(owners)
}

/// Waits until a forwarded write's start deadline has passed, so that it cannot start after its client gets `UNKNOWN`.
async fn outlast(steps: &StepEngine, task: &Task, sent: Instant) {
    sleep_until(sent + steps.core.timeout + steps.core.timeout_for(&task.args) + STEP_POLL).await;
}

/// Handles a write refused for naming the [wrong term](other_term). Adopts the coordinator's term if it is later, and otherwise
/// makes the coordinator claim a new one. Returns the term for the next attempt.
async fn agree_on_term(
    steps: &StepRouter<'_>,
    region: Region,
    attempt: Attempt,
    named: Bytes,
) -> Term {
    match Term::from_bytes(named) {
        Ok(term) if term > attempt.term => {
            steps.terms.adopt(region.partition, term);
            term
        }
        _ => {
            supersede(steps, region, attempt.term).await;
            attempt.term
        }
    }
}

async fn supersede(steps: &StepRouter<'_>, region: Region, term: Term) -> bool {
    let Some(node) = steps.core.view.load().coordinator(region.partition) else {
        return false;
    };
    let request = StepRequest::Supersede { region, term };
    matches!(
        ask(steps, node, request, steps.core.call_deadline()).await,
        StepResponse::Done
    )
}

/// The outcome of a forwarded write whose reply was lost: `None` if unknown, `Some(None)` if it did not commit, and
/// `Some(Some((dots, reply)))` if it did.
type Recalled = Option<Option<(StepDots, Reply)>>;

async fn recall(
    steps: &StepRouter<'_>,
    then: &ClusterView,
    region: Region,
    attempt: Attempt,
    sent: Instant,
) -> Recalled {
    let (deadline, mut is_closed) = (Instant::now() + OUTCOME.of(steps.core.timeout), false);
    loop {
        is_closed = is_closed || supersede(steps, region, attempt.term).await;
        if is_closed && let Some(recalled) = ask_owners(steps, then, region, attempt, sent).await {
            return recalled;
        }
        // Give up if no majority is reachable, but only once the forwarded write is too old to start. Otherwise it could start
        // after its client has received `UNKNOWN`.
        let is_cut_off = !steps.core.view.load().reaches_majority(region)
            && sent.elapsed() > NESTED_CALL.of(steps.core.timeout) + STEP_POLL;
        if is_cut_off || is_overdue(&steps.core, deadline) {
            return None;
        }
        sleep(STEP_POLL).await;
    }
}

/// Asks the owners whether an attempt committed. Returns `None` if the caller should ask again.
async fn ask_owners(
    steps: &StepRouter<'_>,
    then: &ClusterView,
    region: Region,
    attempt: Attempt,
    sent: Instant,
) -> Option<Recalled> {
    let (view, deadline) = (steps.core.view.load_full(), steps.core.call_deadline());
    let mut owners: Nodes = view
        .holders(region)
        .into_iter()
        .chain(then.holders(region))
        .collect();
    owners.sort_unstable();
    owners.dedup();
    let attempt = attempt.number;
    let asking = |node| async move {
        let request = StepRequest::Recall { attempt };
        (node, ask(steps, node, request, deadline).await)
    };
    let mut answers: FuturesUnordered<_> = owners.into_iter().map(asking).collect();
    let done = |dots: StepDots, reply: Bytes| {
        Some(
            Reply::from_bytes(reply)
                .ok()
                .map(|reply| Some((dots, reply))),
        )
    };
    let mut certain = Nodes::new();
    while [then, &view]
        .iter()
        .any(|view| !view.is_majority(region, |node| certain.contains(&node)))
    {
        let (node, response) = answers.next().await?;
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
        if Duration::from_millis(complete_ms - complete_ms / 16) > sent.elapsed() {
            certain.push(node);
        }
        if let Some((dots, reply)) = committed {
            return done(dots, reply);
        }
        for (parts, reply) in open {
            if verdict::outcome(steps, &parts).await? {
                return done(dots_of(&parts), reply);
            }
        }
    }
    Some(Some(None))
}

fn dots_of<'a>(parts: impl IntoIterator<Item = &'a Part>) -> StepDots {
    parts.into_iter().map(|it| (it.region, it.dot)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{ActorId, Db, Partition};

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
            id: Part {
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
        replies.keep(&committed(1, b"short"));
        sleep(Duration::from_secs(1)).await;
        let long = vec![b'x'; 200_000];
        (2..200).for_each(|attempt| replies.keep(&committed(attempt, &long)));
        let kept = |attempt| replies.find(attempt).0.map(|(_, reply)| reply.len());
        assert_eq!(
            [1, 2, 199, 200].map(kept),
            [Some(5), Some(0), Some(long.len()), None]
        );
        assert_eq!(
            replies.find(200).1,
            1_000,
            "an absent attempt did not commit"
        );
        assert!(replies.state.lock().bytes <= KEPT_BYTES);
    }
}
