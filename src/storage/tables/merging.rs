//! Leveled compaction within the available disk space, and back-pressure when space runs out.
//!
//! Each flush adds a sorted run to level 0, and lsm-tree's manifest holds only a limited number of runs:
//!
//! | level 0 runs | effect |
//! |---|---|
//! | [`RUNS_TO_MERGE`] | the runs are merged if there is enough disk space |
//! | [`RUNS_BEHIND`] | flushes wait for the merge; if it lacks space, they continue and live rows are copied to a second tree |
//! | [`RUNS_CONGESTED`] | there is no space for either; the store asks callers to stop writing |
//! | [`RUNS_FULL`] | flushes, and eventually writes, block until space is available |

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ::fjall::compaction::Leveled;
use ::fjall::{AbstractTree, Error, Keyspace};

use super::super::capacity::DiskCapacity;
use super::manifest::MAX_RUNS;
use super::moving::{copy_overhead_bytes, uses_copying_compaction};
use super::{Space, Tables};

pub(super) const RUNS_TO_MERGE: u8 = 8;
pub(super) const RUNS_BEHIND: usize = 24;
pub(super) const RUNS_CONGESTED: usize = 128;
/// The number of level 0 runs at which flushes stop. It is below the manifest's limit, since compaction may add a few runs.
pub(super) const RUNS_FULL: usize = MAX_RUNS - 5;

/// Beyond this number of tables in a tree they grow, so that their files can stay open.
const TABLE_COUNT_TO_GROW: u64 = 512;
const TABLES_OF_SMALL_TREE: u64 = 64;
const MAX_FLUSHES_PER_TABLE: u64 = 4;
const MIN_TABLE_BYTES: u64 = 1 << 20;

/// Writes leave at most this part of the disk free for a merge.
const DISK_BYTES_PER_MERGED_BYTE: u64 = 8;

/// Below this much free space, compaction stops copying rows until readers release the obsolete tables that they pin.
const MIN_FREE_BYTES_WHILE_PINNED: u64 = 256 << 20;

impl Tables {
    /// Whether flushes have to wait for merging.
    pub(crate) fn is_merging_behind(&self) -> bool {
        Space::ALL.into_iter().any(|space| {
            let most = if self.is_merge_stalled(space) {
                RUNS_FULL
            } else if self.needs_block_size_change(space) {
                return true;
            } else {
                RUNS_BEHIND
            };
            self.trees_of(space).any(|tree| level_0_runs(tree) >= most)
                || self.awaits_larger_blocks(space)
        })
    }

    pub(super) fn is_level_0_congested(&self) -> bool {
        self.all_trees()
            .any(|tree| level_0_runs(tree) >= RUNS_CONGESTED)
    }

    /// Returns whether no tree needs a merge.
    #[cfg(test)]
    pub(crate) fn is_fully_merged(&self) -> bool {
        self.all_trees().all(|tree| {
            level_0_runs(tree) < usize::from(RUNS_TO_MERGE) && !has_multi_run_level(tree)
        })
    }

    /// Compacts tables and deletes obsolete files until no more work fits in the free space or `stop` returns true. `busy`
    /// reports whether the write load is high.
    ///
    /// A corrupt table suspends compaction but does not fail the store, whose other rows may be the only copies.
    pub(crate) fn compact(
        &self,
        capacity: &dyn Fn() -> DiskCapacity,
        stop: &dyn Fn() -> bool,
        busy: &dyn Fn() -> bool,
    ) -> Result<(), String> {
        let has_met_damage = || self.has_met_damage.load(Ordering::Relaxed);
        if has_met_damage() && self.damage.affects_whole_store() {
            return Ok(());
        }
        self.has_met_damage.store(false, Ordering::Relaxed);
        let tidied = self.merge_and_copy(capacity, stop, busy);
        if has_met_damage() { Ok(()) } else { tidied }
    }

    fn merge_and_copy(
        &self,
        capacity: &dyn Fn() -> DiskCapacity,
        stop: &dyn Fn() -> bool,
        busy: &dyn Fn() -> bool,
    ) -> Result<(), String> {
        let mut let_go = self.merge(capacity, stop)?;
        for space in Space::ALL {
            let is_due = self.is_merge_stalled(space)
                || self.needs_block_size_change(space)
                || self.is_worth_rewriting(space, 0, capacity(), busy())
                || self.is_slowed_by_tombstones(space);
            let mut goes_on =
                self.is_copying(space) || is_due && self.has_space_to_copy(space, capacity());
            while goes_on && !stop() {
                if self.readers_pin_needed_space(capacity()) {
                    let_go = true;
                    break;
                }
                goes_on = self.copy_live_rows(space, capacity())?
                    && (self.is_copying(space)
                        || self.needs_block_size_change(space)
                            && self.has_space_to_copy(space, capacity()));
                let_go |= self.merge(capacity, stop)?;
            }
            // Flushes wait for a change of the block size, unless it could not begin.
            let has_failed = self.needs_block_size_change(space);
            self.stalled[space as usize].fetch_or(has_failed, Ordering::Relaxed);
        }
        let_go |= !busy() && !stop() && self.try_drop_deleted_clock_notes(capacity())?;
        if let_go || self.has_deletable_files() {
            self.delete_obsolete_files()
        } else {
            Ok(())
        }
    }

