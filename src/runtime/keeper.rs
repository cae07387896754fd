//! Watches the node's store for failures and low disk space. After a failure it reopens the store
//! and replaces the node.
//!
//! ```text
//! well ── a write or sync fails, or one hangs ──▶ sick: writes fail at once, reads go on, out of the quorums
//!   ▲                                                  │ a probe is written and synced, there is room
//!   └── peers and clients get the new node ◀── close, open, scan
//! ```
//!
//! A reopened store has all acknowledged writes, and may have those that were in flight. So the
//! node returns as after a kill: it issues dots above its old lease, and catches up before it
//! coordinates. Low disk space is no failure: it only restricts writes until space is free. A
//! failure that cannot be repaired ends the process, for a supervisor to restart.
//!
//! Client connections and peer links survive the swap. If the reopened store ends before the last commit, as the number
//! of its last note shows, the disk has dropped writes and rule 6 (amnesia) applies.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::closable::ClosableStore;
use super::disk_probe::{Questions, probe};
use super::env::{TokioEnv, random, wall_ms};
use super::links::Links;
use super::watch::{DiskNeeds, mb};
use super::{StartError, node_options, open_replica, open_store, start_committing};
use crate::base::id::ActorId;
use crate::base::timeouts::server::{DISK_PROBE_TIMEOUT, DISK_SPACE_TIMEOUT, STORE_CLOSE_TIMEOUT};
use crate::cluster::Membership;
use crate::config::{Config, Settings};
use crate::metrics;
use crate::node::{CurrentNode, DiskFigures, Node};
use crate::replica::{Intake, Replica};
use crate::server::{DiskSpace, Server};
use crate::storage::capacity::DiskCapacity;
use crate::storage::{Committer, Store, StoreError, StoreUsage};

/// How often to look.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often while little room is left: a fast writer uses up a small reserve between two usual looks.
const SHORT_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How long others have to learn that this node leaves the quorums.
const NOTICE: Duration = Duration::from_millis(100);
/// How often it is said that lines were left out of the log.
const MENTION: Duration = Duration::from_secs(10);
/// Pauses between probes of a sick disk: at first; at most, when it fails again and again.
const PROBE_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// After this long without a failure, the next one does not count as repeated.
const WELL: Duration = Duration::from_secs(60);
/// How often a store that does not open is tried.
const TRIES: u32 = 5;

/// A store that is open, and the threads that write to it.
pub struct OpenStore {
    /// The store.
    pub store: Arc<ClosableStore>,
    /// The committer's threads.
    pub committing: Vec<JoinHandle<()>>,
}

/// Why a node is kept no longer.
pub enum Ended {
    /// It is no member any more.
    Dismissed(String),
    /// This process cannot recover its store.
    Lost(StartError),
}

/// The free disk space, and how much is required.
struct Left {
    room: DiskCapacity,
    needs: DiskNeeds,
}

/// Watches the store, and reopens it after a failure.
pub struct Keeper {
    settings: Arc<Settings>,
    server: Arc<Server>,
    current: CurrentNode,
    env: Arc<TokioEnv>,
    links: Arc<Links>,
    open: OpenStore,
    recovered: Option<Instant>,
    room: Questions<std::io::Result<(DiskCapacity, StoreUsage)>>,
    probes: Questions<std::io::Result<()>>,
    intake: Intake,
    intake_since: Instant,
    room_is_tight: bool,
    pause: Duration,
    /// Lines that had been left out of the log when that was last said.
    left_out: u64,
}

impl Keeper {
    /// A keeper of the server's node, whose open store is `open`.
    pub fn new(
        server: Arc<Server>,
        env: Arc<TokioEnv>,
        links: Arc<Links>,
        open: OpenStore,
    ) -> Keeper {
        Keeper {
            settings: server.settings().clone(),
            current: server.current().clone(),
            server,
            env,
            links,
            open,
            recovered: None,
            room: Questions::default(),
            probes: Questions::default(),
            intake: Intake::All,
            intake_since: Instant::now(),
            room_is_tight: false,
            pause: PROBE_PAUSE.0,
            left_out: 0,
        }
    }

    /// Keeps the node until it cannot be kept.
    pub async fn run(&mut self) -> Ended {
        let mut mentioned = Instant::now();
        loop {
            let node = self.current.get();
            let closely =
                self.room_is_tight && matches!(self.intake, Intake::All | Intake::Leaving);
            tokio::select! {
                biased;
                why = node.members.dismissed() => return Ended::Dismissed(why),
                () = sleep(if closely { SHORT_CHECK_INTERVAL } else { CHECK_INTERVAL }) => drop(node),
            }
            self.check_disk_space().await;
            if mentioned.elapsed() >= MENTION {
                mentioned = Instant::now();
                self.mention_what_was_left_out();
            }
            let failure = self.committer().failed();
            if let Some(failure) = failure
                && let Err(error) = self.recover(&failure).await
            {
                tracing::error!("{error}");
                return Ended::Lost(error);
            }
        }
    }

