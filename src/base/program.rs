//! What only the top crate knows of the program. Compiled into a lower crate, each change to it would rebuild all above.

use std::sync::OnceLock;

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static PROGRAM: OnceLock<Program> = OnceLock::new();

pub struct Program {
    /// The commit that the program was built from: see `build.rs`.
    pub commit: &'static str,
    /// The name and text of each runbook.
    pub runbooks: &'static [(&'static str, &'static str)],
}

impl Program {
    /// Makes this the description of the running program. Only the first call has an effect.
    pub fn install(self) {
        PROGRAM.get_or_init(|| self);
    }

    pub fn running() -> &'static Program {
        PROGRAM.get().unwrap_or(&Program {
            commit: "unknown",
            runbooks: &[],
        })
    }
}
