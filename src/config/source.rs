//! The configuration sources, in increasing precedence: the image or package defaults file named by `REDYNAMO_DEFAULTS`, the
//! configuration file, standard input, the environment, and flags.

use std::path::PathBuf;

use super::error::{self, ConfigError, Origin};
use super::packaged_modules::{PackagedModule, is_absent_setting};
use super::settings::Settings;
use super::statement::{self, Statement};
use super::table::{self, Directive, Meaning};
use super::texts::Values;
use super::typed::Config;
use super::users::FileUsers;
use super::{users, words};

/// The suffix of `REDYNAMO_DEFAULTS`, which names the configuration file of lowest precedence.
const DEFAULTS: &str = "DEFAULTS";

#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// A file in redis.conf format.
    pub file: Option<PathBuf>,
    /// Standard input, in redis.conf format.
    pub stdin: Option<String>,
    /// Environment variables; only `REDYNAMO_*`, `AWS_*` and the proxy variables are read.
    pub environment: Vec<(String, String)>,
    /// The command-line arguments, starting at the first `--directive`.
    pub flags: Vec<String>,
}

impl Sources {
    /// Loads settings from the environment and flags alone.
    pub fn load_flags(
        environment: &[(String, String)],
        flags: &[String],
    ) -> Result<Settings, ConfigError> {
        let sources = Sources {
            environment: environment.to_vec(),
            flags: flags.to_vec(),
            ..Sources::default()
        };
        sources.load()
    }

    /// Reads all sources, failing at the first invalid statement.
    pub fn load(self) -> Result<Settings, ConfigError> {
        let mut loader = Loader::default();
        let defaults = format!("{}{DEFAULTS}", super::ENVIRONMENT_PREFIX);
        if let Some((_, path)) = self.environment.iter().find(|(name, _)| *name == defaults) {
            loader.source(statement::from_file(path.as_ref())?)?;
        }
        if let Some(path) = &self.file {
            loader.source(statement::from_file(path)?)?;
        }
        if let Some(text) = &self.stdin {
            loader.source(statement::from_stdin(text)?)?;
        }
        loader.values.note_bucket_variables(&self.environment);
        let environment = loader.environment(self.environment);
        loader.source(statement::follow(environment)?)?;
        loader.source(statement::follow(flags(&self.flags)?)?)?;
        loader.finish(self.file)
    }
}

/// Parses arguments into statements: `--name` and the values up to the next `--name`. The first argument after a name is always a
/// value. A name and its values may also share one argument, separated by a space or `=`.
fn flags(arguments: &[String]) -> Result<Vec<Statement>, ConfigError> {
    let mut statements: Vec<Statement> = Vec::new();
    for argument in arguments {
        let name = argument.strip_prefix("--");
        match (statements.last_mut(), name) {
            (Some(last), _) if last.words.len() == 1 && !leaves_save_empty(last, argument) => {
                push(last, argument)
            }
            (_, Some(name)) => statements.push(flag(name, argument)?),
            (Some(last), None) => push(last, argument),
            (None, None) => {
                let words = vec![argument.clone()];
                let stray = Statement::from_words(Origin::Flags, argument.clone(), words);
                return Err(stray
                    .wrong("Directives begin with '--', and the configuration file comes first"));
            }
        }
    }
    for statement in &mut statements {
        if is_save(statement) && statement.words.len() == 1 {
            statement.words.push(String::new());
        }
    }
    Ok(statements)
}

/// `arguments` without the flags for the directives in `names`.
pub fn without(arguments: &[String], names: &[&str]) -> Result<Vec<String>, ConfigError> {
    let directive = |name: &str| table::find(name).map_or("", |directive| directive.name);
    let mut left = Vec::new();
    for statement in flags(arguments)? {
        if let [name, values @ ..] = statement.words.as_slice()
            && !names.contains(&directive(name))
        {
            left.push(format!("--{name}"));
            left.extend_from_slice(values);
        }
    }
    Ok(left)
}

/// Returns whether `--save` is directly followed by another flag, which Redis reads as `save ""`.
fn leaves_save_empty(last: &Statement, next: &str) -> bool {
    is_save(last) && next.starts_with("--")
}

fn is_save(statement: &Statement) -> bool {
    matches!(&statement.words[..], [name, ..] if name.eq_ignore_ascii_case("save"))
}

fn push(statement: &mut Statement, argument: &str) {
    statement.text.push(' ');
    statement.text.push_str(argument);
    statement.words.push(argument.to_owned());
}

