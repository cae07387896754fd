//! What a node reports about itself: statistics, metrics, the slow log, traces and cluster surveys.

pub mod facts;
pub mod hot;
pub mod key_costs;
mod measure;
pub(super) mod monitor;
pub mod sampler;
pub mod slow;
pub mod spans;
pub mod spikes;
pub mod stats;
pub mod survey;
pub mod system;
