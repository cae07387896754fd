//! Loads and tokenizes the source files, and runs lint checks over them.

use std::fs;
use std::path::{Path, PathBuf};

/// A source file's path, relative to the repository root, and its contents.
pub struct Source {
    pub path: String,
    pub text: String,
}

impl Source {
    pub fn new(path: &str, text: &str) -> Source {
        Source {
            path: path.to_owned(),
            text: text.to_owned(),
        }
    }

    /// The path of the file's module from `src/`, such as `replication/step`.
    pub fn module(&self) -> &str {
        let stem = self.path.trim_start_matches("src/").trim_end_matches(".rs");
        stem.trim_end_matches("/mod").trim_end_matches("/lib")
    }

    /// Returns the crate of a file in `src/`, or its module in the top crate.
    pub fn room(&self) -> Option<&str> {
        let inner = self.path.strip_prefix("src/")?;
        let name = inner.split('/').next().unwrap_or(inner);
        Some(name.strip_suffix(".rs").unwrap_or(name))
    }

    /// Whether the file is there for tests only.
    pub fn is_test(&self) -> bool {
        let name = self.path.rsplit('/').next().unwrap_or_default();
        !self.path.starts_with("src/")
            || name.starts_with("test")
            || ["_tests.rs", "suite.rs", "harness.rs"]
                .iter()
                .any(|end| name.ends_with(end))
    }

    /// Numbered lines of code without comments and without what is compiled for tests only.
    pub fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        const ATTRIBUTE: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];
        let tokens = self.code_tokens();
        let lines_of_item = |at: usize| {
            let rest = &tokens[at..];
            let is_for_tests = rest
                .iter()
                .map(|it| it.text)
                .take(ATTRIBUTE.len())
                .eq(ATTRIBUTE);
            is_for_tests.then(|| rest[0].line..=rest[item_length(rest) - 1].line)
        };
        let skipped = Vec::from_iter((0..tokens.len()).filter_map(lines_of_item));
        (1..)
            .zip(self.text.lines().map(without_comment))
            .filter(move |(line, _)| !skipped.iter().any(|it| it.contains(line)))
    }

    /// The tokens of a Rust file, comments included. Other files have none.
    pub fn tokens(&self) -> Vec<Token<'_>> {
        let mut tokens = Vec::new();
        let mut rest = self.text.as_str();
        let mut line = 1;
        while self.path.ends_with(".rs") && !rest.is_empty() {
            let (text, after) = rest.split_at(token_length(rest));
            if text != "\n" {
                tokens.push(Token { line, text });
            }
            line += text.bytes().filter(|byte| *byte == b'\n').count();
            rest = after.trim_start_matches([' ', '\t', '\r']);
        }
        tokens
    }

    /// The tokens of a Rust file without its comments.
    pub fn code_tokens(&self) -> Vec<Token<'_>> {
        let mut tokens = self.tokens();
        tokens.retain(|token| !token.is_comment());
        tokens
    }

    pub fn report(&self, line: usize, what: &str) -> String {
        format!("{}:{line}: {what}", self.path)
    }
}

fn without_comment(line: &str) -> &str {
    let code = line.split("//").next().unwrap_or(line);
    if line.contains("://") { line } else { code }
}

/// Returns the root directory of the repository.
pub fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).unwrap()
}

/// Loads the project's Rust and Python files.
pub fn sources() -> Vec<Source> {
    let root = root();
    let mut files = Vec::new();
    for room in ["src", "tests", "benches"] {
        collect(&root.join(room), &mut files);
    }
    files.sort();
    let read = |file: PathBuf| Source {
        path: file
            .strip_prefix(root)
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned(),
        text: fs::read_to_string(&file).unwrap(),
    };
    files.into_iter().map(read).collect()
}

fn collect(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect(&path, files);
        } else if path
            .extension()
            .is_some_and(|extension| ["rs", "py"].iter().any(|known| extension == *known))
        {
            files.push(path);
        }
    }
}

/// A comment, literal, identifier, `::` or other character.
#[derive(Clone, Copy)]
pub struct Token<'a> {
    pub line: usize,
    pub text: &'a str,
}

impl Token<'_> {
    pub fn is_comment(&self) -> bool {
        self.text.starts_with("//") || self.text.starts_with("/*")
    }
}

/// Returns the number of tokens in the leading bracketed group, or 1 if the first token is not an opening bracket.
pub fn group_length(tokens: &[Token]) -> usize {
    let mut depth = 0;
    for (at, token) in tokens.iter().enumerate() {
        match token.text {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth -= 1,
            _ => {}
        }
        if depth <= 0 {
            return at + 1;
        }
    }
    tokens.len()
}

/// The number of tokens of the item, field or statement with which `tokens` begin.
pub fn item_length(tokens: &[Token]) -> usize {
    let mut at = 0;
    let mut is_item = false;
    while let Some(token) = tokens.get(at) {
        at += group_length(&tokens[at..]);
        match token.text {
            "fn" | "impl" | "struct" | "enum" | "trait" | "type" | "const" | "let" => {
                is_item = true
            }
            "," if !is_item => break,
            ";" | "{" | "}" => break,
            _ => {}
        }
    }
    at
}

pub fn is_in_identifier(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the length in bytes of the first token of `code`.
fn token_length(code: &str) -> usize {
    let through = |from: usize, end: &str| {
        code[from..]
            .find(end)
            .map_or(code.len(), |at| from + at + end.len())
    };
    let word = code.find(|c| !is_in_identifier(c)).unwrap_or(code.len());
    let hashes = code[word..]
        .bytes()
        .take_while(|byte| *byte == b'#')
        .count();
    if matches!(&code[..word], "r" | "br") && code[word + hashes..].starts_with('"') {
        return through(word + hashes + 1, &format!("\"{}", "#".repeat(hashes)));
    }
    match code.as_bytes() {
        [b':', b':', ..] => 2,
        [b'/', b'*', ..] => through(2, "*/"),
        [b'/', b'/', ..] => through(2, "\n"),
        [b'\'', b'\\', ..] => through(3, "'"),
        [b'\'', _, b'\'', ..] => 3,
        bytes @ [b'"', ..] => {
            let mut at = 1;
            while bytes[at] != b'"' {
                at += if bytes[at] == b'\\' { 2 } else { 1 };
            }
            at + 1
        }
        _ => word.max(code.chars().next().unwrap().len_utf8()),
    }
}

pub fn check(rule: fn(&Source) -> Vec<String>) {
    assert_none(&sources().iter().flat_map(rule).collect::<Vec<_>>());
}

pub fn assert_none(found: &[String]) {
    assert!(
        found.is_empty(),
        "{} of them:\n{}",
        found.len(),
        found.join("\n")
    );
}
