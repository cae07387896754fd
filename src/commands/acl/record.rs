//! What the cluster knows of one user: a multi-value register under a version vector.
//!
//! A write replaces the versions that its node has seen. Writes that did not see each other stay as siblings, and the user
//! is then their intersection; a removal among them removes it. So no merge brings back a right that a write took away,
//! and no clock decides anything. The record of a removed user stays for ever, as a tombstone.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::user::User;
use crate::base::codec::{Decoded, Reader, put_bytes, put_varint};

/// The replicated state of one user.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct UserRecord {
    /// The user's name.
    pub name: Bytes,
    /// How often it was removed. Connections belong to the user of one such count, not to a later one of its name.
    pub removals: u64,
    /// The last write of each actor: its number, and while no other has replaced it, the encoded user. Empty for a removal.
    writes: BTreeMap<u64, (u64, Option<Bytes>)>,
}

impl UserRecord {
    pub(super) fn new(name: &[u8]) -> UserRecord {
        UserRecord {
            name: Bytes::copy_from_slice(name),
            ..UserRecord::default()
        }
    }

    /// Replaces all versions by `user`, or by a removal.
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

    /// Whether both records go back to the same user, and not just to the same name.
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

    /// Whether it has siblings that differ.
    pub fn is_in_conflict(&self) -> bool {
        self.versions()
            .any(|version| Some(version) != self.versions().next())
    }

    /// The user; none if it is removed. A version that cannot be read here gives no rights.
    pub(super) fn user(&self) -> Option<User> {
        if self.versions().any(Bytes::is_empty) {
            return None;
        }
        let siblings = self
            .versions()
            .map(|version| User::decode(version).unwrap_or_else(|_| User::new(false)));
        siblings.reduce(|both, next| both.intersection(&next))
    }

    /// As it is stored and sent.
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

    /// Reads what [`UserRecord::encode`] wrote. The record keeps no part of the reader's buffer alive.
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

/// Versions hold the hashes of passwords.
impl std::fmt::Debug for UserRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Record")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}
