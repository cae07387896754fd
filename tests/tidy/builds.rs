//! `cargo run`, `cargo test` and `cargo bench` share one build of the program, and no crate is left out of a command.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use super::source::root;

/// The packages that `cargo tree` lists with these options, each with its features.
fn packages(options: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree", "--locked", "--prefix", "none", "--format", "{p} {f}",
        ])
        .args(options.split(' '))
        .current_dir(root())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let listed = String::from_utf8(output.stdout).unwrap();
    let lines = listed.lines().map(|line| line.replace(" (*)", ""));
    lines.collect()
}

/// Features only add up, so what holds for the whole workspace holds for any command that includes the program.
#[test]
fn tests_and_benchmarks_enable_no_extra_features_in_production_dependencies() {
    let program = packages("--package redynamo --edges normal,build");
    let tests = packages("--workspace --edges normal,build,dev");
    assert!(program.iter().any(|line| line.starts_with("tokio ")));
    let changed: Vec<_> = program.difference(&tests).collect();
    assert!(
        changed.is_empty(),
        "tests give these more features; add those to the shared ones in Cargo.toml: {changed:#?}"
    );
}

#[test]
fn every_crate_is_tested_by_default_and_packed_with_the_licence() {
    let tested = packages("--depth 0");
    let folders = fs::read_dir(root().join("src"))
        .unwrap()
        .map(|it| it.unwrap().path());
    let crates = Vec::from_iter(folders.filter(|it| it.join("Cargo.toml").exists()));
    assert!(!crates.is_empty());
    for folder in crates {
        let path = folder.display();
        let is_tested = tested
            .iter()
            .any(|line| line.contains(&format!("({path})")));
        assert!(is_tested, "add {path} to default-members in Cargo.toml");
        assert!(
            folder.join("LICENSE").exists(),
            "run: ln -s ../../LICENSE {path}"
        );
    }
}
