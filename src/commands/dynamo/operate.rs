//! Parses the administrative `DYNAMO` commands: members, hints, anti-entropy, terms and backups. [`Host::operate`] runs them.

use bytes::Bytes;

use super::{SINCE, first, sub};
use crate::core::call::{Call, int, int_as};
use crate::core::errors::{Answer, CommandError, DB_OUT_OF_RANGE, SYNTAX};
use crate::core::host::Host;
pub use crate::core::operator::OperatorRequest;
use crate::core::operator::{BackupPart, KeyRights, LATEST_MOMENT};
pub use crate::core::operator::{FailoverRequest, Restore, Return, SyncScope};
use crate::core::session::Session;
use crate::core::spec::{Flags, Handler, Spec};
use redynamo_base::history::{ClientEvent, HistoryKind};
use redynamo_base::id::{Db, Partition};
use redynamo_base::num::parse_i64;

pub(crate) const NODES: Spec = sub("NODES", "", Handler::Node(nodes)).doc(
    "Lists the cluster's members and their state as seen by this node.",
    SINCE,
    "O(N), N the number of nodes",
);
pub(crate) const HINTS: Spec = sub("HINTS", "", Handler::Node(hints)).doc(
    "Reports the size and age of the hints that this node holds for unreachable owners.",
    SINCE,
    "O(N), N the number of nodes",
);
pub(crate) const SYNC: Spec = sub("SYNC", "[PARTITION partition | NOW [partition | node]]", Handler::Node(sync))
    .doc(
        "Reports when partitions were last synced with their other owners, and the repairs made; NOW starts a sync.",
        SINCE,
        "O(N), N the number of partitions",
    )
    .flags(Flags::ADMIN);
pub(crate) const SCRUB: Spec = sub("SCRUB", "[NOW]", Handler::Node(scrub))
    .doc(
        "Reports this node's last scrub and any damage found; NOW starts a check of all stored data.",
        SINCE,
        "O(N), N the number of stored bytes, in the background",
    )
    .flags(Flags::ADMIN);
pub(crate) const TERMS: Spec = sub("TERMS", "[partition]", Handler::Node(terms)).doc(
    "Lists the coordinator and term of each partition that this node owns.",
    SINCE,
    "O(N), N the number of partitions",
);
pub(crate) const FAILOVER: Spec = sub("FAILOVER", "<FROM node | TO node | RESET>", Handler::Node(failover))
    .doc(
        "Moves coordination away from a node or to it, without moving data; RESET gives all healthy nodes their usual share.",
        "0.4.0",
        "O(N), N the number of partitions",
    )
    .flags(Flags::ADMIN);

pub(crate) const BACKUP: Spec = sub("BACKUP", "[name [FULL]]", Handler::Node(backup))
    .doc(
        "Starts a verified backup of one moment, with FULL independent of the archive; without a name, reports progress.",
        SINCE,
        "O(N), N the number of rows, in the background",
    )
    .flags(Flags::ADMIN);
pub(crate) const BACKUPS: Spec = sub("BACKUPS", "[REFRESH]", Handler::Node(backups))
    .doc(
        "Returns this node's cached list of backups; REFRESH updates the list from backup-location in the background.",
        SINCE,
        "O(N), N the number of backups",
    )
    .flags(Flags::ADMIN);
pub(crate) const RESTORE: Spec = sub("RESTORE", "name [MISSING | REPLACE | EXACT | USERS | SETTINGS] [AT <unix-time-milliseconds | LATEST>] [MATCH pattern] [DB index] [DRYRUN] [PARTIAL]", Handler::Node(restore))
    .doc(
        "Starts a restore; MISSING adds deleted keys, REPLACE, EXACT, USERS and SETTINGS roll back; AT reads an archive.",
        SINCE,
        "O(N), N the number of rows, in the background",
    )
    .flags(Flags::ADMIN);
pub(crate) const HOT: Spec = sub("HOT", "", Handler::Node(hot))
    .doc(
        "Returns this node's most used keys, with their approximate commands per second.",
        SINCE,
        "O(1)",
    )
    .flags(Flags::ADMIN);
pub(crate) const SLOW: Spec = sub("SLOW", "[count]", Handler::Node(slow))
    .doc(
        "Returns the latest slow commands as SLOWLOG does, with their steps if 'slowlog-trace' is on.",
        SINCE,
        "O(N), N the number of entries returned",
    )
    .flags(Flags::ADMIN);

/// The default number of entries that `DYNAMO SLOW` returns.
const DEFAULT_SLOW: usize = 10;

fn nodes(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    answer(host, OperatorRequest::Nodes)
}

fn hints(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    answer(host, OperatorRequest::Hints)
}

