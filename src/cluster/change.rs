//! A change of layout, and how far it has come.
//!
//! Owners of a partition are replaced in steps, so that any two nodes, whatever each has heard, are at most one step apart,
//! and neighbouring steps go together:
//!
//! ```text
//!             writes reach W of      reads ask        until
//! settled     the old owners         the old          a member proposes another layout
//! joint       the old and the new    the old          the new owners hold all that the old ones had
//! flipped     the old and the new    the new          all nodes have flipped all partitions
//! settled     the new owners         the new
//! ```
//!
//! A member says how far it has come once nothing is under way any more that it began earlier ([`LayoutStep`]). New owners pull
//! when all members are joint: nobody writes past them then, so what they have after that stays whole. A partition flips
//! as soon as its new owners say that they hold it; the change is over when all members have flipped everything, and then
//! the old owners give back what they have, as stand-ins do.
//!
//! **No vote.** Of two layouts that follow the same one, the one with the greater hash wins
//! wherever they meet, and nothing flips before all members are joint for the same. A member
//! proposes only while it knows of no change, and takes over another's proposal only if that one
//! wins: so once all are joint for a layout, nobody can come with one that beats it. A member that
//! is away therefore holds a change up until it is back or has been removed; and a removal counts
//! when all others have heard of it, since until then one of them might listen to the member that
//! was removed. Where all new owners are removed others take their places ([`Course`]), and old
//! ones stay in force until those hold what there is.
//!
//! Everything merges: in any order, however often (the laws are tested below). The experiment is `tests/library/causality`'s.
//!
//! A quorum of members would not do in place of all: a member that slept through the change could go on with the old
//! layout. Every command holds a reference to the ownership epoch in which it began, which is how a member knows that earlier
//! commands have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::BufMut;

use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use crate::base::id::{NodeId, Partition};
use crate::ring::Layout;

/// How far a member has come, with nothing under way that it began before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LayoutStep {
    /// Its writes reach a quorum of the old owners and one of the new.
    Joint = 1,
    /// It reads from the new owners, everywhere.
    Flipped = 2,
}

/// What a member has said of itself: how many removals of members it knew of, and its step. What it says knowing of more
/// counts, even if it has to go back by it.
type StepReport = (u64, LayoutStep);

/// A layout on its way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayoutChange {
    /// The layout that is to be.
    pub next: Arc<Layout>,
    reported: BTreeMap<NodeId, StepReport>,
    /// By new owner: in which of its lives, and of which partitions it holds all that the old owners had.
    holds: BTreeMap<NodeId, (u64, BTreeSet<Partition>)>,
    flipped: BTreeSet<Partition>,
}

/// The participants of a change: its members, with their lives, and how many were removed.
pub struct Present {
    /// By id: in which life it is.
    pub incarnations: BTreeMap<NodeId, u64>,
    /// How many members were removed since the cluster was founded.
    pub removed: u64,
}

/// A change as the remaining members go through it.
pub struct Course {
    /// The layout on its way out.
    pub settled: Arc<Layout>,
    /// What will be in force: [`LayoutChange::next`], but for regions that would have nobody left ([`crate::ring::replacements`]).
    pub next: Arc<Layout>,
    /// Partitions that get other owners.
    pub changing: Vec<Partition>,
    /// The participants.
    pub present: Present,
}

impl Course {
    /// Of the partitions that get other owners, those that have not yet.
    pub fn left<'a>(&'a self, change: &'a LayoutChange) -> impl Iterator<Item = Partition> + 'a {
        self.changing
            .iter()
            .copied()
            .filter(|at| !change.has_flipped(*at, self))
    }
}

impl LayoutChange {
    /// A change that nobody has heard of yet.
    pub fn to(next: Layout) -> LayoutChange {
        LayoutChange {
            next: Arc::new(next),
            reported: BTreeMap::new(),
            holds: BTreeMap::new(),
            flipped: BTreeSet::new(),
        }
    }

    /// Whether the new owners of a partition are in force, as far as is known here. Replacements of
    /// removed owners are not in force before one of them holds it.
    pub fn has_flipped(&self, partition: Partition, course: &Course) -> bool {
        let owners = course.next.owners(partition);
        let is_held = || {
            owners
                .iter()
                .any(|owner| self.is_held(*owner, partition, &course.present))
        };
        self.flipped.contains(&partition) && (self.next.owners(partition) == owners || is_held())
    }

    /// Says how far a member has come; whether that was news.
    pub fn say(&mut self, member: NodeId, step: LayoutStep, removed: u64) -> bool {
        let reported = self.reported.get(&member).copied();
        let now = reported.max(Some((removed, step)));
        self.reported.extend(now.map(|now| (member, now)));
        reported != now
    }