    fn mention_what_was_left_out(&mut self) {
        let count = metrics::LOG_LINES_LEFT_OUT.get();
        let more = count.saturating_sub(std::mem::replace(&mut self.left_out, count));
        if more > 0 {
            tracing::info!(
                "{more} lines were left out of this log, since there were too many of their kind"
            );
        }
    }

    /// Returns the store that is open now.
    pub fn into_store(self) -> OpenStore {
        self.open
    }

    fn committer(&self) -> Committer {
        self.current.get().replica().committer().clone()
    }

    /// Takes in less when room runs out, and all again when there is some.
    async fn check_disk_space(&mut self) {
        let Some(Left { room, needs }) = self.room().await else {
            return;
        };
        self.room_is_tight = needs.is_tight(room.free);
        let may_wait = self.intake_since.elapsed() < NOTICE && !needs.is_urgent(room.free);
        let next = match (self.intake, needs.intake(room.free, self.intake)) {
            // Others learn first: what they coordinate then is not refused here.
            (Intake::All, Intake::Removals) => Intake::Leaving,
            (Intake::Leaving, Intake::Removals) if may_wait => Intake::Leaving,
            (_, next) => next,
        };
        if next == Intake::All && self.intake == next {
            return;
        }
        let (node, why) = (self.current.get(), needs.complaint(room.free));
        // Also when nothing else has changed: what counts may have.
        node.replica().intake().set(next, why.clone());
        if next == self.intake {
            return;
        }
        match next {
            Intake::All => tracing::info!(
                "There is room on the disk again: {} are free",
                mb(room.free)
            ),
            Intake::Leaving => tracing::warn!("This node leaves the quorums: {why}"),
            Intake::Removals => tracing::warn!("Nothing but deletions is taken in: {why}"),
            Intake::Nothing => tracing::warn!("No changes are taken in: {why}"),
        }
        (self.intake, self.intake_since) = (next, Instant::now());
        if next == Intake::All {
            node.catch_up.catch_up_again();
        }
        notify_peers(node);
    }

    /// Opens the store again as soon as the disk takes writes.
    async fn recover(&mut self, failure: &StoreError) -> Result<(), StartError> {
        let (began, old) = (Instant::now(), self.current.get());
        tracing::error!("{failure}. Reads go on; it is opened again when the disk takes writes");
        let again = self
            .recovered
            .is_some_and(|recovered| recovered.elapsed() < WELL);
        self.pause = if again {
            (self.pause * 2).min(PROBE_PAUSE.1)
        } else {
            PROBE_PAUSE.0
        };
        old.replica().committer().stop();
        notify_peers(old.clone());
        sleep(self.pause).await;
        self.until_the_disk_writes().await?;
        old.stop();
        self.close().await?;
        let mut tries = 0;
        let node = loop {
            match self.open_again(&old).await {
                Ok(node) => break node,
                Err(error) if tries == TRIES => return Err(error),
                Err(error) => tracing::warn!("The store does not open: {error}"),
            }
            tries += 1;
            sleep(PROBE_PAUSE.0).await;
        };
        drop(old);
        self.introduce(node).await;
        self.recovered = Some(Instant::now());
        self.intake = Intake::All;
        metrics::STORE_RECOVERIES.increment();
        tracing::info!(
            "The store takes writes again, {:.1} s after it failed",
            began.elapsed().as_secs_f64()
        );
        Ok(())
    }

    /// Waits until nobody writes any more, the disk takes writes and there is room.
    async fn until_the_disk_writes(&mut self) -> Result<(), StartError> {
        let began = Instant::now();
        loop {
            let left = self.open.committing.iter().all(JoinHandle::is_finished);
            if !left && began.elapsed() > STORE_CLOSE_TIMEOUT {
                return Err(self.lost("a write to it does not return"));
            }
            let dir = self.dir();
            let writes = self
                .probes
                .ask(DISK_PROBE_TIMEOUT, move || probe(&dir))
                .await;
            // Room for deletions is enough: they make more.
            let has_room = self.room().await.is_some_and(|Left { room, needs }| {
                needs.intake(room.free, Intake::Nothing) != Intake::Nothing
            });
            match writes {
                Some(Ok(())) if left && has_room => return Ok(()),
                Some(Err(error)) => tracing::debug!(%error, "the disk takes no writes"),
                _ => tracing::debug!(left, has_room, "the disk is not well yet"),
            }
            sleep(PROBE_PAUSE.0).await;
        }
    }

