//! The settings of a running node, both as text for `CONFIG` and as a typed snapshot for all other code.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;

use super::cluster_values::SettingText;
use super::source::refusal;
use super::table::{self, Directive, Meaning, Mutability, SettingScope};
use super::texts::Values;
use super::typed::Config;
use super::users::FileUsers;
use super::value::{SettingKind, read_path};
use super::{rewrite, statement, users};
use redynamo_base::glob;
use redynamo_commands::acl::{Declared, User};

/// Called with the new snapshot after each change.
type Watcher = Box<dyn Fn(&Config) + Send + Sync>;

/// The current settings. Reads are lock-free; changes are serialized and atomic.
pub struct Settings {
    values: Mutex<Values>,
    config: ArcSwap<Config>,
    file: Option<PathBuf>,
    notes: Vec<String>,
    renamed: Vec<(String, String)>,
    users: FileUsers,
    declared: Vec<SettingText>,
    /// The ignored directives that have already been logged.
    named: Mutex<HashSet<&'static str>>,
    watchers: Mutex<Vec<Watcher>>,
}

/// Omits the values, since they include passwords.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

impl Settings {
    pub(super) fn new(
        values: Values,
        config: Config,
        file: Option<PathBuf>,
        notes: Vec<String>,
        renamed: Vec<(String, String)>,
        users: FileUsers,
        ignored: Vec<&'static str>,
    ) -> Settings {
        let declared = table::all()
            .filter(|it| it.scope == SettingScope::Cluster && values.is_set(it.name))
            .map(|directive| text_of(&values, directive));
        Settings {
            declared: declared.collect(),
            values: Mutex::new(values),
            config: ArcSwap::from_pointee(config),
            file: file.map(|path| std::path::absolute(&path).unwrap_or(path)),
            notes,
            renamed,
            users,
            named: Mutex::new(ignored.into_iter().collect()),
            watchers: Mutex::new(Vec::new()),
        }
    }

    /// Returns the current snapshot. The guard is cheap, but should not be held for long.
    #[inline]
    pub fn config(&self) -> Guard<Arc<Config>> {
        self.config.load()
    }

    /// Returns the absolute path of the configuration file, or `None` if the node was started without one.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Returns one-line notices about ignored directives and environment variables.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Returns the `rename-command` pairs of old and new name. An empty new name disables the command.
    pub fn renamed_commands(&self) -> &[(String, String)] {
        &self.renamed
    }

    /// Returns the ACL users declared in the configuration at startup.
    pub fn users(&self) -> &Declared {
        &self.users.declared
    }

    /// Returns an ACL user from the configuration, parsed as if `acl-pubsub-default` were `allchannels`; `None` if that setting
    /// is given explicitly. Startup uses this to recognize a user whose rules are unchanged and only the default differs, since
    /// an edited user would overwrite the cluster's copy.
    pub fn user_with_all_channels(&self, name: &[u8]) -> Option<&User> {
        self.users.with_all_channels.as_ref()?.get(name)
    }

    /// Registers `watcher` to be called with the new snapshot after each change. It must not change settings.
    pub fn watch(&self, watcher: impl Fn(&Config) + Send + Sync + 'static) {
        self.watchers.lock().push(Box::new(watcher));
    }

    /// `CONFIG GET`: returns each matching name once, with its value. An exact name keeps the caller's spelling, and aliases
    /// count as separate names.
    pub fn get<P: AsRef<[u8]>>(&self, patterns: &[P]) -> Vec<(String, String)> {
        let values = self.values.lock();
        let mut found: Vec<(String, String)> = Vec::new();
        let mut add = |name: &str, directive: &Directive| {
            if !found.iter().any(|(known, _)| known == name) {
                found.push((name.to_owned(), shown(&values, directive)));
            }
        };
        for pattern in patterns.iter().map(AsRef::as_ref) {
            if !statement::is_pattern(pattern) {
                let name = str::from_utf8(pattern).unwrap_or_default();
                table::find(name)
                    .into_iter()
                    .for_each(|directive| add(name, directive));
                continue;
            }
            for directive in table::all().filter(|directive| !directive.hidden) {
                let matches = |name: &&str| glob::matches_nocase(pattern, name.as_bytes());
                for name in directive.names().filter(matches) {
                    add(name, directive);
                }
            }
        }
        found
    }

