//! Test helpers that write to, sync and restart a production replica on an in-memory store.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use redynamo::base::id::{ActorId, ClusterId, Db, Partition, Region};
use redynamo::base::rng::Rng;
use redynamo::causality::context::{ContextKey, ContextSigner};
use redynamo::causality::expiry::Deadline;
use redynamo::causality::{Cell, Clock, Dot};
use redynamo::cluster::FEATURES;
use redynamo::model::{Delta, Draft, Fault, RowKey, Ttl};
use redynamo::peer::{Request, Response, SyncRequest};
use redynamo::replica::{
    AntiEntropyPullGuard, Applied, Commit, ComparisonAction, LeafRows, Options, RangeComparison,
    RangeDifferences, RangeHashes, RegionSyncSnapshot, Replica,
};
use redynamo::ring::Partitions;
use redynamo::storage::tree::{LEAVES, LEAVES_PER_BRANCH};
use redynamo::storage::{MemoryStore, SyncPolicy};

use super::seeds::Outcome;

/// The maximum bytes of rows in one sync message.
const PAGE: usize = 128 << 10;

/// The single region (database and partition) that these tests use.
pub const REGION: Region = Region {
    db: Db(0),
    partition: Partition(0),
};

/// A machine with a disk, and the replica that runs on it.
pub struct Machine {
    pub store: Arc<MemoryStore>,
    pub replica: Arc<Replica>,
    opened: u64,
    name: u64,
}

impl Machine {
    /// Creates an empty machine whose first actor id is `name`.
    pub fn new(name: u64) -> Machine {
        let store = Arc::new(MemoryStore::new());
        Machine {
            replica: Arc::new(open(&store, name)),
            store,
            opened: 0,
            name,
        }
    }

    pub fn some(count: u64) -> Vec<Machine> {
        (1..=count).map(Machine::new).collect()
    }

    /// Simulates a process restart, which keeps all committed data.
    pub fn restart(&mut self) {
        self.reopen(false);
        self.replica.identity().confirm_actor();
    }

    /// Reopens the replica from its store. `returning` means that the cluster already knows this node.
    pub fn reopen(&mut self, returning: bool) {
        let fresh = self.fresh_actor();
        self.replica = Arc::new(open_as(&self.store, fresh.0, returning));
    }

    /// Stops the replica cleanly and opens it again.
    pub fn stop_and_start(&mut self) {
        self.replica.checkpoints().write().unwrap();
        self.commit();
        self.replica.record_clean_shutdown().unwrap();
        self.restart();
    }

    /// Returns an unused actor id.
    pub fn fresh_actor(&mut self) -> ActorId {
        self.opened += 1;
        ActorId(self.name * 1_000_000 + self.opened)
    }

    /// Writes all pending changes to the store.
    pub fn commit(&self) {
        self.replica.committer().commit_pending();
    }

    /// Runs and commits a command. Returns its result and the delta for the other replicas.
    pub fn run<T>(
        &self,
        command: impl FnOnce(&mut Draft) -> Result<T, Fault>,
    ) -> Result<(T, Option<Told>), Fault> {
        self.told(self.replica.update(
            REGION,
            0,
            command,
            Some(|delta, conditional| Told { delta, conditional }),
        ))
    }

    /// Like `run`, after withdrawing an earlier attempt.
    pub fn run_again<T>(
        &self,
        attempt: &Delta,
        command: impl FnOnce(&mut Draft) -> Result<T, Fault>,
    ) -> Result<(T, Option<Told>), Fault> {
        let tell = Some(|delta, conditional| Told { delta, conditional });
        self.told(self.replica.retry_update(REGION, 0, attempt, command, tell))
    }

    fn told<T>(
        &self,
        done: Result<(T, Option<Commit<Told>>), Fault>,
    ) -> Result<(T, Option<Told>), Fault> {
        let (answer, commit) = done?;
        self.commit();
        Ok((answer, commit.and_then(|commit| commit.replicated)))
    }

    pub fn set(&self, key: u8, value: &str) -> Result<Told, Fault> {
        let (_, told) = self.run(|draft| set(draft, key, value))?;
        Ok(told.expect("a SET changes something"))
    }

    /// Deletes a key. Returns `None` if it does not exist.
    pub fn delete(&self, key: u8) -> Result<Option<Told>, Fault> {
        Ok(self.run(|draft| draft.remove(&[key]))?.1)
    }

    pub fn apply(&self, told: &Told) -> Result<Applied, Fault> {
        let applied = self.replica.apply(&told.delta, 0, told.conditional);
        self.commit();
        applied
    }

