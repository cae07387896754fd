//! The connection family: login, protocol, database and `PING`.

use bytes::Bytes;

use super::client;
use super::pubsub;
use crate::core::call::{Call, Cursor, int_reply};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::core::facts::{ReportedRole, RoleQuery};
use crate::core::handling::{InMulti, InScript, Mark, Secrets};
use crate::core::host::Host;
use crate::core::session::{ClientMode, DEFAULT_USER, Protocol, Session};
use crate::core::spec::{Flags, Group, Handler, Reach, Spec};
use redynamo_base::id::Db;
use redynamo_base::num::parse_i64;
use redynamo_base::version::redis_version;
use redynamo_resp::Reply;

pub static TABLE: &[Spec] = &[
    new("AUTH", "[username] password", Handler::Session(auth))
        .doc(
            "Authenticates the connection.",
            "1.0.0",
            "O(N) where N is the number of passwords defined for the user",
        )
        .flags(HANDSHAKE)
        .mark(Mark::Authenticates)
        .secrets(Secrets::From(1)),
    new("CLIENT", "", Handler::Container)
        .doc(
            "A container for commands about client connections.",
            "2.4.0",
            "Depends on subcommand.",
        )
        .categories(&[])
        .children(client::TABLE),
    new("ECHO", "message", Handler::Node(echo))
        .doc("Returns the given message.", "1.0.0", "O(1)")
        .flags(Flags::LOADING.and(Flags::STALE).and(Flags::FAST))
        .in_script(InScript::Echoes),
    new(
        "HELLO",
        "[protover [AUTH username password] [SETNAME clientname]]",
        Handler::Session(hello),
    )
    .doc(
        "Chooses the protocol, authenticates and names the connection in one go.",
        "6.0.0",
        "O(1)",
    )
    .flags(HANDSHAKE)
    .secrets(Secrets::BehindAuth),
    new("PING", "[message]", Handler::Node(ping))
        .doc("Returns PONG, or the given message.", "1.0.0", "O(1)")
        .flags(Flags::FAST)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .mark(Mark::WhileSubscribed)
        .in_script(InScript::Echoes),
    new("QUIT", "", Handler::Session(quit))
        .doc("Closes the connection.", "1.0.0", "O(1)")
        .arity(-1)
        .flags(HANDSHAKE)
        .deprecated("7.2.0", "just closing the connection")
        .in_multi(InMulti::AtOnce)
        .mark(Mark::WhileSubscribed),
    new("RESET", "", Handler::Session(reset))
        .doc(
            "Resets the connection to its initial state.",
            "6.2.0",
            "O(1)",
        )
        .flags(HANDSHAKE)
        .in_multi(InMulti::AtOnce)
        .mark(Mark::WhileSubscribed)
        .mark(Mark::Resets),
    new("SELECT", "index", Handler::Session(select))
        .reach(Reach::DatabasesFrom(1))
        .doc("Chooses the connection's database.", "1.0.0", "O(1)")
        .flags(Flags::LOADING.and(Flags::STALE).and(Flags::FAST))
        .mark(Mark::SelectsDb)
        .in_script(InScript::Selects),
];

const fn new(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::Connection, run)
}

/// Flags of the commands that must work before `AUTH` and in any node state.
const HANDSHAKE: Flags = Flags::NOSCRIPT
    .and(Flags::LOADING)
    .and(Flags::STALE)
    .and(Flags::FAST)
    .and(Flags::NO_AUTH)
    .and(Flags::ALLOW_BUSY);

/// The error for every failed login, regardless of the cause.
pub const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";
const NO_PASSWORD_SET: &str = "ERR AUTH <password> called without any password configured for the default user. \
                               Are you sure your configuration is correct?";
const HELLO_BEFORE_AUTH: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
                                 HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and \
                                 select the RESP protocol version at the same time";
const NAME_REFUSED: &str =
    "ERR Client names cannot contain spaces, newlines or special characters.";

fn auth(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    match call.args {
        [_, _] if !session.is_sentinel && host.has_no_password(DEFAULT_USER.as_bytes()) => {
            Err(NO_PASSWORD_SET.into())
        }
        [_, password] => host.authenticate(call, session, DEFAULT_USER.as_bytes(), password),
        [_, user, password] => host.authenticate(call, session, user, password),
        _ => Err(SYNTAX.into()),
    }
    .map(|()| Reply::ok())
}

fn echo(call: &Call, _: &Session, _: &dyn Host) -> Answer {
    Ok(Reply::Bulk(call.arg(1).clone()))
}

