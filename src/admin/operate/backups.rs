//! The replies about backups: the status of the latest operation, and the list of backups.

use jiff::Timestamp;

use super::int;
use redynamo_commands::core::operator::KeyRights;
use redynamo_config::Config;
use redynamo_node::{Node, moment_text};
use redynamo_resp::Reply;
use redynamo_server::observe::system::now_ms;
use redynamo_storage::backup::pieces::archive_name;

/// Returns the status of the running or most recent backup operation.
pub(crate) fn backups(node: &Node, config: &Config, rights: &KeyRights) -> Reply {
    let status = node.backups.backup_status();
    let is_running = status.is_running();
    let text = |text: String| {
        if text.is_empty() {
            Reply::Nil
        } else {
            Reply::bulk(text)
        }
    };
    let end = if status.ended_ms > 0 {
        status.ended_ms
    } else {
        now_ms()
    };
    let took = (status.began_ms > 0).then(|| end.saturating_sub(status.began_ms));
    let snapshot = status.cut.map(|id| format!("{id:016x}"));
    let last_good = node.backups.last_backup().good_ms;
    let complete = status.coverage.complete;
    let archive = node.backups.archive_status();
    let named = status.keys.named.into_iter();
    let named = named
        .filter(|(db, key, _)| rights.may_name(*db, key))
        .map(|(db, key, outcome)| {
            Reply::map([
                ("db", int(u64::from(db.0))),
                ("key", Reply::Bulk(key)),
                ("outcome", Reply::bulk_static(outcome.name())),
            ])
        });
    Reply::map([
        ("stage", Reply::bulk_static(status.stage.name())),
        ("name", text(status.name)),
        ("running", Reply::Bool(is_running)),
        ("took-ms", took.map_or(Reply::Nil, int)),
        ("snapshot", snapshot.map_or(Reply::Nil, Reply::bulk)),
        ("regions", int(status.regions)),
        ("rows", int(status.rows)),
        ("error", text(status.error.unwrap_or_default())),
        ("skipped", texts(status.skipped)),
        ("shared", Reply::Bool(config.backup.location.is_some())),
        ("last-good-ms", last_good.map_or(Reply::Nil, int)),
        ("complete", complete.map_or(Reply::Nil, Reply::Bool)),
        ("missing", texts(status.coverage.missing)),
        ("unreachable", texts(status.coverage.unreachable)),
        ("keys-written", int(status.keys.written)),
        ("keys-existing", int(status.keys.existing)),
        ("keys-ended", int(status.keys.ended)),
        ("keys-forbidden", int(status.keys.forbidden)),
        ("keys", Reply::array(named)),
        ("dry-run", Reply::Bool(status.is_dry_run)),
        (
            "forbidden",
            texts(status.forbidden.iter().map(|it| it.name())),
        ),
        ("users-written", int(status.users.written)),
        ("users-skipped", texts(status.users.skipped)),
        ("libraries-written", int(status.libraries.written)),
        ("libraries-skipped", texts(status.libraries.skipped)),
        ("settings-written", int(status.settings.written)),
        ("settings-skipped", texts(status.settings.skipped)),
        ("indexes-written", int(status.indexes.written)),
        ("indexes-skipped", texts(status.indexes.skipped)),
        ("keys-deleted", int(status.keys.deleted)),
        ("moment-ms", status.moment_ms.map_or(Reply::Nil, int)),
        (
            "archive-stored-ms",
            archive.stored_ms.map_or(Reply::Nil, int),
        ),
        ("archive-error", text(archive.error.unwrap_or_default())),
    ])
}

pub(crate) fn backup_list(node: &Node, config: &Config, refresh: bool) -> Reply {
    let config = &config.backup;
    if refresh {
        node.backups.begin_listing(config.clone());
    }
    let listing = node.backups.backup_listing();
    let backups = listing.entries.into_iter().map(|found| {
        let archive = found.kept_moment().map(|it| archive_name(it.cluster));
        let (entry, coverage) = (found.entry, found.coverage);
        let manifests = || entry.manifests.iter();
        let began = manifests().map(|manifest| manifest.began_ms / 1000).min();
        let began = began.and_then(|second| Timestamp::from_second(second.cast_signed()).ok());
        let bytes = manifests()
            .map(|manifest| manifest.summary.bytes)
            .fold(0, u64::saturating_add);
        let began = began.map_or(Reply::Nil, |time| Reply::bulk(time.to_string()));
        let nodes = entry.newest().map(|it| it.owners.len() as u64);
        let complete = coverage.complete.map_or(Reply::Nil, Reply::Bool);
        Reply::map([
            ("name", Reply::bulk(entry.name.clone())),
            ("began", began),
            ("nodes", nodes.map_or(Reply::Nil, int)),
            ("verified", int(entry.manifests.len() as u64)),
            ("bytes", int(bytes)),
            ("complete", complete),
            ("missing", texts(coverage.missing)),
            ("unreachable", texts(coverage.unreachable)),
            ("archive", archive.map_or(Reply::Nil, Reply::bulk)),
        ])
    });
    let own = archive_name(node.membership().cluster);
    let archives = listing.archives.into_iter().map(|archive| {
        let spans = archive.spans.iter().map(|(from, to)| {
            Reply::map(
                [("from", from), ("to", to)]
                    .map(|(name, ms)| (name, Reply::bulk(moment_text(*ms)))),
            )
        });
        Reply::map([
            ("own", Reply::Bool(archive.name == own)),
            ("name", Reply::bulk(archive.name)),
            ("spans", Reply::array(spans)),
            ("missing", texts(archive.missing)),
        ])
    });
    Reply::map([
        ("running", Reply::Bool(listing.running)),
        ("error", listing.error.map_or(Reply::Nil, Reply::bulk)),
        ("backups", Reply::array(backups)),
        ("archives", Reply::array(archives)),
    ])
}

fn texts(all: impl IntoIterator<Item = impl Into<bytes::Bytes>>) -> Reply {
    Reply::array(all.into_iter().map(Reply::bulk))
}
