//! The connected clients: a register that CLIENT LIST reads and CLIENT KILL acts on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dashmap::DashMap;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::follow::FollowerProgress;
use crate::base::budget::Budget;
use crate::commands::{Session, Spec};
use crate::config::OutputLimit;

/// All connections of a node.
#[derive(Default)]
pub struct Clients {
    entries: DashMap<u64, Arc<Client>>,
    last: AtomicU64,
    /// Counts the requests that wait, and the replies that are unread, of the connections that have many.
    pub buffers: Arc<Budget>,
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

impl Clients {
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
            state: Mutex::new(state),
        });
        self.entries.insert(id, client.clone());
        client
    }

    /// Takes a connection out.
    pub fn remove(&self, id: u64) {
        self.entries.remove(&id);
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.entries.len()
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
