//! The state of a region: its causal history (clock, range tombstone) and the data derived from its rows (counts, Merkle tree).
//!
//! Clocks, trees and locks are per database and partition, so that FLUSHDB is one small message per region and a
//! database can have its own N. The price is a clock for each region in use.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use super::batch_feed::RegionFeeds;
use super::cache::pending::PendingRows;
use super::cache::ranks::RankIndex;
use super::checkpoint::CheckpointState;
use super::data_size::DataSize;
use super::expiry_index::{ExpiryIndex, head_deadline};
use super::identity::ActorIncarnation;
use super::long_work::{InterruptReason, WorkMeter};
use super::sync::in_flight::ActiveAntiEntropyPulls;
use super::tombstone_index::TombstoneIndex;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_varint};
use redynamo_base::id::{ActorId, Partition, Region};
use redynamo_base::invariant::{check, enforce};
use redynamo_causality::{
    Cell, CellRef, Clock, Dot, KnownDots, Moment, Payload, RowChange, Version,
};
use redynamo_model::delta::put_region;
use redynamo_model::key_reader::{earliest_deadline, kind_of_head};
use redynamo_model::{DraftContext, Fault, Fencing, KeySet, ReplicaBacking, VisibleRow};
use redynamo_ring::partition::Partitions;
use redynamo_ring::slot::Token;
use redynamo_storage::tree::LEAVES;
use redynamo_storage::{Change, CommitTicket, HashTree, Space};

/// A region's in-memory state, apart from its rows.
#[derive(Debug, Default)]
pub struct RegionState {
    /// The dots that this replica has seen in the region.
    pub(crate) clock: Clock,
    /// The dots of the writes that are known to be applied in full. It is not stored. See rule 31 (applied writes).
    pub(crate) applied: Clock,
    /// The region's range tombstone: the dots that a flush superseded. It is kept until the clock covers it and the hidden rows
    /// are purged. See rule 2 (range tombstones).
    pub(crate) clear: Option<Clock>,
    /// Set while rows hidden by the range tombstone remain to be purged. Once this ticket is committed, all those rows have
    /// reached the store, where the purge can find them.
    pub(crate) hidden_until: Option<CommitTicket>,
    /// The commit of the last change that did not wait for this store to be confirmed: a committed step, or a peer's delta.
    pub(crate) last_confirmed: CommitTicket,
    pub(crate) feeds: RegionFeeds,
    /// The actor that issues dots here; `None` in a record of the old format.
    pub(crate) actor: Option<ActorId>,
    /// The last dot counter issued in this region. It is kept when a stand-in drops the region's clock.
    pub(crate) counter: u64,
    /// The value of `counter` when another actor's change last arrived. It shows whether such a change may have arrived since a
    /// given local write.
    pub(crate) learned: u64,
    /// This node must not add to its counter shares whose first dot is at or below this dot counter: peers may hold later sums of
    /// them, which this node lost in a crash or dropped. See rule 3 (counters).
    pub(crate) forgot: u64,
    /// The inclusive range of dot counters that the node skipped at startup after a crash.
    skipped: (u64, u64),
    /// Changes when the region is dropped, wiped, rolled back or reopened, which invalidates any sync in progress. See rule 1
    /// (clock join).
    pub(crate) incarnation: u64,
    /// The Merkle tree of the visible rows.
    pub(crate) tree: HashTree,
    /// Counts of the visible keys. `next_deadline` is filled in only by [`RegionState::key_counts`].
    counts: KeyCounts,
    pub(crate) size: DataSize,
    pub(crate) expiry_index: ExpiryIndex,
    /// Whether the clock or dot counter has changed since the region was last checkpointed.
    pub(crate) noted: bool,
    /// A hash of the region's range tombstone; 0 if there is none. Each key summary stores the hash that was current when it was
    /// computed, so a mismatch shows that it may still count rows that the tombstone has deleted.
    pub(crate) under: u64,
    /// Rows of collections that the store may not have yet.
    pub(crate) pending: RefCell<PendingRows>,
    pub(super) audited: AuditStatus,
    /// Cached row counts for finding an element by rank in a large collection. They are built by the first such read, hence the
    /// `RefCell`.
    pub(crate) ranks: RefCell<RankIndex>,
    /// The ticket of the region's last change. Once that is committed, the store has the whole
    /// region.
    pub(crate) last: CommitTicket,
    pub(crate) tombstones: TombstoneIndex,
    /// Head rows of keys with stored rows that a range tombstone hides.
    pub(crate) ended: BTreeSet<Bytes>,
    /// Whether `ended` was trimmed to save memory, and must be reloaded from the store.
    pub(crate) has_unlisted: bool,
    /// The anti-entropy pulls of this region that are in progress.
    pub(crate) syncs_in_flight: ActiveAntiEntropyPulls,
    /// Whether any row may have a paged value. Only then must a write check for pages to free.
    pub(crate) has_pages: bool,
    /// The Merkle leaves whose rows may refer to blobs.
    pub(crate) blob_leaves: BTreeSet<usize>,
    pub(crate) checkpoint: CheckpointState,
    /// Whether a read error interrupted a recount. The region then gets no checkpoint, so that the next start scans it.
    pub(crate) is_miscounted: bool,
    /// The number of rows processed and the memory used by the operation that holds the region's lock.
    pub(super) effort: WorkMeter,
    /// A [reservation](crate::long_work) splits the region's state in two: one for the reserved keys, and one for all
    /// others. This field says which of the two this is; `None` if no keys are reserved.
    pub(super) fence: Option<ReservedKeys>,
}

