//! Errors and outcomes are typed, and no code branches on the text of a message.

use super::source::{Source, Token, check, is_in_identifier};

/// The crates whose errors are enums.
const TYPED: &[&str] = &["replication", "executor", "node", "peer"];

/// The files allowed to parse message text from another process into a type. Each formats and parses with the same table.
const BOUNDARIES: &[&str] = &[
    "src/base/wording.rs",
    "src/import/error_code.rs",
    "src/commands/core/known_error.rs",
    "src/commands/core/outcome.rs",
    "src/peer/objection.rs",
    "src/peer/refusal.rs",
];

/// Variable names assumed to hold an error message, in addition to any bound by `Reply::Error(name)`.
const MESSAGES: &[&str] = &[
    "error",
    "error_text",
    "failure",
    "fault",
    "reason",
    "refusal",
    "refused",
    "why",
];

/// Methods that search a text.
const SEARCHES: &[&str] = &[
    "starts_with",
    "ends_with",
    "contains",
    "find",
    "split",
    "split_once",
    "strip_prefix",
    "strip_suffix",
];

/// Returns the tokens of production code. The simulator is exempt, since its clients parse replies as real clients do.
fn product(source: &Source) -> Vec<Token<'_>> {
    if source.is_test() || source.path.ends_with("/fuzz.rs") {
        return Vec::new();
    }
    let last = source.code().last().map_or(0, |(line, _)| line);
    let mut tokens = source.code_tokens();
    tokens.retain(|token| token.line <= last);
    tokens
}

/// Reports `Result` types whose error is a string.
fn text_errors(source: &Source) -> Vec<String> {
    if !source.room().is_some_and(|room| TYPED.contains(&room)) {
        return Vec::new();
    }
    let tokens = product(source);
    let mut found = Vec::new();
    for at in (0..tokens.len()).filter(|at| reads(&tokens[*at..], &["Result", "<"])) {
        let (mut depth, mut error) = (0, Vec::new());
        for pair in tokens[at..].windows(2) {
            match (pair[0].text, pair[1].text) {
                ("-", ">") => {}
                (_, "<" | "(" | "[") => depth += 1,
                (_, ">" | ")" | "]") => depth -= 1,
                _ => {}
            }
            if depth == 0 {
                break;
            } else if depth == 1 && pair[1].text == "," && error.is_empty() || !error.is_empty() {
                error.push(pair[1].text);
            }
        }
        if error.iter().any(|word| matches!(*word, "String" | "str")) {
            found.push(source.report(tokens[at].line, "the error is a text: use an enum"));
        }
    }
    found
}

fn reads(tokens: &[Token], words: &[&str]) -> bool {
    tokens
        .iter()
        .map(|token| token.text)
        .take(words.len())
        .eq(words.iter().copied())
}

/// Returns the tokens of the expression at the end of `tokens`.
fn operand<'t, 'a>(tokens: &'t [Token<'a>]) -> &'t [Token<'a>] {
    let mut depth = 0;
    let is_before = |token: &Token| {
        match token.text {
            ")" | "]" => depth += 1,
            "(" | "[" if depth > 0 => depth -= 1,
            "if" | "match" | "return" | "while" if depth == 0 => return true,
            text => {
                return depth == 0
                    && !matches!(text, "." | "::" | "?")
                    && !text.starts_with(is_in_identifier);
            }
        }
        false
    };
    &tokens[tokens.iter().rposition(is_before).map_or(0, |at| at + 1)..]
}

/// Whether the expression that begins with `tokens` is a literal text or a constant.
fn is_text(tokens: &[Token]) -> bool {
    let is_constant = |word: &str| {
        word.len() > 1 && word.starts_with(char::is_uppercase) && word == word.to_uppercase()
    };
    let mut path = tokens.iter().map(|token| token.text).take_while(|word| {
        matches!(*word, "::" | "*" | "&") || word.starts_with(|c| c == '"' || is_in_identifier(c))
    });
    path.any(|word| word.starts_with('"') || is_constant(word))
}