fn sync(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let mut rest = call.cursor(first(call));
    let asked = if rest.take("NOW") {
        OperatorRequest::SyncNow(rest.next_arg().map_or(SyncScope::All, scope))
    } else if rest.take("PARTITION") {
        OperatorRequest::SyncOf(partition(rest.expect()?)?)
    } else {
        OperatorRequest::Sync
    };
    rest.finish()?;
    answer(host, asked)
}

fn scrub(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let mut rest = call.cursor(first(call));
    let now = rest.take("NOW");
    rest.finish()?;
    answer(host, OperatorRequest::Scrub { now })
}

fn terms(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let mut rest = call.cursor(first(call));
    let which = rest.next_arg().map(partition).transpose()?;
    rest.finish()?;
    answer(host, OperatorRequest::Terms(which))
}

fn failover(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let mut rest = call.cursor(first(call));
    let name = |arg: &Bytes| String::from_utf8_lossy(arg).into_owned();
    let asked = if rest.take("FROM") {
        FailoverRequest::From(name(rest.expect()?))
    } else if rest.take("TO") {
        FailoverRequest::To(name(rest.expect()?))
    } else if rest.take("RESET") {
        FailoverRequest::Reset
    } else {
        return Err(SYNTAX.into());
    };
    rest.finish()?;
    answer(host, OperatorRequest::Failover(asked))
}

fn backup(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let mut rest = call.cursor(first(call));
    let asked = match rest.next_arg() {
        Some(name) => OperatorRequest::Backup {
            name: backup_name(name)?,
            is_full: rest.take("FULL"),
        },
        None => OperatorRequest::Backups(KeyRights::of(session, call.spec)),
    };
    rest.finish()?;
    answer(host, asked)
}

fn backups(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let mut rest = call.cursor(first(call));
    let refresh = rest.take("REFRESH");
    rest.finish()?;
    answer(host, OperatorRequest::BackupList { refresh })
}

fn restore(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let mut rest = call.cursor(first(call));
    let mut restore = Restore {
        name: backup_name(rest.expect()?)?,
        rights: KeyRights::of(session, call.spec),
        ..Restore::default()
    };
    while let Some(word) = rest.next_arg() {
        match (&word.to_ascii_uppercase()[..], restore.how) {
            (b"MISSING" | b"ANEW", Return::AsItWas) => restore.how = Return::Missing,
            (b"REPLACE", Return::AsItWas) => restore.how = Return::Replace,
            (b"EXACT", Return::AsItWas) => restore.how = Return::Exact,
            (b"AT", _) if restore.at_ms.is_none() => {
                restore.at_ms = Some(if rest.take("LATEST") {
                    LATEST_MOMENT
                } else {
                    int_as(rest.expect()?)
                        .ok_or("ERR AT needs a Unix time in milliseconds, or LATEST")?
                });
            }
            (b"USERS", Return::AsItWas) => restore.how = Return::Users,
            (b"SETTINGS", Return::AsItWas) => restore.how = Return::Settings,
            (b"MATCH", Return::Missing | Return::Replace | Return::Exact)
                if restore.pattern.is_none() =>
            {
                restore.pattern = Some(rest.expect()?.clone());
            }
            (b"DB", Return::Missing | Return::Replace | Return::Exact) if restore.db.is_none() => {
                let db = u8::try_from(int(rest.expect()?)?).ok();
                let db = db.filter(|db| u32::from(*db) < host.databases());
                restore.db = Some(Db(db.ok_or(DB_OUT_OF_RANGE)?));
            }
            (b"DRYRUN", Return::Missing | Return::Replace | Return::Exact) => {
                restore.dry_run = true
            }
            (b"PARTIAL", _) => restore.partial = true,
            _ => return Err(SYNTAX.into()),
        }
    }
    if restore.partial && (restore.how == Return::Exact || restore.at_ms.is_some()) {
        return Err(
            "ERR PARTIAL cannot be used with EXACT or AT, which give only whole states".into(),
        );
    }
    restore.forbidden = forbidden_parts(session, host, &restore.rights);
    check_rights(&restore, host)?;
    restore.event = (!restore.dry_run).then(|| event_of(&restore, session));
    answer(host, OperatorRequest::Restore(Box::new(restore)))
}

