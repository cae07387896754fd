//! The indexes of this node, and the indexer that keeps them equal to the replica.
//!
//! The indexer has two sources of work. The change log names single keys. A **sweep** compares a whole partition with the index:
//! when the index is new, and after the partition was flushed or dropped. Both keep their place in the store, in the batch that
//! holds their results, so they go on after a restart. All methods block, each for one batch.
//!
//! The indexes share the log, but each has its own position in it, so that a search waits only for its own index. An index that is
//! no longer defined may stay for a while: to answer for its altered successor, or in case it is defined again.

pub(super) mod columns;
mod decoded_cache;
mod document_rows;
mod former_indexes;
pub(super) mod id_set;
mod index_batch;
pub(super) mod postings;
pub(super) mod row_names;
mod snapshot_reader;
#[cfg(test)]
mod tests;
pub(super) mod vector_lists;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

pub use self::decoded_cache::{DecodedCache, search_cache_limit};
use self::index_batch::{IndexBatch, ROW_WORK};
use self::row_names::{
    DEFINITIONS, DISCARDED, DROPPED, LAST_NUMBER, RowNames, after_all, last_number, with_number,
};
pub(super) use self::snapshot_reader::{IndexSnapshot, Part};
use super::indexed::Indexed;
use super::{IndexDefinition, SearchResult};
use redynamo_base::id::{Partition, Region};
use redynamo_base::sort::IndirectSort;
use redynamo_model::Fault;
use redynamo_replica::{AcceptedWrites, INDEXED_DB, LoggedChange, Replica};
use redynamo_storage::{Change, Space};

const KEYS_PER_PAGE: usize = 256;
const ENTRIES_PER_DISCARD: u64 = 16_384;
/// Some libraries drop their index and create it again whenever they start. One that would take long to build is kept meanwhile.
const KEEP_DROPPED_MS: u64 = 10_000;
const KEEP_DROPPED_FROM_DOCUMENTS: u64 = 1_000;

#[derive(Clone)]
struct LocalIndex {
    names: RowNames,
    definition: Arc<IndexDefinition>,
    /// False only if no partition awaits a sweep.
    may_need_sweep: bool,
    /// The first entry of the log that the index may lack. After a restart it reads some entries again, which does no harm.
    position: u64,
    /// When the index was found to be dropped.
    dropped_ms: Option<u64>,
    /// For an index of release 0.4.0, the first id that has yet to be [converted](LocalIndexes::convert).
    unconverted: Option<u64>,
}

pub struct LocalIndexes {
    replica: Arc<Replica>,
    /// `None` until it is read from the store. The lock is held for every change of the indexes' rows.
    indexes: Mutex<Option<Vec<LocalIndex>>>,
    cache: DecodedCache,
}

/// The result of checking some keys of a partition against an index.
pub enum Verification {
    /// The bytes that were read, and the token at which to go on.
    Agrees(usize, Option<u64>),
    /// The index of this name was wrong, and is being rebuilt.
    Differs(Bytes),
}

impl LocalIndexes {
    pub fn new(replica: Arc<Replica>) -> LocalIndexes {
        LocalIndexes {
            cache: DecodedCache::new(search_cache_limit(replica.row_cache().capacity())),
            replica,
            indexes: Mutex::default(),
        }
    }

    fn rows_under(
        &self,
        prefix: &[u8],
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), Fault>> + use<> {
        self.replica
            .store()
            .iter_range(Space::Search, prefix, &after_all(prefix))
            .map(|row| Ok(row?))
    }

    fn new_index(&self, names: RowNames, definition: Arc<IndexDefinition>) -> LocalIndex {
        LocalIndex {
            names,
            definition,
            may_need_sweep: true,
            position: self.replica.change_log().unread().start,
            dropped_ms: None,
            unconverted: None,
        }
    }

    /// Returns the partitions for which an index is not complete.
    fn unbuilt(&self, index: &LocalIndex) -> Result<Vec<Partition>, Fault> {
        if !index.may_need_sweep {
            return Ok(Vec::new());
        }
        self.rows_under(&index.names.sweeps())
            .map(|row| Ok(Partition(last_number(&row?.0) as u16)))
            .collect()
    }

