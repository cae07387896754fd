//! All users as this node knows them: the cluster's [`UserRecord`]s, and the node's own `requirepass`.
//!
//! This module does no I/O. It records changes, and `server/shared/users.rs` stores and replicates them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::record::UserRecord;
use super::user::User;
use crate::core::credential::PasswordHash;
use crate::core::operator::RestoredNames;
use crate::core::session::DEFAULT_USER;

const DEFAULT: &[u8] = DEFAULT_USER.as_bytes();

/// The users that an ACL or configuration file declares, by name.
pub type Declared = BTreeMap<Bytes, User>;

/// A user, and how many times a user of that name has been deleted.
pub type Account = (Arc<User>, u64);

/// The ACL users that this node knows.
pub struct Users {
    /// The actor id for this process' writes. It is random, so that a node that lost its disk cannot reuse a version.
    actor: u64,
    /// Incremented on every change. Connections reload their user only when this value changes.
    generation: AtomicU64,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    records: BTreeMap<Bytes, UserRecord>,
    /// The effective users, decoded from the replicated records. Always includes `default`.
    accounts: BTreeMap<Bytes, Account>,
    /// The local password of `default`, used while its replicated record has no password.
    requirepass: Option<PasswordHash>,
    /// The XOR of the hashes of all user records, for comparison between nodes.
    digest: u128,
    /// The total encoded size of all user records.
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
            requirepass,
            ..Table::default()
        };
        table.resolve(DEFAULT);
        Users {
            actor,
            generation: AtomicU64::new(1),
            table: Mutex::new(table),
        }
    }

    /// A counter that grows with each change of users.
    #[inline]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Makes all connections reload their user.
    fn touch(&self) {
        self.generation.fetch_add(1, Ordering::Release);
    }

    pub fn get(&self, name: &[u8]) -> Option<Account> {
        self.table.lock().accounts.get(name).cloned()
    }

    /// All users in the order of their names.
    pub fn all(&self) -> Vec<(Bytes, Arc<User>)> {
        let named = |(name, (user, _)): (&Bytes, &Account)| (name.clone(), user.clone());
        self.table.lock().accounts.iter().map(named).collect()
    }

    /// Returns whether new connections are logged in as `default` automatically.
    pub fn is_open(&self) -> bool {
        self.get(DEFAULT)
            .is_some_and(|(user, _)| user.is_enabled() && user.has_no_password())
    }

    /// Returns whether a record or tombstone exists for `name`.
    pub fn has_record(&self, name: &[u8]) -> bool {
        self.table.lock().records.contains_key(name)
    }

    /// Updates or creates a user, atomically with respect to merges.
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

    /// Creates or overwrites a user.
    pub fn put(&self, name: &[u8], user: &User) {
        self.write(&mut self.table.lock(), name, Some(user));
    }

    /// Removes a user and returns whether it existed. `default` is reset to its initial state instead.
    pub fn remove(&self, name: &[u8]) -> bool {
        let mut table = self.table.lock();
        let exists = table.accounts.contains_key(name) && table.records.contains_key(name);
        if exists {
            let initial = (name == DEFAULT).then(User::unrestricted);
            self.write(&mut table, name, initial.as_ref());
        }
        exists
    }

    /// Sets `requirepass`. If the user `default` has a replicated ACL record without `nopass`, the passwords in that record are
    /// replaced too.
    pub fn set_requirepass(&self, password: Option<PasswordHash>) {
        let mut table = self.table.lock();
        table.requirepass = password;
        match table.user(DEFAULT).filter(|user| !user.has_no_password()) {
            Some(user) => self.write(&mut table, DEFAULT, Some(&user.with_password(password))),
            None => {
                table.resolve(DEFAULT);
                self.touch();
            }
        }
    }

    /// Replaces the passwords in the replicated record of `default`. This node keeps no password of its own, since that would
    /// come back into force when another node removes this one.
    pub fn set_cluster_password(&self, password: Option<PasswordHash>) {
        let mut table = self.table.lock();
        table.requirepass = None;
        table.resolve(DEFAULT);
        let user = table
            .accounts
            .get(DEFAULT)
            .map(|(user, _)| User::clone(user));
        match user.filter(|it| password.is_some() || !it.has_no_password()) {
            Some(user) => self.write(&mut table, DEFAULT, Some(&user.with_password(password))),
            None => self.touch(),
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

    /// Restores user records from a backup. With `replace`, they overwrite the current users.
    ///
    /// Without `replace`, the backup's users are merged with the current ones, which preserves changes made since the backup. The
    /// merge skips `default`, and any user whose name now belongs to a separately created user, because merging those would lock
    /// their clients out.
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
            let before = table.user(name);
            let mine = table.records.get(name);
            let merges = *name != DEFAULT && mine.is_none_or(|mine| mine.is_related_to(&record));
            if merges && table.change(name, |mine| mine.merge(&record)).is_some() {
                table.unsent.insert(name.clone());
                self.touch();
            }
            let user = record.user();
            match user.filter(|user| table.user(name).as_ref() != Some(user)) {
                Some(user) if replace => self.write(&mut table, name, Some(&user)),
                Some(_) => restored.skipped.push(name.clone()),
                None => {}
            }
            restored.written += u64::from(table.user(name) != before);
        }
        restored
    }

    /// Returns a hash of all records for comparison between nodes; 0 if there are none.
    #[inline]
    pub fn digest(&self) -> u128 {
        self.table.lock().digest
    }

    /// The size of all records as they are stored and sent.
    pub fn bytes(&self) -> usize {
        self.table.lock().bytes
    }

    pub fn records(&self) -> Vec<UserRecord> {
        self.table.lock().records.values().cloned().collect()
    }

    /// Returns the user records changed on this node since the last call, which must be sent to peers.
    pub fn take_unsent(&self) -> Vec<UserRecord> {
        let mut table = self.table.lock();
        std::mem::take(&mut table.unsent)
            .iter()
            .filter_map(|name| table.records.get(name).cloned())
            .collect()
    }

    /// Persists the unsaved user records, or all of them if `all` is set, through the callback `store`. Calls are serialized.
    pub fn store<T, E>(
        &self,
        all: bool,
        store: impl FnOnce(Vec<&UserRecord>) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut table = self.table.lock();
        if all {
            table.unstored = table.records.keys().cloned().collect();
        }
        let names = table.unstored.iter();
        let stored = store(names.filter_map(|name| table.records.get(name)).collect())?;
        table.unstored.clear();
        Ok(stored)
    }
}

impl Table {
    /// Decodes a user from its replicated record.
    fn user(&self, name: &[u8]) -> Option<User> {
        self.records.get(name)?.user()
    }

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
            let shared = user.unwrap_or_else(|| match record {
                Some(_) => User::new(false),
                None => User::unrestricted(),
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
