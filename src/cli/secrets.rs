//! Keeping passwords out of the process list, where every user of the machine can read a command line.
//!
//! If its arguments contain secrets, the program re-executes itself with `(hidden-N)` in place of each. The secrets move to the
//! environment, which other users cannot read.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::output::eprint_line;
use redynamo_config::{HIDDEN_PREFIX, find};

/// Returns the arguments with a placeholder for each secret, and the environment variables that hold the secrets.
pub(crate) fn conceal(words: &[String]) -> (Vec<String>, Vec<(String, String)>) {
    let is_secret = |flag: &str| {
        let directive = flag.strip_prefix("--").and_then(find);
        matches!(flag, "-a" | "--pass") || directive.is_some_and(|directive| directive.concealed)
    };
    let mut shown = words.to_vec();
    let mut variables = Vec::new();
    let mut flag = "";
    let mut before = "";
    for (at, word) in words.iter().enumerate() {
        if word.starts_with("--") {
            flag = word.split([' ', '=']).next().unwrap_or_default();
        }
        let with_its_flag = word.starts_with("--") && word != flag && is_secret(flag);
        let in_user = flag.eq_ignore_ascii_case("--user") && word.contains(['>', '<', '#', '!']);
        let in_url = word
            .split_once("://")
            .is_some_and(|(_, rest)| rest.contains('@'));
        if (is_secret(before) || with_its_flag || in_user || in_url)
            && !word.is_empty()
            && number_of(word).is_none()
        {
            shown[at] = format!("(hidden-{at})");
            variables.push((format!("{HIDDEN_PREFIX}{at}"), word.clone()));
        }
        before = word;
    }
    (shown, variables)
}

fn number_of(word: &str) -> Option<usize> {
    let number = word.strip_prefix("(hidden-")?.strip_suffix(')')?;
    number.parse().ok()
}

pub(super) fn variable<'a>(environment: &'a [(String, String)], name: &str) -> Option<&'a String> {
    let (_, value) = environment.iter().find(|(known, _)| known == name)?;
    Some(value)
}

/// Replaces a `(hidden-N)` placeholder with its secret from the environment.
pub(super) fn reveal(word: OsString, environment: &[(String, String)]) -> Result<OsString, String> {
    let Some(number) = word.to_str().and_then(number_of) else {
        return Ok(word);
    };
    let secret = variable(environment, &format!("{HIDDEN_PREFIX}{number}"));
    secret.map(OsString::from).ok_or(format!(
        "(hidden-{number}) stands for a secret: replace it with the real value"
    ))
}

/// Re-executes the program with the secrets in its arguments hidden. Returns only if there are none or the exec fails.
pub fn hide() {
    let words: Vec<String> = std::env::args_os()
        .map(OsString::into_string)
        .collect::<Result<_, _>>()
        .unwrap_or_default();
    let (shown, variables) = conceal(&words);
    if let ([name, words @ ..], false) = (&shown[..], variables.is_empty()) {
        let again = std::env::current_exe().map(|program| {
            let mut command = Command::new(program);
            command.arg0(name).args(words).envs(variables).exec()
        });
        let (Ok(error) | Err(error)) = again;
        eprint_line(format_args!(
            "Passwords on the command line stay visible in the process list: {error}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_secrets_are_moved_to_environment_variables_and_read_back() {
        let typed = "redis://:hush@x,--requirepass,--hush,--cluster-secret=hush,--tls-key-file-pass hush,-a,hush,--user,app,>hush,--port,1";
        let typed: Vec<String> = typed.split(',').map(str::to_owned).collect();
        let (shown, variables) = conceal(&typed);
        assert!(
            !shown.concat().contains("hush") && variables.len() == 6,
            "{shown:?}"
        );
        assert!(
            conceal(&shown).1.is_empty(),
            "the program starts again once only"
        );
        for (shown, typed) in shown.iter().zip(&typed) {
            assert_eq!(reveal(shown.into(), &variables), Ok(typed.into()));
        }
        assert!(reveal("(hidden-2)".into(), &[]).is_err());
    }
}
