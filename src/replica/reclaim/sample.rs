//! Samples keys with their sizes, each with the same chance.
//!
//! Keys are spread evenly within a slot, but not over slots, so the sample takes the same range of hashes from every slot.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::Reclaimer;
use super::victims::RegionSize;
use crate::region::token_span;
use redynamo_base::id::Region;
use redynamo_base::kind::Kind;
use redynamo_model::key_reader::kind_of_head;
use redynamo_model::{Fault, RowKey};

impl Reclaimer<'_> {
    /// Calls `each` with the name, type and estimated bytes of about the fraction `share` of a region's keys. `offset`, from 0 to 1,
    /// chooses which. Blocks.
    pub fn sample_keys(
        &self,
        (region, size): (Region, &RegionSize),
        (share, offset): (f64, f64),
        now: u64,
        each: &mut dyn FnMut(Bytes, Kind, u64),
    ) -> Result<(), Fault> {
        let (first, width) = token_span(self.partitions, region.partition);
        let slots = self.partitions.slots(region.partition).len().max(1) as u64;
        let (runs, run_width) = if share < 1.0 {
            (slots, width / slots)
        } else {
            (1, width)
        };
        let taken = if share < 1.0 {
            (run_width as f64 * share) as u64
        } else {
            width
        };
        let skipped = (run_width.saturating_sub(taken) as f64 * offset) as u64;
        for run in 0..runs {
            let start = first + run * run_width + skipped;
            self.reader.walk_heads(
                region,
                start,
                start.saturating_add(taken),
                |token, key, head| {
                    if let Some(kind) = kind_of_head(head, now) {
                        let row = RowKey::head_with_token(region.db, token, &key);
                        each(key, kind, size.data.estimate_key_bytes(&row, head));
                    }
                    ControlFlow::Continue(())
                },
            )?;
        }
        Ok(())
    }
}
