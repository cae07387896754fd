//! A layout: which nodes own each partition, in order. An immutable value with a version, its parent's hash and its
//! own, so that two layouts of one version are told apart wherever they meet (Garage's manual warns of clusters that
//! became inconsistent that way).
//!
//! Layouts are made by the planner ([`super::plan()`]) or read from disk and peers; there is no other door. What is
//! read is held to the *form* (known, distinct, weighted owners; one encoding per layout); [`Layout::check`] asks in
//! addition whether load and zones are as this program would have them, which a newer planner may see differently.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_128;

use super::ideal::{Ideal, Share};
use super::partition::Partitions;
use super::replicas::Replicas;
use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use crate::base::id::{Db, NodeId, Partition, Region};

/// The most owners a partition can be asked to have. Dynamo's users had 3; beyond 5 nobody gains.
pub const MAX_REPLICAS: u8 = 16;

/// The most members a layout may have: what keeps the preference lists of the finest cut in 131 MB. Dynamo's largest
/// rings had a few hundred.
pub const MAX_MEMBERS: usize = 1000;

/// First byte of an encoded layout.
const FORMAT: u8 = 1;
/// First byte of a layout in which some databases have their own N.
const WITH_OWN: u8 = 2;

/// A member as a layout sees it. Members of weight 0 own nothing: they take requests and pass them on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LayoutMember {
    /// Which node.
    pub id: NodeId,
    /// Its part of the data, relative to the others'.
    pub weight: u32,
    /// What it may fail together with: a rack, a room, a data centre.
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
    /// Of what is in force while N changes: N as it is to be, and the partitions of which it is so by now.
    pub(super) turning: Option<(Replicas, BTreeSet<Partition>)>,
}

/// What a node has in a layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeShare {
    /// Partitions it is an owner of.
    pub owned: u64,
    /// Partitions it is the first owner of: those it coordinates while all are well.
    pub coordinated: u64,
}

/// A partition that gets a new owner, or one of its regions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Move {
    /// What moves.
    pub partition: Partition,
    /// Of which database; none: of all that have no N of their own, before or after.
    pub db: Option<Db>,
    /// The owner that is replaced; none when the list of owners grows.
    pub from: Option<NodeId>,
    /// The new owner.
    pub to: NodeId,
}

impl Layout {
    /// 1 for a cluster's first layout, then one more each.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The hash of the layout this one was planned from; 0 for the first.
    pub fn parent(&self) -> u128 {
        self.parent
    }

    /// How many partitions there are.
    pub fn partitions(&self) -> Partitions {
        self.partitions
    }

    /// N: owners of each region as asked for. There are fewer while fewer nodes have weight.
    pub fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    /// All members, by id.
    pub fn members(&self) -> &[LayoutMember] {
        &self.members
    }

    /// The member with this id.
    pub fn member(&self, id: NodeId) -> Option<&LayoutMember> {
        let at = self
            .members
            .binary_search_by_key(&id, |member| member.id)
            .ok()?;
        self.members.get(at)
    }

    /// The owners of `partition`, coordinator first; empty if there is no such partition. A prefix of the list is as
    /// good a list for a smaller N: it spans as many zones as it can, and every position is spread evenly over nodes.
    pub fn owners(&self, partition: Partition) -> &[NodeId] {
        self.owners
            .get(usize::from(partition.0))
            .map_or(&[], Vec::as_slice)
    }

    /// The owners of a region: as many of its partition's, from the first on, as its database's N.
    pub fn owners_of(&self, region: Region) -> &[NodeId] {
        let owners = self.owners(region.partition);
        let turned = self.has_turned(region.partition);
        let replicas = self
            .turning
            .as_ref()
            .filter(|_| turned)
            .map_or(&self.replicas, |(next, _)| next);
        owners
            .get(..replicas.of(region.db).into())
            .unwrap_or(owners)
    }

    /// Whether N of the next layout holds for a partition although this one still gives way to it.
    pub(super) fn has_turned(&self, partition: Partition) -> bool {
        self.turning
            .as_ref()
            .is_some_and(|(_, turned)| turned.contains(&partition))
    }

