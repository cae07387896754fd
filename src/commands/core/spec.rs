//! Command declarations, and the properties derived from them.

use bytes::Bytes;

pub use super::across::{Combine, KeyByKey};
use super::arity::arity_of;
use super::call::{Call, int_as};
use super::errors::{Answer, CommandError};
use super::handling::{InMulti, InScript, Mark, Secrets};
use super::host::Host;
pub use super::key_search::KeySearch;
use super::kind::CommandKind;
use super::notify::Events;
use super::requests::{Listening, Migration, ScriptCall, ScriptingSubcommand};
use super::session::{Quorum, Session};
use super::syntax::ArgumentKind;
use super::waiting::Waits;
use redynamo_base::id::Db;
use redynamo_model::{Draft, View};
use redynamo_ring::Slot;

/// The declaration of a command or subcommand. The `const` builder methods keep command tables compact.
#[derive(Debug, Clone, Copy)]
pub struct Spec {
    /// The upper-case name. For a subcommand, it excludes the parent's name.
    pub name: &'static str,
    /// For a subcommand, the parent command's name, such as `CLIENT`; otherwise empty.
    pub container: &'static str,
    /// The arguments, in the notation of Redis' documentation: `key value [NX | XX] [GET]`.
    pub syntax: &'static str,
    /// A one-sentence description.
    pub summary: &'static str,
    /// The Redis version that introduced the command, or the redynamo version for its own commands.
    pub since: &'static str,
    /// The time complexity, as in Redis' documentation.
    pub(crate) complexity: &'static str,
    pub group: Group,
    /// Number of arguments, name included; negative for "at least".
    pub arity: i16,
    /// Redis' command flags.
    pub flags: Flags,
    /// The positions of the key arguments.
    pub keys: Keys,
    pub run: Handler,
    pub children: &'static [Spec],
    /// Redis' key specification flags, one list per key. The last list applies to all remaining keys. If empty, they are derived
    /// from `flags`.
    pub(crate) access: &'static [&'static [&'static str]],
    /// The command tips for `COMMAND INFO`. Routing tips for multi-key commands are added automatically.
    pub(crate) tips: &'static [&'static str],
    /// Overrides the family's ACL categories. Categories implied by `flags` are still added.
    pub(crate) categories: Option<&'static [&'static str]>,
    /// The version that deprecated the command, and its replacement.
    pub(crate) deprecated: Option<(&'static str, &'static str)>,
    /// Whether `COMMAND DOCS` marks the command as internal (`syscmd`).
    pub internal: bool,
    /// How the command blocks; `None` if it never does.
    pub waits: Option<&'static Waits>,
    /// Tests whether a call reads keys that its arguments do not name, as `SORT` with patterns does. Such a call never runs on a
    /// single partition.
    pub reads_undeclared_keys: Option<fn(&Call) -> bool>,
    /// An alternative handler for a command that normally spans partitions or nodes. It is used when all the command's keys are
    /// accessible in one draft.
    pub in_draft: Option<Handler>,
    /// Whether the command inspects keys without resetting their `OBJECT IDLETIME`.
    pub no_touch: bool,
    /// The channels or other databases that the command accesses.
    pub reach: Reach,
    /// The keyspace events. Required for every command that writes rows.
    pub events: Option<Events>,
    /// Tells how a call depends on the stored value. Required for every command that writes rows.
    pub(crate) kind: Option<fn(&Call) -> CommandKind>,
    /// The fallback when the keys span partitions and the command cannot run as one atomic step.
    pub key_by_key: KeyByKey,
    pub in_multi: InMulti,
    pub(crate) in_script: InScript,
    /// The arguments to redact in logs.
    pub secrets: Secrets,
    /// Computes the key access flags (`RW`, `update` ...) for commands in which they depend on the options.
    pub(crate) access_of_call: Option<AccessOfCall>,
    /// Overrides the argument types that are inferred from argument names.
    pub(crate) argument_kinds: &'static [(&'static str, ArgumentKind)],
    /// The command's internal flags, as a bit set of [`Mark`] values.
    pub(crate) marks: u32,
}