fn flag(name: &str, argument: &str) -> Result<Statement, ConfigError> {
    let mut statement = Statement::from_words(Origin::Flags, argument.to_owned(), Vec::new());
    statement.words = match name.split_once('=') {
        Some((name, value)) if table::find(name).is_some() => {
            vec![name.to_owned(), value.to_owned()]
        }
        _ => words::split(name).map_err(|why| statement.wrong(why))?,
    };
    if statement.words.is_empty() {
        return Err(statement.wrong("a directive must follow '--'"));
    }
    Ok(statement)
}

/// Applies configuration statements, one source at a time.
#[derive(Default)]
struct Loader {
    values: Values,
    /// Ignored directives that were set to a non-default value.
    ignored: Vec<&'static str>,
    /// The modules that redynamo lacks, and their settings, that the sources name.
    absent: Vec<String>,
    notes: Vec<String>,
    renamed: Vec<(String, String)>,
    /// The `user` lines. They are parsed last, once the default permissions are known.
    users: Vec<Statement>,
    /// The list-valued settings that the current source (file, environment or flags) has set. Further statements append to them.
    begun: Vec<&'static str>,
    /// Directives currently set to an unsupported value.
    refused: Vec<(&'static str, ConfigError)>,
}

impl Loader {
    fn source(&mut self, statements: Vec<Statement>) -> Result<(), ConfigError> {
        self.begun.clear();
        statements.iter().try_for_each(|one| self.take(one))
    }

    fn take(&mut self, statement: &Statement) -> Result<(), ConfigError> {
        let [name, arguments @ ..] = statement.words.as_slice() else {
            return Ok(());
        };
        let wrong = |why| statement.wrong(why);
        if let Some(directive) = table::find(name) {
            self.assign(directive, arguments).map_err(wrong)?;
            self.judge(directive, statement);
        } else if name.eq_ignore_ascii_case("user") {
            self.users.push(statement.clone());
        } else {
            self.other(&name.to_ascii_lowercase(), arguments)
                .map_err(wrong)?;
        }
        Ok(())
    }

    fn assign(&mut self, directive: &Directive, arguments: &[String]) -> Result<(), String> {
        let afresh = directive.accumulates && !self.begun.contains(&directive.name);
        let previous = if afresh {
            ""
        } else {
            self.values.text(directive)
        };
        let words = spread(directive, arguments)?;
        let text = directive.kind.read(&words, previous)?;
        if directive.meaning == Meaning::Ignored
            && text != directive.default
            && !self.ignored.contains(&directive.name)
        {
            self.ignored.push(directive.name);
        }
        if directive.accumulates {
            self.begun.push(directive.name);
        }
        self.values.put(directive, text);
        Ok(())
    }

    /// Records or clears the error for an unsupported value. The error is deferred because a later statement or flag may override
    /// the value.
    fn judge(&mut self, directive: &Directive, statement: &Statement) {
        self.refused.retain(|(name, _)| *name != directive.name);
        if directive.meaning == Meaning::Refused && self.values.text(directive) != directive.default
        {
            self.refused
                .push((directive.name, statement.wrong(refusal(directive))));
        }
    }

    /// Handles the statements of redis.conf that are not settings.
    fn other(&mut self, name: &str, arguments: &[String]) -> Result<(), String> {
        match (name, arguments) {
            ("rename-command", [from, to]) => self.renamed.push((from.clone(), to.clone())),
            (
                "list-max-ziplist-entries" | "list-max-ziplist-value" | "lua-replicate-commands",
                [_],
            ) => {}
            ("loadmodule", [path, arguments @ ..]) => match PackagedModule::of(path, arguments)? {
                PackagedModule::Absent(module) => self.absent.push(module.to_owned()),
                PackagedModule::BuiltIn(settings) => {
                    for (name, value) in settings {
                        let directive = table::find(name).ok_or_else(|| error::unknown(name))?;
                        self.assign(directive, std::slice::from_ref(value))?;
                    }
                }
            },
            (_, [_, ..]) if is_absent_setting(name) => self.absent.push(name.to_owned()),
            ("sentinel", _) => {
                return Err("there is no sentinel mode: every node answers Sentinel commands; see sentinel-port and sentinel-master-name".to_owned());
            }
            _ => return Err(error::unknown(name)),
        }
        Ok(())
    }

