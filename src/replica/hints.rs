//! Hints for hinted handoff: deltas that a stand-in keeps, in arrival order, for unreachable owners (Dynamo paper §4.6).
//!
//! ```text
//! owner (8 bytes) · sequence number (8 bytes)  →  arrival time in ms (8 bytes) · delta
//! ```
//!
//! A hint is stored in the same batch as the local rows that it changes. Hints are numbered in commit order, so a reader that has
//! reached a number has seen all earlier hints. Their counts are kept in memory. No hint is written for a large delta, or once
//! the size limit is reached; the rows are still stored, and the handoff of whole regions delivers them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;

use super::intake::{AcceptedWrites, WriteAcceptance};
use super::read::break_if;
use redynamo_base::codec::{Decoded, Reader};
use redynamo_base::id::{NodeId, Partition};
use redynamo_base::invariant::check;
use redynamo_base::metrics;
use redynamo_model::delta::read_region;
use redynamo_model::{Delta, Fault};
use redynamo_ring::partition::Partitions;
use redynamo_storage::{Change, CommitTicket, Space, Store, StoreError};

/// The maximum size in bytes of a delta that is kept as a hint.
const MAX_HINT_BYTES: usize = 1 << 20;

/// Statistics of the hints kept for one owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HintStats {
    pub count: u64,
    /// The stored size of the hints.
    pub bytes: u64,
    /// The arrival time of the oldest hint, in milliseconds since the epoch; 0 if there is none.
    pub oldest_ms: u64,
    /// The number of hints not written since startup because the size limit was reached.
    pub skipped: u64,
}

/// A stored hint: its sequence number, arrival time in milliseconds since the epoch, and delta.
pub type Hint = (u64, u64, Delta);

/// An encoded hint that is not stored yet.
pub(super) struct NewHint {
    owner: NodeId,
    partition: Partition,
    ms: u64,
    value: Bytes,
}

/// The hints that this node keeps for other owners.
pub struct Hints {
    store: Arc<dyn Store>,
    intake: Arc<WriteAcceptance>,
    inner: Mutex<HintIndex>,
    limit_bytes: AtomicU64,
}

struct HintIndex {
    owners: BTreeMap<NodeId, Queue>,
    bytes: u64,
    /// The number of hints in each partition.
    partitions: Vec<u64>,
}

/// The hints kept for one owner, ordered by sequence number. A deleted hint's entry stays in the queue until all entries before
/// it are removed.
#[derive(Default)]
struct Queue {
    entries: VecDeque<Entry>,
    last: u64,
    stats: HintStats,
}

struct Entry {
    number: u64,
    ms: u64,
    bytes: u32,
    partition: Partition,
    gone: bool,
}

impl NewHint {
    /// Encodes a hint. Returns `None` if the delta is too large for one row.
    pub(super) fn new(owner: NodeId, delta: &Delta, now: u64) -> Option<NewHint> {
        let mut pieces = delta
            .large_values()
            .flat_map(|(.., text)| text.data_pieces());
        if pieces.any(|piece| piece.as_large().is_some()) || delta.approx_bytes() > MAX_HINT_BYTES {
            metrics::HINTS_SKIPPED.increment();
            return None;
        }
        let mut value = BytesMut::new();
        value.put_u64(now);
        delta.put(&mut value);
        Some(NewHint {
            owner,
            partition: delta.region.partition,
            ms: now,
            value: value.freeze(),
        })
    }
}

impl Hints {
    /// Opens the hint store, and rebuilds its in-memory counts.
    pub(super) fn open(
        store: Arc<dyn Store>,
        partitions: Partitions,
        intake: Arc<WriteAcceptance>,
    ) -> Result<Hints, StoreError> {
        let mut inner = HintIndex {
            owners: BTreeMap::new(),
            bytes: 0,
            partitions: vec![0; usize::from(partitions.count())],
        };
        let mut odd = false;
        store.visit(Space::Hints, &[], &[], &mut |key, raw| {
            match (parse_hint_key(key), read_header(raw)) {
                (Some((owner, number)), Ok((ms, partition))) => {
                    inner.add(owner, number, ms, key.len() + raw.len(), partition);
                }
                _ => odd = true,
            }
            ControlFlow::Continue(())
        })?;
        if odd {
            return Err(StoreError::Damaged("a stored hint is malformed".into()));
        }
        Ok(Hints {
            store,
            intake,
            inner: Mutex::new(inner),
            limit_bytes: AtomicU64::new(u64::MAX),
        })
    }

