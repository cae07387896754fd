//! Reads and writes the ACL users in the configuration's `user` lines and in the `aclfile`.

use std::path::Path;

use bytes::Bytes;

use super::error::{ConfigError, Origin};
use super::statement::{self, Statement};
use super::{Config, rewrite, words};
use redynamo_commands::acl::{Declared, User, is_word};

/// The users that a node's files declare at its start.
pub(super) struct FileUsers {
    pub(super) declared: Declared,
    /// The declared users, parsed as if `acl-pubsub-default` were `allchannels`. `None` if that setting is given explicitly.
    pub(super) with_all_channels: Option<Declared>,
}

/// The users of the `aclfile`, or else of `user` lines.
pub(super) fn read(
    statements: &[Statement],
    config: &Config,
    all_channels: bool,
) -> Result<Declared, ConfigError> {
    let mut users = Declared::new();
    for statement in statements {
        if config.acl_file.is_some() {
            return Err(statement
                .wrong("Users are declared either in an aclfile or by 'user' lines, not both"));
        }
        let mut words = statement.words.get(1..).unwrap_or_default().to_vec();
        if let [all] = &words[..] {
            // Split a single quoted argument, as in `--user "name rule rule"`.
            words = words::split(all).map_err(|why| statement.wrong(why))?;
        }
        let words: Vec<Bytes> = words.into_iter().map(Bytes::from).collect();
        declare(&mut users, &words, all_channels)
            .map_err(|why| statement.wrong(format!("Error in user declaration: {why}")))?;
    }
    let Some(path) = &config.acl_file else {
        return Ok(users);
    };
    read_file(path, all_channels).map_err(|why| ConfigError {
        origin: Origin::Whole,
        statement: "aclfile".to_owned(),
        why,
    })
}

/// Parses a user name and its rules into `users`. Errors never contain a password.
fn declare(users: &mut Declared, words: &[Bytes], all_channels: bool) -> Result<(), String> {
    let (name, rules) = words
        .split_first()
        .filter(|(name, _)| is_word(name))
        .ok_or("The username must be one word")?;
    let user = User::new(all_channels)
        .with(rules, all_channels)
        .map_err(|bad| bad.cause())?;
    if users.insert(name.clone(), user).is_some() {
        let name = String::from_utf8_lossy(name);
        return Err(format!("Duplicate user '{name}' found"));
    }
    Ok(())
}

/// Reads an ACL file. The error lists each invalid line with its cause.
pub fn read_file(path: &Path, all_channels: bool) -> Result<Declared, String> {
    let file = path.display().to_string();
    let bytes = std::fs::read(path)
        .map_err(|error| format!("Error loading ACLs, opening file '{file}': {error}"))?;
    parse(&bytes, &file, all_channels)
}

/// Parses the content of an ACL file. `file` names it in errors.
pub fn parse(bytes: &[u8], file: &str, all_channels: bool) -> Result<Declared, String> {
    // Decode the file only if it is UTF-8 or UTF-16. Otherwise keep its bytes unchanged, since key and channel patterns may be
    // binary.
    let is_text =
        str::from_utf8(bytes).is_ok() || matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    let bytes = if is_text {
        statement::decode(bytes).into_bytes()
    } else {
        bytes.to_vec()
    };
    let mut users = Declared::new();
    let mut errors = String::new();
    for (line, number) in bytes.split(|byte| *byte == b'\n').zip(1..) {
        let words = line
            .split(u8::is_ascii_whitespace)
            .filter(|word| !word.is_empty());
        match &words.map(Bytes::copy_from_slice).collect::<Vec<_>>()[..] {
            [] => {}
            [first, ..] if first.starts_with(b"#") => {}
            [first, words @ ..] if first.eq_ignore_ascii_case(b"user") && !words.is_empty() => {
                if let Err(why) = declare(&mut users, words, all_channels) {
                    errors += &format!("{file}:{number}: {why}. ");
                }
            }
            _ => {
                errors += &format!(
                    "{file}:{number} should start with user keyword followed by the username. "
                )
            }
        }
    }
    if errors.is_empty() {
        return Ok(users);
    }
    Err(errors
        + "WARNING: ACL errors detected, no change to the previously active ACL rules was performed")
}

/// Replaces an ACL file atomically.
pub fn write_file(path: &Path, users: &Declared) -> Result<(), String> {
    let mut content = lines(users)?.join(&b'\n');
    content.push(b'\n');
    rewrite::replace(path, &content).map_err(|error| format!("{}: {error}", path.display()))
}

/// Formats `users` as the `user` lines of a configuration file.
pub(super) fn statements(users: &Declared) -> Result<Vec<String>, String> {
    let statement = |line: Vec<u8>| {
        let line = String::from_utf8(line)
            .map_err(|_| "a user has a name or a pattern that is not UTF-8 text")?;
        Ok(Vec::from_iter(line.split(' ').map(words::quote)).join(" "))
    };
    lines(users)?.into_iter().map(statement).collect()
}

/// Formats one ACL line per user. Fails if a line would not parse back to the same user.
fn lines(users: &Declared) -> Result<Vec<Vec<u8>>, String> {
    let line = |(name, user): (&Bytes, &User)| {
        let line = user.line(name);
        if parse(&line, "", false)
            .is_ok_and(|read| read.get(name).is_some_and(|read| read.line(name) == line))
        {
            return Ok(line);
        }
        Err(format!(
            "user '{}' cannot be written as a line: look for quotes or ')' in its selectors",
            name.escape_ascii()
        ))
    };
    users.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str =
        "user app on >sesame ~app:* +@all -migrate (%R~logs:* +get)\nuser default off\n";

    #[test]
    fn acl_file_parsing_ignores_encoding_and_line_endings() {
        let clean = parse(CLEAN.as_bytes(), "f", false).unwrap();
        assert_eq!(clean.len(), 2);
        let wide = [0xfeff]
            .into_iter()
            .chain(CLEAN.encode_utf16())
            .flat_map(u16::to_le_bytes)
            .collect();
        let latin = [b"# J\xf6rg\n", CLEAN.as_bytes()].concat();
        let texts = [
            CLEAN.replace('\n', "\r\n"),
            CLEAN.replace('\n', "\r"),
            CLEAN.replace(' ', " \t"),
            CLEAN.replace("user", "  USER"),
            format!("\u{feff}{}", CLEAN.trim_end()),
        ];
        for bytes in texts
            .map(String::into_bytes)
            .into_iter()
            .chain([wide, latin])
        {
            assert_eq!(
                parse(&bytes, "f", false).as_ref(),
                Ok(&clean),
                "{}",
                bytes.escape_ascii()
            );
        }
    }

    #[test]
    fn acl_file_error_lists_every_invalid_line_without_passwords() {
        let error = parse(
            b"user a +nosuch\n\nuser b <sesame\nsesame\nuser c\nuser c\n",
            "users.acl",
            false,
        )
        .unwrap_err();
        for part in [
            ":1: Error in applying operation '+nosuch'",
            ":3: The password",
            ":4 should start",
            ":6: Duplicate",
        ] {
            assert!(error.contains(&format!("users.acl{part}")), "{error}");
        }
        assert!(!error.contains("sesame"), "{error}");
    }

    #[test]
    fn saving_an_acl_user_fails_if_its_rules_would_not_parse_back_unchanged() {
        let user = User::new(false)
            .with(&["(~a) +get)".into()], false)
            .unwrap();
        assert!(
            lines(&[("odd".into(), user)].into())
                .unwrap_err()
                .contains("'odd'")
        );
    }
}
