//! The state of the import of one primary or file. It is kept on disk to survive restarts and to bound memory use.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};

use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_rdb::StreamId;
use redynamo_storage::map::DiskMap;

/// A deadline or offset that is never reached.
pub(crate) const NEVER: u64 = u64::MAX;
/// The maximum bytes of per-key state buffered until the next checkpoint.
const DEFERRED_BYTES: usize = 4 << 20;

/// A key and its database in the target cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Name {
    pub db: u8,
    pub key: Bytes,
}

/// The tables of the import state, identified by the first byte of a row key. The first six are keyed by a [`Name`].
#[derive(Clone, Copy)]
pub enum Table {
    /// Keys and libraries that the target had before, and that the import has not replaced.
    Existing = 1,
    /// Keys that must be copied again. Their changes are ignored until then.
    Stale = 2,
    /// Keys with a write of unknown outcome. A node that is down may hold the write and replicate it later.
    Suspect = 3,
    /// Keys whose expiry or consumer group counters must be read from the source, since the replicated commands lack them.
    Inexact = 4,
    /// Function libraries that the import has loaded.
    Libraries = 5,
    /// A [`Note`] for each key that expires or has changed since the snapshot: its expiry times, and the replication offset up to
    /// which the target has its changes.
    Notes = 6,
    /// The names of the snapshot's keys, packed many per row.
    Ledger = 7,
    /// The unacknowledged entry ids of each Redis stream, keyed by the stream's byte offset in the snapshot.
    Pending = 8,
    /// The items that were not imported, grouped by reason.
    Omitted = 9,
    Checkpoint = 10,
    /// The items that were imported but may differ from the source, grouped by reason.
    Doubted = 11,
    /// The [`Name`]s of the search indexes that the import has created.
    Indexes = 12,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Note {
    /// A lower bound on the key's expiry time in the import's target.
    pub(crate) deadline: u64,
    /// No hash field of the key expires before this time.
    pub(crate) field_deadline: u64,
    /// The source's replication offset when the key was copied. Commands up to this offset are already reflected in the copy.
    pub(crate) copied_at: u64,
    /// Until the import has passed this replication offset, the key's expiry and consumer group counters in the target may differ
    /// from those in the source.
    pub(crate) inexact_until: u64,
}

impl Note {
    fn pack(self) -> Vec<u8> {
        pack([
            self.deadline,
            self.field_deadline,
            self.copied_at,
            self.inexact_until,
        ])
    }
}

impl Default for Note {
    fn default() -> Note {
        Note {
            deadline: NEVER,
            field_deadline: NEVER,
            copied_at: 0,
            inexact_until: 0,
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Phase {
    /// Nothing has been written.
    #[default]
    New = 0,
    Snapshot = 1,
    Changes = 2,
    /// The imported data must be deleted and copied again.
    Outdated = 3,
}

/// The saved progress from which an import resumes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Checkpoint {
    pub phase: Phase,
    /// A byte offset in the snapshot. All records that begin before it have been written to the target.
    pub(crate) position: u64,
    /// The commands up to this offset are in the target.
    pub(crate) applied: u64,
    /// The commands between `applied` and this offset may or may not have reached the target.
    pub sent: u64,
    /// The source database that is selected after the last applied command.
    pub db: u64,
    pub keys: u64,
    pub(crate) expired: u64,
    pub changes: u64,
    pub(crate) recopied: u64,
    /// The source's replication id.
    pub history: String,
}

pub struct State {
    pub dir: PathBuf,
    map: DiskMap,
    /// Encoded names of imported keys, buffered before they are written to [`Table::Ledger`].
    unlisted: Vec<u8>,
    /// Per-key state (rows of [`Table::Notes`]) that is buffered before it is written to disk.
    deferred: Vec<(Vec<u8>, Vec<u8>)>,
    deferred_bytes: usize,
}

fn row(table: Table, name: &Name) -> Vec<u8> {
    [&[table as u8, name.db], &name.key[..]].concat()
}

fn numbered_row(table: Table, number: u128) -> Vec<u8> {
    [&[table as u8][..], &number.to_be_bytes()].concat()
}

fn pack(numbers: impl IntoIterator<Item = u64>) -> Vec<u8> {
    numbers.into_iter().flat_map(u64::to_be_bytes).collect()
}

fn unpack<const N: usize>(bytes: &mut Bytes) -> io::Result<[u64; N]> {
    if bytes.len() < N * 8 {
        return Err(ErrorKind::InvalidData.into());
    }
    Ok(std::array::from_fn(|_| bytes.get_u64()))
}

impl State {
    pub fn open(dir: &Path) -> io::Result<State> {
        Ok(State {
            dir: dir.to_owned(),
            map: DiskMap::open(&dir.join("map"))?,
            unlisted: Vec::new(),
            deferred: Vec::new(),
            deferred_bytes: 0,
        })
    }

    pub(crate) fn checkpoint(&self) -> io::Result<Checkpoint> {
        let Some(mut bytes) = self.map.get(&[Table::Checkpoint as u8])? else {
            return Ok(Checkpoint::default());
        };
        let [phase, position, applied, sent, db] = unpack(&mut bytes)?;
        let [keys, expired, changes, recopied] = unpack(&mut bytes)?;
        let phases = [Phase::New, Phase::Snapshot, Phase::Changes, Phase::Outdated];
        let phase = phases
            .into_iter()
            .find(|known| *known as u64 == phase)
            .ok_or(ErrorKind::InvalidData)?;
        let history = String::from_utf8_lossy(&bytes).into_owned();
        Ok(Checkpoint {
            phase,
            position,
            applied,
            sent,
            db,
            keys,
            expired,
            changes,
            recopied,
            history,
        })
    }

    pub fn save(&mut self, at: &Checkpoint) -> io::Result<()> {
        self.write_deferred()?;
        let offsets = pack([at.phase as u64, at.position, at.applied, at.sent, at.db]);
        let counts = pack([at.keys, at.expired, at.changes, at.recopied]);
        let value = [&offsets[..], &counts[..], at.history.as_bytes()].concat();
        self.map.put(&[Table::Checkpoint as u8], &value)?;
        self.flush()
    }

    /// Writes out the state so that it survives a process crash, except for rows buffered by [`State::defer_note`].
    pub fn flush(&mut self) -> io::Result<()> {
        if !self.unlisted.is_empty() {
            let names = std::mem::take(&mut self.unlisted);
            let row = numbered_row(Table::Ledger, xxhash_rust::xxh3::xxh3_128(&names));
            self.map.put(&row, &names)?;
        }
        self.map.flush()
    }

    /// Syncs the saved state to disk.
    pub fn sync(&self) -> io::Result<()> {
        self.map.sync()
    }

    pub fn has(&self, table: Table, name: &Name) -> io::Result<bool> {
        Ok(self.map.get(&row(table, name))?.is_some())
    }

    pub fn add(&self, table: Table, name: &Name) -> io::Result<()> {
        self.map.put(&row(table, name), &[])
    }

    pub(crate) fn add_all(&self, table: Table, names: &[Name]) -> io::Result<()> {
        names.iter().try_for_each(|name| self.add(table, name))
    }

    pub fn remove(&self, table: Table, name: &Name) -> io::Result<()> {
        self.map.remove(&row(table, name))
    }

    fn rows(&self, table: Table) -> impl Iterator<Item = io::Result<(Bytes, Bytes)>> + use<> {
        self.map.range(&[table as u8], &[table as u8 + 1])
    }

    /// Iterates over the keys currently in `table`.
    pub fn names(&self, table: Table) -> impl Iterator<Item = io::Result<Name>> + use<> {
        self.rows(table).map(|row| {
            let mut key = row?.0.slice(1..);
            let db = key.try_get_u8()?;
            Ok(Name { db, key })
        })
    }

    /// Iterates over the keys currently in `table`, in batches of `size`.
    pub(crate) fn pages(
        &self,
        table: Table,
        size: usize,
    ) -> impl Iterator<Item = io::Result<Vec<Name>>> + use<> {
        let mut names = self.names(table).fuse().peekable();
        std::iter::from_fn(move || {
            names.peek()?;
            Some(names.by_ref().take(size).collect())
        })
    }

    pub fn is_empty(&self, table: Table) -> io::Result<bool> {
        Ok(self.rows(table).next().transpose()?.is_none())
    }

    pub fn clear(&self, table: Table) -> io::Result<()> {
        self.rows(table)
            .try_for_each(|row| self.map.remove(&row?.0))
    }

    pub fn note(&self, name: &Name) -> io::Result<Option<Note>> {
        let Some(mut bytes) = self.map.get(&row(Table::Notes, name))? else {
            return Ok(None);
        };
        let [deadline, field_deadline, copied_at, inexact_until] = unpack(&mut bytes)?;
        Ok(Some(Note {
            deadline,
            field_deadline,
            copied_at,
            inexact_until,
        }))
    }

    pub(crate) fn set_note(&self, name: &Name, note: Note) -> io::Result<()> {
        self.map.put(&row(Table::Notes, name), &note.pack())
    }

    /// Buffers a key's import state, to be written in bulk by the next [`State::save`] at the latest. Until then, the caller must
    /// not read or set that key's state.
    pub(crate) fn defer_note(&mut self, name: &Name, note: Note) -> io::Result<()> {
        let (key, value) = (row(Table::Notes, name), note.pack());
        self.deferred_bytes += key.len() + value.len();
        self.deferred.push((key, value));
        if self.deferred_bytes >= DEFERRED_BYTES {
            self.write_deferred()?;
        }
        Ok(())
    }

    fn write_deferred(&mut self) -> io::Result<()> {
        self.deferred_bytes = 0;
        self.map.put_all(std::mem::take(&mut self.deferred))
    }

    /// Records the name of an imported key. Names are packed many per row, which is much cheaper than one row per key.
    pub fn list(&mut self, name: &Name) {
        self.unlisted.put_u8(name.db);
        self.unlisted.put_u32(name.key.len() as u32);
        self.unlisted.put_slice(&name.key);
    }

    pub(crate) fn ledger(&self) -> impl Iterator<Item = io::Result<Vec<Name>>> + use<> {
        self.rows(Table::Ledger).map(|row| {
            let (mut bytes, mut names) = (row?.1, Vec::new());
            while let Ok(db) = bytes.try_get_u8() {
                let length = bytes.try_get_u32()? as usize;
                let key = bytes.split_to(length.min(bytes.len()));
                names.push(Name { db, key });
            }
            Ok(names)
        })
    }

    pub(crate) fn set_pending(&self, position: u64, ids: &[StreamId]) -> io::Result<()> {
        let row = numbered_row(Table::Pending, position.into());
        let ids = pack(ids.iter().flat_map(|id| [id.ms, id.seq]));
        self.map.put(&row, &ids)
    }

    pub fn pending(&self, position: u64) -> io::Result<Vec<StreamId>> {
        let row = numbered_row(Table::Pending, position.into());
        let mut bytes = self.map.get(&row)?.unwrap_or_default();
        let ids = std::iter::from_fn(|| unpack(&mut bytes).ok());
        Ok(ids.map(|[ms, seq]| StreamId { ms, seq }).collect())
    }

    /// Records that `subject`, such as a key, was not or only partly imported.
    pub(crate) fn omit(&self, reason: &str, subject: &str) -> io::Result<()> {
        self.remark(Table::Omitted, reason, subject)
    }

    /// Records `subject` for the summary, in [`Table::Omitted`] or [`Table::Doubted`].
    pub(crate) fn remark(&self, table: Table, reason: &str, subject: &str) -> io::Result<()> {
        let mut row = [&[table as u8], reason.as_bytes(), b"\n", subject.as_bytes()].concat();
        // The appended hash keeps long names distinct after truncation.
        row.truncate(MAX_KEY_BYTES);
        row.put_u64(xxhash_rust::xxh3::xxh3_64(subject.as_bytes()));
        self.map.put(&row, &[])
    }

    /// Iterates over the remarks in `table` as sorted (reason, subject) pairs.
    pub(crate) fn remarks(
        &self,
        table: Table,
    ) -> impl Iterator<Item = io::Result<(String, String)>> + use<> {
        self.rows(table).map(|row| {
            let key = row?.0;
            let text = String::from_utf8_lossy(
                key.get(1..key.len().saturating_sub(8)).unwrap_or_default(),
            );
            let (reason, subject) = text.split_once('\n').ok_or(ErrorKind::InvalidData)?;
            Ok((reason.to_owned(), subject.to_owned()))
        })
    }
}