    /// Returns the changes that an index has yet to follow.
    fn unread_by(
        &self,
        index: &LocalIndex,
    ) -> impl Iterator<Item = Result<LoggedChange, Fault>> + use<> {
        let log = self.replica.change_log();
        let end = log.unread().end;
        self.replica.committer().commit_pending();
        log.entries(&**self.replica.store(), index.position..end)
            .map(|it| Ok(it?.1))
    }

    /// Returns the number of changes of an index's keys that it has yet to follow.
    pub fn backlog(&self, encoded: &Bytes) -> SearchResult<u64> {
        /// A longer log is estimated from this many entries.
        const SAMPLE: usize = 8_192;
        let indexes = self.lock()?;
        let Some(index) = position_of(&indexes, encoded).map(|at| &indexes[at]) else {
            return Ok(0);
        };
        let unread = self.replica.change_log().unread().end - index.position;
        let (mut seen, mut own) = (0, 0);
        for change in (unread > 0)
            .then(|| self.unread_by(index))
            .into_iter()
            .flatten()
            .take(SAMPLE.min(unread as usize))
        {
            seen += 1;
            own += u64::from(
                matches!(change?, LoggedChange::Key { key, .. } if index.definition.covers(&key)),
            );
        }
        Ok(own * unread / seen.max(1))
    }