/// Runs `HELLO`. If any option is invalid, the session stays unchanged.
fn hello(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    let protocol = call.args.get(1).map(|it| protocol(it)).transpose()?;
    let asked = Greeting::read(call.cursor(2))?;
    if let Some((user, password)) = asked.auth {
        host.authenticate(call, session, user, password)?;
    }
    if !session.authenticated {
        return Err(HELLO_BEFORE_AUTH.into());
    }
    if let Some(name) = asked.name {
        session.name = name.clone();
    }
    session.protocol = protocol.unwrap_or(session.protocol);
    Ok(greeting(session, host))
}

fn protocol(version: &[u8]) -> Result<Protocol, CommandError> {
    match parse_i64(version) {
        Some(2) => Ok(Protocol::Resp2),
        Some(3) => Ok(Protocol::Resp3),
        Some(_) => Err("NOPROTO unsupported protocol version".into()),
        None => Err("ERR Protocol version is not an integer or out of range".into()),
    }
}

/// Options of HELLO.
#[derive(Default)]
struct Greeting<'a> {
    auth: Option<(&'a Bytes, &'a Bytes)>,
    name: Option<&'a Bytes>,
}

impl<'a> Greeting<'a> {
    fn read(mut options: Cursor<'a>) -> Result<Self, CommandError> {
        let mut greeting = Greeting::default();
        while let Some(option) = options.next_arg() {
            match (&option.to_ascii_uppercase()[..], options.rest()) {
                (b"AUTH", [user, password, ..]) => {
                    greeting.auth = Some((user, password));
                    options.next_arg();
                }
                (b"SETNAME", [name, ..]) => {
                    check_name(name)?;
                    greeting.name = Some(name);
                }
                _ => {
                    let option = String::from_utf8_lossy(option);
                    return Err(format!("ERR Syntax error in HELLO option '{option}'").into());
                }
            }
            options.next_arg();
        }
        Ok(greeting)
    }
}

/// Builds the `HELLO` reply. It reports Redis, because client libraries select features by server name and version.
fn greeting(session: &Session, host: &dyn Host) -> Reply {
    let is_resp3 = session.protocol == Protocol::Resp3;
    let mode = match session.mode {
        ClientMode::Cluster => "cluster",
        _ if session.is_sentinel => "sentinel",
        _ => "standalone",
    };
    let role = match host.role(session, RoleQuery::InPassing) {
        ReportedRole::Master => "master",
        ReportedRole::Replica { .. } => "replica",
    };
    Reply::map([
        ("server", Reply::bulk_static("redis")),
        ("version", Reply::bulk_static(redis_version())),
        ("proto", Reply::Int(if is_resp3 { 3 } else { 2 })),
        ("id", int_reply(session.id)),
        ("mode", Reply::bulk_static(mode)),
        ("role", Reply::bulk_static(role)),
        ("modules", Reply::Array(Vec::new())),
    ])
}

/// Runs `PING`. A subscribed RESP2 client receives the reply in the format of a Pub/Sub message.
fn ping(call: &Call, session: &Session, _: &dyn Host) -> Answer {
    match call.args {
        [_] | [_, _] if session.only_listens() => Ok(Reply::Array(vec![
            Reply::bulk_static("pong"),
            Reply::Bulk(call.arg(1).clone()),
        ])),
        [_] => Ok(Reply::status("PONG")),
        [_, message] => Ok(Reply::Bulk(message.clone())),
        _ => Err(crate::core::errors::wrong_arity("ping")),
    }
}

fn quit(_: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    session.closing = true;
    Ok(Reply::ok())
}

fn reset(_: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    let mut replies = pubsub::leave(session, host);
    if session.monitors {
        host.monitor(session.id, false);
        replies.extend(host.messages(session));
    }
    session.reset(host.needs_no_login());
    replies.push(Reply::status("RESET"));
    Ok(Reply::Several(replies))
}

fn select(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    let index = call.int(1)?;
    i32::try_from(index)
        .map_err(|_| "ERR value is out of range, value must between -2147483648 and 2147483647")?;
    if session.mode == ClientMode::Cluster && index != 0 {
        return Err("ERR SELECT is not allowed in cluster mode".into());
    }
    let known = u8::try_from(index)
        .ok()
        .filter(|&index| u32::from(index) < host.databases());
    session.db = Db(known.ok_or("ERR DB index is out of range")?);
    Ok(Reply::ok())
}

/// Rejects a client name unless it is printable ASCII without spaces.
pub(super) fn check_name(name: &[u8]) -> Result<(), CommandError> {
    if is_plain(name) {
        Ok(())
    } else {
        Err(NAME_REFUSED.into())
    }
}

