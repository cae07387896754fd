//! Keeps what `CONFIG SET` has changed of the settings by which nodes admit each other: the secret and TLS.
//!
//! A node that restarted with its former secret, or without TLS, would be refused by the others. So a value that `CONFIG SET` has
//! replaced does not come back from the configuration. Any other configured value is an operator's edit: it applies, and what was
//! kept is deleted.
//!
//! The file lies beside the store, since a node needs its peers most when its store is replaced.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Once};

use bytes::Bytes;
use parking_lot::Mutex;

use super::private_file;
use redynamo_base::wire::{Wire, wire};
use redynamo_config::{Config, Requirement, Secret, SettingText, Settings};
use redynamo_tls::Tls;

const FILE_NAME: &str = "link-settings";
/// How many replaced values of a setting are recognized.
const MAX_REPLACED: usize = 100;

const SECRETS: &[&str] = &["cluster-secret", "cluster-secret-alternate"];
const TLS_SWITCH: &str = "tls-cluster";
const TLS_SETTINGS: &[&str] = &[
    TLS_SWITCH,
    "tls-cert-file",
    "tls-key-file",
    "tls-key-file-pass",
    "tls-client-cert-file",
    "tls-client-key-file",
    "tls-client-key-file-pass",
    "tls-ca-cert-file",
    "tls-ca-cert-dir",
];

/// The value of one setting.
#[derive(Clone, PartialEq)]
struct LinkValue {
    /// The arguments of `CONFIG SET` that give it. For a secret from a file they name only the file.
    arguments: Vec<SettingText>,
    /// A hash of the text, or of the secret, wherever that came from.
    digest: Bytes,
}

/// A setting that `CONFIG SET` has changed.
struct KeptSetting {
    name: Bytes,
    arguments: Vec<SettingText>,
    /// The digests of its former values, oldest first. An operator may have written any of them into the configuration.
    replaced: Vec<Bytes>,
}

wire!(struct KeptSetting { name, arguments, replaced });

struct LinkSettings {
    in_force: BTreeMap<&'static str, LinkValue>,
    kept: Vec<KeptSetting>,
}

/// Applies the kept settings, and keeps later changes. The data directory must be locked.
pub(super) fn restore_and_keep(settings: &Arc<Settings>, tls: &Tls) {
    // A startup that is repeated would take the restored values for edits.
    static RESTORED: Once = Once::new();
    RESTORED.call_once(|| {
        let state = Mutex::new(LinkSettings::restore(settings, tls));
        let watched = Arc::downgrade(settings);
        settings.watch(move |config| {
            if let Some(settings) = watched.upgrade() {
                state.lock().note_changes(&settings, config);
            }
        });
    });
}

impl LinkSettings {
    fn restore(settings: &Settings, tls: &Tls) -> LinkSettings {
        let path = settings.config().dir.join(FILE_NAME);
        let mut kept = load(&path).unwrap_or_else(|error| {
            let path = path.display();
            tracing::warn!(
                "{path} cannot be read, so the configured secret and TLS settings apply: {error}"
            );
            Vec::new()
        });
        let (configured, count) = (values(settings), kept.len());
        kept.retain(|it| {
            let is_replaced = |(name, value): (&&str, &LinkValue)| {
                it.name == name && it.replaced.contains(&value.digest)
            };
            configured.iter().any(is_replaced)
        });
        if kept.len() < count {
            save(&path, &kept);
        }
        // Apart, so that a certificate that has gone does not cost the secret.
        for group in [SECRETS, TLS_SETTINGS] {
            apply(settings, tls, &kept, group);
        }
        let in_force = values(settings);
        LinkSettings { in_force, kept }
    }