/// Whether a region's stored rows were checked against its counts and Merkle tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum AuditStatus {
    #[default]
    Never,
    /// The region was last checked against the store at this commit ticket.
    At(CommitTicket),
    /// The region has too many rows to audit.
    TooLarge,
}

/// A reservation splits a [`RegionState`] in two: one for the long command, and one for all others. This says which keys one of
/// them covers.
#[derive(Debug)]
pub(super) enum ReservedKeys {
    /// The state covers only the keys that the long command has reserved.
    Within(Arc<KeySet>),
    /// The state covers all keys except those that a long command has reserved.
    Around(Arc<KeySet>),
}

/// A region's key counts. Each replica derives them from its own rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeyCounts {
    /// Existing keys, including expired keys that are not deleted yet.
    pub keys: u64,
    /// Keys with a deadline.
    pub expiring: u64,
    /// Deleted keys whose row holds a counter tombstone.
    pub tombstones: u64,
    /// Keys with two or more concurrent values, including expired keys that are not deleted yet.
    pub siblings: u64,
    /// No key expires before this time; 0 if none has a deadline.
    pub next_deadline: u64,
}

impl KeyCounts {
    /// Returns the counts in the order in which a checkpoint stores them.
    pub fn to_array(&self) -> [u64; 4] {
        [self.keys, self.expiring, self.tombstones, self.siblings]
    }

    /// Adds another region's counts.
    pub fn add(&mut self, other: &KeyCounts) {
        self.keys += other.keys;
        self.expiring += other.expiring;
        self.tombstones += other.tombstones;
        self.siblings += other.siblings;
        self.next_deadline = match (self.next_deadline, other.next_deadline) {
            (0, one) | (one, 0) => one,
            (one, another) => one.min(another),
        };
    }
}

impl RegionState {
    pub(crate) fn new(incarnation: &ActorIncarnation) -> Self {
        RegionState {
            incarnation: incarnation.nonce,
            skipped: incarnation.skipped,
            actor: Some(incarnation.actor),
            counter: incarnation.floor,
            forgot: incarnation.floor,
            ..Self::default()
        }
    }

    /// Adapts a region's state, as loaded from disk, to the new process. Resets the dot counter if the actor id has changed.
    /// `is_same_actor` is whether the node kept its actor id, and is used only if the state records no actor.
    pub(crate) fn resume_after_restart(
        &mut self,
        incarnation: &ActorIncarnation,
        is_same_actor: bool,
    ) {
        self.incarnation = incarnation.nonce;
        if self
            .actor
            .map_or(!is_same_actor, |actor| actor != incarnation.actor)
        {
            (self.counter, self.forgot) = (0, 0);
        }
        self.adopt_actor(incarnation);
    }

    /// Switches the region to the node's current actor, if that has changed.
    pub(crate) fn refresh_actor(&mut self, incarnation: &ActorIncarnation) {
        if self.actor != Some(incarnation.actor) {
            (self.counter, self.forgot) = (0, 0);
            self.adopt_actor(incarnation);
        }
    }

