//! How many replicas must answer, and which: as a command asks for, else its connection, else its database.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use super::Task;
use crate::base::id::{Db, Region};
use crate::cluster::ClusterView;
use crate::cluster::view::ReplicaSlot;
use crate::commands::core::session::Quorum;

/// How many replicas answer a read and a write of each database, and whether stand-ins count, unless the client says
/// otherwise.
pub struct Quorums {
    databases: Vec<Setting>,
    /// In how many zones a write must be.
    zones: AtomicU8,
}

/// What a database is set to.
struct Setting {
    read: AtomicU8,
    write: AtomicU8,
    strict: AtomicBool,
}

/// The quorum that a command needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Need {
    /// How many replicas: R or W, and no more than there are owners.
    pub replicas: usize,
    /// R or W as requested, not capped by the number of owners.
    pub asked: usize,
    /// In how many zones it must be, or in as many as there are owners in.
    pub zones: u8,
    /// Only owners count.
    pub strict: bool,
}

impl Need {
    /// A quorum that can never be met.
    pub const MORE: Need = Need {
        replicas: usize::MAX,
        asked: usize::MAX,
        zones: 1,
        strict: false,
    };

    /// A quorum of `asked` replicas among `owners`.
    fn of(asked: u8, owners: usize, strict: bool) -> Need {
        let asked = usize::from(asked).max(1);
        Need {
            replicas: asked.min(owners.max(1)),
            asked,
            zones: 1,
            strict,
        }
    }

    /// Whether a majority of `owners` may not be enough.
    pub fn exceeds_majority(&self, owners: usize) -> bool {
        self.replicas > owners / 2 + 1 || self.zones > 1
    }

    /// Whether enough replicas have something: of the owners in force, and of the others while they change. `owners` says
    /// how many there are on each side.
    pub fn is_met(&self, owners: [usize; 2], have: impl Fn(usize) -> usize) -> bool {
        let enough =
            |(side, owners): (usize, usize)| owners == 0 || have(side) >= self.asked.min(owners);
        *self != Need::MORE && have(0) > 0 && owners.into_iter().enumerate().all(enough)
    }
}

/// How many owners of a region meet every quorum of `write` of them: N − W + 1. Where there are fewer than W all are a quorum.
pub fn to_meet_all(owners: usize, write: usize) -> usize {
    owners + 1 - write.min(owners).max(1)
}

/// In how many zones a write is, and in how many it has to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{have} of {due} zones")]
pub struct ZoneCount {
    have: usize,
    due: usize,
}

impl Need {
    /// If a write is in too few zones on either side of a layout change: how many zones it is in,
    /// and how many it needs. `have` are the replica slots that stored it.
    pub fn lacks_zones(
        &self,
        view: &ClusterView,
        region: Region,
        have: &[ReplicaSlot],
    ) -> Option<ZoneCount> {
        if self.zones <= 1 {
            return None;
        }
        let owner_sets = [view.ring.owners_of(region), view.pending_owners(region)];
        owner_sets
            .into_iter()
            .enumerate()
            .find_map(|(side, owners)| {
                let counting = have
                    .iter()
                    .filter(|replica_slot| replica_slot.counts(side, self.strict))
                    .map(|replica_slot| replica_slot.node);
                let have = view.zones_of(counting).len();
                let all = view.zones_of(owners.iter().copied()).len();
                let due = all.min(self.zones.into());
                (have < due).then_some(ZoneCount { have, due })
            })
    }
}

impl Quorums {
    /// Sloppy quorums with one R and W for all databases.
    pub fn new(databases: u16, read: u8, write: u8) -> Self {
        let setting = || Setting {
            read: read.into(),
            write: write.into(),
            strict: AtomicBool::new(false),
        };
        Quorums {
            databases: (0..databases).map(|_| setting()).collect(),
            zones: 1.into(),
        }
    }

    /// Sets R and W of all databases, with the exceptions in `own` (database, R, W). No database
    /// has an intermediate value meanwhile.
    pub fn set(&self, read: u8, write: u8, own: &[(u8, u8, u8)]) {
        for (at, setting) in self.databases.iter().enumerate() {
            let own = own.iter().find(|(db, ..)| usize::from(*db) == at);
            let (read, write) = own.map_or((read, write), |(_, read, write)| (*read, *write));
            setting.read.store(read, Ordering::Relaxed);
            setting.write.store(write, Ordering::Relaxed);
        }
    }

    /// Sets in how many zones a write must be.
    pub fn set_zones(&self, zones: u8) {
        self.zones.store(zones, Ordering::Relaxed);
    }

    /// In which databases only owners count.
    pub fn set_strict(&self, is_strict: impl Fn(Db) -> bool) {
        for (at, setting) in self.databases.iter().enumerate() {
            setting
                .strict
                .store(is_strict(Db(at as u8)), Ordering::Relaxed);
        }
    }

    /// What a command needs for a read: never more replicas than there are owners, never none.
    pub fn read(&self, task: &Task, owners: usize) -> Need {
        self.read_with(task.db, task.quorum, owners)
    }

    /// The quorum of a read of `db` whose client asks for `quorum`.
    pub fn read_with(&self, db: Db, quorum: Quorum, owners: usize) -> Need {
        Need::of(
            quorum.read.unwrap_or(self.read_of(db)),
            owners,
            quorum.strict.unwrap_or(self.is_strict(db)),
        )
    }

