//! What a node tells its commands, and what they may ask of it: plain data in and out, nothing that waits.

use bytes::Bytes;

use super::call::Call;
use super::errors::{Answer, CommandError};
use super::facts::{
    ClientFacts, ClusterFacts, Facts, Histogram, LatencyEvent, SentinelFacts, SlowEntry,
};
use super::handling::Mark;
use super::operator::{HotkeysRequest, OperatorRequest};
use super::requests::News;
use super::session::{Session, Subscription};
use super::spec::{Group, Spec};
use crate::resp::Reply;

/// The node that a command runs on, as far as commands may know and change it.
///
/// Errors are the whole text for the client, code included (`ERR The server is running without a config file`).
pub trait Host: Send + Sync {
    /// Wall time in milliseconds since the epoch.
    fn now_ms(&self) -> u64;

    /// Wall time in microseconds since the epoch, for `TIME`.
    fn now_us(&self) -> u64;

    /// Fills `out` with bytes that nobody can guess.
    fn random(&self, out: &mut [u8]);

    /// How many databases there are.
    fn databases(&self) -> u32;

    /// The command or subcommand of a name such as `get` or `client|list`.
    fn find_command(&self, full_name: &[u8]) -> Option<&'static Spec>;

    /// Answers `COMMAND` or one of its subcommands.
    fn describe_commands(&self, query: CommandQuery, call: &Call) -> Answer;

    /// Runs a subcommand of `ACL`. The node stores and sends changed users before it replies.
    fn acl(&self, command: AclCommand, call: &Call, session: &Session) -> Answer;

    /// Whether a user exists.
    fn has_user(&self, name: &[u8]) -> bool;

    /// Whether a user exists and has `nopass`.
    fn has_no_password(&self, name: &[u8]) -> bool;

    /// Whether a new connection is the user `default` without a login.
    fn needs_no_login(&self) -> bool;

    /// Replaces all users by those of the ACL file, or changes nothing.
    fn load_users(&self) -> Result<(), String>;

    /// Writes all users to the ACL file.
    fn save_users(&self) -> Result<(), String>;

    /// Makes a session that of `user` if `password` is one of that user's. `call` is the command that asks.
    fn authenticate(
        &self,
        call: &Call,
        session: &mut Session,
        user: &[u8],
        password: &[u8],
    ) -> Result<(), CommandError>;

    /// All client connections of this node, in the order of their ids, as they were after their last command.
    fn clients(&self) -> Vec<ClientFacts>;

    /// Whether this node has a connection with this id.
    fn has_client(&self, id: u64) -> bool;

    /// Ends these connections at once. The caller ends its own by itself.
    fn kill(&self, clients: &[u64]);

    /// Makes commands wait, or ends that; a later pause replaces an earlier one.
    fn pause(&self, pause: Option<Pause>);

    /// Wakes a client that waits in a command; false if it does not.
    fn unblock(&self, client: u64, with_error: bool) -> bool;

    /// Subscribes a client to a channel or pattern; false if it was subscribed already.
    fn subscribe(&self, client: u64, kind: Subscription, name: &Bytes) -> bool;

    /// Unsubscribes a client; false if it was not subscribed.
    fn unsubscribe(&self, client: u64, kind: Subscription, name: &Bytes) -> bool;

    /// What a client is subscribed to, in the order of the names.
    fn subscriptions(&self, client: u64, kind: Subscription) -> Vec<Bytes>;

    /// Has a client see every command that is run, or ends that.
    fn monitor(&self, client: u64, on: bool);

    /// Takes the messages that are queued for a client.
    fn messages(&self, client: u64) -> Vec<Reply>;

    /// Sends a message to the subscribers of all nodes; answers how many of them this node has.
    fn publish(&self, news: News) -> usize;

    /// How many subscribers of other nodes a message would reach.
    fn receivers_elsewhere(&self, news: &News) -> usize;

    /// Names and values of the settings that `patterns` name, as `CONFIG GET`: each once.
    fn config_get(&self, patterns: &[Bytes]) -> Vec<(String, String)>;