    /// Converts environment variables into statements. An unknown variable only causes a notice, since Kubernetes sets
    /// `REDYNAMO_*` variables for a service of that name.
    fn environment(&mut self, variables: Vec<(String, String)>) -> Vec<Statement> {
        let mut statements = Vec::new();
        for (variable, value) in variables {
            let Some(part) = variable.strip_prefix(super::ENVIRONMENT_PREFIX) else {
                continue;
            };
            let is = |name: &str| table::variable_part(name) == part;
            let directive = table::all().find(|directive| directive.names().any(is));
            let statement = |name: &str| Statement {
                origin: Origin::Environment(variable.clone()),
                text: format!("{variable}={value}"),
                words: vec![name.to_owned(), value.clone()],
            };
            match directive {
                Some(directive) if value.starts_with("tcp://") && !directive.concealed => {
                    self.notes.push(format!(
                        "{variable}={value} is a service link from Kubernetes or Docker, not a setting: ignored"
                    ));
                }
                Some(directive) => statements.push(statement(directive.name)),
                // `include` needs its own case, because it is not in the table of settings.
                None if part == "INCLUDE" => statements.push(statement("include")),
                None if part == DEFAULTS || variable.starts_with(super::HIDDEN_PREFIX) => {}
                None => self.notes.push(format!(
                    "{variable} in the environment names no directive: ignored"
                )),
            }
        }
        statements
    }