    pub fn dots(&self, key: u8) -> Vec<Dot> {
        self.replica
            .reader()
            .read_cell(REGION, &row(key))
            .unwrap()
            .dots()
            .collect()
    }

    /// Returns the dots of all live versions of the keys `0..keys`.
    pub fn live(&self, keys: u8) -> BTreeSet<Dot> {
        (0..keys).flat_map(|key| self.dots(key)).collect()
    }

    pub fn clock(&self) -> Clock {
        self.replica
            .anti_entropy()
            .snapshot(REGION)
            .unwrap()
            .0
            .clock
    }

    /// Pulls the whole region from a peer at once.
    pub fn sync_from(&self, peer: &Machine) -> Result<(), Fault> {
        self.sync_counted(peer).map(drop)
    }

    /// Like `sync_from`, and returns the traffic that it took.
    pub fn sync_counted(&self, peer: &Machine) -> Result<Traffic, Fault> {
        let mut sync = Sync {
            page: PAGE,
            ..Sync::begin(self, peer)?
        };
        while sync.step(self, peer)? {}
        self.commit();
        Ok(sync.traffic)
    }

    /// Reconciles a key with a peer in both directions, as a quorum read does.
    pub fn hear(&self, key: u8, peer: &Machine) -> Result<(), Fault> {
        let answer =
            peer.replica
                .anti_entropy()
                .compare_dots(REGION, &row(key), &self.dots(key))?;
        let heard = Delta::of_row(REGION, row(key), answer.change.clone());
        self.replica.apply(&heard, 0, false)?;
        let reply = Delta::of_row(
            REGION,
            row(key),
            self.replica
                .anti_entropy()
                .row_change_missing_at_peer(REGION, &row(key), &answer)?,
        );
        peer.replica.apply(&reply, 0, false)?;
        self.commit();
        peer.commit();
        Ok(())
    }
}

/// A delta as it is sent to other replicas.
#[derive(Debug, Clone)]
pub struct Told {
    pub delta: Delta,
    pub conditional: bool,
}

impl Told {
    /// Returns the dots of the new versions.
    pub fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.delta
            .rows
            .iter()
            .flat_map(|(_, change)| change.new.iter().map(|version| version.dot))
    }

    /// Returns the dots of the versions that the delta replaces.
    pub fn superseded(&self) -> impl Iterator<Item = Dot> + '_ {
        self.delta
            .rows
            .iter()
            .flat_map(|(_, change)| change.superseded.iter().copied())
    }
}

/// The test oracle, which tracks the versions that must be live.
#[derive(Default)]
pub struct Ghost {
    made: BTreeSet<Dot>,
    gone: BTreeSet<Dot>,
}

impl Ghost {
    /// Records a write. Fails if a dot is issued twice.
    pub fn note(&mut self, told: &Told) -> Outcome {
        self.gone.extend(told.superseded());
        if told.dots().all(|dot| self.made.insert(dot)) {
            Ok(())
        } else {
            Err("dot given twice")
        }
    }

    /// Checks that `live` contains exactly the versions that were never superseded.
    pub fn judge(&self, live: &BTreeSet<Dot>) -> Outcome {
        let wanted: BTreeSet<Dot> = self.made.difference(&self.gone).copied().collect();
        if !wanted.is_subset(live) {
            Err("lost")
        } else if !live.is_subset(&wanted) {
            Err("resurrected")
        } else {
            Ok(())
        }
    }
}

/// Turns an unexpected replica error into a test failure.
pub fn refused(_: Fault) -> &'static str {
    "refused"
}

/// A fault injected into the rows that a sync transfers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// One row is dropped in transit.
    Skipped,
    /// A page of rows is delivered twice.
    Twice,
    /// A page of rows is truncated, and the rest is never requested.
    CutOff,
    /// Two rows have their contents swapped.
    Misplaced,
    /// An existing row is reported as absent.
    TakenForGone,
}

/// A sync that advances one request at a time, while both replicas may change.
pub struct Sync {
    peer: Arc<RegionSyncSnapshot>,
    pulling: AntiEntropyPullGuard,
    /// The Merkle leaves that differed when the sync began, with the peer's hashes.
    differed: Vec<(u16, u128)>,
    /// Whether the sync verifies that all rows have arrived before it joins the peer's clock.
    pub checks: bool,
    /// The fault to inject at random, if any.
    pub flaw: Option<(Flaw, Rng)>,
    mine: u64,
    comparison: RangeComparison,
    /// The maximum bytes of rows in one response.
    pub page: usize,
    /// Deliberate bug: the sync continues after either replica has dropped its data.
    pub blind: bool,
    /// Deliberate bug: some differing key ranges are treated as equal.
    pub skips: bool,
    pub traffic: Traffic,
}

