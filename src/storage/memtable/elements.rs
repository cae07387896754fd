//! The edits of one key's elements in a memtable.
//!
//! They stay the lists that the log holds. A whole list is read in its packed blocks. Later ones are sorted only if someone reads
//! them or they are flushed, so a key that is rewritten or deleted before that has cost nothing for each element. The edits of a
//! busy key move into a tree of their own.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{Index, Row, SpanRows, merge_rows};
use crate::EditList;
use crate::edits::{Edit, UnpackedEdits};
use crate::pack::{MAX_HEAD_BYTES, unpack};
use redynamo_model::name::compare_names;

/// The most lists, and their bytes, that a reader has to search or sort.
const MAX_LISTS: usize = if cfg!(test) { 3 } else { 32 };
const MAX_LIST_BYTES: usize = if cfg!(test) { 600 } else { 32 << 10 };

#[derive(Debug, Clone)]
pub(crate) struct Elements {
    /// The last whole list.
    whole: Option<EditList>,
    /// Whether a whole list has replaced edits that were not whole. Those may have removed elements that have no head row.
    has_dropped_edits: bool,
    /// Those after `whole`.
    edits: Edits,
}

#[derive(Debug, Clone)]
enum Edits {
    /// Oldest first.
    Lists(SmallVec<EditList, 1>),
    /// The last edit of each name.
    Sorted(Box<Index>),
}

impl Elements {
    pub(super) fn new(list: EditList) -> Elements {
        let mut elements = Elements {
            whole: None,
            has_dropped_edits: false,
            edits: Edits::Lists(SmallVec::new()),
        };
        if list.is_whole() {
            elements.whole = Some(list);
        } else {
            elements.push(list);
        }
        elements
    }

    /// Applies `later`, which holds one list.
    pub(super) fn update(this: &mut Arc<Elements>, mut later: Arc<Elements>) {
        if later.is_whole() {
            Arc::make_mut(&mut later).has_dropped_edits =
                this.has_dropped_edits || !this.is_whole();
            *this = later;
            return;
        }
        match Arc::unwrap_or_clone(later).edits {
            Edits::Lists(lists) => lists
                .into_iter()
                .for_each(|list| Arc::make_mut(this).push(list)),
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
            _ => put_list(self.sort(), &list),
        }
    }

    fn sort(&mut self) -> &mut Index {
        self.edits = Edits::Sorted(match self.edits {
            Edits::Sorted(ref mut index) => return index,
            Edits::Lists(ref lists) => {
                let mut index = Box::default();
                lists.iter().for_each(|list| put_list(&mut index, list));
                index
            }
        });
        self.sort()
    }

    /// Returns the edits as they were logged, oldest first, unless they are many.
    pub(crate) fn short_lists(&self) -> Option<impl Iterator<Item = &EditList>> {
        let is_short = |list: &EditList| list.bytes().len() <= MAX_HEAD_BYTES;
        match &self.edits {
            Edits::Lists(lists) if self.whole.iter().all(is_short) => {
                Some(self.whole.iter().chain(lists))
            }
            _ => None,
        }
    }

    /// Returns the whole list, if no edit follows it.
    pub(crate) fn unedited_whole_list(&self) -> Option<&EditList> {
        let is_unedited = matches!(&self.edits, Edits::Lists(lists) if lists.is_empty());
        self.whole.as_ref().filter(|_| is_unedited)
    }

    /// Whether the key has no elements but those that are written here.
    pub(crate) fn is_whole(&self) -> bool {
        self.whole.is_some()
    }

    pub(crate) fn has_dropped_edits(&self) -> bool {
        self.has_dropped_edits
    }

    /// Returns the number of edits if they are in a tree of their own, and otherwise 0.
    pub(crate) fn sorted_count(&self) -> usize {
        match &self.edits {
            Edits::Lists(_) => 0,
            Edits::Sorted(index) => index.rows,
        }
    }

    /// Looks up an element, with the result of [`Memtable::get`](super::Memtable::get).
    pub(super) fn get(&self, name: &[u8]) -> Option<Option<Bytes>> {
        let edited = match &self.edits {
            Edits::Sorted(index) => index.get(name).map(Row::value),
            Edits::Lists(lists) => lists.iter().rev().find_map(|list| list.find(name)),
        };
        edited.or_else(|| Some(self.whole.as_ref()?.find(name).flatten()))
    }

    /// Returns the last edit of each name in `[from, to)`, in order. An empty `to` means no upper bound.
    pub(crate) fn range(&self, names: (&[u8], &[u8]), descends: bool) -> SpanRows {
        let edits = match &self.edits {
            Edits::Sorted(index) => index.range(names.0, names.1).in_direction(descends),
            Edits::Lists(lists) => sort_lists(lists, names, descends),
        };
        match self.whole.as_ref().filter(|list| !list.is_empty()) {
            Some(list) => Box::new(merge_rows(
                edits,
                unpack_within(list, names, descends),
                descends,
            )),
            None => edits,
        }
    }

    pub(crate) fn all(&self) -> SpanRows {
        self.range((b"", b""), false)
    }
}

/// Unpacks each block of a whole list when the scan reaches it.
fn unpack_within(
    list: &EditList,
    (from, to): (&[u8], &[u8]),
    descends: bool,
) -> impl Iterator<Item = Row> + use<> {
    let runs = list.runs_within((from, to)).into_iter();
    let mut runs = Vec::from_iter(runs.map(|run| list.bytes().slice_ref(run.bytes())));
    if descends {
        runs.reverse();
    }
    let (from, to) = (from.to_vec(), to.to_vec());
    runs.into_iter().flat_map(move |run| {
        let mut rows = unpack(b"", &run).unwrap_or_default();
        rows.truncate(rows.partition_point(|row| to.is_empty() || row.key() < &to[..]));
        rows.drain(..rows.partition_point(|row| row.key() < &from[..]));
        if descends {
            rows.reverse();
        }
        rows
    })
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

fn put_list(index: &mut Index, list: &EditList) {
    let list = list.unpacked();
    list.iter()
        .for_each(|edit| index.put(row_of_edit(&list, edit)));
}

fn row_of_edit(list: &UnpackedEdits, edit: Edit) -> Row {
    let bytes = list.share(edit.both);
    Row::new(bytes, edit.name.len() as u16, edit.value.is_none())
}
