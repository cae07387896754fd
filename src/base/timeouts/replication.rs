//! Time limits of the coordinator. Most scale with `peer-timeout-ms`.

use std::time::Duration;

/// A time limit in sixteenths of the peer timeout.
#[derive(Debug, Clone, Copy)]
pub struct PeerTimeouts(u32);

impl PeerTimeouts {
    #[inline]
    pub fn of(self, peer_timeout: Duration) -> Duration {
        peer_timeout * self.0 / 16
    }
}

const HALF: PeerTimeouts = PeerTimeouts(8);
const QUARTER: PeerTimeouts = PeerTimeouts(4);
const EIGHTH: PeerTimeouts = PeerTimeouts(2);

const fn times(count: u32) -> PeerTimeouts {
    PeerTimeouts(count * 16)
}

// Time limits of reads and unfenced writes

/// For this long after the set of live nodes or owners changes, the cluster view may still be settling. A command that cannot run
/// therefore waits for a newer view instead of failing.
pub const FRESH_VIEW: PeerTimeouts = QUARTER;
/// This long before its deadline, a write stops waiting for the node's actor id to be verified, without which it cannot be
/// assigned dots.
pub const DOTS_MARGIN: PeerTimeouts = QUARTER;
/// This long before its deadline, a write stops waiting for enough replicas or for its coordinator to catch up.
pub const TAKEOVER_MARGIN: PeerTimeouts = HALF;
/// A write retries a failed coordinator takeover only if at least this much time remains before its deadline.
pub const RETRY_MARGIN: PeerTimeouts = EIGHTH;
/// How long a write waits for other replicas to respond when it asks for their versions of its rows, or for the terms of those
/// versions.
pub const READ_BEFORE_WRITE: PeerTimeouts = HALF;
/// How long `WATCH` waits for the other owners to take a copy. The node that forwarded it waits for a whole `peer_timeout`.
pub const WATCH_COPY: PeerTimeouts = HALF;
/// The longest wait for an owner before a stand-in receives the delta.
pub const STAND_IN_AFTER: PeerTimeouts = HALF;
/// How long replication continues after the client has received `UNKNOWN`.
pub const ABANDONED_WRITE: PeerTimeouts = times(10);
/// The minimum time that a read waits for a slow peer before it also asks another (a hedged read). A shorter wait would gain
/// little, since the second request takes about this long.
pub const LEAST_HEDGE: Duration = Duration::from_millis(1);
/// How long writes wait for eviction to free space. Disk space is freed only by compaction, which may take ten seconds to begin.
pub const CREDIT_WAIT: Duration = Duration::from_secs(15);
/// How long `WAITAOF` without a timeout waits for this node's disk.
pub const LOCAL_SYNC: PeerTimeouts = times(10);
/// The longest pause before `WAIT` polls the replicas again.
pub const WAIT_POLL: Duration = Duration::from_millis(20);

// Time limits of coordinator changes

/// How long a would-be coordinator waits for the owners to grant it a term.
pub const CLAIM: PeerTimeouts = HALF;
/// How long a node that requests a term still waits for a peer whose vote it does not need.
pub const CLAIM_GRACE: PeerTimeouts = EIGHTH;
/// The initial backoff when two nodes compete for a term. It doubles with each attempt, and has jitter.
pub const CLAIM_BACKOFF: Duration = Duration::from_millis(5);
/// How often a new coordinator asks its predecessor whether large writes are still in progress.
pub const HANDOVER_POLL: Duration = Duration::from_millis(10);
/// The maximum time that a new coordinator waits for its predecessor's large writes to finish. A limit is needed because the
/// predecessor may not know that it was replaced, and keep writing.
pub const HANDOVER: Duration = Duration::from_secs(300);

// Time limits of atomic commits (steps)

