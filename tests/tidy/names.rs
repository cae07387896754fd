//! Type and file names are unambiguous, and identifiers contain no deprecated terms.

use std::collections::{BTreeMap, HashSet};

use super::source::{Source, Token, assert_none, check, is_in_identifier, sources};

/// Words that no identifier may contain, singular or plural, and what to say instead.
const RETIRED: &[(&str, &str)] = &[
    ("admission", "throttle"),
    ("era", "epoch"),
    ("errand", "idempotent write"),
    ("face", "mode"),
    ("fate", "outcome"),
    ("heir", "standby"),
    ("journal", "wal"),
    ("nudge", "slot refresh"),
    ("overlay", "memtable"),
    ("parcel", "exported element"),
    ("patience", "timeout"),
    ("reconsider", "resolve"),
    ("roaming", "multi-partition"),
    ("seat", "replica slot"),
    ("settling", "catch-up"),
    ("stretch", "key range"),
    ("telling", "fan-out"),
    ("testator", "runner"),
    ("unborn", "unissued"),
    ("void", "tombstone"),
];

/// Identifiers of other crates that contain a retired word.
const FOREIGN: &[&str] = &["manual_journal_persist"];

/// File names that may occur three times or more in `src/`, because all such files are about the same topic.
const SAME_TOPIC: &[&str] = &[
    "lib.rs",
    "mod.rs",
    "tests.rs",
    "backup.rs",
    "env.rs",
    "functions.rs",
    "layout.rs",
    "layouts.rs",
    "score.rs",
    "users.rs",
    "waiting.rs",
];

/// The name of the `pub` or `pub(crate)` type that a line declares.
fn public_type(line: &str) -> Option<&str> {
    let mut words = line.split_whitespace();
    let public = matches!(words.next()?, "pub" | "pub(crate)");
    let is_type = matches!(words.next()?, "struct" | "enum" | "trait" | "type");
    let name = words.next()?.split(|c| !is_in_identifier(c)).next()?;
    (public && is_type && !name.is_empty()).then_some(name)
}

/// Reports public type names declared in more than one crate.
fn repeated_types(sources: &[Source]) -> Vec<String> {
    let mut declared = BTreeMap::new();
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| source.room().is_some()) {
        for (at, line) in source.text.lines().enumerate() {
            let Some(name) = public_type(line) else {
                continue;
            };
            let first = *declared.entry(name).or_insert(source);
            if first.room() != source.room() {
                found.push(source.report(at + 1, &format!("'{name}' is also in {}", first.path)));
            }
        }
    }
    found
}

/// File names that occur three times or more in `src/`.
fn repeated_files(sources: &[Source]) -> Vec<String> {
    let mut paths: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for source in sources.iter().filter(|source| source.room().is_some()) {
        let name = source.path.rsplit('/').next().unwrap();
        paths.entry(name).or_default().push(&source.path);
    }
    paths.retain(|name, paths| paths.len() > 2 && !SAME_TOPIC.contains(name));
    paths
        .values()
        .map(|paths| format!("one name for {}", paths.join(", ")))
        .collect()
}

/// Converts an identifier to snake case.
fn snake_case(identifier: &str) -> String {
    let mut snake = String::new();
    let mut after_lowercase = false;
    for c in identifier.chars() {
        if after_lowercase && c.is_uppercase() {
            snake.push('_');
        }
        after_lowercase = c.is_lowercase();
        snake.push(c.to_ascii_lowercase());
    }
    snake
}

/// Reports deprecated terms in identifiers, each once for a file. String literals are exempt, since users, peers and stored data
/// depend on them.
fn retired_words(source: &Source) -> Vec<String> {
    let (mut found, mut seen) = (Vec::new(), HashSet::new());
    for Token { line, text: token } in source.tokens() {
        if !token.chars().all(is_in_identifier) || !seen.insert(token) || FOREIGN.contains(&token) {
            continue;
        }
        for word in snake_case(token).split('_') {
            for (old, new) in RETIRED {
                if matches!(word.strip_prefix(old), Some("" | "s" | "es")) {
                    found.push(source.report(line, &format!("'{token}': say '{new}'")));
                }
            }
        }
    }
    found
}

#[test]
fn public_type_names_and_file_names_are_unambiguous() {
    let sources = sources();
    assert_none(&repeated_types(&sources));
    assert_none(&repeated_files(&sources));
}

#[test]
fn identifiers_contain_no_deprecated_terms() {
    check(retired_words);
}

#[test]
fn the_lint_detects_duplicate_names_and_deprecated_terms() {
    for (path, text, violations) in [
        ("src/node/a.rs", "pub enum Step {}", 1),
        ("src/log.rs", "pub(crate) type Step<T> = T;", 1),
        ("src/node/a.rs", "pub(super) struct Step;", 0),
        ("src/ring/b.rs", "pub struct Step;", 0),
    ] {
        let first = Source::new("src/ring/a.rs", "pub struct Step(u8);");
        let found = repeated_types(&[first, Source::new(path, text)]);
        assert_eq!(found.len(), violations, "{text}");
    }
    for (name, times, violations) in [("ends.rs", 3, 1), ("ends.rs", 2, 0), ("mod.rs", 3, 0)] {
        let files = ["a", "b", "c"].map(|room| Source::new(&format!("src/{room}/{name}"), ""));
        assert_eq!(repeated_files(&files[..times]).len(), violations, "{name}");
    }
    for (text, violations) in [
        ("fn send_errand(_: OpenSeats) { MAX_PATIENCE }", 3),
        ("let interface = their; // journal", 0),
        (r##"f("\" journal", r#"" journal"#)"##, 0),
        (r#"f::<'a>('"', '\'', r"\", stretches)"#, 1),
    ] {
        let found = retired_words(&Source::new("src/a.rs", text));
        assert_eq!(found.len(), violations, "{text}");
    }
}
