//! The connected clients: a register that CLIENT LIST reads and CLIENT KILL acts on.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use dashmap::DashMap;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::follow::FollowerProgress;
use super::tracking::Mailbox;
use crate::base::timeouts::server::{BUFFER_IDLE_TIMEOUT, CROWDED_BATCH_HOLD, LARGE_BATCH_HOLD};
use crate::commands::{Session, Spec};
use crate::config::{Config, OutputLimit};
use crate::memory::{Budget, HEADROOM, STEP, Turnstile, max_clients};

/// Bytes of `maxmemory` for each client from which on they are a crowd: eight times the buffers that a busy one keeps.
const CROWDED_BYTES: usize = 512 << 10;
/// So many are let in although no memory is free: an operator has to get through.
const ALWAYS_ADMITTED: usize = 128;

/// All connections of a node.
pub struct Clients {
    entries: DashMap<u64, Arc<Client>>,
    /// Of the entries. Every batch asks for it under `maxmemory`, and the map would lock all its shards to answer.
    count: AtomicUsize,
    last: AtomicU64,
    /// Under `maxmemory`, batches with many bytes pass here.
    large_batches: Turnstile,
    /// In a crowd, all other batches pass here.
    crowd: Turnstile,
    /// Counts the requests that wait, and the replies that are unread, of the connections that have many.
    buffers: Arc<Budget>,
}

/// A connection as others see it.
pub struct Client {
    /// Notified to close the connection.
    pub kill: Notify,
    /// Notified to tell the client to move to another node.
    pub moving: Notify,
    /// When it was accepted.
    pub since: Instant,
    /// Whether it waits for the end of a CLIENT PAUSE.
    pub paused: AtomicBool,
    /// Whether it has sent nothing for a while.
    pub is_idle: AtomicBool,
    /// Wakes the task that serves it.
    pub task: OnceLock<Waker>,
    /// Invalidations that wait to be written.
    pub mailbox: Mailbox,
    /// What changes with each batch of requests.
    pub state: Mutex<ClientState>,
}

/// A connection after its last batch of requests.
pub struct ClientState {
    /// Its session.
    pub session: Session,
    /// When the batch was done.
    pub active: Instant,
    /// The last command of it.
    pub last: Option<&'static Spec>,
    /// Bytes of requests that are not whole yet.
    pub query_buffer: usize,
    /// Bytes of replies that the client had not taken.
    pub output: usize,
    /// The most of them so far, or the largest replies of one batch.
    pub output_peak: usize,
    /// Unblocks the client: with an error, or as if it had timed out.
    pub unblock: Option<oneshot::Sender<bool>>,
    /// How far it is, if it follows this node as a replica.
    pub progress: Option<Box<FollowerProgress>>,
}

/// How long a client has left more unread than the soft limit of its class.
#[derive(Debug, Default)]
pub struct Unread {
    over_since: Option<Instant>,
}

impl Unread {
    /// Whether a client is to be disconnected that leaves so many bytes unread now.
    pub fn is_too_much(&mut self, bytes: u64, limit: &OutputLimit) -> bool {
        let over = |most: u64| most > 0 && bytes >= most;
        if !over(limit.soft) {
            self.over_since = None;
            return over(limit.hard);
        }
        // It has time to catch up from now on, even if that is none: it may be reading at this moment.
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
        }
    }
}

impl Clients {
    pub fn buffers(&self) -> &Arc<Budget> {
        &self.buffers
    }

    /// Runs a batch of this size once few other batches of its kind are running.
    pub async fn throttle<T>(&self, bytes: usize, batch: impl Future<Output = T>) -> T {
        if bytes >= STEP {
            self.large_batches.pass_bytes(bytes, batch).await
        } else {
            self.crowd.pass(batch).await
        }
    }

    /// Whether there are more than can keep their usual buffers under `maxmemory`.
    #[inline]
    pub fn is_crowded(&self) -> bool {
        self.len() > HEADROOM.limit() / CROWDED_BYTES
    }

    /// Whether connections are to keep their buffers small.
    #[inline]
    pub fn must_be_frugal(&self) -> bool {
        HEADROOM.is_limited() && (self.is_crowded() || HEADROOM.is_tight())
    }

    /// How many may be connected now. While no memory is free, that is no more than there are.
    pub fn limit(&self, config: &Config) -> usize {
        let most = max_clients(config.maxmemory, config.maxclients);
        if HEADROOM.is_exhausted() {
            most.min(self.len().max(ALWAYS_ADMITTED))
        } else {
            most
        }
    }

    /// Wakes the connections that have become idle, so that they free their buffers. A timer for each read would cost more.
    pub fn wake_idle(&self) {
        for client in &self.entries {
            if !client.is_idle.load(Ordering::Relaxed)
                && client.state.lock().active.elapsed() >= BUFFER_IDLE_TIMEOUT
            {
                client.is_idle.store(true, Ordering::Relaxed);
                if let Some(task) = client.task.get() {
                    task.wake_by_ref();
                }
            }
        }
    }

    /// An id that was not given before.
    pub fn next_id(&self) -> u64 {
        self.last.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Registers a connection by its session's id.
    pub fn add(&self, session: Session) -> Arc<Client> {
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
        };
        let client = Arc::new(Client {
            kill: Notify::new(),
            moving: Notify::new(),
            since: now,
            paused: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
            task: OnceLock::new(),
            mailbox: Mailbox::default(),
            state: Mutex::new(state),
        });
        if self.entries.insert(id, client.clone()).is_none() {
            self.count.fetch_add(1, Ordering::Relaxed);
        }
        client
    }

    /// Takes a connection out.
    pub fn remove(&self, id: u64) {
        if self.entries.remove(&id).is_some() {
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Closes the connections with these ids.
    pub fn kill(&self, ids: &[u64]) {
        for client in ids.iter().filter_map(|id| self.get(*id)) {
            client.kill.notify_one();
        }
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Whether nobody is connected.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The connection with this id.
    pub fn get(&self, id: u64) -> Option<Arc<Client>> {
        self.entries.get(&id).map(|entry| entry.value().clone())
    }

    /// All of them, in the order of their ids.
    pub fn all(&self) -> Vec<Arc<Client>> {
        let mut all: Vec<_> = self
            .entries
            .iter()
            .map(|entry| (*entry.key(), entry.value().clone()))
            .collect();
        all.sort_unstable_by_key(|(id, _)| *id);
        all.into_iter().map(|(_, client)| client).collect()
    }
}