    /// Rewrites the keyspace of the clocks if most of it is deleted. A long repair writes large notes there, which would stay
    /// until further flushes make a merge due.
    fn try_drop_deleted_clock_notes(&self, capacity: DiskCapacity) -> Result<bool, String> {
        let tree = self.tree(Space::Clocks, 0);
        let is_due = self.is_mostly_deleted(Space::Clocks)
            && tree.disk_space() <= capacity.free / 2
            && self.db.supervisor.snapshot_tracker.open_snapshots() == 0;
        if is_due {
            // This advances the watermark below which a compaction drops rows.
            self.delete_obsolete_files()?;
            self.run_update(|| tree.major_compact())?;
        }
        Ok(is_due)
    }

    fn readers_pin_needed_space(&self, capacity: DiskCapacity) -> bool {
        self.kept_for_readers.load(Ordering::Relaxed)
            && capacity.is_nearly_full()
            && capacity.free < MIN_FREE_BYTES_WHILE_PINNED
    }

    fn is_merge_stalled(&self, space: Space) -> bool {
        self.stalled[space as usize].load(Ordering::Relaxed)
            || self.has_met_damage.load(Ordering::Relaxed)
    }

    /// Merges tables until no merge is needed, disk space is insufficient or `stop` returns true. Runs concurrently with reads
    /// and flushes. Returns whether anything was merged.
    pub(crate) fn merge(
        &self,
        capacity: &dyn Fn() -> DiskCapacity,
        stop: &dyn Fn() -> bool,
    ) -> Result<bool, String> {
        let mut any = false;
        for space in Space::ALL {
            let mut stalled = false;
            for tree in self.trees_of(space) {
                while !stop() {
                    // Compaction counts as stalled if a merge is due but does nothing. Check whether one is due before merging: a
                    // flush just after an idle merge could make one due, and a later check would report a false stall.
                    let is_due = level_0_runs(tree) >= RUNS_BEHIND || has_multi_run_level(tree);
                    if !self.run_update(|| self.merge_once(space, tree, capacity, is_due))? {
                        stalled |= is_due;
                        break;
                    }
                    any = true;
                    if capacity().is_nearly_full() {
                        self.delete_obsolete_files()?;
                    }
                }
            }
            stalled |= self.is_merge_stalled(space) && self.needs_block_size_change(space);
            self.stalled[space as usize].store(stalled, Ordering::Relaxed);
        }
        Ok(any)
    }

    /// Runs one merge, if one is needed and fits in the free disk space.
    fn merge_once(
        &self,
        space: Space,
        tree: &Keyspace,
        measure: &dyn Fn() -> DiskCapacity,
        is_due: bool,
    ) -> Result<bool, Error> {
        let mut capacity = measure();
        // A flush can write far more than its log holds, so it waits for a merge that may need most of the free space.
        let is_tight = self.disk_bytes_for_merge(tree, capacity) > capacity.free / 2;
        let _alone = is_tight.then(|| self.writing.lock());
        if is_tight {
            capacity = measure();
        }
        let (before, bytes) = (tree.tree.current_version().id(), tree.disk_space());
        // The manifest number changes only if the merge did any work.
        let changed = || tree.tree.current_version().id() != before;
        // A copying compaction drops the tables of its source, so merging them must not take the space that deletions need.
        let is_source = self.is_copying_from(space, tree);
        let available = capacity.free / if is_source && !is_due { 2 } else { 1 };
        let merged = self.steps.measure_step(|| {
            if !has_multi_run_level(tree) && self.disk_bytes_for_merge(tree, capacity) <= available
            {
                let unseen = self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
                let strategy = leveled_strategy(self.target_table_bytes(tree, capacity));
                tree.tree.compact(strategy, unseen)?;
            }
            // Small keyspaces have no second LSM tree to copy their live rows into, so fall back to a major compaction.
            if is_due && !changed() && !uses_copying_compaction(space) && bytes <= capacity.free / 2
            {
                tree.major_compact()?;
            }
            Ok::<_, Error>(changed())
        })?;
        // The stale rows of a source left the estimate when its copy began.
        if !is_source {
            let freed = bytes.saturating_sub(tree.disk_space());
            self.stale[space as usize].lock().shrink(freed);
        }
        Ok(merged)
    }

