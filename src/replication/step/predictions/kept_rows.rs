//! The elements of hot collections, which a runner keeps from one round to the next. See rule 30 (kept rows).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::step::rows::fetched_key::FetchedKey;
use crate::step::rows::row_answers::{digest_of_elements, ends_of};
use redynamo_base::memory::HEADROOM;
use redynamo_causality::Cell;
use redynamo_model::ChangedKey;
use redynamo_model::summarize::index_row_of;
use redynamo_replica::Replica;

const MAX_KEPT_BYTES: usize = 16 << 20;
/// One key may take this fraction of them.
const SHARES: usize = 8;

/// The keys by head row, and their memory.
#[derive(Default)]
pub(crate) struct KeptKeys(Mutex<(BTreeMap<Bytes, KeptKey>, usize)>);

pub(crate) struct KeptKey {
    rows: FetchedKey,
    /// The digest of all elements, of which `rows` may have only some.
    digest: u128,
}

impl KeptKeys {
    pub(crate) fn take(&self, head: &Bytes) -> Option<KeptKey> {
        let (keys, bytes) = &mut *self.0.lock();
        keys.remove(head).inspect(|it| *bytes -= it.rows.memory())
    }

    pub(crate) fn put(&self, head: &Bytes, key: KeptKey) {
        let (keys, bytes) = &mut *self.0.lock();
        *bytes += key.rows.memory();
        *bytes -= keys
            .insert(Bytes::copy_from_slice(head), key)
            .map_or(0, |it| it.rows.memory());
        if *bytes > SHARES * max_key_bytes() {
            (*keys, *bytes) = Default::default();
        }
    }
}

pub(crate) fn max_key_bytes() -> usize {
    MAX_KEPT_BYTES.min(HEADROOM.limit() / 64) / SHARES
}

impl KeptKey {
    /// Applies a committed step's changes to the rows that it has read. Returns `None` if they cannot be kept.
    pub(crate) fn after_step(
        replica: &Replica,
        head: &Bytes,
        rows: FetchedKey,
        changes: &[ChangedKey],
    ) -> Option<KeptKey> {
        let mut digest = digest_of_elements(
            rows.row(head)
                .filter(|_| rows.memory() <= max_key_bytes())?,
        )?;
        let mut rows = rows.into_detached();
        let changed = changes.iter().find(|it| it.head == head);
        let is_unfit = |it: &Cell| it.has_large_value() || it.needs_collection_cleanup();
        if changed.is_some_and(|it| it.has_head_changed && is_unfit(&it.after)) {
            return None;
        }
        for edit in changed.into_iter().flat_map(ChangedKey::edits) {
            let (row, before, after) = (
                edit.row_key(head),
                edit.before.to_cell(),
                edit.after.to_cell(),
            );
            if is_unfit(&after) || rows.memory() > max_key_bytes() {
                return None;
            }
            digest ^= replica.row_hash(&row, &before) ^ replica.row_hash(&row, &after);
            if let Some((index, _)) = index_row_of(head, edit.tag, &row, &before) {
                rows.replace_row(index, Arc::default());
            }
            if let Some((index, cell)) = index_row_of(head, edit.tag, &row, &after) {
                rows.replace_row(index, Arc::new(cell));
            }
            rows.replace_row(row, Arc::new(after));
        }
        Some(KeptKey { rows, digest })
    }

    /// Returns the digest, if the rows include the `count` at each end that the coordinator would send.
    pub(crate) fn digest_if_ends_are_known(&self, head: &Bytes, count: usize) -> Option<u128> {
        let mut ends = self
            .rows
            .row(head)?
            .summary()?
            .parts
            .iter()
            .flat_map(|part| ends_of(head, part, count));
        let are_known = ends.all(|((from, to), descends, count)| {
            self.rows
                .read_page((&from, &to), descends, count)
                .is_some_and(|(rows, next)| rows.len() == count || next.is_none())
        });
        are_known.then_some(self.digest)
    }

    /// Returns the rows, if the `head` that the coordinator has sent under its lock shows that they are current.
    pub(crate) fn into_rows_if_current(self, head: &Cell) -> Option<FetchedKey> {
        (digest_of_elements(head) == Some(self.digest)).then_some(self.rows)
    }
}
