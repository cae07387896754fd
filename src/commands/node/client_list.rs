//! `CLIENT LIST` and `CLIENT INFO`: connections as lines of `name=value`.

use std::fmt::Write;

use bytes::Bytes;

use super::client_replies::REMOTE_CALLER;
use super::client_tracking::redirect_of;
use crate::core::caching::TrackingMode;
use crate::core::call::Call;
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::core::facts::ClientFacts;
use crate::core::host::Host;
use crate::core::session::Session;
use redynamo_base::num::parse_i64;
use redynamo_base::sort::IndirectSort;
use redynamo_resp::Reply;

/// Redis' client types, for the `TYPE` filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// A client that sends commands.
    Normal,
    /// A client with subscriptions.
    PubSub,
    /// A Redis replica: a client that has sent `SYNC` or `PSYNC`.
    Follower,
    /// Redis' `master` type. It matches nothing, because links between nodes are not listed.
    Other,
}

impl ClientKind {
    pub(crate) fn read(name: &[u8]) -> Result<ClientKind, CommandError> {
        match &name.to_ascii_lowercase()[..] {
            b"normal" => Ok(ClientKind::Normal),
            b"pubsub" => Ok(ClientKind::PubSub),
            b"replica" | b"slave" => Ok(ClientKind::Follower),
            b"master" => Ok(ClientKind::Other),
            _ => Err(format!(
                "ERR Unknown client type '{}'",
                String::from_utf8_lossy(name)
            )
            .into()),
        }
    }

    pub(crate) fn of(facts: &ClientFacts) -> ClientKind {
        if facts.session.follower.command.is_some() {
            ClientKind::Follower
        } else if facts.session.subscribed.any() {
            ClientKind::PubSub
        } else {
            ClientKind::Normal
        }
    }
}

pub(super) fn info(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let facts = connections(call, session, host)
        .into_iter()
        .find(|facts| facts.session.id == session.id);
    Ok(Reply::text(facts.as_ref().map(line).unwrap_or_default()))
}

pub(crate) fn list(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let connections = connections(call, session, host);
    let lines: String = match call.cursor(2).rest() {
        [] => connections.iter().map(line).collect(),
        [option, kind] if option.eq_ignore_ascii_case(b"TYPE") => {
            let kind = ClientKind::read(kind)?;
            let matching = connections
                .iter()
                .filter(|facts| ClientKind::of(facts) == kind);
            matching.map(line).collect()
        }
        [option, ids @ ..] if option.eq_ignore_ascii_case(b"ID") && !ids.is_empty() => {
            let ids: Option<Vec<i64>> = ids.iter().map(|id| parse_i64(id)).collect();
            let ids = ids.ok_or("ERR Invalid client ID")?;
            let by_id = |id: &i64| {
                connections
                    .iter()
                    .find(|facts| u64::try_from(*id) == Ok(facts.session.id))
            };
            ids.iter().filter_map(by_id).map(line).collect()
        }
        _ => return Err(SYNTAX.into()),
    };
    Ok(Reply::text(lines))
}

/// Returns all connections sorted by id, with the caller's entry updated for the current command.
pub(super) fn connections(call: &Call, session: &Session, host: &dyn Host) -> Vec<ClientFacts> {
    let mut all = host.clients();
    let is_own = |facts: &&mut ClientFacts| facts.session.id == session.id;
    match all.iter_mut().find(is_own) {
        Some(own) => own.session = session.clone(),
        None if session.id == REMOTE_CALLER => {}
        None => all.push(ClientFacts::of(session)),
    }
    for own in all.iter_mut().filter(is_own) {
        own.last_command = call.spec.full_name();
        own.query_buffer = request_bytes(call.args);
        own.idle_s = 0;
    }
    all.sort_indirect_by_key(|facts| facts.session.id);
    all
}

/// Returns the RESP-encoded size of a request, which is reported as the query buffer's length.
fn request_bytes(args: &[Bytes]) -> u64 {
    let line = |number: usize| 3 + number.checked_ilog10().unwrap_or(0) as usize + 1;
    args.iter().fold(line(args.len()), |sum, arg| {
        sum + line(arg.len()) + arg.len() + 2
    }) as u64
}

