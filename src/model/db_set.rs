//! A set of databases that costs no allocation.

use redynamo_base::id::Db;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DbSet(pub [u64; 4]);

impl DbSet {
    #[inline]
    pub fn insert(&mut self, db: Db) {
        self.0[usize::from(db.0 / 64)] |= 1 << (db.0 % 64);
    }

    #[inline]
    pub fn contains(&self, db: Db) -> bool {
        self.0[usize::from(db.0 / 64)] & 1 << (db.0 % 64) != 0
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0 == [0; 4]
    }

    pub fn iter(self) -> impl Iterator<Item = Db> {
        (0..=u8::MAX).map(Db).filter(move |db| self.contains(*db))
    }
}

impl FromIterator<Db> for DbSet {
    fn from_iter<I: IntoIterator<Item = Db>>(dbs: I) -> DbSet {
        let mut set = DbSet::default();
        dbs.into_iter().for_each(|db| set.insert(db));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_has_exactly_the_databases_that_were_inserted() {
        let dbs = [0, 63, 64, 200, 255].map(Db);
        assert!(DbSet::from_iter(dbs).iter().eq(dbs));
    }
}
