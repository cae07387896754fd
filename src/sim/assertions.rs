//! Failed [assertions](crate::base::invariant) of simulated nodes.
//!
//! They are collected for the thread, where no task can swallow them, and the node goes on. So a run also shows what the
//! checkers make of the same bug, and other seeds are not disturbed.

use std::cell::RefCell;

use crate::base::invariant::{self, Violation};

#[derive(Default)]
struct Collected {
    /// The first failure of each assertion.
    failed: Vec<Violation>,
    /// How many of them were taken.
    taken: usize,
    /// A bug is planted, so failures are expected.
    is_planted: bool,
}

thread_local! {
    static COLLECTED: RefCell<Collected> = RefCell::default();
}

/// Runs a simulation with all assertions on.
///
/// # Panics
/// If an assertion failed that no [`Report`](super::Report) names, unless a bug was planted.
pub fn watch<T>(simulation: impl FnOnce() -> T) -> T {
    COLLECTED.take();
    invariant::start_checking();
    invariant::report_in_this_thread(Some(collect));
    let result = simulation();
    invariant::report_in_this_thread(None);
    let failed = take();
    assert!(
        failed.is_empty() || COLLECTED.take().is_planted,
        "{failed:#?}"
    );
    result
}

/// The assertions that have failed for the first time since the last call.
pub fn take() -> Vec<String> {
    COLLECTED.with_borrow_mut(|all| {
        let from = std::mem::replace(&mut all.taken, all.failed.len());
        all.failed[from..].iter().map(ToString::to_string).collect()
    })
}

/// Notes that a bug is planted in this simulation.
pub(super) fn note_planted() {
    COLLECTED.with_borrow_mut(|all| all.is_planted = true);
}

fn collect(violation: Violation) {
    COLLECTED.with_borrow_mut(|all| {
        if all.failed.iter().all(|it| it.place != violation.place) {
            all.failed.push(violation);
        }
    });
}
