//! The steps that an owner has applied last, while it is catching up. If the coordinator dies, its successor may lack just these.
//! To find them by comparing rows, it would have to go through all that this owner has missed.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

use redynamo_base::id::Region;
use redynamo_base::limits::MAX_RECENT_STEP_BYTES;
use redynamo_base::sort::map_of;
use redynamo_base::wire::Wire;
use redynamo_causality::Clock;
use redynamo_model::intent::{Intent, IntentPart};

/// The encoded intents, oldest first, and their total size. A decoded one would keep its whole message buffer alive.
#[derive(Default)]
pub(crate) struct RecentSteps(Mutex<(VecDeque<Bytes>, usize)>);

impl RecentSteps {
    pub(super) fn push(&self, committed: &Intent) {
        if committed.is_large() || !committed.id.needs_majority() {
            return;
        }
        let encoded = committed.to_bytes();
        let (intents, bytes) = &mut *self.0.lock();
        *bytes += encoded.len();
        intents.push_back(encoded);
        while *bytes > MAX_RECENT_STEP_BYTES
            && let Some(oldest) = intents.pop_front()
        {
            *bytes -= oldest.len();
        }
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = Default::default();
    }

    /// Returns the intents with a part that is not in its region's clock.
    pub(crate) fn missing_from(&self, clocks: Vec<(Region, Clock)>) -> Vec<Intent> {
        let (clocks, encoded) = (map_of(clocks), self.0.lock().0.clone());
        let is_missing = |part: &IntentPart| {
            clocks
                .get(&part.region)
                .is_some_and(|it| !it.contains(part.dot))
        };
        let intents = encoded.into_iter().flat_map(Intent::from_bytes);
        intents.filter(|it| it.parts().any(is_missing)).collect()
    }
}
