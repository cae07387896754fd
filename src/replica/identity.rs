//! The actor id under which this node issues dots, and the dot lease that limits their counters. Both are stored in a small
//! synced file, the *mark*.
//!
//! No dot is issued twice. Each region has its own counter, and all stay below one ceiling, which is synced to disk before any
//! dot that it allows is issued. After an unclean stop, every region resumes above the previous ceiling, so dots that were issued
//! but not stored are not reused. Unused dots remain a gap and are never marked as seen. The distance above the ceiling is
//! random: a rolled-back disk has no record of other incarnations that started from the same state, and their dots may still be
//! in flight, unknown to the peers. A peer that sends a skipped dot therefore reveals such an incarnation.
//!
//! A node tracks whether it may have lost data. See rule 6 (amnesia).
//!
//! - An *amnesiac* node counts in no quorum until it has caught up. A node becomes amnesiac and takes a new actor if its mark has
//!   another machine's fingerprint, or is missing although the store has rows or the cluster knows the node. After a machine
//!   crash with unsynced writes, it becomes amnesiac but keeps its actor.
//! - An actor reused after a restart is *unproven* until peers confirm that they know no later dot of it.
//! - An actor is *doubted* once a peer or client sends one of its dots that this node did not issue: the disk is outdated, or
//!   another node uses the same actor id.
//!
//! An unproven or doubted actor issues no dots. The node may take a new actor at any time.
//!
//! A clean shutdown writes a final row, then a mark that refers to it. The next start thus detects if the end of the database was
//! lost while the node was stopped; a damaged write-ahead log otherwise looks like one torn by a crash.
//!
//! All regions share one counter ceiling, so one small file replaces thousands of per-region leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use super::region::RegionState;
use redynamo_base::codec::{DecodeError, Decoded, Reader};
use redynamo_base::id::ActorId;
use redynamo_base::invariant::enforce;
use redynamo_model::Fault;
use redynamo_model::view::UNISSUED_DOT_MESSAGE;
use redynamo_storage::{Change, Durability, Fingerprint, Space, Store, StoreError};

/// The number of dots per region that one disk sync reserves in advance. A busy region uses a few hundred thousand per second.
const DOTS_PER_LEASE: u64 = 1 << 22;

/// After an unclean stop, dot counters resume above the old dot lease, leaving a random gap of less than 2^(64 − `NEARNESS`).
const RESTART_GAP_SHIFT: u32 = 30;

/// The format version, stored in the first byte of the identity file.
const FORMAT: u8 = 2;

/// The key in [`Space::Node`] of the row that a clean shutdown writes last, so that the next start can detect a truncated
/// write-ahead log. Its value is the highest reserved dot counter, which is unique to that run of the node.
pub const SHUTDOWN_MARKER_KEY: &[u8] = b"last";

/// The key in [`Space::Node`] of a row that exists while [`Identity::knows_of_lost_copies`] holds.
const LOST_COPIES_KEY: &[u8] = b"lost";

/// The persisted identity: actor id, dot lease and shutdown state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct IdentityRecord {
    actor: ActorId,
    /// No region has issued a dot counter above this value.
    ceiling: u64,
    /// Every region resumes its dot counter above this value, because an earlier incarnation may have issued more dots than it
    /// stored.
    floor: u64,
    /// Whether the node shut down cleanly, so that each region's stored dot counter is exact.
    clean: bool,
    fingerprint: Fingerprint,
    amnesiac: bool,
    /// The machine's boot id while the node ran; 0 if unknown.
    boot: u128,
    /// Whether every write was synced before it was acknowledged.
    synced: bool,
}

/// The startup conditions from which [`Identity::open`] chooses the actor and detects data loss.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartupConditions {
    /// A random actor id, used if the stored one cannot be reused.
    pub(crate) fresh: ActorId,
    /// Whether the store holds rows. A node with rows but no `MARK` file cannot tell whether it has lost writes, so it starts as
    /// amnesiac.
    pub(crate) has_rows: bool,
    /// Whether the cluster already knows this node from an earlier run.
    pub(crate) returning: bool,
    /// Whether every write will be synced before it is acknowledged.
    pub(crate) synced: bool,
}

