//! Turns the snapshot of an export into the bytes of an RDB file.

use std::sync::Arc;

use bytes::Bytes;

use super::indexes::ExportedIndexes;
use redynamo_base::crc64;
use redynamo_base::program::VERSION;
use redynamo_base::version::redis_version;
use redynamo_commands::node::follow::Follower;
use redynamo_executor::Executor;
use redynamo_executor::export::{Export, ExportError, ExportReadPass, ExportSummary};
use redynamo_rdb::write::{END, RdbVersion, put_aux, put_header, put_library};

/// An RDB file that is read in pieces.
pub(crate) struct RdbFile<'a> {
    /// Describes the whole file, including its length.
    pub(crate) summary: ExportSummary,
    /// The code of the function libraries when the file was begun.
    pub(crate) libraries: Vec<Bytes>,
    pub(crate) indexes: ExportedIndexes,
    preamble: Option<Bytes>,
    /// `None` once the file has ended.
    records: Option<ExportReadPass<'a>>,
    checksum: u64,
}

impl<'a> RdbFile<'a> {
    /// Measures the snapshot, and chooses the RDB version.
    pub(crate) async fn of(
        executor: &Arc<Executor>,
        export: &'a Export,
        wants: Follower,
    ) -> Result<RdbFile<'a>, ExportError> {
        let libraries = executor.libraries().library_codes(executor).await;
        let libraries = libraries.ok_or(ExportError::NoFunctions)?;
        let indexes = ExportedIndexes::read(executor).await;
        let indexes = indexes.ok_or(ExportError::NoIndexes)?;
        let mut summary = export.total_snapshot_summary().await?;
        let wanted = if wants.without_functions {
            &[]
        } else {
            &libraries[..]
        };
        if !wanted.is_empty() {
            summary.version = summary.version.max(RdbVersion::Redis7);
        }
        summary.version = wants.version.unwrap_or(summary.version);
        let mut preamble = preamble(&mut summary, wanted, executor.env().now_ms());
        if !wants.without_keys {
            indexes.put_record(&mut preamble);
        }
        summary.bytes += (preamble.len() + size_of_val(&END) + size_of::<u64>()) as u64;
        summary
            .warnings()
            .for_each(|warning| tracing::warn!("In a snapshot: {warning}"));
        Ok(RdbFile {
            summary,
            libraries,
            indexes,
            preamble: Some(preamble.into()),
            records: Some(export.next_read_pass()),
            checksum: 0,
        })
    }

    /// Returns the next piece of the file, which may be empty.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, ExportError> {
        let piece = match (self.preamble.take(), &mut self.records) {
            (Some(preamble), _) => Some(preamble),
            (None, Some(records)) => records.next().await?,
            (None, None) => return Ok(None),
        };
        if let Some(piece) = piece {
            self.checksum = crc64::extend(self.checksum, &piece);
            return Ok(Some(piece));
        }
        self.records = None;
        let checksum = crc64::extend(self.checksum, &[END]);
        Ok(Some([&[END][..], &checksum.to_le_bytes()].concat().into()))
    }
}

/// Encodes the part of the file before the keys. Counts the libraries that its version cannot hold.
fn preamble(summary: &mut ExportSummary, libraries: &[Bytes], now_ms: u64) -> Vec<u8> {
    let mut out = Vec::new();
    put_header(&mut out, summary.version);
    put_aux(&mut out, "redis-ver", redis_version());
    put_aux(&mut out, "redynamo-ver", VERSION);
    put_aux(&mut out, "ctime", &(now_ms / 1000).to_string());
    if summary.version < RdbVersion::Redis7 {
        summary.dropped_libraries = libraries.len() as u64;
    } else {
        libraries
            .iter()
            .for_each(|code| put_library(&mut out, code));
    }
    out
}