/// Statistics on the messages of one sync.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Traffic {
    pub questions: usize,
    /// The size of the largest request, in bytes.
    pub longest: usize,
    /// The total size of requests and responses, excluding rows.
    pub bytes: usize,
    /// Rows that were sent.
    pub rows: usize,
    /// The most bytes of rows in a single response.
    pub largest: usize,
    /// Rows that the peer read.
    pub read: usize,
}

impl Sync {
    pub fn begin(me: &Machine, peer: &Machine) -> Result<Sync, Fault> {
        let mine = me.replica.anti_entropy().region_incarnation(REGION);
        let (snapshot, _) = peer.replica.anti_entropy().snapshot(REGION)?;
        peer.commit();
        let leaves_of = |machine: &Machine| -> Vec<u128> {
            (0..LEAVES / LEAVES_PER_BRANCH)
                .flat_map(|branch| machine.replica.anti_entropy().leaf_hashes(REGION, branch))
                .collect()
        };
        let (theirs, ours) = (leaves_of(peer), leaves_of(me));
        let differs = |at: &usize| theirs.get(*at).unwrap_or(&0) != ours.get(*at).unwrap_or(&0);
        let differed = (0..LEAVES)
            .filter(differs)
            .map(|leaf| (leaf as u16, *theirs.get(leaf).unwrap_or(&0)));
        let differed: Vec<(u16, u128)> = differed.collect();
        let key_ranges = differed
            .iter()
            .map(|(leaf, _)| me.replica.anti_entropy().key_range_of_leaf(REGION, *leaf));
        let comparison = RangeComparison::from_ranges(key_ranges);
        let peer = Arc::new(snapshot);
        let pulling = me.replica.begin_pull(REGION, &peer);
        Ok(Sync {
            peer,
            pulling,
            differed,
            checks: false,
            flaw: None,
            mine,
            comparison,
            page: 1,
            blind: false,
            skips: false,
            traffic: Traffic::default(),
        })
    }

    /// Sends one request and merges its rows, or joins the clocks at the end. Returns whether work remains.
    pub fn step(&mut self, me: &Machine, peer: &Machine) -> Result<bool, Fault> {
        peer.commit();
        me.commit();
        let rows = match self
            .comparison
            .next_action(&me.replica, REGION, &self.peer)?
        {
            ComparisonAction::Ask(key_ranges) => {
                let mut found =
                    peer.replica
                        .anti_entropy()
                        .compare_ranges(REGION, &key_ranges, self.page)?;
                if found.incarnation != self.peer.incarnation && !self.blind {
                    return Ok(false);
                }
                if self.skips {
                    found.differing.pop();
                }
                self.count(key_ranges, &found);
                if let Some((Flaw::CutOff, rng)) = &mut self.flaw
                    && rng.chance(0.3)
                {
                    found.rows.truncate(found.rows.len() / 2);
                    found.reached = None;
                }
                self.comparison
                    .advance_and_get_rows_to_merge(found)
                    .expect("each page is about something")
            }
            ComparisonAction::Merge(rows) => rows,
            ComparisonAction::Done if self.checks && !self.has_all(me, peer)? => return Ok(false),
            ComparisonAction::Done => {
                let theirs = if self.blind {
                    self.peer.incarnation
                } else {
                    peer.replica.anti_entropy().region_incarnation(REGION)
                };
                let mine = if self.blind {
                    me.replica.anti_entropy().region_incarnation(REGION)
                } else {
                    self.mine
                };
                // The deliberately wrong variants also mark the sync as verified, so that their tests reach the data loss.
                self.pulling.mark_verified();
                if self.blind {
                    // Bypass `merge_peer_clock`, which asserts that the sync was verified: a restart clears that state.
                    me.replica
                        .anti_entropy()
                        .merge_backup_clock(REGION, &self.peer, mine)?;
                } else {
                    me.replica
                        .anti_entropy()
                        .merge_peer_clock(REGION, &self.peer, mine, theirs)?;
                }
                me.commit();
                return Ok(false);
            }
        };
        let rows = self.harm(me, rows);
        me.replica
            .anti_entropy()
            .merge_rows(REGION, &rows, self.peer.known_dots())?;
        me.commit();
        Ok(true)
    }

