//! Fixed limits that several modules share, with their reasons.
//!
//! Every queue has a bound: here, in a setting, or beside its code.
//!
//! | queue | bound | at the bound |
//! |---|---|---|
//! | client connections, blocked ones included | `maxclients` | an error; the connection closes |
//! | connections without a login | `maxclients-unauthenticated`, `login-timeout` | the oldest close |
//! | a partial request, waiting requests, a MULTI | `client-query-buffer-limit` | the connection closes |
//! | one connection's requests in flight | a thousand, and one that is larger | later ones wait |
//! | unread replies and messages | `client-output-buffer-limit` | the connection closes |
//! | unread replies without that limit | 16 MiB | requests are read, and wait |
//! | a reply of over 4,096 elements and 256 KiB | 256 KiB at a time | waits a minute for the client, then closes |
//! | commands coordinated or forwarded | 65,536, or 512 MiB, of which none counts for more than 1 MiB | `NOREPLICAS not done` |
//! | requests, replies and messages of 1 MiB or more | `max-in-flight` | `OOM`; a delta is counted but still accepted |
//! | all of these, and unread replies, under `maxmemory` | their shares of it: `memory/shares.rs` | as above |
//! | memory growth of commands, scripts and connections, under `maxmemory` | free memory: `memory/headroom.rs` | `OOM`; a client that does not read is closed |
//! | a batch of changes to one peer | 64 KiB, and its last change | it is sent, and the next begins |
//! | answers to delayed changes | one timeout after they are known | the sender treats it as a refusal |
//! | loans to peers | 4,096; unread for ten timeouts | not sent; anti-entropy repairs |
//! | parts of one transfer | 4, of 256 KiB | the next waits |
//! | requests queued behind large work | 65,536 | refused; anti-entropy repairs |
//! | deltas replicated after their reply | 65,536, or 128 MiB | dropped; anti-entropy repairs |
//! | changes waiting for the store | 64 MiB | clients and peers are not read |
//! | committed steps waiting in the lanes | 8 per lane | peers are not read |
//! | changes waiting for the search indexes | a quarter of a second's work, and 4,096 | writers of documents wait |
//! | requests to one peer | 64 MiB unsent, 65,536 unanswered | fail at once, as not sent |
//! | answers to one peer | 16 MiB | its requests are not read |
//! | peer handshakes; scrapes of metrics | 64, of 5 s each | the listener's backlog |
//! | rows to fetch after a missed update | 256 at once, 65,536 noted | not acknowledged; anti-entropy repairs |
//! | applied steps that a node keeps while it catches up | 2 MiB | a new coordinator compares rows instead |
//! | stored hints | `hint-limit` | no hint; the whole region is handed off |
//! | hints in flight to one owner | 256 KiB | the next window waits |
//! | changes for the archive or a link at a coordinator; batches waiting for the archive | 32 MiB each, or 1/32 of `maxmemory` | regions are compared; cuts wait, and leave a gap |
//! | a step that merges another site's batch | the same | the batch is merged in parts, and the site is partial |
//! | pages of a sync with one peer | 4 regions, 16 in a catch-up; one page each | the next waits |
//! | blocking work | 32 threads | waits; each caller has one piece at a time |
//! | expired keys; purged rows | 200; 1,000 per iteration and region | the next iteration, 0.1 s later |
//! | messages that a live peer has not confirmed | 2 MiB from `PUBLISH`; 8 MiB from writes | their senders wait |
//! | all messages for one peer | 512 MiB; 8 MiB while it is down | the oldest are dropped; the peer disconnects its subscribers |
//! | lines of `MONITOR` of one script; in transit to peers | 8 MiB each | left out, and logged |
//! | changed keys for polling peers; invalidations for one client | 8 MiB each | all keys are invalidated |
//! | tracked keys | `tracking-table-max-keys`; 1/16 of `maxmemory` | some are invalidated |
//! | log lines of one kind | 50 in 10 s | counted and left out |
//! | traces for a collector | 1,000 per batch | not sent |
//! | slow log; error codes | `slowlog-max-len`; 128 | the oldest is dropped; counted together |

use std::cell::Cell;
use std::time::Duration;

/// The maximum length of a client's key, in bytes. The stored row key adds a prefix and an element name, and above 65,535 bytes
/// it would make the storage engine panic and poison the database.
pub const MAX_KEY_BYTES: usize = 32 * 1024;

/// The storage engine's limit on the length of an encoded row key, in bytes.
pub const MAX_ROW_KEY_BYTES: usize = 65_535;

