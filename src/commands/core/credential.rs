//! Client credentials, and the rights of an authenticated session.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use ring::digest::{SHA256, digest};

use super::call::Call;
use super::denial::Denial;
use super::spec::Spec;
use redynamo_base::id::Db;

/// The credential with which a client logs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    /// No credential, which suffices for a `nopass` user.
    Nothing,
    Password(PasswordHash),
    /// A TLS client certificate that contains the user's name.
    Certificate,
}

/// The SHA-256 of a password in hexadecimal digits, as Redis keeps it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PasswordHash(pub(crate) [u8; 64]);

impl PasswordHash {
    pub fn of(password: &[u8]) -> PasswordHash {
        let mut digits = [0; 64];
        let hash = digest(&SHA256, password);
        for (pair, byte) in digits.as_chunks_mut().0.iter_mut().zip(hash.as_ref()) {
            *pair = [byte >> 4, byte & 15].map(|half| b"0123456789abcdef"[usize::from(half)]);
        }
        PasswordHash(digits)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// A session's cached view of its ACL user.
#[derive(Debug, Clone, Default)]
pub struct Login {
    /// The user's rights; `None` if unrestricted.
    pub(crate) restricted: Option<Arc<dyn Rights>>,
    /// How many times a user of this name had been deleted at login. A different count later means that the user was deleted.
    pub removals: u64,
    /// The ACL user table's change counter when the rights were cached.
    pub(crate) generation: u64,
    /// On `sentinel-port`, the user and credential with which the client could log in on the client port.
    pub(crate) presented: Option<Arc<(Bytes, Credential)>>,
}

/// The permission checks for a restricted user.
pub trait Rights: fmt::Debug + Send + Sync {
    /// Checks that the user may run `call` in `db`.
    fn check(&self, call: &Call, db: Db) -> Result<(), Denial>;

    /// Whether the user may be subscribed to a channel, or to a pattern.
    fn has_channel(&self, name: &[u8], is_pattern: bool) -> bool;

    /// Whether the user has these rights to every key that starts with `prefix`.
    fn has_keys_under(&self, _db: Db, _prefix: &[u8], _rights: u8) -> bool {
        false
    }

    /// Whether the user may apply `command`, which names no keys, to `key`. `None` stands for all keys.
    fn may_apply(&self, _command: &Spec, _db: Db, _key: Option<&[u8]>, _writes: bool) -> bool {
        false
    }
}
