//! What a failed [assertion](crate::base::invariant) does to a node: it ends the process at once.
//!
//! The thread that failed does not unwind, so it keeps its locks, and nothing can catch it. There is no orderly stop, which
//! would write clocks from a memory that is wrong. The next start recovers from the disk, as after a kill.

use std::io::{Write, stderr};

use crate::base::invariant::{self, Violation};
use crate::config::Config;

/// `EX_SOFTWARE` of sysexits.h: an internal error.
const EXIT_CODE: i32 = 70;

/// Turns on the assertions that the settings ask for, and makes any failure stop the process.
pub(super) fn set_up(config: &Config) {
    invariant::stop_with(stop);
    if config.check_invariants {
        invariant::start_checking();
    }
}

fn stop(violation: &Violation) -> ! {
    // The log may be off, or lie on a disk that hangs.
    let _ = writeln!(stderr(), "{violation}");
    tracing::error!(
        "{violation}. This is a bug in redynamo. The node stops and commits nothing more; it can be started again"
    );
    std::process::exit(EXIT_CODE)
}
