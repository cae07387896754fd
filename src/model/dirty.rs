//! Tracks a changed key until the change is sent to a Redis replica of this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::key_reader::kind_of_head;
use redynamo_base::kind::Kind;
use redynamo_causality::Cell;
use redynamo_causality::expiry::{Deadline, key_level_deadline};

/// Changed rows of a collection, each as it was before its first change.
pub type FormerRows = BTreeMap<Bytes, Arc<Cell>>;

/// A key that has changed.
#[derive(Debug)]
pub enum DirtyKey {
    /// The follower needs the key's entire value, or a deletion if the key no longer exists.
    Whole,
    /// Only some rows of a collection have changed.
    Rows {
        /// The key's type before the change.
        kind: Kind,
        /// The key's expiry before the change.
        deadline: Deadline,
        former: FormerRows,
    },
}

impl DirtyKey {
    /// Starts tracking a key, given its head row before the change.
    pub fn new(head: &Cell) -> DirtyKey {
        match kind_of_head(head, 0) {
            None | Some(Kind::Text) => DirtyKey::Whole,
            Some(kind) => DirtyKey::Rows {
                kind,
                deadline: key_level_deadline(head.versions()),
                former: FormerRows::new(),
            },
        }
    }
}
