//! `CLIENT PAUSE` and `DEBUG SLEEP`: commands wait until the pause expires or is lifted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::observe::system::now_ms;
use redynamo_base::timeouts::server::PAUSE_CLOCK_CHECK;
use redynamo_commands::core::host::Pause;

/// The latest pause, and the clients that wait for its end.
#[derive(Default)]
pub(crate) struct PauseGate {
    latest: ArcSwapOption<Pause>,
    changed: Notify,
    /// Whether a pause was ever set. Every command checks for a pause, and this is cheaper to read than `latest`.
    was_used: AtomicBool,
}

impl PauseGate {
    /// The latest pause, which may have expired.
    #[inline]
    pub(crate) fn latest(&self) -> Option<Pause> {
        self.was_used
            .load(Ordering::SeqCst)
            .then(|| self.latest.load().as_deref().copied())?
    }

    #[inline]
    pub(crate) fn active(&self) -> Option<Pause> {
        self.latest().filter(|pause| now_ms() < pause.until_ms)
    }

    /// Begins or lifts a pause. Two pauses combine into the later end and the stricter scope, as in Redis.
    pub(crate) fn set(&self, pause: Option<Pause>) {
        let now = now_ms();
        self.was_used.store(true, Ordering::SeqCst);
        self.latest.rcu(|latest| {
            let mut new = pause?;
            if let Some(old) = latest.as_ref().filter(|old| now < old.until_ms) {
                new.until_ms = new.until_ms.max(old.until_ms);
                new.holds = new.holds.max(old.holds);
            }
            Some(Arc::new(new))
        });
        self.changed.notify_waiters();
    }

    /// Replaces the pause, and returns the previous one.
    pub(crate) fn replace(&self, pause: Option<Pause>) -> Option<Pause> {
        self.was_used.store(true, Ordering::SeqCst);
        let previous = self.latest.swap(pause.map(Arc::new));
        self.changed.notify_waiters();
        previous.as_deref().copied()
    }

    /// Waits while a pause is active for which `applies` is true.
    pub(crate) async fn wait(&self, applies: impl Fn(&Pause) -> bool) {
        loop {
            let changed = self.changed.notified();
            let Some(pause) = self.active().filter(&applies) else {
                return;
            };
            let left = Duration::from_millis(pause.until_ms.saturating_sub(now_ms()));
            let _ = timeout(left.min(PAUSE_CLOCK_CHECK), changed).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use redynamo_commands::core::host::PauseScope;

    #[tokio::test(start_paused = true)]
    async fn ending_a_client_pause_wakes_waiting_clients_immediately() {
        let gate = PauseGate::default();
        gate.set(Some(Pause {
            until_ms: u64::MAX,
            holds: PauseScope::All,
        }));
        let mut waiting = Box::pin(gate.wait(|_| true));
        assert!(waiting.as_mut().now_or_never().is_none());
        gate.set(None);
        assert!(waiting.now_or_never().is_some());
    }
}
