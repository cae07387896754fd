//! Starts backups and reports their status.

use jiff::Timestamp;

use super::Server;
use super::observe::system::now_ms;
use super::operate::int;
use crate::config::Config;
use crate::node::{BackupError, BackupInventory, BackupStatus, Listing, Node};
use crate::resp::Reply;

impl Server {
    /// Begins a backup with the present settings.
    pub(crate) fn begin_backup(&self, name: &str) -> Result<(), BackupError> {
        // The margin makes the backup fail before writes of clients do.
        let least = self.disk.lock().least;
        self.node().backups.begin_backup(
            name,
            self.settings.config().backup.clone(),
            least.saturating_add(least / 4),
        )
    }
}

/// Returns the status of the running or most recent backup operation.
pub(super) fn backups(node: &Node, config: &Config) -> Reply {
    let BackupStatus {
        stage,
        name,
        began_ms,
        ended_ms,
        regions,
        rows,
        keys_written,
        keys_existing,
        keys_ended,
        users,
        libraries,
        error,
        skipped,
        coverage,
    } = node.backups.backup_status();
    let text = |text: String| {
        if text.is_empty() {
            Reply::Nil
        } else {
            Reply::bulk(text)
        }
    };
    let end = if ended_ms > 0 { ended_ms } else { now_ms() };
    Reply::map([
        ("stage", Reply::bulk_static(stage.name())),
        ("name", text(name)),
        ("running", Reply::Bool(began_ms > 0 && ended_ms == 0)),
        (
            "took-ms",
            if began_ms > 0 {
                int(end.saturating_sub(began_ms))
            } else {
                Reply::Nil
            },
        ),
        ("regions", int(regions)),
        ("rows", int(rows)),
        ("error", text(error.unwrap_or_default())),
        ("skipped", texts(skipped)),
        ("shared", Reply::Bool(config.backup.location.is_some())),
        (
            "last-good-ms",
            node.backups.last_backup().good_ms.map_or(Reply::Nil, int),
        ),
        (
            "complete",
            coverage.complete.map_or(Reply::Nil, Reply::Bool),
        ),
        ("missing", texts(coverage.missing)),
        ("unreachable", texts(coverage.unreachable)),
        ("keys-written", int(keys_written)),
        ("keys-existing", int(keys_existing)),
        ("keys-ended", int(keys_ended)),
        ("users-written", int(users.written)),
        (
            "users-skipped",
            Reply::array(users.skipped.into_iter().map(Reply::Bulk)),
        ),
        ("libraries-written", int(libraries.written)),
        (
            "libraries-skipped",
            Reply::array(libraries.skipped.into_iter().map(Reply::Bulk)),
        ),
    ])
}

pub(super) fn backup_list(node: &Node, config: &Config, refresh: bool) -> Reply {
    let config = &config.backup;
    if refresh {
        node.backups.list_backups(config.clone());
    }
    let Listing {
        running,
        entries,
        error,
    } = node.backups.backup_listing();
    let backups = entries.into_iter().map(|found| {
        let BackupInventory {
            entry, coverage, ..
        } = found;
        let began = entry
            .manifests
            .iter()
            .map(|manifest| manifest.began_ms / 1000)
            .min();
        let began = began.and_then(|second| Timestamp::from_second(second.cast_signed()).ok());
        let bytes = entry
            .manifests
            .iter()
            .map(|manifest| manifest.summary.bytes)
            .fold(0, u64::saturating_add);
        Reply::map([
            ("name", Reply::bulk(entry.name.clone())),
            (
                "began",
                began.map_or(Reply::Nil, |time| Reply::bulk(time.to_string())),
            ),
            (
                "nodes",
                entry
                    .newest()
                    .map_or(Reply::Nil, |newest| int(newest.owners.len() as u64)),
            ),
            ("verified", int(entry.manifests.len() as u64)),
            ("bytes", int(bytes)),
            (
                "complete",
                coverage.complete.map_or(Reply::Nil, Reply::Bool),
            ),
            ("missing", texts(coverage.missing)),
            ("unreachable", texts(coverage.unreachable)),
        ])
    });
    Reply::map([
        ("running", Reply::Bool(running)),
        ("error", error.map_or(Reply::Nil, Reply::bulk)),
        ("backups", Reply::array(backups)),
    ])
}

fn texts(all: Vec<String>) -> Reply {
    Reply::array(all.into_iter().map(Reply::bulk))
}
