//! Which layout is in force, which is on its way, and what was staged for the next: what all nodes know of it merges like
//! the members themselves.
//!
//! A cluster that holds no data yet has the layout that its members make, a pure function of their set. From the moment
//! when that would give data to other nodes it is *settled*, and changes only by a [`LayoutChange`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::BufMut;

use super::change::{Course, LayoutChange, LayoutStep, Present};
use super::member::{Member, MemberState, Membership};
use crate::base::codec::{Decoded, Reader, put_bytes, put_varint};
use crate::base::id::{Db, NodeId, Partition};
use crate::base::invariant::check;
use crate::commands::core::known_error::KnownError;
use crate::ring::{Layout, LayoutMember, Replicas, plan};

/// Why a layout cannot be proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProposalError {
    /// The change to the layout of this version has not ended.
    #[error("{}", KnownError::ChangeUnderWay.text(.0))]
    ChangeUnderWay(u64),
    /// No member would have a weight.
    #[error("nobody would own anything")]
    NoOwners,
}

/// What was decided about layouts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Layouts {
    /// The one in force; none while the members make it.
    settled: Option<Arc<Layout>>,
    /// The one that follows, while it is on its way.
    change: Option<LayoutChange>,
    /// What was wished for a member, by the latest decision about it.
    edits: BTreeMap<NodeId, StagedPlace>,
    /// The wished N, with the number of that decision.
    replicas: Option<(u64, u8)>,
    /// The wished N of single databases, with the number of each decision; 0: none.
    own_replicas: BTreeMap<Db, (u64, u8)>,
}

/// What a member is to have in the next layout.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct StagedPlace {
    /// Grows with every decision about this member.
    decision: u64,
    /// None: no place.
    place: Option<Placement>,
    /// It is to go when it has none.
    leaves: bool,
}

/// A member's place in a layout.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Placement {
    /// Its part of the data, relative to the others'; 0: it owns nothing.
    pub weight: u32,
    /// What it may fail together with.
    pub zone: String,
}

/// What a staged change is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Subject {
    /// A member.
    Member(NodeId),
    /// N.
    Replicas,
    /// N of one database.
    ReplicasOf(Db),
}

/// The current owners: what a view is made of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InForce {
    /// The layout whose owners answer reads and coordinate.
    pub layout: Layout,
    /// Owners of whom writes must reach a quorum as well: the new ones of a partition, or the former ones once the new
    /// ones are in force.
    pub pending_owners: BTreeMap<Partition, Vec<NodeId>>,
    /// The change that is on its way.
    pub change: Option<u128>,
}

impl Layouts {
    /// Merges the later decisions that another node knows.
    pub(super) fn merge(&mut self, other: &Layouts) {
        let version = |layouts: &Layouts| layouts.settled.as_ref().map(|layout| layout.version());
        let before = version(self);
        // Of two first ones, made while members were still coming, the larger counts.
        let order =
            |layout: &Arc<Layout>| (layout.version(), layout.members().len(), layout.hash());
        if other.settled != self.settled
            && other.settled.as_ref().map(order) > self.settled.as_ref().map(order)
        {
            self.settled.clone_from(&other.settled);
        }
        // See rule 5 (ownership change).
        check!(
            version(self) >= before.max(version(other)),
            "the layout in force goes back"
        );
        // A change that does not follow what is in force is over, or was beaten.
        let settled = self.settled.as_ref().map(|layout| layout.hash());
        let follows = |change: &LayoutChange| Some(change.next.parent()) == settled;
        self.change = self.change.take().filter(follows);
        if let Some(theirs) = other.change.as_ref().filter(|theirs| follows(theirs)) {
            self.change
                .get_or_insert_with(|| theirs.clone())
                .merge(theirs);
        }
        for (id, edit) in &other.edits {
            let mine = self.edits.entry(*id).or_insert_with(|| edit.clone());
            if *edit > *mine {
                mine.clone_from(edit);
            }
        }
        self.replicas = self.replicas.max(other.replicas);
        for (db, edit) in &other.own_replicas {
            let mine = self.own_replicas.entry(*db).or_insert(*edit);
            *mine = (*mine).max(*edit);
        }
    }

    /// The change on its way.
    pub fn change(&self) -> Option<&LayoutChange> {
        self.change.as_ref()
    }

