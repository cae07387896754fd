//! Opens a replica: its identity, then clocks and [checkpoints](super::checkpoint), then a scan of the regions that have none.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::ReplicaOpenError::Damaged;
use super::Replica;
use super::cache::row_cache::{RowCache, copy_and_decode_cell};
use super::checkpoint::has_blob;
use super::checkpoint::region_notes::ReplayedClockLog;
use super::hints::Hints;
use super::identity::{Identity, StartupConditions};
use super::intake::WriteAcceptance;
use super::long_work::LongWorkRegistry;
use super::pages::{LargeValueStore, may_be_paged};
use super::policy_switch::FsyncPolicySwitch;
use super::read::break_if;
use super::region::{RegionState, merkle_leaf_of};
use super::region_table::RegionTable;
use super::stamps::HybridTimestampSource;
use super::terms::TermTable;
use redynamo_base::id::{ActorId, Db, Partition, Region};
use redynamo_causality::context::ContextSigner;
use redynamo_causality::{Cell, Clock, Stamp};
use redynamo_model::{Fault, RowKey, RowSource, SizeThresholds};
use redynamo_ring::partition::Partitions;
use redynamo_storage::{Committer, Space, Store, StoreError, SyncPolicy, replay_notes};

/// The startup scan checks the size of the expiry indexes after every this many rows.
const ROWS_UNTIL_SPILL: u64 = 1 << 16;

#[derive(Clone)]
pub struct Options {
    /// The number of client databases, 1 to 255.
    pub databases: u16,
    /// The division of hash slots into partitions.
    pub partitions: Partitions,
    /// The capacity of the row cache.
    pub cache_bytes: u64,
    /// The key and cluster id that authenticate clients' causal contexts.
    pub sealer: ContextSigner,
    /// The seed of the Merkle tree hashes; the same on all nodes of a cluster.
    pub hash_seed: u64,
    /// The actor id to use if the stored one cannot be reused. It must be random and differ at each start.
    pub fresh_actor: ActorId,
    /// Whether the cluster already knows this node, so that an empty store means data loss.
    pub returning: bool,
    /// A peer's timestamp advances the local hybrid clock only if it is at most this far ahead of the wall clock.
    pub max_skew_ms: u64,
    /// When commits are synced to disk.
    pub sync: SyncPolicy,
    /// The size thresholds at which values move into pages and blobs.
    pub text_sizes: SizeThresholds,
}

#[derive(Debug, thiserror::Error)]
pub enum ReplicaOpenError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The store has data in a database beyond the configured number of databases.
    #[error("database {0} holds keys: 'databases' must be at least {next}", next = u16::from(*.0) + 1)]
    Database(u8),
    /// Stored rows or clocks are invalid.
    #[error("the data directory is damaged: {0}")]
    Damaged(String),
}

impl From<Fault> for ReplicaOpenError {
    fn from(fault: Fault) -> Self {
        Damaged(fault.to_string())
    }
}

impl Replica {
    pub fn open(store: Arc<dyn Store>, options: Options) -> Result<Replica, ReplicaOpenError> {
        let partitions = options.partitions;
        let sizes = options.text_sizes;
        let has_rows = !store.range(Space::Data, &[], &[], 1)?.is_empty();
        let given = StartupConditions {
            fresh: options.fresh_actor,
            has_rows,
            returning: options.returning || store.damage().is_refilling(),
            synced: options.sync == SyncPolicy::Always,
        };
        let identity = Arc::new(Identity::open(store.clone(), given)?);
        if store.damage().has_lost_wal_tail() {
            tracing::warn!(
                "The last write in the journal cannot be read: this node catches up with the others first"
            );
            identity.switch_actor(options.fresh_actor, true)?;
        }
        // If the previous process was killed, its last commits may be readable but not yet on disk. Sync them now, since nothing
        // later would.
        store.sync()?;
        let committer = Committer::new(store.clone(), options.sync)?;
        let intake = Arc::new(WriteAcceptance::new(committer.clone()));
        let long_work = LongWorkRegistry::new(sizes.long_rows);
        let incarnation = options.fresh_actor.0.to_be_bytes();
        let first_id = xxh3_64_with_seed(&incarnation, committer.current_batch());
        let pages = LargeValueStore::new(store.clone(), committer.clone(), sizes, first_id);
        let pages = Arc::new(pages);
        let terms = Arc::new(TermTable::open(&*store, partitions, intake.clone())?);
        let replica = Replica {
            intents: super::IntentLog::open(
                store.clone(),
                terms.clone(),
                pages.clone(),
                intake.clone(),
            )?,
            partitions,
            sealer: options.sealer,
            hash_seed: options.hash_seed,
            regions: RegionTable::new(
                options.databases,
                partitions,
                identity.clone(),
                long_work.clone(),
                store.clone(),
            ),
            long_work,
            arrivals: super::RemoteWriteCounts::new(),
            pages,
            row_cache: RowCache::new(options.cache_bytes, committer.clone(), options.hash_seed),
            policy: FsyncPolicySwitch::new(identity.clone(), committer.clone()),
            stamps: HybridTimestampSource::new(options.max_skew_ms),
            terms,
            hints: Hints::open(store.clone(), partitions, intake.clone())?,
            pins: Default::default(),
            watches: super::Watches::new(partitions),
            observer: Default::default(),
            change_log: super::ChangeLog::open(&*store, intake.clone())?,
            missed: Default::default(),
            overgrown: Default::default(),
            checkpoint_progress: Default::default(),
            identity,
            intake,
            committer,
            store,
        };
        let notes = replica.replay_clock_log()?;
        replica.load_clocks(notes.clocks)?;
        for part in replica.intents.all().iter().flat_map(|it| it.parts()) {
            replica.check_region_valid(part.region)?;
            replica.evaluator().start_new_counter_shares(part.region);
        }
        let mut from = Bytes::new();
        for [first, end] in replica
            .checkpoints()
            .restore_checkpointed_ranges(notes.derived)?
        {
            if from < first {
                replica.derive_state_from_rows(&from, &first)?;
            }
            from = end;
        }
        replica.derive_state_from_rows(&from, &[])?;
        replica.pages.queue_garbage_at_startup()?;
        Ok(replica)
    }

