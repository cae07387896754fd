//! `MONITOR`: reports commands to the monitors of all nodes. A monitor on `cluster-port` sees only its own node.
//!
//! A line is sent just before its command runs; the line of `EXEC` follows those of its commands,
//! and a script's lines come once it has taken effect. As in Redis, administrative commands and
//! secrets are hidden. Without monitors, the cost is two atomic loads per command.

use std::fmt::Write;

use bytes::Bytes;

use super::{slow, system};
use redynamo_base::id::Db;
use redynamo_commands::core::session::Session;
use redynamo_commands::{Call, Spec};

/// Formats the `MONITOR` line for a client's command in database `db`.
pub(crate) fn line_of_client(
    session: &Session,
    db: Db,
    spec: &'static Spec,
    args: &[Bytes],
) -> Bytes {
    let from = if session.addr.is_empty() {
        "unknown"
    } else if session.is_unix {
        &format!("unix:{}", session.addr.trim_end_matches(":0"))
    } else {
        &session.addr
    };
    line(now_us(), db, from, spec, args)
}

/// Formats the `MONITOR` line for a command called by a script.
pub(crate) fn line_of_script(db: Db, call: &Call) -> Bytes {
    line(now_us(), db, "lua", call.spec, call.args)
}

fn now_us() -> u64 {
    u64::try_from(system::wall().as_micros()).unwrap_or(u64::MAX)
}

/// Formats a `MONITOR` line, such as `1339518083.107412 [0 127.0.0.1:60866] "get" "key"`.
fn line(now_us: u64, db: Db, from: &str, spec: &'static Spec, args: &[Bytes]) -> Bytes {
    let secret = slow::secrets(spec, args);
    let (seconds, micros) = (now_us / 1_000_000, now_us % 1_000_000);
    let mut line = format!("{seconds}.{micros:06} [{} {from}]", db.0);
    for (at, arg) in args.iter().enumerate() {
        line.push(' ');
        let redacted = &slow::REDACTED;
        quote(if secret(at) { redacted } else { arg }, &mut line);
    }
    line.into()
}

/// Appends `arg` in double quotes, escaping bytes that are not printable ASCII.
fn quote(arg: &[u8], line: &mut String) {
    line.push('"');
    for &byte in arg {
        match byte {
            b'"' | b'\\' => line.extend(['\\', char::from(byte)]),
            b'\n' => line.push_str("\\n"),
            b'\r' => line.push_str("\\r"),
            b'\t' => line.push_str("\\t"),
            0x07 => line.push_str("\\a"),
            0x08 => line.push_str("\\b"),
            b' '..=b'~' => line.push(char::from(byte)),
            // Writing to a String cannot fail.
            _ => drop(write!(line, "\\x{byte:02x}")),
        }
    }
    line.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_commands::find;

    #[test]
    fn monitor_lines_use_the_redis_format() {
        let args = ["set", "k", "a\"\\\n\r\t\u{7}\u{8}\u{1}ä"].map(Bytes::from);
        assert_eq!(
            line(
                1_339_518_083_000_412,
                Db(3),
                "127.0.0.1:60866",
                find(b"set").unwrap(),
                &args
            ),
            r#"1339518083.000412 [3 127.0.0.1:60866] "set" "k" "a\"\\\n\r\t\a\b\x01\xc3\xa4""#
        );
    }

    #[test]
    fn monitor_redacts_auth_arguments() {
        let args = ["auth", "me", "hush"].map(Bytes::from);
        let line = line(0, Db(0), "c:1", find(b"auth").unwrap(), &args);
        assert_eq!(line, r#"0.000000 [0 c:1] "auth" "(redacted)" "(redacted)""#);
    }
}
