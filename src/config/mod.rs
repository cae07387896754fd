//! Every setting, declared once, and the ways a value gets into it: a redis.conf style file, the environment, flags,
//! `CONFIG SET`. One name everywhere: `port` in a file, `--port` as a flag, `REDYNAMO_PORT` in the environment.
//!
//! The path of a value: [`source`] collects statements from file, environment and flags in that order; each statement
//! finds its row in the [`table`]; the row's [`SettingKind`] reads the words and gives the canonical text that `CONFIG GET`
//! prints; [`Config::from_values`] makes the typed snapshot that the program reads; [`Settings`] holds both and swaps
//! them whole, so that a reader never sees half of a change.
//!
//! Deliberately absent: what a setting does. No socket is bound, no file is opened for data and no log is written here,
//! except that a directive without meaning here is named once in the log.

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

/// What names of environment variables begin with.
pub const ENVIRONMENT_PREFIX: &str = "REDYNAMO_";

/// The prefix of the environment variables that carry the secrets of a command line.
pub const HIDDEN_PREFIX: &str = "REDYNAMO_HIDDEN_";
