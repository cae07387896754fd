//! The active layout, the layout change in progress, and the staged changes. Nodes merge this state as they merge the member
//! list.
//!
//! While a cluster holds no data, each node computes the layout from the member list alone. Once there is data that a new layout
//! would move, the layout is fixed (*settled*), and changes only through a [`LayoutChange`].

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
    /// The change to this layout version is still in progress.
    #[error("{}", KnownError::ChangeUnderWay.text(.0))]
    ChangeUnderWay(u64),
    /// Every member would have weight 0.
    #[error("no node would own any data")]
    NoOwners,
}

/// The cluster's replicated layout state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Layouts {
    /// The active layout; `None` while the layout is still computed from the member set.
    settled: Option<Arc<Layout>>,
    /// The layout change in progress.
    change: Option<LayoutChange>,
    /// The latest requested placement of each member.
    edits: BTreeMap<NodeId, StagedPlace>,
    /// The default replication factor requested for the next layout, as (version of the request, N).
    replicas: Option<(u64, u8)>,
    /// The requested replication factor of individual databases, as (request version, N). N = 0 means no override.
    own_replicas: BTreeMap<Db, (u64, u8)>,
}

/// A member's requested placement in the next layout.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct StagedPlace {
    /// The version of this entry, incremented each time a placement is requested for the member.
    decision: u64,
    /// The requested weight and zone; `None` excludes the member from the layout.
    place: Option<Placement>,
    /// The member leaves the cluster once it is out of the layout.
    leaves: bool,
}

/// A member's weight and zone in a layout.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Placement {
    /// The member's relative share of the data; 0 means that it owns nothing.
    pub weight: u32,
    /// The member's failure domain.
    pub zone: String,
}

/// What a staged layout change modifies: a member or a replication factor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Subject {
    Member(NodeId),
    /// The cluster's replication factor.
    Replicas,
    /// The replication factor of one database.
    ReplicasOf(Db),
}

/// The current partition owners, from which a cluster view is built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InForce {
    /// The layout whose owners answer reads and coordinate.
    pub layout: Layout,
    /// The second owner set of each changing partition, in which writes also need a quorum: the new owners before the switch, the
    /// old owners after it.
    pub pending_owners: BTreeMap<Partition, Vec<NodeId>>,
    /// Identifies the layout change in progress.
    pub change: Option<u128>,
}

