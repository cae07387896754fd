//! Parses the command line into an action and its settings.
//!
//! `redynamo [config-file] [--directive value ...]` is the syntax of redis-server. Values may look like flags, so clap passes
//! these arguments unparsed to [`redynamo_config::Sources`], and handles only subcommands, help and version.

mod archives;
pub mod background;
mod backup;
mod client;
mod completion;
mod departure;
pub mod downgrade;
pub mod export;
mod help;
pub mod import;
mod link_order;
pub mod local;
mod mistakes;
pub(crate) mod moment;
mod orders;
pub mod output;
pub mod ping;
mod report;
mod runbooks;
mod scrub;
pub mod secrets;
pub mod survey;
pub(crate) mod top;
mod url;

use std::ffi::{OsStr, OsString};
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use tokio::runtime::{Builder, Runtime};

use self::output::eprint_line;
use redynamo_admin::survey::{doctor, status};
use redynamo_base::program::{BuildInfo, VERSION};
use redynamo_base::timeouts::cli::DEFAULT_WAIT;
use redynamo_base::version::redis_version;
use redynamo_config::{ConfigError, Settings, Sources};
use redynamo_storage::FORMAT_VERSION;
use redynamo_tls::TlsError;

/// The commit that the program was built from: see `build.rs`.
const COMMIT: &str = env!("BUILT_FROM");

/// What the lower crates show of this build.
pub const BUILD_INFO: BuildInfo = BuildInfo {
    commit: COMMIT,
    runbooks: runbooks::RUNBOOKS,
};

/// The variable in which redis-cli looks for a password.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

/// Flags of redis-cli, and the settings that they stand for.
const REDIS_CLI_FLAGS: [(&str, &str); 8] = [
    ("--host", "--bind"),
    ("-p", "--port"),
    ("-a", "--requirepass"),
    ("--pass", "--requirepass"),
    ("--cacert", "--tls-ca-cert-file"),
    ("--cacertdir", "--tls-ca-cert-dir"),
    ("--cert", "--tls-client-cert-file"),
    ("--key", "--tls-client-key-file"),
];

/// The action that a command line asks for.
#[derive(Debug)]
pub enum Invocation {
    /// Run a node.
    Serve(Settings),
    /// Validate the settings and list the ignored ones.
    Check(Settings),
    /// Run several nodes on this machine.
    Local(local::Plan),
    /// Ping a node.
    Ping(survey::Entrance),
    /// Wait until a node is ready, with a timeout.
    Wait(survey::Entrance, Duration),
    /// Show the state of the cluster that a node belongs to.
    Show(SurveyView, survey::Entrance),
    /// Copy a Redis or a file into a cluster.
    Import(redynamo_import::Import, survey::Entrance),
    /// Write a cluster's data as an RDB file.
    Export(export::ExportOptions, survey::Entrance),
    /// Lower the format of a data directory.
    Downgrade(std::path::PathBuf),
    /// Print a help page.
    Explain(String),
    /// Run an admin subcommand, such as `join` or `backup`.
    Order(orders::Order, survey::Entrance),
}

/// The output format for the state of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SurveyView {
    /// A one-screen summary.
    Status,
    /// The status as JSON, for programs.
    Json,
    /// `redynamo top`: a continuously updated display of the cluster's state.
    Top,
    /// A list of problems with suggested fixes.
    Doctor,
}

/// Why a command line leads to no action: an error, or a request for help or the version.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// The settings are invalid.
    #[error("{}", mistakes::wrong_setting(.0, "settings"))]
    Config(#[from] ConfigError),
    /// A usage error, or a request for help or the version.
    #[error(transparent)]
    Usage(#[from] clap::Error),
    /// Any other invalid argument, with its error message.
    #[error("{0}")]
    Other(String),
}

impl Refusal {
    /// Prints the message and returns the exit code: 0 for help and version, 2 for usage errors, otherwise 1.
    pub fn report(&self) -> ExitCode {
        match self {
            Refusal::Usage(error) => {
                // If printing fails, the exit code still reports the result.
                let _ = error.print();
                u8::try_from(error.exit_code()).map_or(ExitCode::FAILURE, ExitCode::from)
            }
            _ => {
                eprint_line(self);
                ExitCode::FAILURE
            }
        }
    }
}

impl From<TlsError> for Refusal {
    fn from(error: TlsError) -> Refusal {
        Refusal::Other(error.to_string())
    }
}

/// The inputs of the command line besides its arguments: environment and standard input.
pub struct Surroundings<'a> {
    pub environment: Vec<(String, String)>,
    /// Reads all of standard input. Called only if the arguments request it.
    pub stdin: &'a dyn Fn() -> std::io::Result<String>,
}

