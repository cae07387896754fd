//! Hints: stored atomically with their rows, kept in order, and bounded.

use super::*;

#[test]
fn hint_and_its_rows_are_committed_together() {
    let (_, writer) = new(1);
    let (store, stand_in) = new(2);
    let delta = set(&writer, "k", "v");
    stand_in.apply_with_hint(OWNER, &delta, 5, false).unwrap();
    drop(stand_in);
    let stand_in = open(&store, 3);
    assert_eq!(
        (text(&stand_in, "k"), stand_in.hints().stats().len()),
        (None, 0),
        "nothing was committed"
    );
    stand_in.apply_with_hint(OWNER, &delta, 5, false).unwrap();
    stand_in.apply_with_hint(OWNER, &delta, 6, false).unwrap();
    stand_in.committer.commit_pending();
    drop(stand_in);
    let stand_in = open(&store, 4);
    assert_eq!(text(&stand_in, "k").as_deref(), Some("v"));
    let hints = stand_in
        .hints()
        .read_after(OWNER, None, usize::MAX)
        .unwrap();
    assert_eq!(hints, [(1, 5, delta.clone()), (2, 6, delta)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn hints_keep_their_order_and_statistics_across_restarts(steps in proptest::collection::vec((0u8..8, 0usize..6), 1..30)) {
        let (store, mut replica) = new(1);
        let mut kept: BTreeMap<NodeId, Vec<(u64, Delta)>> = BTreeMap::new();
        let mut ms = 0;
        for (at, (step, which)) in steps.into_iter().enumerate() {
            let owner = NodeId(10 + which as u64 % 2);
            let hints = kept.entry(owner).or_default();
            match step {
                0..5 => {
                    ms += 1;
                    let delta = Delta::of_row(REGION, row(&at.to_string()), RowChange::default());
                    replica.hints().store_for_own_write(owner, &delta, ms).unwrap();
                    hints.push((ms, delta));
                }
                5 | 6 if !hints.is_empty() => {
                    let which = which % hints.len();
                    replica.committer.commit_pending();
                    let all = replica.hints().read_after(owner, None, usize::MAX).unwrap();
                    // Deleting hints must tolerate a repeated hint number and one that does not exist.
                    replica.hints().delete(owner, &[all[which].0, all[which].0, 1_000]).unwrap();
                    hints.remove(which);
                }
                _ => {
                    replica.committer.commit_pending();
                    drop(replica);
                    replica = open(&store, 100 + at as u64);
                }
            }
            replica.committer.commit_pending();
            for (owner, hints) in &kept {
                let found = replica.hints().read_after(*owner, None, usize::MAX).unwrap();
                prop_assert!(found.is_sorted_by_key(|(number, ..)| *number));
                prop_assert_eq!(&found.iter().map(|(_, ms, delta)| (*ms, delta.clone())).collect::<Vec<_>>(), hints);
                let stats = replica.hints().stats().get(owner).copied().unwrap_or_default();
                prop_assert_eq!(stats.count, hints.len() as u64);
                prop_assert_eq!(stats.oldest_ms, hints.first().map_or(0, |(ms, _)| *ms));
                let stored = store.range(Space::Hints, &owner.0.to_be_bytes(), &(owner.0 + 1).to_be_bytes(), 99).unwrap();
                prop_assert_eq!(stats.bytes, stored.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>());
            }
            prop_assert_eq!(replica.hints().has_hints_for_partition(REGION.partition), kept.values().any(|hints| !hints.is_empty()));
        }
    }

    #[test]
    fn hints_are_read_page_by_page_without_a_gap(count in 0u64..20, page in 1usize..400) {
        let (_, replica) = new(1);
        let hint = |n: u64| Delta::of_row(REGION, row(&n.to_string()), RowChange::default());
        for n in 0..count {
            replica.hints().store_for_own_write(OWNER, &hint(n), n).unwrap();
        }
        replica.committer.commit_pending();
        let (mut after, mut found) = (None, Vec::new());
        loop {
            let page = replica.hints().read_after(OWNER, after, page).unwrap();
            let Some((last, ..)) = page.last() else { break };
            after = Some(*last);
            found.extend(page.into_iter().map(|(_, _, delta)| delta));
        }
        prop_assert_eq!(found, (0..count).map(hint).collect::<Vec<_>>());
        prop_assert_eq!(replica.hints().read_after(OWNER, Some(u64::MAX), 1).unwrap(), []);
    }
}

#[test]
fn write_over_the_hint_size_limit_stores_its_rows_but_no_hint() {
    let (_, writer) = new(1);
    let (_, stand_in) = new(2);
    stand_in
        .apply_with_hint(OWNER, &set(&writer, "a", "1"), 1, false)
        .unwrap();
    stand_in.hints().set_limit(1);
    stand_in
        .apply_with_hint(OWNER, &set(&writer, "b", "2"), 2, false)
        .unwrap();
    stand_in.committer.commit_pending();
    let stats = stand_in.hints().stats()[&OWNER];
    assert_eq!(
        (stats.count, stats.skipped, text(&stand_in, "b").as_deref()),
        (1, 1, Some("2"))
    );
    stand_in.hints().delete(OWNER, &[1, 1, 99]).unwrap();
    assert_eq!(
        stand_in.hints().stats()[&OWNER],
        HintStats {
            skipped: 1,
            ..HintStats::default()
        }
    );
    stand_in
        .apply_with_hint(OWNER, &set(&writer, "c", "3"), 3, false)
        .unwrap();
    assert_eq!(
        stand_in.hints().stats()[&OWNER].count,
        1,
        "there is room again"
    );
}

#[test]
fn coordinator_can_store_a_hint_for_a_write_while_it_is_committing_that_write() {
    let (_, replica) = new(1);
    let broadcast = |delta: Delta, _| {
        replica
            .hints()
            .store_for_own_write(OWNER, &delta, 3)
            .map(|ticket| (delta, ticket))
    };
    let (_, commit) = replica
        .update(REGION, 0, |draft| write(draft, "k", "v"), Some(broadcast))
        .unwrap();
    let (delta, ticket) = commit.unwrap().replicated.unwrap().unwrap();
    replica.committer.commit_pending();
    assert!(ticket <= replica.committer.committed());
    assert_eq!(
        replica.hints().read_after(OWNER, None, 1).unwrap(),
        [(1, 3, delta)]
    );
}

#[test]
fn hint_in_the_old_format_is_readable() {
    let ((_, writer), (store, stand_in)) = (new(1), new(2));
    drop(stand_in);
    let (mut delta, mut kept) = (set(&writer, "k", "v"), 5u64.to_be_bytes().to_vec());
    delta.first = None;
    delta.put(&mut kept);
    assert_eq!(kept.pop(), Some(0), "the empty list of `first`");
    let key = [OWNER.0.to_be_bytes(), 1u64.to_be_bytes()].concat();
    store
        .write(
            vec![Change::put(Space::Hints, key, kept)],
            Durability::Synced,
        )
        .unwrap();
    assert_eq!(
        open(&store, 3)
            .hints()
            .read_after(OWNER, None, usize::MAX)
            .unwrap(),
        [(1, 5, delta)]
    );
}
