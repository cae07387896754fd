//! Quorum sizes. A command's own options override those of its connection, which override those of its database.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use smallvec::SmallVec;

use super::write_error::WriteError;
use crate::Task;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_cluster::ClusterView;
use redynamo_cluster::view::{ReplicaSlot, ReplicaSlots};
use redynamo_commands::core::session::Quorum;

/// The default R, W and strictness of each database, which clients may override.
pub struct Quorums {
    databases: Vec<DbQuorumSettings>,
    /// The number of zones that must store a write.
    zones: AtomicU8,
    /// A linked site has strict quorums, and W is at least a majority. See rule 35 (links).
    is_linked: AtomicBool,
}

/// The configured quorums of one database.
struct DbQuorumSettings {
    read: AtomicU8,
    write: AtomicU8,
    strict: AtomicBool,
    sloppy: AtomicBool,
}

/// Which commands stand-ins serve while a majority of the owners is out of reach, from most to none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QuorumMode {
    Sloppy,
    /// Reads, and writes that merge. See rule 32 (decisions).
    Default,
    Strict,
}

/// The quorum that a command needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequiredQuorum {
    /// R or W, capped by the number of owners.
    pub replicas: usize,
    /// R or W as requested, not capped by the number of owners.
    pub asked: usize,
    /// The number of zones that must store a write. If the owners span fewer zones, those suffice.
    pub zones: u8,
    /// If set, stand-ins do not count toward the quorum.
    pub strict: bool,
}

impl RequiredQuorum {
    /// Returns whether these replicas form a quorum of both the current and the pending owners.
    pub(crate) fn is_met_by(self, owner_counts: [usize; 2], slots: &[ReplicaSlot]) -> bool {
        self.is_met_by_ack_counts(owner_counts, |side| {
            nodes_counted_in_quorum(slots, side, self.strict).count()
        })
    }

    /// Returns whether the owners of `region` for which `counts` is true form this quorum, in enough zones.
    pub(crate) fn is_met_by_owners(
        self,
        view: &ClusterView,
        region: Region,
        counts: impl Fn(NodeId) -> bool,
    ) -> bool {
        let slots = view.replica_slots(region);
        let have = Vec::from_iter(slots.iter().filter(|it| counts(it.node)).copied());
        self.is_met_by(slots.owners, &have) && self.zone_shortfall(view, region, &have).is_none()
    }

    /// A quorum that is never met. Used to keep collecting acknowledgements in the background after the client has its reply.
    pub(crate) const NEVER_MET: RequiredQuorum = RequiredQuorum {
        replicas: usize::MAX,
        asked: usize::MAX,
        zones: 1,
        strict: false,
    };

    /// A quorum of `requested_replicas` among `owners`.
    fn new(requested_replicas: u8, owners: usize, strict: bool) -> RequiredQuorum {
        let requested_replicas = usize::from(requested_replicas).max(1);
        RequiredQuorum {
            replicas: requested_replicas.min(owners.max(1)),
            asked: requested_replicas,
            zones: 1,
            strict,
        }
    }

    /// Returns whether this quorum may need more than a majority of `owners`.
    pub(crate) fn exceeds_majority(&self, owners: usize) -> bool {
        self.replicas > owners / 2 + 1 || self.zones > 1
    }

    /// Returns whether the quorum is met among the current owners (side 0) and, during a layout change, the pending owners (side
    /// 1). `owner_counts` and `acks_in_owner_set` give each side's size and acknowledgements.
    pub(crate) fn is_met_by_ack_counts(
        &self,
        owner_counts: [usize; 2],
        acks_in_owner_set: impl Fn(usize) -> usize,
    ) -> bool {
        let enough = |(side, owners): (usize, usize)| {
            owners == 0 || acks_in_owner_set(side) >= self.asked.min(owners)
        };
        *self != RequiredQuorum::NEVER_MET
            && acks_in_owner_set(0) > 0
            && owner_counts.into_iter().enumerate().all(enough)
    }
}

/// Returns how many owners intersect every write quorum: N − W + 1, with W capped at N.
pub fn min_overlapping_owners(owners: usize, write_quorum: usize) -> usize {
    owners + 1 - write_quorum.min(owners).max(1)
}

/// How many zones have stored a write, and how many must.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{have} of {due} zones")]
pub(crate) struct ZoneCount {
    have: usize,
    due: usize,
}

