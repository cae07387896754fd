//! Tests of the planner's guarantees, including comparisons with brute force and with previous layouts.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::super::Ring;
use super::super::layout::Move;
use super::*;
use redynamo_base::id::{Db, Region};
use redynamo_base::rng::Rng;

const ZONES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn member(id: u64, weight: u32, zone: &str) -> LayoutMember {
    LayoutMember {
        id: NodeId(id),
        weight,
        zone: zone.into(),
    }
}

/// Returns nodes 1 to `count` with equal weights, spread round-robin over `zones` zones.
fn even(count: u64, zones: usize) -> Vec<LayoutMember> {
    (1..=count)
        .map(|id| member(id, 1, ZONES[id as usize % zones]))
        .collect()
}

fn cut(count: u16) -> Partitions {
    Partitions::new(count).unwrap()
}

prop_compose! {
    /// Generates up to 40 members, usually few, with random ids, weights of 0 to 10 and up to 6 zones.
    fn some_members()(
        nodes in prop_oneof![3 => 1usize..9, 1 => 9usize..41].prop_flat_map(|most| {
            prop::collection::btree_map(0u64..1000, (0u32..11, 0usize..6), 1..=most)
        }),
        zones in 1usize..7,
    ) -> Vec<LayoutMember> {
        nodes.into_iter().map(|(id, (weight, zone))| member(id, weight, ZONES[zone % zones])).collect()
    }
}

/// Returns the default replication factor `all`, overridden with `own` for database 5.
fn with_own(all: u8, own: u8) -> Replicas {
    let mut replicas = Replicas::from(all);
    replicas.set_override(Db(5), Some(own));
    replicas
}

fn some_cut() -> impl Strategy<Value = Partitions> {
    prop_oneof![6 => 4u32..7, 2 => 7u32..9, 1 => 9u32..11].prop_map(|bits| cut(1 << bits))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn successive_layouts_are_valid_and_respect_the_lower_bound_on_moves(
        (first, then, last) in (some_members(), some_members(), some_members()),
        partitions in some_cut(), replicas in (1u8..6, 1u8..6),
    ) {
        let one = plan(&first, partitions, replicas.0, None);
        let two = plan(&then, partitions, replicas.1, Some(&one));
        let three = plan(&last, partitions, replicas.1, Some(&two));
        for layout in [&one, &two, &three] {
            prop_assert_eq!(layout.check(), Ok(()));
        }
        prop_assert_eq!((three.version(), three.parent()), (3, two.hash()));
        prop_assert!(two.moves(&three).len() as u64 >= three.min_moves(&two));
    }

    #[test]
    fn planned_layout_is_independent_of_member_order(members in some_members(), replicas in 1u8..6, seed: u64) {
        let mut shuffled = members.clone();
        Rng::new(seed).shuffle(&mut shuffled);
        prop_assert_eq!(plan(&members, cut(32), replicas, None), plan(&shuffled, cut(32), replicas, None));
    }

    #[test]
    fn replanning_with_the_same_members_keeps_all_owners(members in some_members(), replicas in 1u8..6) {
        let one = plan(&members, cut(32), replicas, None);
        let two = plan(&members, cut(32), replicas, Some(&one));
        prop_assert_eq!(&one.owners, &two.owners);
        prop_assert_eq!(two.version(), 2);
    }

    #[test]
    fn each_database_uses_a_prefix_of_the_partitions_owner_list(members in some_members(), all in 1u8..6, own in (1u8..8, 1u8..8)) {
        let one = plan(&members, cut(32), with_own(all, own.0), None);
        let two = plan(&members, cut(32), with_own(all, own.1), Some(&one));
        let there = members.iter().filter(|member| member.weight > 0).count();
        for (layout, own) in [(&one, own.0), (&two, own.1)] {
            prop_assert_eq!(layout.check(), Ok(()));
            prop_assert_eq!(Layout::decode(&layout.encode().into()), Ok(layout.clone()));
            for partition in layout.partitions().iter() {
                let [own_db, other] = [5, 4].map(|db| layout.owners_of(Region { db: Db(db), partition }));
                prop_assert_eq!((own_db.len(), other.len()), (there.min(own.into()), there.min(all.into())));
                prop_assert!(layout.owners(partition).starts_with(own_db) && layout.owners(partition).starts_with(other));
            }
        }
    }

    #[test]
    fn moves_in_a_tiny_cluster_equal_the_brute_force_minimum(
        before in prop::collection::vec((0u32..4, 0usize..3), 1..5),
        after in prop::collection::vec((0u32..4, 0usize..3), 1..5),
        replicas in 1u8..4,
    ) {
        let name = |nodes: Vec<(u32, usize)>| -> Vec<_> {
            (1..).zip(nodes).map(|(id, (weight, zone))| member(id, weight, ZONES[zone])).collect()
        };
        let one = plan(&name(before), cut(4), replicas, None);
        let two = plan(&name(after), cut(4), replicas, Some(&one));
        prop_assert_eq!(Some(one.moves(&two).len() as u64), least_moves_naively(&one, &two));
    }
}

