//! Slows the writers of documents to the pace of the indexer, so that a search never waits long for it.
//!
//! The indexer measures its pace, and allows as many unread changes as it would follow in [`MAX_LAG`]. Beyond that, a write waits
//! before it starts, and a coordinator delays its response to a forwarded one. Each waits for a short time at most.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Searcher;
use redynamo_base::timeouts::replication::PACED_WRITE;
use redynamo_commands::core::spec::{Flags, Handler};
use redynamo_commands::{Call, Prefixed, Spec};
use redynamo_replication::StartedCommand;
use redynamo_replication::shared::script_call::EVAL;
use redynamo_replication::shared::transaction::{BATCH, EXEC};

const MAX_LAG: Duration = Duration::from_millis(250);
/// The next documents may take much longer than the last ones, so a fast pace is trusted only this far.
const MAX_BACKLOG: u64 = 4_096;
const MIN_BACKLOG: u64 = 16;
/// The limit while the pace is not known.
const FIRST_BACKLOG: u64 = 256;

#[derive(Default)]
pub(super) struct Pacing {
    /// Wakes the indexer.
    pub(super) writer_waits: Notify,
    indexed: Notify,
}

impl Searcher<'_> {
    /// Takes the number of changes that the indexer has just followed, and the time for them. `None` if it has failed, which must
    /// not hold up writers.
    pub(super) fn set_pace(self, pace: Option<(u64, Duration)>) {
        self.0.replica().change_log().set_limit(match pace {
            None => u64::MAX,
            Some((0, _)) => FIRST_BACKLOG,
            Some((changes, took)) => ((changes as f64 * MAX_LAG.div_duration_f64(took)) as u64)
                .clamp(MIN_BACKLOG, MAX_BACKLOG),
        });
        self.0.search.pacing.indexed.notify_waiters();
    }

    /// Returns whether a command must [wait](Searcher::pace) for the indexer.
    #[inline]
    pub fn must_pace(self, spec: Option<&'static Spec>, args: &[Bytes]) -> bool {
        self.0.replica().change_log().is_over_limit()
            && spec.is_some_and(|spec| {
                spec.allows(args.len()) && self.may_write_documents(Call { spec, args })
            })
    }

    #[cold]
    fn may_write_documents(self, call: Call) -> bool {
        let call = Prefixed::of(&call).map_or(call, |it| it.inner);
        let is_step = [&EXEC, &BATCH, &EVAL]
            .iter()
            .any(|it| std::ptr::eq(*it, call.spec));
        is_step
            || matches!(call.spec.run, Handler::Script(_))
            || call.spec.flags.has(Flags::WRITE)
                && call
                    .keys()
                    .any(|key| self.0.replica().change_log().logs(key))
    }

    /// Waits before commands that run together, if one of them must.
    pub async fn pace<'c>(
        self,
        commands: impl IntoIterator<Item = (Option<&'static Spec>, &'c [Bytes])>,
    ) {
        if commands
            .into_iter()
            .any(|(spec, args)| self.must_pace(spec, args))
        {
            Box::pin(self.pace_write()).await;
        }
    }

    /// Waits until the indexer is near enough, or for a short time.
    async fn pace_write(self) {
        let (pacing, log) = (&self.0.search.pacing, self.0.replica().change_log());
        let caught_up = async {
            while let indexed = pacing.indexed.notified()
                && log.is_over_limit()
            {
                pacing.writer_waits.notify_one();
                indexed.await;
            }
        };
        let _ = timeout(PACED_WRITE.of(self.0.peer_timeout()), caught_up).await;
    }

    /// Delays the result of a forwarded write, since its client's node does not see the backlog here.
    pub fn pace_result(self, started: StartedCommand) -> StartedCommand {
        let executor = self.0.clone();
        StartedCommand::Later(Box::pin(async move {
            let finished = executor.await_finished(started).await;
            executor.searcher().pace_write().await;
            finished
        }))
    }
}