/// A function that returns a key's access flags (such as `RW` and `update`), for a command where they depend on the arguments.
/// See [`Spec::access`].
pub(crate) type AccessOfCall = fn(&[Bytes]) -> &'static [&'static str];

/// The channels or other databases that a command accesses, for ACL checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    None,
    /// The first argument is a channel.
    Channel,
    /// All arguments are channels.
    Channels,
    /// All arguments are channel patterns.
    ChannelPatterns,
    /// Numeric arguments from this position on are database numbers.
    DatabasesFrom(usize),
    AllDatabases,
}

/// Command families, named as in Redis' documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    String,
    Hash,
    Set,
    List,
    SortedSet,
    Geo,
    Stream,
    Bitmap,
    Hyperloglog,
    Json,
    Bloom,
    Search,
    Generic,
    Connection,
    PubSub,
    Transactions,
    Scripting,
    Server,
    Cluster,
    /// Commands specific to redynamo.
    Dynamo,
}

impl Group {
    /// Returns the group's name in `COMMAND DOCS`.
    pub const fn name(self) -> &'static str {
        match self {
            Group::String => "string",
            Group::Hash => "hash",
            Group::Set => "set",
            Group::List => "list",
            Group::SortedSet => "sorted-set",
            Group::Geo => "geo",
            Group::Stream => "stream",
            Group::Bitmap => "bitmap",
            Group::Hyperloglog => "hyperloglog",
            Group::Json => "json",
            Group::Bloom => "bf",
            Group::Search => "search",
            Group::Generic => "generic",
            Group::Connection => "connection",
            Group::PubSub => "pubsub",
            Group::Transactions => "transactions",
            Group::Scripting => "scripting",
            Group::Server => "server",
            Group::Cluster => "cluster",
            Group::Dynamo => "dynamo",
        }
    }
}

/// Parses the options of a wrapper command such as `DYNAMO.WITH`. Returns the quorum and the wrapped command's position.
pub type PrefixOptions = fn(&Call) -> Result<(Quorum, usize), CommandError>;

pub type ReadFn = fn(&Call, &mut View) -> Answer;
pub type WriteFn = fn(&Call, &mut Draft) -> Answer;
pub type NodeFn = fn(&Call, &Session, &dyn Host) -> Answer;
pub type ClusterFn = fn(&Call, &Session) -> Result<ClusterCall, CommandError>;

/// How a command runs.
#[derive(Debug, Clone, Copy)]
pub enum Handler {
    /// Runs on the connection, and may change the session.
    Session(fn(&Call, &mut Session, &dyn Host) -> Answer),
    /// Reads or changes the local node's state.
    Node(NodeFn),
    /// Reads stored data without changing it.
    Read(ReadFn),
    /// Reads and writes rows.
    Write(WriteFn),
    /// Runs on many partitions or nodes. The function only parses the request.
    Cluster(ClusterFn),
    /// Wraps another command, as `DYNAMO.WITH` does. The function returns the requested quorum and the argument index at which
    /// the wrapped command starts.
    Prefix(PrefixOptions),
    /// Runs a script. The function identifies the script and its keys.
    Script(fn(&Call) -> Result<ScriptCall, CommandError>),
    /// Only groups subcommands, and has no handler.
    Container,
}

