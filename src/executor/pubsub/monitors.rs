//! Sends `MONITOR` output to the nodes that have monitoring clients.
//!
//! The lines share peer connections with replication and must not starve it. So long lines are truncated, and lines are dropped
//! while too many are unacknowledged.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::timeout;

use super::Publisher;
use redynamo_base::id::NodeId;
use redynamo_base::memory::HEADROOM;
use redynamo_base::timeouts::replication::MONITOR_LINES;
use redynamo_peer::{Request, Response, ServerRequest};
use redynamo_replication::shared::effects::LINE_BYTES;

/// The longest line that is sent to a peer.
const MAX_LINE_BYTES: usize = 64 << 10;
/// The maximum number of lines per request.
const MAX_LINES_PER_REQUEST: usize = 16;

impl Publisher {
    /// Shows lines to the monitors of all nodes.
    pub fn send_to_monitors(&self, lines: &[Bytes]) {
        let Some(audience) = self.audience.get() else {
            return;
        };
        audience.send_monitor_lines(lines);
        let view = self.core.view().load();
        for &peer in view.nodes.keys() {
            if audience
                .cluster_subscriber_counts()
                .peer_has_monitor_clients(peer)
                && view.is_live(peer)
            {
                lines
                    .chunks(MAX_LINES_PER_REQUEST)
                    .for_each(|lines| self.send_lines(peer, lines));
            }
        }
    }

    fn send_lines(&self, peer: NodeId, lines: &[Bytes]) {
        if self.unconfirmed_lines.used() >= HEADROOM.queue_limit() {
            tracing::warn!(
                "MONITOR on node {peer} misses commands: they run faster than this node can report them"
            );
            return;
        }
        let lines: Vec<Bytes> = lines.iter().map(truncate_line).collect();
        let bytes = lines.iter().map(|line| LINE_BYTES + line.len()).sum();
        let share = self.unconfirmed_lines.force(bytes);
        let request = Request::Server(ServerRequest::Monitored { lines });
        let call = self.core.env().call(peer, &request);
        self.core.env().spawn(Box::pin(async move {
            let _ = call.await;
            drop(share);
        }));
    }

    /// Delays the response to a peer with monitors until it has received all earlier `MONITOR` lines. The lines use a separate
    /// connection, so a client's next command could otherwise appear before the commands of its script.
    #[inline]
    pub fn respond_after_monitor_lines(
        self: &Arc<Self>,
        peer: NodeId,
        answer: BoxFuture<'static, Response>,
    ) -> BoxFuture<'static, Response> {
        let audience = self.audience.get();
        if audience.is_none_or(|it| {
            !it.cluster_subscriber_counts()
                .peer_has_monitor_clients(peer)
        }) {
            return answer;
        }
        let this = self.clone();
        Box::pin(async move {
            let response = answer.await;
            if this.unconfirmed_lines.used() > 0 {
                let last = Request::Server(ServerRequest::Monitored { lines: Vec::new() });
                let limit = MONITOR_LINES.of(this.core.peer_timeout());
                let _ = timeout(limit, this.core.env().call(peer, &last)).await;
            }
            response
        })
    }
}

fn truncate_line(line: &Bytes) -> Bytes {
    match line.split_at_checked(MAX_LINE_BYTES) {
        Some((kept, rest @ [_, ..])) => {
            let note = format!("... ({} more bytes)\"", rest.len());
            [kept, note.as_bytes()].concat().into()
        }
        _ => line.clone(),
    }
}
