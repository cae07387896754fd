//! Limits how many commands this node coordinates at once. Further commands are refused before they
//! have any effect: an unbounded queue would answer them after their clients had given up.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::Finished;
use crate::base::budget::COUNTED_FROM;
use crate::cluster::ClusterView;
use crate::cluster::view::OwnershipEpoch;
use crate::metrics;

/// Counts the commands in flight, and their bytes.
pub struct Load {
    commands: AtomicUsize,
    bytes: AtomicUsize,
    most_commands: usize,
    most_bytes: AtomicUsize,
}

/// An admitted command. It counts until this is dropped.
pub struct Entered {
    load: Arc<Load>,
    bytes: usize,
    /// The ownership epoch in which the command began, and which it follows to its end.
    epoch: Option<Arc<OwnershipEpoch>>,
}

impl Load {
    /// An empty load with these limits.
    pub fn new(most_commands: usize, most_bytes: usize) -> Arc<Load> {
        let zero = AtomicUsize::default;
        Arc::new(Load {
            commands: zero(),
            bytes: zero(),
            most_commands,
            most_bytes: most_bytes.into(),
        })
    }

    /// Changes the limit of bytes. What is under way stays.
    pub(super) fn set_most_bytes(&self, bytes: usize) {
        self.most_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Lets a command in, unless there are too many. One that is larger than all that may wait is let in alone.
    pub fn enter(self: &Arc<Self>, bytes: usize) -> Option<Entered> {
        let commands = self.commands.load(Ordering::Relaxed);
        let waiting = self.bytes.load(Ordering::Relaxed);
        if commands >= self.most_commands
            || (waiting > 0
                && waiting.saturating_add(bytes) > self.most_bytes.load(Ordering::Relaxed))
        {
            return None;
        }
        self.commands.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Some(Entered {
            load: self.clone(),
            bytes,
            epoch: None,
        })
    }

    /// Admits a client's command, or returns the reply that says that the node is overloaded.
    pub(super) fn admit(
        self: &Arc<Self>,
        view: &ClusterView,
        args: &[Bytes],
    ) -> Result<Entered, Finished> {
        // What is larger counts against the memory in flight, and must not leave small commands without room here.
        let bytes: usize = args.iter().map(Bytes::len).sum();
        let mut entered = self.enter(bytes.min(COUNTED_FROM)).ok_or_else(|| {
            metrics::OVERLOADS.increment();
            Finished::not_done("this node is overloaded")
        })?;
        entered.epoch = Some(view.epoch.clone());
        Ok(entered)
    }

    /// How many commands are under way, and their bytes.
    pub fn now(&self) -> (usize, usize) {
        (
            self.commands.load(Ordering::Relaxed),
            self.bytes.load(Ordering::Relaxed),
        )
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        self.epoch = None;
        self.load.commands.fetch_sub(1, Ordering::Relaxed);
        self.load.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_too_much_is_refused_until_something_has_left() {
        let load = Load::new(2, 100);
        let one = load.enter(10).unwrap();
        let other = load.enter(10).unwrap();
        assert!(load.enter(1).is_none(), "too many");
        drop(one);
        assert!(load.enter(91).is_none(), "too much");
        let third = load.enter(90).unwrap();
        assert_eq!(load.now(), (2, 100));
        drop((other, third));
        assert!(load.enter(1_000).is_some(), "alone anything may enter");
        assert_eq!(load.now(), (0, 0));
    }
}
