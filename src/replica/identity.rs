//! The actor that issues this node's dots, and its lease on them: the durable mark says how far it may count.
//!
//! Dots are never given twice. All regions count on their own, below one ceiling that is on disk,
//! synced, before the first dot under it is given. After an unclean stop every region goes on above
//! the ceiling of its former life, so that dots which were given but not stored are not given
//! again; unused ones stay a gap, never marked as seen. How far above is random: a disk that was
//! set back knows nothing of the lives that began where it begins now, and the peers that it asks
//! may not have heard yet of a dot that is still on its way. A peer that names a skipped dot
//! therefore knows of such a forgotten life.
//!
//! A node that may have lost data says so (see rule 6 (amnesia)). A directory whose mark does not
//! fit (none beside rows, none where the cluster knows the node, another machine's fingerprint)
//! gets a new actor, and the node is *amnesiac*: it counts in no quorum until it has caught up. So
//! does one whose machine went down while not all was synced, though it keeps its actor: its rows
//! may end too early. An actor of a former life is *unproven* until others were asked whether they
//! know more of it; and whenever a peer or client names a dot of it that was not given here, it is
//! *doubted*: its disk is behind, or it has a twin. An actor that is unproven or doubted gives no
//! dots. A new one may be taken at any time.
//!
//! A node that stops in order writes a last row, then the mark that names it. So an end of the database that was lost
//! while nobody looked (a damaged write-ahead log reads like one that a crash tore) is noticed at the next start.
//!
//! One ceiling for all regions is one small file in place of thousands of leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use crate::base::codec::{DecodeError, Decoded, Reader};
use crate::base::id::ActorId;
use crate::base::invariant::enforce;
use crate::model::Fault;
use crate::storage::{Change, Durability, Fingerprint, Space, Store, StoreError};

/// How many counters each lease allows every region. A busy region uses some hundred thousand a second.
const LEASE: u64 = 1 << 22;

/// How many of 64 random bits are dropped to get the gap above the previous life's ceiling.
const NEARNESS: u32 = 30;

/// First byte of the mark.
const FORMAT: u8 = 2;

/// The row that is written last, in [`Space::Node`]: the ceiling of the life that ends, which no other life had.
pub const LAST_KEY: &[u8] = b"last";

/// The content of the durable mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mark {
    actor: ActorId,
    /// No region has given a counter above it.
    ceiling: u64,
    /// No region goes on at or below it, whatever its clock says: a former life may have given more than was stored.
    floor: u64,
    /// The node stopped in order: stored clocks say exactly how far each region counted.
    clean: bool,
    fingerprint: Fingerprint,
    amnesiac: bool,
    /// Which boot of its machine the node ran in; 0 if that is not known.
    boot: u128,
    /// All that was acknowledged had been synced.
    synced: bool,
}

/// The facts at startup from which [`Identity::take_up`] decides.
#[derive(Debug, Clone, Copy)]
pub struct Circumstances {
    /// The actor id to take if there is none to go on with; random.
    pub fresh: ActorId,
    /// The store holds rows. Without a mark, they come from an unknown former life.
    pub has_rows: bool,
    /// The cluster knows this node from a former life.
    pub returning: bool,
    /// All that this life acknowledges will have been synced.
    pub synced: bool,
}

/// One actor's time on this node.
#[derive(Debug)]
pub struct ActorIncarnation {
    /// The issuer of this node's dots.
    pub actor: ActorId,
    /// Counters go on after this, in every region.
    pub floor: u64,
    /// The inclusive range of counters skipped at startup; empty if the last is below the first.
    /// They were never issued, unless this disk was rolled back.
    pub skipped: (u64, u64),
    /// Tells openings of the store apart: incarnations of regions begin with it.
    pub nonce: u64,
    ceiling: AtomicU64,
    proven: AtomicBool,
    doubted: AtomicBool,
}

/// The issuer of this node's dots.
pub struct Identity {
    store: Arc<dyn Store>,
    incarnation: ArcSwap<ActorIncarnation>,
    fingerprint: Fingerprint,
    boot: u128,
    continued: bool,
    amnesiac: AtomicBool,
    synced: AtomicBool,
    /// Held while the mark is replaced, so that the newest is what stays.
    marking: Mutex<()>,
    /// Notified when the actor is proven or replaced.
    trusted: Notify,
}