    async fn close(&self) -> Result<(), StartError> {
        let store = self.open.store.clone();
        let closing = tokio::task::spawn_blocking(move || store.close(STORE_CLOSE_TIMEOUT));
        match timeout(STORE_CLOSE_TIMEOUT * 2, closing).await {
            Ok(Ok(true)) => Ok(()),
            _ => Err(self.lost("it cannot be closed")),
        }
    }

    /// Opens the store again and makes a node over it: `old`, as if it had been killed and started.
    async fn open_again(&mut self, old: &Node) -> Result<Arc<Node>, StartError> {
        let (config, mut membership) = (self.settings.config(), old.membership());
        let mut last_incarnation = 0;
        if let Some(me) = membership.members.get_mut(&old.me) {
            last_incarnation = me.incarnation;
            me.incarnation = wall_ms().max(last_incarnation.saturating_add(1));
        }
        let members = membership.clone();
        let (opening, committed) = (config.clone(), old.replica().committer().committed_batch());
        let opened = tokio::task::spawn_blocking(move || open(&opening, &members, committed)).await;
        let (replica, open) = opened.map_err(StartError::because)??;
        self.open = open;
        let node = Node::new(
            self.env.clone(),
            replica,
            membership,
            old.me,
            node_options(&config),
        );
        node.members.remembers(last_incarnation);
        Ok(node)
    }

    /// Tells `node` which peers are connected, and makes it the current node.
    async fn introduce(&self, node: Arc<Node>) {
        node.members.keep_membership();
        node.start();
        self.links.introduce(&node);
        node.gossip.ping_all().await;
        self.server.switch_to(node);
    }

    async fn room(&mut self) -> Option<Left> {
        let (dir, store) = (self.dir(), self.open.store.clone());
        let measure = move || Ok((DiskCapacity::at(&dir)?, store.usage()));
        let (room, usage) = self.room.ask(DISK_SPACE_TIMEOUT, measure).await?.ok()?;
        let needs = DiskNeeds::of(self.settings.config().disk_free_min, room.size, &usage);
        self.server.note_disk(DiskSpace {
            free: room.free,
            size: room.size,
            least: needs.all(),
        });
        if !self.server.is_starting() {
            self.current.get().evictor.note_disk(DiskFigures {
                size: room.size,
                free: room.free,
                stored: usage.disk_bytes,
                reserve: needs.to_resume(),
                is_compacting: usage.compactions_running + usage.flushes_pending > 0,
            });
        }
        // A running merge counts twice: in the room that it has taken, and in the room that it needs. A cache lives near
        // its reserve, and would refuse writes at each merge. Its writers wait for that room instead.
        let evicts = self.settings.config().eviction.policy.is_some();
        let needs = if evicts && self.intake == Intake::All && usage.compactions_running > 0 {
            needs.without_merge()
        } else {
            needs
        };
        Some(Left { room, needs })
    }

    fn dir(&self) -> PathBuf {
        self.settings.config().dir.clone()
    }

    fn lost(&self, why: &str) -> StartError {
        StartError(format!(
            "The store in {} cannot be recovered by this process: {why}",
            self.dir().display()
        ))
    }
}

/// Reopens a store to which `committed` batches with clock notes had been written.
fn open(
    config: &Config,
    membership: &Membership,
    committed: u64,
) -> Result<(Arc<Replica>, OpenStore), StartError> {
    let store = open_store(config)?;
    let opened = open_replica(config, store.clone(), membership, false).and_then(|replica| {
        if replica.committer().current_batch() < committed {
            // A disk that fails to sync may drop what it was given before.
            tracing::error!("The store has lost what was committed: this node counts again when others have told it");
            replica.identity().take_actor(ActorId(random()), true).map_err(StartError::because)?;
        }
        let committing = start_committing(replica.committer())?;
        Ok((Arc::new(replica), committing))
    });
    match opened {
        Ok((replica, committing)) => Ok((replica, OpenStore { store, committing })),
        Err(error) => {
            store.close(STORE_CLOSE_TIMEOUT);
            Err(error)
        }
    }
}

/// Tells all peers this node's state without waiting for the next ping.
fn notify_peers(node: Arc<Node>) {
    tokio::spawn(async move { node.gossip.ping_all().await });
}
