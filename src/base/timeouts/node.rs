//! Time limits of membership, handoff, backups, exports and large transfers.

use std::time::Duration;

use crate::limits::PART_TAKEN_WITHIN;

/// How long a peer may take to return a chunk or the metadata of a backup.
pub const BACKUP_PART: Duration = Duration::from_secs(10);
/// A restore pauses while this node hands restored regions off to their owners. It resumes anyway if the handoff makes no
/// progress for this long.
pub const RESTORE_HANDOFF: Duration = Duration::from_secs(5);
/// How long eviction waits for peers to report how full they are. After that, it uses their previous reports.
pub const FILL_REPORT: Duration = Duration::from_millis(100);
/// How long a newly admitted member may take to start responding.
pub const NEW_MEMBER: Duration = Duration::from_secs(1);
/// The pause between attempts to reach a newly admitted member.
pub const NEW_MEMBER_RETRY: Duration = Duration::from_millis(20);
/// How long a stopping node waits for peers to stop forwarding commands to it, which they never do if it is the only owner.
pub const RESIGNATION: Duration = Duration::from_secs(1);
/// The timeout of one export request to a peer, which may read a very large collection. A dead peer is detected by its link.
pub const FEED_STEP: Duration = Duration::from_secs(600);
/// How long a node keeps a streamed reply that a peer is not fetching. Exceeds the time that a client has to read one chunk.
pub const IDLE_LONG_REPLY: Duration = PART_TAKEN_WITHIN.saturating_mul(2);
/// A large command or transfer extends the timeouts of requests that wait for it, until it makes no progress for this long.
pub const STUCK_WORK: Duration = Duration::from_secs(300);
/// How long the archive may leave unwritten that nothing has changed.
pub const ARCHIVE_IDLE: Duration = Duration::from_secs(5);
/// An archive that is further behind is reported.
pub const ARCHIVE_LAG: Duration = Duration::from_secs(10);
/// How long another site may be silent, while a node connects to it or waits for an answer.
pub const SITE_SILENCE: Duration = Duration::from_secs(3);
/// How long a starting node of the home waits to hear whether the other site has taken over.
pub const SITE_CHECK: Duration = Duration::from_secs(2);
/// How long a move of the home may take before its command reports that it has not finished.
pub const HOME_MOVE: Duration = Duration::from_secs(20);
/// A link that is further behind is reported, and the home is moved over it only by force.
pub const LINK_LAG: Duration = Duration::from_secs(3);
/// How long a node keeps its state for an export after the exporting node's last request.
pub const IDLE_FEED: Duration = Duration::from_secs(30);
/// How long data that a peer has yet to fetch (a loan) is kept while its region is busy, since the fetch may be queued.
pub const IDLE_LOAN_IN_BUSY_REGION: Duration = Duration::from_secs(600);

/// How long data offered for a peer to fetch (a loan) is kept without being read.
pub fn idle_loan(peer_timeout: Duration) -> Duration {
    peer_timeout * 10
}

/// How long a peer may take to send one chunk of large data that this node fetches (a loan).
pub fn loan_part(peer_timeout: Duration) -> Duration {
    peer_timeout * 5
}

/// The longest time that one large incoming delta may delay the next. Such deltas take turns, to stay within `maxmemory`.
pub fn lent_delta(peer_timeout: Duration) -> Duration {
    peer_timeout * 4
}

/// How long a node that lacks a version of a large value waits before fetching all of it. A patch that is still in transit may
/// supply the version meanwhile.
pub fn patch_in_flight(peer_timeout: Duration) -> Duration {
    peer_timeout / 10
}

/// The interval at which a node reports the progress of large commands and transfers to its peers. Work that finishes within one
/// interval is not reported.
pub fn progress_report(peer_timeout: Duration) -> Duration {
    peer_timeout / 4
}

/// How long the snapshot for an export or a backup may pause writes. It is shorter than the timeout of a forwarded write.
pub fn cut_write_hold(peer_timeout: Duration) -> Duration {
    peer_timeout / 2
}