    /// Whether nothing was ever decided.
    pub(super) fn is_untouched(&self) -> bool {
        *self == Layouts::default()
    }

    /// Whether anything was ever decided about the N of single databases, which programs before this one do not know.
    pub(super) fn has_own_replicas(&self) -> bool {
        !self.own_replicas.is_empty()
    }

    /// Appends it.
    pub(super) fn put(&self, out: &mut impl BufMut) {
        put_bytes(
            out,
            &self
                .settled
                .as_ref()
                .map_or(Vec::new(), |layout| layout.encode()),
        );
        out.put_u8(self.change.is_some().into());
        self.change.iter().for_each(|change| change.put(out));
        put_varint(out, self.edits.len() as u64);
        for (
            id,
            StagedPlace {
                decision,
                place,
                leaves,
            },
        ) in &self.edits
        {
            out.put_u64(id.0);
            put_varint(out, *decision);
            out.put_u8(u8::from(place.is_some()) | u8::from(*leaves) << 1);
            if let Some(Placement { weight, zone }) = place {
                put_varint(out, (*weight).into());
                put_bytes(out, zone.as_bytes());
            }
        }
        let (decision, replicas) = self.replicas.unwrap_or_default();
        put_varint(out, decision);
        out.put_u8(replicas);
        if self.has_own_replicas() {
            put_varint(out, self.own_replicas.len() as u64);
            for (db, (decision, replicas)) in &self.own_replicas {
                out.put_u8(db.0);
                put_varint(out, *decision);
                out.put_u8(*replicas);
            }
        }
    }

    /// Reads what [`Layouts::put`] wrote; `with_own` if something was decided about single databases.
    pub(super) fn read(reader: &mut Reader, with_own: bool) -> Decoded<Layouts> {
        let settled = reader.bytes()?;
        let settled = if settled.is_empty() {
            None
        } else {
            Some(Arc::new(Layout::decode(&settled)?))
        };
        let change = if reader.u8()? != 0 {
            Some(LayoutChange::read(reader)?)
        } else {
            None
        };
        let edit = |reader: &mut Reader| {
            let id = NodeId(reader.u64()?);
            let decision = reader.varint()?;
            let bits = reader.u8()?;
            let place = match bits & 1 {
                0 => None,
                _ => Some(Placement {
                    weight: u32::try_from(reader.varint()?).unwrap_or(u32::MAX),
                    zone: reader.text()?,
                }),
            };
            Ok((
                id,
                StagedPlace {
                    decision,
                    place,
                    leaves: bits & 2 != 0,
                },
            ))
        };
        let edits = (0..reader.count()?)
            .map(|_| edit(reader))
            .collect::<Decoded<_>>()?;
        let replicas = Some((reader.varint()?, reader.u8()?)).filter(|(decision, _)| *decision > 0);
        let own = |reader: &mut Reader| Ok((Db(reader.u8()?), (reader.varint()?, reader.u8()?)));
        let count = if with_own { reader.count()? } else { 0 };
        let own_replicas = (0..count).map(|_| own(reader)).collect::<Decoded<_>>()?;
        Ok(Layouts {
            settled,
            change,
            edits,
            replicas,
            own_replicas,
        })
    }
}

impl Membership {
    /// The layout in force, or on its way out.
    pub fn settled(&self) -> Arc<Layout> {
        self.layouts
            .settled
            .clone()
            .unwrap_or_else(|| Arc::new(self.founding()))
    }

    /// The latest layout that was decided on.
    pub fn latest(&self) -> Arc<Layout> {
        self.next().unwrap_or_else(|| self.settled())
    }

    /// The layout that is on its way, adapted to the remaining members.
    fn next(&self) -> Option<Arc<Layout>> {
        let next = &self.layouts.change.as_ref()?.next;
        let is_left = |id: NodeId| self.members.get(&id).is_some_and(Member::is_present);
        if !next.has_orphans(is_left) {
            return Some(next.clone());
        }
        let replacements = next
            .with_replacements(is_left)
            .unwrap_or_else(|| self.settled().instead_of(next));
        Some(Arc::new(replacements))
    }

