//! The command line of `redynamo import`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Command;

use super::url::{URL_FORM, parse_url};
use super::{Refusal, help, take_flag, take_value, with_raw_words};
use redynamo_base::kind::Kind;
use redynamo_config::KeyFiles;
pub use redynamo_import::load_at_start;
use redynamo_import::{Entrance, ExistingKeyPolicy, Filter, Import, ImportOrigin, RETRY};
use redynamo_tls as tls;

const HELP: &str = "\
SOURCE is one of:
  redis://[[USER]:PASSWORD@]HOST[:PORT][/DB]   a server or any node of a Redis Cluster, followed until Ctrl-C
  rediss://...                                 the same over TLS
  HOST:PORT                                    short for redis://HOST:PORT
  FILE                                         an RDB file, an AOF, or an appendonlydir

Options:
  --fail | --skip | --replace   for keys that the target already has: stop (the default), keep them, or overwrite them
  --db FROM:TO                  put a database under another number; may be repeated
  --match PATTERN               only keys that match; may be repeated
  --type TYPE                   only string, hash, list, set, zset, stream, ReJSON-RL or MBbloom--; may be repeated
  --dry-run                     read everything, write nothing, and report unsupported data
  --partial                     exit with 0 even if keys are left out, or the end of the file is unreadable
  --list-omitted                name every key that is left out or may differ
  --state DIR                   where progress is kept (default: redynamo-import-* in this directory)
  --restart                     delete what this import has copied so far, and begin again
  --retry SECONDS               how long to retry a source or target that is unavailable (default: 30)
  --source-cacert FILE          the authority of the source's certificate (default: the system's)
  --source-cert FILE --source-key FILE   the client certificate for the source

An interrupted import continues when the same command is run again. --port and --bind name any node of the target.";

pub(crate) fn subcommand() -> Command {
    with_raw_words("import", "redynamo import SOURCE [OPTIONS] [--port 6379] [--bind ADDRESS]")
        .about("Copy a running Redis, Valkey or Redis Cluster and follow its changes, or load an RDB or AOF file")
        .after_help(format!("{HELP}\n\n{}", help::LOGIN))
}

/// Removes and parses the import options from `words`, leaving the target's connection settings.
pub(super) fn take_import(words: &mut Vec<String>) -> Result<Import, Refusal> {
    let mut filter = take_filter(words)?;
    let mut policies = vec![
        ("--fail", ExistingKeyPolicy::Fail),
        ("--skip", ExistingKeyPolicy::Skip),
        ("--replace", ExistingKeyPolicy::Replace),
    ];
    policies.retain(|(flag, _)| take_flag(words, flag));
    let policy = match policies[..] {
        [] => ExistingKeyPolicy::Fail,
        [(_, policy)] => policy,
        _ => return Err(wrong("specify only one of --fail, --skip and --replace")),
    };
    let [dry_run, list_omitted, partial, restart] =
        ["--dry-run", "--list-omitted", "--partial", "--restart"]
            .map(|flag| take_flag(words, flag));
    let mut take_path = |flag| take_value(words, flag).map(PathBuf::from);
    let state = take_path("--state");
    let authority = take_path("--source-cacert");
    let certificate = take_path("--source-cert");
    let key = take_path("--source-key");
    let retry = take_value(words, "--retry").map_or(Ok(RETRY), |seconds| {
        seconds.parse().map(Duration::from_secs)
    });
    let retry = retry.map_err(|_| wrong("--retry takes a number of seconds"))?;
    let mut source = take_source(words)?;
    if is_address(&source) {
        source.insert_str(0, "redis://");
    }
    let origin = match source.split_once("://") {
        None => ImportOrigin::File(source.into()),
        Some((scheme, rest)) => {
            let own = certificate.map(|certificate| KeyFiles {
                key: key.unwrap_or_else(|| certificate.clone()),
                certificate,
                password: None,
            });
            let tls = match scheme {
                "rediss" | "valkeys" => Some(tls::for_source(authority.as_deref(), own.as_ref())?),
                "redis" | "valkey" if authority.is_none() && own.is_none() => None,
                "redis" | "valkey" => {
                    return Err(wrong("certificates for the source need a rediss:// URL"));
                }
                _ => return Err(wrong("a URL begins with redis:// or rediss://")),
            };
            // The error omits the URL, which may contain a password.
            let (entrance, db) = parse_url(rest).ok_or_else(|| wrong(URL_FORM))?;
            filter.only_db = db;
            ImportOrigin::Server(Entrance { tls, ..entrance })
        }
    };
    Ok(Import {
        origin,
        filter,
        policy,
        dry_run,
        list_omitted,
        partial,
        restart,
        state,
        retry,
    })
}

