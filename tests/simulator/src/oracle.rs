//! The oracle: a global record of every version ever written and of the versions that each command replaced.
//!
//! The oracle observes outgoing deltas and disk writes. It also keeps the event trace used to compare two runs of a seed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use redynamo_base::codec::Reader;
use redynamo_base::id::{ActorId, Db, NodeId, Partition, Region, Term};
use redynamo_base::kind::RowRole;
use redynamo_causality::cell::put_versions;
use redynamo_causality::{Cell, Dot, Payload, StringData, Version};
use redynamo_model::{Delta, RowKey};
use redynamo_replica::{TERM_KEYS, load_paged_values};
use redynamo_ring::Partitions;
use redynamo_storage::{Change, Space, Store};

/// Records every version, the violations and the trace of a run.
#[derive(Debug)]
pub struct Oracle {
    partitions: Partitions,
    /// A hash of the content of each version, to check that no dot is ever reused.
    versions: BTreeMap<(Region, Dot), u64>,
    /// For each version, by its dot: the versions that it replaced, according to the first delta that carried it.
    replaced: BTreeMap<(Region, Dot), FanOut>,
    /// The dots under which each value was seen. Values are unique, but a re-evaluated command writes its value twice.
    values: BTreeMap<Bytes, Vec<(Region, Dot)>>,
    /// The contents of strings that a patch may use as its base. The oracle applies patches independently of the nodes.
    texts: BTreeMap<(Region, Dot), Bytes>,
    /// The value and reply time of each `SET` that returned `UNKNOWN`.
    given_up: Vec<(Bytes, u64)>,
    /// Values that were first seen in a hint or repair, which does not show when they were written.
    undated: BTreeSet<(Region, Dot)>,
    /// Every term that any node has stored, by the key of its partition.
    terms: BTreeMap<Vec<u8>, BTreeSet<Term>>,
    /// Those and the terms that were claimed. A disk never sees a term that a later one replaces within the same commit.
    claims: BTreeMap<Vec<u8>, BTreeSet<Term>>,
    violations: Vec<String>,
    trace: u64,
    events: u64,
}

/// The versions that a write replaced, according to the delta sent to its replicas.
#[derive(Debug)]
struct FanOut {
    replaced: Vec<Dot>,
    at_ms: u64,
    /// Whether `replaced` is known to be complete: the delta went to several peers at once, so it came from the original write
    /// and not from a repair.
    certain: bool,
}

impl Oracle {
    pub fn new(partitions: Partitions) -> Oracle {
        Oracle {
            partitions,
            versions: BTreeMap::new(),
            replaced: BTreeMap::new(),
            values: BTreeMap::new(),
            texts: BTreeMap::new(),
            given_up: Vec::new(),
            undated: BTreeSet::new(),
            terms: BTreeMap::new(),
            claims: BTreeMap::new(),
            violations: Vec::new(),
            trace: 0,
            events: 0,
        }
    }

    /// Adds an event to the trace hash.
    pub fn trace(&mut self, at_ms: u64, what: &[u8]) {
        self.trace = xxh3_64_with_seed(what, self.trace.wrapping_add(at_ms));
        self.events += 1;
    }

    /// Returns the trace hash and the number of events.
    pub(crate) fn traced(&self) -> (u64, u64) {
        (self.trace, self.events)
    }

    pub fn violate(&mut self, what: String) {
        tracing::trace!("violation: {what}");
        self.violations.push(what);
    }

    pub(crate) fn sees_claims(&mut self, claims: &[(Partition, Term)]) {
        for (partition, term) in claims.iter().filter(|it| it.1 != Term::NONE) {
            let key = [TERM_KEYS.start, &partition.0.to_be_bytes()].concat();
            self.claims.entry(key).or_default().insert(*term);
        }
    }

    /// Counts the terms of `to` that have followed one of `from`, at once or later.
    pub fn successions(&self, from: NodeId, to: NodeId) -> usize {
        let terms = self.claims.values();
        let later = terms.flat_map(|terms| terms.iter().skip_while(|it| it.node != from));
        later.filter(|it| it.node == to).count()
    }

