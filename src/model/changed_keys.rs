//! What a draft has changed, key by key. A coordinator encodes these changes into the step's intent, and later commits them as they
//! are. A replica that has to merge them does so as a [`Delta`].

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::KeySet;
use super::delta::{Delta, ROW_OVERHEAD_BYTES};
use super::element_edits::{ElementEdit, ElementEdits};
use redynamo_base::codec::{put_bytes, put_varint};
use redynamo_base::id::{ActorId, Region};
use redynamo_causality::counter::counter_share_of;
use redynamo_causality::{Cell, CellRef, Clock, Dot, RowChange};

/// The keys that a draft changed in one region, and the last dot counter that it issued there.
pub type RegionChanges = (SmallVec<ChangedKey, 1>, u64);

/// A key that a draft changed: its head row, its elements, or both.
#[derive(Debug, Clone)]
pub struct ChangedKey {
    pub head: Bytes,
    pub before: Arc<Cell>,
    pub after: Arc<Cell>,
    /// The dots that the draft issued for the head row, including those that it superseded itself.
    pub made: SmallVec<Dot, 1>,
    /// The dots that the draft observed and replaced in the head row.
    pub superseded: SmallVec<Dot, 2>,
    /// Whether the head row has changed. If not, it is no part of the delta.
    pub has_head_changed: bool,
    /// For one key of a region: see [`Delta::site_dots`].
    pub site_dots: Option<Arc<Clock>>,
    pub elements: Option<Box<ElementEdits>>,
}

impl ChangedKey {
    #[inline]
    pub fn edits(&self) -> impl Iterator<Item = ElementEdit<'_>> + Clone {
        self.elements
            .as_deref()
            .map(ElementEdits::iter)
            .unwrap_or_default()
    }

    #[inline]
    pub fn row_count(&self) -> usize {
        usize::from(self.has_head_changed) + self.elements.as_ref().map_or(0, |it| it.len())
    }

    /// Returns each changed row before and after.
    #[inline]
    pub fn cells(&self) -> impl Iterator<Item = (CellRef<'_>, CellRef<'_>)> + Clone {
        let head = ((&self.before).into(), (&self.after).into());
        let head = self.has_head_changed.then_some(head).into_iter();
        head.chain(self.edits().map(|edit| (edit.before, edit.after)))
    }

    /// Returns the changes to send to other replicas, each with its row key.
    pub fn row_changes(&self) -> impl Iterator<Item = (Bytes, RowChange)> {
        let head = self.head_change().map(|it| (self.head.clone(), it));
        let edits = self.edits().map(|it| (it.row_key(&self.head), it.change()));
        head.into_iter().chain(edits)
    }

    pub fn head_change(&self) -> Option<RowChange> {
        let versions = self.after.versions().iter();
        let new = versions.filter(|version| !self.before.contains_dot(version.dot));
        self.has_head_changed.then(|| RowChange {
            new: new.cloned().collect(),
            superseded: self.superseded.clone(),
        })
    }

    /// Encodes [`Self::row_changes`] as a delta does.
    fn put_row_changes(&self, out: &mut Vec<u8>) {
        if let Some(change) = self.head_change() {
            put_bytes(out, &self.head);
            change.put(out);
        }
        let key = self.head.split_last().map_or(&[][..], |(_, key)| key);
        for edit in self.edits() {
            put_varint(out, (key.len() + edit.name.len()) as u64);
            out.extend_from_slice(key);
            out.extend_from_slice(edit.name);
            edit.put_change(out);
        }
    }

    /// Returns about how many bytes of values the commit handles.
    pub fn approx_data_bytes(&self) -> usize {
        let head = self
            .has_head_changed
            .then(|| CellRef::from(&self.after).data_len());
        head.unwrap_or(0) + self.elements.as_ref().map_or(0, |it| it.approx_bytes())
    }

    pub fn issued_dot_count(&self) -> u64 {
        let of_elements = self.elements.as_ref().map(|it| it.issued_dot_count());
        self.made.len() as u64 + of_elements.unwrap_or(0)
    }

    /// Returns whether the change discarded a counter's increments, as SET or DEL does.
    pub fn cancels_increments(&self) -> bool {
        fn shares(cell: CellRef<'_>) -> impl Iterator<Item = Dot> {
            let versions = cell.decoded_versions().iter();
            versions.filter_map(counter_share_of).map(|(name, _)| name)
        }
        self.cells()
            .any(|(before, after)| shares(before).any(|name| shares(after).all(|it| it != name)))
    }

    /// Returns the dots of the versions that the change left in place.
    pub fn surviving_dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.cells()
            .flat_map(|(before, after)| before.dots().filter(move |it| after.contains_dot(*it)))
    }

    /// Issues dots that no version gets, for the element at this position or else for the head row.
    fn add_unused_dots(&mut self, element: Option<usize>, dots: impl Iterator<Item = Dot> + Clone) {
        match self.elements.as_mut().zip(element) {
            Some((elements, at)) => elements.add_unused_dots(at, dots),
            None => {
                self.made.extend(dots.clone());
                self.superseded.extend(dots);
            }
        }
    }
}

