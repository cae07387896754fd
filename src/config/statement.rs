//! Parses redis.conf text into statements and expands `include`. A statement is a line's words and its location.

use std::fs;
use std::path::{Path, PathBuf};

use super::error::{ConfigError, Origin};
use super::{table, words};
use redynamo_base::glob;

/// The maximum nesting of `include`, so that a file that includes itself fails instead of hanging.
const MAX_INCLUDE_DEPTH: usize = 16;

/// A configuration line that is neither blank nor a comment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Statement {
    pub(super) origin: Origin,
    /// The line as written, without blanks around it.
    pub(super) text: String,
    /// The directive name and its arguments; never empty.
    pub(super) words: Vec<String>,
}

impl Statement {
    pub(super) fn from_words(origin: Origin, text: String, words: Vec<String>) -> Statement {
        Statement {
            origin,
            text,
            words,
        }
    }

    /// Returns an error for this statement, with the reason `why`.
    pub(super) fn wrong(&self, why: impl Into<String>) -> ConfigError {
        ConfigError {
            origin: self.origin.clone(),
            statement: self.shown(),
            why: why.into(),
        }
    }

    /// Returns the statement with secrets masked, even if the directive name is misspelled.
    fn shown(&self) -> String {
        let first = self.text.split([' ', '\t', '=']).next().unwrap_or_default();
        let name = self.words.first();
        let name = name.map_or(first.trim_start_matches('-'), String::as_str);
        let meant = table::find(name).or_else(|| table::find(super::error::nearest(name)?));
        let is_secret =
            name.eq_ignore_ascii_case("user") || meant.is_some_and(|directive| directive.concealed);
        if is_secret && first != self.text {
            format!("{first} ***")
        } else {
            self.text.clone()
        }
    }
}

/// Parses a file into statements, expanding each `include` in place.
pub(super) fn from_file(path: &Path) -> Result<Vec<Statement>, ConfigError> {
    let text = read_file(path).map_err(|why| ConfigError {
        origin: line_of(path, 0),
        statement: String::new(),
        why,
    })?;
    follow(parse(&text, &|line| line_of(path, line))?)
}

/// Parses the text read from standard input into statements.
pub(super) fn from_stdin(text: &str) -> Result<Vec<Statement>, ConfigError> {
    follow(parse(text, &|line| Origin::Stdin { line })?)
}

/// Replaces each `include` statement with the statements of its files.
pub(super) fn follow(statements: Vec<Statement>) -> Result<Vec<Statement>, ConfigError> {
    let mut followed = Vec::with_capacity(statements.len());
    statements
        .into_iter()
        .try_for_each(|statement| take(statement, 0, &mut followed))?;
    Ok(followed)
}

/// Appends a statement, expanding `include`. A pattern may match no file, but a plain path must exist. Relative paths start at
/// the working directory, as in Redis.
fn take(
    statement: Statement,
    depth: usize,
    followed: &mut Vec<Statement>,
) -> Result<(), ConfigError> {
    let path = match statement.words.as_slice() {
        [name, path] if name.eq_ignore_ascii_case("include") => path,
        _ => {
            followed.push(statement);
            return Ok(());
        }
    };
    if depth >= MAX_INCLUDE_DEPTH {
        return Err(statement.wrong(format!(
            "Files include each other more than {MAX_INCLUDE_DEPTH} deep"
        )));
    }
    for path in expand(path) {
        let text = read_file(&path).map_err(|why| statement.wrong(why))?;
        for included in parse(&text, &|line| line_of(&path, line))? {
            take(included, depth + 1, followed)?;
        }
    }
    Ok(())
}

fn read_file(path: &Path) -> Result<String, String> {
    let name = path.display();
    let unreadable = |error| format!("Fatal error, can't open config file '{name}': {error}");
    Ok(decode(&fs::read(path).map_err(unreadable)?))
}

/// Decodes a configuration file as UTF-16 if it has that byte order mark, otherwise as UTF-8. Invalid bytes become U+FFFD, which
/// is allowed only in comments.
pub fn decode(bytes: &[u8]) -> String {
    let wide = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match bytes {
        [0xff, 0xfe, text @ ..] => wide(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => wide(text, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, text @ ..] | text => String::from_utf8_lossy(text).into_owned(),
    };
    // Convert CR-only line endings, or the whole file would be read as one line.
    if text.contains('\n') {
        text
    } else {
        text.replace('\r', "\n")
    }
}

fn parse(text: &str, origin: &dyn Fn(usize) -> Origin) -> Result<Vec<Statement>, ConfigError> {
    let mut statements = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let mut statement = Statement::from_words(origin(index + 1), line.to_owned(), Vec::new());
        if line.contains(char::REPLACEMENT_CHARACTER) {
            return Err(statement.wrong("Configuration line is not UTF-8 text"));
        }
        statement.words = words::split(line).map_err(|why| statement.wrong(why))?;
        if !statement.words.is_empty() {
            statements.push(statement);
        }
    }
    Ok(statements)
}

