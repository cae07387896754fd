//! A simulated disk: an in-memory store with write latency, and a committer driven by tasks instead of threads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::element_claims::ElementClaims;
use super::env::SimEnv;
use super::oracle::Oracle;
use super::plant::{Plant, end_of, forget_counting};
use redynamo_base::codec::Reader;
use redynamo_base::rng::Rng;
use redynamo_causality::Cell;
use redynamo_model::RowKey;
use redynamo_model::row::next_row_key;
use redynamo_storage::StoredKey;
use redynamo_storage::edits::one_change_per_row;
use redynamo_storage::memory::DiskImage;
use redynamo_storage::pack::Packer;
use redynamo_storage::{
    Batch, Blobs, Change, Committer, Durability, Fingerprint, MemoryStore, RangeResult, Space,
    Store, StoreError, StoreUsage, SyncPolicy, Visitor,
};

/// The number of snapshots that a disk keeps for rollbacks.
const REMEMBERED: usize = 4;

/// A `(factor, allowance)` pair for detecting quadratic scans. The rows read in one simulated instant may not exceed factor × the
/// rows ever written + allowance.
const READ_AT_ONCE: (u64, u64) = (20, 10_000);

/// Counts rows read and written. Computation takes no simulated time, so only these counts reveal superlinear work.
#[derive(Default)]
struct Wear {
    written: u64,
    /// The time of the last read, and the number of rows read at that time.
    read: Option<(Instant, u64)>,
}

/// A simulated disk, which survives restarts of its node.
pub(crate) struct SimDisk {
    rows: MemoryStore,
    oracle: Arc<Mutex<Oracle>>,
    rng: Mutex<Rng>,
    plant: Option<Plant>,
    /// The first contents of the `MARK` file, which a deliberately injected bug returns instead of the current ones.
    first_mark: Mutex<Option<Bytes>>,
    /// Disk snapshots, oldest first, each with whether the node had declared that it syncs every acknowledged write.
    past: Mutex<VecDeque<(DiskImage, bool)>>,
    broken: AtomicBool,
    /// The rows were rolled back to a snapshot, but the `MARK` file, by which a node detects data loss, was not.
    torn: AtomicBool,
    wear: Mutex<Wear>,
}

impl SimDisk {
    pub(crate) fn new(oracle: Arc<Mutex<Oracle>>, rng: Rng, plant: Option<Plant>) -> Arc<SimDisk> {
        Arc::new(SimDisk {
            rows: MemoryStore::new(),
            oracle,
            rng: Mutex::new(rng),
            plant,
            first_mark: Mutex::default(),
            past: Mutex::default(),
            broken: AtomicBool::new(false),
            torn: AtomicBool::new(false),
            wear: Mutex::default(),
        })
    }

    /// Simulates a power failure: only a random prefix of the unsynced writes survives.
    pub(crate) fn cut_power(&self) {
        self.rows.crash(
            self.rng
                .lock()
                .below(self.rows.unsynced_batches() as u64 + 1) as usize,
        );
    }

    /// Saves a snapshot for rollbacks. `promises_synced` is whether the node declared that it syncs every acknowledged write.
    pub(crate) fn remember(&self, promises_synced: bool) {
        let mut past = self.past.lock();
        past.push_back((self.rows.snapshot(), promises_synced));
        if past.len() > REMEMBERED {
            past.pop_front();
        }
    }

    /// Restores a random disk snapshot; returns false if there is none. `with_mark` also restores the `MARK` file, by which a
    /// node detects data loss.
    ///
    /// A node cannot detect the rollback if `MARK` then states that all writes were synced. In that case the disk also gets a new
    /// fingerprint, as if its files had been copied. `promises_synced` is whether the current `MARK` states this.
    pub(crate) fn roll_back(&self, with_mark: bool, promises_synced: bool) -> bool {
        let mut past = self.past.lock();
        if past.is_empty() {
            return false;
        }
        let at = self.rng.lock().below(past.len() as u64) as usize;
        // Discard the snapshots taken after the restored one.
        past.truncate(at + 1);
        if let Some((state, promised_synced)) = past.back() {
            self.rows.restore(state, with_mark);
            if if with_mark {
                *promised_synced
            } else {
                promises_synced
            } {
                self.rows
                    .set_fingerprint(Fingerprint(self.rng.lock().next_u64().into()));
            }
        }
        self.rows.reboot();
        self.torn.store(!with_mark, Ordering::Relaxed);
        true
    }