/// Returns the parts of a backup that the user could not write with commands. Otherwise a restore would give it those rights.
fn forbidden_parts(session: &Session, host: &dyn Host, rights: &KeyRights) -> Vec<BackupPart> {
    let may_run = |name: &[u8], args: &[Bytes]| {
        let permits = |spec| session.may(&Call { spec, args }, Db(0)).is_ok();
        session.restricted().is_none() || host.find_command(name).is_some_and(permits)
    };
    let setuser = ["ACL".into(), "SETUSER".into(), session.user.clone()];
    let set = ["CONFIG", "SET", "timeout", "0"].map(Bytes::from);
    let load = ["FUNCTION", "LOAD", ""].map(Bytes::from);
    let create = ["FT.CREATE", "", ""].map(Bytes::from);
    let may_index = may_run(b"ft.create", &create) && rights.may_write(Db(0), None);
    let parts = [
        (BackupPart::Users, may_run(b"acl|setuser", &setuser)),
        (BackupPart::Settings, may_run(b"config|set", &set)),
        (BackupPart::Functions, may_run(b"function|load", &load)),
        (BackupPart::Indexes, may_index),
    ];
    let forbidden = parts.into_iter().filter(|(_, is_permitted)| !is_permitted);
    forbidden.map(|(part, _)| part).collect()
}

/// Refuses a restore that cannot leave out what the user may not write.
fn check_rights(restore: &Restore, host: &dyn Host) -> Result<(), &'static str> {
    let may_write_all = || {
        let mut dbs = (0..=u8::MAX).filter(|db| u32::from(*db) < host.databases());
        dbs.all(|db| restore.rights.may_write(Db(db), None))
            && restore.includes(BackupPart::Functions)
            && restore.includes(BackupPart::Indexes)
    };
    match restore.how {
        Return::Users if !restore.includes(BackupPart::Users) => {
            Err("NOPERM restoring users also needs the right to run 'acl|setuser'")
        }
        Return::Settings if !restore.includes(BackupPart::Settings) => {
            Err("NOPERM restoring settings also needs the right to run 'config|set'")
        }
        Return::AsItWas if !may_write_all() => Err(
            "NOPERM a whole restore needs the right to write all keys of all databases, and to run 'function|load' and 'ft.create': add MISSING or REPLACE",
        ),
        _ => Ok(()),
    }
}

/// Describes a restore without its pattern, which may be a key.
fn event_of(restore: &Restore, session: &Session) -> ClientEvent {
    let scope = match restore.how {
        Return::AsItWas => "everything",
        Return::Missing => "missing keys",
        Return::Replace => "replacing keys",
        Return::Exact => "replacing and deleting keys",
        Return::Users => "users",
        Return::Settings => "settings",
    };
    let pattern = restore
        .pattern
        .as_ref()
        .map_or("", |_| " that match a pattern");
    let db = restore.db.map(|db| format!(" in database {}", db.0));
    let (name, db) = (&restore.name, db.unwrap_or_default());
    let what = format!("Restore of {name} began ({scope}{pattern}{db})");
    ClientEvent::new(HistoryKind::Backup, &what, &session.user, &session.addr)
}

/// Validates a backup name. Paths are rejected, so that clients cannot access arbitrary files.
pub fn names_backup(name: &[u8]) -> bool {
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    (1..=64).contains(&name.len()) && name.iter().all(plain) && !name.starts_with(b".")
}

fn backup_name(arg: &Bytes) -> Result<String, CommandError> {
    if names_backup(arg) {
        Ok(String::from_utf8_lossy(arg).into_owned())
    } else {
        Err("ERR a backup's name is up to 64 letters, digits, dots, dashes and underscores".into())
    }
}

fn hot(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    answer(host, OperatorRequest::Hot)
}

fn slow(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let mut rest = call.cursor(first(call));
    let count = rest.next_arg();
    rest.finish()?;
    let count = count.map_or(Some(DEFAULT_SLOW), |arg| parse_i64(arg)?.try_into().ok());
    let count = count.ok_or("ERR count should be 0 or greater")?;
    answer(host, OperatorRequest::Slow(count))
}

pub(crate) fn answer(host: &dyn Host, asked: OperatorRequest) -> Answer {
    host.operate(&asked).map_err(CommandError::from)
}

/// Parses a partition number, or else a node id or name. A 16-digit number is a node id.
fn scope(arg: &Bytes) -> SyncScope {
    match partition(arg) {
        Ok(partition) if arg.len() < 16 => SyncScope::Partition(partition),
        _ => SyncScope::Node(String::from_utf8_lossy(arg).into_owned()),
    }
}

