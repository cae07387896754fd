//! A node's report of its data size and limits, which peers use to evict keys and throttle writes.

use redynamo_base::wire::wire;

/// The response to [`ClusterRequest::Fill`](super::ClusterRequest::Fill). Sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DataUsageReport {
    /// The size of the regions that the reporting node owns.
    pub data: u64,
    /// The bytes of the reporting node's data that are in regions which the requester coordinates.
    pub yours: u64,
    /// The reporting node's `max-data` setting.
    pub max_data: Option<u64>,
    /// The number of data bytes that fit on the reporting node's disk; `None` until that disk is nearly full.
    pub disk_bound: Option<u64>,
    /// The bytes that clients may still write before the node refuses writes for lack of disk space; `None` if delaying writes
    /// until keys are evicted would not help.
    pub disk_space: Option<u64>,
    /// Whether the reporting node cannot evict: it has no eviction policy, or found no key to evict when one was needed.
    pub is_exhausted: bool,
}

wire!(struct DataUsageReport { data, yours, max_data, disk_bound, disk_space, is_exhausted });

impl DataUsageReport {
    /// The size of the data above which keys are evicted.
    pub fn eviction_threshold(&self) -> Option<u64> {
        self.max_data.into_iter().chain(self.disk_bound).min()
    }
}
