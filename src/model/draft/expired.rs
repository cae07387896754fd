//! Deletes the expired keys and fields that a draft has accessed. See rule 10 (expiry).

use bytes::Bytes;

use super::Draft;
use crate::key_reader::{is_expired_key, may_have_expired_data};
use crate::{Fault, RowKey};
use redynamo_base::id::Region;

impl Draft<'_> {
    /// Returns the head row keys of the accessed keys that hold expired data.
    pub fn head_keys_with_expired_data(
        &self,
        includes_region: impl Fn(Region) -> bool,
    ) -> Vec<Bytes> {
        let expired = self.rows.iter().filter(|key| {
            may_have_expired_data(&key.row.before, self.now())
                && may_have_expired_data(&key.current_cell(), self.now())
                && RowKey::region_of(&key.head, self.scope.context().partitions)
                    .is_some_and(&includes_region)
        });
        expired.map(|key| key.head.clone()).collect()
    }

    /// Deletes all expired data of the key whose head row is `head`.
    pub fn delete_expired_data_of_key(&mut self, head: Bytes) -> Result<(), Fault> {
        let RowKey { db, key, .. } =
            RowKey::decode(head).map_err(|error| Fault::Store(error.to_string()))?;
        self.in_database(db, |draft| {
            if draft.load_key(&key)?.more {
                draft.delete_expired_collections(&key, &|_| true, u64::MAX)
            } else {
                draft.delete_expired(&key, |_| true)
            }
        })
        .map(drop)
    }

    /// Counts the written keys that had expired but were not deleted yet.
    pub fn count_overwritten_expired_keys(&self) -> usize {
        let changed = self.rows.iter().filter(|key| key.has_head_changed());
        changed
            .filter(|key| is_expired_key(&key.row.before, self.now()))
            .count()
    }
}
