//! Feeds for Redis replicas. These take commands, which are derived from a key's former rows and its present state. So such a feed
//! logs what each change has replaced, and only a row's first entry counts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::{BatchFeed, FORMER_ROW, FeedEntries, WHOLE_KEY, entries_of};
use crate::apply::KeyUpdate;
use crate::cache::row_cache::copy_and_decode_cell;
use crate::{Replica, view_of};
use redynamo_base::id::Region;
use redynamo_base::sort::set_of;
use redynamo_model::dirty::DirtyKey;
use redynamo_model::summarize::added_tombstones;
use redynamo_model::{ElementEdit, Fault, KeySet, RowKey, View};

/// The changed keys of a region, by head row.
pub type DirtyKeys = BTreeMap<Bytes, DirtyKey>;

/// Why the changed keys of a region are not known.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DirtyKeysError {
    #[error("the follower is too far behind: the changes buffered for it exceed the memory limit")]
    Overflow,
    #[error(transparent)]
    Fault(#[from] Fault),
}

impl FeedEntries {
    pub(super) fn of_former_elements(updates: &[KeyUpdate]) -> FeedEntries {
        let mut entries = FeedEntries::default();
        for key in updates {
            if added_tombstones(&key.before, &key.after).next().is_some() {
                entries.push(WHOLE_KEY, &key.head, |_| {});
            }
            for edit in key.edits().filter(ElementEdit::changes_versions) {
                if edit.before.has_value_above(usize::MAX) {
                    // The pages of the former value are freed before it could be compared.
                    entries.push(WHOLE_KEY, &key.head, |_| {});
                } else {
                    entries.push_named(FORMER_ROW, (&key.head, edit.name), |out| {
                        edit.before.put(out)
                    });
                }
            }
        }
        entries
    }

    /// Adds the head rows of all changed keys.
    pub(super) fn add_former_heads(&mut self, heads: &[KeyUpdate]) {
        for KeyUpdate {
            head: row, before, ..
        } in heads
        {
            match DirtyKey::new(before) {
                DirtyKey::Whole => self.push(WHOLE_KEY, row, |_| {}),
                DirtyKey::Rows { .. } => self.push(FORMER_ROW, row, |out| before.put_stored(out)),
            }
        }
    }

    /// Marks the keys of these rows, because Redis has no command that empties a part of a database.
    pub(super) fn of_whole_keys(rows: &[Bytes]) -> FeedEntries {
        let mut entries = FeedEntries::default();
        for head in rows.iter().filter(|it| RowKey::is_head(it)) {
            entries.push(WHOLE_KEY, head, |_| {});
        }
        entries
    }

    /// Returns the entries of these logs that count, so that a row takes memory once however often it changes.
    pub(super) fn compacted(logs: [&[u8]; 2]) -> FeedEntries {
        let all = || logs.into_iter().flat_map(entries_of);
        let whole = set_of(all().filter(|it| it.kind == WHOLE_KEY).map(|it| it.row));
        let (mut kept, mut seen) = (FeedEntries::default(), BTreeSet::new());
        for entry in all().filter(|it| it.kind == FORMER_ROW) {
            let is_sent_whole = RowKey::head_of(entry.row).is_none_or(|it| whole.contains(&it[..]));
            if !is_sent_whole && seen.insert(entry.row) {
                kept.push(FORMER_ROW, entry.row, |out| out.extend(entry.rest));
            }
        }
        for head in whole {
            kept.push(WHOLE_KEY, head, |_| {});
        }
        kept
    }

    fn changed_keys(&self) -> Result<DirtyKeys, Fault> {
        let mut keys = DirtyKeys::new();
        for entry in entries_of(&self.bytes).filter(|it| RowKey::is_head(it.row)) {
            let key = match (entry.kind, keys.get(entry.row)) {
                (WHOLE_KEY, None | Some(DirtyKey::Rows { .. })) => DirtyKey::Whole,
                (_, None) => DirtyKey::new(&copy_and_decode_cell(entry.rest)?),
                _ => continue,
            };
            keys.insert(Bytes::copy_from_slice(entry.row), key);
        }
        for entry in entries_of(&self.bytes).filter(|it| !RowKey::is_head(it.row)) {
            let key = RowKey::head_of(entry.row).and_then(|it| keys.get_mut(&it));
            if let Some(DirtyKey::Rows { kind, former, .. }) = key
                && RowKey::tag_and_element(entry.row).is_some_and(|it| it.0.kind() == Some(*kind))
                && !former.contains_key(entry.row)
            {
                let cell = Arc::new(copy_and_decode_cell(entry.rest)?);
                former.insert(Bytes::copy_from_slice(entry.row), cell);
            }
        }
        Ok(keys)
    }
}

impl BatchFeed {
    /// Returns the regions for which [`BatchFeed::take_changed_keys`] has work. That includes those which are in use: a step on a single
    /// node may have begun to commit before a cut, and have reached only some of their logs.
    pub fn changed_regions(&self, replica: &Replica) -> Vec<Region> {
        let has_changed = |region: &Region| {
            let locked = replica.regions.try_lock_existing(*region);
            if locked.is_none()
                || replica
                    .long_work_registry()
                    .holds_keys(*region, KeySet::all)
            {
                return true;
            }
            let log = self.logs.get(region).map(|it| it.lock());
            log.is_none_or(|log| log.entries.as_ref().is_none_or(|it| !it.bytes.is_empty()))
        };
        let existing = self
            .regions
            .iter()
            .filter(|it| replica.regions.exists(**it));
        Vec::from_iter(existing.copied().filter(has_changed))
    }

    /// Calls `read` under a region's lock, with the keys that have changed since the last call or the first cut. Blocks the thread.
    pub fn take_changed_keys(
        &mut self,
        replica: &Replica,
        (region, now): (Region, u64),
        read: impl FnOnce(&mut View, DirtyKeys) -> Result<(), Fault>,
    ) -> Result<(), DirtyKeysError> {
        let Some(mut state) = (replica.regions).lock_existing_for_keys(region, &KeySet::all)?
        else {
            return Ok(());
        };
        let is_new = !self.logs.contains_key(&region);
        let entries = match self.restart_log(region, &mut state) {
            Some(entries) => entries,
            None if is_new => {
                FeedEntries::of_whole_keys(&replica.reader().stored_row_keys(region)?)
            }
            None => return Err(DirtyKeysError::Overflow),
        };
        let keys = entries.changed_keys()?;
        Ok(replica.read_locked_region(&state, |rows| {
            read(&mut view_of(rows, &replica.sealer, region.db, now), keys)
        })?)
    }
}
