//! How full a node is, as it tells the nodes that evict for it or hold back writes.

use crate::base::wire::wire;

/// The answer to [`Request::Fill`](super::Request::Fill). Sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FillReport {
    /// The data of the regions that I own.
    pub data: u64,
    /// The part of it that you coordinate.
    pub yours: u64,
    /// My `max-data`.
    pub max_data: Option<u64>,
    /// The data that fits on my disk, once that is nearly full.
    pub disk_bound: Option<u64>,
    /// How much clients may write before my disk refuses writes; `None` if waiting for eviction would not help.
    pub disk_space: Option<u64>,
    /// A node is above its bound, and I have no key to evict for it.
    pub is_exhausted: bool,
}

wire!(struct FillReport { data, yours, max_data, disk_bound, disk_space, is_exhausted });

impl FillReport {
    /// The size of the data above which keys are evicted.
    pub fn bound(&self) -> Option<u64> {
        self.max_data.into_iter().chain(self.disk_bound).min()
    }
}
