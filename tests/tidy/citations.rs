//! Rules and promises are cited as `docs/causality.md` defines them.

use super::source::{Source, check};

/// Citations of a rule or promise that `docs/causality.md` does not define under that number and name.
fn citations(source: &Source) -> Vec<String> {
    if source.path.starts_with("tests/tidy/") {
        return Vec::new();
    }
    let defined = include_str!("../../docs/causality.md").to_lowercase();
    let text = source.text.to_lowercase();
    // Word by word, since a citation may continue on the next line of its comment.
    let mut words: Vec<(usize, &str)> = Vec::new();
    for (at, line) in text.lines().enumerate() {
        let line = line.trim_start_matches([' ', '/', '!', '#']);
        words.extend(line.split_whitespace().map(|word| (at + 1, word)));
    }
    let mut found = Vec::new();
    for (at, &(line, word)) in words.iter().enumerate() {
        let kind = word.trim_start_matches(['(', '"', '*']);
        let numbered = words
            .get(at + 1)
            .is_some_and(|next| next.1.starts_with(|c: char| c.is_ascii_digit()));
        if !numbered || !matches!(kind, "rule" | "rules" | "promise" | "promises") {
            continue;
        }
        let rest = words[at + 1..]
            .iter()
            .take(6)
            .map(|next| next.1)
            .collect::<Vec<_>>()
            .join(" ");
        let known = rest
            .split_once(')')
            .is_some_and(|(cited, _)| defined.contains(&format!("**{kind} {cited}).**")));
        if !known {
            found.push(source.report(
                line,
                "cite number and name as in docs/causality.md: 'rule 6 (amnesia)'",
            ));
        }
    }
    found
}

#[test]
fn citations_match_the_numbers_and_names_in_the_specification() {
    check(citations);
}

#[test]
fn the_lint_detects_invalid_rule_citations() {
    for (text, violations) in [
        ("// Rule 6 (amnesia) and promise 3 (no lost writes).", 0),
        ("/// By rule\n/// 2 (range\n/// tombstones).", 0),
        ("// As a rule there are 3.", 0),
        ("// By rule 16 (amnesia).", 1),
        ("// By rule 7 (amnesia).", 1),
        ("// By promise 6 (amnesia).", 1),
        ("// Without a name (rule 6).", 1),
        ("//! By rule\n//! 6.", 1),
        ("// Rules 1 and 9.", 1),
    ] {
        assert_eq!(
            citations(&Source::new("src/a.rs", text)).len(),
            violations,
            "{text}"
        );
    }
}
