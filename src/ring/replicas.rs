//! The replication factor N, which can be set per database.
//!
//! A partition has one owner list, as long as the largest N. A database with a smaller N uses a prefix of that list: see
//! [`super::Layout::owners`].
//!
//! With one shared owner list, terms and coordinators stay per partition, and changing one database's N moves no other database.
//! A layout for each N would need its own terms, and several nodes per slot on the cluster port. The cost is that a membership
//! change moves up to twice the minimum for a database with a small N. Per-database factors are refused while a member runs a
//! version that cannot read them.
//!
//! Owners of a partition beyond a database's replication factor N are that database's first stand-ins. One of them coordinates as
//! a *proxy* while no owner of the region is ready. A proxy is never authoritative: it queries the live owners before each
//! command, and only they count towards the quorum. Reordering a partition's owners can change a region's owners. While N
//! changes, the old and the new layout each use their own N.

use std::collections::BTreeMap;

use bytes::BufMut;

use redynamo_base::codec::{Decoded, Reader, put_varint};
use redynamo_base::id::Db;

/// The default replication factor, with per-database overrides.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Replicas {
    all: u8,
    own: BTreeMap<Db, u8>,
}

impl From<u8> for Replicas {
    fn from(all: u8) -> Replicas {
        Replicas {
            all,
            own: BTreeMap::new(),
        }
    }
}

impl Replicas {
    /// Returns the default replication factor.
    pub fn default_factor(&self) -> u8 {
        self.all
    }

    /// Returns the replication factors that were set for individual databases. They do not follow changes of the default, even if
    /// they currently equal it.
    pub fn overrides(&self) -> &BTreeMap<Db, u8> {
        &self.own
    }

    /// Returns the replication factor of `db`.
    pub fn of(&self, db: Db) -> u8 {
        self.own.get(&db).copied().unwrap_or(self.all)
    }

    fn factors(&self) -> impl Iterator<Item = u8> {
        [self.all].into_iter().chain(self.own.values().copied())
    }

    /// Returns the largest of the default and the per-database replication factors.
    pub fn max_factor(&self) -> u8 {
        self.factors().fold(self.all, u8::max)
    }

    /// Returns the smallest of the default and the per-database replication factors.
    pub(crate) fn min_factor(&self) -> u8 {
        self.factors().fold(self.all, u8::min)
    }

    /// Sets the default replication factor.
    pub fn set_default(&mut self, replicas: u8) {
        self.all = replicas;
    }

    /// Sets or removes a database's override of the replication factor.
    pub fn set_override(&mut self, db: Db, replicas: Option<u8>) {
        match replicas {
            Some(replicas) => self.own.insert(db, replicas),
            None => self.own.remove(&db),
        };
    }

    /// Formats the overrides as `database=N` pairs, such as `5=2,7=1`.
    pub fn format_overrides(&self) -> String {
        let own = self.own.iter().map(|(db, n)| format!("{}={n}", db.0));
        own.collect::<Vec<_>>().join(",")
    }

    /// Clamps every replication factor to `1..=most`.
    pub(super) fn clamped(mut self, most: u8) -> Replicas {
        self.all = self.all.clamp(1, most);
        self.own
            .values_mut()
            .for_each(|own| *own = (*own).clamp(1, most));
        self
    }

    /// Returns whether every replication factor is in `1..=most` and the internal database has no override.
    pub(super) fn is_within(&self, most: u8) -> bool {
        self.factors().all(|number| (1..=most).contains(&number))
            && !self.own.contains_key(&Db::OWN)
    }

    /// Encodes the per-database replication factors.
    pub(super) fn put_overrides(&self, out: &mut impl BufMut) {
        put_varint(out, self.own.len() as u64);
        for (db, replicas) in &self.own {
            out.put_slice(&[db.0, *replicas]);
        }
    }

    /// Decodes the per-database replication factors.
    pub(super) fn read_overrides(&mut self, reader: &mut Reader) -> Decoded<()> {
        for _ in 0..reader.count()? {
            self.own.insert(Db(reader.u8()?), reader.u8()?);
        }
        Ok(())
    }

    /// Returns the replication factors of all possible databases, indexed by database number.
    pub(super) fn factors_by_db(&self) -> Vec<u8> {
        (0..=u8::MAX).map(|db| self.of(Db(db))).collect()
    }
}
