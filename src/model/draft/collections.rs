//! Collection writes in a draft: setting, incrementing and removing elements, and deleting whole collections.
//!
//! A command that adds elements first calls [`Draft::open_key_for_write`], which rejects a key of another type and deletes expired data. A
//! command that removes elements needs no cleanup, because an empty collection counts as absent.
//!
//! A large collection is deleted by a `RangeTombstone` in its head row. That is an ordinary version, so replication, hints and
//! repair need nothing special for it. Only a later `RangeTombstone`, which includes it, or the cleanup in `replication::clears`
//! supersedes it; SET, PUT and undoing a command's earlier attempt do not. Key summaries remember it until the hidden rows are
//! purged. Counter tombstones outlive the deletion; a key that holds nothing else is absent.
//!
//! Adding an existing element still creates a new version. Otherwise a concurrent removal would delete it, violating promise 3
//! (no lost writes).
//!
//! If concurrent writes leave two types under one key, ordinary commands see the one with the higher `Kind` number. Choosing by
//! timestamp would need a version in the head row that every creation writes and every removal races with.

use super::working_set::ElementAt;
use super::*;
use crate::key_reader::{CollectionInfo, Element, KeyContents, KeyReader, PAGE_ROWS};
use redynamo_base::kind::RowTag;
use redynamo_base::limits;
use redynamo_causality::{KeySummary, KindSummary};

/// Deleting a collection must record how much of other actors' counter increments it deleted. Up to this many rows, the deletion
/// replicates those amounts at once, as counter tombstones. For a larger collection, this replica saves them locally until it
/// knows all concurrent increments: see `replica::apply::seen`.
#[inline]
pub fn eager_counter_delete_max_rows() -> u64 {
    if cfg!(test) || limits::are_shrunk() {
        64
    } else {
        1 << 12
    }
}

