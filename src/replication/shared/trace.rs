//! Request tracing: records the stages that a command goes through, with the time of each.
//!
//! A trace is task-local, so no function has to pass it on. Without an active trace, recording an event costs one atomic load. A
//! remote coordinator returns its own trace with the reply. Events after the reply are not recorded.
//!
//! Requests have no `tracing` spans: those would cost every request, and record the same steps twice.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{CommandResult, Replicator, StartedCommand};
use redynamo_base::id::{NodeId, Partition, Region};
use redynamo_base::sort::IndirectSort;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::facts::FormattedTraceEvent;
use redynamo_resp::Reply;

tokio::task_local! {
    static TRACE: Trace;
}

/// How many traces there are in this process.
static ACTIVE_TRACES: AtomicUsize = AtomicUsize::new(0);

/// A trace in progress. Clones share their state.
#[derive(Debug, Clone)]
pub struct Trace(Arc<Timeline>);

#[derive(Debug)]
struct Timeline {
    began: Instant,
    steps: Mutex<Vec<(Duration, TraceEvent)>>,
}

/// An event in a command's trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TraceEvent {
    /// The command starts, now that the client's earlier commands have finished.
    Begins,
    /// This node coordinates the command's partition.
    Coordinates(Partition),
    /// The command is forwarded to its coordinator.
    SendsOn(NodeId),
    /// An event at the remote coordinator, with its time converted to this node's clock.
    Elsewhere(FormattedTraceEvent),
    /// An owner is down and is skipped.
    Away(NodeId),
    /// The command has acquired its locks.
    Locked,
    Evaluated,
    /// The change is sent to the local store and to this many other replicas.
    Replicates(usize),
    /// The local store has committed the change.
    Stored,
    /// A replica has stored the change. If it is a stand-in, the second field is the owner that it replaces.
    Has(NodeId, Option<NodeId>),
    /// A replica failed, refused, or does not count toward the quorum.
    Refused(NodeId),
    /// The write met a competing coordinator, or versions that it had not seen.
    ResolvesConflict,
    /// This node claims a term for the partition.
    Claims(Partition),
    /// This node requests the command's rows from the given replica.
    Asks(NodeId),
    /// The read is served locally under leases.
    Leased,
    /// A replica is slow, so another one is queried too.
    Hedges,
    Answered(NodeId),
    /// Read repair exchanges versions with this replica.
    Repairs(NodeId),
    /// The reply is sent without waiting for this replica.
    Leaves(NodeId),
    /// The quorum is reached with this many replicas, including this node.
    Enough(usize),
    /// The given node takes part in the two-phase commit, as the coordinator of some of the keys.
    Participant(NodeId),
    /// The two-phase commit has prepared this many regions.
    Prepared(usize),
}

/// Records an event if the running command is traced.
#[inline]
pub(crate) fn record_event(event: TraceEvent) {
    if is_active() {
        let _ = TRACE.try_with(|trace| trace.add(event));
    }
}

/// Returns whether the running command is traced.
#[inline]
pub(crate) fn is_active() -> bool {
    ACTIVE_TRACES.load(Ordering::Relaxed) > 0 && TRACE.try_with(|_| ()).is_ok()
}

impl Timeline {
    fn new(began: Instant, events: Vec<(Duration, TraceEvent)>) -> Arc<Timeline> {
        ACTIVE_TRACES.fetch_add(1, Ordering::Relaxed);
        let steps = Mutex::new(events);
        Arc::new(Timeline { began, steps })
    }
}

