//! The import of one primary or file: batches its writes, and records the keys whose writes did not succeed.

use std::collections::HashSet;
use std::path::Path;
use std::thread::sleep;
use std::time::Instant;

use parking_lot::Mutex;

use super::batch::{OnError, TargetCommand};
use super::error::{ImportError, Result};
use super::job::{Job, PAUSE, now};
use super::options::{ExistingKeyPolicy, Filter};
use super::progress::{ImportProgress, ImportStage};
use super::state::{Checkpoint, Name, Phase, State, Table};
use super::target::{Failure, ImportTarget, Sent};
use super::wire::{RedisVersion, args};

pub(crate) const BATCH_OPS: usize = 4096;
pub(crate) const BATCH_BYTES: usize = 1 << 20;

/// How far the target's clocks may be ahead of this machine's, in milliseconds.
const CLOCK_SKEW: u64 = 1000;

pub(crate) struct Copier<'a> {
    pub(crate) job: &'a Job,
    pub(crate) progress: &'a Mutex<ImportProgress>,
    pub(crate) state: State,
    pub(crate) at: Checkpoint,
    pub(crate) policy: ExistingKeyPolicy,
    /// Whether the target may have keys from before the import. If not, the conflict lookup for each key is skipped.
    pub(crate) has_existing: bool,
    /// Whether to copy function libraries and search indexes. All primaries of a cluster have the same, so only one copier does.
    pub(crate) copies_libraries: bool,
    /// Whether expiry times are postponed, so that no key expires during an AOF replay.
    pub(crate) postpones: bool,
    /// Whether the keys that are being loaded have never been written, so that none needs deleting first.
    pub(crate) is_first_pass: bool,
    /// The version of Redis that logged the commands, if known.
    pub(crate) writer: Option<RedisVersion>,
    target: ImportTarget<'a>,
    batch: Vec<TargetCommand>,
    batch_bytes: usize,
    /// The batch in flight. The target executes it while the next one is built.
    sent: Option<Sent>,
    /// Keys marked since the last flush as needing to be copied again.
    failed: HashSet<Name>,
    /// When the current series of failing batches began.
    failing_since: Option<Instant>,
    trouble: String,
}

impl<'a> Copier<'a> {
    pub(crate) fn open(
        job: &'a Job,
        dir: &Path,
        progress: &'a Mutex<ImportProgress>,
    ) -> Result<Copier<'a>> {
        let state = State::open(dir)?;
        let at = state.checkpoint()?;
        Ok(Copier {
            job,
            progress,
            policy: job.options.policy,
            has_existing: !state.is_empty(Table::Existing)?,
            copies_libraries: true,
            postpones: false,
            writer: None,
            is_first_pass: at.phase == Phase::New,
            at,
            state,
            target: ImportTarget::new(job),
            batch: Vec::new(),
            batch_bytes: 0,
            sent: None,
            failed: HashSet::new(),
            failing_since: None,
            trouble: String::new(),
        })
    }

    pub(crate) fn filter(&self) -> &'a Filter {
        &self.job.options.filter
    }

    pub(crate) fn begin_stage(&self, stage: ImportStage, total: u64) {
        self.progress.lock().begin(stage, total);
    }

    pub(crate) fn push(&mut self, op: TargetCommand) -> Result<()> {
        for word in &op.args {
            self.batch_bytes += word.len() + size_of_val(word);
        }
        let is_long = op.value_file.is_some();
        self.batch.push(op);
        if is_long || self.batch.len() >= BATCH_OPS || self.batch_bytes >= BATCH_BYTES {
            self.dispatch()?;
        }
        Ok(())
    }

    pub(crate) fn delete(&mut self, name: &Name) -> Result<()> {
        self.push(TargetCommand::new(name, args!["DEL", name.key.clone()]))
    }

    /// Waits for the replies to all queued commands, and returns the target connection.
    pub(crate) fn target(&mut self) -> Result<&mut ImportTarget<'a>> {
        self.dispatch()?;
        self.collect()?;
        Ok(&mut self.target)
    }

    /// Waits for all replies, and returns the keys marked since the last call as needing to be copied again.
    pub(crate) fn flush(&mut self) -> Result<HashSet<Name>> {
        self.target()?;
        Ok(std::mem::take(&mut self.failed))
    }

    /// Waits for all replies, and removes the written keys from the work list `table`. Returns whether all writes succeeded.
    pub(crate) fn tick_off(&mut self, table: Table, names: &[Name]) -> Result<bool> {
        let failed = self.flush()?;
        for name in names.iter().filter(|name| !failed.contains(name)) {
            self.state.remove(table, name)?;
        }
        Ok(failed.is_empty())
    }

    /// Waits for all replies and saves the checkpoint.
    pub(crate) fn save(&mut self) -> Result<()> {
        self.flush()?;
        self.progress.lock().at = self.at.clone();
        Ok(self.state.save(&self.at)?)
    }

    /// Fails with [`Copier::unavailable`] unless all writes have succeeded.
    pub(crate) fn check_written(&self, succeeded: bool) -> Result<()> {
        succeeded.then_some(()).ok_or_else(|| self.unavailable())
    }

    /// The error for writes that keep failing.
    pub(crate) fn unavailable(&self) -> ImportError {
        ImportError::TargetUnavailable(self.trouble.clone())
    }

    fn dispatch(&mut self) -> Result<()> {
        self.collect()?;
        self.batch_bytes = 0;
        let ops = std::mem::take(&mut self.batch);
        // Save the import state first, so that every key sent to the target is already recorded as created by this import.
        self.state.flush()?;
        if !ops.is_empty() && !self.job.options.dry_run {
            self.sent = Some(self.target.send(ops)?);
        }
        Ok(())
    }

    fn collect(&mut self) -> Result<()> {
        let Some(sent) = self.sent.take() else {
            return Ok(());
        };
        let failures = self.target.collect(&sent);
        let (answered, mut fatal, mut troubled) = (now() + CLOCK_SKEW, None, false);
        for (op, failure) in sent.ops.iter().zip(failures) {
            let written = &op.keys[..op.written];
            let mut stale =
                op.valid_until <= answered || op.keys.iter().any(|name| self.failed.contains(name));
            match failure {
                None => {}
                Some(Failure::Rejected(_)) if stale => {}
                Some(Failure::Rejected(why)) => match op.on_error {
                    OnError::CopyAgain => stale = true,
                    OnError::Doubt(reason) => self.doubt(reason, written)?,
                    OnError::Omit => {
                        let reason = format!("{} was refused ({why})", op.args[0].escape_ascii());
                        written
                            .iter()
                            .try_for_each(|name| self.omit(&reason, name))?;
                    }
                },
                Some(Failure::Uncertain(why)) => {
                    self.state.add_all(Table::Suspect, written)?;
                    (stale, troubled, self.trouble) = (true, true, why);
                }
                Some(Failure::Fatal(why)) => (stale, fatal) = (true, Some(why)),
            }
            if stale {
                self.state.add_all(Table::Stale, written)?;
                self.failed.extend(written.iter().cloned());
            }
        }
        if let Some(why) = fatal {
            return Err(ImportError::TargetRefuses(why));
        }
        if !troubled {
            self.failing_since = None;
        } else if self.job.may_retry(&mut self.failing_since) {
            sleep(PAUSE);
        } else {
            return Err(self.unavailable());
        }
        Ok(())
    }
}
