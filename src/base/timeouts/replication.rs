//! Time limits of the coordinator. Most scale with `peer-timeout-ms`.

use std::time::Duration;

/// A time limit in sixteenths of the peer timeout.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerTimeouts(u32);

impl PeerTimeouts {
    #[inline]
    pub(crate) fn of(self, peer_timeout: Duration) -> Duration {
        peer_timeout * self.0 / 16
    }
}

const HALF: PeerTimeouts = PeerTimeouts(8);
const QUARTER: PeerTimeouts = PeerTimeouts(4);
const EIGHTH: PeerTimeouts = PeerTimeouts(2);

const fn times(count: u32) -> PeerTimeouts {
    PeerTimeouts(count * 16)
}

// Reads and unfenced writes

/// How long after a change of the view a command waits for the next view instead of failing.
pub(crate) const FRESH_VIEW: PeerTimeouts = QUARTER;
/// The part of its time that a write does not spend waiting until this node may issue dots.
pub(crate) const DOTS_MARGIN: PeerTimeouts = QUARTER;
/// The part of its time that a write does not spend waiting for replicas or authority.
pub(crate) const TAKEOVER_MARGIN: PeerTimeouts = HALF;
/// A write with less time left does not repeat a failed takeover.
pub(crate) const RETRY_MARGIN: PeerTimeouts = EIGHTH;
/// How long a write waits for the rows or terms of other replicas.
pub(crate) const READ_BEFORE_WRITE: PeerTimeouts = HALF;
/// The longest wait for an owner before a stand-in receives the delta.
pub(crate) const STAND_IN_AFTER: PeerTimeouts = HALF;
/// How long replication continues after the client has received `UNKNOWN`.
pub(crate) const ABANDONED_WRITE: PeerTimeouts = times(10);
/// How long the removal of a deposed coordinator's value is remembered.
pub(crate) const REMOVED_VALUES_KEPT: Duration = Duration::from_secs(60);
/// The shortest delay before a hedged read. Asking a second peer takes about as long.
pub(crate) const LEAST_HEDGE: Duration = Duration::from_millis(1);
/// How long writes wait for eviction. A store may take ten seconds to begin a compaction.
pub(crate) const CREDIT_WAIT: Duration = Duration::from_secs(15);
/// How long `WAITAOF` without a timeout waits for this node's disk.
pub(crate) const LOCAL_SYNC: PeerTimeouts = times(10);
/// The longest pause before `WAIT` polls the replicas again.
pub(crate) const WAIT_POLL: Duration = Duration::from_millis(20);

// Terms

/// How long a claim waits for grants.
pub(crate) const CLAIM: PeerTimeouts = HALF;
/// How long a claim waits for a node whose answer it does not need.
pub(crate) const CLAIM_GRACE: PeerTimeouts = EIGHTH;
/// The first backoff when another node claims too. It doubles with each try, and has jitter.
pub(crate) const CLAIM_BACKOFF: Duration = Duration::from_millis(5);
/// The pause between polls of a former coordinator.
pub(crate) const HANDOVER_POLL: Duration = Duration::from_millis(10);
/// The longest wait for a former coordinator, which may keep writing if it has missed the change.
pub(crate) const HANDOVER: Duration = Duration::from_secs(300);

// Steps

