//! Turns the items of a stream into steps. A batch is one step, unless it is too large: the site is then **partial** until its end.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::link_record::ProgressWriter;
use super::messages::StreamItem;
use super::stale_rows::StaleRows;
use super::{SiteError, SiteResult, Sites};
use redynamo_base::id::{Db, Partition, Region};
use redynamo_base::limits;
use redynamo_base::sort::map_of;
use redynamo_base::timeouts::node::IDLE_FEED;
use redynamo_base::wire::Wire;
use redynamo_causality::{Cell, Clock, StringData};
use redynamo_executor::export::frame::{DataFrame, LargeValueBuffer};
use redynamo_executor::export::{ClusterCopy, RegionPositions, batch_memory_limit};
use redynamo_executor::scripts::functions::LIBRARIES_KEY;
use redynamo_executor::search::index_catalog::CATALOG_KEY;
use redynamo_model::RowKey;
use redynamo_model::draft::SiteChanges;
use redynamo_model::removals::Removals;
use redynamo_replica::RegionPosition;
use redynamo_replication::arguments;
use redynamo_replication::shared::site::MERGE;
use redynamo_resp::Arguments;
use redynamo_ring::Partitions;
use tokio::time::Instant;

/// The memory of a row in a step, besides its key and values.
const ROW_OVERHEAD_BYTES: usize = 256;
/// A partial site commits steps of this size, which it has memory for and which end soon.
const PARTIAL_STEP_BYTES: usize = 2 << 20;

fn max_step_bytes(is_partial: bool) -> usize {
    if limits::are_shrunk() {
        64 * ROW_OVERHEAD_BYTES
    } else if is_partial {
        PARTIAL_STEP_BYTES.min(batch_memory_limit())
    } else {
        batch_memory_limit()
    }
}

/// Returns the key that all merges into the partition lock, so that each is applied before the next reads the region's clock.
fn turn_key_of(partitions: Partitions, partition: Partition) -> Bytes {
    let mut names = (0u32..).map(|it| Bytes::from(format!(".merge{it}")));
    let found = names.find(|it| partitions.of_key(it) == partition);
    found.unwrap_or_default()
}

pub(super) struct BatchMerger<'a> {
    sites: &'a Sites,
    pub(super) progress: ProgressWriter<'a>,
    /// Whether this site follows. The home never stops serving for a merge.
    is_follower: bool,
    /// What the sender has had before, and so must still have.
    merged: RegionPositions,
    /// The regions of the current cut that are still to come.
    announced: RegionPositions,
    flushed: Vec<Db>,
    current: Option<RegionMerge>,
    large_values: LargeValueBuffer,
    /// This site's rows before the current cut, once a region needs them. With the time at which it was last kept alive.
    copy: Option<(ClusterCopy, Instant)>,
    /// What the copy lacks: the uncommitted changes of earlier cuts, which were no moments.
    earlier: Vec<(Region, Bytes)>,
    step: PendingStep,
    /// Whether a part of the current batch has been committed.
    is_in_parts: bool,
    turn_keys: BTreeMap<Partition, Bytes>,
}

#[derive(Default)]
struct PendingStep {
    commands: Vec<(Db, Arguments)>,
    positions: RegionPositions,
    bytes: usize,
    /// The encoded [`SiteChanges`] among the commands.
    changes: Vec<(Region, Bytes)>,
}

struct RegionMerge {
    region: Region,
    position: RegionPosition,
    removals: Removals,
    changes: SiteChanges,
    keys: Vec<Bytes>,
    stale: Option<StaleRows>,
}

impl RegionMerge {
    /// Notes the key of `row`, and returns whether sites share it. Of the internal database they share only definitions.
    fn add_key(&mut self, row: &Bytes) -> SiteResult<bool> {
        let key = RowKey::decode(row.clone())?.key;
        let is_shared = self.region.db != Db::OWN || key == LIBRARIES_KEY || key == CATALOG_KEY;
        if is_shared && self.keys.last() != Some(&key) {
            self.keys.push(key);
        }
        Ok(is_shared)
    }
}

