//! Changes the fsync policy at run time. Before a weaker policy takes effect, the identity file must record that acknowledged
//! writes may be unsynced. See rule 6 (amnesia).

use std::sync::Arc;

use parking_lot::Mutex;

use super::identity::Identity;
use crate::storage::{Committer, StoreError, SyncPolicy};

/// Keeps the committer's fsync policy consistent with the durability recorded on disk.
pub(super) struct PolicySwitch {
    identity: Arc<Identity>,
    committer: Committer,
    /// A weaker policy that takes effect once it is recorded on disk.
    wanted: Mutex<Option<SyncPolicy>>,
}

impl PolicySwitch {
    pub(crate) fn new(identity: Arc<Identity>, committer: Committer) -> PolicySwitch {
        PolicySwitch {
            identity,
            committer,
            wanted: Mutex::default(),
        }
    }

    /// Applies `policy` immediately or, if it weakens the durability recorded on disk, at the next [`PolicySwitch::tend`].
    pub(crate) fn set(&self, policy: SyncPolicy) {
        let mut wanted = self.wanted.lock();
        *wanted =
            (policy != SyncPolicy::Always && self.identity.promises_synced()).then_some(policy);
        if wanted.is_none() {
            self.committer.set_policy(policy);
        }
    }

    /// Records a pending weaker policy on disk, then applies it. Blocks on the disk.
    pub(crate) fn tend(&self) -> Result<(), StoreError> {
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
