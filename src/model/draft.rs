//! A draft: rows being changed. It reads its own writes; nothing of it is seen by others until its delta is committed,
//! and an error drops it whole.
//!
//! A draft gives a dot to each version it makes and remembers what that version replaced. Versions that it makes and
//! replaces itself never leave it, but their dots do, as superseded: so that clocks stay without gaps.

mod collections;
mod expired;
mod key_changes;
mod reading;
mod regions;
mod row_edit;
mod score;
mod strings;
mod working_set;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

pub use self::collections::WALKED;
use self::key_changes::KeyChanges;
pub use self::regions::{DraftScope, RegionChanges};
pub use self::working_set::{Became, RowEditor, WorkingSet};
use super::delta::Delta;
use super::image::Image;
use super::key_reader::{KeyReader, Parts};
use super::order;
use super::row::RowKey;
use super::text::ReadText;
use super::view::{Fault, KeyUsage, RowSource, UNISSUED};
use super::visible::Visible;
use crate::base::id::{ActorId, Db, Region};
use crate::base::invariant::{self, check};
use crate::base::kind::Kind;
use crate::base::stream_settings::StreamSettings;
use crate::causality::context::{Context, ContextError, Sealer};
use crate::causality::counter::{Seen, seen_by_replacing, seen_in, seen_over, share_of};
use crate::causality::expiry::{self, Deadline};
use crate::causality::{
    Cell, CounterShare, Dot, Expiry, Moment, Payload, RowChange, Stamp, Text, Value, Version,
};
use crate::ring::partition::Partitions;

/// The region, time and dot counter that a draft starts from.
#[derive(Debug, Clone, Copy)]
pub struct DraftContext {
    /// The region it changes.
    pub region: Region,
    /// The division of hash slots into partitions.
    pub partitions: Partitions,
    /// Now, and the stamp of what it writes.
    pub moment: Moment,
    /// The actor that issues the draft's dots.
    pub actor: ActorId,
    /// The last counter given in the region: its first dot is the next one.
    pub counter: u64,
    /// Shares that began at or before this counter are not to be extended: the region was dropped since (see
    /// rule 3 (counters)).
    pub forgot: u64,
}

/// What a write does to the time to live of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ttl {
    /// A new one, or none: a new generation.
    Set(Deadline),
    /// The key keeps what it has.
    Keep,
}

/// Why an increment was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IncrError {
    /// The string there is no 64-bit integer.
    NotAnInteger,
    /// The sum would not fit 64 bits.
    Overflow,
    /// The rows could not be read.
    Fault(Fault),
}

impl From<Fault> for IncrError {
    fn from(fault: Fault) -> Self {
        IncrError::Fault(fault)
    }
}

/// Rows being changed: of one region, or [of any](Draft::in_any_region).
pub struct Draft<'a> {
    row_source: &'a mut dyn RowSource,
    sealer: &'a Sealer,
    scope: DraftScope,
    rows: WorkingSet,
    has_read: bool,
    names_unissued: bool,
}

/// A row as the draft has it.
struct Row {
    key: Bytes,
    before: Arc<Cell>,
    cell: Arc<Cell>,
    made: SmallVec<[Dot; 1]>,
    superseded: SmallVec<[Dot; 2]>,
    /// A head row: there are, or were, collections under its key.
    more: bool,
    /// A head row: those collections, if the draft has changed them.
    collections: Option<Box<Collections>>,
    /// By which save it was kept last, and at which place there.
    kept: Option<(u32, usize)>,
}

/// What a draft has made of a key's collections.
#[derive(Clone)]
struct Collections {
    /// Rows that were there before the draft are there no more.
    cleared: bool,
    /// What there is now, of all kinds.
    parts: Parts,
}

