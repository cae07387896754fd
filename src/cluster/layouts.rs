//! The active layout, the layout change in progress, and the staged changes. Nodes merge this state as they merge the member
//! list.
//!
//! While a cluster holds no data, each node computes the layout from the member list alone. Once there is data that a new layout
//! would move, the layout is fixed (*settled*), and changes only through a [`LayoutChange`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::BufMut;

use super::change::{LayoutChange, LayoutChangePhase, LayoutChangePlan, LayoutParticipants};
use super::member::{Member, MemberState, Membership};
use redynamo_base::codec::{Decoded, Reader, put_bytes, put_varint};
use redynamo_base::id::{Db, NodeId, Partition};
use redynamo_base::invariant::check;
use redynamo_base::sort::{map_of, set_of};
use redynamo_commands::core::known_error::KnownError;
use redynamo_ring::{Layout, LayoutMember, Replicas, plan};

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
    edits: BTreeMap<NodeId, StagedPlacement>,
    /// The default replication factor requested for the next layout, as (version of the request, N).
    replicas: Option<(u64, u8)>,
    /// The requested replication factor of individual databases, as (request version, N). N = 0 means no override.
    own_replicas: BTreeMap<Db, (u64, u8)>,
}

/// A member's requested placement in the next layout.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct StagedPlacement {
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
pub enum LayoutEditTarget {
    Member(NodeId),
    /// The cluster's replication factor.
    Replicas,
    /// The replication factor of one database.
    ReplicasOf(Db),
}