    fn finish(mut self, file: Option<PathBuf>) -> Result<Settings, ConfigError> {
        if let Some((_, error)) = self.refused.into_iter().next() {
            return Err(error);
        }
        let config = self
            .values
            .read_secrets(|_| true)
            .and_then(|()| Config::from_values(&self.values))
            .map_err(|unfit| ConfigError {
                origin: Origin::Whole,
                statement: unfit.name.to_owned(),
                why: unfit.why,
            })?;
        if !self.ignored.is_empty() {
            let names = self.ignored.join(", ");
            let note = format!("Directives with no effect in redynamo, ignored: {names}");
            self.notes.insert(0, note);
        }
        if !self.absent.is_empty() {
            self.notes.push(format!(
                "Modules that redynamo lacks and their settings, ignored: {}",
                self.absent.join(", ")
            ));
        }
        let read = |all_channels| users::read(&self.users, &config, all_channels);
        let is_default = !self.values.is_set("acl-pubsub-default");
        let users = FileUsers {
            declared: read(config.acl_all_channels)?,
            with_all_channels: is_default.then(|| read(true).ok()).flatten(),
        };
        Ok(Settings::new(
            self.values,
            config,
            file,
            self.notes,
            self.renamed,
            users,
            self.ignored,
        ))
    }
}

/// Returns a directive's arguments. If the directive takes a list but was given a single argument, as in an environment variable
/// or a quoted string, splits that argument into words.
fn spread(directive: &Directive, arguments: &[String]) -> Result<Vec<String>, String> {
    match arguments {
        [] if directive.may_be_bare => Ok(vec![String::new()]),
        [] => Err("wrong number of arguments".to_owned()),
        [one] if directive.kind.takes_many() && !one.is_empty() => {
            words::split(one).map_err(str::to_owned)
        }
        many => Ok(many.to_vec()),
    }
}

/// Returns the error message for an unsupported value of a Redis directive.
pub(super) fn refusal(directive: &Directive) -> String {
    format!(
        "{} can only be '{}' here: {}",
        directive.name, directive.default, directive.doc
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    fn from_flags(words: &[&str]) -> Result<Settings, ConfigError> {
        Sources {
            flags: strings(words),
            ..Sources::default()
        }
        .load()
    }

    fn from_text(text: &str) -> Result<Settings, ConfigError> {
        Sources {
            stdin: Some(text.to_owned()),
            ..Sources::default()
        }
        .load()
    }

    fn value(settings: &Settings, name: &str) -> String {
        settings
            .get(&[name.as_bytes()])
            .pop()
            .map(|(_, text)| text)
            .unwrap()
    }

    #[test]
    fn flags_override_the_environment_which_overrides_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("x.conf");
        std::fs::write(
            &file,
            "port 1000\nweight 1000\nmaxclients 1000\ntimeout 1000\n",
        )
        .unwrap();
        let sources = Sources {
            file: Some(file),
            stdin: Some("weight 2000\nmaxclients 2000\ntimeout 2000".into()),
            environment: vec![
                ("REDYNAMO_MAXCLIENTS".into(), "3000".into()),
                ("REDYNAMO_TIMEOUT".into(), "3000".into()),
            ],
            flags: strings(&["--timeout", "4000"]),
        };
        let settings = sources.load().unwrap();
        let values = ["port", "weight", "maxclients", "timeout"].map(|name| value(&settings, name));
        assert_eq!(values, ["1000", "2000", "3000", "4000"]);
    }

    #[test]
    fn flags_are_read_as_redis_server_reads_them() {
        let flags = [
            "--port",
            "7777",
            "--bind",
            "127.0.0.1",
            "::1",
            "--requirepass",
            "--x",
            "--save",
            "--timeout=5",
        ];
        let settings = from_flags(&flags).unwrap();
        let values =
            ["port", "bind", "requirepass", "save", "timeout"].map(|name| value(&settings, name));
        assert_eq!(values, ["7777", "127.0.0.1 ::1", "***", "", "5"]);
        assert_eq!(
            settings.config().requirepass.as_ref().unwrap().as_str(),
            "--x"
        );
        let settings =
            from_flags(&["--save 60 1", "--loglevel verbose", "--save", "20 2"]).unwrap();
        assert_eq!(
            ["save", "loglevel"].map(|name| value(&settings, name)),
            ["60 1 20 2", "verbose"]
        );
        assert_eq!(
            value(&from_flags(&["--port", "1", "--save"]).unwrap(), "save"),
            ""
        );
    }

    #[test]
    fn invalid_flags_are_rejected_with_a_reason() {
        let error = from_flags(&["--prt", "1"]).unwrap_err();
        assert_eq!(
            (error.statement.as_str(), &error.origin),
            ("--prt 1", &Origin::Flags)
        );
        assert!(error.why.ends_with("Did you mean 'port'?"), "{error}");
        assert!(from_flags(&["stray"]).is_err());
        assert!(from_flags(&["--"]).is_err());
        assert_eq!(
            from_flags(&["--port"]).unwrap_err().why,
            "wrong number of arguments"
        );
        assert_eq!(
            from_flags(&["--port", "1", "2"]).unwrap_err().why,
            "wrong number of arguments"
        );
    }

    #[test]
    fn join_addresses_accumulate_within_a_source_and_a_later_source_replaces_them() {
        let sources = Sources {
            stdin: Some("join localhost:1\njoin 127.0.0.1:2".into()),
            flags: strings(&["--join", "localhost:3", "--join", "localhost:4"]),
            ..Sources::default()
        };
        assert_eq!(
            value(
                &from_text("join localhost:1\njoin 127.0.0.1:2").unwrap(),
                "join"
            ),
            "localhost:1 127.0.0.1:2"
        );
        assert_eq!(
            sources.load().unwrap().config().join,
            ["localhost:3", "localhost:4"]
        );
    }

    #[test]
    fn list_setting_can_be_given_as_one_quoted_argument() {
        assert_eq!(
            value(&from_text("bind \"127.0.0.1 ::1\"").unwrap(), "bind"),
            "127.0.0.1 ::1"
        );
        let environment = vec![(
            "REDYNAMO_JOIN".to_owned(),
            "localhost:1,localhost:2".to_owned(),
        )];
        let settings = Sources {
            environment,
            ..Sources::default()
        }
        .load()
        .unwrap();
        assert_eq!(settings.config().join, ["localhost:1", "localhost:2"]);
    }

    #[test]
    fn include_works_as_a_flag_and_as_an_environment_variable() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("x.conf");
        std::fs::write(&file, "port 7000\nmaxclients 7\nrename-command KEYS \"\"\n").unwrap();
        let path = file.to_str().unwrap();
        let settings =
            from_flags(&["--maxclients", "5", "--include", path, "--port", "7001"]).unwrap();
        assert_eq!(
            ["port", "maxclients"].map(|name| value(&settings, name)),
            ["7001", "7"]
        );
        assert_eq!(settings.renamed_commands().len(), 1);
        let environment = vec![("REDYNAMO_INCLUDE".to_owned(), path.to_owned())];
        assert_eq!(
            value(
                &Sources {
                    environment,
                    ..Sources::default()
                }
                .load()
                .unwrap(),
                "port"
            ),
            "7000"
        );
        let error = from_flags(&["--include", "/no/such.conf"]).unwrap_err();
        assert!(
            error.why.contains("can't open config file '/no/such.conf'"),
            "{error}"
        );
    }

    #[test]
    fn config_file_overrides_the_defaults_file() {
        let dir = tempfile::tempdir().unwrap();
        let (image, own) = (dir.path().join("image.conf"), dir.path().join("redis.conf"));
        std::fs::write(&image, "dir /data\ntimeout 1\n").unwrap();
        std::fs::write(&own, "dir /mine\n").unwrap();
        let environment = vec![(
            "REDYNAMO_DEFAULTS".to_owned(),
            image.to_str().unwrap().to_owned(),
        )];
        let settings = |file| {
            Sources {
                environment: environment.clone(),
                file,
                ..Sources::default()
            }
            .load()
            .unwrap()
        };
        assert_eq!(
            ["dir", "timeout"].map(|name| value(&settings(None), name)),
            ["/data", "1"]
        );
        assert_eq!(
            ["dir", "timeout"].map(|name| value(&settings(Some(own.clone())), name)),
            ["/mine", "1"]
        );
        assert!(settings(None).notes().is_empty());
    }

