//! The parts of `--help` that clap does not generate, and `redynamo help`.

mod completions;
mod man_pages;

use std::fmt::Write;

use super::runbooks::{RUNBOOKS, SHARING, runbook_of};
use super::{Invocation, Refusal, command, shown};
use redynamo_config::{example, nearest_of, table};

pub(super) const USAGE: &str = "\
redynamo [CONFIG-FILE] [--DIRECTIVE VALUE ...] [-]
       redynamo local [N] [--sites 2] [--tls] [--port 6379] [--dir DIR] [--DIRECTIVE VALUE ...]
       redynamo import redis://HOST:PORT | FILE [--port 6379]
       redynamo export FILE.rdb [--port 6379]
       redynamo ping | wait | status | top | doctor | events | report | transfers [--port 6379]
       redynamo layout | join | leave | drain | remove | replace | weight | zone | replicas | where | sync ... [--port 6379]";

const EXAMPLES: &str =
    "  redynamo                                     a node on 127.0.0.1:6379, data in ./data
  redynamo local 3                             three nodes on this machine, to try things out
  redynamo status                              the cluster of the node on 127.0.0.1:6379
  redynamo help leave                          usage of a subcommand
  redynamo --port 7777 --dir /var/lib/redynamo
  redynamo --port 6380 --dir ./two --join 127.0.0.1:16379
  redynamo /etc/redynamo.conf --loglevel verbose
  echo 'maxmemory 128mb' | redynamo -          more configuration from the standard input
  REDYNAMO_PORT=7777 redynamo                  every directive is an environment variable too
";

/// The footer of `redynamo local --help`.
pub(super) const LOCAL: &str = "\
N defaults to 3. Nodes listen on the port and those after it, and keep their data in node-1, node-2, ... of the directory.
Directives apply to every node. If you kill a node with 'kill -9', the command to restart it is printed.
With --tls everything is encrypted, with throw-away certificates in tls/ of the directory.
With --sites 2 as many further nodes form a second cluster, which follows the first.";

/// The help footer of subcommands that connect to a node.
pub(super) const LOGIN: &str = "\
As with redis-cli, here and in all subcommands that contact a node:
  -h HOST -p PORT -a PASSWORD                       the node to contact
  -u redis://[[USER]:PASSWORD@]HOST[:PORT]          the same as a URL; rediss:// for TLS
  -s PATH                                           its Unix socket
  --user NAME --pass PASSWORD                       log in as an ACL user
  --tls --cacert FILE [--cert FILE --key FILE]      use TLS";

/// The settings that `--help` lists.
const SHOWN: [&str; 15] = [
    "bind",
    "port",
    "peer-port",
    "admin-port",
    "dir",
    "join",
    "cluster-name",
    "cluster-secret",
    "replicas",
    "read-quorum",
    "write-quorum",
    "appendfsync",
    "maxmemory",
    "requirepass",
    "loglevel",
];

type Render = fn() -> String;

/// Help topics generated from the tables of subcommands and settings.
const GENERATED: [(&str, Render); 6] = [
    ("settings", example::render),
    ("redynamo.1", man_pages::program),
    ("redynamo.conf.5", man_pages::settings),
    ("bash", completions::bash),
    ("zsh", completions::zsh),
    ("fish", completions::fish),
];

/// The footer of `redynamo help --help`.
pub(super) const FILES: &str = "\
It also prints files to install:
  redynamo help bash | zsh | fish               completions for that shell
  redynamo help redynamo.1 | redynamo.conf.5    a man page";

