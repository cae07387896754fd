//! The regions that a step holds, as one source of rows. A region is locked on first access.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::{MAX_RESERVED_REGIONS, StepEvaluator};
use crate::cache::region_rows::RegionRows;
use crate::long_work::{InterruptReason, ROW_BYTES, RegionAccess, WorkMeter};
use crate::region::RegionState;
use crate::{AccessRequest, ExpectedDuration};
use redynamo_base::id::{Db, Region};
use redynamo_base::kind::RowTag;
use redynamo_base::memory::Budget;
use redynamo_base::rng::Rng;
use redynamo_base::type_settings::TypeSettings;
use redynamo_causality::text::PagedString;
use redynamo_causality::{Cell, Clock, Moment, StringData};
use redynamo_model::RegionChanges;
use redynamo_model::compact::CompactLimits;
use redynamo_model::intent::KeyId;
use redynamo_model::key_list::{FlushMethod, KeyPage, PageRequest};
use redynamo_model::key_reader::{PAGE_ROWS, RowPage};
use redynamo_model::view::{KeyUsage, KeyedCellIter, StoredRowVisitor};
use redynamo_model::{DraftContext, Fault, PeekedCell, RowKey, RowSource, SizeThresholds};
use redynamo_ring::Token;

/// The regions that a step holds. It holds either locks or key reservations, never both, because ending a reservation needs its
/// region's lock.
pub(super) struct HeldRegions<'a> {
    evaluator: &'a StepEvaluator<'a>,
    demand: AccessRequest<'a>,
    pub(crate) states: BTreeMap<Region, RegionAccess<'a>>,
    entered: Vec<Region>,
    /// Collects the keys that are read.
    used: Option<&'a RefCell<Vec<KeyId>>>,
    /// How many of the regions in `entered`, from the first on, are already registered as held by a long-running operation.
    noted: usize,
    /// The rows and memory used by the whole step.
    pub(crate) effort: WorkMeter,
    /// A region that could not be locked, which forces the step to restart.
    pub(crate) contended: Option<Region>,
    /// Whether the step reads a whole database. A reservation would not keep other commands from adding keys to it.
    pub(crate) needs_locks: bool,
    /// The databases that the step empties before its other changes.
    pub(crate) flushed: Vec<Db>,
}

impl<'a> HeldRegions<'a> {
    pub(crate) fn new(
        evaluator: &'a StepEvaluator<'a>,
        access_request: AccessRequest<'a>,
        accessed_keys: Option<&'a RefCell<Vec<KeyId>>>,
    ) -> Self {
        let mut effort = WorkMeter::default();
        let when_long = access_request.length == ExpectedDuration::Unknown;
        effort.allow_interrupts(when_long, access_request.may_refuse);
        HeldRegions {
            evaluator,
            // Check memory once for the whole step, not per region. Usage is measured per thread, so each region would also count
            // the other regions' allocations.
            demand: AccessRequest {
                may_refuse: false,
                ..access_request
            },
            states: BTreeMap::new(),
            entered: Vec::new(),
            used: accessed_keys,
            noted: 0,
            effort,
            contended: None,
            needs_locks: false,
            flushed: Vec::new(),
        }
    }

    /// Locks a region or reserves its keys, unless the step already holds it.
    pub(crate) fn lock_or_reserve_region(&mut self, region: Region) -> Result<(), Fault> {
        if self.states.contains_key(&region) {
            return Ok(());
        }
        let Some(state) = self.acquire(region) else {
            self.contended.get_or_insert(region);
            return Err(Fault::Stopped);
        };
        self.evaluator.intake.check_is_readable(&state)?;
        self.states.insert(region, state);
        self.entered.push(region);
        Ok(())
    }