    fn adopt_actor(&mut self, incarnation: &ActorIncarnation) {
        (self.actor, self.skipped) = (Some(incarnation.actor), incarnation.skipped);
        let highest = self.clock.highest_counter(incarnation.actor);
        self.counter = self.counter.max(highest).max(incarnation.floor);
        self.forgot = self.forgot.max(incarnation.floor);
        self.learned = self.counter;
    }

    /// Saves this node's current dot counter when another actor's change arrives, so that `has_remote_changes_since` can tell which
    /// local writes preceded that change.
    pub(crate) fn record_remote_change(&mut self) {
        self.learned = self.counter;
    }

    /// Reports versions received from another node to the anti-entropy syncs in progress. `source_peer_clock` identifies the sync that delivered
    /// them, if any, by its peer's clock.
    pub(crate) fn notify_syncs_of_new_versions(
        &mut self,
        row: &Bytes,
        change: &RowChange,
        source_peer_clock: Option<&Clock>,
    ) {
        if !self.syncs_in_flight.is_empty() {
            let dots = change.new.iter().map(|version| version.dot);
            let new: SmallVec<Dot, 2> = dots.filter(|dot| !self.clock.contains(*dot)).collect();
            self.syncs_in_flight
                .record_received_versions(row, &new, source_peer_clock);
        }
    }

    /// Returns whether another actor's change may have arrived since this node issued `dot`.
    pub(crate) fn has_remote_changes_since(&self, dot: Dot) -> bool {
        self.actor != Some(dot.actor) || self.learned >= dot.counter
    }

    pub(crate) fn own_actor_dot(&self, counter: u64) -> Dot {
        Dot::new(self.actor.unwrap_or(ActorId(0)), counter)
    }

    /// Returns whether the region has seen neither a dot nor a range tombstone.
    pub(crate) fn has_no_history(&self) -> bool {
        self.clock.is_empty() && self.clear.is_none()
    }

    /// Returns the region's clock together with the dots that range tombstones hide from a row.
    pub(crate) fn known_dots<'a>(&'a self, range_tombstone: Option<&'a Clock>) -> KnownDots<'a> {
        let clock = &self.clock;
        KnownDots {
            clock,
            clear: range_tombstone,
        }
    }

    /// Returns whether `dot` belongs to this node's actor but was not issued here (see rule 6 (amnesia)).
    pub(crate) fn is_unissued(&self, dot: Dot) -> bool {
        let (first, last) = self.skipped;
        Some(dot.actor) == self.actor
            && (dot.counter > self.counter || (first..=last).contains(&dot.counter))
    }

    /// Returns whether `clock` contains a dot with this node's actor id that this node has no record of issuing, as after a disk
    /// rollback.
    pub(crate) fn has_unissued_dots(&self, clock: &Clock) -> bool {
        self.actor.is_some_and(|actor| {
            clock.highest_counter(actor) > self.counter
                || clock.overlaps_interval(actor, self.skipped)
        })
    }

    /// Returns the Merkle root and a hash of the clock and range tombstone. Equal results mean that the region is unchanged.
    pub(crate) fn root_and_clock_hash(&self) -> (u128, u64) {
        let mut known = Vec::new();
        self.clock.put(&mut known);
        self.clear.iter().for_each(|clear| clear.put(&mut known));
        (self.tree.root(), xxh3_64(&known))
    }

    /// Replaces or removes the region's range tombstone.
    pub(crate) fn set_range_tombstone(&mut self, range_tombstone: Option<Clock>) {
        // A range tombstone must never shrink, and may be removed only once its rows are purged and the clock covers it.
        // Otherwise deleted rows could reappear. See rule 2 (range tombstones).
        if let Some(former) = &self.clear {
            match &range_tombstone {
                Some(range_tombstone) => check!(
                    range_tombstone.covers(former),
                    "the range covered by a deletion marker (range tombstone) has shrunk"
                ),
                None => enforce!(
                    self.hidden_until.is_none() && self.clock.covers(former),
                    "a range tombstone was removed while it still covers rows"
                ),
            }
        }
        self.restore_range_tombstone(range_tombstone);
    }

    /// Sets the range tombstone without checks, to undo a change that was not submitted.
    pub(crate) fn restore_range_tombstone(&mut self, range_tombstone: Option<Clock>) {
        self.under = range_tombstone.as_ref().map_or(0, |range_tombstone| {
            let mut raw = Vec::new();
            range_tombstone.put(&mut raw);
            xxh3_64(&raw).max(1)
        });
        self.clear = range_tombstone;
    }

