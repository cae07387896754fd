//! The `DEBUG` subcommands that server and client test suites use. They require `enable-debug-command`.
//!
//! Subcommands tied to Redis' internals, such as `RELOAD`, `LISTPACK`, `HTSTATS` and `SEGFAULT`, are deliberately unsupported.

use bytes::Bytes;

use super::memory;
use crate::core::call::Call;
use crate::core::errors::{Answer, CommandError, NO_SUCH_KEY};
use crate::core::handling::Mark;
use crate::core::host::Host;
use crate::core::session::Session;
use crate::core::spec::{ClusterCall, Flags, Group, Handler, Keys, Spec};
use crate::generic::object;
use crate::help;
use redynamo_base::num::parse_i64;
use redynamo_model::View;
use redynamo_resp::Reply;
use redynamo_ring::Token;

pub static TABLE: &[Spec] = &[
    sub("ERROR", "message", Handler::Node(error)).doc(
        "Returns the message as an error.",
        "1.0.0",
        "O(1)",
    ),
    help::spec("DEBUG", Group::Server, "1.0.0").mark(Mark::Debugs),
    sub("OBJECT", "key", Handler::Read(describe))
        .keys(Keys::at(2))
        .access(&[&["RO"]])
        .doc("Describes how a value is stored.", "1.0.0", "O(1)"),
    sub("PROTOCOL", "type", Handler::Node(protocol)).doc(
        "Returns a sample of a RESP type, for testing parsers.",
        "6.0.0",
        "O(1)",
    ),
    sub(
        "SET-ACTIVE-EXPIRE",
        "enabled",
        Handler::Cluster(set_active_expire),
    )
    .doc(
        "Turns deletion of expired keys on this node on (1) or off (0); they are hidden from clients either way.",
        "2.8.0",
        "O(1)",
    ),
    sub("SLEEP", "seconds", Handler::Cluster(sleep)).doc(
        "Blocks all clients of this node for the given seconds.",
        "1.0.0",
        "O(1)",
    ),
];

const fn sub(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::Server, run)
        .of("DEBUG")
        .mark(Mark::Debugs)
        .flags(Flags::NODE_ADMIN)
}

/// Returns Redis' error for a command that a setting disables. Test suites match the text to skip tests.
pub(super) fn not_allowed(command: &str, option: &str) -> CommandError {
    format!(
        "ERR {command} command not allowed. If the {option} option is set to \"local\", you can run it from a local \
         connection, otherwise you need to set this option in the configuration file, and then restart the server."
    )
    .into()
}

/// Checks that the client may run a `DEBUG` subcommand. Other commands always pass.
///
/// # Errors
/// Returns Redis' error if `enable-debug-command` forbids the command.
pub fn admits(spec: &Spec, session: &Session, host: &dyn Host) -> Result<(), CommandError> {
    const OPTION: &str = "enable-debug-command";
    if !spec.has(Mark::Debugs) {
        return Ok(());
    }
    let set = host.config_get(&[Bytes::from_static(OPTION.as_bytes())]);
    let is_loopback = session.addr.starts_with("127.") || session.addr.starts_with("[::1]");
    match set.first().map(|(_, value)| value.as_str()) {
        Some("yes") => Ok(()),
        Some("local") if session.is_unix || is_loopback => Ok(()),
        _ => Err(not_allowed("DEBUG", OPTION)),
    }
}

fn error(call: &Call, _: &Session, _: &dyn Host) -> Answer {
    let printable = |&byte: &u8| if byte.is_ascii_control() { b' ' } else { byte };
    Ok(Reply::Error(call.arg(2).iter().map(printable).collect()))
}

/// Runs `DEBUG OBJECT`. Values have no memory address, so the key's ring token is reported instead.
fn describe(call: &Call, view: &mut View) -> Answer {
    let key = call.arg(2);
    if !view.exists(key)? {
        return Err(NO_SUCH_KEY.into());
    }
    let text = |answer: Answer| match answer {
        Ok(Reply::Bulk(text)) => Ok(String::from_utf8_lossy(&text).into_owned()),
        Ok(Reply::Int(number)) => Ok(number.to_string()),
        Ok(_) => Ok(String::new()),
        Err(error) => Err(error),
    };
    // Idle time is not tracked under an LFU policy.
    let idle: u64 = text(object::idletime(call, view)).map_or(0, |idle| idle.parse().unwrap_or(0));
    let line = format!(
        "Value at:0x{:x} refcount:{} encoding:{} serializedlength:{} lru:{} lru_seconds_idle:{idle}",
        Token::of(key).raw(),
        text(object::refcount(call, view))?,
        text(object::encoding(call, view))?,
        memory::stored_bytes(key, view)?,
        (view.now() / 1000).saturating_sub(idle) & 0xff_ffff,
    );
    Ok(Reply::Simple(line.into()))
}

fn set_active_expire(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let enabled = parse_i64(call.arg(2)).is_some_and(|number| number != 0);
    Ok(ClusterCall::SetReaping(enabled))
}