/// How long `FLUSHDB`, `FLUSHALL` or `SWAPDB` waits for its locks, which may need a coordinator takeover in every database.
pub const LOCK_ALL: PeerTimeouts = times(15);
/// How long owners keep the reply to a forwarded write, in case it is resent: twice the command timeout, [`STEP`].
pub const REPLIES_KEPT: PeerTimeouts = times(10);
/// How long a node tries to learn whether a step committed: the command timeout, [`STEP`], minus one peer timeout for a failed
/// call.
pub const OUTCOME: PeerTimeouts = times(4);
/// How long a command waits for key locks, a coordinator takeover or the outcome of its commit.
pub const STEP: PeerTimeouts = times(5);
/// The pause before an undecided step is checked again.
pub const STEP_POLL: Duration = Duration::from_millis(20);
/// How often a scan or search checks whether the steps that were being committed when it began are applied.
pub const COMMIT_POLL: Duration = Duration::from_millis(1);
/// The longest time for which a node computes the answer to one search.
pub const SEARCH_QUERY: Duration = Duration::from_secs(60);
/// How often a search checks whether a partition has another coordinator.
pub const SEARCH_RETRY: Duration = Duration::from_millis(50);
/// A forwarded command times out this much earlier on its coordinator than on the forwarding node, to leave time for the reply.
pub const REPLY_MARGIN: PeerTimeouts = HALF;
/// How long regions that a takeover has gathered wait for the others, so that their fences share one sync of the disks.
pub const FENCE_TOGETHER: PeerTimeouts = EIGHTH;
/// How long a peer's request waits for this node to finish taking over as coordinator.
pub const FENCE_FOR_PEER: PeerTimeouts = HALF;
/// A command that has waited this long for its key locks gets priority over transactions that span coordinators.
pub const URGENT_AFTER: PeerTimeouts = QUARTER;
/// A script that takes more CPU time than this shares no round with other commands.
pub const SHARED_SCRIPT: Duration = Duration::from_millis(2);
/// For this long, a reading of a thread's CPU clock serves all scripts that start on it.
pub const SCRIPT_CPU_READING: Duration = Duration::from_millis(1);
/// After this long, a round with scripts leaves its remaining commands to the next. Other threads may be blocked on its regions.
pub const ROUND_SLICE: Duration = Duration::from_millis(50);
/// The least pause between two probes of a coordinator, and how long the result of one counts.
pub const PROBE_PAUSE: Duration = Duration::from_millis(200);
pub const PROBE_KEPT: Duration = Duration::from_secs(1);
/// A probe that is unanswered for this long has failed.
pub const PROBE: PeerTimeouts = HALF;
/// How long `DYNAMO.READY` waits for probes: longer than [`PROBE`] by default, and shorter than the command line waits.
pub const PROBE_WAIT: Duration = Duration::from_millis(1_200);
/// How long `/ready` waits for probes. Kubernetes waits one second for the page.
pub const READY_TIMEOUT: Duration = Duration::from_millis(500);
/// A batch of pipelined commands that is refused only after this long is not tried again in parts.
pub const SLOW_REFUSAL: PeerTimeouts = HALF;
/// How long an owner that has missed an intent holds back later ones, while their coordinator syncs the missed step.
pub const SYNC_AFTER_GAP: PeerTimeouts = QUARTER;
/// How long the sync that precedes a step's hints may wait, so that many steps share it.
pub const SYNC_BEFORE_HINTS: Duration = Duration::from_millis(50);

/// The longest interval between liveness checks of a node that a distributed transaction is waiting for.
pub const LIVENESS_CHECK: PeerTimeouts = EIGHTH;
/// The timeout of a request whose receiver has to call other nodes.
pub const NESTED_CALL: PeerTimeouts = times(2);
/// After an attempt at a database-wide command such as `FLUSHDB` is aborted, how long it keeps retrying without a reachable
/// majority of owners. An overloaded owner may be marked as down only briefly.
pub const STALLED_OWNERS: PeerTimeouts = times(2);
/// How long a node that reaches the owners retries a command whose coordinator does not, and would refuse it or use stand-ins.
pub const AWAIT_SUCCESSOR: PeerTimeouts = times(3);
/// How long a step may keep fetching remote rows and re-evaluating. A script that picks new keys each time would never end.
pub const REMOTE_READS: PeerTimeouts = times(120);

// Time limits of scans, flushes and repair

/// How long a coordinator may take for one page of keys.
pub const SCAN_PAGE: PeerTimeouts = times(5);
/// The timeout of a request that asks a peer to delete all keys of some regions.
pub const CLEAR_CALL: PeerTimeouts = PeerTimeouts(CLEAR_START.0 + CLEAR.0);
/// A node must begin deleting keys within this time of a `FLUSHDB` or `FLUSHALL`.
pub const CLEAR_START: PeerTimeouts = times(5);
/// How long `FLUSHDB` or `FLUSHALL` may take to empty regions. The limit is generous because owners acknowledge a flush only
/// after all earlier writes, and a late reply is better than `UNKNOWN`.
pub const CLEAR: PeerTimeouts = times(15);
/// The initial delay before `FLUSHDB` or `FLUSHALL` resends a failed request.
pub const CLEAR_BACKOFF: PeerTimeouts = PeerTimeouts(1);
/// The timeout of an anti-entropy request, and the longest time that a command waits for this node to catch up.
pub const PULL: PeerTimeouts = times(5);
/// Counter tombstones are collected once all members have been up for this long, so that a node that was paused or cut off has
/// sent the writes that it had begun.
pub const SETTLED_AFTER: Duration = Duration::from_secs(5);
/// The cluster counts as fully repaired once all members have been up for this long and no stand-in is known to hold data.
pub const HEALED_AFTER: Duration = Duration::from_secs(30);

