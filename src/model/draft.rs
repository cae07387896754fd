//! A draft holds uncommitted row changes. It reads its own writes, is invisible to other commands until its delta commits, and is
//! discarded on error.
//!
//! A draft assigns a dot to each new version and records the versions that it replaces. A version that is created and replaced in
//! the same draft is not replicated. Its dot is sent as superseded, so that clocks have no gaps.
//!
//! Of each key it holds the head row, and one list of [`ElementEdits`].

mod collections;
mod copying;
mod deadlines;
mod decimals;
mod expired;
mod fencing;
mod key_changes;
mod key_list;
mod reading;
mod regions;
mod remnants;
mod row_edit;
mod score;
mod site_merge;
mod strings;
mod working_set;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

pub use self::collections::eager_counter_delete_max_rows;
pub use self::fencing::{Fencing, range_deletion_has_final_total};
use self::key_changes::KeyChanges;
pub(crate) use self::regions::DraftScope;
pub use self::remnants::Remnant;
pub use self::site_merge::{SiteChanges, is_shared_between_sites};
pub use self::working_set::KeyTransition;
pub(crate) use self::working_set::WorkingSet;
use super::DbSet;
use super::changed_keys::{ChangedKey, RegionChanges};
use super::delta::Delta;
use super::element_edits::ElementEdits;
use super::image::VisibleValues;
use super::key_reader::{KeyReader, KindSummaries};
use super::long_member;
use super::order;
use super::row::RowKey;
use super::text::ReadText;
use super::view::{Fault, KeyUsage, RowSource, UNISSUED_DOT_MESSAGE};
use super::visible::VisibleRow;
use redynamo_base::id::{ActorId, Db, Region};
use redynamo_base::invariant::{self, check};
use redynamo_base::kind::Kind;
use redynamo_base::type_settings::TypeSettings;
use redynamo_causality::context::{Context, ContextError, ContextSigner};
use redynamo_causality::counter::{
    CancelledIncrements, cancelled_by_replacing, cancelled_by_version, cancelled_by_versions,
    counter_share_of,
};
use redynamo_causality::expiry::{self, Deadline};
use redynamo_causality::{
    Cell, CellRef, Clock, CounterShare, Dot, Expiry, Moment, Payload, RowChange, Stamp, StringData,
    Value, Version,
};
use redynamo_ring::partition::Partitions;

/// The region, time and dot counter that a draft starts from.
#[derive(Debug, Clone, Copy)]
pub struct DraftContext {
    pub region: Region,
    /// The division of hash slots into partitions.
    pub partitions: Partitions,
    /// The current time, and the timestamp for the draft's writes.
    pub moment: Moment,
    /// The actor that issues the draft's dots.
    pub actor: ActorId,
    /// The last dot counter issued in the region. The draft continues from it.
    pub counter: u64,
    /// This node may have lost its own increments with dot counters up to this value. It must start a new counter share instead
    /// of adding to one that it had started by then: see rule 3 (counters).
    pub forgot: u64,
    pub backing: ReplicaBacking,
    pub fencing: Fencing,
    /// Enough members are out of reach that they may be writing the same keys through stand-ins.
    pub may_be_partitioned: bool,
}

impl DraftContext {
    /// Returns whether the write lacks the owners, so that others may be writing the same keys.
    #[inline]
    pub fn is_sloppy(&self) -> bool {
        self.backing != ReplicaBacking::Owners
    }

    /// Makes a write to a shared database expect the other site's, as on one side of a network partition.
    #[inline]
    fn adapt_if_among(&mut self, shared: &DbSet) {
        if shared.contains(self.region.db) {
            (self.backing, self.fencing) = (ReplicaBacking::TwoSites, Fencing::Unfenced);
        }
    }

    #[inline]
    fn issue_dot(&mut self) -> Dot {
        self.counter += 1;
        Dot::new(self.actor, self.counter)
    }

    /// Returns the stamp for a version that expires at `deadline`. It is capped at the deadline: stamps can run ahead of the wall
    /// clock, and a version stamped after its deadline would never expire.
    #[inline]
    fn stamp_capped_at(&self, deadline: Deadline) -> Stamp {
        let stamp = self.moment.stamp;
        (deadline.ms()).map_or(stamp, |ms| stamp.min(Stamp::first_in_ms(ms)))
    }