/// Parses a command line. `words` begins with the program name. A following server name such as `redis-server` is skipped, so
/// that container command lines written for Redis work.
pub fn read(
    words: impl IntoIterator<Item = OsString>,
    around: Surroundings<'_>,
) -> Result<Invocation, Refusal> {
    let reveal = |word| secrets::reveal(word, &around.environment);
    let words: Result<Vec<_>, _> = words.into_iter().map(reveal).collect();
    let mut words = words.map_err(Refusal::Other)?;
    if words.get(1).is_some_and(|word| names_a_server(word)) {
        words.remove(1);
    }
    spell_out_host(&mut words);
    let matches = command().try_get_matches_from(words)?;
    match matches.subcommand() {
        Some(("local", matches)) => {
            let mut words = directives(matches);
            let tls = take_flag(&mut words, "--tls");
            let sites = match take_value(&mut words, "--sites").as_deref() {
                None | Some("1") => 1,
                Some("2") => 2,
                Some(_) => return Err(local::refusal("--sites is 1 or 2")),
            };
            let nodes = take_positional(&mut words).unwrap_or_else(|| "3".into());
            let Ok(nodes @ 1..=local::MOST_NODES) = nodes.parse() else {
                return Err(local::refusal(format!(
                    "the first argument must be the number of nodes, from 1 to {}",
                    local::MOST_NODES
                )));
            };
            if tls {
                words = local::with_tls(words, &around.environment)?;
            }
            local::Plan::of_sites(sites, nodes, words, around.environment).map(Invocation::Local)
        }
        Some(("help", matches)) => help::about(&directives(matches)),
        Some(("downgrade", matches)) => downgrade::read(&directives(matches)),
        Some(("version", _)) => Err(shown("--version")),
        Some((name, matches)) => {
            let mut flags = directives(matches);
            if flags.iter().any(|word| word == "--help" || word == "-h") {
                return help::about(&[name.to_owned()]);
            }
            let url = url::NodeUrl::take(&mut flags)?;
            let tls = take_flag(&mut flags, "--tls") || url.as_ref().is_some_and(|url| url.tls);
            let user = take_value(&mut flags, "--user");
            let socket = take_value(&mut flags, "-s");
            for (short, long) in REDIS_CLI_FLAGS {
                for word in flags.iter_mut().filter(|word| *word == short) {
                    long.clone_into(word);
                }
            }
            let import = (name == "import")
                .then(|| import::take_import(&mut flags))
                .transpose()?;
            let timeout = if name == "wait" {
                take_seconds(&mut flags)?
            } else {
                Duration::ZERO
            };
            let password = secrets::variable(&around.environment, PASSWORD_VARIABLE).cloned();
            let export = (name == "export")
                .then(|| export::ExportOptions::take(&mut flags))
                .transpose()?;
            let order = orders::is_one(name).then(|| orders::Order::take(name, &mut flags));

            let view = match name {
                "status" if take_flag(&mut flags, "--json") => SurveyView::Json,
                "status" => SurveyView::Status,
                "top" => SurveyView::Top,
                _ => SurveyView::Doctor,
            };
            mistakes::check_no_stray_word(name, &flags)?;
            let settings = Sources::load_flags(&around.environment, &flags)
                .map_err(|error| Refusal::Other(mistakes::wrong_setting(&error, name)))?;
            mistakes::check_hosts(&settings.config())?;
            let mut entrance = survey::Entrance::of(&settings.config(), tls)?;
            entrance.user = user;
            entrance.password = entrance.password.or(password);
            if let Some(url) = url {
                url.apply(&mut entrance);
            }
            if let Some(path) = socket {
                entrance.use_socket(path.as_ref());
            }
            if let Some(import) = import {
                return Ok(Invocation::Import(import, entrance));
            }
            if let Some(export) = export {
                return Ok(Invocation::Export(export, entrance));
            }
            Ok(match (order, name) {
                (Some(order), _) => Invocation::Order(order, entrance),
                (None, "ping") => Invocation::Ping(entrance),
                (None, "wait") => Invocation::Wait(entrance, timeout),
                _ => Invocation::Show(view, entrance),
            })
        }
        None => serve(&matches, around),
    }
}

