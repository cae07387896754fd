//! A layout change and its progress.
//!
//! The owners of a partition are replaced in phases. Any two nodes are at most one phase apart, and adjacent phases are
//! compatible:
//!
//! ```text
//! phase       writes reach W of      reads ask        until
//! settled     the old owners         the old          a member proposes another layout
//! joint       the old and the new    the old          the new owners hold all that the old ones had
//! flipped     the old and the new    the new          all nodes read all partitions from the new owners
//! settled     the new owners         the new
//! ```
//!
//! A member reports a phase of a layout change ([`LayoutChangePhase`]) once all commands that it started in earlier phases have ended.
//! New owners copy the data when all members are *joint* (write to both old and new owners), so their copy stays complete. A
//! partition *flips* (is read from its new owners) as soon as they report that they hold it. The change ends when all members
//! have flipped all partitions. The old owners then hand off their data, as stand-ins do.
//!
//! **No vote.** Of two proposed layouts with the same parent, the one with the greater hash wins. A member proposes only while it
//! knows of no change, and adopts another proposal only if that proposal wins. So once all members write to the owners of one
//! proposal, no other can beat it, and only then do reads switch to those owners. An unreachable member therefore blocks a change
//! until it returns or is removed. A removal counts once all other members know of it, since until then one of them might accept
//! messages from the removed member. If all new owners are removed, other nodes replace them ([`LayoutChangePlan`]), and the old owners
//! stay active until the replacements hold the data.
//!
//! Merging two nodes' records of a layout change is commutative, associative and idempotent. `tests/library/causality` models the
//! protocol.
//!
//! All members must take part in a layout change, not just a quorum: a member that missed it could keep using the old layout.
//! Every command holds a reference to the owner lists that it started with, so a member can detect when earlier commands end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::BufMut;

use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use redynamo_base::id::{NodeId, Partition};
use redynamo_ring::Layout;

/// The phase of a layout change that a member has reached. Its commands from earlier phases have all ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LayoutChangePhase {
    /// The member's writes reach a quorum of both the old and the new owners.
    Joint = 1,
    /// The member reads all partitions from their new owners.
    Flipped = 2,
}

/// A member's report of its progress in a layout change: (number of removed members that it knew of, phase reached). Of two
/// reports from one member, the one with more removals is kept; the phase only breaks ties.
type PhaseReport = (u64, LayoutChangePhase);

/// A layout change in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayoutChange {
    /// The target layout.
    pub next: Arc<Layout>,
    reported: BTreeMap<NodeId, PhaseReport>,
    /// For each new owner: its incarnation, and the partitions that it has fully copied from the old owners.
    holds: BTreeMap<NodeId, (u64, BTreeSet<Partition>)>,
    flipped: BTreeSet<Partition>,
}

/// The members that take part in a layout change.
pub struct LayoutParticipants {
    /// The incarnation of each member.
    pub incarnations: BTreeMap<NodeId, u64>,
    /// How many members were removed since the cluster was founded.
    pub(crate) removed: u64,
}

/// A layout change, adjusted for members that were removed since it was proposed.
pub struct LayoutChangePlan {
    /// The layout that is being replaced.
    pub(crate) settled: Arc<Layout>,
    /// The effective target layout: [`LayoutChange::next`], with [`redynamo_ring::replacements`] for regions whose owners were all
    /// removed.
    pub next: Arc<Layout>,
    /// The partitions whose owners change.
    pub changing: Vec<Partition>,
    pub(crate) present: LayoutParticipants,
}

impl LayoutChangePlan {
    /// Returns the changing partitions that have not switched to their new owners yet.
    pub(crate) fn unswitched_partitions<'a>(
        &'a self,
        change: &'a LayoutChange,
    ) -> impl Iterator<Item = Partition> + 'a {
        let changing = self.changing.iter().copied();
        changing.filter(|at| !change.has_switched_owners(*at, self))
    }
}

impl LayoutChange {
    pub fn with_target(target: Layout) -> LayoutChange {
        LayoutChange {
            next: Arc::new(target),
            reported: BTreeMap::new(),
            holds: BTreeMap::new(),
            flipped: BTreeSet::new(),
        }
    }

