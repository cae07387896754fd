//! Tests how anti-entropy verifies, before it merges a peer's clock, that it has received all of that peer's rows.

use super::*;

/// Returns the peer's rows that the pull has yet to deliver.
fn missing(pulling: &AntiEntropyPullGuard, peer: &Replica) -> Vec<Bytes> {
    let leaves = (0..LEAVES as u16).collect();
    let held = peer
        .anti_entropy()
        .list_versions_with_dots(REGION, &leaves, &Bytes::new(), &pulling.dots_to_verify())
        .unwrap();
    pulling.missing_rows(&held.rows).unwrap()
}

/// Concurrent syncs must learn of each other's deletions. Otherwise one would treat a row that the other has just deleted as
/// missing, and restore it.
#[test]
fn row_deleted_by_a_concurrent_sync_is_not_reported_as_missing() {
    let [me, holds, deleted] = [1, 2, 3].map(|actor| Arc::new(new(actor).1));
    apply(&deleted, &set(&holds, "k", "v"));
    run(&deleted, |draft| draft.remove(b"k")).unwrap();
    set(&holds, "l", "v");
    let theirs = Arc::new(holds.anti_entropy().snapshot(REGION).unwrap().0);
    let pulling = me.begin_pull(REGION, &theirs);
    assert_eq!(missing(&pulling, &holds), [row("k"), row("l")]);

    let other = Arc::new(deleted.anti_entropy().snapshot(REGION).unwrap().0);
    let its_own = me.begin_pull(REGION, &other);
    its_own.mark_verified();
    assert!(
        me.anti_entropy()
            .merge_peer_clock(
                REGION,
                &other,
                me.anti_entropy().region_incarnation(REGION),
                other.incarnation
            )
            .unwrap()
            .is_some()
    );
    drop(its_own);
    assert_eq!(missing(&pulling, &holds), [row("l")]);
}

#[test]
fn check_for_missing_rows_returns_an_error_after_a_failed_commit() {
    let ((store, me), (_, peer)) = (new(1), new(2));
    let (me, delta) = (Arc::new(me), set(&peer, "k", "v"));
    let pulling = me.begin_pull(
        REGION,
        &Arc::new(peer.anti_entropy().snapshot(REGION).unwrap().0),
    );
    store.fail_writes("no space left");
    me.apply(&delta, 0, false).unwrap();
    me.committer.commit_pending();
    let leaves = (0..LEAVES as u16).collect();
    let held = peer
        .anti_entropy()
        .list_versions_with_dots(REGION, &leaves, &Bytes::new(), &pulling.dots_to_verify())
        .unwrap();
    assert!(pulling.missing_rows(&held.rows).is_err(), "it had come");
}
