//! The visible state of a string key at a given time: its winning value, its counter increments and its expiry.

use bytes::Bytes;

use super::score;
use redynamo_base::num::{add_decimal, parse_i64};
use redynamo_causality::counter::{cancelled_by_versions, counter_share_of, net_total};
use redynamo_causality::decimal::Decimal;
use redynamo_causality::expiry::{
    Deadline, key_level_deadline, shares_expired_up_to_ms, value_deadline,
};
use redynamo_causality::{Cell, Payload, StringData, Value, Version};

/// The visible state of an existing key or element.
#[derive(Debug, Clone)]
pub struct VisibleRow<'a> {
    row: &'a [Version],
    now: u64,
    winner: Option<(&'a Version, &'a Value)>,
    shares: Option<i128>,
    /// The sum of the decimal shares, which `shares` excludes.
    decimals: Option<Decimal>,
}

impl<'a> VisibleRow<'a> {
    /// Evaluates a row's `versions` at `now` (milliseconds since the epoch). Returns `None` if the key is absent.
    pub fn from_versions(versions: &'a [Version], now: u64) -> Option<VisibleRow<'a>> {
        // Fast path: nearly every key has one value and no deadline.
        if let [only] = versions
            && let Payload::Value(value) = &only.payload
            && value.deadline.is_none()
        {
            return Some(VisibleRow {
                row: versions,
                now,
                winner: Some((only, value)),
                shares: None,
                decimals: None,
            });
        }
        let mut visible = VisibleRow {
            row: versions,
            now,
            winner: None,
            shares: None,
            decimals: None,
        };
        visible.winner = visible
            .values()
            .max_by_key(|(version, _)| (version.stamp, version.dot));
        let expired = shares_expired_up_to_ms(versions, now);
        let seen = cancelled_by_versions(versions.iter());
        let unexpired = versions.iter().filter(|it| Some(it.stamp.ms()) > expired);
        let is_decimal = |it: &&Version| it.payload.is_decimal_share();
        visible.shares = net_total(unexpired.clone().filter(|it| !is_decimal(it)), &seen);
        if versions.iter().any(|it| is_decimal(&it)) {
            visible.decimals = net_total(unexpired.filter(is_decimal), &seen).map(Decimal);
        }
        (visible.winner.is_some() || visible.shares.is_some() || visible.decimals.is_some())
            .then_some(visible)
    }

    /// Returns what a reader sees of `cell` at `now`, if anything.
    #[inline]
    pub(super) fn of(cell: &'a Cell, now: u64) -> Option<VisibleRow<'a>> {
        Self::from_versions(cell.versions(), now)
    }

    /// Returns the unexpired values in dot order. If there are several, they are siblings.
    pub fn values(&self) -> impl Iterator<Item = (&'a Version, &'a Value)> + use<'a> {
        let (row, now) = (self.row, self.now);
        row.iter()
            .filter_map(move |version| match &version.payload {
                Payload::Value(value)
                    if !value_deadline(version, value, row).is_write_expired(
                        version.stamp,
                        row,
                        now,
                    ) =>
                {
                    Some((version, value))
                }
                _ => None,
            })
    }

    /// Returns the value that a plain read sees: the highest stamp wins, then the highest dot. Returns `None` for a counter
    /// without a base value.
    pub(crate) fn winning_sibling(&self) -> Option<(&'a Version, &'a Value)> {
        self.winner
    }

    /// Returns all versions of the row, visible or not.
    pub fn versions(&self) -> &'a [Version] {
        self.row
    }

    /// Returns the sum of the live increments by integers, or `None` if there are none.
    pub fn sum_of_increments(&self) -> Option<i128> {
        self.shares
    }

    /// Returns the value that clients see: the winning sibling, plus any counter increments if it is a number. For a sorted set
    /// member whose score was incremented, returns the resulting score in its stored encoding.
    pub fn resolved_value(&self) -> StringData {
        let spelled = |number: i128| Bytes::from(number.to_string()).into();
        let of_score = || {
            let mut shares = self.row.iter().filter_map(counter_share_of);
            shares.any(|(_, share)| share.score().is_some())
        };
        match (self.winner, self.shares) {
            _ if self.decimals.is_some() => self.sum_as_float(),
            (_, Some(_)) if of_score() => score::to_stored_bytes(self.score()).into(),
            (Some((_, value)), None) => value.data.clone(),
            (None, shares) => spelled(shares.unwrap_or(0)),
            (Some((_, value)), Some(shares)) => match parse_i64(value.data.inline_bytes()) {
                Some(base) => spelled(shares.saturating_add(base.into())),
                None => self.sum_as_float(),
            },
        }
    }

    fn sum_as_float(&self) -> StringData {
        if let Some(sum) = self.decimal() {
            return sum.to_text().into();
        }
        // A concurrent SET wrote a very large number, or no number. Increments of the latter are ignored.
        let base = self
            .winner
            .map(|(_, value)| value.data.clone())
            .unwrap_or_default();
        let sum = add_decimal(base.inline_bytes(), &self.all_increments().to_text());
        sum.map_or(base, |sum| Bytes::from(sum).into())
    }

    fn all_increments(&self) -> Decimal {
        let integers = Decimal::from_integer(self.shares.unwrap_or(0));
        Decimal(
            integers
                .0
                .saturating_add(self.decimals.map_or(0, |it| it.0)),
        )
    }

    /// Returns the value in fixed point, if its base is a number that fits.
    pub(crate) fn decimal(&self) -> Option<Decimal> {
        let base = match self.winner {
            Some((_, value)) => Decimal::parse(value.data.inline_bytes())?.0,
            None => 0,
        };
        Some(Decimal(base.saturating_add(self.all_increments().0)))
    }

    /// Returns the value as an integer, without formatting it as a string first.
    pub(crate) fn integer(&self) -> Option<i64> {
        match (self.winner, self.shares) {
            _ if self.decimals.is_some() => self.decimal()?.to_integer(),
            (Some((_, value)), None) => parse_i64(value.data.inline_bytes()),
            (None, shares) => i64::try_from(shares.unwrap_or(0)).ok(),
            (Some((_, value)), Some(shares)) => match parse_i64(value.data.inline_bytes()) {
                Some(base) => i64::try_from(shares.saturating_add(base.into())).ok(),
                None => self.decimal()?.to_integer(),
            },
        }
    }

    /// Returns the expiry of the value that a plain read sees.
    #[inline]
    pub fn deadline(&self) -> Deadline {
        match self.winner {
            Some((version, value)) => self.deadline_of(version, value),
            None => key_level_deadline(self.row).unless_passed(self.now),
        }
    }

    /// Returns the expiry of one of the row's values.
    pub fn deadline_of(&self, version: &Version, value: &Value) -> Deadline {
        value_deadline(version, value, self.row).unless_passed(self.now)
    }
}
