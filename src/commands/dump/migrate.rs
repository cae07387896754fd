//! Parses the arguments of `MIGRATE`. The `server` module performs the transfer.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::core::errors::SYNTAX;
pub use crate::core::requests::{MigrateTarget, Migration};
use crate::core::session::ClientMode;
use crate::core::spec::ClusterCall;
use crate::{Call, CommandError, Session};

/// The argument positions of `MIGRATE`'s key and of its first option.
const KEY: usize = 3;
const OPTIONS: usize = 6;

const DEFAULT_TIMEOUT_MS: u64 = 1000;

/// Yields each option in upper case, with the positions of its values. The parser, ACL checks and logs share this function, so
/// that none mistakes a password for a key.
fn options(args: &[Bytes]) -> impl Iterator<Item = (Vec<u8>, Range<usize>)> {
    let mut next = OPTIONS;
    std::iter::from_fn(move || {
        let name = args.get(next)?.to_ascii_uppercase();
        let start = next + 1;
        next = match &name[..] {
            b"AUTH" => start + 1,
            b"AUTH2" => start + 2,
            b"KEYS" => args.len(),
            _ => start,
        };
        Some((name, start..next))
    })
}

pub(super) fn keys(args: &[Bytes]) -> Vec<usize> {
    match options(args).find(|(name, _)| name == b"KEYS") {
        Some((_, keys)) if args.get(KEY).is_some_and(Bytes::is_empty) => keys.collect(),
        None if args.len() > KEY => vec![KEY],
        _ => Vec::new(),
    }
}

/// Returns the positions of the user names and passwords among the arguments of `MIGRATE`, in ascending order.
pub fn secrets(args: &[Bytes]) -> Vec<usize> {
    options(args)
        .filter(|(name, _)| name.starts_with(b"AUTH"))
        .flat_map(|(_, values)| values)
        .collect()
}

pub(super) fn parse(call: &Call, session: &Session) -> Result<ClusterCall, CommandError> {
    let mut target = MigrateTarget {
        host: call.arg(1).clone(),
        port: call.arg(2).clone(),
        login: Vec::new(),
    };
    let mut copy = false;
    let mut replace = false;
    for (name, values) in options(call.args) {
        match &name[..] {
            b"COPY" => copy = true,
            b"REPLACE" => replace = true,
            b"AUTH" | b"AUTH2" => target.login = call.args.get(values).ok_or(SYNTAX)?.to_vec(),
            b"KEYS" if call.arg(KEY).is_empty() => {}
            b"KEYS" => {
                return Err(
                    "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string".into()
                );
            }
            _ => return Err(SYNTAX.into()),
        }
    }
    let timeout_ms = u64::try_from(call.int(5)?)
        .ok()
        .filter(|ms| *ms > 0)
        .unwrap_or(DEFAULT_TIMEOUT_MS);
    Ok(ClusterCall::Migrate(Box::new(Migration {
        target,
        db: call.int(4)?,
        timeout: Duration::from_millis(timeout_ms),
        keys: call.keys().cloned().collect(),
        copy,
        replace,
        asking: session.mode == ClientMode::Cluster,
    })))
}
