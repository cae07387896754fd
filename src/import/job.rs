//! The state shared by all threads of an import: options, the target's limits, and stop flags.

use std::io::{Write, stdout};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant, UNIX_EPOCH};

use indicatif::ProgressBar;

use super::entrance::Entrance;
use super::error::{ImportError, Result};
use super::options::{Import, ImportOrigin};
use super::target::TargetFacts;
use redynamo_runtime::first_load::LocalConnector;

/// The pause between two attempts.
pub(crate) const PAUSE: Duration = Duration::from_millis(200);

pub struct Job {
    pub options: Import,
    /// The target node given on the command line.
    pub(crate) entrance: Entrance,
    /// The connection to this process's own node, which is the target when a node imports at startup.
    pub(crate) own_node: Option<LocalConnector>,
    pub facts: TargetFacts,
    pub(crate) bar: ProgressBar,
    /// Set to apply the source's changes so far and then exit.
    pub(crate) finishing: AtomicBool,
    /// Set to exit as soon as possible.
    pub(crate) aborting: AtomicBool,
}

impl Job {
    /// Whether the source is a server, from which a key can be read again.
    pub fn is_live(&self) -> bool {
        matches!(self.options.origin, ImportOrigin::Server(_))
    }

    /// Whether the import has a target; a dry run needs none.
    pub(crate) fn has_target(&self) -> bool {
        !self.facts.cluster_id.is_empty()
    }

    pub(crate) fn check_abort(&self) -> Result<()> {
        if self.aborting.load(Ordering::Relaxed) {
            Err(ImportError::Interrupted)
        } else {
            Ok(())
        }
    }

    /// Notes when a series of failures began, and returns whether `--retry` allows another attempt.
    pub(crate) fn may_retry(&self, failing_since: &mut Option<Instant>) -> bool {
        failing_since.get_or_insert_with(Instant::now).elapsed() < self.options.retry
    }

    /// Retries `attempt` while the source or target is unavailable, up to the `--retry` timeout.
    pub(crate) fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let mut since = None;
        loop {
            match attempt() {
                Err(ImportError::SourceUnavailable { .. } | ImportError::TargetUnavailable(_))
                    if self.may_retry(&mut since) =>
                {
                    self.check_abort()?;
                    sleep(PAUSE);
                }
                outcome => return outcome,
            }
        }
    }

    /// Prints a line above the progress bar, or logs it. A closed output must not end the import.
    pub fn report(&self, line: &str) {
        if self.own_node.is_some() {
            tracing::info!("{line}");
        } else {
            let _ = self.bar.suspend(|| writeln!(stdout(), "{line}"));
        }
    }
}

/// Returns the current time in Unix milliseconds.
pub(crate) fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