    /// The change on its way, and how the remaining members go through it.
    fn course(&self) -> Option<(&LayoutChange, Course)> {
        let next = self.next()?;
        let settled = self.settled();
        let changing = settled.changes_to(&next).collect();
        Some((
            self.layouts.change.as_ref()?,
            Course {
                settled,
                next,
                changing,
                present: self.taking_part(),
            },
        ))
    }

    /// Whether the members still make the layout.
    pub fn is_founding(&self) -> bool {
        self.layouts.settled.is_none()
    }

    /// From now on the layout is `layout`, whichever member comes and goes, until it is changed.
    pub fn settle_on(&mut self, layout: Arc<Layout>) {
        self.layouts.settled.get_or_insert(layout);
    }

    /// The layout that the members make while there is no data.
    fn founding(&self) -> Layout {
        let members = self.present().map(|member| LayoutMember {
            id: member.id,
            weight: member.weight,
            zone: member.zone.clone(),
        });
        plan(
            &members.collect::<Vec<_>>(),
            self.partitions,
            self.replicas,
            None,
        )
    }

    /// The current owners of all partitions.
    pub fn in_force(&self) -> InForce {
        let Some((change, course)) = self.course() else {
            return InForce {
                layout: Layout::clone(&self.settled()),
                pending_owners: BTreeMap::new(),
                change: None,
            };
        };
        let settled = &course.settled;
        let next = &course.next;
        let kept: BTreeSet<Partition> = course.left(change).collect();
        let pending_owners = course.changing.iter().map(|at| {
            let others = if kept.contains(at) { next } else { settled };
            (*at, others.owners(*at).to_vec())
        });
        InForce {
            layout: settled.between(next, &kept),
            pending_owners: pending_owners.collect(),
            change: Some(next.hash()),
        }
    }

    /// The members that take part in changes.
    pub fn taking_part(&self) -> Present {
        let incarnations: BTreeMap<NodeId, u64> = self
            .present()
            .map(|member| (member.id, member.incarnation))
            .collect();
        Present {
            removed: (self.members.len() - incarnations.len()) as u64,
            incarnations,
        }
    }

    /// Takes `me`, which acts by what is in force and has nothing under way that began before `drained` came true, as far
    /// as the change on its way allows; says whether anything is new.
    pub fn advance(&mut self, me: NodeId, drained: bool) -> bool {
        let Some((_, course)) = self.course() else {
            return false;
        };
        let Some(change) = &mut self.layouts.change else {
            return false;
        };
        let present = &course.present;
        let mut news = false;
        let has_flipped = |change: &LayoutChange| course.left(change).next().is_none();
        if drained {
            let step = if has_flipped(change) {
                LayoutStep::Flipped
            } else {
                LayoutStep::Joint
            };
            news |= change.say(me, step, present.removed);
        }
        if change.behind(LayoutStep::Joint, present).next().is_none() {
            news |= change.flip(&course);
        }
        if has_flipped(change) && change.behind(LayoutStep::Flipped, present).next().is_none() {
            self.layouts.settled = Some(course.next);
            self.layouts.change = None;
            return true;
        }
        news
    }

    /// Whether new owners pull: all members write to them as well.
    pub fn is_joint(&self) -> bool {
        self.course().is_some_and(|(change, course)| {
            change
                .behind(LayoutStep::Joint, &course.present)
                .next()
                .is_none()
        })
    }

    /// What `me` is to pull now: partitions of which it is to hold all that their owners have, with those owners. Nothing
    /// until all members write to the new owners as well.
    pub fn to_pull(&self, me: NodeId) -> BTreeMap<Partition, Vec<NodeId>> {
        let Some((change, course)) = self.course() else {
            return BTreeMap::new();
        };
        let present = &course.present;
        if change.behind(LayoutStep::Joint, present).next().is_some() {
            return BTreeMap::new();
        }
        let lacks = |at: &Partition| {
            course.next.owners(*at).contains(&me) && !change.is_held(me, *at, present)
        };
        let from = |at: Partition| {
            let owners = course.settled.owners(at).iter();
            (
                at,
                owners
                    .filter(|id| **id != me && present.incarnations.contains_key(id))
                    .copied()
                    .collect(),
            )
        };
        course.left(change).filter(lacks).map(from).collect()
    }