impl RequiredQuorum {
    /// Returns the actual and required zone counts if a write is in too few zones, for either the current or the pending owners.
    /// `acked_slots` lists the replica slots that stored the write.
    pub(crate) fn zone_shortfall(
        &self,
        view: &ClusterView,
        region: Region,
        acked_slots: &[ReplicaSlot],
    ) -> Option<ZoneCount> {
        if self.zones <= 1 {
            return None;
        }
        let owner_sets = [view.ring.owners_of(region), view.pending_owners(region)];
        owner_sets.iter().enumerate().find_map(|(side, owners)| {
            let have = view
                .zones_of(nodes_counted_in_quorum(acked_slots, side, self.strict))
                .len();
            let all = view.zones_of(owners.iter().copied()).len();
            let due = all.min(self.zones.into());
            (have < due).then_some(ZoneCount { have, due })
        })
    }
}

impl Quorums {
    /// The default mode, with one R and W for all databases.
    pub fn new(databases: u16, read: u8, write: u8) -> Self {
        let setting = || DbQuorumSettings {
            read: read.into(),
            write: write.into(),
            strict: AtomicBool::new(false),
            sloppy: AtomicBool::new(false),
        };
        Quorums {
            databases: (0..databases).map(|_| setting()).collect(),
            zones: 1.into(),
            is_linked: false.into(),
        }
    }

    /// Sets R and W of all databases, with the overrides in `db_overrides` (database, R, W). Each value is written only once, so
    /// a concurrent command never sees the default in place of an override.
    pub fn set_r_and_w(&self, read: u8, write: u8, db_overrides: &[(u8, u8, u8)]) {
        for (at, setting) in self.databases.iter().enumerate() {
            let own = db_overrides.iter().find(|(db, ..)| usize::from(*db) == at);
            let (read, write) = own.map_or((read, write), |(_, read, write)| (*read, *write));
            setting.read.store(read, Ordering::Relaxed);
            setting.write.store(write, Ordering::Relaxed);
        }
    }

    /// Sets the number of zones that must store a write.
    pub fn set_required_write_zones(&self, zones: u8) {
        self.zones.store(zones, Ordering::Relaxed);
    }

    /// Sets which databases use strict quorums, in which stand-ins do not count.
    pub fn set_strict(&self, is_strict: impl Fn(Db) -> bool) {
        for (at, setting) in self.databases.iter().enumerate() {
            setting
                .strict
                .store(is_strict(Db(at as u8)), Ordering::Relaxed);
        }
    }

    /// Sets in which databases stand-ins serve every command, unless they are strict.
    pub fn set_sloppy(&self, is_sloppy: impl Fn(Db) -> bool) {
        for (at, setting) in self.databases.iter().enumerate() {
            setting
                .sloppy
                .store(is_sloppy(Db(at as u8)), Ordering::Relaxed);
        }
    }

    /// Returns whether the client, or else the database, lets every command go on, whatever a link makes of that.
    pub(crate) fn is_set_sloppy(&self, db: Db, quorum: Quorum) -> bool {
        let is_sloppy = |it: &DbQuorumSettings| it.sloppy.load(Ordering::Relaxed);
        quorum.strict.map_or_else(
            || self.setting_of(db).is_none_or(is_sloppy),
            |strict| !strict,
        )
    }

    /// Returns the mode of a command in `db` whose client asks for `quorum`. The internal database is sloppy.
    pub(crate) fn mode(&self, db: Db, quorum: Quorum) -> QuorumMode {
        if self.is_strict_for(db, quorum) {
            QuorumMode::Strict
        } else if self.is_set_sloppy(db, quorum) {
            QuorumMode::Sloppy
        } else {
            QuorumMode::Default
        }
    }

    /// Returns a command's read quorum, between 1 and the number of owners.
    pub fn for_read_task(&self, task: &Task, owners: usize) -> RequiredQuorum {
        self.for_read(task.db, task.quorum, owners)
    }

    /// Returns the quorum of a read of `db` whose client asks for `quorum`.
    pub(crate) fn for_read(&self, db: Db, quorum: Quorum, owners: usize) -> RequiredQuorum {
        let asked = quorum.read.unwrap_or(self.configured_r(db));
        RequiredQuorum::new(asked, owners, self.is_strict_for(db, quorum))
    }

    pub fn for_write_task(&self, task: &Task, owners: usize) -> RequiredQuorum {
        self.for_write(task.db, task.quorum, owners)
    }

