//! Generates the commands that update a key on a Redis replica from its old state to its current one.
//!
//! Commands for a Redis replica are derived from changed rows, not from client commands, because merges and repairs produce
//! states that replaying client commands would not.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::encode::{encode_key, expiry_of};
use super::list_changes::list_changes;
use crate::patch::{CommandSink, PatchOutcome};
use crate::stream::stream_changes;
use redynamo_base::id::Db;
use redynamo_base::kind::Kind;
use redynamo_base::num::format_f64;
use redynamo_model::dirty::{DirtyKey, FormerRows};
use redynamo_model::name::strip_hash_prefix;
use redynamo_model::{CollectionInfo, Fault, KeyReader, View, VisibleRow, long_member};
use redynamo_rdb::write::RdbVersion;
use redynamo_resp::encode_command;

/// Collects the commands for a Redis replica.
pub struct Changes {
    version: RdbVersion,
    commands: BytesMut,
    /// The expiries of hash fields, by key and field. They are sent after `EXEC`, because a server that lacks `HPEXPIREAT` would
    /// discard the transaction.
    field_expiries: BTreeMap<(Db, Vec<u8>), BTreeMap<Bytes, u64>>,
}

impl Changes {
    /// `version` is the RDB version that the replica accepts, if known.
    pub fn new(version: Option<RdbVersion>) -> Changes {
        Changes {
            version: version.unwrap_or(RdbVersion::Redis7),
            commands: BytesMut::new(),
            field_expiries: BTreeMap::new(),
        }
    }

    /// Adds the commands that bring a changed key up to date on the Redis replica.
    pub fn add(&mut self, view: &mut View, key: &[u8], dirty: &DirtyKey) -> Result<(), Fault> {
        let start = self.commands.len();
        if self.patch(view, key, dirty)? == PatchOutcome::Impossible {
            self.commands.truncate(start);
            self.replace(view, key)?;
        }
        Ok(())
    }

    pub fn take_commands(&mut self) -> BytesMut {
        std::mem::take(&mut self.commands)
    }

    pub fn has_field_expiries(&self) -> bool {
        !self.field_expiries.is_empty()
    }

    /// Appends the commands that set the expiries of the hash fields in all commands so far.
    pub fn move_field_expiries_to(&mut self, out: &mut BytesMut) {
        let mut selected = None;
        for ((db, key), fields) in std::mem::take(&mut self.field_expiries) {
            if selected.replace(db) != Some(db) {
                encode_command(&[b"SELECT", db.0.to_string().as_bytes()], out);
            }
            for (field, ms) in fields {
                let ms = ms.to_string();
                encode_command(
                    &[b"HPEXPIREAT", &key, ms.as_bytes(), b"FIELDS", b"1", &field],
                    out,
                );
            }
        }
    }

    fn patch(
        &mut self,
        view: &mut View,
        key: &[u8],
        dirty: &DirtyKey,
    ) -> Result<PatchOutcome, Fault> {
        let DirtyKey::Rows {
            kind,
            deadline,
            former,
        } = dirty
        else {
            return Ok(PatchOutcome::Impossible);
        };
        let holds = view.contents(key)?;
        // An expired collection must be resent whole, because expiry hides its elements without changing their rows.
        let has_expired = (*deadline)
            .min(holds.ends)
            .ms()
            .is_some_and(|ms| ms < view.now());
        let Some(&held) = holds
            .parts
            .last()
            .filter(|it| it.kind == *kind && !has_expired)
        else {
            return Ok(PatchOutcome::Impossible);
        };
        let patch = match kind {
            Kind::List => list_changes(view, key, held, former, self)?,
            Kind::Stream => stream_changes(view, key, former, self)?,
            Kind::Json | Kind::Bloom => PatchOutcome::Impossible,
            _ => self.patch_members(view, key, held, former)?,
        };
        match holds.ends.ms() {
            Some(ms) => self.command(&[b"PEXPIREAT", key, ms.to_string().as_bytes()]),
            None if holds.ends != *deadline => self.command(&[b"PERSIST", key]),
            None => {}
        }
        Ok(patch)
    }

    fn patch_members(
        &mut self,
        view: &mut View,
        key: &[u8],
        held: CollectionInfo,
        former: &FormerRows,
    ) -> Result<PatchOutcome, Fault> {
        let now = view.now();
        for (row, before) in former {
            let cell = view.read_cell(row)?;
            // Only its former cell names a long member that was removed.
            let named = if cell.is_empty() { before } else { &cell };
            let member = strip_hash_prefix(&long_member::row_to_element(row, named.clone()).name);
            match (held.kind, VisibleRow::from_versions(cell.versions(), now)) {
                (Kind::Hash, Some(field)) => {
                    self.command(&[b"HSET", key, &member, field.resolved_value().inline_bytes()]);
                    self.expire_field((view.db(), key), &member, expiry_of(&field, now));
                }
                (Kind::Hash, None) => self.command(&[b"HDEL", key, &member]),
                (Kind::Zset, Some(scored)) => {
                    self.command(&[b"ZADD", key, format_f64(scored.score()).as_bytes(), &member]);
                }
                (Kind::Zset, None) => self.command(&[b"ZREM", key, &member]),
                (_, Some(_)) => self.command(&[b"SADD", key, &member]),
                (_, None) => self.command(&[b"SREM", key, &member]),
            }
        }
        Ok(PatchOutcome::Written)
    }

    fn replace(&mut self, view: &mut View, key: &[u8]) -> Result<(), Fault> {
        let db = view.db();
        if self.has_field_expiries() {
            self.field_expiries.remove(&(db, key.to_vec()));
        }
        let Some(encoded) = encode_key(view, key, Some(self.version))? else {
            self.command(&[b"DEL", key]);
            return Ok(());
        };
        let expiry = encoded.expires_ms.unwrap_or(0).to_string().into_bytes();
        match (encoded.value.as_string(), encoded.expires_ms) {
            (Some(text), None) => self.command(&[b"SET", key, text]),
            (Some(text), Some(_)) => self.command(&[b"SET", key, text, b"PXAT", &expiry]),
            (None, _) => {
                let payload = encoded.value.payload();
                self.command(&[b"RESTORE", key, &expiry, &payload, b"REPLACE", b"ABSTTL"]);
            }
        }
        // Send the hash field expiries that the `RESTORE` payload omits as `HPEXPIREAT` commands. Both Redis and Valkey accept
        // that command, whereas their payload formats for field expiries differ.
        if encoded.dropped_expiries > 0
            && let Some(held) = view.open_collection(key, Kind::Hash)?
        {
            let now = view.now();
            view.for_each_element(key, held, |field| {
                let expiry = VisibleRow::from_versions(field.cell.versions(), now)
                    .and_then(|field| expiry_of(&field, now));
                self.expire_field((db, key), &strip_hash_prefix(&field.name), expiry);
                Ok::<(), Fault>(())
            })?;
        }
        Ok(())
    }

    fn expire_field(&mut self, (db, key): (Db, &[u8]), field: &Bytes, expires_ms: Option<u64>) {
        if let Some(ms) = expires_ms {
            let fields = self.field_expiries.entry((db, key.to_vec())).or_default();
            fields.insert(Bytes::copy_from_slice(field), ms);
        } else if self.has_field_expiries()
            && let Some(fields) = self.field_expiries.get_mut(&(db, key.to_vec()))
        {
            fields.remove(field);
        }
    }
}

impl CommandSink for Changes {
    fn command(&mut self, words: &[&[u8]]) {
        encode_command(words, &mut self.commands);
    }
}