/// The state of the current actor, from startup or its creation until shutdown or its replacement.
#[derive(Debug)]
pub(crate) struct ActorIncarnation {
    pub(crate) actor: ActorId,
    /// In every region, the dots issued after this startup have counters above this value, so that no dot is issued twice.
    pub(crate) floor: u64,
    /// The inclusive range of dot counters that this node skipped when it started after a crash; empty if the end is below the
    /// start. A dot of this actor in the range can exist only if the disk was rolled back.
    pub(crate) skipped: (u64, u64),
    /// A number unique to this opening of the store. It is the initial incarnation number of every region.
    pub(crate) nonce: u64,
    ceiling: AtomicU64,
    proven: AtomicBool,
    doubted: AtomicBool,
}

/// This node's actor id, dot lease and data-loss status.
pub struct Identity {
    store: Arc<dyn Store>,
    incarnation: ArcSwap<ActorIncarnation>,
    fingerprint: Fingerprint,
    boot: u128,
    continued: bool,
    amnesiac: AtomicBool,
    has_lost_copies: AtomicBool,
    synced: AtomicBool,
    /// Serializes writes of the identity file, so that an older state never overwrites a newer one.
    marking: Mutex<()>,
    /// Notified when peers confirm that the actor id is safe to reuse, or when a new id replaces it.
    trusted: Notify,
}

impl Identity {
    /// Resumes the stored identity, or creates a new one.
    pub(super) fn open(
        store: Arc<dyn Store>,
        conditions: StartupConditions,
    ) -> Result<Identity, StoreError> {
        let (fingerprint, boot) = (store.fingerprint(), store.boot_id());
        let mark = store.mark()?.map(IdentityRecord::decode).transpose();
        let mark = mark.map_err(|error| corruption_error(&error))?;
        mark.filter(|mark| mark.clean)
            .map_or(Ok(()), |mark| check_shutdown_marker(&*store, &mark))?;
        let known = mark.filter(|mark| mark.fingerprint == fingerprint);
        let amnesiac = match (known, mark) {
            (Some(mark), _) => mark.amnesiac || mark.may_have_lost_unsynced_writes(boot),
            (None, Some(_)) => true,
            (None, None) => conditions.has_rows || conditions.returning,
        };
        if amnesiac {
            tracing::warn!("{}", data_loss_explanation(mark, known, conditions, boot));
        }
        let nonce = xxh3_64(&conditions.fresh.0.to_be_bytes());
        let (actor, floor) = match known {
            Some(mark) if mark.clean => (mark.actor, mark.floor),
            Some(mark) => (
                mark.actor,
                mark.ceiling.saturating_add(nonce >> RESTART_GAP_SHIFT),
            ),
            None => (conditions.fresh, 0),
        };
        // Start the dot lease above the previous run's, even if the actor has changed. The shutdown record identifies a run by
        // the upper limit of its lease, so no two runs may have the same limit.
        let spent = mark.map_or(0, |mark| mark.ceiling).max(floor);
        let skipped = known
            .filter(|mark| !mark.clean)
            .map_or((1, 0), |mark| (mark.ceiling.saturating_add(1), floor));
        let incarnation = ActorIncarnation {
            actor,
            floor,
            skipped,
            nonce,
            ceiling: AtomicU64::new(spent),
            proven: AtomicBool::new(known.is_none()),
            doubted: AtomicBool::new(false),
        };
        let identity = Identity {
            has_lost_copies: store.get(Space::Node, LOST_COPIES_KEY)?.is_some().into(),
            store,
            incarnation: ArcSwap::from_pointee(incarnation),
            fingerprint,
            boot,
            continued: known.is_some(),
            amnesiac: AtomicBool::new(amnesiac),
            synced: AtomicBool::new(conditions.synced),
            marking: Mutex::new(()),
            trusted: Notify::new(),
        };
        identity.extend_dot_lease(spent.saturating_add(DOTS_PER_LEASE))?;
        Ok(identity)
    }

    #[inline]
    pub(super) fn incarnation(&self) -> Guard<Arc<ActorIncarnation>> {
        self.incarnation.load()
    }