    /// Returns whether the write may be on either side of a network partition.
    #[inline]
    fn expects_merge(&self) -> bool {
        self.may_be_partitioned || self.is_sloppy()
    }
}

/// The replicas on which a write rests. See rule 26 (gaps).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaBacking {
    /// It reads a whole copy, and enough owners store it.
    Owners,
    /// It reads a whole copy, but stand-ins store it. Owners may receive it after later writes.
    StandIns,
    /// As with `StandIns`, and its copy may hold a write to a collection while it lacks earlier ones.
    PartialCopy,
    /// It has the owners of its site, but another site writes the same database. See rule 37 (shared databases).
    TwoSites,
}

/// What a write does to the time to live of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ttl {
    /// Replaces the time to live with a new deadline, or removes it.
    Set(Deadline),
    Keep,
}

/// Why an increment was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IncrError {
    /// The current value is not a 64-bit integer.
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

/// Uncommitted row changes in one region, or [in several](Draft::allow_any_region).
pub struct Draft<'a> {
    row_source: &'a mut dyn RowSource,
    sealer: &'a ContextSigner,
    scope: DraftScope,
    rows: WorkingSet,
    has_read: bool,
    names_unissued: bool,
}

/// A key loaded into the draft.
struct LoadedKey {
    head: Bytes,
    row: Row,
    /// Whether the key has or had a collection.
    more: bool,
    /// The state of the key's collections, if the draft has changed them.
    collections: Option<Box<Collections>>,
    elements: Option<Box<ElementEdits>>,
    /// The edits in the order of their rows, once the key has been scanned after a change.
    sorted: Option<Box<KeyChanges>>,
    /// The number of the last savepoint that saved this key, and the key's index in that savepoint.
    kept: Option<(u32, u32)>,
    /// Whether its elements have got versions of another site.
    has_site_elements: bool,
    site_dots: Option<Arc<Clock>>,
}

/// The original and current content of a head row, or of an element while it is edited as a whole cell.
struct Row {
    before: Arc<Cell>,
    cell: Arc<Cell>,
    made: SmallVec<Dot, 1>,
    superseded: SmallVec<Dot, 2>,
    has_site_versions: bool,
}

/// The state of a key's collections after the draft's changes.
#[derive(Clone)]
struct Collections {
    /// Whether the draft has deleted all stored rows with a range tombstone.
    cleared: bool,
    /// The current summary of each data type.
    parts: KindSummaries,
}