/// A request that involves many partitions or nodes.
#[derive(Debug, Clone, PartialEq)]
pub enum ClusterCall {
    /// Returns about `count` keys, starting at `cursor`.
    Scan {
        /// An opaque cursor; 0 starts a new scan.
        cursor: u64,
        pattern: Option<Bytes>,
        /// Filters by Redis type name, in lower case.
        kind: Option<Bytes>,
        /// The number of keys to examine.
        count: u64,
    },
    /// Returns all keys that match the pattern.
    Keys(Bytes),
    DbSize,
    RandomKey,
    /// Deletes all keys of this database, or of all of them.
    Flush(Option<Db>),
    /// Swaps the keys of two databases, which are listed in ascending order.
    Swap([Db; 2]),
    /// Copies `source` to another name, possibly in another database. Replies 1, or 0 if the source
    /// is absent or the destination may not be replaced.
    CopyTo {
        /// The key to copy, in the current database.
        source: Bytes,
        destination: Bytes,
        /// The destination database. Its range is checked at execution.
        db: Db,
        /// Whether an existing destination is replaced.
        replace: bool,
    },
    /// Moves a key to another database, unless it exists there. Replies 1 or 0.
    Move {
        /// The key to move, in the current database.
        key: Bytes,
        /// The destination database, which differs from the current one.
        db: Db,
    },
    /// Transfers keys to another server.
    Migrate(Box<Migration>),
    /// Records the keys' current state, for comparison at `EXEC`.
    Watch(Vec<Bytes>),
    /// Counts the keys of a hash slot.
    CountInSlot(Slot),
    /// Returns up to `count` keys of a hash slot.
    KeysInSlot {
        slot: Slot,
        count: usize,
    },
    /// A `PUBSUB` query across nodes.
    Listening(Listening),
    /// A `SCRIPT` or `FUNCTION` subcommand.
    Scripts(ScriptingSubcommand),
    Search(super::requests::SearchCommand),
    /// Writes the RDB file (`SAVE`).
    Save,
    /// Whether commands succeed through this node.
    Ready,
    /// The status of all nodes.
    Status,
    Inspect(super::operator::Inspection),
    Link(Box<super::operator::LinkOrder>),
    /// Reports a key's preference list, and each replica's data for the key.
    Where(Bytes),
    /// Turns background deletion of expired keys on or off on this node.
    SetReaping(bool),
    /// Pauses this node's clients (`DEBUG SLEEP`).
    Sleep {
        ms: u64,
    },
    /// Waits until other replicas have this connection's last write.
    Wait {
        /// The number of replicas to wait for.
        replicas: i64,
        /// The timeout; 0 waits indefinitely.
        timeout_ms: u64,
    },
    /// Waits until replicas have this connection's last write on disk.
    WaitAof {
        /// The `numlocal` argument of `WAITAOF`: 1 also waits for this node's disk.
        local: i64,
        /// The number of other replicas to wait for.
        replicas: i64,
        /// The timeout; 0 waits indefinitely.
        timeout_ms: u64,
    },
}

/// The positions of a command's keys. The command name is argument 0.
#[derive(Debug, Clone, Copy)]
pub enum Keys {
    None,
    /// Every `step`-th argument from `first` to `last`. A negative `last` counts from the end: -1 is the last argument.
    Range {
        /// Position of the first key.
        first: usize,
        /// Position of the last key.
        last: isize,
        /// Distance between keys.
        step: usize,
    },
    /// Argument `at` gives the number of keys that follow it.
    Counted {
        /// Position of the key count.
        at: usize,
        /// Whether the first argument is an additional destination key.
        beside: bool,
    },
    /// Key positions depend on other arguments. The function computes them, and the list describes them to clients.
    Found(fn(&[Bytes]) -> Vec<usize>, &'static [KeySearch]),
}

impl Keys {
    /// One key, the first argument.
    pub const FIRST: Keys = Keys::at(1);
    /// A key count, followed by the keys.
    pub(crate) const COUNTED: Keys = Keys::Counted {
        at: 1,
        beside: false,
    };
    /// Every argument after the command name is a key.
    pub const ALL: Keys = Keys::between(1, -1);
    /// Keys alternate with values, as in `MSET`.
    pub(crate) const PAIRS: Keys = Keys::Range {
        first: 1,
        last: -1,
        step: 2,
    };

    /// One key, at this position.
    pub const fn at(position: usize) -> Keys {
        Keys::between(position, position as isize)
    }

    /// Every argument from `first` to `last`, which counts from the end if it is negative.
    pub(crate) const fn between(first: usize, last: isize) -> Keys {
        Keys::Range {
            first,
            last,
            step: 1,
        }
    }

    /// Positions of the keys among `args`.
    pub fn positions(&self, args: &[Bytes]) -> Vec<usize> {
        self.each_position(args).collect()
    }