    /// Lists a key for the local work that its deleted collection needs, if any.
    pub(crate) fn update_tombstone_cleanup_list(&mut self, row: &Bytes, head: &Cell) {
        if head.summary().is_some_and(|it| it.remembers) {
            self.tombstones.with_saved_totals.insert(row.clone());
        }
        if head.unpurged_deleted_dots().is_some() {
            self.ended.insert(row.clone());
        } else if !self.ended.is_empty() {
            self.ended.remove(row);
        }
    }

    /// Returns the empty state that replaces this one when the region is dropped. It keeps the actor and the dot counter, so that
    /// no dot is issued twice. See rule 4 (handoff).
    pub(crate) fn state_after_drop(&self) -> RegionState {
        RegionState {
            actor: self.actor,
            counter: self.counter,
            incarnation: self.incarnation.wrapping_add(1),
            forgot: self.counter,
            skipped: self.skipped,
            learned: self.counter,
            ..Self::default()
        }
    }

    /// Returns the keys that a long-running operation has reserved. The holder of the region's lock may not access them.
    #[inline]
    pub(crate) fn reserved_keys(&self) -> Option<&Arc<KeySet>> {
        match &self.fence {
            Some(ReservedKeys::Around(keys)) => Some(keys),
            _ => None,
        }
    }

    /// Stops the operation if the key of `row` is reserved by another operation, or lies outside its own reservation.
    #[inline]
    pub(crate) fn check_reservation_allows_row(&self, row: &[u8]) -> Result<(), Fault> {
        match &self.fence {
            None => Ok(()),
            Some(ReservedKeys::Within(keys)) if keys.contains_key_of_row(row) => Ok(()),
            Some(ReservedKeys::Around(keys)) if !keys.contains_key_of_row(row) => Ok(()),
            Some(_) => Err(self.effort.interrupt(InterruptReason::Strayed)),
        }
    }

    /// Returns a private state for a reservation of `keys`. It takes over their cached data, and collects changes to the Merkle
    /// tree, counts and deadlines for [`RegionState::merge_back`].
    pub(crate) fn split_off_for_reservation(&mut self, keys: &KeySet) -> RegionState {
        let ended = std::mem::take(&mut self.ended).into_iter();
        let (ended, others) = ended.partition(|row| keys.contains_key_of_row(row));
        self.ended = others;
        RegionState {
            clock: self.clock.clone(),
            applied: Clock::new(),
            clear: self.clear.clone(),
            hidden_until: self.hidden_until,
            last_confirmed: self.last_confirmed,
            feeds: self.feeds.clone(),
            actor: self.actor,
            counter: self.counter,
            learned: NO_REMOTE_CHANGE,
            forgot: self.forgot,
            skipped: self.skipped,
            incarnation: self.incarnation,
            tree: HashTree::new(),
            counts: self.counts,
            size: DataSize::default(),
            expiry_index: ExpiryIndex::new_deadline_change_buffer(),
            noted: false,
            under: self.under,
            pending: self.pending.get_mut().split_off(keys).into(),
            ranks: self.ranks.get_mut().split_off(keys).into(),
            last: self.last,
            tombstones: self.tombstones.empty_copy_for_reservation(),
            ended,
            has_unlisted: false,
            syncs_in_flight: self.syncs_in_flight.empty_copy_for_reservation(),
            has_pages: self.has_pages,
            blob_leaves: BTreeSet::new(),
            checkpoint: self.checkpoint,
            is_miscounted: false,
            effort: WorkMeter::default(),
            fence: None,
            audited: AuditStatus::Never,
        }
    }

    /// Copies the actor and dot counter from the region's `shared_state` into this reservation's private state, so that the
    /// reservation's next dots follow those already issued.
    pub(crate) fn copy_dot_counter_from(&mut self, shared_state: &RegionState) {
        (self.actor, self.counter) = (shared_state.actor, shared_state.counter);
        (self.forgot, self.skipped) = (shared_state.forgot, shared_state.skipped);
    }

