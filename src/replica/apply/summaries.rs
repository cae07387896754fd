//! Updates the key summaries, index rows and rank counts of collections when their elements change.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{NonHeadRows, RowUpdate, RowUpdates, RowWriter};
use crate::cache::ranks::{RankUpdates, rank_updates_for_moved_row};
use crate::cache::row_cache::without_tombstoned_versions;
use crate::data_size::DataSize;
use crate::region::{RegionState, makes_siblings, row_hash};
use redynamo_base::kind::RowTag;
use redynamo_base::metrics;
use redynamo_causality::Cell;
use redynamo_model::rank::holds_element;
use redynamo_model::summarize::{added_tombstone_union, index_row_of, updated_key_summary};
use redynamo_model::{Fault, RowKey, RowSource, TouchedRow, reindex};
use redynamo_ring::slot::Token;

/// The updated head rows, the updated element and index rows, and the insertions and removals to
/// apply to the rank counts.
type SummarizedUpdates = (RowUpdates, NonHeadRows, RankUpdates);

impl RowWriter<'_> {
    /// Completes a change to collections with the rows derived from it. Returns each key's head row with its updated key summary,
    /// and the changed element and index rows. Adds the change in the elements' size to `size_change`.
    pub(super) fn add_summaries_and_index_rows(
        &self,
        state: &RegionState,
        updates: RowUpdates,
        size_change: &mut DataSize,
    ) -> Result<SummarizedUpdates, Fault> {
        let mut keys = KeyUpdates::default();
        for update in updates {
            let key = match keys.get_mut(&update.row) {
                Some(key) => key,
                None => {
                    let Some(row) = RowKey::head_of(&update.row) else {
                        continue;
                    };
                    let head = self.reader.locked_region_rows(state).read_row(&row)?;
                    keys.add(KeyUpdate {
                        row,
                        token: update.token,
                        before: head.clone(),
                        after: head,
                        touched: SmallVec::new(),
                    })
                }
            };
            match update.tag {
                RowTag::HEAD => (key.before, key.after) = (update.before, update.after),
                tag => key.touched.push(TouchedRow {
                    tag,
                    row: update.row,
                    before: update.before,
                    after: update.after,
                }),
            }
        }
        let mut heads = SmallVec::new();
        let mut others = SmallVec::new();
        let mut moved = RankUpdates::new();
        let ranked = !state.ranks.borrow().is_empty();
        for KeyUpdate {
            row,
            token,
            before,
            after,
            touched,
        } in keys.list
        {
            let hash = |row: &[u8], cell: &Cell| row_hash(self.hash_seed, row, cell);
            let clear = added_tombstone_union(&before, &after);
            let may_hide = state.clear.is_some()
                || before.needs_collection_cleanup()
                || after.needs_collection_cleanup();
            let summary = updated_key_summary(&before, &after, &touched, &state.clock, hash);
            let starts_empty = before.summary().is_none_or(|it| it.parts.is_empty())
                || clear.is_some() && summary.is_some();
            let mut summary = match summary {
                Some(summary) => summary,
                None => {
                    let mut heads = self.reader.locked_region_rows(state);
                    let index =
                        reindex::index_updates_for_key(&mut heads, &row, clear.as_ref(), &touched)?;
                    others.extend(index);
                    heads.recompute_summary(&row, &before, &after, &touched)?
                }
            };
            if ranked && clear.is_some() {
                state.ranks.borrow_mut().remove_counts_of_key(&row);
            }
            let cells = (&*before, &*after);
            others.extend(self.build_deleted_counter_total_rows(
                state,
                &row,
                cells,
                &touched,
                &mut summary,
            )?);
            summary.under = state.under;
            let after = Arc::new(after.with_summary(summary));
            for TouchedRow {
                tag,
                row: other,
                before,
                after,
            } in touched
            {
                if let Some(kind) = tag.kind().filter(|_| makes_siblings(&before, &after)) {
                    metrics::siblings_made(kind);
                }
                if may_hide {
                    let stored = self
                        .reader
                        .locked_region_rows(state)
                        .read_including_tombstoned(&other)?;
                    size_change.account_for_element_change(&other, &stored, &after);
                } else {
                    size_change.account_for_element_change(&other, &before, &after);
                }
                let shown = without_tombstoned_versions(after.clone(), clear.as_ref());
                let index = (
                    index_row_of(&row, tag, &other, &before),
                    index_row_of(&row, tag, &other, &shown),
                );
                if ranked {
                    let place = |cell: &Cell| holds_element(cell).then(|| other.clone());
                    moved.extend(rank_updates_for_moved_row(place(&before), place(&after)));
                    let place =
                        |index: &Option<(Bytes, Cell)>| index.as_ref().map(|(row, _)| row.clone());
                    moved.extend(rank_updates_for_moved_row(place(&index.0), place(&index.1)));
                }
                if index.0 != index.1 {
                    others.extend(index.0.map(|(row, _)| (row, Arc::default())));
                    others.extend(index.1.map(|(row, cell)| (row, Arc::new(cell))));
                }
                others.push((other, after));
            }
            heads.push(RowUpdate {
                row,
                token,
                tag: RowTag::HEAD,
                before,
                after,
                starts_empty,
            });
        }
        Ok((heads, others, moved))
    }
}

/// The changes to one key: its head row before and after, and its changed element rows.
struct KeyUpdate {
    row: Bytes,
    token: Token,
    before: Arc<Cell>,
    after: Arc<Cell>,
    touched: SmallVec<[TouchedRow; 1]>,
}

/// The keys that a change affects, in order of appearance. There is usually only one.
#[derive(Default)]
struct KeyUpdates {
    list: SmallVec<[KeyUpdate; 1]>,
    /// Maps a head row to its index in `list`. Filled only once there are several keys.
    places: BTreeMap<Bytes, usize>,
}

impl KeyUpdates {
    /// Returns the entry for the key that `row` belongs to, if it was already added.
    fn get_mut(&mut self, row: &Bytes) -> Option<&mut KeyUpdate> {
        let last = self.list.len().checked_sub(1)?;
        let at = if RowKey::belongs_to_key(row, &self.list.get(last)?.row) {
            last
        } else {
            *self.places.get(&RowKey::head_of(row)?)?
        };
        self.list.get_mut(at)
    }

    fn add(&mut self, key: KeyUpdate) -> &mut KeyUpdate {
        if self.list.len() == 1 {
            self.places
                .extend(self.list.first().map(|first| (first.row.clone(), 0)));
        }
        let at = self.list.len();
        if at > 0 {
            self.places.insert(key.row.clone(), at);
        }
        self.list.push(key);
        &mut self.list[at]
    }
}
