//! The audit: [invariant checks](redynamo_base::invariant) that read stored rows back and compare them with the in-memory state.
//!
//! The audit finds a wrong count or digest soon after the change that caused it, long before a restart or anti-entropy would.
//! Each run reads a bounded number of rows from the least recently audited regions, and skips larger regions. It reads without a
//! lock and bypasses the row cache, so it does not affect commands.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::Replica;
use super::cache::row_cache::copy_and_decode_cell;
use super::region::{AuditStatus, KeyCounts, RegionState};
use super::row_hashes::row_hash;
use crate::read::row_bounds;
use redynamo_base::id::Region;
use redynamo_base::invariant::check;
use redynamo_base::kind::RowRole;
use redynamo_causality::{Cell, KeySummary, KindSummary};
use redynamo_model::summarize::{add_row_to_summary, index_row_of};
use redynamo_model::{Fault, RowKey};
use redynamo_storage::{CommitTicket, Space};

/// An audit run ends after this many rows, and skips any region that has more.
const MAX_AUDITED_ROWS: usize = 2_000;
/// Every this many bytes of a row count as one additional row towards [`MAX_AUDITED_ROWS`].
const BYTES_PER_ROW: usize = 4 << 10;

type Rows = Vec<(Bytes, Cell)>;

impl Replica {
    /// Checks the in-memory terms, and some of the regions changed since their last check, against the store.
    pub(super) fn audit_memory_against_store(&self) {
        let committed = self.committer.committed();
        self.terms
            .assert_grants_stored(&*self.store, self.partitions, committed);
        let due = |region| {
            let state = self.regions.try_lock_existing(region)?;
            let version =
                region_version_if_auditable(&state).filter(|(_, last)| *last <= committed)?;
            match state.audited {
                AuditStatus::Never => Some((None, region, version)),
                AuditStatus::At(before) if before != state.last => {
                    Some((Some(before), region, version))
                }
                AuditStatus::At(_) | AuditStatus::TooLarge => None,
            }
        };
        let mut due: Vec<_> = self.regions().filter_map(due).collect();
        due.sort_unstable();
        let mut read = 0;
        for (_, region, version) in due {
            // Ignore read errors: the commands that need these rows report them.
            let Ok(rows) = self.read_stored_rows(region, &mut read) else {
                return;
            };
            let state = self.regions.try_lock_existing(region);
            if let Some(mut state) =
                state.filter(|state| region_version_if_auditable(state) == Some(version))
            {
                state.audited = rows.map_or(AuditStatus::TooLarge, |rows| {
                    self.audit_region(&state, region, &rows);
                    AuditStatus::At(state.last)
                });
            }
            if read >= MAX_AUDITED_ROWS {
                return;
            }
        }
    }

    /// Returns a region's stored rows, or `None` if there are too many. Adds their number to `rows_read`.
    fn read_stored_rows(
        &self,
        region: Region,
        rows_read: &mut usize,
    ) -> Result<Option<Rows>, Fault> {
        let [from, to] = row_bounds(self.partitions, region);
        let (mut rows, mut weight) = (Vec::new(), 0);
        self.store.visit(Space::Data, &from, &to, &mut |row, raw| {
            weight += 1 + (row.len() + raw.len()) / BYTES_PER_ROW;
            if weight > MAX_AUDITED_ROWS {
                return ControlFlow::Break(());
            }
            rows.push(copy_and_decode_cell(raw).map(|cell| (Bytes::copy_from_slice(row), cell)));
            ControlFlow::Continue(())
        })?;
        *rows_read += weight.max(1);
        (weight <= MAX_AUDITED_ROWS)
            .then(|| rows.into_iter().collect())
            .transpose()
    }

    fn audit_region(&self, state: &RegionState, region: Region, rows: &[(Bytes, Cell)]) {
        let mut derived = RegionState::default();
        for (row, cell) in rows {
            for dot in cell.dots() {
                check!(
                    state.clock.contains(dot),
                    "version {dot} is stored in {region} but is missing from its clock"
                );
            }
            self.row_writer()
                .add_row_to_derived_state(&mut derived, row, cell);
        }
        // The in-memory counts and Merkle tree must match the stored rows. See rule 9 (digests).
        let counts = |state: &RegionState| KeyCounts {
            next_deadline: 0,
            ..state.key_counts()
        };
        let (counted, stored) = (counts(state), counts(&derived));
        check!(
            counted == stored,
            "the counters of {region} show {counted:?}, but storage holds {stored:?}"
        );
        check!(
            state.tombstones.agrees_with(&derived.tombstones),
            "the tombstones of {region} are miscounted"
        );
        check!(
            state.tree.root() == derived.tree.root(),
            "the Merkle tree of {region} does not match its rows"
        );
        check!(
            state.size == derived.size,
            "the counters of {region} show {:?}, but storage holds {:?}",
            state.size,
            derived.size
        );
        // The expiry index must match the stored deadlines. See rule 10 (expiry).
        check!(
            state.expiry_index.deadline_sum() == derived.expiry_index.deadline_sum(),
            "the expiry index of {region} does not match its rows"
        );
        for of_key in rows.chunk_by(|_, next| !RowKey::is_head(&next.0)) {
            self.audit_key(region, of_key);
        }
    }

    /// Checks a key's summary and index rows against its elements. Its head row comes first.
    fn audit_key(&self, region: Region, rows: &[(Bytes, Cell)]) {
        let Some(((head_row, head), others)) = rows.split_first() else {
            return;
        };
        let hides = head.tombstoned_dots();
        let mut stored = KeySummary::default();
        let (mut indexed, mut to_index) = (BTreeSet::new(), Vec::new());
        for (row, cell) in others {
            let mut cell = cell.clone();
            cell.retain(|version| !hides.as_ref().is_some_and(|it| it.contains(version.dot)));
            add_row_to_summary(&mut stored, row, &cell, |row, cell| {
                row_hash(self.hash_seed, row, cell)
            });
            match RowKey::tag_and_element(row) {
                Some((tag, _)) if tag.role() == RowRole::Index => {
                    indexed.extend((!cell.is_empty()).then_some(row))
                }
                Some((tag, _)) => to_index.extend(index_row_of(head_row, tag, row, &cell)),
                None => {}
            }
        }
        let counts = |summary: &KeySummary| -> Vec<_> {
            let of = |it: &KindSummary| {
                let counts = [it.rows, it.count, it.side, it.shares, it.ending];
                (it.kind, counts, it.digest)
            };
            let parts = summary.parts.iter().filter(|it| it.rows > 0);
            parts.map(of).collect()
        };
        let counted = head.summary().map(counts).unwrap_or_default();
        let stored = counts(&stored);
        check!(
            counted == stored,
            "the counters of a key in {region} show {counted:?}, but storage holds {stored:?}"
        );
        check!(
            to_index.iter().all(|(row, _)| indexed.contains(row)),
            "an element in {region} lacks its index row"
        );
    }
}

/// Returns a value that changes whenever a region's rows do. Returns `None` while the stored rows may legitimately differ from
/// the in-memory state: during a reservation, or while the region has a range tombstone.
fn region_version_if_auditable(state: &RegionState) -> Option<(u64, CommitTicket)> {
    (state.fence.is_none() && state.clear.is_none()).then_some((state.incarnation, state.last))
}