impl Layouts {
    /// Merges another node's layout state, keeping the newer entries.
    pub(super) fn merge(&mut self, other: &Layouts) {
        let version = |layouts: &Layouts| layouts.settled.as_ref().map(|layout| layout.version());
        let before = version(self);
        // Prefer the layout with the higher version. Nodes can create different layouts with the same version while the first
        // members are joining; then prefer the one with more members.
        let order =
            |layout: &Arc<Layout>| (layout.version(), layout.members().len(), layout.hash());
        if other.settled != self.settled
            && other.settled.as_ref().map(order) > self.settled.as_ref().map(order)
        {
            self.settled.clone_from(&other.settled);
        }
        // The layout version must never decrease: see rule 5 (ownership change).
        check!(
            version(self) >= before.max(version(other)),
            "the active layout version decreased"
        );
        // Keep a layout change only if it starts from the active layout. Any other has either completed or been overridden by a
        // concurrent change.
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

    /// Returns the layout change in progress.
    pub fn change(&self) -> Option<&LayoutChange> {
        self.change.as_ref()
    }

    /// Returns whether no layout was ever stored and no layout change requested. Until then, the layout is derived from the
    /// member list.
    pub(super) fn is_untouched(&self) -> bool {
        *self == Layouts::default()
    }

    /// Returns whether a per-database replication factor was ever requested. Older formats cannot encode one.
    pub(super) fn has_own_replicas(&self) -> bool {
        !self.own_replicas.is_empty()
    }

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
        for (id, edit) in &self.edits {
            out.put_u64(id.0);
            put_varint(out, edit.decision);
            out.put_u8(u8::from(edit.place.is_some()) | u8::from(edit.leaves) << 1);
            if let Some(Placement { weight, zone }) = &edit.place {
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

    /// Decodes the output of [`Layouts::put`]. `with_own` is whether it includes per-database replication factors.
    pub(super) fn read(reader: &mut Reader, with_own: bool) -> Decoded<Layouts> {
        let settled = reader.bytes()?;
        let settled = (!settled.is_empty()).then(|| Layout::decode(&settled));
        let settled = settled.transpose()?.map(Arc::new);
        let has_change = reader.u8()? != 0;
        let change = has_change.then(|| LayoutChange::read(reader)).transpose()?;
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
        let edits = reader.list(edit)?;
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
    /// Returns the active layout; during a change, the layout that is being replaced.
    pub fn settled(&self) -> Arc<Layout> {
        self.layouts
            .settled
            .clone()
            .unwrap_or_else(|| Arc::new(self.founding()))
    }

    /// Returns the target layout of the change in progress, or else the active layout.
    pub fn latest(&self) -> Arc<Layout> {
        self.next().unwrap_or_else(|| self.settled())
    }

    /// Returns the target layout of the change in progress, adjusted for removed members.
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

    /// Returns the layout change in progress and its plan, adjusted for removed members.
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

    /// Returns whether the cluster is so new that its layout is still recomputed whenever the member set changes.
    pub fn is_founding(&self) -> bool {
        self.layouts.settled.is_none()
    }

    /// Freezes `layout` as the active layout, so that only a layout change can replace it. Does nothing if a layout is already
    /// frozen.
    pub fn settle_on(&mut self, layout: Arc<Layout>) {
        self.layouts.settled.get_or_insert(layout);
    }

    /// Computes the layout from the member set, for a cluster that has no data yet.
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

    /// Returns the current owners of all partitions.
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

    /// Returns the members that take part in layout changes.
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

    /// Advances node `me` through the phases of the layout change, and returns whether anything changed. `drained` means that
    /// `me` uses the current owners, and that all commands that it started with earlier owners have ended.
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

    /// Returns whether all members write to both old and new owners, so that the new owners may start copying data.
    pub(crate) fn is_joint(&self) -> bool {
        self.course().is_some_and(|(change, course)| {
            change
                .behind(LayoutStep::Joint, &course.present)
                .next()
                .is_none()
        })
    }

    /// Returns the partitions that `me` must copy, each with the old owners to copy from. Empty until all members also write to
    /// the new owners.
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

    /// Records that `me` has fully copied `partitions`. Returns whether any was added.
    pub fn hold(&mut self, me: NodeId, partitions: &[Partition]) -> bool {
        let incarnation = self.members.get(&me).map_or(0, |member| member.incarnation);
        self.layouts
            .change
            .as_mut()
            .is_some_and(|change| change.hold(me, incarnation, partitions.iter().copied()))
    }

    /// Stages a placement for a member; `None` excludes it from the layout.
    pub fn stage_edit(&mut self, id: NodeId, place: Option<Placement>) {
        self.decide(id, place, false);
    }

    /// Stages a member's departure: it hands off its data and leaves the cluster.
    pub(crate) fn stage_departure(&mut self, id: NodeId) {
        self.decide(id, None, true);
    }

    fn decide(&mut self, id: NodeId, place: Option<Placement>, leaves: bool) {
        let edit = self.layouts.edits.entry(id).or_default();
        edit.decision = edit.decision.saturating_add(1);
        (edit.place, edit.leaves) = (place, leaves);
    }

    /// Returns a member's state, taking a requested departure into account.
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

    /// Stages the cluster's replication factor.
    pub fn stage_replicas(&mut self, replicas: u8) {
        let staged = self.layouts.replicas.get_or_insert_default();
        *staged = (staged.0.saturating_add(1), replicas);
    }

    /// Stages a replication factor for one database; `None` removes the override.
    pub(crate) fn stage_replicas_of(&mut self, db: Db, replicas: Option<u8>) {
        let staged = self.layouts.own_replicas.entry(db).or_default();
        *staged = (staged.0.saturating_add(1), replicas.unwrap_or(0));
    }

    /// Returns the nodes that block the layout change: members that have not reached the required phase, or new owners that are
    /// still copying data.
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

    /// Returns the partitions whose owners are changing.
    pub(crate) fn changing(&self) -> Vec<Partition> {
        self.course()
            .map_or(Vec::new(), |(_, course)| course.changing)
    }

    /// Returns the changing partitions that have not switched to their new owners yet.
    pub fn left(&self) -> Vec<Partition> {
        self.course()
            .map_or(Vec::new(), |(change, course)| course.left(change).collect())
    }

    /// Returns, for each new owner, how many partitions it gains in the layout change and how many of them it has copied.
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

    /// Returns the staged replication factor, or else the current one.
    pub(crate) fn staged_replicas(&self) -> u8 {
        self.layouts
            .replicas
            .map_or_else(|| self.latest().replicas().all(), |(_, replicas)| replicas)
    }

    /// Returns a database's staged replication factor, or else its current one; `None` if it uses the cluster's.
    pub(crate) fn staged_replicas_of(&self, db: Db) -> Option<u8> {
        match self.layouts.own_replicas.get(&db) {
            Some((_, replicas)) => Some(*replicas).filter(|replicas| *replicas > 0),
            None => self.latest().replicas().own().get(&db).copied(),
        }
    }

    /// Returns whether a layout edit, such as a new weight or zone, was ever staged for the member `id`.
    pub(crate) fn has_staged_edit(&self, id: NodeId) -> bool {
        self.layouts.edits.contains_key(&id)
    }

    /// Returns a member's placement in the latest layout.
    pub fn place_of(&self, id: NodeId) -> Option<Placement> {
        let latest = self.latest();
        latest.member(id).map(|member| Placement {
            weight: member.weight,
            zone: member.zone.clone(),
        })
    }

    /// Returns a member's staged placement, or else its current one.
    pub fn staged_place(&self, id: NodeId) -> Option<Placement> {
        match self.layouts.edits.get(&id) {
            Some(edit) => edit.place.clone(),
            None => self.place_of(id),
        }
    }

    /// Returns the changes that are staged but not committed.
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

    /// Plans the layout that results from applying the given staged changes to the latest layout. Removed members are excluded.
    pub(crate) fn planned(&self, edits: &[Subject]) -> Layout {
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

    /// Starts a layout change that applies the given staged changes.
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

    /// Discards the staged changes. Removed members stay removed.
    pub(crate) fn revert(&mut self) {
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