/// A row that a draft changed.
#[derive(Debug, Clone)]
pub struct Changed {
    /// Its encoded key.
    pub row: Bytes,
    /// The cell as it was.
    pub before: Arc<Cell>,
    /// The cell as it is to be.
    pub after: Arc<Cell>,
    /// Dots of the versions that are new in it, and of those that were made and replaced on the way.
    pub made: SmallVec<[Dot; 1]>,
    /// Dots that the draft observed and replaced.
    pub superseded: SmallVec<[Dot; 2]>,
}

impl Changed {
    /// The difference, as other replicas are told it.
    pub fn change(&self) -> RowChange {
        let new = self
            .after
            .versions()
            .iter()
            .filter(|version| self.made.contains(&version.dot))
            .cloned()
            .collect();
        RowChange {
            new,
            superseded: self.superseded.clone(),
        }
    }

    /// Whether it ended shares of a counter, rather than going on with them.
    pub fn takes_sums(&self) -> bool {
        let goes_on = |name: Dot| {
            self.after
                .versions()
                .iter()
                .filter_map(share_of)
                .any(|(other, _)| other == name)
        };
        let taken = self
            .before
            .versions()
            .iter()
            .filter(|version| self.superseded.contains(&version.dot));
        taken.filter_map(share_of).any(|(name, _)| !goes_on(name))
    }

    /// Dots that were there before and still are: what the change saw and left.
    pub fn kept(&self) -> impl Iterator<Item = Dot> + '_ {
        self.before.dots().filter(|dot| self.after.holds(*dot))
    }
}

impl<'a> Draft<'a> {
    /// A draft without changes.
    pub fn new(
        row_source: &'a mut dyn RowSource,
        sealer: &'a Sealer,
        context: DraftContext,
    ) -> Self {
        Draft {
            row_source,
            sealer,
            scope: DraftScope::new(context),
            rows: WorkingSet::default(),
            has_read: false,
            names_unissued: false,
        }
    }

    pub fn scope(&self) -> &DraftScope {
        &self.scope
    }

    pub fn working_set(&self) -> &WorkingSet {
        &self.rows
    }

    /// Whether the command looked at a row before it decided what to do: everything but a plain SET does, and a PUT or
    /// DEL with a client's context, which says what it replaces.
    pub fn is_conditional(&self) -> bool {
        self.has_read
    }

    /// Whether a client's context named a dot of this actor that it has not given yet: rule 6 (amnesia).
    pub fn names_unissued(&self) -> bool {
        self.names_unissued
    }

    /// The context that a client gave back for `key`.
    pub fn open_context(&self, key: &[u8], text: &[u8]) -> Result<Context, ContextError> {
        Context::open(text, self.sealer, self.scope.context().region.db, key)
    }

    /// The context of having read `key` as the draft has it.
    pub fn seal(&mut self, key: &[u8]) -> Result<String, Fault> {
        self.has_read = true;
        let (sealer, db) = (self.sealer, self.scope.context().region.db);
        let more = !self.known(key)?.parts().is_empty();
        let clear = more.then(|| self.row_source.clock(&self.head_row(key)));
        Ok(Context {
            clear,
            ..Context::of(self.row(key)?.cell.versions())
        }
        .seal(sealer, db, key))
    }

    /// The database that it changes.
    pub fn db(&self) -> Db {
        self.scope.context().region.db
    }

    /// Wall time of the draft, in milliseconds since the epoch.
    pub fn now(&self) -> u64 {
        self.scope.context().moment.now
    }

    /// The settings of streams.
    pub fn stream_settings(&self) -> StreamSettings {
        self.row_source.stream_settings()
    }

    /// Has `OBJECT IDLETIME` or `OBJECT FREQ` go on from what another server knew of a key.
    pub fn restore_usage(&self, key: &[u8], idle_seconds: Option<u64>, frequency: Option<u8>) {
        let last_ms =
            idle_seconds.map(|seconds| self.now().saturating_sub(seconds.saturating_mul(1000)));
        self.row_source.restore_usage(
            self.db(),
            key,
            self.now(),
            KeyUsage {
                last_ms,
                frequency,
                backdated: true,
            },
        );
    }

