//! The server's side of [client-side caching](redynamo_executor::tracking): registers clients and the keys that they read.

use std::sync::Arc;

use super::Server;
use crate::clients::mailbox::delivery;
use redynamo_commands::core::caching::TrackingOptions;
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::{Flags, Handler};
use redynamo_commands::{Call, Session};
use redynamo_executor::tracking::InvalidationDelay;
use redynamo_node::Node;
use redynamo_replication::StartedCommand;
use redynamo_resp::Reply;

/// Returns whether a script's result must list the keys that it read, for `CLIENT TRACKING`. False if the client requested quorum
/// details, because they wrap the reply and would hide the list.
pub(crate) fn lists_reads(session: &Session, quorum: Quorum) -> bool {
    let tracking = session.tracking.as_ref();
    tracking.is_some_and(|it| it.remembers() && !quorum.report)
}

impl Server {
    /// Removes a client that has turned tracking off.
    pub(crate) fn stop_tracking(&self, session: &mut Session) {
        session.quorum.writer = None;
        self.tracking
            .delay_invalidations(session.id, InvalidationDelay::Nothing);
        self.tracking.disable(session.id);
    }

    /// Registers a client's tracking options, and replies once this node is subscribed to the changes of all nodes.
    pub(crate) fn start_tracking(
        &self,
        session: &Session,
        options: &Arc<TrackingOptions>,
        is_new: bool,
        reply: Reply,
    ) -> StartedCommand {
        let id = session.id;
        if let Some(client) = self.clients.get(id) {
            self.tracking.enable(
                id,
                options.clone(),
                delivery(&self.clients, client, options.clone()),
            );
        }
        let table = self.tracking.clone();
        let tracking = self.node().executor.tracking().clone();
        StartedCommand::Later(Box::pin(async move {
            tracking.await_all_peers_polled().await;
            if is_new {
                table.discard_invalidations(id);
            }
            reply.into()
        }))
    }

    /// Registers a command's keys for `CLIENT TRACKING` before the command starts.
    #[cold]
    pub(crate) fn track(&self, node: &Arc<Node>, session: &Session, call: &Call, quorum: Quorum) {
        let (table, id, flags) = (&self.tracking, session.id, call.spec.flags);
        let is_script = matches!(call.spec.run, Handler::Script(_));
        let uses_keys = is_script || flags.has(Flags::READONLY) || flags.has(Flags::WRITE);
        let Some(tracking) = session.tracking.as_ref().filter(|_| uses_keys) else {
            return;
        };
        table.delay_invalidations(id, InvalidationDelay::Everything);
        if flags.has(Flags::READONLY) {
            if !is_script && tracking.remembers() {
                table.track_keys(id, call.keys());
            }
        } else if quorum.writer.is_none() {
            // A remote coordinator's invalidation may arrive after the reply, so invalidate locally: the client must see its own
            // write.
            let (executor, view) = (&node.executor, node.executor.view().load());
            let elsewhere = call.keys().filter(|key| {
                view.coordinator(executor.region_of(session.db, key).partition) != Some(view.me)
            });
            table.invalidate_for(id, elsewhere);
        }
        let is_replaced = !Arc::ptr_eq(node, &self.current.load());
        if is_replaced || is_script && tracking.remembers() && !lists_reads(session, quorum) {
            table.invalidate_all_for(id);
        }
    }
}