    /// Returns whether a partition is known to have switched to its new owners. If the removal of a member has altered the
    /// planned owners, at least one of the new owners must also have fully copied the partition.
    pub fn has_switched_owners(&self, partition: Partition, plan: &LayoutChangePlan) -> bool {
        let owners = plan.next.owners(partition);
        let holds = |owner: &NodeId| self.has_copied(*owner, partition, &plan.present);
        self.flipped.contains(&partition)
            && (self.next.owners(partition) == owners || owners.iter().any(holds))
    }

    /// Records that `member` has reached `phase` of the layout change, at a time when it knew of `removed_count` removed members.
    /// Returns false if the same or a later report was already recorded.
    pub fn record_phase_if_newer(
        &mut self,
        member: NodeId,
        phase: LayoutChangePhase,
        removed_count: u64,
    ) -> bool {
        let reported = self.reported.get(&member).copied();
        let now = reported.max(Some((removed_count, phase)));
        self.reported.extend(now.map(|now| (member, now)));
        reported != now
    }

    /// Returns the members that have not reached `phase` of the layout change, or do not know of all member removals.
    pub(crate) fn members_behind<'a>(
        &'a self,
        phase: LayoutChangePhase,
        participants: &'a LayoutParticipants,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let has_reached = move |it: &PhaseReport| it.0 == participants.removed && it.1 >= phase;
        let members = participants.incarnations.keys().copied();
        members.filter(move |id| !self.reported.get(id).is_some_and(has_reached))
    }

    /// Whether every member has reported `phase`.
    pub(super) fn all_reached(
        &self,
        phase: LayoutChangePhase,
        participants: &LayoutParticipants,
    ) -> bool {
        self.members_behind(phase, participants).next().is_none()
    }

    /// Records that this incarnation of a new owner has fully copied `partitions`. Returns whether any was added.
    pub fn add_copied_partitions(
        &mut self,
        owner: NodeId,
        incarnation: u64,
        partitions: impl IntoIterator<Item = Partition>,
    ) -> bool {
        let held = self.holds.entry(owner).or_default();
        if held.0 < incarnation {
            *held = (incarnation, BTreeSet::new());
        }
        let before = held.1.len();
        held.1
            .extend(partitions.into_iter().filter(|_| held.0 == incarnation));
        held.1.len() != before
    }

    /// Returns whether an owner has fully copied a partition. Reports from earlier incarnations are ignored, since the disk may
    /// have been replaced.
    pub(crate) fn has_copied(
        &self,
        owner: NodeId,
        partition: Partition,
        participants: &LayoutParticipants,
    ) -> bool {
        self.holds.get(&owner).is_some_and(|(incarnation, held)| {
            participants.incarnations.get(&owner) == Some(incarnation) && held.contains(&partition)
        })
    }

    /// Switches each fully copied partition to its new owners. Returns whether any partition was switched.
    pub(crate) fn switch_copied_partitions(&mut self, plan: &LayoutChangePlan) -> bool {
        let present = &plan.present;
        let ready = |partition: &Partition| {
            let owners = plan.next.owners(*partition).iter();
            let mut owners = owners
                .filter(|id| present.incarnations.contains_key(id))
                .peekable();
            owners.peek().is_some()
                && owners.all(|owner| self.has_copied(*owner, *partition, present))
        };
        let ready: Vec<Partition> = plan.unswitched_partitions(self).filter(ready).collect();
        self.flipped.extend(&ready);
        !ready.is_empty()
    }

    /// Merges another node's state of a change from the same parent layout. If the target layouts differ, the greater hash wins.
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
            self.add_copied_partitions(*owner, *incarnation, partitions.iter().copied());
        }
        self.flipped.extend(&other.flipped);
    }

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

    pub fn read(reader: &mut Reader) -> Decoded<LayoutChange> {
        let next = Layout::decode(&reader.bytes()?)?;
        let reported = reader.list(|reader| {
            let member = NodeId(reader.u64()?);
            let step = match reader.u8()? {
                1 => LayoutChangePhase::Joint,
                2 => LayoutChangePhase::Flipped,
                _ => return Err(DecodeError::Unknown("step of a layout change")),
            };
            Ok((member, (reader.varint()?, step)))
        })?;
        let holds =
            reader.list(|it| Ok((NodeId(it.u64()?), (it.varint()?, read_partitions(it)?))))?;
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
    partitions.iter().for_each(|at| out.put_u16(at.0));
}

fn read_partitions(reader: &mut Reader) -> Decoded<BTreeSet<Partition>> {
    reader.list(|it| it.u16().map(Partition))
}
