//! Merges versions that another site has written into a draft, with their dots. See rule 35 (links).

use super::*;
use redynamo_base::codec::put_bytes;
use redynamo_base::kind::{RowRole, RowTag};
use redynamo_base::wire::wire;
use redynamo_causality::Clock;

/// Some of a batch's changes to one region.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiteChanges {
    /// The dots that the other site has seen. A version with such a dot is removed from a row that comes without it.
    pub clock: Clock,
    /// Whether the region has all changes up to `clock` after these, so that its remaining dots are dead.
    pub is_last: bool,
    /// The range tombstones of keys, by head row.
    pub tombstones: Vec<(Bytes, Clock)>,
    pub rows: Vec<(Bytes, Cell)>,
}

wire!(
    SiteChanges,
    |it, out| {
        it.clock.encode(out);
        it.is_last.encode(out);
        it.tombstones.encode(out);
        it.rows.len().encode(out);
        for (row, cell) in &it.rows {
            put_bytes(out, row);
            cell.put(out);
        }
    },
    |reader| SiteChanges {
        clock: Clock::decode(reader)?,
        is_last: bool::decode(reader)?,
        tombstones: Vec::decode(reader)?,
        rows: reader.list(|it| Ok((it.bytes()?, Cell::read(it)?)))?,
    }
);

/// Each site writes and removes its own range tombstones, since it alone knows when all its owners have seen them.
pub fn is_shared_between_sites(version: &Version) -> bool {
    !matches!(version.payload, Payload::RangeTombstone(_))
}

fn invalid_row() -> Fault {
    Fault::Store("the other site has sent an invalid row".into())
}

impl SiteChanges {
    /// Merges these changes to the region of `key`. Merging them again, or after later ones, has no effect.
    ///
    /// All merges into a region must name the same key. Otherwise the versions of one that is committed but not yet applied would
    /// count as dead.
    pub fn merge_into(&self, draft: &mut Draft, key: &[u8]) -> Result<(), Fault> {
        draft.has_read = true;
        let DraftContext {
            region,
            actor,
            counter,
            ..
        } = draft.draft_context_of_key(key)?;
        let head_at = draft.editor().find_or_load_head(key)?;
        // See rule 6 (amnesia).
        if self.clock.highest_counter(actor) > counter {
            draft.names_unissued = true;
            return Err(Fault::NoDots(UNISSUED_DOT_MESSAGE));
        }
        let seen = draft
            .row_source
            .region_clock(&draft.rows.key_at(head_at).head);
        for (head, tombstone) in &self.tombstones {
            let at = load_head_in(draft, region, head)?;
            draft.editor().hide_elements(at, tombstone)?;
        }
        for (row, theirs) in &self.rows {
            let is_valid = |it: &Version| self.clock.contains(it.dot);
            if theirs.has_large_value() || !theirs.versions().iter().all(is_valid) {
                return Err(invalid_row());
            }
            let head_at = load_head_in(draft, region, row)?;
            merge_row(draft, (head_at, row), theirs, (&seen, &self.clock))?;
        }
        let mut unseen = self.clock.without(&seen);
        if !unseen.is_empty() {
            // The key counts as written even without dead dots, since a new coordinator locks only written keys again.
            let head = draft.rows.key_mut(head_at);
            head.row.has_site_versions = true;
            if self.is_last {
                head.site_dots.iter().for_each(|it| unseen.join(it));
                head.site_dots = Some(Arc::new(unseen));
            }
        }
        Ok(())
    }
}

/// Loads the head row of the key that `row` belongs to. An invalid row must fail here: later, its step has committed.
fn load_head_in(draft: &mut Draft, region: Region, row: &Bytes) -> Result<usize, Fault> {
    let key = RowKey::decode(row.clone()).map_err(|_| invalid_row())?.key;
    let is_in_region = draft.scope.context().partitions.of_key(&key) == region.partition;
    let at = draft.editor().find_or_load_head(&key)?;
    (is_in_region && RowKey::belongs_to_key(row, &draft.rows.key_at(at).head))
        .then_some(at)
        .ok_or_else(invalid_row)
}

fn merge_row(
    draft: &mut Draft,
    (head_at, row): (usize, &Bytes),
    theirs: &Cell,
    (seen_here, seen_there): (&Clock, &Clock),
) -> Result<(), Fault> {
    let tag = RowKey::tag_and_element(row).filter(|it| it.0.role() != RowRole::Index);
    let (tag, name) = tag.ok_or_else(invalid_row)?;
    let element = match tag {
        RowTag::HEAD if RowKey::is_head(row) => None,
        _ => Some(draft.editor().find_or_load_element(head_at, tag, name)?),
    };
    let before = match element {
        Some(element) => draft.rows.shared_element(element),
        None => draft.rows.key_at(head_at).row.cell.clone(),
    };
    let is_gone = |it: &Version| {
        is_shared_between_sites(it) && seen_there.contains(it.dot) && !theirs.contains_dot(it.dot)
    };
    let is_new = |it: &&Version| {
        is_shared_between_sites(it) && !seen_here.contains(it.dot) && !before.contains_dot(it.dot)
    };
    let mut new = theirs.versions().iter().filter(is_new).peekable();
    if new.peek().is_none() && !before.versions().iter().any(is_gone) {
        return Ok(());
    }
    let merge = |edit: &mut RowEdit| {
        edit.row.supersede(is_gone);
        edit.row.has_site_versions = true;
        for version in new {
            // The cache keeps the cell of a head row, but copies the bytes of an element.
            let version = match element {
                None => version.detached_from_receive_buffer(),
                Some(_) => version.clone(),
            };
            Arc::make_mut(&mut edit.row.cell).insert(version);
        }
    };
    match element {
        None => merge(&mut draft.rows.edit(head_at, &mut draft.scope)),
        Some(element) => {
            let ((), former) = draft.rows.edit_element(element, &mut draft.scope, merge);
            draft.rows.key_mut(head_at).has_site_elements = true;
            draft.rows.count_change(element, former);
        }
    }
    Ok(())
}
