//! Counts what a restore does with each key, and keeps the names of those that it does not write.

use bytes::Bytes;

use redynamo_base::id::Db;

const MAX_NAMES: usize = 1_000;
const MAX_NAME_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreOutcome {
    Written,
    /// Only the dry run has kept it from being written.
    Due,
    Exists,
    /// It has expired, or one of the backup files records its deletion.
    Ended,
    /// The user may know of it, but not write it.
    Forbidden,
    /// The backup lacks it.
    Deleted,
    /// Only the dry run has kept it from being deleted.
    Surplus,
}

impl RestoreOutcome {
    /// Returns the name shown in status replies.
    pub fn name(self) -> &'static str {
        match self {
            RestoreOutcome::Written => "written",
            RestoreOutcome::Due => "due",
            RestoreOutcome::Exists => "exists",
            RestoreOutcome::Ended => "ended",
            RestoreOutcome::Forbidden => "forbidden",
            RestoreOutcome::Deleted => "deleted",
            RestoreOutcome::Surplus => "surplus",
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyTally {
    /// Includes the keys that a dry run would write.
    pub written: u64,
    pub existing: u64,
    pub ended: u64,
    pub forbidden: u64,
    /// Includes the keys that a dry run would delete.
    pub deleted: u64,
    /// The first keys that were not written.
    pub named: Vec<(Db, Bytes, RestoreOutcome)>,
    named_bytes: usize,
}

impl KeyTally {
    pub(super) fn add(&mut self, db: Db, key: &[u8], outcome: RestoreOutcome) {
        *match outcome {
            RestoreOutcome::Written | RestoreOutcome::Due => &mut self.written,
            RestoreOutcome::Exists => &mut self.existing,
            RestoreOutcome::Ended => &mut self.ended,
            RestoreOutcome::Forbidden => &mut self.forbidden,
            RestoreOutcome::Deleted | RestoreOutcome::Surplus => &mut self.deleted,
        } += 1;
        let bytes = self.named_bytes + key.len();
        if !matches!(outcome, RestoreOutcome::Written | RestoreOutcome::Deleted)
            && self.named.len() < MAX_NAMES
            && bytes <= MAX_NAME_BYTES
        {
            self.named_bytes = bytes;
            // A copy, since the key is part of a whole frame of the backup.
            self.named.push((db, Bytes::copy_from_slice(key), outcome));
        }
    }

    pub(super) fn has_permitted_key(&self) -> bool {
        self.written + self.existing + self.ended + self.deleted > 0
    }
}