#[inline]
pub fn count_rows(changed: &[ChangedKey]) -> usize {
    changed.iter().map(ChangedKey::row_count).sum()
}

/// Issues an extra dot if a step has no changes in this region, or changes a row only by deleting versions. Neither would
/// otherwise issue a dot, but each part of a step needs one as its id, and `WAIT` needs one to tell from a replica's clock
/// whether it has applied the deletion. A patch needs one too: a replica may drop the patch, and must still know that the part
/// committed.
pub fn ensure_changes_have_dot(actor: ActorId, (changed, counter): &mut RegionChanges) {
    *counter += u64::from(changed.is_empty());
    for key in changed {
        let has_patch = || key.after.value_data().any(|it| it.as_patch().is_some());
        let is_head = key.has_head_changed && (key.made.is_empty() || has_patch());
        let elements = key.elements.as_ref().filter(|_| !is_head);
        let element = elements.and_then(|it| it.first_changed_without_dot());
        if is_head || element.is_some() {
            *counter += 1;
            return key.add_unused_dots(element, [Dot::new(actor, *counter)].into_iter());
        }
    }
}

/// Issues all dots up to `last` as superseded ones, so that a reservation leaves no gap in the clocks. A part without rows cannot.
pub fn use_dots_up_to(last: Dot, (changed, counter): &mut RegionChanges) {
    if let Some(key) = changed.first_mut() {
        let unused = (*counter + 1..=last.counter).map(|counter| Dot::new(last.actor, counter));
        key.add_unused_dots((!key.has_head_changed).then_some(0), unused);
        *counter = last.counter;
    }
}

/// Returns the [`Delta::site_dots`] of a region's changes.
#[inline]
pub fn site_dots_of(changed: &[ChangedKey]) -> Option<Box<Clock>> {
    let clocks = changed.iter().filter_map(|it| it.site_dots.as_deref());
    clocks.fold(None, |all: Option<Box<Clock>>, clock| {
        let mut all = all.unwrap_or_default();
        all.join(clock);
        Some(all)
    })
}

/// The changes of a step in one region.
#[derive(Debug, Clone)]
pub struct PartChanges {
    pub region: Region,
    pub actor: ActorId,
    /// The counters of the dots that the step has issued there.
    pub counters: RangeInclusive<u64>,
    pub keys: SmallVec<ChangedKey, 1>,
}

impl PartChanges {
    pub fn first_dot(&self) -> Dot {
        Dot::new(self.actor, *self.counters.start())
    }

    pub fn last_dot(&self) -> Dot {
        Dot::new(self.actor, *self.counters.end())
    }

    pub fn key_set(&self) -> KeySet {
        KeySet::of_rows(self.keys.iter().map(|it| &it.head))
    }

    /// Returns about what [`Delta::approx_bytes`] would, or `None` if a value is not inline or is longer than `max_value_bytes`.
    pub fn approx_bytes_if_inline(&self, max_value_bytes: usize) -> Option<usize> {
        let mut bytes = 0;
        for key in &self.keys {
            let head = key.has_head_changed.then(|| (1, CellRef::from(&key.after)));
            let edits = key.edits().map(|edit| (edit.name.len(), edit.after));
            for (name_bytes, cell) in head.into_iter().chain(edits) {
                if cell.has_value_above(max_value_bytes) {
                    return None;
                }
                bytes += ROW_OVERHEAD_BYTES + key.head.len() + name_bytes + cell.data_len();
            }
        }
        Some(bytes)
    }

    pub fn to_delta(&self) -> Delta {
        let mut delta = self.to_delta_without_rows();
        delta.rows.reserve(count_rows(&self.keys));
        let rows = self.keys.iter().flat_map(ChangedKey::row_changes);
        delta.rows.extend(rows);
        delta
    }

    fn to_delta_without_rows(&self) -> Delta {
        Delta {
            first: Some(self.first_dot()),
            site_dots: site_dots_of(&self.keys),
            ..Delta::new(self.region)
        }
    }

    /// Encodes [`Self::to_delta`] without building it. All values must be inline.
    pub fn put_delta(&self, out: &mut Vec<u8>) {
        let put_rows = |out: &mut Vec<u8>| self.keys.iter().for_each(|it| it.put_row_changes(out));
        self.to_delta_without_rows()
            .put_with_rows(out, count_rows(&self.keys), put_rows);
    }
}