impl Identity {
    /// Takes up the identity of the store's mark, or a new one.
    pub(super) fn take_up(
        store: Arc<dyn Store>,
        given: Circumstances,
    ) -> Result<Identity, StoreError> {
        let (fingerprint, boot) = (store.fingerprint(), store.boot_id());
        let mark = store
            .mark()?
            .map(|raw| Mark::read(raw).map_err(|error| damaged(&error)))
            .transpose()?;
        mark.filter(|mark| mark.clean)
            .map_or(Ok(()), |mark| check_end(&*store, &mark))?;
        let known = mark.filter(|mark| mark.fingerprint == fingerprint);
        let amnesiac = match (known, mark) {
            (Some(mark), _) => mark.amnesiac || mark.may_have_lost_its_end(boot),
            (None, Some(_)) => true,
            (None, None) => given.has_rows || given.returning,
        };
        if amnesiac {
            tracing::warn!("{}", why_amnesiac(mark, known, given, boot));
        }
        let nonce = xxh3_64(&given.fresh.0.to_be_bytes());
        let (actor, floor) = match known {
            Some(mark) if mark.clean => (mark.actor, mark.floor),
            Some(mark) => (mark.actor, mark.ceiling.saturating_add(nonce >> NEARNESS)),
            None => (given.fresh, 0),
        };
        // Stay above all former ceilings, even of other actors, so that no two lives write the same
        // last row.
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
            store,
            incarnation: ArcSwap::from_pointee(incarnation),
            fingerprint,
            boot,
            continued: known.is_some(),
            amnesiac: AtomicBool::new(amnesiac),
            synced: AtomicBool::new(given.synced),
            marking: Mutex::new(()),
            trusted: Notify::new(),
        };
        identity.raise(spent.saturating_add(LEASE))?;
        Ok(identity)
    }

    /// The life that gives dots now.
    pub(super) fn incarnation(&self) -> Guard<Arc<ActorIncarnation>> {
        self.incarnation.load()
    }

    /// This node's actor id.
    pub fn actor(&self) -> ActorId {
        self.incarnation().actor
    }

    /// Whether the actor that the node started with is that of a former life.
    pub fn is_continued(&self) -> bool {
        self.continued
    }

    /// Whether acknowledged writes may be missing here, or a twin may be issuing this node's dots.
    /// Such a node counts in no quorum until it has caught up and [`Identity::recovered`] was
    /// called.
    pub fn is_amnesiac(&self) -> bool {
        self.amnesiac.load(Ordering::Acquire) || self.incarnation().doubted.load(Ordering::Acquire)
    }

    /// Whether the actor is new, or enough peers have confirmed that they know no unissued dot of
    /// it. Until then no dots are issued.
    pub fn is_proven(&self) -> bool {
        self.incarnation().proven.load(Ordering::Acquire)
    }

    /// Whether a peer or client has named a dot that the actor has not issued. From then on no dots
    /// are issued until [`Identity::take_actor`].
    pub fn is_doubted(&self) -> bool {
        self.incarnation().doubted.load(Ordering::Acquire)
    }

    /// Marks the actor as proven: enough peers were synced with and none knew more of it, or the
    /// node has no peers.
    pub fn prove(&self) {
        self.incarnation().proven.store(true, Ordering::Release);
        self.trusted.notify_waiters();
    }

    /// Waits until the actor is proven and not doubted.
    pub async fn until_trusted(&self) {
        loop {
            let trusted = self.trusted.notified();
            if self.is_proven() && !self.is_doubted() {
                return;
            }
            trusted.await;
        }
    }

    /// Records that an unissued dot of `actor` was named. Returns whether this newly puts the
    /// current actor in doubt.
    pub(super) fn doubt(&self, actor: ActorId) -> bool {
        let incarnation = self.incarnation();
        incarnation.actor == actor && !incarnation.doubted.swap(true, Ordering::AcqRel)
    }

    /// The counter up to which the lease on disk allows dots.
    pub(super) fn ceiling(&self) -> u64 {
        self.incarnation().ceiling.load(Ordering::Acquire)
    }

    /// Refuses dots that `actor` may not give.
    pub(super) fn cover(&self, actor: ActorId, counter: u64) -> Result<(), Fault> {
        let incarnation = self.incarnation();
        if incarnation.actor != actor {
            return Err(Fault::NoDots("this node is taking a new actor"));
        }
        if incarnation.doubted.load(Ordering::Acquire) {
            return Err(Fault::NoDots(
                "somebody knows a change of this node that its disk does not have",
            ));
        }
        if !incarnation.proven.load(Ordering::Acquire) {
            return Err(Fault::NoDots(
                "the others have not been asked yet what they know of this node",
            ));
        }
        if counter <= incarnation.ceiling.load(Ordering::Acquire) {
            Ok(())
        } else {
            Err(Fault::NoDots("the lease is being renewed"))
        }
    }

    /// Extends the lease when `highest`, the farthest that any region has counted, comes near its end. Blocks on the
    /// disk.
    pub(super) fn renew(&self, highest: u64) -> Result<(), StoreError> {
        let ceiling = self.incarnation().ceiling.load(Ordering::Acquire);
        let near = highest.saturating_add(LEASE / 2) > ceiling;
        if near {
            self.raise(highest.max(ceiling).saturating_add(LEASE))
        } else {
            Ok(())
        }
    }

    /// Switches for good to the actor `fresh`, an unused random id; regions follow when they are
    /// next locked. A node that was amnesiac or doubted ends up amnesiac regardless of `amnesiac`.
    /// Blocks on the disk.
    pub fn take_actor(&self, fresh: ActorId, amnesiac: bool) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        let before = self.incarnation.load_full();
        let ceiling = before.ceiling.load(Ordering::Acquire).saturating_add(LEASE);
        let incarnation = ActorIncarnation {
            actor: fresh,
            floor: 0,
            skipped: (1, 0),
            nonce: before.nonce,
            ceiling: AtomicU64::new(ceiling),
            proven: AtomicBool::new(true),
            doubted: AtomicBool::new(false),
        };
        // A new actor does not restore lost data, and a doubted actor implies such a loss.
        let amnesiac = amnesiac || self.is_amnesiac();
        let mark = Mark {
            amnesiac,
            ..self.mark(&incarnation, ceiling)
        };
        self.store.set_mark(&mark.write())?;
        self.amnesiac.store(amnesiac, Ordering::Release);
        self.incarnation.store(Arc::new(incarnation));
        self.trusted.notify_waiters();
        Ok(())
    }

    /// Ends amnesia, durably: all acknowledged writes are here again. Blocks on the disk.
    pub fn recovered(&self) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        let now = self.mark_now();
        self.store.set_mark(
            &Mark {
                amnesiac: false,
                ..now
            }
            .write(),
        )?;
        self.amnesiac.store(false, Ordering::Release);
        Ok(())
    }

    /// Whether the mark says that nothing was ever acknowledged that had not been synced.
    pub fn promises_synced(&self) -> bool {
        self.synced.load(Ordering::Acquire)
    }

    /// Records in the mark that a machine crash may lose acknowledged writes. Call it before
    /// acknowledging an unsynced write. Blocks on the disk.
    pub(super) fn expect_unsynced(&self) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        let now = self.mark_now();
        if now.synced {
            self.store.set_mark(
                &Mark {
                    synced: false,
                    ..now
                }
                .write(),
            )?;
            self.synced.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// Says in the mark that the node stopped in order. No dot may be given afterwards, no row written.
    pub(super) fn retire(&self) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        let now = self.mark_now();
        let last = Change::put(Space::Node, LAST_KEY, now.ceiling.to_be_bytes().to_vec());
        self.store.write(vec![last], Durability::Synced)?;
        self.store.set_mark(&Mark { clean: true, ..now }.write())
    }

    fn raise(&self, ceiling: u64) -> Result<(), StoreError> {
        let _one_at_a_time = self.marking.lock();
        // A life that began meanwhile has a higher ceiling.
        let now = self.mark_now();
        let ceiling = ceiling.max(now.ceiling);
        self.store.set_mark(&Mark { ceiling, ..now }.write())?;
        self.incarnation().ceiling.store(ceiling, Ordering::Release);
        Ok(())
    }

    fn mark_now(&self) -> Mark {
        let incarnation = self.incarnation();
        self.mark(&incarnation, incarnation.ceiling.load(Ordering::Acquire))
    }

    fn mark(&self, incarnation: &ActorIncarnation, ceiling: u64) -> Mark {
        // The next life starts above this ceiling, and would otherwise issue dots again.
        enforce!(
            ceiling >= self.ceiling().max(incarnation.floor),
            "the dot lease falls to {ceiling}"
        );
        Mark {
            actor: incarnation.actor,
            ceiling,
            floor: incarnation.floor,
            clean: false,
            fingerprint: self.fingerprint,
            amnesiac: self.amnesiac.load(Ordering::Acquire),
            boot: self.boot,
            synced: self.synced.load(Ordering::Acquire),
        }
    }
}