    fn acquire(&self, region: Region) -> Option<RegionAccess<'a>> {
        let AccessRequest { keys, length, .. } = self.demand;
        let regions = self.evaluator.regions;
        let last = self.states.last_key_value();
        let in_order = last.is_none_or(|(last, _)| *last < region);
        if self.states.is_empty() || length == ExpectedDuration::Long {
            // The `BUSY` error for a region held by a slow script can be dropped here. The step waits for the region before it
            // restarts, and gets the same error then.
            return in_order.then(|| regions.acquire_access(region, self.demand).ok())?;
        }
        let mut state = regions.try_lock_while_holding_others(region, keys, in_order)?;
        let when_long = length == ExpectedDuration::Unknown;
        state.effort.allow_interrupts(when_long, false);
        Some(RegionAccess::Locked(state))
    }

    /// Returns why the step's evaluation was interrupted, for example for lack of memory; `None` if it was not. Failure to get a
    /// lock is not reported here.
    pub(crate) fn stop_reason(&self) -> Option<InterruptReason> {
        let mut states = self.states.values();
        let of_regions = || states.find_map(|state| state.effort.interrupt_reason());
        self.effort.interrupt_reason().or_else(of_regions)
    }

    /// Allocates the dots that the draft used in each region. Returns false if a concurrent command took some of them while the
    /// region was unlocked. This call then reserves new dots, and the caller must evaluate the draft again to use them.
    pub(crate) fn try_claim_dots(&mut self, changes: &BTreeMap<Region, RegionChanges>) -> bool {
        let mut has_all = true;
        for (region, state) in &mut self.states {
            has_all &= changes
                .get(region)
                .is_none_or(|(_, last)| state.try_claim_dots(*last));
        }
        has_all
    }

    /// Adds `rows` to the number of rows that the step has processed in all its regions. Once that makes it long-running,
    /// registers its regions as held, so that other requests wait asynchronously instead of blocking their threads.
    pub(crate) fn add_processed_rows(&mut self, rows: usize) -> Result<(), Fault> {
        let long_work = self.evaluator.long_work;
        self.effort.add_processed_rows(rows, long_work)?;
        let share =
            self.effort.processed_rows() / self.entered.len().clamp(1, MAX_RESERVED_REGIONS);
        while long_work.reaches_long_work_threshold(share)
            && let Some(region) = self.entered.get(self.noted)
            && let Some(state) = self.states.get(region)
        {
            self.noted += 1;
            state
                .effort
                .register_held_region(long_work, self.noted == 1);
        }
        Ok(())
    }

    /// Locks all regions of a database. Returns false in a cluster: there a step unlocks its regions before it commits, so other
    /// commands could add keys.
    fn try_lock_whole_database(&mut self, db: Db) -> Result<bool, Fault> {
        if self.used.is_some() {
            return Ok(false);
        }
        for partition in self.evaluator.partitions.iter() {
            self.lock_or_reserve_region(Region { db, partition })?;
        }
        self.require_exclusive_locks().map(|()| true)
    }

    /// Locks the regions of the flushed databases that have ever been used. Locking the others would allocate them.
    pub(crate) fn hold_flushed_databases(&mut self) -> Result<(), Fault> {
        loop {
            let (before, evaluator) = (self.states.len(), self.evaluator);
            for region in evaluator.regions.all() {
                if self.flushed.contains(&region.db) {
                    self.lock_or_reserve_region(region)?;
                }
            }
            // Until all were locked, another command could begin to use a further one.
            if self.states.len() == before {
                return self.require_exclusive_locks();
            }
        }
    }

    /// Restarts the step unless it has its regions to itself: neither it nor a long command works on reserved keys.
    fn require_exclusive_locks(&mut self) -> Result<(), Fault> {
        self.needs_locks = true;
        let is_long = self.demand.length == ExpectedDuration::Long;
        let mut states = self.states.iter();
        match states.find(|(_, state)| is_long || state.reserved_keys().is_some()) {
            Some((region, _)) => {
                self.contended = Some(*region);
                Err(Fault::Stopped)
            }
            None => Ok(()),
        }
    }

    fn region_access(&mut self, region: Region) -> Result<&RegionAccess<'a>, Fault> {
        self.lock_or_reserve_region(region)?;
        self.states.get(&region).ok_or(Fault::Stopped)
    }

    fn rows_of_region_containing(&mut self, row: &[u8]) -> Result<RegionRows<'_>, Fault> {
        let evaluator = self.evaluator;
        let region = RowKey::region_of(row, evaluator.partitions)
            .filter(|it| evaluator.regions.is_valid_region(*it));
        let region = region.ok_or_else(|| {
            Fault::Store("a row key is outside the configured databases or partitions".into())
        })?;
        if let Some(mut used) = self.used.map(RefCell::borrow_mut)
            && let Some(key) = KeyId::of_row(row).filter(|key| used.last() != Some(key))
        {
            used.push(key);
        }
        Ok(evaluator
            .reader
            .locked_region_rows(self.region_access(region)?))
    }
}