    /// `CONFIG SET`: applies `pairs` atomically. Returns the names of the changed settings, or Redis' error reply.
    pub fn set<N: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        pairs: &[(N, V)],
    ) -> Result<Vec<&'static str>, String> {
        self.set_if(pairs, |_| Ok(()))
    }

    /// Like [`Settings::set`], but `accept` may reject the new configuration. Once it is accepted, the change cannot fail.
    pub fn set_if<N: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        pairs: &[(N, V)],
        accept: impl FnOnce(&Config) -> Result<(), String>,
    ) -> Result<Vec<&'static str>, String> {
        let mut values = self.values.lock();
        let pairs = resolve(pairs, &values)?;
        let mut next = values.clone();
        for (directive, name, value) in &pairs {
            let text = read(directive, value, &next).map_err(|why| failed(name, &why))?;
            next.put(directive, text);
        }
        let is_named = |name: &str| pairs.iter().any(|(directive, ..)| directive.name == name);
        let config = next
            .read_secrets(is_named)
            .and_then(|()| Config::from_values(&next))
            .map_err(|unfit| failed(unfit.name, &unfit.why))?;
        if config.cluster_secret.is_none() && self.config().cluster_secret.is_some() {
            // Refuse to remove the secret: the peer port is already listening, and would then accept unauthenticated remote
            // peers.
            let why = "the secret of a running node can be changed, but not removed";
            return Err(failed("cluster-secret", why));
        }
        accept(&config)
            .map_err(|why| failed(pairs.first().map_or("", |(_, name, _)| name), &why))?;
        let mut changed: Vec<_> = pairs.iter().map(|(directive, ..)| *directive).collect();
        changed.retain(|directive| values.text(directive) != next.text(directive));
        *values = next;
        let before = self.config.swap(Arc::new(config));
        drop(values);
        self.log_changes(&changed, &before.doubts);
        Ok(changed.iter().map(|directive| directive.name).collect())
    }

    /// Returns the cluster-wide settings that the node's local configuration specified at startup.
    pub fn declared(&self) -> &[SettingText] {
        &self.declared
    }

    /// Returns the current value of a setting, if it is cluster-wide.
    pub fn cluster_text(&self, name: &[u8]) -> Option<SettingText> {
        Some(text_of(&self.values.lock(), find_cluster_wide(name)?))
    }

    /// Returns the current value of each cluster-wide setting.
    pub fn cluster_texts(&self) -> BTreeMap<String, String> {
        let values = self.values.lock();
        let shared = table::all().filter(|it| it.scope == SettingScope::Cluster);
        shared
            .map(|it| (it.name.to_owned(), values.text(it).to_owned()))
            .collect()
    }

    /// Applies cluster-wide values in one update, and returns the changed settings. A value that conflicts with this node's other
    /// settings is logged and skipped.
    pub fn adopt(&self, settings: &[SettingText]) -> Vec<&'static Directive> {
        let mut values = self.values.lock();
        let (mut changed, mut adopted) = (Vec::new(), None);
        for (name, text) in settings {
            let Some(directive) = find_cluster_wide(name) else {
                continue;
            };
            let mut next = values.clone();
            // Parse the value on top of the defaults, not of the current settings. A list-valued setting is thus replaced,
            // whereas `CONFIG SET` would extend it.
            let config = read(directive, text, &Values::default()).and_then(|text| {
                next.put(directive, text);
                Config::from_values(&next).map_err(|unfit| unfit.why)
            });
            let (name, text) = (directive.name, text.escape_ascii());
            match config {
                Ok(config) => {
                    if values.text(directive) != next.text(directive) {
                        tracing::info!("{name} is '{text}', as set for the cluster");
                        changed.push(directive);
                    }
                    (*values, adopted) = (next, Some(config));
                }
                Err(why) => tracing::warn!(
                    "The cluster's {name} '{text}' cannot be applied on this node: {why}"
                ),
            }
        }
        if let Some(config) = adopted {
            let before = self.config.swap(Arc::new(config));
            drop(values);
            self.log_changes(&changed, &before.doubts);
        }
        changed
    }

    /// Implements `CONFIG REWRITE`: writes the settings that differ from their defaults to the node's configuration file, keeping
    /// its comments and order. On failure, returns the error reply for the client.
    pub fn rewrite(&self, users: &Declared) -> Result<(), String> {
        let Some(path) = self.file() else {
            return Err("ERR The server is running without a config file".to_owned());
        };
        let values = self.values.lock();
        let users =
            users::statements(users).map_err(|why| format!("ERR Rewriting config file: {why}"))?;
        rewrite::rewrite(path, users, |directive| values.text(directive).to_owned())
            .map_err(|error| format!("ERR Rewriting config file: {error}"))
    }

    /// Logs new warnings and notifies the watchers. The warnings in `known` have already been logged.
    fn log_changes(&self, changed: &[&'static Directive], known: &[String]) {
        for directive in changed {
            if directive.meaning == Meaning::Ignored && self.named.lock().insert(directive.name) {
                tracing::info!(
                    "Directive with no effect in redynamo, kept and ignored: {}",
                    directive.name
                );
            }
        }
        let config = self.config();
        for doubt in config.doubts.iter().filter(|doubt| !known.contains(doubt)) {
            tracing::warn!("{doubt}");
        }
        for watcher in self.watchers.lock().iter() {
            watcher(&config);
        }
    }
}