    /// Stores a hint for `owner` with a delta that this node wrote itself while standing in for that owner. May be called from
    /// the callback with which a commit replicates its delta.
    pub fn store_for_own_write(
        &self,
        owner: NodeId,
        delta: &Delta,
        now: u64,
    ) -> Result<CommitTicket, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        self.submit_with_hint([], &[], NewHint::new(owner, delta, now))
    }

    /// Reads about `limit_bytes` of `owner`'s hints from the store, in order, starting after sequence number `after`. Returns at
    /// least one hint if any remains.
    pub fn read_after(
        &self,
        owner: NodeId,
        after: Option<u64>,
        limit_bytes: usize,
    ) -> Result<Vec<Hint>, Fault> {
        let Some(from) = after.map_or(Some(0), |after| after.checked_add(1)) else {
            return Ok(Vec::new());
        };
        let mut hints = Vec::new();
        let mut bytes = 0usize;
        let mut odd = None;
        let (from, to) = (hint_key(owner, from), key_upper_bound(owner));
        self.store
            .visit(Space::Hints, &from, &to, &mut |key, raw| {
                bytes = bytes.saturating_add(raw.len());
                match (parse_hint_key(key), decode_hint(raw)) {
                    (Some((_, number)), Ok((ms, delta))) => hints.push((number, ms, delta)),
                    (_, read) => odd = Some(format!("a hint cannot be read: {:?}", read.err())),
                }
                break_if(bytes >= limit_bytes || odd.is_some())
            })?;
        odd.map_or(Ok(hints), |why| Err(Fault::Store(why)))
    }

    /// Deletes hints that `owner` has received or will never need.
    pub fn delete(&self, owner: NodeId, sequence_numbers: &[u64]) -> Result<CommitTicket, Fault> {
        let mut inner = self.inner.lock();
        let removed = sequence_numbers
            .iter()
            .map(|number| Change::remove(Space::Hints, hint_key(owner, *number)));
        let ticket = self.intake.submit(removed, &[])?;
        sequence_numbers
            .iter()
            .for_each(|it| inner.remove(owner, *it));
        Ok(ticket)
    }

    /// Returns the hint statistics of each owner. An owner stays listed after all its hints are deleted.
    pub fn stats(&self) -> BTreeMap<NodeId, HintStats> {
        let owners = &self.inner.lock().owners;
        owners
            .iter()
            .map(|(id, queue)| (*id, queue.stats))
            .collect()
    }

    /// Returns whether any hint belongs to this partition.
    pub fn has_hints_for_partition(&self, partition: Partition) -> bool {
        let counts = &self.inner.lock().partitions;
        matches!(counts.get(usize::from(partition.0)), Some(1..))
    }

    /// Sets the total size of hints at which no more are written.
    pub fn set_limit(&self, bytes: u64) {
        self.limit_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Submits changes to storage, with the hint in the same batch unless hints have reached their size limit.
    pub(super) fn submit_with_hint(
        &self,
        changes: impl IntoIterator<Item = Change>,
        clock_log_entry: &[u8],
        hint: Option<NewHint>,
    ) -> Result<CommitTicket, Fault> {
        let Some(hint) = hint else {
            return self.intake.submit(changes, clock_log_entry);
        };
        // Hold the lock while submitting, so that hint numbers follow commit order.
        let mut inner = self.inner.lock();
        if inner.bytes >= self.limit_bytes.load(Ordering::Relaxed) {
            inner.owners.entry(hint.owner).or_default().stats.skipped += 1;
            metrics::HINTS_SKIPPED.increment();
            return self.intake.submit(changes, clock_log_entry);
        }
        let queue = inner.owners.entry(hint.owner).or_default();
        let number = queue.last.saturating_add(1);
        let row = Change::put(Space::Hints, hint_key(hint.owner, number), hint.value);
        let weight = row.size_bytes();
        let ticket = self
            .intake
            .submit(changes.into_iter().chain([row]), clock_log_entry)?;
        inner.add(hint.owner, number, hint.ms, weight, hint.partition);
        Ok(ticket)
    }
}

