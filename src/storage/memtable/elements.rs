//! The edits of one key's elements in a memtable.
//!
//! They stay the lists that the log holds, and are sorted only if someone reads them or they are flushed. A key that is rewritten
//! or deleted before that has cost nothing for each element. The edits of a busy key move into a tree of their own.

use std::slice;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use smallvec::SmallVec;

use super::{Index, Row, SpanRows};
use crate::EditList;
use crate::edits::{Edit, UnpackedEdits, compare_names};

/// The most lists, and their bytes, that a reader has to search or sort.
const MAX_LISTS: usize = if cfg!(test) { 3 } else { 32 };
const MAX_LIST_BYTES: usize = if cfg!(test) { 600 } else { 32 << 10 };

#[derive(Debug, Clone)]
pub(crate) struct Elements {
    is_whole: bool,
    /// Whether a whole list has replaced edits that were not whole. Those may have removed elements that have no head row.
    has_dropped_edits: bool,
    edits: Edits,
}

#[derive(Debug, Clone)]
enum Edits {
    /// Oldest first.
    Lists(SmallVec<EditList, 1>),
    /// A whole list that is too long to search. The first reader sorts it.
    Long(EditList, OnceLock<Box<Index>>),
    /// The last edit of each name.
    Sorted(Box<Index>),
}

impl Elements {
    pub(super) fn new(list: EditList) -> Elements {
        let mut elements = Elements {
            is_whole: list.is_whole(),
            has_dropped_edits: false,
            edits: Edits::Lists(SmallVec::new()),
        };
        elements.push(list);
        elements
    }

    /// Applies `later`, which holds one list.
    pub(super) fn update(this: &mut Arc<Elements>, mut later: Arc<Elements>) {
        if later.is_whole {
            Arc::make_mut(&mut later).has_dropped_edits = this.has_dropped_edits || !this.is_whole;
            *this = later;
            return;
        }
        match Arc::unwrap_or_clone(later).edits {
            Edits::Lists(lists) => lists
                .into_iter()
                .for_each(|list| Arc::make_mut(this).push(list)),
            Edits::Long(list, _) => Arc::make_mut(this).push(list),
            Edits::Sorted(rows) => {
                let index = Arc::make_mut(this).sort();
                rows.range(b"", b"").for_each(|row| index.put(row));
            }
        }
    }

    fn push(&mut self, list: EditList) {
        let bytes = |lists: &[EditList]| lists.iter().map(|it| it.bytes().len()).sum::<usize>();
        match &mut self.edits {
            _ if list.is_empty() => {}
            Edits::Lists(lists)
                if lists.len() < MAX_LISTS
                    && bytes(lists) + list.bytes().len() <= MAX_LIST_BYTES =>
            {
                lists.push(list)
            }
            _ if list.is_whole() => self.edits = Edits::Long(list, OnceLock::new()),
            _ => put_list(self.sort(), &list),
        }
    }

    fn sort(&mut self) -> &mut Index {
        self.edits = Edits::Sorted(match self.edits {
            Edits::Sorted(ref mut index) => return index,
            Edits::Lists(ref lists) => index_of(lists),
            Edits::Long(ref list, ref mut sorted) => sorted
                .take()
                .unwrap_or_else(|| index_of(slice::from_ref(list))),
        });
        self.sort()
    }

    /// Returns the edits as a tree, or else as lists that are short enough to search.
    fn searchable(&self) -> Result<&Index, &[EditList]> {
        match &self.edits {
            Edits::Lists(lists) => Err(lists),
            Edits::Long(list, sorted) => Ok(sorted.get_or_init(|| index_of(slice::from_ref(list)))),
            Edits::Sorted(index) => Ok(index),
        }
    }

    /// Returns the edits as they were logged, oldest first, unless they are many.
    pub(crate) fn short_lists(&self) -> Option<&[EditList]> {
        match &self.edits {
            Edits::Lists(lists) => Some(lists),
            _ => None,
        }
    }

    /// Whether the key has no elements but those that are written here.
    pub(crate) fn is_whole(&self) -> bool {
        self.is_whole
    }

    pub(crate) fn has_dropped_edits(&self) -> bool {
        self.has_dropped_edits
    }

    /// Returns the number of edits if they are in a tree of their own, and otherwise 0.
    pub(crate) fn sorted_count(&self) -> usize {
        match &self.edits {
            Edits::Lists(_) | Edits::Long(..) => 0,
            Edits::Sorted(index) => index.rows,
        }
    }

    /// Looks up an element, with the result of [`Memtable::get`](super::Memtable::get).
    pub(super) fn get(&self, name: &[u8]) -> Option<Option<Bytes>> {
        let edited = match self.searchable() {
            Ok(index) => index.get(name).map(Row::value),
            Err(lists) => lists.iter().rev().find_map(|list| list.find(name)),
        };
        edited.or(self.is_whole.then_some(None))
    }

    /// Returns the last edit of each name in `[from, to)`, in order. An empty `to` means no upper bound.
    pub(crate) fn range(&self, (from, to): (&[u8], &[u8]), descends: bool) -> SpanRows {
        match self.searchable() {
            Ok(index) => index.range(from, to).in_direction(descends),
            Err(lists) => sort_lists(lists, (from, to), descends),
        }
    }

    /// Like [`Elements::range`] of all names, for a caller that reads them once.
    pub(crate) fn all(&self) -> SpanRows {
        match &self.edits {
            Edits::Long(list, _) => sort_lists(slice::from_ref(list), (b"", b""), false),
            _ => self.range((b"", b""), false),
        }
    }
}

fn sort_lists(lists: &[EditList], (from, to): (&[u8], &[u8]), descends: bool) -> SpanRows {
    let lists = SmallVec::<_, 4>::from_iter(lists.iter().map(EditList::unpacked));
    let mut edits = Vec::with_capacity(64);
    for list in &lists {
        let is_within =
            |name: &[u8]| (from.is_empty() || name >= from) && (to.is_empty() || name < to);
        let within = list.iter().filter(|edit| is_within(edit.name));
        edits.extend(within.map(|edit| (list, edit)));
    }
    // The sort is stable, so the last edit of a name comes first.
    edits.reverse();
    edits.sort_by(|(_, a), (_, b)| compare_names(a.name, b.name));
    edits.dedup_by(|(_, a), (_, b)| compare_names(a.name, b.name).is_eq());
    if descends {
        edits.reverse();
    }
    let rows = edits
        .into_iter()
        .map(|(list, edit)| row_of_edit(list, edit));
    Box::new(Vec::from_iter(rows).into_iter())
}

fn index_of(lists: &[EditList]) -> Box<Index> {
    let mut index = Box::default();
    lists.iter().for_each(|list| put_list(&mut index, list));
    index
}

fn put_list(index: &mut Index, list: &EditList) {
    let list = list.unpacked();
    list.iter()
        .for_each(|edit| index.put(row_of_edit(&list, edit)));
}

fn row_of_edit(list: &UnpackedEdits, edit: Edit) -> Row {
    let bytes = list.share(edit.both);
    Row::new(bytes, edit.name.len() as u16, edit.value.is_none())
}
