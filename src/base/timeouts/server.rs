//! Time limits of client connections, peer sockets, startup and shutdown.

use std::time::Duration;

// Time limits of client connections

/// The pause after a failed `accept`. The usual cause is that no file descriptor is free.
pub const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How often a client blocked by `CLIENT PAUSE` rereads the wall clock, which may have been adjusted.
pub const PAUSE_CLOCK_CHECK: Duration = Duration::from_secs(1);
/// Connections take turns to process large batches of requests, which limits memory use. One turn delays the others for at most
/// this long.
pub const LARGE_BATCH_HOLD: Duration = Duration::from_millis(500);
/// With many clients connected, connections take turns even for small batches of requests. One turn delays the others for at most
/// this long.
pub const CROWDED_BATCH_HOLD: Duration = Duration::from_millis(50);
/// After this long, a connection sends the replies that it has, and lets others run before its further requests.
pub const LONGEST_TURN: Duration = Duration::from_millis(10);
/// How often a connection whose commands wait for other nodes checks whether its client has closed it.
pub const CLOSE_CHECK: Duration = Duration::from_millis(20);
/// How long `CLIENT UNBLOCK` waits for the other connection, which may be stuck writing to its client.
pub const UNBLOCK: Duration = Duration::from_secs(1);

/// How long a shutdown waits for the replies to the commands that have started.
pub const LAST_REPLIES_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a shutdown waits for the listeners to close.
pub const LISTENER_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long after its start a node delays new clients instead of replying `LOADING`.
pub const STARTUP_WAIT: Duration = Duration::from_secs(2);
/// How long a new client waits for another to disconnect when `maxclients` is reached.
pub const CLIENT_SLOT_WAIT: Duration = Duration::from_millis(20);
/// When the server closes or rejects a connection, how long it waits for more input from the client before dropping the socket.
pub const CLOSING_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long input is drained from a connection that is being closed.
pub const CLOSING_TIMEOUT: Duration = Duration::from_secs(10);
/// When there are too many unauthenticated connections, the oldest are closed, but only after they have had this long to log in.
/// A client pool may open thousands at once.
pub const LOGIN_GRACE: Duration = Duration::from_secs(1);
/// A connection without requests for this long frees its buffers.
pub const BUFFER_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for a stable slot map. Without the wait, a series of partition moves would redirect a command
/// until its client gives up.
pub const STABLE_SLOTS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping node waits for cluster clients to follow a `MOVED`.
pub const REDIRECT_GRACE: Duration = Duration::from_millis(500);
/// How long the connection of a Redis replica may be idle: Redis' default `repl-timeout`.
pub const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long `MIGRATE` keeps an unused connection.
pub const MIGRATE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client of the admin port may take to send its request, and to take the response.
pub const ADMIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the console's commands may take, which is enough for a failover.
pub const CONSOLE_CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a login to the console lasts.
pub const CONSOLE_LOGIN: Duration = Duration::from_secs(12 * 3_600);
/// After this long, `DYNAMO.SIBLINGS` returns what it has found.
pub const SIBLINGS_CALL_SLICE: Duration = Duration::from_millis(200);
/// How long a peer may take for a page of `DYNAMO.SIBLINGS`, which may include a whole collection.
pub const SIBLINGS_PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit for one export to the trace collector.
pub const TRACE_EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

// Time limits of disk operations

/// How long to wait for a measurement of the free disk space.
pub const DISK_SPACE_TIMEOUT: Duration = Duration::from_millis(50);
/// The timeout of the test write that checks whether a failed disk has recovered.
pub const DISK_PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a change of cluster-wide settings waits for them to be synced to disk. On a timeout they stay in effect, and a
/// warning is logged.
pub const SETTINGS_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a scrub waits for the write-ahead log to be flushed.
pub const SCRUB_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long closing a store waits for the threads and calls that still use it, before it gives up.
pub const STORE_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a shutdown waits for the threads of a failed store.
pub const COMMITTER_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The time allowed for an orderly exit after a disk timeout. If all worker threads are still blocked then, the exit is forced.
pub const ORDERLY_EXIT_TIMEOUT: Duration = Duration::from_secs(20);

// Time limits of peer connections

/// The limit for one attempt to resolve or dial an address.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit for connecting to a peer, including the handshake.
pub const LINK_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer connection is reopened if its pings go unanswered for this long. Waiting for TCP is too slow: after a one-minute
/// outage, its next retransmission may be nearly another minute away.
pub const LINK_SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit for the handshake of an incoming peer connection.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one peer's requests may use a thread before other tasks run.
pub const PEER_TIME_SLICE: Duration = Duration::from_millis(1);
/// How long to wait for a peer's TLS handshake before falling back to plaintext, if TLS is optional. A 0.1.0 peer never answers
/// TLS, so only the fallback reveals that it is too old.
pub const OPTIONAL_TLS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an open peer connection is still served after a change of the TLS or secret settings has made it unacceptable.
pub const OUTDATED_LINK_GRACE: Duration = Duration::from_secs(5);
/// How long a starting node waits until its peers consider it live.
pub const BE_KNOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the founder of a multi-machine cluster waits in case an existing cluster contacts it as a member. Such a cluster
/// retries once a second.
pub const BE_CLAIMED_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a starting node waits for its first connection attempt to each peer.
pub const FIRST_ATTEMPTS_TIMEOUT: Duration = LINK_CONNECT_TIMEOUT.saturating_mul(2);

/// How long clients have to move to other nodes. A supervisor kills the process after `shutdown-timeout`, so a fifth of
/// that is left for closing the store.
pub fn handover_timeout(shutdown_timeout: Duration) -> Duration {
    shutdown_timeout - shutdown_timeout / 5
}

/// The timeout for probing an address, and for draining a rejected connection.
pub const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(500);

pub const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a starting node waits for an exiting process to release the data directory, and the pause between attempts.
pub const DIRECTORY_LOCK_TIMEOUT: Duration = Duration::from_secs(2);
pub const DIRECTORY_LOCK_RETRY: Duration = Duration::from_millis(20);