    #[inline]
    pub(crate) fn actor(&self) -> ActorId {
        self.incarnation().actor
    }

    /// Returns whether the node reused the actor id of its previous run at startup.
    pub fn is_actor_reused(&self) -> bool {
        self.continued
    }

    /// Returns whether this node may have lost acknowledged writes, or another node may be using its actor id. Such a node counts
    /// in no quorum until it has caught up and called [`Identity::mark_recovered`].
    #[inline]
    pub fn is_amnesiac(&self) -> bool {
        self.amnesiac.load(Ordering::Acquire) || self.is_actor_suspended()
    }

    /// Returns whether the actor is new, or enough peers have confirmed that they know no later dot of it. Until then no dots are
    /// issued.
    pub fn is_actor_confirmed(&self) -> bool {
        self.incarnation().proven.load(Ordering::Acquire)
    }

    /// Returns whether a peer or client has sent a dot of this actor that it never issued. If so, no dots are issued until
    /// [`Identity::switch_actor`].
    #[inline]
    pub fn is_actor_suspended(&self) -> bool {
        self.incarnation().doubted.load(Ordering::Acquire)
    }

    /// Allows this node to issue dots under its actor id. Call it once enough peers have confirmed that they know no later dot of
    /// that actor than this node does, so that no dot is issued twice. A node without peers needs no confirmation.
    pub fn confirm_actor(&self) {
        self.incarnation().proven.store(true, Ordering::Release);
        self.trusted.notify_waiters();
    }

    /// Waits until the actor may issue dots: its id is new or confirmed by peers, and there is no sign of a disk rollback.
    pub async fn wait_until_actor_usable(&self) {
        loop {
            let trusted = self.trusted.notified();
            if self.is_actor_confirmed() && !self.is_actor_suspended() {
                return;
            }
            trusted.await;
        }
    }

    /// Stops this node from writing under `actor`. Called when a request contains a dot of that actor that this node has no
    /// record of issuing, and so might issue again. Returns false if `actor` is already stopped or is not the current actor.
    pub(super) fn suspend_actor_if_active(&self, actor: ActorId) -> bool {
        let incarnation = self.incarnation();
        incarnation.actor == actor && !incarnation.doubted.swap(true, Ordering::AcqRel)
    }

    /// Returns the highest dot counter that is reserved on disk, and so may be issued.
    pub(super) fn dot_lease_limit(&self) -> u64 {
        self.incarnation().ceiling.load(Ordering::Acquire)
    }

    /// Fails unless `actor` may issue dots up to `counter`.
    #[inline]
    pub(super) fn check_may_issue_dots(&self, actor: ActorId, counter: u64) -> Result<(), Fault> {
        let incarnation = self.incarnation();
        let why = if incarnation.actor != actor {
            "this node is switching to a new actor id"
        } else if incarnation.doubted.load(Ordering::Acquire) {
            "a write by this node is known elsewhere but missing from its disk"
        } else if !incarnation.proven.load(Ordering::Acquire) {
            "this node has not yet verified its state with the other nodes"
        } else if counter > incarnation.ceiling.load(Ordering::Acquire) {
            "this node is reserving a new range of version numbers"
        } else {
            return Ok(());
        };
        Err(Fault::NoDots(why))
    }

    /// Issues a dot for a change without replicas that has used none, so that the clock shows every deletion. See rule 34
    /// (batches). If this node may not issue dots, the deletion proceeds without one.
    #[inline]
    pub(super) fn ensure_change_has_dot(&self, state: &RegionState, last_dot_counter: &mut u64) {
        let next = state.own_actor_dot(state.counter + 1);
        if *last_dot_counter < next.counter
            && self.check_may_issue_dots(next.actor, next.counter).is_ok()
        {
            *last_dot_counter = next.counter;
        }
    }

    /// Reserves more dot counters if `highest_counter`, the highest counter of any region, is near the limit. Blocks on the disk.
    pub(super) fn renew_dot_lease(&self, highest_counter: u64) -> Result<(), StoreError> {
        let ceiling = self.dot_lease_limit();
        if highest_counter.saturating_add(DOTS_PER_LEASE / 2) > ceiling {
            self.extend_dot_lease(highest_counter.max(ceiling).saturating_add(DOTS_PER_LEASE))?;
        }
        Ok(())
    }

