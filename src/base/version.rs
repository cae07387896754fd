//! The version of Redis that this process announces. Client libraries choose commands and parse replies by it.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_7_2: AtomicBool = AtomicBool::new(false);

/// Announces Redis 7.2 instead of 8.8. To be called before any client is served.
pub fn announce_7_2() {
    IS_7_2.store(true, Ordering::Relaxed);
}

/// Returns whether replies follow Redis 7.2 rather than 8.8.
#[inline]
pub fn is_7_2() -> bool {
    IS_7_2.load(Ordering::Relaxed)
}

/// The version as `INFO` shows it.
pub fn redis_version() -> &'static str {
    if is_7_2() { "7.2.4" } else { "8.8.0" }
}

/// Returns the announced Redis version as a number, with one byte each for major, minor and patch.
pub fn redis_version_number() -> u32 {
    if is_7_2() { 0x0007_0204 } else { 0x0008_0800 }
}