    #[test]
    fn removing_flags_from_a_command_line_keeps_the_other_flags_and_their_values() {
        let given = strings(&[
            "--port",
            "1",
            "--save",
            "--bind",
            "::1",
            "127.0.0.1",
            "--lua-time-limit=5",
            "--dir x",
        ]);
        let left = without(&given, &["port", "dir"]).unwrap();
        assert_eq!(
            left,
            [
                "--save",
                "",
                "--bind",
                "::1",
                "127.0.0.1",
                "--lua-time-limit",
                "5"
            ]
        );
        assert_eq!(without(&given, &["busy-reply-threshold"]).unwrap().len(), 9);
    }

    #[test]
    fn redis_conf_loads_and_ignored_directives_are_reported_once() {
        let text = "save 900 1\nsave 300 10\nappendonly yes\nslave-priority 5\nlist-max-ziplist-entries 9\n\
                    rdbcompression yes\ndaemonize no\nappendonly yes\nrename-command FLUSHALL \"\"\nreplicaof no one";
        let settings = from_text(text).unwrap();
        assert_eq!(
            settings.notes(),
            ["Directives with no effect in redynamo, ignored: save, replica-priority"]
        );
        assert_eq!(value(&settings, "save"), "900 1 300 10");
        assert_eq!(value(&from_text("save").unwrap(), "save"), "");
        assert_eq!(value(&settings, "replica-priority"), "5");
        assert_eq!(
            settings.renamed_commands(),
            [("FLUSHALL".to_owned(), String::new())]
        );
    }

    #[test]
    fn directives_unsafe_to_ignore_are_rejected_with_a_reason() {
        let cases = [
            ("replicaof 10.0.0.1 6379", "join"),
            ("slaveof 10.0.0.1 6379", "join"),
            ("loadmodule /x.so", "modules"),
        ];
        for (line, reason) in cases {
            let error = from_text(line).unwrap_err();
            assert!(error.why.contains(reason), "{line}: {error}");
            assert_eq!(error.statement, line);
        }
        assert!(
            from_text("aclfile /no/such/users.acl")
                .unwrap_err()
                .why
                .contains("opening file '/no/such/users.acl'")
        );
        assert!(
            from_text("aclfile users.acl\nuser default on")
                .unwrap_err()
                .why
                .contains("not both")
        );
        let taken_back =
            from_text("tls-port 6380\nreplicaof a 1\ntls-port 0\nreplicaof no one").unwrap();
        assert_eq!(
            ["tls-port", "slaveof"].map(|name| value(&taken_back, name)),
            ["0", ""]
        );
    }

    #[test]
    fn unrelated_environment_variables_are_skipped_with_a_notice() {
        let variables = [
            ("REDYNAMO_PORT", "tcp://10.0.0.1:6379"),
            ("REDYNAMO_SERVICE_HOST", "10.0.0.1"),
            ("HOME", "/root"),
            ("REDYNAMO_SLAVE_PRIORITY", "7"),
        ];
        let environment = variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .to_vec();
        let settings = Sources {
            environment,
            ..Sources::default()
        }
        .load()
        .unwrap();
        assert_eq!(value(&settings, "port"), "6379");
        assert_eq!(value(&settings, "slave-priority"), "7");
        assert_eq!(settings.notes().len(), 3);
        let environment = vec![("REDYNAMO_PORT".to_owned(), "x".to_owned())];
        let error = Sources {
            environment,
            ..Sources::default()
        }
        .load()
        .unwrap_err();
        assert_eq!(error.origin, Origin::Environment("REDYNAMO_PORT".into()));
    }

    #[test]
    fn inconsistent_settings_are_rejected() {
        let cases = [
            ("replicas 3\nread-quorum 4", "read-quorum"),
            ("replicas 1", "read-quorum"),
            ("partitions 100", "partitions"),
            ("port 0", "port"),
            ("peer-port 6379", "peer-port"),
            ("bind \"\"", "bind"),
            ("zone \"a b\"", "zone"),
            ("peer-bind 10.0.0.1", "peer-bind"),
            ("join 10.0.0.1:16379", "cluster-secret"),
        ];
        for (text, name) in cases {
            let error = from_text(text).unwrap_err();
            assert_eq!(
                (error.statement.as_str(), &error.origin),
                (name, &Origin::Whole),
                "{text}"
            );
        }
    }
}
