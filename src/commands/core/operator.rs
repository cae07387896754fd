//! Parsed requests of an operator: members, syncs, backups, layouts and hot keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::credential::Rights;
use super::errors::CommandError;
use super::session::Session;
use super::spec::Spec;
use redynamo_base::history::ClientEvent;
use redynamo_base::id::{Db, Partition};

/// An administrative request to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperatorRequest {
    /// List all cluster members, as an array of maps.
    Nodes,
    /// Report the stored hints per destination node.
    Hints,
    /// The state of anti-entropy: age of the last comparisons, running syncs, repairs, and the
    /// share of background work.
    Sync,
    /// Report when, and against which replicas, anti-entropy last verified a partition.
    SyncOf(Partition),
    /// Start anti-entropy immediately.
    SyncNow(SyncScope),
    /// Report the keys most accessed recently by this node's clients.
    Hot,
    /// Report this many of the latest slow commands, with any recorded traces.
    Slow(usize),
    /// Report the coordinator and term of one partition or, with `None`, of all partitions that this node owns.
    Terms(Option<Partition>),
    /// Report the progress of the scrub (the integrity check of stored data), and any damage found.
    Scrub {
        /// Start a scrub instead of reporting the state.
        now: bool,
    },
    /// Report the status of this node's backups, with the names of only these keys.
    Backups(KeyRights),
    /// Write the cluster's data to a backup of this name; with `is_full`, even if an archive has it.
    Backup {
        name: String,
        is_full: bool,
    },
    /// List the backups found by the last scan.
    BackupList {
        /// Start a new scan for backups.
        refresh: bool,
    },
    Restore(Box<Restore>),
    /// Show or change the cluster layout.
    Layout(OfLayout),
    /// Move coordination to other nodes.
    Failover(FailoverRequest),
}

/// The most keys and prefixes that `DYNAMO.LARGEST` lists.
pub const MAX_LARGEST: usize = 1000;

/// A request about the whole cluster, or one that takes a while.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Inspection {
    Overview,
    /// Report this many of the latest events.
    Events(usize),
    Activity,
    Report,
    Siblings {
        cursor: u64,
        in_collections: bool,
    },
    Usage,
    Largest {
        /// Only keys that start with this are listed.
        prefix: Bytes,
        count: usize,
        /// The number of keys that each node reads.
        samples: u64,
    },
}

/// A request about the link to another site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkOrder {
    Status,
    /// Follow the site at `addresses`, which reaches this one at `back`. The login is the same at both.
    Add {
        addresses: Vec<String>,
        back: Vec<String>,
        user: String,
        password: String,
        tls: bool,
    },
    /// Make this site the home.
    Home {
        force: bool,
    },
    /// Let both sites write a database.
    Share(Db),
    /// Merge the changes that only the other site has.
    Merge,
    Remove {
        force: bool,
    },
    /// A message from the other site.
    Message(Bytes),
}

/// Where coordination is to move. Nodes are given by name or id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailoverRequest {
    From(String),
    To(String),
    /// Away from the node that Sentinel clients use as master.
    FromMaster {
        /// Whether the client uses TLS, for which there may be another master.
        tls: bool,
    },
    ToThisNode,
    /// Back to the nodes that usually coordinate.
    Reset,
}

#[derive(Debug)]
pub enum HotkeysRequest {
    /// `HOTKEYS START` with its options. A parse error is deferred, because the "already running" error takes precedence.
    Start(Result<HotkeysOptions, CommandError>),
    Stop,
    /// `HOTKEYS GET`, with the hash slots to report if `HOTKEYS START` selected none.
    Get(BTreeSet<u16>),
    Reset,
}

/// The options of `HOTKEYS START`.
#[derive(Debug)]
pub struct HotkeysOptions {
    /// Whether hot keys are ranked by command execution time.
    pub cpu: bool,
    /// Whether keys are ranked by network traffic.
    pub net: bool,
    /// How many keys are shown.
    pub count: usize,
    /// The number of seconds after which `HOTKEYS` stops measuring automatically.
    pub seconds: Option<u64>,
    /// One in every `sample` commands is measured.
    pub sample: u64,
    /// Restricts the measurement to these hash slots.
    pub slots: Option<BTreeSet<u16>>,
}