fn find_cluster_wide(name: &[u8]) -> Option<&'static Directive> {
    table::find(str::from_utf8(name).ok()?).filter(|it| it.scope == SettingScope::Cluster)
}

fn text_of(values: &Values, directive: &Directive) -> SettingText {
    let text = values.text(directive).to_owned();
    (directive.name.into(), text.into())
}

/// Returns a setting's value for clients, with secrets masked.
fn shown(values: &Values, directive: &Directive) -> String {
    let text = values.text(directive);
    match directive.kind {
        SettingKind::Path => read_path(text).unwrap_or_else(|_| text.to_owned()),
        _ if directive.concealed && !text.is_empty() => "***".to_owned(),
        _ => text.to_owned(),
    }
}

/// A directive, the name or alias that the client used, and the new value.
type Assignment<'v> = (&'static Directive, &'static str, &'v [u8]);

/// Looks up the settings that a `CONFIG SET` names. Rejects unknown, immutable and duplicate names, in that order as in Redis. An
/// immutable setting that is given its current value is skipped, because tools write back what they have read.
fn resolve<'v, N: AsRef<[u8]>, V: AsRef<[u8]>>(
    pairs: &'v [(N, V)],
    values: &Values,
) -> Result<Vec<Assignment<'v>>, String> {
    let mut resolved: Vec<Assignment<'_>> = Vec::with_capacity(pairs.len());
    let mut refused = None;
    for (name, value) in pairs {
        let name = &*String::from_utf8_lossy(name.as_ref());
        let directive = table::find(name).ok_or_else(|| unknown(name))?;
        if (directive.change == Mutability::Fixed || directive.concealed)
            && shown(values, directive).as_bytes() == value.as_ref()
        {
            continue;
        }
        let alias = directive.alias.filter(|it| it.eq_ignore_ascii_case(name));
        let used = alias.unwrap_or(directive.name);
        // As in Redis, a name and its alias do not count as duplicates; the later value wins.
        let twice = resolved.iter().any(|(_, known, _)| *known == used);
        let why = match directive.change {
            Mutability::Fixed => Some("can't set immutable config"),
            Mutability::Protected => Some("can't set protected config"),
            Mutability::Live => twice.then_some("duplicate parameter"),
        };
        if let (None, Some(why)) = (&refused, why) {
            refused = Some(failed(name, why));
        }
        resolved.push((directive, used, value.as_ref()));
    }
    refused.map_or(Ok(resolved), Err)
}

/// Parses a `CONFIG SET` value into canonical text. As in Redis, lists are split at single spaces, and an empty value is an empty
/// list.
fn read(directive: &Directive, value: &[u8], values: &Values) -> Result<String, String> {
    let value = str::from_utf8(value).map_err(|_| "argument must be UTF-8 text")?;
    let words: Vec<String> = if directive.unsplit || !directive.kind.takes_many() {
        vec![value.to_owned()]
    } else if value.is_empty() {
        Vec::new()
    } else {
        value.split(' ').map(str::to_owned).collect()
    };
    let previous = if directive.accumulates {
        ""
    } else {
        values.text(directive)
    };
    let text = directive.kind.read(&words, previous)?;
    if directive.meaning == Meaning::Refused && text != directive.default {
        return Err(refusal(directive));
    }
    Ok(text)
}

