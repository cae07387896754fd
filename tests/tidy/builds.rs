//! `cargo run` and `cargo test` share one build of the program.

use std::collections::BTreeSet;
use std::process::Command;

use super::source::root;

/// The packages that Cargo reaches over these kinds of dependencies, each with its features.
fn packages(edges: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--locked",
            "--package",
            "redynamo",
            "--edges",
            edges,
        ])
        .args(["--prefix", "none", "--format", "{p} {f}"])
        .current_dir(root())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let listed = String::from_utf8(output.stdout).unwrap();
    let lines = listed.lines().map(|line| line.replace(" (*)", ""));
    lines.collect()
}

#[test]
fn dev_dependencies_enable_no_extra_features_in_production_dependencies() {
    let (program, tests) = (packages("normal,build"), packages("normal,build,dev"));
    assert!(program.iter().any(|line| line.starts_with("tokio ")));
    let changed: Vec<_> = program.difference(&tests).collect();
    assert!(
        changed.is_empty(),
        "tests give these more features; add those to the shared ones in Cargo.toml: {changed:#?}"
    );
}