    /// Changes all of these settings or none.
    fn config_set(&self, pairs: &[(Bytes, Bytes)]) -> Result<(), String>;

    /// Writes the settings into the file that the node was started with.
    fn config_rewrite(&self) -> Result<(), String>;

    /// Sets back the sums in [`Facts`].
    fn reset_stats(&self);

    /// The cluster as cluster mode shows it now.
    fn cluster(&self) -> ClusterFacts;

    /// The cluster as this Sentinel client sees it now.
    fn sentinel(&self, session: &Session) -> SentinelFacts;

    /// What the node knows of itself now.
    fn facts(&self) -> Facts;

    /// The latest `count` commands that took long, latest first.
    fn slow_commands(&self, count: usize) -> Vec<SlowEntry>;

    /// How many of them are kept.
    fn slow_commands_len(&self) -> usize;

    /// Forgets them.
    fn reset_slow_commands(&self);

    /// How long calls took, per command that was called, in the order of their names.
    fn histograms(&self) -> Vec<Histogram>;

    /// The events that had latency spikes, ordered by name.
    fn latency_events(&self) -> Vec<LatencyEvent>;

    /// Forgets these events, or all if none is named; answers how many there were.
    fn reset_latency_events(&self, names: &[Bytes]) -> usize;

    /// The allocator's statistics as text for people; none if it keeps none.
    fn allocator_report(&self) -> Option<String>;

    /// Has the allocator give back what it can.
    fn purge_memory(&self);

    /// Begins to write everything to disk; the answer does not wait for it.
    fn sync(&self);

    /// Answers an operator; every answer's shape is in the docs of the command that asks.
    fn operate(&self, asked: &OperatorRequest) -> Result<Reply, String>;

    /// Answers `HOTKEYS`.
    fn hotkeys(&self, request: HotkeysRequest) -> Answer;

    /// Stops the node once this returns. `now`: without waiting for replicas to catch up.
    fn shutdown(&self, now: bool);

    /// Takes back a shutdown that has not happened yet; false if there is none.
    fn abort_shutdown(&self) -> bool;
}

/// What `CLIENT PAUSE` asks for, or `DEBUG SLEEP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pause {
    /// Until when, in milliseconds since the epoch.
    pub until_ms: u64,
    /// Which commands wait.
    pub holds: PauseScope,
}

/// Which commands wait for the end of a pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PauseScope {
    /// Those that write.
    Writes,
    /// All but the connection family, so that clients can still `PING` and end the pause.
    Most,
    /// All: the node is to be as one that sleeps.
    All,
}

impl Pause {
    /// Whether the pause holds a command. As in Redis, publishing and `PFCOUNT` count as writes.
    pub fn holds(&self, spec: &Spec) -> bool {
        // Another pause waits for the end of one that holds up everything, or would make that longer.
        let goes_on = spec.group == Group::Connection && !spec.has(Mark::Pauses);
        match self.holds {
            PauseScope::Writes => !goes_on && spec.counts_as_write(),
            PauseScope::Most => !goes_on,
            PauseScope::All => true,
        }
    }
}

/// A subcommand of `ACL` that the host runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AclCommand {
    /// `ACL CAT`
    Cat,
    /// `ACL DELUSER`
    DelUser,
    /// `ACL DRYRUN`
    DryRun,
    /// `ACL GETUSER`
    GetUser,
    /// `ACL LIST`
    List,
    /// `ACL LOG`
    Log,
    /// `ACL SETUSER`
    SetUser,
    /// `ACL USERS`
    Users,
}

/// A form of `COMMAND`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandQuery {
    /// `COMMAND`
    All,
    /// `COMMAND COUNT`
    Count,
    /// `COMMAND DOCS`
    Docs,
    /// `COMMAND GETKEYS`
    GetKeys,
    /// `COMMAND GETKEYSANDFLAGS`
    GetKeysAndFlags,
    /// `COMMAND INFO`
    Info,
    /// `COMMAND LIST`
    List,
}
