//! Command properties that control special handling by connections, transactions, scripts and logs.

use bytes::Bytes;

use redynamo_resp::Reply;

/// An internal command flag, for a property that Redis' flags do not cover. Clients never see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// `CLIENT PAUSE` and read-only scripts treat the command as a write, although it lacks the `write` flag.
    CountsAsWrite,
    /// The command rewrites collection members that already exist, as `SADD` does, so that they survive a concurrent removal.
    /// Clients do not see the rewrite as a change.
    MayAddNothing,
    /// A stream command that `WATCH` treats as a change only if it adds or removes entries. Its writes to stream metadata and
    /// consumer groups are ignored.
    Bookkeeping,
    /// The command accesses every key of the selected database, or of those that it names.
    UsesAllKeys,
    /// The command uses stored keys although it has no handler for a draft, so a transaction must not defer it: see
    /// [`Questions`](super::questions::Questions).
    AskedWithinStep,
    /// It reports on the connection's earlier writes, so in a transaction it runs after the step.
    WaitsForWrites,
    /// The reply depends only on the arguments.
    Pure,
    /// The command reads or sets a key's idle time or access frequency.
    UsesAccessTime,
    /// The client supplies a causal context that selects the versions to replace.
    NamesContext,
    /// Allowed for a subscribed RESP2 client, although not a subscription command.
    WhileSubscribed,
    /// Allowed while the node starts, although not a connection command.
    WhileStarting,
    /// The command is `AUTH`, which logs in as the user `default` if it is given only a password.
    Authenticates,
    /// Removes or replaces whole databases, indexes, scripts or functions, which the history [records](super::audit).
    Flushes,
    /// May change ACL users.
    ChangesUsers,
    /// May change the stored cluster-wide settings.
    ChangesSettings,
    /// Changes which reads are tracked for client-side caching.
    ChangesTracking,
    /// `CLIENT UNBLOCK`, which replies once the other client's command has ended.
    Unblocks,
    /// On the regular port, the command also runs on the clients of all other nodes.
    CoversAllClients,
    /// Ends a `CLIENT PAUSE`.
    Unpauses,
    /// The command starts a `CLIENT PAUSE`. Unlike other connection commands, it waits while reads and writes are paused, since
    /// it would otherwise extend that pause.
    Pauses,
    /// Resets the connection, which ends `MONITOR`.
    Resets,
    /// `MULTI`, which need not wait for the commands before it.
    BeginsTransaction,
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
pub enum InMulti {
    /// The command is queued, unless its flags forbid that.
    Queued,
    /// The command runs immediately.
    AtOnce,
    /// `EXEC`: runs the queued commands.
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
    /// `PING` and `ECHO`: returns the argument, or `PONG` if there is none.
    Echoes,
    /// `TIME`: returns the current time, which does not advance during a script.
    Time,
    /// Switches the script to another database (`SELECT`). This works only if the script's draft can access that database.
    Selects,
}

/// The arguments that the slow log and `MONITOR` hide.
#[derive(Debug, Clone, Copy)]
pub enum Secrets {
    None,
    /// Hides all arguments from this position on.
    From(usize),
    /// Hides the user name and password that follow the keyword `AUTH`.
    BehindAuth,
    /// Hides the values of secret settings, such as passwords.
    SettingValues,
    /// Hides the arguments whose positions this function returns. The positions must be in ascending order.
    Found(fn(&[Bytes]) -> Vec<usize>),
}
