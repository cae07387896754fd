//! Counts the collection elements received from other nodes. See rule 12 (late versions).
//!
//! A command that queries peers about a collection compares the key's count before and after. A change means that an element may
//! have arrived that the query did not cover, and that those peers may have deleted. Keys share a count only if they are in the
//! same hash slot, so writes to other partitions never change it.

use std::sync::atomic::{AtomicU32, Ordering};

use redynamo_model::RowKey;
use redynamo_ring::Token;

/// Collection elements received from peers are counted per group of keys. This many high bits of a key's token select its group:
/// the 14 bits of the hash slot, plus two.
const KEY_GROUP_BITS: u32 = 16;

pub struct RemoteWriteCounts(Box<[AtomicU32]>);

impl RemoteWriteCounts {
    pub(super) fn new() -> RemoteWriteCounts {
        let counts = (0..1 << KEY_GROUP_BITS).map(|_| AtomicU32::new(0));
        RemoteWriteCounts(counts.collect())
    }

    /// Records that a row received a version from another node. Call it with the key locked, before the version becomes readable.
    pub(super) fn record(&self, row: &[u8]) {
        if let Some(token) = RowKey::token_of(row).filter(|_| !RowKey::is_head(row)) {
            self.record_key(token);
        }
    }

    /// Like [`Self::record`], for any elements of a key.
    pub(super) fn record_key(&self, token: Token) {
        if let Some(count) = self.counter_of(token) {
            count.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Returns a number that changes whenever an element of one of these keys arrives from another node.
    pub fn count_for_keys(&self, keys: &[Token]) -> u32 {
        let counts = keys.iter().filter_map(|token| self.counter_of(*token));
        counts.fold(0, |sum, count| {
            sum.wrapping_add(count.load(Ordering::SeqCst))
        })
    }

    fn counter_of(&self, token: Token) -> Option<&AtomicU32> {
        let shift = Token::MAX.raw().ilog2() + 1 - KEY_GROUP_BITS;
        self.0.get((token.raw() >> shift) as usize)
    }
}
