//! Time limits of the replica, the store and the client for backup buckets.

use std::time::Duration;

/// How soon a waiter looks again whether it has another reason to go on.
pub(crate) const LONG_WORK_RECHECK: Duration = Duration::from_millis(100);

/// The longest that a region's lock is normally held; a script may hold it longer. After this wait,
/// a thread hands its other tasks back to the runtime.
pub(crate) const USUAL_LOCK_HOLD: Duration = Duration::from_millis(20);

/// How long a lock is waited for at the risk of a deadlock: enough for a plain command to release it.
pub(crate) const OUT_OF_ORDER_LOCK_WAIT: Duration = Duration::from_micros(100);

/// How often `Committer::run_sync` syncs under `SyncPolicy::EverySec`.
pub(crate) const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// How long the commit thread leaves a submission for a waiter to commit before committing it itself.
pub(crate) const COMMIT_DELAY: Duration = Duration::from_millis(5);

/// How often the merge thread checks whether tables need merging.
pub(crate) const MERGE_INTERVAL: Duration = Duration::from_millis(500);

/// The store is considered idle if no WAL segment has filled up for this long.
pub(crate) const STORE_IDLE_AFTER: Duration = Duration::from_secs(10);

/// How often the flush thread checks whether merging has caught up.
pub(crate) const FLUSH_RECHECK: Duration = Duration::from_millis(50);

/// Pauses before the second and later attempts of a request.
pub(crate) const S3_BACKOFF_MS: [u64; 5] = [100, 300, 900, 2_000, 4_000];

/// How long one attempt may take, and how long its signature is valid.
pub(crate) const S3_REQUEST_TIMEOUT: Duration = Duration::from_secs(900);

pub(crate) const S3_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection may be silent.
pub(crate) const S3_IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Short, because outside EC2 nothing answers at the metadata address.
pub(crate) const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) const CREDENTIAL_SERVICE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the old credentials are used after a renewal has failed.
pub(crate) const CREDENTIAL_RENEWAL_PAUSE: Duration = Duration::from_secs(30);

/// How long a staged batch waits for flushes before it is written regardless.
pub(crate) const STAGED_FLUSH_WAIT: Duration = Duration::from_secs(10);
