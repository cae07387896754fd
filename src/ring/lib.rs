//! The hash ring, which maps keys to nodes. The module is pure: no I/O, clock or randomness. The same input must give the same
//! ring on every node and in every version, and golden vectors test that.
//!
//! Read in this order: a key has a [`Slot`] and a [`Token`] ([`slot`]); a run of slots is a
//! partition ([`partition`]); a [`Layout`] says which nodes own each partition ([`layout`]), and
//! how many of them each database has ([`replicas`]); [`plan()`] computes the next layout from the
//! last ([`mod@plan`], on `ideal` shares and a small `flow` solver); a [`Ring`] is a layout made
//! ready for requests, with the preference list of each partition ([`preference`]); and
//! [`replacements`] picks new owners when the old ones are gone for good.
//!
//! Liveness is supplied by callers. `cluster` tracks the progress of layout changes, and `replication` moves the data.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod flow;
mod ideal;
pub mod layout;
pub mod partition;
pub mod plan;
mod preference;
mod replacements;
mod replicas;
pub mod slot;

#[cfg(test)]
mod golden;

pub use self::layout::{Layout, LayoutMember};
pub use self::partition::Partitions;
pub use self::plan::plan;

pub use self::preference::{MemberRole, Ring};
pub use self::replicas::Replicas;
pub use self::slot::Slot;
pub use self::slot::Token;
