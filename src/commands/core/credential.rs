//! What a client logs in with.

use std::fmt;

use ring::digest::{SHA256, digest};

/// What a client shows to be a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    /// Nothing: enough for a user with `nopass`.
    Nothing,
    /// A password.
    Password(PasswordHash),
    /// A certificate that names the user.
    Certificate,
}

/// The SHA-256 of a password in hexadecimal digits, as Redis keeps it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PasswordHash(pub(in crate::commands) [u8; 64]);

impl PasswordHash {
    /// Hashes a password.
    pub fn of(password: &[u8]) -> PasswordHash {
        let mut digits = [0; 64];
        for (pair, byte) in digits
            .chunks_exact_mut(2)
            .zip(digest(&SHA256, password).as_ref())
        {
            pair.copy_from_slice(
                &[byte >> 4, byte & 15].map(|half| b"0123456789abcdef"[usize::from(half)]),
            );
        }
        PasswordHash(digits)
    }

    /// The digits.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}