    /// Returns the disk space that writes must leave for a keyspace's next compaction. Level 0 can come to hold most rows, whose
    /// merge would never fit. Writes then go on until that merge is due, and a copy takes its place.
    pub(super) fn disk_bytes_for_compaction(&self, space: Space, capacity: DiskCapacity) -> u64 {
        let most = if uses_copying_compaction(space) {
            capacity.size / DISK_BYTES_PER_MERGED_BYTE
        } else {
            u64::MAX
        };
        let needed = |tree| {
            let merge = self.disk_bytes_for_merge(tree, capacity);
            merge.min(most).max(copy_overhead_bytes(tree))
        };
        self.trees_of(space).map(needed).fold(0, u64::max)
    }

    /// Estimates the temporary disk space that the next compaction needs. This is the sum of all level 0 tables, the tables that
    /// they are merged with, and an allowance for deeper levels: the larger of 12 times the target table size and twice the
    /// largest merged table.
    pub(super) fn disk_bytes_for_merge(&self, tree: &Keyspace, capacity: DiskCapacity) -> u64 {
        let version = tree.tree.current_version();
        let table = self.target_table_bytes(tree, capacity);
        let mut levels = version.iter_levels().enumerate().skip(1);
        let next = levels.find(|(_, level)| !level.is_empty());
        let merged_with = next.map_or(0, |(number, level)| {
            // Estimate how many bytes of the next non-empty level a level 0 compaction rewrites. The estimate can be capped
            // because lsm-tree does not merge into a full last level, and first compacts any other level that exceeds its size
            // limit by more than level 0 does.
            let is_last = number + 1 == version.level_count();
            let unmerged = if is_last {
                0
            } else {
                version.l0().table_count()
            };
            let most = table * unmerged.max(usize::from(RUNS_TO_MERGE) * 2) as u64;
            level.size().min(most)
        });
        let below = (12 * table).max(2 * largest_merged_table(tree));
        (version.l0().size() + merged_with + below).min(tree.disk_space())
    }

    /// Returns the target size of the tables that compaction writes. A compaction's input is limited to 50 times this size, so
    /// the target is raised if the largest existing table could otherwise not be compacted.
    fn target_table_bytes(&self, tree: &Keyspace, capacity: DiskCapacity) -> u64 {
        let largest = largest_merged_table(tree);
        let wanted = wanted_table_bytes(self.segment_bytes, tree.disk_space());
        let wanted = wanted.min(self.max_table_bytes(tree)).max(MIN_TABLE_BYTES);
        // Shrink gradually, since a table must be merged with about ten of the next level.
        let most = wanted.max(largest / 4).min(self.table_bytes);
        capacity.target_file_bytes().min(most).max(largest / 40)
    }
}

/// Level 1 holds [`RUNS_TO_MERGE`] tables, and each merge of level 0 rewrites all of it. So in a small tree, tables are no larger
/// than flushes. A large tree gains more from fewer merges, since each one syncs its files and rewrites the manifest.
fn wanted_table_bytes(flush_bytes: u64, tree_bytes: u64) -> u64 {
    let for_merging = (tree_bytes / TABLES_OF_SMALL_TREE).clamp(
        flush_bytes,
        flush_bytes.saturating_mul(MAX_FLUSHES_PER_TABLE),
    );
    for_merging.max(tree_bytes / TABLE_COUNT_TO_GROW)
}

pub(super) fn level_0_runs(tree: &Keyspace) -> usize {
    tree.tree.l0_run_count()
}

/// Returns whether an LSM level other than level 0 has several sorted runs, as after a repair by [`super::manifest`]. Leveled
/// compaction must not run then, because it would not keep the runs in order of age.
fn has_multi_run_level(tree: &Keyspace) -> bool {
    let version = tree.tree.current_version();
    let mut levels = version.iter_levels().skip(1);
    levels.any(|level| level.run_count() > 1)
}

fn largest_merged_table(tree: &Keyspace) -> u64 {
    let version = tree.tree.current_version();
    let runs = version.iter_levels().skip(1).flat_map(|level| level.iter());
    let tables = runs.flat_map(|run| run.iter());
    let sizes = tables.map(|table| table.metadata.file_size);
    sizes.max().unwrap_or_default()
}

pub(super) fn leveled_strategy(table_bytes: u64) -> Arc<Leveled> {
    let leveled = Leveled::default().with_l0_threshold(RUNS_TO_MERGE);
    Arc::new(leveled.with_table_target_size(table_bytes))
}
