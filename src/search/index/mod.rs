//! The indexes of this node, and the indexer that keeps them equal to the replica.
//!
//! The indexer has two sources of work. The change log names single keys. A **sweep** compares a whole partition with the index:
//! when the index is new, and after the partition was flushed or dropped. Both keep their place in the store, in the batch that
//! holds their results, so they go on after a restart. All methods block, each for one batch.

mod index_batch;
pub(super) mod row_names;
mod snapshot_reader;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use self::index_batch::{IndexBatch, ROW_WORK};
use self::row_names::{
    DEFINITIONS, DROPPED, LAST_NUMBER, RowNames, after_all, last_number, with_number,
};
pub(super) use self::snapshot_reader::IndexSnapshot;
use self::snapshot_reader::{ChunkBytes, VectorCache};
use super::indexed::Indexed;
use super::{IndexDefinition, SearchResult};
use redynamo_base::id::{Partition, Region};
use redynamo_base::sort::IndirectSort;
use redynamo_model::Fault;
use redynamo_replica::{AcceptedWrites, INDEXED_DB, LoggedChange, Replica};
use redynamo_storage::Space;

const KEYS_PER_PAGE: usize = 256;

#[derive(Clone)]
struct LocalIndex {
    names: RowNames,
    definition: Arc<IndexDefinition>,
    /// False only if no partition awaits a sweep.
    may_need_sweep: bool,
}

pub struct LocalIndexes {
    replica: Arc<Replica>,
    /// `None` until it is read from the store. The lock is held for every change of the indexes' rows.
    indexes: Mutex<Option<Vec<LocalIndex>>>,
    vectors: OnceLock<VectorCache>,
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
            replica,
            indexes: Mutex::default(),
            vectors: OnceLock::new(),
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

