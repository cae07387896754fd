//! Keeps disk reads off the serving threads. While lookups wait for the disk, the uncached rows that a command or an intent names are
//! first read on another thread. That only fills the caches below the store, so it needs no locks and nothing becomes stale.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::task::Task;
use redynamo_base::kind::Kind;
use redynamo_commands::core::spec::Group;
use redynamo_model::RowKey;
use redynamo_model::name::with_hash_prefix;
use redynamo_peer::env::{Env, blocking};
use redynamo_replica::Replica;

/// Half the threads for blocking work. The others stay free for syncs and long commands.
const MAX_READING: usize = 16;
/// Further callers read on their own thread, which slows their senders down.
const MAX_WAITING: usize = 4_096;
/// A larger command leaves its thread anyway.
const MAX_ROWS: usize = 1_024;
/// A longer argument is probably a value.
const MAX_NAME_BYTES: usize = 256;

pub struct DiskReads {
    env: Arc<dyn Env>,
    replica: Arc<Replica>,
    reading: Semaphore,
    waiting: Semaphore,
}

impl DiskReads {
    pub(super) fn new(env: &Arc<dyn Env>, replica: &Arc<Replica>) -> DiskReads {
        DiskReads {
            env: env.clone(),
            replica: replica.clone(),
            reading: Semaphore::new(MAX_READING),
            waiting: Semaphore::new(MAX_WAITING),
        }
    }

    /// Returns those of `rows` that would wait for the disk, if any.
    #[inline]
    pub fn slow_rows(&self, rows: impl Iterator<Item = Bytes>) -> Option<Vec<Bytes>> {
        let cache = self.replica.row_cache();
        let missing = cache
            .are_misses_slow()
            .then(|| Vec::from_iter(rows.take(MAX_ROWS).filter(|row| cache.would_miss(row))));
        missing.filter(|it| !it.is_empty())
    }

    /// Like [`Self::slow_rows`], for the keys of a task, and for those of its arguments that may be fields or members.
    #[inline]
    pub(crate) fn slow_rows_of(&self, task: &Task) -> Option<Vec<Bytes>> {
        if !self.replica.row_cache().are_misses_slow()
            || task.step.as_ref().is_some_and(|it| it.has_read_ahead)
        {
            return None;
        }
        self.slow_rows(task.calls().flat_map(|(db, call)| {
            let kind = match call.spec.group {
                Group::Hash => Some(Kind::Hash),
                Group::Set => Some(Kind::Set),
                Group::SortedSet | Group::Geo => Some(Kind::Zset),
                _ => None,
            };
            let elements = kind
                .zip(call.spec.keys.single(call.args))
                .into_iter()
                .flat_map(move |(kind, key)| {
                    let (head, names) = (
                        RowKey::head(db, key),
                        call.args
                            .iter()
                            .skip(2)
                            .filter(|it| it.len() <= MAX_NAME_BYTES),
                    );
                    names.map(move |name| {
                        RowKey::element(&head, kind.tag(), &with_hash_prefix(name))
                    })
                });
            call.keys()
                .map(move |key| RowKey::head(db, key))
                .chain(elements)
        }))
    }

    pub async fn read_ahead(&self, mut rows: Vec<Bytes>) {
        // Each element of a collection names its head row.
        rows.sort_unstable();
        rows.dedup();
        if let Ok(_waiting) = self.waiting.try_acquire() {
            let _reading = self.reading.acquire().await;
            let replica = self.replica.clone();
            // The command meets any error again, and reports it.
            blocking(&*self.env, move || {
                rows.iter()
                    .try_for_each(|row| replica.reader().read_ahead(row))
            })
            .await;
        }
    }
}
