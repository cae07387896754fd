//! Imports one running primary: its snapshot, then its changes until the user ends the import.

use std::fs;
use std::io::BufReader;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::copier::Copier;
use super::error::{ImportError, Result};
use super::input::Input;
use super::link::Link;
use super::progress::ImportStage;
use super::replay::read_batch;
use super::source::Primary;
use super::spool::Spool;
use super::state::{Phase, Table};
use super::wire::{BUFFER, Commands};
use redynamo_rdb as rdb;

/// The pause that lets changes accumulate, since each batch costs an fsync of the import state.
const GATHER: Duration = Duration::from_millis(10);
/// How often stale keys are copied again. This limits the load that a hot key puts on the source.
const ROUND_EVERY: Duration = Duration::from_millis(250);
/// The maximum replication lag at which the import counts as caught up.
const CAUGHT_UP: Duration = Duration::from_secs(1);

/// Why the loop that applies changes stopped without an error.
enum End {
    Finished,
    /// The receiver thread has exited, or a new snapshot is needed.
    Cut,
}

impl Copier<'_> {
    pub(crate) fn follow(&mut self, mut primary: Primary) -> Result<()> {
        self.take_stock(|key| primary.serves(key))?;
        self.writer = primary.version;
        let (job, mut offered) = (self.job, None);
        loop {
            let (link, spool) = self.attach(&mut primary, offered)?;
            let (snapshot_at, spool) = (link.snapshot_at, Arc::new(spool));
            self.progress.lock().spool = Some(spool.clone());
            let (applied, received) = scope(|threads| {
                let receiver = threads.spawn(|| {
                    let received = link.receive(job, &spool);
                    spool.close();
                    received
                });
                let loaded = self.load_received(&primary, &spool, snapshot_at);
                let applied = loaded.and_then(|()| self.apply_received(&mut primary, &spool));
                spool.close();
                let received = receiver.join().unwrap_or_else(|panic| resume_unwind(panic));
                (applied, received)
            });
            match applied? {
                End::Finished => return Ok(()),
                End::Cut => offered = received?,
            }
        }
    }

    fn snapshot_path(&self) -> PathBuf {
        self.state.dir.join("snapshot.rdb")
    }

    /// Opens the replication link and downloads a snapshot if necessary, leaving the link at the start of the change stream.
    fn attach(&mut self, primary: &mut Primary, offered: Option<Link>) -> Result<(Link, Spool)> {
        self.begin_stage(ImportStage::Waiting, 0);
        let dir = self.state.dir.join("changes");
        let mut spool = Spool::open(dir.clone(), self.at.applied)?;
        let received =
            matches!(self.at.phase, Phase::Snapshot | Phase::Changes).then(|| spool.received());
        let open = || Link::open(self.job, primary, &self.at.history, received);
        let mut link = offered.map_or_else(|| self.job.retry(open), Ok)?;
        let address = &primary.entrance.address;
        if let Some(offset) = link.snapshot_at {
            if self.at.phase != Phase::New {
                let why = if received.is_some() && primary.is_redynamo {
                    "a redynamo cannot resume a stream"
                } else if received.is_some() {
                    "its repl-backlog-size was too small"
                } else {
                    "the data imported so far is outdated"
                };
                self.job.report(&format!(
                    "Copying {address} again from a new snapshot: {why}."
                ));
                self.at.phase = Phase::Outdated;
                self.save()?;
            }
            spool = Spool::create(dir, offset)?;
            link.download(self.job, &self.snapshot_path(), self.progress)?;
        } else {
            self.job.report(&format!(
                "Continuing the import of {address} where it stopped."
            ));
        }
        spool.set_history(&link.history);
        Ok((link, spool))
    }

    /// Loads a newly downloaded snapshot into the target, or resumes an interrupted load.
    fn load_received(
        &mut self,
        primary: &Primary,
        spool: &Spool,
        snapshot_at: Option<u64>,
    ) -> Result<()> {
        if self.at.phase == Phase::Changes {
            return Ok(());
        }
        let name = format!("the snapshot of {}", primary.entrance.address);
        let input = Input::open(&self.snapshot_path(), name)?;
        let checked = self.check_snapshot(&input)?;
        checked.flaw.map_or(Ok(()), Err)?;
        if let Some(offset) = snapshot_at {
            self.start_over()?;
            (self.at.phase, self.at.applied, self.at.sent) = (Phase::Snapshot, offset, offset);
            self.at.history = spool.history();
            self.save()?;
            self.state.sync()?;
        }
        self.load_snapshot(&input, checked.end)?;
        self.at.phase = Phase::Changes;
        self.save()?;
        Ok(fs::remove_file(self.snapshot_path())?)
    }

    fn apply_received(&mut self, primary: &mut Primary, spool: &Spool) -> Result<End> {
        if self.job.options.dry_run {
            return Ok(End::Finished);
        }
        self.begin_stage(ImportStage::Following, 0);
        let changes = BufReader::with_capacity(BUFFER, spool.reader());
        let mut commands = Commands::new(changes, self.at.applied);
        let (mut rounds, mut round_due) = (Rounds::default(), Instant::now());
        while self.at.phase == Phase::Changes {
            self.job.check_abort()?;
            let (closed, received) = (spool.is_closed(), spool.received());
            let batch = match read_batch(&mut commands, received) {
                Ok(batch) => batch,
                Err(rdb::RdbError::Truncated) if spool.is_closed() => break,
                Err(why) => {
                    let what = format!("the changes of {}", primary.entrance.address);
                    return Err(ImportError::Unreadable { what, why });
                }
            };
            self.at.history = spool.history();
            self.apply(batch, Some(primary))?;
            spool.release(self.at.applied)?;
            if self.at.applied < received || self.at.phase != Phase::Changes {
                continue;
            }
            if closed {
                break;
            }
            if Instant::now() >= round_due {
                let began = Instant::now();
                if rounds.run(self, primary, spool)? {
                    return Ok(End::Finished);
                }
                // Spend at most half of the time on copying out-of-date keys from the source again.
                round_due = Instant::now() + ROUND_EVERY.max(began.elapsed());
            }
            sleep(GATHER);
        }
        Ok(End::Cut)
    }
}