/// The keys to which a client's user may apply a command that names none. By default, all.
#[derive(Debug, Clone, Default)]
pub struct KeyRights(Option<(Arc<dyn Rights>, &'static Spec)>);

impl KeyRights {
    pub(crate) fn of(session: &Session, command: &'static Spec) -> KeyRights {
        KeyRights(session.login.restricted.clone().map(|user| (user, command)))
    }

    /// Returns whether `key` matches any of the user's patterns.
    pub fn may_name(&self, db: Db, key: &[u8]) -> bool {
        self.permit(db, Some(key), false)
    }

    /// `None` stands for all keys.
    pub fn may_write(&self, db: Db, key: Option<&[u8]>) -> bool {
        self.permit(db, key, true)
    }

    fn permit(&self, db: Db, key: Option<&[u8]>, writes: bool) -> bool {
        let restricted = self.0.as_ref();
        restricted.is_none_or(|(user, command)| user.may_apply(command, db, key, writes))
    }
}

impl PartialEq for KeyRights {
    fn eq(&self, other: &KeyRights) -> bool {
        let user = |it: &KeyRights| it.0.as_ref().map(|it| Arc::as_ptr(&it.0).addr());
        user(self) == user(other)
    }
}

impl Eq for KeyRights {}

/// In a restore to a moment, the name that stands for this cluster's archive.
pub const OWN_ARCHIVE: &str = "archive";
/// The time that stands for an archive's last moment.
pub const LATEST_MOMENT: u64 = u64::MAX;

/// The parameters of a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restore {
    pub name: String,
    pub how: Return,
    /// The time to restore, if `name` is an archive.
    pub at_ms: Option<u64>,
    /// Continue even if files are missing or damaged.
    pub partial: bool,
    pub pattern: Option<Bytes>,
    pub db: Option<Db>,
    /// Only report what would happen to the keys.
    pub dry_run: bool,
    pub rights: KeyRights,
    /// What the client may not change.
    pub forbidden: Vec<BackupPart>,
    /// What the history is to record when the restore begins.
    pub event: Option<ClientEvent>,
}

impl Restore {
    /// Whether the client has chosen keys. Nothing else is then restored.
    pub fn is_selective(&self) -> bool {
        self.pattern.is_some() || self.db.is_some()
    }

    pub fn includes(&self, part: BackupPart) -> bool {
        !self.is_selective() && !self.dry_run && !self.forbidden.contains(&part)
    }
}

/// What a backup holds besides keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupPart {
    Users,
    Settings,
    Functions,
    Indexes,
}

impl BackupPart {
    pub fn name(self) -> &'static str {
        match self {
            BackupPart::Users => "users",
            BackupPart::Settings => "settings",
            BackupPart::Functions => "functions",
            BackupPart::Indexes => "indexes",
        }
    }
}

/// The result of restoring users, function libraries or settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoredNames {
    /// The number of them that the restore added or changed.
    pub written: u64,
    /// The names of those that were not restored although they differ from the backup.
    pub skipped: Vec<Bytes>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Return {
    /// Merge the backup as if it were another replica, keeping its causal history. Data deleted since the backup stays deleted.
    #[default]
    AsItWas,
    /// Restore as new writes, skipping existing keys.
    Missing,
    /// Restore as new writes, overwriting existing keys.
    Replace,
    /// Like `Replace`, and also delete the selected keys that the backup lacks.
    Exact,
    /// Restore only ACL users, overwriting existing users and recreating deleted ones.
    Users,
    /// Restore only the cluster-wide settings, overwriting those that an operator has set.
    Settings,
}

impl Return {
    pub fn overwrites(self) -> bool {
        matches!(self, Return::Replace | Return::Exact)
    }
}

/// The scope of a manual anti-entropy run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyncScope {
    /// Syncs every partition that this node owns with all its other replicas.
    All,
    /// One partition, with all its replicas.
    Partition(Partition),
    /// All partitions that both this node and the given node own. The string is that node's id or name.
    Node(String),
}

/// An edit to the next cluster layout. Nodes are identified by id or name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayoutEdit {
    /// Gives a member a share of the data, or changes that share. An omitted weight or zone keeps the member's current value.
    Join {
        node: String,
        /// The relative share of the data. With 0, the node hands over its data but remains a member.
        weight: Option<u32>,
        zone: Option<String>,
    },
    /// Moves a member to another failure zone.
    Zone { node: String, zone: String },
    /// A member hands over its data, then leaves the cluster.
    Leave(String),
    /// Removes permanently lost members.
    Remove(Vec<String>),
    /// Replaces a permanently lost member with another.
    Replace {
        /// The lost member.
        gone: String,
        /// The replacement node, which owns no data yet.
        by: String,
    },
    /// Sets the replication factor of one database, or the default.
    Replicas {
        /// The new replication factor; `None` resets the database to the default.
        replicas: Option<u8>,
        /// The database whose replication factor changes; `None` changes the default for all databases.
        db: Option<Db>,
    },
}

/// A request to show or change the cluster layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OfLayout {
    /// The current layout, the change in progress, and the staged changes.
    Show,
    /// Preview the data movement of this edit or, with `None`, of all staged edits.
    Plan(Option<LayoutEdit>),
    /// Stage a layout edit. If the boolean is true, also commit it immediately.
    Change(LayoutEdit, bool),
    /// Commit all staged changes.
    Commit,
    /// Discard all staged changes.
    Revert,
    /// Report the progress of the current layout change.
    Transfers,
}
