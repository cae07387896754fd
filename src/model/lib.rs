//! The data model: keys stored as rows, views that read them, drafts that change them, and deltas that describe the changes.
//!
//! This module does not depend on disks, networks or commands. It reads rows through [`RowSource`].

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod changed_keys;
pub mod compact;
mod conflict;
mod db_set;
pub mod delta;
pub mod dirty;
pub mod draft;
pub mod element_edits;
mod image;
pub mod intent;
pub mod json_rivals;
pub mod key_list;
pub mod key_reader;
mod key_set;
pub mod long_member;
pub mod name;
pub mod order;
pub mod positions;
pub mod rank;
pub mod reindex;
pub mod removals;
pub mod row;
pub mod score;
pub mod summarize;
pub mod text;
pub mod value_scan;
pub mod view;
mod visible;

pub use changed_keys::{ChangedKey, PartChanges, RegionChanges};
pub use conflict::ConflictStatus;
pub use db_set::DbSet;
pub use delta::Delta;
pub use draft::{Draft, DraftContext, Fencing, ReplicaBacking, Ttl};
pub use draft::{IncrError, KeyTransition};
pub use element_edits::{ElementEdit, ElementEdits};
pub use image::VisibleValues;
pub use key_reader::Element;
pub use key_reader::{CollectionInfo, KeyContents};
pub use key_reader::{ElementRange, KeyReader};
pub use key_set::KeySet;
pub use row::RowKey;
pub use text::ReadText;
pub use text::SizeThresholds;
pub use view::{ClusterWideFeatures, Fault, PeekedCell, RowSource, View};
pub use visible::VisibleRow;