impl HintIndex {
    fn add(
        &mut self,
        owner: NodeId,
        number: u64,
        arrival_ms: u64,
        bytes: usize,
        partition: Partition,
    ) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.bytes = self.bytes.saturating_add(bytes.into());
        if let Some(count) = self.partitions.get_mut(usize::from(partition.0)) {
            *count += 1;
        }
        let queue = self.owners.entry(owner).or_default();
        // Hint sequence numbers must ascend, because delivery resumes after the last number that it read.
        check!(
            queue.entries.back().is_none_or(|last| last.number < number),
            "hint {number} for {owner} is out of order"
        );
        queue.last = number;
        queue.entries.push_back(Entry {
            number,
            ms: arrival_ms,
            bytes,
            partition,
            gone: false,
        });
        queue.stats.count += 1;
        queue.stats.bytes = queue.stats.bytes.saturating_add(bytes.into());
        queue.stats.oldest_ms = queue.entries.front().map_or(0, |entry| entry.ms);
    }

    fn remove(&mut self, owner: NodeId, number: u64) {
        let Some(queue) = self.owners.get_mut(&owner) else {
            return;
        };
        let Ok(at) = queue.entries.binary_search_by_key(&number, |it| it.number) else {
            return;
        };
        let Some(entry) = queue.entries.get_mut(at).filter(|entry| !entry.gone) else {
            return;
        };
        entry.gone = true;
        let bytes = u64::from(entry.bytes);
        let partition = usize::from(entry.partition.0);
        self.bytes = self.bytes.saturating_sub(bytes);
        if let Some(count) = self.partitions.get_mut(partition) {
            *count = count.saturating_sub(1);
        }
        queue.stats.count = queue.stats.count.saturating_sub(1);
        queue.stats.bytes = queue.stats.bytes.saturating_sub(bytes);
        while queue.entries.front().is_some_and(|entry| entry.gone) {
            queue.entries.pop_front();
        }
        let HintStats { count, bytes, .. } = queue.stats;
        check!(
            queue.entries.is_empty() == (count == 0) && (count == 0) == (bytes == 0),
            "{count} hints of {bytes} bytes are counted for {owner}, which does not match the stored hints"
        );
        queue.stats.oldest_ms = queue.entries.front().map_or(0, |entry| entry.ms);
    }
}

fn hint_key(owner: NodeId, number: u64) -> Bytes {
    let mut key = BytesMut::with_capacity(16);
    key.put_u64(owner.0);
    key.put_u64(number);
    key.freeze()
}

/// Returns the exclusive upper bound of an owner's hint keys. It is empty (unbounded) for the highest possible node id.
fn key_upper_bound(owner: NodeId) -> Bytes {
    let next = owner.0.checked_add(1);
    next.map_or_else(Bytes::new, |next| next.to_be_bytes().to_vec().into())
}

fn parse_hint_key(key: &[u8]) -> Option<(NodeId, u64)> {
    let (owner, number) = key.split_first_chunk()?;
    let owner = NodeId(u64::from_be_bytes(*owner));
    Some((owner, u64::from_be_bytes(number.try_into().ok()?)))
}

fn decode_hint(raw: &[u8]) -> Decoded<(u64, Delta)> {
    let mut reader = Reader::new(Bytes::copy_from_slice(raw));
    let hint = (reader.u64()?, Delta::read(&mut reader)?);
    reader.finish()?;
    Ok(hint)
}

/// Decodes only a hint's arrival time and partition.
fn read_header(raw: &[u8]) -> Decoded<(u64, Partition)> {
    let mut reader = Reader::new(Bytes::copy_from_slice(raw.get(..11).unwrap_or(raw)));
    Ok((reader.u64()?, read_region(&mut reader)?.partition))
}