    fn note_changes(&mut self, settings: &Settings, config: &Config) {
        let mut is_changed = false;
        for (name, value) in values(settings) {
            // Certificates that serve only clients last until the node stops, as in Redis.
            let guards_links = config.tls.cluster != Requirement::No
                || name == TLS_SWITCH
                || SECRETS.contains(&name);
            if !guards_links || self.in_force.get(name) == Some(&value) {
                continue;
            }
            let earlier = self.kept.extract_if(.., |it| it.name == name).last();
            let mut replaced = earlier.map(|it| it.replaced).unwrap_or_default();
            let former = self.in_force.insert(name, value.clone());
            replaced.extend(former.map(|it| it.digest));
            replaced.retain(|digest| *digest != value.digest);
            if replaced.len() > MAX_REPLACED {
                // The first is the one that the node was started with.
                replaced.remove(1);
            }
            self.kept.push(KeptSetting {
                name: name.into(),
                arguments: value.arguments,
                replaced,
            });
            is_changed = true;
        }
        if is_changed {
            save(&config.dir.join(FILE_NAME), &self.kept);
        }
    }
}

/// Sets those of the `kept` settings that are in `group`, all or none.
fn apply(settings: &Settings, tls: &Tls, kept: &[KeptSetting], group: &[&str]) {
    let (mut names, mut arguments) = (Vec::new(), Vec::new());
    for name in group {
        if let Some(setting) = kept.iter().find(|it| it.name == name) {
            names.push(*name);
            arguments.extend_from_slice(&setting.arguments);
        }
    }
    if names.is_empty() {
        return;
    }
    let names = names.join(", ");
    let load_files = |config: &Config| tls.configure(&config.tls).map_err(|why| why.to_string());
    match settings.set_if(&arguments, load_files) {
        Ok(_) => tracing::warn!(
            "This node's configuration is out of date in {names}: the values of CONFIG SET apply. Update it, since a node \
             that loses its directory has no others"
        ),
        Err(error) => tracing::warn!(
            "The values of CONFIG SET for {names} cannot be restored, so the configured ones apply: {error}"
        ),
    }
}

fn values(settings: &Settings) -> BTreeMap<&'static str, LinkValue> {
    let names = SECRETS.iter().chain(TLS_SETTINGS);
    names.map(|name| (*name, value(settings, name))).collect()
}

fn value(settings: &Settings, name: &str) -> LinkValue {
    let text_of = |name: &str| settings.get(&[name]).pop().unwrap_or_default().1;
    let argument = |name: &str, text: &str| (name.to_owned().into(), text.to_owned().into());
    let (text, arguments) = if redynamo_config::find(name).is_some_and(|it| it.concealed) {
        let (text, file_setting) = (secret(&settings.config(), name), format!("{name}-file"));
        let file = text_of(&file_setting);
        let literal = if file.is_empty() { &text[..] } else { "" };
        let arguments = vec![argument(name, literal), argument(&file_setting, &file)];
        (text, arguments)
    } else {
        let text = text_of(name);
        let arguments = vec![argument(name, &text)];
        (text, arguments)
    };
    let digest = blake3::derive_key("redynamo 2027-01 replaced setting", text.as_bytes());
    let digest = Bytes::copy_from_slice(&digest);
    LinkValue { arguments, digest }
}

/// Returns the text of a setting that [`Settings::get`] masks.
fn secret(config: &Config, name: &str) -> String {
    let (server, client) = (config.tls.server.as_ref(), config.tls.client.as_ref());
    let secret = match name {
        "cluster-secret" => config.cluster_secret.as_ref(),
        "cluster-secret-alternate" => config.alternate_secret.as_ref(),
        "tls-key-file-pass" => server.and_then(|it| it.password.as_ref()),
        "tls-client-key-file-pass" => client.and_then(|it| it.password.as_ref()),
        _ => None,
    };
    secret.map_or("", Secret::as_str).to_owned()
}