    /// What `node` has.
    pub fn share(&self, node: NodeId) -> NodeShare {
        let count = |holds: &dyn Fn(&Vec<NodeId>) -> bool| {
            self.owners.iter().filter(|owners| holds(owners)).count() as u64
        };
        NodeShare {
            owned: count(&|owners| owners.contains(&node)),
            coordinated: count(&|owners| owners.first() == Some(&node)),
        }
    }

    /// Databases whose owners may differ from those of others, here or in `other`: each that has an N of its own, and none
    /// for all the rest together.
    pub fn kinds(&self, other: &Layout) -> impl Iterator<Item = Option<Db>> + use<> {
        let own: BTreeSet<Db> = self
            .replicas
            .own()
            .keys()
            .chain(other.replicas.own().keys())
            .copied()
            .collect();
        [None].into_iter().chain(own.into_iter().map(Some))
    }

    /// Of how many partitions `node` owns the region of these databases: see [`Layout::kinds`].
    pub fn owned_of(&self, node: NodeId, db: Option<Db>) -> u64 {
        self.partitions
            .iter()
            .filter(|at| self.owners_of(of(db, *at)).contains(&node))
            .count() as u64
    }

    /// Partitions of which `next` gives a region to other nodes, in whatever order.
    pub fn changes_to<'a>(&'a self, next: &'a Layout) -> impl Iterator<Item = Partition> + 'a {
        let same = |(one, other): (&[NodeId], &[NodeId])| {
            one.len() == other.len() && one.iter().all(|owner| other.contains(owner))
        };
        let kinds: Vec<Option<Db>> = self.kinds(next).collect();
        let differs = move |db: &Option<Db>, at| {
            !same((self.owners_of(of(*db, at)), next.owners_of(of(*db, at))))
        };
        self.partitions
            .iter()
            .filter(move |at| kinds.iter().any(|db| differs(db, *at)))
    }

    /// What is in force while this layout gives way to `next`: the partitions in `kept` still have their owners of here,
    /// all others have those of `next`. Members are those of both.
    pub fn between(&self, next: &Layout, kept: &BTreeSet<Partition>) -> Layout {
        let members = self
            .members
            .iter()
            .chain(&next.members)
            .map(|member| (member.id, member.clone()));
        let members: BTreeMap<NodeId, LayoutMember> = members.collect();
        let owners = self.partitions.iter().map(|at| {
            if kept.contains(&at) { self } else { next }
                .owners(at)
                .to_vec()
        });
        let turned = || {
            self.partitions
                .iter()
                .filter(|at| !kept.contains(at))
                .collect()
        };
        let turning = (self.replicas != next.replicas).then(|| (next.replicas.clone(), turned()));
        Layout {
            owners: owners.collect(),
            members: members.into_values().collect(),
            turning,
            ..self.clone()
        }
    }

    /// What has to move for this layout to become `next`: one move per place that a node gains. Which owner it replaces
    /// says whose place is taken, not where data comes from: any old owner can send it.
    pub fn moves(&self, next: &Layout) -> Vec<Move> {
        self.kinds(next)
            .flat_map(|db| self.moves_of(db, next))
            .collect()
    }

    /// The nodes that gain a region of `partition` in `next`.
    pub fn gainers(&self, partition: Partition, next: &Layout) -> BTreeSet<NodeId> {
        self.kinds(next)
            .flat_map(|db| self.moves_in(of(db, partition), next).collect::<Vec<_>>())
            .map(|(_, to)| to)
            .collect()
    }

    /// How many moves any layout must take from `previous` to these members, whatever planner made it, if every node
    /// shall have its ideal load rounded up or down: a bound from below, by counting places alone. Zones may ask for
    /// more. Databases whose N is not the largest have the beginnings of lists that are even as a whole, so for them it is
    /// no more than what moves.
    pub fn least_moves(&self, previous: &Layout) -> u64 {
        let least = |db: Option<Db>| {
            let replicas = self.replicas.of(db.unwrap_or(Db::OWN));
            let least = self.least_moves_of(db, replicas, previous);
            if replicas == self.replicas.most() {
                least
            } else {
                least.min(previous.moves_of(db, self).len() as u64)
            }
        };
        self.kinds(previous).map(least).sum()
    }

