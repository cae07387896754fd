//! Time limits of the replica, the store and the client for backup buckets.

use std::time::Duration;

/// How often a task that waits for keys reserved by a long command wakes up to check whether it should stop waiting.
pub const LONG_WORK_RECHECK: Duration = Duration::from_millis(100);

/// The longest time for which a region's lock is normally held; a script may hold it longer. A thread that has waited this long
/// for the lock lets the runtime move its other tasks to another thread.
pub const USUAL_LOCK_HOLD: Duration = Duration::from_millis(20);

/// The timeout for taking a lock out of order, which could deadlock. It is long enough for a simple command to release the lock.
pub const OUT_OF_ORDER_LOCK_WAIT: Duration = Duration::from_micros(100);

/// How often `Committer::run_sync_loop` syncs under `SyncPolicy::EverySec`.
pub const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// How long the commit thread leaves a queued write for the waiting caller's thread to commit, before committing it itself.
pub const COMMIT_DELAY: Duration = Duration::from_millis(5);

/// How often the compaction thread checks whether tables need merging.
pub const MERGE_INTERVAL: Duration = Duration::from_millis(500);

/// The store is considered idle if no WAL segment has filled up for this long.
pub const STORE_IDLE_AFTER: Duration = Duration::from_secs(10);

/// How often the flush thread checks whether compaction has caught up.
pub const FLUSH_RECHECK: Duration = Duration::from_millis(50);

/// The backoff before each retry of an S3 request.
pub const S3_BACKOFF_MS: [u64; 5] = [100, 300, 900, 2_000, 4_000];

/// The timeout of one S3 request, and the validity period of its signature.
pub const S3_REQUEST_TIMEOUT: Duration = Duration::from_secs(900);

pub const S3_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub const S3_IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The timeout for the EC2 instance metadata service. It is short because the service does not exist outside EC2.
pub const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

pub const CREDENTIAL_SERVICE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the old credentials are used after a renewal has failed.
pub const CREDENTIAL_RENEWAL_PAUSE: Duration = Duration::from_secs(30);

/// How long a very large write batch waits for pending memtable flushes before it is written regardless.
pub const STAGED_FLUSH_WAIT: Duration = Duration::from_secs(10);
