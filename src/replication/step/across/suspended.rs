//! Finds all rows of a task in one evaluation, which waits for each row that it lacks. That costs a round trip a row, but the work
//! is linear even if each key is named by the value of the one before.
//!
//! Commands cannot await, and Lua 5.1 cannot yield everywhere, so the evaluation has a thread of its own. That thread and the step's
//! task pass the rows back and forth, and only the one that has them runs. So a simulation stays repeatable.
//!
//! The evaluation's writes are discarded, since the dots for them are not known in advance.

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::CrossNodeRunner;
use super::evaluate::{DotCounts, Evaluated, StepEvaluation};
use super::try_state::CrossNodeStep;
use crate::Task;
use crate::shared::effects::PendingEffects;
use crate::shared::evaluator::KeyFacts;
use crate::shared::hooks::ScriptRows;
use crate::step::rounds::on_draft;
use crate::step::two_phase::remote_rows::RemoteRows;
use crate::step::two_phase::runner::CrossNodeStepError;
use redynamo_base::id::{ActorId, Db, Region};
use redynamo_base::timeouts::replication::{REMOTE_READS, SLOW_SCRIPT};
use redynamo_base::type_settings::TypeSettings;
use redynamo_causality::text::PagedString;
use redynamo_causality::{Cell, Clock, Moment, StringData};
use redynamo_commands::CommandError;
use redynamo_model::compact::CompactLimits;
use redynamo_model::key_list::{FlushMethod, KeyPage, PageRequest};
use redynamo_model::key_reader::RowPage;
use redynamo_model::view::KeyUsage;
use redynamo_model::{Draft, DraftContext, Fault, RowSource, SizeThresholds};
use redynamo_peer::env::Env;

/// The most evaluations that are suspended at once. Further ones wait.
pub(super) const MAX_THREADS: usize = 32;

/// The rows, and the result of the evaluation if it has ended: the dots that it has used.
type Report = (RemoteRows, Option<Result<DotCounts, CommandError>>);

impl CrossNodeStep<'_> {
    /// Fetches all that the task reads. The evaluation is complete only if it has failed. No other task may have joined.
    pub(super) async fn fetch_while_suspended(
        &mut self,
        moment: Moment,
    ) -> Result<Evaluated, CrossNodeStepError> {
        let (across, began) = (self.across, Instant::now());
        let _permit = across.threads.acquire().await;
        let _in_progress = across.core.begin_large_operation(self.home);
        self.discard_effects();
        let (rows, task) = (&mut self.runner.rows, self.task);
        rows.begin_evaluation(self.runner.number, 1, task.args.len());
        let region = Region {
            db: task.db,
            ..self.home
        };
        let (runner, task, time_ms) = (across.clone(), task.clone(), self.script_time_ms);
        let evaluate =
            move |rows: &mut WaitingRows| evaluate(&runner, &task, rows, (region, moment), time_ms);
        let thread = EvaluationThread::start(&across.core.env, rows.take(), evaluate)?;
        while began.elapsed() < REMOTE_READS.of(across.core.timeout) {
            let (rows, ended) = thread.wait().ok_or(CrossNodeStepError::Aborted)?;
            self.runner.rows = rows;
            match ended {
                None => {}
                Some(Ok(used)) => return Ok(Evaluated::Incomplete(used)),
                // As an error of the try, it would have a script that was killed run again.
                Some(Err(error)) => {
                    return Ok(Evaluated::Complete(StepEvaluation {
                        answer: Err(error),
                        joined_answers: Vec::new(),
                        changes: Default::default(),
                        heads: Vec::new(),
                    }));
                }
            }
            self.fetch_missing_listings().await?;
            let missing = std::mem::take(&mut self.runner.rows.missing);
            self.fetch(missing, DotCounts::new(), false).await?;
            thread.resume(self.runner.rows.take());
        }
        self.runner.rows = thread.wait().ok_or(CrossNodeStepError::Aborted)?.0;
        Ok(Evaluated::Incomplete(DotCounts::new()))
    }
}

/// Runs a task, and discards all but the number of its dots. It has read no guess, so an error is final.
fn evaluate(
    across: &CrossNodeRunner,
    task: &Task,
    rows: &mut WaitingRows,
    (region, moment): (Region, Moment),
    time_ms: u64,
) -> Result<DotCounts, CommandError> {
    let offsets = rows.rows.digest_offsets.clone();
    let facts = KeyFacts {
        digest_offset: &|head| offsets.get(head).copied().unwrap_or(0),
        is_awaited: None,
        has_missing_rows: false,
        script_rows: ScriptRows::Fetched { time_ms },
    };
    let context = rows.lock_region(region, moment)?;
    let draft = Draft::new(rows, across.replica.causal_context_sealer(), context);
    let mut draft = draft.allow_any_region(task.selectable_database_count(&across.core));
    let mut effects = PendingEffects::default();
    let answer = on_draft::execute_on_draft(&across.rounds, task, &mut draft, &mut effects, &facts);
    across.rounds.evaluator.discard_effects(&mut effects);
    let _reply = answer?;
    Ok(draft.into_last_counters())
}

