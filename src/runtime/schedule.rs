//! Starts the backups of `backup-schedule`. Each node follows its own clock, and all derive the same name from the time. One
//! node's backup includes the others, so they take turns: each starts the backup only if no earlier node has.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use redynamo_base::history::log_event;
use redynamo_node::{BackupStage, BackupTrigger, Node};
use redynamo_server::Server;
use redynamo_server::observe::system::now_ms;
use redynamo_storage::backup::catalog::{is_scheduled, scheduled_name};

const TICK: Duration = Duration::from_millis(250);
/// How long `DYNAMO.BACKUP` keeps showing the previous result before a scheduled backup starts, for clients that poll it.
const STATUS_RETENTION_MS: u64 = 1000;
const RETRY_SECONDS: u64 = 60;
/// How long a node leaves each live node before it to start a scheduled backup.
const STAGGER_SECONDS: u64 = 1;
/// How late a node may still start a scheduled backup, which would otherwise not show the time in its name.
const MAX_LATENESS_SECONDS: u64 = 300;

/// Starts each scheduled backup when it is due.
pub(super) async fn run_backup_schedule(server: Arc<Server>) {
    let mut attempts = BackupAttempts::starting_at(now_ms() / 1000);
    loop {
        sleep(TICK).await;
        let (node, now) = (server.node(), now_ms() / 1000);
        let config = server.settings().config();
        let schedule = config.backup.schedule.as_ref();
        let turn = || (now + 1).saturating_sub(start_delay_seconds(&node));
        let Some(due) = schedule.and_then(|times| times.before(turn())) else {
            attempts = BackupAttempts::starting_at(now);
            continue;
        };
        let status = node.backups.backup_status();
        let busy = status.is_running() || now_ms().abs_diff(status.ended_ms) < STATUS_RETENTION_MS;
        if !busy && attempts.try_begin(due, now, node.backups.last_backup().failed) {
            let cluster = node.membership().cluster;
            let name = scheduled_name(cluster, due);
            let is_later = is_scheduled(cluster, &status.name)
                && (due..=now).contains(&(status.began_ms / 1000));
            let is_made = status.stage == BackupStage::Written && (status.name == name || is_later);
            if !is_made
                && let Err(error) = node.backups.begin_backup(&name, BackupTrigger::Schedule)
            {
                log_event!(
                    warn,
                    Backup,
                    "The scheduled backup {name} did not begin: {error}"
                );
                node.backups.note_backup_result(None);
            }
        }
    }
}

/// Returns how many seconds after the scheduled time it is this node's turn.
fn start_delay_seconds(node: &Node) -> u64 {
    let view = node.executor.view().load();
    let earlier = view
        .nodes
        .keys()
        .filter(|it| **it < view.me && view.counts_in_quorum(**it));
    earlier.count() as u64 * STAGGER_SECONDS
}

/// Decides when to start or retry a scheduled backup. Times are Unix seconds.
struct BackupAttempts {
    /// Backups due up to this time have been attempted, or were due before the schedule took effect.
    handled: u64,
    /// When the latest attempt at a scheduled backup began, in seconds. A failed backup is retried no sooner than `RETRY_SECONDS`
    /// later.
    latest: Option<u64>,
}

impl BackupAttempts {
    fn starting_at(now: u64) -> BackupAttempts {
        BackupAttempts {
            handled: now,
            latest: None,
        }
    }

    /// Returns whether to start or retry the backup scheduled for `due`.
    fn try_begin(&mut self, due: u64, now: u64, failed: bool) -> bool {
        if self.handled > now + MAX_LATENESS_SECONDS {
            // The last backup's time is far in the future, so the clock was set back. Restart the schedule from now, or no backup
            // would run until that time.
            *self = BackupAttempts::starting_at(now);
        }
        let retry = failed
            && due == self.handled
            && self.latest.is_some_and(|at| now >= at + RETRY_SECONDS);
        let begin = (due > self.handled || retry) && now <= due + MAX_LATENESS_SECONDS;
        if begin {
            self.handled = due;
            self.latest = Some(now);
        }
        begin
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hourly(started: u64, seconds: impl Iterator<Item = u64>, failed: bool) -> Vec<u64> {
        let mut attempts = BackupAttempts::starting_at(started);
        seconds
            .filter(|now| attempts.try_begin(now / 3600 * 3600, *now, failed))
            .collect()
    }

    #[test]
    fn a_backup_runs_once_per_scheduled_time_and_a_failed_one_is_retried_for_five_minutes() {
        assert_eq!(hourly(10, 10..8000, false), [3600, 7200]);
        assert_eq!(
            hourly(10, 10..7000, true),
            [3600, 3660, 3720, 3780, 3840, 3900]
        );
    }

    #[test]
    fn a_clock_that_jumps_neither_repeats_a_backup_nor_stops_the_schedule() {
        assert_eq!(hourly(10, (10..3610).chain(3590..4000), false), [3600]);
        assert_eq!(
            hourly(10, 5000..8000, false),
            [7200],
            "too late for the first"
        );
        assert_eq!(hourly(1_000_000, 10..4000, false), [3600]);
    }
}
