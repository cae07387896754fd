//! A node's disk: a store in memory whose writes take their time, and a committer that tasks drive instead of threads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::env::SimEnv;
use super::oracle::Oracle;
use super::plant::{Plant, end_of, forget_counting};
use crate::base::codec::Reader;
use crate::base::rng::Rng;
use crate::causality::Cell;
use crate::env::Env;
use crate::storage::memory::DiskImage;
use crate::storage::{
    Batch, Blobs, Change, Committer, Durability, Fingerprint, MemoryStore, Space, Store,
    StoreError, StoreUsage, SyncPolicy, Visitor,
};

/// How many of its former states a disk can return to.
const REMEMBERED: usize = 4;

/// A node may read each row that its disk ever took so many times within one moment, and so many rows besides.
const READ_AT_ONCE: (u64, u64) = (20, 10_000);

/// How much a disk is read. No time passes while a node computes, so work that grows faster than its job shows only here.
#[derive(Default)]
struct Wear {
    written: u64,
    /// The moment of the last read, and the rows read in it.
    read: Option<(Instant, u64)>,
}

/// A disk. It outlives the node that writes to it.
pub struct SimDisk {
    rows: MemoryStore,
    oracle: Arc<Mutex<Oracle>>,
    rng: Mutex<Rng>,
    plant: Option<Plant>,
    /// What the disk says that its mark is, if that is the bug.
    first_mark: Mutex<Option<Bytes>>,
    /// Former states, the oldest first, each with whether its mark says that its machine's end loses nothing.
    past: Mutex<VecDeque<(DiskImage, bool)>>,
    broken: AtomicBool,
    /// Its rows are older than its mark.
    torn: AtomicBool,
    wear: Mutex<Wear>,
}

impl SimDisk {
    /// An empty disk.
    pub fn new(oracle: Arc<Mutex<Oracle>>, rng: Rng, plant: Option<Plant>) -> Arc<SimDisk> {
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

    /// The power fails: of what was not synced only a beginning is left.
    pub fn cut_power(&self) {
        self.rows
            .crash(self.rng.lock().below(self.rows.unsynced() as u64 + 1) as usize);
    }

    /// Saves the disk's state for a rollback, and whether its mark promises that a power cut loses
    /// nothing.
    pub fn remember(&self, promises_synced: bool) {
        let mut past = self.past.lock();
        past.push_back((self.rows.snapshot(), promises_synced));
        if past.len() > REMEMBERED {
            past.pop_front();
        }
    }

    /// Rolls the disk back to a saved state, with the mark of then or else the current one; false
    /// if none was saved. If that mark promises synced rows (`promises_synced` says so of the
    /// current mark), the state returns like files copied into another directory. A block device
    /// restored bit for bit, or files overwritten in place, could not be detected.
    pub fn roll_back(&self, with_mark: bool, promises_synced: bool) -> bool {
        let mut past = self.past.lock();
        if past.is_empty() {
            return false;
        }
        let at = self.rng.lock().below(past.len() as u64) as usize;
        // What came after it has not happened.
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

    /// Whether its rows have become older than its mark since this was asked last.
    pub fn take_notice_of_rollback(&self) -> bool {
        self.torn.swap(false, Ordering::Relaxed)
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&self) {
        self.past.lock().clear();
        self.rows.wipe();
        self.rows.reboot();
    }

    /// Whether writes fail.
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    /// Lets every write fail from now on, or succeed again.
    pub fn set_broken(&self, broken: bool) {
        self.broken.store(broken, Ordering::Relaxed);
    }

    /// Counts rows that are read in order; false if they are more than any job needs.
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

    fn range(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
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

    fn range_back(
        &self,
        space: Space,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let rows = self.rows.range_back(space, from, to, limit)?;
        self.note_read(rows.len());
        Ok(rows)
    }

    fn write(&self, mut batch: Batch, mut durability: Durability) -> Result<(), StoreError> {
        self.oracle.lock().sees_batch(&batch, None);
        self.wear.lock().written += batch.len() as u64;
        let is_paged = |change: &&Change| {
            let cell = change
                .value
                .clone()
                .map(|raw| Cell::read(&mut Reader::new(raw)));
            change.space == Space::Data
                && cell.is_some_and(|cell| cell.is_ok_and(|it| it.has_large()))
        };
        let paged: Batch = batch.iter().filter(is_paged).cloned().collect();
        if let Some(plant) = self.plant {
            plant.on_batch(&mut batch, self.rng.lock().next_u64());
            if plant == Plant::DiskLies {
                durability = Durability::Buffered;
            }
        }
        if self.is_broken() {
            // What was in a batch that failed is not known.
            if self.rng.lock().chance(0.3) {
                self.rows.write(batch, durability)?;
            }
            return self.check_writable();
        }
        self.rows.write(batch, durability)?;
        self.oracle.lock().sees_batch(&paged, Some(&self.rows));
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

    fn tend(&self) -> Result<(), StoreError> {
        self.check_writable()?;
        self.rows.tend()
    }
}

/// Lets tasks of `env` do what threads do in production: commit what is queued, and sync about once a second.
pub fn drive(env: &Arc<SimEnv>, committer: Committer) {
    let (commits, pace) = (committer.clone(), env.clone());
    env.spawn(Box::pin(async move {
        loop {
            commits.pending().await;
            sleep(pace.commit_delay()).await;
            commits.commit_pending();
        }
    }));
    env.spawn(Box::pin(async move {
        loop {
            sleep(Duration::from_secs(1)).await;
            if committer.policy() == SyncPolicy::EverySec {
                // The committer keeps a failure and reports it to the writes that wait.
                let _ = committer.sync();
            }
        }
    }));
}