/// The maximum length of a sorted set's member, in bytes. It is stored within its row, so it stays below the size at which values
/// are kept out of messages and backup frames.
pub const MAX_SCORED_MEMBER_BYTES: usize = 4_000_000;

/// Longest inline request, in bytes; Redis' PROTO_INLINE_MAX_SIZE.
pub const MAX_INLINE_BYTES: usize = 64 * 1024;

/// The maximum number of arguments after authentication, as in Redis since 7.0. Nothing is allocated for arguments that have not
/// arrived; those that have count towards `client-query-buffer-limit`.
pub const MAX_ARGUMENTS: usize = i32::MAX as usize;

/// The maximum number of arguments before authentication, as in Redis (CVE-2021-32675).
pub const MAX_ARGUMENTS_UNAUTHENTICATED: usize = 10;

/// The maximum argument length before authentication, as in Redis.
pub const MAX_BULK_UNAUTHENTICATED: usize = 16_384;

/// The maximum bytes of requests and replies that are buffered for an unauthenticated client.
pub const MAX_BUFFERED_UNAUTHENTICATED: usize = 256 * 1024;

/// Longest frame between nodes, in bytes, checked before anything is allocated.
pub const MAX_FRAME_BYTES: usize = 768 * 1024 * 1024;

/// The limit in bytes on the result of APPEND or SETRANGE, and on the memory of LCS. It equals Redis' default
/// `proto-max-bulk-len`; the setting itself limits only request arguments.
pub const MAX_STRING_BYTES: usize = 512 * 1024 * 1024;

/// The maximum nesting depth of a JSON document, as in Redis.
pub const MAX_JSON_DEPTH: usize = 127;

/// The maximum number of JSON values that one command writes to a key. Each is held in memory as an uncommitted row.
pub const MAX_JSON_VALUES: usize = 4 << 20;

/// The maximum size of a Bloom filter, which an export holds in memory. Fits Redis' largest capacity at the default error rate.
pub const MAX_BLOOM_BYTES: u64 = 2 << 30;

/// The maximum number of commands that a node coordinates or has forwarded at once. Further ones are refused without effect. Each
/// client may pipeline many, and each takes a few hundred bytes besides its arguments.
pub const MAX_COMMANDS_UNDER_WAY: usize = 65_536;

/// The maximum total argument bytes of commands in progress, excluding those that count against `max-in-flight`.
pub const MAX_BYTES_UNDER_WAY: usize = 512 * 1024 * 1024;

/// The maximum number of changes that are still being replicated after their reply. Further ones are left to anti-entropy.
pub const MAX_FAN_OUTS_BEHIND: usize = 65_536;

/// The maximum bytes of the changes that are still being replicated after their reply: see [`MAX_FAN_OUTS_BEHIND`].
pub const MAX_BYTES_BEHIND: usize = 128 * 1024 * 1024;

/// The maximum number of committed steps that wait in a lane, on average. Beyond that, a node reads no more of its peers' requests.
pub const MAX_WAITING_JOBS_PER_LANE: usize = 8;

/// The maximum number of keys and elements that `SWAPDB` moves, since it holds them in memory and blocks other commands.
pub const MAX_SWAPPED_ROWS: usize = 250_000;

/// The maximum bytes of names and values that `SWAPDB` moves.
pub const MAX_SWAPPED_BYTES: usize = 256 * 1024 * 1024;

/// The maximum number of concurrent values that a client's write may leave in one row. Merges between replicas are not limited.
pub const MAX_SIBLINGS: usize = 100;

/// How long a client may take to read one part of a streamed reply. While the reply is open, the store retains data that was
/// deleted since it began.
pub const PART_TAKEN_WITHIN: Duration = Duration::from_secs(60);

thread_local! {
    static ARE_SHRUNK: Cell<bool> = const { Cell::new(false) };
}

/// Makes this thread's pages and thresholds small, so that a unit test crosses them with a few rows. `cfg!(test)` cannot do that
/// for the crates below the one under test.
pub fn shrink_in_this_thread() {
    ARE_SHRUNK.set(true);
}

/// Whether this thread has called [`shrink_in_this_thread`].
#[inline]
pub fn are_shrunk() -> bool {
    ARE_SHRUNK.get()
}

/// The bytes of applied steps that a node keeps for a new coordinator while it is catching up. Beyond that, the oldest are dropped.
pub const MAX_RECENT_STEP_BYTES: usize = 2 << 20;
