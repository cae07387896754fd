//! The connected clients: their registry, which `CLIENT LIST` and `CLIENT KILL` use, their subscriptions ([`pubsub`]) and
//! invalidations ([`mailbox`]), and what applies to them all ([`batching`], [`pause`], [`hangs`], [`rename`]).

pub(crate) mod batching;
pub(crate) mod follower_lag;
pub(crate) mod hangs;
pub(crate) mod ids;
pub(crate) mod mailbox;
pub(crate) mod pause;
pub(crate) mod pubsub;
pub(crate) mod rename;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use dashmap::DashMap;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

use self::follower_lag::FollowerProgress;
use self::mailbox::Mailbox;
use redynamo_base::memory::{Budget, HEADROOM, STEP, Turnstile, max_clients};
use redynamo_base::timeouts::server::{BUFFER_IDLE_TIMEOUT, CROWDED_BATCH_HOLD, LARGE_BATCH_HOLD};
use redynamo_commands::core::facts::ClientFacts;
use redynamo_commands::{Session, Spec};
use redynamo_config::{Config, OutputLimit};

/// Connections use smaller buffers when `maxmemory` divided by the number of clients is below this size, which is eight times a
/// busy client's buffers.
const CROWDED_BYTES: usize = 512 << 10;
/// This many clients are admitted even without free memory, so that an operator can connect.
const ALWAYS_ADMITTED: usize = 128;

pub struct Clients {
    entries: DashMap<u64, Arc<Client>>,
    /// The number of clients, cached because every batch reads it under `maxmemory` and `DashMap::len` locks all shards.
    count: AtomicUsize,
    last: AtomicU64,
    /// Limits how many connections process large batches of requests at once, when `maxmemory` is set.
    large_batches: Turnstile,
    /// Limits how many connections process small batches of requests at once, when `maxmemory` is too low to serve all clients
    /// together.
    crowd: Turnstile,
    /// Counts the bytes of pending requests and unread replies, for connections with large buffers.
    buffers: Arc<Budget>,
    /// Set by the first [`Clients::changes`]. Before that, connections do not touch `changed`.
    is_watched: AtomicBool,
    changed: Notify,
    is_stopping: AtomicBool,
}

/// Lets `CLIENT UNBLOCK` end a connection's blocking command.
pub(crate) struct Unblock {
    /// Sending true ends the wait with an error, and false ends it like a timeout.
    pub(crate) wake: oneshot::Sender<bool>,
    /// Closes once the command has ended.
    pub(crate) ended: watch::Receiver<()>,
}

/// The state of a connection that is shared with other tasks.
pub(crate) struct Client {
    is_killed: AtomicBool,
    /// Whether the connection is to close once it has answered the commands that it has started.
    pub(crate) is_dismissed: AtomicBool,
    /// Whether the connection is to ask its client to move to another node.
    pub(crate) must_move: AtomicBool,
    /// When the connection was accepted.
    pub(crate) since: Instant,
    /// Whether the client is waiting for a `CLIENT PAUSE` to end.
    pub(crate) paused: AtomicBool,
    /// Whether the client has sent nothing for a while.
    pub(crate) is_idle: AtomicBool,
    pub(crate) waker: OnceLock<Waker>,
    /// Invalidations that wait to be written.
    pub(crate) mailbox: Mailbox,
    /// A snapshot of the connection for `CLIENT LIST`, updated after each batch of requests.
    pub(crate) state: Mutex<ClientState>,
}

impl Client {
    /// Has the connection check whether it has anything to do.
    pub(crate) fn wake(&self) {
        self.waker.get().inspect(|waker| waker.wake_by_ref());
    }

    /// Closes the connection without sending its replies.
    pub(crate) fn kill(&self) {
        self.signal(&self.is_killed);
    }

    #[inline]
    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::SeqCst)
    }

    pub(crate) fn dismiss(&self) {
        self.signal(&self.is_dismissed);
    }

    pub(crate) fn ask_to_move(&self) {
        self.signal(&self.must_move);
    }

    fn signal(&self, flag: &AtomicBool) {
        flag.store(true, Ordering::SeqCst);
        self.wake();
    }
}

