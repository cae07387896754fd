//! An inner node of the memtable's tree; its children are leaves or groups of leaves.

use std::sync::Arc;

use super::guide::{Guide, Neighbours, Number};
use super::leaf::Leaf;

/// Parts in the order of their keys. A part that a reader shares is copied before it is changed.
#[derive(Debug, Clone)]
pub(super) struct Branch<T> {
    guide: Guide,
    numbers: Vec<Number>,
    parts: Vec<Arc<T>>,
}

/// A node of the tree that has a first key.
pub(super) trait Begins {
    /// Its first key.
    fn first(&self) -> Option<&[u8]>;
}

impl Begins for Leaf {
    fn first(&self) -> Option<&[u8]> {
        self.key(0)
    }
}

impl<T: Begins> Begins for Branch<T> {
    fn first(&self) -> Option<&[u8]> {
        self.key(0)
    }
}

impl<T> Default for Branch<T> {
    fn default() -> Self {
        Branch {
            guide: Guide::default(),
            numbers: Vec::new(),
            parts: Vec::new(),
        }
    }
}

impl<T: Begins> Neighbours for Branch<T> {
    fn guide(&self) -> Guide {
        self.guide
    }

    fn numbers(&self) -> &[Number] {
        &self.numbers
    }

    fn key(&self, at: usize) -> Option<&[u8]> {
        self.parts.get(at)?.first()
    }
}

impl<T: Begins + Clone> Branch<T> {
    /// A branch with a single part.
    pub fn of(part: T) -> Self {
        let mut branch = Branch::default();
        branch.insert(0, part);
        branch
    }

    /// How many parts it has.
    pub fn len(&self) -> usize {
        self.parts.len()
    }

    /// All parts, in order.
    pub fn parts(&self) -> &[Arc<T>] {
        &self.parts
    }

    /// The part at an index.
    pub fn part(&self, at: usize) -> Option<&Arc<T>> {
        self.parts.get(at)
    }

    /// The part at an index, for writing.
    pub fn part_mut(&mut self, at: usize) -> Option<&mut T> {
        self.parts.get_mut(at).map(Arc::make_mut)
    }

    /// Puts in a part as the `at`th.
    pub fn insert(&mut self, at: usize, part: T) {
        self.parts.insert(at, Arc::new(part));
        self.numbers.insert(at, 0);
        self.note_first(at);
        if self.len().is_power_of_two() && self.is_lost() {
            self.rebuild_guide();
        }
    }

    /// Records that the first key of part `at` has changed.
    pub fn note_first(&mut self, at: usize) {
        match self.key(at).map(|first| self.guide.number(first)) {
            Some(None) => self.rebuild_guide(),
            number => {
                if let Some((place, number)) = self.numbers.get_mut(at).zip(number.flatten()) {
                    *place = number;
                }
            }
        }
    }

    /// Gives away the upper half.
    pub fn split(&mut self) -> Self {
        let half = self.len() / 2;
        let (numbers, parts) = (self.numbers.split_off(half), self.parts.split_off(half));
        let mut upper = Branch {
            guide: self.guide,
            numbers,
            parts,
        };
        [self, &mut upper]
            .into_iter()
            .filter(|half| half.is_lost())
            .for_each(Branch::rebuild_guide);
        upper
    }

    /// Tells the parts apart by other bytes than before.
    fn rebuild_guide(&mut self) {
        self.guide = self.new_guide();
        let number = |part: &Arc<T>| {
            part.first()
                .and_then(|first| self.guide.number(first))
                .unwrap_or_default()
        };
        self.numbers = self.parts.iter().map(number).collect();
    }
}