    fn lock(&self) -> SearchResult<MappedMutexGuard<'_, Vec<LocalIndex>>> {
        let mut indexes = self.indexes.lock();
        if indexes.is_none() {
            let mut stored = Vec::new();
            for row in self.rows_under(DEFINITIONS) {
                let (name, encoded) = row?;
                let definition = Arc::new(IndexDefinition::decode(&encoded)?);
                stored.push(LocalIndex {
                    names: RowNames(last_number(&name)),
                    definition,
                    may_need_sweep: true,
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

    /// Drops some indexes, and creates those of `wanted` that are missing.
    pub fn change(&self, unwanted: &[Bytes], wanted: &[Bytes]) -> SearchResult<()> {
        let mut indexes = self.lock()?;
        unwanted
            .iter()
            .try_for_each(|it| self.remove(&mut indexes, it))?;
        wanted
            .iter()
            .try_for_each(|it| self.create(&mut indexes, it))
    }

    /// Also begins the build, so that an index of few keys is complete at once.
    fn create(&self, indexes: &mut Vec<LocalIndex>, encoded: &Bytes) -> SearchResult<()> {
        if position_of(indexes, encoded).is_some() {
            return Ok(());
        }
        let (definition, mut batch) = (
            Arc::new(IndexDefinition::decode(encoded)?),
            IndexBatch::new(&self.replica),
        );
        let names = RowNames(batch.add(LAST_NUMBER.into(), 1)?);
        batch.set(with_number(DEFINITIONS, names.0), Some(encoded.clone()));
        self.replica
            .partitions()
            .iter()
            .for_each(|it| batch.set_number(names.sweep(it), Some(0)));
        let mut index = LocalIndex {
            names,
            definition,
            may_need_sweep: true,
        };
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
        let (names, mut batch) = (indexes[at].names, IndexBatch::new(&self.replica));
        batch.set(with_number(DEFINITIONS, names.0), None);
        batch.set(with_number(DROPPED, names.0), Some(names.all()));
        batch.commit()?;
        indexes.remove(at);
        let dropped = names.all();
        self.vectors
            .get()
            .inspect(|cache| cache.retain(|name, _| !name.starts_with(&dropped)));
        self.log_keys_of(indexes.iter())
    }

    fn log_keys_of<'a>(&self, indexes: impl Iterator<Item = &'a LocalIndex>) -> Result<(), Fault> {
        self.replica.change_log().set_prefixes(
            indexes
                .flat_map(|it| it.definition.prefixes.clone())
                .collect(),
        )
    }

    /// Lets the vector cache follow the row cache, which shrinks when the process nears its limit.
    fn vector_cache(&self) -> &VectorCache {
        let bytes = self.replica.row_cache().capacity() / 2;
        let cache = self
            .vectors
            .get_or_init(|| VectorCache::with_weighter(128, bytes, ChunkBytes));
        if cache.capacity().abs_diff(bytes) > bytes / 16 {
            cache.set_capacity(bytes);
        }
        cache
    }

    /// Returns the index once it has the changes logged before `log_end`, and is complete for `partitions`. Until then, each call
    /// does some of the missing work.
    pub fn snapshot(
        &self,
        encoded: &Bytes,
        partitions: &[Partition],
        log_end: u64,
    ) -> SearchResult<Option<IndexSnapshot<'_>>> {
        let mut indexes = self.lock()?;
        let Some(at) = position_of(&indexes, encoded) else {
            return self.create(&mut indexes, encoded).map(|()| None);
        };
        if !self.follow_log(&mut indexes, log_end)?
            || self.sweep(&mut indexes[at], &|it| partitions.contains(&it))? > 0
        {
            return Ok(None);
        }
        Ok(Some(IndexSnapshot::new(
            &self.replica,
            indexes[at].clone(),
            self.vector_cache(),
        )?))
    }

    /// Does one batch of the change log. Returns whether it has reached the log's end.
    pub fn index_changes(&self) -> SearchResult<bool> {
        self.vector_cache();
        self.follow_log(&mut self.lock()?, self.replica.change_log().unread().end)
    }

    /// Does one batch of a sweep, or of deleting a dropped index. Returns the work in bytes, which is 0 if there is none.
    pub fn build_or_purge(&self) -> SearchResult<usize> {
        let mut indexes = self.lock()?;
        let has_space = self.replica.write_acceptance().accepts(AcceptedWrites::All);
        for index in indexes.iter_mut().filter(|_| has_space) {
            if let work @ 1.. = self.sweep(index, &|_| true)? {
                return Ok(work);
            }
        }
        let Some((name, first)) = self.rows_under(DROPPED).next().transpose()? else {
            return Ok(0);
        };
        let (end, mut batch) = (
            after_all(&RowNames(last_number(&name)).all()),
            IndexBatch::new(&self.replica),
        );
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

    /// Returns whether the indexes have reached `end`.
    fn follow_log(&self, indexes: &mut [LocalIndex], end: u64) -> SearchResult<bool> {
        let (log, mut batch) = (self.replica.change_log(), IndexBatch::new(&self.replica));
        if log.unread().start >= end {
            return Ok(true);
        }
        self.replica.committer().commit_pending();
        let (mut reached, mut seen, mut later_stamps) = (end, BTreeSet::new(), BTreeMap::new());
        for entry in log.entries_before(&**self.replica.store(), end) {
            let (position, change) = entry?;
            if batch.is_full() {
                reached = position;
                break;
            }
            batch.work_bytes += ROW_WORK;
            match change {
                // The first reading of a key has seen all its changes before `end`.
                LoggedChange::Key { key, stamp } if !seen.insert(key.clone()) => {
                    let latest = later_stamps.entry(key).or_insert(0);
                    *latest = stamp.max(*latest);
                }
                LoggedChange::Key { key, stamp } => {
                    for index in indexes.iter().filter(|it| it.definition.covers(&key)) {
                        batch.update_document(index, &key, stamp)?;
                    }
                }
                LoggedChange::Cleared { partition } => {
                    for index in &mut *indexes {
                        index.may_need_sweep = true;
                        batch.set_number(index.names.sweep(partition), Some(0));
                    }
                }
            }
        }
        for (key, stamp) in later_stamps {
            for index in indexes.iter().filter(|it| it.definition.covers(&key)) {
                batch.raise_stamp(index.names, &key, stamp)?;
            }
        }
        batch.commit()?;
        log.discard_before(reached)?;
        Ok(reached == end)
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
        let mut batch = IndexBatch::new(&self.replica);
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
        let Some(index) = position_of(&indexes, encoded).map(|at| indexes[at].clone()) else {
            return Ok(Verification::Agrees(0, None));
        };
        let (mut batch, mut is_wrong, log) = (
            IndexBatch::new(&self.replica),
            false,
            self.replica.change_log(),
        );
        let next = visit_keys(&mut batch, &index, (partition, from), &mut |batch, key| {
            let due = Indexed::read(&self.replica, &index.definition, key, 0)?;
            if !is_wrong
                && batch.holds(index.names, key, due.as_ref()) != Ok(true)
                && batch.get(&index.names.sweep(partition))?.is_none()
            {
                // The indexer stands still meanwhile, so any change that explains the difference is still in the log.
                let explains = |change| match change {
                    LoggedChange::Key { key: changed, .. } => changed == key,
                    LoggedChange::Cleared { partition: cleared } => cleared == partition,
                };
                let end = log.unread().end;
                self.replica.committer().commit_pending();
                let mut logged = log
                    .entries_before(&**self.replica.store(), end)
                    .inspect(|_| batch.work_bytes += ROW_WORK);
                is_wrong = !logged.any(|it| it.is_ok_and(|(_, change)| explains(change)));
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
