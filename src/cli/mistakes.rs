//! One-line error messages for invalid flags and addresses, each with a suggested fix.

use std::io::{Error, ErrorKind};

use super::Refusal;
use super::survey::Entrance;
use redynamo_config::{Config, ConfigError, Origin};
use redynamo_tls::certificate_refusal;

/// Formats a configuration error with a pointer to the help `topic`. Errors in a file keep Redis' format.
pub(super) fn wrong_setting(error: &ConfigError, topic: &str) -> String {
    let what = match &error.origin {
        Origin::File { .. } | Origin::Stdin { .. } => return error.to_string(),
        _ if error.statement.is_empty() => return error.why.clone(),
        Origin::Environment(name) => name,
        Origin::Flags | Origin::Whole => &error.statement,
    };
    format!("'{what}': {} (see 'redynamo help {topic}')", error.why)
}

/// Rejects an unexpected positional argument before a subcommand's flags.
pub(super) fn check_no_stray_word(subcommand: &str, flags: &[String]) -> Result<(), Refusal> {
    match flags.first().filter(|word| !word.starts_with("--")) {
        None => Ok(()),
        Some(word) => Err(Refusal::Other(format!(
            "'{}' is not expected here: arguments come before flags, and -h HOST -p PORT or -u URL names the node \
             (see 'redynamo help {subcommand}')",
            // Omit the credentials, in case the argument is a URL with a password.
            word.rsplit('@').next().unwrap_or_default()
        ))),
    }
}

/// Rejects `host:port` or a URL where a host is expected. An invalid announced address would be stored and gossiped to all
/// members.
pub(super) fn check_hosts(config: &Config) -> Result<(), Refusal> {
    let binds = config.bind.iter().chain(&config.peer_bind);
    let bound = binds.map(|bind| &bind.host);
    // Reject a host that includes a port or a slash. Exactly one colon indicates a port, since an IPv6 address has at least two.
    let is_more = |host: &&String| host.matches(':').count() == 1 || host.contains('/');
    match bound.chain(&config.announce_ip).find(is_more) {
        None => Ok(()),
        Some(host) => Err(Refusal::Other(format!(
            "'{host}' is not a host: give its name or IP address alone, and the port with --port"
        ))),
    }
}

/// Adds a suggested fix to an error from the initial connection to a node.
pub(super) fn with_cure(entrance: &Entrance, error: Error) -> Error {
    let tls: Option<&rustls::Error> = error.get_ref().and_then(|inner| inner.downcast_ref());
    let kind = error.kind();
    let (kind, cure) = match (tls, kind) {
        (Some(rustls::Error::InvalidCertificate(_)), _) => (
            ErrorKind::PermissionDenied,
            "--cacert must name the authority that signed the node's certificate, and both must be valid now",
        ),
        (Some(rustls::Error::AlertReceived(_)), _) => (
            ErrorKind::PermissionDenied,
            "pass --cert FILE --key FILE, signed by an authority that the node trusts",
        ),
        (Some(_), _) => (kind, "check that this is the node's tls-port"),
        (None, ErrorKind::ConnectionRefused | ErrorKind::NotFound)
            if entrance.address.contains('/') =>
        {
            (kind, "start the node, or give its unixsocket with -s PATH")
        }
        (None, ErrorKind::ConnectionRefused) => {
            (kind, "start the node, or name another with -h HOST -p PORT")
        }
        (
            None,
            ErrorKind::NotFound | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable,
        ) => (kind, "check the host's name or address"),
        (None, ErrorKind::TimedOut | ErrorKind::InvalidData) => (
            kind,
            "check that this is the node's client port, not its peer port or HTTP port",
        ),
        _ => return error,
    };
    let cause = certificate_refusal(&error).unwrap_or_else(|| error.to_string());
    Error::new(kind, format!("{cause}; {cure}"))
}
