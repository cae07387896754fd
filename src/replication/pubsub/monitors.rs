//! The lines of `MONITOR` on their way to the nodes that have monitors.
//!
//! They share the links with replication, and must not crowd it out: long lines are cut, and lines are dropped while too
//! many are unconfirmed.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::timeout;

use super::Publisher;
use crate::base::id::NodeId;
use crate::base::timeouts::replication::MONITOR_LINES;
use crate::memory::HEADROOM;
use crate::peer::{Request, Response, ServerRequest};

/// The longest line that is sent to a peer.
const LONGEST: usize = 64 << 10;
/// Lines in one request.
const AT_ONCE: usize = 16;
/// What a line counts beside its text.
const LINE_BYTES: usize = 256;

/// The most bytes of lines that a script keeps, and that are unconfirmed.
fn most_bytes() -> usize {
    (HEADROOM.limit() / 64).min(8 << 20)
}

/// The lines of a script's commands. They wait until it has taken effect, since it may be evaluated more than once.
#[derive(Default)]
pub(in crate::replication) struct ScriptLines {
    pub lines: Vec<Bytes>,
    bytes: usize,
}

impl ScriptLines {
    /// Adds a line, unless there are too many: the script may never end.
    pub fn push(&mut self, line: Bytes) {
        if self.bytes >= most_bytes() {
            return;
        }
        self.bytes += LINE_BYTES + line.len();
        self.lines.push(line);
        if self.bytes >= most_bytes() {
            tracing::warn!(
                "MONITOR shows only the first {} commands of a script",
                self.lines.len()
            );
        }
    }
}

impl Publisher {
    /// Shows lines to the monitors of all nodes.
    pub fn show(&self, lines: &[Bytes]) {
        let Some(audience) = self.audience.get() else {
            return;
        };
        audience.show(lines);
        let view = self.core.view.load();
        for &peer in view.nodes.keys() {
            if audience.subscribers().is_monitored_by(peer) && view.is_live(peer) {
                lines
                    .chunks(AT_ONCE)
                    .for_each(|lines| self.send_lines(peer, lines));
            }
        }
    }

    fn send_lines(&self, peer: NodeId, lines: &[Bytes]) {
        if self.unconfirmed_lines.used() >= most_bytes() {
            tracing::warn!("MONITOR on node {peer} misses commands: they come too fast");
            return;
        }
        let lines: Vec<Bytes> = lines.iter().map(shortened).collect();
        let bytes = lines.iter().map(|line| LINE_BYTES + line.len()).sum();
        let share = self.unconfirmed_lines.force(bytes);
        let call = self
            .core
            .env
            .call(peer, &Request::Server(ServerRequest::Monitored { lines }));
        self.core.env.spawn(Box::pin(async move {
            let _ = call.await;
            drop(share);
        }));
    }

    /// Holds back the answer to a peer with monitors until it has the lines that were sent before. These travel on the other
    /// connection, so a client's next command could otherwise be shown before the commands of its script.
    pub fn after_lines(
        self: &Arc<Self>,
        peer: NodeId,
        answer: BoxFuture<'static, Response>,
    ) -> BoxFuture<'static, Response> {
        let audience = self.audience.get();
        if audience.is_none_or(|it| !it.subscribers().is_monitored_by(peer)) {
            return answer;
        }
        let this = self.clone();
        Box::pin(async move {
            let response = answer.await;
            if this.unconfirmed_lines.used() > 0 {
                let last = Request::Server(ServerRequest::Monitored { lines: Vec::new() });
                let _ = timeout(
                    MONITOR_LINES.of(this.core.timeout),
                    this.core.env.call(peer, &last),
                )
                .await;
            }
            response
        })
    }
}

fn shortened(line: &Bytes) -> Bytes {
    match line.split_at_checked(LONGEST) {
        Some((kept, rest @ [_, ..])) => {
            let note = format!("... ({} more bytes)\"", rest.len());
            [kept, note.as_bytes()].concat().into()
        }
        _ => line.clone(),
    }
}
