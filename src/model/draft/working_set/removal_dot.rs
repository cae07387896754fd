//! Issues a dot for a deletion, so that a replica's clock shows whether it has applied the deletion.

use super::{Row, RowEditor};

impl RowEditor<'_> {
    /// Issues an extra dot if some row only loses versions, so that a replica's clock shows whether it has applied the deletion.
    /// No version has that dot, so a replica learns it only from the whole delta or by merging a peer's clock (see rule 1 (clock
    /// join)). Call this after all edits.
    pub fn issue_dot_for_removals(&mut self) {
        let only_loses = |row: &&mut Row| row.made.is_empty() && !row.superseded.is_empty();
        if let Some(row) = self.set.rows.iter_mut().find(only_loses) {
            let dot = self.scope.issue_dot();
            row.made.push(dot);
            row.superseded.push(dot);
        }
    }
}
