//! Computes whether commands can currently reach their quorums, and how many more nodes may fail.
//!
//! The result is derived from the cluster view, the configured quorums, and the latest [probes](super::probe).
//! `tests/cluster/states.rs` compares it with the replies that clients get.

use std::collections::{BTreeMap, BTreeSet};

use super::Router;
use crate::shared::quorum::{QuorumMode, RequiredQuorum};
use crate::step::entry::lacks_quorum_overlap;
use redynamo_base::id::{Db, NodeId, Partition, Region};
use redynamo_base::sort::set_of;
use redynamo_cluster::{ClusterView, FreeSpaceLevel, Health};
use redynamo_commands::core::session::Quorum;
use redynamo_ring::Layout;

/// Whether a region's reads or writes are refused, need stand-ins, or are served by its owners. Ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ServiceLevel {
    Refused,
    ByStandIns,
    ByOwners { may_fail: usize },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
    /// A write as it would fare if no disk were full.
    WriteGivenSpace,
}

/// What a layout withstands while all its members are well.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FaultTolerance {
    /// The fewest copies that any key has.
    pub copies: usize,
    /// How many nodes may fail, whichever they are.
    pub nodes: usize,
    /// Whether all nodes of any one zone may fail.
    pub survives_zone: bool,
}

/// How much of the keyspace is available.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyspaceCoverage {
    No,
    /// Only the keys of some partitions or databases are available.
    Some,
    All,
}

impl KeyspaceCoverage {
    /// Returns the name shown in `INFO`.
    pub fn name(self) -> &'static str {
        match self {
            KeyspaceCoverage::No => "none",
            KeyspaceCoverage::Some => "some",
            KeyspaceCoverage::All => "all",
        }
    }

    /// Parses the name that `INFO` shows for this value.
    pub fn from_name(word: &str) -> Option<KeyspaceCoverage> {
        let all = [Self::No, Self::Some, Self::All];
        all.into_iter().find(|share| share.name() == word)
    }

    fn from_service_levels(regions: &[ServiceLevel]) -> KeyspaceCoverage {
        let refused = regions.iter().filter(|it| **it == ServiceLevel::Refused);
        match refused.count() {
            0 => KeyspaceCoverage::All,
            count if count < regions.len() => KeyspaceCoverage::Some,
            _ => KeyspaceCoverage::No,
        }
    }
}

/// The availability of the keyspace to one node's clients, under the configured quorums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Availability {
    /// Whether at least half the partitions of database 0 can be read and written. If all were required, a load balancer would
    /// take every node out of service when only some keys are unavailable. Full disks do not count against it,
    /// since clients must get through to read and to delete.
    pub serves: bool,
    pub readable: KeyspaceCoverage,
    pub writable: KeyspaceCoverage,
    /// Whether some keys are served only because stand-ins replace their owners.
    pub needs_stand_ins: bool,
    /// How many more nodes may fail, whichever they are, before a key lacks a quorum of its owners.
    pub failures_tolerated: usize,
}

impl Router {
    /// Returns the current availability for this node's clients. `own_health` is the node's health, which may be newer than the
    /// view's.
    pub fn availability(&self, own_health: Health) -> Availability {
        let view = self.view.load();
        let (mut reads, mut writes, mut served) = (Vec::new(), Vec::new(), 0);
        let failed = self.probe_errors_despite_quorum(own_health);
        for db in self.one_db_per_quorum_config(&view) {
            for partition in view.ring.partitions().iter() {
                let region = Region { db, partition };
                let coordinator = view.coordinator(partition);
                let [read, write, given_space] =
                    [Access::Read, Access::Write, Access::WriteGivenSpace].map(|access| {
                        if coordinator.is_some_and(|node| failed.contains_key(&node)) {
                            ServiceLevel::Refused
                        } else {
                            self.service_level(&view, own_health, region, access)
                        }
                    });
                served += usize::from(db == Db(0) && read.min(given_space) > ServiceLevel::Refused);
                reads.push(read);
                writes.push(write);
            }
        }
        let all = || reads.iter().chain(&writes);
        Availability {
            serves: 2 * served >= usize::from(view.ring.partitions().count()),
            readable: KeyspaceCoverage::from_service_levels(&reads),
            writable: KeyspaceCoverage::from_service_levels(&writes),
            needs_stand_ins: all().any(|it| *it == ServiceLevel::ByStandIns),
            failures_tolerated: match all().min() {
                Some(ServiceLevel::ByOwners { may_fail }) => *may_fail,
                _ => 0,
            },
        }
    }

