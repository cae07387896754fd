//! The watchdog thread, which detects stalled commits and stalled serving threads. It is a separate thread because any thread
//! that waits for a commit may perform that commit itself and hang on the disk. A thread that uses CPU does not count as stalled,
//! since a command over millions of elements eventually finishes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::write_limits::Watchdog;
use redynamo_base::timeouts::server::ORDERLY_EXIT_TIMEOUT;
use redynamo_config::Settings;
use redynamo_node::CurrentNode;
use redynamo_server::observe::system;
use redynamo_storage::{Committer, SyncPolicy};

/// How often the watchdog checks for a stall.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// If the process uses this much CPU time between two checks, it is busy rather than stalled.
const BUSY_CPU_TIME: Duration = Duration::from_millis(25);

/// Starts the watchdog thread. Must be called within the serving Tokio runtime.
pub fn start_watchdog(current: CurrentNode, settings: Arc<Settings>) -> io::Result<()> {
    let pulse = Arc::new(AtomicU64::new(0));
    let beating = pulse.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            beating.fetch_add(1, Ordering::Relaxed);
        }
    });
    thread::Builder::new()
        .name("redynamo-guard".to_owned())
        .spawn(move || watchdog_loop(&current, &settings, &pulse))
        .map(drop)
}

fn watchdog_loop(current: &CurrentNode, settings: &Settings, pulse: &AtomicU64) {
    let began = Instant::now();
    let mut disk = DiskWatchdog::default();
    let mut serving = Watchdog::default();
    let mut last_beats = 0;
    let mut computed_us = 0;
    let mut worked = 0;
    loop {
        thread::sleep(CHECK_INTERVAL);
        let Some(limit) = settings.config().disk_stall_timeout else {
            continue;
        };
        let now = began.elapsed();
        let committer = current.load().replica().committer().clone();
        let still = disk.measure_stall(now, &committer);
        if still >= limit && !committer.has_failed() {
            let seconds = still.as_secs();
            committer.halt(&format!("the disk has made no progress for {seconds} s"));
        }
        let beats = pulse.load(Ordering::Relaxed);
        if std::mem::replace(&mut last_beats, beats) == beats {
            let cpu = system::cpu();
            let before = std::mem::replace(&mut computed_us, cpu.system_us + cpu.user_us);
            worked += u64::from(u128::from(computed_us - before) >= BUSY_CPU_TIME.as_micros());
        }
        if serving.measure_stall(now, u64::MAX, beats + worked) >= limit + ORDERLY_EXIT_TIMEOUT {
            let dir = settings.config().dir.display().to_string();
            tracing::error!(
                "All worker threads are blocked on the disk of {dir}: the process exits"
            );
            std::process::exit(1);
        }
    }
}

/// Detects stalled commits and syncs.
#[derive(Default)]
struct DiskWatchdog {
    commits: Watchdog,
    syncs: Watchdog,
}

impl DiskWatchdog {
    fn measure_stall(&mut self, now: Duration, committer: &Committer) -> Duration {
        let (committed, synced) = (committer.committed().0, committer.synced().0);
        let to_sync = if committer.policy() == SyncPolicy::No {
            synced
        } else {
            committed
        };
        let submitted = committer.last_submitted().0;
        let commits = self.commits.measure_stall(now, submitted, committed);
        commits.max(self.syncs.measure_stall(now, to_sync, synced))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_storage::{Change, MemoryStore, Space};

    #[test]
    fn the_disk_counts_as_stalled_while_a_pending_commit_or_fsync_makes_no_progress() {
        let committer = Committer::new(Arc::new(MemoryStore::new()), SyncPolicy::EverySec).unwrap();
        let mut disk = DiskWatchdog::default();
        let second = Duration::from_secs(1);
        let mut check = |at: u32| disk.measure_stall(second * at, &committer);
        assert_eq!(
            (check(0), check(1)),
            (Duration::ZERO, Duration::ZERO),
            "there is nothing to do"
        );
        committer
            .submit([Change::put(Space::Data, "k", "v")], &[])
            .unwrap();
        assert_eq!((check(2), check(3)), (second, second * 2));
        committer.commit_pending();
        assert_eq!(
            (check(4), check(5)),
            (second, second * 2),
            "committed, and not synced"
        );
        committer.sync().unwrap();
        assert_eq!(check(6), Duration::ZERO);
        committer
            .submit([Change::put(Space::Data, "k", "v")], &[])
            .unwrap();
        committer.set_policy(SyncPolicy::No);
        committer.commit_pending();
        assert_eq!(
            (check(7), check(8)),
            (Duration::ZERO, Duration::ZERO),
            "nobody wants it synced"
        );
    }
}
