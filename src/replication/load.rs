//! Limits how many commands this node coordinates at once. Further commands are refused before they
//! have any effect: an unbounded queue would answer them after their clients had given up.

use std::sync::Arc;

use bytes::Bytes;

use super::Finished;
use crate::cluster::ClusterView;
use crate::cluster::view::OwnershipEpoch;
use crate::memory::{Budget, COUNTED_FROM, Share};
use crate::metrics;

/// An admitted command. It counts until this is dropped.
pub(crate) struct Entered {
    /// The ownership epoch in which the command began, and which it follows to its end.
    _epoch: Option<Arc<OwnershipEpoch>>,
    /// Dropped last, so that a node without commands holds no former epoch.
    _share: Share,
}

impl Entered {
    /// Admits a client's command, or returns the reply that says that the node is overloaded.
    pub(super) fn admit(
        load: &Arc<Budget>,
        view: &ClusterView,
        args: &[Bytes],
    ) -> Result<Entered, Finished> {
        // A larger command counts against the memory in flight, and must leave capacity here for small commands.
        let bytes: usize = args.iter().map(Bytes::len).sum();
        let share = load.enter(bytes.min(COUNTED_FROM)).ok_or_else(|| {
            metrics::OVERLOADS.increment();
            Finished::not_done("this node is overloaded")
        })?;
        Ok(Entered {
            _epoch: Some(view.epoch.clone()),
            _share: share,
        })
    }
}

/// Work that continues after its reply holds no epoch.
impl From<Share> for Entered {
    fn from(share: Share) -> Entered {
        Entered {
            _epoch: None,
            _share: share,
        }
    }
}
