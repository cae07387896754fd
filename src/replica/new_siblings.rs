//! A bounded list of the keys that have just gained concurrent values.

use bytes::Bytes;
use parking_lot::Mutex;

use crate::base::id::Region;

/// The maximum number of keys with new siblings that are buffered; further ones are not recorded.
const MOST_NEW_SIBLINGS: usize = 1_000;

/// The head rows of keys that have just gained siblings.
#[derive(Default)]
pub(crate) struct NewSiblings(Mutex<Vec<(Region, Bytes)>>);

impl NewSiblings {
    /// Removes and returns the rows recorded since the last call.
    pub(crate) fn take(&self) -> Vec<(Region, Bytes)> {
        std::mem::take(&mut *self.0.lock())
    }

    /// Queues the head row of a key that has gained siblings, to be checked for values of deposed coordinators. Does nothing if
    /// the list is full.
    pub(crate) fn note(&self, region: Region, row: &Bytes) {
        let mut rows = self.0.lock();
        if rows.len() < MOST_NEW_SIBLINGS {
            rows.push((region, row.clone()));
        }
    }
}