/// Reports code that searches an error message or compares it with a string.
fn decisions_by_text(source: &Source) -> Vec<String> {
    if BOUNDARIES.contains(&source.path.as_str()) {
        return Vec::new();
    }
    let tokens = product(source);
    let mut bound = Vec::new();
    let mut found = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        let rest = &tokens[at..];
        let next = rest.get(1).map_or("", |token| token.text);
        if token.text == "fn" {
            bound.clear();
        } else if reads(rest, &["Reply", "::", "Error", "("]) {
            bound.extend(rest.get(4).map(|name| name.text));
        }
        let is_message = || {
            let words = || {
                operand(&tokens[..at])
                    .iter()
                    .map(|token| token.text.trim_matches('"'))
            };
            words().any(|word| MESSAGES.contains(&word) || bound.contains(&word))
                && words().all(|word| word != "kind")
        };
        let compares = matches!(token.text, "=" | "!") && next == "=";
        let decides = if compares {
            reads(&rest[2..], &["Reply", "::", "error"]) || is_text(&rest[2..]) && is_message()
        } else if token.text == "." {
            // A closure argument indicates an iterator method, not a string search.
            let searches = SEARCHES.contains(&next) && !reads(&rest[2..], &["(", "|"]);
            next == "detail_of" || searches && is_message()
        } else {
            false
        };
        if decides {
            found.push(source.report(
                token.line,
                "a decision by the text of a message: use its type",
            ));
        }
    }
    found
}

#[test]
fn errors_between_nodes_are_enums() {
    check(text_errors);
}

#[test]
fn no_code_branches_on_the_text_of_an_error_message() {
    check(decisions_by_text);
}

#[test]
fn the_lint_detects_string_error_types() {
    for (path, text, violations) in [
        ("src/node/a.rs", "fn f() -> Result<(), String> {}", 1),
        (
            "src/peer/a.rs",
            "fn f() -> Result<\nMap<A, (B, C)>,\n&'static str,\n> {}",
            1,
        ),
        (
            "src/replication/a.rs",
            "type A = Box<Result<fn() -> B, Option<String>>>;",
            1,
        ),
        (
            "src/node/a.rs",
            "fn f(a: Result<Map<A, String>, E>, b: String) {}",
            0,
        ),
        ("src/node/a.rs", "fn f() -> io::Result<String> {}", 0),
        ("src/config/a.rs", "fn f() -> Result<(), String> {}", 0),
    ] {
        assert_eq!(
            text_errors(&Source::new(path, text)).len(),
            violations,
            "{text}"
        );
    }
}

#[test]
fn the_lint_detects_branches_on_error_text() {
    for (text, violations) in [
        (
            "matches!(a, Reply::Error(text) if text.starts_with(B.as_bytes()))",
            1,
        ),
        (
            "matches!(a, Reply::Error(text) if *text == script::ELSEWHERE)",
            1,
        ),
        ("if why == TOO_LATE {}", 1),
        ("if error != \"syntax error\" {}", 1),
        ("if reply == Reply::error(A) {}", 1),
        ("if !error\n.to_string()\n.contains(\"on its way\") {}", 1),
        ("text(field(&row, \"error\")).contains(\"no backup\")", 1),
        ("match error.to_string().split(' ').next() {}", 1),
        ("A.detail_of(text)", 1),
        (
            "fn f() { let Reply::Error(text) = a; } fn g() { text.contains('/') }",
            0,
        ),
        ("if error.kind() == DISMISSED {}", 0),
        ("if failure != Some(KnownError::NoBackup) {}", 0),
        ("rows.map(error).find(|it| it.is_some())", 0),
        ("f(why, owners.contains(&node))", 0),
        ("#[cfg(test)]\nfn f() { why.contains(\"a\") }", 0),
    ] {
        let found = decisions_by_text(&Source::new("src/server/a.rs", text));
        assert_eq!(found.len(), violations, "{text}");
    }
    let boundary = Source::new(BOUNDARIES[0], "why.contains(\"a\")");
    assert!(decisions_by_text(&boundary).is_empty());
}