impl RowSource for HeldRegions<'_> {
    fn read_row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        self.add_processed_rows(1)?;
        self.rows_of_region_containing(row)?.read_row(row)
    }

    fn read_element(
        &mut self,
        head: (&Bytes, bool),
        name: (RowTag, &[u8]),
        stored: &mut Vec<u8>,
    ) -> Result<Option<Arc<Cell>>, Fault> {
        self.add_processed_rows(1)?;
        self.rows_of_region_containing(head.0)?
            .read_element(head, name, stored)
    }

    fn count_work(&mut self, head: &Bytes, rows: usize) -> Result<(), Fault> {
        self.add_processed_rows(rows)?;
        self.rows_of_region_containing(head)?.count_work(head, rows)
    }

    fn peek_head(&mut self, row: &Bytes) -> Result<PeekedCell, Fault> {
        self.add_processed_rows(1)?;
        self.rows_of_region_containing(row)?.peek_head(row)
    }

    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let page = self
            .rows_of_region_containing(from)?
            .range(from, to, limit)?;
        self.add_processed_rows(page.0.len()).map(|()| page)
    }

    fn range_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let page = self
            .rows_of_region_containing(from)?
            .range_back(from, to, limit)?;
        self.add_processed_rows(page.0.len()).map(|()| page)
    }

    fn walk_cached(
        &mut self,
        range: (&Bytes, &Bytes),
        is_descending: bool,
        each: &mut StoredRowVisitor,
    ) -> Result<Option<Bytes>, Fault> {
        let mut rows = 0;
        let mut count = |name: &[u8], stored: &[u8]| {
            rows += 1;
            each(name, stored)
        };
        let next = (self.rows_of_region_containing(range.0)?).walk_cached(
            range,
            is_descending,
            &mut count,
        )?;
        self.add_processed_rows(rows).map(|()| next)
    }

    fn first_or_last_row_if_cached(
        &mut self,
        row_prefix: &[u8],
        from_end: bool,
    ) -> Result<Option<(Bytes, Arc<Cell>)>, Fault> {
        self.rows_of_region_containing(row_prefix)?
            .first_or_last_row_if_cached(row_prefix, from_end)
    }

    fn rank(&mut self, row: &Bytes) -> Result<u64, Fault> {
        self.rows_of_region_containing(row)?.rank(row)
    }

    fn at_rank(&mut self, row_prefix: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        self.rows_of_region_containing(row_prefix)?
            .at_rank(row_prefix, rank)
    }

    fn iter_rows(&mut self, from: &Bytes, to: &Bytes) -> Result<KeyedCellIter, Fault> {
        self.rows_of_region_containing(from)?.iter_rows(from, to)
    }

    fn iter_rows_back(&mut self, from: &Bytes, to: &Bytes) -> Result<KeyedCellIter, Fault> {
        self.rows_of_region_containing(from)?
            .iter_rows_back(from, to)
    }

    fn kept_text(&mut self, head: &Bytes) -> Option<Bytes> {
        self.rows_of_region_containing(head).ok()?.kept_text(head)
    }

    fn keep_text(&mut self, head: &Bytes, text: &[u8]) {
        if let Ok(mut rows) = self.rows_of_region_containing(head) {
            rows.keep_text(head, text);
        }
    }

    fn read_pages(&mut self, paged: &PagedString, range: Range<usize>) -> Result<Bytes, Fault> {
        self.add_processed_rows(1 + range.len() / ROW_BYTES)?;
        self.evaluator.pages.read(paged, range)
    }

    fn open_pages_snapshot(&mut self, paged: &PagedString) -> Result<StringData, Fault> {
        self.evaluator.pages.snapshot_value(paged)
    }

    fn size_thresholds(&self) -> SizeThresholds {
        self.evaluator.pages.size_thresholds()
    }

    fn memory_budget(&self) -> Option<Arc<Budget>> {
        Some(self.evaluator.pages.memory_budget().clone())
    }

    fn region_clock(&self, head: &[u8]) -> Clock {
        let region = RowKey::region_of(head, self.evaluator.partitions);
        let state = region.and_then(|region| self.states.get(&region));
        state.map(|state| state.clock.clone()).unwrap_or_default()
    }

    fn lock_region(&mut self, region: Region, moment: Moment) -> Result<DraftContext, Fault> {
        let partitions = self.evaluator.partitions;
        Ok(self
            .region_access(region)?
            .draft_context(region, partitions, moment))
    }

    fn list_keys(&mut self, request: &PageRequest, now: u64) -> Result<Option<KeyPage>, Fault> {
        let (evaluator, filter) = (self.evaluator, &request.filter);
        if !self.try_lock_whole_database(filter.db)? {
            return Ok(None);
        }
        // The scan reads the store directly, and would miss queued writes.
        evaluator.committer.commit_pending();
        let (mut found, mut next) = (Vec::new(), Some(request.from));
        while let Some(from) = next.filter(|_| found.len() < request.count) {
            let Some(token) = Token::from_raw(from) else {
                return Ok(Some((found, None)));
            };
            let (db, partition) = (filter.db, evaluator.partitions.of_token(token));
            let (region, count) = (Region { db, partition }, request.count - found.len());
            let state: &RegionState = self.region_access(region)?;
            let (keys, rest) = if state.key_counts().keys == 0 {
                (Vec::new(), None)
            } else {
                let wanted = (count.min(PAGE_ROWS), filter.kind);
                let reader = &evaluator.reader;
                reader.scan_keys_with_state(region, Some(state), from, wanted, now)?
            };
            self.add_processed_rows(keys.len())?;
            let keys = keys.into_iter().filter(|it| filter.matches_name(&it.key));
            found.extend(keys.map(|it| (it.token.raw(), it.key)));
            next = rest.or_else(|| evaluator.partitions.token_after(partition));
        }
        Ok(Some((found, next)))
    }

    fn count_keys(&mut self, db: Db) -> Result<Option<u64>, Fault> {
        let is_held = self.try_lock_whole_database(db)?;
        let states = self.states.iter().filter(|(region, _)| region.db == db);
        Ok(is_held.then(|| states.map(|(_, state)| state.key_counts().keys).sum()))
    }

    fn draw_key(&mut self, db: Db, now: u64) -> Result<Option<Bytes>, Fault> {
        if !self.try_lock_whole_database(db)? {
            return Ok(None);
        }
        let (evaluator, mut rng) = (self.evaluator, Rng::new(self.next_random()));
        let states = self.states.iter().filter(|(region, _)| region.db == db);
        let weights = Vec::from_iter(states.map(|(at, state)| (*at, state.key_counts().keys)));
        let Some(region) = rng.pick_by_weight(&weights) else {
            return Ok(None);
        };
        // The draw reads the store directly, and would miss queued writes.
        evaluator.committer.commit_pending();
        let state: &RegionState = self.region_access(region.0)?;
        evaluator
            .reader
            .draw_key(region, Some(state), &mut rng, now)
    }

    fn flush(&mut self, db: Db) -> Result<FlushMethod, Fault> {
        if self.used.is_some() {
            return Ok(FlushMethod::ByListing);
        }
        self.flushed.push(db);
        Ok(FlushMethod::AtCommit)
    }

    fn accessed_regions(&self) -> &[Region] {
        &self.entered
    }

    fn next_random(&mut self) -> u64 {
        self.evaluator.row_cache.next_random()
    }

    fn type_settings(&self) -> TypeSettings {
        self.evaluator.row_cache.type_settings()
    }

    fn compact_encoding_limits(&self) -> CompactLimits {
        self.evaluator.row_cache.compact_encoding_limits()
    }

    fn key_access_stats(&self, db: Db, key: &[u8], now: u64) -> KeyUsage {
        let stats = self.evaluator.row_cache.access_stats();
        stats.usage_of(db, key, now)
    }

    fn set_key_access_stats(&self, db: Db, key: &[u8], now: u64, usage: KeyUsage) {
        let stats = self.evaluator.row_cache.access_stats();
        stats.set_usage(db, key, now, usage);
    }
}
