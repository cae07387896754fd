//! Issues a dot for a deletion, so that a replica's clock shows whether it has applied the deletion.

use super::RowEditor;

impl RowEditor<'_> {
    /// Issues an extra dot if some row only loses versions, so that a replica's clock shows whether it has applied the deletion.
    /// No version has that dot, so a replica learns it only from the whole delta or by merging a peer's clock (see rule 1 (clock
    /// join)). Call this after all edits.
    pub fn issue_dot_for_removals(&mut self) {
        for key in &mut self.set.keys {
            if key.row.made.is_empty() && !key.row.superseded.is_empty() {
                let dot = self.scope.issue_dot();
                key.row.made.push(dot);
                return key.row.superseded.push(dot);
            }
            if let Some(edits) = &mut key.elements
                && let Some(at) = edits.first_changed_without_dot()
            {
                return edits.add_unused_dots(at, [self.scope.issue_dot()].into_iter());
            }
        }
    }
}
