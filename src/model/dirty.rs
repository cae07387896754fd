//! Tracks a changed key until the change is sent to a Redis replica of this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::key_reader::kind_of_head;
use crate::base::kind::Kind;
use crate::causality::Cell;
use crate::causality::expiry::{Deadline, of_whole};

/// Changed rows of a collection, each as it was before its first change.
pub type FormerRows = BTreeMap<Bytes, Arc<Cell>>;

/// A key that has changed.
#[derive(Debug)]
pub enum Dirty {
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

impl Dirty {
    /// Starts tracking a key, given its head row before the change.
    pub fn new(head: &Cell) -> Dirty {
        match kind_of_head(head, 0) {
            None | Some(Kind::Text) => Dirty::Whole,
            Some(kind) => Dirty::Rows {
                kind,
                deadline: of_whole(head.versions()),
                former: FormerRows::new(),
            },
        }
    }
}
