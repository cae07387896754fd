//! The manual against the code: generated pages are current, and the tests, files and links that pages name exist.

use std::path::Path;

/// If the file `name` differs from `expected`, rewrites it and fails the test.
fn is_up_to_date(name: &str, expected: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
    if std::fs::read_to_string(&path).unwrap_or_default() != expected {
        std::fs::write(&path, expected).unwrap();
        panic!("{name} was not up to date; it is now: look at it and commit it");
    }
}

#[test]
fn commands_md_matches_the_command_tables() {
    is_up_to_date(
        "COMMANDS.md",
        &redynamo::commands::markdown::commands_markdown(),
    );
}

/// The text of all sources below a directory.
fn sources(directory: &Path) -> String {
    let entries = std::fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let text = |path: std::path::PathBuf| {
        if path.is_dir() {
            sources(&path)
        } else if path.extension().is_some_and(|kind| kind == "rs") {
            std::fs::read_to_string(&path).unwrap()
        } else {
            String::new()
        }
    };
    entries.map(text).collect()
}

#[test]
fn every_test_cited_in_the_manual_exists() {
    let home = Path::new(env!("CARGO_MANIFEST_DIR"));
    let all = [sources(&home.join("src")), sources(&home.join("tests"))].concat();
    for page in ["docs/causality.md", "docs/testing.md"] {
        let text = std::fs::read_to_string(home.join(page)).unwrap();
        let quoted = text
            .split('`')
            .skip(1)
            .step_by(2)
            .filter_map(|name| name.rsplit("::").next());
        // Treat a quoted identifier of five or more words as a test name.
        let tests: Vec<&str> = quoted
            .filter(|name| name.matches('_').count() > 3)
            .collect();
        assert!(!tests.is_empty(), "{page}");
        let missing = tests
            .iter()
            .find(|name| !all.contains(&format!("fn {name}(")));
        assert_eq!(missing, None, "{page}");
    }
}

/// The anchor of a heading, as GitHub makes it.
fn anchor(heading: &str) -> String {
    let words = heading
        .trim_start_matches('#')
        .trim()
        .to_lowercase()
        .replace(' ', "-");
    words
        .chars()
        .filter(|c| c.is_alphanumeric() || "-_".contains(*c))
        .collect()
}

/// The links and quoted source files of a page that do not exist.
fn dead_references<'a>(page: &Path, text: &'a str) -> Vec<&'a str> {
    let home = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut dead = Vec::new();
    let links = text
        .split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next());
    for link in links.filter(|link| !link.contains("://")) {
        let (file, section) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() {
            page.to_path_buf()
        } else {
            page.with_file_name(file)
        };
        let exists = if section.is_empty() {
            target.exists()
        } else {
            let linked = std::fs::read_to_string(target).unwrap_or_default();
            linked
                .lines()
                .any(|line| line.starts_with('#') && anchor(line) == section)
        };
        if !exists {
            dead.push(link);
        }
    }
    for quoted in text
        .split('`')
        .skip(1)
        .step_by(2)
        .filter_map(|quoted| quoted.split_whitespace().next())
    {
        let is_source = quoted.ends_with(".rs")
            || quoted.starts_with("tests/")
            || quoted.starts_with("benches/");
        if is_source && !home.join(quoted).exists() && !home.join("src").join(quoted).exists() {
            dead.push(quoted);
        }
    }
    dead
}

#[test]
fn every_link_and_source_file_cited_in_the_manual_exists() {
    let home = Path::new(env!("CARGO_MANIFEST_DIR"));
    for directory in [".", "docs", "docs/runbooks"] {
        let files = std::fs::read_dir(home.join(directory))
            .unwrap()
            .map(|entry| entry.unwrap().path());
        for page in files.filter(|file| file.extension().is_some_and(|kind| kind == "md")) {
            let text = std::fs::read_to_string(&page).unwrap();
            let dead = dead_references(&page, &text);
            assert!(dead.is_empty(), "{}: {dead:?}", page.display());
        }
    }
    let planted = "[a](LICENSE) [b](gone.md) [c](#limits) [d](#gone) `base/lib.rs` `base/gone.rs`";
    assert_eq!(
        dead_references(&home.join("README.md"), planted),
        ["gone.md", "#gone", "base/gone.rs"]
    );
}

/// Two HTML comments delimit the generated tables in `docs/differences.md`.
#[test]
fn the_manual_lists_the_unsupported_commands() {
    let page = include_str!("../../docs/differences.md");
    let (before, rest) = page.split_once(BEGIN).unwrap();
    let (_, after) = rest.split_once(END).unwrap();
    let table = redynamo::commands::absent::absent_markdown();
    is_up_to_date(
        "docs/differences.md",
        &format!("{before}{BEGIN}\n{table}{END}{after}"),
    );
}

const BEGIN: &str = "<!-- made from src/commands/absent.rs -->";
const END: &str = "<!-- up to here -->";
