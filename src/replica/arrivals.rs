//! Counts of the elements that came from other nodes (see rule 12 (late versions)).
//!
//! A command that has asked peers about a collection tells by them whether an element has arrived since, which these peers
//! may have seen removed. Keys share a count only within a slot, so changes in other partitions never move it.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::model::RowKey;
use crate::ring::Token;

/// A count is found by the upper bits of a token: those of its slot, and two more.
const BITS: u32 = 16;

/// The counts.
pub struct Arrivals(Box<[AtomicU32]>);

impl Arrivals {
    pub(super) fn new() -> Arrivals {
        Arrivals((0..1 << BITS).map(|_| AtomicU32::new(0)).collect())
    }

    /// A row gains a version from elsewhere. Call it while its key is held, before the version can be read.
    pub(super) fn note(&self, row: &[u8]) {
        if !RowKey::is_head(row)
            && let Some(count) = RowKey::token_of(row).and_then(|token| self.count(token))
        {
            count.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// A number that changes whenever an element of one of these keys arrives.
    pub fn mark(&self, keys: &[Token]) -> u32 {
        let counts = keys.iter().filter_map(|token| self.count(*token));
        counts.fold(0, |sum, count| {
            sum.wrapping_add(count.load(Ordering::SeqCst))
        })
    }

    fn count(&self, token: Token) -> Option<&AtomicU32> {
        let shift = Token::MAX.raw().ilog2() + 1 - BITS;
        self.0.get((token.raw() >> shift) as usize)
    }
}
