//! `REPLCONF`, `SYNC` and `PSYNC`. They record a Redis replica's request in the session; the connection then sends the data.

use bytes::Bytes;

use crate::core::call::{Call, int};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::core::host::Host;
pub use crate::core::session::Follower;
use crate::core::session::{ReplyMode, Session};
use redynamo_base::num::parse_u64;
use redynamo_rdb::write::RdbVersion;
use redynamo_resp::Reply;

/// The argument of `REPLCONF export` that lets the node choose the RDB version.
pub const ANY_VERSION: &str = "auto";

pub(super) fn replconf(call: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    let (pairs, []) = call.cursor(1).rest().as_chunks::<2>() else {
        return Err(SYNTAX.into());
    };
    for [option, value] in pairs {
        set_option(&mut session.follower, option, value)?;
    }
    Ok(Reply::ok())
}

fn set_option(follower: &mut Follower, option: &Bytes, value: &Bytes) -> Result<(), CommandError> {
    match &option.to_ascii_lowercase()[..] {
        b"listening-port" => {
            follower.port = u16::try_from(int(value)?).map_err(|_| "ERR value is out of range")?
        }
        b"capa" | b"ip-address" | b"rdb-no-compress" | b"rdb-no-checksum" => {}
        b"rdb-only" => follower.snapshot_only = int(value)? != 0,
        b"rdb-filter-only" if value.is_empty() || value.eq_ignore_ascii_case(b"functions") => {
            follower.without_keys = true;
            follower.without_functions = value.is_empty();
        }
        b"rdb-filter-only" => {
            return Err(format!("ERR Unsupported rdb-filter-only option: {}", shown(value)).into());
        }
        // Only Valkey replicas send `REPLCONF version`, so the value is a Valkey version.
        b"version" => {
            let mut release = value.split(|byte| *byte == b'.').map(parse_u64);
            follower.version = match (release.next().flatten(), release.next().flatten()) {
                (Some(9), Some(0)) => Some(RdbVersion::Valkey9),
                (Some(9..), Some(_)) => Some(RdbVersion::Valkey91),
                _ => None,
            };
        }
        b"export" => {
            let version = RdbVersion::named(value);
            if version.is_none() && value != ANY_VERSION {
                return Err(format!("ERR the version of RDB must be {}", RdbVersion::NAMES).into());
            }
            follower.version = version;
            follower.exports = true;
            follower.snapshot_only = true;
        }
        _ => return Err(format!("ERR Unrecognized REPLCONF option: {}", shown(option)).into()),
    }
    Ok(())
}

fn shown(word: &[u8]) -> String {
    word.get(..128).unwrap_or(word).escape_ascii().to_string()
}

/// Requests a full sync. There is no replication backlog, so the id and offset of `PSYNC` are ignored.
pub(crate) fn sync(call: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    if session.executes {
        return Err("ERR Command not allowed inside a transaction".into());
    }
    if call.arg(3).eq_ignore_ascii_case(b"FAILOVER") {
        return Err("ERR PSYNC FAILOVER can't be sent to a master.".into());
    }
    session.follower.command = Some(call.spec.name);
    session.reply_mode = ReplyMode::Off;
    session.closing = true;
    Ok(Reply::ok())
}
