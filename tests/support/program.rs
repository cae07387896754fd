//! Builds commands that run the `redynamo` binary or Redis.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};

/// The settings that the nodes of all tests start from.
const DEFAULTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/defaults.conf");

/// Returns the path of the binary. `REDYNAMO=path` selects another build.
pub fn binary() -> String {
    std::env::var("REDYNAMO").unwrap_or_else(|_| {
        // Cargo puts tests and benchmarks somewhere below the directory of the program.
        let test = std::env::current_exe().unwrap();
        let mut places = test.ancestors().map(|dir| dir.join("redynamo"));
        let program = places.find(|it| it.is_file());
        program
            .expect("build the program first")
            .display()
            .to_string()
    })
}

/// Returns a command for the binary with the test defaults.
pub fn program() -> Command {
    with_test_settings(Command::new(binary()))
}

/// Gives a node its client, peer and admin port, and its data directory.
pub fn locate(command: &mut Command, ports: [u16; 3], dir: &Path) {
    for (flag, port) in ["--port", "--peer-port", "--admin-port"].iter().zip(ports) {
        command.arg(flag).arg(port.to_string());
    }
    command.arg("--dir").arg(dir);
}

/// Returns a command for a silent Redis on loopback that takes no snapshots.
pub fn redis_server(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.args(["--bind", "127.0.0.1", "--save", ""]);
    command.stdout(Stdio::null());
    command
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