    fn lock(&self) -> SearchResult<MappedMutexGuard<'_, Vec<LocalIndex>>> {
        let mut indexes = self.indexes.lock();
        if indexes.is_none() {
            self.adopt_former_indexes()?;
            let mut stored = Vec::new();
            for row in self.rows_under(DEFINITIONS) {
                let (name, encoded) = row?;
                let definition = Arc::new(IndexDefinition::decode(&encoded)?);
                let names = RowNames(last_number(&name));
                stored.push(LocalIndex {
                    unconverted: (self.batch().get(&names.unconverted())?)
                        .map(|it| last_number(&it)),
                    ..self.new_index(names, definition)
                });
            }
            *indexes = Some(stored);
        }
        Ok(MutexGuard::map(indexes, Option::get_or_insert_default))
    }

    pub fn definitions(&self) -> SearchResult<Vec<Bytes>> {
        Ok(self
            .lock()?
            .iter()
            .map(|it| it.definition.encoded.clone())
            .collect())
    }

    /// Creates the indexes of `wanted` that are missing, and drops those of `unwanted` that are of no more use.
    pub fn change(&self, unwanted: &[Bytes], wanted: &[Bytes], now_ms: u64) -> SearchResult<()> {
        let mut indexes = self.lock()?;
        let created = wanted
            .iter()
            .try_for_each(|it| self.create(&mut indexes, it));
        for encoded in unwanted {
            if let Some(at) = position_of(&indexes, encoded)
                && !self.is_of_use(&mut indexes, at, now_ms)?
            {
                self.remove(&mut indexes, encoded)?;
            }
        }
        created
    }

    /// Returns whether an index that is no longer defined should stay.
    fn is_of_use(&self, indexes: &mut [LocalIndex], at: usize, now_ms: u64) -> Result<bool, Fault> {
        let since_ms = *indexes[at].dropped_ms.get_or_insert(now_ms);
        let index = &indexes[at];
        if let Some(successor) = indexes
            .iter()
            .rfind(|it| it.definition.extends(&index.definition))
        {
            return Ok(self.unbuilt(index)?.len() < self.unbuilt(successor)?.len());
        }
        let documents = self.batch().get(&index.names.documents())?;
        Ok(now_ms < since_ms + KEEP_DROPPED_MS
            && last_number(&documents.unwrap_or_default()) >= KEEP_DROPPED_FROM_DOCUMENTS
            && self.is_whole(index)?)
    }

    /// Returns whether an index needs no sweep. After a flush, a sweep would take longer than a new index.
    fn is_whole(&self, index: &LocalIndex) -> Result<bool, Fault> {
        Ok(self.unbuilt(index)?.is_empty()
            && self
                .unread_by(index)
                .all(|it| matches!(it, Ok(LoggedChange::Key { .. }))))
    }

    /// Also begins the build, so that an index of few keys is complete at once.
    fn create(&self, indexes: &mut Vec<LocalIndex>, encoded: &Bytes) -> SearchResult<()> {
        if let Some(at) = position_of(indexes, encoded) {
            if indexes[at].dropped_ms.take().is_none() || self.is_whole(&indexes[at])? {
                return Ok(());
            }
            self.remove(indexes, encoded)?;
        }
        let (definition, mut batch) = (Arc::new(IndexDefinition::decode(encoded)?), self.batch());
        let names = RowNames(batch.add(LAST_NUMBER.into(), 1)?);
        batch.set(with_number(DEFINITIONS, names.0), Some(encoded.clone()));
        self.replica
            .partitions()
            .iter()
            .for_each(|it| batch.set_number(names.sweep(it), Some(0)));
        let mut index = self.new_index(names, definition);
        self.log_keys_of(indexes.iter().chain([&index]))?;
        batch.commit()?;
        let begun = self.sweep(&mut index, &|_| true);
        indexes.push(index);
        begun.map(drop)
    }

    fn remove(&self, indexes: &mut Vec<LocalIndex>, encoded: &Bytes) -> Result<(), Fault> {
        let Some(at) = position_of(indexes, encoded) else {
            return Ok(());
        };
        let (names, mut batch) = (indexes[at].names, self.batch());
        batch.set(with_number(DEFINITIONS, names.0), None);
        batch.set(with_number(DROPPED, names.0), Some(names.all()));
        batch.commit()?;
        indexes.remove(at);
        self.cache().remove_under(&names.all());
        self.log_keys_of(indexes.iter())
    }

    fn log_keys_of<'a>(&self, indexes: impl Iterator<Item = &'a LocalIndex>) -> Result<(), Fault> {
        self.replica.change_log().set_prefixes(
            indexes
                .flat_map(|it| it.definition.prefixes.clone())
                .collect(),
        )
    }

    pub fn cache(&self) -> &DecodedCache {
        &self.cache
    }

    fn batch(&self) -> IndexBatch<'_> {
        IndexBatch::new(&self.replica, self.cache())
    }

    /// Returns the index once it has the changes logged before `log_end`, and is complete for `partitions`. Until then, each call
    /// does some of the missing work. `fields_used` tells how many fields of the schema, from the first on, the caller needs.
    pub fn snapshot(
        &self,
        encoded: &Bytes,
        partitions: &[Partition],
        log_end: u64,
        fields_used: &dyn Fn(&IndexDefinition) -> SearchResult<usize>,
    ) -> SearchResult<Option<IndexSnapshot<'_>>> {
        let mut indexes = self.lock()?;
        let Some(at) = position_of(&indexes, encoded) else {
            return self.create(&mut indexes, encoded).map(|()| None);
        };
        let definition = indexes[at].definition.clone();
        let is_complete = |index| {
            self.unbuilt(index)
                .map(|it| it.iter().all(|it| partitions.binary_search(it).is_err()))
        };
        let mut chosen = at;
        if !is_complete(&indexes[at])? {
            for (other, earlier) in indexes.iter().enumerate() {
                if definition.extends(&earlier.definition)
                    && is_complete(earlier)?
                    && fields_used(&definition)? <= earlier.definition.fields.len()
                {
                    chosen = other;
                }
            }
        }
        self.follow_log(&mut indexes, chosen..chosen + 1, log_end)?;
        let index = &mut indexes[chosen];
        if index.position < log_end || self.sweep(index, &|it| partitions.contains(&it))? > 0 {
            return Ok(None);
        }
        Ok(Some(IndexSnapshot::new(self, index, definition)?))
    }

    /// Does one batch of the change log. Returns whether it has reached the log's end.
    pub fn index_changes(&self) -> SearchResult<bool> {
        let (mut indexes, log) = (self.lock()?, self.replica.change_log());
        let (all, end) = (0..indexes.len(), log.unread().end);
        self.follow_log(&mut indexes, all, end)?;
        Ok(log.unread().start >= end)
    }

    /// Does one batch of a sweep, or of deleting a dropped index. Returns the work in bytes, which is 0 if there is none.
    pub fn build_or_purge(&self) -> SearchResult<usize> {
        let mut indexes = self.lock()?;
        let has_space = self.replica.write_acceptance().accepts(AcceptedWrites::All);
        for index in indexes.iter_mut().filter(|_| has_space) {
            if let work @ 1.. = self.sweep(index, &|_| true)? + self.convert(index)? {
                return Ok(work);
            }
        }
        let Some((name, first)) = self.rows_under(DROPPED).next().transpose()? else {
            return Ok(0);
        };
        let (end, mut batch) = (after_all(&RowNames(last_number(&name)).all()), self.batch());
        let page = self
            .replica
            .store()
            .page(
                Space::Search,
                &first[..]..&end[..],
                false,
                4 * KEYS_PER_PAGE,
            )
            .map_err(Fault::from)?;
        page.rows
            .into_iter()
            .for_each(|(row, _)| batch.set(row, None));
        batch.set(name, page.stopped_at);
        Ok(batch.commit()?)
    }

    /// Brings the chosen indexes one batch nearer to `end`, and discards the entries that all have read.
    fn follow_log(
        &self,
        indexes: &mut [LocalIndex],
        chosen: Range<usize>,
        end: u64,
    ) -> SearchResult<()> {
        let log = self.replica.change_log();
        let slowest =
            |indexes: &[LocalIndex]| indexes.iter().map(|it| it.position).min().unwrap_or(end);
        let followers = &mut indexes[chosen];
        if let from = slowest(followers)
            && from < end
        {
            let reached = self.index_entries(followers, from..end)?;
            followers
                .iter_mut()
                .for_each(|it| it.position = it.position.max(reached));
        }
        let start = log.unread().start;
        if slowest(indexes) > start {
            let end = slowest(indexes).min(start + ENTRIES_PER_DISCARD);
            let note = Change::put(Space::Search, DISCARDED, with_number(b"", end));
            log.discard_before(end, note)?;
        }
        Ok(())
    }

    /// Returns the position at which the batch was full, or else the last one.
    fn index_entries(
        &self,
        indexes: &mut [LocalIndex],
        positions: Range<u64>,
    ) -> SearchResult<u64> {
        self.replica.committer().commit_pending();
        let (mut batch, mut reached, mut later_stamps) =
            (self.batch(), positions.end, BTreeMap::new());
        for entry in self
            .replica
            .change_log()
            .entries(&**self.replica.store(), positions)
        {
            let (position, change) = entry?;
            if batch.is_full() {
                reached = position;
                break;
            }
            batch.work_bytes += ROW_WORK;
            let followers = indexes.iter_mut().enumerate();
            for (at, index) in followers.filter(|it| it.1.position <= position) {
                match &change {
                    LoggedChange::Key { key, .. } if !index.definition.covers(key) => {}
                    LoggedChange::Key { key, stamp } => match later_stamps.entry((at, key.clone()))
                    {
                        Entry::Vacant(first) => {
                            first.insert(0);
                            batch.update_document(index, key, *stamp)?;
                        }
                        // The first reading of a key has seen all its changes at these positions.
                        Entry::Occupied(mut latest) => *latest.get_mut() = *stamp.max(latest.get()),
                    },
                    LoggedChange::Cleared { partition } => {
                        index.may_need_sweep = true;
                        batch.set_number(index.names.sweep(*partition), Some(0));
                    }
                }
            }
        }
        for ((at, key), stamp) in later_stamps {
            batch.raise_stamp((indexes[at].names, &indexes[at].definition), &key, stamp)?;
        }
        batch.commit()?;
        Ok(reached)
    }

    /// Returns the work in bytes, which is 0 if none of the chosen partitions needs a sweep.
    fn sweep(
        &self,
        index: &mut LocalIndex,
        is_chosen: &dyn Fn(Partition) -> bool,
    ) -> SearchResult<usize> {
        if !index.may_need_sweep {
            return Ok(0);
        }
        let due = self
            .rows_under(&index.names.sweeps())
            .collect::<Result<Vec<_>, _>>()?;
        index.may_need_sweep = !due.is_empty();
        let mut batch = self.batch();
        for (name, from) in due {
            let (partition, from) = (Partition(last_number(&name) as u16), last_number(&from));
            if is_chosen(partition) && !batch.is_full() {
                let next = visit_keys(&mut batch, index, (partition, from), &mut |batch, key| {
                    batch.update_document(index, key, 0)
                })?;
                batch.set_number(name, next);
            }
        }
        Ok(batch.commit()?)
    }

    /// Checks some keys of a partition against an index, from a token on. Skips a partition that awaits a sweep.
    pub fn verify(
        &self,
        encoded: &Bytes,
        partition: Partition,
        from: u64,
    ) -> SearchResult<Verification> {
        let mut indexes = self.lock()?;
        let index = position_of(&indexes, encoded).map(|at| indexes[at].clone());
        let Some(index) = index.filter(|it| it.unconverted.is_none()) else {
            return Ok(Verification::Agrees(0, None));
        };
        let (mut batch, mut is_wrong) = (self.batch(), false);
        let next = visit_keys(&mut batch, &index, (partition, from), &mut |batch, key| {
            let due = Indexed::read(&self.replica, &index.definition, key, 0)?;
            if !is_wrong
                && batch.holds((index.names, &index.definition), key, due.as_ref()) != Ok(true)
                && batch.get(&index.names.sweep(partition))?.is_none()
            {
                // The indexer stands still meanwhile, so any change that explains the difference is still in the log.
                let explains = |change| match change {
                    LoggedChange::Key { key: changed, .. } => changed == key,
                    LoggedChange::Cleared { partition: cleared } => cleared == partition,
                };
                let mut logged = self
                    .unread_by(&index)
                    .inspect(|_| batch.work_bytes += ROW_WORK);
                is_wrong = !logged.any(|it| it.is_ok_and(explains));
            }
            Ok(())
        })?;
        if !is_wrong {
            return Ok(Verification::Agrees(batch.work_bytes, next));
        }
        self.remove(&mut indexes, encoded)?;
        self.create(&mut indexes, encoded)?;
        Ok(Verification::Differs(index.definition.name.clone()))
    }
}