/// How long that pause waits for the snapshot of a node that coordinates nothing, before the backup goes on without the node.
pub fn replica_snapshot(peer_timeout: Duration) -> Duration {
    peer_timeout / 4
}

/// How long a node waits for the last steps before the pause, before it takes its snapshot for a backup without them.
pub fn replica_lag(peer_timeout: Duration) -> Duration {
    peer_timeout / 16
}

/// How long an owner waits for the outcome of an intent before it asks for it.
pub fn intent_outcome(peer_timeout: Duration) -> Duration {
    peer_timeout / 2
}

/// How long an owner may take to store a batch of hints.
pub fn hint_delivery(peer_timeout: Duration) -> Duration {
    peer_timeout * 5
}

/// A response that took this long counts as a heartbeat, since pings may be queued behind it.
#[inline]
pub fn slow_response(peer_timeout: Duration) -> Duration {
    peer_timeout / 8
}

/// The minimum time after startup before a new node adds itself to the layout, so that its peers learn its health first.
pub fn first_contact(failure_timeout: Duration) -> Duration {
    failure_timeout / 4
}

/// The maximum number of times that the timeout for fetching a region, [`region_pull`], doubles.
pub const PULL_DOUBLINGS: u32 = 10;

/// How long an owner may take to fetch a region in a handoff. Doubles with each earlier timeout (`expired`), up to hours.
pub fn region_pull(peer_timeout: Duration, expired: u32) -> Duration {
    peer_timeout * (30 << expired.min(PULL_DOUBLINGS))
}

/// How long the failure detector waits before it asks other nodes about a peer again.
pub fn probe_retry(failure_timeout: Duration) -> Duration {
    failure_timeout * 2
}

/// How long another node's report about a peer stays valid.
pub fn probe_result(failure_timeout: Duration) -> Duration {
    failure_timeout * 4
}

/// The longest step that the failure detector's clock takes. The ping loop reads it twice as often, so a longer gap means that
/// this node was not running, and says nothing about its peers.
pub fn own_pause(failure_timeout: Duration) -> Duration {
    failure_timeout / 4
}

/// A peer whose last ping is younger than this is still pinging this node.
pub fn recent_ping(failure_timeout: Duration) -> Duration {
    failure_timeout / 4
}

/// How long a node must be cut off from running owners before it gives up coordinating.
pub fn cut_off(failure_timeout: Duration) -> Duration {
    failure_timeout / 16
}

/// How long writes may wait for a disk that stores nothing, before the node gives up coordinating.
pub fn stalled_disk(failure_timeout: Duration) -> Duration {
    failure_timeout * 3 / 4
}

/// How long `bytes` take on the slowest supported network and disk, at 10 MB a second.
pub fn slowest_transfer(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 / 10)
}

/// The least time between two pings whose round trips are used to find slow peers.
pub fn ping_sample(failure_timeout: Duration) -> Duration {
    failure_timeout / 10
}

/// A write may wait this long for a healthy disk, as when each write is synced.
pub fn usual_disk_wait(failure_timeout: Duration) -> Duration {
    failure_timeout / 40
}

/// How often, and for how long, a node whose disk seems slow looks for the next write to time.
pub fn next_write(failure_timeout: Duration) -> (Duration, Duration) {
    (failure_timeout / 200, failure_timeout / 2)
}

/// A peer is slow only if most pings take this much longer than its fastest one.
#[inline]
pub fn slow_ping(failure_timeout: Duration) -> Duration {
    failure_timeout / 80
}

/// If two nodes are demoted as slow within the first time, and the first recovers, none is for the second time: 30 seconds and
/// ten minutes with the default settings.
pub fn overload(failure_timeout: Duration) -> (Duration, Duration) {
    (failure_timeout * 15, failure_timeout * 300)
}

/// How long a node must be well before it coordinates its usual share again. Doubles with each recent failure (`strikes`): from
/// 30 seconds to about an hour with the default settings.
pub fn probation(failure_timeout: Duration, strikes: u64) -> Duration {
    match strikes {
        0 => Duration::ZERO,
        _ => failure_timeout * (15 << (strikes - 1).min(7)),
    }
}
