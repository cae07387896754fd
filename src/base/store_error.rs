//! The error of `storage`. It is declared here so that `model` can convert it, as neither crate knows the other.

use std::sync::Arc;

use crate::limits::MAX_ROW_KEY_BYTES;

/// A storage error. Cheap to clone, since one failure is returned to many waiters.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The key is empty or longer than [`MAX_ROW_KEY_BYTES`]. Nothing was written, and the store remains usable.
    #[error("a row key of {0} bytes: not between 1 and {MAX_ROW_KEY_BYTES}")]
    KeyLength(usize),
    /// The store reserves the key. Nothing was written, and the store remains usable.
    #[error("this row key is reserved for the store")]
    KeyReserved,
    /// The value exceeds 4 GiB. Nothing was written, and the store remains usable.
    #[error("a row of {0} bytes is too long")]
    ValueTooLong(usize),
    /// The file of a blob or large batch could not be written. None of it is stored, and the store remains usable.
    #[error("{0}")]
    NoSpace(Arc<str>),
    /// A write or sync failed. Until the store is reopened, it is read-only and the outcome of that batch is unknown.
    #[error("the store takes no more writes: {0}")]
    Failed(Arc<str>),
    /// Stored bytes could not be read or do not match their checksum. Other rows may well be readable.
    #[error("stored data cannot be read: {0}")]
    Damaged(Arc<str>),
    /// Stored data is temporarily inaccessible, for example because the process is out of file descriptors.
    #[error("stored data cannot be read: {0}")]
    Unreachable(Arc<str>),
}
