//! Draws random keys, each with the same chance, for `RANDOMKEY`.
//!
//! Keys are spread evenly within a slot, but not over slots: all keys with one hashtag share theirs. A region is chosen by its count
//! of keys. Slots have no counts, so a large region is cut into **slices**, each of which takes the same hashes from every slot. A
//! random place in a random slice then stands for any key equally often, and one that turns out to be vacant is drawn again.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::RowReader;
use crate::region::{RegionState, token_span};
use redynamo_base::id::Region;
use redynamo_base::rng::Rng;
use redynamo_model::Fault;

/// A region with at most this many keys is one slice, because reading them costs less than a seek in each slot.
const MAX_UNSLICED_KEYS: u64 = 256;
/// The average number of keys in a slice.
const SLICE_KEYS: u64 = 48;
/// The number of places in a slice. Hardly any slice has more keys.
const SLICE_PLACES: u64 = 72;
const MAX_TRIES: usize = 8;

impl RowReader<'_> {
    /// Draws one of the `keys` stored keys of a region. Returns `None` if it meets none that exists at `now`. `locked_state` is
    /// the region's state, if the caller holds its lock. Blocks.
    pub fn draw_key(
        &self,
        (region, keys): (Region, u64),
        locked_state: Option<&RegionState>,
        rng: &mut Rng,
        now: u64,
    ) -> Result<Option<Bytes>, Fault> {
        let (first, width) = token_span(self.partitions, region.partition);
        let (runs, slices, places) = if keys <= MAX_UNSLICED_KEYS {
            (1, 1, keys.max(1))
        } else {
            let slots = self.partitions.slots(region.partition).len() as u64;
            (slots.max(1), keys.div_ceil(SLICE_KEYS), SLICE_PLACES)
        };
        let run_width = width / runs;
        let slice_width = run_width / slices;
        for _ in 0..MAX_TRIES {
            let start = first + rng.below(slices) * slice_width;
            let starts = (0..runs).map(|run| start + run * run_width);
            let slice = starts.map(|start| start..start + slice_width);
            let key = self.nth_key(region, locked_state, slice, rng.below(places), now)?;
            if key.is_some() {
                return Ok(key);
            }
        }
        Ok(None)
    }

    /// Returns the key that follows `skipped` others in these ranges of tokens.
    fn nth_key(
        &self,
        region: Region,
        locked_state: Option<&RegionState>,
        ranges: impl Iterator<Item = Range<u64>>,
        mut skipped: u64,
        now: u64,
    ) -> Result<Option<Bytes>, Fault> {
        let mut found = None;
        for tokens in ranges {
            self.walk_keys(region, locked_state, tokens, now, |_, key, kind| {
                if kind.is_some() {
                    let Some(left) = skipped.checked_sub(1) else {
                        found = Some(Bytes::copy_from_slice(key));
                        return ControlFlow::Break(());
                    };
                    skipped = left;
                }
                ControlFlow::Continue(())
            })?;
            if found.is_some() {
                break;
            }
        }
        Ok(found)
    }
}
