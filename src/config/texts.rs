//! The values of all settings as normalized text, and accessors that parse them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::statement::decode;
use super::table::{self, Directive};
use super::types::Secret;

/// The values of the settings as normalized text, by name. A missing setting has its default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Values {
    given: BTreeMap<&'static str, String>,
    /// Secrets read from `NAME-file` settings, keyed by `NAME`.
    from_files: BTreeMap<&'static str, Secret>,
    /// The `AWS_*` and proxy variables. They are kept apart from the settings, so `CONFIG REWRITE` never writes them.
    bucket_variables: BTreeMap<String, Secret>,
}

impl Values {
    pub(super) fn note_bucket_variables(&mut self, environment: &[(String, String)]) {
        let set = environment.iter().filter(|(name, value)| {
            !value.is_empty()
                && (name.starts_with("AWS_") || name.to_ascii_lowercase().ends_with("_proxy"))
        });
        self.bucket_variables = set
            .map(|(name, value)| (name.clone(), Secret::new(value.clone())))
            .collect();
    }

    pub(super) fn bucket_variable(&self, name: &str) -> Option<&Secret> {
        self.bucket_variables.get(name)
    }

    /// Returns a setting's configured value, or its default.
    pub(super) fn text(&self, directive: &Directive) -> &str {
        self.given
            .get(directive.name)
            .map_or(directive.default, String::as_str)
    }

    pub(super) fn put(&mut self, directive: &Directive, text: String) {
        self.given.insert(directive.name, text);
    }

    /// Returns whether a setting was set explicitly, even to its default.
    pub(super) fn is_set(&self, name: &str) -> bool {
        self.given.contains_key(name)
    }

    pub(super) fn named(&self, name: &'static str) -> &str {
        table::find(name).map_or("", |directive| self.text(directive))
    }

    pub(super) fn number<T: std::str::FromStr>(&self, name: &'static str) -> Result<T, Unfit> {
        self.named(name)
            .parse()
            .map_err(|_| Unfit::new(name, "the number is too large for this machine"))
    }

    /// Parses the whitespace-separated items of a list setting.
    pub(super) fn list<T: std::str::FromStr>(&self, name: &'static str) -> Vec<T> {
        let items = self.named(name).split_whitespace();
        items.filter_map(|item| item.parse().ok()).collect()
    }

    pub(super) fn yes(&self, name: &'static str) -> bool {
        self.named(name) == "yes"
    }

    pub(super) fn owned(&self, name: &'static str) -> String {
        self.named(name).to_owned()
    }

    pub(super) fn optional(&self, name: &'static str) -> Option<String> {
        Some(self.owned(name)).filter(|text| !text.is_empty())
    }

    /// Resolves a path setting relative to `dir`, as in Redis, or to the working directory if `dir` is not set.
    pub(super) fn file(&self, name: &'static str) -> Option<PathBuf> {
        let dir = self.given.get("dir").map_or("", String::as_str);
        Some(Path::new(dir).join(self.optional(name)?))
    }

    /// Reads secrets from the `NAME-file` settings selected by `wanted`, stripping the trailing newline.
    pub(super) fn read_secrets(&mut self, wanted: impl Fn(&str) -> bool) -> Result<(), Unfit> {
        for secret in table::all().filter(|directive| directive.concealed) {
            let Some(Directive { name, .. }) = table::find(&format!("{}-file", secret.name)) else {
                continue;
            };
            let Some(path) = self.file(name) else {
                self.from_files.remove(secret.name);
                continue;
            };
            let why = format!("{} and {name} cannot both be set", secret.name);
            require(self.text(secret).is_empty(), name, &why)?;
            if wanted(name) {
                let wrong = |why: &str| Unfit::new(name, format!("{}: {why}", path.display()));
                let text =
                    decode(&std::fs::read(&path).map_err(|error| wrong(&error.to_string()))?);
                let text = text.trim_end_matches(['\r', '\n']);
                if text.is_empty() || text.contains(['\n', char::REPLACEMENT_CHARACTER]) {
                    return Err(wrong("the file must hold one line of UTF-8 text"));
                }
                self.from_files
                    .insert(secret.name, Secret::new(text.to_owned()));
            }
        }
        Ok(())
    }

    /// Returns the secrets from files that begin or end with a blank. The blank stays part of the secret, because clients and
    /// other nodes that read the same file send it.
    pub(super) fn padded_secrets(&self) -> impl Iterator<Item = &'static str> {
        let is_padded = |secret: &Secret| secret.as_str().trim() != secret.as_str();
        self.from_files
            .iter()
            .filter_map(move |(name, secret)| is_padded(secret).then_some(*name))
    }

    pub(super) fn secret(&self, name: &'static str) -> Option<Secret> {
        self.optional(name)
            .map(Secret::new)
            .or_else(|| self.from_files.get(name).cloned())
    }

    pub(super) fn milliseconds(&self, name: &'static str) -> Result<Duration, Unfit> {
        self.number(name).map(Duration::from_millis)
    }

    /// Returns a setting given in seconds, or `None` for 0.
    pub(super) fn seconds(&self, name: &'static str) -> Result<Option<Duration>, Unfit> {
        Ok(Some(self.number(name)?)
            .filter(|seconds| *seconds > 0)
            .map(Duration::from_secs))
    }
}

/// A conflict between settings: the setting to change, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Unfit {
    pub(super) name: &'static str,
    pub(super) why: String,
}

impl Unfit {
    pub(super) fn new(name: &'static str, why: impl Into<String>) -> Unfit {
        Unfit {
            name,
            why: why.into(),
        }
    }
}

/// Fails with `why` for the setting `name` unless the condition holds.
pub(super) fn require(holds: bool, name: &'static str, why: &str) -> Result<(), Unfit> {
    holds.then_some(()).ok_or_else(|| Unfit::new(name, why))
}
