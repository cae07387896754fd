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
use crate::base::invariant::check;
use crate::base::kind::{RowRole, Tag};
use crate::base::limits::MAX_ROW_KEY_BYTES;
use crate::causality::{Clock, KeySummary, KindSummary};
use crate::model::look::{
    Element, ExportedElement, HeadFacts, HeldKind, KeyContents, Look, PAGE, Parts,
};
use crate::model::summarize::move_row;

/// Collections of so many rows are ended row by row: that leaves nothing to be remembered or swept up later.
const ENDED_BY_ROW: u64 = if cfg!(test) { 4 } else { 32 };

/// Of collections of so many rows it is told at once what others have counted in them, and what is removed of that. Of larger
/// ones the replica keeps it to itself until it is known what others did at the same time: see `replica::seen`.
pub const WALKED: u64 = if cfg!(test) { 64 } else { 1 << 12 };

/// What a draft has made of a key's collections.
#[derive(Clone)]
pub(super) struct Collections {
    /// Rows that were there before the draft are there no more.
    cleared: bool,
    /// What there is now, of all kinds.
    parts: Parts,
}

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
            self.clear_parts(key)?;
            self.sweep_head(key)?;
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
            let head_at = self.locate(key)?;
            part_of(&mut self.touch(head_at).parts, kind).count <= order::MOST
        };
        self.change(key, kind.tag(), name, |edit| {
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
        self.change(key, kind.tag(), name, |edit| edit.amend(data.into()))
    }

    /// Removes an element; says whether it was there. A key that is left with nothing is absent, and owes its deadline
    /// nothing.
    pub fn remove_element(&mut self, key: &[u8], kind: Kind, name: &[u8]) -> Result<bool, Fault> {
        let head_at = self.locate(key)?;
        let row = RowKey::element(&self.rows[head_at].key, kind.tag(), name);
        if !self.locate_existing(&row)? {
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
        let head_at = self.locate(key)?;
        let row = RowKey::element(&self.rows[head_at].key, held.kind.tag(), &element.name);
        // A page is without what has ended with the key.
        if held.hidden_until.is_none() && self.place_of(&row).is_none() {
            self.place(row.clone(), element.cell.clone());
        }
        self.remove_located(key, held.kind, (head_at, row))
    }

    fn remove_located(
        &mut self,
        key: &[u8],
        kind: Kind,
        (head_at, row): (usize, Bytes),
    ) -> Result<bool, Fault> {
        let removed = self.change_row(head_at, kind.tag(), row, |edit| {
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
        self.change(key, tag, name, |edit| {
            edit.set(data.into(), Ttl::Set(Deadline::Never))
        })
    }

    /// Removes a row written by [`Draft::put_beside`]. The collection must have other rows left.
    pub fn remove_beside(&mut self, key: &[u8], tag: Tag, name: &[u8]) -> Result<(), Fault> {
        self.change(key, tag, name, |edit| edit.clear_out())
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
        self.change(key, kind.tag(), name, |edit| edit.increment(by))?
    }

    /// Gives an element a deadline of its own, or takes it away; says whether the element is there.
    pub fn expire_element(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        deadline: Deadline,
    ) -> Result<bool, Fault> {
        self.change(key, kind.tag(), name, |edit| {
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
            draft.clear_parts(new)?;
            draft.sweep_head(new)?;
            if let Some(image) = &image {
                draft.put_image(new, image)?;
            }
            draft.end_at(new, holds.text, holds.ends)
        })?;
        let mut from = Some(Bytes::new()).filter(|_| !holds.parts.is_empty());
        while let Some(first) = from {
            let (elements, next) = self.exported_elements(key, &first)?;
            self.in_database(db, |draft| draft.put_exported_elements(new, elements))?;
            from = next;
        }
        Ok(())
    }

    /// Writes rows of a collection that were taken elsewhere; the key may hold other things as well.
    pub fn put_exported_elements(
        &mut self,
        key: &[u8],
        exported_elements: Vec<ExportedElement>,
    ) -> Result<(), Fault> {
        for ExportedElement { tag, name, image } in exported_elements {
            self.change(key, tag, &name, |edit| edit.put_image(&image))?;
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
        self.check_born(key, context)?;
        self.change(key, kind.tag(), name, |edit| match put {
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
        self.clear_parts(key)?;
        Ok(carried)
    }

    /// Removes all that a key with collections holds; says whether there was anything to be seen.
    pub(super) fn remove_all(&mut self, key: &[u8]) -> Result<bool, Fault> {
        let there = self.kind(key)?.is_some();
        if there {
            self.clear_parts(key)?;
            self.sweep_head(key)?;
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
            let rows = !self.parts_of(key)?.iter().all(KindSummary::is_spent);
            self.clear_parts(key)?;
            return Ok(self.sweep_head(key)? || rows);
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
                self.change(key, held.kind.tag(), name, |edit| edit.clear_out())?;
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
                    self.change(key, held.kind.tag(), &name, |edit| edit.clear_out())?;
                    reaped += 1;
                } else if left.versions().len() < cell.versions().len() {
                    // Index rows stand for what is hidden as well, until a change takes that out.
                    self.change(key, held.kind.tag(), &name, |_| ())?;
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

    /// Runs `change` on the row of an element.
    pub(super) fn change<T>(
        &mut self,
        key: &[u8],
        tag: Tag,
        name: &[u8],
        change: impl FnOnce(&mut Edit) -> T,
    ) -> Result<T, Fault> {
        let head_at = self.locate(key)?;
        let row = RowKey::element(&self.rows[head_at].key, tag, name);
        if row.len() > MAX_ROW_KEY_BYTES {
            return Err(Fault::LongName);
        }
        self.change_row(head_at, tag, row, change)
    }

    /// Runs `change` on a row of the key whose head row is at `head_at`.
    fn change_row<T>(
        &mut self,
        head_at: usize,
        tag: Tag,
        row: Bytes,
        change: impl FnOnce(&mut Edit) -> T,
    ) -> Result<T, Fault> {
        self.looked = true;
        self.touch(head_at);
        self.rows[head_at].more = true;
        let ends = expiry::of_whole(self.rows[head_at].cell.versions());
        let past = ends.ms().filter(|ms| *ms < self.now());
        let at = self.locate_row(row)?;
        let before = self.rows[at].cell.clone();
        let mut edit = self.edit_at(at);
        match past {
            Some(until) => edit.clear_until(until),
            None => edit.key_ends = ends,
        }
        let changed = change(&mut edit);
        if let Ok([head, row]) = self.rows.get_disjoint_mut([head_at, at])
            && let Some(collections) = &mut head.collections
            && let Some((kind, (_, name))) = tag.kind().zip(RowKey::split(&row.key))
        {
            let part = part_of(&mut collections.parts, kind);
            move_row(part, tag, name, &before, &row.cell);
        }
        Ok(changed)
    }

    /// The collections of the key whose head row is at `head_at`, which are about to change.
    fn touch(&mut self, head_at: usize) -> &mut Collections {
        self.keep(head_at);
        let head = &mut self.rows[head_at];
        head.collections.get_or_insert_with(|| {
            let stored = head.before.summary().map(|summary| summary.parts.clone());
            Box::new(Collections {
                cleared: false,
                parts: stored.unwrap_or_default(),
            })
        })
    }

    /// The collections of the key of `row`, if the draft has changed them.
    pub(super) fn collections_of(&self, row: &[u8]) -> Option<&Collections> {
        let head = if self.places.is_empty() {
            let is_head = |head: &&Row| head.collections.is_some() && RowKey::is_of(row, &head.key);
            self.rows.iter().find(is_head)?
        } else {
            &self.rows[self.place_of(&RowKey::head_of(row)?)?]
        };
        head.collections.as_deref()
    }

    /// The head rows of the keys whose collections the draft has changed.
    pub fn changed_collections(&self) -> impl Iterator<Item = &Bytes> {
        let heads = self.rows.iter().filter(|row| row.collections.is_some());
        heads.map(|head| &head.key)
    }

    /// Whether the draft has cleared the key of this row.
    #[inline]
    pub(super) fn is_cleared(&self, row: &[u8]) -> bool {
        self.has_cleared && self.collections_of(row).is_some_and(|it| it.cleared)
    }

    /// Ends what of a key's collections a client has seen.
    pub(super) fn clear_named(&mut self, key: &[u8], context: &Context) -> Result<(), Fault> {
        let (Some(clear), parts) = (&context.clear, self.parts_of(key)?) else {
            return Ok(());
        };
        if parts.is_empty() {
            return Ok(());
        }
        let head = self.head_row(key);
        let clock = self.row_source.clock(&head);
        let untouched = self.collections_of(&head).is_none();
        if untouched && parts.iter().all(|part| part.lies_within(clear, &clock)) {
            return self.clear_parts(key);
        }
        // Something came since: that stays.
        self.clear_rows(key, None, clear)
    }

    /// Removes of one kind under `key` what `context` names, whatever else is there; says whether any of it is left.
    pub fn remove_kind(
        &mut self,
        key: &[u8],
        kind: Kind,
        context: &Context,
    ) -> Result<bool, Fault> {
        self.check_born(key, context)?;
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
            self.clear_rows(key, Some(kind), clear)?;
            self.end_if_empty(key, kind)?;
        }
        Ok(self.holds(key)?.part(kind).is_some())
    }

    /// Takes what `clear` names out of a key's rows, of all kinds or one.
    fn clear_rows(&mut self, key: &[u8], kind: Option<Kind>, clear: &Clock) -> Result<(), Fault> {
        self.change_each(key, |tag, cell| {
            let wanted = kind.is_none() || tag.kind() == kind;
            let named = wanted && cell.dots().any(|dot| clear.contains(dot));
            named.then_some(|edit: &mut Edit| {
                edit.clear_where(|version| clear.contains(version.dot))
            })
        })
    }

    /// Changes rows of a key, elements and those beside them, as `choose` says of each: what is in the draft already first,
    /// then what is stored, a page at a time.
    fn change_each<C: FnOnce(&mut Edit)>(
        &mut self,
        key: &[u8],
        choose: impl Fn(Tag, &Cell) -> Option<C>,
    ) -> Result<(), Fault> {
        self.looked = true;
        let (head_at, known) = (self.locate(key)?, self.rows.len());
        let head = self.rows[head_at].key.clone();
        let own = self.live_positions_of(&head).into_iter();
        let own = own.map(|at| &self.rows[at]);
        let mut page: Vec<(Bytes, Arc<Cell>)> =
            own.map(|row| (row.key.clone(), row.cell.clone())).collect();
        let mut from = Some(head.clone()).filter(|_| !self.is_cleared(&head));
        let end = RowKey::after_key(&head);
        loop {
            for (row, cell) in page {
                let tag = RowKey::split(&row).map(|(tag, _)| tag);
                let tag = tag.filter(|tag| {
                    matches!(tag.role(), RowRole::Element | RowRole::Side) && !cell.is_empty()
                });
                if let Some((tag, change)) = tag.and_then(|tag| Some((tag, choose(tag, &cell)?))) {
                    self.change_row(head_at, tag, row, change)?;
                }
            }
            let Some(first) = from else { return Ok(()) };
            (page, from) = self.row_source.range(&first, &end, PAGE)?;
            page.retain(|(row, _)| self.place_of(row).is_none_or(|at| at >= known));
        }
    }

    /// Drops a key's range tombstones, once every owner is known to have seen the dots that they
    /// name.
    pub fn forget_clears(&mut self, head: &Bytes, dots: &[Dot]) -> Result<(), Fault> {
        let at = self.locate_row(head.clone())?;
        let row = &mut self.rows[at];
        let held: SmallVec<[Dot; 2]> = dots
            .iter()
            .copied()
            .filter(|dot| row.cell.holds(*dot))
            .collect();
        if !held.is_empty() {
            Arc::make_mut(&mut row.cell).retain(|version| !held.contains(&version.dot));
            row.superseded.extend(held);
        }
        Ok(())
    }

    pub(super) fn parts_of(&mut self, key: &[u8]) -> Result<Parts, Fault> {
        Ok(self.known_of(key)?.parts().into())
    }

    /// What a key's head row tells, without the command having looked at it.
    pub(super) fn known_of(&mut self, key: &[u8]) -> Result<HeadFacts, Fault> {
        let at = self.locate(key)?;
        let head = &self.rows[at];
        let changed = head.collections.as_ref().map(|it| it.parts.clone());
        check!(
            changed.is_some() || head.cell.summary() == head.before.summary(),
            "the summary of an untouched key has changed"
        );
        Ok(HeadFacts {
            head: head.cell.clone(),
            changed,
        })
    }

    /// Ends the collections under a key, be they to be seen or not: row by row if they are few, else by naming all that
    /// is known of the region.
    fn clear_parts(&mut self, key: &[u8]) -> Result<(), Fault> {
        let parts = self.parts_of(key)?;
        if parts.iter().all(KindSummary::is_spent) {
            return Ok(());
        }
        let rows: u64 = parts.iter().map(|part| part.rows).sum();
        let head_at = self.locate(key)?;
        self.touch(head_at);
        let by_row = rows <= ENDED_BY_ROW;
        let DraftContext { actor, forgot, .. } = self.context_of(key)?;
        if by_row
            || (rows <= WALKED
                && parts
                    .iter()
                    .any(|part| part.has_foreign_shares(Some(actor), forgot)))
        {
            self.end_rows(key, by_row)?;
        }
        if !by_row {
            self.clear_by_clock(head_at);
        }
        Ok(())
    }

    /// Removes rows one by one: all of them, or those in which others' counters have run, or that remember it.
    fn end_rows(&mut self, key: &[u8], all: bool) -> Result<(), Fault> {
        let DraftContext { actor, forgot, .. } = self.context_of(key)?;
        let runs_elsewhere = |share: Dot| share.actor != actor || share.counter <= forgot;
        let foreign = |version: &Version| {
            share_of(version).is_some_and(|(share, _)| runs_elsewhere(share))
                || seen_in(version).is_some()
        };
        self.change_each(key, |_, cell| {
            let wanted = all || cell.versions().iter().any(foreign);
            wanted.then_some(|edit: &mut Edit| edit.clear_out())
        })
    }

    /// Subtracts removed sums from counters that other actors extended before they learned of the
    /// removal. Takes the rows, each with the sums seen there.
    pub fn take_off(&mut self, head: &Bytes, seen: &[((Tag, Bytes), Seen)]) -> Result<(), Fault> {
        let head_at = self.locate_row(head.clone())?;
        for ((tag, row), seen) in seen {
            if self.locate_existing(row)? {
                self.change_row(head_at, *tag, row.clone(), |edit| edit.take_off(seen))?;
            }
        }
        Ok(())
    }

    fn clear_by_clock(&mut self, head_at: usize) {
        let head = self.rows[head_at].key.clone();
        let mut clear = self.row_source.clock(&head);
        self.keep(head_at);
        self.rows[head_at].supersede_clears(&mut clear);
        self.edit_at(head_at).write(Payload::RangeTombstone(clear));
        for at in self.live_positions_of(&head) {
            self.keep(at);
            // What others' counters left behind is what stays.
            self.rows[at]
                .supersede(|version| !matches!(version.payload, Payload::CounterTombstone(_)));
        }
        self.has_cleared = true;
        let collections = self.touch(head_at);
        collections.cleared = true;
        collections.parts.clear();
    }

    /// Takes a key's deadline away when nothing is left that it could end.
    fn end_if_empty(&mut self, key: &[u8], kind: Kind) -> Result<(), Fault> {
        let touched = self.collections_of(&self.head_row(key));
        let there = touched.is_some_and(|Collections { parts, .. }| {
            parts
                .iter()
                .any(|part| part.kind == kind && part.is_there())
        });
        if !there && self.kind(key)?.is_none() {
            self.sweep_head(key)?;
        }
        Ok(())
    }

    /// Removes what is left in the head row of a key that is absent, or is to be; says whether there was anything.
    fn sweep_head(&mut self, key: &[u8]) -> Result<bool, Fault> {
        let spent = |version: &Version| {
            matches!(
                version.payload,
                Payload::CounterTombstone(_) | Payload::RangeTombstone(_)
            )
        };
        let mut head = self.edit(key)?;
        let all_spent = head.row.cell.versions().iter().all(spent);
        if !all_spent {
            head.clear_out();
        }
        Ok(!all_spent)
    }
}

impl Edit<'_> {
    /// Removes what was written until a deadline that has passed.
    fn clear_until(&mut self, until: u64) {
        self.clear_where(|version| version.stamp.ms() <= until);
    }

    fn clear_where(&mut self, ended: impl Fn(&Version) -> bool) {
        let going: SmallVec<[Version; 2]> = self
            .row
            .cell
            .versions()
            .iter()
            .filter(|v| ended(v))
            .cloned()
            .collect();
        let seen = seen_by_replacing(going.iter());
        self.row.supersede(ended);
        self.leave_counter_tombstone(self.still_needed(seen));
    }
}

impl Row {
    /// Takes out what ended collections before, in favour of what ends them now and names as much.
    fn supersede_clears(&mut self, clear: &mut Clock) {
        let former: SmallVec<[Dot; 2]> = self.cell.cleared().map(|(dot, _)| dot).collect();
        self.cell.cleared().for_each(|(_, clock)| clear.join(clock));
        if !former.is_empty() {
            Arc::make_mut(&mut self.cell).retain(|version| !former.contains(&version.dot));
            self.superseded.extend(former);
        }
    }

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

fn part_of(parts: &mut Parts, kind: Kind) -> &mut KindSummary {
    let at = parts
        .iter()
        .position(|part| part.kind >= kind)
        .unwrap_or(parts.len());
    if parts.get(at).is_none_or(|part| part.kind != kind) {
        parts.insert(at, KindSummary::new(kind));
    }
    &mut parts[at]
}