    /// Injects the configured fault into a page of rows.
    fn harm(&mut self, me: &Machine, mut rows: LeafRows) -> LeafRows {
        let Some((flaw, rng)) = self.flaw.as_mut().filter(|_| !rows.is_empty()) else {
            return rows;
        };
        let at = rng.below(rows.len() as u64) as usize;
        match flaw {
            _ if rng.chance(0.5) => {}
            Flaw::Skipped => drop(rows.remove(at)),
            Flaw::Twice => drop(me.replica.anti_entropy().merge_rows(
                REGION,
                &rows,
                self.peer.known_dots(),
            )),
            Flaw::Misplaced if at > 0 => {
                let (one, other) = rows.split_at_mut(at);
                std::mem::swap(&mut one[at - 1].1, &mut other[0].1);
            }
            Flaw::TakenForGone => rows[at].1 = Cell::default(),
            Flaw::Misplaced | Flaw::CutOff => {}
        }
        rows
    }

    /// Returns whether all rows have arrived, and fetches any that are missing.
    fn has_all(&self, me: &Machine, peer: &Machine) -> Result<bool, Fault> {
        let due = self.pulling.dots_to_verify();
        let leaves = me
            .replica
            .anti_entropy()
            .differing_leaves(REGION, &self.differed);
        let mut missing = Vec::new();
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let held = peer
                .replica
                .anti_entropy()
                .list_versions_with_dots(REGION, &leaves, &from, &due)?;
            missing.extend(self.pulling.missing_rows(&held.rows)?);
            next = held.next;
        }
        for row in &missing {
            self.pulling.restore_versions(
                row,
                &peer
                    .replica
                    .anti_entropy()
                    .compare_dots(REGION, row, &[])?
                    .change
                    .new,
            )?;
        }
        me.commit();
        Ok(missing.is_empty())
    }

    fn count(&mut self, key_ranges: Vec<RangeHashes>, found: &RangeDifferences) {
        let mut asked = BytesMut::new();
        let mut answered = BytesMut::new();
        self.traffic.read += key_ranges.iter().map(RangeHashes::row_count).sum::<usize>();
        Request::Sync(SyncRequest::Compare {
            region: REGION,
            key_ranges,
            catch_up: false,
        })
        .put(FEATURES, &mut asked);
        Response::Compared(RangeDifferences {
            rows: Vec::new(),
            ..found.clone()
        })
        .put(&mut answered);
        self.traffic.questions += 1;
        self.traffic.longest = self.traffic.longest.max(asked.len());
        self.traffic.bytes += asked.len() + answered.len();
        self.traffic.rows += found.rows.len();
        self.traffic.largest = self.traffic.largest.max(found.row_and_byte_counts().1);
    }
}

/// Syncs all pairs of replicas, checks that they are equal, and returns the live dots.
pub fn converge(machines: &[Machine], keys: u8) -> Result<BTreeSet<Dot>, &'static str> {
    for _ in 0..3 {
        for me in machines {
            for peer in machines.iter().filter(|peer| !std::ptr::eq(*peer, me)) {
                me.sync_from(peer).map_err(refused)?;
            }
        }
    }
    let live: Vec<_> = machines.iter().map(|machine| machine.live(keys)).collect();
    if live.windows(2).any(|pair| pair[0] != pair[1]) {
        Err("diverged")
    } else {
        Ok(live[0].clone())
    }
}

pub fn set(draft: &mut Draft, key: u8, value: &str) -> Result<(), Fault> {
    draft.set(
        &[key],
        Bytes::copy_from_slice(value.as_bytes()),
        Ttl::Set(Deadline::Never),
    )
}

pub fn row(key: u8) -> Bytes {
    RowKey::head(REGION.db, &[key])
}

/// Opens a single-region replica on `store`.
pub fn open(store: &Arc<MemoryStore>, fresh: u64) -> Replica {
    open_as(store, fresh, false)
}

fn open_as(store: &Arc<MemoryStore>, fresh: u64, returning: bool) -> Replica {
    let options = Options {
        databases: 1,
        partitions: Partitions::new(1).unwrap(),
        cache_bytes: 1 << 16,
        sealer: ContextSigner {
            cluster: ClusterId(7),
            key: ContextKey::derive(b"secret"),
        },
        hash_seed: 1,
        fresh_actor: ActorId(fresh),
        returning,
        max_skew_ms: 500,
        text_sizes: Default::default(),
        sync: SyncPolicy::EverySec,
    };
    redynamo::base::invariant::start_checking();
    Replica::open(store.clone(), options).unwrap()
}
