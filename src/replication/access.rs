//! The interface to the ACL users and other state of the server. A node needs it to run forwarded scripts, and to accept
//! changes from peers.

use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::BoxFuture;

use super::Coordinator;
use crate::base::id::NodeId;
use crate::commands::Session;
use crate::commands::acl::{CallSite, Denial, UserRecord, Users};
use crate::peer::{Response, ServerRequest};
use crate::storage::{StoreError, Ticket};

/// The users of a process. They outlive its node, which is made anew when the store has failed.
pub trait Access: Send + Sync {
    /// All of them.
    fn all_users(&self) -> &Users;

    /// Takes in records of a peer; answers the commit that stores them.
    fn learn_users(&self, records: &[UserRecord]) -> Result<Option<Ticket>, StoreError>;

    /// Enforces and stores the changes that were made to [`Access::all_users`], and sends them to all live nodes.
    fn publish_users(&self) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Answers a peer's request about settings, subscribers, monitors or pauses.
    fn answer_peer(
        self: Arc<Self>,
        from: NodeId,
        request: ServerRequest,
    ) -> BoxFuture<'static, Response>;

    /// Counts and logs that a session was refused something in `command`; answers the error for it.
    fn deny(&self, session: &Session, command: &str, denial: &Denial, context: CallSite) -> String;
}

/// Empty until the server has started.
pub(super) type AccessSlot = OnceLock<Weak<dyn Access>>;

impl Coordinator {
    /// Sets the keeper of the ACL users. Only the first call counts.
    pub fn set_access(&self, access: Weak<dyn Access>) {
        let _ = self.access.set(access);
    }

    /// The keeper of the ACL users; none in a simulated node.
    pub fn access(&self) -> Option<Arc<dyn Access>> {
        self.access.get()?.upgrade()
    }
}
