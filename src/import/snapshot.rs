//! Loads a snapshot in two passes. The first writes nothing: the checksum comes last, and neither a damaged file nor a
//! conflict under `--fail` may change the target.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::copier::{BATCH_OPS, Copier};
use super::error::{ImportError, Result};
use super::input::{Contents, Input};
use super::job::now;
use super::libraries::library_of;
use super::options::ExistingKeyPolicy;
use super::progress::ImportStage;
use super::state::{Name, Table};
use super::values::{IncomingValue, pending_ids};
use super::wire::{args, one_line, parse_version};
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_u64;
use redynamo_rdb::{self as rdb, SnapshotKey, SnapshotReader, SnapshotRecord, Type};

const CHECKPOINT_EVERY: Duration = Duration::from_millis(500);

/// The auxiliary fields of Redis, Valkey, KeyDB, Dragonfly and redynamo that describe the server or the file, and hold no data.
const DESCRIPTIVE_FIELDS: &str = "aof-base aof-preamble cluster-slot-states ctime df-ver mvcc-tstamp redis-bits redis-ver \
    redynamo-ver repl-id repl-masters repl-offset shard-count shard-id slot-info snapshot-id table-mem used-mem valkey-ver";

pub(crate) const MEMBER_EXPIRY: &str = "KeyDB's expiry of members, which therefore stay";

/// The result of validating an input file.
#[derive(Default)]
pub(crate) struct Checked {
    /// The end offset of the snapshot, or of its last complete record.
    pub(crate) end: u64,
    /// The error to report if the input is truncated.
    pub(crate) flaw: Option<ImportError>,
}

