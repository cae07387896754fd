//! The intents and fences that this replica has accepted. See rule 17 (intents) and rule 18 (fences).
//!
//! An intent is usually deleted after one round trip. Each is stored under the lowest unused record number, so that the same few
//! row keys are reused and tombstones do not accumulate in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::intent_payload::replace_lists_with_deltas;
use super::{AcceptedWrites, LargeValueStore, TermTable, WriteAcceptance};
use redynamo_base::id::{Partition, Region, Term};
use redynamo_base::wire::Wire;
use redynamo_causality::StringData;
use redynamo_model::Fault;
use redynamo_model::intent::{Fence, Intent, IntentPart};
use redynamo_storage::{Change, CommitTicket, DamagedPart, Durability, Space, Store, StoreError};

/// The range of row keys in [`Space::Node`] under which fences and intents are stored.
pub const STEP_KEYS: std::ops::Range<&[u8]> = FENCE_PREFIX..b"stepj";
const FENCE_PREFIX: &[u8] = b"stepf";
const INTENT_PREFIX: &[u8] = b"stepi";

/// Why an intent or a fence was not accepted.
#[derive(Debug)]
pub enum Rejection {
    /// The sender was deposed: this replica knows these later terms.
    Deposed(Vec<(Partition, Term)>),
    /// The store refuses writes.
    Fault(Fault),
}

/// The stored intents and fences, all of which are in memory too.
pub struct IntentLog {
    state: Mutex<State>,
    store: Arc<dyn Store>,
    terms: Arc<TermTable>,
    pages: Arc<LargeValueStore>,
    intake: Arc<WriteAcceptance>,
}

#[derive(Default)]
struct State {
    /// Each intent with the number of its stored record.
    intents: BTreeMap<IntentPart, (u64, Arc<Intent>)>,
    fences: BTreeMap<Region, Fence>,
    free: BTreeSet<u64>,
    highest: u64,
}

impl IntentLog {
    pub(super) fn open(
        store: Arc<dyn Store>,
        terms: Arc<TermTable>,
        pages: Arc<LargeValueStore>,
        intake: Arc<WriteAcceptance>,
    ) -> Result<IntentLog, StoreError> {
        let mut state = State::default();
        for (key, record) in store.range(Space::Node, STEP_KEYS.start, STEP_KEYS.end, usize::MAX)? {
            let name = key.slice(FENCE_PREFIX.len().min(key.len())..);
            if key.starts_with(FENCE_PREFIX) {
                let fence = Fence::from_bytes(record).map_err(damaged)?;
                let region = Region::from_bytes(name).map_err(damaged)?;
                state.fences.insert(region, fence);
            } else {
                let number = u64::from_bytes(name).map_err(damaged)?;
                let mut intent = Intent::from_bytes(record).map_err(damaged)?;
                pages.open_intent_blobs(&mut intent.pieces);
                state.highest = state.highest.max(number);
                state.intents.insert(intent.id, (number, Arc::new(intent)));
            }
        }
        Ok(IntentLog {
            state: Mutex::new(state),
            store,
            terms,
            pages,
            intake,
        })
    }

    /// Stores a coordinator's intent, unless a later term is known for one of its parts. Also returns it as it is stored.
    pub fn accept(&self, intent: Intent) -> Result<(CommitTicket, Arc<Intent>), Rejection> {
        // A new coordinator is granted its term first, and then reads the intents under this lock. So either that coordinator
        // sees this intent, or the check below sees the new term and rejects the intent.
        let mut state = self.state.lock();
        self.check_terms_are_current(intent.terms())?;
        let accepts = self.intake.check_accepts(AcceptedWrites::Removals);
        let stored = accepts.and_then(|()| self.store_intent(&mut state, intent));
        let stored = stored.map_err(Rejection::Fault)?;
        Ok((self.intake.last_submitted_ticket(), stored))
    }

    /// Stores a new coordinator's fences and the intents that they accept, unless a later term is known.
    pub fn accept_fences_and_intents(
        &self,
        fences: Vec<(Region, Fence)>,
        intents: Vec<Intent>,
    ) -> Result<CommitTicket, Rejection> {
        let mut state = self.state.lock();
        self.check_terms_are_current(fences.iter().map(|(at, fence)| (at.partition, fence.term)))?;
        self.store(&mut state, intents, fences)
            .map_err(Rejection::Fault)
    }

    /// Stores fences and intents copied from another replica.
    pub fn merge_from_peer(
        &self,
        fences: Vec<(Region, Fence)>,
        intents: Vec<Intent>,
    ) -> Result<CommitTicket, Fault> {
        self.store(&mut self.state.lock(), intents, fences)
    }