impl Draft<'_> {
    /// Returns the type of `key` as ordinary commands see it, or `None` if the key does not exist.
    pub fn kind(&mut self, key: &[u8]) -> Result<Option<Kind>, Fault> {
        Ok(self.contents(key)?.kind())
    }

    /// Prepares `key` for a write of type `kind`, deleting any expired data. Returns the key's type and size, or `None` if the
    /// key does not exist.
    ///
    /// # Errors
    /// [`Fault::WrongKind`] if the key holds another type.
    pub fn open_key_for_write(
        &mut self,
        key: &[u8],
        kind: Kind,
    ) -> Result<Option<CollectionInfo>, Fault> {
        let held = match kind {
            Kind::Text => match self.kind(key)? {
                None => None,
                Some(Kind::Text) => Some(CollectionInfo {
                    kind,
                    count: 1,
                    hidden_until: None,
                }),
                Some(_) => return Err(Fault::WrongKind),
            },
            _ => self.open_collection(key, kind)?,
        };
        if held.is_none() {
            self.editor().delete_collections(key)?;
            self.editor().clear_head_row(key)?;
        }
        Ok(held)
    }

    /// Inserts or overwrites an element, and returns whether it is new.
    pub fn put_element(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        data: Bytes,
        ttl: Ttl,
    ) -> Result<bool, Fault> {
        let head_at = self.editor().find_or_load_head(key)?;
        let parts = &mut self.rows.collections_mut(head_at).parts;
        let is_ordered = order::is_kept(kind, kind_summary_mut(parts, kind).count);
        let mut editor = self.editor();
        let target = editor.open_element(key, kind.tag(), name)?;
        Ok(editor.set_element(&target, data, ttl, is_ordered))
    }

    /// Inserts or overwrites elements without deadlines, given their names and values, and returns how many are new. Values are
    /// copied, unless they are long or replace more than a plain one: those are passed to `keep`.
    pub fn put_elements<N: AsRef<[u8]>, V: AsRef<[u8]>>(
        &mut self,
        (key, kind): (&[u8], Kind),
        elements: impl IntoIterator<Item = (N, V)>,
        keep: impl Fn(V) -> Bytes,
    ) -> Result<u64, Fault> {
        let (mut elements, mut added) = (elements.into_iter(), 0);
        while let Some(first) = elements.next() {
            let (left, new) =
                (self.editor()).put_plain_elements((key, kind), first, &mut elements)?;
            added += new;
            let Some((name, value)) = left else { break };
            let ttl = Ttl::Set(Deadline::Never);
            added += u64::from(self.put_element(key, kind, name.as_ref(), keep(value), ttl)?);
        }
        Ok(added)
    }

    /// Removes an element, and returns whether it existed. Removing the last element also removes the key and its expiry.
    pub fn remove_element(&mut self, key: &[u8], kind: Kind, name: &[u8]) -> Result<bool, Fault> {
        let head_at = self.editor().find_or_load_head(key)?;
        let head = &self.rows.key_at(head_at).head;
        let name = long_member::stored_element_name(head, kind.tag(), name);
        match self.editor().load_if_exists(head_at, kind.tag(), &name)? {
            Some(element) => self.remove_loaded_element(key, kind, element),
            None => Ok(false),
        }
    }

    /// Removes an element that a scan returned, without looking it up again.
    pub fn remove_scanned_element(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        Element { name, cell }: &Element,
    ) -> Result<bool, Fault> {
        let (head_at, tag) = (self.editor().find_or_load_head(key)?, collection.kind.tag());
        // The cell is incomplete if the scan omitted versions that expired with the key.
        let element = match collection.hidden_until {
            None => self.rows.find_or_push_element(head_at, tag, name, cell),
            Some(_) => self.editor().find_or_load_element(head_at, tag, name)?,
        };
        self.remove_loaded_element(key, collection.kind, element)
    }

    fn remove_loaded_element(
        &mut self,
        key: &[u8],
        kind: Kind,
        element: ElementAt,
    ) -> Result<bool, Fault> {
        let removed = self
            .editor()
            .remove_element_if(element, |it| it.visible().is_some());
        if removed {
            self.clear_deadline_if_empty(key, kind)?;
        }
        Ok(removed)
    }

    /// Inserts or overwrites a metadata row of a collection, such as a stream's consumer group.
    pub fn put_metadata_row(
        &mut self,
        key: &[u8],
        tag: RowTag,
        name: &[u8],
        data: Bytes,
    ) -> Result<(), Fault> {
        let mut editor = self.editor();
        let target = editor.open_element(key, tag, name)?;
        editor.set_element(&target, data, Ttl::Set(Deadline::Never), false);
        Ok(())
    }

    /// Removes a metadata row of a collection, such as a stream's consumer group. The collection must have other rows left.
    pub fn remove_metadata_row(
        &mut self,
        key: &[u8],
        tag: RowTag,
        name: &[u8],
    ) -> Result<(), Fault> {
        self.editor()
            .change_element(key, tag, name, |edit| edit.delete_content())
    }

    /// Adds `by` to an element's integer value (0 if absent), and returns the sum. Concurrent increments on other nodes are
    /// preserved.
    pub fn increment_element(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        by: i64,
    ) -> Result<i64, IncrError> {
        self.editor()
            .change_element(key, kind.tag(), name, |edit| edit.increment(by))?
    }

    /// Sets or removes an element's own deadline, and returns whether the element exists.
    pub fn set_element_deadline(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        deadline: Deadline,
    ) -> Result<bool, Fault> {
        self.editor().change_element(key, kind.tag(), name, |edit| {
            let there = edit.visible().is_some();
            if there {
                edit.set_deadline(deadline, None);
            }
            there
        })
    }

    /// Removes the element's versions in `context`, or replaces them with `replacement`. Other versions remain as siblings.
    pub fn resolve_element_siblings(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        context: &Context,
        replacement: Option<(Bytes, Deadline)>,
    ) -> Result<(), Fault> {
        self.check_dots_issued(key, context)?;
        self.editor()
            .change_element(key, kind.tag(), name, |edit| match replacement {
                Some((data, deadline)) => edit.put_with_context(data, deadline, context),
                None => edit.remove_with_context(context),
            })?;
        self.clear_deadline_if_empty(key, kind)
    }

    /// Deletes all collections under `key` before it is overwritten, and returns the TTL for the new value. This is `ttl`, except
    /// that `Ttl::Keep` becomes the collections' expiry time if the key held any.
    pub(super) fn delete_collections_carrying_ttl(
        &mut self,
        key: &[u8],
        ttl: Ttl,
    ) -> Result<Ttl, Fault> {
        let mut carried = ttl;
        if ttl == Ttl::Keep {
            let holds = self.contents(key)?;
            if !holds.parts.is_empty() {
                carried = Ttl::Set(holds.ends);
            }
        }
        self.editor().delete_collections(key)?;
        Ok(carried)
    }

    /// Deletes a key that has collections, and returns whether it existed.
    pub(super) fn remove_collection_key(&mut self, key: &[u8]) -> Result<bool, Fault> {
        let there = self.kind(key)?.is_some();
        if there {
            self.editor().delete_collections(key)?;
            self.editor().remove_head_row(key)?;
        }
        Ok(there)
    }

    /// Sets the expiry time of a key that holds collections. Returns whether the key exists.
    pub(super) fn set_collection_key_deadline(
        &mut self,
        key: &[u8],
        deadline: Deadline,
    ) -> Result<bool, Fault> {
        let KeyContents { text, parts, .. } = self.contents(key)?;
        let mut latest = None;
        for held in &parts {
            latest = latest.max(self.kind_summary(key, held.kind)?.map(|part| part.latest));
        }
        if !text && latest.is_none() {
            return Ok(false);
        }
        self.editor().remove_expired_with_key(key)?;
        self.edit_head_row(key)?.set_deadline(deadline, latest);
        Ok(true)
    }

    /// Deletes an expired collection, or up to `limit` elements whose own deadlines have passed.
    pub(super) fn delete_expired_collections(
        &mut self,
        key: &[u8],
        should_delete_field: &dyn Fn(&Bytes) -> bool,
        limit: u64,
    ) -> Result<bool, Fault> {
        let (now, holds) = (self.now(), self.contents(key)?);
        if holds.kind().is_none() {
            let parts = self.editor().kind_summaries(key)?;
            let rows = !parts.iter().all(KindSummary::has_only_tombstones);
            self.editor().delete_collections(key)?;
            return Ok(self.editor().clear_head_row(key)? || rows);
        }
        let mut reaped = 0;
        for held in holds.parts {
            let due = |part: KindSummary| part.ending > 0 && part.next_end < now;
            if self.kind_summary(key, held.kind)?.is_some_and(due) || held.hidden_until.is_some() {
                reaped += self.delete_expired_elements(key, held, should_delete_field, limit)?;
            }
        }
        Ok(reaped > 0)
    }

    /// Deletes a batch of expired elements, and returns their number.
    fn delete_expired_elements(
        &mut self,
        key: &[u8],
        collection: CollectionInfo,
        should_delete_field: &dyn Fn(&Bytes) -> bool,
        limit: u64,
    ) -> Result<usize, Fault> {
        let tag = collection.kind.tag();
        let Some(until) = collection.hidden_until else {
            let mut ended = self.fields_past_deadline(key, collection.kind, limit)?;
            ended.retain(|(name, _)| should_delete_field(name));
            for (name, is_gone) in &ended {
                self.editor().change_element(key, tag, name, |edit| {
                    if *is_gone {
                        edit.delete_content()
                    } else {
                        edit.remove_passed_deadlines()
                    }
                })?;
            }
            self.clear_deadline_if_empty(key, collection.kind)?;
            return Ok(ended.len());
        };
        let (head, now) = (self.head_row_key(key), self.now());
        let mut from = RowKey::element(&head, tag, b"");
        let end = RowKey::tag_upper_bound(&head, tag);
        let mut reaped = 0;
        while reaped < PAGE_ROWS {
            let (rows, next) = self.read_row_page(&from, &end, PAGE_ROWS)?;
            for (row, cell) in rows {
                let left = cell.versions().iter().filter(|it| it.stamp.ms() > until);
                let left: Cell = left.cloned().collect();
                let name = RowKey::element_of(&row);
                if VisibleRow::of(&cell, 0).is_some() && VisibleRow::of(&left, now).is_none() {
                    self.editor()
                        .change_element(key, tag, &name, |edit| edit.delete_content())?;
                    reaped += 1;
                } else if left.versions().len() < cell.versions().len() {
                    // Only some of the element's versions have expired. An empty edit suffices, because every edit removes
                    // expired versions and updates the index row.
                    self.editor().change_element(key, tag, &name, |_| ())?;
                    reaped += 1;
                }
            }
            let Some(next) = next else { break };
            from = next;
        }
        Ok(reaped)
    }

    /// Removes the versions of type `kind` that `context` covers, leaving other types under `key`. Returns whether data of that
    /// type remains.
    pub fn remove_versions_of_kind(
        &mut self,
        key: &[u8],
        kind: Kind,
        context: &Context,
    ) -> Result<bool, Fault> {
        self.check_dots_issued(key, context)?;
        if kind == Kind::Text {
            // Keep the expiry versions, because they may also apply to the key's collections.
            let mut named = context.clone();
            let ends = |version: &&Version| matches!(version.payload, Payload::Expiry(_));
            for end in self.load_key(key)?.row.versions().filter(ends) {
                named.dots.retain(|dot| *dot != end.dot);
            }
            self.edit_head_row(key)?.remove_with_context(&named);
            return Ok(self.contents(key)?.text);
        }
        if let Some(clear) = &context.clear {
            self.editor()
                .remove_versions_covered_by(key, Some(kind), clear)?;
            self.clear_deadline_if_empty(key, kind)?;
        }
        Ok(self.contents(key)?.collection(kind).is_some())
    }

    /// Removes a key's deadline if the key has become empty.
    fn clear_deadline_if_empty(&mut self, key: &[u8], kind: Kind) -> Result<(), Fault> {
        let touched = self.load_key(key)?.collections.as_deref();
        let there = touched.is_some_and(|Collections { parts, .. }| {
            parts
                .iter()
                .any(|part| part.kind == kind && part.collection_exists())
        });
        if !there && self.kind(key)?.is_none() {
            // Without its deadline, the key would show the elements that have expired.
            self.editor().remove_expired_with_key(key)?;
            self.editor().remove_head_row(key)?;
        }
        Ok(())
    }
}