/// Returns the topics that `redynamo help` accepts besides subcommand names.
fn topics<'a>() -> impl Iterator<Item = &'a str> + Clone {
    let generated = GENERATED.into_iter().map(|(name, _)| -> &'a str { name });
    let alerts = RUNBOOKS.iter().chain(&SHARING);
    generated.chain(alerts.map(|(name, _)| -> &'a str { name }))
}

/// The usage of a command, without clap's heading.
fn usage(command: &clap::Command) -> String {
    let plain = || format!("redynamo {}", command.get_name());
    command
        .get_overridden_usage()
        .map_or_else(plain, ToString::to_string)
}

/// Handles `redynamo help TOPIC`.
pub(super) fn about(words: &[String]) -> Result<Invocation, Refusal> {
    let Some(word) = words.first() else {
        return Err(shown("--help"));
    };
    if let Some(page) = runbook_of(word) {
        return Ok(Invocation::Explain(page.to_owned()));
    }
    if let Some((_, render)) = GENERATED.iter().find(|(name, _)| name == word) {
        return Ok(Invocation::Explain(render()));
    }
    if command().find_subcommand(word).is_none() {
        return Err(Refusal::Other(unknown(word)));
    }
    command().try_get_matches_from(["redynamo", word, "--help"])?;
    Err(shown("--help"))
}

/// Returns the error message for an unknown subcommand or help topic.
pub(super) fn unknown(word: &str) -> String {
    let command = command();
    let subcommands = command.get_subcommands().map(clap::Command::get_name);
    let known = subcommands.chain(topics());
    let meant = match nearest_of(&word.to_ascii_lowercase(), known) {
        _ if matches!(word, "start" | "run" | "serve") => {
            "'redynamo' alone starts a node".to_owned()
        }
        _ if matches!(word, "stop" | "shutdown") => {
            "'redis-cli shutdown' or SIGTERM stops a node".to_owned()
        }
        Some(page) if topics().any(|topic| topic == page) => {
            format!("Did you mean 'redynamo help {page}'?")
        }
        Some(name) => format!("Did you mean 'redynamo {name}'?"),
        None => "'redynamo help' lists the subcommands".to_owned(),
    };
    format!(
        "'{word}' is not a subcommand, and there is no configuration file of that name. {meant}"
    )
}

/// Returns the footer of `redynamo --help`.
pub(super) fn after() -> String {
    let mut text = format!(
        "Examples:\n{EXAMPLES}\nDirectives, with their defaults (all of them: redynamo help settings, or CONFIG GET *):\n"
    );
    for directive in SHOWN.iter().filter_map(|name| table::find(name)) {
        let flag = format!("--{} {}", directive.name, example::default(directive));
        // Writing to a string cannot fail.
        let _ = write!(text, "  {flag}\n        {}\n", directive.doc);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_runbook_named_by_alerts_or_doctor_has_a_help_page() {
        let named = [
            include_str!("../../grafana/prometheus/alerts.yml"),
            include_str!("../admin/survey/doctor.rs"),
        ];
        let is_part = |c: char| !c.is_ascii_alphanumeric();
        let mut count = 0;
        for part in ["runbook_url: http://localhost:9090/user/", "redynamo help "] {
            for named in named.iter().flat_map(|text| text.split(part).skip(1)) {
                let name = named.split(is_part).next().unwrap();
                assert!(
                    RUNBOOKS
                        .iter()
                        .any(|(known, page)| *known == name && page.starts_with('#')),
                    "{name}"
                );
                count += 1;
            }
        }
        assert!(count > RUNBOOKS.len());
    }

    #[test]
    fn help_explains_every_alert_by_the_runbook_that_it_links_to() {
        let alerts = include_str!("../../grafana/prometheus/alerts.yml");
        let alerts: Vec<_> = alerts.split("- alert: ").skip(1).collect();
        assert_eq!(alerts.len(), RUNBOOKS.len() + SHARING.len());
        for alert in alerts {
            let name = alert.lines().next().unwrap();
            let Ok(Invocation::Explain(page)) = about(&[name.to_lowercase()]) else {
                panic!("no help for {name}");
            };
            let title = page.lines().next().unwrap().trim_start_matches("# ");
            assert!(alert.contains(&format!("/{title}.md")), "{name}");
            assert!(page.contains(name), "{title} does not name {name}");
        }
    }

    #[test]
    fn help_explains_every_alert_that_the_manual_names() {
        for directory in ["", "docs", "docs/runbooks"] {
            let directory = format!("{}/{directory}", env!("CARGO_MANIFEST_DIR"));
            let files = std::fs::read_dir(directory).unwrap();
            let paths = files.map(|file| file.unwrap().path());
            for page in paths.filter(|it| it.extension().is_some_and(|it| it == "md")) {
                let text = std::fs::read_to_string(&page).unwrap();
                let words = text.split(|c: char| !c.is_ascii_alphabetic());
                for name in words.filter(|it| it.starts_with("Redynamo") && *it != "Redynamo") {
                    assert!(runbook_of(name).is_some(), "{page:?}: {name}");
                }
            }
        }
    }

    #[test]
    fn help_lists_every_common_directive() {
        let text = after();
        for name in SHOWN {
            assert!(text.contains(&format!("--{name} ")), "{name}");
        }
    }
}
