//! Parsed requests that a command hands to the server: migrations, messages, scripts, functions.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::call::Call;
use super::handling::InScript;
use redynamo_base::wire::wire;

/// The parsed arguments of `MIGRATE`.
#[derive(Debug, Clone, PartialEq)]
pub struct Migration {
    pub target: MigrateTarget,
    /// The database on the target server.
    pub db: i64,
    /// The maximum idle time while waiting for the target.
    pub timeout: Duration,
    pub keys: Vec<Bytes>,
    /// Whether to keep the local keys.
    pub copy: bool,
    /// Whether to overwrite existing keys on the target.
    pub replace: bool,
    /// Whether the target may be a Redis Cluster node that is importing the keys' slot.
    pub asking: bool,
}

/// The target server's address and credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct MigrateTarget {
    /// The target server's host name or IP address.
    pub host: Bytes,
    /// The port, as the client wrote it.
    pub port: Bytes,
    /// The arguments of `AUTH`; empty for no login.
    pub login: Vec<Bytes>,
}

impl fmt::Debug for MigrateTarget {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Target")
            .field("host", &self.host)
            .field("port", &self.port)
            .finish_non_exhaustive()
    }
}

/// A Pub/Sub message and its channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct News {
    /// Whether the channel is a shard channel.
    pub shard: bool,
    pub channel: Bytes,
    pub message: Bytes,
}

impl News {
    /// Returns the message of a call of `PUBLISH` or `SPUBLISH`.
    pub fn of(call: &Call) -> Option<News> {
        let shard = match call.spec.in_script {
            InScript::Publishes => false,
            InScript::PublishesToShard => true,
            _ => return None,
        };
        Some(News {
            shard,
            channel: call.arg(1).clone(),
            message: call.arg(2).clone(),
        })
    }

    /// Returns the bytes of the channel and the message.
    pub fn weight(&self) -> usize {
        self.channel.len() + self.message.len()
    }
}

/// A `PUBSUB` query. Each node replies with an array of names, or of counts in the order of the requested channels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listening {
    /// Lists the channels that have subscribers and match `pattern`.
    Channels {
        /// Whether to list shard channels.
        shard: bool,
        pattern: Option<Bytes>,
    },
    /// Counts the subscribers of each channel.
    Numbers {
        /// Whether `channels` are shard channels.
        shard: bool,
        channels: Vec<Bytes>,
    },
    /// Patterns that have subscribers.
    Patterns,
}

/// A parsed script or function call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScriptCall {
    pub script: Script,
    /// The positions of the keys. The script's own arguments follow them.
    pub keys: Range<usize>,
    /// Forbids writes, regardless of the script's own flags.
    pub read_only: bool,
}

/// Identifies the script to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Script {
    Text(Bytes),
    /// The SHA-1 of the source, in lower case.
    Sha(Bytes),
    Function(Bytes),
}

/// A parsed `SCRIPT` or `FUNCTION` subcommand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScriptingSubcommand {
    /// Loads a script and returns its SHA-1.
    Load(Bytes),
    /// Returns 1 or 0 for each SHA-1, depending on whether the script is cached.
    Exist(Vec<Bytes>),
    /// Returns the source of the script with this SHA-1.
    Show(Bytes),
    /// Empties the script cache.
    Flush,
    /// Stops a long-running script or function.
    Kill {
        /// True for `FUNCTION KILL`, false for `SCRIPT KILL`.
        function: bool,
    },
    Functions(FunctionSubcommand),
}

/// A parsed `FUNCTION` subcommand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FunctionSubcommand {
    Load {
        code: Bytes,
        /// Whether an existing library may be replaced.
        replace: bool,
    },
    Delete(Bytes),
    /// Deletes all libraries.
    Flush,
    List {
        /// Filters libraries by name.
        pattern: Option<Bytes>,
        with_code: bool,
    },
    /// Reports the running function.
    Stats,
    /// Serializes all libraries into one payload.
    Dump,
    /// Restores libraries from a dump.
    Restore {
        payload: Bytes,
        policy: Policy,
    },
}

/// How `FUNCTION RESTORE` treats existing libraries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Deletes all existing libraries.
    Flush,
    /// Keeps existing libraries, and fails on a name conflict.
    Append,
    /// Replaces libraries of the same name.
    Replace,
}

/// Which of the `FT.*` commands was called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchCommand {
    Create,
    Alter,
    Drop,
    DropWithDocuments,
    AddAlias,
    UpdateAlias,
    DeleteAlias,
    List,
    Info,
    Search,
    Aggregate,
    Hybrid,
    Cursor,
    TagValues,
    Explain,
    ExplainInLines,
}

impl SearchCommand {
    /// Returns whether the reply depends on the keys, so that the command has a place among those of a script or transaction.
    pub fn reads_documents(self) -> bool {
        matches!(
            self,
            Self::Info | Self::Search | Self::Aggregate | Self::Hybrid | Self::TagValues
        )
    }
}

wire!(struct News { shard, channel, message });
