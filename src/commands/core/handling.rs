//! Command properties that control special handling by connections, transactions, scripts and logs.

use bytes::Bytes;

use crate::resp::Reply;

/// An internal command flag, for a property that Redis' flags do not cover. Clients never see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// `CLIENT PAUSE` and read-only scripts treat the command as a write, although it lacks the `write` flag.
    CountsAsWrite,
    /// The command rewrites collection members that already exist, as `SADD` does, so that they survive a concurrent removal.
    /// Clients do not see the rewrite as a change.
    MayAddNothing,
    /// Unless it adds or removes entries, the command writes only stream metadata and consumer groups, which `WATCH` ignores.
    Bookkeeping,
    /// The command runs over a draft and accesses all keys of the databases that it names.
    UsesAllKeys,
    /// The client supplies a causal context that selects the versions to replace.
    NamesContext,
    /// Allowed for a subscribed RESP2 client, although not a subscription command.
    WhileSubscribed,
    /// Allowed while the node starts, although not a connection command.
    WhileStarting,
    /// With one argument, the command logs in as `default`.
    Authenticates,
    /// May change ACL users.
    ChangesUsers,
    /// May change the stored cluster-wide settings.
    ChangesSettings,
    /// Changes which reads are tracked for client-side caching.
    ChangesTracking,
    /// Ends a `CLIENT PAUSE`.
    Unpauses,
    /// The command pauses clients, and must itself wait until any active pause ends.
    Pauses,
    /// Resets the connection, which ends `MONITOR`.
    Resets,
    /// The first argument selects the connection's database.
    SelectsDb,
    /// The command shuts down the node (`SHUTDOWN`). It signals success by closing the connection.
    StopsNode,
    /// Wraps another command and traces it.
    Traces,
    /// A `DEBUG` subcommand, guarded by `enable-debug-command`. Redis treats its name as an ordinary argument.
    Debugs,
}

/// What a command does between `MULTI` and `EXEC`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InMulti {
    /// The command is queued, unless its flags forbid that.
    Queued,
    /// The command runs immediately.
    AtOnce,
    /// The command runs the queued commands.
    Executes,
}

/// What a command does when a script calls it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum InScript {
    /// The handler runs normally.
    Runs,
    /// The handler runs, but a node that reports Redis version 7.2 rejects the `BLOCK` option.
    RefusesBlock,
    /// In a script, the command (`WAIT`, `WAITAOF`) returns this reply immediately instead of waiting for replicas.
    DoesNotWait(fn() -> Reply),
    Publishes,
    PublishesToShard,
    /// Returns the argument, or `PONG` without one.
    Echoes,
    /// Returns the time, which is frozen during a single-partition script.
    Time,
    /// `SELECT` in a script. If the script's draft does not cover the new database, the script cannot continue in that draft.
    Selects,
}

/// The arguments that the slow log and `MONITOR` hide.
#[derive(Debug, Clone, Copy)]
pub enum Secrets {
    None,
    /// All arguments from this position on.
    From(usize),
    /// The two arguments after the keyword `AUTH`.
    BehindAuth,
    /// The values of settings that are secret.
    SettingValues,
    /// The arguments at the positions that the function returns, in ascending order.
    Found(fn(&[Bytes]) -> Vec<usize>),
}