    /// Merges `split_part`, the private region state that a long command used for its reserved keys, back into this state. `counts_at_split`
    /// holds the key counts from when `split_part` was created, so that only the difference is added.
    pub(crate) fn merge_back(&mut self, split_part: &mut RegionState, counts_at_split: &KeyCounts) {
        // The region cannot have been dropped or cleared meanwhile, because those operations wait until no keys are reserved.
        check!(
            (self.incarnation, self.under) == (split_part.incarnation, split_part.under),
            "a region was dropped or cleared while a large write had reserved it"
        );
        check!(
            self.actor != split_part.actor || self.counter >= split_part.counter,
            "a large write used version numbers that it had not reserved"
        );
        self.clock.join(&split_part.clock);
        self.applied.join(&split_part.applied);
        if split_part.learned != NO_REMOTE_CHANGE {
            self.record_remote_change();
        }
        self.tree.xor_with(&split_part.tree);
        let count = |of: fn(&KeyCounts) -> u64| {
            let sum = of(&self.counts) + of(&split_part.counts);
            check!(
                sum >= of(counts_at_split),
                "a large write removed rows that were not counted"
            );
            sum.saturating_sub(of(counts_at_split))
        };
        self.counts = KeyCounts {
            keys: count(|it| it.keys),
            expiring: count(|it| it.expiring),
            tombstones: count(|it| it.tombstones),
            siblings: count(|it| it.siblings),
            next_deadline: 0,
        };
        self.size.add(&split_part.size);
        self.expiry_index.merge_back(&split_part.expiry_index);
        self.noted |= split_part.noted;
        self.pending
            .get_mut()
            .merge_back(split_part.pending.get_mut());
        self.ranks.get_mut().merge_back(split_part.ranks.get_mut());
        self.last = self.last.max(split_part.last);
        self.last_confirmed = self.last_confirmed.max(split_part.last_confirmed);
        self.tombstones.merge_back(&mut split_part.tombstones);
        self.ended.append(&mut split_part.ended);
        self.syncs_in_flight
            .merge_back(&mut split_part.syncs_in_flight);
        self.has_pages |= split_part.has_pages;
        self.blob_leaves.append(&mut split_part.blob_leaves);
        self.checkpoint = self.checkpoint.max(split_part.checkpoint);
    }

    pub(crate) fn key_counts(&self) -> KeyCounts {
        KeyCounts {
            next_deadline: self.expiry_index.earliest_deadline().unwrap_or(0),
            ..self.counts
        }
    }

    /// Updates the key counts and expiry index for a changed head row. Returns whether the key has just gained siblings.
    pub(crate) fn update_key_counts_and_expiry(
        &mut self,
        token: Token,
        before: &Cell,
        after: &Cell,
    ) -> bool {
        let (changes @ [.., siblings], is_more_than_string) = key_count_changes(before, after);
        if changes != [0; 4] {
            self.add_to_key_counts(changes);
        }
        if is_more_than_string {
            self.tombstones.record_head_change(token, before, after);
            self.expiry_index
                .update_deadline(token, head_deadline(before), head_deadline(after));
        }
        siblings > 0
    }

    /// Adds to the counts, in the order of [`KeyCounts::to_array`].
    pub(crate) fn add_to_key_counts(&mut self, changes: [i64; 4]) {
        let counts = [
            &mut self.counts.keys,
            &mut self.counts.expiring,
            &mut self.counts.tombstones,
            &mut self.counts.siblings,
        ];
        for (count, change) in counts.into_iter().zip(changes) {
            check!(
                count.checked_add_signed(change).is_some(),
                "a key count of a region would become negative"
            );
            *count = count.saturating_add_signed(change);
        }
    }

    /// Resets the counts, Merkle tree and indexes to those of an empty region.
    pub(crate) fn reset_derived_state(&mut self) {
        self.tree = HashTree::new();
        self.counts = KeyCounts::default();
        self.tombstones.reset_counts();
        self.is_miscounted = false;
        self.size.reset_visible_row_totals();
        self.expiry_index = ExpiryIndex::default();
        self.ranks = RefCell::default();
    }

    /// Encodes the persistent part of the state: actor, counters, clock and range tombstone.
    pub(crate) fn to_record(&self) -> Bytes {
        let mut out = Vec::with_capacity(80);
        out.put_u8(RECORD_FORMAT);
        out.put_u64(self.actor.map_or(0, |actor| actor.0));
        put_varint(&mut out, self.counter);
        self.clock.put(&mut out);
        out.put_u8(self.clear.is_some().into());
        if let Some(clear) = &self.clear {
            clear.put(&mut out);
        }
        put_varint(&mut out, self.forgot);
        out.into()
    }