impl<'a> Draft<'a> {
    #[inline]
    pub fn new(
        row_source: &'a mut dyn RowSource,
        signer: &'a ContextSigner,
        context: DraftContext,
    ) -> Self {
        Draft {
            row_source,
            sealer: signer,
            scope: DraftScope::new(context),
            rows: WorkingSet::new(context.actor),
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

    /// Returns whether the command's effect depends on a row that it read. This is true of all writes except a plain `SET`, and a
    /// `DYNAMO.PUT` or `DYNAMO.DEL` with a context.
    pub fn depends_on_reads(&self) -> bool {
        self.has_read
    }

    /// Returns whether a client's context contained a dot of this node's actor that the node has no record of issuing. If so, the
    /// node may have lost writes: see rule 6 (amnesia).
    pub fn client_sent_unissued_dot(&self) -> bool {
        self.names_unissued
    }

    /// Verifies and decodes the causal context that a client sent for `key`.
    pub fn verify_causal_context(
        &self,
        key: &[u8],
        signed_hex: &[u8],
    ) -> Result<Context, ContextError> {
        Context::verify_and_decode(signed_hex, self.sealer, self.db(), key)
    }

    /// Returns a signed causal context for `key`, including the draft's changes.
    pub fn signed_causal_context(&mut self, key: &[u8]) -> Result<String, Fault> {
        self.has_read = true;
        let more = !self.head_with_summaries(key)?.kind_summaries().is_empty();
        let clear = more.then(|| self.row_source.region_clock(&self.head_row_key(key)));
        let context = Context::from_versions(self.load_key(key)?.row.cell.versions());
        Ok(Context { clear, ..context }.sign_and_encode(self.sealer, self.db(), key))
    }

    pub fn db(&self) -> Db {
        self.scope.context().region.db
    }

    /// Wall time of the draft, in milliseconds since the epoch.
    pub fn now(&self) -> u64 {
        self.scope.context().moment.now
    }

    pub fn type_settings(&self) -> TypeSettings {
        self.row_source.type_settings()
    }

    /// Sets a restored key's idle time or access frequency, as reported by `OBJECT IDLETIME` and `OBJECT FREQ`.
    pub fn restore_access_stats(
        &self,
        key: &[u8],
        idle_seconds: Option<u64>,
        frequency: Option<u8>,
    ) {
        let now = self.now();
        let usage = KeyUsage {
            last_ms: idle_seconds.map(|idle| now.saturating_sub(idle.saturating_mul(1000))),
            frequency,
            backdated: true,
            unknown_until_ms: 0,
        };
        self.row_source
            .set_key_access_stats(self.db(), key, now, usage);
    }

    /// Returns the state from which the draft writes the region of `key`.
    #[inline]
    pub fn draft_context_of_key(&mut self, key: &[u8]) -> Result<DraftContext, Fault> {
        self.editor().draft_context_for(key)
    }

    /// Returns the dot that the next write to `key` will get. Callers can derive unique element names from it.
    pub fn next_dot(&mut self, key: &[u8]) -> Result<Dot, Fault> {
        let DraftContext { actor, counter, .. } = self.draft_context_of_key(key)?;
        Ok(Dot::new(actor, counter + 1))
    }

    pub fn exists(&mut self, key: &[u8]) -> Result<bool, Fault> {
        self.has_read = true;
        let now = self.now();
        let loaded = self.load_key(key)?;
        let text = VisibleRow::of(&loaded.row.cell, now).is_some();
        Ok(text || (loaded.more && self.kind(key)?.is_some()))
    }

    /// Returns the expiry of `key`, or `None` if the key does not exist.
    pub fn deadline(&mut self, key: &[u8]) -> Result<Option<Deadline>, Fault> {
        self.has_read = true;
        let now = self.now();
        let loaded = self.load_key(key)?;
        let text = VisibleRow::of(&loaded.row.cell, now).map(|visible| visible.deadline());
        if !loaded.more {
            return Ok(text);
        }
        Ok(self.contents(key)?.collections_deadline().or(text))
    }

    /// Returns the cell of `key`, including the draft's changes.
    pub fn head_cell(&mut self, key: &[u8]) -> Result<Arc<Cell>, Fault> {
        self.has_read = true;
        Ok(self.load_key(key)?.row.cell.clone())
    }

    /// Returns the committed head row of `key`, ignoring the draft's changes. Unlike other reads, this does not make the command
    /// [conditional](Self::depends_on_reads).
    pub fn stored_head(&mut self, key: &[u8]) -> Result<Arc<Cell>, Fault> {
        let row = RowKey::head(self.db(), key);
        self.row_source.read_row(&row)
    }

    /// Returns the visible string values of `key` with their deadlines.
    pub fn string_siblings(&mut self, key: &[u8]) -> Result<Option<VisibleValues>, Fault> {
        self.has_read = true;
        let now = self.now();
        let cell = self.load_key(key)?.row.cell.clone();
        Ok(VisibleValues::from_cell(
            &*self.load_large_values(cell)?,
            now,
        ))
    }

    /// Replaces all content of `key` with a string.
    #[inline]
    pub fn set(&mut self, key: &[u8], data: Bytes, ttl: Ttl) -> Result<(), Fault> {
        self.set_string_data(key, data.into(), ttl)
    }

    /// Like [`Draft::set`], but also accepts a large value that is opened for reading.
    pub fn set_string_data(&mut self, key: &[u8], data: StringData, ttl: Ttl) -> Result<(), Fault> {
        self.has_read |= ttl == Ttl::Keep;
        let at = self.editor().find_or_load_head(key)?;
        let carried = match (ttl, self.rows.key_at(at).more) {
            (_, false) => ttl,
            (ttl, true) => self.delete_collections_carrying_ttl(key, ttl)?,
        };
        self.rows.edit(at, &mut self.scope).set(data, carried);
        Ok(())
    }

    /// Replaces the string that the command read with `data`, and keeps its time to live, as APPEND does. Its siblings are kept:
    /// they may be acknowledged writes, and `data` was not derived from them.
    pub fn replace_winning_value(&mut self, key: &[u8], data: StringData) -> Result<(), Fault> {
        self.has_read = true;
        if self.load_key(key)?.more {
            self.delete_collections_carrying_ttl(key, Ttl::Keep)?;
        }
        self.edit_head_row(key)?.replace_winning_value(data);
        Ok(())
    }

    /// Adds `by` to the integer at `key` (0 if absent), and returns the sum. Concurrent increments on other nodes are preserved.
    pub fn increment(&mut self, key: &[u8], by: i64) -> Result<i64, IncrError> {
        self.edit_counter(key)?.increment(by)
    }

    /// Prepares `key` for an increment. Any collection that it has must have expired.
    #[inline]
    fn edit_counter(&mut self, key: &[u8]) -> Result<RowEdit<'_>, Fault> {
        self.has_read = true;
        if self.load_key(key)?.more {
            self.open_key_for_write(key, Kind::Text)?;
            self.editor().delete_collections(key)?;
        }
        self.edit_head_row(key)
    }

    /// Removes `key`, and returns whether it existed.
    pub fn remove(&mut self, key: &[u8]) -> Result<bool, Fault> {
        self.has_read = true;
        if self.load_key(key)?.more {
            return self.remove_collection_key(key);
        }
        let mut row = self.edit_head_row(key)?;
        if row.visible().is_none() {
            return Ok(false);
        }
        row.remove();
        Ok(true)
    }

    /// Sets or removes the deadline of `key`, and returns whether the key exists.
    pub fn set_deadline(&mut self, key: &[u8], deadline: Deadline) -> Result<bool, Fault> {
        self.has_read = true;
        if self.load_key(key)?.more {
            return self.set_collection_key_deadline(key, deadline);
        }
        let mut row = self.edit_head_row(key)?;
        if row.visible().is_none() {
            return Ok(false);
        }
        row.set_deadline(deadline, None);
        Ok(true)
    }

    /// Replaces all content of `key` with `values`, preserving siblings.
    pub fn put_string_siblings(&mut self, key: &[u8], values: &VisibleValues) -> Result<(), Fault> {
        if self.load_key(key)?.more {
            self.delete_collections_carrying_ttl(key, Ttl::Set(Deadline::Never))?;
        }
        self.edit_head_row(key)?.put_visible_values(values);
        Ok(())
    }

    /// Writes a string that supersedes exactly the versions in `context`. Other versions remain as siblings.
    pub fn put_with_context(
        &mut self,
        key: &[u8],
        data: Bytes,
        deadline: Deadline,
        context: &Context,
    ) -> Result<(), Fault> {
        self.check_dots_issued(key, context)?;
        self.editor().delete_elements_covered_by(key, context)?;
        self.edit_head_row(key)?
            .put_with_context(data, deadline, context);
        Ok(())
    }

    /// Removes exactly the versions in `context`, and returns whether the key still exists.
    pub fn remove_with_context(&mut self, key: &[u8], context: &Context) -> Result<bool, Fault> {
        self.check_dots_issued(key, context)?;
        self.editor().delete_elements_covered_by(key, context)?;
        let more = self.load_key(key)?.more;
        let mut row = self.edit_head_row(key)?;
        row.remove_with_context(context);
        if more {
            return Ok(self.kind(key)?.is_some());
        }
        Ok(row.visible().is_some())
    }

    /// Deletes the expired data of `key`, and returns whether there was any. The predicate `should_delete_field` selects which
    /// expired hash fields to delete.
    pub fn delete_expired(
        &mut self,
        key: &[u8],
        should_delete_field: impl Fn(&Bytes) -> bool,
    ) -> Result<bool, Fault> {
        self.has_read = true;
        if self.load_key(key)?.more {
            return self.delete_expired_collections(
                key,
                &should_delete_field,
                super::key_reader::PAGE_ROWS as u64,
            );
        }
        let mut row = self.edit_head_row(key)?;
        let spent = |version: &Version| version.payload.is_tombstone();
        if row.row.versions().all(spent) || row.visible().is_some() {
            return Ok(false);
        }
        row.delete_content();
        Ok(true)
    }

    /// Returns the number of concurrent values of `key`, for enforcing the sibling limit.
    pub fn sibling_count(&mut self, key: &[u8]) -> Result<usize, Fault> {
        Ok(self.load_key(key)?.row.cell.value_versions().count())
    }

    /// Returns the changed keys and the last dot counter issued.
    pub fn into_changes_and_dot_counter(mut self) -> RegionChanges {
        // Use a plain loop, because an iterator chain would copy each key in memory more often.
        let mut changed = SmallVec::with_capacity(self.rows.len());
        for key in self.rows.drain() {
            if let Some(key) = key.into_changed(self.scope.context()) {
                changed.push(key);
            }
        }
        (changed, self.scope.context().counter)
    }

    fn load_key(&mut self, key: &[u8]) -> Result<&LoadedKey, Fault> {
        let at = self.editor().find_or_load_head(key)?;
        Ok(self.rows.key_at(at))
    }

    fn edit_head_row(&mut self, key: &[u8]) -> Result<RowEdit<'_>, Fault> {
        let at = self.editor().find_or_load_head(key)?;
        Ok(self.rows.edit(at, &mut self.scope))
    }

