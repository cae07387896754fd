//! Wills: scripts whose commands are run one by one, since their keys lie in several partitions, and which another node
//! finishes if the one that runs them ends in the middle. Half of such a script is worse than none.
//!
//! ```text
//! testator    runs the script ─▶ before its first write: makes its will ─▶ … replies … ─▶ done
//! heir                            keeps it, and the replies ───────────────────────────▶ forgets it
//!                                     └─▶ the testator is gone: runs the script with the replies there were, then goes on
//! ```
//!
//! A script does the same when it is told the same, so the replies lead it to where it was. Only the first of them are
//! waited for: those that were on their way when the testator ended may be lacking, and a write that the heir does not know of
//! may have been done. So writes are errands, and the heir asks whether anybody has heard of them.
//!
//! Deliberately absent: heirs of heirs. Who finishes a script makes no will.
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
use crate::cluster::ERRANDS;
use crate::peer::{AboutWill, Request, Response, Will};
use crate::replication::Coordinator;
use crate::replication::write::idempotency::PATIENCES;
use crate::resp::Reply;

/// After this a testator that is there is asked whether it still runs the script: it may have begun anew.
const LONG: Duration = Duration::from_secs(1);

/// The wills of scripts that run.
#[derive(Default)]
pub struct Wills {
    /// Those of other nodes that this one is heir of.
    kept: Mutex<BTreeMap<u64, Kept>>,
    /// Numbers of this node's own.
    own: Mutex<BTreeSet<u64>>,
}

struct Kept {
    testator: NodeId,
    will: Will,
    replies: BytesMut,
    /// When the testator was last known to run it.
    seen: Instant,
    /// It was gone, or did not run it any more, when it was last looked at. Once may be too early: what it said last may be
    /// on its way.
    is_orphan: bool,
}

/// This node's own will. Whoever drops it has come to the end of the script.
pub struct Testament {
    coordinator: Arc<Coordinator>,
    heir: NodeId,
    number: u64,
}

impl Testament {
    /// Tells the heir which replies came next.
    pub fn add(&self, replies: Bytes) {
        self.tell(AboutWill::Heard(self.number, replies));
    }

    fn tell(&self, about: AboutWill) {
        drop(self.coordinator.env.call(self.heir, &Request::Will(about)));
    }
}

impl Drop for Testament {
    fn drop(&mut self) {
        self.coordinator.wills.own.lock().remove(&self.number);
        self.tell(AboutWill::Done(self.number));
    }
}

impl Coordinator {
    /// Has another node finish a script if this one ends in the middle; none if nobody can.
    pub async fn make_will(self: &Arc<Self>, will: Will, replies: Bytes) -> Option<Testament> {
        let number = will.number;
        let heir = {
            let view = self.view.load();
            let able =
                |node: &NodeId| *node != view.me && view.is_live(*node) && view.can(*node, ERRANDS);
            let able: Vec<NodeId> = view.nodes.keys().copied().filter(able).collect();
            *able.get(usize::try_from(number).unwrap_or(0) % able.len().max(1))?
        };
        self.wills.own.lock().insert(number);
        let testament = Testament {
            coordinator: self.clone(),
            heir,
            number,
        };
        let made = self
            .env
            .call(heir, &Request::Will(AboutWill::Made(will, replies)));
        matches!(
            timeout(self.patience / 4, made).await,
            Ok(Ok(Response::Reply { .. }))
        )
        .then_some(testament)
    }

    /// Does what `testator` says of a will.
    pub fn heed_will(&self, testator: NodeId, about: AboutWill) -> Reply {
        let mut kept = self.wills.kept.lock();
        match about {
            AboutWill::Made(will, replies) => {
                let (seen, replies) = (Instant::now(), replies[..].into());
                kept.insert(
                    will.number,
                    Kept {
                        testator,
                        will,
                        replies,
                        seen,
                        is_orphan: false,
                    },
                );
            }
            AboutWill::Heard(number, replies) => {
                if let Some(kept) = kept.get_mut(&number) {
                    kept.replies.extend_from_slice(&replies);
                }
            }
            AboutWill::Done(number) => drop(kept.remove(&number)),
            AboutWill::Runs(number) => {
                return Reply::Int(self.wills.own.lock().contains(&number).into());
            }
        }
        Reply::ok()
    }

    /// Scripts that ended in the middle, with the replies that their commands had. To be asked now and then: it tells of what
    /// was so the last time as well.
    pub async fn take_orphans(&self) -> Vec<(Will, VecDeque<Reply>)> {
        let mut gone = Vec::new();
        for (number, testator) in self.doubtful_wills() {
            if self.view.load().is_live(testator) {
                let call = self
                    .env
                    .call(testator, &Request::Will(AboutWill::Runs(number)));
                match timeout(self.patience / 4, call).await {
                    Ok(Ok(Response::Reply {
                        reply: Reply::Int(0),
                        ..
                    })) => {}
                    Ok(Ok(_)) => {
                        if let Some(kept) = self.wills.kept.lock().get_mut(&number) {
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
        self.wills.kept.lock().retain(|number, kept| {
            let is_gone = gone.contains(number);
            let was_gone = std::mem::replace(&mut kept.is_orphan, is_gone);
            if was_gone && is_gone {
                // Later than that nobody would know what was done of it.
                match kept.seen.elapsed() < self.patience * PATIENCES {
                    true => orphans.push((
                        kept.will.clone(),
                        read(std::mem::take(&mut kept.replies).freeze()),
                    )),
                    false => tracing::warn!(
                        "a script ended in the middle, and nobody has finished it in time"
                    ),
                }
            }
            !(was_gone && is_gone)
        });
        orphans
    }

    /// Those whose testators are gone, or have not been heard of for long.
    fn doubtful_wills(&self) -> Vec<(u64, NodeId)> {
        let (view, kept) = (self.view.load(), self.wills.kept.lock());
        let doubtful = kept
            .iter()
            .filter(|(_, kept)| !view.is_live(kept.testator) || kept.seen.elapsed() >= LONG);
        doubtful
            .map(|(number, kept)| (*number, kept.testator))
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