/// Finds by brute force the fewest moves from `previous` to any valid layout of the members of `next`.
fn least_moves_naively(previous: &Layout, next: &Layout) -> Option<u64> {
    let ideal = next.ideal_loads();
    let nodes: Vec<&super::super::ideal::Node> = ideal.nodes().collect();
    let zone = |at: usize| {
        ideal
            .zones
            .iter()
            .position(|zone| zone.nodes.iter().any(|node| node.id == nodes[at].id))
    };
    let lawful = |set: u32| {
        let owners: Vec<usize> = (0..nodes.len()).filter(|at| set & (1 << at) != 0).collect();
        let fair = ideal.zones.iter().enumerate().all(|(name, zone_of)| {
            let here = owners.iter().filter(|at| zone(**at) == Some(name)).count() as u64;
            (zone_of.least..=zone_of.most).contains(&here)
        });
        (owners.len() as u64 == ideal.owners && fair).then_some(owners)
    };
    let sets: Vec<Vec<usize>> = (0..1u32 << nodes.len()).filter_map(lawful).collect();
    let mut cheapest: BTreeMap<Vec<u64>, u64> = BTreeMap::from([(vec![0; nodes.len()], 0)]);
    for partition in next.partitions().iter() {
        let mut further = BTreeMap::new();
        for (loads, moves) in &cheapest {
            for set in &sets {
                let mut loads = loads.clone();
                set.iter().for_each(|at| loads[*at] += 1);
                let new = set
                    .iter()
                    .filter(|at| !previous.owners(partition).contains(&nodes[**at].id))
                    .count() as u64;
                let best = further.entry(loads).or_insert(u64::MAX);
                *best = (*best).min(moves + new);
            }
        }
        cheapest = further;
    }
    let zone_loads = |loads: &[u64]| {
        let mut sums = vec![0; ideal.zones.len()];
        loads
            .iter()
            .enumerate()
            .for_each(|(at, load)| sums[zone(at).unwrap()] += load);
        sums
    };
    let ideal_loads = cheapest.into_iter().filter(|(loads, _)| {
        loads
            .iter()
            .zip(&nodes)
            .all(|(load, node)| node.share.rounds_to(*load))
            && zone_loads(loads)
                .iter()
                .zip(&ideal.zones)
                .all(|(load, zone)| zone.share.rounds_to(*load))
    });
    ideal_loads.map(|(_, moves)| moves).min()
}

#[test]
fn changing_one_databases_replication_factor_moves_no_other_database() {
    for (count, zones, own) in (3..10)
        .flat_map(|count| [1, 3].map(|zones| (count, zones)))
        .flat_map(|(count, zones)| [1, 2, 4, 5].map(|own| (count, zones, own)))
    {
        let alike = plan(&even(count, zones), cut(64), 3, None);
        let other = plan(&even(count, zones), cut(64), with_own(3, own), Some(&alike));
        let moves = alike.moves(&other);
        assert!(
            moves.iter().all(|moved| moved.db == Some(Db(5))),
            "{count} nodes, {zones} zones, N = {own}"
        );
        let more = u64::from(own).min(count).saturating_sub(3);
        assert_eq!(
            (moves.len() as u64, other.min_moves(&alike)),
            (64 * more, 64 * more)
        );
    }
}

#[test]
fn a_cluster_grows_from_one_to_eight_and_shrinks_to_three_with_the_least_moves() {
    let mut last = plan(&even(1, 1), cut(256), 3, None);
    for (count, due) in [(2, 256), (3, 256), (5, 306), (8, 288), (3, 480)] {
        let next = plan(&even(count, 1), cut(256), 3, Some(&last));
        assert_eq!(next.check(), Ok(()));
        let moves = last.moves(&next);
        assert_eq!((count, moves.len() as u64), (count, next.min_moves(&last)));
        assert_eq!((count, moves.len()), (count, due));
        last = next;
    }
}

