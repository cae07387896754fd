//! Builds commands that run the `redynamo` binary.

use std::process::Command;

/// The settings that the nodes of all tests start from.
const DEFAULTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/common/defaults.conf");

/// Returns a command for the binary with the test defaults. `REDYNAMO=path` selects another build.
pub fn program() -> Command {
    with_test_settings(Command::new(
        std::env::var("REDYNAMO")
            .as_deref()
            .unwrap_or(env!("CARGO_BIN_EXE_redynamo")),
    ))
}

/// Replaces inherited settings with the test defaults.
pub fn with_test_settings(command: Command) -> Command {
    let mut command = without_settings(command);
    command.env("REDYNAMO_DEFAULTS", DEFAULTS);
    command
}

/// Removes inherited settings, cloud credentials and proxies from a command's environment, and disables the EC2 metadata service.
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