impl<'a> BatchMerger<'a> {
    pub(super) fn new(
        sites: &'a Sites,
        progress: ProgressWriter<'a>,
        merged: Option<RegionPositions>,
    ) -> BatchMerger<'a> {
        BatchMerger {
            sites,
            progress,
            is_follower: merged.is_some(),
            merged: merged.unwrap_or_default(),
            announced: RegionPositions::new(),
            flushed: Vec::new(),
            current: None,
            large_values: LargeValueBuffer::default(),
            copy: None,
            earlier: Vec::new(),
            step: PendingStep::default(),
            is_in_parts: false,
            turn_keys: BTreeMap::new(),
        }
    }

    /// Takes the next item. After [`StreamItem::End`] the caller must [commit](Self::commit).
    pub(super) async fn add(&mut self, item: StreamItem) -> SiteResult<()> {
        if let Some((copy, kept_alive_at)) = &mut self.copy
            && kept_alive_at.elapsed() > IDLE_FEED / 6
        {
            *kept_alive_at = Instant::now();
            copy.sources().keep_alive().await?;
        }
        let frame = match item {
            StreamItem::Frame { encoded } => DataFrame::decode(encoded)?,
            StreamItem::Cut { positions, flushed } => {
                return self.begin_cut(map_of(positions), flushed).await;
            }
            StreamItem::End { .. } => return self.end_cut().await,
        };
        match self.large_values.reassemble(frame)? {
            None => {}
            Some(DataFrame::Changes(region, removals)) => {
                self.begin_region(region, removals).await?
            }
            Some(DataFrame::Rows(rows)) => {
                for (row, mut cell) in rows {
                    self.add_stale_rows(Some(&row)).await?;
                    let current = self.current.as_ref().ok_or(SiteError::Misanswered)?;
                    current.removals.apply_tombstones(&row, &mut cell);
                    self.add_row(row, cell).await?;
                }
            }
            Some(_) => return Err(SiteError::Misanswered),
        }
        Ok(())
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.step.commands.is_empty() || !self.step.positions.is_empty()
    }

    pub(super) async fn commit(&mut self) -> SiteResult<()> {
        let PendingStep {
            commands,
            positions,
            ..
        } = std::mem::take(&mut self.step);
        self.is_in_parts = false;
        self.progress.commit(commands, positions).await
    }

    async fn begin_cut(
        &mut self,
        positions: RegionPositions,
        mut flushed: Vec<Db>,
    ) -> SiteResult<()> {
        self.end_cut().await?;
        // A shared database has writes of this site too, and gives back what the other has lost.
        let shared = self.sites.core.executor.site().shared();
        flushed.retain(|db| !shared.contains(*db));
        for (region, position) in positions
            .iter()
            .filter(|it| it.0.db != Db::OWN && !shared.contains(it.0.db))
        {
            let former = self.merged.insert(*region, position.clone());
            if former.is_some_and(|it| !position.clock.covers(&it.clock)) {
                return Err(SiteError::Diverged);
            }
        }
        self.earlier.clone_from(&self.step.changes);
        let flushes = flushed
            .iter()
            .map(|db| (*db, arguments(["FLUSHDB".into()])));
        self.step.commands.extend(flushes);
        (self.announced, self.flushed) = (positions, flushed);
        Ok(())
    }

    async fn end_cut(&mut self) -> SiteResult<()> {
        self.end_region().await?;
        self.copy = None;
        self.announced
            .is_empty()
            .then_some(())
            .ok_or(SiteError::Misanswered)
    }

    async fn begin_region(&mut self, region: Region, removals: Removals) -> SiteResult<()> {
        self.end_region().await?;
        let position = self
            .announced
            .remove(&region)
            .ok_or(SiteError::Misanswered)?;
        let is_flushed = removals.is_flush() && !self.flushed.contains(&region.db);
        let stale = match removals.survivors.clone().or(is_flushed.then(Clock::new)) {
            Some(survivors) => Some(self.find_stale_rows(region, survivors).await?),
            None => None,
        };
        let mut current = RegionMerge {
            region,
            changes: SiteChanges {
                clock: position.clock.clone(),
                ..SiteChanges::default()
            },
            position,
            removals: removals.clone(),
            keys: Vec::new(),
            stale,
        };
        for (head, tombstone) in removals.key_tombstones() {
            if current.add_key(head)? {
                current
                    .changes
                    .tombstones
                    .push((head.clone(), tombstone.clone()));
            }
        }
        self.current = Some(current);
        Ok(())
    }

    async fn find_stale_rows(&mut self, region: Region, survivors: Clock) -> SiteResult<StaleRows> {
        let (copy, _) = match &mut self.copy {
            Some(copy) => copy,
            None => self.copy.insert((
                ClusterCopy::take(&self.sites.core.executor).await?,
                Instant::now(),
            )),
        };
        let reader = copy.rows_outside(region, survivors.clone()).await?;
        let earlier = self.earlier.iter().filter(|it| it.0 == region);
        StaleRows::new(reader, earlier.map(|it| it.1.clone()), survivors)
    }

    /// Adds the stale rows before `next`, which comes from the sender itself; without one, all that are left.
    async fn add_stale_rows(&mut self, next: Option<&Bytes>) -> SiteResult<()> {
        while let Some(RegionMerge {
            stale: Some(stale),
            position,
            ..
        }) = &mut self.current
            && let Some((row, cell)) = stale.next_up_to(next, &position.clock).await?
            && next != Some(&row)
        {
            self.add_row(row, cell).await?;
        }
        Ok(())
    }

    async fn add_row(&mut self, row: Bytes, cell: Cell) -> SiteResult<()> {
        let current = self.current.as_mut().ok_or(SiteError::Misanswered)?;
        if current.add_key(&row)? {
            let values: usize = cell.value_data().map(StringData::len).sum();
            self.step.bytes += ROW_OVERHEAD_BYTES + row.len() + values;
            current.changes.rows.push((row, cell));
        }
        if self.step.bytes > max_step_bytes(self.progress.record.is_partial || self.is_in_parts) {
            self.add_command(false);
            self.commit_part().await?;
        }
        Ok(())
    }

    async fn end_region(&mut self) -> SiteResult<()> {
        self.add_stale_rows(None).await?;
        self.add_command(true);
        if let Some(RegionMerge {
            region, position, ..
        }) = self.current.take()
        {
            self.step.positions.insert(region, position);
        }
        Ok(())
    }

    /// Moves the changes that the current region has gathered to the step.
    fn add_command(&mut self, is_last: bool) {
        let Some(current) = &mut self.current else {
            return;
        };
        let (region, keys) = (current.region, std::mem::take(&mut current.keys));
        if !keys.is_empty() || is_last && region.db != Db::OWN {
            let partitions = self.sites.core.replica().partitions();
            let turn_key = (self.turn_keys.entry(region.partition))
                .or_insert_with(|| turn_key_of(partitions, region.partition));
            let next = SiteChanges {
                clock: current.position.clock.clone(),
                ..SiteChanges::default()
            };
            let changes = SiteChanges {
                is_last,
                ..std::mem::replace(&mut current.changes, next)
            };
            let changes = changes.to_bytes();
            self.step.changes.push((region, changes.clone()));
            let args = [MERGE.name.into(), changes, turn_key.clone()]
                .into_iter()
                .chain(keys);
            self.step.commands.push((region.db, arguments(args)));
        }
    }

    /// Commits a part of a batch. A follower first stops serving reads.
    async fn commit_part(&mut self) -> SiteResult<()> {
        if self.is_follower {
            self.progress.record.is_partial = true;
            self.sites.stop_reads().await?;
        }
        self.commit().await?;
        self.is_in_parts = true;
        Ok(())
    }
}