    /// The dot of the next version that is written under `key`: what is named by it shares its name with nothing else.
    pub fn next_dot(&mut self, key: &[u8]) -> Result<Dot, Fault> {
        let DraftContext { actor, counter, .. } = self.editor().context_of(key)?;
        Ok(Dot::new(actor, counter + 1))
    }

    /// Whether `key` is there.
    pub fn exists(&mut self, key: &[u8]) -> Result<bool, Fault> {
        self.has_read = true;
        let now = self.now();
        let row = self.row(key)?;
        let text = Visible::of(row.cell.versions(), now).is_some();
        Ok(text || (row.more && self.kind(key)?.is_some()))
    }

    /// When `key` ends; none when it is absent.
    pub fn deadline(&mut self, key: &[u8]) -> Result<Option<Deadline>, Fault> {
        self.has_read = true;
        let now = self.now();
        let row = self.row(key)?;
        let text = Visible::of(row.cell.versions(), now).map(|visible| visible.deadline());
        if !row.more {
            return Ok(text);
        }
        let holds = self.holds(key)?;
        Ok(if holds.parts.is_empty() {
            text
        } else {
            Some(holds.ends)
        })
    }

    /// The cell of `key` as the draft has it.
    pub fn cell(&mut self, key: &[u8]) -> Result<Arc<Cell>, Fault> {
        self.has_read = true;
        Ok(self.row(key)?.cell.clone())
    }

    /// The cell of `key` as it is stored. Reading it does not make the command conditional.
    pub fn stored(&mut self, key: &[u8]) -> Result<Arc<Cell>, Fault> {
        let row = RowKey::head(self.db(), key);
        self.row_source.head(&row)
    }

    /// All that is visible of `key`.
    pub fn image(&mut self, key: &[u8]) -> Result<Option<Image>, Fault> {
        self.has_read = true;
        let now = self.now();
        let cell = self.row(key)?.cell.clone();
        Ok(Image::of(&*self.load_cell(cell)?, now))
    }

    /// Writes a string in place of all that is there.
    pub fn set(&mut self, key: &[u8], data: Bytes, ttl: Ttl) -> Result<(), Fault> {
        self.set_text(key, data.into(), ttl)
    }

    /// Like [`Draft::set`], for a text that is whole or open.
    pub fn set_text(&mut self, key: &[u8], data: Text, ttl: Ttl) -> Result<(), Fault> {
        self.has_read |= ttl == Ttl::Keep;
        let at = self.editor().locate(key)?;
        let carried = match (ttl, self.rows.at(at).more) {
            (_, false) => ttl,
            (ttl, true) => self.end_collections(key, ttl)?,
        };
        self.rows.edit(at, &mut self.scope).set(data, carried);
        Ok(())
    }

    /// Writes what a command made of the string that it read, as APPEND does: in place of that one,
    /// with its time to live. Siblings stay: nothing of them is in what is written, and a client
    /// may have been told that they are safe.
    pub fn amend(&mut self, key: &[u8], data: Bytes) -> Result<(), Fault> {
        self.amend_text(key, data.into())
    }

    fn amend_text(&mut self, key: &[u8], data: Text) -> Result<(), Fault> {
        self.has_read = true;
        if self.row(key)?.more {
            self.end_collections(key, Ttl::Keep)?;
        }
        self.edit(key)?.amend(data);
        Ok(())
    }

    /// Adds `by` to the integer at `key` (0 if absent) and answers the sum. Concurrent increments elsewhere all count.
    pub fn increment(&mut self, key: &[u8], by: i64) -> Result<i64, IncrError> {
        self.has_read = true;
        if self.row(key)?.more {
            self.begin(key, Kind::Text)?;
        }
        self.edit(key)?.increment(by)
    }

