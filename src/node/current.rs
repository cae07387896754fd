//! The handle through which connections reach the [`Node`], which is replaced when the store recovers from a failure.

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};

use super::Node;

/// A shared handle to this process's current [`Node`]. When a failed store is reopened, a new node replaces the old one and
/// connections stay open. Clones are cheap and see the same node.
#[derive(Clone)]
pub struct CurrentNode(Arc<ArcSwap<Node>>);

impl CurrentNode {
    pub fn new(node: Arc<Node>) -> CurrentNode {
        CurrentNode(Arc::new(ArcSwap::new(node)))
    }

    /// Returns the current node. Use one result for related operations, such as submitting a write and waiting for its commit.
    pub fn get(&self) -> Arc<Node> {
        self.0.load_full()
    }

    /// Borrows the current node briefly, which is cheaper than [`CurrentNode::get`].
    pub fn load(&self) -> Guard<Arc<Node>> {
        self.0.load()
    }

    /// Replaces the node. Operations in progress continue with the old node.
    pub fn replace(&self, node: Arc<Node>) {
        self.0.store(node);
    }
}