    /// `me` holds all of these partitions.
    pub fn hold(&mut self, me: NodeId, partitions: &[Partition]) -> bool {
        let incarnation = self.members.get(&me).map_or(0, |member| member.incarnation);
        self.layouts
            .change
            .as_mut()
            .is_some_and(|change| change.hold(me, incarnation, partitions.iter().copied()))
    }

    /// Wishes a place for a member, or none.
    pub fn stage_edit(&mut self, id: NodeId, place: Option<Placement>) {
        self.decide(id, place, false);
    }

    /// Wishes that a member gives away what it has, and goes.
    pub fn stage_departure(&mut self, id: NodeId) {
        self.decide(id, None, true);
    }

    fn decide(&mut self, id: NodeId, place: Option<Placement>, leaves: bool) {
        let decision = self
            .layouts
            .edits
            .get(&id)
            .map_or(0, |edit| edit.decision)
            .saturating_add(1);
        self.layouts.edits.insert(
            id,
            StagedPlace {
                decision,
                place,
                leaves,
            },
        );
    }

    /// What is to become of a member, or has.
    pub fn state_of(&self, member: &Member) -> MemberState {
        let leaves = self
            .layouts
            .edits
            .get(&member.id)
            .is_some_and(|edit| edit.leaves);
        if member.is_present() && leaves {
            MemberState::Leaving
        } else {
            member.state
        }
    }

    /// Wishes another N.
    pub fn stage_replicas(&mut self, replicas: u8) {
        let decision = self
            .layouts
            .replicas
            .map_or(0, |(decision, _)| decision)
            .saturating_add(1);
        self.layouts.replicas = Some((decision, replicas));
    }

    /// Wishes another N for one database, or none of its own.
    pub fn stage_replicas_of(&mut self, db: Db, replicas: Option<u8>) {
        let decision = self
            .layouts
            .own_replicas
            .get(&db)
            .map_or(0, |(decision, _)| *decision)
            .saturating_add(1);
        self.layouts
            .own_replicas
            .insert(db, (decision, replicas.unwrap_or(0)));
    }

    /// The nodes that the change on its way waits for: members that have not come as far as all
    /// others must first, and owners that do not hold yet what they are to own.
    pub fn waits_for(&self) -> BTreeSet<NodeId> {
        let Some((change, course)) = self.course() else {
            return BTreeSet::new();
        };
        let present = &course.present;
        let behind: BTreeSet<NodeId> = change.behind(LayoutStep::Joint, present).collect();
        if !behind.is_empty() {
            return behind;
        }
        let left: Vec<Partition> = course.left(change).collect();
        if left.is_empty() {
            return change.behind(LayoutStep::Flipped, present).collect();
        }
        let lacks = |at: &Partition, owner: &NodeId| {
            present.incarnations.contains_key(owner) && !change.is_held(*owner, *at, present)
        };
        left.iter()
            .flat_map(|at| {
                course
                    .next
                    .owners(*at)
                    .iter()
                    .filter(|owner| lacks(at, owner))
                    .copied()
            })
            .collect()
    }

    /// Partitions that get other owners by the change on its way.
    pub fn changing(&self) -> Vec<Partition> {
        self.course()
            .map_or(Vec::new(), |(_, course)| course.changing)
    }

    /// The changing partitions whose new owners are not in force yet.
    pub fn left(&self) -> Vec<Partition> {
        self.course()
            .map_or(Vec::new(), |(change, course)| course.left(change).collect())
    }

    /// By new owner: how many partitions it gains by the change on its way, and how many of them it has all of.
    pub fn gains(&self) -> BTreeMap<NodeId, (usize, usize)> {
        let mut gains = BTreeMap::new();
        let Some((change, course)) = self.course() else {
            return gains;
        };
        for at in course.changing.iter().copied() {
            for owner in course.settled.gainers(at, &course.next) {
                let (due, held) = gains.entry(owner).or_default();
                *due += 1;
                *held += usize::from(
                    change.has_flipped(at, &course) || change.is_held(owner, at, &course.present),
                );
            }
        }
        gains
    }

    /// N as it is wished, or else as it is.
    pub fn staged_replicas(&self) -> u8 {
        self.layouts
            .replicas
            .map_or_else(|| self.latest().replicas().all(), |(_, replicas)| replicas)
    }

