//! A command's declaration, and what follows from it.

use bytes::Bytes;

use super::across::KeyByKey;
pub use super::across::{Across, Combine};
use super::arity::arity_of;
use super::call::Call;
use super::errors::{Answer, CommandError};
use super::handling::{InMulti, InScript, Mark, Secrets};
use super::host::Host;
pub use super::key_search::KeySearch;
use super::notify::Events;
use super::requests::{AboutScripts, Listening, Migration, ScriptCall};
use super::session::{Quorum, Session};
use super::syntax::ArgumentKind;
use super::waiting::Waits;
use crate::base::id::Db;
use crate::base::num::parse_i64;
use crate::model::{Draft, View};
use crate::ring::Slot;

/// The declaration of a command or subcommand. Built with the `const` methods below, so that a table reads as a table.
#[derive(Debug, Clone, Copy)]
pub struct Spec {
    /// Upper case; a subcommand's own name without its container's.
    pub name: &'static str,
    /// The container's name for a subcommand (`CLIENT`), else empty.
    pub container: &'static str,
    /// What stands after the name, in the notation of Redis' documentation: `key value [NX | XX] [GET]`.
    pub syntax: &'static str,
    /// One sentence.
    pub summary: &'static str,
    /// The version of Redis that brought it (or of this store, for its own commands).
    pub since: &'static str,
    /// In the notation of Redis' documentation.
    pub complexity: &'static str,
    /// Its family.
    pub group: Group,
    /// Number of arguments, name included; negative for "at least".
    pub arity: i16,
    /// Redis' command flags.
    pub flags: Flags,
    /// Where its keys stand.
    pub keys: Keys,
    /// How it runs.
    pub run: Handler,
    /// What it does with keys of several partitions.
    pub across: Across,
    /// Its subcommands, if it is a container.
    pub children: &'static [Spec],
    /// What is done to the keys, in the words of Redis' key specifications: for all of them, or for one after the other
    /// where these differ, the last for all that follow. Empty for what flags imply.
    pub access: &'static [&'static [&'static str]],
    /// Redis' command tips, but for those that follow from `across`.
    pub tips: &'static [&'static str],
    /// ACL categories, where they are not those of its family; what follows from flags is added.
    pub categories: Option<&'static [&'static str]>,
    /// Since which version it is deprecated, and what to use instead.
    pub deprecated: Option<(&'static str, &'static str)>,
    /// Whether it is for machines only: COMMAND DOCS says `syscmd`.
    pub internal: bool,
    /// How the command blocks; `None` if it never does.
    pub waits: Option<&'static Waits>,
    /// Whether, as it was called, it looks at keys that its arguments do not name (SORT with patterns): then it never
    /// runs over the rows of one partition. None for nearly all, which never do.
    pub reads_undeclared_keys: Option<fn(&Call) -> bool>,
    /// How a command with a [`Handler::Cluster`] runs over a draft that has its keys.
    pub in_draft: Option<WriteFn>,
    /// Whether it asks about keys without using them: OBJECT IDLETIME takes no notice of it.
    pub no_touch: bool,
    /// What it touches beside its keys and the connection's database.
    pub reach: Reach,
    /// Its keyspace events. Every write over rows has them.
    pub events: Option<Events>,
    /// Its fallback for keys of several partitions, where it cannot be a step.
    pub key_by_key: KeyByKey,
    /// Its behaviour in a transaction.
    pub in_multi: InMulti,
    /// Its behaviour in a script.
    pub in_script: InScript,
    /// Its secret arguments.
    pub secrets: Secrets,
    /// Its access to keys, where options decide that.
    pub access_of_call: Option<AccessOfCall>,
    /// The types of those arguments whose names would suggest another.
    pub argument_kinds: &'static [(&'static str, ArgumentKind)],
    /// One bit for each [`Mark`].
    pub marks: u32,
}

/// What a call with these arguments does to its keys, in the words of [`Spec::access`].
pub type AccessOfCall = fn(&[Bytes]) -> &'static [&'static str];