    /// Switches permanently to the actor `new_actor`, an unused random id. Each region switches when it is next locked. `amnesiac`
    /// flags possible data loss; false does not clear that flag. Blocks on the disk.
    pub fn switch_actor(&self, new_actor: ActorId, amnesiac: bool) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        let ceiling = self.dot_lease_limit().saturating_add(DOTS_PER_LEASE);
        let incarnation = ActorIncarnation {
            actor: new_actor,
            floor: 0,
            skipped: (1, 0),
            nonce: self.incarnation().nonce,
            ceiling: AtomicU64::new(ceiling),
            proven: AtomicBool::new(true),
            doubted: AtomicBool::new(false),
        };
        // An amnesiac node stays amnesiac, because taking a new actor id does not restore lost writes.
        let amnesiac = amnesiac || self.is_amnesiac();
        let mut mark = self.record_for(&incarnation, ceiling);
        mark.amnesiac = amnesiac;
        self.store.set_mark(&mark.encode())?;
        self.amnesiac.store(amnesiac, Ordering::Release);
        self.incarnation.store(Arc::new(incarnation));
        self.trusted.notify_waiters();
        Ok(())
    }

    /// Returns whether this node has lost data, or has seen a member go, since the cluster was last whole. Recovery does not end
    /// this, because it cannot copy what only an unreachable node holds.
    pub fn knows_of_lost_copies(&self) -> bool {
        self.is_amnesiac() || self.has_lost_copies.load(Ordering::Acquire)
    }

    /// Durably sets [`Identity::knows_of_lost_copies`]. Blocks on the disk.
    pub fn record_lost_copies(&self, are_lost: bool) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        let change = if are_lost {
            Change::put(Space::Node, LOST_COPIES_KEY, vec![1])
        } else {
            Change::remove(Space::Node, LOST_COPIES_KEY)
        };
        self.store.write(vec![change], Durability::Synced)?;
        self.has_lost_copies.store(are_lost, Ordering::Release);
        Ok(())
    }

    /// Durably records that the node has recovered all acknowledged writes. Blocks on the disk.
    pub fn mark_recovered(&self) -> Result<(), StoreError> {
        self.record_lost_copies(true)?;
        let _one_at_a_time = self.marking.lock();
        let mut mark = self.current_record();
        mark.amnesiac = false;
        self.store.set_mark(&mark.encode())?;
        self.amnesiac.store(false, Ordering::Release);
        Ok(())
    }

    /// Returns whether the identity file states that every acknowledged write was synced.
    pub fn is_fsync_always_recorded(&self) -> bool {
        self.synced.load(Ordering::Acquire)
    }

    /// Durably records that a machine crash may lose acknowledged writes. Call it before acknowledging an unsynced write. Blocks
    /// on the disk.
    pub(super) fn allow_unsynced_writes(&self) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        let mut mark = self.current_record();
        if mark.synced {
            mark.synced = false;
            self.store.set_mark(&mark.encode())?;
            self.synced.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// Durably records a clean shutdown. No dot may be issued and no row written afterwards.
    pub(super) fn record_clean_shutdown(&self) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        let now = self.current_record();
        let ceiling = now.ceiling.to_be_bytes().to_vec();
        let last = Change::put(Space::Node, SHUTDOWN_MARKER_KEY, ceiling);
        self.store.write(vec![last], Durability::Synced)?;
        self.store
            .set_mark(&IdentityRecord { clean: true, ..now }.encode())
    }

    /// Fails if a request contains a dot under this node's actor id that the node has no record of issuing. This reveals data
    /// loss, so the node also stops issuing dots until it has a new actor id. The callback `has_unissued_dot` tests for such a dot, under
    /// the region's lock.
    pub(super) fn fail_and_suspend_on_unissued_dot(
        &self,
        state: &RegionState,
        has_unissued_dot: impl FnOnce() -> bool,
    ) -> Result<(), Fault> {
        if !has_unissued_dot() {
            return Ok(());
        }
        if state
            .actor
            .is_some_and(|actor| self.suspend_actor_if_active(actor))
        {
            tracing::warn!(
                "{UNISSUED_DOT_MESSAGE}: this node cannot coordinate writes until it has taken a new actor id"
            );
        }
        Err(Fault::NoDots(UNISSUED_DOT_MESSAGE))
    }

    fn extend_dot_lease(&self, dot_lease_limit: u64) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        // Never lower the stored limit of the dot lease: a concurrent switch to a new actor may already have raised it further.
        let now = self.current_record();
        let dot_lease_limit = dot_lease_limit.max(now.ceiling);
        self.store.set_mark(
            &IdentityRecord {
                ceiling: dot_lease_limit,
                ..now
            }
            .encode(),
        )?;
        self.incarnation()
            .ceiling
            .store(dot_lease_limit, Ordering::Release);
        Ok(())
    }

    fn current_record(&self) -> IdentityRecord {
        let incarnation = self.incarnation();
        self.record_for(&incarnation, incarnation.ceiling.load(Ordering::Acquire))
    }

    fn record_for(&self, incarnation: &ActorIncarnation, dot_lease_limit: u64) -> IdentityRecord {
        // The stored limit of the dot lease must never decrease. After a crash, dots resume above it, so a lower limit would
        // issue dots twice.
        enforce!(
            dot_lease_limit >= self.dot_lease_limit().max(incarnation.floor),
            "the limit of reserved version numbers decreased to {dot_lease_limit}"
        );
        IdentityRecord {
            actor: incarnation.actor,
            ceiling: dot_lease_limit,
            floor: incarnation.floor,
            clean: false,
            fingerprint: self.fingerprint,
            amnesiac: self.amnesiac.load(Ordering::Acquire),
            boot: self.boot,
            synced: self.synced.load(Ordering::Acquire),
        }
    }
}

