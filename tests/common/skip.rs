//! What a test says that needs more than this machine allows.

use std::io::{Write, stderr};

/// Says past the test harness, which hides what passes, that a test is left out. It fails instead where `REDYNAMO_NO_SKIPS` is
/// set: there all that is needed is said to be there.
pub fn skip(why: &str) {
    assert!(
        std::env::var_os("REDYNAMO_NO_SKIPS").is_none(),
        "nothing is to be skipped: {why}"
    );
    let _ = writeln!(stderr(), "\nSKIPPED: {why}");
}
