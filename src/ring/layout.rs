//! A layout lists the owners of each partition in order. It is immutable, and has a version, its parent's hash and its own hash.
//! The hash distinguishes different layouts with the same version, which Garage's manual names as a cause of inconsistent
//! clusters.
//!
//! Layouts come only from the planner ([`super::plan()`]) or from decoding. Decoding validates the structure: owners are distinct
//! members of non-zero weight, and the encoding is canonical. [`Layout::check`] also validates the load and zone balance, which a
//! newer planner may define differently.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_128;

use super::ideal::{IdealLoads, Share};
use super::partition::Partitions;
use super::replicas::Replicas;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use redynamo_base::id::{Db, NodeId, Partition, Region};
use redynamo_base::sort::{map_of, set_of};

/// The maximum replication factor. Dynamo typically used 3, and more than 5 brings no benefit.
pub const MAX_REPLICAS: u8 = 16;

/// The maximum number of members. Each partition's preference list has an entry per member, so with 16,384 partitions this limits
/// the lists to 131 MB. For comparison, Amazon Dynamo's largest clusters had a few hundred nodes.
const MAX_MEMBERS: usize = 1000;

/// First byte of an encoded layout.
const FORMAT: u8 = 1;
/// First byte of an encoded layout with per-database replication factors.
const FORMAT_WITH_OVERRIDES: u8 = 2;

/// A node's placement attributes. A member of weight 0 owns no data and only forwards requests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LayoutMember {
    pub id: NodeId,
    /// The node's share of the data, relative to other members.
    pub weight: u32,
    /// The node's failure domain, such as a rack or a data centre.
    pub zone: String,
}

/// Which nodes own each partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    pub(super) version: u64,
    pub(super) parent: u128,
    pub(super) partitions: Partitions,
    pub(super) replicas: Replicas,
    pub(super) members: Vec<LayoutMember>,
    pub(super) owners: Vec<Vec<NodeId>>,
    /// While the replication factor changes: its new values, and the partitions that already use them.
    pub(super) turning: Option<(Replicas, BTreeSet<Partition>)>,
}

/// A node's partition counts in a layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeShare {
    /// The number of partitions that the node owns.
    pub owned: u64,
    /// The number of partitions whose owner list starts with this node.
    pub(crate) coordinated: u64,
}

/// The assignment of a partition, or one database's part of it, to a new owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Move {
    pub partition: Partition,
    /// The database whose share of the partition moves. `None` stands for all databases that use the default replication factor
    /// in both the old and the new layout.
    pub db: Option<Db>,
    /// The owner that is replaced; none when the list of owners grows.
    pub from: Option<NodeId>,
    /// The new owner.
    pub to: NodeId,
}

impl Layout {
    /// Returns the version, which starts at 1 and increases with each layout.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the hash of the layout this one was planned from; 0 for the first.
    pub fn parent(&self) -> u128 {
        self.parent
    }

    pub fn partitions(&self) -> Partitions {
        self.partitions
    }

    /// Returns the configured replication factors. There are fewer owners if too few nodes have non-zero weight.
    pub fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    /// Returns all members, sorted by id.
    pub fn members(&self) -> &[LayoutMember] {
        &self.members
    }

    pub fn member(&self, id: NodeId) -> Option<&LayoutMember> {
        let at = self.members.binary_search_by_key(&id, |member| member.id);
        self.members.get(at.ok()?)
    }