/// The task's end of the channels. Dropping it ends the evaluation.
struct EvaluationThread<'a> {
    env: &'a Arc<dyn Env>,
    resume: Option<Sender<RemoteRows>>,
    reports: Receiver<Report>,
}

impl<'a> EvaluationThread<'a> {
    fn start(
        env: &'a Arc<dyn Env>,
        rows: RemoteRows,
        evaluate: impl FnOnce(&mut WaitingRows) -> Result<DotCounts, CommandError> + Send + 'static,
    ) -> Result<Self, Fault> {
        let ((resume, resumed), (report, reports)) = (channel(), channel());
        let runtime = Handle::current();
        let run = move || {
            // For its clock.
            let _entered = runtime.enter();
            let mut rows = WaitingRows {
                rows,
                report,
                resumed,
                is_abandoned: false,
            };
            let ended = evaluate(&mut rows);
            drop(rows.report.send((rows.rows, Some(ended))));
        };
        #[allow(
            clippy::disallowed_methods,
            reason = "it runs only while the task that has started it is blocked"
        )]
        let started = thread::Builder::new().name("suspended".into()).spawn(run);
        started.map_err(|error| Fault::Store(format!("cannot start a thread: {error}")))?;
        Ok(EvaluationThread {
            env,
            resume: Some(resume),
            reports,
        })
    }

    /// Blocks until the evaluation lacks a row or has ended, just as if it ran on this thread. `None` if its thread is gone.
    fn wait(&self) -> Option<Report> {
        let mut timeout = SLOW_SCRIPT;
        loop {
            match self.reports.recv_timeout(timeout) {
                Err(RecvTimeoutError::Timeout) => self.env.step_aside(),
                report => return report.ok(),
            }
            timeout = timeout.saturating_mul(2);
        }
    }

    fn resume(&self, rows: RemoteRows) {
        if let Some(resume) = &self.resume {
            drop(resume.send(rows));
        }
    }
}

impl Drop for EvaluationThread<'_> {
    fn drop(&mut self) {
        self.resume = None;
        while self.wait().is_some() {}
    }
}

/// A source of rows that waits for those that it lacks.
struct WaitingRows {
    rows: RemoteRows,
    report: Sender<Report>,
    resumed: Receiver<RemoteRows>,
    is_abandoned: bool,
}

impl WaitingRows {
    fn read<T>(&mut self, read: impl Fn(&mut RemoteRows) -> Result<T, Fault>) -> Result<T, Fault> {
        while !self.is_abandoned {
            let found = read(&mut self.rows);
            if !self.rows.lacks_any() {
                return found;
            }
            drop(self.report.send((self.rows.take(), None)));
            match self.resumed.recv() {
                Ok(rows) => self.rows = rows,
                Err(_) => self.is_abandoned = true,
            }
        }
        Err(Fault::Stopped)
    }
}

impl RowSource for WaitingRows {
    fn read_row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        self.read(|it| it.read_row(row))
    }

    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.read(|it| it.range(from, to, limit))
    }

    fn range_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.read(|it| it.range_back(from, to, limit))
    }

    fn rank(&mut self, row: &Bytes) -> Result<u64, Fault> {
        self.read(|it| it.rank(row))
    }

    fn at_rank(&mut self, collection_row: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        self.read(|it| it.at_rank(collection_row, rank))
    }

    fn read_pages(&mut self, paged: &PagedString, range: Range<usize>) -> Result<Bytes, Fault> {
        self.read(|it| it.read_pages(paged, range.clone()))
    }

    fn open_pages_snapshot(&mut self, paged: &PagedString) -> Result<StringData, Fault> {
        self.read(|it| it.open_pages_snapshot(paged))
    }

    fn list_keys(&mut self, request: &PageRequest, now: u64) -> Result<Option<KeyPage>, Fault> {
        self.read(|it| it.list_keys(request, now))
    }

    fn count_keys(&mut self, db: Db) -> Result<Option<u64>, Fault> {
        self.read(|it| it.count_keys(db))
    }

    fn draw_key(&mut self, db: Db, now: u64) -> Result<Option<Bytes>, Fault> {
        self.read(|it| it.draw_key(db, now))
    }

    /// The draft writes as an actor that does not exist, so that its dots are unlike those of any row that arrives later.
    fn lock_region(&mut self, region: Region, moment: Moment) -> Result<DraftContext, Fault> {
        Ok(DraftContext {
            actor: ActorId(0),
            counter: 0,
            forgot: 0,
            ..self.rows.lock_region(region, moment)?
        })
    }

    fn flush(&mut self, db: Db) -> Result<FlushMethod, Fault> {
        self.rows.flush(db)
    }

    fn size_thresholds(&self) -> SizeThresholds {
        self.rows.size_thresholds()
    }

    fn region_clock(&self, head: &[u8]) -> Clock {
        self.rows.region_clock(head)
    }

    fn next_random(&mut self) -> u64 {
        self.rows.next_random()
    }

    fn type_settings(&self) -> TypeSettings {
        self.rows.type_settings()
    }

    fn compact_encoding_limits(&self) -> CompactLimits {
        self.rows.compact_encoding_limits()
    }

    fn key_access_stats(&self, db: Db, key: &[u8], now: u64) -> KeyUsage {
        self.rows.key_access_stats(db, key, now)
    }
}