    /// Rejects a context that contains a dot which this actor has not issued yet.
    fn check_dots_issued(&mut self, key: &[u8], context: &Context) -> Result<(), Fault> {
        let DraftContext { actor, counter, .. } = self.draft_context_of_key(key)?;
        let Context { seen, clear, .. } = context;
        let shares = seen.iter().map(|(share, at, _)| Dot::new(share.actor, *at));
        self.names_unissued |= clear.iter().any(|it| it.highest_counter(actor) > counter);
        self.names_unissued |= shares
            .chain(context.dots.iter().copied())
            .any(|dot| dot.actor == actor && dot.counter > counter);
        if self.names_unissued {
            Err(Fault::NoDots(UNISSUED_DOT_MESSAGE))
        } else {
            Ok(())
        }
    }
}

impl LoadedKey {
    fn has_head_changed(&self) -> bool {
        self.row.is_changed() || self.site_dots.is_some()
    }

    fn is_changed(&self) -> bool {
        self.has_head_changed() || self.elements.as_ref().is_some_and(|it| it.has_changes())
    }

    #[inline(always)]
    fn into_changed(self, context: &DraftContext) -> Option<ChangedKey> {
        if invariant::is_checking() {
            self.assert_delta_reproduces_change(context);
        }
        let has_head_changed = self.has_head_changed();
        let elements = self.elements.and_then(ElementEdits::finish);
        (has_head_changed || elements.is_some()).then(|| ChangedKey {
            head: self.head,
            before: self.row.before,
            after: strings::edits_to_patches(self.row.cell),
            made: self.row.made,
            superseded: self.row.superseded,
            has_head_changed,
            site_dots: self.site_dots,
            elements,
        })
    }

