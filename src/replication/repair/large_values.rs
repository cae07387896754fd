//! Checking large values, and fetching damaged ones from other owners. Anti-entropy cannot: it compares dots, not bytes.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::sync::{AntiEntropyPuller, SyncError};
use crate::Replicator;
use crate::shared::large::LargeTransfers;
use crate::shared::throttle::WorkPriority;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::metrics;
use redynamo_base::sort::set_of;
use redynamo_model::Fault;
use redynamo_model::text::split_range;
use redynamo_peer::env::blocking;
use redynamo_replica::Replica;
use redynamo_storage::DamagedPart;

/// Which large values are checked for damage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueScrubScope {
    All,
    /// Only the values known to be damaged.
    Damaged,
}

/// Verifies large values, and replaces damaged ones with copies from peers.
#[derive(Clone, Copy)]
pub struct ValueScrubber<'a> {
    core: &'a Replicator,
    anti_entropy: &'a AntiEntropyPuller,
    transfers: &'a LargeTransfers,
}

impl<'a> ValueScrubber<'a> {
    pub(crate) fn new(
        core: &'a Arc<Replicator>,
        anti_entropy: &'a Arc<AntiEntropyPuller>,
        transfers: &'a Arc<LargeTransfers>,
    ) -> Self {
        ValueScrubber {
            core,
            anti_entropy,
            transfers,
        }
    }

    /// Verifies large values as background work, and replaces damaged ones. Returns the damaged items of which no peer had an
    /// intact copy; they stay registered as damaged.
    pub async fn verify_and_repair_values(
        self,
        scope: ValueScrubScope,
    ) -> Result<BTreeSet<DamagedPart>, Fault> {
        let damage = self.core.replica.known_damage();
        let mut met = set_of(damage.parts().into_keys());
        met.retain(|part| matches!(part, DamagedPart::Value(_)));
        // Read the intents before the rows, to which their blobs pass.
        let mut left = set_of(self.core.replica.intents().damaged_blobs());
        for region in self.core.replica.regions().collect::<Vec<_>>() {
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let found = self
                    .run_blocking(move |it| {
                        it.anti_entropy().find_rows_with_large_values(region, from)
                    })
                    .await?;
                self.record_bytes_and_throttle(found.bytes).await;
                for (row, parts) in found.rows {
                    let is_due = scope == ValueScrubScope::All || !parts.is_empty();
                    if is_due
                        && !self.is_intact(region, &row).await?
                        && !self.repair_from_peers(region, &row).await
                    {
                        left.extend(parts);
                    }
                }
                next = found.next;
            }
        }
        // Clear the damage records of values that were repaired, overwritten or deleted. Do so only after checking all rows,
        // since another row may still refer to the same damaged blob.
        met.difference(&left).for_each(|part| damage.forget(part));
        Ok(left)
    }

    /// Adds `bytes` to the metric of scrubbed bytes, and waits until the background throttle allows more reading.
    pub async fn record_bytes_and_throttle(self, bytes: usize) {
        if bytes > 0 {
            metrics::SCRUBBED_BYTES.add(bytes as u64);
            self.core
                .throttle
                .acquire_bytes(WorkPriority::Repair, bytes as u64)
                .await;
        }
    }

    async fn is_intact(self, region: Region, row: &Bytes) -> Result<bool, Fault> {
        let (row, damage) = (row.clone(), self.core.replica.known_damage());
        let mut is_intact = true;
        for text in self
            .run_blocking(move |it| it.anti_entropy().open_large_values(region, &row))
            .await?
        {
            for part in split_range(
                0..text.len(),
                self.core.replica.large_values().size_thresholds().part,
            ) {
                let (text, failed_reads) = (text.clone(), damage.failed_reads());
                match self.run_blocking(move |_| Ok(text.read(part)?)).await {
                    Ok(bytes) => self.record_bytes_and_throttle(bytes.len()).await,
                    Err(fault) if damage.failed_reads() == failed_reads => return Err(fault),
                    Err(_) => {
                        is_intact = false;
                        break;
                    }
                }
            }
        }
        Ok(is_intact)
    }

    /// Tries each live owner for an intact copy. Returns whether the row was repaired.
    async fn repair_from_peers(self, region: Region, row: &Bytes) -> bool {
        let peers = self.core.view.load().live_joint_peers(region);
        for peer in peers {
            match self.repair_from_peer(peer, region, row).await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(error) => {
                    tracing::debug!(%peer, %error, "could not fetch an intact copy of a damaged value")
                }
            }
        }
        false
    }

    async fn repair_from_peer(
        self,
        peer: NodeId,
        region: Region,
        row: &Bytes,
    ) -> Result<bool, SyncError> {
        let mut delta = self
            .anti_entropy
            .fetch_row_delta(peer, region, row, Vec::new())
            .await?;
        self.transfers
            .fetch_large_values((peer, region), &mut delta, true)
            .await?;
        let changes = delta.rows.into_iter();
        let copies: Vec<_> = changes.flat_map(|(_, change)| change.new).collect();
        let damaged = row.clone();
        let repair = move |it: &Replica| {
            it.anti_entropy()
                .try_repair_damaged_values(region, damaged, &copies)
        };
        if self.run_blocking(repair).await? {
            return Ok(true);
        }
        // The owners may have replaced the damaged version. Nothing else tells that to a node which only waits to drop the region.
        self.anti_entropy.sync_row(peer, region, row).await?;
        Ok(self.is_intact(region, row).await?)
    }

    async fn run_blocking<T: Send + 'static>(
        self,
        work: impl FnOnce(&Replica) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        self.core.replica.write_acceptance().check_operational()?;
        let replica = self.core.replica.clone();
        let done = blocking(&*self.core.env, move || work(&replica)).await;
        done.unwrap_or(Err(Fault::Stopped))
    }
}