/// Returns the sorted files that match a glob pattern. A plain path is returned unchanged.
fn expand(path: &str) -> Vec<PathBuf> {
    let mut found = vec![PathBuf::new()];
    for component in Path::new(path).components() {
        let name = component.as_os_str().as_encoded_bytes();
        found = if is_pattern(name) {
            found.iter().flat_map(|dir| entries(dir, name)).collect()
        } else {
            found.iter().map(|dir| dir.join(component)).collect()
        };
    }
    if is_pattern(path.as_bytes()) {
        found.retain(|path| path.is_file());
        found.sort();
    }
    found
}

/// Returns whether `text` is a glob pattern for `include` and `CONFIG GET`.
pub(super) fn is_pattern(text: &[u8]) -> bool {
    text.iter().any(|byte| matches!(byte, b'*' | b'?' | b'['))
}

/// Returns the entries of `directory` that match a pattern. As in a shell, hidden files match only a leading dot.
fn entries(directory: &Path, name: &[u8]) -> Vec<PathBuf> {
    let here = if directory.as_os_str().is_empty() {
        Path::new(".")
    } else {
        directory
    };
    let visible = |entry: &[u8]| !entry.starts_with(b".") || name.starts_with(b".");
    fs::read_dir(here)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.file_name())
        .filter(|entry| {
            visible(entry.as_encoded_bytes()) && glob::matches(name, entry.as_encoded_bytes())
        })
        .map(|entry| directory.join(entry))
        .collect()
}

fn line_of(path: &Path, line: usize) -> Origin {
    let path = path.to_owned();
    Origin::File { path, line }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &Path) -> Vec<String> {
        from_file(path)
            .unwrap()
            .into_iter()
            .map(|statement| statement.words.join(" "))
            .collect()
    }

    #[test]
    fn config_comments_and_blank_lines_are_skipped() {
        let statements = from_stdin("# a\n\n  port 1 \r\n\t# b\nbind a \"b c\"").unwrap();
        assert_eq!(statements.len(), 2);
        assert_eq!(statements[0].origin, Origin::Stdin { line: 3 });
        assert_eq!(statements[0].text, "port 1");
        assert_eq!(statements[1].words, ["bind", "a", "b c"]);
    }

    #[test]
    fn include_expands_matching_files_in_name_order() {
        let dir = tempfile::tempdir().unwrap();
        let main = dir.path().join("main.conf");
        for (name, text) in [
            ("10-b.conf", "b 1"),
            ("05-a.conf", "a 1"),
            (".hidden.conf", "h 1"),
            ("c.txt", "c 1"),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        fs::write(
            &main,
            format!(
                "x 1\ninclude {}/[01]*.conf\ninclude /no/such/*.conf\ny 1",
                dir.path().display()
            ),
        )
        .unwrap();
        assert_eq!(lines(&main), ["x 1", "a 1", "b 1", "y 1"]);
    }

    #[test]
    fn missing_include_file_is_reported_with_the_including_line() {
        let dir = tempfile::tempdir().unwrap();
        let main = dir.path().join("main.conf");
        fs::write(&main, "port 1\ninclude /no/such.conf\n").unwrap();
        let error = from_file(&main).unwrap_err();
        assert_eq!(
            error.origin,
            Origin::File {
                path: main,
                line: 2
            }
        );
        assert!(
            error
                .why
                .starts_with("Fatal error, can't open config file '/no/such.conf': No such file"),
            "{error}"
        );
    }

    #[test]
    fn invalid_utf8_is_allowed_in_comments_and_rejected_in_statements() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.conf");
        fs::write(&path, b"# caf\xe9\r\nport 1\r\n").unwrap();
        assert_eq!(lines(&path), ["port 1"]);
        fs::write(&path, b"port 1\nrequirepass caf\xe9\n").unwrap();
        let error = from_file(&path).unwrap_err();
        assert_eq!(error.origin, Origin::File { path, line: 2 });
        assert_eq!(error.why, "Configuration line is not UTF-8 text");
    }

    #[test]
    fn decoding_strips_the_byte_order_mark() {
        let text = "port 1\n# \u{e9}\n";
        let wide = |unit: fn(u16) -> [u8; 2]| {
            std::iter::once(0xfeff)
                .chain(text.encode_utf16())
                .flat_map(unit)
                .collect()
        };
        let encodings: [Vec<u8>; 4] = [
            text.into(),
            format!("\u{feff}{text}").into(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
        ];
        for bytes in encodings {
            assert_eq!(decode(&bytes), text, "{bytes:?}");
        }
        assert_eq!(decode(b"# a\rport 1\r"), "# a\nport 1\n");
    }

    #[test]
    fn a_file_that_includes_itself_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let main = dir.path().join("main.conf");
        fs::write(&main, format!("include {}", main.display())).unwrap();
        assert!(
            from_file(&main)
                .unwrap_err()
                .why
                .contains("more than 16 deep")
        );
    }

    #[test]
    fn unbalanced_quotes_are_reported_with_the_line_number() {
        let error = from_stdin("port 1\nrequirepass \"x").unwrap_err();
        assert_eq!(error.origin, Origin::Stdin { line: 2 });
        assert_eq!(error.why, "Unbalanced quotes in configuration line");
    }
}
