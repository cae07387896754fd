//! Blocking commands, such as `BLPOP`.
//!
//! A blocking command is an ordinary command that replies `Nil` or `NilArray` when it finds no data. Inside a transaction that
//! reply is final. Elsewhere the connection blocks, with the keys and timeout that the command's `Waits` specifies: see
//! `executor/blocking/mod.rs`.
//!
//! A command whose meaning depends on the time of the call (`$` in `XREAD`) returns `Reply::NotYet` with resolved arguments for
//! its retries.

use std::time::Duration;

use bytes::Bytes;

use super::call::Call;
use super::errors::CommandError;
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_f64;

/// The blocking behaviour of a command.
#[derive(Debug, Clone, Copy)]
pub struct Waits {
    /// Returns the timeout, or `None` if this call does not block.
    pub timeout: fn(&Call) -> Result<Option<BlockTimeout>, CommandError>,
    /// Returns the positions of the keys to block on, in order.
    pub keys: fn(&Call) -> Vec<usize>,
    /// The type that a key must hold to wake the client; `None` if any change wakes it, including
    /// deletion.
    pub kind: Option<Kind>,
    /// Returns the arguments that decide whether there is data, for commands such as `XREAD` that may find none in an existing key.
    /// When one client finds no data, others with the same question are not woken.
    pub question: Option<fn(&Call) -> Vec<Bytes>>,
    /// Returns the client's group, if it competes for data only with the other clients of that group.
    pub group: fn(&Call) -> Option<Bytes>,
    /// Returns a retry interval for commands whose data can become available through elapsed time alone.
    pub retry_after: fn(&Call) -> Option<Duration>,
}

impl Waits {
    /// Declares that a command of the form `key [key ...] timeout` blocks until one of its keys holds type `kind`.
    pub(crate) const fn for_any(kind: Kind) -> Waits {
        Waits {
            timeout: last_as_seconds,
            keys: |call| call.spec.keys.positions(call.args),
            kind: Some(kind),
            question: None,
            retry_after: |_| None,
            group: |_| None,
        }
    }
}

pub(crate) fn last_as_seconds(call: &Call) -> Result<Option<BlockTimeout>, CommandError> {
    BlockTimeout::seconds(call.arg(call.args.len() - 1)).map(Some)
}

/// How long a client blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockTimeout {
    Endless,
    For(Duration),
}

impl BlockTimeout {
    /// Parses a timeout in fractional seconds; 0 means no limit.
    pub(crate) fn seconds(arg: &[u8]) -> Result<BlockTimeout, CommandError> {
        let seconds = parse_f64(arg).ok_or("ERR timeout is not a float or out of range")?;
        BlockTimeout::of((seconds * 1000.0).ceil())
    }

    /// Parses a timeout in milliseconds; 0 means no limit.
    pub(crate) fn milliseconds(arg: &[u8]) -> Result<BlockTimeout, CommandError> {
        let ms = redynamo_base::num::parse_i64(arg)
            .ok_or("ERR timeout is not an integer or out of range")?;
        BlockTimeout::of(ms as f64)
    }

    fn of(ms: f64) -> Result<BlockTimeout, CommandError> {
        /// The longest timeout in milliseconds that can be added to the clock without overflow.
        const MOST: f64 = (i64::MAX - (1 << 42)) as f64;
        match ms {
            _ if ms >= MOST => Err("ERR timeout is out of range".into()),
            _ if ms < 0.0 => Err("ERR timeout is negative".into()),
            _ if ms == 0.0 => Ok(BlockTimeout::Endless),
            _ => Ok(BlockTimeout::For(Duration::from_millis(ms as u64))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocking_timeouts_are_parsed_and_validated_as_in_redis() {
        let ms = |ms| Ok(BlockTimeout::For(Duration::from_millis(ms)));
        for (arg, timeout) in [
            ("0", Ok(BlockTimeout::Endless)),
            ("0.0001", ms(1)),
            ("1.5", ms(1500)),
            ("3e-1", ms(300)),
        ] {
            assert_eq!(BlockTimeout::seconds(arg.as_bytes()), timeout, "{arg}");
        }
        for (arg, error) in [
            ("x", "ERR timeout is not a float or out of range"),
            ("nan", "ERR timeout is not a float or out of range"),
            ("-1", "ERR timeout is negative"),
            ("9223372036854775807", "ERR timeout is out of range"),
            ("1e300", "ERR timeout is out of range"),
        ] {
            assert_eq!(
                BlockTimeout::seconds(arg.as_bytes()),
                Err(error.into()),
                "{arg}"
            );
        }
        assert_eq!(BlockTimeout::milliseconds(b"20"), ms(20));
        assert_eq!(
            BlockTimeout::milliseconds(b"0.5"),
            Err("ERR timeout is not an integer or out of range".into())
        );
    }
}