impl LoadedKey {
    /// Returns `cell` with the key summary from `collections`, or with the stored summary if that is `None`.
    pub(super) fn cell_with_summary(
        &self,
        cell: &Arc<Cell>,
        collections: Option<&Collections>,
    ) -> Arc<Cell> {
        let changed = collections.map(|collections| KeySummary {
            parts: collections.parts.clone(),
            ..KeySummary::default()
        });
        with_summary(cell, changed.or_else(|| self.row.before.summary().cloned()))
    }

    /// Returns the head row with an up-to-date key summary.
    pub(super) fn current_cell(&self) -> Arc<Cell> {
        self.cell_with_summary(&self.row.cell, self.collections.as_deref())
    }
}

fn with_summary(cell: &Arc<Cell>, summary: Option<KeySummary>) -> Arc<Cell> {
    if cell.summary() == summary.as_ref() {
        return cell.clone();
    }
    let mut cell = Cell::clone(cell);
    cell.set_summary(summary.map(Box::new));
    Arc::new(cell)
}

#[inline]
pub(super) fn kind_summary_mut(summaries: &mut KindSummaries, kind: Kind) -> &mut KindSummary {
    let at = summaries.iter().take_while(|part| part.kind < kind).count();
    if summaries.get(at).is_none_or(|part| part.kind != kind) {
        summaries.insert(at, KindSummary::new(kind));
    }
    &mut summaries[at]
}
