//! A session: what a connection is, as far as commands may know and change it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::caching::{ClientTracking, WriterId};
use super::credential::{Credential, Login};
use super::errors::{CommandError, NO_AUTH};
use super::handling::Mark;
use super::spec::{Flags, Group, Spec};
use crate::base::id::Db;
use crate::rdb::write::RdbVersion;
pub use crate::resp::Protocol;

/// The user of a connection that has not logged in as another.
pub const DEFAULT_USER: &str = "default";

/// Most zones that a write can be asked to be in.
pub const MAX_ZONES: u8 = 15;

/// How many replicas must answer, and which; none for what the database is set to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Quorum {
    /// For a read.
    pub read: Option<u8>,
    /// For a write.
    pub write: Option<u8>,
    /// In how many zones a write must be.
    pub zones: Option<u8>,
    /// Whether only owners count, and no stand-ins.
    pub strict: Option<bool>,
    /// Whether the reply is to say who answered.
    pub report: bool,
    /// Whether it is to say what became of the command step by step.
    pub trace: bool,
    /// The tracking client whose own change this is.
    pub writer: Option<WriterId>,
}

impl Quorum {
    /// Whatever the database is set to.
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

/// What `CLIENT REPLY` asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReplyMode {
    /// Every command is answered.
    #[default]
    On,
    /// None is.
    Off,
    /// The next one is not, nor is the one that asks for it.
    SkipNext,
    /// The present one is not; the one after it is.
    Skip,
}

/// How the cluster appears to a client, by the port that it connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClientMode {
    /// One Redis of any size.
    #[default]
    Standalone,
    /// A Redis Cluster.
    Cluster,
}

/// What a client is told before its node ends (`CLIENT MAINT_NOTIFICATIONS`); in cluster mode, of slots that have moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Notices {
    /// Nothing.
    #[default]
    Off,
    /// To which address to go.
    Address,
    /// Only that the client must reconnect, without an address.
    Bare,
}

/// What a client subscribes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subscription {
    /// A channel.
    Channel,
    /// All channels that a pattern fits.
    Pattern,
    /// A shard channel.
    Shard,
}

impl Subscription {
    /// The word for it in what a client is sent.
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
    /// To channels.
    pub channels: u32,
    /// To patterns.
    pub patterns: u32,
    /// To shard channels.
    pub shards: u32,
}

impl Subscribed {
    /// Whether there are any.
    pub fn any(self) -> bool {
        self.channels | self.patterns | self.shards != 0
    }

    /// How many the client is told of beside one of this kind: shard channels are counted apart.
    pub fn counted_with(self, kind: Subscription) -> u32 {
        match kind {
            Subscription::Shard => self.shards,
            _ => self.channels.saturating_add(self.patterns),
        }
    }

    /// One more.
    pub fn add(&mut self, kind: Subscription) {
        let count = self.of(kind);
        *count = count.saturating_add(1);
    }

    /// One less.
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
    /// Unique on this node, ascending.
    pub id: u64,
    /// `host:port` of the client.
    pub addr: String,
    /// `host:port` it connected to.
    pub laddr: String,
    /// Whether the client is in standalone or cluster mode.
    pub mode: ClientMode,
    /// Hash of the slot map that a cluster client last received; `None` if the client was prompted
    /// to refresh it and has not yet.
    pub slots_seen: Option<u64>,
    /// When it was told of those slots by a notice, in milliseconds since the epoch, if it has not asked for them since.
    pub slots_noticed_ms: Option<u64>,
    /// Whether the request that starts is a write whose key the same pipeline uses again.
    pub is_followed: bool,
    /// The database that `SELECT` chose.
    pub db: Db,
    /// Which protocol replies are written in.
    pub protocol: Protocol,
    /// Whether it may do more than authenticate.
    pub authenticated: bool,
    /// The user it authenticated as.
    pub user: Bytes,
    /// The rights of that user.
    pub login: Login,
    /// The login of a connection that came while the node started: it is tried again when the users are known.
    pub early: Option<(Bytes, Credential)>,
    /// How long the reply to the login that it has just tried is held back.
    pub delay: Duration,
    /// Whether it speaks TLS.
    pub tls: bool,
    /// Whether it came through the Unix socket. Both addresses are then `path:0`.
    pub is_unix: bool,
    /// Whether it came through `sentinel-port`.
    pub is_sentinel: bool,
    /// Whether `EXEC` is running its commands.
    pub executes: bool,
    /// `CLIENT SETNAME`.
    pub name: Bytes,
    /// `CLIENT SETINFO lib-name`.
    pub lib_name: Bytes,
    /// `CLIENT SETINFO lib-ver`.
    pub lib_ver: Bytes,
    /// `DYNAMO.QUORUM`.
    pub quorum: Quorum,
    /// `CLIENT REPLY`.
    pub reply_mode: ReplyMode,
    /// `CLIENT NO-EVICT`.
    pub no_evict: bool,
    /// `CLIENT NO-TOUCH`.
    pub no_touch: bool,
    /// `CLIENT MAINT_NOTIFICATIONS`.
    pub notices: Notices,
    /// `CLIENT TRACKING`.
    pub tracking: Option<ClientTracking>,
    /// The transaction that it has begun.
    pub multi: Option<Multi>,
    /// Keys that must not change before it ends.
    pub watched: Option<Watched>,
    /// What it is subscribed to.
    pub subscribed: Subscribed,
    /// Whether it sees every command that this node is asked (`MONITOR`).
    pub monitors: bool,
    /// What it has asked for as a replica.
    pub follower: Follower,
    /// The connection is to end once the reply is written (`QUIT`).
    pub closing: bool,
}

