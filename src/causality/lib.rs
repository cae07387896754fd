//! Causality tracking: dots, clocks, cells, and the merging of two replicas' versions of a row.
//!
//! The design uses dotted version vector sets, split into rows, with one clock per region (a database's share of a partition).
//! See Almeida, Shoker and Baquero on delta-state CRDTs, Gonçalves et al. on DottedDB, and Brown et al. on bigsets.
//!
//! **Invariant**: if a region's clock contains a dot and the row lacks that version, the version was superseded. A dot outside
//! the clock has not been seen.
//!
//! The module is pure: no I/O, wall clock or randomness. Merges cannot fail; limits are enforced where client requests enter. By
//! design there are no row tombstones, no last-write-wins and no operation logs.
//!
//! The rules that comments cite by number and name are in `docs/causality.md`.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod cell;
mod cell_ref;
pub mod clock;
pub mod context;
pub mod counter;
pub mod decimal;
pub mod dot;
pub mod expiry;
pub mod hlc;
pub mod key_summary;
pub mod payload;
pub mod position;
pub mod score;
pub mod text;

pub use cell::DotComparison;
pub use cell::{Cell, RowChange, Version};
pub use cell_ref::{CellRef, PlainCell};
pub use clock::{Clock, KnownDots};
pub use dot::Dot;
pub use hlc::{Hlc, Moment, Stamp};
pub use key_summary::{KeySummary, KindSummary};
pub use payload::{CounterShare, Expiry, Payload, Reached, Value};
pub use position::ListPosition;
pub use text::StringData;
