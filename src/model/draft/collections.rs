//! Collections in a draft: elements put, counted up and removed one by one, and whole collections ended at once.
//!
//! What adds begins with [`Draft::begin`], which refuses a key of another kind and sweeps away what is left of one that
//! has expired. What removes needs nothing else: an empty collection is absent.
//!
//! A large collection is deleted by a `RangeTombstone` in its head row. That is an ordinary version, so
//! replication, hints and repair need nothing special for it. Only a later `RangeTombstone`, which includes it, or
//! `replication::clears` supersedes it; no SET, PUT or withdrawal does. Key summaries remember it until the hidden rows
//! are purged. Counter tombstones outlive the deletion; a key that holds nothing else is absent.
//!
//! Adding an element that exists still makes a new dot. Otherwise a concurrent removal would take it, against
//! promise 3 (no lost writes).
//!
//! Of two kinds under one key, plain commands see the one with the higher number. Choosing by stamp would need a
//! version in the head row that every creation writes and every removal races with.

use super::*;
use crate::base::kind::Tag;
use crate::causality::{KeySummary, KindSummary};
use crate::model::key_reader::{Element, HeldKind, KeyContents, KeyReader, PAGE};

/// Of collections of so many rows it is told at once what others have counted in them, and what is removed of that. Of larger
/// ones the replica keeps it to itself until it is known what others did at the same time: see `replica::apply::seen`.
pub const WALKED: u64 = if cfg!(test) { 64 } else { 1 << 12 };

