//! N: how many nodes own a key, by its database.
//!
//! Owners of a partition are listed once, as many as the largest N asks for. A database with a smaller N has the first of
//! them: any beginning of the list is as good a list for a smaller N (see [`super::Layout::owners`]).
//!
//! So terms and coordinators stay per partition, and changing one database's N moves no other. A layout for each N
//! would need its own terms, and several nodes per slot on the cluster port. The price: when members change, a database
//! with a small N moves up to twice the minimum. Such a layout is refused while a member runs a version that cannot
//! read it.
//!
//! The rest of the list are that database's first stand-ins. One of them coordinates, as a *proxy*, while no owner of
//! the region is ready. A proxy is never authoritative: it asks the live owners before each command, and only they
//! count. A change of order alone can change a region's owners, and while N changes each side of the change uses its
//! own.

use std::collections::BTreeMap;

use bytes::BufMut;

use crate::base::codec::{Decoded, Reader, put_varint};
use crate::base::id::Db;

/// N of all databases, but for those that have one of their own.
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
    /// N of all databases that have none of their own.
    pub fn all(&self) -> u8 {
        self.all
    }

    /// Databases with an N of their own, which may be the same as that of all others: it stays when that changes.
    pub fn own(&self) -> &BTreeMap<Db, u8> {
        &self.own
    }

    /// N of a database.
    pub fn of(&self, db: Db) -> u8 {
        self.own.get(&db).copied().unwrap_or(self.all)
    }

    fn each(&self) -> impl Iterator<Item = u8> {
        [self.all].into_iter().chain(self.own.values().copied())
    }

    /// The largest N.
    pub fn most(&self) -> u8 {
        self.each().fold(self.all, u8::max)
    }

    /// The smallest N.
    pub fn least(&self) -> u8 {
        self.each().fold(self.all, u8::min)
    }

    /// Sets N of all that have none of their own.
    pub fn set_all(&mut self, replicas: u8) {
        self.all = replicas;
    }

    /// Gives a database an N of its own, or takes it away.
    pub fn set_own(&mut self, db: Db, replicas: Option<u8>) {
        match replicas {
            Some(replicas) => self.own.insert(db, replicas),
            None => self.own.remove(&db),
        };
    }

    /// The databases with their own N, as text: `5=2,7=1`.
    pub fn own_text(&self) -> String {
        let own: Vec<String> = self
            .own
            .iter()
            .map(|(db, replicas)| format!("{}={replicas}", db.0))
            .collect();
        own.join(",")
    }

    /// All numbers in use, each within `most`.
    pub(super) fn clamped(mut self, most: u8) -> Replicas {
        self.all = self.all.clamp(1, most);
        self.own
            .values_mut()
            .for_each(|own| *own = (*own).clamp(1, most));
        self
    }

    /// Whether no number is 0, or more than `most`, and the cluster's own database has none of its own.
    pub(super) fn is_within(&self, most: u8) -> bool {
        self.each().all(|number| (1..=most).contains(&number)) && !self.own.contains_key(&Db::OWN)
    }

    /// Appends those that databases have for themselves.
    pub(super) fn put_own(&self, out: &mut impl BufMut) {
        put_varint(out, self.own.len() as u64);
        for (db, replicas) in &self.own {
            out.put_slice(&[db.0, *replicas]);
        }
    }

    /// Reads what [`Replicas::put_own`] wrote.
    pub(super) fn read_own(&mut self, reader: &mut Reader) -> Decoded<()> {
        for _ in 0..reader.count()? {
            self.own.insert(Db(reader.u8()?), reader.u8()?);
        }
        Ok(())
    }

    /// N of every database there can be, to be looked up by its number.
    pub(super) fn table(&self) -> Vec<u8> {
        (0..=u8::MAX).map(|db| self.of(Db(db))).collect()
    }
}