    /// Returns and clears a flag that is set when a simulated rollback restores older rows but keeps the current `MARK` file.
    pub(crate) fn take_notice_of_rollback(&self) -> bool {
        self.torn.swap(false, Ordering::Relaxed)
    }

    /// Replaces the disk with an empty one.
    pub(crate) fn wipe(&self) {
        self.past.lock().clear();
        self.rows.wipe();
        self.rows.reboot();
    }

    /// Whether writes fail.
    pub(crate) fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    /// Sets whether writes fail.
    pub(crate) fn set_broken(&self, broken: bool) {
        self.broken.store(broken, Ordering::Relaxed);
    }

    /// Counts scanned rows, to detect endless scans. Reports a violation and returns false if too many are read without simulated
    /// time advancing.
    fn note_read(&self, rows: usize) -> bool {
        let (now, mut wear) = (Instant::now(), self.wear.lock());
        let before = wear.read.filter(|(at, _)| *at == now);
        let before = before.map_or(0, |(_, rows)| rows);
        let (read, written) = (before + rows as u64, wear.written);
        wear.read = Some((now, read));
        let most = READ_AT_ONCE.0 * written + READ_AT_ONCE.1;
        if before <= most && read > most {
            let why = format!("a node stood still over {read} rows, of {written} ever written");
            self.oracle.lock().violate(why);
        }
        read <= most
    }

    fn check_writable(&self) -> Result<(), StoreError> {
        if self.is_broken() {
            Err(StoreError::Failed("no space is left".into()))
        } else {
            Ok(())
        }
    }
}

impl Store for SimDisk {
    fn has_slow_lookups(&self) -> bool {
        // In turns, so that each run with a small cache has both ways of reading.
        self.wear.lock().written / 256 % 2 == 1
    }

    fn is_format_raised(&self) -> bool {
        // In turns, so that each run has steps as deltas too, and owners that turn lists into deltas.
        self.wear.lock().written / 256 % 5 != 4
    }

