//! What nobody in the cluster can know: every version that was ever made, and what each command replaced.
//!
//! It watches deltas leave and batches reach disks. It also keeps the trace, by which two runs of a seed are compared.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::base::codec::Reader;
use crate::base::id::{ActorId, Db, Region};
use crate::base::kind::RowRole;
use crate::causality::cell::put_versions;
use crate::causality::{Cell, Dot, Payload, Text, Version};
use crate::model::{Delta, RowKey};
use crate::replica::load_stored;
use crate::ring::Partitions;
use crate::storage::{Change, Space, Store};

/// Records every version, the violations and the trace of a run.
#[derive(Debug)]
pub struct Oracle {
    partitions: Partitions,
    /// Hash of what each dot of each region names: a dot names one thing for ever.
    versions: BTreeMap<(Region, Dot), u64>,
    /// What the command that wrote a value replaced, by the value's dot, as its first delta said.
    replaced: BTreeMap<(Region, Dot), FanOut>,
    /// Where each value was seen: values are unique, but a command that was evaluated again has written its value twice.
    values: BTreeMap<Bytes, Vec<(Region, Dot)>>,
    /// The bytes of the strings that a patch may go over, which the oracle applies by itself.
    texts: BTreeMap<(Region, Dot), Bytes>,
    /// Values of SETs that were answered with UNKNOWN, and when.
    given_up: Vec<(Bytes, u64)>,
    /// Values that were first seen in a hint or repair, which does not show when they were written.
    undated: BTreeSet<(Region, Dot)>,
    /// What must never happen, and did.
    violations: Vec<String>,
    trace: u64,
    events: u64,
}

/// How a command told of what it replaced.
#[derive(Debug)]
struct FanOut {
    replaced: Vec<Dot>,
    at_ms: u64,
    /// More than one peer was told so at once: that is a command and no repair, which may say less.
    certain: bool,
}

impl Oracle {
    /// An oracle that has seen nothing.
    pub fn new(partitions: Partitions) -> Oracle {
        Oracle {
            partitions,
            versions: BTreeMap::new(),
            replaced: BTreeMap::new(),
            values: BTreeMap::new(),
            texts: BTreeMap::new(),
            given_up: Vec::new(),
            undated: BTreeSet::new(),
            violations: Vec::new(),
            trace: 0,
            events: 0,
        }
    }

    /// Takes an event into the trace.
    pub fn trace(&mut self, at_ms: u64, what: &[u8]) {
        self.trace = xxh3_64_with_seed(what, self.trace.wrapping_add(at_ms));
        self.events += 1;
    }

    /// Hash over all events, and how many there were.
    pub fn traced(&self) -> (u64, u64) {
        (self.trace, self.events)
    }

    /// Records a violation.
    pub fn violate(&mut self, what: String) {
        self.violations.push(what);
    }

    /// The violations recorded so far.
    pub fn violations(&self) -> &[String] {
        &self.violations
    }

    /// A delta leaves a node that gives dots as `actor`.
    pub fn sees_delta(&mut self, at_ms: u64, actor: ActorId, delta: &Delta, is_repair: bool) {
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

    /// A version of a delta with its text whole; none if that cannot be told.
    fn patched(&self, region: Region, version: &Version) -> Option<Version> {
        let mut version = version.clone();
        if let Some(text) = version.payload.text_mut().filter(|it| it.large().is_some()) {
            let patch = text.patch()?;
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

    /// A client is told that the outcome of setting `value` is unknown.
    pub fn sees_given_up(&mut self, at_ms: u64, value: &[u8]) {
        self.given_up.push((Bytes::copy_from_slice(value), at_ms));
    }

    /// Checks that no value was first written more than `grace_ms` after its client was told that
    /// the outcome is unknown.
    pub fn nothing_is_late(&self, grace_ms: u64) -> Result<(), String> {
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

    /// A batch reaches a disk. Its pages can be read only from the `store` that has taken it.
    pub fn sees_batch(&mut self, batch: &[Change], store: Option<&dyn Store>) {
        for change in batch.iter().filter(|change| change.space == Space::Data) {
            let Some(value) = &change.value else { continue };
            if RowKey::split(&change.key).is_some_and(|(tag, _)| tag.role() == RowRole::Index) {
                // It has the dot of what it stands for.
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
            if let Some(Err(fault)) = store.map(|store| load_stored(store, &mut cell)) {
                self.violate(format!("a value on disk cannot be read: {fault}"));
            }
            cell.retain(|version| version.payload.text().and_then(Text::large).is_none());
            cell.versions()
                .iter()
                .for_each(|version| self.sees_version(region, &change.key, version));
        }
    }

    /// All that the command that wrote a value replaced, if that is certain.
    pub fn all_replaced_by(&self, value: &Bytes) -> Option<Vec<Dot>> {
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

    /// The dots that the write of `value` was seen to replace; there may be more.
    pub fn replaced_by(&self, value: &Bytes) -> impl Iterator<Item = Dot> {
        let fan_outs = self
            .places_of(value)
            .iter()
            .filter_map(|place| self.replaced.get(place));
        fan_outs.flat_map(|fan_out| fan_out.replaced.iter().copied())
    }

    /// Where a value was seen.
    pub fn places_of(&self, value: &Bytes) -> &[(Region, Dot)] {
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
                        .insert((region, version.dot), value.data.whole().clone());
                }
                self.values
                    .entry(value.data.whole().clone())
                    .or_default()
                    .push((region, version.dot));
            }
            _ => {}
        }
    }
}
