//! Scores of sorted sets in a draft.

use super::*;
use crate::score::{from_stored_bytes, normalize_zero, to_stored_bytes};
use redynamo_causality::Reached;
use redynamo_causality::score::{ScoreAfterIncrement, hash_dots_except};

impl Draft<'_> {
    /// Passes a member's score to `new_score_from` and writes the result, if any. Returns the previous score.
    pub fn update_score(
        &mut self,
        key: &[u8],
        name: &[u8],
        new_score_from: impl FnOnce(Option<f64>) -> Option<f64>,
    ) -> Result<Option<f64>, Fault> {
        let (mut editor, ttl) = (self.editor(), Ttl::Set(Deadline::Never));
        let target = editor.open_element(key, Kind::Zset.tag(), name)?;
        let Some(plain) = editor.plain_cell(&target) else {
            return Ok(editor.change_cell(&target, |edit| {
                let now = edit.visible().map(|visible| visible.score());
                if let Some(score) = new_score_from(now) {
                    edit.set(to_stored_bytes(score).into(), ttl);
                }
                now
            }));
        };
        let now = plain.map(|it| from_stored_bytes(it.value));
        if let Some(score) = new_score_from(now)
            && (editor.try_set_plain(&target, &normalize_zero(score).to_be_bytes(), false))
                .is_none()
        {
            editor.set_element(&target, to_stored_bytes(score), ttl, false);
        }
        Ok(now)
    }

    /// Adds `by` to a member's score (0 if absent), and returns the sum, or `None` if that is NaN. Concurrent increments on other
    /// nodes are preserved.
    pub fn increment_score(
        &mut self,
        key: &[u8],
        name: &[u8],
        by: f64,
    ) -> Result<Option<f64>, Fault> {
        let tag = Kind::Zset.tag();
        let is_long = long_member::member_if_long(&self.head_row_key(key), tag, name).is_some();
        self.editor()
            .change_element(key, tag, name, |edit| edit.increment_score(by, is_long))
    }
}

impl RowEdit<'_> {
    fn increment_score(&mut self, by: f64, is_long_member: bool) -> Option<f64> {
        let score = self.visible().map(|visible| visible.score());
        let sum = score.map_or(by, |score| score + by);
        if sum.is_nan() {
            return None;
        }
        // A counter share has no room for a long member, so its sum is written as a value.
        if is_long_member {
            self.set(to_stored_bytes(sum).into(), Ttl::Set(Deadline::Never));
            return Some(sum);
        }
        if score.is_none() {
            self.delete_content();
        }
        let until = expiry::latest_deadline(self.row.cell.versions());
        let (first, own) = self
            .supersede_own_counter_share(|it| it.score().is_some())
            .unzip();
        let own = own.map_or(by, |own| f64::from_bits(own as u64) + by);
        let reached = ScoreAfterIncrement {
            score: normalize_zero(sum).to_bits(),
            beside: hash_dots_except(self.row.cell.versions(), None),
        };
        let added = if own.is_nan() { by } else { own };
        let share = CounterShare {
            first,
            sum: added.to_bits().into(),
            reached: Some(Reached::Score(reached)),
        };
        self.write_expiring(until, Payload::Share(share));
        Some(sum)
    }
}