impl IdentityRecord {
    fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        out.put_u8(FORMAT);
        out.put_u64(self.actor.0);
        out.put_u64(self.ceiling);
        out.put_u64(self.floor);
        out.put_u8(self.clean.into());
        out.put_u128(self.fingerprint.0);
        out.put_u8(self.amnesiac.into());
        out.put_u128(self.boot);
        out.put_u8(self.synced.into());
        out.into()
    }

    fn decode(raw: Bytes) -> Decoded<IdentityRecord> {
        let mut reader = Reader::new(raw);
        if reader.u8()? != FORMAT {
            return Err(DecodeError::Unknown("mark"));
        }
        let mark = IdentityRecord {
            actor: ActorId(reader.u64()?),
            ceiling: reader.u64()?,
            floor: reader.u64()?,
            clean: reader.u8()? != 0,
            fingerprint: Fingerprint(reader.u128()?),
            amnesiac: reader.u8()? != 0,
            boot: reader.u128()?,
            synced: reader.u8()? != 0,
        };
        reader.finish()?;
        Ok(mark)
    }

    /// Returns whether a machine crash may have lost acknowledged writes. Killing the process loses none: the kernel still has
    /// them.
    fn may_have_lost_unsynced_writes(&self, boot_id: u128) -> bool {
        let same_boot = self.boot != 0 && self.boot == boot_id;
        !self.clean && !self.synced && !same_boot
    }
}

/// Returns a log message that explains why this node may have lost data.
fn data_loss_explanation(
    stored_record: Option<IdentityRecord>,
    own_record: Option<IdentityRecord>,
    conditions: StartupConditions,
    boot_id: u128,
) -> &'static str {
    match own_record {
        Some(record) if record.may_have_lost_unsynced_writes(boot_id) => {
            "the machine may have gone down before all writes were synced: this node catches up with the others first"
        }
        Some(_) => {
            "this node lost data and stopped before it had caught up: it catches up with the others first"
        }
        None if stored_record.is_some() => {
            "the data directory was copied or moved from elsewhere: this node takes a new actor id"
        }
        None if conditions.has_rows => {
            "the data directory has rows but no MARK file: this node takes a new actor id"
        }
        None => {
            "this node is already a cluster member, but its data directory is empty: it fetches its data from the other nodes"
        }
    }
}

