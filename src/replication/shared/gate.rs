//! Pauses new writes while all nodes take their snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// Blocks new writes while any [`WritePauseGuard`] guard exists.
#[derive(Default)]
pub struct WriteGate {
    closers: AtomicUsize,
    opened: Notify,
}

/// A guard that pauses new writes while it exists.
pub struct WritePauseGuard(Arc<WriteGate>);

impl WriteGate {
    /// Pauses new writes until the returned guard is dropped.
    pub fn close(self: &Arc<Self>) -> WritePauseGuard {
        self.closers.fetch_add(1, Ordering::SeqCst);
        WritePauseGuard(self.clone())
    }

    /// Whether writes have to wait.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.closers.load(Ordering::SeqCst) > 0
    }

    /// Waits until writes are not paused.
    pub(crate) async fn wait_until_open(&self) {
        loop {
            let opened = self.opened.notified();
            if !self.is_closed() {
                return;
            }
            opened.await;
        }
    }
}

impl Drop for WritePauseGuard {
    fn drop(&mut self) {
        self.0.closers.fetch_sub(1, Ordering::SeqCst);
        self.0.opened.notify_waiters();
    }
}
