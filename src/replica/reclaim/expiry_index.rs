//! The expiry index.
//!
//! Orders a region's keys by deadline, so that expired keys are found without a scan.
//!
//! An entry is a time and a token, 16 bytes and about 30 with what the map takes, only for keys that have an end; made anew
//! when the region is opened, kept by the apply path. Names are not in it: a token leads to its row in the store as quickly
//! as a name would, and names would be most of the memory. An index in the store would cost every write with an end two
//! rows more, and every takeover of it would have to be as right as the rows are.

use std::collections::{BTreeMap, BTreeSet};

use crate::causality::expiry::{of_key, of_whole};
use crate::causality::{Cell, KeySummary};
use crate::model::Visible;
use crate::ring::slot::Token;

/// The deadlines of a region's keys, in order.
#[derive(Debug, Default)]
pub struct ExpiryIndex {
    /// How many keys of a token end at a time: two keys may share both.
    keys: BTreeMap<(u64, Token), u32>,
    sum: ExpirySum,
    /// Of a reservation: its moves, which only the region's index carries out.
    moves: Option<Vec<MovedDeadline>>,
}

/// A key's token, and its deadline before and after.
type MovedDeadline = (Token, Option<u64>, Option<u64>);

/// The number of expiring keys and the sum of their deadlines, for the mean TTL.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ExpirySum {
    /// Keys.
    pub keys: u64,
    /// Their times, in milliseconds since the epoch.
    pub ms: u128,
}

impl ExpiryIndex {
    /// An index that only collects moves, for [`ExpiryIndex::rejoin`].
    pub fn of_moves() -> ExpiryIndex {
        ExpiryIndex {
            moves: Some(Vec::new()),
            ..ExpiryIndex::default()
        }
    }

    /// Carries out the moves that `part` has collected.
    pub fn rejoin(&mut self, part: &ExpiryIndex) {
        for &(token, before, after) in part.moves.iter().flatten() {
            self.moved(token, before, after);
        }
    }

    /// Moves the deadline of a row of `token` from `before` to `after`, in milliseconds since the
    /// epoch.
    pub fn moved(&mut self, token: Token, before: Option<u64>, after: Option<u64>) {
        if before == after {
            return;
        }
        if let Some(moves) = &mut self.moves {
            return moves.push((token, before, after));
        }
        if let Some(end) = after {
            *self.keys.entry((end, token)).or_default() += 1;
            self.sum.keys += 1;
            self.sum.ms += u128::from(end);
        }
        if let Some(end) = before
            && let Some(keys) = self.keys.get_mut(&(end, token))
        {
            *keys = keys.saturating_sub(1);
            if *keys == 0 {
                self.keys.remove(&(end, token));
            }
            self.sum.keys = self.sum.keys.saturating_sub(1);
            self.sum.ms = self.sum.ms.saturating_sub(end.into());
        }
    }

    /// The number and sum of all deadlines.
    pub fn sum(&self) -> ExpirySum {
        self.sum
    }

    /// The earliest deadline.
    pub fn first(&self) -> Option<u64> {
        self.keys.first_key_value().map(|((end, _), _)| *end)
    }

    /// Tokens of keys that have ended at `now`: of the `limit` that ended first.
    pub fn due(&self, now: u64, limit: usize) -> BTreeSet<Token> {
        self.keys
            .keys()
            .take_while(|(end, _)| *end < now)
            .take(limit)
            .map(|(_, token)| *token)
            .collect()
    }
}

/// The deadline of a head row's key, or of its first expiring element; `None` if the key is absent
/// or never expires.
pub fn end_of(row: &Cell) -> Option<u64> {
    end_of_text(row)
        .into_iter()
        .chain(
            row.summary()
                .and_then(|summary| end_of_collections(row, summary)),
        )
        .min()
}

/// The deadline of a key's collections. Writes after a deadline are never hidden, so a collection
/// with such writes stays, together with its hidden rows.
fn end_of_collections(row: &Cell, summary: &KeySummary) -> Option<u64> {
    let there = || summary.parts.iter().filter(|part| part.is_there());
    let whole = of_whole(row.versions())
        .ms()
        .filter(|end| there().next().is_some() && there().all(|part| part.latest <= *end));
    let own = there()
        .filter(|part| part.ending > 0)
        .map(|part| part.next_end);
    whole.into_iter().chain(own).min()
}

fn end_of_text(row: &Cell) -> Option<u64> {
    let end = of_key(row.versions()).ms()?;
    // A version that is stamped after its end is never hidden.
    let ends =
        Visible::of(row.versions(), 0).is_some() && Visible::of(row.versions(), u64::MAX).is_none();
    ends.then_some(end)
}