impl Mark {
    fn write(&self) -> Bytes {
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

    fn read(raw: Bytes) -> Decoded<Mark> {
        let mut reader = Reader::new(raw);
        if reader.u8()? != FORMAT {
            return Err(DecodeError::Unknown("mark"));
        }
        let mark = Mark {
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

    /// Whether a machine crash may have lost acknowledged writes. Killing the process loses none:
    /// the kernel still has them.
    fn may_have_lost_its_end(&self, boot: u128) -> bool {
        let same_boot = self.boot != 0 && self.boot == boot;
        !self.clean && !self.synced && !same_boot
    }
}

/// The reason for this node's amnesia, for the operator.
fn why_amnesiac(
    mark: Option<Mark>,
    known: Option<Mark>,
    given: Circumstances,
    boot: u128,
) -> &'static str {
    match known {
        Some(mark) if mark.may_have_lost_its_end(boot) => {
            "the machine may have gone down before all was synced: this node catches up with the others first"
        }
        Some(_) => {
            "this node had lost something and ended before it had caught up: it catches up with the others first"
        }
        None if mark.is_some() => {
            "the data directory was copied or moved from elsewhere: this node takes a new actor id"
        }
        None if given.has_rows => {
            "the data directory has rows but no mark: this node takes a new actor id"
        }
        None => {
            "the cluster knows this node, and its data directory is empty: it fetches what it had"
        }
    }
}

/// Whether the database ends as it did when the mark was written.
fn check_end(store: &dyn Store, mark: &Mark) -> Result<(), StoreError> {
    match store.get(Space::Node, LAST_KEY)?.as_deref() {
        Some(last) if last == mark.ceiling.to_be_bytes() => Ok(()),
        _ => Err(StoreError::Damaged(
            "rows are missing that were there when the node stopped, at the end of the last segment in journal/".into(),
        )),
    }
}

fn damaged(error: &DecodeError) -> StoreError {
    StoreError::Damaged(format!("the durable mark: {error}").into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryStore;

    fn given(fresh: u64) -> Circumstances {
        Circumstances {
            fresh: ActorId(fresh),
            has_rows: false,
            returning: false,
            synced: false,
        }
    }

    #[test]
    fn an_end_of_the_database_that_was_lost_while_nobody_looked_is_noticed() {
        let store = Arc::new(MemoryStore::default());
        let incarnation = |fresh| Identity::take_up(store.clone(), given(fresh));
        incarnation(1).unwrap().retire().unwrap();
        let second = incarnation(2).unwrap();
        assert_eq!(second.actor(), ActorId(1));
        let before = store.get(Space::Node, LAST_KEY).unwrap().unwrap();
        second.retire().unwrap();
        store
            .write(
                vec![Change::put(Space::Node, LAST_KEY, before)],
                Durability::Synced,
            )
            .unwrap();
        assert!(
            matches!(incarnation(3), Err(StoreError::Damaged(_))),
            "what the second life wrote is gone"
        );
        store
            .write(
                vec![Change::remove(Space::Node, LAST_KEY)],
                Durability::Synced,
            )
            .unwrap();
        assert!(matches!(incarnation(3), Err(StoreError::Damaged(_))));
    }

    #[test]
    fn a_killed_process_that_had_not_caught_up_says_so_and_blames_no_machine() {
        let store = Arc::new(MemoryStore::default());
        let first = Identity::take_up(store.clone(), given(1)).unwrap();
        first.take_actor(ActorId(2), true).unwrap();
        let mark = Mark {
            boot: 7,
            ..Mark::read(store.mark().unwrap().unwrap()).unwrap()
        };
        let why = |boot| why_amnesiac(Some(mark), Some(mark), given(3), boot);
        assert!(why(7).contains("had lost something"), "killed");
        assert!(why(8).contains("machine"), "started anew");
        assert!(why(0).contains("machine"), "nobody knows");
    }

    #[test]
    fn after_an_unclean_stop_no_end_is_expected() {
        let store = Arc::new(MemoryStore::default());
        Identity::take_up(store.clone(), given(1)).unwrap();
        let next = Identity::take_up(store.clone(), given(2)).unwrap();
        assert_eq!(next.actor(), ActorId(1));
        assert!(next.incarnation().floor >= LEASE);
    }

    /// A dot of the forgotten life may still be in flight, unknown to all peers. So counters resume at a random
    /// distance.
    #[test]
    fn lives_that_begin_from_one_state_of_the_disk_give_no_dot_twice() {
        let store = Arc::new(MemoryStore::default());
        Identity::take_up(store.clone(), given(1)).unwrap();
        let before = store.snapshot();
        let mut floors = [2, 3, 4, 5].map(|fresh| {
            store.restore(&before, true);
            Identity::take_up(store.clone(), given(fresh))
                .unwrap()
                .incarnation()
                .floor
        });
        floors.sort_unstable();
        assert!(
            floors.windows(2).all(|pair| pair[1] - pair[0] > LEASE),
            "{floors:?}"
        );
    }
}
