//! What is remembered of a changed key until a Redis that follows this node has been told.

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
    /// It is to be sent whole, or deleted.
    Whole,
    /// It was a collection, and only some of its rows have changed.
    Rows {
        /// What it was.
        kind: Kind,
        /// When it was to expire.
        deadline: Deadline,
        /// The rows.
        former: FormerRows,
    },
}

impl Dirty {
    /// For a key that is about to change, by its head row.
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