    /// Removes `key`; says whether it was there.
    pub fn remove(&mut self, key: &[u8]) -> Result<bool, Fault> {
        self.has_read = true;
        let mut row = self.edit(key)?;
        if row.row.more {
            return self.remove_all(key);
        }
        if row.visible().is_none() {
            return Ok(false);
        }
        row.clear_out();
        Ok(true)
    }

    /// Gives `key` a deadline, or takes it away; says whether the key is there.
    pub fn expire(&mut self, key: &[u8], deadline: Deadline) -> Result<bool, Fault> {
        self.has_read = true;
        if self.row(key)?.more {
            return self.expire_all(key, deadline);
        }
        let mut row = self.edit(key)?;
        if row.visible().is_none() {
            return Ok(false);
        }
        row.expire(deadline, None);
        Ok(true)
    }

    /// Writes an image in place of all that is there: its values become siblings here too.
    pub fn put_image(&mut self, key: &[u8], image: &Image) -> Result<(), Fault> {
        if self.row(key)?.more {
            self.end_collections(key, Ttl::Set(Deadline::Never))?;
        }
        self.edit(key)?.put_image(image);
        Ok(())
    }

    /// Writes a string in place of exactly what `context` names; the rest stay as siblings.
    pub fn put_with_context(
        &mut self,
        key: &[u8],
        data: Bytes,
        deadline: Deadline,
        context: &Context,
    ) -> Result<(), Fault> {
        self.check_issued(key, context)?;
        self.editor().clear_named(key, context)?;
        self.edit(key)?.put_with_context(data, deadline, context);
        Ok(())
    }

    /// Removes exactly what `context` names; says whether anything of the key is left to see.
    pub fn remove_with_context(&mut self, key: &[u8], context: &Context) -> Result<bool, Fault> {
        self.check_issued(key, context)?;
        self.editor().clear_named(key, context)?;
        let mut row = self.edit(key)?;
        row.remove_with_context(context);
        if row.row.more {
            return Ok(self.kind(key)?.is_some());
        }
        Ok(row.visible().is_some())
    }

    /// Removes what has expired under `key` (its deadline has passed); says whether there was anything. Of fields that ended by
    /// themselves only those go that `may`.
    pub fn reap(&mut self, key: &[u8], may: impl Fn(&Bytes) -> bool) -> Result<bool, Fault> {
        self.has_read = true;
        let mut row = self.edit(key)?;
        if row.row.more {
            return self.reap_collections(key, &may, super::key_reader::PAGE as u64);
        }
        let spent = |version: &Version| version.payload.is_tombstone();
        if row.row.cell.versions().iter().all(spent) || row.visible().is_some() {
            return Ok(false);
        }
        row.clear_out();
        Ok(true)
    }

    /// How many versions `key` would be left with: for the limit on siblings.
    pub fn siblings(&mut self, key: &[u8]) -> Result<usize, Fault> {
        Ok(self
            .row(key)?
            .cell
            .versions()
            .iter()
            .filter(|version| matches!(version.payload, Payload::Value(_)))
            .count())
    }

    /// What changed, and the last counter that was given.
    pub fn finish(self) -> (SmallVec<[Changed; 1]>, u64) {
        if invariant::is_checking() {
            self.rows
                .iter()
                .for_each(|row| row.check(self.scope.context()));
        }
        let changed = self.rows.into_rows().filter(Row::is_changed);
        (
            changed.map(Row::finish).collect(),
            self.scope.context().counter,
        )
    }

    fn row(&mut self, key: &[u8]) -> Result<&Row, Fault> {
        let at = self.editor().locate(key)?;
        Ok(self.rows.at(at))
    }

