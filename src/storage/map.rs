//! A sorted map on disk, for tools whose bookkeeping may outgrow memory. Nodes do not use it.

use std::io;
use std::path::Path;

use ::fjall::config::PartitioningPolicy;
use ::fjall::{Database, Error, Keyspace, KeyspaceCreateOptions, PersistMode};
use bytes::Bytes;

/// The size of the block cache, and also of the write buffer, in bytes.
const CACHE_AND_BUFFER_BYTES: u64 = 8 << 20;
/// A bulk insert of at least this many rows is written directly as a table file. Fewer rows are inserted one by one, which avoids
/// the cost of syncing a new file.
const MIN_INGEST_ROWS: usize = 4096;

/// A persistent sorted map. A crash preserves a prefix of the changes, at least up to the last [`DiskMap::sync`]. Keys have
/// between 1 and [`redynamo_base::limits::MAX_ROW_KEY_BYTES`] bytes.
pub struct DiskMap {
    rows: Keyspace,
    db: Database,
}

impl DiskMap {
    /// Opens or creates the map in `dir`.
    pub fn open(dir: &Path) -> io::Result<DiskMap> {
        let builder = Database::builder(dir)
            .cache_size(CACHE_AND_BUFFER_BYTES)
            .worker_threads(1)
            .manual_journal_persist(true);
        let db = builder.open().map_err(to_io_error)?;
        // Partition filters and indexes: those of a large table would not fit in the cache, and would be reread for every lookup.
        let options = || {
            KeyspaceCreateOptions::default()
                .filter_block_partitioning_policy(PartitioningPolicy::all(true))
                .index_block_partitioning_policy(PartitioningPolicy::all(true))
                .max_memtable_size(CACHE_AND_BUFFER_BYTES)
                .manual_journal_persist(true)
        };
        Ok(DiskMap {
            rows: db.keyspace("map", options).map_err(to_io_error)?,
            db,
        })
    }

    pub fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(self.rows.get(key).map_err(to_io_error)?.map(Bytes::from))
    }

    pub fn put(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.rows.insert(key, value).map_err(to_io_error)
    }

    /// Sets many keys. Written as one sorted table, they avoid the write buffer, where each costs several cache misses.
    pub fn put_all(&self, mut rows: Vec<(Vec<u8>, Vec<u8>)>) -> io::Result<()> {
        if rows.len() < MIN_INGEST_ROWS {
            return rows
                .iter()
                .try_for_each(|(key, value)| self.put(key, value));
        }
        // Keep only the last value of each key, since a table cannot hold duplicates.
        rows.reverse();
        rows.sort_by(|one, other| one.0.cmp(&other.0));
        rows.dedup_by(|next, first| next.0 == first.0);
        let mut table = self.rows.start_ingestion().map_err(to_io_error)?;
        rows.into_iter()
            .try_for_each(|(key, value)| table.write(key, value))
            .and_then(|()| table.finish())
            .map_err(to_io_error)
    }

    pub fn remove(&self, key: &[u8]) -> io::Result<()> {
        self.rows.remove(key).map_err(to_io_error)
    }

    /// Returns the entries in `[from, to)` from a snapshot.
    pub fn range(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = io::Result<(Bytes, Bytes)>> + use<> {
        let rows = self.rows.range(from..to);
        rows.map(|row| {
            let (key, value) = row.into_inner().map_err(to_io_error)?;
            Ok((key.into(), value.into()))
        })
    }

    /// Makes all changes survive a process crash.
    pub fn flush(&self) -> io::Result<()> {
        self.db.persist(PersistMode::Buffer).map_err(to_io_error)
    }

    /// Makes all changes survive a crash of the machine.
    pub fn sync(&self) -> io::Result<()> {
        self.db.persist(PersistMode::SyncData).map_err(to_io_error)
    }
}

fn to_io_error(error: Error) -> io::Error {
    match error {
        Error::Io(error) | Error::Storage(::fjall::LsmError::Io(error)) => error,
        Error::Poisoned => io::Error::other("a write failed; is the disk full?"),
        other => io::Error::other(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_insert_overrides_earlier_writes_but_not_later_ones() {
        for count in [3, 2 * MIN_INGEST_ROWS] {
            let dir = tempfile::tempdir().unwrap();
            let map = DiskMap::open(dir.path()).unwrap();
            let key = |number: usize| number.to_string().into_bytes();
            map.put(&key(0), b"before").unwrap();
            map.put(b"other", b"before").unwrap();
            let mut rows: Vec<_> = (0..count).map(|at| (key(at), b"first".to_vec())).collect();
            rows.push((key(1), b"second".to_vec()));
            map.put_all(rows).unwrap();
            map.put(&key(2), b"after").unwrap();
            map.flush().unwrap();
            drop(map);
            let map = DiskMap::open(dir.path()).unwrap();
            let values = [key(0), key(1), key(2), b"other".to_vec()];
            let values = values.map(|key| map.get(&key).unwrap().unwrap());
            assert_eq!(values, ["first", "second", "after", "before"]);
            assert_eq!(map.range(b"0", b"z").count(), count + 1);
        }
    }
}
