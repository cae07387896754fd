//! Parsed requests that a command hands to the server: migrations, messages, scripts, functions.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

/// What `MIGRATE` was asked to do.
#[derive(Debug, Clone, PartialEq)]
pub struct Migration {
    /// Where the keys go.
    pub target: MigrateTarget,
    /// The database there.
    pub db: i64,
    /// How long the target may be silent.
    pub timeout: Duration,
    /// Which keys.
    pub keys: Vec<Bytes>,
    /// Whether they stay here as well.
    pub copy: bool,
    /// Whether they replace keys of the target.
    pub replace: bool,
    /// Whether the target may be a node of a Redis Cluster that is importing their slot.
    pub asking: bool,
}

/// A server, and the login for it.
#[derive(Clone, PartialEq, Eq)]
pub struct MigrateTarget {
    /// A name or an address.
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

/// A message, and where it was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct News {
    /// Whether the channel is a shard channel.
    pub shard: bool,
    /// Its name.
    pub channel: Bytes,
    /// The payload.
    pub message: Bytes,
}

/// What is asked about the subscribers of nodes. Each answers with an array: of names, or of numbers in the order of
/// the channels asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listening {
    /// Names of channels that have subscribers, and that a pattern fits.
    Channels {
        /// Of shard channels.
        shard: bool,
        /// Only those that it fits.
        pattern: Option<Bytes>,
    },
    /// How many subscribers channels have.
    Numbers {
        /// Of shard channels.
        shard: bool,
        /// Their names.
        channels: Vec<Bytes>,
    },
    /// Patterns that have subscribers.
    Patterns,
}

/// How a script is called.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScriptCall {
    /// The script.
    pub script: Script,
    /// Which of the arguments are keys; those behind them are the script's arguments.
    pub keys: Range<usize>,
    /// It may not write, whatever it says itself.
    pub read_only: bool,
}

/// Which script is meant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Script {
    /// This one.
    Text(Bytes),
    /// The one whose text has this SHA-1, in lower case.
    Sha(Bytes),
    /// The function of this name.
    Function(Bytes),
}

/// What is asked about scripts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AboutScripts {
    /// Loads a script, and answers its SHA-1.
    Load(Bytes),
    /// Are these known? Answers 1 or 0 for each.
    Exist(Vec<Bytes>),
    /// Answers the text that has this SHA-1.
    Show(Bytes),
    /// Forget all.
    Flush,
    /// End what runs too long.
    Kill {
        /// It is a function; else a script.
        function: bool,
    },
    /// About functions.
    Functions(AboutFunctions),
}

/// What is asked about functions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AboutFunctions {
    /// Loads a library.
    Load {
        /// Its text.
        code: Bytes,
        /// Whether it may replace one.
        replace: bool,
    },
    /// Forget a library.
    Delete(Bytes),
    /// Forget all.
    Flush,
    /// Lists libraries.
    List {
        /// Only those whose name fits.
        pattern: Option<Bytes>,
        /// With their text.
        with_code: bool,
    },
    /// Reports the running function.
    Stats,
    /// All as one text.
    Dump,
    /// Restores libraries from a dump.
    Restore {
        /// The dump.
        payload: Bytes,
        /// What becomes of those that are there.
        policy: Policy,
    },
}

/// What becomes of the libraries that are there when others are restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// They go.
    Flush,
    /// They stay, and none may come twice.
    Append,
    /// Those of the same name are replaced.
    Replace,
}