    /// Returns the coordinators whose probe failed although the view shows a read quorum for all their keys, with the errors.
    pub fn probe_errors_despite_quorum(&self, own_health: Health) -> BTreeMap<NodeId, String> {
        let (view, mut failed) = (self.view.load(), self.failed_probes());
        for partition in view.ring.partitions().iter() {
            let region = Region {
                db: Db(0),
                partition,
            };
            if !failed.is_empty()
                && self.service_level(&view, own_health, region, Access::Read)
                    == ServiceLevel::Refused
            {
                failed.retain(|node, _| view.coordinator(partition) != Some(*node));
            }
        }
        failed
    }

    /// Returns whether the view shows enough nodes with enough space for a write to `region`.
    pub(super) fn has_write_quorum(&self, own_health: Health, region: Region) -> bool {
        self.service_level(&self.view.load(), own_health, region, Access::Write)
            != ServiceLevel::Refused
    }

    /// Returns the failures that `layout` withstands under the configured quorums, without stand-ins.
    pub fn fault_tolerance_of(&self, layout: &Layout) -> FaultTolerance {
        let mut least = FaultTolerance {
            copies: usize::MAX,
            nodes: usize::MAX,
            survives_zone: true,
        };
        for db in self.client_dbs() {
            let zones_of = |partition| {
                let owners = layout.owners_of(Region { db, partition }).iter();
                Vec::from_iter(owners.filter_map(|it| Some(layout.member(*it)?.zone.as_str())))
            };
            for zones in set_of(layout.partitions().iter().map(zones_of)) {
                let read = self.quorums.for_read(db, Quorum::PLAIN, zones.len());
                let mut write = self.quorums.default_write_quorum(db, zones.len());
                let distinct = set_of(&zones).len();
                write.zones = write.zones.min(u8::try_from(distinct).unwrap_or(u8::MAX));
                write.replicas = write.replicas.max(read.replicas);
                let without = |lost: Option<&str>| {
                    tolerable_failures(zones.iter().copied().filter(|it| Some(*it) != lost), write)
                };
                least.copies = least.copies.min(zones.len());
                least.nodes = least.nodes.min(without(None).unwrap_or(0));
                least.survives_zone &= zones.iter().all(|lost| without(Some(lost)).is_some());
            }
        }
        least
    }

    /// Returns the databases whose reads can miss acknowledged writes, because R or W is too low for their number of owners.
    pub fn weak_quorum_databases(&self) -> Vec<Db> {
        let (view, partition) = (self.view.load(), Partition(0));
        let is_weak = |db: &Db| {
            let region = Region { db: *db, partition };
            lacks_quorum_overlap(self, &view, region, Quorum::PLAIN, true)
        };
        self.client_dbs().filter(is_weak).collect()
    }

    /// Returns the databases in which `layout` has more nodes than copies of a key.
    pub fn dbs_with_stand_ins(&self, layout: &Layout) -> Vec<Db> {
        let has_spare_nodes =
            |db: &Db| layout.members().len() > usize::from(layout.replicas().of(*db));
        self.client_dbs().filter(has_spare_nodes).collect()
    }

    /// Says what the stand-ins of `layout` serve; empty if it has none.
    pub fn describe_stand_ins(&self, layout: &Layout) -> String {
        let mut by_mode = BTreeMap::<_, Vec<String>>::new();
        for db in self.dbs_with_stand_ins(layout) {
            let has_small_w = self.quorums.configured_w(db) <= layout.replicas().of(db) / 2;
            let mode = match self.quorums.mode(db, Quorum::PLAIN) {
                QuorumMode::Default if has_small_w => QuorumMode::Sloppy,
                mode => mode,
            };
            by_mode.entry(mode).or_default().push(db.0.to_string());
        }
        let describe = |(mode, numbers): (_, Vec<String>)| {
            let rule = match mode {
                QuorumMode::Sloppy => {
                    "all commands go on, so a lock may have two winners (sloppy-databases)"
                }
                QuorumMode::Default => {
                    "reads and plain writes go on, but locks, counters, pops and writing scripts fail (see sloppy-databases)"
                }
                QuorumMode::Strict => "all commands fail (strict-databases)",
            };
            let scope = if numbers.len() == usize::from(self.databases) {
                String::new()
            } else {
                format!(" in databases {}", numbers.join(" "))
            };
            format!("without a majority of a key's owners{scope}, {rule}")
        };
        Vec::from_iter(by_mode.into_iter().map(describe)).join("; ")
    }

    /// Returns one database for each distinct combination of owners and quorums.
    fn one_db_per_quorum_config(&self, view: &ClusterView) -> Vec<Db> {
        let (quorums, mut kinds) = (&self.quorums, BTreeSet::new());
        let is_new = |db: &Db| {
            view.ring.dbs_with_own_n().contains(db)
                || kinds.insert((
                    quorums.configured_r(*db),
                    quorums.configured_w(*db),
                    quorums.is_strict(*db),
                ))
        };
        self.client_dbs().filter(is_new).collect()
    }

