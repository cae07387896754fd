//! `CLIENT KILL`: the old form takes an address, and the new form takes filters that must all match.

use bytes::Bytes;

use super::client_list::{ClientKind, connections};
use crate::core::call::{Call, above_zero, int_reply, keyword};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::core::facts::ClientFacts;
use crate::core::host::Host;
use crate::core::session::Session;
use redynamo_base::num::parse_i64;
use redynamo_resp::Reply;

/// The syntax of `CLIENT KILL`, in the notation of Redis' documentation.
pub(super) const SYNTAX_TEXT: &str = "<ip:port | <[ID client-id] | [TYPE <NORMAL | MASTER | SLAVE | REPLICA | PUBSUB>] | \
     [USER username] | [ADDR ip:port] | [LADDR ip:port] | [SKIPME <YES | NO>] | [MAXAGE maxage] ...>>";

pub(super) fn kill(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    let old_form = call.args.len() == 3;
    let filter = if old_form {
        Filter::address(call.arg(2))
    } else {
        Filter::read(&call.args[2..], host)?
    };
    let mut fitting: Vec<u64> = connections(call, session, host)
        .iter()
        .filter(|facts| filter.fits(facts) && !(filter.skip_me && facts.session.id == session.id))
        .map(|facts| facts.session.id)
        .collect();
    let count = fitting.len();
    if fitting.contains(&session.id) {
        session.closing = true;
        fitting.retain(|&id| id != session.id);
    }
    host.kill(&fitting);
    match (old_form, count) {
        (true, 0) => Err("ERR No such client".into()),
        (true, _) => Ok(Reply::ok()),
        (false, _) => Ok(int_reply(count)),
    }
}

/// The conditions that a connection must meet to be closed.
#[derive(Default)]
struct Filter<'a> {
    id: Option<u64>,
    kind: Option<ClientKind>,
    addr: Option<&'a [u8]>,
    laddr: Option<&'a [u8]>,
    user: Option<&'a [u8]>,
    least_age_s: u64,
    skip_me: bool,
}

impl<'a> Filter<'a> {
    fn address(addr: &'a [u8]) -> Self {
        Filter {
            addr: Some(addr),
            ..Filter::default()
        }
    }

    fn read(options: &'a [Bytes], host: &dyn Host) -> Result<Self, CommandError> {
        let mut filter = Filter {
            skip_me: true,
            ..Filter::default()
        };
        for option in options.chunks(2) {
            let [name, value] = option else {
                return Err(SYNTAX.into());
            };
            match &name.to_ascii_lowercase()[..] {
                b"id" => {
                    filter.id =
                        Some(above_zero(value).ok_or("ERR client-id should be greater than 0")?)
                }
                b"type" => filter.kind = Some(ClientKind::read(value)?),
                b"addr" => filter.addr = Some(value),
                b"laddr" => filter.laddr = Some(value),
                b"user" => filter.user = Some(user(value, host)?),
                b"maxage" => filter.least_age_s = age(value)?,
                b"skipme" => {
                    filter.skip_me =
                        keyword(value, &[("YES", true), ("NO", false)]).ok_or(SYNTAX)?
                }
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(filter)
    }

    fn fits(&self, facts: &ClientFacts) -> bool {
        let session = &facts.session;
        self.id.is_none_or(|id| id == session.id)
            && facts.age_s >= self.least_age_s
            && self.kind.is_none_or(|kind| kind == ClientKind::of(facts))
            && self.addr.is_none_or(|addr| addr == session.addr.as_bytes())
            && self.laddr.is_none_or(|it| it == session.laddr.as_bytes())
            && self.user.is_none_or(|user| user == session.user)
    }
}

fn age(value: &[u8]) -> Result<u64, CommandError> {
    match parse_i64(value) {
        None => Err("ERR maxage is not an integer or out of range".into()),
        Some(..=0) => Err("ERR maxage should be greater than 0".into()),
        Some(age) => Ok(age.unsigned_abs()),
    }
}

fn user<'a>(name: &'a [u8], host: &dyn Host) -> Result<&'a [u8], CommandError> {
    if host.has_user(name) {
        return Ok(name);
    }
    Err(format!("ERR No such user '{}'", String::from_utf8_lossy(name)).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    fn bench() -> Bench {
        let mut bench = Bench::new();
        for (id, addr) in [(3, "10.0.0.1:1"), (8, "10.0.0.1:2"), (9, "10.0.0.2:1")] {
            let session = Session::new(id, addr.into(), "127.0.0.1:6379".into(), true);
            bench.host.others.push(ClientFacts {
                session,
                age_s: id * 10,
                ..ClientFacts::default()
            });
        }
        bench
    }

    fn killed(bench: &Bench) -> Vec<u64> {
        std::mem::take(&mut *bench.host.killed.lock().unwrap())
    }

    #[test]
    fn kill_by_address_returns_ok_and_can_close_the_caller() {
        let mut bench = bench();
        bench.check("CLIENT KILL 10.0.0.1:2", "+OK\r\n");
        assert_eq!(killed(&bench), [8]);
        bench.check("CLIENT KILL 10.0.0.9:2", "-ERR No such client\r\n");
        assert!(!bench.session.closing);
        bench.check("CLIENT KILL 127.0.0.1:50000", "+OK\r\n");
        assert!(bench.session.closing && killed(&bench).is_empty());
    }

    #[test]
    fn kill_by_filter_counts_matches_and_skips_the_caller_by_default() {
        let mut bench = bench();
        bench.check("CLIENT KILL TYPE normal", ":3\r\n");
        assert_eq!(
            (killed(&bench), bench.session.closing),
            (vec![3, 8, 9], false)
        );
        bench.check("CLIENT KILL ID 9 ADDR 10.0.0.2:1", ":1\r\n");
        bench.check("CLIENT KILL ID 9 ADDR 10.0.0.1:1", ":0\r\n");
        bench.check("CLIENT KILL TYPE pubsub LADDR 127.0.0.1:6379", ":0\r\n");
        assert_eq!(killed(&bench), [9]);
        bench.check("CLIENT KILL MAXAGE 80", ":2\r\n");
        assert_eq!(killed(&bench), [8, 9]);
        bench.check("CLIENT KILL USER default SKIPME no", ":4\r\n");
        assert!(bench.session.closing);
    }

    #[test]
    fn invalid_kill_filters_close_no_connection() {
        let mut bench = bench();
        bench.check(
            "CLIENT KILL ID 0",
            "-ERR client-id should be greater than 0\r\n",
        );
        bench.check(
            "CLIENT KILL ID x",
            "-ERR client-id should be greater than 0\r\n",
        );
        bench.check("CLIENT KILL TYPE foo", "-ERR Unknown client type 'foo'\r\n");
        bench.check("CLIENT KILL USER foo", "-ERR No such user 'foo'\r\n");
        bench.check("CLIENT KILL SKIPME foo", "-ERR syntax error\r\n");
        bench.check("CLIENT KILL ID 3 ADDR", "-ERR syntax error\r\n");
        bench.check("CLIENT KILL foo bar", "-ERR syntax error\r\n");
        assert!(killed(&bench).is_empty());
    }
}
