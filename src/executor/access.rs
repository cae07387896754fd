//! The interface to the ACL users and other state of the server. A node needs it to run forwarded scripts, and to accept
//! changes from peers.

use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::BoxFuture;

use super::Executor;
use redynamo_base::id::NodeId;
use redynamo_commands::Session;
use redynamo_commands::acl::{CallSite, Denial, UserRecord, Users};
use redynamo_commands::core::call_counts::ScriptCalls;
use redynamo_peer::{Response, ServerRequest};
use redynamo_storage::{CommitTicket, StoreError};

/// The ACL users of a process. They outlive the node, which is recreated after a storage failure.
pub trait AccessControl: Send + Sync {
    fn all_users(&self) -> &Users;

    /// Merges user records from a peer. Returns the ticket of the commit that stores them.
    fn merge_peer_users(&self, records: &[UserRecord]) -> Result<Option<CommitTicket>, StoreError>;

    /// Enforces and stores the changes that were made to [`AccessControl::all_users`], and sends them to all live nodes.
    fn store_and_broadcast_users(&self) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Answers a peer's request about settings, subscribers, monitors or pauses.
    fn answer_server_request(
        self: Arc<Self>,
        from: NodeId,
        request: ServerRequest,
    ) -> BoxFuture<'static, Response>;

    /// Adds the calls of a script that has run on this node to its statistics.
    fn count_script_calls(&self, calls: &ScriptCalls);

    /// Counts and logs an ACL denial of `command`. Returns the error text for the client.
    fn log_and_describe_denial(
        &self,
        session: &Session,
        command: &str,
        denial: &Denial,
        context: CallSite,
    ) -> String;
}

/// A weak reference to the server's ACL state, set when the server starts.
pub(super) type AccessSlot = OnceLock<Weak<dyn AccessControl>>;

impl Executor {
    /// Connects the coordinator to the server's ACL users. Later calls have no effect.
    pub fn set_access_control(&self, access: Weak<dyn AccessControl>) {
        let _ = self.access.set(access);
    }

    /// Returns the interface to the ACL users; `None` in a simulated node.
    pub fn access_control(&self) -> Option<Arc<dyn AccessControl>> {
        self.access.get()?.upgrade()
    }
}