    /// Returns the owners of `partition`, coordinator first, or an empty list for an invalid partition. Any prefix is a valid
    /// list for a smaller N: it spans as many zones as possible, and each position is balanced across nodes.
    #[inline]
    pub fn owners(&self, partition: Partition) -> &[NodeId] {
        self.owners
            .get(usize::from(partition.0))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns a region's owners: the first N owners of its partition, where N is its database's replication factor.
    pub fn owners_of(&self, region: Region) -> &[NodeId] {
        let owners = self.owners(region.partition);
        let replicas = match &self.turning {
            Some((next, turned)) if turned.contains(&region.partition) => next,
            _ => &self.replicas,
        };
        owners
            .get(..replicas.of(region.db).into())
            .unwrap_or(owners)
    }

    /// Counts the partitions that `node` owns and coordinates.
    pub fn share(&self, node: NodeId) -> NodeShare {
        let count = |holds: &dyn Fn(&Vec<NodeId>) -> bool| {
            self.owners.iter().filter(|owners| holds(owners)).count() as u64
        };
        NodeShare {
            owned: count(&|owners| owners.contains(&node)),
            coordinated: count(&|owners| owners.first() == Some(&node)),
        }
    }

    /// Returns each database that overrides the replication factor in either layout, preceded by `None` for all other databases.
    pub fn replication_classes(&self, other: &Layout) -> impl Iterator<Item = Option<Db>> + use<> {
        let mut own = set_of(self.replicas.overrides().keys().copied());
        own.extend(other.replicas.overrides().keys());
        [None].into_iter().chain(own.into_iter().map(Some))
    }

    /// Counts the partitions in which `node` owns the data of `db`; `None` means a database with the default replication factor.
    pub fn owned_partition_count(&self, node: NodeId, db: Option<Db>) -> u64 {
        self.partitions
            .iter()
            .filter(|at| self.owners_of(region_of(db, *at)).contains(&node))
            .count() as u64
    }

    /// Returns the partitions in which some database has a different set of owners in `next`.
    pub fn changed_partitions<'a>(
        &'a self,
        next: &'a Layout,
    ) -> impl Iterator<Item = Partition> + 'a {
        let kinds: Vec<Option<Db>> = self.replication_classes(next).collect();
        let differs = move |db: &Option<Db>, at| {
            let old = self.owners_of(region_of(*db, at));
            let new = next.owners_of(region_of(*db, at));
            old.len() != new.len() || old.iter().any(|owner| !new.contains(owner))
        };
        self.partitions
            .iter()
            .filter(move |at| kinds.iter().any(|db| differs(db, *at)))
    }

    /// Returns the layout in effect during the transition to `next`. Partitions in `kept` retain their current owners, and the
    /// rest use those of `next`. It has the members of both layouts.
    pub fn transitional(&self, next: &Layout, kept: &BTreeSet<Partition>) -> Layout {
        let members = self.members.iter().chain(&next.members);
        let members = map_of(members.map(|it| (it.id, it.clone())));
        let owners = self.partitions.iter().map(|at| {
            let layout = if kept.contains(&at) { self } else { next };
            layout.owners(at).to_vec()
        });
        let turned = self.partitions.iter().filter(|at| !kept.contains(at));
        let turning =
            (self.replicas != next.replicas).then(|| (next.replicas.clone(), turned.collect()));
        Layout {
            owners: owners.collect(),
            members: members.into_values().collect(),
            turning,
            ..self.clone()
        }
    }

    /// Returns one move for each replica that a node gains in `next`. `from` is the replaced owner and not the data source: any
    /// old owner can send the data.
    pub fn moves(&self, next: &Layout) -> Vec<Move> {
        self.replication_classes(next)
            .flat_map(|db| self.moves_of(db, next))
            .collect()
    }

    /// Returns the nodes that become owners of `partition`, in at least one database, when `next` replaces this layout.
    pub fn new_owners(&self, partition: Partition, next: &Layout) -> BTreeSet<NodeId> {
        self.replication_classes(next)
            .flat_map(|db| self.moves_in(region_of(db, partition), next))
            .map(|(_, to)| to)
            .collect()
    }

    /// Returns a lower bound on the number of replicas that must move to get from `previous` to a balanced layout of this
    /// layout's members. Zone constraints may require more. A database with fewer replicas than others is not balanced
    /// separately, so its bound is capped at the number that actually move.
    pub fn min_moves(&self, previous: &Layout) -> u64 {
        let least = |db: Option<Db>| {
            let replicas = self.replicas.of(db.unwrap_or(Db::OWN));
            let least = self.min_moves_of(db, replicas, previous);
            if replicas == self.replicas.max_factor() {
                least
            } else {
                least.min(previous.moves_of(db, self).len() as u64)
            }
        };
        self.replication_classes(previous).map(least).sum()
    }

    fn min_moves_of(&self, db: Option<Db>, replicas: u8, previous: &Layout) -> u64 {
        let ideal = IdealLoads::new(&self.members, self.partitions, replicas);
        let places = u64::from(self.partitions.count()) * ideal.owners;
        let (mut gained, mut kept) = (0, 0);
        for node in ideal.nodes() {
            let held = previous.owned_partition_count(node.id, db);
            gained += node.share.floor().saturating_sub(held);
            kept += node.share.ceil().min(held);
        }
        gained.max(places.saturating_sub(kept))
    }

    /// Returns the xxh3 hash of the encoding, which identifies the layout.
    pub fn hash(&self) -> u128 {
        xxh3_128(&self.encode())
    }

    /// Returns the canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let has_own = !self.replicas.overrides().is_empty();
        let mut out = vec![if has_own {
            FORMAT_WITH_OVERRIDES
        } else {
            FORMAT
        }];
        put_varint(&mut out, self.version);
        out.put_u128(self.parent);
        out.put_u16(self.partitions.count());
        out.put_u8(self.replicas.default_factor());
        if has_own {
            self.replicas.put_overrides(&mut out);
        }
        put_varint(&mut out, self.members.len() as u64);
        for member in &self.members {
            out.put_u64(member.id.0);
            put_varint(&mut out, member.weight.into());
            put_bytes(&mut out, member.zone.as_bytes());
        }
        for owners in &self.owners {
            put_varint(&mut out, owners.len() as u64);
            for owner in owners {
                // Every owner is a member: the planner picks only members, and `decode` rejects other owners.
                let index = self.members.partition_point(|member| member.id < *owner);
                put_varint(&mut out, index as u64);
            }
        }
        out
    }

    /// Decodes a layout. Rejects an unknown format, an invalid structure and a non-canonical encoding.
    pub fn decode(bytes: &Bytes) -> Decoded<Layout> {
        let mut reader = Reader::new(bytes.clone());
        let format = reader.u8()?;
        if ![FORMAT, FORMAT_WITH_OVERRIDES].contains(&format) {
            return Err(DecodeError::Unknown("layout format"));
        }
        let (version, parent) = (reader.varint()?, reader.u128()?);
        let partitions =
            Partitions::new(reader.u16()?).ok_or(DecodeError::Invalid("number of partitions"))?;
        let mut replicas = Replicas::from(reader.u8()?);
        if format == FORMAT_WITH_OVERRIDES {
            replicas.read_overrides(&mut reader)?;
        }
        let members: Vec<_> = reader.list(read_member)?;
        let owners = partitions
            .iter()
            .map(|_| read_owners(&mut reader, &members))
            .collect::<Decoded<Vec<_>>>()?;
        reader.finish()?;
        let layout = Layout {
            version,
            parent,
            partitions,
            replicas,
            members,
            owners,
            turning: None,
        };
        layout
            .check_structure()
            .map_err(|_| DecodeError::Invalid("layout"))?;
        if layout.encode() == **bytes {
            Ok(layout)
        } else {
            Err(DecodeError::Invalid("layout encoding"))
        }
    }

    /// Checks the planner's guarantees, and returns the first violation.
    pub fn check(&self) -> Result<(), String> {
        self.check_structure()?;
        self.check_zones()?;
        self.check_load()
    }

    /// Computes how many partition replicas each member should hold.
    pub(super) fn ideal_loads(&self) -> IdealLoads {
        IdealLoads::new(&self.members, self.partitions, self.replicas.max_factor())
    }

    fn moves_of(&self, db: Option<Db>, next: &Layout) -> Vec<Move> {
        let of_partition = |partition| {
            let moves = self.moves_in(region_of(db, partition), next);
            moves.map(move |(from, to)| Move {
                partition,
                db,
                from,
                to,
            })
        };
        next.partitions.iter().flat_map(of_partition).collect()
    }

    /// Returns the `(replaced owner, new owner)` pairs of a region.
    fn moves_in(
        &self,
        region: Region,
        next: &Layout,
    ) -> impl Iterator<Item = (Option<NodeId>, NodeId)> {
        let old = self.owners_of(region);
        let new = next.owners_of(region);
        let mut replaced = old.iter().filter(|owner| !new.contains(owner)).copied();
        let gained = new.iter().filter(|owner| !old.contains(owner));
        gained.map(move |&to| (replaced.next(), to))
    }

    /// Checks the structural invariants of the layout.
    fn check_structure(&self) -> Result<(), String> {
        ensure(self.version > 0, || "version 0".into())?;
        ensure(self.replicas.is_within(MAX_REPLICAS), || {
            format!("{:?}", self.replicas)
        })?;
        ensure(self.members.len() <= MAX_MEMBERS, || {
            format!("{} members", self.members.len())
        })?;
        ensure(self.members.is_sorted_by(|a, b| a.id < b.id), || {
            "members out of order: they must be sorted by id".into()
        })?;
        ensure(
            self.owners.len() == usize::from(self.partitions.count()),
            || "partitions are missing".into(),
        )?;
        let weighted = self.members.iter().filter(|m| m.weight > 0);
        let weighted = set_of(weighted.map(|m| m.id));
        let due = weighted.len().min(self.replicas.max_factor().into());
        for (partition, owners) in self.owners.iter().enumerate() {
            let distinct = set_of(owners.iter().copied());
            ensure(distinct.len() == owners.len(), || {
                format!("partition {partition} has an owner twice")
            })?;
            ensure(distinct.is_subset(&weighted), || {
                format!(
                    "partition {partition} has an owner that is not a member with a positive weight"
                )
            })?;
            let count = owners.len();
            ensure(count == due, || {
                format!("partition {partition} has {count} owners, not {due}")
            })?;
        }
        Ok(())
    }

    /// Checks that each owner list, and each prefix of it, is spread over zones as evenly as possible.
    fn check_zones(&self) -> Result<(), String> {
        let ideal = self.ideal_loads();
        let zone_of = ideal.zone_indexes();
        for (partition, owners) in self.owners.iter().enumerate() {
            let zones: Vec<usize> = owners
                .iter()
                .filter_map(|owner| zone_of.get(owner).copied())
                .collect();
            let used = |until, zone| zones.iter().take(until).filter(|it| **it == zone).count();
            for (at, zone) in ideal.zones.iter().enumerate() {
                let here = used(zones.len(), at) as u64;
                let fair = (zone.least..=zone.most).contains(&here);
                ensure(fair, || {
                    format!("partition {partition} has {here} owners in one zone")
                })?;
            }
            for (at, &zone) in zones.iter().enumerate() {
                let mut rest = zones.iter().skip(at);
                let first = rest.all(|&later| used(at, zone) <= used(at, later));
                ensure(first, || {
                    format!("partition {partition} reuses a zone before all zones are used")
                })?;
            }
        }
        Ok(())
    }

    /// Checks that every node owns its fair share of partitions, rounded, and is first owner of a proportional part of them.
    fn check_load(&self) -> Result<(), String> {
        let ideal = self.ideal_loads();
        for node in ideal.nodes() {
            let NodeShare { owned, coordinated } = self.share(node.id);
            ensure(node.share.rounds_to(owned), || {
                format!("{} owns {owned} partitions, not {:?}", node.id, node.share)
            })?;
            let even = Share::new(owned.into(), ideal.owners.into());
            // Each node must coordinate an even share of its partitions. This is waived with per-database replication factors,
            // because reordering the owners to balance coordinators would then move data.
            let fair = even.rounds_to(coordinated) || !self.replicas.overrides().is_empty();
            ensure(fair, || {
                format!(
                    "{} coordinates {coordinated} of its {owned} partitions",
                    node.id
                )
            })?;
        }
        Ok(())
    }
}

/// Returns the region of `db` in `partition`. `None` selects a database with the default replication factor: see
/// [`Layout::replication_classes`].
fn region_of(db: Option<Db>, partition: Partition) -> Region {
    // The internal database always uses the default replication factor.
    Region {
        db: db.unwrap_or(Db::OWN),
        partition,
    }
}

fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise()) }
}

fn read_member(reader: &mut Reader) -> Decoded<LayoutMember> {
    Ok(LayoutMember {
        id: NodeId(reader.u64()?),
        weight: u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("weight"))?,
        zone: reader.text()?,
    })
}

fn read_owners(reader: &mut Reader, members: &[LayoutMember]) -> Decoded<Vec<NodeId>> {
    reader.list(|reader| {
        let index = usize::try_from(reader.varint()?).ok();
        let member = index.and_then(|index| members.get(index));
        Ok(member.ok_or(DecodeError::Invalid("owner"))?.id)
    })
}

#[cfg(test)]
mod tests;
