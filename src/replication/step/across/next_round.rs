//! Keeps hot keys with their runner. The clients of a busy queue send their next commands as soon as they have a reply. So the request
//! for the next round's locks follows the commit at once, and that round waits a moment for those clients.
//!
//! ```text
//! runner   commit, lock again ─────▶ locks, dots and head rows arrive ─▶ evaluate
//! clients  reply ─────────────────▶ next commands arrive ─────────────┘
//! ```
//!
//! The request queues behind all who wait for the keys, so nobody starves. Where the clients do not come back in time, as when they
//! wait for these keys themselves, the runner tries this less and less often.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use tokio::time::{Duration, Instant};

use super::CrossNodeRunner;
use super::lock_plan::LockPlan;
use super::open_rounds::JoinOutcome;
use super::retries::{LockOrder, Retries, Sharing};
use super::try_state::{CrossNodeStep, outcome_after_failure};
use crate::Task;
use crate::step::locks::KeyLockMode;
use crate::step::predictions::footprints::ExpectedTasks;
use crate::step::two_phase::runner::LockDeadline;
use redynamo_base::id::Region;
use redynamo_base::timeouts::replication::AWAIT_CLIENTS;

impl CrossNodeStep<'_> {
    /// Waits for the clients that the round before has answered, so that they do not miss this one by a moment.
    pub(super) async fn await_expected_tasks(&self) {
        if let (Some(round), Some(expected)) = (&self.round, self.expected) {
            let count = expected.count - usize::from(!self.plan.is_ahead());
            let have_come = round.try_await_tasks(count, expected.until).await;
            self.across
                .predictions
                .footprints
                .record_wait(&self.plan.heads, have_come);
        }
    }

    /// Prepares the next round on the hot keys. Call it when this one has ended, and before it replies.
    pub(super) fn expect_next_round(&self, prepare_time: Duration) {
        let (across, heads) = (
            self.across,
            BTreeSet::<Bytes>::from_iter(self.hot.iter().cloned()),
        );
        let waiting = across.open_rounds.count_tasks_on(&heads);
        // A prepare takes two round trips, and a client one.
        let until = Instant::now() + AWAIT_CLIENTS.min(prepare_time * 3 / 4);
        let is_expected = across.predictions.footprints.try_expect_tasks(
            &self.plan.heads,
            ExpectedTasks {
                count: waiting + 1 + self.joined.len(),
                until,
            },
        );
        if is_expected
            && waiting == 0
            && self.expected.is_some()
            && across.predictions.footprints.are_named_keys_steady(&heads)
        {
            let plan = LockPlan {
                heads,
                expected: BTreeSet::new(),
                databases: BTreeSet::new(),
                mode: KeyLockMode::Exclusive,

                deadline: LockDeadline::new(across.core.call_deadline(), true),
                class: self.plan.class,
                retries: Retries::new(Sharing::Joins, LockOrder::Ahead),
            };
            across.core.env.spawn(run_round_ahead(
                across.clone(),
                self.home,
                self.task.clone(),
                plan,
            ));
        }
    }
}

/// Locks the keys of `plan`, and runs the tasks that join meanwhile. `former` only supplies their quorum.
fn run_round_ahead(
    across: Arc<CrossNodeRunner>,
    home: Region,
    former: Task,
    mut plan: LockPlan,
) -> BoxFuture<'static, ()> {
    async move {
        if across.open_rounds.count_tasks_on(&plan.heads) > 0 {
            return;
        }
        let first;
        let mut step = CrossNodeStep::new(&across, home, &former, &mut plan);
        if step.lock_and_admit_tasks().await.is_err() || step.joined.is_empty() {
            return step.dismiss_joined_from(0);
        }
        first = step.joined.remove(0);
        (step.task, step.home, step.plan.expected) = (&first.task, first.home, first.heads.clone());
        let ended = step.evaluate_and_commit().await;
        let outcome = match step.end(ended) {
            Ok(finished) => JoinOutcome::Finished(Box::new(finished)),
            Err(error) => outcome_after_failure(&error),
        };
        first.end(outcome);
    }
    .boxed()
}
