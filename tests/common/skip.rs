//! Skipping tests that need more than the machine allows.

use std::io::{Write, stderr};

/// Reports a skipped test, bypassing the harness, which hides the output of passing tests. Fails
/// instead if `REDYNAMO_NO_SKIPS` is set.
pub fn skip(why: &str) {
    assert!(
        std::env::var_os("REDYNAMO_NO_SKIPS").is_none(),
        "nothing is to be skipped: {why}"
    );
    let _ = writeln!(stderr(), "\nSKIPPED: {why}");
}