    fn edit(&mut self, key: &[u8]) -> Result<Edit<'_>, Fault> {
        let at = self.editor().locate(key)?;
        Ok(self.rows.edit(at, &mut self.scope))
    }

    /// Refuses a context that knows of this node what this node does not.
    fn check_issued(&mut self, key: &[u8], context: &Context) -> Result<(), Fault> {
        let DraftContext { actor, counter, .. } = self.editor().context_of(key)?;
        let shares = context
            .seen
            .iter()
            .map(|(share, counter, _)| Dot::new(share.actor, *counter));
        self.names_unissued |= context
            .clear
            .as_ref()
            .is_some_and(|clear| clear.highest(actor) > counter);
        self.names_unissued |= shares
            .chain(context.dots.iter().copied())
            .any(|dot| dot.actor == actor && dot.counter > counter);
        if self.names_unissued {
            Err(Fault::NoDots(UNISSUED))
        } else {
            Ok(())
        }
    }
}

/// Rows that are found faster by a walk.
const FEW: usize = 16;

impl Row {
    fn is_changed(&self) -> bool {
        !self.made.is_empty() || !self.superseded.is_empty()
    }

    /// Checks that the row's delta will make of other replicas' rows what the draft made of this one.
    fn check(&self, context: &DraftContext) {
        let DraftContext {
            actor,
            counter,
            forgot,
            ..
        } = *context;
        let is_issued = |dot: &Dot| dot.actor == actor && dot.counter <= counter;
        check!(
            self.made.iter().all(is_issued) && self.made.is_sorted_by(|a, b| a < b),
            "a draft at {actor}:{counter} made {:?}",
            self.made
        );
        for dot in self.before.dots().filter(|dot| !self.cell.holds(*dot)) {
            check!(
                self.superseded.contains(&dot),
                "{dot} left its row, and is not named as superseded"
            );
        }
        for dot in &self.superseded {
            check!(
                !self.cell.holds(*dot),
                "{dot} is named as superseded, and stays"
            );
            // See rule 8 (client contexts).
            check!(
                dot.actor != actor || is_issued(dot),
                "{dot} is superseded before it was issued"
            );
        }
        let versions = self.cell.versions().iter();
        for version in versions.filter(|version| !self.before.holds(version.dot)) {
            let dot = version.dot;
            check!(
                self.made.contains(&dot),
                "{dot} entered its row, and is not named as new"
            );
            // See rule 3 (counters).
            if let Some((share, _)) = share_of(version).filter(|(share, _)| *share != dot) {
                check!(
                    share.actor == actor && share.counter > forgot,
                    "{dot} extends share {share}, of which others may know more"
                );
            }
        }
    }

    fn finish(self) -> Changed {
        let Row {
            key,
            before,
            cell,
            made,
            superseded,
            ..
        } = self;
        Changed {
            row: key,
            before,
            after: strings::with_patches(cell),
            made,
            superseded,
        }
    }

    /// Takes out the versions that `replaced` names, and remembers their dots. What ended a collection stays: see
    /// [`Row::supersede_clears`].
    fn supersede(&mut self, replaced: impl Fn(&Version) -> bool) {
        let replaced = |version: &Version| {
            !matches!(version.payload, Payload::RangeTombstone(_)) && replaced(version)
        };
        let before = self.superseded.len();
        self.superseded.extend(
            self.cell
                .versions()
                .iter()
                .filter(|version| replaced(version))
                .map(|v| v.dot),
        );
        match self.superseded.len() - before {
            0 => {}
            // All of them: nothing of a cell that readers share need be copied.
            all if all == self.cell.versions().len() && self.cell.summary().is_none() => {
                self.cell = Arc::default()
            }
            _ => Arc::make_mut(&mut self.cell).retain(|version| !replaced(version)),
        }
    }

    /// Names dots as superseded that need not be here.
    fn mark_superseded(&mut self, dots: impl Iterator<Item = Dot>) {
        for dot in dots {
            if !self.superseded.contains(&dot) {
                self.superseded.push(dot);
            }
        }
    }
}

/// A row together with what gives its versions their dots.
struct Edit<'d> {
    row: &'d mut Row,
    context: &'d mut DraftContext,
    /// When the key of an element's row ends.
    key_ends: Deadline,
}

#[cfg(test)]
#[path = "draft_tests.rs"]
mod tests;
