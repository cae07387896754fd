//! Parses test scripts: one command per line, quoted as in redis-cli.
//!
//! `# ` begins a comment. `! ` before a command compares only the structure of the reply, for time-dependent replies; `~ `
//! ignores the order of elements. `@sleep 20` waits 20 milliseconds.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use redynamo::resp::inline;

/// A file of commands that run in order on empty databases.
pub struct Script {
    pub name: String,
    pub lines: Vec<Line>,
}

pub enum Line {
    Sleep(Duration),
    Call {
        /// The line without its `!` or `~` prefix.
        text: String,
        /// The command and its arguments.
        args: Vec<Bytes>,
        compared: Compared,
    },
}

/// How strictly two replies are compared.
#[derive(Clone, Copy)]
pub enum Compared {
    Exactly,
    /// Compares only types and element counts.
    InShape,
    /// Compares all bytes, ignoring the order of elements.
    InAnyOrder,
}

impl Line {
    /// Returns the command as written in the script.
    pub fn text(&self) -> &str {
        match self {
            Line::Sleep(_) => "",
            Line::Call { text, .. } => text,
        }
    }

    fn parse(line: &str) -> Option<Line> {
        if line.is_empty() || line.starts_with('#') {
            return None;
        }
        if let Some(ms) = line.strip_prefix("@sleep ") {
            return Some(Line::Sleep(Duration::from_millis(
                ms.parse().expect("milliseconds"),
            )));
        }
        let (text, compared) = match line.split_at_checked(2) {
            Some(("! ", rest)) => (rest, Compared::InShape),
            Some(("~ ", rest)) => (rest, Compared::InAnyOrder),
            _ => (line, Compared::Exactly),
        };
        Some(Line::Call {
            text: text.to_owned(),
            args: words(text),
            compared,
        })
    }
}

/// Loads all test scripts, sorted by file name.
pub fn all() -> Vec<Script> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/differential/scripts");
    let mut files: Vec<_> = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    assert!(!files.is_empty());
    files.iter().map(|path| read(path)).collect()
}

fn read(path: &Path) -> Script {
    let text = fs::read_to_string(path).unwrap();
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    Script {
        name,
        lines: text
            .lines()
            .map(str::trim)
            .filter_map(Line::parse)
            .collect(),
    }
}

/// Splits a line into arguments as redis-cli does.
pub fn words(line: &str) -> Vec<Bytes> {
    inline::split(line.as_bytes())
        .unwrap_or_else(|_| panic!("unbalanced quotes: {line}"))
        .into_vec()
}
