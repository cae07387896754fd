//! `CLIENT TRACKING`, `CACHING`, `GETREDIR` and `TRACKINGINFO`. They only access the session; the server then applies its
//! tracking options.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use crate::core::caching::{ClientTracking, TrackingMode, TrackingOptions};
use crate::core::call::Call;
use crate::core::errors::{Answer, CommandError, SYNTAX, quoted};
use crate::core::host::Host;
use crate::core::session::Session;
use redynamo_resp::Reply;

const DISABLE_FIRST: &str =
    "before disabling tracking for this client, and then re-enabling it with a different mode.";

/// The options after `CLIENT TRACKING ON` or `OFF`.
#[derive(Default)]
struct Asked<'a> {
    redirect: Option<u64>,
    prefixes: Vec<&'a Bytes>,
    broadcast: bool,
    opt_in: bool,
    opt_out: bool,
    no_loop: bool,
}

impl<'a> Asked<'a> {
    fn parse(call: &Call<'a>, host: &dyn Host) -> Result<Asked<'a>, CommandError> {
        let (mut asked, mut rest) = (Asked::default(), call.cursor(3));
        while let Some(word) = rest.next_arg() {
            match &word.to_ascii_lowercase()[..] {
                b"redirect" if asked.redirect.is_some() && !rest.rest().is_empty() => {
                    return Err("ERR A client can only redirect to a single other client".into());
                }
                b"redirect" => {
                    let id = u64::try_from(rest.expect_int()?)
                        .ok()
                        .filter(|id| host.has_client(*id));
                    asked.redirect =
                        Some(id.ok_or("ERR The client ID you want redirect to does not exist")?);
                }
                b"prefix" => asked.prefixes.push(rest.expect()?),
                b"bcast" => asked.broadcast = true,
                b"optin" => asked.opt_in = true,
                b"optout" => asked.opt_out = true,
                b"noloop" => asked.no_loop = true,
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(asked)
    }

    fn mode(&self, former: Option<TrackingMode>) -> Result<TrackingMode, CommandError> {
        if !self.broadcast && !self.prefixes.is_empty() {
            return Err("ERR PREFIX option requires BCAST mode to be enabled".into());
        }
        if former.is_some_and(|it| (it == TrackingMode::Broadcast) != self.broadcast) {
            return Err(format!("ERR You can't switch BCAST mode on/off {DISABLE_FIRST}").into());
        }
        match (self.broadcast, self.opt_in, self.opt_out, former) {
            (true, false, false, _) => Ok(TrackingMode::Broadcast),
            (true, ..) => Err("ERR OPTIN and OPTOUT are not compatible with BCAST".into()),
            (_, true, true, _) => {
                Err("ERR You can't specify both OPTIN mode and OPTOUT mode".into())
            }
            (_, true, _, Some(TrackingMode::OptOut)) | (_, _, true, Some(TrackingMode::OptIn)) => {
                Err(format!("ERR You can't switch OPTIN/OPTOUT mode {DISABLE_FIRST}").into())
            }
            (_, true, ..) => Ok(TrackingMode::OptIn),
            (_, _, true, _) => Ok(TrackingMode::OptOut),
            _ => Ok(TrackingMode::Reads),
        }
    }

    /// Adds the new prefixes to those that the client has.
    fn add_prefixes(&self, all: &mut BTreeSet<Bytes>) -> Result<(), CommandError> {
        let refusal = |prefix: &Bytes, which: &str, other: &Bytes| {
            let [prefix, other] = [prefix, other].map(|it| quoted(it, it.len()));
            CommandError::from(format!(
                "ERR Prefix '{prefix}' overlaps with {which} prefix '{other}'. Prefixes for a single client must not overlap."
            ))
        };
        let mut new = BTreeSet::new();
        for prefix in &self.prefixes {
            if let Some(other) = overlapping(all, prefix) {
                return Err(refusal(prefix, "an existing", other));
            }
            if let Some(earlier) = overlapping(&new, prefix) {
                return Err(refusal(earlier, "another provided", prefix));
            }
            new.insert(Bytes::copy_from_slice(prefix));
        }
        if self.broadcast && new.is_empty() {
            new.insert(Bytes::new());
        }
        all.append(&mut new);
        Ok(())
    }
}

/// Finds a stored prefix that overlaps `prefix`. Non-empty stored prefixes are disjoint, so only the empty prefix and the two
/// sorted neighbours need checking.
fn overlapping<'a>(all: &'a BTreeSet<Bytes>, prefix: &Bytes) -> Option<&'a Bytes> {
    let before = all.range::<Bytes, _>(..prefix).next_back();
    let after = all.range::<Bytes, _>(prefix..).next();
    let mut candidates = [all.first(), before, after].into_iter().flatten();
    candidates.find(|other| other.starts_with(prefix) || prefix.starts_with(other))
}

pub(super) fn tracking(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    let asked = Asked::parse(call, host)?;
    session.tracking = match &call.arg(2).to_ascii_lowercase()[..] {
        // Libraries enable tracking on all their connections, but invalidations would reveal key names on `sentinel-port`.
        b"on" if session.is_sentinel => None,
        b"on" => Some(turned_on(&asked, session.tracking.as_ref(), host)?),
        b"off" => None,
        _ => return Err(SYNTAX.into()),
    };
    Ok(Reply::ok())
}

fn turned_on(
    asked: &Asked,
    former: Option<&ClientTracking>,
    host: &dyn Host,
) -> Result<ClientTracking, CommandError> {
    let mode = asked.mode(former.map(|it| it.options.mode))?;
    let mut prefixes = former
        .map(|it| it.options.prefixes.clone())
        .unwrap_or_default();
    asked.add_prefixes(&mut prefixes)?;
    let mut random = [0; 8];
    host.random(&mut random);
    let options = TrackingOptions {
        mode,
        prefixes,
        no_loop: asked.no_loop,
        writer_number: u64::from_be_bytes(random).into(),
        redirect: asked.redirect,
        redirect_broken: false.into(),
    };
    Ok(ClientTracking {
        options: Arc::new(options),
        caching: former.is_some_and(|it| it.caching),
        is_caching_spent: former.is_some_and(|it| it.is_caching_spent),
    })
}

pub(super) fn caching(call: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    let Some(tracking) = &mut session.tracking else {
        return Err("ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled".into());
    };
    match (&call.arg(2).to_ascii_lowercase()[..], tracking.options.mode) {
        (b"yes", TrackingMode::OptIn) | (b"no", TrackingMode::OptOut) => {
            tracking.caching = true;
            tracking.is_caching_spent = session.executes;
            Ok(Reply::ok())
        }
        (b"yes", _) => Err(
            "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.".into(),
        ),
        (b"no", _) => Err(
            "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.".into(),
        ),
        _ => Err(SYNTAX.into()),
    }
}

/// The id of the connection that receives a client's invalidations: 0 for its own, and -1 without tracking.
pub(super) fn redirect_of(session: &Session) -> i64 {
    let tracking = session.tracking.as_ref();
    tracking.map_or(-1, |it| it.options.redirect.unwrap_or(0) as i64)
}

pub(super) fn get_redir(_: &Call, session: &Session, _: &dyn Host) -> Answer {
    Ok(Reply::Int(redirect_of(session)))
}

pub(super) fn info(_: &Call, session: &Session, _: &dyn Host) -> Answer {
    let flags = session.tracking.as_ref().map_or(vec!["off"], flags);
    let flags = flags.into_iter().map(Reply::bulk_static).collect();
    let prefixes = session.tracking.iter().flat_map(|it| &it.options.prefixes);
    Ok(Reply::map([
        ("flags", Reply::Set(flags)),
        ("redirect", Reply::Int(redirect_of(session))),
        ("prefixes", Reply::array(prefixes.cloned().map(Reply::Bulk))),
    ]))
}

fn flags(tracking: &ClientTracking) -> Vec<&'static str> {
    let mut flags = match (tracking.options.mode, tracking.caching) {
        (TrackingMode::Reads, _) => vec!["on"],
        (TrackingMode::Broadcast, _) => vec!["on", "bcast"],
        (TrackingMode::OptIn, false) => vec!["on", "optin"],
        (TrackingMode::OptIn, true) => vec!["on", "optin", "caching-yes"],
        (TrackingMode::OptOut, false) => vec!["on", "optout"],
        (TrackingMode::OptOut, true) => vec!["on", "optout", "caching-no"],
    };
    flags.extend(tracking.options.no_loop.then_some("noloop"));
    flags.extend(tracking.is_redirect_broken().then_some("broken_redirect"));
    flags
}