/// A snapshot of a connection after its last batch of requests.
pub(crate) struct ClientState {
    pub(crate) session: Session,
    /// When the last batch of requests ended.
    pub(crate) active: Instant,
    /// The most recent command.
    pub(crate) last: Option<&'static Spec>,
    /// The bytes of incomplete requests.
    pub(crate) query_buffer: usize,
    /// The bytes of replies that the client has not read.
    pub(crate) output: usize,
    /// The peak size of the output buffer, in bytes.
    pub(crate) output_peak: usize,
    /// Set while the client is blocked.
    pub(crate) unblock: Option<Unblock>,
    /// The replication progress, if the client is a Redis replica.
    pub(crate) progress: Option<Box<FollowerProgress>>,
    /// Whether the node was the master when the client asked `sentinel-data-port` for its role; `None` if it has not asked.
    pub(crate) asked_at_master: Option<bool>,
}

/// Tracks how long a client's output buffer has exceeded its soft limit.
#[derive(Debug, Default)]
pub(crate) struct Unread {
    over_since: Option<Instant>,
}

impl Unread {
    /// Returns whether a client with `bytes` of unread output must be disconnected.
    pub(crate) fn is_too_much(&mut self, bytes: u64, limit: &OutputLimit) -> bool {
        let over = |most: u64| most > 0 && bytes >= most;
        if !over(limit.soft) {
            self.over_since = None;
            return over(limit.hard);
        }
        // The first check that finds the output above the soft limit only starts the timer, even if the allowed time is zero,
        // because the client may still be reading its replies.
        let since = self
            .over_since
            .replace(self.over_since.unwrap_or_else(Instant::now));
        over(limit.hard) || since.is_some_and(|since| since.elapsed() > limit.soft_for)
    }
}

impl Default for Clients {
    fn default() -> Clients {
        Clients {
            entries: DashMap::default(),
            count: AtomicUsize::new(0),
            last: AtomicU64::new(0),
            large_batches: Turnstile::new(LARGE_BATCH_HOLD),
            crowd: Turnstile::new(CROWDED_BATCH_HOLD),
            buffers: Arc::default(),
            is_watched: AtomicBool::new(false),
            changed: Notify::new(),
            is_stopping: AtomicBool::new(false),
        }
    }
}

impl Clients {
    pub(crate) fn buffers(&self) -> &Arc<Budget> {
        &self.buffers
    }

    /// Runs a client's batch of requests, `bytes` in size, once the concurrency limit admits it. Large and small batches have
    /// separate limits.
    pub(crate) async fn throttle<T>(&self, bytes: usize, batch: impl Future<Output = T>) -> T {
        if bytes >= STEP {
            self.large_batches.pass_bytes(bytes, batch).await
        } else {
            self.crowd.pass(batch).await
        }
    }

    /// Returns whether there are too many clients for all to keep normal-sized buffers under `maxmemory`.
    #[inline]
    pub(crate) fn is_crowded(&self) -> bool {
        self.len() > HEADROOM.limit() / CROWDED_BYTES
    }

    /// Returns whether connections should keep their buffers small, because `maxmemory` is nearly reached or is low for the
    /// number of clients.
    #[inline]
    pub(crate) fn must_be_frugal(&self) -> bool {
        HEADROOM.is_limited() && (self.is_crowded() || HEADROOM.is_tight())
    }

    /// Returns the current maximum number of clients. While memory is exhausted, a new client is admitted only if fewer than
    /// [`ALWAYS_ADMITTED`] are connected.
    pub fn limit(&self, config: &Config) -> usize {
        let most = max_clients(config.maxmemory, config.maxclients);
        if HEADROOM.is_exhausted() {
            most.min(self.len().max(ALWAYS_ADMITTED))
        } else {
            most
        }
    }

    /// Wakes the connections that have become idle, so that they free their buffers. A timer for each read would cost more.
    pub(crate) fn wake_idle(&self) {
        for client in &self.entries {
            if !client.is_idle.load(Ordering::Relaxed)
                && client.state.lock().active.elapsed() >= BUFFER_IDLE_TIMEOUT
            {
                client.signal(&client.is_idle);
            }
        }
    }

