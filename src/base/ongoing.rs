//! Lets tasks wait for the end of an operation.
//!
//! They wake in a fixed order. Tokio's `watch` picks one at random, so that a seed would not fix a simulated run.

use std::sync::Arc;

use tokio::sync::Semaphore;

/// An operation that ends when this is dropped.
pub struct Ongoing(Arc<Semaphore>);

/// The end of an [`Ongoing`] operation: a semaphore that has no permits, and is then closed.
pub struct Ending(Arc<Semaphore>);

impl Default for Ongoing {
    fn default() -> Ongoing {
        Ongoing::new()
    }
}

impl Ongoing {
    pub fn new() -> Ongoing {
        Ongoing(Arc::new(Semaphore::new(0)))
    }

    pub fn end(&self) -> Ending {
        Ending(self.0.clone())
    }

    pub fn has_end(&self, end: &Ending) -> bool {
        Arc::ptr_eq(&self.0, &end.0)
    }
}

impl Drop for Ongoing {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Ending {
    pub async fn wait(&self) {
        drop(self.0.acquire().await);
    }
}
