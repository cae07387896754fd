//! A durable log of the hashes and JSON documents that have changed, which the search indexer follows.
//!
//! An entry is submitted before the change that it announces, and while its key is locked. So no crash keeps a change without its
//! entry, and a reader that locks the key sees the change. Without an index, a write pays only for checking a flag.
//!
//! Its rows in [`Space::Search`] are `P`, the prefixes of the logged keys; `C`, the first unread position; and `L` with a position.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::apply::KeyUpdate;
use super::{AcceptedWrites, Replica, WriteAcceptance};
use redynamo_base::id::{Db, Partition, Region};
use redynamo_base::kind::Kind;
use redynamo_base::wire::{Wire, wire};
use redynamo_causality::Cell;
use redynamo_model::{Fault, RowKey};
use redynamo_storage::{Change, Space, Store, StoreError};

/// As in Redis, no other database has search indexes.
pub const INDEXED_DB: Db = Db(0);

const PREFIXES: &[u8] = b"P";
const CURSOR: &[u8] = b"C";

pub enum LoggedChange {
    Key {
        key: Bytes,
        /// The latest stamp among the changed elements, or 0.
        stamp: u64,
    },
    /// The partition was flushed or dropped.
    Cleared { partition: Partition },
}

wire!(enum LoggedChange { 1 => Key { key, stamp }, 2 => Cleared { partition }, });

pub struct ChangeLog {
    intake: Arc<WriteAcceptance>,
    is_active: AtomicBool,
    /// Whether the store has had an index before this start.
    was_used: bool,
    /// Whether more entries are unread than the limit allows.
    is_over_limit: AtomicBool,
    /// Entries are submitted under this lock, so they are stored in the order of their positions.
    state: Mutex<State>,
}

struct State {
    prefixes: Vec<Bytes>,
    unread: Range<u64>,
    limit: u64,
}

fn entry_row(position: u64) -> Vec<u8> {
    [b"L", &position.to_be_bytes()[..]].concat()
}

fn position_in(row: &[u8]) -> u64 {
    row.last_chunk().copied().map_or(0, u64::from_be_bytes)
}

fn decode<T: Wire>(raw: Bytes) -> Result<T, StoreError> {
    T::from_bytes(raw)
        .map_err(|_| StoreError::Damaged("the change log of the search indexes is invalid".into()))
}

impl ChangeLog {
    pub(super) fn open(
        store: &dyn Store,
        intake: Arc<WriteAcceptance>,
    ) -> Result<ChangeLog, StoreError> {
        let prefixes: Option<Vec<Bytes>> = store
            .get(Space::Search, PREFIXES)?
            .map(decode)
            .transpose()?;
        let start = store.get(Space::Search, CURSOR)?.map_or(Ok(1), decode)?;
        let last = store.range_back(Space::Search, &entry_row(start), &entry_row(u64::MAX), 1)?;
        let end = last.first().map_or(start, |(row, _)| position_in(row) + 1);
        Ok(ChangeLog {
            intake,
            is_active: prefixes.as_ref().is_some_and(|it| !it.is_empty()).into(),
            was_used: prefixes.is_some(),
            is_over_limit: false.into(),
            state: Mutex::new(State {
                prefixes: prefixes.unwrap_or_default(),
                unread: start..end,
                limit: u64::MAX,
            }),
        })
    }