/// Formats a newline-terminated `CLIENT LIST` line with the fields of Redis 7.2.
pub(crate) fn line(facts: &ClientFacts) -> String {
    let session = &facts.session;
    let mut line = String::with_capacity(400);
    let mut field = |name: &str, value: &dyn std::fmt::Display| {
        let blank = if line.is_empty() { "" } else { " " };
        // Writing to a String cannot fail.
        let _ = write!(line, "{blank}{name}={value}");
    };
    field("id", &session.id);
    field("addr", &session.addr);
    field("laddr", &session.laddr);
    field("fd", &facts.fd);
    field("name", &String::from_utf8_lossy(&session.name));
    field("age", &facts.age_s);
    field("idle", &facts.idle_s);
    field("flags", &flags(facts));
    field("db", &session.db.0);
    field("sub", &session.subscribed.channels);
    field("psub", &session.subscribed.patterns);
    field("ssub", &session.subscribed.shards);
    let queued = session.multi.map_or(-1, |multi| i64::from(multi.queued));
    field("multi", &queued);
    field("qbuf", &facts.query_buffer);
    field("qbuf-free", &facts.query_buffer_free);
    field("argv-mem", &facts.arguments);
    field("multi-mem", &session.multi.map_or(0, |multi| multi.bytes));
    field("rbs", &facts.output_buffer);
    field("rbp", &facts.output_buffer_peak);
    field("obl", &0);
    field("oll", &0);
    field("omem", &facts.output_length);
    field("tot-mem", &facts.total_memory);
    field("events", &"r");
    let command = facts.last_command.as_str();
    field("cmd", &if command.is_empty() { "NULL" } else { command });
    field("user", &String::from_utf8_lossy(&session.user));
    field("redir", &redirect_of(session));
    field("resp", &facts.protocol_version());
    field("lib-name", &String::from_utf8_lossy(&session.lib_name));
    field("lib-ver", &String::from_utf8_lossy(&session.lib_ver));
    line.push('\n');
    line
}

fn flags(facts: &ClientFacts) -> String {
    let session = &facts.session;
    let tracking = session.tracking.as_ref();
    let mode = tracking.map(|it| it.options.mode);
    let set = [
        (session.monitors, 'O'),
        (session.follower.command.is_some(), 'S'),
        (session.subscribed.any(), 'P'),
        (session.multi.is_some(), 'x'),
        (facts.blocked, 'b'),
        (tracking.is_some(), 't'),
        (tracking.is_some_and(|it| it.is_redirect_broken()), 'R'),
        (mode == Some(TrackingMode::Broadcast), 'B'),
        (session.closing, 'c'),
        (session.is_unix, 'U'),
        (session.no_evict, 'e'),
        (session.no_touch, 'T'),
    ];
    let letters: String = set
        .into_iter()
        .filter_map(|(is_set, letter)| is_set.then_some(letter))
        .collect();
    if letters.is_empty() {
        "N".into()
    } else {
        letters
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    const OWN: &str = "id=5 addr=127.0.0.1:50000 laddr=127.0.0.1:6379 fd=-1 name=app age=0 idle=0 flags=N db=2 sub=0 psub=0 \
                       ssub=0 multi=-1 qbuf=26 qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=0 \
                       events=r cmd=client|info user=default redir=-1 resp=2 lib-name=x lib-ver=\n";

    fn bench() -> Bench {
        let mut bench = Bench::new();
        for command in [
            "CLIENT SETNAME app",
            "SELECT 2",
            "CLIENT SETINFO LIB-NAME x",
        ] {
            bench.check(command, "+OK\r\n");
        }
        bench
    }

    fn other(id: u64) -> ClientFacts {
        let session = Session {
            id,
            no_evict: true,
            no_touch: true,
            ..Session::default()
        };
        ClientFacts {
            session,
            blocked: true,
            fd: 9,
            ..ClientFacts::default()
        }
    }

    #[test]
    fn client_info_has_the_redis_fields() {
        let mut bench = bench();
        bench.check("CLIENT INFO", &format!("${}\r\n{OWN}\r\n", OWN.len()));
        bench.run("HELLO 3");
        let own = OWN.replace("resp=2", "resp=3");
        bench.check(
            "CLIENT INFO",
            &format!("={}\r\ntxt:{own}\r\n", own.len() + 4),
        );
    }

    #[test]
    fn client_list_is_sorted_by_id_and_shows_the_callers_current_state() {
        let mut bench = bench();
        bench.host.others = vec![
            other(3),
            ClientFacts::of(&Session {
                id: 5,
                ..Session::default()
            }),
            other(8),
        ];
        let text = bench.run("CLIENT LIST");
        let lines: Vec<&str> = text
            .lines()
            .skip(1)
            .filter(|line| !line.is_empty())
            .collect();
        assert_eq!(lines.len(), 3);
        assert!(
            lines[0].starts_with("id=3 ")
                && lines[0].contains(" flags=beT ")
                && lines[0].contains(" cmd=NULL ")
        );
        assert!(
            lines[1].starts_with("id=5 ")
                && lines[1].contains(" name=app ")
                && lines[1].contains(" cmd=client|list ")
        );
    }

    #[test]
    fn client_list_filters_by_id_and_type() {
        let mut bench = bench();
        bench.host.others = vec![other(3), other(8)];
        assert_eq!(bench.run("CLIENT LIST ID 8 77 3").matches("id=").count(), 2);
        assert_eq!(
            bench
                .run("CLIENT LIST TYPE normal")
                .matches("addr=")
                .count()
                / 2,
            3
        );
        bench.check("CLIENT LIST TYPE pubsub", "$0\r\n\r\n");
        bench.check("CLIENT LIST TYPE foo", "-ERR Unknown client type 'foo'\r\n");
        bench.check("CLIENT LIST ID x", "-ERR Invalid client ID\r\n");
        bench.check("CLIENT LIST ID", "-ERR syntax error\r\n");
        bench.check("CLIENT LIST foo", "-ERR syntax error\r\n");
    }
}
