//! Imports an RDB file or an AOF.

use super::copier::Copier;
use super::error::{ImportError, Result};
use super::input::Input;
use super::options::ExistingKeyPolicy;
use super::progress::ImportStage;
use super::replay::read_batch;
use super::snapshot::Checked;
use super::state::{Phase, Table};
use super::wire::Commands;

/// The number of attempts to replay an AOF before the target counts as unavailable.
const REPLAYS: usize = 3;

impl Copier<'_> {
    pub(crate) fn load_file(&mut self, input: &Input) -> Result<()> {
        let has_snapshot = input.has_snapshot()?;
        self.take_stock(|_| true)?;
        let head = if has_snapshot {
            self.check_snapshot(input)?
        } else {
            Checked::default()
        };
        let head_end = head.end;
        let Checked { end, flaw } = if head.flaw.is_some() || input.has_end_mark_at(head_end)? {
            head
        } else {
            self.check_commands(input, head_end)?
        };
        // A truncated file cannot be verified, so it must not overwrite existing keys.
        if flaw.is_some() && self.policy == ExistingKeyPolicy::Replace {
            self.job.report(
                "The end of the file is unreadable, so its data cannot be verified: no key is replaced in spite of --replace.",
            );
            self.policy = ExistingKeyPolicy::Skip;
        }
        if self.at.phase != Phase::New {
            self.job.report("Continuing the import where it stopped.");
        }
        self.load_checked(input, head_end, end)?;
        self.progress.lock().has_suspects = !self.state.is_empty(Table::Suspect)?;
        match flaw {
            Some(ImportError::Unreadable { why, .. }) if self.job.options.partial => {
                let rest = format!("the file's last {} bytes", input.size.saturating_sub(end));
                Ok(self.state.omit(&format!("unreadable ({why})"), &rest)?)
            }
            flaw => flaw.map_or(Ok(()), Err),
        }
    }

    /// Imports a validated file: the RDB snapshot up to offset `head_end`, then the AOF commands up to `end`.
    pub(crate) fn load_checked(&mut self, input: &Input, head_end: u64, end: u64) -> Result<()> {
        self.postpones = end > head_end;
        if self.postpones {
            self.load_log(input, head_end, end)
        } else {
            self.load_head(input, head_end)
        }
    }

    /// Scans the input's commands from offset `start`, and returns the offset after the last complete command or transaction,
    /// with any defect that ended the scan.
    pub(crate) fn check_commands(&mut self, input: &Input, start: u64) -> Result<Checked> {
        self.begin_stage(ImportStage::Checking, input.size);
        let mut commands = Commands::new(input.read_from(start)?, start);
        let (mut end, mut in_transaction) = (start, false);
        while end < input.size {
            match commands.read() {
                Ok(command) => {
                    in_transaction =
                        command[0] == "MULTI" || (in_transaction && command[0] != "EXEC")
                }
                Err(why) => {
                    let flaw = Some(input.unreadable_at(end, why));
                    return Ok(Checked { end, flaw });
                }
            }
            if !in_transaction {
                end = commands.offset;
            }
            self.progress.lock().done = end;
            self.job.check_abort()?;
        }
        Ok(Checked { end, flaw: None })
    }

    fn load_head(&mut self, input: &Input, end: u64) -> Result<()> {
        (self.at.phase, self.at.applied, self.at.sent) = (Phase::Snapshot, end, end);
        self.save()?;
        self.state.sync()?;
        self.load_snapshot(input, end)?;
        self.job.retry(|| {
            self.review_suspects()?;
            self.reload_stale(input, end)
        })?;
        self.save()
    }

    /// Loads an AOF. Single keys cannot be copied again from a log, so a write with an unknown outcome restarts the replay.
    fn load_log(&mut self, input: &Input, start: u64, end: u64) -> Result<()> {
        for _ in 0..REPLAYS {
            if self.at.phase == Phase::Outdated || self.at.sent > self.at.applied {
                self.job.report("Replaying the AOF from its start, since the outcome of some writes is unknown.");
                self.review_suspects()?;
                self.start_over()?;
            }
            if self.at.phase != Phase::Changes {
                self.load_head(input, start)?;
                self.at.phase = Phase::Changes;
            }
            self.replay(input, end)?;
            self.review_suspects()?;
            if self.state.is_empty(Table::Stale)? {
                if !self.job.options.dry_run {
                    self.put_deadlines_back()?;
                }
                return Ok(());
            }
            self.at.phase = Phase::Outdated;
        }
        Err(self.unavailable())
    }

    /// Replays AOF commands up to offset `end`. Stops early if a failed write leaves a key out of date in the target.
    fn replay(&mut self, input: &Input, end: u64) -> Result<()> {
        self.begin_stage(ImportStage::Copying, end);
        let mut commands = Commands::new(input.read_from(self.at.applied)?, self.at.applied);
        while self.at.applied < end && self.state.is_empty(Table::Stale)? {
            self.progress.lock().done = self.at.applied;
            self.job.check_abort()?;
            let batch = read_batch(&mut commands, end).map_err(|why| input.unreadable(why))?;
            self.apply(batch, None)?;
        }
        Ok(())
    }
}