    fn assert_delta_reproduces_change(&self, context: &DraftContext) {
        self.row.assert_delta_reproduces_change(context);
        for edit in self.elements.iter().flat_map(|it| it.iter()) {
            let is_made = |dot: &Dot| dot.actor == context.actor && !edit.before.contains_dot(*dot);
            let row = Row {
                before: Arc::new(edit.before.to_cell()),
                cell: Arc::new(edit.after.to_cell()),
                made: edit.after.dots().filter(is_made).collect(),
                superseded: edit.superseded().collect(),
                has_site_versions: self.has_site_elements,
            };
            row.assert_delta_reproduces_change(context);
        }
    }
}

impl Row {
    fn new(before: Arc<Cell>, cell: Arc<Cell>) -> Row {
        Row {
            before,
            cell,
            made: SmallVec::new(),
            superseded: SmallVec::new(),
            has_site_versions: false,
        }
    }

    fn is_changed(&self) -> bool {
        !self.made.is_empty() || !self.superseded.is_empty() || self.has_site_versions
    }

    fn versions(&self) -> std::slice::Iter<'_, Version> {
        self.cell.versions().iter()
    }

    /// Asserts that the row's delta reproduces the draft's change on other replicas.
    fn assert_delta_reproduces_change(&self, context: &DraftContext) {
        let DraftContext { actor, counter, .. } = *context;
        let is_issued = |dot: &Dot| dot.actor == actor && dot.counter <= counter;
        check!(
            self.made.iter().all(is_issued) && self.made.is_sorted_by(|a, b| a < b),
            "a pending write at {actor}:{counter} produced unexpected dots: {:?}",
            self.made
        );
        for dot in self
            .before
            .dots()
            .filter(|dot| !self.cell.contains_dot(*dot))
        {
            check!(
                self.superseded.contains(&dot),
                "version {dot} was removed from its row but is not marked as superseded"
            );
        }
        for dot in &self.superseded {
            check!(
                !self.cell.contains_dot(*dot),
                "version {dot} is marked as superseded but is still in its row"
            );
            // A client's context must not supersede a dot that is not issued yet. See rule 8 (client contexts).
            check!(
                dot.actor != actor || is_issued(dot),
                "version {dot} was superseded before it was issued"
            );
        }
        let versions = self.cell.versions().iter();
        let is_own = |it: &&Version| !self.has_site_versions && !self.before.contains_dot(it.dot);
        for version in versions.filter(is_own) {
            let dot = version.dot;
            check!(
                self.made.contains(&dot),
                "version {dot} was added to its row but is not marked as new"
            );
            // An actor may add only to its own counter share, and only if this node certainly has that share's latest sum. Adding
            // to an outdated sum would lose increments. See rule 3 (counters).
            if let Some((share, _)) = counter_share_of(version).filter(|(share, _)| *share != dot) {
                check!(
                    share.actor == actor && share.counter > context.forgot,
                    "version {dot} extends counter share {share}, which may be newer on other nodes"
                );
            }
        }
    }

    /// Removes the versions that match `should_supersede`, and records their dots as superseded. Range tombstones are kept: see
    /// [`Row::supersede_range_tombstones`].
    fn supersede(&mut self, should_supersede: impl Fn(&Version) -> bool) {
        let should_supersede = |version: &Version| {
            !matches!(version.payload, Payload::RangeTombstone(_)) && should_supersede(version)
        };
        let before = self.superseded.len();
        let going = self
            .cell
            .versions()
            .iter()
            .filter(|it| should_supersede(it));
        self.superseded.extend(going.map(|version| version.dot));
        match self.superseded.len() - before {
            0 => {}
            // All versions are removed, so avoid cloning a cell that readers share.
            all if all == self.cell.versions().len() && self.cell.summary().is_none() => {
                self.cell = Cell::shared_empty()
            }
            _ => Arc::make_mut(&mut self.cell).retain(|version| !should_supersede(version)),
        }
    }

    /// Records dots as superseded, even if this replica does not hold their versions.
    fn mark_superseded(&mut self, dots: impl Iterator<Item = Dot>) {
        for dot in dots {
            if !self.superseded.contains(&dot) {
                self.superseded.push(dot);
            }
        }
    }
}

/// A row being edited, with the context that issues dots for new versions.
struct RowEdit<'d> {
    row: &'d mut Row,
    context: &'d mut DraftContext,
    /// For an element row, the expiry of its key.
    key_ends: Deadline,
    /// The lowest stamp for new versions. For an element row, the passed deadline of its key may hide earlier ones.
    earliest: Stamp,
}

/// Returns whether `cell` holds a version of the counter share `share_id`.
fn has_counter_share(cell: &Cell, share_id: Dot) -> bool {
    let mut shares = cell.versions().iter().filter_map(counter_share_of);
    shares.any(|(other, _)| other == share_id)
}

#[cfg(test)]
#[path = "draft_tests.rs"]
mod tests;
