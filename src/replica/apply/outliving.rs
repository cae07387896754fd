//! Keeps a key's summary exact about whether any element has outlived the key's deadline. See rule 10 (expiry).
//!
//! The expiry index and key listings read only the head row, and take a collection for alive if its latest write came after the
//! deadline. That time only rises, so without this a key whose last such element is removed would never expire.

use super::{KeyUpdate, RowWriter};
use crate::region::RegionState;
use redynamo_base::kind::{RowRole, RowTag};
use redynamo_causality::expiry::key_level_deadline;
use redynamo_causality::{Cell, CellRef, KeySummary};
use redynamo_model::{Fault, RowKey, VisibleRow};

impl RowWriter<'_> {
    /// Reads rows only if a collection has had a write after the deadline, and this change concerns such a write or the deadline.
    #[inline]
    pub(super) fn lower_latest_write_unless_outliving(
        &self,
        state: &RegionState,
        key: &KeyUpdate,
        summary: &mut KeySummary,
    ) -> Result<(), Fault> {
        let head = key.after.versions();
        let Some(cutoff) = key_level_deadline(head).expiry_cutoff_ms(head) else {
            return Ok(());
        };
        let has_late = |cell: CellRef| cell.writes().any(|(_, stamp)| stamp.ms() > cutoff);
        for part in summary.parts.iter_mut().filter(|it| it.latest > cutoff) {
            let outlives = |tag: RowTag, cell: &Cell| {
                let late = cell.versions().iter().filter(|it| it.stamp.ms() > cutoff);
                tag.kind() == Some(part.kind)
                    && tag.role() != RowRole::Index
                    && VisibleRow::from_versions(&Vec::from_iter(late.cloned()), 0).is_some()
            };
            let is_concerned = key.changes_head_versions()
                || key
                    .edits()
                    .any(|it| has_late(it.before) || has_late(it.after));
            if !is_concerned || key.edits().any(|it| outlives(it.tag, &it.after.to_cell())) {
                continue;
            }
            let has_outliving = self.reader.locked_region_rows(state).any_row_after_change(
                &key.head,
                (&key.before, &key.after),
                key.elements.as_deref(),
                |row, cell| RowKey::tag_and_element(row).is_some_and(|it| outlives(it.0, cell)),
            )?;
            if !has_outliving {
                part.latest = cutoff;
            }
        }
        Ok(())
    }
}