    /// Removes an intent whose deltas are applied, or whose step is aborted. Returns whether it was there.
    pub fn remove(&self, id: &IntentPart) -> Result<bool, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        let mut state = self.state.lock();
        let Some((number, intent)) = state.intents.get(id).cloned() else {
            return Ok(false);
        };
        let removal = Change::remove(Space::Node, record_key(INTENT_PREFIX, &number));
        let ticket = self.intake.submit([removal], &[])?;
        self.pages.release_intent_blobs(&intent.pieces, ticket);
        state.intents.remove(id);
        state.free.insert(number);
        Ok(true)
    }

    pub fn get(&self, id: &IntentPart) -> Option<Arc<Intent>> {
        let intents = &self.state.lock().intents;
        intents.get(id).map(|(_, intent)| intent.clone())
    }

    pub fn all(&self) -> Vec<Arc<Intent>> {
        let intents = &self.state.lock().intents;
        intents.values().map(|(_, intent)| intent.clone()).collect()
    }

    /// Returns the blobs of all intents that are known to be damaged.
    pub fn damaged_blobs(&self) -> Vec<DamagedPart> {
        if self.pages.known_damage().failed_reads() == 0 {
            return Vec::new();
        }
        let damaged = |intent: Arc<Intent>| self.pages.damaged_intent_blobs(&intent);
        self.all().into_iter().flat_map(damaged).collect()
    }

    /// Returns a consistent snapshot of the fences and intents of the regions that `region_filter` selects. An intent is omitted if
    /// all its parts in those regions use a sloppy quorum.
    pub fn snapshot_fences_and_intents(
        &self,
        region_filter: impl Fn(Region) -> bool,
    ) -> (Vec<(Region, Fence)>, Vec<Intent>) {
        let state = self.state.lock();
        let fences = state.fences.iter().filter(|(at, _)| region_filter(**at));
        let fences = fences.map(|(region, fence)| (*region, fence.clone()));
        let intents = state.intents.values().map(|(_, intent)| &**intent);
        let intents = intents.filter(|intent| {
            intent
                .parts()
                .any(|it| it.needs_majority() && region_filter(it.region))
        });
        (fences.collect(), intents.cloned().collect())
    }

    /// Returns the region's latest locally stored fence.
    pub fn fence(&self, region: Region) -> Option<Fence> {
        self.state.lock().fences.get(&region).cloned()
    }

    fn check_terms_are_current(
        &self,
        terms: impl Iterator<Item = (Partition, Term)>,
    ) -> Result<(), Rejection> {
        let mut later = Vec::new();
        for (partition, term) in terms {
            let known = self.terms.latest(partition);
            if known > term {
                later.push((partition, known));
            } else if known < term {
                self.terms
                    .adopt_term_if_newer(partition, term)
                    .map_err(Rejection::Fault)?;
            }
        }
        if later.is_empty() {
            Ok(())
        } else {
            Err(Rejection::Deposed(later))
        }
    }

    /// Stores intents before fences, so that a crash cannot leave a fence without the intents that it accepts.
    fn store(
        &self,
        state: &mut State,
        intents: Vec<Intent>,
        mut fences: Vec<(Region, Fence)>,
    ) -> Result<CommitTicket, Fault> {
        self.intake.check_accepts(AcceptedWrites::Removals)?;
        for intent in intents {
            self.store_intent(state, intent)?;
        }
        fences.retain(|(region, fence)| {
            let known = state.fences.get(region);
            known.is_none_or(|known| known.term < fence.term)
        });
        if !fences.is_empty() {
            let record = |(region, fence): &(Region, Fence)| {
                Change::put(
                    Space::Node,
                    record_key(FENCE_PREFIX, region),
                    fence.to_bytes(),
                )
            };
            self.intake.submit(fences.iter().map(record), &[])?;
            state.fences.extend(fences);
        }
        Ok(self.intake.last_submitted_ticket())
    }

    fn store_intent(&self, state: &mut State, mut intent: Intent) -> Result<Arc<Intent>, Fault> {
        if let Some((_, stored)) = state.intents.get(&intent.id) {
            return Ok(stored.clone());
        }
        if !self.store.is_format_raised() {
            replace_lists_with_deltas(&mut intent)?;
        }
        let number = state.free.pop_first().unwrap_or(state.highest + 1);
        state.highest = state.highest.max(number);
        let record = self.encode_for_storage(&intent)?;
        // The record ends with the payload. The log does not repeat rows whose keys are slices of a record.
        if let [StringData::Whole(payload)] = &mut intent.pieces[..] {
            *payload = record.slice(record.len() - payload.len()..);
        }
        let record = Change::put(Space::Node, record_key(INTENT_PREFIX, &number), record);
        self.intake.submit([record], &[])?;
        let intent = Arc::new(intent);
        state.intents.insert(intent.id, (number, intent.clone()));
        Ok(intent)
    }

    fn encode_for_storage(&self, intent: &Intent) -> Result<Bytes, Fault> {
        if intent.is_large() {
            let mut stored = intent.clone();
            stored.pieces = self.pages.pin_blobs_and_replace_with_ids(&intent.pieces)?;
            return Ok(stored.to_bytes());
        }
        let bytes: usize = intent.pieces.iter().map(|piece| piece.len()).sum();
        let parts = 2 + intent.further.len() + intent.elsewhere.len();
        let mut record = BytesMut::with_capacity(bytes + intent.replies.len() + 28 * parts);
        intent.encode(&mut record);
        Ok(record.freeze())
    }
}

/// Gives the intents in the store of a stopped node the form that 0.4.0 reads.
pub fn downgrade_stored_intents(store: &dyn Store) -> Result<(), StoreError> {
    let mut changes = Vec::new();
    for (key, record) in store.range(Space::Node, INTENT_PREFIX, STEP_KEYS.end, usize::MAX)? {
        let mut intent = Intent::from_bytes(record).map_err(damaged)?;
        if replace_lists_with_deltas(&mut intent).map_err(damaged)? {
            changes.push(Change::put(Space::Node, key, intent.to_bytes()));
        }
    }
    store.write(changes, Durability::Synced)
}

fn damaged<E>(_: E) -> StoreError {
    StoreError::Damaged("a stored transaction record (intent or fence) cannot be decoded".into())
}

fn record_key(prefix: &[u8], name: &impl Wire) -> Bytes {
    let mut key = BytesMut::with_capacity(16);
    key.extend_from_slice(prefix);
    name.encode(&mut key);
    key.freeze()
}
