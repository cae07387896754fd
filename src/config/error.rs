//! Configuration errors: the source, the line, the reason, and a suggested correction.

use std::fmt;
use std::path::PathBuf;

/// The source of a configuration statement.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Origin {
    /// A line of a configuration file, counted from 1.
    #[error("Reading the configuration file, at {path}:{line}")]
    File { path: PathBuf, line: usize },
    /// A line of the standard input, counted from 1.
    #[error("Reading the configuration from stdin, at line {line}")]
    Stdin { line: usize },
    /// An environment variable.
    #[error("Reading the environment, at {0}")]
    Environment(String),
    /// The command line.
    #[error("Reading the command line")]
    Flags,
    /// The configuration as a whole: several settings conflict, and no single statement is at fault.
    #[error("Checking the configuration as a whole")]
    Whole,
}

/// An invalid configuration. It is printed in redis-server's format, so that existing log searches match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    pub origin: Origin,
    /// The offending statement as written; empty if no single statement is at fault.
    pub statement: String,
    pub why: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = env!("CARGO_PKG_VERSION");
        writeln!(f, "\n*** FATAL CONFIG FILE ERROR (redynamo {version}) ***")?;
        writeln!(f, "{}", self.origin)?;
        if !self.statement.is_empty() {
            writeln!(f, ">>> '{}'", self.statement)?;
        }
        write!(f, "{}", self.why)
    }
}

impl std::error::Error for ConfigError {}

/// The error for an unknown directive, which suggests the nearest known name.
pub(super) fn unknown(name: &str) -> String {
    let hint = nearest(name).map(|known| format!(". Did you mean '{known}'?"));
    "Bad directive or wrong number of arguments".to_owned() + &hint.unwrap_or_default()
}

/// The directive whose name is nearest to `name`.
pub(super) fn nearest(name: &str) -> Option<&'static str> {
    let directives = super::table::all().filter(|directive| !directive.hidden);
    nearest_of(name, directives.flat_map(super::Directive::names))
}

/// Returns the entry of `known` with the smallest edit distance to `name`, if it is close enough to be a typo.
pub fn nearest_of<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let allowed = (name.chars().count() / 3).clamp(1, 4);
    let letters = |word: &str| {
        let mut letters = word.as_bytes().to_vec();
        letters.sort_unstable();
        letters
    };
    known
        .into_iter()
        .map(|known| (edits(name, known), known))
        // Also suggest a name that differs by two swapped letters: that is a single typo, although its edit distance is 2.
        .filter(|(distance, known)| {
            *distance <= allowed || *distance == 2 && letters(known) == letters(name)
        })
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, known)| known)
}

/// Returns the Levenshtein distance.
fn edits(from: &str, to: &str) -> usize {
    let to: Vec<char> = to.chars().collect();
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (i, a) in from.chars().enumerate() {
        let mut diagonal = i;
        let mut left = i + 1;
        for (slot, b) in row.iter_mut().skip(1).zip(&to) {
            let here = (diagonal + usize::from(a != *b))
                .min(left + 1)
                .min(*slot + 1);
            diagonal = std::mem::replace(slot, here);
            left = here;
        }
        if let Some(first) = row.first_mut() {
            *first = i + 1;
        }
    }
    row.last().copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_distance_is_the_levenshtein_distance() {
        for (a, b, distance) in [
            ("", "", 0),
            ("", "abc", 3),
            ("kitten", "sitting", 3),
            ("port", "prot", 2),
            ("x", "x", 0),
        ] {
            assert_eq!(edits(a, b), distance, "{a} {b}");
            assert_eq!(edits(b, a), distance, "{b} {a}");
        }
    }

    #[test]
    fn directive_is_suggested_for_a_typo_but_not_for_an_unrelated_name() {
        assert_eq!(nearest("prt"), Some("port"));
        assert_eq!(nearest("maxmemry"), Some("maxmemory"));
        assert_eq!(nearest("read-qorum"), Some("read-quorum"));
        assert_eq!(nearest("slave-prioritiy"), Some("slave-priority"));
        assert_eq!(nearest("completely-unheard-of"), None);
    }

    #[test]
    fn an_error_names_file_and_line_and_shows_the_statement() {
        let error = ConfigError {
            origin: Origin::File {
                path: "/etc/x.conf".into(),
                line: 7,
            },
            statement: "prt 1".into(),
            why: unknown("prt"),
        };
        let text = error.to_string();
        assert!(
            text.contains("/etc/x.conf:7\n>>> 'prt 1'\nBad directive"),
            "{text}"
        );
        assert!(text.ends_with("Did you mean 'port'?"), "{text}");
    }
}