/// The lower bound on moved replicas ignores that owners must be distinct and span zones, which can cost extra moves.
#[test]
fn single_member_changes_move_at_most_two_percent_more_replicas_than_the_minimum() {
    let mut rng = Rng::new(1);
    let (mut moved, mut least) = (0, 0);
    for _ in 0..400 {
        let some =
            |rng: &mut Rng, id| member(id, 1 + rng.below(6) as u32, ZONES[rng.below(6) as usize]);
        let mut members: Vec<_> = (0..2 + rng.below(13))
            .map(|id| some(&mut rng, id))
            .collect();
        let replicas = 1 + rng.below(4) as u8;
        let one = plan(&members, cut(64), replicas, None);
        match rng.below(3) {
            0 => members.push(some(&mut rng, 100)),
            1 => drop(members.pop()),
            _ => members[0].weight = 1 + rng.below(6) as u32,
        }
        let two = plan(&members, cut(64), replicas, Some(&one));
        moved += one.moves(&two).len() as u64;
        least += two.min_moves(&one);
    }
    assert!(moved * 100 <= least * 102, "{moved} moves, not {least}");
}

#[test]
fn with_fewer_nodes_than_replicas_every_node_owns_every_partition() {
    let mut last = plan(&even(1, 1), cut(16), 5, None);
    for count in 2..=5 {
        let next = plan(&even(count, 3), cut(16), 5, Some(&last));
        assert!(
            next.partitions()
                .iter()
                .all(|partition| next.owners(partition).len() == count as usize)
        );
        let grows = |step: &Move| step.from.is_none() && step.to == NodeId(count);
        assert!(
            last.moves(&next).iter().all(grows),
            "only the new node gets anything, and nobody loses anything"
        );
        last = next;
    }
}

#[test]
fn replacing_a_node_moves_only_its_partitions_to_the_new_node() {
    let one = plan(&even(7, 3), cut(256), 3, None);
    let mut members = even(7, 3);
    members[2].id = NodeId(70);
    let two = plan(&members, cut(256), 3, Some(&one));
    let moves = one.moves(&two);
    assert!(
        moves
            .iter()
            .all(|step| (step.from, step.to) == (Some(NodeId(3)), NodeId(70)))
    );
    assert_eq!(moves.len() as u64, one.share(NodeId(3)).owned);
}

#[test]
fn partitions_per_node_are_proportional_to_weight() {
    let members = [
        member(1, 1, "a"),
        member(2, 2, "b"),
        member(3, 4, "c"),
        member(4, 4, "d"),
        member(5, 5, "e"),
    ];
    let layout = plan(&members, cut(256), 3, None);
    let owned: Vec<u64> = members.iter().map(|m| layout.share(m.id).owned).collect();
    assert_eq!(owned, [48, 96, 192, 192, 240]);
    let coordinated: Vec<u64> = members
        .iter()
        .map(|m| layout.share(m.id).coordinated)
        .collect();
    assert_eq!(coordinated, [16, 32, 64, 64, 80]);
}

#[test]
fn spreading_replicas_over_zones_takes_precedence_over_weights() {
    let members = [
        member(1, 1, "small"),
        member(2, 9, "big"),
        member(3, 9, "big"),
        member(4, 18, "big"),
    ];
    let layout = plan(&members, cut(64), 2, None);
    let owned: Vec<u64> = members.iter().map(|m| layout.share(m.id).owned).collect();
    assert_eq!(
        owned,
        [64, 16, 16, 32],
        "one owner of each partition lies in the small zone"
    );
    assert_eq!(layout.check(), Ok(()));
}

#[test]
fn a_majority_of_five_owners_survives_the_loss_of_one_of_three_zones() {
    let layout = plan(&even(9, 3), cut(64), 5, None);
    for partition in layout.partitions().iter() {
        for zone in &ZONES[..3] {
            let lost = layout
                .owners(partition)
                .iter()
                .filter(|id| layout.member(**id).unwrap().zone == *zone)
                .count();
            assert!(lost <= 2, "a majority of 5 outlives any zone");
        }
    }
}

