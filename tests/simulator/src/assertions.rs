//! Failed [assertions](redynamo_base::invariant) of simulated nodes.
//!
//! Failures are collected per thread, so no task can swallow them, and the node keeps running. A run thus also shows whether the
//! checkers detect the same bug, and other seeds are unaffected.

use std::cell::RefCell;

use redynamo_base::invariant::{self, Violation};

#[derive(Default)]
struct Collected {
    /// The first failure of each assertion.
    failed: Vec<Violation>,
    /// How many entries of `failed` have already been returned by `take`.
    taken: usize,
    /// The run contains a deliberate bug, so assertion failures are expected.
    is_planted: bool,
}

thread_local! {
    static COLLECTED: RefCell<Collected> = RefCell::default();
}

/// Runs a simulation with all assertions on.
///
/// # Panics
/// If an assertion failed and was not included in a [`Report`](super::Report), unless the run has a deliberate bug.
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

/// Returns the assertions that have failed for the first time since the last call.
pub fn take() -> Vec<String> {
    COLLECTED.with_borrow_mut(|all| {
        let from = std::mem::replace(&mut all.taken, all.failed.len());
        all.failed[from..].iter().map(ToString::to_string).collect()
    })
}

/// Records that this simulation contains a deliberate bug, so assertion failures are expected.
pub fn note_planted() {
    COLLECTED.with_borrow_mut(|all| all.is_planted = true);
}

fn collect(violation: Violation) {
    COLLECTED.with_borrow_mut(|all| {
        if all.failed.iter().all(|it| it.place != violation.place) {
            all.failed.push(violation);
        }
    });
}