    fn service_level(
        &self,
        view: &ClusterView,
        own_health: Health,
        region: Region,
        access: Access,
    ) -> ServiceLevel {
        let is_read = access == Access::Read;
        let Some(coordinator) = view.coordinator(region.partition) else {
            return ServiceLevel::Refused;
        };
        let health = |node: NodeId| match view.nodes.get(&node) {
            // A node without peers always counts towards its own quorum, because it serves reads even after its store has failed.
            _ if node == view.me => Health {
                votes: own_health.votes || view.is_sole_member(),
                ..own_health
            },
            Some(standing) if standing.live => standing.health,
            // A node that is reachable only through a relay counts as healthy, unless this node is the coordinator: commands can
            // be relayed, but a coordinator needs direct connections to the replicas.
            Some(standing) if standing.via.is_some() && coordinator != view.me => Health::HEALTHY,
            _ => Health::default(),
        };
        let votes = |node: NodeId| health(node).votes;
        // Space would not cure a store that has failed.
        let is_given_space =
            |node| access == Access::WriteGivenSpace && (node != view.me || own_health.votes);
        let has_space = |node| is_given_space(node) || health(node).room == FreeSpaceLevel::Enough;
        let stores =
            |node| votes(node) && (has_space(node) || health(node).room == FreeSpaceLevel::Short);
        let is_fenced = !view.is_sole_member_and_owner()
            && !lacks_quorum_overlap(self, view, region, Quorum::PLAIN, is_read);
        // While a majority of the owners is reachable, steps do not use stand-ins. They therefore fail if too many of those
        // owners have full disks. Reads then go on until the coordinator changes, which only a probe can show.
        let is_stuck =
            is_fenced && view.is_majority(region, votes) && !view.is_majority(region, stores);
        if !is_read && (is_stuck || !has_space(coordinator)) {
            return ServiceLevel::Refused;
        }
        let helps = |node: &NodeId| stores(*node) || is_read && votes(*node);
        let among = |owners: &[NodeId]| {
            let mut need = if is_read {
                self.quorums
                    .for_read(region.db, Quorum::PLAIN, owners.len())
            } else {
                self.quorums.default_write_quorum(region.db, owners.len())
            };
            if need.zones > 1 {
                let zones = view.zones_of(owners.iter().copied()).len();
                need.zones = need.zones.min(u8::try_from(zones).unwrap_or(u8::MAX));
            }
            let mut of_owners = need;
            // If the region's writes commit as atomic steps, commands need a majority of its owners. With two owners this does
            // not apply: every committed step is stored on both, so either can serve a read.
            if is_fenced && owners.len() > 2 {
                of_owners.replicas = need.replicas.max(owners.len() / 2 + 1);
            }
            let up = || owners.iter().copied().filter(helps);
            if let Some(mut may_fail) =
                tolerable_failures(up().map(|it| view.zone_of(it)), of_owners)
            {
                if !is_read {
                    may_fail =
                        may_fail.min(up().filter(|it| has_space(*it)).count().saturating_sub(1));
                }
                return ServiceLevel::ByOwners { may_fail };
            }
            let placed = view.ring.preference_list(region.partition).iter();
            let nodes = placed.chain(view.pending_owners(region));
            let anyone = set_of(nodes.copied().filter(helps));
            if !need.strict
                && view.has_stand_ins(region)
                && tolerable_failures(anyone.into_iter().map(|it| view.zone_of(it)), need).is_some()
            {
                ServiceLevel::ByStandIns
            } else {
                ServiceLevel::Refused
            }
        };
        let in_force = among(view.ring.owners_of(region));
        let pending = view.pending_owners(region);
        if is_read || pending.is_empty() {
            in_force
        } else {
            in_force.min(among(pending))
        }
    }
}

/// Returns how many nodes may fail, in the worst case, while the rest form the quorum; `None` if they form none.
fn tolerable_failures<'a>(
    zone_of_each_node: impl Iterator<Item = &'a str>,
    need: RequiredQuorum,
) -> Option<usize> {
    if need.zones <= 1 {
        return zone_of_each_node.count().checked_sub(need.replicas);
    }
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    zone_of_each_node.for_each(|zone| *zones.entry(zone).or_default() += 1);
    let mut sizes: Vec<usize> = zones.into_values().collect();
    sizes.sort_unstable();
    let spare_zones = sizes.len().checked_sub(need.zones.into())?;
    let fatal: usize = sizes.iter().take(spare_zones + 1).sum();
    let spare_nodes = sizes.iter().sum::<usize>().checked_sub(need.replicas)?;
    Some(spare_nodes.min(fatal - 1))
}