/// Returns whether `text` is printable ASCII without spaces, as `CLIENT LIST` requires.
pub(super) fn is_plain(text: &[u8]) -> bool {
    text.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn ping_and_echo_reply_as_in_redis() {
        let mut bench = Bench::new();
        bench.check("PING", "+PONG\r\n");
        bench.check("ping hello", "$5\r\nhello\r\n");
        bench.check(
            "PING a b",
            "-ERR wrong number of arguments for 'ping' command\r\n",
        );
        bench.check("ECHO x", "$1\r\nx\r\n");
    }

    #[test]
    fn quit_replies_ok_and_closes_the_connection() {
        let mut bench = Bench::new();
        bench.check("QUIT", "+OK\r\n");
        assert!(bench.session.closing);
    }

    #[test]
    fn hello_3_switches_to_resp3_and_describes_the_server() {
        let mut bench = Bench::new();
        bench.check(
            "HELLO 3",
            "%7\r\n$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n8.8.0\r\n$5\r\nproto\r\n:3\r\n$2\r\nid\r\n:5\r\n\
             $4\r\nmode\r\n$10\r\nstandalone\r\n$4\r\nrole\r\n$6\r\nmaster\r\n$7\r\nmodules\r\n*0\r\n",
        );
        assert!(bench.run("HELLO").starts_with("%7\r\n"));
        assert!(bench.run("HELLO 2").starts_with("*14\r\n"));
    }

    #[test]
    fn a_refused_hello_changes_nothing() {
        let mut bench = Bench::new();
        bench.check("HELLO 4", "-NOPROTO unsupported protocol version\r\n");
        bench.check("HELLO 1", "-NOPROTO unsupported protocol version\r\n");
        bench.check(
            "HELLO x",
            "-ERR Protocol version is not an integer or out of range\r\n",
        );
        bench.check("HELLO 3 FOO", "-ERR Syntax error in HELLO option 'FOO'\r\n");
        bench.check(
            "HELLO 3 AUTH a",
            "-ERR Syntax error in HELLO option 'AUTH'\r\n",
        );
        bench.check_args(
            &["HELLO", "3", "SETNAME", "a b"],
            &format!("-{NAME_REFUSED}\r\n"),
        );
        assert_eq!(
            (bench.session.protocol, bench.session.name.len()),
            (Protocol::Resp2, 0)
        );
    }

    #[test]
    fn hello_takes_all_its_options_in_any_order() {
        let mut bench = Bench::with_password("secret");
        bench.check("HELLO 3", &format!("-{HELLO_BEFORE_AUTH}\r\n"));
        bench.check(
            "HELLO 3 AUTH default wrong",
            &format!("-{WRONG_PASSWORD}\r\n"),
        );
        assert!(
            bench
                .run("HELLO 3 setname app auth default secret")
                .starts_with("%7\r\n")
        );
        assert_eq!(
            (&bench.session.name[..], bench.session.authenticated),
            (&b"app"[..], true)
        );
    }

    #[test]
    fn auth_replies_and_errors_match_redis() {
        let mut open = Bench::new();
        open.check("AUTH x", &format!("-{NO_PASSWORD_SET}\r\n"));
        open.check("AUTH default x", "+OK\r\n");
        open.check("AUTH someone x", &format!("-{WRONG_PASSWORD}\r\n"));
        open.check("AUTH a b c", "-ERR syntax error\r\n");
        let mut locked = Bench::with_password("secret");
        locked.check("PING", "-NOAUTH Authentication required.\r\n");
        locked.check("AUTH x", &format!("-{WRONG_PASSWORD}\r\n"));
        locked.check("AUTH secret", "+OK\r\n");
        locked.check("AUTH default secret", "+OK\r\n");
        locked.check("PING", "+PONG\r\n");
    }

    #[test]
    fn reset_asks_for_the_password_again() {
        let mut bench = Bench::with_password("secret");
        bench.run("AUTH secret");
        bench.run("SELECT 3");
        bench.check("RESET", "+RESET\r\n");
        bench.check("PING", "-NOAUTH Authentication required.\r\n");
        assert_eq!(bench.session.db, Db(0));
    }

    #[test]
    fn select_rejects_out_of_range_databases() {
        let mut bench = Bench::new();
        bench.check("SELECT 15", "+OK\r\n");
        bench.check("SELECT 16", "-ERR DB index is out of range\r\n");
        bench.check("SELECT -1", "-ERR DB index is out of range\r\n");
        bench.check("SELECT 256", "-ERR DB index is out of range\r\n");
        bench.check(
            "SELECT abc",
            "-ERR value is not an integer or out of range\r\n",
        );
        bench.check(
            "SELECT 99999999999",
            "-ERR value is out of range, value must between -2147483648 and 2147483647\r\n",
        );
        assert_eq!(bench.session.db, Db(15));
    }
}
