//! Notes: short records of how a batch changed the state of each region, stored in that batch.
//!
//! ```text
//! region            dots      the clock gained these dots; an empty list cancels the region's earlier dots
//! region | DERIVED  entries   the derived state changed
//! region | COVERED            a checkpoint in this batch includes the region's earlier entries
//! region | DEAD     clock     the clock gained these dots of another site
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use smallvec::SmallVec;

use super::CheckpointState;
use super::derived::{DerivedState, DerivedStateWriter};
use crate::region::RegionState;
use redynamo_base::codec::{Decoded, Reader};
use redynamo_base::id::Region;
use redynamo_causality::dot::{put_dots, read_dots};
use redynamo_causality::{Clock, Dot};
use redynamo_model::delta::{put_region, read_region};

/// Record type flags, stored in the two unused high bits of the partition number.
const DERIVED_FLAG: u16 = 1 << 15;
const CHECKPOINTED_FLAG: u16 = 1 << 14;
const DEAD_FLAGS: u16 = DERIVED_FLAG | CHECKPOINTED_FLAG;

/// Appends the dots that a region's clock gained, if there are any.
#[inline]
pub(crate) fn put_new_dots_log_entry(region: Region, gained: &[Dot], out: &mut Vec<u8>) {
    if !gained.is_empty() {
        put_region(region, out);
        put_dots(out, gained);
    }
}

pub(crate) fn dead_dots_log_entry(mut region: Region, dead: &Clock) -> Vec<u8> {
    let mut out = Vec::new();
    region.partition.0 |= DEAD_FLAGS;
    put_region(region, &mut out);
    dead.put(&mut out);
    out
}

/// Returns a log record that makes replay discard the dots logged earlier for a region.
pub(crate) fn discard_dots_log_entry(region: Region) -> Vec<u8> {
    let mut out = Vec::new();
    put_region(region, &mut out);
    put_dots(&mut out, &[]);
    out
}

/// Starts a log record of changes to a region's Merkle tree and counts. Returns `None` if the region has no checkpoint.
#[inline]
pub(crate) fn begin_derived_state_log_entry<'a>(
    state: &mut RegionState,
    mut region: Region,
    out: &'a mut Vec<u8>,
) -> Option<DerivedStateWriter<'a>> {
    if state.checkpoint == CheckpointState::Absent {
        return None;
    }
    state.checkpoint = CheckpointState::Behind;
    region.partition.0 |= DERIVED_FLAG;
    put_region(region, out);
    Some(DerivedStateWriter(out))
}

/// Returns a log record that marks a region's earlier changes as included in its checkpoint.
pub(super) fn checkpoint_marker_log_entry(mut region: Region) -> Vec<u8> {
    let mut out = Vec::new();
    region.partition.0 |= CHECKPOINTED_FLAG;
    put_region(region, &mut out);
    out
}

/// Each region's changes since its last checkpoint, replayed at startup.
#[derive(Default)]
pub(crate) struct ReplayedClockLog {
    pub(crate) clocks: BTreeMap<Region, Clock>,
    pub(crate) derived: BTreeMap<Region, DerivedState>,
}

impl ReplayedClockLog {
    /// Replays the region changes that one stored batch has logged.
    pub(crate) fn replay_batch(&mut self, raw: Bytes) -> Decoded<()> {
        let mut reader = Reader::new(raw);
        while reader.remaining() > 0 {
            let mut region = read_region(&mut reader)?;
            let flags = region.partition.0 & (DERIVED_FLAG | CHECKPOINTED_FLAG);
            region.partition.0 ^= flags;
            match flags {
                DERIVED_FLAG => self
                    .derived
                    .entry(region)
                    .or_default()
                    .replay_entries(&mut reader)?,
                CHECKPOINTED_FLAG => _ = self.derived.remove(&region),
                DEAD_FLAGS => self
                    .clocks
                    .entry(region)
                    .or_default()
                    .join(&Clock::read(&mut reader)?),
                _ => match read_dots::<SmallVec<Dot, 4>>(&mut reader)?[..] {
                    [] => _ = self.clocks.remove(&region),
                    [dot] => _ = self.clocks.entry(region).or_default().add(dot),
                    ref dots => self
                        .clocks
                        .entry(region)
                        .or_default()
                        .join(&dots.iter().copied().collect()),
                },
            }
        }
        Ok(())
    }
}