/// Checks the marker row that a clean shutdown writes last. If it is missing or does not match `stored_record`, the end of the WAL was
/// lost, and the store is reported as damaged.
fn check_shutdown_marker(
    store: &dyn Store,
    stored_record: &IdentityRecord,
) -> Result<(), StoreError> {
    match store.get(Space::Node, SHUTDOWN_MARKER_KEY)?.as_deref() {
        Some(last) if last == stored_record.ceiling.to_be_bytes() => Ok(()),
        _ => Err(StoreError::Damaged(
            "rows that existed at shutdown are missing at the end of the last segment in journal/"
                .into(),
        )),
    }
}

fn corruption_error(error: &DecodeError) -> StoreError {
    StoreError::Damaged(format!("cannot read the MARK file of the data directory: {error}").into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_storage::MemoryStore;

    fn given(fresh: u64) -> StartupConditions {
        StartupConditions {
            fresh: ActorId(fresh),
            has_rows: false,
            returning: false,
            synced: false,
        }
    }

    #[test]
    fn writes_lost_after_a_clean_shutdown_are_detected_at_startup() {
        let store = Arc::new(MemoryStore::default());
        let incarnation = |fresh| Identity::open(store.clone(), given(fresh));
        incarnation(1).unwrap().record_clean_shutdown().unwrap();
        let second = incarnation(2).unwrap();
        assert_eq!(second.actor(), ActorId(1));
        let before = store
            .get(Space::Node, SHUTDOWN_MARKER_KEY)
            .unwrap()
            .unwrap();
        second.record_clean_shutdown().unwrap();
        store
            .write(
                vec![Change::put(Space::Node, SHUTDOWN_MARKER_KEY, before)],
                Durability::Synced,
            )
            .unwrap();
        assert!(
            matches!(incarnation(3), Err(StoreError::Damaged(_))),
            "what the second incarnation wrote is gone"
        );
        store
            .write(
                vec![Change::remove(Space::Node, SHUTDOWN_MARKER_KEY)],
                Durability::Synced,
            )
            .unwrap();
        assert!(matches!(incarnation(3), Err(StoreError::Damaged(_))));
    }

    #[test]
    fn data_loss_warning_reports_no_machine_crash_if_the_boot_id_is_unchanged() {
        let store = Arc::new(MemoryStore::default());
        let first = Identity::open(store.clone(), given(1)).unwrap();
        first.switch_actor(ActorId(2), true).unwrap();
        let mark = IdentityRecord {
            boot: 7,
            ..IdentityRecord::decode(store.mark().unwrap().unwrap()).unwrap()
        };
        let why = |boot| data_loss_explanation(Some(mark), Some(mark), given(3), boot);
        assert!(why(7).contains("lost data and stopped"), "killed");
        assert!(why(8).contains("machine"), "restarted");
        assert!(why(0).contains("machine"), "nobody knows");
    }

    #[test]
    fn unclean_restart_keeps_the_actor_id_and_skips_all_leased_dots() {
        let store = Arc::new(MemoryStore::default());
        Identity::open(store.clone(), given(1)).unwrap();
        let next = Identity::open(store.clone(), given(2)).unwrap();
        assert_eq!(next.actor(), ActorId(1));
        assert!(next.incarnation().floor >= DOTS_PER_LEASE);
    }

    /// After a disk rollback, a dot issued before the rollback may still be in flight, unknown to all peers. To avoid issuing
    /// that dot again, a restarted node advances its dot counters by a random amount.
    #[test]
    fn restarts_from_the_same_disk_snapshot_use_disjoint_dot_ranges() {
        let store = Arc::new(MemoryStore::default());
        Identity::open(store.clone(), given(1)).unwrap();
        let before = store.snapshot();
        let mut floors = [2, 3, 4, 5].map(|fresh| {
            store.restore(&before, true);
            Identity::open(store.clone(), given(fresh))
                .unwrap()
                .incarnation()
                .floor
        });
        floors.sort_unstable();
        assert!(
            floors
                .windows(2)
                .all(|pair| pair[1] - pair[0] > DOTS_PER_LEASE),
            "{floors:?}"
        );
    }
}
