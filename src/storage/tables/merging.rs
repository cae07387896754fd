//! Merging tables as far as there is room, and what happens where there is none.
//!
//! Each flush adds a run of tables to the first level of a tree, and lsm-tree can list only so many:
//!
//! | runs | what happens |
//! |---|---|
//! | [`UNMERGED`] | they are merged, if there is room for it |
//! | [`RUNS_BEHIND`] | flushes wait for that merge. If it cannot be done they go on, and the rows are moved, which takes less room |
//! | [`RUNS_CONGESTED`] | there is no room for either: the store asks to be given no more writes |
//! | [`RUNS_FULL`] | flushes wait until there is room, and then writes do |

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ::fjall::compaction::Leveled;
use ::fjall::{AbstractTree, Error, Keyspace};

use super::super::capacity::DiskCapacity;
use super::manifest::MOST_RUNS;
use super::moving::second_name;
use super::{Space, Tables};

pub(super) const UNMERGED: u8 = 8;
pub(super) const RUNS_BEHIND: usize = 24;
pub(super) const RUNS_CONGESTED: usize = 128;
/// Leaves some for the steps of a move.
pub(super) const RUNS_FULL: usize = MOST_RUNS - 5;

/// With less room than this, a move waits for readers that keep the tables which it has dropped.
const ROOM_FOR_READERS: u64 = 256 << 20;

impl Tables {
    /// Whether flushes have to wait for merging.
    pub fn behind(&self) -> bool {
        Space::ALL.into_iter().any(|space| {
            let most = if self.is_stalled(space) {
                RUNS_FULL
            } else {
                RUNS_BEHIND
            };
            self.trees_of(space).any(|tree| runs(tree) >= most)
        })
    }

    pub(super) fn is_congested(&self) -> bool {
        self.all_trees().any(|tree| runs(tree) >= RUNS_CONGESTED)
    }

    /// Whether every tree has too few unmerged tables for a merge.
    #[cfg(test)]
    pub fn are_merged(&self) -> bool {
        self.all_trees()
            .all(|tree| runs(tree) < usize::from(UNMERGED) && !is_layered(tree))
    }

    /// Merges tables, moves rows and deletes files, until nothing is left for which there is room or `stop` says so. `busy`
    /// says whether much is being written.
    ///
    /// A damaged table stops this, and not the store: its other rows may be the only copies.
    pub fn tidy(
        &self,
        capacity: &dyn Fn() -> DiskCapacity,
        stop: &dyn Fn() -> bool,
        busy: &dyn Fn() -> bool,
    ) -> Result<(), String> {
        let has_met_damage = || self.has_met_damage.load(Ordering::Relaxed);
        if has_met_damage() && self.damage.concerns_store() {
            return Ok(());
        }
        self.has_met_damage.store(false, Ordering::Relaxed);
        let tidied = self.merge_and_move(capacity, stop, busy);
        if has_met_damage() { Ok(()) } else { tidied }
    }

    fn merge_and_move(
        &self,
        capacity: &dyn Fn() -> DiskCapacity,
        stop: &dyn Fn() -> bool,
        busy: &dyn Fn() -> bool,
    ) -> Result<(), String> {
        let mut let_go = self.merge(capacity, stop)?;
        for space in Space::ALL {
            let is_due = self.is_stalled(space) || self.is_stale(space, 0, capacity(), busy());
            let mut goes_on =
                self.is_moving(space) || is_due && self.has_space_to_move(space, capacity());
            while goes_on && !stop() {
                if self.readers_hold_space(capacity()) {
                    let_go = true;
                    break;
                }
                goes_on = self.move_rows(space, capacity())? && self.is_moving(space);
                let_go |= self.merge(capacity, stop)?;
            }
        }
        if let_go || self.has_files_to_let_go() {
            self.let_go()
        } else {
            Ok(())
        }
    }

    fn readers_hold_space(&self, capacity: DiskCapacity) -> bool {
        self.kept_for_readers.load(Ordering::Relaxed)
            && capacity.is_short()
            && capacity.free < ROOM_FOR_READERS
    }