    /// Returns each pair of nodes whose terms have followed each other at once, with the most times in any partition.
    pub fn handovers(&self) -> BTreeMap<(NodeId, NodeId), usize> {
        let mut most = BTreeMap::new();
        for terms in self.terms.values() {
            let nodes = terms.iter().map(|it| it.node);
            let pairs = Vec::from_iter(nodes.clone().zip(nodes.skip(1)));
            for pair in pairs.iter().filter(|(from, to)| from != to) {
                let count = pairs.iter().filter(|it| *it == pair).count();
                let known = most.entry(*pair).or_default();
                *known = count.max(*known);
            }
        }
        most
    }

    pub fn violations(&self) -> &[String] {
        &self.violations
    }

    /// Records the versions that a delta creates and replaces, for the simulator's correctness checks. `actor` is the sending
    /// node's actor id.
    pub(crate) fn sees_delta(
        &mut self,
        at_ms: u64,
        actor: ActorId,
        delta: &Delta,
        is_repair: bool,
    ) {
        for (row, change) in &delta.rows {
            for version in &change.new {
                let Some(version) = &self.patched(delta.region, version) else {
                    continue;
                };
                let fresh = !self.versions.contains_key(&(delta.region, version.dot));
                if fresh && is_repair {
                    self.undated.insert((delta.region, version.dot));
                }
                self.sees_version(delta.region, row, version);
                if version.dot.actor == actor && matches!(version.payload, Payload::Value(_)) {
                    self.sees_fan_out(
                        at_ms,
                        (delta.region, version.dot),
                        &change.superseded,
                        fresh,
                    );
                }
            }
        }
    }

    /// Returns the version with its patch applied; `None` if the full value cannot be reconstructed.
    fn patched(&self, region: Region, version: &Version) -> Option<Version> {
        let mut version = version.clone();
        if let Some(text) = version
            .payload
            .value_data_mut()
            .filter(|it| it.as_large().is_some())
        {
            let patch = text.as_patch()?;
            let mut bytes = match patch.base {
                Some(base) => self.texts.get(&(region, base))?.to_vec(),
                None => Vec::new(),
            };
            bytes.resize(patch.len, 0);
            for (offset, write) in &patch.writes {
                bytes[*offset..][..write.len()].copy_from_slice(&write.read(0..write.len()).ok()?);
            }
            *text = Bytes::from(bytes).into();
        }
        Some(version)
    }

    fn sees_fan_out(&mut self, at_ms: u64, version: (Region, Dot), replaced: &[Dot], fresh: bool) {
        match self.replaced.get_mut(&version) {
            Some(fan_out) => {
                fan_out.certain |= fan_out.at_ms == at_ms && fan_out.replaced == replaced
            }
            None if fresh => {
                drop(self.replaced.insert(
                    version,
                    FanOut {
                        replaced: replaced.to_vec(),
                        at_ms,
                        certain: false,
                    },
                ));
            }
            None => {}
        }
    }

    /// Records that the write of `value` returned an unknown outcome to its client.
    pub(crate) fn sees_given_up(&mut self, at_ms: u64, value: &[u8]) {
        self.given_up.push((Bytes::copy_from_slice(value), at_ms));
    }

    /// Checks that no value was first written more than `grace_ms` after its client received an unknown outcome.
    pub(crate) fn nothing_is_late(&self, grace_ms: u64) -> Result<(), String> {
        for (value, answered_ms) in &self.given_up {
            let first = self
                .places_of(value)
                .first()
                .filter(|place| !self.undated.contains(place))
                .and_then(|place| self.replaced.get(place));
            if let Some(FanOut { at_ms, .. }) =
                first.filter(|first| first.at_ms > answered_ms + grace_ms)
            {
                return Err(format!(
                    "{value:?} was given up at {answered_ms} ms and written at {at_ms} ms"
                ));
            }
        }
        Ok(())
    }

