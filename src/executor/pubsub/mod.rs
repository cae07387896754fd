//! Delivers published messages and keyspace events to the subscribers of all nodes.

mod delivery;
pub mod events;
pub(crate) mod monitors;
mod of_steps;
mod pacing;
pub mod publish;
pub mod subscriber_counts;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use self::delivery::{Outboxes, ReceivedBatches};
use self::of_steps::StepMessageDedup;
use self::publish::LocalSubscribers;
use crate::access::AccessSlot;
use redynamo_base::id::NodeId;
use redynamo_base::memory::Budget;
use redynamo_replication::Replicator;

/// Sends messages, keyspace events and `MONITOR` lines to the subscribers of all nodes.
pub struct Publisher {
    core: Arc<Replicator>,
    /// This node's subscribers.
    audience: OnceLock<Arc<dyn LocalSubscribers>>,
    /// The server, which counts the calls of scripts.
    access: Arc<AccessSlot>,
    /// The classes of keyspace events that are published.
    classes: AtomicU32,
    /// The bytes of `MONITOR` lines that peers have not yet acknowledged.
    unconfirmed_lines: Arc<Budget>,
    outboxes: Arc<Outboxes>,
    /// The line of the clients whose messages wait for a link.
    paced_clients: tokio::sync::Mutex<()>,
    received: Mutex<BTreeMap<NodeId, ReceivedBatches>>,
    steps: Mutex<StepMessageDedup>,
}

impl Publisher {
    pub(super) fn new(core: &Arc<Replicator>, access: &Arc<AccessSlot>) -> Arc<Self> {
        Arc::new(Publisher {
            core: core.clone(),
            audience: OnceLock::new(),
            access: access.clone(),
            classes: AtomicU32::default(),
            unconfirmed_lines: Arc::default(),
            outboxes: Outboxes::new(core),
            paced_clients: tokio::sync::Mutex::default(),
            received: Mutex::default(),
            steps: Mutex::default(),
        })
    }
}