    fn least_moves_of(&self, db: Option<Db>, replicas: u8, previous: &Layout) -> u64 {
        let ideal = Ideal::new(&self.members, self.partitions, replicas);
        let places = u64::from(self.partitions.count()) * ideal.owners;
        let held = |id| previous.owned_of(id, db);
        let gained: u64 = ideal
            .nodes()
            .map(|node| node.share.floor().saturating_sub(held(node.id)))
            .sum();
        let kept: u64 = ideal
            .nodes()
            .map(|node| node.share.ceil().min(held(node.id)))
            .sum();
        gained.max(places.saturating_sub(kept))
    }

    /// Names the content: xxh3 of the encoding. Equal hashes, equal layouts.
    pub fn hash(&self) -> u128 {
        xxh3_128(&self.encode())
    }

    /// The one encoding of this layout.
    pub fn encode(&self) -> Vec<u8> {
        let has_own = !self.replicas.own().is_empty();
        let mut out = vec![if has_own { WITH_OWN } else { FORMAT }];
        put_varint(&mut out, self.version);
        out.put_u128(self.parent);
        out.put_u16(self.partitions.count());
        out.put_u8(self.replicas.all());
        if has_own {
            self.replicas.put_own(&mut out);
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
                // An owner is a member: the planner takes it from there, and `decode` refuses others.
                let index = self.members.partition_point(|member| member.id < *owner);
                put_varint(&mut out, index as u64);
            }
        }
        out
    }

    /// Reads an encoded layout. Refuses another format, what breaks the form (see the module), and any second encoding.
    pub fn decode(bytes: &Bytes) -> Decoded<Layout> {
        let mut reader = Reader::new(bytes.clone());
        let format = reader.u8()?;
        if ![FORMAT, WITH_OWN].contains(&format) {
            return Err(DecodeError::Unknown("layout format"));
        }
        let (version, parent) = (reader.varint()?, reader.u128()?);
        let partitions =
            Partitions::new(reader.u16()?).ok_or(DecodeError::Invalid("number of partitions"))?;
        let mut replicas = Replicas::from(reader.u8()?);
        if format == WITH_OWN {
            replicas.read_own(&mut reader)?;
        }
        let members = (0..reader.count()?)
            .map(|_| read_member(&mut reader))
            .collect::<Decoded<Vec<_>>>()?;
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
            .check_form()
            .map_err(|_| DecodeError::Invalid("layout"))?;
        if layout.encode() == **bytes {
            Ok(layout)
        } else {
            Err(DecodeError::Invalid("layout encoding"))
        }
    }

    /// Whether this layout is all that the planner promises; if not, the first thing that is wrong.
    pub fn check(&self) -> Result<(), String> {
        self.check_form()?;
        self.check_zones()?;
        self.check_load()
    }

    /// What would be ideal for the members of this layout.
    pub(super) fn ideal(&self) -> Ideal {
        Ideal::new(&self.members, self.partitions, self.replicas.most())
    }

    fn moves_of(&self, db: Option<Db>, next: &Layout) -> Vec<Move> {
        let of_partition = |partition| {
            let moves = self.moves_in(of(db, partition), next);
            moves.map(move |(from, to)| Move {
                partition,
                db,
                from,
                to,
            })
        };
        next.partitions.iter().flat_map(of_partition).collect()
    }

    /// Which node replaces which in a region.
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

    /// The invariants without which a layout means nothing.
    fn check_form(&self) -> Result<(), String> {
        ensure(self.version > 0, || "version 0".into())?;
        ensure(self.replicas.is_within(MAX_REPLICAS), || {
            format!("{:?}", self.replicas)
        })?;
        ensure(self.members.len() <= MAX_MEMBERS, || {
            format!("{} members", self.members.len())
        })?;
        ensure(self.members.is_sorted_by(|a, b| a.id < b.id), || {
            "members out of order".into()
        })?;
        ensure(
            self.owners.len() == usize::from(self.partitions.count()),
            || "partitions are missing".into(),
        )?;
        let weighted: BTreeSet<NodeId> = self
            .members
            .iter()
            .filter(|m| m.weight > 0)
            .map(|m| m.id)
            .collect();
        let due = weighted.len().min(self.replicas.most().into());
        for (partition, owners) in self.owners.iter().enumerate() {
            let distinct: BTreeSet<NodeId> = owners.iter().copied().collect();
            ensure(distinct.len() == owners.len(), || {
                format!("partition {partition} has an owner twice")
            })?;
            ensure(distinct.is_subset(&weighted), || {
                format!("partition {partition} has an owner without weight")
            })?;
            ensure(owners.len() == due, || {
                format!(
                    "partition {partition} has {} owners, not {due}",
                    owners.len()
                )
            })?;
        }
        Ok(())
    }

    /// Owners lie in zones as evenly as these allow, and so does every prefix of the list.
    fn check_zones(&self) -> Result<(), String> {
        let ideal = self.ideal();
        let zone_of: BTreeMap<NodeId, usize> = ideal
            .zones
            .iter()
            .enumerate()
            .flat_map(|(at, zone)| zone.nodes.iter().map(move |n| (n.id, at)))
            .collect();
        for (partition, owners) in self.owners.iter().enumerate() {
            let zones: Vec<usize> = owners
                .iter()
                .filter_map(|owner| zone_of.get(owner).copied())
                .collect();
            let used = |until: usize, zone: usize| {
                zones
                    .iter()
                    .take(until)
                    .filter(|&&other| other == zone)
                    .count()
            };
            for (at, zone) in ideal.zones.iter().enumerate() {
                let here = used(zones.len(), at) as u64;
                let fair = (zone.least..=zone.most).contains(&here);
                ensure(fair, || {
                    format!("partition {partition} has {here} owners in one zone")
                })?;
            }
            for (at, &zone) in zones.iter().enumerate() {
                let first = zones
                    .iter()
                    .skip(at)
                    .all(|&later| used(at, zone) <= used(at, later));
                ensure(first, || {
                    format!("partition {partition} goes back to a zone before it has seen all")
                })?;
            }
        }
        Ok(())
    }

    /// Every node owns its ideal, rounded up or down, and coordinates its even part of that.
    fn check_load(&self) -> Result<(), String> {
        let ideal = self.ideal();
        for node in ideal.nodes() {
            let NodeShare { owned, coordinated } = self.share(node.id);
            ensure(node.share.allows(owned), || {
                format!("{} owns {owned} partitions, not {:?}", node.id, node.share)
            })?;
            let even = Share::new(owned.into(), ideal.owners.into());
            // Where the order says which databases a node owns, keeping it comes first.
            let fair = even.allows(coordinated) || !self.replicas.own().is_empty();
            ensure(fair, || {
                format!("{} coordinates {coordinated} of {owned}", node.id)
            })?;
        }
        Ok(())
    }
}

/// The region of a partition that stands for all of these databases: see [`Layout::kinds`].
fn of(db: Option<Db>, partition: Partition) -> Region {
    // The cluster's own database never has an N of its own.
    Region {
        db: db.unwrap_or(Db::OWN),
        partition,
    }
}

fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise()) }
}

fn read_member(reader: &mut Reader) -> Decoded<LayoutMember> {
    let id = NodeId(reader.u64()?);
    let weight = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("weight"))?;
    Ok(LayoutMember {
        id,
        weight,
        zone: reader.text()?,
    })
}

fn read_owners(reader: &mut Reader, members: &[LayoutMember]) -> Decoded<Vec<NodeId>> {
    let owner = |reader: &mut Reader| {
        let index = usize::try_from(reader.varint()?).ok();
        index
            .and_then(|index| members.get(index))
            .map(|member| member.id)
            .ok_or(DecodeError::Invalid("owner"))
    };
    (0..reader.count()?).map(|_| owner(reader)).collect()
}

#[cfg(test)]
mod tests;
