//! Tests that a feed either holds all changes of a region, or says that it does not.

use super::*;
use crate::{BatchFeed, DirtyKeysError, RegionDifference};

/// Returns the number of the logged rows; `None` if the region has to be compared.
fn cut(feed: &mut BatchFeed, replica: &Replica) -> Option<usize> {
    match feed.cut(replica, false).unwrap().pop().map(|it| it.changes) {
        Some(RegionDifference::Logged(rows)) => Some(rows.into_sorted().unwrap().1.len()),
        Some(RegionDifference::Unknown(_)) => None,
        None => Some(0),
    }
}

fn started(max_bytes: usize) -> (Replica, BatchFeed) {
    let ((_, replica), mut feed) = (new(1), BatchFeed::new(vec![REGION], max_bytes));
    set(&replica, "first", "1");
    assert_eq!(cut(&mut feed, &replica), None);
    (replica, feed)
}

#[test]
fn a_feed_logs_each_row_once_and_is_whole_again_after_an_overflow() {
    let (replica, mut feed) = started(8 << 10);
    for _ in 0..20 {
        (0..40).for_each(|_| drop(incr(&replica, "counter", 1)));
        set(&replica, "other", "1");
        assert_eq!(cut(&mut feed, &replica), Some(2));
    }
    (0..400).for_each(|_| drop(incr(&replica, "counter", 1)));
    assert_eq!(cut(&mut feed, &replica), None);
    assert_eq!(cut(&mut feed, &replica), Some(0));
    set(&replica, "other", "2");
    assert_eq!(cut(&mut feed, &replica), Some(1));
}

#[test]
fn a_change_that_passes_the_feed_by_has_the_region_compared() {
    let (replica, mut feed) = started(1 << 20);
    let feeds = std::mem::take(&mut replica.regions.lock(REGION).feeds);
    set(&replica, "unlogged", "1");
    replica.regions.lock(REGION).feeds = feeds;
    set(&replica, "logged", "1");
    assert_eq!(cut(&mut feed, &replica), None);

    let hashes = replica.regions.lock(REGION).root_and_clock_hash();
    let dropped = replica
        .reclaimer()
        .drop_region_if_unchanged(REGION, hashes, || false);
    assert!(dropped.unwrap().is_some());
    assert_eq!(cut(&mut feed, &replica), None);
}

/// Another site answers a logged flush by deleting all that it has of the region.
#[test]
fn a_flush_that_spares_newer_rows_has_the_region_compared() {
    let (replica, mut feed) = started(1 << 20);
    let flush_of = |clock| Delta {
        clear: Some(clock),
        ..Delta::new(REGION)
    };
    let late = flush_of(clock(&replica));
    set(&replica, "newer", "1");
    assert_eq!(cut(&mut feed, &replica), Some(1));
    apply(&replica, &late);
    assert_eq!(cut(&mut feed, &replica), None);
    apply(&replica, &flush_of(clock(&replica)));
    assert_eq!(cut(&mut feed, &replica), Some(0));
}

/// Returns how many keys a feed for a Redis replica reports.
fn changed_keys(feed: &mut BatchFeed, replica: &Replica) -> Result<usize, DirtyKeysError> {
    let mut count = 0;
    for region in feed.changed_regions(replica) {
        feed.take_changed_keys(replica, (region, 0), |_, keys| {
            count += keys.len();
            Ok(())
        })?;
    }
    Ok(count)
}

#[test]
fn a_feed_of_former_rows_takes_memory_for_each_key_and_not_for_each_change() {
    let ((_, replica), mut feed) = (new(1), BatchFeed::of_former_rows(vec![REGION], 128 << 10));
    feed.cut(&replica, false).unwrap();
    set(&replica, "in a new region", "1");
    assert_eq!(changed_keys(&mut feed, &replica), Ok(1));
    assert_eq!(changed_keys(&mut feed, &replica), Ok(0));
    (0..20_000).for_each(|_| drop(incr(&replica, "counter", 1)));
    assert_eq!(changed_keys(&mut feed, &replica), Ok(1));
    (0..20_000).for_each(|n| drop(incr(&replica, &format!("counter:{n}"), 1)));
    assert_eq!(
        changed_keys(&mut feed, &replica),
        Err(DirtyKeysError::Overflow)
    );
}

#[test]
fn a_locked_region_counts_as_changed() {
    let ((_, replica), mut feed) = (new(1), BatchFeed::of_former_rows(vec![REGION], 1 << 20));
    set(&replica, "first", "1");
    feed.cut(&replica, false).unwrap();
    assert_eq!(feed.changed_regions(&replica), []);
    let _step = replica.regions.lock(REGION);
    assert_eq!(feed.changed_regions(&replica), [REGION]);
}
