//! Import progress: a bar on a terminal, otherwise a line every few seconds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, HumanCount, HumanDuration, ProgressStyle};
use parking_lot::Mutex;

use super::job::Job;
use super::spool::Spool;
use super::state::Checkpoint;

const LINE_EVERY: Duration = Duration::from_secs(5);

const CAUGHT_UP: &str = "Caught up. To switch: stop writing to the source, press Ctrl-C here, wait for \
                         \"Safe to switch\", then point your clients at redynamo.";
pub(crate) const NODE_AWAY: &str = "A target node is down and may hold writes that would be applied twice when it returns. Before you \
                             switch, bring it back and let this import run (again), or remove it with 'redynamo remove'.";

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImportStage {
    #[default]
    Waiting,
    Receiving,
    Checking,
    Copying,
    Following,
    CaughtUp,
}

/// The progress of one source primary or file.
#[derive(Clone, Default)]
pub struct ImportProgress {
    pub(crate) stage: ImportStage,
    /// The bytes processed in this stage. `total` is 0 if unknown.
    pub done: u64,
    total: u64,
    /// The checkpoint that was saved last.
    pub at: Checkpoint,
    pub(crate) spool: Option<Arc<Spool>>,
    /// Whether some keys had a write with an unknown outcome. The import corrects them once all target nodes are up again.
    pub(crate) has_suspects: bool,
}

impl ImportProgress {
    pub fn begin(&mut self, stage: ImportStage, total: u64) {
        (self.stage, self.done, self.total) = (stage, 0, total);
    }
}

/// The progress of one import stage, as (bytes processed, total bytes) for each source Redis primary.
#[derive(Default)]
struct StageTally(Vec<(u64, u64)>);

impl StageTally {
    /// Sums the processed and total bytes. A primary past `stage` counts as complete, so the progress bar does not jump back.
    fn sum(&mut self, all: &[ImportProgress], stage: ImportStage) -> (u64, u64) {
        self.0.resize(all.len(), (0, 0));
        for (seen, one) in self.0.iter_mut().zip(all) {
            *seen = if one.stage == stage {
                (one.done, one.total)
            } else {
                (seen.0.max(seen.1), seen.1)
            };
        }
        self.0
            .iter()
            .fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
    }
}

pub struct Display<'a> {
    job: &'a Job,
    /// The stage of the slowest primary.
    pub(crate) stage: ImportStage,
    tally: StageTally,
    has_suspects: bool,
    printed: (String, Instant),
}

impl<'a> Display<'a> {
    pub fn new(job: &'a Job) -> Display<'a> {
        if let Ok(style) = ProgressStyle::with_template("{bar:12} {msg}") {
            job.bar.set_style(style);
        }
        Display {
            job,
            stage: ImportStage::Waiting,
            tally: StageTally::default(),
            has_suspects: false,
            printed: (String::new(), Instant::now()),
        }
    }

    pub fn update(&mut self, all: &[Mutex<ImportProgress>]) {
        let all: Vec<ImportProgress> = all.iter().map(|one| one.lock().clone()).collect();
        let stage = all.iter().map(|one| one.stage).min().unwrap_or_default();
        if std::mem::replace(&mut self.stage, stage) != stage {
            self.job.bar.reset();
            self.tally = StageTally::default();
            if stage == ImportStage::CaughtUp {
                self.job.report(CAUGHT_UP);
            }
        }
        let has_suspects = self.job.is_live() && all.iter().any(|one| one.has_suspects);
        if std::mem::replace(&mut self.has_suspects, has_suspects) != has_suspects {
            self.job.report(if has_suspects {
                NODE_AWAY
            } else {
                "All target nodes are up again, and the keys affected by the outage are corrected."
            });
        }
        let line = self.status(&all);
        let (last_line, printed_at) = &self.printed;
        if self.job.bar.is_hidden() && printed_at.elapsed() >= LINE_EVERY && *last_line != line {
            self.job.report(&line);
            self.printed = (line.clone(), Instant::now());
        }
        self.job.bar.set_message(line);
    }

    fn status(&mut self, all: &[ImportProgress]) -> String {
        let (done, total) = self.tally.sum(all, self.stage);
        let bar = &self.job.bar;
        let is_unknown = total == 0 && self.stage < ImportStage::Following;
        bar.set_length(if is_unknown { u64::MAX } else { total });
        bar.set_position(done);
        let bytes = match total {
            0 => HumanBytes(done).to_string(),
            _ => format!(
                "{} of {}, {:#} left",
                HumanBytes(done),
                HumanBytes(total),
                HumanDuration(bar.eta())
            ),
        };
        let keys = HumanCount(all.iter().map(|one| one.at.keys).sum());
        let changes = HumanCount(all.iter().map(|one| one.at.changes).sum());
        let lags = all.iter().filter_map(|one| Some(one.spool.as_ref()?.lag()));
        let lag = lags.reduce(|one, other| (one.0 + other.0, one.1.max(other.1)));
        let lag = lag.map_or_else(String::new, |(bytes, time)| {
            format!("; lag {}, {:.1} s", HumanBytes(bytes), time.as_secs_f64())
        });
        match self.stage {
            ImportStage::Waiting => "Waiting for the snapshot".to_owned(),
            ImportStage::Receiving => format!("Receiving the snapshot: {bytes}"),
            ImportStage::Checking => format!("Checking: {bytes}"),
            ImportStage::Copying => format!("Copying: {keys} keys, {bytes}{lag}"),
            ImportStage::Following | ImportStage::CaughtUp => {
                format!("Following: {keys} keys, {changes} changes{lag}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_includes_primaries_that_finished_their_snapshot() {
        let mut all = vec![ImportProgress::default(); 2];
        for (one, done) in all.iter_mut().zip([90, 10]) {
            one.begin(ImportStage::Copying, 100);
            one.done = done;
        }
        let mut tally = StageTally::default();
        assert_eq!(tally.sum(&all, ImportStage::Copying), (100, 200));
        all[0].begin(ImportStage::Following, 0);
        assert_eq!(tally.sum(&all, ImportStage::Copying), (110, 200));
    }
}
