//! Bounds the connections of the admin port, without making a new one wait.
//!
//! Anyone can open connections and stay silent. If new ones queued behind those, a probe would time out and take a healthy node
//! out of service. So a connection too many ends the oldest that is not being answered.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinHandle;

/// The maximum number of connections at one listener.
pub(super) const MAX_CONNECTIONS: usize = 128;

/// The tasks of the open connections, oldest first.
#[derive(Default)]
pub(super) struct Lobby(VecDeque<(JoinHandle<()>, Guest)>);

/// A connection's place in the [`Lobby`].
#[derive(Clone, Default)]
pub(super) struct Guest(Arc<AtomicBool>);

impl Guest {
    /// Runs work whose duration the client cannot prolong. Meanwhile, other connections are ended first.
    pub(super) async fn being_answered<T>(&self, work: impl Future<Output = T>) -> T {
        self.0.store(true, Ordering::Relaxed);
        let done = work.await;
        self.0.store(false, Ordering::Relaxed);
        done
    }
}

impl Lobby {
    /// Starts the task of a new connection. Returns once the connection that had to make room for it is closed.
    pub(super) async fn admit<Task>(&mut self, serve: impl FnOnce(Guest) -> Task)
    where
        Task: Future<Output = ()> + Send + 'static,
    {
        self.0.retain(|(task, _)| !task.is_finished());
        if self.0.len() >= MAX_CONNECTIONS {
            let is_idle = |(_, guest): &(_, Guest)| !guest.0.load(Ordering::Relaxed);
            let oldest = self.0.iter().position(is_idle).unwrap_or(0);
            if let Some((task, _)) = self.0.remove(oldest) {
                task.abort();
                let _ = task.await;
            }
        }
        let guest = Guest::default();
        self.0
            .push_back((tokio::spawn(serve(guest.clone())), guest));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    #[tokio::test]
    async fn a_connection_too_many_ends_the_oldest_that_is_not_being_answered() {
        let (mut lobby, mut alive) = (Lobby::default(), Vec::new());
        for at in 0..MAX_CONNECTIONS + 2 {
            let socket = Arc::new(());
            alive.push(Arc::downgrade(&socket));
            let serve = move |guest: Guest| async move {
                let _socket = socket;
                match at {
                    0 => guest.being_answered(pending()).await,
                    _ => pending().await,
                }
            };
            lobby.admit(serve).await;
            tokio::task::yield_now().await;
        }
        let ended = (0..alive.len()).filter(|at| alive[*at].strong_count() == 0);
        assert_eq!(Vec::from_iter(ended), [1, 2]);
    }
}
