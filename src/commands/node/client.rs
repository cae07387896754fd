//! `CLIENT`: inspects and controls client connections.

use super::connection::{check_name, is_plain};
use super::{client_kill, client_list, client_tracking};
use crate::core::call::{Call, int_reply, keyword};
use crate::core::errors::{Answer, CommandError, SYNTAX, misused};
use crate::core::handling::Mark;
use crate::core::host::{Host, Pause, PauseScope};
use crate::core::session::{Notices, ReplyMode, Session};
use crate::core::spec::{Flags, Group, Handler, Spec};
use crate::help;
use redynamo_base::num::parse_i64;
use redynamo_resp::{Protocol, Reply};

pub static TABLE: &[Spec] = &[
    sub("CACHING", "<YES | NO>", Handler::Session(client_tracking::caching)).mark(Mark::ChangesTracking).doc(
        "Sets whether the next command's keys are tracked.",
        "6.0.0",
        "O(1)",
    ),
    sub("GETNAME", "", Handler::Node(get_name)).doc("Returns the connection's name.", "2.6.9", "O(1)"),
    sub("GETREDIR", "", Handler::Node(client_tracking::get_redir)).doc(
        "Returns the id of the client that receives this connection's cache invalidation messages.",
        "6.0.0",
        "O(1)",
    ),
    help::spec("CLIENT", Group::Connection, "5.0.0"),
    sub("ID", "", Handler::Node(id)).doc("Returns the connection's id, unique in the cluster.", "5.0.0", "O(1)"),
    sub("INFO", "", Handler::Node(client_list::info))
        .doc("Describes this connection.", "6.2.0", "O(1)")
        .tips(&["nondeterministic_output"]),
    sub("KILL", client_kill::SYNTAX_TEXT, Handler::Session(client_kill::kill)).flags(Flags::ADMIN).mark(Mark::CoversAllClients).doc(
        "Closes connections, on all nodes.",
        "2.4.0",
        "O(N) where N is the number of client connections",
    ),
    sub(
        "LIST",
        "[TYPE <NORMAL | MASTER | REPLICA | PUBSUB>] [ID client-id [client-id ...]]",
        Handler::Node(client_list::list),
    )
    .flags(Flags::ADMIN)
    .mark(Mark::CoversAllClients)
    .doc("Describes the connections of all nodes.", "2.4.0", "O(N) where N is the number of client connections")
    .tips(&["nondeterministic_output"]),
    sub("MAINT_NOTIFICATIONS", NOTICES_SYNTAX, Handler::Session(maint_notifications)).doc(
        "Enables notifications of where to reconnect before this node shuts down.",
        "8.4.0",
        "O(1)",
    ),
    sub("NO-EVICT", "<ON | OFF>", Handler::Session(no_evict)).flags(Flags::ADMIN).doc(
        "Exempts the connection from client eviction.",
        "7.0.0",
        "O(1)",
    ),
    sub("NO-TOUCH", "<ON | OFF>", Handler::Session(no_touch)).doc(
        "Stops the connection's reads from updating key access statistics.",
        "7.2.0",
        "O(1)",
    ),
    sub("PAUSE", "timeout [WRITE | ALL]", Handler::Node(pause)).flags(Flags::ADMIN).doc(
        "Pauses commands on all nodes for the given milliseconds.",
        "3.0.0",
        "O(1)",
    )
    .mark(Mark::Pauses),
    sub("REPLY", "<ON | OFF | SKIP>", Handler::Session(reply)).doc(
        "Turns replies to this connection on or off.",
        "3.2.0",
        "O(1)",
    ),
    sub("SETINFO", "<LIB-NAME libname | LIB-VER libver>", Handler::Session(set_info))
        .doc("Sets the name or version of the client library.", "7.2.0", "O(1)")
        .tips(ALL_NODES),
    sub("SETNAME", "connection-name", Handler::Session(set_name))
        .doc("Names the connection.", "2.6.9", "O(1)")
        .tips(ALL_NODES),
    sub(
        "TRACKING",
        "<ON | OFF> [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
        Handler::Session(client_tracking::tracking),
    )
    .mark(Mark::ChangesTracking)
    .doc(
        "Turns server-assisted caching on or off.",
        "6.0.0",
        "O(1). Some options may introduce additional complexity.",
    ),
    sub("TRACKINGINFO", "", Handler::Node(client_tracking::info)).doc(
        "Describes server-assisted caching of this connection.",
        "6.2.0",
        "O(1)",
    ),
    sub("UNBLOCK", "client-id [TIMEOUT | ERROR]", Handler::Node(unblock)).flags(Flags::ADMIN).mark(Mark::Unblocks).mark(Mark::CoversAllClients).doc(
        "Unblocks a connection that is in a blocking command, on any node.",
        "5.0.0",
        "O(log N) where N is the number of client connections",
    ),
    sub("UNPAUSE", "", Handler::Node(unpause)).flags(Flags::ADMIN).doc(
        "Resumes paused clients.",
        "6.2.0",
        "O(N) Where N is the number of paused clients",
    )
    .mark(Mark::Unpauses),
];

