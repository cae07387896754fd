//! What a flush must leave for the writes that it has not seen. See rule 2 (range tombstones).

use super::deadlines::deadline_for_survivors;
use super::*;
use crate::key_reader::kind_of_head;
use redynamo_base::kind::RowTag;

/// What `DEL` would leave of a row, and a range tombstone does not: the totals of its counter shares, and its deadline.
pub struct Remnant {
    row: Bytes,
    cancelled: CancelledIncrements,
    deadline: Option<Deadline>,
}

impl Remnant {
    /// Returns the remnant of a row that is about to be flushed. Most rows have none.
    pub fn of(row: &[u8], cell: &Cell, now: u64) -> Option<Remnant> {
        let cancelled = cancelled_by_replacing(cell.versions().iter());
        let deadline = deadline_for_survivors(cell, now);
        (!cancelled.is_empty() || deadline.is_some()).then(|| Remnant {
            row: Bytes::copy_from_slice(row),
            cancelled,
            deadline,
        })
    }

    fn write(&self, edit: &mut RowEdit) {
        edit.leave_counter_tombstone(edit.drop_own_deleted_counter_shares(self.cancelled.clone()));
        // A client may have written the key again since the flush.
        if let Some(deadline) = self.deadline
            && kind_of_head(&edit.row.cell, 0).is_none()
        {
            edit.inherit_deadline(deadline);
        }
    }

    /// Writes the remnant, after its row has been flushed.
    pub fn leave_in(&self, draft: &mut Draft) -> Result<(), Fault> {
        let Some((tag, element)) = RowKey::tag_and_element(&self.row) else {
            return Ok(());
        };
        let mut editor = draft.editor();
        let head_at = editor.find_or_load_head_of(&self.row)?;
        if tag != RowTag::HEAD {
            let element = editor.find_or_load_element(head_at, tag, element)?;
            editor.change_loaded(element, |edit| self.write(edit));
            return Ok(());
        }
        self.write(&mut draft.rows.edit(head_at, &mut draft.scope));
        Ok(())
    }
}