fn partition(arg: &Bytes) -> Result<Partition, CommandError> {
    int_as(arg)
        .map(Partition)
        .ok_or("ERR a partition is a number from 0 to the partition count minus 1".into())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::testing::FakeHost;
    use redynamo_resp::{Reply, inline};

    /// Runs a command line and returns the request that it passes to the host.
    pub(in super::super) fn asked(line: &str) -> Result<OperatorRequest, String> {
        let host = FakeHost::default();
        let args = inline::split(line.as_bytes()).unwrap();
        let spec = crate::resolve(&args).map_err(|error| format!("{error:?}"))?;
        let Handler::Node(run) = spec.run else {
            panic!("the command must have a node handler")
        };
        let session = Session::default();
        run(&Call { spec, args: &args }, &session, &host).map_err(|error| format!("{error:?}"))?;
        Ok(host.asked.lock().unwrap().clone().unwrap())
    }

    #[test]
    fn admin_commands_parse_to_the_matching_requests() {
        let partition = Partition(12);
        let restore = |how, partial| {
            let mut restore = Restore {
                name: "nightly_1".into(),
                how,
                partial,
                ..Restore::default()
            };
            restore.event = Some(event_of(&restore, &Session::default()));
            OperatorRequest::Restore(Box::new(restore))
        };
        for (line, expected) in [
            ("DYNAMO NODES", OperatorRequest::Nodes),
            ("dynamo.hints", OperatorRequest::Hints),
            ("DYNAMO SYNC", OperatorRequest::Sync),
            (
                "DYNAMO.SYNC partition 12",
                OperatorRequest::SyncOf(partition),
            ),
            ("DYNAMO SYNC NOW", OperatorRequest::SyncNow(SyncScope::All)),
            (
                "DYNAMO.SYNC now 12",
                OperatorRequest::SyncNow(SyncScope::Partition(partition)),
            ),
            (
                "DYNAMO SYNC NOW n-2",
                OperatorRequest::SyncNow(SyncScope::Node("n-2".into())),
            ),
            (
                "DYNAMO SYNC NOW 0000000000000012",
                OperatorRequest::SyncNow(SyncScope::Node("0000000000000012".into())),
            ),
            ("DYNAMO.TERMS", OperatorRequest::Terms(None)),
            ("DYNAMO.HOT", OperatorRequest::Hot),
            ("DYNAMO.SLOW", OperatorRequest::Slow(DEFAULT_SLOW)),
            ("DYNAMO SLOW 3", OperatorRequest::Slow(3)),
            ("DYNAMO TERMS 12", OperatorRequest::Terms(Some(partition))),
            (
                "DYNAMO.BACKUP",
                OperatorRequest::Backups(KeyRights::default()),
            ),
            (
                "DYNAMO BACKUP of-2026.12",
                OperatorRequest::Backup {
                    name: "of-2026.12".into(),
                    is_full: false,
                },
            ),
            ("DYNAMO.RESTORE nightly_1", restore(Return::AsItWas, false)),
            (
                "DYNAMO RESTORE nightly_1 anew",
                restore(Return::Missing, false),
            ),
            (
                "DYNAMO RESTORE nightly_1 missing partial",
                restore(Return::Missing, true),
            ),
            (
                "DYNAMO.BACKUPS refresh",
                OperatorRequest::BackupList { refresh: true },
            ),
        ] {
            assert_eq!(asked(line), Ok(expected), "{line}");
        }
    }

    #[test]
    fn admin_commands_reject_invalid_arguments() {
        for line in [
            "DYNAMO SYNC PARTITION",
            "DYNAMO SYNC PARTITION x",
            "DYNAMO SYNC 12",
            "DYNAMO SYNC NOW 1 2",
            "DYNAMO TERMS -1",
            "DYNAMO TERMS 65536",
            "DYNAMO TERMS 1 2",
            "DYNAMO HINTS all",
            "DYNAMO BACKUP ../elsewhere",
            "DYNAMO BACKUP ..",
            "DYNAMO RESTORE /etc",
            "DYNAMO RESTORE",
            "DYNAMO RESTORE a b",
            "DYNAMO RESTORE a DRYRUN",
            "DYNAMO RESTORE a USERS DB 0",
            "DYNAMO RESTORE a REPLACE DB",
            "DYNAMO RESTORE a REPLACE DB -1",
            "DYNAMO RESTORE a REPLACE DB 255",
            "DYNAMO RESTORE a REPLACE DB 0 DB 1",
            "DYNAMO RESTORE a AT",
            "DYNAMO RESTORE a AT -1",
            "DYNAMO RESTORE a AT 1 AT 2",
            "DYNAMO RESTORE a AT LATEST PARTIAL",
            "DYNAMO RESTORE a EXACT PARTIAL",
            "DYNAMO SLOW -1",
        ] {
            assert!(asked(line).is_err(), "{line}");
        }
    }

    #[test]
    fn refused_admin_request_returns_the_reason() {
        let host = FakeHost::default();
        host.refuses
            .store(true, std::sync::atomic::Ordering::Relaxed);
        let refused = answer(&host, OperatorRequest::SyncNow(SyncScope::All))
            .unwrap_err()
            .into_reply();
        assert_eq!(refused, Reply::error("ERR not here"));
    }
}
