//! Parses the `DYNAMO` commands about the link to another site.

use bytes::Bytes;

use super::{first, sub};
use crate::core::call::{Call, Cursor, int};
use crate::core::errors::{CommandError, SYNTAX};
use crate::core::handling::Secrets;
use crate::core::operator::LinkOrder;
use crate::core::session::Session;
use crate::core::spec::{ClusterCall, Flags, Handler, Spec};
use redynamo_base::id::Db;

const SINCE: &str = "0.5.0";
const FLAGS: Flags = Flags::NODE_ADMIN
    .and(Flags::SKIP_SLOWLOG)
    .and(Flags::NO_MULTI);
const MAX_ADDRESSES: usize = 64;
const MAX_TEXT_BYTES: usize = 4096;

pub(crate) const LINK: Spec = sub(
    "LINK",
    "[ADD addresses [BACK addresses] [USER username] [PASSWORD password] [TLS] | HOME [FORCE] | SHARE index | MERGE | REMOVE [FORCE]]",
    Handler::Cluster(link),
)
.doc(
    "Reports or changes the link to another site: which site is the home, and which databases both write.",
    SINCE,
    "O(1); MERGE O(N), N the number of rows",
)
.flags(FLAGS)
.secrets(Secrets::From(2));
pub(crate) const SITE: Spec = sub("SITE", "message", Handler::Cluster(site))
    .doc(
        "Answers a linked site, which can thus read all data and take the home.",
        SINCE,
        "O(N), N the number of changed rows",
    )
    .flags(FLAGS)
    .secrets(Secrets::From(1));

fn link(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let mut rest = call.cursor(first(call));
    let order = if rest.take("ADD") {
        add(&mut rest)?
    } else if rest.take("HOME") {
        LinkOrder::Home {
            force: rest.take("FORCE"),
        }
    } else if rest.take("REMOVE") {
        LinkOrder::Remove {
            force: rest.take("FORCE"),
        }
    } else if rest.take("SHARE") {
        let db = u8::try_from(int(rest.expect()?)?);
        LinkOrder::Share(Db(db.map_err(|_| "ERR DB index is out of range")?))
    } else if rest.take("MERGE") {
        LinkOrder::Merge
    } else {
        LinkOrder::Status
    };
    rest.finish()?;
    Ok(ClusterCall::Link(Box::new(order)))
}

fn add(rest: &mut Cursor) -> Result<LinkOrder, CommandError> {
    let addresses = addresses_of(rest.expect()?)?;
    let (mut back, mut user, mut password, mut tls) = Default::default();
    while let Some(word) = rest.next_arg() {
        match &word.to_ascii_uppercase()[..] {
            b"BACK" => back = addresses_of(rest.expect()?)?,
            b"USER" => user = text_of(rest.expect()?)?.to_owned(),
            b"PASSWORD" => password = text_of(rest.expect()?)?.to_owned(),
            b"TLS" => tls = true,
            _ => return Err(SYNTAX.into()),
        }
    }
    Ok(LinkOrder::Add {
        addresses,
        back,
        user,
        password,
        tls,
    })
}

fn text_of(arg: &Bytes) -> Result<&str, &'static str> {
    let text = str::from_utf8(arg)
        .ok()
        .filter(|it| it.len() <= MAX_TEXT_BYTES);
    text.ok_or("ERR the addresses, user and password of a link are UTF-8 text of up to 4096 bytes")
}

/// Parses a list such as `a.example,10.0.0.2:6380,[::1]`. The default port is 6379.
fn addresses_of(arg: &Bytes) -> Result<Vec<String>, &'static str> {
    let with_port = |address: &str| {
        let (host, port) = match address.trim().rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, port.parse::<u16>().ok()?),
            _ => (address.trim(), 6379),
        };
        let is_name = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
        let in_brackets = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        let is_ipv6 = in_brackets.is_some_and(|it| it.parse::<std::net::Ipv6Addr>().is_ok());
        (port != 0 && !host.is_empty() && (is_ipv6 || host.chars().all(is_name)))
            .then(|| format!("{host}:{port}"))
    };
    let addresses: Option<Vec<_>> = text_of(arg)?.split(',').map(with_port).collect();
    addresses
        .filter(|it| it.len() <= MAX_ADDRESSES)
        .ok_or("ERR a site is named by up to 64 addresses of its nodes, as in a.example:6379,b.example:6379")
}

fn site(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let message = call.arg(first(call)).clone();
    Ok(ClusterCall::Link(Box::new(LinkOrder::Message(message))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_get_the_default_port_and_others_are_refused() {
        let parsed = addresses_of(&"a.example, 10.0.0.2:6380,[::1],[::1]:7".into());
        assert_eq!(
            parsed.unwrap(),
            ["a.example:6379", "10.0.0.2:6380", "[::1]:6379", "[::1]:7"]
        );
        for wrong in [
            "",
            "a,",
            "a:0",
            "a:70000",
            "a:",
            "::1",
            "redis://a",
            "a b",
            "user:secret@a",
        ] {
            assert!(addresses_of(&wrong.into()).is_err(), "{wrong}");
        }
    }
}
