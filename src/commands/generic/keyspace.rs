//! Commands that span partitions, databases or nodes. Their functions only parse the request.

use bytes::Bytes;

use crate::core::call::{Call, ranged};
use crate::core::errors::{CommandError, SYNTAX};
use crate::core::session::Session;
use crate::core::spec::ClusterCall;
use crate::elements::unknown_scan_option;
use redynamo_base::num::parse_i64;
use redynamo_base::scan_order::parse_cursor;

type Asked = Result<ClusterCall, CommandError>;

pub(super) fn keys(call: &Call, _: &Session) -> Asked {
    Ok(ClusterCall::Keys(call.arg(1).clone()))
}

pub(super) fn scan(call: &Call, _: &Session) -> Asked {
    parse_scan(call)
}

pub(super) fn parse_scan(call: &Call) -> Asked {
    let cursor = parse_cursor(call.arg(1))?;
    let mut pattern = None;
    let mut kind = None;
    let mut count = 10;
    let mut rest = call.cursor(2);
    while let Some(word) = rest.next_arg() {
        if word.eq_ignore_ascii_case(b"COUNT") {
            count = rest.expect_above_zero()?.ok_or(SYNTAX)?;
        } else if word.eq_ignore_ascii_case(b"MATCH") {
            pattern = Some(rest.expect()?.clone());
        } else if word.eq_ignore_ascii_case(b"TYPE") {
            kind = Some(rest.expect()?.to_ascii_lowercase().into());
        } else {
            return Err(unknown_scan_option(word));
        }
    }
    Ok(ClusterCall::Scan {
        cursor,
        pattern,
        kind,
        count,
    })
}

pub(super) fn flushdb(call: &Call, session: &Session) -> Asked {
    check_flush(call)?;
    Ok(ClusterCall::Flush(Some(session.db)))
}

pub(super) fn flushall(call: &Call, _: &Session) -> Asked {
    check_flush(call)?;
    Ok(ClusterCall::Flush(None))
}

/// Checks the `SYNC` or `ASYNC` option. With either, keys vanish at once and their rows are deleted
/// in the background.
pub(crate) fn check_flush(call: &Call) -> Result<(), CommandError> {
    let mut rest = call.cursor(1);
    if !rest.take("ASYNC") {
        rest.take("SYNC");
    }
    rest.finish()
}

pub(super) fn wait(call: &Call, _: &Session) -> Asked {
    Ok(ClusterCall::Wait {
        replicas: call.int(1)?,
        timeout_ms: timeout(call.arg(2))?,
    })
}

pub(super) fn waitaof(call: &Call, _: &Session) -> Asked {
    let local = ranged(call.arg(1), 0, 1)?;
    let replicas = call.int(2)?;
    if replicas < 0 {
        return Err("ERR value is out of range, must be positive".into());
    }
    Ok(ClusterCall::WaitAof {
        local,
        replicas,
        timeout_ms: timeout(call.arg(3))?,
    })
}

fn timeout(arg: &Bytes) -> Result<u64, CommandError> {
    /// An upper bound for Unix time in this century. Redis rejects a timeout that overflows when added to the current time.
    const LATEST_CLOCK_MS: i64 = 1 << 42;
    match parse_i64(arg) {
        None => Err("ERR timeout is not an integer or out of range".into()),
        Some(..0) => Err("ERR timeout is negative".into()),
        Some(ms) if ms > i64::MAX - LATEST_CLOCK_MS => Err("ERR timeout is out of range".into()),
        Some(ms) => Ok(ms.unsigned_abs()),
    }
}