    /// Like [`Keys::positions`], without allocating unless the keys must be searched for.
    #[inline]
    pub fn each_position(&self, args: &[Bytes]) -> impl Iterator<Item = usize> + use<> {
        let (mut beside, mut found) = (None, Vec::new());
        let (range, step) = match *self {
            Keys::None => (0..0, 1),
            Keys::Range { first, last, step } => {
                let last = if last < 0 {
                    args.len().saturating_sub(last.unsigned_abs())
                } else {
                    last as usize
                };
                (first..last.min(args.len().saturating_sub(1)) + 1, step)
            }
            Keys::Counted {
                at,
                beside: has_first,
            } => {
                let count = args.get(at).and_then(|arg| int_as(arg)).unwrap_or(0);
                let end = at.saturating_add(1).saturating_add(count).min(args.len());
                beside = has_first.then_some(1);
                (at + 1..end, 1)
            }
            Keys::Found(find, _) => {
                found = find(args);
                (0..0, 1)
            }
        };
        beside.into_iter().chain(range.step_by(step)).chain(found)
    }

    /// Returns the key of a single-key command, without allocating.
    pub fn single<'a>(&self, args: &'a [Bytes]) -> Option<&'a Bytes> {
        match *self {
            Keys::Range { first, last, .. } if last == first as isize => args.get(first),
            _ => None,
        }
    }
}

/// A set of Redis' command flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Flags(pub u32);

