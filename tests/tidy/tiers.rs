//! Every test that `cargo test` leaves out runs in a tier of `.ci/run`, which selects suites by name and tests by module.

use super::source::{Source, check};

/// Reports ignored tests with the wrong reason: it must be "long: ..." in a module called `long`, and "needs ..." or
/// "slow: ..." elsewhere.
fn misplaced(source: &Source) -> Vec<String> {
    if source.path.starts_with("tests/tidy/") {
        return Vec::new();
    }
    let is_long_file = source.path.ends_with("/long.rs") || source.path.contains("/long/");
    let mut end_of_long = None;
    let mut found = Vec::new();
    for (at, line) in source.text.lines().enumerate() {
        if let Some(indent) = line.strip_suffix("mod long {") {
            end_of_long = Some(format!("{indent}}}"));
        } else if end_of_long.as_deref() == Some(line) {
            end_of_long = None;
        } else if let Some(reason) = line.trim_start().strip_prefix("#[ignore") {
            let is_long = is_long_file || end_of_long.is_some();
            let wanted: &[&str] = if is_long {
                &["long: "]
            } else {
                &["needs ", "slow: "]
            };
            if !wanted
                .iter()
                .any(|start| reason.starts_with(&format!(" = \"{start}")))
            {
                found.push(source.report(
                    at + 1,
                    &format!("the reason must begin with one of {wanted:?}"),
                ));
            }
        }
    }
    found
}

#[test]
fn ignored_tests_give_a_reason_that_matches_their_ci_tier() {
    check(misplaced);
}

#[test]
fn ci_names_every_suite_that_cargo_test_leaves_out() {
    let tables = include_str!("../../Cargo.toml").split("\n[");
    let left_out = tables
        .filter(|table| table.starts_with("[test]]") && table.contains("\ntest = false"))
        .map(|table| table.split('"').nth(1).unwrap());
    let line = format!("\nSUITES=({})\n", Vec::from_iter(left_out).join(" "));
    assert!(
        include_str!("../../.ci/run").contains(&line),
        ".ci/run lacks{line}"
    );
}

#[test]
fn the_lint_detects_an_ignored_test_in_the_wrong_ci_tier() {
    for (text, expected) in [
        ("#[ignore = \"needs strace\"]", 0),
        ("mod long {\n    #[ignore = \"long: a minute\"]\n}", 0),
        ("#[ignore = \"slow: a search\"]", 0),
        ("mod long {\n    #[ignore = \"slow: a search\"]\n}", 1),
        ("#[ignore]", 1),
        ("#[ignore = \"fails at times\"]", 1),
        ("mod long {\n    #[ignore = \"needs strace\"]\n}", 1),
        ("mod long {\n}\n#[ignore = \"long: a minute\"]", 1),
    ] {
        let found = misplaced(&Source::new("tests/a.rs", text));
        assert_eq!(found.len(), expected, "{text}");
    }
}
