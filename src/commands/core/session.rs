//! The per-connection state that commands can read and change.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::caching::{ClientTracking, WriterId};
use super::credential::{Credential, Login};
use super::errors::{CommandError, NO_AUTH};
use super::handling::Mark;
use super::requester::Requester;
use super::spec::{Flags, Group, Spec};
use redynamo_base::id::Db;
use redynamo_rdb::write::RdbVersion;
pub use redynamo_resp::Protocol;

/// The initial user of every connection.
pub const DEFAULT_USER: &str = "default";

/// Maximum number of zones that a write quorum can require.
pub(crate) const MAX_ZONES: u8 = 15;

/// Quorum options for a command. Fields that are `None` use the database's settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Quorum {
    /// The read quorum, R.
    pub read: Option<u8>,
    /// The write quorum, W.
    pub write: Option<u8>,
    /// The number of zones that a write must reach.
    pub zones: Option<u8>,
    /// Whether the quorum counts only owners (strict), or lets stand-ins serve every command (sloppy).
    pub strict: Option<bool>,
    /// Whether the reply lists the replicas that responded.
    pub report: bool,
    /// Whether the reply includes an execution trace.
    pub trace: bool,
    /// Identifies the writing client, if it uses `CLIENT TRACKING`.
    pub writer: Option<WriterId>,
}

impl Quorum {
    /// No overrides: the database's settings apply.
    pub const PLAIN: Quorum = Quorum {
        read: None,
        write: None,
        zones: None,
        strict: None,
        report: false,
        trace: false,
        writer: None,
    };

    /// Fills the unset fields of this quorum from `other`.
    pub fn or(self, other: Quorum) -> Quorum {
        Quorum {
            read: self.read.or(other.read),
            write: self.write.or(other.write),
            zones: self.zones.or(other.zones),
            strict: self.strict.or(other.strict),
            report: self.report || other.report,
            trace: self.trace || other.trace,
            writer: self.writer.or(other.writer),
        }
    }
}

/// The mode set by `CLIENT REPLY`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReplyMode {
    #[default]
    On,
    Off,
    /// Suppresses the replies to `CLIENT REPLY SKIP` itself and to the next command.
    SkipNext,
    /// Suppresses only the current command's reply.
    Skip,
}

/// How the cluster appears to a client, by the port that it connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClientMode {
    /// The cluster appears as a single Redis server.
    #[default]
    Standalone,
    /// The cluster appears as a Redis Cluster.
    Cluster,
}

/// The notification that a client receives before its node shuts down (`CLIENT MAINT_NOTIFICATIONS`). Cluster clients are
/// notified of moved slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Notices {
    #[default]
    Off,
    /// The `MOVING` notification includes the address to reconnect to.
    Address,
    /// The `MOVING` notification asks the client to reconnect, but names no address.
    Bare,
}

/// What a client subscribes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subscription {
    Channel,
    /// All channels that match a pattern.
    Pattern,
    Shard,
}

impl Subscription {
    /// Returns the message type of the subscription confirmation.
    pub const fn word(self) -> &'static str {
        match self {
            Subscription::Channel => "subscribe",
            Subscription::Pattern => "psubscribe",
            Subscription::Shard => "ssubscribe",
        }
    }
}

/// How many subscriptions a connection has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Subscribed {
    pub(crate) channels: u32,
    pub(crate) patterns: u32,
    pub(crate) shards: u32,
}

impl Subscribed {
    pub fn any(self) -> bool {
        self.channels | self.patterns | self.shards != 0
    }

    /// Returns the count reported in a (un)subscribe reply. Shard channels are counted separately.
    pub(crate) fn counted_with(self, kind: Subscription) -> u32 {
        match kind {
            Subscription::Shard => self.shards,
            _ => self.channels.saturating_add(self.patterns),
        }
    }

    pub fn add(&mut self, kind: Subscription) {
        let count = self.of(kind);
        *count = count.saturating_add(1);
    }

    pub fn remove(&mut self, kind: Subscription) {
        let count = self.of(kind);
        *count = count.saturating_sub(1);
    }

    fn of(&mut self, kind: Subscription) -> &mut u32 {
        match kind {
            Subscription::Channel => &mut self.channels,
            Subscription::Pattern => &mut self.patterns,
            Subscription::Shard => &mut self.shards,
        }
    }
}

