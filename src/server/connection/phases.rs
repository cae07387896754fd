//! Serves the connections of one poll in phases: all read, then all run their commands, then all write. Each phase then finds its code
//! in the processor's caches, and a client with several connections is woken once.
//!
//! Waiting for nobody would only wake an idle thread. So a connection that finds itself alone skips the phases for a while.

use std::cell::Cell;

use redynamo_peer::env::let_ready_tasks_run;

const BATCHES_SKIPPED: u8 = 16;

thread_local! {
    /// Changes whenever a connection ends a read or a wait on this thread.
    static ACTIVITY: Cell<u64> = const { Cell::new(0) };
}

/// Returns what identifies this thread, and its activity.
fn note_activity() -> (usize, u64) {
    ACTIVITY.with(|it| (it.as_ptr().addr(), it.replace(it.get() + 1)))
}

#[derive(Debug, Default)]
pub(super) struct Phases {
    batches_to_skip: u8,
}

impl Phases {
    pub(super) async fn let_others_read(&mut self) {
        let (thread, before) = note_activity();
        self.batches_to_skip = self.batches_to_skip.saturating_sub(1);
        if self.batches_to_skip == 0 {
            let_ready_tasks_run().await;
            let (resumed_on, after) = note_activity();
            if resumed_on != thread || after == before + 1 {
                self.batches_to_skip = BATCHES_SKIPPED;
            }
        }
    }

    pub(super) async fn let_others_run(&self) {
        if self.batches_to_skip == 0 {
            let_ready_tasks_run().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::future::{FutureExt, join};

    use super::*;

    #[tokio::test]
    async fn connections_wait_for_each_other_but_not_for_nobody() {
        let events = RefCell::new(String::new());
        let serve = async |phases: &mut Phases| {
            events.borrow_mut().push('r');
            phases.let_others_read().await;
            events.borrow_mut().push('c');
            phases.let_others_run().await;
            events.borrow_mut().push('w');
        };
        let (mut one, mut other) = Default::default();
        join(serve(&mut one), serve(&mut other)).await;
        assert_eq!(*events.borrow(), "rrccww");
        serve(&mut one).await;
        let at_once = (0..100).take_while(|_| serve(&mut one).now_or_never().is_some());
        assert_eq!(at_once.count(), usize::from(BATCHES_SKIPPED) - 1);
    }
}