const NOTICES_SYNTAX: &str = "<ON | OFF> [MOVING-ENDPOINT-TYPE <INTERNAL-IP | INTERNAL-FQDN | EXTERNAL-IP | EXTERNAL-FQDN | NONE>]";

const ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];

const fn sub(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::Connection, run)
        .of("CLIENT")
        .flags(Flags::NOSCRIPT.and(Flags::LOADING).and(Flags::STALE))
}

fn id(_: &Call, session: &Session, _: &dyn Host) -> Answer {
    Ok(int_reply(session.id))
}

fn get_name(_: &Call, session: &Session, _: &dyn Host) -> Answer {
    let name = Some(session.name.clone()).filter(|name| !name.is_empty());
    Ok(Reply::bulk_or_nil(name))
}

fn set_name(call: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    check_name(call.arg(2))?;
    session.name = call.arg(2).clone();
    Ok(Reply::ok())
}

fn set_info(call: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    let (attribute, value) = (String::from_utf8_lossy(call.arg(2)), call.arg(3));
    let target = match &call.arg(2).to_ascii_lowercase()[..] {
        b"lib-name" => &mut session.lib_name,
        b"lib-ver" => &mut session.lib_ver,
        _ => return Err(format!("ERR Unrecognized option '{attribute}'").into()),
    };
    if !is_plain(value) {
        return Err(format!(
            "ERR {attribute} cannot contain spaces, newlines or special characters."
        )
        .into());
    }
    *target = value.clone();
    Ok(Reply::ok())
}

fn reply(call: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    session.reply_mode = match (&call.arg(2).to_ascii_lowercase()[..], session.reply_mode) {
        (b"on", _) => ReplyMode::On,
        (b"off", _) | (b"skip", ReplyMode::Off) => ReplyMode::Off,
        (b"skip", _) => ReplyMode::SkipNext,
        _ => return Err(SYNTAX.into()),
    };
    Ok(Reply::ok())
}

fn no_evict(call: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    session.no_evict = on_or_off(call.arg(2))?;
    Ok(Reply::ok())
}

fn no_touch(call: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    session.no_touch = on_or_off(call.arg(2))?;
    Ok(Reply::ok())
}

/// Runs `CLIENT MAINT_NOTIFICATIONS`. The internal, external, IP and FQDN values of `moving-endpoint-type` are all treated alike.
fn maint_notifications(call: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    let wanted = on_or_off(call.arg(2))?;
    let kind = match &call.args[3..] {
        [] => Notices::Address,
        [option, kind] if option.eq_ignore_ascii_case(b"MOVING-ENDPOINT-TYPE") => {
            match &kind.to_ascii_lowercase()[..] {
                b"internal-ip" | b"internal-fqdn" | b"external-ip" | b"external-fqdn" => {
                    Notices::Address
                }
                b"none" => Notices::Bare,
                _ => return Err(SYNTAX.into()),
            }
        }
        _ => return Err(SYNTAX.into()),
    };
    if wanted && session.protocol == Protocol::Resp2 {
        return Err(
            "ERR maintenance notifications are push messages and need RESP3, see HELLO".into(),
        );
    }
    session.notices = if wanted { kind } else { Notices::Off };
    Ok(Reply::ok())
}

