//! Changing the sync policy at run time. A weaker policy must wait until the durable mark stops
//! promising that every acknowledged write was synced (see rule 6 (amnesia)).

use std::sync::Arc;

use parking_lot::Mutex;

use super::identity::Identity;
use crate::storage::{Committer, StoreError, SyncPolicy};

/// Keeps the committer's sync policy and the durable mark consistent.
pub(super) struct PolicySwitch {
    identity: Arc<Identity>,
    committer: Committer,
    /// A policy that waits for the mark to be rewritten.
    wanted: Mutex<Option<SyncPolicy>>,
}

impl PolicySwitch {
    pub fn new(identity: Arc<Identity>, committer: Committer) -> PolicySwitch {
        PolicySwitch {
            identity,
            committer,
            wanted: Mutex::default(),
        }
    }

    /// Applies `policy` now if the mark allows it, else at the next [`PolicySwitch::tend`].
    pub fn set(&self, policy: SyncPolicy) {
        let mut wanted = self.wanted.lock();
        *wanted =
            (policy != SyncPolicy::Always && self.identity.promises_synced()).then_some(policy);
        if wanted.is_none() {
            self.committer.set_policy(policy);
        }
    }

    /// Rewrites the mark for a waiting policy, then applies that policy. Blocks on the disk.
    pub fn tend(&self) -> Result<(), StoreError> {
        if self.wanted.lock().is_none() {
            return Ok(());
        }
        self.identity.expect_unsynced()?;
        let mut wanted = self.wanted.lock();
        if let Some(policy) = wanted.take() {
            self.committer.set_policy(policy);
        }
        Ok(())
    }
}