/// Returns whether `word` names `redynamo`, `redis-server` or `valkey-server`.
fn names_a_server(word: &OsStr) -> bool {
    let name = Path::new(word).file_name().unwrap_or_default();
    word == "redynamo" || name == "redis-server" || name == "valkey-server"
}

/// Rewrites redis-cli's `-h HOST` to `--bind HOST` in client subcommands. Otherwise `-h` would print help, and a health check
/// would succeed without contacting the node.
fn spell_out_host(words: &mut [OsString]) {
    let asks = |name: &OsString| name != "local" && command().find_subcommand(name).is_some();
    if !words.get(1).is_some_and(asks) {
        return;
    }
    for at in 3..words.len() {
        if words[at - 1] == "-h" && !words[at].as_encoded_bytes().starts_with(b"-") {
            words[at - 1] = "--bind".into();
        }
    }
}

/// Removes `flag` from `words`, and returns whether it was present.
fn take_flag(words: &mut Vec<String>, flag: &str) -> bool {
    words.extract_if(.., |word| word == flag).count() > 0
}

/// Removes and returns the first argument, unless it is a flag.
fn take_positional(words: &mut Vec<String>) -> Option<String> {
    (!words.first()?.starts_with("--")).then(|| words.remove(0))
}

/// Removes `flag` and its value from `words`, and returns the value.
fn take_value(words: &mut Vec<String>, flag: &str) -> Option<String> {
    let at = words.windows(2).position(|pair| pair[0] == flag)?;
    words.drain(at..at + 2).next_back()
}

/// Removes and parses the optional leading timeout argument, in seconds.
fn take_seconds(words: &mut Vec<String>) -> Result<Duration, Refusal> {
    let Some(word) = take_positional(words) else {
        return Ok(DEFAULT_WAIT);
    };
    let why = format!("redynamo wait: '{word}' is not a number of seconds");
    let seconds = word.parse().map_err(|_| Refusal::Other(why))?;
    Ok(Duration::from_secs(seconds))
}

/// Returns clap's output for a flag such as `--help` or `--version`.
fn shown(flag: &str) -> Refusal {
    match command().try_get_matches_from(["redynamo", flag]) {
        Err(shown) => Refusal::Usage(shown),
        Ok(_) => Refusal::Other(format!("unknown option {flag}")),
    }
}

fn serve(matches: &ArgMatches, around: Surroundings<'_>) -> Result<Invocation, Refusal> {
    let mut words = directives(matches);
    let check = take_flag(&mut words, "--check-config") || matches.get_flag("check-config");
    if let Some(flag) = ["--help", "-h", "--version", "-v"]
        .into_iter()
        .find(|flag| words.iter().any(|word| word == flag))
    {
        return Err(shown(flag));
    }
    let file = words.first().filter(|word| !word.starts_with('-'));
    if let Some(word) = file.filter(|word| is_no_file(word)) {
        return Err(Refusal::Other(help::unknown(word)));
    }
    let file = file.map(PathBuf::from);
    let mut flags = words.split_off(usize::from(file.is_some()));
    let from_stdin = take_dash(&mut flags);
    let stdin = from_stdin.then(|| (around.stdin)()).transpose();
    let stdin = stdin.map_err(|error| {
        Refusal::Other(format!("Can't read the configuration from stdin: {error}"))
    })?;
    let settings = Sources {
        file,
        stdin,
        environment: around.environment,
        flags,
    }
    .load()?;
    mistakes::check_hosts(&settings.config())?;
    Ok(if check {
        Invocation::Check(settings)
    } else {
        Invocation::Serve(settings)
    })
}

/// Returns whether `word` looks like a mistyped subcommand rather than a file path.
fn is_no_file(word: &str) -> bool {
    !word.starts_with('-') && !word.contains(['/', '.']) && !Path::new(word).exists()
}