    #[inline]
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::SeqCst)
    }

    pub fn was_used(&self) -> bool {
        self.was_used
    }

    /// Returns the number of unread entries.
    pub fn backlog(&self) -> u64 {
        let unread = self.unread();
        unread.end - unread.start
    }

    /// Returns whether the writers of logged keys should wait for the indexer.
    #[inline]
    pub fn is_over_limit(&self) -> bool {
        self.is_over_limit.load(Ordering::Relaxed)
    }

    /// Sets how many entries may be unread before writers should wait.
    pub fn set_limit(&self, entries: u64) {
        let mut state = self.state.lock();
        state.limit = entries;
        self.compare_with_limit(&state);
    }

    fn compare_with_limit(&self, state: &State) {
        self.is_over_limit.store(
            state.unread.end - state.unread.start > state.limit,
            Ordering::Relaxed,
        );
    }

    pub fn logs(&self, key: &[u8]) -> bool {
        self.state
            .lock()
            .prefixes
            .iter()
            .any(|it| key.starts_with(it))
    }

    /// Sets the prefixes of the keys whose changes are logged.
    pub fn set_prefixes(&self, prefixes: Vec<Bytes>) -> Result<(), Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let mut state = self.state.lock();
        self.intake.submit(
            [Change::put(Space::Search, PREFIXES, prefixes.to_bytes())],
            &[],
        )?;
        self.is_active.store(!prefixes.is_empty(), Ordering::SeqCst);
        state.prefixes = prefixes;
        Ok(())
    }

    #[inline]
    pub(super) fn before_heads_change<'a>(
        &self,
        region: Region,
        heads_and_stamps: impl Iterator<Item = (&'a KeyUpdate, u64)>,
    ) -> Result<(), Fault> {
        if self.is_active() && region.db == INDEXED_DB {
            self.append_keys(heads_and_stamps)
        } else {
            Ok(())
        }
    }

    #[cold]
    fn append_keys<'a>(
        &self,
        heads: impl Iterator<Item = (&'a KeyUpdate, u64)>,
    ) -> Result<(), Fault> {
        let is_document = |head: &Cell| {
            head.summary().is_some_and(|it| {
                it.parts
                    .iter()
                    .any(|part| matches!(part.kind, Kind::Hash | Kind::Json))
            })
        };
        let changed = heads.filter(|(it, _)| is_document(&it.before) || is_document(&it.after));
        for (KeyUpdate { head, .. }, stamp) in changed {
            let mut state = self.state.lock();
            if let Ok(RowKey { key, .. }) = RowKey::decode(head.clone())
                && state.prefixes.iter().any(|it| key.starts_with(it))
            {
                self.append(&mut state, LoggedChange::Key { key, stamp })?;
            }
        }
        Ok(())
    }

    pub(super) fn before_region_cleared(
        &self,
        Region { db, partition }: Region,
    ) -> Result<(), Fault> {
        if self.is_active() && db == INDEXED_DB {
            self.append(&mut self.state.lock(), LoggedChange::Cleared { partition })?;
        }
        Ok(())
    }

    fn append(&self, state: &mut State, change: LoggedChange) -> Result<(), Fault> {
        self.intake.submit(
            [Change::put(
                Space::Search,
                entry_row(state.unread.end),
                change.to_bytes(),
            )],
            &[],
        )?;
        state.unread.end += 1;
        self.compare_with_limit(state);
        Ok(())
    }

    pub fn unread(&self) -> Range<u64> {
        self.state.lock().unread.clone()
    }

    /// Returns some unread entries with their positions. The caller must have committed them.
    pub fn entries(
        &self,
        store: &dyn Store,
        positions: Range<u64>,
    ) -> impl Iterator<Item = Result<(u64, LoggedChange), Fault>> + use<> {
        let rows = store.iter_range(
            Space::Search,
            &entry_row(positions.start),
            &entry_row(positions.end),
        );
        rows.map(|row| Ok(row.and_then(|(name, raw)| Ok((position_in(&name), decode(raw)?)))?))
    }

    /// `note` is stored in the same batch.
    pub fn discard_before(&self, end: u64, note: Change) -> Result<(), Fault> {
        let read = (self.unread().start..end)
            .map(|position| Change::remove(Space::Search, entry_row(position)));
        self.intake.submit(
            Vec::from_iter(read.chain([Change::put(Space::Search, CURSOR, end.to_bytes()), note])),
            &[],
        )?;
        let mut state = self.state.lock();
        state.unread.start = end;
        self.compare_with_limit(&state);
        Ok(())
    }
}

impl Replica {
    pub fn change_log(&self) -> &ChangeLog {
        &self.change_log
    }

    /// Waits for the writes to a region that are under way, and stores them. A scan then finds all that the log lacks.
    pub fn store_begun_writes(&self, region: Region) {
        if self.regions.read(region, |state| state.last) > self.committer.committed() {
            self.committer.commit_pending();
        }
    }
}