fn position_of(indexes: &[LocalIndex], encoded: &Bytes) -> Option<usize> {
    indexes
        .iter()
        .position(|it| it.definition.encoded == encoded)
}

/// Calls `visit` with the keys of a partition that the index has or should have, from a token on, until the batch is full. Returns
/// the token at which to go on.
fn visit_keys(
    batch: &mut IndexBatch,
    index: &LocalIndex,
    (partition, from): (Partition, u64),
    visit: &mut dyn FnMut(&mut IndexBatch, &Bytes) -> SearchResult<()>,
) -> SearchResult<Option<u64>> {
    let (replica, region) = (
        batch.replica,
        Region {
            db: INDEXED_DB,
            partition,
        },
    );
    let Some(tokens) = replica.partitions().tokens(partition) else {
        return Ok(None);
    };
    replica.store_begun_writes(region);
    let mut next = Some(from.max(tokens.start().raw()));
    while let Some(from) = next.filter(|_| !batch.is_full()) {
        let scanned;
        (scanned, next) = replica
            .reader()
            .scan_keys(region, from, KEYS_PER_PAGE, 0, None)?;
        batch.work_bytes += scanned.len() * ROW_WORK / 2;
        let covered = scanned
            .into_iter()
            .filter(|it| index.definition.covers(&it.key));
        let mut keys = Vec::from_iter(covered.map(|it| (it.token.raw(), it.key)));
        let [first, end] =
            [from, next.unwrap_or(tokens.end().raw() + 1)].map(|it| index.names.ids_from(it));
        for (count, row) in replica
            .store()
            .iter_range(Space::Search, &first, &end)
            .enumerate()
        {
            let mut name = row.map_err(Fault::from)?.0;
            let token = last_number(&name.split_to(first.len().min(name.len())));
            if count >= KEYS_PER_PAGE && token > from {
                next = Some(token);
                break;
            }
            keys.push((token, name));
        }
        keys.sort_indirect();
        keys.dedup();
        for (token, key) in keys
            .iter()
            .take_while(|it| next.is_none_or(|next| it.0 < next))
        {
            if batch.is_full() && *token > from {
                return Ok(Some(*token));
            }
            visit(batch, key)?;
        }
    }
    Ok(next)
}