    /// Returns the quorum of a write to `db` whose client asks for `quorum`.
    pub(crate) fn for_write(&self, db: Db, quorum: Quorum, owners: usize) -> RequiredQuorum {
        let mut asked = quorum.write.unwrap_or(self.configured_w(db));
        if self.is_linked.load(Ordering::Relaxed) {
            asked = asked.max((owners / 2 + 1) as u8);
        }
        RequiredQuorum {
            zones: quorum.zones.unwrap_or(self.zones.load(Ordering::Relaxed)),
            ..RequiredQuorum::new(asked, owners, self.is_strict_for(db, quorum))
        }
    }

    /// Returns `own`, with each demand raised to that of `other` if it is lower in `db`.
    pub fn stricter_of(&self, db: Db, own: Quorum, other: Quorum) -> Quorum {
        fn stricter_override<T: Ord + Copy>(
            own: Option<T>,
            default: T,
            other: Option<T>,
        ) -> Option<T> {
            Some(other.unwrap_or(default))
                .filter(|it| *it > own.unwrap_or(default))
                .or(own)
        }
        Quorum {
            read: stricter_override(own.read, self.configured_r(db), other.read),
            write: stricter_override(own.write, self.configured_w(db), other.write),
            zones: stricter_override(own.zones, self.zones.load(Ordering::Relaxed), other.zones),
            strict: match self.mode(db, other) {
                mode if mode <= self.mode(db, own) => own.strict,
                mode => (mode == QuorumMode::Strict).then_some(true),
            },
            ..own
        }
    }

    /// Returns a database's default write quorum, as used by `FLUSHDB`.
    pub fn default_write_quorum(&self, db: Db, owners: usize) -> RequiredQuorum {
        self.for_write(db, Quorum::PLAIN, owners)
    }

    /// Returns a database's configured R.
    pub(crate) fn configured_r(&self, db: Db) -> u8 {
        self.setting_of(db)
            .map_or(1, |setting| setting.read.load(Ordering::Relaxed))
    }

    /// Returns the smallest W of the databases with the default replication factor, or of all databases if none has it.
    pub fn min_configured_w(&self, dbs_with_own_n: &[Db]) -> usize {
        let all = (0..self.databases.len()).map(|at| Db(at as u8));
        let write = |db| usize::from(self.configured_w(db)).max(1);
        let others = all.clone().filter(|db| !dbs_with_own_n.contains(db));
        let least = others.map(write).min();
        least.or_else(|| all.map(write).min()).unwrap_or(1)
    }

    /// Returns a database's configured W.
    pub fn configured_w(&self, db: Db) -> u8 {
        self.setting_of(db)
            .map_or(1, |setting| setting.write.load(Ordering::Relaxed))
    }

    pub fn is_strict(&self, db: Db) -> bool {
        self.is_strict_for(db, Quorum::PLAIN)
    }

    /// Returns whether stand-ins are left out for a client that asks for `quorum`.
    pub(crate) fn is_strict_for(&self, db: Db, quorum: Quorum) -> bool {
        let setting = self.setting_of(db);
        let is_set = || setting.is_some_and(|it| it.strict.load(Ordering::Relaxed));
        setting.is_some() && self.is_linked.load(Ordering::Relaxed)
            || quorum.strict.unwrap_or_else(is_set)
    }

    pub(super) fn set_linked(&self, is_linked: bool) {
        self.is_linked.store(is_linked, Ordering::Relaxed);
    }

    fn setting_of(&self, db: Db) -> Option<&DbQuorumSettings> {
        self.databases.get(usize::from(db.0))
    }
}

pub(crate) type Nodes = SmallVec<NodeId, 4>;