macro_rules! flags {
    ($($(#[$doc:meta])* $name:ident = $bit:literal $text:literal),* $(,)?) => {
        impl Flags {
            $($(#[$doc])* pub const $name: Flags = Flags(1 << $bit);)*

            /// Names of the flags that are set, as COMMAND INFO lists them.
            pub fn names(self) -> impl Iterator<Item = &'static str> {
                [$(($text, Flags::$name)),*].into_iter().filter(move |(_, flag)| self.has(*flag)).map(|(name, _)| name)
            }
        }
    };
}

flags! {
    /// Changes rows.
    WRITE = 0 "write",
    /// Reads rows and changes none.
    READONLY = 1 "readonly",
    /// Refused when memory is short.
    DENYOOM = 2 "denyoom",
    /// An administrative command.
    ADMIN = 3 "admin",
    PUBSUB = 4 "pubsub",
    /// Not allowed in scripts.
    NOSCRIPT = 5 "noscript",
    /// May block the client.
    BLOCKING = 6 "blocking",
    /// Allowed while loading.
    LOADING = 7 "loading",
    /// Allowed on a stale replica.
    STALE = 8 "stale",
    /// Not shown to MONITOR.
    SKIP_MONITOR = 9 "skip_monitor",
    /// Not in the slow log.
    SKIP_SLOWLOG = 10 "skip_slowlog",
    /// Runs in O(1) or O(log N) time.
    FAST = 11 "fast",
    /// Allowed before AUTH.
    NO_AUTH = 12 "no_auth",
    /// Not allowed inside `MULTI`.
    NO_MULTI = 13 "no_multi",
    /// Key positions depend on other arguments.
    MOVABLEKEYS = 14 "movablekeys",
    /// Allowed while a long-running script makes other commands fail with `BUSY`.
    ALLOW_BUSY = 15 "allow_busy",
    /// Not allowed during asynchronous loading.
    NO_ASYNC_LOADING = 16 "no_async_loading",
    /// May be called without keys.
    NO_MANDATORY_KEYS = 17 "no_mandatory_keys",
    /// The command behaves as if Redis Cluster's `ASKING` preceded it.
    ASKING = 18 "asking",
}

impl Flags {
    /// The flags of an administrative command that scripts may not call, and that is allowed even while the node is loading or
    /// stale.
    pub(crate) const NODE_ADMIN: Flags = Flags::ADMIN
        .and(Flags::NOSCRIPT)
        .and(Flags::LOADING)
        .and(Flags::STALE);

    /// Returns the union of both sets.
    pub(crate) const fn and(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Whether all of `other` are set.
    pub const fn has(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }
}

impl Spec {
    /// Declares a command without keys. Its arity follows from `syntax`, and its flags from `run`.
    pub const fn new(name: &'static str, syntax: &'static str, group: Group, run: Handler) -> Spec {
        let flags = match run {
            Handler::Read(_) => Flags::READONLY,
            Handler::Write(_) => Flags::WRITE,
            _ => Flags(0),
        };
        Spec {
            name,
            container: "",
            syntax,
            summary: "",
            since: "1.0.0",
            complexity: "O(1)",
            group,
            arity: match run {
                Handler::Container => -2,
                _ => arity_of(syntax),
            },
            flags,
            keys: Keys::None,
            run,
            children: &[],
            access: &[],
            tips: &[],
            categories: None,
            deprecated: None,
            internal: false,
            waits: None,
            reads_undeclared_keys: None,
            in_draft: None,
            no_touch: false,
            reach: Reach::None,
            events: None,
            kind: None,
            key_by_key: KeyByKey::None,
            in_multi: InMulti::Queued,
            in_script: InScript::Runs,
            secrets: Secrets::None,
            access_of_call: None,
            argument_kinds: &[],
            marks: 0,
        }
    }

    pub(crate) const fn doc(
        mut self,
        summary: &'static str,
        since: &'static str,
        complexity: &'static str,
    ) -> Spec {
        self.summary = summary;
        self.since = since;
        self.complexity = complexity;
        self
    }

    /// Overrides the arity derived from the syntax, to match Redis. For a subcommand, call it after [`Spec::of`], which would
    /// otherwise add one argument for the parent's name.
    pub const fn arity(mut self, arity: i16) -> Spec {
        self.arity = arity;
        self
    }

    pub const fn flags(mut self, flags: Flags) -> Spec {
        self.flags = self.flags.and(flags);
        self
    }

    pub const fn keys(mut self, keys: Keys) -> Spec {
        self.keys = keys;
        if matches!(keys, Keys::Counted { .. } | Keys::Found(..)) {
            self.flags = self.flags.and(Flags::MOVABLEKEYS);
        }
        self
    }

    /// Lets the command run separately on each partition's keys; `combine` merges the replies.
    pub const fn split(mut self, combine: Combine) -> Spec {
        self.key_by_key = KeyByKey::Split(combine);
        self
    }

    /// Declares the command as a subcommand of `container`.
    pub const fn of(mut self, container: &'static str) -> Spec {
        self.container = container;
        self.arity += self.arity.signum();
        self
    }

    pub(crate) const fn children(mut self, children: &'static [Spec]) -> Spec {
        self.children = children;
        self
    }

    /// Sets the key specification flags: `RO`, `RW`, `OW` or `RM`, then `access`, `update`, `insert` or `delete`. Takes one list
    /// for all keys, or one per key.
    pub(crate) const fn access(mut self, access: &'static [&'static [&'static str]]) -> Spec {
        self.access = access;
        self
    }

    pub(crate) const fn tips(mut self, tips: &'static [&'static str]) -> Spec {
        self.tips = tips;
        self
    }

    /// Overrides the family's ACL categories.
    pub(crate) const fn categories(mut self, categories: &'static [&'static str]) -> Spec {
        self.categories = Some(categories);
        self
    }

    /// Marks the command as deprecated, and names its replacement.
    pub(crate) const fn deprecated(mut self, since: &'static str, instead: &'static str) -> Spec {
        self.deprecated = Some((since, instead));
        self
    }

    /// Declares that the command blocks when it finds no data.
    pub const fn waits(mut self, waits: &'static Waits) -> Spec {
        self.waits = Some(waits);
        self
    }

    /// Sets the test for whether a call reads keys that its arguments do not name.
    pub(crate) const fn reads_undeclared_keys(mut self, reads: fn(&Call) -> bool) -> Spec {
        self.reads_undeclared_keys = Some(reads);
        self
    }

    /// Sets an alternative handler for a cluster-wide command. It is used when one draft covers all the command's keys: in a
    /// transaction, in a script, or on a node that has all keys.
    pub(crate) const fn in_draft(mut self, run: WriteFn) -> Spec {
        self.in_draft = Some(Handler::Write(run));
        self
    }

    /// Like [`Spec::in_draft`], for a command that reads all keys of its database.
    pub(crate) const fn reads_all_keys(mut self, run: ReadFn) -> Spec {
        self.in_draft = Some(Handler::Read(run));
        self.mark(Mark::UsesAllKeys)
    }

    /// Returns whether the command does an application's work on keys, itself or as a script or transaction.
    #[inline]
    pub fn is_work_on_keys(&self) -> bool {
        matches!(
            self.run,
            Handler::Read(_) | Handler::Write(_) | Handler::Script(_)
        ) || self.in_multi == InMulti::Executes
    }

    /// Returns the handler to use within an atomic step: in a transaction, in a script, or on a node that has all keys.
    pub fn in_step(&self) -> Handler {
        self.in_draft.unwrap_or(self.run)
    }

    /// Declares that the command inspects keys without resetting their idle time.
    pub const fn no_touch(mut self) -> Spec {
        self.no_touch = true;
        self
    }

    /// Declares the channels or other databases that the command accesses.
    pub const fn reach(mut self, reach: Reach) -> Spec {
        self.reach = reach;
        self
    }

    /// Sets the keyspace events. Required for every command that writes rows.
    pub const fn events(mut self, events: Events) -> Spec {
        self.events = Some(events);
        self
    }

    /// Declares how a write [depends on the stored value](super::kind).
    pub const fn kind(mut self, kind: fn(&Call) -> CommandKind) -> Spec {
        self.kind = Some(kind);
        self
    }

    /// Sets the non-atomic fallback for keys that span partitions.
    pub(crate) const fn key_by_key(mut self, key_by_key: KeyByKey) -> Spec {
        self.key_by_key = key_by_key;
        self
    }

    pub(crate) const fn in_multi(mut self, in_multi: InMulti) -> Spec {
        self.in_multi = in_multi;
        self
    }

    pub(crate) const fn in_script(mut self, in_script: InScript) -> Spec {
        self.in_script = in_script;
        self
    }

    /// Sets the arguments to redact in logs.
    pub const fn secrets(mut self, secrets: Secrets) -> Spec {
        self.secrets = secrets;
        self
    }

    /// Sets a function that derives the key access flags from a call's options.
    pub(crate) const fn access_of_call(mut self, access_of_call: AccessOfCall) -> Spec {
        self.access_of_call = Some(access_of_call);
        self
    }

    /// Overrides the argument types that are inferred from argument names.
    pub(crate) const fn argument_kinds(
        mut self,
        argument_kinds: &'static [(&'static str, ArgumentKind)],
    ) -> Spec {
        self.argument_kinds = argument_kinds;
        self
    }

    pub(crate) const fn mark(mut self, mark: Mark) -> Spec {
        self.marks |= 1 << mark as u32;
        self
    }

    pub const fn has(&self, mark: Mark) -> bool {
        self.marks & (1 << mark as u32) != 0
    }

    /// Returns whether `CLIENT PAUSE WRITE` delays the command and read-only scripts reject it.
    pub const fn counts_as_write(&self) -> bool {
        self.flags.has(Flags::WRITE) || self.has(Mark::CountsAsWrite)
    }

    /// Marks the command as a system command (`syscmd`).
    pub(crate) const fn internal(mut self) -> Spec {
        self.internal = true;
        self
    }

    /// Returns the name used in errors, statistics and `COMMAND`, such as `get` or `client|id`.
    pub fn full_name(&self) -> String {
        let own = self.name.to_lowercase();
        if self.container.is_empty() {
            own
        } else {
            format!("{}|{own}", self.container.to_lowercase())
        }
    }

    /// Returns whether `count` arguments, including the name, are valid. Incomplete key-value pairs are rejected here, before the
    /// command is split by partition.
    pub fn allows(&self, count: usize) -> bool {
        let whole = match self.keys {
            Keys::Range {
                first,
                last: -1,
                step,
            } => count.saturating_sub(first).is_multiple_of(step),
            _ => true,
        };
        let least = usize::from(self.arity.unsigned_abs());
        whole && (count == least || (self.arity < 0 && count > least))
    }
}