/// What a command touches beside its keys and the connection's database; its user needs the right to that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Nothing.
    None,
    /// The channel that its first argument names.
    Channel,
    /// The channels that all its arguments name.
    Channels,
    /// All channels that its arguments fit.
    ChannelPatterns,
    /// The databases that numbers name, from this argument on.
    DatabasesFrom(usize),
    /// All databases.
    AllDatabases,
}

/// Families, named as in Redis' documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    /// `string`
    String,
    /// `hash`
    Hash,
    /// `set`
    Set,
    /// `list`
    List,
    /// `sorted-set`
    SortedSet,
    /// `geo`
    Geo,
    /// `stream`
    Stream,
    /// `bitmap`
    Bitmap,
    /// `hyperloglog`
    Hyperloglog,
    /// `json`
    Json,
    /// `bf`
    Bloom,
    /// `generic`
    Generic,
    /// `connection`
    Connection,
    /// `pubsub`
    PubSub,
    /// `transactions`
    Transactions,
    /// `scripting`
    Scripting,
    /// `server`
    Server,
    /// `cluster`
    Cluster,
    /// `dynamo`: this store's own.
    Dynamo,
}

impl Group {
    /// Its name in COMMAND DOCS.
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

/// Parses the options of a prefix. `Prefixed` calls it, and looks up the command behind them.
pub type PrefixOptions = fn(&Call) -> Result<(Quorum, usize), CommandError>;

pub type ReadFn = fn(&Call, &mut View) -> Answer;
pub type WriteFn = fn(&Call, &mut Draft) -> Answer;
pub type NodeFn = fn(&Call, &Session, &dyn Host) -> Answer;
pub type ClusterFn = fn(&Call, &Session) -> Result<ClusterCall, CommandError>;

/// How a command runs.
#[derive(Debug, Clone, Copy)]
pub enum Handler {
    /// On the connection: it may change the session.
    Session(fn(&Call, &mut Session, &dyn Host) -> Answer),
    /// On this node: it reads or changes what the node is.
    Node(NodeFn),
    /// On rows that it does not change.
    Read(ReadFn),
    /// On rows that it may change.
    Write(WriteFn),
    /// On many partitions or nodes: the function only parses the request.
    Cluster(ClusterFn),
    /// As a prefix: the function returns the quorum for the following command, and that command's
    /// position.
    Prefix(PrefixOptions),
    /// As a script: the function returns which script is called, and with which keys.
    Script(fn(&Call) -> Result<ScriptCall, CommandError>),
    /// Only its subcommands run.
    Container,
}

/// What is asked of many partitions or nodes.
#[derive(Debug, Clone, PartialEq)]
pub enum ClusterCall {
    /// Keys from `cursor` on, about `count` of them.
    Scan {
        /// A token, 0 to begin.
        cursor: u64,
        /// Only keys that match.
        pattern: Option<Bytes>,
        /// Only keys of this kind, by Redis' name for it in lower case.
        kind: Option<Bytes>,
        /// How many to look at.
        count: u64,
    },
    /// All keys that match.
    Keys(Bytes),
    /// How many keys there are.
    DbSize,
    /// Any one key.
    RandomKey,
    /// Deletes all keys of this database, or of all of them.
    Flush(Option<Db>),
    /// Exchanges the keys of two databases, the lower one first.
    Swap([Db; 2]),
    /// Copies `source` to another name, possibly in another database. Replies 1, or 0 if the source
    /// is absent or the destination may not be replaced.
    CopyTo {
        /// A key of this database.
        source: Bytes,
        /// Its other name.
        destination: Bytes,
        /// The database of the other name; the executor knows how many there are.
        db: Db,
        /// Whether an existing destination is replaced.
        replace: bool,
    },
    /// A key to another database: copied unless something is in the way, then removed here. Answers 1 or 0.
    Move {
        /// A key of this database.
        key: Bytes,
        /// Where it goes; never the database it is in.
        db: Db,
    },
    /// Keys to another server.
    Migrate(Box<Migration>),
    /// What keys are now, to be compared by EXEC.
    Watch(Vec<Bytes>),
    /// How many keys a slot has.
    CountInSlot(Slot),
    /// Some keys of a slot.
    KeysInSlot {
        /// Which.
        slot: Slot,
        /// At most so many.
        count: usize,
    },
    /// The subscribers of channels.
    Listening(Listening),
    /// About the scripts that the cluster knows.
    Scripts(AboutScripts),
    /// The status of all nodes.
    Status,
    /// Preference list of a key and what each replica holds.
    Where(Bytes),
    /// Whether this node deletes expired keys in the background.
    SetReaping(bool),
    /// Holds up this node's clients for a time.
    Sleep {
        /// The duration in milliseconds.
        ms: u64,
    },
    /// How many other replicas have this connection's last write.
    Wait {
        /// How many to wait for.
        replicas: i64,
        /// For how long, in milliseconds; 0 for ever.
        timeout_ms: u64,
    },
    /// How many replicas have this connection's last write on disk.
    WaitAof {
        /// 1 to wait for this node's own disk.
        local: i64,
        /// How many other replicas.
        replicas: i64,
        /// For how long, in milliseconds; 0 for ever.
        timeout_ms: u64,
    },
}

/// Where keys stand among the arguments (the name is argument 0).
#[derive(Debug, Clone, Copy)]
pub enum Keys {
    /// There are none.
    None,
    /// From `first` to `last` (counted from the end if negative: -1 is the last argument), every `step`-th.
    Range {
        /// Position of the first key.
        first: usize,
        /// Position of the last key.
        last: isize,
        /// Distance between keys.
        step: usize,
    },
    /// As many as argument `at` says, behind it.
    Counted {
        /// Where their number stands.
        at: usize,
        /// Whether the first argument is a key as well: where the answer goes.
        beside: bool,
    },
    /// As the function finds them, for commands whose key positions depend on other arguments; and as clients are told to.
    Found(fn(&[Bytes]) -> Vec<usize>, &'static [KeySearch]),
}

impl Keys {
    /// One key, the first argument.
    pub const FIRST: Keys = Keys::at(1);
    /// Their number, then the keys.
    pub const COUNTED: Keys = Keys::Counted {
        at: 1,
        beside: false,
    };
    /// All arguments.
    pub const ALL: Keys = Keys::between(1, -1);
    /// Every other argument: key value key value.
    pub const PAIRS: Keys = Keys::Range {
        first: 1,
        last: -1,
        step: 2,
    };

