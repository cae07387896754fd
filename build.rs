//! Names the commit that the program is built from, for `--version` and `INFO`.
//!
//! That is `SOURCE_COMMIT` if it is set. Otherwise it is the last commit that changed one of [`SOURCES`], followed by `-dirty`
//! if they differ from it, or `unknown` without git. Cargo compiles the package again whenever this script runs, so naming
//! `HEAD` would cost a whole build after every commit to the manual or the tests.

use std::path::Path;
use std::process::Command;

/// The paths that the program is built from. It embeds the runbooks for `redynamo help`.
const SOURCES: [&str; 6] = [
    ".cargo",
    "Cargo.lock",
    "Cargo.toml",
    "build.rs",
    "docs/runbooks",
    "src",
];

/// How many digits of a commit's hash are shown.
const DIGITS: usize = 7;

fn main() {
    println!("cargo::rerun-if-env-changed=SOURCE_COMMIT");
    SOURCES.into_iter().for_each(watch);
    let commit = given().or_else(from_git);
    println!(
        "cargo::rustc-env=BUILT_FROM={}",
        commit.as_deref().unwrap_or("unknown")
    );
}

/// Makes Cargo rerun this script when `path` changes. Skips a missing path, which Cargo would treat as changed in every build.
fn watch(path: &str) {
    if Path::new(path).exists() {
        println!("cargo::rerun-if-changed={path}");
    }
}

fn given() -> Option<String> {
    let mut commit = std::env::var("SOURCE_COMMIT").ok()?;
    if !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        println!("cargo::error=SOURCE_COMMIT must be the hash of a commit, not {commit:?}");
        return None;
    }
    commit.truncate(DIGITS);
    (!commit.is_empty()).then_some(commit)
}

fn from_git() -> Option<String> {
    // Sources that were unpacked inside some other repository must not take its commit.
    if !Path::new(".git").exists() {
        return None;
    }
    let last = git(&["rev-list", "-1", "HEAD", "--"], &SOURCES)?;
    let commit = last.get(..DIGITS)?;
    if git(&["status", "--porcelain", "--"], &SOURCES)?.is_empty() {
        return Some(commit.to_owned());
    }
    // Committing touches no source file, so watch the reflog to drop the `-dirty` suffix after a commit.
    watch(&git(&["rev-parse", "--git-path", "logs/HEAD"], &[])?);
    Some(format!("{commit}-dirty"))
}

/// Runs git and returns its output, or `None` if git is missing or fails.
fn git(words: &[&str], paths: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    git.arg("--no-optional-locks").args(words).args(paths);
    let output = git.output().ok().filter(|it| it.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
