//! Parsed requests of an operator: members, syncs, backups, layouts and hot keys.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::errors::CommandError;
use crate::base::id::{Db, Partition};

/// What an operator asks a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperatorRequest {
    /// Every member: an array of maps.
    Nodes,
    /// Hints, by the owner that they are kept for.
    Hints,
    /// The state of anti-entropy: age of the last comparisons, running syncs, repairs, and the
    /// share of background work.
    Sync,
    /// When one partition was verified, with whom.
    SyncOf(Partition),
    /// Begin to sync.
    SyncNow(SyncScope),
    /// The keys that this node's clients use most lately.
    Hot,
    /// This many of the latest slow commands, with their traces if those were kept.
    Slow(usize),
    /// Coordinators and their terms: one partition, or all that this node owns.
    Terms(Option<Partition>),
    /// The state of the scrub, and what is damaged.
    Scrub {
        /// Begin a scrub instead.
        now: bool,
    },
    /// The state of backups.
    Backups,
    /// Write what this node holds into a backup of this name.
    Backup(String),
    /// The backups that were found last.
    BackupList {
        /// Begin to look for them again.
        refresh: bool,
    },
    /// Restore a backup.
    Restore(Restore),
    /// The layout, or a change of it.
    Layout(OfLayout),
}

/// A subcommand of `HOTKEYS`.
#[derive(Debug)]
pub enum HotkeysRequest {
    /// `START`. A running measurement is reported before an error in the options.
    Start(Result<HotkeysOptions, CommandError>),
    /// `STOP`.
    Stop,
    /// `GET`, with the slots to show if none were selected.
    Get(BTreeSet<u16>),
    /// `RESET`.
    Reset,
}

/// The options of `HOTKEYS START`.
#[derive(Debug)]
pub struct HotkeysOptions {
    /// Whether keys are ranked by time.
    pub cpu: bool,
    /// Whether they are ranked by network traffic.
    pub net: bool,
    /// How many keys are shown.
    pub count: usize,
    /// After how long the measurement ends by itself.
    pub seconds: Option<u64>,
    /// One command in so many counts for its keys.
    pub sample: u64,
    /// The only slots that count.
    pub slots: Option<BTreeSet<u16>>,
}

/// What is to be restored, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restore {
    /// The backup's name.
    pub name: String,
    /// With its history, or by new writes.
    pub how: Return,
    /// Go on although files are missing or damaged.
    pub partial: bool,
    /// Only the keys that match, and neither functions nor users.
    pub pattern: Option<Bytes>,
}

/// What a restore did with the users, or the function libraries, of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoredNames {
    /// How many it has added or changed.
    pub written: u64,
    /// Those that still differ from the backup.
    pub skipped: Vec<Bytes>,
}

/// How a backup comes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Return {
    /// With its history, as another node's rows would: what was deleted since stays deleted.
    AsItWas,
    /// As new writes, skipping keys that exist.
    Anew,
    /// As new writes, over keys that exist.
    Replace,
    /// Only its users, over those that exist or were removed.
    Users,
}

/// What is to be synced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyncScope {
    /// Everything that this node owns, with everyone.
    All,
    /// One partition, with everyone.
    Partition(Partition),
    /// Everything that it shares with one node, of this id or name.
    Node(String),
}

/// A change of the next layout. Nodes are called by id or name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayoutEdit {
    /// A member owns data, or a larger or smaller part of it: of this weight, in this zone, or as it says itself.
    Join {
        /// The member.
        node: String,
        /// Its part of the data, relative to others'; 0: it gives away what it has and stays.
        weight: Option<u32>,
        /// Its failure zone.
        zone: Option<String>,
    },
    /// A member stands in another zone.
    Zone {
        /// The member.
        node: String,
        /// Its failure zone.
        zone: String,
    },
    /// A member gives away what it has, then it leaves the cluster.
    Leave(String),
    /// Members that are away for good leave the cluster.
    Remove(Vec<String>),
    /// A member that is away for good leaves, and another takes its place.
    Replace {
        /// The member that is away.
        gone: String,
        /// Its replacement, which owns nothing yet.
        by: String,
    },
    /// Keys have so many owners: those of one database, or of all that have no number of their own.
    Replicas {
        /// How many; none: as many as those of all others.
        replicas: Option<u8>,
        /// Of which database.
        db: Option<Db>,
    },
}

/// What is asked about layouts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OfLayout {
    /// The current layout, the change in progress, and the staged changes.
    Show,
    /// What a change would move; without one, what all that is staged would.
    Plan(Option<LayoutEdit>),
    /// Stage a change; in one go if it is to be committed.
    Change(LayoutEdit, bool),
    /// Commit all staged changes.
    Commit,
    /// Discard all staged changes.
    Revert,
    /// How far the change on its way has come.
    Transfers,
}
