//! Declares every setting once, and reads values from a redis.conf style file, the environment, flags and `CONFIG SET`. The name
//! is the same everywhere: `port` in a file, `--port` as a flag, `REDYNAMO_PORT` in the environment.
//!
//! [`source`] collects statements from the file, the environment and flags, in that order. Each is looked up in the [`table`],
//! and its [`SettingKind`] parses the arguments into the canonical text that `CONFIG GET` prints. [`Config::from_values`] builds
//! the typed snapshot. [`Settings`] holds both forms and swaps them atomically.
//!
//! This module does not apply settings: it binds no sockets and opens no data files. It only logs ignored directives, once.

mod backup;
mod cluster_values;
mod error;
pub mod example;
mod later;
mod overview;
mod proxies;
mod redis;
mod redis_files;
mod rewrite;
mod role;
mod schedule;
mod settings;
pub mod source;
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

pub use backup::{BackupConfig, BucketConfig, SharedLocation};
pub use cluster_values::{ClusterValues, SettingRecord, SettingText};
pub use error::{ConfigError, Origin, nearest_of};
pub use proxies::Proxies;
pub use redis_files::RedisFiles;
pub use role::RoleSource;
pub use schedule::Schedule;
pub use settings::Settings;
pub use source::{Sources, without};
pub use statement::decode;
pub use table::{Directive, Meaning, Mutability, Reload, SettingScope, find};
pub use tls::{KeyFiles, Requirement, TlsConfig};
pub use typed::Config;
pub use types::{
    Bind, Fsync, LogFormat, LogLevel, OutputLimit, Secret, StrictDatabases, Supervised,
};
pub use value::SettingKind;

pub const ENVIRONMENT_PREFIX: &str = "REDYNAMO_";

/// The prefix of the environment variables that carry the secrets of a command line.
pub const HIDDEN_PREFIX: &str = "REDYNAMO_HIDDEN_";