    fn get_key(&self, row: &[u8]) -> Result<Option<StoredKey>, StoreError> {
        const MAX_ROWS: usize = 40;
        let Some(head) = self.get(Space::Data, row)? else {
            return Ok(None);
        };
        let mut elements = None;
        // For half of the keys, so that each run has both ways of reading.
        if row.get(8).is_some_and(|token| token % 2 == 0) {
            let (from, to) = (next_row_key(row), RowKey::key_upper_bound(row));
            let rows = self.rows.range(Space::Data, &from, &to, MAX_ROWS)?;
            let mut packer = Packer::default();
            for (element, value) in &rows {
                packer.push(&element[row.len() - 1..], value);
            }
            // A larger key stands for one that is not packed, of which the store on disk reads only the head row.
            if rows.len() < MAX_ROWS {
                self.note_read(rows.len());
                elements = Some(packer.take().into());
            }
        }
        Ok(Some(StoredKey { head, elements }))
    }

    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let planted = self
            .first_mark
            .lock()
            .as_ref()
            .and_then(|mark| end_of(space, key, mark));
        planted.map_or_else(|| self.rows.get(space, key), |row| Ok(Some(row)))
    }

    fn visit(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<(), StoreError> {
        self.rows.visit(space, from, to, visit)
    }

    fn range(&self, space: Space, from: &[u8], to: &[u8], limit: usize) -> RangeResult {
        let rows = self.rows.range(space, from, to, limit)?;
        if self.plant == Some(Plant::RowsSoughtFromTheFirst) {
            for count in 1..rows.len() {
                if !self.note_read(self.rows.range(space, from, to, count)?.len()) {
                    break;
                }
            }
        }
        self.note_read(rows.len());
        Ok(rows)
    }

    fn range_back(&self, space: Space, from: &[u8], to: &[u8], limit: usize) -> RangeResult {
        let rows = self.rows.range_back(space, from, to, limit)?;
        self.note_read(rows.len());
        Ok(rows)
    }

    fn write(&self, mut batch: Batch, mut durability: Durability) -> Result<(), StoreError> {
        let rows = one_change_per_row(batch.clone());
        self.oracle.lock().sees_batch(&rows, None);
        self.wear.lock().written += rows.len() as u64;
        let is_paged = |change: &&Change| {
            let cell = change
                .value
                .clone()
                .map(|raw| Cell::read(&mut Reader::new(raw)));
            change.space == Space::Data
                && cell.is_some_and(|cell| cell.is_ok_and(|it| it.has_large_value()))
        };
        // A later edit list of the batch may replace a row and free its pages. The batch is atomic, so only the last one counts.
        let is_last = |(at, row): &(usize, &Change)| {
            let mut later = rows[at + 1..].iter();
            later.all(|it| (it.space, &it.key) != (row.space, &row.key))
        };
        let paged = rows.iter().enumerate().filter(|it| is_paged(&it.1));
        let paged: Batch = paged.filter(is_last).map(|it| it.1.clone()).collect();
        let claims = ElementClaims::of(&batch);
        if let Some(plant) = self.plant {
            batch = rows;
            plant.on_batch(&mut batch, self.rng.lock().next_u64());
            if plant == Plant::DiskLies {
                durability = Durability::Buffered;
            }
        }
        if self.is_broken() {
            // A failed write may still have reached the disk.
            if self.rng.lock().chance(0.3) {
                self.rows.write(batch, durability)?;
            }
            return self.check_writable();
        }
        self.rows.write(batch, durability)?;
        self.oracle.lock().sees_batch(&paged, Some(&self.rows));
        if let Some(why) = claims
            .first_false_one(&self.rows)
            .filter(|_| self.plant.is_none())
        {
            self.oracle.lock().violate(why);
        }
        Ok(())
    }

    fn blobs(&self) -> Arc<dyn Blobs> {
        self.rows.blobs()
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.check_writable()?;
        if self.plant == Some(Plant::DiskLies) {
            Ok(())
        } else {
            self.rows.sync()
        }
    }

    fn mark(&self) -> Result<Option<Bytes>, StoreError> {
        self.first_mark
            .lock()
            .clone()
            .map_or_else(|| self.rows.mark(), |mark| Ok(Some(mark)))
    }

    fn set_mark(&self, value: &[u8]) -> Result<(), StoreError> {
        self.check_writable()?;
        if self.plant == Some(Plant::DotsReused) {
            self.first_mark
                .lock()
                .get_or_insert_with(|| forget_counting(value));
        }
        self.rows.set_mark(value)
    }

    fn fingerprint(&self) -> Fingerprint {
        self.rows.fingerprint()
    }

    fn boot_id(&self) -> u128 {
        if self.plant == Some(Plant::BootUnnoticed) {
            1
        } else {
            self.rows.boot_id()
        }
    }

    fn usage(&self) -> StoreUsage {
        self.rows.usage()
    }

    fn run_maintenance(&self) -> Result<(), StoreError> {
        self.check_writable()?;
        self.rows.run_maintenance()
    }
}

/// Spawns tasks in place of the production threads: one commits queued writes, and one syncs about once a second.
pub(crate) fn drive(env: &Arc<SimEnv>, committer: Committer) {
    let (commits, pace) = (committer.clone(), env.clone());
    env.spawn_on_disk(Box::pin(async move {
        loop {
            commits.wait_for_pending().await;
            sleep(pace.commit_delay()).await;
            commits.commit_pending();
        }
    }));
    env.spawn_on_disk(Box::pin(async move {
        loop {
            sleep(Duration::from_secs(1)).await;
            if committer.policy() == SyncPolicy::EverySec {
                // The error can be ignored: the committer records it and reports it to the waiting writes.
                let _ = committer.sync();
            }
        }
    }));
}