    pub fn next_id(&self) -> u64 {
        self.last.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Registers a connection by its session's id.
    pub(crate) fn add(&self, session: Session) -> Arc<Client> {
        let (id, now) = (session.id, Instant::now());
        let state = ClientState {
            session,
            active: now,
            last: None,
            query_buffer: 0,
            output: 0,
            output_peak: 0,
            unblock: None,
            progress: None,
            asked_at_master: None,
        };
        let client = Arc::new(Client {
            is_killed: AtomicBool::new(false),
            is_dismissed: AtomicBool::new(false),
            must_move: AtomicBool::new(false),
            since: now,
            paused: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
            waker: OnceLock::new(),
            mailbox: Mailbox::default(),
            state: Mutex::new(state),
        });
        if self.entries.insert(id, client.clone()).is_none() {
            self.count.fetch_add(1, Ordering::Relaxed);
        }
        client
    }

    pub(crate) fn remove(&self, id: u64) {
        if self.entries.remove(&id).is_some() {
            self.count.fetch_sub(1, Ordering::Relaxed);
            self.note_change();
        }
    }

    /// Returns the event that is notified when a client disconnects, blocks or changes its session.
    pub(crate) fn changes(&self) -> &Notify {
        self.is_watched.store(true, Ordering::Relaxed);
        &self.changed
    }

    /// Notifies [`Clients::changes`]. Call it after locking the changed state: the lock orders the accesses to `is_watched`.
    #[inline]
    pub(crate) fn note_change(&self) {
        if self.is_watched.load(Ordering::Relaxed) {
            self.changed.notify_waiters();
        }
    }

    /// Makes every connection send the replies to the commands that it has started, and start no more.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        for client in self.all() {
            client.wake();
        }
    }

    #[inline]
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    /// Closes the connections with these ids. As in Redis, the next command no longer lists or counts them.
    pub(crate) fn kill(&self, ids: &[u64]) {
        for &id in ids {
            if let Some(client) = self.get(id) {
                client.kill();
                self.remove(id);
            }
        }
    }

    pub fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    pub(crate) fn get(&self, id: u64) -> Option<Arc<Client>> {
        self.entries.get(&id).map(|entry| entry.value().clone())
    }

    pub(crate) fn load(&self) -> ClientLoad {
        let mut load = ClientLoad::default();
        for client in self.all() {
            let state = client.state.lock();
            load.blocked += u64::from(is_blocked(&client, &state));
            load.max_input_buffer = load.max_input_buffer.max(state.query_buffer as u64);
            load.max_output_buffer = load.max_output_buffer.max(state.output_peak as u64);
            load.memory += total_memory(&state);
        }
        load
    }

    /// Returns all clients, ordered by id.
    pub(crate) fn all(&self) -> Vec<Arc<Client>> {
        let mut all: Vec<_> = self
            .entries
            .iter()
            .map(|entry| (*entry.key(), entry.value().clone()))
            .collect();
        all.sort_unstable_by_key(|(id, _)| *id);
        all.into_iter().map(|(_, client)| client).collect()
    }
}

/// The memory of a connection excluding its buffers: its session and registry entry.
pub(crate) const CONNECTION_BYTES: u64 = 2048;

/// The sums and maxima of [`client_facts`] over all clients.
#[derive(Default)]
pub(crate) struct ClientLoad {
    pub(crate) blocked: u64,
    pub(crate) max_input_buffer: u64,
    pub(crate) max_output_buffer: u64,
    pub(crate) memory: u64,
}

fn is_blocked(client: &Client, state: &ClientState) -> bool {
    state.unblock.is_some() || client.paused.load(Ordering::Relaxed)
}

fn total_memory(state: &ClientState) -> u64 {
    CONNECTION_BYTES
        .saturating_add(state.query_buffer as u64)
        .saturating_add(state.output_peak as u64)
}

/// Returns the state of a connection as of its last batch of requests.
pub(crate) fn client_facts(client: &Client) -> ClientFacts {
    let state = client.state.lock();
    let (query_buffer, output_buffer_peak) = (state.query_buffer as u64, state.output_peak as u64);
    ClientFacts {
        session: state.session.clone(),
        fd: -1,
        age_s: client.since.elapsed().as_secs(),
        idle_s: state.active.elapsed().as_secs(),
        query_buffer,
        output_buffer_peak,
        output_length: state.output as u64,
        total_memory: total_memory(&state),
        last_command: state.last.map(|spec| spec.full_name()).unwrap_or_default(),
        blocked: is_blocked(client, &state),
        ..ClientFacts::default()
    }
}
