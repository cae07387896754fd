//! Drafts that span several regions. Each region has its own dot counter.

use std::collections::btree_map::Entry;

use super::*;

/// The state of a draft that is not confined to one region.
struct MultiRegionState {
    /// The last random number, if the draft has a seed of its own.
    random: Option<u64>,
    /// The actor and dot counter of each region from which a row was loaded.
    contexts: BTreeMap<Region, DraftContext>,
    /// Databases below this number may be selected.
    databases: u16,
}

/// The regions and databases that a draft may use, and the dot counter of each region.
pub struct DraftScope {
    context: DraftContext,
    any_region: Option<MultiRegionState>,
    /// The databases that another site writes too.
    pub(super) shared: DbSet,
}

impl DraftScope {
    pub(super) fn new(context: DraftContext) -> Self {
        DraftScope {
            context,
            any_region: None,
            shared: DbSet::default(),
        }
    }

    /// Returns the draft's initial region, time and actor, with the currently selected database.
    pub(super) fn context(&self) -> &DraftContext {
        &self.context
    }

    /// Returns the actor and dot counter of the region that `row` belongs to.
    #[inline]
    pub(super) fn context_for(&mut self, row: &[u8]) -> &mut DraftContext {
        let (partitions, stamp) = (self.context.partitions, self.context.moment.stamp);
        let context = self
            .any_region
            .as_mut()
            .and_then(|any| any.contexts.get_mut(&RowKey::region_of(row, partitions)?))
            .unwrap_or(&mut self.context);
        context.moment.stamp = stamp;
        context
    }

    /// Gives the next command a later stamp in the same millisecond. Only stamps show the order of writes to different regions.
    #[inline]
    pub(super) fn advance_stamp(&mut self) {
        if self.any_region.is_some() {
            let stamp = &mut self.context.moment.stamp;
            *stamp = stamp.next().min(Stamp::last_in_ms(stamp.ms()));
        }
    }

    pub(super) fn next_seeded_random(&mut self) -> Option<u64> {
        let last = self.any_region.as_mut()?.random.as_mut()?;
        *last = xxhash_rust::xxh3::xxh3_64(&last.to_be_bytes());
        Some(*last)
    }

    #[inline]
    pub(super) fn set_fencing(&mut self, fencing: Fencing) {
        self.context.fencing = fencing;
    }

    #[inline]
    pub(super) fn set_may_be_partitioned(&mut self, may_be: bool) {
        self.context.may_be_partitioned = may_be;
    }

    pub(super) fn set_shared_databases(&mut self, shared: DbSet) {
        self.shared = shared;
        match &mut self.any_region {
            Some(any) => any
                .contexts
                .values_mut()
                .for_each(|it| it.adapt_if_among(&shared)),
            None => self.context.adapt_if_among(&shared),
        }
    }

    /// Issues the next dot of a draft that has one region.
    pub(super) fn issue_dot(&mut self) -> Dot {
        self.context.issue_dot()
    }

    /// Returns the stamp of the draft's last command.
    pub fn last_stamp(&self) -> Stamp {
        self.context.moment.stamp
    }

    /// Returns whether the draft can access every key of its database.
    #[inline]
    pub fn covers_all_keys(&self) -> bool {
        self.any_region.is_some()
    }

    /// Returns whether the draft can access `key`.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.covers_all_keys()
            || self.context.partitions.of_key(key) == self.context.region.partition
    }

    /// Returns how many databases the draft may select besides its own; `None` if it is confined to one region.
    pub fn selectable_database_count(&self) -> Option<u16> {
        self.any_region.as_ref().map(|any| any.databases)
    }

    /// Returns whether the draft may select `db`.
    pub fn can_select(&self, db: Db) -> bool {
        let databases = self.selectable_database_count().unwrap_or(0);
        db == self.context.region.db || u16::from(db.0) < databases
    }

    /// Locks the region of a row that is about to be loaded.
    #[inline]
    pub(super) fn lock_region_of(
        &mut self,
        source: &mut dyn RowSource,
        row: &[u8],
    ) -> Result<(), Fault> {
        if let Some(any) = &mut self.any_region
            && let Some(region) = RowKey::region_of(row, self.context.partitions)
            && let Entry::Vacant(entry) = any.contexts.entry(region)
        {
            let context = entry.insert(source.lock_region(region, self.context.moment)?);
            context.may_be_partitioned = self.context.may_be_partitioned;
            if context.backing == ReplicaBacking::Owners {
                context.fencing = self.context.fencing;
            }
            context.adapt_if_among(&self.shared);
        }
        Ok(())
    }
}

impl Draft<'_> {
    /// Allows a new draft to access any key in its own database or in databases `0..databases`. The row source must implement
    /// [`RowSource::lock_region`].
    pub fn allow_any_region(mut self, databases: u16) -> Self {
        let contexts = BTreeMap::new();
        self.scope.any_region = Some(MultiRegionState {
            contexts,
            databases,
            random: None,
        });
        self
    }

    /// Makes a new draft in any region see the same time and random numbers as an earlier one.
    pub fn set_time_and_seed(&mut self, now_ms: u64, seed: u64) {
        if let Some(any) = &mut self.scope.any_region {
            any.random = Some(seed);
            self.scope.context.moment.now = now_ms.min(self.scope.context.moment.now);
        }
    }

    /// Sets the backing of a draft that has one region.
    pub fn set_replica_backing(&mut self, backing: ReplicaBacking) {
        self.scope.context.backing = backing;
    }

    /// Switches to the database `db`, as `SELECT` does. Returns false if the draft may not access that database.
    pub fn try_select_db(&mut self, db: Db) -> bool {
        let reaches = self.scope.can_select(db);
        if reaches {
            self.scope.context.region.db = db;
        }
        reaches
    }

    /// Runs `work` with `db` selected, then restores the previous database. The draft must be allowed to access `db`. One that
    /// covers all keys may also use the internal database, which no client can select.
    pub fn in_database<T>(&mut self, db: Db, work: impl FnOnce(&mut Self) -> T) -> T {
        check!(
            self.scope.can_select(db) || db == Db::OWN && self.scope.covers_all_keys(),
            "a pending write accessed a database outside its scope"
        );
        let own = std::mem::replace(&mut self.scope.context.region.db, db);
        let done = work(self);
        self.scope.context.region.db = own;
        done
    }

    /// Returns the regions locked for this draft, in locking order.
    #[inline]
    pub fn locked_regions(&self) -> &[Region] {
        if self.scope.covers_all_keys() {
            self.row_source.accessed_regions()
        } else {
            std::slice::from_ref(&self.scope.context.region)
        }
    }

    /// Discards the changes, and returns the last dot counter of each region that they are in.
    pub fn into_last_counters(mut self) -> BTreeMap<Region, u64> {
        let mut counters = BTreeMap::new();
        for key in self.rows.drain().filter(|key| key.is_changed()) {
            let context = self.scope.context_for(&key.head);
            counters.insert(context.region, context.counter);
        }
        counters
    }

    /// Returns the changed keys and the last dot counter of each region that the draft has changed.
    pub fn into_changes_by_region(mut self) -> BTreeMap<Region, RegionChanges> {
        let mut regions = BTreeMap::<Region, RegionChanges>::new();
        for key in self.rows.drain() {
            let context = self.scope.context_for(&key.head);
            if let Some(key) = key.into_changed(context) {
                let (changed, counter) = regions.entry(context.region).or_default();
                changed.push(key);
                *counter = context.counter;
            }
        }
        regions
    }
}
