//! A coordinator's key locks, and the queue of those who wait for them.
//!
//! | file | job |
//! |---|---|
//! | [`queued_task`] | a command in the queue |
//! | [`write_times`] | when keys may last have changed, for reads without locks |
//! | [`key_locks`] | the table of locks, which grants them to single requests and to batches of commands |

mod key_locks;
mod queued_task;
mod write_times;

pub use self::key_locks::{KeyLockGuard, KeyLockMode};
pub(crate) use self::key_locks::{
    KeyLocks, LockWaiter, MAX_ROUND_BYTES, MAX_ROUND_COMMANDS, TaskBatch,
};
pub(crate) use self::queued_task::QueuedTask;
pub use crate::shared::task::KeyIds;
