//! The data model: keys stored as rows, views that read them, drafts that change them, and deltas that describe the changes.
//!
//! This module does not depend on disks, networks or commands. It reads rows through [`RowSource`].

pub(crate) mod compact;
pub(crate) mod conflict;
pub(crate) mod delta;
pub(crate) mod dirty;
pub(crate) mod draft;
pub(crate) mod image;
pub mod intent;
pub mod key_list;
pub mod key_reader;
pub(crate) mod key_set;
pub(crate) mod long_member;
pub mod name;
pub mod order;
pub(crate) mod rank;
pub mod reindex;
pub(crate) mod row;
pub mod score;
pub mod summarize;
pub(crate) mod text;
pub(crate) mod view;
pub(crate) mod visible;

pub use conflict::ConflictStatus;
pub use delta::Delta;
pub(crate) use draft::{ChangedRow, IncrError, KeyTransition};
pub use draft::{Draft, DraftContext, ReplicaBacking, Ttl};
pub(crate) use image::VisibleValues;
pub use key_reader::Element;
pub(crate) use key_reader::{CollectionInfo, KeyContents};
pub use key_reader::{ElementRange, KeyReader};
pub(crate) use key_set::KeySet;
pub use row::RowKey;
pub(crate) use summarize::TouchedRow;
pub use text::ReadText;
pub use text::SizeThresholds;
pub use view::{ClusterWideFeatures, Fault, RowSource, View};
pub use visible::VisibleRow;