    fn load_clocks(&self, logged_dots: BTreeMap<Region, Clock>) -> Result<(), ReplicaOpenError> {
        let mut states: BTreeMap<Region, RegionState> = BTreeMap::new();
        for (key, record) in self.store.range(Space::Clocks, b"R", b"S", usize::MAX)? {
            let region = region_of_record(&key).ok_or_else(|| {
                Damaged("the record of a version clock has an invalid database or partition".into())
            })?;
            self.check_region_valid(region)?;
            let state = RegionState::from_record(record)
                .map_err(|error| Damaged(format!("cannot read the clock of {region}: {error}")))?;
            states.insert(region, state);
        }
        for (region, clock) in logged_dots {
            let state = states.entry(region).or_default();
            state.noted = true;
            state.clock.join(&clock);
        }
        for (region, state) in states {
            self.install_region(region, state)?;
        }
        Ok(())
    }

    fn replay_clock_log(&self) -> Result<ReplayedClockLog, ReplicaOpenError> {
        let mut noted = ReplayedClockLog::default();
        let mut damage = None;
        replay_notes(&*self.store, |batch, notes| {
            if let Err(error) = noted.replay_batch(notes) {
                damage = Some(Damaged(format!(
                    "cannot read the metadata of batch {batch}: {error}"
                )));
            }
        })?;
        damage.map_or(Ok(noted), Err)
    }

    fn check_region_valid(&self, region: Region) -> Result<(), ReplicaOpenError> {
        if self.is_valid_region(region) {
            Ok(())
        } else if self.partitions.count() > region.partition.0 {
            Err(ReplicaOpenError::Database(region.db.0))
        } else {
            Err(Damaged(format!(
                "a clock is stored for {region}, which does not exist"
            )))
        }
    }

    fn install_region(&self, region: Region, state: RegionState) -> Result<(), ReplicaOpenError> {
        self.check_region_valid(region)?;
        if self.regions.install_if_absent(region, state) {
            Ok(())
        } else {
            Err(Damaged(format!("{region} was opened twice")))
        }
    }

    fn derive_state_from_rows(&self, from: &[u8], to: &[u8]) -> Result<(), ReplicaOpenError> {
        let mut fault = None;
        let (mut latest, mut rows) = (Stamp::default(), 0u64);
        self.store.visit(Space::Data, from, to, &mut |row, raw| {
            match self.add_row_to_derived_state(row, raw) {
                Ok(stamp) => {
                    (latest, rows) = (latest.max(stamp), rows + 1);
                    if rows.is_multiple_of(ROWS_UNTIL_SPILL) {
                        self.reclaimer()
                            .trim_expiry_indexes(self.row_cache.capacity());
                    }
                }
                Err(error) => fault = Some(error),
            }
            break_if(fault.is_some())
        })?;
        if let Some(fault) = fault {
            return Err(fault.into());
        }
        // Advance the hybrid clock past the latest stored timestamp, so that no timestamp repeats even if the wall clock was set
        // back.
        self.stamps.resume_after(latest);
        Ok(())
    }

    /// Adds a stored row to the Merkle tree and counts. Returns its latest timestamp.
    fn add_row_to_derived_state(&self, row: &[u8], raw: &[u8]) -> Result<Stamp, Fault> {
        let odd = || {
            Fault::Store("a stored row is outside the configured databases or partitions".into())
        };
        let token = RowKey::token_of(row).ok_or_else(odd)?;
        let region = RowKey::region_of(row, self.partitions)
            .filter(|region| self.is_valid_region(*region))
            .ok_or_else(odd)?;
        let row = Bytes::copy_from_slice(row);
        let cell = Arc::new(copy_and_decode_cell(raw)?);
        let mut state = self.regions.lock(region);
        if cell.has_large_value() {
            state.has_pages = true;
            let leaf = has_blob(&cell).then(|| merkle_leaf_of(self.partitions, token));
            state.blob_leaves.extend(leaf);
            self.pages.add_blob_references(&cell);
        }
        if raw.len() >= self.pages.size_thresholds().message && may_be_paged(&row) {
            self.overgrown.add(region, row.clone());
        }
        let latest = |cell: &Cell| {
            let stamps = cell.versions().iter().map(|version| version.stamp);
            stamps.max().unwrap_or_default()
        };
        if !RowKey::is_head(&row) {
            state.size.account_for_element(&row, &cell);
            return Ok(latest(&cell));
        }
        self.row_cache.preload_head(&row, &cell, raw);
        let visible = self.reader().locked_region_rows(&state).read_row(&row)?;
        self.row_writer()
            .add_head_to_derived_state(&mut state, &row, &visible);
        Ok(latest(&visible))
    }

    /// Durably records a clean shutdown. The committer must have stopped cleanly, and no dot may be issued afterwards.
    pub fn record_clean_shutdown(&self) -> Result<(), StoreError> {
        self.intake.close();
        match self.committer.failure() {
            None => self.identity.record_clean_shutdown(),
            Some(error) => Err(error),
        }
    }
}

fn region_of_record(key: &[u8]) -> Option<Region> {
    let [b'R', db, high, low] = *key else {
        return None;
    };
    Some(Region {
        db: Db(db),
        partition: Partition(u16::from_be_bytes([high, low])),
    })
}
