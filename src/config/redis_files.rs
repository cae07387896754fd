//! The data files that Redis would use with these settings.

use std::path::{Path, PathBuf};

use super::texts::Values;

/// The files that Redis reads at its start, relative to `dir`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisFiles {
    pub rdb: PathBuf,
    /// The manifest of a multi-part AOF.
    pub manifest: PathBuf,
    /// The AOF of a Redis before 7.0.
    pub single_aof: PathBuf,
    /// Whether the AOF is loaded instead of the RDB file.
    pub uses_aof: bool,
    /// Whether an AOF with a truncated last command is accepted.
    pub accepts_truncated: bool,
}

impl RedisFiles {
    pub(super) fn read(values: &Values) -> RedisFiles {
        let aof = values.named("appendfilename");
        RedisFiles {
            rdb: values.named("dbfilename").into(),
            manifest: Path::new(values.named("appenddirname")).join(format!("{aof}.manifest")),
            single_aof: aof.into(),
            uses_aof: values.yes("appendonly"),
            accepts_truncated: values.yes("aof-load-truncated"),
        }
    }
}
