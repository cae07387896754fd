//! Increments by floats in a draft. See [`redynamo_causality::decimal`].

use super::working_set::RowEditor;
use super::*;
use redynamo_causality::Reached;
use redynamo_causality::decimal::Decimal;

impl Draft<'_> {
    /// Increments the number at `key` (0 if absent) so that it becomes `sum`. Concurrent increments on other nodes are preserved.
    pub fn increment_to(&mut self, key: &[u8], sum: Bytes) -> Result<(), Fault> {
        self.edit_counter(key)?.increment_to(sum);
        Ok(())
    }
}

impl RowEditor<'_> {
    /// Like [`Draft::increment_to`], for an element.
    pub fn increment_element_to(
        &mut self,
        key: &[u8],
        kind: Kind,
        name: &[u8],
        sum: Bytes,
    ) -> Result<(), Fault> {
        self.change_element(key, kind.tag(), name, |edit| edit.increment_to(sum))
    }
}

impl RowEdit<'_> {
    fn increment_to(&mut self, sum: Bytes) {
        let Some((by, result)) = self.decimal_increment(&sum) else {
            return self.replace_winning_value(sum.into());
        };
        match self.visible() {
            Some(_) => self.remove_passed_deadlines(),
            None => self.delete_content(),
        }
        let until = expiry::latest_deadline(self.row.cell.versions());
        self.secure_deadline(until);
        // Release 0.4.0 must find an expiry that names the share, and take the share for the latest value.
        let names_share = |it: &Expiry| it.generations.contains(&expiry::WHOLE_KEY);
        if until != Deadline::Never && !expiry::expiries(self.row.cell.versions()).any(names_share)
        {
            self.inherit_deadline(until);
        }
        let (first, own) = self
            .supersede_own_counter_share(CounterShare::is_decimal)
            .unzip();
        let latest = self.row.versions().map(|it| it.stamp.next()).max();
        let limit = Stamp::last_in_ms(until.min(self.key_ends).ms().unwrap_or(u64::MAX));
        self.earliest = self.earliest.max(latest.unwrap_or_default().min(limit));
        let share = CounterShare {
            first,
            sum: own.unwrap_or(0).saturating_add(by),
            reached: Some(Reached::Decimal(result)),
        };
        self.write_expiring(until, Payload::Share(share));
    }

    /// Returns the increment that leads to `sum`, and the result to store with it. Returns `None` if a number is too large.
    fn decimal_increment(&self, sum: &[u8]) -> Option<(i128, Decimal)> {
        let sum = Decimal::parse(sum)?;
        let Some(visible) = self.visible() else {
            return Some((sum.0, sum));
        };
        // Release 0.4.0 adds the integer shares to a value that is an integer.
        let added = i64::try_from(visible.sum_of_increments().unwrap_or(0)).ok()?;
        let result = match sum.to_integer() {
            Some(whole) => Decimal::from_integer(whole.checked_sub(added)?.into()),
            None => sum,
        };
        Some((sum.0.checked_sub(visible.decimal()?.0)?, result))
    }
}
