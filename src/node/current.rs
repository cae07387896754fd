//! The handle through which connections reach the [`Node`], which is replaced when the store recovers from a failure.

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use tokio::sync::Notify;

use super::Node;

/// A shared handle to this process's current [`Node`]. When a failed store is reopened, a new node replaces the old one and
/// connections stay open. Clones are cheap and see the same node.
#[derive(Clone)]
pub struct CurrentNode {
    node: Arc<ArcSwap<Node>>,
    replaced: Arc<Notify>,
}

impl CurrentNode {
    pub fn new(node: Arc<Node>) -> CurrentNode {
        CurrentNode {
            node: Arc::new(ArcSwap::new(node)),
            replaced: Arc::default(),
        }
    }

    /// Returns the current [`Node`]. It may be replaced at any time, so use the same reference for related operations, such as
    /// submitting a write and waiting for its commit.
    #[inline]
    pub fn get(&self) -> Arc<Node> {
        self.node.load_full()
    }

    /// Borrows the current node briefly, which is cheaper than [`CurrentNode::get`].
    #[inline]
    pub fn load(&self) -> Guard<Arc<Node>> {
        self.node.load()
    }

    /// Replaces the node. Operations in progress continue with the old node.
    pub fn replace(&self, node: Arc<Node>) {
        self.node.store(node);
        self.replaced.notify_waiters();
    }

    /// Calls `react` at once, and again whenever the view may have changed, even across replacements of the node. Never returns.
    pub async fn watch_view_forever(&self, react: impl Fn(&Node)) {
        loop {
            let replaced = self.replaced.notified();
            let node = self.get();
            let changed = node.executor.view_or_authority_changed();
            react(&node);
            tokio::select! {
                biased;
                () = replaced => {}
                () = changed => {}
            }
        }
    }
}
