//! Published messages and keyspace events on their way to the subscribers of all nodes.

pub mod events;
pub mod monitors;
pub mod publish;
pub mod subscriber_counts;
