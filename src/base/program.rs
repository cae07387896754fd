//! What only the top crate knows of the program. Compiled into a lower crate, each change to it would rebuild all above.

use std::sync::OnceLock;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static BUILD_INFO: OnceLock<BuildInfo> = OnceLock::new();

pub struct BuildInfo {
    /// The commit that the program was built from: see `build.rs`.
    pub commit: &'static str,
    /// The name and text of each runbook.
    pub runbooks: &'static [(&'static str, &'static str)],
}

impl BuildInfo {
    /// Makes this the description of the running program. Only the first call has an effect.
    pub fn install(self) {
        BUILD_INFO.get_or_init(|| self);
    }

    pub fn running() -> &'static BuildInfo {
        BUILD_INFO.get().unwrap_or(&BuildInfo {
            commit: "unknown",
            runbooks: &[],
        })
    }
}