    /// Returns the change that stores the region's record.
    pub(crate) fn to_store_change(&self, region: Region) -> Change {
        Change::put(Space::Clocks, region_record_key(region), self.to_record())
    }

    /// Decodes a stored region record. A checkpoint or a scan then supplies the counts and Merkle tree.
    pub(crate) fn from_record(raw: Bytes) -> Decoded<RegionState> {
        let mut reader = Reader::new(raw);
        let format = reader.u8()?;
        let (actor, counter) = match format {
            OLD_RECORD_FORMAT => (None, 0),
            RECORD_FORMAT => (Some(ActorId(reader.u64()?)), reader.varint()?),
            _ => return Err(DecodeError::Unknown("region record")),
        };
        let clock = Clock::read(&mut reader)?;
        let clear = match reader.u8()? {
            0 => None,
            _ => Some(Clock::read(&mut reader)?),
        };
        let mut state = RegionState {
            clock,
            hidden_until: clear.is_some().then_some(CommitTicket(0)),
            actor,
            counter,
            forgot: reader.varint()?,
            ..RegionState::default()
        };
        state.set_range_tombstone(clear);
        if format == OLD_RECORD_FORMAT {
            // Skip the incarnation number that the old format stores.
            reader.varint()?;
        }
        reader.finish()?;
        Ok(state)
    }

    pub(crate) fn draft_context(
        &self,
        region: Region,
        partitions: Partitions,
        moment: Moment,
    ) -> DraftContext {
        DraftContext {
            region,
            partitions,
            moment,
            actor: self.own_actor_dot(0).actor,
            counter: self.counter,
            forgot: self.forgot,
            fencing: Fencing::Unfenced,
            may_be_partitioned: false,
            backing: ReplicaBacking::Owners,
        }
    }
}

/// The initial `learned` in a reservation's private copy of the region state. It means that the copy has received no change from
/// another actor.
const NO_REMOTE_CHANGE: u64 = u64::MAX;

/// The older format of a region's stored state. It lacks the actor id and the dot counter, which is then derived from the clock.
const OLD_RECORD_FORMAT: u8 = 1;
const RECORD_FORMAT: u8 = 2;

pub(crate) fn region_record_key(region: Region) -> Bytes {
    let mut out = Vec::with_capacity(4);
    out.put_u8(b'R');
    put_region(region, &mut out);
    out.into()
}

/// Returns a token's Merkle leaf. The leaves divide a partition into equal token ranges.
#[inline]
pub(crate) fn merkle_leaf_of(partitions: Partitions, token: Token) -> usize {
    let (first, width) = token_span(partitions, partitions.of_token(token));
    // Divide by the number of tokens per leaf. That is a power of two, so a shift suffices.
    ((token.raw() - first) >> width.ilog2().saturating_sub(LEAVES.ilog2())) as usize
}

/// Returns the half-open token range of a Merkle leaf.
pub(crate) fn tokens_of_leaf(
    partitions: Partitions,
    partition: Partition,
    leaf: usize,
) -> (u64, u64) {
    let (first, width) = token_span(partitions, partition);
    let at =
        |leaf: usize| first + ((u128::from(width) * leaf as u128).div_ceil(LEAVES as u128)) as u64;
    (at(leaf), at(leaf + 1))
}

/// Returns a partition's first token and number of tokens, or `(0, 1)` if the partition does not exist.
pub(crate) fn token_span(partitions: Partitions, partition: Partition) -> (u64, u64) {
    partitions.tokens(partition).map_or((0, 1), |tokens| {
        let first = tokens.start().raw();
        (first, tokens.end().raw() - first + 1)
    })
}

/// Returns whether a head row is a single string without a deadline, the common case.
fn is_plain_string(cell: &Cell) -> bool {
    let [version] = cell.versions() else {
        return false;
    };
    let lasts = matches!(&version.payload, Payload::Value(value) if value.deadline.is_none());
    lasts && cell.summary().is_none()
}

