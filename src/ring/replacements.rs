//! Picks replacements for owners that were permanently lost before their layout took effect.
//!
//! No replacement is needed while every region has a surviving owner, because the next layout fills the gaps. A region with no
//! owner cannot be handed over, so its stand-ins become its owners.

use super::layout::Layout;
use super::preference::preference_lists;
use redynamo_base::id::NodeId;

impl Layout {
    /// Returns whether some region has no owner among the remaining nodes.
    pub fn has_ownerless_region(&self, is_left: impl Fn(NodeId) -> bool) -> bool {
        let least = usize::from(self.replicas.min_factor());
        self.owners
            .iter()
            .any(|owners| !owners.iter().take(least).any(|owner| is_left(*owner)))
    }

    /// Returns this layout with new owners for each partition in which a region has lost all its owners. Surviving members
    /// (`is_left`) are chosen in preference list order; if they are too few, removed members fill the list. Returns `None` if no
    /// survivor has non-zero weight.
    pub fn with_replacements(&self, is_left: impl Fn(NodeId) -> bool) -> Option<Layout> {
        let may_own = |id: &NodeId| self.member(*id).is_some_and(|member| member.weight > 0);
        if !self.members.iter().any(|m| m.weight > 0 && is_left(m.id)) {
            return None;
        }
        let least = usize::from(self.replicas.min_factor());
        let lists = preference_lists(self);
        let replacements =
            lists
                .chunks(self.members.len())
                .zip(&self.owners)
                .map(|(list, owners)| {
                    if owners.iter().take(least).any(|owner| is_left(*owner)) {
                        return owners.clone();
                    }
                    let (left, gone): (Vec<NodeId>, Vec<NodeId>) = list
                        .iter()
                        .filter(|id| may_own(id))
                        .partition(|id| is_left(**id));
                    left.into_iter().chain(gone).take(owners.len()).collect()
                });
        Some(Layout {
            owners: replacements.collect(),
            ..self.clone()
        })
    }

    /// Returns a copy of this layout with the version and parent of `next`, to replace `next`.
    pub fn with_version_of(&self, next: &Layout) -> Layout {
        Layout {
            version: next.version,
            parent: next.parent,
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::{LayoutMember, Partitions, Replicas, plan};
    use super::*;
    use redynamo_base::id::{Db, Region};

    fn layout(nodes: u64, replicas: impl Into<Replicas>) -> Layout {
        let member = |id| LayoutMember {
            id: NodeId(id),
            weight: u32::from(id != nodes),
            zone: String::new(),
        };
        plan(
            &(1..=nodes).map(member).collect::<Vec<_>>(),
            Partitions::new(16).unwrap(),
            replicas,
            None,
        )
    }

    /// Counts the regions whose owners are all in `gone`.
    fn lost(layout: &Layout, gone: &BTreeSet<NodeId>) -> usize {
        let regions = layout.partitions().iter().flat_map(|partition| {
            [0, 5].map(|db| Region {
                db: Db(db),
                partition,
            })
        });
        regions
            .filter(|region| {
                layout
                    .owners_of(*region)
                    .iter()
                    .all(|owner| gone.contains(owner))
            })
            .count()
    }

    #[test]
    fn replacement_owners_are_assigned_only_to_regions_whose_owners_were_all_removed() {
        for (replicas, own) in [(1, None), (2, None), (3, None), (3, Some(1))] {
            let mut all = Replicas::from(replicas);
            all.set_override(Db(5), own);
            let before = layout(6, all);
            for gone in [vec![], vec![2], vec![1, 3], vec![2, 4, 5], vec![1, 2, 3, 4]] {
                let gone: BTreeSet<NodeId> = gone.into_iter().map(NodeId).collect();
                let is_left = |id: NodeId| !gone.contains(&id);
                let after = before.with_replacements(is_left).unwrap();
                assert_eq!(
                    before.has_ownerless_region(is_left),
                    lost(&before, &gone) > 0
                );
                assert_eq!(
                    lost(&after, &gone),
                    0,
                    "{replicas} {own:?} without {gone:?}"
                );
                assert_eq!(
                    Layout::decode(&after.encode().into()).as_ref(),
                    Ok(&after),
                    "it is a layout like others"
                );
                for at in before
                    .partitions()
                    .iter()
                    .filter(|at| before.owners(*at) != after.owners(*at))
                {
                    let first = before
                        .owners(at)
                        .iter()
                        .take(own.unwrap_or(replicas).into());
                    assert!(first.into_iter().all(|owner| gone.contains(owner)));
                }
            }
        }
    }

    #[test]
    fn no_replacement_is_assigned_if_only_nodes_of_weight_zero_remain() {
        let layout = layout(3, 2);
        assert_eq!(layout.with_replacements(|id| id == NodeId(3)), None);
        let next = plan(layout.members(), layout.partitions(), 1, Some(&layout));
        let again = layout.with_version_of(&next);
        assert_eq!((again.version(), again.parent()), (2, layout.hash()));
        assert_eq!(layout.changed_partitions(&again).count(), 0);
        assert_ne!(again.hash(), layout.hash());
    }
}
