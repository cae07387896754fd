//! What a node reports about itself: statistics, metrics, the slow log, traces and cluster surveys.

pub mod facts;
pub(crate) mod hot;
pub(crate) mod key_costs;
mod measure;
pub(super) mod monitor;
pub(crate) mod sampler;
pub(crate) mod slow;
pub(crate) mod spans;
pub(crate) mod spikes;
pub(crate) mod stats;
pub mod survey;
pub mod system;