fn on_or_off(arg: &[u8]) -> Result<bool, CommandError> {
    Ok(keyword(arg, &[("ON", true), ("OFF", false)]).ok_or(SYNTAX)?)
}

fn pause(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let mode = call.args.get(3).map(|mode| mode.to_ascii_lowercase());
    let holds = match mode.as_deref() {
        None | Some(b"all") => PauseScope::Most,
        Some(b"write") => PauseScope::Writes,
        Some(_) => return Err("ERR CLIENT PAUSE mode must be WRITE or ALL".into()),
    };
    if call.args.len() > 4 {
        return Err(misused(call));
    }
    let timeout = parse_i64(call.arg(2)).ok_or("ERR timeout is not an integer or out of range")?;
    let timeout = u64::try_from(timeout).map_err(|_| "ERR timeout is negative")?;
    let until_ms = host
        .now_ms()
        .checked_add(timeout)
        .filter(|&until| i64::try_from(until).is_ok());
    let until_ms = until_ms.ok_or("ERR timeout is out of range")?;
    host.pause(Some(Pause { until_ms, holds }));
    Ok(Reply::ok())
}

fn unpause(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    host.pause(None);
    Ok(Reply::ok())
}

fn unblock(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let reason = call.args.get(3).map(|reason| reason.to_ascii_lowercase());
    let with_error = match reason.as_deref() {
        None | Some(b"timeout") => false,
        Some(b"error") => true,
        Some(_) => return Err("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR".into()),
    };
    let woken = u64::try_from(call.int(2)?).is_ok_and(|client| host.unblock(client, with_error));
    Ok(Reply::Int(woken.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::facts::ClientFacts;
    use crate::testing::Bench;

    const NO_SPACES: &str =
        "-ERR Client names cannot contain spaces, newlines or special characters.\r\n";

    #[test]
    fn client_name_is_validated_and_cleared_by_an_empty_string() {
        let mut bench = Bench::new();
        bench.check("CLIENT GETNAME", "$-1\r\n");
        bench.check("CLIENT SETNAME x", "+OK\r\n");
        bench.check("client getname", "$1\r\nx\r\n");
        bench.check_args(&["CLIENT", "SETNAME", "a b"], NO_SPACES);
        bench.check_args(&["CLIENT", "SETNAME", "ä"], NO_SPACES);
        bench.check_args(&["CLIENT", "SETNAME", ""], "+OK\r\n");
        bench.check("CLIENT GETNAME", "$-1\r\n");
    }

    #[test]
    fn client_setinfo_stores_library_name_and_version() {
        let mut bench = Bench::new();
        bench.check("CLIENT SETINFO LIB-NAME redis-py", "+OK\r\n");
        bench.check("CLIENT SETINFO lib-ver 8.1.0", "+OK\r\n");
        bench.check(
            "CLIENT SETINFO foo bar",
            "-ERR Unrecognized option 'foo'\r\n",
        );
        bench.check_args(
            &["CLIENT", "SETINFO", "lib-ver", "a b"],
            "-ERR lib-ver cannot contain spaces, newlines or special characters.\r\n",
        );
        assert_eq!(
            (&bench.session.lib_name[..], &bench.session.lib_ver[..]),
            (&b"redis-py"[..], &b"8.1.0"[..])
        );
    }

    #[test]
    fn client_reply_suppresses_and_restores_replies() {
        let mut bench = Bench::new();
        bench.check("CLIENT REPLY SKIP", "");
        bench.check("PING", "");
        bench.check("PING", "+PONG\r\n");
        bench.check("CLIENT REPLY OFF", "");
        bench.check("PING", "");
        bench.check("CLIENT REPLY SKIP", "");
        bench.check("PING", "");
        bench.check("PING", "");
        bench.check("CLIENT REPLY ON", "+OK\r\n");
        bench.check("CLIENT REPLY foo", "-ERR syntax error\r\n");
    }

    #[test]
    fn tracking_commands_report_that_tracking_is_off() {
        let mut bench = Bench::new();
        bench.check("CLIENT GETREDIR", ":-1\r\n");
        bench.check("CLIENT TRACKING OFF", "+OK\r\n");
        assert!(
            bench
                .run("CLIENT CACHING YES")
                .starts_with("-ERR CLIENT CACHING can be called only when")
        );
        let info =
            "$5\r\nflags\r\n*1\r\n$3\r\noff\r\n$8\r\nredirect\r\n:-1\r\n$8\r\nprefixes\r\n*0\r\n";
        bench.check("CLIENT TRACKINGINFO", &format!("*6\r\n{info}"));
        bench.run("HELLO 3");
        bench.check(
            "CLIENT TRACKINGINFO",
            &format!("%3\r\n{}", info.replace("*1", "~1")),
        );
    }

    #[test]
    fn maintenance_notifications_require_resp3() {
        let mut bench = Bench::new();
        let on = "CLIENT MAINT_NOTIFICATIONS ON";
        bench.check(
            on,
            "-ERR maintenance notifications are push messages and need RESP3, see HELLO\r\n",
        );
        bench.run("HELLO 3");
        for (command, notices) in [
            (on.to_owned(), Notices::Address),
            (format!("{on} moving-endpoint-type none"), Notices::Bare),
            (
                format!("{on} moving-endpoint-type internal-ip"),
                Notices::Address,
            ),
            ("CLIENT MAINT_NOTIFICATIONS OFF".to_owned(), Notices::Off),
        ] {
            bench.check(&command, "+OK\r\n");
            assert_eq!(bench.session.notices, notices, "{command}");
        }
        bench.check(
            &format!("{on} moving-endpoint-type moon"),
            "-ERR syntax error\r\n",
        );
        bench.check(&format!("{on} more"), "-ERR syntax error\r\n");
    }

    #[test]
    fn no_evict_and_no_touch_set_the_connection_flags() {
        let mut bench = Bench::new();
        bench.check("CLIENT NO-EVICT on", "+OK\r\n");
        bench.check("CLIENT NO-TOUCH ON", "+OK\r\n");
        assert!(bench.session.no_evict && bench.session.no_touch);
        bench.check("CLIENT NO-TOUCH foo", "-ERR syntax error\r\n");
        bench.check("CLIENT ID", ":5\r\n");
    }

    #[test]
    fn client_pause_validates_its_arguments_and_pauses_the_node() {
        let mut bench = Bench::new();
        bench.check("CLIENT PAUSE 1000 WRITE", "+OK\r\n");
        let paused = bench.host.paused.lock().unwrap().take();
        assert_eq!(
            paused,
            Some(Pause {
                until_ms: 1_700_000_001_123,
                holds: PauseScope::Writes
            })
        );
        bench.check("CLIENT PAUSE -1", "-ERR timeout is negative\r\n");
        bench.check(
            "CLIENT PAUSE x",
            "-ERR timeout is not an integer or out of range\r\n",
        );
        bench.check(
            "CLIENT PAUSE 9223372036854775807",
            "-ERR timeout is out of range\r\n",
        );
        bench.check(
            "CLIENT PAUSE 1 foo",
            "-ERR CLIENT PAUSE mode must be WRITE or ALL\r\n",
        );
        assert_eq!(*bench.host.paused.lock().unwrap(), None);
        bench.check("CLIENT UNPAUSE", "+OK\r\n");
    }

    #[test]
    fn client_unblock_wakes_only_blocked_clients() {
        let mut bench = Bench::new();
        let waiting = ClientFacts {
            session: Session {
                id: 9,
                ..Session::default()
            },
            blocked: true,
            ..ClientFacts::default()
        };
        bench.host.others.push(waiting);
        bench.check("CLIENT UNBLOCK 9", ":1\r\n");
        bench.check("CLIENT UNBLOCK 8 ERROR", ":0\r\n");
        bench.check(
            "CLIENT UNBLOCK 9 foo",
            "-ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR\r\n",
        );
        bench.check(
            "CLIENT UNBLOCK x",
            "-ERR value is not an integer or out of range\r\n",
        );
    }
}