fn unknown(name: &str) -> String {
    format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'")
}

fn failed(name: &str, why: &str) -> String {
    format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}")
}

#[cfg(test)]
mod tests {
    use super::super::Sources;
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    fn settings() -> Settings {
        Sources::default().load().unwrap()
    }

    fn get(settings: &Settings, name: &str) -> String {
        settings.get(&[name]).pop().map(|(_, text)| text).unwrap()
    }

    #[test]
    fn config_get_matches_patterns_exact_names_and_aliases() {
        let settings = settings();
        let names = |patterns: &[&str]| -> Vec<String> {
            settings
                .get(patterns)
                .into_iter()
                .map(|(name, _)| name)
                .collect()
        };
        assert_eq!(
            names(&["MAXmemory", "maxmemory-e*y", "nothing"]),
            ["MAXmemory", "maxmemory-eviction-tenacity"]
        );
        assert_eq!(
            names(&["hash-max-*-value"]),
            ["hash-max-listpack-value", "hash-max-ziplist-value"]
        );
        assert_eq!(
            names(&["rdb-key-*"]),
            [""; 0],
            "hidden ones take their exact name"
        );
        assert_eq!(names(&["rdb-key-save-delay"]), ["rdb-key-save-delay"]);
        assert!(names(&["*"]).len() > 210);
    }

    #[test]
    fn values_are_printed_as_redis_prints_them() {
        let settings = settings();
        let cases = [
            ("save", "3600 1 300 100 60 10000"),
            ("proto-max-bulk-len", "536870912"),
            (
                "client-output-buffer-limit",
                "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
            ),
            ("maxmemory-policy", "noeviction"),
            ("appendonly", "no"),
        ];
        for (name, text) in cases {
            assert_eq!(get(&settings, name), text);
        }
        assert!(Path::new(&get(&settings, "dir")).is_absolute());
    }

