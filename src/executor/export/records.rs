//! Encodes the keys in snapshots of regions as the records of an RDB file.

use std::iter::Peekable;
use std::sync::Arc;

use bytes::Bytes;

use super::{CHUNK_BYTES, ExportSummary};
use redynamo_base::id::Db;
use redynamo_commands::dump::KeyEncoder;
use redynamo_model::{Fault, RowKey};
use redynamo_rdb::write::{RdbVersion, put_database};
use redynamo_replica::CopiedRows;

/// A deterministic RDB encoder: the same rows, time and version yield the same bytes.
pub(super) struct RdbEncoder {
    rows: Peekable<CopiedRows>,
    now: u64,
    version: Option<RdbVersion>,
    db: Option<Db>,
    /// The bytes of the current value that have not been returned yet.
    rest: Bytes,
    /// The totals of the records read so far.
    pub(crate) summary: ExportSummary,
}

impl RdbEncoder {
    pub(crate) fn new(
        copies: Vec<CopiedRows>,
        now: u64,
        version: Option<RdbVersion>,
    ) -> RdbEncoder {
        let rows: CopiedRows = Box::new(copies.into_iter().flatten());
        RdbEncoder {
            rows: rows.peekable(),
            now,
            version,
            db: None,
            rest: Bytes::new(),
            summary: ExportSummary::default(),
        }
    }

    /// Returns the next chunk of RDB data, and whether it is the last.
    pub(crate) fn next_chunk(&mut self) -> Result<(Bytes, bool), Fault> {
        let mut out = Vec::new();
        let mut more = true;
        while more && out.len() < CHUNK_BYTES {
            if self.rest.is_empty() {
                more = self.try_start_encoding_next_key(&mut out)?;
            }
            out.extend_from_slice(&self.rest.split_to(self.rest.len().min(CHUNK_BYTES)));
        }
        self.summary.bytes += out.len() as u64;
        Ok((out.into(), !more))
    }

    /// Reads the rows of the next key; false if there is none.
    fn try_start_encoding_next_key(&mut self, out: &mut Vec<u8>) -> Result<bool, Fault> {
        let Some((first, cell)) = self.rows.next().transpose()? else {
            return Ok(false);
        };
        let RowKey { db, token, key } = decode_row(&first)?;
        let head = RowKey::head_with_token(db, token, &key);
        let mut encoder = KeyEncoder::new(self.now, self.version);
        encoder.add(&first, Arc::new(cell))?;
        while let Some(read) = self
            .rows
            .next_if(|read| !matches!(read, Ok((row, _)) if !RowKey::belongs_to_key(row, &head)))
        {
            let (row, cell) = read?;
            encoder.add(&row, Arc::new(cell))?;
        }
        let Some(encoded) = encoder.finish() else {
            return Ok(true);
        };
        self.summary.add(&ExportSummary {
            version: encoded.value.version,
            keys: 1,
            legacy_streams: encoded.value.has_legacy_listpack.into(),
            with_siblings: encoded.had_siblings.into(),
            dropped_expiries: encoded.dropped_expiries,
            ..ExportSummary::default()
        });
        if self.db.replace(db) != Some(db) {
            put_database(out, db.0);
        }
        self.rest = encoded.value.put_record(out, &key, encoded.expires_ms);
        Ok(true)
    }
}

pub(super) fn decode_row(row: &Bytes) -> Result<RowKey, Fault> {
    RowKey::decode(row.clone()).map_err(|error| Fault::Store(format!("invalid row name: {error}")))
}