    /// Members that have not come as far as `step`, or have not heard of all removals.
    pub fn behind<'a>(
        &'a self,
        step: LayoutStep,
        present: &'a Present,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let has = move |id: &&NodeId| {
            self.reported
                .get(id)
                .is_some_and(|reported| reported.0 == present.removed && reported.1 >= step)
        };
        present
            .incarnations
            .keys()
            .filter(move |id| !has(id))
            .copied()
    }

    /// A new owner in its life holds all of these partitions; whether that was news.
    pub fn hold(
        &mut self,
        owner: NodeId,
        incarnation: u64,
        partitions: impl IntoIterator<Item = Partition>,
    ) -> bool {
        let held = self
            .holds
            .entry(owner)
            .or_insert_with(|| (incarnation, BTreeSet::new()));
        if held.0 < incarnation {
            *held = (incarnation, BTreeSet::new());
        }
        let before = held.1.len();
        held.1
            .extend(partitions.into_iter().filter(|_| held.0 == incarnation));
        held.1.len() != before
    }

    /// Whether an owner holds all of a partition. What it said in a former life does not count: its disk may be another.
    pub fn is_held(&self, owner: NodeId, partition: Partition, present: &Present) -> bool {
        let held = self
            .holds
            .get(&owner)
            .filter(|(incarnation, _)| present.incarnations.get(&owner) == Some(incarnation));
        held.is_some_and(|(_, partitions)| partitions.contains(&partition))
    }

    /// Flips the partitions whose new owners hold them; whether there were any.
    pub fn flip(&mut self, course: &Course) -> bool {
        let present = &course.present;
        let ready = |partition: &Partition| {
            let owners = course.next.owners(*partition).iter();
            let mut owners = owners
                .filter(|id| present.incarnations.contains_key(id))
                .peekable();
            owners.peek().is_some() && owners.all(|owner| self.is_held(*owner, *partition, present))
        };
        let ready: Vec<Partition> = course.left(self).filter(ready).collect();
        self.flipped.extend(&ready);
        !ready.is_empty()
    }

    /// Takes over what another node knows of a change of the same layout. The greater hash wins.
    pub fn merge(&mut self, other: &LayoutChange) {
        if self.next != other.next {
            if other.next.hash() > self.next.hash() {
                *self = other.clone();
            }
            return;
        }
        for (member, theirs) in &other.reported {
            let reported = self.reported.entry(*member).or_insert(*theirs);
            *reported = (*reported).max(*theirs);
        }
        for (owner, (incarnation, partitions)) in &other.holds {
            self.hold(*owner, *incarnation, partitions.iter().copied());
        }
        self.flipped.extend(&other.flipped);
    }

    /// Appends it.
    pub fn put(&self, out: &mut impl BufMut) {
        put_bytes(out, &self.next.encode());
        put_varint(out, self.reported.len() as u64);
        for (member, (removed, step)) in &self.reported {
            out.put_u64(member.0);
            out.put_u8(*step as u8);
            put_varint(out, *removed);
        }
        put_varint(out, self.holds.len() as u64);
        for (owner, (incarnation, partitions)) in &self.holds {
            out.put_u64(owner.0);
            put_varint(out, *incarnation);
            put_partitions(out, partitions);
        }
        put_partitions(out, &self.flipped);
    }

    /// Reads what [`LayoutChange::put`] wrote.
    pub fn read(reader: &mut Reader) -> Decoded<LayoutChange> {
        let next = Layout::decode(&reader.bytes()?)?;
        let reported = (0..reader.count()?).map(|_| {
            let member = NodeId(reader.u64()?);
            let step = match reader.u8()? {
                1 => LayoutStep::Joint,
                2 => LayoutStep::Flipped,
                _ => return Err(DecodeError::Unknown("step of a change")),
            };
            Ok((member, (reader.varint()?, step)))
        });
        let reported = reported.collect::<Decoded<_>>()?;
        let holds = (0..reader.count()?).map(|_| {
            Ok((
                NodeId(reader.u64()?),
                (reader.varint()?, read_partitions(reader)?),
            ))
        });
        let holds = holds.collect::<Decoded<_>>()?;
        Ok(LayoutChange {
            next: Arc::new(next),
            reported,
            holds,
            flipped: read_partitions(reader)?,
        })
    }
}

fn put_partitions(out: &mut impl BufMut, partitions: &BTreeSet<Partition>) {
    put_varint(out, partitions.len() as u64);
    partitions
        .iter()
        .for_each(|partition| out.put_u16(partition.0));
}

fn read_partitions(reader: &mut Reader) -> Decoded<BTreeSet<Partition>> {
    (0..reader.count()?)
        .map(|_| reader.u16().map(Partition))
        .collect()
}
