//! Decides which keys an import may modify. It changes a pre-existing key only with `--replace`, and deletes only keys that it
//! has written.

use bytes::Bytes;

use super::copier::{BATCH_OPS, Copier};
use super::error::{ImportError, Result};
use super::index_definitions::INDEX_MARK;
use super::libraries::{LIBRARIES, library};
use super::options::ExistingKeyPolicy;
use super::state::{Checkpoint, NEVER, Name, Note, Phase, Table};
use super::target::ImportTarget;
use super::wire::{args, bulk};
use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_resp::Reply;
use redynamo_resp::parts::{field, items};

/// The reason reported for a key omitted by `--skip`. This text is stored in the import state.
pub(crate) const KEPT: &str = "already in the target, and kept";

/// Whether an imported key conflicts with a key that the target already had.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyClaim {
    Free,
    Replaces,
    /// The target's existing key is kept.
    Denied,
}

/// Formats a source key for messages.
pub fn show(db: u64, key: &[u8]) -> String {
    match str::from_utf8(key) {
        Ok(key) => format!("{key:?} (db {db})"),
        Err(_) => format!("\"{}\" (db {db})", key.escape_ascii()),
    }
}

impl Copier<'_> {
    /// Records, before the first write, the target's existing keys that could conflict with this source.
    pub(crate) fn take_stock(&mut self, is_of_source: impl Fn(&[u8]) -> bool) -> Result<()> {
        if self.at.phase != Phase::New || !self.job.has_target() {
            return Ok(());
        }
        self.state.clear(Table::Existing)?;
        let mut target = ImportTarget::new(self.job);
        for db in target.databases_in_use()? {
            target.scan(db, &args!["SCAN"], |_, keys| {
                for key in keys {
                    if is_of_source(&key) && self.filter().takes_key(&key) {
                        self.state.add(Table::Existing, &Name { db, key })?;
                    }
                }
                self.job.check_abort()
            })?;
        }
        let libraries = target.ask(0, args!["FUNCTION", "LIST"])?;
        for listed in items(&libraries) {
            if let Some(name) = bulk(field(listed, "library_name")) {
                self.state.add(Table::Existing, &library(&name))?;
            }
        }
        self.has_existing = !self.state.is_empty(Table::Existing)?;
        Ok(())
    }

    /// Maps a source database to its target. Returns `None` if it is filtered out or has no valid target.
    pub(crate) fn place_db(&self, db: u64) -> Option<u8> {
        let to = self.filter().target_db(db)?;
        let is_valid = self.filter().takes_db(db) && to < self.job.facts.databases;
        to.try_into().ok().filter(|_| is_valid)
    }

    /// Maps a source key to its target. Returns `None` if the key is filtered out, or cannot be stored and is recorded as
    /// omitted.
    pub(crate) fn place(&self, db: u64, key: &Bytes) -> Result<Option<Name>> {
        let filter = self.filter();
        if !filter.takes_db(db) || !filter.takes_key(key) {
            return Ok(None);
        }
        let reason = match self.place_db(db) {
            Some(db) if key.len() <= MAX_KEY_BYTES => {
                let key = key.clone();
                return Ok(Some(Name { db, key }));
            }
            Some(_) => format!("key longer than {MAX_KEY_BYTES} bytes"),
            None if self.job.own_node.is_some() => {
                format!("database {db} needs a higher 'databases'")
            }
            None => {
                format!(
                    "database {db} does not exist in the target; map it to another with --db {db}:N"
                )
            }
        };
        self.state.omit(&reason, &show(db, key))?;
        Ok(None)
    }

    /// Returns whether the target had the key before the import, and it has not been replaced.
    pub(crate) fn is_existing(&self, name: &Name) -> Result<bool> {
        Ok(self.has_existing && self.state.has(Table::Existing, name)?)
    }

    /// Decides whether the import may write a key. If the key already existed in the target, the conflict policy determines
    /// whether it is replaced, is skipped, or fails the import.
    pub(crate) fn claim(&mut self, name: &Name) -> Result<KeyClaim> {
        if !self.is_existing(name)? {
            return Ok(KeyClaim::Free);
        }
        let policy = self.policy;
        let reason = match policy {
            ExistingKeyPolicy::Skip => KEPT,
            ExistingKeyPolicy::Fail if self.job.options.dry_run => {
                "already in the target; pass --replace or --skip"
            }
            ExistingKeyPolicy::Fail if self.is_still_there(name)? => {
                return Err(ImportError::Conflict(self.show(name)));
            }
            ExistingKeyPolicy::Fail | ExistingKeyPolicy::Replace => {
                self.state.remove(Table::Existing, name)?;
                return Ok(KeyClaim::Replaces);
            }
        };
        self.omit(reason, name)?;
        Ok(KeyClaim::Denied)
    }

    fn is_still_there(&mut self, name: &Name) -> Result<bool> {
        let exists = args!["EXISTS", name.key.clone()];
        Ok(name.db == LIBRARIES || self.target()?.ask(name.db, exists)? != Reply::Int(0))
    }

    fn show(&self, name: &Name) -> String {
        if name.db == LIBRARIES && name.key.starts_with(INDEX_MARK) {
            format!("the {}", name.key.escape_ascii())
        } else if name.db == LIBRARIES {
            format!("the library {}", name.key.escape_ascii())
        } else {
            show(self.filter().source_db(name.db.into()), &name.key)
        }
    }

    pub(crate) fn omit(&self, reason: &str, name: &Name) -> Result<()> {
        Ok(self.state.omit(reason, &self.show(name))?)
    }

    pub(crate) fn doubt(&self, reason: &str, names: &[Name]) -> Result<()> {
        let remark = |name| self.state.remark(Table::Doubted, reason, &self.show(name));
        Ok(names.iter().try_for_each(remark)?)
    }

    /// Deletes the imported keys of one or all databases, except those copied at replication offset `offset` or later.
    pub(crate) fn delete_imported(&mut self, db: Option<u8>, offset: u64) -> Result<()> {
        self.flush()?;
        let is_older = |note: Note| note.copied_at < offset;
        let tables = [Table::Notes, Table::Stale].map(|table| self.state.pages(table, BATCH_OPS));
        for page in self.state.ledger().chain(tables.into_iter().flatten()) {
            let mut doomed = Vec::new();
            for name in page? {
                if db.is_none_or(|db| db == name.db)
                    && !self.is_existing(&name)?
                    && self.state.note(&name)?.is_none_or(is_older)
                {
                    doomed.push(name);
                }
            }
            self.job.retry(|| {
                doomed.iter().try_for_each(|name| self.delete(name))?;
                let deleted = self.tick_off(Table::Notes, &doomed)?;
                self.check_written(deleted)
            })?;
            self.job.check_abort()?;
        }
        if db.is_none() {
            self.state.clear(Table::Ledger)?;
        }
        Ok(())
    }

    /// Deletes everything that the import has written, so that it can begin again.
    pub(crate) fn start_over(&mut self) -> Result<()> {
        if self.at.phase == Phase::New {
            return Ok(());
        }
        self.at = Checkpoint {
            phase: Phase::Outdated,
            history: self.at.history.clone(),
            ..Checkpoint::default()
        };
        self.save()?;
        self.delete_imported(None, NEVER)?;
        self.delete_libraries()?;
        self.delete_indexes()?;
        [Table::Stale, Table::Inexact, Table::Omitted, Table::Doubted]
            .into_iter()
            .try_for_each(|table| Ok(self.state.clear(table)?))
    }
}
