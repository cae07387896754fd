//! The errors that abort an import.

use std::io;

use redynamo_rdb as rdb;

pub type Result<T, E = ImportError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("Cannot read {what}: {why}")]
    Unreadable { what: String, why: rdb::RdbError },
    #[error("The source {address} refuses: {why}")]
    SourceRefuses { address: String, why: String },
    #[error("The source {address} is unavailable: {why}")]
    SourceUnavailable { address: String, why: String },
    #[error("The target refuses: {0}")]
    TargetRefuses(String),
    #[error("The target is unavailable: {0}")]
    TargetUnavailable(String),
    #[error(
        "The target already has {0}; pass --replace to overwrite existing data, or --skip to keep it"
    )]
    Conflict(String),
    #[error("Cannot continue: {0}. What was copied stays; --restart deletes it and imports again")]
    CannotResume(&'static str),
    #[error(
        "The import is incomplete: the target lacks the data listed as left out. Run it again with --partial to accept that, \
         or with --restart once the cause is fixed"
    )]
    Incomplete,
    #[error("Another import is using the same state directory")]
    Locked,
    #[error("Interrupted before the import was complete; run the same command to continue")]
    Interrupted,
    /// An I/O error in the state directory. Socket and source file errors are converted where they occur.
    #[error("Cannot use the state directory (--state DIR): {0}")]
    State(#[from] io::Error),
}

pub(crate) const RESHARDED: ImportError =
    ImportError::CannotResume("slots have moved between the source's primaries");
