//! A replica's part in anti-entropy: snapshots, Merkle tree leaves, range digests and syncs in flight.

pub(super) mod applied;
pub(super) mod compare;
pub(super) mod damaged_values;
pub(super) mod in_flight;
pub(super) mod proof;
pub(super) mod pulling;
pub(super) mod range_digests;
pub(super) mod region_snapshot;
pub(super) mod weight;

use std::sync::Arc;

use crate::apply::RowWriter;
use crate::region_table::RegionTable;
use crate::{Identity, LargeValueStore, Replica, RowReader, WriteAcceptance};
use redynamo_ring::partition::Partitions;
use redynamo_storage::{Committer, Store};

/// Compares a replica's rows with those of a peer or a backup, and merges the differences.
pub struct AntiEntropy<'a> {
    reader: RowReader<'a>,
    apply_path: RowWriter<'a>,
    store: &'a dyn Store,
    committer: &'a Committer,
    partitions: Partitions,
    hash_seed: u64,
    regions: &'a RegionTable,
    pages: &'a Arc<LargeValueStore>,
    identity: &'a Identity,
    intake: &'a WriteAcceptance,
    missed: &'a proof::MissedRows,
}

impl Replica {
    pub fn anti_entropy(&self) -> AntiEntropy<'_> {
        AntiEntropy {
            reader: self.reader(),
            apply_path: self.row_writer(),
            store: &*self.store,
            committer: &self.committer,
            partitions: self.partitions,
            hash_seed: self.hash_seed,
            regions: &self.regions,
            pages: &self.pages,
            identity: &self.identity,
            intake: &self.intake,
            missed: &self.missed,
        }
    }
}
