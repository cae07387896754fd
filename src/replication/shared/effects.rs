//! What a write causes besides its changes to rows: events, messages, `MONITOR` and log lines, counts of calls, and invalidations.

use std::cell::Cell;

use bytes::Bytes;

use super::wrote::WrittenPartitions;
use redynamo_base::memory::HEADROOM;
use redynamo_base::wire::wire;
use redynamo_commands::core::caching::WriterId;
use redynamo_commands::core::call_counts::ScriptCalls;
use redynamo_commands::events::Event;
use redynamo_commands::node::pubsub::News;
use redynamo_lua::ScriptLog;

/// The events and messages to publish once a change is in memory.
#[derive(Default)]
pub struct PendingEffects {
    /// Whether a client is blocked on a key that was written.
    pub(crate) has_written_awaited_key: bool,
    /// Counts the write commands that scripts have run.
    pub(crate) script_writes: usize,
    /// Where those have written in a cluster, since a script need not name its keys.
    pub(crate) script_partitions: WrittenPartitions,
    pub events: Vec<Event>,
    pub news: Vec<News>,
    pub monitored: ScriptMonitorLines,
    pub log: ScriptLog,
    pub calls: ScriptCalls,
    /// The number of expired keys that the write replaced before background expiry could count them.
    pub expired: usize,
    /// `WATCH` compares key digests, so a write without a visible effect applies an offset that cancels its change to the digest.
    /// These are the offsets applied, by head row, so that they can be undone if the write is discarded.
    pub(crate) offsets: Vec<(Bytes, u128)>,
}

impl PendingEffects {
    pub(crate) fn has_messages(&self) -> bool {
        !self.events.is_empty() || !self.news.is_empty()
    }
}

/// Messages that are published together.
#[derive(Default)]
pub struct PubSubBatch {
    /// The id of the step that publishes them, if another node may repeat them.
    pub step: Option<u64>,
    pub is_repeat: bool,
    pub news: Vec<News>,
}

wire!(struct PubSubBatch { step, is_repeat, news });

/// The memory overhead charged per line.
pub const LINE_BYTES: usize = 256;

/// The `MONITOR` lines of a script. They are buffered until it takes effect, since it may be evaluated more than once.
#[derive(Default)]
pub struct ScriptMonitorLines {
    pub lines: Vec<Bytes>,
    bytes: usize,
}

impl ScriptMonitorLines {
    /// Buffers a `MONITOR` line for a script's command. Lines beyond the size limit are dropped, since the script may never end.
    pub fn push(&mut self, line: Bytes) {
        if self.bytes >= HEADROOM.queue_limit() {
            return;
        }
        self.bytes += LINE_BYTES + line.len();
        self.lines.push(line);
        if self.bytes >= HEADROOM.queue_limit() {
            tracing::warn!(
                "MONITOR shows only the first {} commands of a script",
                self.lines.len()
            );
        }
    }
}

thread_local! {
    /// The client whose write this thread is applying.
    static WRITER: Cell<Option<WriterId>> = const { Cell::new(None) };
}

/// Attributes this thread's changes to one client until dropped. Never hold it across an `await`.
pub struct WriterScope(());

impl WriterScope {
    #[cold]
    pub(crate) fn enter(writer: WriterId) -> WriterScope {
        WRITER.set(Some(writer));
        WriterScope(())
    }

    pub fn current_writer() -> Option<WriterId> {
        WRITER.get()
    }
}

impl Drop for WriterScope {
    fn drop(&mut self) {
        WRITER.set(None);
    }
}