    /// One key, at this position.
    pub const fn at(position: usize) -> Keys {
        Keys::between(position, position as isize)
    }

    /// Every argument from `first` to `last`, which counts from the end if it is negative.
    pub const fn between(first: usize, last: isize) -> Keys {
        Keys::Range {
            first,
            last,
            step: 1,
        }
    }

    /// Positions of the keys among `args`.
    pub fn positions(&self, args: &[Bytes]) -> Vec<usize> {
        match *self {
            Keys::None => Vec::new(),
            Keys::Range { first, last, step } => {
                let last = if last < 0 {
                    args.len().saturating_sub(last.unsigned_abs())
                } else {
                    last as usize
                };
                (first..=last.min(args.len().saturating_sub(1)))
                    .step_by(step)
                    .collect()
            }
            Keys::Counted { at, beside } => {
                let count = args
                    .get(at)
                    .and_then(|arg| parse_i64(arg))
                    .and_then(|count| usize::try_from(count).ok());
                let end = at
                    .saturating_add(1)
                    .saturating_add(count.unwrap_or(0))
                    .min(args.len());
                beside.then_some(1).into_iter().chain(at + 1..end).collect()
            }
            Keys::Found(find, _) => find(args),
        }
    }

    /// The one key of a command that has exactly one, without an allocation.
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
    /// For administrators.
    ADMIN = 3 "admin",
    /// Publish and subscribe.
    PUBSUB = 4 "pubsub",
    /// Not from scripts.
    NOSCRIPT = 5 "noscript",
    /// May wait.
    BLOCKING = 6 "blocking",
    /// Allowed while loading.
    LOADING = 7 "loading",
    /// Allowed on a stale replica.
    STALE = 8 "stale",
    /// Not shown to MONITOR.
    SKIP_MONITOR = 9 "skip_monitor",
    /// Not in the slow log.
    SKIP_SLOWLOG = 10 "skip_slowlog",
    /// Answers fast: O(1) or O(log N).
    FAST = 11 "fast",
    /// Allowed before AUTH.
    NO_AUTH = 12 "no_auth",
    /// Not inside MULTI.
    NO_MULTI = 13 "no_multi",
    /// Key positions depend on other arguments.
    MOVABLEKEYS = 14 "movablekeys",
    /// Allowed while a script runs too long.
    ALLOW_BUSY = 15 "allow_busy",
    /// Not while loading asynchronously.
    NO_ASYNC_LOADING = 16 "no_async_loading",
    /// Its keys may be none.
    NO_MANDATORY_KEYS = 17 "no_mandatory_keys",
    /// Implies ASKING.
    ASKING = 18 "asking",
}

impl Flags {
    /// The flags of a command that administers a node in any state.
    pub const NODE_ADMIN: Flags = Flags::ADMIN
        .and(Flags::NOSCRIPT)
        .and(Flags::LOADING)
        .and(Flags::STALE);