/// Returns whether a head row counts towards each of a region's key counts, in the order of [`KeyCounts::to_array`].
fn key_count_contribution(cell: &Cell) -> [bool; 4] {
    if let Some(summary) = cell.summary().filter(|_| cell.versions().is_empty()) {
        // Fast path: the head row of most collections has only a summary, and no versions.
        let there = || summary.parts.iter().filter(|part| part.collection_exists());
        let expiring = there().any(|part| part.ending > 0);
        return [there().next().is_some(), expiring, false, false];
    }
    // Evaluate at time 0, so that expired keys count until they are deleted.
    let visible = VisibleRow::from_versions(cell.versions(), 0);
    let more = cell.summary().is_some();
    let present = visible.is_some() || (more && kind_of_head(cell, 0).is_some());
    let is_tombstone = |it: &Version| matches!(it.payload, Payload::CounterTombstone(_));
    let counter_tombstone = !present && cell.versions().iter().any(is_tombstone);
    let deadline = if more {
        earliest_deadline(cell, 0)
    } else {
        visible.as_ref().and_then(|it| it.deadline().ms())
    };
    let siblings = visible.is_some_and(|visible| visible.values().nth(1).is_some());
    [present, deadline.is_some(), counter_tombstone, siblings]
}

/// Returns whether a change took a row from at most one value to several concurrent values.
pub(crate) fn makes_siblings(before: CellRef, after: &Cell) -> bool {
    let has_siblings = |cell| matches!(key_count_contribution(cell), [.., true]);
    after.versions().len() > 1 && has_siblings(after) && !before.decoded().is_some_and(has_siblings)
}

/// Returns the amounts to add to the key counts ([`KeyCounts::to_array`]) when a head row changes from `before` to `after`, and whether
/// the key's expiry time or tombstones may have changed.
#[inline]
pub(crate) fn key_count_changes(before: &Cell, after: &Cell) -> ([i64; 4], bool) {
    if is_plain_string(after) && (is_plain_string(before) || before.has_nothing_to_store()) {
        return ([before.has_nothing_to_store().into(), 0, 0, 0], false);
    }
    let [old, new] = [before, after].map(key_count_contribution);
    let changes = std::array::from_fn(|at| i64::from(new[at]) - i64::from(old[at]));
    (changes, true)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use redynamo_causality::payload::Value;
    use redynamo_causality::{Stamp, Version};

    /// Returns a row with `values` concurrent string values.
    pub(crate) fn row(values: u64) -> Cell {
        let mut cell = Cell::default();
        (1..=values).for_each(|at| {
            let payload = Payload::Value(Value::without_expiry("v".into()));
            cell.insert(Version {
                dot: Dot::new(ActorId(1), at),
                stamp: Stamp::first_in_ms(at),
                payload,
            });
        });
        cell
    }

    #[test]
    fn key_with_siblings_is_counted_once_regardless_of_their_number() {
        let mut state = RegionState::default();
        let steps = [
            (0, 1, false, 0),
            (1, 2, true, 1),
            (2, 3, false, 1),
            (3, 1, false, 0),
            (1, 3, true, 1),
            (3, 0, false, 0),
        ];
        for (before, after, made, siblings) in steps {
            assert_eq!(
                state.update_key_counts_and_expiry(Token::MAX, &row(before), &row(after)),
                made,
                "{before} to {after}"
            );
            assert_eq!(state.key_counts().siblings, siblings, "{before} to {after}");
        }
        state.update_key_counts_and_expiry(Token::MAX, &row(0), &row(2));
        let mut sum = state.key_counts();
        sum.add(&state.key_counts());
        assert_eq!((sum.siblings, sum.keys), (2, 2));
    }

    #[test]
    fn token_to_leaf_mapping_matches_the_token_ranges_of_merkle_leaves() {
        for q in [1u16, 16, 256, 16384] {
            let partitions = Partitions::new(q).unwrap();
            for partition in [0, q / 2, q - 1].map(Partition) {
                let tokens = partitions.tokens(partition).unwrap();
                assert_eq!(
                    tokens_of_leaf(partitions, partition, 0).0,
                    tokens.start().raw()
                );
                assert_eq!(
                    tokens_of_leaf(partitions, partition, LEAVES - 1).1,
                    tokens.end().raw() + 1
                );
                for leaf in [0, 1, 511, LEAVES - 1] {
                    let (first, end) = tokens_of_leaf(partitions, partition, leaf);
                    assert_eq!(
                        merkle_leaf_of(partitions, Token::from_raw(first).unwrap()),
                        leaf
                    );
                    assert_eq!(
                        merkle_leaf_of(partitions, Token::from_raw(end - 1).unwrap()),
                        leaf
                    );
                }
            }
        }
    }
}
