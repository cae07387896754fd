//! Assertions about this node's own state. Bytes from a client, a peer or a damaged disk are never asserted: they cause errors.
//!
//! | macro | runs | is for |
//! |---|---|---|
//! | `enforce!` | always | cheap assertions that protect stored data; they must hold for data written by any release |
//! | `check!` | unless [`stop_checking`] was called | all other assertions |
//!
//! Checks are switched at run time, so that tests run the same build as production. They start out on, so that no test can forget
//! them; a node turns them off unless `check-invariants` is set.
//!
//! A panic would end only one task, and release its locks on inconsistent state. So a node [stops](stop_with) instead, and the
//! simulator [collects](report_in_this_thread) the failures of its thread. Elsewhere, as in a unit test, a failure panics.
//!
//! Assertion messages are logged, so they must not contain keys or values.

use std::cell::Cell;
use std::fmt;
use std::panic::Location;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_CHECKING: AtomicBool = AtomicBool::new(true);
static HAS_FAILED: AtomicBool = AtomicBool::new(false);
static STOP: OnceLock<fn(&Violation) -> !> = OnceLock::new();

thread_local! {
    static REPORT: Cell<Option<fn(Violation)>> = const { Cell::new(None) };
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("assertion failed at {}:{}: {message}", place.file(), place.line())]
pub struct Violation {
    pub place: &'static Location<'static>,
    pub(crate) message: String,
}

/// Asserts an invariant. Unlike `check!`, it cannot be turned off. The message describes the violation.
#[macro_export]
macro_rules! enforce {
    ($holds:expr, $($message:tt)+) => {{
        let holds: bool = $holds;
        if !holds {
            $crate::invariant::fail(format_args!($($message)+));
        }
    }};
}

/// Like `enforce!`, but evaluates the condition only while [`is_checking`].
#[macro_export]
macro_rules! check {
    ($($assertion:tt)+) => {
        if $crate::invariant::is_checking() {
            $crate::invariant::enforce!($($assertion)+);
        }
    };
}

pub use {check, enforce};

/// Whether the assertions that may be costly run.
#[inline]
pub fn is_checking() -> bool {
    IS_CHECKING.load(Ordering::Relaxed)
}

/// Runs all assertions from now on, in the whole process.
pub fn start_checking() {
    IS_CHECKING.store(true, Ordering::Relaxed);
}

/// Runs only `enforce!` from now on, in the whole process.
pub fn stop_checking() {
    IS_CHECKING.store(false, Ordering::Relaxed);
}

/// Sets how the process ends when an assertion fails. Only the first call has an effect.
pub fn stop_with(stop: fn(&Violation) -> !) {
    STOP.get_or_init(|| stop);
}

/// Whether the process is ending because an assertion failed. No thread may commit anything from then on.
#[inline]
pub fn has_failed() -> bool {
    HAS_FAILED.load(Ordering::Acquire)
}

/// Passes this thread's assertion failures to `report` and continues execution. `None` restores the default.
pub fn report_in_this_thread(report: Option<fn(Violation)>) {
    REPORT.set(report);
}

/// Handles a failure of `enforce!` or `check!`.
#[cold]
#[track_caller]
pub fn fail(message: fmt::Arguments<'_>) {
    let violation = Violation {
        place: Location::caller(),
        message: message.to_string(),
    };
    if let Some(report) = REPORT.get() {
        return report(violation);
    }
    if let Some(stop) = STOP.get() {
        HAS_FAILED.store(true, Ordering::Release);
        stop(&violation);
    }
    panic!("{violation}");
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    #[should_panic(expected = "assertion failed at src/base/invariant.rs")]
    fn a_failed_assertion_without_a_handler_panics() {
        check!("abc".parse::<u8>().is_ok(), "no number");
    }

    #[test]
    fn failed_invariant_assertions_go_to_the_thread_local_handler_if_one_is_set() {
        thread_local! {
            static SEEN: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
        }
        report_in_this_thread(Some(|failed| {
            SEEN.with_borrow_mut(|seen| seen.push(failed.message));
        }));
        for number in [1, 2] {
            enforce!(number == 1, "enforced {number}");
            check!(number == 1, "checked {number}");
        }
        report_in_this_thread(None);
        assert_eq!(SEEN.take(), ["enforced 2", "checked 2"]);
        assert!(!has_failed());
    }
}