    /// Both sets together.
    pub const fn and(self, other: Flags) -> Flags {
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
            across: Across::Gather,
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
            key_by_key: match run {
                Handler::Read(_) => KeyByKey::Read,
                _ => KeyByKey::None,
            },
            in_multi: InMulti::Queued,
            in_script: InScript::Runs,
            secrets: Secrets::None,
            access_of_call: None,
            argument_kinds: &[],
            marks: 0,
        }
    }

    /// Adds summary, version and complexity.
    pub const fn doc(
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

    /// Overrides the arity where Redis reports another than the syntax implies. Call it after [`Spec::of`].
    pub const fn arity(mut self, arity: i16) -> Spec {
        self.arity = arity;
        self
    }

    /// Adds flags.
    pub const fn flags(mut self, flags: Flags) -> Spec {
        self.flags = self.flags.and(flags);
        self
    }

    /// Sets where keys stand.
    pub const fn keys(mut self, keys: Keys) -> Spec {
        self.keys = keys;
        if matches!(keys, Keys::Counted { .. } | Keys::Found(..)) {
            self.flags = self.flags.and(Flags::MOVABLEKEYS);
        }
        self
    }

    /// Lets each partition answer for its own keys.
    pub const fn split(mut self, combine: Combine) -> Spec {
        self.across = Across::Split(combine);
        self
    }

    /// Makes it a subcommand of `container`.
    pub const fn of(mut self, container: &'static str) -> Spec {
        self.container = container;
        self.arity += self.arity.signum();
        self
    }

    /// Gives a container its subcommands.
    pub const fn children(mut self, children: &'static [Spec]) -> Spec {
        self.children = children;
        self
    }

    /// Sets what is done to the keys: `RO`, `RW`, `OW` or `RM`, then `access`, `update`, `insert`, `delete`. One list for
    /// all keys, or one for each.
    pub const fn access(mut self, access: &'static [&'static [&'static str]]) -> Spec {
        self.access = access;
        self
    }

    /// Adds Redis' command tips.
    pub const fn tips(mut self, tips: &'static [&'static str]) -> Spec {
        self.tips = tips;
        self
    }

    /// Sets ACL categories other than those of its family.
    pub const fn categories(mut self, categories: &'static [&'static str]) -> Spec {
        self.categories = Some(categories);
        self
    }

    /// Marks it as deprecated since a version, with what to use instead.
    pub const fn deprecated(mut self, since: &'static str, instead: &'static str) -> Spec {
        self.deprecated = Some((since, instead));
        self
    }