/// Returns `nodes` sorted and without repeats.
pub(crate) fn distinct_nodes(nodes: impl Iterator<Item = NodeId>) -> Nodes {
    let mut nodes: Nodes = nodes.collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

/// Returns the nodes in `slots` that count towards the quorum of the current (`owner_set_index` 0) or pending (1) owners.
pub(crate) fn nodes_counted_in_quorum(
    slots: &[ReplicaSlot],
    owner_set_index: usize,
    strict: bool,
) -> impl Iterator<Item = NodeId> {
    let counts = move |slot: &&ReplicaSlot| slot.counts_in_quorum(owner_set_index, strict);
    slots.iter().filter(counts).map(|slot| slot.node)
}

/// Checks that enough replicas are reachable, and that this node may coordinate.
pub(crate) fn check_slots_can_meet_quorum(
    view: &ClusterView,
    slots: &ReplicaSlots,
    region: Region,
    need: RequiredQuorum,
) -> Result<(), WriteError> {
    let live = |side| nodes_counted_in_quorum(slots, side, need.strict).count();
    if need.strict
        && !view.owns_region(region)
        && (live(0) == 0 || !view.owns_partition_but_not_region(region))
    {
        return Err(WriteError::NoOwner);
    }
    if need.is_met_by_ack_counts(slots.owners, live) {
        if need.zones > 1
            && let Some(zones) =
                need.zone_shortfall(view, region, &view.write_candidates(region, slots))
        {
            return Err(WriteError::FewZones(zones));
        }
        Ok(())
    } else if live(0) < need.replicas {
        Err(WriteError::FewReachable {
            have: live(0),
            need: need.replicas,
        })
    } else {
        Err(WriteError::FewPendingOwners)
    }
}

/// Checks that a view has enough replica slots for a write that this node coordinates.
pub(crate) fn check_quorum(
    view: &ClusterView,
    region: Region,
    need: RequiredQuorum,
) -> Result<(), WriteError> {
    check_slots_can_meet_quorum(view, &view.replica_slots(region), region, need)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use redynamo_commands::core::session::Quorum;

    fn task(db: u8, quorum: Quorum) -> Task {
        let args =
            crate::arguments(["set", "k", "v"].map(|arg| Bytes::from_static(arg.as_bytes())));
        Task::new(
            redynamo_commands::find(b"set").unwrap(),
            args,
            Db(db),
            quorum,
        )
    }

    #[test]
    fn intersecting_every_write_quorum_takes_n_minus_w_plus_one_owners() {
        for (owners, write, met) in [
            (3, 2, 2),
            (3, 1, 3),
            (3, 3, 1),
            (2, 2, 1),
            (1, 1, 1),
            (5, 3, 3),
        ] {
            assert_eq!(
                min_overlapping_owners(owners, write),
                met,
                "{owners} owners, W={write}"
            );
        }
        assert_eq!(
            [
                min_overlapping_owners(1, 2),
                min_overlapping_owners(2, 3),
                min_overlapping_owners(3, 5)
            ],
            [1; 3],
            "W is more than there are owners"
        );
        assert_eq!(
            [min_overlapping_owners(0, 2), min_overlapping_owners(3, 0)],
            [0, 3]
        );
    }

    fn needs(quorums: &Quorums, task: &Task, owners: usize) -> (usize, usize) {
        (
            quorums.for_read_task(task, owners).replicas,
            quorums.for_write_task(task, owners).replicas,
        )
    }

    #[test]
    fn command_quorums_override_database_quorums_which_override_the_default() {
        let quorums = Quorums::new(16, 2, 2);
        quorums.set_r_and_w(2, 2, &[(3, 1, 3)]);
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
            quorums.for_write_task(&unasked, 2).replicas,
            2,
            "no more than there are owners"
        );
        quorums.set_r_and_w(1, 1, &[]);
        assert_eq!(
            (needs(&quorums, &unasked, 3), quorums.min_configured_w(&[])),
            ((1, 1), 1)
        );
    }

    #[test]
    fn a_transaction_is_sloppy_only_if_all_its_commands_are() {
        let quorums = Quorums::new(16, 2, 2);
        let ascending = [Some(false), None, Some(true)].map(|strict| Quorum {
            strict,
            ..Quorum::PLAIN
        });
        for (one, other) in (0..9).map(|at| (at / 3, at % 3)) {
            let both = quorums.stricter_of(Db(0), ascending[one], ascending[other]);
            assert_eq!(both, ascending[one.max(other)]);
        }
    }

    #[test]
    fn stand_ins_count_by_default_and_a_command_overrides_its_database() {
        let quorums = Quorums::new(16, 2, 2);
        let asks = |strict| Quorum {
            strict,
            ..Quorum::default()
        };
        assert!(!quorums.for_write_task(&task(3, asks(None)), 3).strict);
        assert!(quorums.for_write_task(&task(3, asks(Some(true))), 3).strict);
        quorums.set_strict(|db| db == Db(3));
        assert!(
            quorums.for_read_task(&task(3, asks(None)), 3).strict
                && !quorums.for_read_task(&task(4, asks(None)), 3).strict
        );
        assert!(
            !quorums
                .for_write_task(&task(3, asks(Some(false))), 3)
                .strict
        );
    }
}