    /// The quorum that a command needs for a write.
    pub fn write(&self, task: &Task, owners: usize) -> Need {
        self.write_with(task.db, task.quorum, owners)
    }

    /// The quorum of a write to `db` whose client asks for `quorum`.
    pub fn write_with(&self, db: Db, quorum: Quorum, owners: usize) -> Need {
        let asked = quorum.write.unwrap_or(self.write_of(db));
        Need {
            zones: quorum.zones.unwrap_or(self.zones.load(Ordering::Relaxed)),
            ..Need::of(asked, owners, quorum.strict.unwrap_or(self.is_strict(db)))
        }
    }

    /// What a write to all of a database needs.
    pub fn write_all(&self, db: Db, owners: usize) -> Need {
        self.write_with(db, Quorum::PLAIN, owners)
    }

    /// The R that a database is set to.
    pub fn read_of(&self, db: Db) -> u8 {
        self.of(db)
            .map_or(1, |setting| setting.read.load(Ordering::Relaxed))
    }

    /// The least W that any database is set to but for those `dbs_with_own_n`, if there are others.
    pub fn least_write(&self, dbs_with_own_n: &[Db]) -> usize {
        let numbered = || {
            self.databases
                .iter()
                .enumerate()
                .map(|(at, setting)| (Db(at as u8), setting))
        };
        let least = |settings: &mut dyn Iterator<Item = (Db, &Setting)>| {
            settings
                .map(|(_, setting)| usize::from(setting.write.load(Ordering::Relaxed)).max(1))
                .min()
        };
        let others = least(&mut numbered().filter(|(db, _)| !dbs_with_own_n.contains(db)));
        others.or_else(|| least(&mut numbered())).unwrap_or(1)
    }

    /// W of a database as it is set.
    pub fn write_of(&self, db: Db) -> u8 {
        self.of(db)
            .map_or(1, |setting| setting.write.load(Ordering::Relaxed))
    }

    /// Whether only owners count in a database as it is set.
    pub fn is_strict(&self, db: Db) -> bool {
        self.of(db)
            .is_some_and(|setting| setting.strict.load(Ordering::Relaxed))
    }

    fn of(&self, db: Db) -> Option<&Setting> {
        self.databases.get(usize::from(db.0))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::commands::core::session::Quorum;

    fn task(db: u8, quorum: Quorum) -> Task {
        let args = super::super::arguments(
            ["set", "k", "v"].map(|arg| Bytes::from_static(arg.as_bytes())),
        );
        Task::new(crate::commands::find(b"set").unwrap(), args, Db(db), quorum)
    }

    #[test]
    fn every_quorum_is_met_by_one_of_those_that_are_heard() {
        for (owners, write, met) in [
            (3, 2, 2),
            (3, 1, 3),
            (3, 3, 1),
            (2, 2, 1),
            (1, 1, 1),
            (5, 3, 3),
        ] {
            assert_eq!(
                to_meet_all(owners, write),
                met,
                "{owners} owners, W={write}"
            );
        }
        assert_eq!(
            [to_meet_all(1, 2), to_meet_all(2, 3), to_meet_all(3, 5)],
            [1; 3],
            "W is more than there are owners"
        );
        assert_eq!([to_meet_all(0, 2), to_meet_all(3, 0)], [0, 3]);
    }

    fn needs(quorums: &Quorums, task: &Task, owners: usize) -> (usize, usize) {
        (
            quorums.read(task, owners).replicas,
            quorums.write(task, owners).replicas,
        )
    }

    #[test]
    fn a_command_goes_by_its_own_quorum_then_by_that_of_its_database_then_by_that_of_all() {
        let quorums = Quorums::new(16, 2, 2);
        quorums.set(2, 2, &[(3, 1, 3)]);
        let unasked = task(3, Quorum::default());
        assert_eq!(needs(&quorums, &unasked, 3), (1, 3));
        let asked = task(
            3,
            Quorum {
                write: Some(2),
                ..Quorum::default()
            },
        );
        assert_eq!(needs(&quorums, &asked, 3), (1, 2));
        let elsewhere = task(4, Quorum::default());
        assert_eq!(needs(&quorums, &elsewhere, 3), (2, 2));
        assert_eq!(
            quorums.write(&unasked, 2).replicas,
            2,
            "no more than there are owners"
        );
        quorums.set(1, 1, &[]);
        assert_eq!(
            (needs(&quorums, &unasked, 3), quorums.least_write(&[])),
            ((1, 1), 1)
        );
    }

    #[test]
    fn stand_ins_count_unless_the_command_or_else_its_database_says_otherwise() {
        let quorums = Quorums::new(16, 2, 2);
        let asks = |strict| Quorum {
            strict,
            ..Quorum::default()
        };
        assert!(!quorums.write(&task(3, asks(None)), 3).strict);
        assert!(quorums.write(&task(3, asks(Some(true))), 3).strict);
        quorums.set_strict(|db| db == Db(3));
        assert!(
            quorums.read(&task(3, asks(None)), 3).strict
                && !quorums.read(&task(4, asks(None)), 3).strict
        );
        assert!(!quorums.write(&task(3, asks(Some(false))), 3).strict);
    }
}