fn take_filter(words: &mut Vec<String>) -> Result<Filter, Refusal> {
    let mut filter = Filter::default();
    while let Some(pattern) = take_value(words, "--match") {
        filter.patterns.push(pattern);
    }
    while let Some(name) = take_value(words, "--type") {
        let mut kinds = Kind::COLLECTIONS.into_iter().chain([Kind::Text]);
        let kind = kinds.find(|kind| name.eq_ignore_ascii_case(kind.name()));
        filter.kinds.push(kind.ok_or_else(|| {
            wrong("--type takes string, hash, list, set, zset, stream, ReJSON-RL or MBbloom--")
        })?);
    }
    while let Some(pair) = take_value(words, "--db") {
        let pair = pair
            .split_once(':')
            .and_then(|(from, to)| from.parse().ok().zip(to.parse().ok()));
        let (from, to) = pair.ok_or_else(|| wrong("--db takes two numbers, as in --db 0:3"))?;
        if filter.moved.iter().any(|it| it.0 == from || it.1 == to) {
            return Err(wrong("--db names a database twice"));
        }
        filter.moved.push((from, to));
    }
    Ok(filter)
}

/// Removes and returns the first positional argument.
fn take_source(words: &mut Vec<String>) -> Result<String, Refusal> {
    let mut at = 0;
    while let Some(word) = words.get(at) {
        if !word.starts_with("--") {
            return Ok(words.remove(at));
        }
        at += if word.contains('=') { 1 } else { 2 };
    }
    Err(wrong(
        "name a source, such as redis://HOST:6379 or dump.rdb; 'redynamo help import' lists the options",
    ))
}

/// Whether a source is `HOST:PORT`, and no file has that name.
fn is_address(source: &str) -> bool {
    let has_port = source
        .rsplit_once(':')
        .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    has_port && !source.contains(['/', '@']) && !Path::new(source).exists()
}

fn wrong(why: &str) -> Refusal {
    Refusal::Other(format!("redynamo import: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_parsed_into_credentials_address_and_database() {
        for (url, address, user, password, db) in [
            ("cache", "cache:6379", None, None, None),
            ("[::1]/", "[::1]:6379", None, None, None),
            ("secret@[::1]:7/2", "[::1]:7", None, Some("secret"), Some(2)),
            (
                "app:a%20b@/:@cache:7",
                "cache:7",
                Some("app"),
                Some("a b@/:"),
                None,
            ),
        ] {
            let (got, got_db) = parse_url(url).unwrap();
            assert_eq!(
                (&*got.address, got.user.as_deref(), got.password.as_deref()),
                (address, user, password)
            );
            assert_eq!(got_db, db);
        }
    }

    #[test]
    fn wrong_options_are_refused_without_quoting_a_password() {
        for line in [
            "--port 1",
            "f --db 3",
            "f --db 0:3 --db 1:3",
            "f --type json",
            "f --skip --replace",
            "f --retry soon",
            "http://:hush@cache",
            "redis://:hush@",
            "redis://app:hush",
            "redis://:hush@cache/first",
            "redis://:hush@cache --source-cacert ca.crt",
        ] {
            let why = take_import(&mut line.split(' ').map(str::to_owned).collect())
                .unwrap_err()
                .to_string();
            assert!(!why.contains("hush"), "{why}");
        }
    }
}