impl Drop for Timeline {
    fn drop(&mut self) {
        ACTIVE_TRACES.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Trace {
    pub fn begin() -> Trace {
        Trace(Timeline::new(Instant::now(), Vec::new()))
    }

    /// Starts a trace for a command that has already been queued for `waited`.
    pub fn begin_with_queue_time(waited: Duration) -> Trace {
        let now = Instant::now();
        let began = now.checked_sub(waited).unwrap_or(now);
        Trace(Timeline::new(began, vec![(waited, TraceEvent::Begins)]))
    }

    /// Returns the trace of the running command, or else a new one.
    pub fn current_or_new() -> Trace {
        TRACE
            .try_with(Trace::clone)
            .unwrap_or_else(|_| Trace::begin())
    }

    /// Starts a command under this trace, which also covers its asynchronous part.
    pub fn start_command_in_trace<T>(
        &self,
        start: impl FnOnce() -> (StartedCommand, T),
    ) -> (StartedCommand, T) {
        match TRACE.sync_scope(self.clone(), start) {
            (StartedCommand::Later(later), more) => (
                StartedCommand::Later(Box::pin(TRACE.scope(self.clone(), later))),
                more,
            ),
            at_once => at_once,
        }
    }

    pub fn age(&self) -> Duration {
        self.0.began.elapsed()
    }

    /// Returns the trace of the running command, if it has one.
    pub(crate) fn current() -> Option<Trace> {
        is_active().then(Trace::current_or_new)
    }

    /// Wraps `work` so that its events are recorded in `trace`, even if it runs in another task.
    pub(crate) fn instrument<T>(
        trace: Option<Trace>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> futures_util::future::BoxFuture<'static, T> {
        match trace {
            Some(trace) => Box::pin(TRACE.scope(trace, work)),
            None => Box::pin(work),
        }
    }

    fn add(&self, event: TraceEvent) {
        self.0.steps.lock().push((self.0.began.elapsed(), event));
    }
}

/// Packs a reply and its trace events for the forwarding node.
pub fn attach_events(reply: Reply, events: Vec<FormattedTraceEvent>) -> Reply {
    Reply::array([reply, events_to_reply(events)])
}

/// Formats trace events for clients: microseconds since the command arrived, node, and description.
pub fn events_to_reply(events: Vec<FormattedTraceEvent>) -> Reply {
    Reply::array(
        events
            .into_iter()
            .map(|FormattedTraceEvent { at_us, node, what }| {
                let at_us = Reply::Int(at_us.cast_signed());
                Reply::array([at_us, Reply::bulk(node), Reply::bulk(what)])
            }),
    )
}

/// Splits a peer's [traced reply](attach_events) into the reply and its events. An untraced reply is returned unchanged.
fn detach_events(traced_reply: Reply) -> (Reply, Vec<FormattedTraceEvent>) {
    let Reply::Array(parts) = traced_reply else {
        return (traced_reply, Vec::new());
    };
    match <[Reply; 2]>::try_from(parts) {
        Ok([reply, Reply::Array(steps)]) => {
            (reply, steps.into_iter().filter_map(parse_event).collect())
        }
        Ok(parts) => (Reply::Array(parts.into()), Vec::new()),
        Err(parts) => (Reply::Array(parts), Vec::new()),
    }
}

fn parse_event(encoded: Reply) -> Option<FormattedTraceEvent> {
    let Reply::Array(parts) = encoded else {
        return None;
    };
    let [Reply::Int(at), Reply::Bulk(node), Reply::Bulk(what)] = &parts[..] else {
        return None;
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Some(FormattedTraceEvent {
        at_us: u64::try_from(*at).ok()?,
        node: text(node),
        what: text(what),
    })
}

/// Records in the trace which owners are down.
pub(crate) fn record_down_owners(view: &ClusterView, region: Region) {
    if is_active() {
        let owners = view.ring.owners_of(region).iter();
        let away = owners.filter(|owner| !view.is_live(**owner));
        away.for_each(|owner| record_event(TraceEvent::Away(*owner)));
    }
}

/// Moves a peer's trace events from its reply into the current trace, converting their times to the local clock.
pub(crate) fn move_peer_events_into_trace(reply: Reply) -> Reply {
    let (reply, steps) = detach_events(reply);
    let _ = TRACE.try_with(|trace| {
        // Estimate when the peer began, assuming equal network delay in both directions.
        let now = trace.0.began.elapsed().as_micros() as u64;
        let last = steps.last().map_or(0, |step| step.at_us);
        let sent = trace.0.steps.lock().iter().rev().find_map(|(at, step)| {
            matches!(step, TraceEvent::SendsOn(_)).then(|| at.as_micros() as u64)
        });
        let began = sent.map_or(0, |sent| {
            sent + now.saturating_sub(sent).saturating_sub(last) / 2
        });
        for step in steps {
            trace.add(TraceEvent::Elsewhere(FormattedTraceEvent {
                at_us: began + step.at_us,
                ..step
            }));
        }
    });
    reply
}

/// Waits for a started command, and returns its result with its trace events.
pub async fn await_result_and_trace_events(
    core: &Replicator,
    trace: &Trace,
    started: StartedCommand,
) -> (CommandResult, Vec<FormattedTraceEvent>) {
    let is_commit = matches!(started, StartedCommand::Committed(..));
    let finished = core.await_finished(started).await;
    if is_commit {
        trace.add(TraceEvent::Stored);
    }
    (finished, sorted_formatted_events(core, trace))
}

/// Returns the events so far, in time order and in readable form.
pub fn sorted_formatted_events(core: &Replicator, trace: &Trace) -> Vec<FormattedTraceEvent> {
    let steps = trace.0.steps.lock().clone();
    let me = core.name_of(core.view.load().me);
    let traced = |(at, step): (Duration, TraceEvent)| match step {
        TraceEvent::Elsewhere(traced) => traced,
        step => FormattedTraceEvent {
            at_us: at.as_micros() as u64,
            node: me.clone(),
            what: format_event(core, &step),
        },
    };
    let mut all: Vec<FormattedTraceEvent> = steps.into_iter().map(traced).collect();
    all.sort_indirect_by_key(|step| step.at_us);
    all
}

fn format_event(core: &Replicator, event: &TraceEvent) -> String {
    let name = |node: &NodeId| core.name_of(*node);
    match event {
        TraceEvent::Begins => "has waited in the queue".to_owned(),
        TraceEvent::Coordinates(partition) => format!("coordinates partition {}", partition.0),
        TraceEvent::Participant(node) => format!("locks and reads keys at {}", name(node)),
        TraceEvent::Prepared(parts) => format!("commits in {parts} partitions"),
        TraceEvent::SendsOn(node) => format!("forwards the command to {}", name(node)),
        TraceEvent::Elsewhere(traced) => traced.what.clone(),
        TraceEvent::Away(node) => format!("continues without {}, which is down", name(node)),
        TraceEvent::Locked => "holds the lock of the region".to_owned(),
        TraceEvent::Evaluated => "has evaluated the command".to_owned(),
        TraceEvent::Replicates(0) => "submits the change to its store".to_owned(),
        TraceEvent::Replicates(1) => {
            "submits the change to its store and 1 other replica".to_owned()
        }
        TraceEvent::Replicates(others) => {
            format!("submits the change to its store and {others} other replicas")
        }
        TraceEvent::Stored => "its store has the change".to_owned(),
        TraceEvent::Has(node, None) => format!("{} has the change", name(node)),
        TraceEvent::Has(node, Some(owner)) => {
            let (node, owner) = (name(node), name(owner));
            format!("{node} has the change, on behalf of {owner}")
        }
        TraceEvent::Refused(node) => format!(
            "{} rejected the change or is excluded from the quorum",
            name(node)
        ),
        TraceEvent::ResolvesConflict => {
            "retries after a concurrent write or a coordinator change".to_owned()
        }
        TraceEvent::Claims(Partition(number)) => {
            format!("claims partition {number} and queries the other replicas")
        }
        TraceEvent::Asks(node) => format!("asks {}", name(node)),
        TraceEvent::Leased => "holds read leases, and reads locally".to_owned(),
        TraceEvent::Hedges => "queries one more replica because a reply is late".to_owned(),
        TraceEvent::Answered(node) => format!("{} has answered", name(node)),
        TraceEvent::Repairs(node) => format!("repairs rows that differ from {}", name(node)),
        TraceEvent::Leaves(node) => format!("does not wait for {}", name(node)),
        TraceEvent::Enough(1) => "has reached the quorum: 1 replica".to_owned(),
        TraceEvent::Enough(replicas) => format!("has reached the quorum: {replicas} replicas"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_events_attached_to_a_reply_can_be_separated_from_it_unchanged() {
        let steps = vec![FormattedTraceEvent {
            at_us: 12,
            node: "n".into(),
            what: "has evaluated the command".into(),
        }];
        for reply in [
            Reply::Nil,
            Reply::error("ERR x"),
            Reply::array([Reply::Int(1), Reply::array([])]),
        ] {
            assert_eq!(
                detach_events(attach_events(reply.clone(), steps.clone())),
                (reply, steps.clone())
            );
        }
        assert_eq!(detach_events(Reply::ok()), (Reply::ok(), Vec::new()));
    }

    #[tokio::test]
    async fn trace_events_are_recorded_only_inside_a_traced_command() {
        let trace = Trace::begin();
        record_event(TraceEvent::Locked);
        let started = trace.start_command_in_trace(|| {
            record_event(TraceEvent::Locked);
            let later = async {
                record_event(TraceEvent::Evaluated);
                tokio::task::yield_now().await;
                record_event(TraceEvent::Stored);
                CommandResult::from_reply(Reply::ok())
            };
            (StartedCommand::Later(Box::pin(later)), ())
        });
        let (StartedCommand::Later(later), ()) = started else {
            panic!("it comes later")
        };
        later.await;
        record_event(TraceEvent::Locked);
        let steps: Vec<TraceEvent> = trace
            .0
            .steps
            .lock()
            .iter()
            .map(|(_, step)| step.clone())
            .collect();
        assert_eq!(
            steps,
            [
                TraceEvent::Locked,
                TraceEvent::Evaluated,
                TraceEvent::Stored
            ]
        );
    }
}
