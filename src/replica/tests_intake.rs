//! Tests a replica whose store has failed or is nearly full.

use super::*;

/// Runs a command without committing its changes.
fn change(
    replica: &Replica,
    command: impl FnOnce(&mut Draft) -> Result<(), Fault>,
) -> Result<CommitTicket, Fault> {
    let (_, commit) = replica.update(REGION, 0, command, None::<fn(Delta, bool)>)?;
    Ok(commit.unwrap().ticket)
}

fn no_writes<T>(result: Result<T, Fault>) -> bool {
    matches!(result, Err(Fault::NoWrites(_)))
}

#[test]
fn writes_of_a_failed_commit_are_invisible_to_clients_and_peers() {
    let (store, replica) = new(1);
    set(&replica, "old", "stored");
    set(&replica, "gone", "stored");
    store.fail_writes("no space left");
    change(&replica, |draft| write(draft, "old", "lost")).unwrap();
    change(&replica, |draft| write(draft, "new", "lost")).unwrap();
    change(&replica, |draft| draft.remove(b"gone").map(drop)).unwrap();
    assert_eq!(
        text(&replica, "old").as_deref(),
        Some("lost"),
        "it is on its way"
    );
    replica.committer.commit_pending();
    assert_eq!(text(&replica, "old").as_deref(), Some("stored"));
    assert_eq!(text(&replica, "gone").as_deref(), Some("stored"));
    assert_eq!(text(&replica, "new"), None);
    let (keys, _) = replica.reader().scan_keys(REGION, 0, 10, 0, None).unwrap();
    assert_eq!(keys.len(), 2);
    assert!(no_writes(change(&replica, |draft| write(
        draft, "late", "x"
    ))));
    assert!(
        no_writes(replica.anti_entropy().snapshot(REGION))
            && no_writes(
                replica
                    .anti_entropy()
                    .compare_dots(REGION, &row("old"), &[])
            )
    );
    assert!(
        no_writes(replica.apply(&Delta::new(REGION), 0, false))
            && no_writes(replica.checkpoints().write())
    );
    store.stop_failing_writes();
    assert!(
        no_writes(change(&replica, |draft| write(draft, "late", "x"))),
        "only opening it again ends it"
    );
    let next = open(&store, 2);
    assert_eq!(
        (text(&next, "old").as_deref(), text(&next, "new")),
        (Some("stored"), None)
    );
    assert_eq!(next.actor(), replica.actor());
    assert!(
        !next.identity().is_amnesiac(),
        "nothing that was acknowledged is gone"
    );
}

#[test]
fn region_refuses_reads_after_its_flushdb_fails_to_commit() {
    let (store, replica) = new(1);
    set(&replica, "k", "v");
    store.fail_writes("no space left");
    replica.clear_region(REGION, false, drop).unwrap();
    assert_eq!(text(&replica, "k"), None, "it is on its way");
    replica.committer.commit_pending();
    assert!(no_writes(
        replica.with_region_view(REGION, 0, |view| view.string_bytes(b"k"))
    ));
    assert!(
        no_writes(replica.reader().read_cell(REGION, &row("k")))
            && no_writes(replica.reader().scan_keys(REGION, 0, 10, 0, None))
    );
    store.stop_failing_writes();
    assert_eq!(text(&open(&store, 2), "k").as_deref(), Some("v"));
}

#[test]
fn region_refuses_reads_after_a_confirmed_write_fails_to_commit() {
    let ((_, peer), (store, replica)) = (new(9), new(1));
    apply(&replica, &set(&peer, "k", "old"));
    store.fail_writes("no space left");
    replica.apply(&set(&peer, "k", "new"), 0, false).unwrap();
    let read_across_failure = replica.with_region_view(REGION, 0, |view| {
        replica.committer.commit_pending();
        view.string_bytes(b"k")
    });
    assert!(no_writes(read_across_failure));
    assert!(no_writes(replica.reader().read_cell(REGION, &row("k"))));
    assert!(no_writes(
        replica.reader().scan_keys(REGION, 0, 10, 0, None)
    ));
}

#[test]
fn low_disk_allows_only_deletes_and_replication_and_full_disk_allows_no_writes() {
    let (_, peer) = new(9);
    let delta = set(&peer, "theirs", "x");
    let (_, replica) = new(1);
    set(&replica, "k", "v");
    set(&replica, "other", "v");
    replica
        .write_acceptance()
        .set_accepted_writes(AcceptedWrites::Leaving, "little room");
    assert!(
        no_writes(replica.write_acceptance().check_accepts_all_writes()),
        "others are to take over"
    );
    set(&replica, "k", "w");
    replica
        .write_acceptance()
        .set_accepted_writes(AcceptedWrites::Removals, "little room");
    assert_eq!(
        change(&replica, |draft| write(draft, "k", "x")),
        Err(Fault::NoWrites("little room".into()))
    );
    assert_eq!(
        text(&replica, "k").as_deref(),
        Some("w"),
        "what is refused leaves no trace"
    );
    let mixed = change(&replica, |draft| {
        draft.remove(b"other").and_then(|_| write(draft, "k", "x"))
    });
    assert!(no_writes(mixed) && text(&replica, "other").is_some());
    change(&replica, |draft| draft.remove(b"k").map(drop)).unwrap();
    apply(&replica, &delta);
    assert_eq!(
        (text(&replica, "k"), text(&replica, "theirs").as_deref()),
        (None, Some("x"))
    );
    replica
        .write_acceptance()
        .set_accepted_writes(AcceptedWrites::Nothing, "no room");
    assert!(no_writes(change(&replica, |draft| draft
        .remove(b"other")
        .map(drop))));
    assert!(
        no_writes(replica.apply(&delta, 0, false))
            && no_writes(replica.clear_region(REGION, false, drop))
    );
    assert!(
        replica.write_acceptance().check_operational().is_ok()
            && replica.anti_entropy().snapshot(REGION).is_ok(),
        "what is stored is sent"
    );
    replica
        .write_acceptance()
        .set_accepted_writes(AcceptedWrites::All, "");
    set(&replica, "k", "again");
}

#[path = "tests_feed.rs"]
mod feed;