#[test]
fn members_of_weight_zero_own_no_partitions() {
    let layout = plan(
        &[member(1, 0, "a"), member(2, 3, "a"), member(3, 0, "b")],
        cut(16),
        3,
        None,
    );
    assert!(
        layout
            .partitions()
            .iter()
            .all(|partition| layout.owners(partition) == [NodeId(2)])
    );
    let nobody = plan(&[member(1, 0, "a")], cut(16), 3, Some(&layout));
    assert_eq!(nobody.check(), Ok(()));
    assert!(
        nobody
            .partitions()
            .iter()
            .all(|partition| nobody.owners(partition).is_empty())
    );
}

#[test]
fn a_failed_coordinators_partitions_are_spread_evenly_over_its_co_owners() {
    let layout = plan(&even(12, 1), cut(256), 3, None);
    for failed in layout.members() {
        let lists = layout
            .partitions()
            .iter()
            .map(|p| layout.owners(p))
            .filter(|list| list[0] == failed.id);
        let (mut replacements, mut shared): (BTreeMap<_, u64>, BTreeMap<_, u64>) =
            Default::default();
        for list in lists {
            *replacements.entry(list[1]).or_default() += 1;
            list[1..]
                .iter()
                .for_each(|id| *shared.entry(*id).or_default() += 1);
        }
        assert!(shared.iter().all(|(id, count)| {
            Share::new((*count).into(), 2).rounds_to(*replacements.get(id).unwrap_or(&0))
        }));
        assert!(
            replacements.len() >= 8,
            "{} of 11 follow",
            replacements.len()
        );
    }
}

#[test]
fn each_node_shares_partitions_with_many_peers_in_new_and_grown_clusters() {
    let new = plan(&even(20, 1), cut(256), 3, None);
    let grown = (1..=20).fold(None, |last, count| {
        Some(plan(&even(count, 1), cut(256), 3, last.as_ref()))
    });
    for layout in [new, grown.unwrap()] {
        for member in layout.members() {
            let mine = layout
                .partitions()
                .iter()
                .map(|p| layout.owners(p))
                .filter(|list| list.contains(&member.id));
            let mut shared: BTreeMap<NodeId, u64> = BTreeMap::new();
            mine.flatten()
                .filter(|id| **id != member.id)
                .for_each(|id| *shared.entry(*id).or_default() += 1);
            assert!(shared.len() >= 16, "{} of 19 partners", shared.len());
            assert!(
                shared.values().all(|count| *count <= 15),
                "{shared:?} of 38"
            );
        }
    }
}

#[test]
fn the_planners_fixed_point_unit_divides_exactly_among_any_number_of_owners() {
    assert!((1..=u128::from(MAX_REPLICAS)).all(|owners| SHARE_DENOMINATOR.is_multiple_of(owners)));
}

/// Efficiency is mean load divided by maximum load. Figure 8 of the Dynamo paper reports 0.86 to 0.99 for strategy 3 with 30
/// nodes and N = 3.
#[test]
fn thirty_nodes_are_balanced_as_well_as_in_the_dynamo_paper() {
    for (count, least) in [(64, 0.91), (256, 0.98), (1024, 0.99)] {
        let layout = plan(&even(30, 1), cut(count), 3, None);
        let busiest = layout
            .members()
            .iter()
            .map(|m| layout.share(m.id).owned)
            .max()
            .unwrap();
        let efficiency = f64::from(count) * 3.0 / 30.0 / busiest as f64;
        assert!(efficiency >= least, "{count} partitions: {efficiency}");
    }
}

#[test]
fn keys_fall_evenly_on_thirty_nodes() {
    let ring = Ring::new(plan(&even(30, 1), cut(1024), 3, None));
    let mut stored: BTreeMap<NodeId, u64> = BTreeMap::new();
    for number in 0..100_000 {
        for owner in ring.owners(ring.partitions().of_key(format!("key:{number}").as_bytes())) {
            *stored.entry(*owner).or_default() += 1;
        }
    }
    let efficiency = 10_000.0 / *stored.values().max().unwrap() as f64;
    assert!(efficiency >= 0.95, "{efficiency}");
}

#[test]
fn planning_ignores_previous_owners_if_the_partition_count_differs() {
    let one = plan(&even(5, 1), cut(16), 3, None);
    let two = plan(&even(5, 1), cut(32), 3, Some(&one));
    assert_eq!((two.version(), two.parent()), (2, one.hash()));
    assert_eq!(two.owners, plan(&even(5, 1), cut(32), 3, None).owners);
}