fn sleep(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let seconds = std::str::from_utf8(call.arg(2))
        .ok()
        .and_then(|text| text.parse::<f64>().ok())
        .filter(|seconds| (0.0..1e6).contains(seconds))
        .ok_or("ERR value is not a valid float")?;
    Ok(ClusterCall::Sleep {
        ms: (seconds * 1000.0) as u64,
    })
}

/// The value that Redis' `DEBUG PROTOCOL double` returns; not an approximation of π.
#[allow(
    clippy::approx_constant,
    reason = "client library tests expect exactly this value"
)]
const A_DOUBLE: f64 = 3.141;

/// Runs `DEBUG PROTOCOL`. The values match Redis, because client parser tests compare them.
fn protocol(call: &Call, _: &Session, _: &dyn Host) -> Answer {
    let numbers = || (0..3).map(Reply::Int);
    Ok(match &call.arg(2).to_ascii_lowercase()[..] {
        b"string" => Reply::bulk_static("Hello World"),
        b"integer" => Reply::Int(12345),
        b"double" => Reply::Double(A_DOUBLE),
        b"null" => Reply::Nil,
        b"array" => Reply::array(numbers()),
        b"set" => Reply::Set(numbers().collect()),
        b"map" => Reply::Map(
            (0..3)
                .map(|at| (Reply::Int(at), Reply::Bool(at == 1)))
                .collect(),
        ),
        b"push" => Reply::Push(vec![Reply::bulk_static("server-cpu-usage"), Reply::Int(42)]),
        b"verbatim" => Reply::text("This is a verbatim\nstring"),
        b"true" => Reply::Bool(true),
        b"false" => Reply::Bool(false),
        b"bignum" => Reply::BigNumber(Bytes::from_static(b"1234567999999999999999999999999999999")),
        _ => {
            return Err(
                "ERR Wrong protocol type name. Please use one of the following: \
                        string|integer|double|null|array|set|map|attrib|push|verbatim|true|false"
                    .into(),
            );
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::TestReplica;
    use crate::testing::Bench;

    #[test]
    fn enable_debug_command_controls_access_to_debug() {
        let mut bench = Bench::new();
        for (value, allowed) in [("no", false), ("yes", true), ("local", true)] {
            bench.host.debug = value;
            let check = admits(&TABLE[0], &bench.session, &bench.host);
            assert_eq!(check.is_ok(), allowed, "{value}");
        }
        bench.session.addr = "10.0.0.1:5".into();
        let refused = admits(&TABLE[0], &bench.session, &bench.host).unwrap_err();
        let Reply::Error(text) = refused.into_reply() else {
            panic!("an error")
        };
        assert!(
            text.starts_with(b"ERR DEBUG command not allowed. If the enable-debug-command option")
        );
    }

    #[test]
    fn debug_object_reports_encoding_and_stored_size() {
        let mut replica = TestReplica::new(1);
        replica.run("SET n 12345");
        replica.run("RPUSH l a b c");
        replica.run(&format!("SET longer {}", "x".repeat(1000)));
        let mut described = |key: &str| match replica.run(&format!("DEBUG OBJECT {key}")) {
            Reply::Simple(text) => String::from_utf8_lossy(&text).into_owned(),
            other => panic!("{other:?}"),
        };
        let (number, list, longer) = (described("n"), described("l"), described("longer"));
        assert!(
            number.starts_with("Value at:0x") && number.contains(" refcount:1 encoding:int "),
            "{number}"
        );
        assert!(
            list.contains(" encoding:listpack ") || list.contains(" encoding:quicklist "),
            "{list}"
        );
        let bytes = |text: &str| {
            let (_, rest) = text.split_once(" serializedlength:").unwrap();
            rest.split(' ').next().unwrap().parse::<u64>().unwrap()
        };
        assert!(
            0 < bytes(&number) && bytes(&number) + 900 < bytes(&longer),
            "{number}; {longer}"
        );
        assert!(number.ends_with(" lru_seconds_idle:0"), "{number}");
        assert_eq!(
            replica.run("DEBUG OBJECT nosuch"),
            Reply::error("ERR no such key")
        );
    }

    #[test]
    fn debug_protocol_returns_the_requested_reply_type() {
        let mut bench = Bench::new();
        bench.check(
            "DEBUG PROTOCOL map",
            "*6\r\n:0\r\n:0\r\n:1\r\n:1\r\n:2\r\n:0\r\n",
        );
        bench.check("DEBUG ERROR WRONG", "-WRONG\r\n");
        bench.run("HELLO 3");
        bench.check(
            "DEBUG PROTOCOL map",
            "%3\r\n:0\r\n#f\r\n:1\r\n#t\r\n:2\r\n#f\r\n",
        );
        assert!(
            bench
                .run("DEBUG PROTOCOL nosuch")
                .starts_with("-ERR Wrong protocol type name.")
        );
    }
}
