//! What a declaration tells connections, transactions, scripts and logs about its command.

use bytes::Bytes;

use crate::resp::Reply;

/// A property of a command that Redis has no flag for. Clients never see marks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// Without the `write` flag, it is a write to `CLIENT PAUSE` and to read-only scripts.
    CountsAsWrite,
    /// It rewrites members that exist, so that a concurrent removal spares them. Clients see
    /// no change in that.
    MayAddNothing,
    /// Unless it adds or removes entries, it writes only a stream's metadata and groups, which `WATCH` ignores.
    Bookkeeping,
    /// It runs over a draft, and uses all keys of the databases that it names.
    UsesAllKeys,
    /// A context from the client says which versions it replaces.
    NamesContext,
    /// A subscribed RESP2 client may call it, although it is not about subscriptions.
    WhileSubscribed,
    /// A starting node answers it, although it is not about the connection.
    WhileStarting,
    /// With one argument it logs in as `default`.
    Authenticates,
    /// It may change users.
    ChangesUsers,
    /// It may change what is stored about the settings of the cluster.
    ChangesSettings,
    /// It changes which reads are tracked for client-side caching.
    ChangesTracking,
    /// It ends a pause.
    Unpauses,
    /// It begins a pause, so it waits for the end of one.
    Pauses,
    /// It resets the connection, which ends `MONITOR`.
    Resets,
    /// Its first argument becomes the database of the connection.
    SelectsDb,
    /// If it closes the connection, the node stops.
    StopsNode,
    /// It is a prefix that traces the command behind it.
    Traces,
    /// `enable-debug-command` guards it, and Redis takes its name for an argument of `DEBUG`.
    Debugs,
}

/// What a command does between `MULTI` and `EXEC`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InMulti {
    /// It is queued, unless its flags forbid that.
    Queued,
    /// It runs at once.
    AtOnce,
    /// It runs the queue.
    Executes,
}

/// What a command does when a script calls it.
#[derive(Debug, Clone, Copy)]
pub enum InScript {
    /// Its handler runs.
    Runs,
    /// Its handler runs, but a node that announces Redis 7.2 refuses the option `BLOCK`.
    RefusesBlock,
    /// It gives this reply instead of waiting for replicas.
    DoesNotWait(fn() -> Reply),
    /// It publishes to a channel.
    Publishes,
    /// It publishes to a shard channel.
    PublishesToShard,
    /// It returns its argument, or `PONG` without one.
    Echoes,
    /// It returns the time, which stands still in a single-partition script.
    Time,
    /// It selects a database; a script over a draft goes on if the draft reaches that.
    Selects,
}

/// The arguments that the slow log and `MONITOR` hide.
#[derive(Debug, Clone, Copy)]
pub enum Secrets {
    /// It has none.
    None,
    /// All from this position on.
    From(usize),
    /// The two behind the word `AUTH`.
    BehindAuth,
    /// The values of settings that are secret.
    SettingValues,
    /// Those whose positions the function returns, in ascending order.
    Found(fn(&[Bytes]) -> Vec<usize>),
}
