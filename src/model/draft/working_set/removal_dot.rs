//! Issues a dot for a deletion, so that a replica's clock shows whether it has applied the deletion.

use super::{Row, RowEditor};

impl RowEditor<'_> {
    /// If the draft only deletes from some row, issues an extra dot that stands for the deletion. No version has that dot, so it
    /// enters another clock only with the whole delta, or by a join (see rule 1 (clock join)). Call it after all edits.
    pub(crate) fn issue_dot_for_removals(&mut self) {
        let only_loses = |row: &&mut Row| row.made.is_empty() && !row.superseded.is_empty();
        if let Some(row) = self.set.rows.iter_mut().find(only_loses) {
            let dot = self.scope.issue_dot();
            row.made.push(dot);
            row.superseded.push(dot);
        }
    }
}