    /// Declares that the command blocks when it finds no data.
    pub const fn waits(mut self, waits: &'static Waits) -> Spec {
        self.waits = Some(waits);
        self
    }

    /// Says when it looks at keys that its arguments do not name.
    pub const fn reads_undeclared_keys(mut self, reads_undeclared_keys: fn(&Call) -> bool) -> Spec {
        self.reads_undeclared_keys = Some(reads_undeclared_keys);
        self
    }

    /// Says how it runs over a draft, where its own handler only parses.
    pub const fn in_draft(mut self, run: WriteFn) -> Spec {
        self.in_draft = Some(run);
        self
    }

    /// How it runs as a part of one step: in a transaction, in a script, or on a node that has all keys.
    pub fn in_step(&self) -> Handler {
        self.in_draft.map_or(self.run, Handler::Write)
    }

    /// Marks it as one that asks about keys without using them.
    pub const fn no_touch(mut self) -> Spec {
        self.no_touch = true;
        self
    }

    /// Says what it touches beside its keys.
    pub const fn reach(mut self, reach: Reach) -> Spec {
        self.reach = reach;
        self
    }

    /// Sets its keyspace events. Every write over rows has them.
    pub const fn events(mut self, events: Events) -> Spec {
        self.events = Some(events);
        self
    }

    /// Sets its fallback for keys of several partitions.
    pub const fn key_by_key(mut self, key_by_key: KeyByKey) -> Spec {
        self.key_by_key = key_by_key;
        self
    }

    /// Sets its behaviour in a transaction.
    pub const fn in_multi(mut self, in_multi: InMulti) -> Spec {
        self.in_multi = in_multi;
        self
    }

    /// Sets its behaviour in a script.
    pub const fn in_script(mut self, in_script: InScript) -> Spec {
        self.in_script = in_script;
        self
    }

    /// Sets its secret arguments.
    pub const fn secrets(mut self, secrets: Secrets) -> Spec {
        self.secrets = secrets;
        self
    }

    /// Sets its access to keys, where options decide that.
    pub const fn access_of_call(mut self, access_of_call: AccessOfCall) -> Spec {
        self.access_of_call = Some(access_of_call);
        self
    }

    /// Sets the types of those arguments whose names would suggest another.
    pub const fn argument_kinds(
        mut self,
        argument_kinds: &'static [(&'static str, ArgumentKind)],
    ) -> Spec {
        self.argument_kinds = argument_kinds;
        self
    }

    /// Adds a mark.
    pub const fn mark(mut self, mark: Mark) -> Spec {
        self.marks |= 1 << mark as u32;
        self
    }

    /// Whether it has a mark.
    pub const fn has(&self, mark: Mark) -> bool {
        self.marks & (1 << mark as u32) != 0
    }

    /// Whether `CLIENT PAUSE WRITE` holds it and read-only scripts refuse it.
    pub const fn counts_as_write(&self) -> bool {
        self.flags.has(Flags::WRITE) || self.has(Mark::CountsAsWrite)
    }

    /// Marks it as for machines only.
    pub const fn internal(mut self) -> Spec {
        self.internal = true;
        self
    }

    /// `get`, or `client|id` for a subcommand: as in errors, statistics and COMMAND.
    pub fn full_name(&self) -> String {
        let own = self.name.to_lowercase();
        if self.container.is_empty() {
            own
        } else {
            format!("{}|{own}", self.container.to_lowercase())
        }
    }

    /// Whether `count` arguments, name included, are allowed. Keys that come with values must come in whole pairs: so
    /// that half a pair is refused before a command is split.
    pub fn allows(&self, count: usize) -> bool {
        let whole = match self.keys {
            Keys::Range {
                first,
                last: -1,
                step,
            } => count.saturating_sub(first).is_multiple_of(step),
            _ => true,
        };
        let count = count as i64;
        whole
            && if self.arity < 0 {
                count >= -i64::from(self.arity)
            } else {
                count == i64::from(self.arity)
            }
    }
}