impl Draft<'_> {
    /// What `key` is to plain commands; none when it is absent.
    pub fn kind(&mut self, key: &[u8]) -> Result<Option<Kind>, Fault> {
        Ok(self.holds(key)?.kind())
    }

    /// Makes `key` ready to take elements of `kind`, or a string: what is left of one that has expired goes. Answers what
    /// there is of `kind`; none when the key is absent.
    ///
    /// # Errors
    /// [`Fault::WrongKind`] when plain commands find another kind there.
    pub fn begin(&mut self, key: &[u8], kind: Kind) -> Result<Option<HeldKind>, Fault> {
        let held = match kind {
            Kind::Text => self.holds(key).and_then(|holds| match holds.kind() {
                None => Ok(None),
                Some(Kind::Text) => Ok(Some(HeldKind {
                    kind,
                    count: 1,
                    hidden_until: None,
                })),
                Some(_) => Err(Fault::WrongKind),
            })?,
            _ => self.open(key, kind)?,
        };
        if held.is_none() {
            self.editor().clear_parts(key)?;
            self.editor().sweep_head(key)?;
        }
        Ok(held)
    }

    /// Writes an element in place of what it was; says whether it is new.
    pub fn put_element(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        data: Bytes,
        ttl: Ttl,
    ) -> Result<bool, Fault> {
        // A place takes bytes in the row, so it is kept only where readers see it.
        let is_ordered = matches!(kind, Kind::Hash | Kind::Set) && {
            let head_at = self.editor().locate(key)?;
            part_of(&mut self.rows.touch(head_at).parts, kind).count <= order::MOST
        };
        self.editor().change(key, kind.tag(), name, |edit| {
            let new = edit.visible().is_none();
            match ttl {
                Ttl::Set(deadline) if is_ordered && !new => edit.set_in_place(data, deadline),
                _ => edit.set(data.into(), ttl),
            }
            new
        })
    }

    /// Writes what a command made of an element's value, as HINCRBYFLOAT does: see [`Draft::amend`].
    pub fn amend_element(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        data: Bytes,
    ) -> Result<(), Fault> {
        self.editor()
            .change(key, kind.tag(), name, |edit| edit.amend(data.into()))
    }

    /// Removes an element; says whether it was there. A key that is left with nothing is absent, and owes its deadline
    /// nothing.
    pub fn remove_element(&mut self, key: &[u8], kind: Kind, name: &[u8]) -> Result<bool, Fault> {
        let head_at = self.editor().locate(key)?;
        let row = RowKey::element(&self.rows.at(head_at).key, kind.tag(), name);
        if !self.editor().locate_existing(&row)? {
            return Ok(false);
        }
        self.remove_located(key, kind, (head_at, row))
    }

    /// Removes an element of what was opened, as it was found on a page: it is not looked for again.
    pub fn remove_found(
        &mut self,
        key: &[u8],
        held: HeldKind,
        element: &Element,
    ) -> Result<bool, Fault> {
        let head_at = self.editor().locate(key)?;
        let row = RowKey::element(&self.rows.at(head_at).key, held.kind.tag(), &element.name);
        // A page is without what has ended with the key.
        if held.hidden_until.is_none() && self.rows.place_of(&row).is_none() {
            self.rows.place(row.clone(), element.cell.clone());
        }
        self.remove_located(key, held.kind, (head_at, row))
    }

    fn remove_located(
        &mut self,
        key: &[u8],
        kind: Kind,
        (head_at, row): (usize, Bytes),
    ) -> Result<bool, Fault> {
        let removed = self.editor().change_row(head_at, kind.tag(), row, |edit| {
            let there = edit.visible().is_some();
            if there {
                edit.clear_out();
            }
            there
        })?;
        if removed {
            self.end_if_empty(key, kind)?;
        }
        Ok(removed)
    }

    /// Writes another row of a collection than an element's, in place of what it was.
    pub fn put_beside(
        &mut self,
        key: &[u8],
        tag: Tag,
        name: &[u8],
        data: Bytes,
    ) -> Result<(), Fault> {
        self.editor().change(key, tag, name, |edit| {
            edit.set(data.into(), Ttl::Set(Deadline::Never))
        })
    }

    /// Removes a row written by [`Draft::put_beside`]. The collection must have other rows left.
    pub fn remove_beside(&mut self, key: &[u8], tag: Tag, name: &[u8]) -> Result<(), Fault> {
        self.editor()
            .change(key, tag, name, |edit| edit.clear_out())
    }

    /// Adds `by` to the integer that an element is (0 if it is absent) and answers the sum. Concurrent increments
    /// elsewhere all count.
    pub fn increment_element(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        by: i64,
    ) -> Result<i64, IncrError> {
        self.editor()
            .change(key, kind.tag(), name, |edit| edit.increment(by))?
    }

    /// Gives an element a deadline of its own, or takes it away; says whether the element is there.
    pub fn expire_element(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        deadline: Deadline,
    ) -> Result<bool, Fault> {
        self.editor().change(key, kind.tag(), name, |edit| {
            let there = edit.visible().is_some();
            if there {
                edit.expire(deadline, None);
            }
            there
        })
    }

    /// Moves all that is to be seen of `key` to another name, in place of all that is there.
    pub fn rename(&mut self, key: &[u8], new: &[u8]) -> Result<(), Fault> {
        self.copy(key, (self.db(), new))?;
        self.remove(key).map(drop)
    }

    /// Copies all that is to be seen of `key` to another key, in place of all that is there.
    pub fn copy(&mut self, key: &[u8], (db, new): (Db, &[u8])) -> Result<(), Fault> {
        let (holds, image) = (self.holds(key)?, self.image(key)?);
        self.in_database(db, |draft| {
            draft.editor().clear_parts(new)?;
            draft.editor().sweep_head(new)?;
            if let Some(image) = &image {
                draft.put_image(new, image)?;
            }
            draft.end_at(new, holds.text, holds.ends)
        })?;
        let mut from = Some(Bytes::new()).filter(|_| !holds.parts.is_empty());
        while let Some(first) = from {
            let (elements, next) = self.exported_elements(key, &first)?;
            self.in_database(db, |draft| {
                draft.editor().put_exported_elements(new, elements)
            })?;
            from = next;
        }
        Ok(())
    }

    /// Gives collections that are being copied in the deadline of their source.
    pub fn end_at(&mut self, key: &[u8], beside_text: bool, ends: Deadline) -> Result<(), Fault> {
        let Some(ms) = ends.ms() else { return Ok(()) };
        let generations = if beside_text {
            vec![expiry::WHOLE]
        } else {
            Vec::new()
        };
        self.edit(key)?.write(Payload::Expiry(Expiry {
            deadline: Some(ms),
            generations,
        }));
        Ok(())
    }

    /// Removes what of an element `dots` name; the rest stay as siblings.
    pub fn resolve_element(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        context: &Context,
        put: Option<(Bytes, Deadline)>,
    ) -> Result<(), Fault> {
        self.check_issued(key, context)?;
        self.editor()
            .change(key, kind.tag(), name, |edit| match put {
                Some((data, deadline)) => edit.put_with_context(data, deadline, context),
                None => edit.remove_with_context(context),
            })?;
        self.end_if_empty(key, kind)
    }

    /// Ends all collections under `key`, for something that takes their place; answers the time to live of that.
    pub(super) fn end_collections(&mut self, key: &[u8], ttl: Ttl) -> Result<Ttl, Fault> {
        let carried = match ttl {
            Ttl::Keep => {
                let holds = self.holds(key)?;
                if holds.parts.is_empty() || holds.text {
                    ttl
                } else {
                    Ttl::Set(holds.ends)
                }
            }
            ttl => ttl,
        };
        self.editor().clear_parts(key)?;
        Ok(carried)
    }

    /// Removes all that a key with collections holds; says whether there was anything to be seen.
    pub(super) fn remove_all(&mut self, key: &[u8]) -> Result<bool, Fault> {
        let there = self.kind(key)?.is_some();
        if there {
            self.editor().clear_parts(key)?;
            self.editor().sweep_head(key)?;
        }
        Ok(there)
    }

    /// Gives such a key a deadline.
    pub(super) fn expire_all(&mut self, key: &[u8], deadline: Deadline) -> Result<bool, Fault> {
        let KeyContents { text, parts, .. } = self.holds(key)?;
        let mut latest = None;
        for held in &parts {
            latest = latest.max(self.part(key, held.kind)?.map(|part| part.latest));
        }
        if !text && latest.is_none() {
            return Ok(false);
        }
        self.edit(key)?.expire(deadline, latest);
        Ok(true)
    }

    /// Removes what has expired of such a key: all of it, or at `most` so many elements that had deadlines of their own.
    pub(super) fn reap_collections(
        &mut self,
        key: &[u8],
        may: &dyn Fn(&Bytes) -> bool,
        most: u64,
    ) -> Result<bool, Fault> {
        let (now, holds) = (self.now(), self.holds(key)?);
        if holds.kind().is_none() {
            let rows = !self
                .editor()
                .parts_of(key)?
                .iter()
                .all(KindSummary::is_spent);
            self.editor().clear_parts(key)?;
            return Ok(self.editor().sweep_head(key)? || rows);
        }
        let mut reaped = 0;
        for held in holds.parts {
            let due = |part: &KindSummary| part.ending > 0 && part.next_end < now;
            if self.part(key, held.kind)?.is_some_and(|part| due(&part))
                || held.hidden_until.is_some()
            {
                reaped += self.reap_elements(key, held, may, most)?;
            }
        }
        Ok(reaped > 0)
    }

    /// Removes elements that have ended, some of them.
    fn reap_elements(
        &mut self,
        key: &[u8],
        held: HeldKind,
        may: &dyn Fn(&Bytes) -> bool,
        most: u64,
    ) -> Result<usize, Fault> {
        if held.hidden_until.is_none() {
            let mut ended = self.ended(key, held.kind, most)?;
            ended.retain(|name| may(name));
            for name in &ended {
                self.editor()
                    .change(key, held.kind.tag(), name, |edit| edit.clear_out())?;
            }
            self.end_if_empty(key, held.kind)?;
            return Ok(ended.len());
        }
        let (head, now) = (self.head_row(key), self.now());
        let mut from = RowKey::element(&head, held.kind.tag(), b"");
        let end = RowKey::after_tag(&head, held.kind.tag());
        let mut reaped = 0;
        while reaped < PAGE {
            let (rows, next) = self.rows(&from, &end, PAGE)?;
            for (row, cell) in rows {
                let hidden = |version: &Version| {
                    held.hidden_until
                        .is_some_and(|until| version.stamp.ms() <= until)
                };
                let left = cell
                    .versions()
                    .iter()
                    .filter(|version| !hidden(version))
                    .cloned()
                    .collect::<Cell>();
                let name = RowKey::element_of(&row);
                if Visible::of(cell.versions(), 0).is_some()
                    && Visible::of(left.versions(), now).is_none()
                {
                    self.editor()
                        .change(key, held.kind.tag(), &name, |edit| edit.clear_out())?;
                    reaped += 1;
                } else if left.versions().len() < cell.versions().len() {
                    // Index rows stand for what is hidden as well, until a change takes that out.
                    self.editor().change(key, held.kind.tag(), &name, |_| ())?;
                    reaped += 1;
                }
            }
            match next {
                Some(next) => from = next,
                None => break,
            }
        }
        Ok(reaped)
    }

    /// Removes of one kind under `key` what `context` names, whatever else is there; says whether any of it is left.
    pub fn remove_kind(
        &mut self,
        key: &[u8],
        kind: Kind,
        context: &Context,
    ) -> Result<bool, Fault> {
        self.check_issued(key, context)?;
        if kind == Kind::Text {
            // What ends the key may be about its collections as well.
            let mut named = context.clone();
            let ends = |version: &&Version| matches!(version.payload, Payload::Expiry(_));
            let ends: Vec<Dot> = self
                .row(key)?
                .cell
                .versions()
                .iter()
                .filter(ends)
                .map(|end| end.dot)
                .collect();
            named.dots.retain(|dot| !ends.contains(dot));
            self.edit(key)?.remove_with_context(&named);
            return Ok(self.holds(key)?.text);
        }
        if let Some(clear) = &context.clear {
            self.editor().clear_rows(key, Some(kind), clear)?;
            self.end_if_empty(key, kind)?;
        }
        Ok(self.holds(key)?.part(kind).is_some())
    }

    /// Takes a key's deadline away when nothing is left that it could end.
    fn end_if_empty(&mut self, key: &[u8], kind: Kind) -> Result<(), Fault> {
        let touched = self.rows.collections_of(&self.head_row(key));
        let there = touched.is_some_and(|Collections { parts, .. }| {
            parts
                .iter()
                .any(|part| part.kind == kind && part.is_there())
        });
        if !there && self.kind(key)?.is_none() {
            self.editor().sweep_head(key)?;
        }
        Ok(())
    }
}

impl Row {
    /// A `cell` of this row, with the key summary of these `collections`, or else the stored one.
    pub(super) fn summarized(
        &self,
        cell: &Arc<Cell>,
        collections: Option<&Collections>,
    ) -> Arc<Cell> {
        let changed = collections.map(|collections| KeySummary {
            parts: collections.parts.clone(),
            ..KeySummary::default()
        });
        with_summary(cell, changed.or_else(|| self.before.summary().cloned()))
    }

    /// Its cell, with an up-to-date key summary.
    pub(super) fn current(&self) -> Arc<Cell> {
        self.summarized(&self.cell, self.collections.as_deref())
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

pub(super) fn part_of(parts: &mut Parts, kind: Kind) -> &mut KindSummary {
    let at = parts
        .iter()
        .position(|part| part.kind >= kind)
        .unwrap_or(parts.len());
    if parts.get(at).is_none_or(|part| part.kind != kind) {
        parts.insert(at, KindSummary::new(kind));
    }
    &mut parts[at]
}
