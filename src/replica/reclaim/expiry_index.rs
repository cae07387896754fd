//! The expiry index.
//!
//! Orders a region's keys by deadline, so that expired keys are found without a scan.
//!
//! An entry is a time and a token, 16 bytes and about 30 with what the map takes, only for keys that have an end; made anew
//! when the region is opened, kept by the apply path. Names are not in it: a token leads to its row in the store as quickly
//! as a name would, and names would be most of the memory. An index in the store would cost every write with an end two
//! rows more, and every takeover of it would have to be as right as the rows are.
//!
//! Where that takes too much memory, the latest entries are [spilled](ExpiryIndex::spill): of them only the earliest
//! deadline of each Merkle leaf is kept. When that comes, the leaf's rows are read, which finds what is due and the next
//! deadline. So keys that end soon stay exact, and the others cost nothing until their time.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::invariant::check;
use crate::causality::expiry::{of_key, of_whole};
use crate::causality::{Cell, KeySummary};
use crate::model::Visible;
use crate::ring::slot::Token;
use crate::storage::tree::LEAVES;

/// What an entry takes.
pub const DEADLINE_BYTES: u64 = 32;

/// The deadlines of a region's keys, in order.
#[derive(Debug, Default)]
pub struct ExpiryIndex {
    /// How many keys of a token end at a time: two keys may share both.
    keys: BTreeMap<(u64, Token), u32>,
    sum: ExpirySum,
    /// Of a reservation: its moves, which only the region's index carries out.
    moves: Option<Vec<MovedDeadline>>,
    spilled: Option<Box<Spilled>>,
}

/// What is known of the deadlines that have no entry.
#[derive(Debug)]
struct Spilled {
    /// For each leaf: none of them comes before this. It may be too early, since a key that goes leaves it as it is.
    earliest: [u64; LEAVES],
    /// No leaf's comes before this.
    first: u64,
    /// The leaf that is being read, and the token at which that goes on. Its `earliest` stands for the tokens before.
    visit: Option<(usize, u64)>,
}

impl Spilled {
    fn note(&mut self, leaf: usize, end: u64) {
        self.earliest[leaf] = self.earliest[leaf].min(end);
        self.first = self.first.min(end);
    }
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
            && (self.remove(end, token) || self.spilled.is_some())
        {
            check!(
                self.sum.keys > 0 && self.sum.ms >= end.into(),
                "a deadline leaves an index that has not counted it"
            );
            self.sum.keys = self.sum.keys.saturating_sub(1);
            self.sum.ms = self.sum.ms.saturating_sub(end.into());
        }
    }

    /// A spilled key may take the entry of another one with its token and deadline. Their leaf is due then, and has both.
    fn remove(&mut self, end: u64, token: Token) -> bool {
        let Some(keys) = self.keys.get_mut(&(end, token)) else {
            return false;
        };
        *keys = keys.saturating_sub(1);
        if *keys == 0 {
            self.keys.remove(&(end, token));
        }
        true
    }

    /// How many entries it has.
    pub fn entries(&self) -> usize {
        self.keys.len()
    }

    /// Spills all entries but the earliest `most`.
    pub fn spill(&mut self, most: usize, leaf_of: impl Fn(Token) -> usize) {
        while self.keys.len() > most
            && let Some(((end, token), _)) = self.keys.pop_last()
        {
            let spilled = self.spilled.get_or_insert_with(|| {
                Box::new(Spilled {
                    earliest: [u64::MAX; LEAVES],
                    first: u64::MAX,
                    visit: None,
                })
            });
            spilled.note(leaf_of(token), end);
        }
    }

    /// The leaves in which spilled keys may have ended at `now`: one that was read in part, then the longest due.
    pub fn due_leaves(&self, now: u64) -> Vec<usize> {
        let Some(spilled) = &self.spilled else {
            return Vec::new();
        };
        let visited = spilled.visit.map(|(leaf, _)| leaf);
        let is_due = |leaf: &usize| spilled.earliest[*leaf] < now && visited != Some(*leaf);
        let mut due: Vec<usize> = (0..LEAVES).filter(is_due).collect();
        due.sort_by_key(|leaf| spilled.earliest[*leaf]);
        visited.into_iter().chain(due).collect()
    }

    /// Some rows of a leaf are about to be read; answers the token to begin at, or one before the leaf.
    pub fn begin_visit(&mut self, leaf: usize) -> u64 {
        let Some(spilled) = &mut self.spilled else {
            return 0;
        };
        let begun = spilled.visit.get_or_insert_with(|| {
            spilled.earliest[leaf] = u64::MAX;
            (leaf, 0)
        });
        if begun.0 == leaf { begun.1 } else { 0 }
    }

    /// They were read: none ends before `earliest`, and the leaf goes on at the token `next`, if it does.
    pub fn end_visit(&mut self, leaf: usize, earliest: u64, next: Option<u64>) {
        let Some(spilled) = &mut self.spilled else {
            return;
        };
        spilled.note(leaf, earliest);
        if spilled.visit.is_some_and(|(visited, _)| visited == leaf) {
            spilled.visit = next.map(|next| (leaf, next));
        }
        spilled.first = spilled.earliest.iter().copied().min().unwrap_or(u64::MAX);
        if spilled.first == u64::MAX && spilled.visit.is_none() {
            self.spilled = None;
        }
    }

    /// The number and sum of all deadlines.
    pub fn sum(&self) -> ExpirySum {
        self.sum
    }

    /// The earliest deadline, or a time before it where entries were spilled.
    pub fn first(&self) -> Option<u64> {
        let exact = self.keys.first_key_value().map(|((end, _), _)| *end);
        let spilled = self
            .spilled
            .iter()
            .map(|it| it.visit.map_or(it.first, |_| 1));
        spilled.chain(exact).min()
    }

    /// Tokens of the entries in memory whose deadline lies in a period.
    pub fn within(&self, period: std::ops::Range<u64>) -> Vec<Token> {
        let from = self
            .keys
            .range((period.start.saturating_sub(1), Token::MAX)..);
        let within = from.take_while(|((end, _), _)| *end < period.end);
        within.map(|((_, token), _)| *token).collect()
    }

    /// Tokens of keys that have ended at `now`: of the `limit` entries that ended first.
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
