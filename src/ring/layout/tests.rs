//! Layouts: their encoding, their checks, and the owners during a change.

use super::super::plan;
use super::*;
use proptest::prelude::*;

fn members(weights: &[u32]) -> Vec<LayoutMember> {
    let member = |(id, weight): (u64, &u32)| LayoutMember {
        id: NodeId(id),
        weight: *weight,
        zone: ["north", "south"][id as usize % 2].into(),
    };
    (1..).zip(weights).map(member).collect()
}

fn layout(weights: &[u32]) -> Layout {
    plan(&members(weights), Partitions::new(16).unwrap(), 3, None)
}

/// Builds a sample layout, applies `change`, then encodes and decodes it.
fn reread(change: impl FnOnce(&mut Layout)) -> Decoded<Layout> {
    let mut layout = layout(&[1, 2, 0, 1, 3]);
    change(&mut layout);
    Layout::decode(&layout.encode().into())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn layout_encoding_round_trips(weights in prop::collection::vec(0u32..9, 0..12)) {
        let layout = layout(&weights);
        prop_assert_eq!(Layout::decode(&layout.encode().into()), Ok(layout));
    }

    #[test]
    fn a_flipped_bit_is_rejected_or_changes_the_layout_hash(at: prop::sample::Index, bit in 0u8..8) {
        let layout = layout(&[1, 2, 0, 1, 3]);
        let mut bytes = layout.encode();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        if let Ok(other) = Layout::decode(&bytes.into()) {
            prop_assert_ne!(other.hash(), layout.hash());
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_as_a_layout_fails_without_a_panic(mut raw: Vec<u8>) {
        raw.insert(0, FORMAT);
        prop_assert!(Layout::decode(&raw.into()).is_err());
    }

    #[test]
    fn applying_the_moves_yields_the_owners_of_the_next_layout(
        before in prop::collection::vec(0u32..5, 1..8), after in prop::collection::vec(0u32..5, 1..8),
    ) {
        let old = layout(&before);
        let new = plan(&members(&after), old.partitions(), 2, Some(&old));
        let mut places: BTreeSet<(Partition, NodeId)> =
            old.partitions().iter().flat_map(|p| old.owners(p).iter().map(move |id| (p, *id))).collect();
        for Move { partition, from, to, .. } in old.moves(&new) {
            prop_assert!(from.is_none_or(|from| places.remove(&(partition, from))));
            prop_assert!(places.insert((partition, to)));
        }
        for partition in new.partitions().iter() {
            prop_assert!(new.owners(partition).iter().all(|id| places.contains(&(partition, *id))));
        }
    }
}

/// Plans the next layout with the replication factor of database 5 set to `own`.
fn with_own(previous: &Layout, own: Option<u8>) -> Layout {
    let mut replicas = previous.replicas().clone();
    replicas.set_override(Db(5), own);
    plan(
        previous.members(),
        previous.partitions(),
        replicas,
        Some(previous),
    )
}

#[test]
fn layout_encoding_changes_format_only_if_a_database_has_its_own_replication_factor() {
    let alike = layout(&[1, 1, 1, 1]);
    let own = with_own(&alike, Some(2));
    assert_eq!(
        (alike.encode()[0], own.encode()[0]),
        (FORMAT, FORMAT_WITH_OVERRIDES)
    );
    assert_eq!(with_own(&own, None).encode()[0], FORMAT);
    let again = |change: &dyn Fn(&mut Replicas)| {
        let mut other = own.clone();
        change(&mut other.replicas);
        Layout::decode(&other.encode().into())
    };
    assert_eq!(again(&|_| ()), Ok(own.clone()));
    assert!(again(&|replicas| replicas.set_override(Db(5), Some(0))).is_err());
    assert!(
        again(&|replicas| replicas.set_override(Db::OWN, Some(2))).is_err(),
        "the cluster's own goes with all others"
    );
    assert!(
        again(&|replicas| replicas.set_override(Db(6), Some(4))).is_err(),
        "lists are too short then"
    );
}

#[test]
fn a_partition_keeps_the_old_replication_factor_until_it_switches_layouts() {
    let one = layout(&[1, 1, 1, 1, 1]);
    let two = with_own(&one, Some(1));
    assert_eq!(
        one.changed_partitions(&two).count(),
        16,
        "owners go, although the list stays"
    );
    let kept: BTreeSet<Partition> = (0..4).map(Partition).collect();
    let ring = super::super::Ring::new(one.transitional(&two, &kept));
    for partition in one.partitions().iter() {
        let own = Region {
            db: Db(5),
            partition,
        };
        let other = Region {
            db: Db(4),
            partition,
        };
        let counts = if kept.contains(&partition) {
            (3, 1)
        } else {
            (1, 3)
        };
        assert_eq!(
            (
                ring.owner_count(own),
                ring.owners_in_other_layout(own, two.owners(partition))
                    .len()
            ),
            counts
        );
        assert_eq!(
            (
                ring.owner_count(other),
                ring.owners_in_other_layout(other, two.owners(partition))
                    .len()
            ),
            (3, 3)
        );
        assert_eq!(ring.owners_of(own), ring.layout().owners_of(own));
        assert_eq!(
            ring.stand_ins_of(own),
            &ring.preference_list(partition)[counts.0..]
        );
    }
}

#[test]
fn reordering_owners_moves_data_only_for_a_database_that_uses_a_prefix_of_the_owners() {
    let one = with_own(&layout(&[1, 1, 1]), Some(1));
    let mut two = one.clone();
    two.owners[3].swap(0, 2);
    two.owners[4].swap(1, 2);
    assert_eq!(
        one.changed_partitions(&two).collect::<Vec<_>>(),
        [Partition(3)]
    );
    let moved = Move {
        partition: Partition(3),
        db: Some(Db(5)),
        from: Some(one.owners[3][0]),
        to: one.owners[3][2],
    };
    assert_eq!(one.moves(&two), [moved]);
    assert_eq!(one.new_owners(Partition(3), &two), [moved.to].into());
}

#[test]
fn different_layouts_with_the_same_version_have_different_hashes() {
    let (one, other) = (layout(&[1, 1, 1]), layout(&[1, 1, 2]));
    assert_eq!(one.version(), other.version());
    assert_ne!(one.hash(), other.hash());
    assert_eq!(one.hash(), layout(&[1, 1, 1]).hash());
}

#[test]
fn a_structurally_invalid_layout_is_rejected() {
    let invalid = Err(DecodeError::Invalid("layout"));
    assert_eq!(reread(|_| ()), Ok(layout(&[1, 2, 0, 1, 3])));
    assert_eq!(reread(|l| l.version = 0), invalid);
    assert_eq!(reread(|l| l.replicas = 0.into()), invalid);
    assert_eq!(reread(|l| l.replicas = (MAX_REPLICAS + 1).into()), invalid);
    assert_eq!(
        reread(|l| l.replicas = 2.into()),
        invalid,
        "lists are too long then"
    );
    assert_eq!(
        reread(|l| l.members.swap(0, 1)),
        Err(DecodeError::Invalid("layout")),
        "out of order"
    );
    assert_eq!(
        reread(|l| l.owners[3][0] = l.owners[3][1]),
        invalid,
        "an owner twice"
    );
    assert_eq!(
        reread(|l| l.owners[3][0] = NodeId(3)),
        invalid,
        "an owner of weight 0"
    );
    assert_eq!(
        reread(|l| l.owners[3][0] = NodeId(77)),
        Err(DecodeError::Invalid("owner")),
        "a stranger"
    );
    assert_eq!(reread(|l| l.owners[3].clear()), invalid);
    assert!(reread(|l| l.owners.truncate(15)).is_err());
    assert_eq!(
        reread(|l| l.owners.push(l.owners[0].clone())),
        Err(DecodeError::Trailing)
    );
}

#[test]
fn a_non_canonical_layout_encoding_is_rejected() {
    let mut bytes = layout(&[1, 1, 1]).encode();
    assert_eq!(bytes[..2], [FORMAT, 1]);
    bytes.splice(1..2, [0x81, 0x00]);
    assert_eq!(
        Layout::decode(&bytes.into()),
        Err(DecodeError::Invalid("layout encoding"))
    );
}

#[test]
fn an_unknown_layout_format_is_rejected() {
    let mut bytes = layout(&[1]).encode();
    bytes[0] = FORMAT_WITH_OVERRIDES + 1;
    assert_eq!(
        Layout::decode(&bytes.into()),
        Err(DecodeError::Unknown("layout format"))
    );
}

#[test]
fn check_detects_zone_and_load_imbalance_in_a_well_formed_layout() {
    let check = |change: &dyn Fn(&mut Vec<Vec<NodeId>>)| {
        let mut layout = layout(&[1, 1, 1, 1, 1, 1]);
        change(&mut layout.owners);
        layout.check_structure().and(layout.check())
    };
    let zone = |parity: u64| {
        (1..=6)
            .filter(|id| id % 2 == parity)
            .map(NodeId)
            .collect::<Vec<_>>()
    };
    assert_eq!(check(&|_| ()), Ok(()));
    assert!(
        check(&|owners| owners[0] = zone(0))
            .unwrap_err()
            .contains("in one zone")
    );
    assert!(
        check(&|owners| *owners = vec![owners[0].clone(); 16])
            .unwrap_err()
            .contains("owns")
    );
    assert!(check(&|owners| owners.iter_mut().for_each(|list| list.sort())).is_err());
    let coordinators = |owners: &mut Vec<Vec<NodeId>>| {
        // Swapping two owners in the same zone changes the coordinator, but not the zone spread or the load.
        owners
            .iter_mut()
            .filter(|list| list[0].0 % 2 == list[2].0 % 2 && list[0] < list[2])
            .for_each(|l| l.swap(0, 2));
    };
    assert!(check(&coordinators).unwrap_err().contains("coordinates"));
}

#[test]
fn layout_counts_the_partitions_that_each_node_owns_and_coordinates() {
    let layout = layout(&[1, 1, 1, 0]);
    let shares: Vec<NodeShare> = layout
        .members()
        .iter()
        .map(|m| layout.share(m.id))
        .collect();
    assert!(
        shares[..3]
            .iter()
            .all(|share| share.owned == 16 && (5..=6).contains(&share.coordinated))
    );
    assert_eq!(shares[3], NodeShare::default());
    assert_eq!(layout.member(NodeId(4)).map(|m| m.weight), Some(0));
    assert_eq!(layout.member(NodeId(5)), None);
    assert!(layout.owners(Partition(16)).is_empty());
}
