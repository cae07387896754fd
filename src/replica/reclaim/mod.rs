//! Reclaims space: finds expired keys, purges deleted rows, drops regions after handoff, and trims in-memory indexes.

pub(super) mod forget;
mod sample;
pub(super) mod shedding;
pub(super) mod sweep;
pub(super) mod tombstones;
pub(super) mod value_space;
pub(super) mod victims;

use std::sync::Arc;

use crate::apply::RowWriter;
use crate::change_log::ChangeLog;
use crate::observer::ObserverSlot;
use crate::region_table::RegionTable;
use crate::{LargeValueStore, Replica, RowReader, WriteAcceptance};
use redynamo_causality::context::ContextSigner;
use redynamo_ring::partition::Partitions;
use redynamo_storage::{Committer, Store};

/// Finds expired keys, purges hidden rows and frees memory. It issues no dots.
pub struct Reclaimer<'a> {
    reader: RowReader<'a>,
    apply_path: RowWriter<'a>,
    store: &'a dyn Store,
    committer: &'a Committer,
    partitions: Partitions,
    sealer: &'a ContextSigner,
    regions: &'a RegionTable,
    pages: &'a Arc<LargeValueStore>,
    intake: &'a WriteAcceptance,
    pins: &'a forget::Pins,
    observer: &'a ObserverSlot,
    change_log: &'a ChangeLog,
    overgrown: &'a value_space::OversizedRows,
}

impl Replica {
    #[inline]
    pub fn reclaimer(&self) -> Reclaimer<'_> {
        Reclaimer {
            reader: self.reader(),
            apply_path: self.row_writer(),
            store: &*self.store,
            committer: &self.committer,
            partitions: self.partitions,
            sealer: &self.sealer,
            regions: &self.regions,
            pages: &self.pages,
            intake: &self.intake,
            pins: &self.pins,
            observer: &self.observer,
            change_log: &self.change_log,
            overgrown: &self.overgrown,
        }
    }
}