impl Session {
    /// The session of a connection that has just been accepted; `authenticated` if no password is asked for.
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

    /// Whether its client is made with this library. What is built on a library adds a name of its own in brackets.
    pub fn is_by(&self, library: &str) -> bool {
        self.lib_name.split(|byte| *byte == b'(').next() == Some(library.as_bytes())
    }

    /// Whether it may run a command now.
    ///
    /// # Errors
    /// [`NO_AUTH`]; while it is subscribed and speaks RESP2, Redis' own for what is neither about subscriptions nor PING,
    /// QUIT and RESET: its replies could not be told from messages.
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

    /// Whether the connection receives pushes: it is subscribed or monitors.
    pub fn hears(&self) -> bool {
        self.monitors || self.subscribed.any()
    }

    /// Whether replies could not be told from messages: it is subscribed and speaks RESP2.
    pub fn only_listens(&self) -> bool {
        self.subscribed.any() && self.protocol == Protocol::Resp2
    }

    /// The host at which the client has reached this node.
    pub fn local_host(&self) -> &str {
        let address = self.laddr.rsplit_once(':').filter(|_| !self.is_unix);
        address.map_or("127.0.0.1", |(host, _)| host.trim_matches(['[', ']']))
    }

    /// Resets the session as Redis' `RESET` does. The client library's name and version stay.
    pub fn reset(&mut self, authenticated: bool) {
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
            early: self
                .early
                .as_ref()
                .map(|_| (fresh.user.clone(), Credential::Nothing)),
            slots_seen: self.slots_seen,
            ..fresh
        };
    }

    /// Whether the reply to the command that has just run is to be written. To be asked once after each command.
    pub fn wants_reply(&mut self) -> bool {
        match self.reply_mode {
            ReplyMode::On => true,
            ReplyMode::Off => false,
            ReplyMode::SkipNext => {
                self.reply_mode = ReplyMode::Skip;
                false
            }
            ReplyMode::Skip => {
                self.reply_mode = ReplyMode::On;
                false
            }
        }
    }
}

const ONLY_LISTENS: &str =
    "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";

fn goes_with_listening(spec: &Spec) -> bool {
    let subscribes = spec.group == Group::PubSub && spec.flags.has(Flags::NOSCRIPT);
    subscribes || spec.has(Mark::WhileSubscribed)
}

/// What a replica, or a tool that acts as one, has asked for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Follower {
    /// The command by which it asked for a snapshot, once it has.
    pub command: Option<&'static str>,
    /// The port on which it serves clients.
    pub port: u16,
    /// Whether it wants no changes after the snapshot.
    pub snapshot_only: bool,
    /// Whether the snapshot is to have no keys.
    pub without_keys: bool,
    /// Whether it is to have no functions.
    pub without_functions: bool,
    /// The version of RDB; none for the oldest that holds the data.
    pub version: Option<RdbVersion>,
    /// Whether it is `redynamo export`, which gets a summary, and all slots in either mode.
    pub exports: bool,
}

/// A transaction that a connection has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Multi {
    /// How many commands are queued.
    pub queued: u32,
    /// Bytes of their arguments.
    pub bytes: u64,
    /// One could not be queued: EXEC will do nothing.
    pub failed: bool,
}

/// A key that is watched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchedKey {
    /// Its database.
    pub db: Db,
    /// Its name.
    pub key: Bytes,
    /// The key's state at `WATCH`; empty if it was absent.
    pub seen: Bytes,
}

/// The keys that a connection watches, shared with the `WATCH` reads that are in flight.
pub type Watched = Arc<Mutex<Vec<WatchedKey>>>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::find;

    #[test]
    fn before_auth_only_what_leads_to_it_is_admitted() {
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
    fn skip_leaves_itself_and_the_next_command_without_a_reply() {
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
    fn a_reset_keeps_what_the_connection_is_and_forgets_what_the_client_chose() {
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
