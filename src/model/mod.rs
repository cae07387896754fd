//! The data model: keys stored as rows, views that read them, drafts that change them, and deltas that describe the changes.
//!
//! This module does not depend on disks, networks or commands. It reads rows through [`RowSource`].

pub mod compact;
pub mod conflict;
pub mod delta;
pub mod dirty;
pub mod draft;
pub mod image;
pub mod intent;
pub mod key_reader;
pub mod key_set;
pub mod name;
pub mod order;
pub mod rank;
pub mod reindex;
pub mod row;
pub mod score;
pub mod summarize;
pub mod text;
pub mod view;
pub mod visible;

pub use conflict::WriteOutcome;
pub use delta::Delta;
pub use draft::{Became, Changed, Draft, DraftContext, IncrError, Ttl};
pub use image::Image;
pub use key_reader::{Element, HeldKind, KeyContents, KeyReader, Span};
pub use key_set::KeySet;
pub use row::RowKey;
pub use summarize::TouchedRow;
pub use text::{ReadText, TextSizes};
pub use view::{Fault, RowSource, View};
pub use visible::Visible;
