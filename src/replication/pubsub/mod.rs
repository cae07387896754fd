//! Delivers published messages and keyspace events to the subscribers of all nodes.

pub mod events;
pub(crate) mod monitors;
pub(crate) mod publish;
pub(crate) mod subscriber_counts;

use std::sync::atomic::AtomicU32;
use std::sync::{Arc, OnceLock};

use self::publish::Audience;
use super::CoordinatorCore;
use crate::memory::Budget;

/// Sends messages, keyspace events and `MONITOR` lines to the subscribers of all nodes.
pub(crate) struct Publisher {
    core: Arc<CoordinatorCore>,
    /// This node's subscribers.
    audience: OnceLock<Arc<dyn Audience>>,
    /// The classes of keyspace events that are published.
    classes: AtomicU32,
    /// The bytes of `MONITOR` lines that peers have not yet acknowledged.
    unconfirmed_lines: Arc<Budget>,
}

impl Publisher {
    pub(super) fn new(core: &Arc<CoordinatorCore>) -> Arc<Self> {
        Arc::new(Publisher {
            core: core.clone(),
            audience: OnceLock::new(),
            classes: AtomicU32::default(),
            unconfirmed_lines: Arc::default(),
        })
    }
}