/// Removes a leading or trailing `-`, which requests configuration from standard input. Returns whether it was present.
fn take_dash(flags: &mut Vec<String>) -> bool {
    if flags.pop_if(|word| word == "-").is_some() {
        return true;
    }
    if flags.first().is_some_and(|word| word == "-") {
        flags.remove(0);
        return true;
    }
    false
}

fn directives(matches: &ArgMatches) -> Vec<String> {
    let words = matches.get_many::<String>("directives");
    words.into_iter().flatten().cloned().collect()
}

/// Prints the state of a cluster. The exit code is 1 if there is a serious problem or the node is unreachable.
pub fn show(view: SurveyView, entrance: &survey::Entrance) -> ExitCode {
    let shown = new_runtime().and_then(|runtime| {
        let shown = runtime.block_on(show_survey(view, entrance));
        // The output is complete, so a node that hangs must not delay the exit.
        runtime.shutdown_background();
        shown
    });
    exit_code(shown)
}

/// Builds the single-threaded runtime of a subcommand.
fn new_runtime() -> std::io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Prints the error, if any, and returns the exit code for the outcome of a subcommand.
fn exit_code(outcome: Result<bool, impl std::fmt::Display>) -> ExitCode {
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprint_line(error);
            ExitCode::FAILURE
        }
    }
}

/// Prints the state of the cluster, and returns whether it has no serious problem.
async fn show_survey(view: SurveyView, entrance: &survey::Entrance) -> std::io::Result<bool> {
    if view == SurveyView::Top {
        if !std::io::stdout().is_terminal() {
            return Err(std::io::Error::other(
                "'redynamo top' requires a terminal; use 'redynamo status' for plain output",
            ));
        }
        return top::run(entrance).await.map(|()| true);
    }
    let survey = survey::take_survey(entrance).await?;
    let findings = doctor::findings(&survey);
    let text = match view {
        SurveyView::Doctor => format!("{}\n\n{}", survey.verdict(), doctor::text(&findings)),
        SurveyView::Json => format!("{:#}\n", status::to_json(&survey)),
        _ => status::text(&survey),
    };
    // A reader that closes the pipe early is not an error.
    let _ = std::io::stdout().write_all(text.as_bytes());
    Ok(findings.iter().all(|it| it.grade != doctor::Grade::Bad))
}

static VERSION_LINE: LazyLock<String> = LazyLock::new(|| {
    format!(
        "v={VERSION} redis_version={} bits={} commit={COMMIT} data_format={FORMAT_VERSION}",
        redis_version(),
        usize::BITS
    )
});

fn command() -> Command {
    Command::new("redynamo")
        .about(env!("CARGO_PKG_DESCRIPTION"))
        .version(VERSION_LINE.as_str())
        .disable_help_subcommand(true)
        .disable_version_flag(true)
        .override_usage(help::USAGE)
        .after_help(help::after())
        .arg(
            Arg::new("version")
                .short('v')
                .short_alias('V')
                .long("version")
                .action(ArgAction::Version)
                .help("Show the version"),
        )
        .arg(
            Arg::new("check-config")
                .long("check-config")
                .action(ArgAction::SetTrue)
                .help("Check the configuration and exit"),
        )
        .arg(raw_words())
        .subcommand(
            with_raw_words("local", "redynamo local [N] [--tls] [--port 6379] [--dir DIR] [--DIRECTIVE VALUE ...]")
                .about("Run a cluster of several nodes on this machine, to try things out")
                .after_help(help::LOCAL),
        )
        .subcommand(
            with_raw_words("ping", "redynamo ping [--port 6379] [--bind ADDRESS]")
                .about("Check whether a node responds; exit code 0 if so"),
        )
        .subcommand(
            with_raw_words("wait", "redynamo wait [SECONDS] [--port 6379] [--bind ADDRESS] [--requirepass PASSWORD]")
                .about("Wait until a node has caught up and another can safely be stopped; exit code 0 if so")
                .after_help("SECONDS defaults to 60. With 0, the node is checked once."),
        )
        .subcommand(
            with_raw_words("help", "redynamo help [SUBCOMMAND | settings | ALERT]")
                .about("Explain a subcommand, all settings, or what to do about an alert")
                .after_help(help::FILES),
        )
        .subcommand(import::subcommand())
        .subcommand(Command::new("version").about("Show the version"))
        .subcommands(orders::subcommands())
        .subcommand(export::subcommand())
        .subcommand(downgrade::subcommand())
        .subcommand(shows("status", "Show the cluster's status; exit code 1 if there is a serious problem"))
        .subcommand(shows("top", "Monitor load, latency, hints, repairs and hot keys"))
        .subcommand(shows(
            "doctor",
            "Diagnose common problems and suggest fixes; exit code 1 if one is serious",
        ))
}

