//! Time limits of membership, handoff, backups, exports and large transfers.

use std::time::Duration;

use crate::base::limits::PART_TAKEN_WITHIN;

/// How long a peer may take to read a frame or the directory of a backup.
pub(crate) const BACKUP_PART: Duration = Duration::from_secs(10);
/// How long a restore waits for a handoff that makes no progress.
pub(crate) const RESTORE_HANDOFF: Duration = Duration::from_secs(5);
/// How long eviction waits for a peer's fill report before it uses the previous one.
pub(crate) const FILL_REPORT: Duration = Duration::from_millis(100);
/// How long a newly admitted member may take to start responding.
pub(crate) const NEW_MEMBER: Duration = Duration::from_secs(1);
/// The pause between attempts to reach such a member.
pub(crate) const NEW_MEMBER_RETRY: Duration = Duration::from_millis(20);
/// How long a stopping node waits for peers to stop forwarding. They never stop for partitions that only it owns.
pub(crate) const RESIGNATION: Duration = Duration::from_secs(1);
/// How long a step of an export may take. It may read a very large collection; a dead node is detected by its link.
pub(crate) const FEED_STEP: Duration = Duration::from_secs(600);
/// How long an unread long reply is kept: longer than a client may take to receive the previous part.
pub(crate) const IDLE_LONG_REPLY: Duration = PART_TAKEN_WITHIN.saturating_mul(2);
/// Large work that has not advanced for this long stops extending time limits.
pub(crate) const STUCK_WORK: Duration = Duration::from_secs(300);
/// How long a feed is kept after its export has stopped renewing it.
pub(crate) const IDLE_FEED: Duration = Duration::from_secs(30);
/// How long an unread loan is kept while its region is busy: the receiver may be waiting in line.
pub(crate) const IDLE_LOAN_IN_BUSY_REGION: Duration = Duration::from_secs(600);

/// How long an unread loan is kept.
pub(crate) fn idle_loan(peer_timeout: Duration) -> Duration {
    peer_timeout * 10
}

/// How long a peer may take to send one part of a loan.
pub(crate) fn loan_part(peer_timeout: Duration) -> Duration {
    peer_timeout * 5
}

/// How long one lent delta may keep others waiting under `maxmemory`.
pub(crate) fn lent_delta(peer_timeout: Duration) -> Duration {
    peer_timeout * 4
}

/// How long to wait for a patch that may be in flight before fetching the whole value.
pub(crate) fn patch_in_flight(peer_timeout: Duration) -> Duration {
    peer_timeout / 10
}

/// The interval between reports of large work. Shorter work needs no report.
pub(crate) fn progress_report(peer_timeout: Duration) -> Duration {
    peer_timeout / 4
}

/// How long an export may hold back writes: less than the nodes that forwarded them wait.
pub(crate) fn export_write_hold(peer_timeout: Duration) -> Duration {
    peer_timeout / 2
}

/// How long an owner waits for the outcome of an intent before it asks for it.
pub(crate) fn intent_outcome(peer_timeout: Duration) -> Duration {
    peer_timeout / 2
}

/// How long an owner may take to store a window of hints.
pub(crate) fn hint_delivery(peer_timeout: Duration) -> Duration {
    peer_timeout * 5
}

/// A response that took this long counts as a heartbeat, since pings may be queued behind it.
pub(crate) fn slow_response(peer_timeout: Duration) -> Duration {
    peer_timeout / 8
}

/// How long a starting node lets its peers learn its state before it takes partitions.
pub(crate) fn first_contact(failure_timeout: Duration) -> Duration {
    failure_timeout / 4
}

/// How often [`region_pull`] doubles at most.
pub(crate) const PULL_DOUBLINGS: u32 = 10;

/// How long an owner may take to pull a region. The limit doubles each time it has `expired`, up to hours.
pub(crate) fn region_pull(peer_timeout: Duration, expired: u32) -> Duration {
    peer_timeout * (30 << expired.min(PULL_DOUBLINGS))
}

/// How long the failure detector waits before it asks other nodes about a peer again.
pub(crate) fn probe_retry(failure_timeout: Duration) -> Duration {
    failure_timeout * 2
}

/// How long another node's report about a peer stays valid.
pub(crate) fn probe_result(failure_timeout: Duration) -> Duration {
    failure_timeout * 4
}