/// A connection's state.
#[derive(Debug, Clone, Default)]
pub struct Session {
    /// Unique in the cluster, and ascending on each node.
    pub id: u64,
    /// `host:port` of the client.
    pub addr: String,
    /// The local `host:port` of the connection.
    pub laddr: String,
    /// Whether the client is in standalone or cluster mode.
    pub mode: ClientMode,
    /// Hash of the slot map that a cluster client last fetched; `None` while the client is due to fetch the map again.
    pub slots_seen: Option<u64>,
    /// When the client was notified of moved slots, in milliseconds since the epoch. Cleared when it fetches the slot map.
    pub slots_noticed_ms: Option<u64>,
    /// Tells commands whether their client still waits. `None` while the node has no peers, since nothing is resent then.
    pub requester: Option<Requester>,
    /// The database that `SELECT` chose.
    pub db: Db,
    /// Which protocol replies are written in.
    pub protocol: Protocol,
    pub authenticated: bool,
    pub user: Bytes,
    pub login: Login,
    /// A login made while the node was starting. It is checked again once the ACL users are known.
    pub early: Option<(Bytes, Credential)>,
    /// How long to delay the reply to the latest login attempt.
    pub delay: Duration,
    pub tls: bool,
    /// Whether the client connected through the Unix socket. Both addresses are then `path:0`.
    pub is_unix: bool,
    /// Whether the client connected to `sentinel-port`.
    pub is_sentinel: bool,
    /// Whether the client connected to `sentinel-data-port`.
    pub is_sentinel_data: bool,
    /// Whether `EXEC` is running its commands.
    pub executes: bool,
    /// Set by `CLIENT SETNAME`.
    pub name: Bytes,
    /// Set by `CLIENT SETINFO lib-name`.
    pub lib_name: Bytes,
    /// Set by `CLIENT SETINFO lib-ver`.
    pub lib_ver: Bytes,
    /// The connection's quorum options, set by `DYNAMO.QUORUM`.
    pub quorum: Quorum,
    pub reply_mode: ReplyMode,
    pub no_evict: bool,
    pub no_touch: bool,
    /// Set by `CLIENT MAINT_NOTIFICATIONS`.
    pub notices: Notices,
    pub tracking: Option<ClientTracking>,
    /// The open transaction, if any.
    pub multi: Option<Multi>,
    /// The keys that must not change before `EXEC`.
    pub watched: Option<Watched>,
    pub subscribed: Subscribed,
    /// Whether the connection has changed subscriptions of which the other nodes may not know yet.
    pub has_unshared_subscriptions: bool,
    /// Whether the connection is in `MONITOR` mode.
    pub monitors: bool,
    /// The replication options, if the client acts as a Redis replica.
    pub follower: Follower,
    /// Whether to close the connection after writing the reply (`QUIT`).
    pub closing: bool,
}

impl Session {
    /// Creates the session of a new connection. `authenticated` is true if no password is required.
    pub fn new(id: u64, addr: String, laddr: String, authenticated: bool) -> Session {
        Session {
            id,
            addr,
            laddr,
            authenticated,
            user: Bytes::from_static(DEFAULT_USER.as_bytes()),
            ..Session::default()
        }
    }

    /// Returns whether the client uses `library`, ignoring the parenthesized suffix that wrappers add to the name.
    pub fn is_by(&self, library: &str) -> bool {
        self.lib_name.split(|byte| *byte == b'(').next() == Some(library.as_bytes())
    }

    /// Checks that the session's state allows a command.
    ///
    /// # Errors
    /// Returns [`NO_AUTH`] before login. A subscribed RESP2 client may run only subscription commands, `PING`, `QUIT` and
    /// `RESET`, because other replies would be indistinguishable from messages.
    pub fn admits(&self, spec: &Spec) -> Result<(), CommandError> {
        if !self.authenticated && !spec.flags.has(Flags::NO_AUTH) {
            return Err(NO_AUTH.into());
        }
        if self.monitors && (spec.flags.has(Flags::READONLY) || spec.flags.has(Flags::WRITE)) {
            return Err("ERR Replica can't interact with the keyspace".into());
        }
        if self.only_listens() && !goes_with_listening(spec) {
            let name = spec.full_name();
            return Err(format!("ERR Can't execute '{name}': {ONLY_LISTENS}").into());
        }
        Ok(())
    }

    /// Returns whether the connection receives pushes from subscriptions or `MONITOR`.
    pub fn receives_pushes(&self) -> bool {
        self.monitors || self.subscribed.any()
    }

    /// Returns whether the client is subscribed under RESP2, where replies are indistinguishable from messages.
    pub(crate) fn only_listens(&self) -> bool {
        self.subscribed.any() && self.protocol == Protocol::Resp2
    }

    /// The host at which the client has reached this node.
    pub fn local_host(&self) -> &str {
        let address = self.laddr.rsplit_once(':').filter(|_| !self.is_unix);
        address.map_or("127.0.0.1", |(host, _)| host.trim_matches(['[', ']']))
    }

