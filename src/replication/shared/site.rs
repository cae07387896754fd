//! What clients may do at a site that is linked to another, and the commands by which it merges batches. See rule 36 (homes).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::transaction::QueuedCommands;
use crate::{Replicator, Task};
use redynamo_base::id::{Db, Region};
use redynamo_base::wire::Wire;
use redynamo_causality::{Clock, Dot};
use redynamo_cluster::{SiteLink, SiteRole};
use redynamo_commands::core::kind::CommandKind;
use redynamo_commands::core::notify::Events;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::spec::{Group, Handler, Keys, Spec};
use redynamo_commands::{Answer, Call, CommandError};
use redynamo_model::draft::SiteChanges;
use redynamo_model::{DbSet, Draft, Fault};
use redynamo_resp::Reply;

const WRITABLE: u8 = 0;
const READ_ONLY: u8 = 1;
const LOADING: u8 = 2;

const TWO_WINNERS: &str = "each would decide a condition, pop or script for itself; use a database with one home, \
    or allow two winners with sloppy-databases";

/// Admits the commands of clients.
#[derive(Default)]
pub struct SiteGate {
    access: AtomicU8,
    /// When this node last stopped accepting writes.
    closed_at: Mutex<Option<Instant>>,
    /// The words of a [`DbSet`].
    shared: [AtomicU64; 4],
    merged: Mutex<MergedSoFar>,
}

/// How far this site has merged the other's changes to shared databases.
#[derive(Default)]
pub struct MergedSoFar {
    /// The other site's time at the last whole batch.
    pub until_ms: u64,
    pub clocks: BTreeMap<Region, Clock>,
}

impl SiteGate {
    pub(super) fn follow(&self, link: Option<&SiteLink>) {
        let access = match link {
            Some(link) if link.role == SiteRole::Following && link.is_partial() => LOADING,
            Some(link) if link.role < SiteRole::Home => READ_ONLY,
            _ => WRITABLE,
        };
        let shared = link
            .iter()
            .filter(|it| it.is_active())
            .flat_map(|it| &it.shared);
        for (word, value) in self.shared.iter().zip(DbSet::from_iter(shared.copied()).0) {
            word.store(value, Ordering::SeqCst);
        }
        let mut closed_at = self.closed_at.lock();
        if self.access.swap(access, Ordering::SeqCst) == WRITABLE && access != WRITABLE {
            *closed_at = Some(Instant::now());
        }
    }

    #[inline]
    pub fn is_writable(&self) -> bool {
        self.access.load(Ordering::SeqCst) == WRITABLE
    }

    /// Returns the databases that both sites write. See rule 37 (shared databases).
    #[inline]
    pub fn shared(&self) -> DbSet {
        DbSet(self.shared.each_ref().map(|it| it.load(Ordering::SeqCst)))
    }

    /// Returns whether `db` has only a part of a batch. A shared database serves its clients all the same.
    #[inline]
    pub fn is_loading(&self, db: Db) -> bool {
        self.access.load(Ordering::SeqCst) == LOADING && !self.shared().contains(db)
    }

    /// Must be called again as the task is evaluated: while it waited for its locks, a part of a batch may have been committed.
    #[inline]
    pub(crate) fn check_loaded(&self, task: &Task) -> Result<(), Obstacle> {
        let is_loading = self.is_loading(Db::OWN)
            && task.db != Db::OWN
            && task.calls().any(|it| self.is_loading(it.0));
        (!is_loading).then_some(()).ok_or(Obstacle::Loading)
    }

    pub fn note_merged(&self, merged: MergedSoFar) {
        *self.merged.lock() = merged;
    }

    /// Returns the time up to which the other site cannot have extended a key of `db` unnoticed; `None` if that site deletes them.
    pub(crate) fn extensions_known_until(&self, db: Db) -> Option<u64> {
        if self.shared().contains(db) {
            Some(self.merged.lock().until_ms)
        } else {
            self.is_writable().then_some(u64::MAX)
        }
    }

    /// Returns whether no increment that these counter tombstones cancel can still arrive from another site.
    pub(crate) fn may_remove_counter_tombstones(&self, region: Region, dots: &[Dot]) -> bool {
        if !self.shared().contains(region.db) {
            return self.is_writable();
        }
        let merged = self.merged.lock();
        merged
            .clocks
            .get(&region)
            .is_some_and(|clock| dots.iter().all(|it| clock.contains(*it)))
    }

    #[inline]
    pub fn check_writable(&self) -> Result<(), Obstacle> {
        self.is_writable().then_some(()).ok_or(Obstacle::ReadOnly)
    }

    /// Returns whether this node accepted writes at any time since `time`.
    pub fn was_writable_since(&self, time: Instant) -> bool {
        let closed_at = self.closed_at.lock();
        self.is_writable() || closed_at.is_some_and(|it| time <= it)
    }
}

/// Checks that this site may commit a client's task, which has written the `edited` databases.
#[inline]
pub(crate) fn check_site_allows(
    core: &Replicator,
    task: &Task,
    shared: DbSet,
    edited: DbSet,
) -> Result<(), CommandError> {
    core.site.check_loaded(task)?;
    if !shared.is_empty() {
        check_beside_shared(core, task, shared, edited)?;
    } else if !edited.is_empty() {
        core.site.check_writable()?;
    }
    Ok(())
}

fn check_beside_shared(
    core: &Replicator,
    task: &Task,
    shared: DbSet,
    edited: DbSet,
) -> Result<(), CommandError> {
    if edited.iter().any(|db| !shared.contains(db)) {
        core.site.check_writable()?;
    }
    let is_guarded = |db| shared.contains(db) && !core.quorums.is_set_sloppy(db, task.quorum);
    let has_edited = edited.iter().any(is_guarded);
    let decides = |(db, call): (Db, Call)| {
        call.kind() == CommandKind::Decides && (has_edited || is_guarded(db))
    };
    let has_watches = task
        .queued_commands()
        .is_some_and(QueuedCommands::has_watches);
    if task.calls().any(decides) || has_edited && (task.has_script() || has_watches) {
        return Err(Fault::Shared(TWO_WINNERS).into());
    }
    Ok(())
}

/// Fails its whole transaction unless the key has this value, or is missing and the value is empty.
pub static EXPECT: Spec = Spec::new(
    ".EXPECT",
    "key value",
    Group::Dynamo,
    Handler::Write(expect_value),
)
.arity(3)
.events(Events::Inner)
.keys(Keys::FIRST);

/// Merges encoded [`SiteChanges`], whose keys follow the one that all merges into their region lock.
pub static MERGE: Spec = Spec::new(
    ".MERGE",
    "changes key [key ...]",
    Group::Dynamo,
    Handler::Write(merge),
)
.arity(-3)
.events(Events::Inner)
.keys(Keys::Range {
    first: 2,
    last: -1,
    step: 1,
});

fn expect_value(call: &Call, draft: &mut Draft) -> Answer {
    if draft.string_bytes(call.arg(1))?.unwrap_or_default() != call.arg(2) {
        return Err(Fault::Store("another node has taken the link over".into()).into());
    }
    Ok(Reply::ok())
}

/// Every error is a fault, which fails the whole transaction.
fn merge(call: &Call, draft: &mut Draft) -> Answer {
    let changes = SiteChanges::from_bytes(call.arg(1).clone());
    let changes = changes.map_err(|error| Fault::Store(error.to_string()))?;
    changes
        .merge_into(draft, call.arg(2))
        .map_err(CommandError::Fault)?;
    Ok(Reply::ok())
}