// Time limits of scripts and blocking commands

/// A script that has taken this much CPU time counts as slow, and hands its thread's other tasks to other threads so that it does
/// not stall them.
pub const SLOW_SCRIPT: Duration = Duration::from_millis(5);
/// The maximum age of the cached function libraries.
pub const LIBRARIES_CACHED: Duration = Duration::from_secs(1);
/// The time limit for running a Lua function library's top-level code, which registers its functions.
pub const LIBRARY_LOAD: Duration = Duration::from_millis(500);
/// How long a woken client may take to retry its blocking command before those behind it go first. It is also the longest that a
/// write delays its reply for the clients that it wakes.
pub const BLOCKED_TURN: Duration = Duration::from_millis(250);
/// The initial and maximum backoff before a blocked client registers again in the wait queues of its keys.
pub const MIN_REQUEUE_BACKOFF: Duration = Duration::from_millis(20);
pub const MAX_REQUEUE_BACKOFF: Duration = Duration::from_millis(640);

// Time limits of pub/sub, `MONITOR` and client-side caching

/// The pause before messages that a peer has not confirmed are sent again.
pub const RESEND_MESSAGES: Duration = Duration::from_millis(100);
/// How often a publisher that waits for a peer checks whether the peer is still live.
pub const PACED_PEER_CHECK: Duration = Duration::from_millis(100);
/// The longest that a write waits for a peer to confirm the messages of earlier writes.
pub const PACED_WRITE: PeerTimeouts = QUARTER;
/// How often a node renews its peers' leases on its subscriber counts.
pub const RENEW_SUBSCRIBER_LEASES: Duration = Duration::from_millis(250);
/// How long a node relies on a peer's subscriber counts. It must cover two renewals.
pub const SUBSCRIBER_LEASE: Duration = Duration::from_millis(900);
/// How long a node honours a lease on its subscriber counts. The excess allows for clocks that run at different rates.
pub const SUBSCRIBER_PROMISE: Duration = Duration::from_secs(1);
/// The least time between two updates of subscriber counts that no client waits for.
pub const UNAWAITED_SUBSCRIBER_UPDATE: Duration = Duration::from_millis(10);
/// The longest that a write on a single node waits for an earlier one to publish its messages.
pub const PUBLISH_TURN: Duration = Duration::from_millis(100);
/// The longest that a response to a peer is delayed so that earlier `MONITOR` lines reach that peer first.
pub const MONITOR_LINES: PeerTimeouts = QUARTER;
/// How long a client that enables tracking waits until this node has polled each peer for changed keys.
pub const FIRST_POLLS: PeerTimeouts = times(2);
/// How long a peer's long poll for changed keys (client-side caching) is held open when there are none.
pub const LONG_POLL: PeerTimeouts = QUARTER;
/// How long `FLUSHDB` or `FLUSHALL` delays client-side cache invalidations, to send one instead of one per region.
pub const FLUSH_INVALIDATION: PeerTimeouts = QUARTER;
/// How long the log of changed keys (client-side caching) is kept after a peer last polled it.
pub const KEY_LOG_KEPT: PeerTimeouts = times(4);
/// A key that is still stored this long after its expiry shows that the background deletion of expired keys is behind.
pub const REAPER_OVERDUE: PeerTimeouts = times(4);
/// The interval of background maintenance for client-side caching, and the pause before a failed poll of a peer is retried.
pub const TRACKING_PAUSE: Duration = Duration::from_millis(100);
/// While a step across coordinators runs, the next one waits at most this long for tasks on other keys to join it.
pub const GATHER: Duration = Duration::from_millis(20);
/// The longest wait for locks that may be part of a deadlock.
pub const UNORDERED_LOCK: PeerTimeouts = EIGHTH;
/// The time within which repeated contention marks a key as hot.
pub const CONTENTION_WINDOW: Duration = Duration::from_millis(500);
/// How long the tasks on a hot key are passed to another runner.
pub const SHARED_RUNNER: Duration = Duration::from_secs(15);
/// How long reads may go before a step that has locked their keys. Its client gets `UNKNOWN` no sooner than [`STEP_POLL`] after that
/// lock, and its next read must then wait for the outcome. A takeover that finds the step waits as long.
pub const READS_PASS_LOCK: Duration = Duration::from_millis(15);
/// The longest that a round on hot keys waits for the clients of the round before.
pub const AWAIT_CLIENTS: Duration = Duration::from_millis(10);
