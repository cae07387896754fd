//! A dot for a write that removes, so that a replica's clock shows whether it has the removal.

use super::{Dot, Draft, Row};

impl Draft<'_> {
    /// If some row only loses versions, issues one more dot and supersedes it at once. No version has that dot, so it
    /// enters another clock only with the whole delta, or by a join (see rule 1 (clock join)). Call it last.
    pub fn issue_dot_for_removals(&mut self) {
        let only_loses = |row: &&mut Row| row.made.is_empty() && !row.superseded.is_empty();
        if let Some(row) = self.rows.iter_mut().find(only_loses) {
            self.context.counter += 1;
            let dot = Dot::new(self.context.actor, self.context.counter);
            row.made.push(dot);
            row.superseded.push(dot);
        }
    }
}