fn load(path: &Path) -> io::Result<Vec<KeptSetting>> {
    match fs::read(path) {
        Ok(bytes) => Wire::from_bytes(bytes.into()).map_err(io::Error::other),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn save(path: &Path, kept: &Vec<KeptSetting>) {
    if let Err(error) = private_file::replace(path, &kept.to_bytes()) {
        tracing::warn!(
            "{} cannot be written, so update the secret and TLS settings in the configuration before a restart: {error}",
            path.display()
        );
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use redynamo_config::Sources;
    use redynamo_tls::authority::Authority;

    use super::*;

    /// Starts with the configuration `text`, runs `CONFIG SET` with each of `changes`, and returns the settings then in force.
    fn run(dir: &Path, text: &str, changes: &[&[(&str, &str)]]) -> Arc<Config> {
        let sources = Sources {
            stdin: Some(format!("dir {}\n{text}", dir.display())),
            ..Sources::default()
        };
        let settings = sources.load().unwrap();
        let mut links = LinkSettings::restore(&settings, &Tls::default());
        for pairs in changes {
            settings.set(pairs).unwrap();
            links.note_changes(&settings, &settings.config());
        }
        settings.config().clone()
    }

    fn secret_at_start(dir: &Path, text: &str) -> String {
        secret(&run(dir, text, &[]), "cluster-secret")
    }

    fn is_stored(dir: &Path, text: &str) -> bool {
        String::from_utf8_lossy(&fs::read(dir.join(FILE_NAME)).unwrap()).contains(text)
    }

    #[test]
    fn a_replaced_secret_does_not_come_back_until_the_configuration_has_another() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let changes = ["second", "third"].map(|it| [("cluster-secret", it)]);
        run(dir, "cluster-secret first", &[&changes[0], &changes[1]]);
        let mode = fs::metadata(dir.join(FILE_NAME)).unwrap().permissions();
        assert_eq!(mode.mode() & 0o777, 0o600);
        assert!(is_stored(dir, "third") && !is_stored(dir, "first"));
        for stale in ["first", "first", "second"] {
            let text = format!("cluster-secret {stale}");
            assert_eq!(secret_at_start(dir, &text), "third");
        }
        assert_eq!(secret_at_start(dir, "cluster-secret fourth"), "fourth");
        assert!(!is_stored(dir, "third"));
        assert_eq!(secret_at_start(dir, "cluster-secret first"), "first");
    }

    #[test]
    fn a_configuration_that_was_saved_half_way_does_not_admit_the_old_secret_again() {
        let dir = tempfile::tempdir().unwrap();
        let steps = ["new", "old", ""].map(|it| [("cluster-secret-alternate", it)]);
        run(dir.path(), "", &[&steps[0], &steps[1], &steps[2]]);
        let config = run(dir.path(), "cluster-secret-alternate old", &[]);
        assert!(config.alternate_secret.is_none());
    }

    #[test]
    fn of_a_secret_in_a_file_only_the_path_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(dir.join("a"), "first").unwrap();
        fs::write(dir.join("b"), "second").unwrap();
        let text = "cluster-secret-file a";
        run(dir, text, &[&[("cluster-secret-file", "b")]]);
        assert_eq!(secret_at_start(dir, text), "second");
        assert!(!is_stored(dir, "second"));
        fs::write(dir.join("a"), "third").unwrap();
        assert_eq!(secret_at_start(dir, text), "third");
    }

    #[test]
    fn certificates_are_kept_only_for_peers_and_their_loss_spares_the_secret() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        Authority::create(dir).unwrap().issue("node", 9).unwrap();
        let files = [
            ("tls-cert-file", "node.crt"),
            ("tls-key-file", "node.key"),
            ("tls-ca-cert-file", "ca.crt"),
        ];
        run(dir, "", &[&files]);
        assert!(run(dir, "", &[]).tls.server.is_none());
        let switch = [("tls-cluster", "yes"), ("cluster-secret", "new")];
        let before = run(dir, "", &[&files, &switch]);
        assert_eq!(run(dir, "", &[]).tls, before.tls);
        fs::remove_file(dir.join("node.key")).unwrap();
        assert_eq!(run(dir, "", &[]).tls.cluster, Requirement::No);
        assert_eq!(secret_at_start(dir, ""), "new");
    }

    #[test]
    fn with_a_damaged_file_the_configuration_applies() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE_NAME), [0xff; 7]).unwrap();
        assert_eq!(secret_at_start(dir.path(), "cluster-secret own"), "own");
    }
}
