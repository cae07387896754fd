//! Declares every setting once, and reads values from a redis.conf style file, the environment, flags and `CONFIG SET`. The name
//! is the same everywhere: `port` in a file, `--port` as a flag, `REDYNAMO_PORT` in the environment.
//!
//! [`source`] collects statements from the file, the environment and flags, in that order. Each is looked up in the [`table`],
//! and its [`SettingKind`] parses the arguments into the canonical text that `CONFIG GET` prints. [`Config::from_values`] builds
//! the typed snapshot. [`Settings`] holds both forms and swaps them atomically.
//!
//! This module does not apply settings: it binds no sockets and opens no data files. It only logs ignored directives, once.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod aws;
mod backup;
mod cluster_values;
mod error;
pub mod example;
mod later;
mod overview;
mod packaged_modules;
mod proxies;
mod redis;
mod redis_files;
mod rewrite;
mod role;
mod schedule;
mod settings;
mod source;
mod special;
mod statement;
pub mod table;
mod texts;
mod tls;
mod typed;
mod types;
pub mod users;
mod value;
mod words;

pub use backup::BucketConfig;
pub use backup::{BackupConfig, SharedLocation, parse_duration};
pub use cluster_values::{ClusterValues, SettingRecord, SettingText};
pub use error::{ConfigError, Origin, nearest_of};
pub use overview::join_port;
pub use proxies::Proxies;
pub use role::RoleSource;
pub use settings::Settings;
pub use source::Sources;
pub use source::without;
pub use statement::decode;
pub use table::SettingScope;
pub use table::{Directive, Mutability, Reload, find};
pub use tls::{KeyFiles, Requirement, TlsConfig};
pub use typed::Config;
pub use types::StrictDatabases;
pub use types::{Bind, Fsync, LogFormat, LogLevel, OutputLimit, Secret, Supervised};
pub use value::SettingKind;

pub(crate) const ENVIRONMENT_PREFIX: &str = "REDYNAMO_";

/// The prefix of the environment variables to which secret command-line arguments are moved, to keep them out of the process
/// list.
pub const HIDDEN_PREFIX: &str = "REDYNAMO_HIDDEN_";
