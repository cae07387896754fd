//! Comments name their subject, and conditions are written with `if`.

use super::source::{Source, check, group_length};

/// Reports comments that do not name their subject, or that depend on a neighbouring comment.
fn vague_comments(source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    // The line number and prefix that would continue the previous doc comment.
    let mut continuation = None;
    for token in source.tokens().iter().filter(|token| token.is_comment()) {
        if token.text.to_lowercase().contains("whoever") {
            found.push(source.report(token.line, "'whoever': name the peer, owner or client"));
        }
        if let Some((mark @ ("///" | "//!" | "/**" | "/*!"), text)) = token.text.split_at_checked(3)
        {
            let begins = continuation != Some((token.line, mark));
            if begins && text.trim_start().starts_with("The same") {
                found.push(source.report(token.line, "'The same': say what this item does"));
            }
            continuation = Some((token.line + 1, mark));
        }
    }
    found
}

/// Reports each `match` on a bool or on `()`, recognized by its scrutinee or its first pattern.
fn matches_for_conditions(source: &Source) -> Vec<String> {
    let tokens = source.code_tokens();
    let text = |at: usize| tokens.get(at).map_or("", |token| token.text);
    let mut found = Vec::new();
    for at in (0..tokens.len()).filter(|at| text(*at) == "match") {
        let mut body = at;
        while !matches!(text(body), "{" | "") {
            body += group_length(&tokens[body..]);
        }
        let on_unit = [at, body]
            .iter()
            .any(|at| text(at + 1) == "(" && text(at + 2) == ")");
        if on_unit || matches!(text(body + 1), "true" | "false") {
            found.push(source.report(tokens[at].line, "a match on a bool or on (): use if"));
        }
    }
    found
}

#[test]
fn comments_contain_no_banned_vague_phrases() {
    check(vague_comments);
}

#[test]
fn no_code_uses_match_on_a_bool_or_unit_instead_of_if() {
    check(matches_for_conditions);
}

#[test]
fn the_lint_detects_vague_comments() {
    for (text, violations) in [
        ("/// Whoever asks.", 1),
        ("f(\"a://b\"); // In whoever's turn.", 1),
        ("/* For\nwhoever waits. */", 1),
        ("f(\"// whoever\");", 0),
        ("/// Reads.\nfn f() {}\n/// The same for writes.", 1),
        ("//! The same for writes.", 1),
        ("//! Reads.\n/// The same for writes.", 1),
        ("/// Draws a run.\n/// The same seed repeats it.", 0),
        ("// The same key again.", 0),
    ] {
        let found = vague_comments(&Source::new("tests/a.rs", text));
        assert_eq!(found.len(), violations, "{text}");
    }
}

#[test]
fn the_lint_detects_a_match_on_bool_or_unit() {
    for (text, violations) in [
        ("match a { true => 1, false => 2 }", 1),
        (
            "match a.any(|b| { b }) {\n// Why.\nfalse if c => 1, _ => 2 }",
            1,
        ),
        ("match () { () if a => 1, () => 2 }", 1),
        ("match () { _ if a => 1, _ => 2 }", 1),
        ("match (a, b) { (true, _) => 1, _ => 2 }", 0),
        ("match f() { Ok(true) => true, _ => false }", 0),
        ("f(\"match () {\"); // match a { true", 0),
    ] {
        let found = matches_for_conditions(&Source::new("src/a.rs", text));
        assert_eq!(found.len(), violations, "{text}");
    }
}
