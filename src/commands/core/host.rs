//! The non-blocking interface through which commands inspect and control their node.

use bytes::Bytes;

use super::call::Call;
use super::errors::{Answer, CommandError};
use super::facts::{
    ClientFacts, ClusterFacts, FactTopic, Facts, Histogram, LatencyEvent, ReportedRole, RoleQuery,
    SentinelFacts, SlowEntry,
};
use super::handling::Mark;
use super::operator::{HotkeysRequest, OperatorRequest};
use super::requests::News;
use super::session::{ClientMode, Session, Subscription};
use super::spec::{Group, Spec};
use redynamo_resp::Reply;

/// The node that a command runs on.
///
/// Errors are complete client messages, including the code (`ERR The server is running without a config file`).
pub trait Host: Send + Sync {
    /// Wall time in milliseconds since the epoch.
    fn now_ms(&self) -> u64;

    /// Wall time in microseconds since the epoch, for `TIME`.
    fn now_us(&self) -> u64;

    /// Fills `out` with cryptographically secure random bytes.
    fn random(&self, out: &mut [u8]);

    /// How many databases there are.
    fn databases(&self) -> u32;

    /// Looks up a command by full name, such as `get` or `client|list`.
    fn find_command(&self, full_name: &[u8]) -> Option<&'static Spec>;

    /// Runs `COMMAND` or one of its subcommands.
    fn describe_commands(&self, query: CommandQuery, call: &Call) -> Answer;

    /// Runs a subcommand of `ACL`. The node stores and sends changed users before it replies.
    fn acl(&self, command: AclCommand, call: &Call, session: &Session) -> Answer;

    fn has_user(&self, name: &[u8]) -> bool;

    /// Whether a user exists and has `nopass`.
    fn has_no_password(&self, name: &[u8]) -> bool;

    /// Returns whether new connections are logged in as `default` automatically.
    fn needs_no_login(&self) -> bool;

    /// Replaces all users with those in the ACL file. Changes nothing on error.
    fn load_users(&self) -> Result<(), String>;

    /// Writes all users to the ACL file.
    fn save_users(&self) -> Result<(), String>;

    /// Logs the session in as `user` if `password` is valid. `call` is the command that requested the login.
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

    /// Closes the clients with these ids immediately. The connection that runs the command must be closed separately.
    fn kill(&self, clients: &[u64]);

    /// Pauses commands, replacing any earlier pause; `None` resumes them.
    fn pause(&self, pause: Option<Pause>);

    /// Wakes a blocked client. Returns false if the client is not blocked.
    fn unblock(&self, client: u64, with_error: bool) -> bool;

    /// Subscribes a client to a channel or pattern; false if it was subscribed already.
    fn subscribe(&self, client: u64, kind: Subscription, name: &Bytes) -> bool;

    /// Unsubscribes a client; false if it was not subscribed.
    fn unsubscribe(&self, client: u64, kind: Subscription, name: &Bytes) -> bool;

    /// Returns a client's subscriptions, sorted by name.
    fn subscriptions(&self, client: u64, kind: Subscription) -> Vec<Bytes>;

    /// Turns `MONITOR` on or off for a client.
    fn monitor(&self, client: u64, on: bool);

    /// Takes the messages that are queued for a client.
    fn messages(&self, session: &Session) -> Vec<Reply>;

    /// Sends a message to subscribers on all nodes. Returns the number of local receivers.
    fn publish(&self, news: News) -> usize;

    /// How many subscribers of other nodes a message would reach.
    fn receivers_elsewhere(&self, news: &News) -> usize;

    /// Returns the settings that match `patterns`, without duplicates, for `CONFIG GET`.
    fn config_get(&self, patterns: &[Bytes]) -> Vec<(String, String)>;

    /// Changes all of these settings or none.
    fn config_set(&self, session: &Session, pairs: &[(Bytes, Bytes)]) -> Result<(), String>;

    /// Writes the settings into the file that the node was started with.
    fn config_rewrite(&self) -> Result<(), String>;

    /// Resets the statistics counters, for `CONFIG RESETSTAT`.
    fn reset_stats(&self);

    /// Returns the current topology for Redis Cluster clients.
    fn cluster(&self) -> ClusterFacts;

    /// Returns the current topology for a Sentinel client.
    fn sentinel(&self, session: &Session) -> SentinelFacts;

    /// Returns whether Sentinel answers for a master name. If so, it publishes events for that name from now on.
    fn adopt_master_name(&self, name: &[u8]) -> bool;

    /// Returns the role that `ROLE`, `INFO` and `HELLO` report to this client.
    fn role(&self, session: &Session, query: RoleQuery) -> ReportedRole;

    /// Returns a snapshot of the node's state and statistics. Topics that are not `wanted` keep their defaults.
    fn facts(&self, wanted: &[FactTopic]) -> Facts;

    /// Returns up to `count` slow log entries, newest first.
    fn slow_commands(&self, count: usize) -> Vec<SlowEntry>;

    fn slow_commands_len(&self) -> usize;

    fn reset_slow_commands(&self);

    /// Returns the latency histogram of each command that has been called, sorted by name.
    fn histograms(&self) -> Vec<Histogram>;

    /// The events that had latency spikes, ordered by name.
    fn latency_events(&self) -> Vec<LatencyEvent>;

    /// Resets the named events, or all if `names` is empty. Returns the number reset.
    fn reset_latency_events(&self, names: &[Bytes]) -> usize;

    /// Returns the allocator's statistics as readable text, if available.
    fn allocator_report(&self) -> Option<String>;

    /// Asks the allocator to return unused memory to the operating system.
    fn purge_memory(&self);

    /// Starts writing the RDB file for a client in this mode, unless that is being done already.
    fn save_in_background(&self, mode: ClientMode) -> Result<(), CommandError>;

    /// Runs an administrative request. The corresponding command documents the reply format.
    fn operate(&self, asked: &OperatorRequest) -> Result<Reply, String>;

    /// Runs a `HOTKEYS` subcommand.
    fn hotkeys(&self, request: HotkeysRequest) -> Answer;

    /// Requests a shutdown of the node, and returns without waiting for it. With `now`, the shutdown does not wait for replicas
    /// to catch up.
    fn shutdown(&self, now: bool);

    /// Cancels a pending shutdown. Returns false if there is none.
    fn abort_shutdown(&self) -> bool;
}

/// A pause requested by `CLIENT PAUSE` or `DEBUG SLEEP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pause {
    /// End time, in milliseconds since the epoch.
    pub until_ms: u64,
    pub holds: PauseScope,
}

/// Which commands `CLIENT PAUSE` or `DEBUG SLEEP` delays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PauseScope {
    Writes,
    /// Pauses all commands except connection commands, so that clients can still `PING` and `CLIENT UNPAUSE`.
    Most,
    /// Pauses all commands, to simulate a sleeping node (`DEBUG SLEEP`).
    All,
}

impl Pause {
    /// Returns whether the pause delays a command. As in Redis, publishing and `PFCOUNT` count as writes.
    pub fn holds(&self, spec: &Spec) -> bool {
        // Unless the scope is `All`, connection commands run during a pause. Those that start a pause must wait, or they would
        // extend the active one.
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
    Cat,
    DelUser,
    DryRun,
    GetUser,
    List,
    Log,
    SetUser,
    Users,
}

/// Identifies a subcommand of `COMMAND`, or `COMMAND` itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandQuery {
    /// `COMMAND` without a subcommand, which describes all commands.
    All,
    Count,
    Docs,
    GetKeys,
    GetKeysAndFlags,
    Info,
    List,
}
