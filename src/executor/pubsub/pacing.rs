//! Slows the publishers that outrun the link to a live peer, so that no message is dropped and replication is not held up.
//!
//! A `PUBLISH` waits only for the peers that its message goes to. Whether a script or write will publish is not known before it
//! runs. So all that may do so wait while the messages of writes are behind, but only for a moment each.

use std::sync::Arc;

use tokio::time::timeout;

use super::Publisher;
use super::delivery::Origin;
use super::subscriber_counts::Interest;
use crate::internal_command;
use redynamo_base::timeouts::replication::PACED_WRITE;
use redynamo_commands::Spec;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::spec::{Group, Handler};
use redynamo_commands::node::pubsub::News;
use redynamo_replication::StartedCommand;
use redynamo_replication::shared::hooks::Subscribers;

impl Publisher {
    /// Returns whether any publisher may have to wait.
    #[inline]
    pub fn has_backlog(&self) -> bool {
        self.outboxes.has_backlog()
    }

    /// Returns whether a client must [wait](Publisher::pace_message) before it publishes this message.
    pub fn must_pace_message(&self, message: &News) -> bool {
        let wants = |peer| self.interest_of(peer, message) != Interest::None;
        self.has_backlog() && self.outboxes.is_full(Origin::Client, wants)
    }

    /// Waits until the links have room for a client's message. Clients take turns.
    pub async fn pace_message(&self, message: &News) {
        if self.must_pace_message(message) {
            let _turn = self.paced_clients.lock().await;
            let wants = |peer| self.interest_of(peer, message) != Interest::None;
            self.outboxes.await_room(Origin::Client, wants).await;
        }
    }

    /// Returns whether this command, as a step or a part of one, must [wait](Publisher::pace_write).
    pub fn must_pace_write(&self, spec: &Spec) -> bool {
        let may_publish = || {
            matches!(spec.run, Handler::Script(_))
                || spec.group == Group::PubSub && spec.has(Mark::CountsAsWrite)
                || internal_command(spec.name.as_bytes()).is_some()
                || spec.counts_as_write() && self.enabled_event_classes().any()
        };
        self.has_backlog() && may_publish() && self.outboxes.is_full(Origin::Write, |_| true)
    }

    /// Waits until the links have room for the messages of writes, or for a short time.
    pub async fn pace_write(&self) {
        let room = self.outboxes.await_room(Origin::Write, |_| true);
        let _ = timeout(PACED_WRITE.of(self.core.peer_timeout()), room).await;
    }

    /// Delays the result of a forwarded command that [may add to a backlog](Publisher::must_pace_write), which its client's node does
    /// not see.
    pub fn pace_result(self: &Arc<Self>, started: StartedCommand) -> StartedCommand {
        let this = self.clone();
        StartedCommand::Later(Box::pin(async move {
            let finished = this.core.await_finished(started).await;
            this.pace_write().await;
            finished
        }))
    }
}
