//! All users as this node knows them: the cluster's [`UserRecord`]s, and the node's own `requirepass`.
//!
//! Deliberately absent: disks and peers. Changes are noted here, and `server::users` stores and sends them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::record::UserRecord;
use super::user::User;
use crate::commands::core::credential::PasswordHash;
use crate::commands::core::operator::RestoredNames;
use crate::commands::core::session::DEFAULT_USER;

const DEFAULT: &[u8] = DEFAULT_USER.as_bytes();

/// Users by their names, as a file declares them.
pub type Declared = BTreeMap<Bytes, User>;

/// A user, and how often one of its name was removed before it.
pub type Account = (Arc<User>, u64);

/// The ACL users that this node knows.
pub struct Users {
    /// Names this process' writes. Random, so that a node that lost its disk repeats no version.
    actor: u64,
    /// Grows with every change: a connection looks its user up only then.
    generation: AtomicU64,
    table: Mutex<Table>,
}

struct Table {
    records: BTreeMap<Bytes, UserRecord>,
    /// The users that result from the records. Always includes `default`.
    accounts: BTreeMap<Bytes, Account>,
    /// The password of `default` on this node, as long as the cluster gives it none.
    requirepass: Option<PasswordHash>,
    /// The exclusive or of the hashes of all records.
    digest: u128,
    /// The size of all records, encoded.
    bytes: usize,
    unstored: BTreeSet<Bytes>,
    unsent: BTreeSet<Bytes>,
}

impl Default for Users {
    fn default() -> Users {
        Users::new(0, None)
    }
}

impl Users {
    /// Creates a registry that holds only the user `default`.
    pub fn new(actor: u64, requirepass: Option<PasswordHash>) -> Users {
        let mut table = Table {
            records: BTreeMap::new(),
            accounts: BTreeMap::new(),
            requirepass,
            digest: 0,
            bytes: 0,
            unstored: BTreeSet::new(),
            unsent: BTreeSet::new(),
        };
        table.resolve(DEFAULT);
        Users {
            actor,
            generation: AtomicU64::new(1),
            table: Mutex::new(table),
        }
    }

    /// A counter that grows with each change of users.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Has all connections look their user up again.
    fn touch(&self) {
        self.generation.fetch_add(1, Ordering::Release);
    }

    /// The user of a name.
    pub fn get(&self, name: &[u8]) -> Option<Account> {
        self.table.lock().accounts.get(name).cloned()
    }

    /// All users in the order of their names.
    pub fn all(&self) -> Vec<(Bytes, Arc<User>)> {
        self.table
            .lock()
            .accounts
            .iter()
            .map(|(name, (user, _))| (name.clone(), user.clone()))
            .collect()
    }

    /// Whether a new connection is `default` without a login.
    pub fn is_open(&self) -> bool {
        self.get(DEFAULT)
            .is_some_and(|(user, _)| user.is_enabled() && user.has_no_password())
    }

    /// Whether the cluster has a record of this name, be it a tombstone.
    pub fn has_record(&self, name: &[u8]) -> bool {
        self.table.lock().records.contains_key(name)
    }

    /// Changes a user, or makes one. No merge comes between reading and writing it.
    pub fn update<E>(
        &self,
        name: &[u8],
        change: impl FnOnce(Option<&User>) -> Result<User, E>,
    ) -> Result<(), E> {
        let mut table = self.table.lock();
        let user = change(table.accounts.get(name).map(|(user, _)| &**user))?;
        if name == DEFAULT && user.has_no_password() {
            table.requirepass = None;
        }
        self.write(&mut table, name, Some(&user));
        Ok(())
    }

    /// Makes a user exactly this one.
    pub fn put(&self, name: &[u8], user: &User) {
        self.write(&mut self.table.lock(), name, Some(user));
    }

    /// Removes a user; says whether there was one. `default` becomes what it was at first.
    pub fn remove(&self, name: &[u8]) -> bool {
        let mut table = self.table.lock();
        let exists = table.accounts.contains_key(name) && table.records.contains_key(name);
        if exists {
            self.write(
                &mut table,
                name,
                (name == DEFAULT).then(User::unrestricted).as_ref(),
            );
        }
        exists
    }

    /// Takes a new `requirepass`. If the cluster gives `default` its passwords, it replaces those.
    pub fn set_requirepass(&self, password: Option<PasswordHash>) {
        let mut table = self.table.lock();
        table.requirepass = password;
        match table
            .records
            .get(DEFAULT)
            .and_then(UserRecord::user)
            .filter(|user| !user.has_no_password())
        {
            Some(user) => self.write(&mut table, DEFAULT, Some(&user.with_password(password))),
            None => {
                table.resolve(DEFAULT);
                self.touch();
            }
        }
    }

