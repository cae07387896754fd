//! The keys that one change affects in a region, each before and after.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{KeyEdits, RowWriter};
use crate::region::RegionState;
use redynamo_base::id::Region;
use redynamo_base::kind::{RowRole, RowTag};
use redynamo_causality::{Cell, CellRef, Clock};
use redynamo_model::positions::Positions;
use redynamo_model::summarize::added_tombstones;
use redynamo_model::{ElementEdit, ElementEdits, Fault, RowKey, RowSource};
use redynamo_ring::slot::Token;

pub(crate) struct KeyUpdate {
    pub(crate) head: Bytes,
    pub(super) token: Token,
    pub(crate) before: Arc<Cell>,
    pub(crate) after: Arc<Cell>,
    pub(crate) elements: Option<Box<ElementEdits>>,
    /// What a coordinator has made of the edits. On the other owners it comes without `elements`.
    pub(crate) made: Option<Box<KeyEdits>>,
    /// Whether the head row is written even if no element is.
    pub(super) has_head_changed: bool,
    /// Whether none of the key's previous element rows stays visible.
    pub(super) starts_empty: bool,
}

pub(super) type KeyUpdates = SmallVec<KeyUpdate, 1>;

impl KeyUpdate {
    #[inline]
    pub(super) fn new(head: Bytes, token: Token, (before, after): (Arc<Cell>, Arc<Cell>)) -> Self {
        KeyUpdate {
            head,
            token,
            before,
            after,
            elements: None,
            made: None,
            has_head_changed: false,
            starts_empty: false,
        }
    }

    #[inline]
    pub(crate) fn edits(&self) -> impl Iterator<Item = ElementEdit<'_>> + Clone {
        self.elements
            .as_deref()
            .map(ElementEdits::iter)
            .unwrap_or_default()
    }

    /// Returns the head row and each edited element, before and after.
    pub(crate) fn cells(&self) -> impl Iterator<Item = (CellRef<'_>, CellRef<'_>)> + Clone {
        let head = ((&self.before).into(), (&self.after).into());
        std::iter::once(head).chain(self.edits().map(|edit| (edit.before, edit.after)))
    }

    /// Returns false for purges and repairs of pages, which rewrite a row with the same versions.
    pub(crate) fn changes_head_versions(&self) -> bool {
        !self.before.dots().eq(self.after.dots())
    }

    /// Returns whether no other row changes with the head row.
    pub(crate) fn has_no_collections(&self) -> bool {
        self.elements.is_none()
            && self.made.is_none()
            && self.before.summary().is_none()
            && self.after.summary().is_none()
    }

    /// Returns the element at this position, or else the head row.
    #[inline]
    pub(super) fn cell(&self, element: Option<usize>) -> CellRef<'_> {
        match self.elements.as_ref().zip(element) {
            Some((edits, at)) => edits.get(at).after,
            None => (&self.after).into(),
        }
    }

    #[inline]
    pub(super) fn set(&mut self, element: Option<usize>, cell: Cell) {
        match self.elements.as_mut().zip(element) {
            Some((edits, at)) => edits.set(at, cell),
            None => (self.after, self.has_head_changed) = (Arc::new(cell), true),
        }
    }

    /// Returns the dots that range tombstones hide in the key's elements, including the tombstones of this update.
    pub(super) fn tombstoned_dots(&self, state: &RegionState) -> Option<Clock> {
        let stored = self.before.tombstoned_dots();
        let added = added_tombstones(&self.before, &self.after);
        let all = stored
            .as_deref()
            .into_iter()
            .chain(&state.clear)
            .chain(added);
        all.fold(None, |hides: Option<Clock>, more| {
            let mut hides = hides.unwrap_or_default();
            hides.join(more);
            Some(hides)
        })
    }
}

/// Gathers the updates of rows that come one by one, each at most once.
pub(super) struct RowGatherer<'w> {
    writer: &'w RowWriter<'w>,
    region: Region,
    keys: KeyUpdates,
    places: Positions,
    /// The position of the key of the last row.
    last: usize,
    has_elements: bool,
}

impl<'w> RowGatherer<'w> {
    #[inline]
    pub(super) fn new(writer: &'w RowWriter<'w>, region: Region) -> Self {
        RowGatherer {
            writer,
            region,
            keys: KeyUpdates::new(),
            places: Positions::with_seed(writer.hash_seed),
            last: 0,
            has_elements: false,
        }
    }

