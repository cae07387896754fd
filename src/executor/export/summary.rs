//! Statistics of an exported snapshot, including the data that its RDB version cannot represent.

use redynamo_rdb::write::RdbVersion;
use redynamo_resp::Reply;
use redynamo_resp::parts::{field, int};

/// The statistics of a snapshot, or of one node's part of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExportSummary {
    pub version: RdbVersion,
    pub bytes: u64,
    pub keys: u64,
    /// Keys with concurrent values. The snapshot contains only the value that a plain read returns.
    pub with_siblings: u64,
    /// Hash fields whose expiry the RDB version cannot represent.
    pub dropped_expiries: u64,
    /// Function libraries that the RDB version cannot represent.
    pub dropped_libraries: u64,
    /// The number of exported streams whose listpack encoding Redis 8.8 and Valkey 9.1 misread. These servers need an export with
    /// `--rdb-version` 14 and 80.1 respectively.
    pub legacy_streams: u64,
}

impl ExportSummary {
    pub(super) fn add(&mut self, other: &ExportSummary) {
        self.version = self.version.max(other.version);
        self.bytes += other.bytes;
        self.keys += other.keys;
        self.with_siblings += other.with_siblings;
        self.dropped_expiries += other.dropped_expiries;
        self.dropped_libraries += other.dropped_libraries;
        self.legacy_streams += other.legacy_streams;
    }

    /// Returns a warning for each kind of data that a server loading the snapshot may lose.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let counts = [
            (
                "Hash fields written without their expiry, which this RDB version cannot hold",
                self.dropped_expiries,
            ),
            (
                "Libraries of functions left out, which this RDB version cannot hold",
                self.dropped_libraries,
            ),
            (
                "Streams that need --rdb-version 14 for Redis 8.8, and 80.1 for Valkey 9.1",
                self.legacy_streams,
            ),
        ];
        counts
            .into_iter()
            .filter(|(_, count)| *count > 0)
            .map(|(what, count)| format!("{what}: {count}"))
    }

    /// Encodes the summary for other nodes and for `redynamo export`.
    pub fn to_reply(&self) -> Reply {
        let figures = [
            ("version", self.version as u64),
            ("bytes", self.bytes),
            ("keys", self.keys),
            ("with-siblings", self.with_siblings),
            ("dropped-expiries", self.dropped_expiries),
            ("dropped-libraries", self.dropped_libraries),
            ("legacy-streams", self.legacy_streams),
        ];
        Reply::map(figures.map(|(name, figure)| (name, Reply::Int(figure.cast_signed()))))
    }

    /// Decodes a summary encoded by [`ExportSummary::to_reply`].
    pub fn from_reply(reply: &Reply) -> Option<ExportSummary> {
        let figure = |name| u64::try_from(int(field(reply, name))?).ok();
        Some(ExportSummary {
            version: RdbVersion::from_number(figure("version")?)?,
            bytes: figure("bytes")?,
            keys: figure("keys")?,
            with_siblings: figure("with-siblings")?,
            dropped_expiries: figure("dropped-expiries")?,
            dropped_libraries: figure("dropped-libraries")?,
            legacy_streams: figure("legacy-streams")?,
        })
    }
}