impl Copier<'_> {
    pub(crate) fn check_snapshot(&mut self, input: &Input) -> Result<Checked> {
        self.begin_stage(ImportStage::Checking, input.size);
        self.state.clear(Table::Pending)?;
        let mut reader = input.snapshot()?;
        loop {
            let start = reader.position();
            let read = reader
                .next_record()
                .and_then(|record| Ok((record, pending_ids(|| reader.next_item())?)));
            let (record, pending) = match read {
                Ok((Some(record), pending)) => (record, pending),
                Ok((None, _)) => {
                    let end = reader.position();
                    return Ok(Checked { end, flaw: None });
                }
                Err(why @ rdb::RdbError::Truncated) => {
                    let flaw = Some(input.unreadable_at(start, why));
                    return Ok(Checked { end: start, flaw });
                }
                Err(why @ rdb::RdbError::Checksum) => return Err(input.unreadable(why)),
                Err(why) => return Err(input.unreadable_at(start, why)),
            };
            match &record {
                SnapshotRecord::Aux(name, version) if name == "redis-ver" => {
                    self.writer = parse_version(&String::from_utf8_lossy(version));
                }
                // Valkey descends from Redis 7.2.
                SnapshotRecord::Aux(name, _) if name == "valkey-ver" => self.writer = Some((7, 2)),
                SnapshotRecord::Indexes(indexes, _) if self.policy == ExistingKeyPolicy::Fail => {
                    self.check_index_conflicts(indexes)?
                }
                _ => {}
            }
            if !pending.is_empty() {
                self.state.set_pending(start, &pending)?;
            }
            if self.policy == ExistingKeyPolicy::Fail && self.has_existing {
                self.check_conflict(&record)?;
            }
            self.progress.lock().done = start;
            self.job.check_abort()?;
        }
    }

    fn check_conflict(&mut self, record: &SnapshotRecord) -> Result<()> {
        let name = match record {
            SnapshotRecord::Key(key) if matches!(key.kind, Type::Foreign(_)) => None,
            SnapshotRecord::Key(key) if !self.has_expired(key) => self.wanted(key)?,
            SnapshotRecord::Library(code) if self.copies_libraries => Some(library_of(code)),
            _ => None,
        };
        name.map_or(Ok(()), |name| self.claim(&name).map(drop))
    }

    /// Imports the snapshot's records from the saved checkpoint up to byte offset `end`.
    pub(crate) fn load_snapshot(&mut self, input: &Input, end: u64) -> Result<()> {
        self.begin_stage(ImportStage::Copying, end);
        let (mut saved, mut last_key) = (Instant::now(), None);
        each_record(input, end, |start, record, reader| {
            if let SnapshotRecord::Key(key) = &record {
                last_key = Some(key.clone());
            }
            if start < self.at.position {
                return self.job.check_abort();
            }
            if saved.elapsed() >= CHECKPOINT_EVERY || self.job.check_abort().is_err() {
                self.at.position = start;
                self.save()?;
                self.job.check_abort()?;
                saved = Instant::now();
            }
            match record {
                SnapshotRecord::Key(key) => {
                    if let Some(name) = self.wanted(&key)? {
                        self.state.list(&name);
                        self.at.expired += u64::from(self.has_expired(&key));
                        self.at.keys +=
                            u64::from(self.write_key(input, start, &name, key, reader)?);
                    }
                }
                SnapshotRecord::Library(code) => self.load_library(code)?,
                SnapshotRecord::Indexes(indexes, unread) => self.load_indexes(&indexes, unread)?,
                SnapshotRecord::Aux(name, value) => {
                    self.load_field(&name, value, last_key.as_ref())?
                }
                SnapshotRecord::Omitted(what) => self.state.omit("not supported", &what)?,
            }
            Ok(())
        })?;
        self.at.position = end;
        self.is_first_pass = false;
        self.save()
    }

    /// Applies an auxiliary field that follows `last_key`, or names it in the summary.
    fn load_field(
        &mut self,
        name: &[u8],
        value: Bytes,
        last_key: Option<&SnapshotKey>,
    ) -> Result<()> {
        match (name, last_key) {
            // If the source is a replica, its stream does not begin with SELECT; this field names the current database.
            (b"repl-stream-db", _) => self.at.db = parse_u64(&value).unwrap_or(0),
            (b"lua", _) => drop(self.run_keyless(args!["SCRIPT", "LOAD", value])?),
            (b"keydb-subexpire-key" | b"keydb-subexpire-when", Some(key)) => {
                if let Some(name) = self.wanted(key)?
                    && !self.has_expired(key)
                    && !self.is_existing(&name)?
                {
                    self.omit(MEMBER_EXPIRY, &name)?;
                }
            }
            (b"search-index" | b"search-synonyms", _) => {
                let index = value.split(|byte| *byte == b' ').next().unwrap_or_default();
                if self.copies_indexes() {
                    let reason = format!("Dragonfly's {} is not supported", one_line(name));
                    self.state.omit(&reason, &one_line(index))?;
                }
            }
            _ if DESCRIPTIVE_FIELDS
                .split(' ')
                .any(|it| it.as_bytes() == name) => {}
            // The format lets a reader skip such a field, so this does not fail the import.
            _ => {
                let reason = "an unknown field of the snapshot was skipped";
                self.state.remark(Table::Doubted, reason, &one_line(name))?;
            }
        }
        Ok(())
    }

    /// Rewrites from the snapshot the keys whose earlier writes to the target failed.
    pub(crate) fn reload_stale(&mut self, input: &Input, end: u64) -> Result<()> {
        if self.state.is_empty(Table::Stale)? {
            return Ok(());
        }
        let (mut written, mut clean) = (Vec::new(), true);
        each_record(input, end, |start, record, reader| {
            if let SnapshotRecord::Key(key) = record
                && let Some(name) = self.wanted(&key)?
                && self.state.has(Table::Stale, &name)?
            {
                self.at.recopied += u64::from(self.write_key(input, start, &name, key, reader)?);
                written.push(name);
            }
            if written.len() >= BATCH_OPS {
                clean &= self.tick_off(Table::Stale, &std::mem::take(&mut written))?;
            }
            self.job.check_abort()
        })?;
        clean &= self.tick_off(Table::Stale, &written)?;
        self.check_written(clean)
    }

    fn wanted(&self, key: &SnapshotKey) -> Result<Option<Name>> {
        match key.kind {
            Type::Known(kind) if !self.filter().takes_kind(kind) => Ok(None),
            Type::Foreign(_) if !self.filter().kinds.is_empty() => Ok(None),
            _ => self.place(key.db, &key.name),
        }
    }

    fn has_expired(&self, key: &SnapshotKey) -> bool {
        !self.postpones && key.expires.is_some_and(|at| at < now())
    }

    fn write_key(
        &mut self,
        input: &Input,
        start: u64,
        name: &Name,
        key: SnapshotKey,
        reader: &mut SnapshotReader<Contents>,
    ) -> Result<bool> {
        if self.has_expired(&key) {
            return self.leave_out(name, 0).map(|()| false);
        }
        let pending = if key.kind == Type::Known(Kind::Stream) {
            self.state.pending(start)?
        } else {
            Vec::new()
        };
        let progress = self.progress;
        let items = &mut || {
            progress.lock().done = reader.position();
            reader.next_item().map_err(|why| input.unreadable(why))
        };
        let value = IncomingValue {
            kind: key.kind,
            expires: key.expires,
            pending,
            items,
        };
        self.write_value(name, value, 0)
    }
}

/// Visits each record that begins before `end`, with the position at which it begins.
fn each_record(
    input: &Input,
    end: u64,
    mut visit: impl FnMut(u64, SnapshotRecord, &mut SnapshotReader<Contents>) -> Result<()>,
) -> Result<()> {
    if end == 0 {
        return Ok(());
    }
    let mut reader = input.snapshot()?;
    let unreadable = |why| input.unreadable(why);
    while reader.position() < end {
        let start = reader.position();
        let Some(record) = reader.next_record().map_err(unreadable)? else {
            break;
        };
        visit(start, record, &mut reader)?;
        while reader.next_item().map_err(unreadable)?.is_some() {}
    }
    Ok(())
}
