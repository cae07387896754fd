//! Blocking commands, such as `BLPOP`.
//!
//! A blocking command is an ordinary command that replies `Nil` or `NilArray` when it finds no
//! data. Inside a transaction that reply is final. Elsewhere the connection blocks as the
//! declaration says: see `replication/blocking/waiting.rs`.
//!
//! A command whose meaning depends on when it was called (`$` of XREAD) answers `Reply::NotYet`, with the arguments to
//! use from then on.

use std::time::Duration;

use bytes::Bytes;

use super::call::Call;
use super::errors::CommandError;
use crate::base::kind::Kind;
use crate::base::num::parse_f64;
use crate::resp::Arguments;

/// How a command waits.
#[derive(Debug, Clone, Copy)]
pub struct Waits {
    /// For how long; none if it does not wait as it was called.
    pub timeout: fn(&Call) -> Result<Option<BlockTimeout>, CommandError>,
    /// Where among its arguments the keys stand that it waits for, in their order.
    pub keys: fn(&Call) -> Vec<usize>,
    /// The type that a key must hold to wake the client; `None` if any change wakes it, including
    /// deletion.
    pub kind: Option<Kind>,
    /// For a command that may find nothing in a key of that type: a hash of what it asks for. When one client finds nothing, others
    /// with the same hash are not woken.
    pub question: Option<fn(&Call) -> u128>,
    /// After how long to try again although no key has changed, if time alone can give the command data.
    pub retry_after: fn(&Call) -> Option<Duration>,
    /// Builds the command to retry for the one key that became ready.
    pub alone: fn(&Call, usize) -> Arguments,
}

impl Waits {
    /// Waits for any key of `key [key ...] timeout` to hold this type.
    pub const fn for_any(kind: Kind) -> Waits {
        Waits {
            timeout: last_as_seconds,
            keys: |call| call.spec.keys.positions(call.args),
            kind: Some(kind),
            question: None,
            retry_after: |_| None,
            alone: |call, at| with_arguments(call, 1..call.args.len() - 1, [call.arg(at).clone()]),
        }
    }
}

/// The call with one of its keys alone, of which the number stands at `number`.
pub fn counted_alone(call: &Call, number: usize, at: usize) -> Arguments {
    let keys = call.spec.keys.positions(call.args).len();
    with_arguments(
        call,
        number..number + 1 + keys,
        [Bytes::from_static(b"1"), call.arg(at).clone()],
    )
}

pub fn last_as_seconds(call: &Call) -> Result<Option<BlockTimeout>, CommandError> {
    BlockTimeout::seconds(call.arg(call.args.len() - 1)).map(Some)
}

/// For how long a client waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockTimeout {
    /// Until there is something.
    Endless,
    /// So long.
    For(Duration),
}

impl BlockTimeout {
    /// A timeout in seconds, which may have a fraction; 0 is for ever.
    pub fn seconds(arg: &[u8]) -> Result<BlockTimeout, CommandError> {
        let seconds = parse_f64(arg).ok_or("ERR timeout is not a float or out of range")?;
        BlockTimeout::of((seconds * 1000.0).ceil())
    }

    /// A timeout in milliseconds; 0 is for ever.
    pub fn milliseconds(arg: &[u8]) -> Result<BlockTimeout, CommandError> {
        let ms = crate::base::num::parse_i64(arg)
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

/// The arguments of a call with others in place of some of them.
pub fn with_arguments(
    call: &Call,
    range: std::ops::Range<usize>,
    instead: impl IntoIterator<Item = Bytes>,
) -> Arguments {
    let part =
        |range: std::ops::Range<usize>| call.args.get(range).unwrap_or_default().iter().cloned();
    part(0..range.start)
        .chain(instead)
        .chain(part(range.end..call.args.len()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_read_and_refused_as_in_redis() {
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
