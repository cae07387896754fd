//! The replicated state of one ACL user: a multi-value register with a version vector.
//!
//! A write replaces the versions that its node has seen. Concurrent writes remain as siblings: the user gets the intersection of
//! their rights, and a concurrent deletion wins. A merge therefore never restores a revoked right or depends on wall time. A
//! deleted user's record stays permanently as a tombstone.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::user::User;
use redynamo_base::codec::{Decoded, Reader, put_bytes, put_varint};

/// The replicated state of one user.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct UserRecord {
    pub name: Bytes,
    /// How many times the user was deleted. Connections store this count, so that they cannot inherit a recreated user of the
    /// same name.
    pub(crate) removals: u64,
    /// Each actor's last write: its sequence number and the encoded user (`None` once superseded, empty for a deletion).
    writes: BTreeMap<u64, (u64, Option<Bytes>)>,
}

impl UserRecord {
    pub(super) fn new(name: &[u8]) -> UserRecord {
        UserRecord {
            name: Bytes::copy_from_slice(name),
            ..UserRecord::default()
        }
    }

    /// Replaces all versions of the user with `user`; `None` deletes the user.
    pub(super) fn write(&mut self, actor: u64, user: Option<&User>) {
        self.writes
            .values_mut()
            .for_each(|(_, version)| *version = None);
        let (number, version) = self.writes.entry(actor).or_default();
        *number = number.saturating_add(1);
        *version = Some(user.map(User::encode).unwrap_or_default());
        self.removals = self.removals.saturating_add(user.is_none().into());
    }

    pub(super) fn merge(&mut self, other: &UserRecord) {
        self.removals = self.removals.max(other.removals);
        for (actor, theirs) in &other.writes {
            let mine = self.writes.entry(*actor).or_default();
            if (theirs.0, theirs.1.is_none()) > (mine.0, mine.1.is_none()) {
                mine.clone_from(theirs);
            }
        }
    }

    /// Returns whether the records share history, as opposed to being created independently under one name.
    pub(super) fn is_related_to(&self, other: &UserRecord) -> bool {
        self.writes
            .keys()
            .any(|actor| other.writes.contains_key(actor))
    }

    fn versions(&self) -> impl Iterator<Item = &Bytes> {
        self.writes
            .values()
            .filter_map(|(_, version)| version.as_ref())
    }

    /// Returns whether the record has concurrent versions that differ.
    pub fn is_in_conflict(&self) -> bool {
        self.versions()
            .any(|version| Some(version) != self.versions().next())
    }

    /// Returns the merged user, or `None` if deleted. A version that cannot be decoded grants no rights.
    pub(super) fn user(&self) -> Option<User> {
        if self.versions().any(Bytes::is_empty) {
            return None;
        }
        let siblings = self
            .versions()
            .map(|version| User::decode(version).unwrap_or_else(|_| User::new(false)));
        siblings.reduce(|both, next| both.intersection(&next))
    }

    /// Encodes the record for storage and replication.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, &self.name);
        put_varint(&mut out, self.removals);
        put_varint(&mut out, self.writes.len() as u64);
        for (actor, (number, version)) in &self.writes {
            out.put_u64(*actor);
            put_varint(&mut out, *number);
            out.put_u8(version.is_some().into());
            version
                .iter()
                .for_each(|version| put_bytes(&mut out, version));
        }
        out
    }

    /// Decodes a user record. The data is copied, so that the record does not keep the reader's buffer alive.
    pub fn read(reader: &mut Reader) -> Decoded<UserRecord> {
        let mut record = UserRecord::new(&reader.bytes()?);
        record.removals = reader.varint()?;
        for _ in 0..reader.count()? {
            let (actor, number) = (reader.u64()?, reader.varint()?);
            let version = if reader.u8()? == 0 {
                None
            } else {
                Some(Bytes::copy_from_slice(&reader.bytes()?))
            };
            record.writes.insert(actor, (number, version));
        }
        Ok(record)
    }
}

/// Debug output omits the stored user definitions, which contain password hashes.
impl std::fmt::Debug for UserRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Record")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
