//! Tests how anti-entropy verifies, before it merges a peer's clock, that it has received all of that peer's rows.

use super::*;

/// Returns the peer's rows that the pull has yet to deliver.
fn missing(pulling: &AntiEntropyPullGuard, peer: &Replica) -> Vec<Bytes> {
    let leaves = (0..LEAVES as u16).collect();
    let (due, mut rows) = (pulling.dots_to_verify(), Vec::new());
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let held = peer
            .anti_entropy()
            .list_versions_with_dots(REGION, &leaves, &from, &due)
            .unwrap();
        rows.extend(pulling.missing_rows(&held.rows).unwrap());
        next = held.next;
    }
    rows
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

/// A stand-in gets no tombstones, so it may still hold a collection after all owners have deleted it and removed its tombstone.
#[test]
fn collection_deleted_during_a_sync_is_not_reported_as_missing_once_its_tombstone_is_removed() {
    let [me, stand_in, coordinator] = [1, 2, 3].map(|actor| Arc::new(new(actor).1));
    let change = |edit: &dyn Fn(&mut Draft) -> Result<(), Fault>| {
        run(&coordinator, edit).unwrap().1.unwrap().0
    };
    let fill = |key: &[u8], members: u8| {
        let delta = change(&|draft| {
            draft.open_key_for_write(key, Kind::Set)?;
            let ttl = Ttl::Set(Deadline::Never);
            let put = |name| draft.put_element(key, Kind::Set, &[name], Bytes::new(), ttl);
            (0..members).map(put).try_for_each(|put| put.map(drop))
        });
        apply(&stand_in, &delta);
        delta
    };
    let filled = fill(b"deleted", 9);
    fill(b"missed", 1);
    let theirs = Arc::new(stand_in.anti_entropy().snapshot(REGION).unwrap().0);
    let pulling = me.begin_pull(REGION, &theirs);
    apply(&me, &filled);
    let missed = missing(&pulling, &stand_in);
    assert!(!missed.is_empty());

    let head = row("deleted");
    apply(&me, &change(&|draft| draft.remove(b"deleted").map(drop)));
    collections::sweep(&me);
    collections::sweep(&coordinator);
    let tombstones = me.reclaimer().removable_tombstones(REGION, &head).unwrap();
    let [(dot, _)] = tombstones[..] else {
        panic!("{tombstones:?}")
    };
    apply(
        &me,
        &change(&|draft| draft.editor().remove_tombstones(&head, &[dot])),
    );
    // The tombstone's clock covers the other key too, which must still count as missed.
    assert_eq!(missing(&pulling, &stand_in), missed);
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
