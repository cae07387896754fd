//! An inner node of the memtable's tree; its children are leaves or groups of leaves.

use std::sync::Arc;

use super::guide::{AbbreviatedKey, CommonPrefix, SortedEntries};
use super::leaf::Leaf;

/// An inner node with its children in key order. Children shared with a reader are copied on write.
#[derive(Debug, Clone)]
pub(super) struct Branch<T> {
    guide: CommonPrefix,
    numbers: Vec<AbbreviatedKey>,
    parts: Vec<Arc<T>>,
}

/// A B+ tree node that can report its smallest key.
pub(super) trait HasFirstKey {
    /// Returns the smallest key in the node.
    fn first_key(&self) -> Option<&[u8]>;
}

impl HasFirstKey for Leaf {
    fn first_key(&self) -> Option<&[u8]> {
        self.key(0)
    }
}

impl<T: HasFirstKey> HasFirstKey for Branch<T> {
    fn first_key(&self) -> Option<&[u8]> {
        self.key(0)
    }
}

impl<T> Default for Branch<T> {
    fn default() -> Self {
        Branch {
            guide: CommonPrefix::default(),
            numbers: Vec::new(),
            parts: Vec::new(),
        }
    }
}

impl<T: HasFirstKey> SortedEntries for Branch<T> {
    fn common_prefix(&self) -> CommonPrefix {
        self.guide
    }

    fn abbreviated_keys(&self) -> &[AbbreviatedKey] {
        &self.numbers
    }

    fn key(&self, at: usize) -> Option<&[u8]> {
        self.parts.get(at)?.first_key()
    }
}

impl<T: HasFirstKey + Clone> Branch<T> {
    /// Creates a branch with one child.
    pub(crate) fn with_child(part: T) -> Self {
        let mut branch = Branch::default();
        branch.insert(0, part);
        branch
    }

    pub(crate) fn len(&self) -> usize {
        self.parts.len()
    }

    /// Returns the children in key order.
    pub(crate) fn children(&self) -> &[Arc<T>] {
        &self.parts
    }

    pub(crate) fn child(&self, at: usize) -> Option<&Arc<T>> {
        self.parts.get(at)
    }

    /// Returns a child for writing, copying it first if it is shared.
    pub(crate) fn child_mut(&mut self, at: usize) -> Option<&mut T> {
        self.parts.get_mut(at).map(Arc::make_mut)
    }

    pub(crate) fn insert(&mut self, at: usize, part: T) {
        self.parts.insert(at, Arc::new(part));
        self.numbers.insert(at, 0);
        self.update_abbreviated_key(at);
        if self.len().is_power_of_two() && self.all_abbreviations_collide() {
            self.rebuild_prefix();
        }
    }

    /// Updates the abbreviated key of child `at` after its first key has changed.
    pub(crate) fn update_abbreviated_key(&mut self, at: usize) {
        match self.key(at).map(|first| self.guide.abbreviate(first)) {
            Some(None) => self.rebuild_prefix(),
            number => {
                if let Some((place, number)) = self.numbers.get_mut(at).zip(number.flatten()) {
                    *place = number;
                }
            }
        }
    }

    /// Splits off and returns the upper half of the children.
    pub(crate) fn split(&mut self) -> Self {
        let half = self.len() / 2;
        let (numbers, parts) = (self.numbers.split_off(half), self.parts.split_off(half));
        let mut upper = Branch {
            guide: self.guide,
            numbers,
            parts,
        };
        [self, &mut upper]
            .into_iter()
            .filter(|half| half.all_abbreviations_collide())
            .for_each(Branch::rebuild_prefix);
        upper
    }

    /// Recomputes the children's common prefix and abbreviated keys.
    fn rebuild_prefix(&mut self) {
        self.guide = self.compute_prefix();
        let number = |part: &Arc<T>| {
            part.first_key()
                .and_then(|first| self.guide.abbreviate(first))
                .unwrap_or_default()
        };
        self.numbers = self.parts.iter().map(number).collect();
    }
}
