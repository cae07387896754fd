//! Reclaims space: finds expired keys, purges deleted rows, drops regions after handoff, and trims in-memory indexes.

pub(super) mod forget;
pub(super) mod shedding;
pub(super) mod sweep;
pub(super) mod value_space;
pub(super) mod victims;

use std::sync::Arc;

use crate::causality::context::ContextSigner;
use crate::replica::apply::RowWriter;
use crate::replica::change_log::ChangeLog;
use crate::replica::observer::ObserverSlot;
use crate::replica::region_table::RegionTable;
use crate::replica::{LargeValueStore, Replica, RowReader, WriteAcceptance};
use crate::ring::partition::Partitions;
use crate::storage::{Committer, Store};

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