    fn write(&self, table: &mut Table, name: &[u8], user: Option<&User>) {
        table.change(name, |record| record.write(self.actor, user));
        table.unsent.insert(Bytes::copy_from_slice(name));
        self.touch();
    }

    /// Merges records from a peer or from disk. Returns the records that changed.
    pub fn merge(&self, records: &[UserRecord]) -> Vec<UserRecord> {
        let mut table = self.table.lock();
        let merged = |theirs: &UserRecord| table.change(&theirs.name, |mine| mine.merge(theirs));
        let changed: Vec<UserRecord> = records.iter().filter_map(merged).collect();
        if !changed.is_empty() {
            self.touch();
        }
        changed
    }

    /// Takes in the records of a backup's files. With `replace`, each of their users becomes what it was.
    ///
    /// Otherwise they merge as a peer's would, which undoes no later change. That spares `default` and unrelated users of
    /// the same name: a merge would lock their clients out.
    pub fn restore(&self, records: &[UserRecord], replace: bool) -> RestoredNames {
        let mut saved = BTreeMap::new();
        for record in records {
            saved
                .entry(&record.name)
                .or_insert_with(|| record.clone())
                .merge(record);
        }
        let mut table = self.table.lock();
        let mut restored = RestoredNames::default();
        for (name, record) in saved {
            let present = |table: &Table| table.records.get(name).and_then(UserRecord::user);
            let before = present(&table);
            let merges = *name != DEFAULT
                && table
                    .records
                    .get(name)
                    .is_none_or(|mine| mine.is_related_to(&record));
            if merges && table.change(name, |mine| mine.merge(&record)).is_some() {
                table.unsent.insert(name.clone());
                self.touch();
            }
            match record
                .user()
                .filter(|user| present(&table).as_ref() != Some(user))
            {
                Some(user) if replace => self.write(&mut table, name, Some(&user)),
                Some(_) => restored.skipped.push(name.clone()),
                None => {}
            }
            restored.written += u64::from(present(&table) != before);
        }
        restored
    }

    /// Equal on two nodes that have the same records; 0 where there are none.
    pub fn digest(&self) -> u128 {
        self.table.lock().digest
    }

    /// The size of all records as they are stored and sent.
    pub fn bytes(&self) -> usize {
        self.table.lock().bytes
    }

    /// All records.
    pub fn records(&self) -> Vec<UserRecord> {
        self.table.lock().records.values().cloned().collect()
    }

    /// The records that were written here since the last call.
    pub fn take_unsent(&self) -> Vec<UserRecord> {
        let mut table = self.table.lock();
        std::mem::take(&mut table.unsent)
            .iter()
            .filter_map(|name| table.records.get(name).cloned())
            .collect()
    }

    /// Hands `store` the records that changed since it last succeeded, or `all`. Calls do not overtake each other.
    pub fn store<T, E>(
        &self,
        all: bool,
        store: impl FnOnce(Vec<&UserRecord>) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut table = self.table.lock();
        if all {
            table.unstored = table.records.keys().cloned().collect();
        }
        let stored = store(
            table
                .unstored
                .iter()
                .filter_map(|name| table.records.get(name))
                .collect(),
        )?;
        table.unstored.clear();
        Ok(stored)
    }
}

impl Table {
    /// Applies `change` to a user's record. Returns the record if it changed.
    fn change(&mut self, name: &[u8], change: impl FnOnce(&mut UserRecord)) -> Option<UserRecord> {
        let old = self.records.get(name);
        let mut new = old.cloned().unwrap_or_else(|| UserRecord::new(name));
        change(&mut new);
        if old == Some(&new) {
            return None;
        }
        let (before, after) = (old.map(UserRecord::encode), new.encode());
        self.digest ^= before.as_deref().map_or(0, xxh3_128) ^ xxh3_128(&after);
        self.bytes = self.bytes + after.len() - before.map_or(0, |before| before.len());
        self.unstored.insert(new.name.clone());
        self.records.insert(new.name.clone(), new.clone());
        self.resolve(name);
        Some(new)
    }

    fn resolve(&mut self, name: &[u8]) {
        let record = self.records.get(name);
        let mut user = record.and_then(UserRecord::user);
        if name == DEFAULT {
            let shared = user.unwrap_or_else(|| {
                if record.is_some() {
                    User::new(false)
                } else {
                    User::unrestricted()
                }
            });
            user = Some(if shared.has_no_password() {
                shared.with_password(self.requirepass)
            } else {
                shared
            });
        }
        let removals = record.map_or(0, |record| record.removals);
        match user {
            Some(user) => self
                .accounts
                .insert(Bytes::copy_from_slice(name), (Arc::new(user), removals)),
            None => self.accounts.remove(name),
        };
    }
}