/// The current partition owners, from which a cluster view is built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CurrentOwners {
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
    pub fn change_in_progress(&self) -> Option<&LayoutChange> {
        self.change.as_ref()
    }

    /// Returns whether no layout was ever stored and no layout change requested. Until then, the layout is derived from the
    /// member list.
    pub(super) fn has_no_layout_or_edits(&self) -> bool {
        *self == Layouts::default()
    }

    /// Returns whether a per-database replication factor was ever requested. Older formats cannot encode one.
    pub(super) fn has_replica_overrides(&self) -> bool {
        !self.own_replicas.is_empty()
    }

    pub(super) fn put(&self, out: &mut impl BufMut) {
        let settled = self.settled.as_ref().map(|layout| layout.encode());
        put_bytes(out, &settled.unwrap_or_default());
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
        if self.has_replica_overrides() {
            put_varint(out, self.own_replicas.len() as u64);
            for (db, (decision, replicas)) in &self.own_replicas {
                out.put_u8(db.0);
                put_varint(out, *decision);
                out.put_u8(*replicas);
            }
        }
    }

    /// Decodes the output of [`Layouts::put`]. `has_replica_overrides` is whether it includes per-database replication factors.
    pub(super) fn read(reader: &mut Reader, has_replica_overrides: bool) -> Decoded<Layouts> {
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
            let staged = StagedPlacement {
                decision,
                place,
                leaves: bits & 2 != 0,
            };
            Ok((id, staged))
        };
        let edits = reader.list(edit)?;
        let replicas = Some((reader.varint()?, reader.u8()?)).filter(|(decision, _)| *decision > 0);
        let own = |reader: &mut Reader| Ok((Db(reader.u8()?), (reader.varint()?, reader.u8()?)));
        let count = if has_replica_overrides {
            reader.count()?
        } else {
            0
        };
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
    pub fn active_layout(&self) -> Arc<Layout> {
        let settled = self.layouts.settled.clone();
        settled.unwrap_or_else(|| Arc::new(self.provisional_layout()))
    }

    /// Returns the target layout of the change in progress, or else the active layout.
    pub fn latest_layout(&self) -> Arc<Layout> {
        self.target_layout().unwrap_or_else(|| self.active_layout())
    }

    /// Returns the target layout of the change in progress, adjusted for removed members.
    fn target_layout(&self) -> Option<Arc<Layout>> {
        let next = &self.layouts.change.as_ref()?.next;
        let is_left = |id: NodeId| self.is_current_member(id);
        if !next.has_ownerless_region(is_left) {
            return Some(next.clone());
        }
        let replacements = next
            .with_replacements(is_left)
            .unwrap_or_else(|| self.active_layout().with_version_of(next));
        Some(Arc::new(replacements))
    }

    /// Returns the layout change in progress and its plan, adjusted for removed members.
    fn layout_change_plan(&self) -> Option<(&LayoutChange, LayoutChangePlan)> {
        let next = self.target_layout()?;
        let settled = self.active_layout();
        let course = LayoutChangePlan {
            changing: settled.changed_partitions(&next).collect(),
            settled,
            next,
            present: self.layout_participants(),
        };
        Some((self.layouts.change.as_ref()?, course))
    }

    /// Returns whether the cluster is so new that its layout is still recomputed whenever the member set changes.
    pub fn has_provisional_layout(&self) -> bool {
        self.layouts.settled.is_none()
    }

    /// Freezes `layout` as the active layout, so that only a layout change can replace it. Does nothing if a layout is already
    /// frozen.
    pub fn freeze_layout(&mut self, layout: Arc<Layout>) {
        self.layouts.settled.get_or_insert(layout);
    }

    /// Computes the layout from the member set, for a cluster that has no data yet.
    fn provisional_layout(&self) -> Layout {
        let members = self.current_members().map(|member| LayoutMember {
            id: member.id,
            weight: member.weight,
            zone: member.zone.clone(),
        });
        let members = members.collect::<Vec<_>>();
        plan(&members, self.partitions, self.replicas, None)
    }

    /// Returns the current owners of all partitions.
    pub fn current_owners(&self) -> CurrentOwners {
        let Some((change, course)) = self.layout_change_plan() else {
            return CurrentOwners {
                layout: Layout::clone(&self.active_layout()),
                pending_owners: BTreeMap::new(),
                change: None,
            };
        };
        let settled = &course.settled;
        let next = &course.next;
        let kept = set_of(course.unswitched_partitions(change));
        let pending_owners = course.changing.iter().map(|at| {
            let others = if kept.contains(at) { next } else { settled };
            (*at, others.owners(*at).to_vec())
        });
        CurrentOwners {
            layout: settled.transitional(next, &kept),
            pending_owners: pending_owners.collect(),
            change: Some(next.hash()),
        }
    }

    /// Returns the members that take part in layout changes.
    pub fn layout_participants(&self) -> LayoutParticipants {
        let incarnations = map_of(
            self.current_members()
                .map(|member| (member.id, member.incarnation)),
        );
        LayoutParticipants {
            removed: (self.members.len() - incarnations.len()) as u64,
            incarnations,
        }
    }

    /// Advances node `me` through the phases of the layout change, and returns whether anything changed. `old_commands_ended`
    /// means that `me` uses the current owners, and that all commands that it started with earlier owners have ended.
    pub fn advance_layout_change(&mut self, me: NodeId, old_commands_ended: bool) -> bool {
        let Some((_, course)) = self.layout_change_plan() else {
            return false;
        };
        let Some(change) = &mut self.layouts.change else {
            return false;
        };
        let present = &course.present;
        let mut news = false;
        let has_flipped =
            |change: &LayoutChange| course.unswitched_partitions(change).next().is_none();
        if old_commands_ended {
            let step = if has_flipped(change) {
                LayoutChangePhase::Flipped
            } else {
                LayoutChangePhase::Joint
            };
            news |= change.record_phase_if_newer(me, step, present.removed);
        }
        if change.all_reached(LayoutChangePhase::Joint, present) {
            news |= change.switch_copied_partitions(&course);
        }
        if has_flipped(change) && change.all_reached(LayoutChangePhase::Flipped, present) {
            self.layouts.settled = Some(course.next);
            self.layouts.change = None;
            return true;
        }
        news
    }

    /// Returns whether all members write to both old and new owners, so that the new owners may start copying data.
    pub fn is_in_joint_phase(&self) -> bool {
        self.layout_change_plan().is_some_and(|(change, course)| {
            change.all_reached(LayoutChangePhase::Joint, &course.present)
        })
    }

    /// Returns the partitions that `me` must copy, each with the old owners to copy from. Empty until all members also write to
    /// the new owners.
    pub fn partitions_to_pull(&self, me: NodeId) -> BTreeMap<Partition, Vec<NodeId>> {
        let Some((change, course)) = self.layout_change_plan() else {
            return BTreeMap::new();
        };
        let present = &course.present;
        if !change.all_reached(LayoutChangePhase::Joint, present) {
            return BTreeMap::new();
        }
        let lacks = |at: &Partition| {
            course.next.owners(*at).contains(&me) && !change.has_copied(me, *at, present)
        };
        let from = |at: Partition| {
            let owners = course.settled.owners(at).iter();
            let sources = owners.filter(|id| **id != me && present.incarnations.contains_key(id));
            (at, sources.copied().collect())
        };
        let unswitched = course.unswitched_partitions(change);
        unswitched.filter(lacks).map(from).collect()
    }

    /// Records that `me` has fully copied `partitions`. Returns whether any was added.
    pub fn add_copied_partitions(&mut self, me: NodeId, partitions: &[Partition]) -> bool {
        let incarnation = self.members.get(&me).map_or(0, |member| member.incarnation);
        let change = self.layouts.change.as_mut();
        change
            .is_some_and(|it| it.add_copied_partitions(me, incarnation, partitions.iter().copied()))
    }

    /// Stages a placement for a member; `None` excludes it from the layout.
    pub fn stage_placement(&mut self, id: NodeId, placement: Option<Placement>) {
        self.record_staged_placement(id, placement, false);
    }

    /// Stages a member's departure: it hands off its data and leaves the cluster.
    pub fn stage_departure(&mut self, id: NodeId) {
        self.record_staged_placement(id, None, true);
    }

    fn record_staged_placement(
        &mut self,
        id: NodeId,
        placement: Option<Placement>,
        is_leaving: bool,
    ) {
        let edit = self.layouts.edits.entry(id).or_default();
        edit.decision = edit.decision.saturating_add(1);
        (edit.place, edit.leaves) = (placement, is_leaving);
    }

    /// Returns a member's state, taking a requested departure into account.
    pub fn state_of(&self, member: &Member) -> MemberState {
        let edit = self.layouts.edits.get(&member.id);
        if member.is_current_member() && edit.is_some_and(|edit| edit.leaves) {
            MemberState::Leaving
        } else {
            member.state
        }
    }

    /// Stages the cluster's replication factor.
    pub fn stage_replication_factor(&mut self, replicas: u8) {
        let staged = self.layouts.replicas.get_or_insert_default();
        *staged = (staged.0.saturating_add(1), replicas);
    }

    /// Stages a replication factor for one database; `None` removes the override.
    pub fn stage_db_replication_factor(&mut self, db: Db, replicas: Option<u8>) {
        let staged = self.layouts.own_replicas.entry(db).or_default();
        *staged = (staged.0.saturating_add(1), replicas.unwrap_or(0));
    }

    /// Returns the nodes that block the layout change: members that have not reached the required phase, or new owners that are
    /// still copying data.
    pub fn nodes_blocking_change(&self) -> BTreeSet<NodeId> {
        let Some((change, course)) = self.layout_change_plan() else {
            return BTreeSet::new();
        };
        let present = &course.present;
        let behind = set_of(change.members_behind(LayoutChangePhase::Joint, present));
        if !behind.is_empty() {
            return behind;
        }
        let left: Vec<Partition> = course.unswitched_partitions(change).collect();
        if left.is_empty() {
            return change
                .members_behind(LayoutChangePhase::Flipped, present)
                .collect();
        }
        let lacking = |at: Partition| {
            let owners = course.next.owners(at).iter().copied();
            owners.filter(move |id| {
                present.incarnations.contains_key(id) && !change.has_copied(*id, at, present)
            })
        };
        left.into_iter().flat_map(lacking).collect()
    }

    /// Returns the partitions whose owners are changing.
    pub fn changing_partitions(&self) -> Vec<Partition> {
        self.layout_change_plan()
            .map_or(Vec::new(), |(_, course)| course.changing)
    }

    /// Returns the changing partitions that have not switched to their new owners yet.
    pub fn unswitched_partitions(&self) -> Vec<Partition> {
        self.layout_change_plan()
            .map_or(Vec::new(), |(change, course)| {
                course.unswitched_partitions(change).collect()
            })
    }

    /// Returns, for each new owner, how many partitions it gains in the layout change and how many of them it has copied.
    pub fn gained_and_copied_counts(&self) -> BTreeMap<NodeId, (usize, usize)> {
        let mut gains = BTreeMap::new();
        let Some((change, course)) = self.layout_change_plan() else {
            return gains;
        };
        for at in course.changing.iter().copied() {
            for owner in course.settled.new_owners(at, &course.next) {
                let (due, held) = gains.entry(owner).or_default();
                *due += 1;
                *held += usize::from(
                    change.has_switched_owners(at, &course)
                        || change.has_copied(owner, at, &course.present),
                );
            }
        }
        gains
    }

    /// Returns the staged replication factor, or else the current one.
    pub fn staged_replication_factor(&self) -> u8 {
        self.layouts.replicas.map_or_else(
            || self.latest_layout().replicas().default_factor(),
            |(_, replicas)| replicas,
        )
    }

    /// Returns a database's staged replication factor, or else its current one; `None` if it uses the cluster's.
    pub fn staged_db_replication_factor(&self, db: Db) -> Option<u8> {
        match self.layouts.own_replicas.get(&db) {
            Some((_, replicas)) => Some(*replicas).filter(|replicas| *replicas > 0),
            None => self.latest_db_replication_factor(db),
        }
    }

    /// The replication factor of `db` in the latest layout, if it has its own.
    fn latest_db_replication_factor(&self, db: Db) -> Option<u8> {
        let latest = self.latest_layout();
        latest.replicas().overrides().get(&db).copied()
    }

    /// Returns whether a layout edit, such as a new weight or zone, was ever staged for the member `id`.
    pub fn has_staged_edit(&self, id: NodeId) -> bool {
        self.layouts.edits.contains_key(&id)
    }

    /// Returns a member's placement in the latest layout.
    pub fn latest_placement(&self, id: NodeId) -> Option<Placement> {
        let latest = self.latest_layout();
        latest.member(id).map(|member| Placement {
            weight: member.weight,
            zone: member.zone.clone(),
        })
    }

    /// Returns a member's staged placement, or else its current one.
    pub fn staged_placement(&self, id: NodeId) -> Option<Placement> {
        match self.layouts.edits.get(&id) {
            Some(edit) => edit.place.clone(),
            None => self.latest_placement(id),
        }
    }

    /// Returns the changes that are staged but not committed.
    pub fn staged_edits(&self) -> Vec<LayoutEditTarget> {
        let staged_for =
            |member: &&Member| self.staged_placement(member.id) != self.latest_placement(member.id);
        let gone = |id: &NodeId| !self.is_current_member(*id);
        let latest = self.latest_layout();
        let members = self.current_members().filter(staged_for).map(|it| it.id);
        let removed = latest.members().iter().map(|member| member.id).filter(gone);
        let factor = latest.replicas().default_factor();
        let replicas = self.layouts.replicas.filter(|(_, n)| *n != factor);
        let own = latest.replicas().overrides();
        let differs = |db: &&Db| self.staged_db_replication_factor(**db) != own.get(*db).copied();
        let of_databases = self.layouts.own_replicas.keys().filter(differs);
        let members = members.chain(removed).map(LayoutEditTarget::Member);
        members
            .chain(replicas.map(|_| LayoutEditTarget::Replicas))
            .chain(of_databases.copied().map(LayoutEditTarget::ReplicasOf))
            .collect()
    }

    /// Plans the layout that results from applying the given staged changes to the latest layout. Removed members are excluded.
    pub fn plan_layout(&self, edits: &[LayoutEditTarget]) -> Layout {
        let latest = self.latest_layout();
        let member = |member: &Member| {
            let place = if edits.contains(&LayoutEditTarget::Member(member.id)) {
                self.staged_placement(member.id)
            } else {
                self.latest_placement(member.id)
            };
            place.map(|Placement { weight, zone }| LayoutMember {
                id: member.id,
                weight,
                zone,
            })
        };
        let members: Vec<LayoutMember> = self.current_members().filter_map(member).collect();
        let replicas = self.planned_replication_factors(edits);
        plan(&members, self.partitions, replicas, Some(&latest))
    }

    fn planned_replication_factors(&self, edits: &[LayoutEditTarget]) -> Replicas {
        let mut replicas = self.latest_layout().replicas().clone();
        for subject in edits {
            match subject {
                LayoutEditTarget::Member(_) => {}
                LayoutEditTarget::Replicas => {
                    replicas.set_default(self.staged_replication_factor())
                }
                LayoutEditTarget::ReplicasOf(db) => {
                    replicas.set_override(*db, self.staged_db_replication_factor(*db))
                }
            }
        }
        replicas
    }

    /// Starts a layout change that applies the given staged changes.
    pub fn propose_layout_change(
        &mut self,
        edits: &[LayoutEditTarget],
    ) -> Result<Arc<Layout>, ProposalError> {
        if let Some(change) = &self.layouts.change {
            return Err(ProposalError::ChangeUnderWay(change.next.version()));
        }
        let next = self.plan_layout(edits);
        if next.members().iter().all(|member| member.weight == 0) {
            return Err(ProposalError::NoOwners);
        }
        self.freeze_layout(self.active_layout());
        let change = LayoutChange::with_target(next);
        let next = change.next.clone();
        self.layouts.change = Some(change);
        Ok(next)
    }

    /// Discards the staged changes. Removed members stay removed.
    pub fn discard_staged_edits(&mut self) {
        for subject in self.staged_edits() {
            match subject {
                LayoutEditTarget::Member(id) => self.stage_placement(id, self.latest_placement(id)),
                LayoutEditTarget::Replicas => {
                    self.stage_replication_factor(self.latest_layout().replicas().default_factor())
                }
                LayoutEditTarget::ReplicasOf(db) => {
                    self.stage_db_replication_factor(db, self.latest_db_replication_factor(db))
                }
            }
        }
    }
}