    /// The N that a database is to have for itself, or else has; none if it goes by that of all.
    pub fn staged_replicas_of(&self, db: Db) -> Option<u8> {
        match self.layouts.own_replicas.get(&db) {
            Some((_, replicas)) => Some(*replicas).filter(|replicas| *replicas > 0),
            None => self.latest().replicas().own().get(&db).copied(),
        }
    }

    /// Whether anything was ever wished for a member.
    pub fn has_staged_edit(&self, id: NodeId) -> bool {
        self.layouts.edits.contains_key(&id)
    }

    /// The place that a member has by the latest decision; none if it has none.
    pub fn place_of(&self, id: NodeId) -> Option<Placement> {
        let latest = self.latest();
        latest.member(id).map(|member| Placement {
            weight: member.weight,
            zone: member.zone.clone(),
        })
    }

    /// The place that was wished for a member; else that which it has.
    pub fn staged_place(&self, id: NodeId) -> Option<Placement> {
        match self.layouts.edits.get(&id) {
            Some(edit) => edit.place.clone(),
            None => self.place_of(id),
        }
    }

    /// What was wished and is not decided.
    pub fn staged(&self) -> Vec<Subject> {
        let staged_for =
            |member: &&Member| self.staged_place(member.id) != self.place_of(member.id);
        let gone = |id: &NodeId| !self.members.get(id).is_some_and(Member::is_present);
        let latest = self.latest();
        let members = self.present().filter(staged_for).map(|member| member.id);
        let removed = latest.members().iter().map(|member| member.id).filter(gone);
        let replicas = self
            .layouts
            .replicas
            .filter(|(_, replicas)| *replicas != latest.replicas().all());
        let own = latest.replicas().own();
        let differs = |db: &&Db| self.staged_replicas_of(**db) != own.get(*db).copied();
        let of_databases = self
            .layouts
            .own_replicas
            .keys()
            .filter(differs)
            .map(|db| Subject::ReplicasOf(*db));
        let members = members.chain(removed).map(Subject::Member);
        members
            .chain(replicas.map(|_| Subject::Replicas))
            .chain(of_databases)
            .collect()
    }

    /// The layout that would follow the latest if these wishes came true. A member that was removed
    /// has no place in it.
    pub fn planned(&self, edits: &[Subject]) -> Layout {
        let latest = self.latest();
        let member = |member: &Member| {
            let place = if edits.contains(&Subject::Member(member.id)) {
                self.staged_place(member.id)
            } else {
                self.place_of(member.id)
            };
            place.map(|Placement { weight, zone }| LayoutMember {
                id: member.id,
                weight,
                zone,
            })
        };
        let members: Vec<LayoutMember> = self.present().filter_map(member).collect();
        plan(
            &members,
            self.partitions,
            self.planned_replicas(edits),
            Some(&latest),
        )
    }

    fn planned_replicas(&self, edits: &[Subject]) -> Replicas {
        let mut replicas = self.latest().replicas().clone();
        for subject in edits {
            match subject {
                Subject::Member(_) => {}
                Subject::Replicas => replicas.set_all(self.staged_replicas()),
                Subject::ReplicasOf(db) => replicas.set_own(*db, self.staged_replicas_of(*db)),
            }
        }
        replicas
    }

    /// Proposes the layout in which these wishes came true.
    pub fn propose(&mut self, edits: &[Subject]) -> Result<Arc<Layout>, ProposalError> {
        if let Some(change) = &self.layouts.change {
            return Err(ProposalError::ChangeUnderWay(change.next.version()));
        }
        let next = self.planned(edits);
        if next.members().iter().all(|member| member.weight == 0) {
            return Err(ProposalError::NoOwners);
        }
        let settled = self.settled();
        self.layouts.settled = Some(settled);
        let change = LayoutChange::to(next);
        let next = change.next.clone();
        self.layouts.change = Some(change);
        Ok(next)
    }

    /// Takes back what was wished and is not decided. A member that was removed stays so.
    pub fn revert(&mut self) {
        for subject in self.staged() {
            match subject {
                Subject::Member(id) => self.stage_edit(id, self.place_of(id)),
                Subject::Replicas => self.stage_replicas(self.latest().replicas().all()),
                Subject::ReplicasOf(db) => {
                    let own = self.latest().replicas().own().get(&db).copied();
                    self.stage_replicas_of(db, own);
                }
            }
        }
    }
}