    /// Resets the session as Redis' `RESET` does. The client library's name and version stay.
    pub(crate) fn reset(&mut self, authenticated: bool) {
        let fresh = Session::new(
            self.id,
            std::mem::take(&mut self.addr),
            std::mem::take(&mut self.laddr),
            authenticated,
        );
        *self = Session {
            lib_name: std::mem::take(&mut self.lib_name),
            lib_ver: std::mem::take(&mut self.lib_ver),
            mode: self.mode,
            tls: self.tls,
            is_unix: self.is_unix,
            is_sentinel_data: self.is_sentinel_data,
            early: self
                .early
                .as_ref()
                .map(|_| (fresh.user.clone(), Credential::Nothing)),
            slots_seen: self.slots_seen,
            ..fresh
        };
    }

    /// Returns whether to send the last command's reply. Must be called exactly once after each command.
    pub fn wants_reply(&mut self) -> bool {
        let mode = self.reply_mode;
        self.reply_mode = match mode {
            ReplyMode::On | ReplyMode::Skip => ReplyMode::On,
            ReplyMode::Off => ReplyMode::Off,
            ReplyMode::SkipNext => ReplyMode::Skip,
        };
        mode == ReplyMode::On
    }
}

const ONLY_LISTENS: &str =
    "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";

/// Returns whether a subscribed RESP2 client may run the command.
pub fn goes_with_listening(spec: &Spec) -> bool {
    let subscribes = spec.group == Group::PubSub && spec.flags.has(Flags::NOSCRIPT);
    subscribes || spec.has(Mark::WhileSubscribed)
}

/// The options requested by a Redis replica, or a tool that acts as one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Follower {
    /// `SYNC` or `PSYNC`, once the client has requested a snapshot.
    pub command: Option<&'static str>,
    /// The follower's client port.
    pub port: u16,
    /// Whether to omit the stream of changes after the snapshot.
    pub snapshot_only: bool,
    /// Whether the snapshot omits keys.
    pub without_keys: bool,
    /// Whether the snapshot omits functions.
    pub without_functions: bool,
    /// The RDB version; `None` selects the oldest that can represent the data.
    pub version: Option<RdbVersion>,
    /// Whether the client is `redynamo export`, which receives an export summary and, even in cluster mode, keys of all slots.
    pub exports: bool,
}

/// The state of a connection's open `MULTI` transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Multi {
    /// How many commands are queued.
    pub queued: u32,
    /// Total size of the queued arguments.
    pub bytes: u64,
    /// Whether a command failed to queue, which makes `EXEC` abort.
    pub failed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchedKey {
    pub db: Db,
    pub key: Bytes,
    /// The key's state at `WATCH`; empty if it was absent.
    pub seen: Bytes,
    /// The keys of the `WATCH`. Their coordinators keep watching them for as long as this list exists.
    pub in_use: Arc<Vec<redynamo_model::intent::KeyId>>,
}

/// The keys that a connection watches, shared with the `WATCH` reads that are in flight.
pub type Watched = Arc<Mutex<Vec<WatchedKey>>>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::find;

    #[test]
    fn unauthenticated_session_allows_only_auth_hello_quit_and_reset() {
        let session = Session::default();
        for (name, admitted) in [
            ("auth", true),
            ("hello", true),
            ("quit", true),
            ("reset", true),
            ("ping", false),
        ] {
            assert_eq!(
                session.admits(find(name.as_bytes()).unwrap()).is_ok(),
                admitted,
                "{name}"
            );
        }
    }

    #[test]
    fn client_reply_skip_suppresses_its_own_and_the_next_reply() {
        let mut session = Session {
            reply_mode: ReplyMode::SkipNext,
            ..Session::default()
        };
        assert_eq!(
            [
                session.wants_reply(),
                session.wants_reply(),
                session.wants_reply()
            ],
            [false, false, true]
        );
    }

    #[test]
    fn reset_keeps_connection_identity_and_clears_client_options() {
        let mut session = Session::new(7, "c:1".into(), "s:2".into(), true);
        session.db = Db(3);
        session.protocol = Protocol::Resp3;
        session.name = "worker".into();
        session.lib_name = "redis-py".into();
        session.reset(false);
        assert_eq!(
            (session.id, session.addr.as_str(), session.laddr.as_str()),
            (7, "c:1", "s:2")
        );
        assert_eq!(
            (session.db, session.protocol, session.authenticated),
            (Db(0), Protocol::Resp2, false)
        );
        assert_eq!(
            (&session.name[..], &session.lib_name[..]),
            (&b""[..], &b"redis-py"[..])
        );
    }
}