    fn is_stalled(&self, space: Space) -> bool {
        self.stalled[space as usize].load(Ordering::Relaxed)
            || self.has_met_damage.load(Ordering::Relaxed)
    }

    /// Merges tables until that is not needed anywhere, there is no room for it, or `stop` says so. Beside everything else.
    /// Says whether anything was done.
    pub fn merge(
        &self,
        capacity: &dyn Fn() -> DiskCapacity,
        stop: &dyn Fn() -> bool,
    ) -> Result<bool, String> {
        let mut any = false;
        for space in Space::ALL {
            let mut stalled = false;
            for tree in self.trees_of(space) {
                while !stop() {
                    // Counted first: a flush may add a run just after a step has found nothing to do.
                    let is_due = runs(tree) >= RUNS_BEHIND || is_layered(tree);
                    if !self.change(|| self.merge_once(space, tree, capacity(), is_due))? {
                        stalled |= is_due;
                        break;
                    }
                    any = true;
                    if capacity().is_short() {
                        self.let_go()?;
                    }
                }
            }
            self.stalled[space as usize].store(stalled, Ordering::Relaxed);
        }
        Ok(any)
    }

    /// Takes one step, if there is one to take and room for it.
    fn merge_once(
        &self,
        space: Space,
        tree: &Keyspace,
        capacity: DiskCapacity,
        is_due: bool,
    ) -> Result<bool, Error> {
        let (before, bytes) = (tree.tree.current_version().id(), tree.disk_space());
        // What a step did shows in the number of the list of tables.
        let changed = || tree.tree.current_version().id() != before;
        let merged = self.steps.take(|| {
            if !is_layered(tree) && self.space_to_merge(tree, capacity) <= capacity.free {
                let unseen = self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
                tree.tree
                    .compact(leveled(self.table_size(tree, capacity)), unseen)?;
            }
            // The rows of a small space are never moved.
            if is_due && !changed() && second_name(space).is_none() && bytes <= capacity.free / 2 {
                tree.major_compact()?;
            }
            Ok::<_, Error>(changed())
        })?;
        self.stale[space as usize]
            .lock()
            .shrink(bytes.saturating_sub(tree.disk_space()));
        Ok(merged)
    }

    /// What the next merge may write before it deletes anything: all tables that were not merged yet, what they are merged
    /// with, and below that a dozen tables, or two that were written when there was more room.
    pub(super) fn space_to_merge(&self, tree: &Keyspace, capacity: DiskCapacity) -> u64 {
        let version = tree.tree.current_version();
        let table = self.table_size(tree, capacity);
        let mut levels = version.iter_levels().enumerate().skip(1);
        let next = levels.find(|(_, level)| !level.is_empty());
        let merged_with = next.map_or(0, |(number, level)| {
            // The last level is left alone once it is full. Another one is merged further down first, if it is further
            // beyond its size than the unmerged tables are beyond their number.
            let is_last = number + 1 == version.level_count();
            let unmerged = if is_last {
                0
            } else {
                version.l0().table_count()
            };
            let most = table * unmerged.max(usize::from(UNMERGED) * 2) as u64;
            level.size().min(most)
        });
        let below = (12 * table).max(2 * largest_merged_table(tree));
        (version.l0().size() + merged_with + below).min(tree.disk_space())
    }

    /// Merging two levels considers 50 tables of this size: much larger ones would never be merged.
    fn table_size(&self, tree: &Keyspace, capacity: DiskCapacity) -> u64 {
        let least = largest_merged_table(tree) / 40;
        capacity.part().min(self.table_bytes).max(least)
    }
}

pub(super) fn runs(tree: &Keyspace) -> usize {
    tree.tree.l0_run_count()
}

/// Whether a lower level has several runs, as [`super::manifest`] leaves it. Leveled merging would mix up their order.
fn is_layered(tree: &Keyspace) -> bool {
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

pub(super) fn leveled(table_bytes: u64) -> Arc<Leveled> {
    Arc::new(
        Leveled::default()
            .with_l0_threshold(UNMERGED)
            .with_table_target_size(table_bytes),
    )
}
