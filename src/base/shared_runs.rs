//! Lets concurrent callers share a check whose result must not be older than their call.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The result of the last run, and the number of calls that were made before it began.
type LastRun<T> = tokio::sync::Mutex<Option<(T, u64)>>;

/// One check for each key runs at a time. All calls that arrive meanwhile share the next one.
pub struct SharedRuns<K, T> {
    calls: AtomicU64,
    runs: Mutex<BTreeMap<K, Weak<LastRun<T>>>>,
}

impl<K: Ord, T: Clone> Default for SharedRuns<K, T> {
    fn default() -> Self {
        SharedRuns::new()
    }
}

impl<K: Ord, T: Clone> SharedRuns<K, T> {
    pub fn new() -> Self {
        SharedRuns {
            calls: AtomicU64::new(0),
            runs: Mutex::default(),
        }
    }

    /// Returns the result of a check for `key` that began after this call: that of another caller, or else of `check`.
    pub async fn run(&self, key: K, check: impl Future<Output = T>) -> T {
        let call = self.calls.fetch_add(1, Ordering::SeqCst);
        let last = self.last_run_of(key);
        let mut last = last.lock().await;
        if let Some((result, calls_before)) = &*last
            && call < *calls_before
        {
            return result.clone();
        }
        let calls_before = self.calls.load(Ordering::SeqCst);
        last.insert((check.await, calls_before)).0.clone()
    }

    fn last_run_of(&self, key: K) -> Arc<LastRun<T>> {
        let mut runs = self.runs.lock();
        runs.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let new = Arc::default();
            runs.retain(|_, it| it.strong_count() > 0);
            runs.insert(key, Arc::downgrade(&new));
            new
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{Duration, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_share_the_next_run_for_their_key_and_never_one_that_has_begun() {
        let runs = SharedRuns::new();
        let call = |(caller, key)| {
            runs.run(key, async move {
                sleep(Duration::from_millis(1)).await;
                caller
            })
        };
        assert_eq!(
            join_all("aaaba".chars().enumerate().map(call)).await,
            [0, 1, 1, 3, 1]
        );
        assert_eq!(call((5, 'a')).await, 5);
        assert_eq!(runs.runs.lock().len(), 1);
    }
}
