//! Changes the fsync policy at run time. Before a weaker policy takes effect, the identity file must record that acknowledged
//! writes may be unsynced. See rule 6 (amnesia).

use std::sync::Arc;

use parking_lot::Mutex;

use super::identity::Identity;
use redynamo_storage::{Committer, StoreError, SyncPolicy};

/// Changes the fsync policy at run time. A switch away from `always` takes effect only once the `MARK` file records that
/// acknowledged writes may be unsynced. Otherwise the node could lose writes in a power failure without noticing.
pub(super) struct FsyncPolicySwitch {
    identity: Arc<Identity>,
    committer: Committer,
    /// A requested fsync policy weaker than `Always`. It takes effect once the identity file records that acknowledged writes may
    /// be unsynced.
    wanted: Mutex<Option<SyncPolicy>>,
}

impl FsyncPolicySwitch {
    pub(crate) fn new(identity: Arc<Identity>, committer: Committer) -> FsyncPolicySwitch {
        FsyncPolicySwitch {
            identity,
            committer,
            wanted: Mutex::default(),
        }
    }

    /// Sets the fsync policy. If the identity file says that every write is synced, a weaker policy takes effect only after
    /// [`FsyncPolicySwitch::apply_pending`] has updated that file.
    pub(crate) fn set(&self, policy: SyncPolicy) {
        let mut wanted = self.wanted.lock();
        *wanted = (policy != SyncPolicy::Always && self.identity.is_fsync_always_recorded())
            .then_some(policy);
        if wanted.is_none() {
            self.committer.set_policy(policy);
        }
    }

    /// Applies a requested switch to a less durable fsync policy, if there is one. First records on disk that acknowledged writes
    /// may be unsynced. Blocks on the disk.
    pub(crate) fn apply_pending(&self) -> Result<(), StoreError> {
        if self.wanted.lock().is_none() {
            return Ok(());
        }
        self.identity.allow_unsynced_writes()?;
        let mut wanted = self.wanted.lock();
        if let Some(policy) = wanted.take() {
            self.committer.set_policy(policy);
        }
        Ok(())
    }
}
