//! Limits how many commands this node coordinates at once. Further commands are refused before they
//! have any effect: an unbounded queue would answer them after their clients had given up.

use std::sync::Arc;

use bytes::Bytes;

use crate::CommandResult;
use redynamo_base::memory::{Budget, COUNTED_FROM, Share};
use redynamo_base::metrics;
use redynamo_cluster::ClusterView;
use redynamo_cluster::view::OwnershipEpoch;

/// A guard that counts a command toward this node's load limit until it is dropped.
pub(crate) struct LoadGuard {
    /// Delays the completion of ownership changes until the command, which uses the owners from its start, has ended.
    _epoch: Option<Arc<OwnershipEpoch>>,
    /// The command's share of the load limit. It is dropped after `_epoch`, so that a node with zero load has no command that
    /// still delays an ownership change.
    _share: Share,
}

impl LoadGuard {
    /// Admits a client's command, or returns the reply that says that the node is overloaded.
    pub(crate) fn admit(
        load: &Arc<Budget>,
        view: &ClusterView,
        args: &[Bytes],
    ) -> Result<LoadGuard, CommandResult> {
        // Charge at most `COUNTED_FROM` bytes to the budget for running commands, so that one large command does not cause small
        // ones to be refused. Large requests have a separate memory limit.
        let bytes: usize = args.iter().map(Bytes::len).sum();
        let share = load.enter(bytes.min(COUNTED_FROM)).ok_or_else(|| {
            metrics::OVERLOADS.increment();
            CommandResult::too_few_replicas("this node is overloaded")
        })?;
        Ok(LoadGuard {
            _epoch: Some(view.epoch.clone()),
            _share: share,
        })
    }
}

/// Creates the guard for work that continues after its command has replied. The work counts toward the load limit but, unlike a
/// running command, does not delay a layout change.
impl From<Share> for LoadGuard {
    fn from(share: Share) -> LoadGuard {
        LoadGuard {
            _epoch: None,
            _share: share,
        }
    }
}