/// Defines a subcommand that takes connection settings and shows the state of the cluster.
fn shows(name: &'static str, about: &'static str) -> Command {
    let json = if name == "status" { " [--json]" } else { "" };
    let usage =
        format!("redynamo {name}{json} [--port 6379] [--bind ADDRESS] [--requirepass PASSWORD]");
    with_raw_words(name, &usage)
        .about(about)
        .after_help(help::LOGIN)
}

/// Defines a subcommand that parses its own arguments.
fn with_raw_words(name: &'static str, usage: &str) -> Command {
    let command = Command::new(name).arg(raw_words());
    command.override_usage(usage.to_owned())
}

/// Defines the trailing arguments that clap passes through unparsed.
fn raw_words() -> Arg {
    Arg::new("directives")
        .num_args(0..)
        .trailing_var_arg(true)
        .allow_hyphen_values(true)
        .hide(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(words: &[&str]) -> Result<Invocation, Refusal> {
        let stdin = || Ok("maxclients 77\ntimeout 7".to_owned());
        let words = std::iter::once("redynamo")
            .chain(words.iter().copied())
            .map(OsString::from);
        read(
            words,
            Surroundings {
                environment: Vec::new(),
                stdin: &stdin,
            },
        )
    }

    fn serving(words: &[&str]) -> Settings {
        match run(words) {
            Ok(Invocation::Serve(settings)) => settings,
            other => panic!("{words:?}: {other:?}"),
        }
    }

    #[test]
    fn clap_command_definition_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn redis_server_arguments_are_passed_through_unchanged() {
        assert_eq!(serving(&[]).config().port, Some(6379));
        assert_eq!(
            serving(&["--port", "7777", "--bind", "127.0.0.1", "-::1"])
                .config()
                .bind
                .len(),
            2
        );
        assert_eq!(
            serving(&["--zone", "local", "--port", "7"]).config().zone,
            "local"
        );
        assert_eq!(
            serving(&["--requirepass", "--port"])
                .config()
                .requirepass
                .as_ref()
                .unwrap()
                .as_str(),
            "--port"
        );
    }

    #[test]
    fn first_argument_may_be_a_config_file_and_flags_override_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("x.conf");
        std::fs::write(&file, "port 7000\nmaxclients 5").unwrap();
        let file = file.to_str().unwrap();
        let settings = serving(&[file, "--port", "7001"]);
        assert_eq!(
            (settings.config().port, settings.config().maxclients),
            (Some(7001), 5)
        );
        assert_eq!(settings.file().and_then(|path| path.to_str()), Some(file));
        assert_eq!(serving(&[file, "-"]).config().maxclients, 77);
    }

    #[test]
    fn a_dash_argument_reads_the_configuration_from_standard_input() {
        assert_eq!(serving(&["-"]).config().maxclients, 77);
        assert_eq!(serving(&["-", "--maxclients", "5"]).config().maxclients, 5);
        assert_eq!(serving(&["--maxclients", "5", "-"]).config().maxclients, 5);
        assert_eq!(serving(&["--port", "1"]).config().maxclients, 10_000);
    }

    #[test]
    fn check_config_help_and_version_flags_work_in_any_position() {
        assert!(matches!(run(&["--check-config"]), Ok(Invocation::Check(_))));
        assert!(matches!(
            run(&["--port", "1", "--check-config"]),
            Ok(Invocation::Check(_))
        ));
        for words in [
            &["--help"][..],
            &["--port", "1", "--help"],
            &["-v"],
            &["-V"],
            &["--port", "1", "--version"],
        ] {
            let Err(Refusal::Usage(error)) = run(words) else {
                panic!("{words:?}")
            };
            assert_eq!(error.exit_code(), 0, "{words:?}");
        }
    }

    #[test]
    fn unknown_directive_flag_is_rejected_with_a_suggestion() {
        let Err(Refusal::Config(error)) = run(&["--pot", "1"]) else {
            panic!()
        };
        assert!(error.why.ends_with("Did you mean 'port'?"), "{error}");
    }

    #[test]
    fn subcommands_parse_their_own_arguments() {
        assert!(matches!(run(&["local"]), Ok(Invocation::Local(_))));
        assert!(matches!(
            run(&["local", "5", "--port", "7000"]),
            Ok(Invocation::Local(_))
        ));
        assert!(matches!(
            run(&["local", "--port", "7000"]),
            Ok(Invocation::Local(_))
        ));
        assert!(matches!(run(&["local", "0"]), Err(Refusal::Other(_))));
        assert!(matches!(run(&["local", "many"]), Err(Refusal::Other(_))));
        let Ok(Invocation::Ping(survey::Entrance { address, .. })) =
            run(&["ping", "--port", "7000", "--bind", "*"])
        else {
            panic!()
        };
        assert_eq!(address, "127.0.0.1:7000");
        for (words, expected) in [
            (&["status"][..], SurveyView::Status),
            (&["status", "--port", "7000", "--json"], SurveyView::Json),
            (&["status", "-p", "7000", "-a", "hush"], SurveyView::Status),
            (&["top", "--port", "7000"], SurveyView::Top),
            (&["doctor", "--requirepass", "hush"], SurveyView::Doctor),
        ] {
            let Ok(Invocation::Show(view, entrance)) = run(words) else {
                panic!("{words:?}")
            };
            assert_eq!(
                (view, entrance.password.is_some()),
                (expected, words.contains(&"hush"))
            );
        }
        assert!(run(&["top", "--json"]).is_err());
        for (words, seconds) in [(&["wait"][..], 60), (&["wait", "5", "--port", "7000"], 5)] {
            let Ok(Invocation::Wait(_, timeout)) = run(words) else {
                panic!("{words:?}")
            };
            assert_eq!(timeout, Duration::from_secs(seconds));
        }
        assert!(matches!(run(&["wait", "long"]), Err(Refusal::Other(_))));
    }

    #[test]
    fn redis_container_command_lines_start_a_node() {
        for server in [
            "redis-server",
            "valkey-server",
            "/usr/local/bin/redis-server",
            "redynamo",
        ] {
            assert_eq!(
                serving(&[server, "--appendonly", "yes", "--port", "7000"])
                    .config()
                    .port,
                Some(7000)
            );
            assert_eq!(serving(&[server]).config().port, Some(6379));
        }
    }

    #[test]
    fn password_defaults_to_the_rediscli_auth_variable() {
        let password = |words: &[&str]| {
            let words = ["redynamo", "status"]
                .iter()
                .chain(words)
                .map(OsString::from);
            let environment = vec![("REDISCLI_AUTH".to_owned(), "hush".to_owned())];
            match read(
                words,
                Surroundings {
                    environment,
                    stdin: &|| Ok(String::new()),
                },
            ) {
                Ok(Invocation::Show(_, entrance)) => entrance.password,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(password(&[]).as_deref(), Some("hush"));
        assert_eq!(
            password(&["--requirepass", "other"]).as_deref(),
            Some("other")
        );
    }

    #[test]
    fn unknown_subcommand_is_rejected_with_a_suggestion() {
        let Err(Refusal::Other(why)) = run(&["statsu"]) else {
            panic!()
        };
        assert!(why.ends_with("Did you mean 'redynamo status'?"), "{why}");
        let Err(Refusal::Other(why)) = run(&["frobnicate", "--port", "1"]) else {
            panic!()
        };
        assert!(why.contains("redynamo help"), "{why}");
        assert!(matches!(run(&["missing.conf"]), Err(Refusal::Config(_))));
    }

    #[test]
    fn help_and_version_also_work_as_subcommands() {
        for words in [
            &["help"][..],
            &["version"],
            &["help", "leave"],
            &["leave", "--help"],
            &["status", "-h"],
        ] {
            let Err(Refusal::Usage(error)) = run(words) else {
                panic!("{words:?}")
            };
            assert_eq!(error.exit_code(), 0, "{words:?}");
            assert!(
                words.len() < 2
                    || error
                        .to_string()
                        .contains(&format!("redynamo {}", words[0].replace("help", "leave")))
            );
        }
    }
}
