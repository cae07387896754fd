//! Every file has a header, a readable length, and no marks of unfinished work.

use super::source::{Source, check, sources};

/// Markers of unfinished work that no file may contain. Clippy finds the macros for that.
const BANNED: &[&str] = &["for now,", "for now.", "FIXME"];

/// The soft and hard limits on a file's length, in lines.
const LONG: usize = 600;
const TOO_LONG: usize = 800;

/// Reports each occurrence of a `BANNED` marker.
fn banned_words(source: &Source) -> Vec<String> {
    if source.path.starts_with("tests/tidy/") {
        return Vec::new();
    }
    let lines = source.text.lines().enumerate();
    let of_line = |(at, line): (usize, &str)| {
        let found = BANNED.iter().filter(|word| line.contains(**word));
        found
            .map(|word| source.report(at + 1, &format!("'{word}'")))
            .collect::<Vec<_>>()
    };
    lines.flat_map(of_line).collect()
}

/// Reports a file that lacks a header comment or is too long.
fn shape(source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    let first = source
        .text
        .lines()
        .find(|line| !line.starts_with("#!/"))
        .unwrap_or_default();
    let documented = if source.path.ends_with(".py") {
        first.starts_with("\"\"\"")
    } else {
        first.starts_with("//!")
    };
    if !documented && source.path != "src/lib.rs" {
        found.push(source.report(1, "the first line does not say what the file is for"));
    }
    let lines = source.text.lines().count();
    if lines > TOO_LONG {
        found.push(source.report(lines, &format!("longer than {TOO_LONG} lines")));
    }
    found
}

#[test]
fn sources_contain_no_markers_of_unfinished_work() {
    check(banned_words);
}

#[test]
fn files_have_a_header_comment_and_stay_within_the_line_limit() {
    check(shape);
    for source in sources()
        .iter()
        .filter(|source| source.text.lines().count() > LONG)
    {
        println!("{} has more than {LONG} lines", source.path);
    }
}

#[test]
fn the_lints_detect_deliberate_violations() {
    let found =
        |rule: fn(&Source) -> Vec<String>, path: &str, text: &str| rule(&Source::new(path, text));

    assert_eq!(
        found(banned_words, "src/a.rs", "fn f() {\n    // FIXME\n}"),
        ["src/a.rs:2: 'FIXME'"]
    );
    assert_eq!(
        found(banned_words, "src/a.rs", "// Good enough for now.").len(),
        1
    );
    assert!(found(banned_words, "src/a.rs", "for now in 1..2 {}").is_empty());

    assert_eq!(found(shape, "src/a.rs", "use x;\n//! Late.").len(), 1);
    assert_eq!(
        found(
            shape,
            "tests/clients/a.py",
            "#!/usr/bin/env python3\nimport os"
        )
        .len(),
        1
    );
    assert_eq!(
        found(
            shape,
            "src/a.rs",
            &format!("//! Long.\n{}", "x\n".repeat(800))
        )
        .len(),
        1
    );
    assert!(found(shape, "src/a.rs", "//! Short.").is_empty());
}
