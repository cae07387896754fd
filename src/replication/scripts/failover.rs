//! Script failover: scripts whose commands are run one by one, since their keys lie in several partitions, and which another node
//! finishes if the one that runs them ends in the middle. Half of such a script is worse than none.
//!
//! ```text
//! runner      runs the script ─▶ before its first write: makes its failover log ─▶ … replies … ─▶ done
//! standby                         keeps it, and the replies ───────────────────────────▶ forgets it
//!                                     └─▶ the runner is gone: runs the script with the replies there were, then goes on
//! ```
//!
//! Scripts are deterministic, so replaying the logged replies brings one back to where it stopped.
//! The runner awaits only the first log message. Later replies may be lost, so a write may have
//! been done without the standby's knowledge. Writes are therefore idempotent, and the standby asks
//! whether any node remembers them.
//!
//! Deliberately absent: standbys of standbys. A standby that finishes a script makes no failover
//! log.
//!
//! This costs one round trip per script and one message per write: about a tenth of a job queue's throughput.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::base::codec::Reader;
use crate::base::id::NodeId;
use crate::peer::{FailoverLog, FailoverUpdate, Request, Response};
use crate::replication::CoordinatorCore;
use crate::replication::write::idempotency::TIMEOUTS;
use crate::resp::Reply;

/// After this a runner that is there is asked whether it still runs the script: it may have begun anew.
const LONG: Duration = Duration::from_secs(1);

struct Kept {
    runner: NodeId,
    failover_log: FailoverLog,
    replies: BytesMut,
    /// When the runner was last known to run it.
    seen: Instant,
    /// Whether the last check found the runner gone, or no longer running the script. One check is
    /// not enough: the runner's last message may be in flight.
    is_orphan: bool,
}

/// The runner's handle on its failover log. Dropping it tells the standby that the script has
/// ended.
pub struct FailoverHandle {
    logs: Arc<FailoverLogs>,
    standby: NodeId,
    number: u64,
}

impl FailoverHandle {
    /// Tells the standby which replies came next.
    pub fn add(&self, replies: Bytes) {
        self.tell(FailoverUpdate::Heard(self.number, replies));
    }

    fn tell(&self, about: FailoverUpdate) {
        drop(
            self.logs
                .core
                .env
                .call(self.standby, &Request::FailoverLog(about)),
        );
    }
}

impl Drop for FailoverHandle {
    fn drop(&mut self) {
        self.logs.own.lock().remove(&self.number);
        self.tell(FailoverUpdate::Done(self.number));
    }
}

/// The failover logs of running scripts.
pub struct FailoverLogs {
    core: Arc<CoordinatorCore>,
    /// Those of other nodes that this one is standby of.
    kept: Mutex<BTreeMap<u64, Kept>>,
    /// Numbers of this node's own.
    own: Mutex<BTreeSet<u64>>,
}

impl FailoverLogs {
    pub(in crate::replication) fn new(core: &Arc<CoordinatorCore>) -> Arc<FailoverLogs> {
        Arc::new(FailoverLogs {
            core: core.clone(),
            kept: Mutex::default(),
            own: Mutex::default(),
        })
    }

    /// Has another node finish a script if this one ends in the middle; none if nobody can.
    pub async fn open_failover_log(
        self: &Arc<Self>,
        failover_log: FailoverLog,
        replies: Bytes,
    ) -> Option<FailoverHandle> {
        let number = failover_log.number;
        let standby = {
            let view = self.core.view.load();
            let able = |node: &NodeId| *node != view.me && view.is_live(*node);
            let able: Vec<NodeId> = view.nodes.keys().copied().filter(able).collect();
            *able.get(usize::try_from(number).unwrap_or(0) % able.len().max(1))?
        };
        self.own.lock().insert(number);
        let handle = FailoverHandle {
            logs: self.clone(),
            standby,
            number,
        };
        let made = self.core.env.call(
            standby,
            &Request::FailoverLog(FailoverUpdate::Made(failover_log, replies)),
        );
        matches!(
            timeout(self.core.timeout / 4, made).await,
            Ok(Ok(Response::Reply { .. }))
        )
        .then_some(handle)
    }

    /// Does what `runner` says of a failover log.
    pub fn apply(&self, runner: NodeId, about: FailoverUpdate) -> Reply {
        let mut kept = self.kept.lock();
        match about {
            FailoverUpdate::Made(failover_log, replies) => {
                kept.insert(
                    failover_log.number,
                    Kept {
                        runner,
                        failover_log,
                        replies: replies[..].into(),
                        seen: Instant::now(),
                        is_orphan: false,
                    },
                );
            }
            FailoverUpdate::Heard(number, replies) => {
                if let Some(kept) = kept.get_mut(&number) {
                    kept.replies.extend_from_slice(&replies);
                }
            }
            FailoverUpdate::Done(number) => drop(kept.remove(&number)),
            FailoverUpdate::Runs(number) => {
                return Reply::Int(self.own.lock().contains(&number).into());
            }
        }
        Reply::ok()
    }

    /// Takes the abandoned scripts, with their logged replies. Call it periodically: a script is
    /// returned once two calls in a row find it abandoned.
    pub async fn take_orphans(&self) -> Vec<(FailoverLog, VecDeque<Reply>)> {
        let mut gone = Vec::new();
        for (number, runner) in self.doubtful() {
            if self.core.view.load().is_live(runner) {
                let call = self
                    .core
                    .env
                    .call(runner, &Request::FailoverLog(FailoverUpdate::Runs(number)));
                match timeout(self.core.timeout / 4, call).await {
                    Ok(Ok(Response::Reply {
                        reply: Reply::Int(0),
                        ..
                    })) => {}
                    Ok(Ok(_)) => {
                        if let Some(kept) = self.kept.lock().get_mut(&number) {
                            kept.seen = Instant::now();
                        }
                        continue;
                    }
                    // It may be cut off.
                    _ => continue,
                }
            }
            gone.push(number);
        }
        let mut orphans = Vec::new();
        self.kept.lock().retain(|number, kept| {
            let is_gone = gone.contains(number);
            let was_gone = std::mem::replace(&mut kept.is_orphan, is_gone);
            if was_gone && is_gone {
                // After this time, replicas may have forgotten the script's writes.
                if kept.seen.elapsed() < self.core.timeout * TIMEOUTS {
                    orphans.push((
                        kept.failover_log.clone(),
                        read(std::mem::take(&mut kept.replies).freeze()),
                    ))
                } else {
                    tracing::warn!(
                        "a script ended in the middle, and nobody has finished it in time"
                    )
                }
            }
            !(was_gone && is_gone)
        });
        orphans
    }

    /// The logs whose runners are down, or have not been heard of for long.
    fn doubtful(&self) -> Vec<(u64, NodeId)> {
        let view = self.core.view.load();
        let kept = self.kept.lock();
        let doubtful = kept
            .iter()
            .filter(|(_, kept)| !view.is_live(kept.runner) || kept.seen.elapsed() >= LONG);
        doubtful
            .map(|(number, kept)| (*number, kept.runner))
            .collect()
    }
}

/// Replies that stand one behind the other.
fn read(replies: Bytes) -> VecDeque<Reply> {
    let mut reader = Reader::new(replies);
    std::iter::from_fn(|| {
        Some(reader.remaining())
            .filter(|left| *left > 0)
            .and_then(|_| Reply::read(&mut reader).ok())
    })
    .collect()
}
