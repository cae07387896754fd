//! Exits the process immediately when an [assertion](redynamo_base::invariant) fails.
//!
//! The failing thread does not unwind, so it keeps its locks and nothing can catch the failure. A clean shutdown is skipped,
//! since it could persist corrupt in-memory clocks. The next start recovers as after a crash.

use std::io::{Write, stderr};

use redynamo_base::invariant::{self, Violation};
use redynamo_config::Config;

/// `EX_SOFTWARE` of sysexits.h: an internal error.
const EXIT_CODE: i32 = 70;

/// Turns on the assertions that the settings ask for, and makes any failure stop the process.
pub(super) fn set_up(config: &Config) {
    invariant::stop_with(stop);
    if !config.check_invariants && !cfg!(debug_assertions) {
        invariant::stop_checking();
    }
}

fn stop(violation: &Violation) -> ! {
    // Write to standard error first, since the log may be disabled or on a stalled disk.
    let _ = writeln!(stderr(), "{violation}");
    tracing::error!(
        "{violation}. This is a bug in redynamo. The node stops and commits nothing more; it can be started again"
    );
    std::process::exit(EXIT_CODE)
}
