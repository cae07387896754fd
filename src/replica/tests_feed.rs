//! Tests that a feed either holds all changes of a region, or says that it does not.

use super::*;
use crate::{BatchFeed, RegionDifference};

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
