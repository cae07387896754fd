//! Redis URLs on the command line.

use percent_encoding::percent_decode_str;

use super::survey::Entrance;
use super::{Refusal, take_value};

/// The error for a malformed URL. It does not quote the URL, which may hold a password.
pub(super) const URL_FORM: &str = "a URL has the form redis://[[USER]:PASSWORD@]HOST[:PORT][/DB]";

/// The node that redis-cli's `-u URL` names.
pub(super) struct NodeUrl {
    pub(super) tls: bool,
    named: Entrance,
}

impl NodeUrl {
    /// Removes and parses `-u URL` from `words`. Subcommands apply to all databases, so a database other than 0 is rejected.
    pub(super) fn take(words: &mut Vec<String>) -> Result<Option<NodeUrl>, Refusal> {
        let Some(url) = take_value(words, "-u") else {
            return Ok(None);
        };
        let wrong = |why: &str| Refusal::Other(format!("-u: {why}"));
        let (tls, rest) = match url.split_once("://") {
            Some(("redis" | "valkey", rest)) => (false, rest),
            Some(("rediss" | "valkeys", rest)) => (true, rest),
            _ => return Err(wrong(URL_FORM)),
        };
        match parse_url(rest) {
            Some((named, None | Some(0))) => Ok(Some(NodeUrl { tls, named })),
            Some(_) => Err(wrong(
                "subcommands select no database: leave the database number out of the URL",
            )),
            None => Err(wrong(URL_FORM)),
        }
    }

    /// Overrides the address and credentials in `entrance` with those of the URL.
    pub(super) fn apply(self, entrance: &mut Entrance) {
        entrance.address = self.named.address;
        entrance.user = self.named.user.or(entrance.user.take());
        entrance.password = self.named.password.or(entrance.password.take());
    }
}

/// Parses the part of a URL after the scheme. As in redis-cli, a login without a colon is a password.
pub(super) fn parse_url(rest: &str) -> Option<(Entrance, Option<u64>)> {
    let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    let (user, password) = login.split_once(':').unwrap_or(("", login));
    let decoded = |text: &str| {
        (!text.is_empty()).then(|| percent_decode_str(text).decode_utf8_lossy().into_owned())
    };
    let (place, db) = rest.split_once('/').unwrap_or((rest, ""));
    let db = match db {
        "" => None,
        number => Some(number.parse().ok()?),
    };
    let (host, port) = match place.rsplit_once(':') {
        Some((host, port)) if !place.ends_with(']') => (host, port.parse::<u16>().ok()?),
        _ => (place, 6379),
    };
    let entrance = Entrance {
        address: (!host.is_empty()).then(|| format!("{host}:{port}"))?,
        user: decoded(user),
        password: decoded(password),
        tls: None,
    };
    Some((entrance, db))
}