    /// Records the versions in a batch written to a disk. Large values stored in pages are read from `store`, or skipped without
    /// it.
    pub(crate) fn sees_batch(&mut self, batch: &[Change], store: Option<&dyn Store>) {
        let is_term = |it: &&Change| it.space == Space::Node && TERM_KEYS.contains(&&it.key[..]);
        for change in batch.iter().filter(is_term) {
            let mut value = Reader::new(change.value.clone().unwrap_or_default());
            if let (Ok(number), Ok(node)) = (value.u64(), value.u64().map(NodeId)) {
                let terms = self.terms.entry(change.key.to_vec()).or_default();
                terms.insert(Term { number, node });
                let claims = self.claims.entry(change.key.to_vec()).or_default();
                claims.insert(Term { number, node });
            }
        }
        for change in (batch.iter()).filter(|it| it.space == Space::Data && !it.is_edit_list) {
            let Some(value) = &change.value else { continue };
            if RowKey::tag_and_element(&change.key)
                .is_some_and(|(tag, _)| tag.role() == RowRole::Index)
            {
                // Skip index rows: they share the dot of the row that they index.
                continue;
            }
            let (Some(token), Ok(mut cell)) = (
                RowKey::token_of(&change.key),
                Cell::read(&mut Reader::new(value.clone())),
            ) else {
                self.violate("a row on disk makes no sense".into());
                continue;
            };
            let region = Region {
                db: Db(change.key[0]),
                partition: self.partitions.of_token(token),
            };
            if let Some(Err(fault)) = store.map(|store| load_paged_values(store, &mut cell)) {
                self.violate(format!(
                    "a value on disk cannot be read: {fault}, in {:?}",
                    change.key
                ));
            }
            cell.retain(|version| {
                version
                    .payload
                    .value_data()
                    .and_then(StringData::as_large)
                    .is_none()
            });
            cell.versions()
                .iter()
                .for_each(|version| self.sees_version(region, &change.key, version));
        }
    }

    /// Returns all versions that the write of `value` replaced; `None` if the full list is unknown.
    pub(crate) fn all_replaced_by(&self, value: &Bytes) -> Option<Vec<Dot>> {
        let fan_outs = self
            .places_of(value)
            .iter()
            .map(|place| self.replaced.get(place));
        let certain = fan_outs.map(|fan_out| {
            fan_out
                .filter(|fan_out| fan_out.certain)
                .map(|it| it.replaced.clone())
        });
        let all: Vec<Vec<Dot>> = certain.collect::<Option<_>>()?;
        (!all.is_empty()).then(|| all.concat())
    }

    /// Returns the versions that the write of `value` is known to have replaced. There may be more.
    pub(crate) fn replaced_by(&self, value: &Bytes) -> impl Iterator<Item = Dot> {
        let fan_outs = self
            .places_of(value)
            .iter()
            .filter_map(|place| self.replaced.get(place));
        fan_outs.flat_map(|fan_out| fan_out.replaced.iter().copied())
    }

    /// Returns the region and dot of every recorded version that holds `value`.
    pub(crate) fn places_of(&self, value: &Bytes) -> &[(Region, Dot)] {
        self.values.get(value).map_or(&[], Vec::as_slice)
    }

    fn sees_version(&mut self, region: Region, row: &Bytes, version: &Version) {
        let mut said = row.to_vec();
        put_versions(&mut said, std::slice::from_ref(version));
        let hash = xxh3_64(&said);
        match (
            self.versions.insert((region, version.dot), hash),
            &version.payload,
        ) {
            (Some(known), _) if known != hash => {
                self.violate(format!("dot {} of {region} names two things", version.dot));
            }
            (None, Payload::Value(value)) => {
                if RowKey::is_head(row) {
                    self.texts
                        .insert((region, version.dot), value.data.inline_bytes().clone());
                }
                self.values
                    .entry(value.data.inline_bytes().clone())
                    .or_default()
                    .push((region, version.dot));
            }
            _ => {}
        }
    }
}
