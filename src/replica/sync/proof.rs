//! Verifies that a pull missed no rows before the peer's clock is joined. After the join, a version
//! that is in that clock but not here counts as deleted, on all replicas.
//!
//! The check is independent of the comparison by [key ranges](super::range_digests). Each version that the peer had seen when the
//! pull began, and still holds, must be in the same local row, unless it was superseded locally meanwhile. A Merkle leaf whose
//! hash now equals the peer's needs no further check. For the other leaves, usually few, the peer lists its versions.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::AntiEntropy;
use redynamo_base::id::Region;
use redynamo_base::metrics;
use redynamo_causality::{Clock, Dot};
use redynamo_model::Fault;
use redynamo_storage::tree::LEAVES_PER_BRANCH;

/// The limits for one page of [`HeldVersions`]: at most `READ` rows are scanned, and at most `NAMED` are returned.
const MAX_SCANNED_ROWS: usize = if cfg!(test) { 16 } else { 1 << 15 };
const MAX_RETURNED_ROWS: usize = if cfg!(test) { 3 } else { 1 << 12 };

/// The versions that a pull should have delivered and that the peer still holds, as (row key, dots).
pub type ExpectedRows = Vec<(Bytes, Vec<Dot>)>;

/// One page of the versions that a peer holds and that a pull should have delivered.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeldVersions {
    /// Each row's key and the dots of its versions, sorted by row key.
    pub rows: ExpectedRows,
    /// The row key at which the next request must resume the search; `None` if the search is complete.
    pub next: Option<Bytes>,
    /// The region's incarnation after the rows were read. It reveals whether the region was dropped or reopened during the sync.
    pub incarnation: u64,
}

/// Counts the rows that anti-entropy failed to transfer.
#[derive(Default)]
pub(crate) struct MissedRows(AtomicU64);

impl AntiEntropy<'_> {
    /// Lists the local versions whose dots are in `expected_dots`, within the given Merkle leaves and starting at row `from`.
    pub fn list_versions_with_dots(
        &self,
        region: Region,
        leaves: &BTreeSet<u16>,
        from: &Bytes,
        expected_dots: &Clock,
    ) -> Result<HeldVersions, Fault> {
        let mut rows = ExpectedRows::new();
        let mut next = None;
        let mut left = MAX_SCANNED_ROWS;
        for leaf in leaves {
            let key_range = self.key_range_of_leaf(region, *leaf);
            if key_range.to <= *from {
                continue;
            }
            let range = (&from.max(&key_range.from)[..], &key_range.to[..]);
            next = self
                .reader
                .for_each_visible_row(region, range, left, |row, cell| {
                    if rows.len() >= MAX_RETURNED_ROWS {
                        return ControlFlow::Break(());
                    }
                    left = left.saturating_sub(1);
                    let dots: Vec<Dot> = cell
                        .dots()
                        .filter(|dot| expected_dots.contains(*dot))
                        .collect();
                    if !dots.is_empty() {
                        rows.push((Bytes::copy_from_slice(row), dots));
                    }
                    ControlFlow::Continue(())
                })?;
            if next.is_some() {
                break;
            }
        }
        // Read the region's incarnation last. If the region was dropped while its rows were being read, the requester then sees a
        // changed incarnation.
        Ok(HeldVersions {
            rows,
            next,
            incarnation: self.region_incarnation(region),
        })
    }

    /// Counts rows that a pull failed to transfer.
    pub fn record_rows_missed_by_pull(&self, rows: usize) {
        self.missed.0.fetch_add(rows as u64, Ordering::Relaxed);
        metrics::SYNC_MISSED_ROWS.add(rows as u64);
    }

    /// Returns how many rows anti-entropy pulls were found to have missed since the node started. In correct operation this is 0.
    pub fn rows_missed_by_pulls(&self) -> u64 {
        self.missed.0.load(Ordering::Relaxed)
    }

    /// Returns the Merkle leaves whose current local hash differs from the given peer hash.
    pub fn differing_leaves(&self, region: Region, leaves: &[(u16, u128)]) -> BTreeSet<u16> {
        let is_same = |(leaf, hash): &(u16, u128)| {
            let branch = usize::from(*leaf) / LEAVES_PER_BRANCH;
            let at = usize::from(*leaf) % LEAVES_PER_BRANCH;
            self.leaf_hashes(region, branch).get(at).unwrap_or(&0) == hash
        };
        let differing = leaves.iter().filter(|leaf| !is_same(leaf));
        differing.map(|(leaf, _)| *leaf).collect()
    }
}