    /// Reads a row. Returns its key, and its position among the elements unless it is the head row.
    #[inline]
    pub(super) fn load(
        &mut self,
        state: &RegionState,
        row: &Bytes,
    ) -> Result<(&mut KeyUpdate, Option<usize>), Fault> {
        let (reader, seed) = (&self.writer.reader, self.writer.hash_seed);
        let (key, name) = self.key_of(state, row)?;
        let Some(name) = name else {
            return Ok((key, None));
        };
        let edits = key.elements.get_or_insert_with(|| ElementEdits::new(seed));
        let head = (&key.head, Some(&*key.before));
        let at = edits.load(&mut reader.locked_region_rows(state), head, name)?;
        Ok((key, Some(at)))
    }

    /// Adds a row that the caller has read, to be stored as `after`.
    pub(super) fn add(
        &mut self,
        state: &RegionState,
        row: &Bytes,
        (before, after): (Arc<Cell>, Cell),
    ) -> Result<(), Fault> {
        let seed = self.writer.hash_seed;
        let (key, name) = self.key_of(state, row)?;
        let element = name.map(|(tag, element)| {
            let edits = key.elements.get_or_insert_with(|| ElementEdits::new(seed));
            edits.push(tag, element, before)
        });
        key.set(element, after);
        Ok(())
    }

    /// Also returns the row's tag and element, unless it is the head row.
    #[inline]
    fn key_of<'r>(
        &mut self,
        state: &RegionState,
        row: &'r Bytes,
    ) -> Result<(&mut KeyUpdate, Option<Name<'r>>), Fault> {
        let name = RowKey::tag_and_element(row).ok_or_else(foreign_row)?;
        let is_head = name == (RowTag::HEAD, &[][..]);
        if !is_head {
            check_is_replicated(name.0)?;
        }
        self.has_elements |= !is_head;
        let is_last = |key: &KeyUpdate| RowKey::belongs_to_key(row, &key.head);
        if !self.keys.get(self.last).is_some_and(is_last) {
            self.last = match self.position_of(&row[..row.len() - name.1.len() - 1]) {
                Some(at) => at,
                None if is_head => self.load_head(state, row.clone())?,
                None => self.load_head(state, RowKey::head_of(row).ok_or_else(foreign_row)?)?,
            };
        }
        Ok((&mut self.keys[self.last], (!is_head).then_some(name)))
    }

    /// Takes a head row without its tag.
    fn position_of(&mut self, key: &[u8]) -> Option<usize> {
        // Until an element has come, each row is of another key.
        if !self.has_elements {
            return None;
        }
        let keys = &self.keys;
        let name_at = |at: usize| (0, &keys[at].head[..keys[at].head.len() - 1]);
        self.places.catch_up(keys.len(), name_at);
        self.places.find((0, key), keys.len(), name_at)
    }

    #[inline]
    fn load_head(&mut self, state: &RegionState, head: Bytes) -> Result<usize, Fault> {
        let token = self.writer.token_in_region(self.region, &head)?;
        let cell = self
            .writer
            .reader
            .locked_region_rows(state)
            .read_row(&head)?;
        self.keys
            .push(KeyUpdate::new(head, token, (cell.clone(), cell)));
        Ok(self.keys.len() - 1)
    }

    /// Returns the keys that have changed.
    #[inline]
    pub(super) fn finish(mut self) -> KeyUpdates {
        self.keys.retain_mut(|key| {
            key.elements = key.elements.take().and_then(ElementEdits::finish);
            key.has_head_changed || key.elements.is_some()
        });
        self.keys
    }
}

/// A row's tag and element.
type Name<'r> = (RowTag, &'r [u8]);

impl RowWriter<'_> {
    /// Fails for a key of another region, which would corrupt this region's key counts and Merkle tree.
    #[inline]
    pub(super) fn token_in_region(&self, region: Region, head: &[u8]) -> Result<Token, Fault> {
        let token = RowKey::token_of(head).filter(|token| {
            self.partitions.of_token(*token) == region.partition
                && head.first() == Some(&region.db.0)
        });
        token.ok_or_else(foreign_row)
    }
}

#[inline]
pub(super) fn check_is_replicated(element_tag: RowTag) -> Result<(), Fault> {
    let is_replicated = matches!(element_tag.role(), RowRole::Element | RowRole::Side);
    is_replicated.then_some(()).ok_or_else(foreign_row)
}

fn foreign_row() -> Fault {
    Fault::Store("a row key belongs to another region, or to a row that is not replicated".into())
}
