//! The types of individual settings, parsed from canonical text that is already validated.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// An address to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bind {
    /// An IP address or host name. The wildcards `*` and `::*` are stored as `0.0.0.0` and `::`.
    pub host: String,
    /// Whether the node starts even if the address is unavailable.
    pub optional: bool,
}

impl Bind {
    pub(super) fn list(text: &str) -> Vec<Bind> {
        text.split_whitespace().map(Bind::from_word).collect()
    }

    fn from_word(word: &str) -> Bind {
        let host = match word.strip_prefix('-').unwrap_or(word) {
            "*" => "0.0.0.0",
            "::*" => "::",
            host => host,
        };
        Bind {
            host: host.to_owned(),
            optional: word.starts_with('-'),
        }
    }

    pub(crate) fn is_loopback(&self) -> bool {
        is_loopback(&self.host)
    }
}

/// Text that is never printed, not even by accident in a log.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub(super) fn new(text: String) -> Secret {
        Secret(text)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// When writes are forced to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fsync {
    /// Before a write is acknowledged.
    Always,
    /// Once a second.
    EverySecond,
    /// The operating system decides when written data is synced to disk.
    No,
}

impl Fsync {
    pub(super) fn from_text(text: &str) -> Fsync {
        match text {
            "always" => Fsync::Always,
            "no" => Fsync::No,
            _ => Fsync::EverySecond,
        }
    }
}

/// The log levels, from most to least verbose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// Everything, including what happens for each request.
    Debug,
    /// Also logs the details of background work.
    Verbose,
    /// Normal operational events.
    Notice,
    /// Problems that need an operator's attention.
    Warning,
    Nothing,
}

impl LogLevel {
    pub(super) fn from_text(text: &str) -> LogLevel {
        match text {
            "debug" => LogLevel::Debug,
            "verbose" => LogLevel::Verbose,
            "warning" => LogLevel::Warning,
            "nothing" => LogLevel::Nothing,
            _ => LogLevel::Notice,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Redis' log format.
    Plain,
    /// One JSON object per line.
    Json,
    /// `name=value` pairs, as in Valkey.
    Logfmt,
}

impl LogFormat {
    pub(super) fn from_text(text: &str) -> LogFormat {
        match text {
            "json" => LogFormat::Json,
            "logfmt" => LogFormat::Logfmt,
            _ => LogFormat::Plain,
        }
    }
}

/// The process supervisor to notify when the node is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Supervised {
    No,
    /// systemd, through `NOTIFY_SOCKET`.
    Systemd,
    /// Accepted for compatibility; upstart is not notified.
    Upstart,
    /// Detected from the environment.
    Auto,
}

impl Supervised {
    pub(super) fn from_text(text: &str) -> Supervised {
        match text {
            "systemd" => Supervised::Systemd,
            "upstart" => Supervised::Upstart,
            "auto" => Supervised::Auto,
            _ => Supervised::No,
        }
    }
}

/// The output buffer limits of one client class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutputLimit {
    /// Bytes at which the client is disconnected at once; 0: none.
    pub hard: u64,
    /// The buffer size in bytes that disconnects a client if it is exceeded for `soft_for`; 0: no limit.
    pub soft: u64,
    /// How long the output buffer may exceed `soft`.
    pub soft_for: Duration,
}

/// The databases that `strict-databases` or `sloppy-databases` names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StrictDatabases {
    All,
    /// The list is sorted, and usually empty.
    These(Vec<u8>),
}

impl StrictDatabases {
    pub fn contains(&self, db: u8) -> bool {
        match self {
            StrictDatabases::All => true,
            StrictDatabases::These(databases) => databases.contains(&db),
        }
    }
}

/// Returns whether `host` is `localhost` or a loopback address, with or without brackets.
pub(super) fn is_loopback(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || bare.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}