/// How long a flush or swap waits for its locks. It may need a takeover in every database.
pub(crate) const LOCK_ALL: PeerTimeouts = times(15);
/// How long owners keep the reply to a forwarded write: twice [`STEP`].
pub(crate) const REPLIES_KEPT: PeerTimeouts = times(10);
/// How long a node searches for the outcome of a step: the rest of [`STEP`] after one failed call.
pub(crate) const OUTCOME: PeerTimeouts = times(4);
/// How long a command waits for locks, a takeover or its outcome.
pub(crate) const STEP: PeerTimeouts = times(5);
/// The pause before an undecided step is checked again.
pub(crate) const STEP_POLL: Duration = Duration::from_millis(20);
/// A forwarded command stops waiting this long before its sender does.
pub(crate) const REPLY_MARGIN: PeerTimeouts = HALF;
/// How long a peer's request waits for this node's takeover.
pub(crate) const FENCE_FOR_PEER: PeerTimeouts = HALF;
/// A command that has queued for this long overtakes steps across coordinators.
pub(crate) const URGENT_AFTER: PeerTimeouts = QUARTER;
/// The longest interval between checks that an awaited node is still there.
pub(crate) const LIVENESS_CHECK: PeerTimeouts = EIGHTH;
/// The limit of a request whose receiver has to call other nodes.
pub(crate) const NESTED_CALL: PeerTimeouts = times(2);
/// How long an interrupted flush waits for owners that are considered dead.
pub(crate) const STALLED_OWNERS: PeerTimeouts = times(2);
/// How long a step may keep reading. A script that picks new keys in each evaluation would never end.
pub(crate) const REMOTE_READS: PeerTimeouts = times(120);

// Whole regions

/// How long a coordinator may take for one page of keys.
pub(crate) const SCAN_PAGE: PeerTimeouts = times(5);
/// The limit of a request to clear regions.
pub(crate) const CLEAR_CALL: PeerTimeouts = PeerTimeouts(CLEAR_START.0 + CLEAR.0);
/// A node must begin to clear within this time of the command.
pub(crate) const CLEAR_START: PeerTimeouts = times(5);
/// How long a clear may take. Owners acknowledge it after all earlier writes, and a late reply is better than `UNKNOWN`.
pub(crate) const CLEAR: PeerTimeouts = times(15);
/// The first pause before a clear is sent again.
pub(crate) const CLEAR_BACKOFF: PeerTimeouts = PeerTimeouts(1);
/// The limit of an anti-entropy request, and of a catch-up that a command waits for.
pub(crate) const PULL: PeerTimeouts = times(5);
/// Lost copies count as replaced when all members were up for this long, with no stand-in known to hold data.
pub(crate) const HEALED_AFTER: Duration = Duration::from_secs(30);

// Scripts and blocking commands

/// A script that runs for longer counts as slow.
pub(crate) const SLOW_SCRIPT: Duration = Duration::from_millis(5);
/// The maximum age of the cached function libraries.
pub(crate) const LIBRARIES_CACHED: Duration = Duration::from_secs(1);
/// How long a library may take to register its functions.
pub(crate) const LIBRARY_LOAD: Duration = Duration::from_millis(500);
/// How long a woken client may take before the next one is woken, and how long a write waits for it.
pub(crate) const BLOCKED_TURN: Duration = Duration::from_millis(250);
/// The first and the longest pause before a blocked client requests a place in a queue again.
pub(crate) const REQUEUE_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(20), Duration::from_millis(640));

// Monitors and client-side caching

/// How long a reply waits until the peer has received earlier `MONITOR` lines.
pub(crate) const MONITOR_LINES: PeerTimeouts = QUARTER;
/// How long a tracking client waits for the first poll of a peer.
pub(crate) const FIRST_POLLS: PeerTimeouts = times(2);
/// How long a poll of the key log waits for a change.
pub(crate) const LONG_POLL: PeerTimeouts = QUARTER;
/// How long a flush delays invalidations, to combine them.
pub(crate) const FLUSH_INVALIDATION: PeerTimeouts = QUARTER;
/// How long the key log is kept after the last poll.
pub(crate) const KEY_LOG_KEPT: PeerTimeouts = times(4);
/// A key that is still stored this long after its expiry shows that the reaper is delayed.
pub(crate) const REAPER_OVERDUE: PeerTimeouts = times(4);
/// The pause between two rounds of upkeep, and before a failed poll is repeated.
pub(crate) const TRACKING_PAUSE: Duration = Duration::from_millis(100);
