//! Large work: commands, values and replies that take long to process or to send. They must neither delay small commands
//! nor be mistaken for a failure.
//!
//! ```text
//! client's node        coordinator                               other owners
//!
//! sending ── loan ───▶ inbound: fetches the command (receiving)
//!                      routing: writes blobs, waits for keys
//!                      replica/long_work: runs the command
//!                      sending ── delta that names loans ──────▶ inbound: wait in lines,
//! long_replies ◀─ parts ─ long_replies                           fetch the values (receiving), apply
//!
//!      progress: each node reports where it is working, and time limits there are extended
//! ```
//!
//! Loans and long replies are [fetched in parts](super::fetch).

pub(crate) mod lines;
mod loans;
pub mod long_replies;
mod receiving;
mod sending;

use std::sync::Arc;

use self::lines::ChangeQueues;
use self::loans::Loans;
pub(crate) use self::receiving::TransferError;
pub use self::receiving::VersionedValues;
use crate::Replicator;
use redynamo_base::id::Region;
use redynamo_base::memory::Turnstile;
use redynamo_base::timeouts;
use redynamo_model::KeySet;

/// Transfers large values and messages between nodes in parts.
pub struct LargeTransfers {
    core: Arc<Replicator>,
    loans: Loans,
    /// Queues that keep later changes from overtaking a large change, so that they take effect in arrival order.
    lines: Arc<ChangeQueues>,
    /// Limits the memory of incoming large deltas under `maxmemory`. They cannot be refused, and may arrive from all peers at
    /// once.
    turnstile: Turnstile,
}

impl LargeTransfers {
    pub(crate) fn new(core: &Arc<Replicator>) -> Arc<LargeTransfers> {
        Arc::new(LargeTransfers {
            core: core.clone(),
            loans: Loans::default(),
            lines: Arc::default(),
            turnstile: Turnstile::new(timeouts::node::lent_delta(core.timeout)),
        })
    }

    /// Waits asynchronously while a long-running command holds any of these keys. Stops waiting if a slow script holds the
    /// region, since requests are then refused.
    pub(crate) async fn await_keys_released(&self, region: Region, keys: impl FnOnce() -> KeySet) {
        let long_work = self.core.replica.long_work_registry();
        if !long_work.holds_keys(region, KeySet::all) {
            return;
        }
        let keys = keys();
        let has_slow_script = || self.core.has_slow_script_in(region);
        while long_work.wait_if_keys_held(region, &keys).await && !has_slow_script() {}
    }

    /// Whether a long-running command holds any of these keys, or a queued request waits for them.
    pub fn are_keys_busy(&self, region: Region, keys: &dyn Fn() -> KeySet) -> bool {
        self.lines.is_any_key_queued(region, keys)
            || self.core.replica.is_held_by_long_work(region, keys)
    }

    pub(crate) fn change_queues(&self) -> &Arc<ChangeQueues> {
        &self.lines
    }

    pub fn incoming_memory_limiter(&self) -> &Turnstile {
        &self.turnstile
    }
}