    #[test]
    fn config_set_errors_match_redis() {
        let settings = settings();
        let failed = |name: &str, why: &str| {
            format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}")
        };
        let cases: [(&[(&str, &str)], String); 9] = [
            (
                &[("x", "1")],
                "ERR Unknown option or number of arguments for CONFIG SET - 'x'".into(),
            ),
            (
                &[("port", "1"), ("x", "1")],
                "ERR Unknown option or number of arguments for CONFIG SET - 'x'".into(),
            ),
            (
                &[("timeout", "abc")],
                failed("timeout", "argument couldn't be parsed into an integer"),
            ),
            (
                &[("maxclients", "0")],
                failed(
                    "maxclients",
                    "argument must be between 1 and 4294967295 inclusive",
                ),
            ),
            (
                &[("DATABASES", "4")],
                failed("DATABASES", "can't set immutable config"),
            ),
            (&[("dir", "/")], failed("dir", "can't set protected config")),
            (
                &[("timeout", "1"), ("Timeout", "2")],
                failed("Timeout", "duplicate parameter"),
            ),
            (&[("save", "1")], failed("save", "Invalid save parameters")),
            (
                &[("read-quorum", "4")],
                failed("read-quorum", "the read quorum cannot exceed replicas (3)"),
            ),
        ];
        for (pairs, error) in cases {
            assert_eq!(settings.set(pairs), Err(error));
        }
        let error = settings.set(&[("loglevel", "loud")]).unwrap_err();
        assert!(error.ends_with(
            "argument(s) must be one of the following: debug, verbose, notice, warning, nothing"
        ));
        assert!(
            settings
                .set(&[("tls-port", "6380")])
                .unwrap_err()
                .contains("immutable")
        );
        assert!(settings.set(&[("requirepass", b"\xff")]).is_err());
    }

    #[test]
    fn config_set_errors_use_the_given_alias_and_some_values_may_be_empty() {
        let settings = settings();
        let error = settings
            .set(&[("HASH-max-ziplist-value", "x")])
            .unwrap_err();
        assert!(
            error.contains("argument 'hash-max-ziplist-value'"),
            "{error}"
        );
        assert_eq!(
            settings.set(&[("client-output-buffer-limit", "")]),
            Ok(vec![])
        );
        assert_eq!(
            settings.set(&[("maxmemory", ""), ("cluster-announce-hostname", "")]),
            Ok(vec![])
        );
        assert!(settings.set(&[("shutdown-on-sigterm", "")]).is_err());
        assert!(
            settings
                .set(&[("cluster-announce-hostname", "a b")])
                .unwrap_err()
                .ends_with("hyphens or dots")
        );
    }

    #[test]
    fn config_set_of_several_settings_is_atomic() {
        let settings = settings();
        assert!(
            settings
                .set(&[("timeout", "5"), ("maxclients", "x")])
                .is_err()
        );
        assert_eq!(
            (
                get(&settings, "timeout").as_str(),
                settings.config().timeout
            ),
            ("0", None)
        );
        assert_eq!(
            settings.set(&[("timeout", "5"), ("maxclients", "10000")]),
            Ok(vec!["timeout"])
        );
        assert_eq!(
            settings.config().timeout,
            Some(std::time::Duration::from_secs(5))
        );
        assert_eq!(settings.set(&[("timeout", "0")]), Ok(vec!["timeout"]));
        assert_eq!(settings.config().timeout, None);
    }

    #[test]
    fn config_set_updates_quorums_per_database_and_atomically() {
        let settings = settings();
        assert_eq!(
            settings.set(&[("database-quorum", "5 2 2")]),
            Ok(vec!["database-quorum"])
        );
        settings.set(&[("database-quorum", "0 1 3")]).unwrap();
        for wrong in ["1 1 1 2 1 17", "1 1 1 16 1 1", "1 1 1 2", "1 1 1 2 0 1"] {
            let error = settings
                .set(&[("timeout", "5"), ("database-quorum", wrong)])
                .unwrap_err();
            assert!(error.contains("argument 'database-quorum'"), "{error}");
        }
        assert_eq!(
            (
                get(&settings, "database-quorum").as_str(),
                get(&settings, "timeout").as_str()
            ),
            ("0 1 3 5 2 2", "0")
        );
        settings.set(&[("database-quorum", "")]).unwrap();
        assert_eq!(
            (
                get(&settings, "database-quorum").as_str(),
                settings.config().database_quorums.len()
            ),
            ("", 0)
        );
    }

    #[test]
    fn config_set_accepts_the_values_used_by_redis_test_suites() {
        let settings = settings();
        let pairs = [
            ("save", ""),
            ("list-max-ziplist-size", "16"),
            ("set-max-intset-entries", "512"),
            ("slowlog-log-slower-than", "-1"),
            ("rdb-key-save-delay", "10000"),
            ("client-query-buffer-limit", "2gb"),
            ("client-output-buffer-limit", "normal 1mb 0 0"),
            ("notify-keyspace-events", "KEA"),
            ("latency-tracking-info-percentiles", "50 99"),
            ("appendonly", "yes"),
        ];
        for (name, value) in pairs {
            settings.set(&[(name, value)]).unwrap();
        }
        assert_eq!(get(&settings, "list-max-listpack-size"), "16");
        assert_eq!(get(&settings, "notify-keyspace-events"), "AKE");
        assert_eq!(settings.config().client_query_buffer_limit, 2 << 30);
        assert_eq!(settings.config().output_limit.hard, 1 << 20);
        assert_eq!(settings.config().pubsub_output_limit.hard, 32 << 20);
    }

    #[test]
    fn config_set_passes_the_new_value_to_registered_callbacks() {
        let settings = settings();
        let seen = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&seen);
        settings.watch(move |config| count.store(config.maxclients as usize, Ordering::SeqCst));
        settings.set(&[("maxclients", "77")]).unwrap();
        assert_eq!(seen.load(Ordering::SeqCst), 77);
    }

    #[test]
    fn cluster_secret_is_masked_in_config_get_and_debug_output() {
        let flags = ["--cluster-secret", "hush"].map(str::to_owned).to_vec();
        let settings = Sources {
            flags,
            ..Sources::default()
        }
        .load()
        .unwrap();
        assert_eq!(get(&settings, "cluster-secret"), "***");
        assert_eq!(
            settings
                .config()
                .cluster_secret
                .as_ref()
                .map(|secret| secret.as_str()),
            Some("hush")
        );
        assert!(!format!("{:?} {:?}", settings, settings.config()).contains("hush"));
    }

    #[test]
    fn config_rewrite_fails_if_the_node_has_no_config_file() {
        assert_eq!(
            settings().rewrite(&Declared::new()),
            Err("ERR The server is running without a config file".to_owned())
        );
    }
}