/// The state of the importer's periodic work between batches of commands: copying stale keys again, and checking whether the
/// import has caught up or finished.
#[derive(Default)]
struct Rounds {
    /// The source's replication offset at the previous check.
    reported: Option<u64>,
    /// The source's replication offset when the user asked to finish.
    goal: Option<u64>,
    failing_since: Option<Instant>,
}

impl Rounds {
    /// Copies again the keys whose imported copy is out of date, and returns whether the import is finished. An unavailable
    /// source or target becomes an error only after `--retry` has elapsed.
    fn run(&mut self, copier: &mut Copier, primary: &mut Primary, spool: &Spool) -> Result<bool> {
        match self.attempt(copier, primary, spool) {
            Err(ImportError::SourceUnavailable { .. } | ImportError::TargetUnavailable(_))
                if copier.job.may_retry(&mut self.failing_since) =>
            {
                Ok(false)
            }
            outcome => {
                self.failing_since = None;
                outcome
            }
        }
    }

    fn attempt(
        &mut self,
        copier: &mut Copier,
        primary: &mut Primary,
        spool: &Spool,
    ) -> Result<bool> {
        let finishing = copier.job.finishing.load(Ordering::Relaxed);
        let (_, lag) = spool.lag();
        primary.locate()?;
        let offset = primary.offset(&spool.history())?;
        if finishing {
            self.goal.get_or_insert(offset);
        }
        copier.review_suspects()?;
        copier.recopy(primary, spool)?;
        copier.save()?;
        let has_reached =
            |offset: Option<u64>| offset.is_some_and(|offset| copier.at.applied >= offset);
        let mut progress = copier.progress.lock();
        progress.has_suspects = !copier.state.is_empty(Table::Suspect)?;
        if has_reached(self.reported.replace(offset)) && lag <= CAUGHT_UP {
            progress.stage = ImportStage::CaughtUp;
        }
        Ok(has_reached(self.goal) && copier.at.phase == Phase::Changes)
    }
}
