//! The program as a command.

use std::process::Command;

/// The settings that the nodes of all tests start from.
const DEFAULTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/common/defaults.conf");

/// The program, with the settings of tests. `REDYNAMO=path` tests another build.
pub fn program() -> Command {
    with_test_settings(Command::new(
        std::env::var("REDYNAMO")
            .as_deref()
            .unwrap_or(env!("CARGO_BIN_EXE_redynamo")),
    ))
}

/// Replaces the settings that a command inherits by those of tests.
pub fn with_test_settings(command: Command) -> Command {
    let mut command = without_settings(command);
    command.env("REDYNAMO_DEFAULTS", DEFAULTS);
    command
}

/// Takes settings out of what a command inherits, and keeps it from using the machine's cloud credentials or proxies.
pub fn without_settings(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        let upper = name.to_string_lossy().to_ascii_uppercase();
        if upper.starts_with("REDYNAMO_") || upper.starts_with("AWS_") || upper.ends_with("_PROXY")
        {
            command.env_remove(name);
        }
    }
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    command
}
