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
    /// The command accesses every key of the databases that it names, through a draft.
    UsesAllKeys,
    /// The client supplies a causal context that selects the versions to replace.
    NamesContext,
    /// Allowed for a subscribed RESP2 client, although not a subscription command.
    WhileSubscribed,
    /// Allowed while the node starts, although not a connection command.
    WhileStarting,
    /// The command is `AUTH`, which logs in as the user `default` if it is given only a password.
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
    /// The command runs in a script as it does outside one.
    Runs,
    /// The command runs normally, except that its `BLOCK` option is an error in a script if the node announces itself as Redis
    /// 7.2.
    RefusesBlock,
    /// In a script, the command (`WAIT`, `WAITAOF`) returns this reply immediately instead of waiting for replicas.
    DoesNotWait(fn() -> Reply),
    Publishes,
    PublishesToShard,
    /// Returns the argument, or `PONG` without one.
    Echoes,
    /// `TIME`: returns the current time, which does not advance during a single-partition script.
    Time,
    /// Switches the script to another database (`SELECT`). This works only if the script's draft can access that database.
    Selects,
}

/// The arguments that the slow log and `MONITOR` hide.
#[derive(Debug, Clone, Copy)]
pub enum Secrets {
    None,
    /// All arguments from this position on.
    From(usize),
    /// Hides the user name and password that follow the keyword `AUTH`.
    BehindAuth,
    /// The values of settings that are secret.
    SettingValues,
    /// The arguments at the positions that the function returns, in ascending order.
    Found(fn(&[Bytes]) -> Vec<usize>),
}
