//! Answers a command for the partitions that this node coordinates.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use bytes::Bytes;

use super::candidates::Planner;
use super::content::{Attribute, OpenDocument, read_document};
use super::datum::{Datum, ResultRow, compare_sort_keys};
use super::index::IndexSnapshot;
use super::index::row_names::last_number;
use super::indexed::{Indexed, Record, Source};
use super::matcher::{Matcher, Scoring};
use super::query::{Probe, Scope, Weighted};
use super::search_request::{Column, Origin, SearchRequest};
use super::{Allowance, IndexDefinition, SearchResult};
use redynamo_base::id::Partition;
use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_base::sort::IndirectSort;
use redynamo_base::wire::{Wire, wire};
use redynamo_model::score::{from_sort_key, to_sort_key};

#[derive(Default)]
pub struct SearchHit {
    pub key: Bytes,
    written: (u64, u64),
    pub(super) score: f64,
    /// From the vector of a search for nearest neighbours.
    pub(super) distance: f64,
    pub(super) sort_key: Option<Datum>,
    pub(super) row: ResultRow,
}

#[derive(Default)]
pub struct ShardAnswer {
    pub hits: Vec<SearchHit>,
    /// The number of matches, or for `FT.INFO` of documents.
    pub(super) total: u64,
    pub(super) best_score: f64,
    /// Whether a document ceased to match while it was being returned. It is left out, so the page may be short.
    pub has_lost_hits: bool,
    pub(super) failures: u64,
    pub(super) last_failure: Option<(Bytes, Bytes)>,
    pub(super) unbuilt_partitions: usize,
    pub(super) different_words: u64,
}

wire!(struct SearchHit { key, written, score, distance, sort_key, row });
wire!(struct ShardAnswer { hits, total, best_score, has_lost_hits, failures, last_failure, unbuilt_partitions, different_words });

impl ShardAnswer {
    pub fn add(&mut self, other: ShardAnswer) {
        self.hits.extend(other.hits);
        self.total += other.total;
        self.best_score = self.best_score.max(other.best_score);
        self.failures += other.failures;
        self.last_failure = self.last_failure.take().or(other.last_failure);
        self.unbuilt_partitions += other.unbuilt_partitions;
        self.different_words = self.different_words.max(other.different_words);
    }
}

impl SearchHit {
    /// Orders results. As in Redis, the older of two equal ones comes first, unless the order descends.
    pub(super) fn compare(&self, other: &SearchHit, request: &SearchRequest) -> Ordering {
        let by_age = || (self.written, &self.key).cmp(&(other.written, &other.key));
        match request.order {
            None => other.score.total_cmp(&self.score).then_with(by_age),
            Some((_, descends)) => {
                compare_sort_keys(self.sort_key.as_ref(), other.sort_key.as_ref(), descends)
                    .then_with(|| {
                        if descends {
                            by_age().reverse()
                        } else {
                            by_age()
                        }
                    })
            }
        }
    }
}

pub struct Shard<'a> {
    pub index: IndexSnapshot<'a>,
    /// In ascending order.
    pub partitions: &'a [Partition],
    pub now: u64,
}

impl Shard<'_> {
    pub fn definition(&self) -> &IndexDefinition {
        &self.index.definition
    }

    pub fn statistics(&self) -> SearchResult<ShardAnswer> {
        let (index, names) = (&self.index, self.index.names);
        let count = |have_failed| {
            self.partitions
                .iter()
                .map(|it| index.count(&names.documents_in(*it, have_failed)))
                .sum::<Result<u64, _>>()
        };
        Ok(ShardAnswer {
            total: count(false)?,
            failures: count(true)?,
            last_failure: index
                .get(&names.last_failure())?
                .and_then(|it| Wire::from_bytes(it).ok()),
            unbuilt_partitions: index
                .unbuilt_partitions()?
                .iter()
                .filter(|it| self.has(**it))
                .count(),
            different_words: index.count(&names.different_words())?,
            ..ShardAnswer::default()
        })
    }

    /// Returns the keys of the indexed documents.
    pub fn keys(&self, allowance: &mut Allowance) -> SearchResult<ShardAnswer> {
        let mut answer = ShardAnswer::default();
        for id in self.partitions.iter().flat_map(|it| self.index.ids_in(*it)) {
            if let Some(Record {
                key, failure: None, ..
            }) = self.index.record(id?)?
            {
                answer.hits.push(named_hit(&key, allowance)?);
            }
        }
        Ok(answer)
    }

    /// Returns the tags of a field, in the place of keys.
    pub fn tags(&self, field: &[u8], allowance: &mut Allowance) -> SearchResult<ShardAnswer> {
        let field = self
            .index
            .definition
            .field_number(field)
            .ok_or("SEARCH_ATTR_BAD No such field")?;
        if self.index.definition.fields[field].kind.name() != "TAG" {
            return Err("SEARCH_ATTR_BAD Not a tag field".into());
        }
        let (all, mut answer) = (
            self.index.names.term(Scope::Tag(field), b""),
            ShardAnswer::default(),
        );
        for row in self.index.rows(&all, &all) {
            let tag = row?.0.split_off(all.len());
            if self.has_tag(field, &tag, allowance)? {
                answer.hits.push(named_hit(&tag, allowance)?);
            }
        }
        Ok(answer)
    }

    pub fn search(
        &self,
        request: &SearchRequest,
        allowance: &mut Allowance,
    ) -> SearchResult<ShardAnswer> {
        let (index, options) = (&self.index, &request.options);
        let documents = index.count(&index.names.documents())?;
        let (mut filter, mut planner) =
            (request.query.filter.clone(), Planner { index, allowance });
        planner.look_up(&mut filter.clause)?;
        let ids = if let Some(keys) = &options.only_keys {
            let found = keys
                .iter()
                .filter(|it| it.len() <= MAX_KEY_BYTES)
                .filter_map(|it| index.id_of(it).transpose());
            let mut ids = found.collect::<Result<Vec<_>, _>>()?;
            ids.sort_unstable();
            ids.dedup();
            Some(ids)
        } else {
            // A lookup by id costs as much as reading this many records or cached vectors in order.
            planner.candidates(
                &filter.clause,
                documents as usize
                    / if request.query.nearest.is_some() {
                        32
                    } else {
                        4
                    },
            )?
        };
        let average_length =
            index.count(&index.names.total_length())? as f64 / documents.max(1) as f64;
        let scoring = Scoring {
            scorer: options.scorer,
            tanh_factor: options.tanh_factor,
            documents: documents as f64,
            average_length,
        };
        let mut run = Run {
            shard: self,
            request,
            filter,
            scoring,
            found: Vec::new(),
            most_found: 0,
            answer: ShardAnswer::default(),
        };
        match (&request.query.nearest, ids) {
            (Some((count, probe)), ids) => run.consider_nearest(*count, probe, ids, allowance)?,
            (None, Some(ids)) => {
                for id in ids {
                    index
                        .record(id)?
                        .map_or(Ok(()), |record| run.consider(id, record, 0.0, allowance))?;
                }
            }
            (None, None) => {
                for found in index.records() {
                    let (id, record) = found?;
                    run.consider(id, record, 0.0, allowance)?;
                }
            }
        }
        run.load_results(allowance)
    }

    /// The index also has the tags of expired keys, and of copies that may lag behind their coordinator.
    fn has_tag(&self, field: usize, tag: &Bytes, allowance: &mut Allowance) -> SearchResult<bool> {
        let (index, postings) = (
            &self.index,
            self.index.names.postings(Scope::Tag(field), tag),
        );
        for posting in index.rows(&postings, &postings) {
            allowance.spend(1)?;
            let mut record = index
                .record(last_number(&posting?.0))?
                .filter(|it| self.has(index.replica.partitions().of_key(&it.key)));
            if let Some(stored) = record.as_ref().filter(|it| it.may_have_expired(self.now)) {
                record = Indexed::read(index.replica, &index.definition, &stored.key, self.now)?
                    .map(|it| it.record);
            }
            if record
                .as_ref()
                .and_then(|it| it.field(field))
                .is_some_and(|it| it.tags.contains(tag))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn has(&self, partition: Partition) -> bool {
        self.partitions.binary_search(&partition).is_ok()
    }

    fn read<T>(
        &self,
        key: &[u8],
        read: impl FnMut(&mut OpenDocument) -> SearchResult<T>,
    ) -> SearchResult<Option<T>> {
        read_document(
            self.index.replica,
            (key, self.index.definition.kind),
            self.now,
            read,
        )
    }
}

fn named_hit(name: &[u8], allowance: &mut Allowance) -> SearchResult<SearchHit> {
    allowance.keep(size_of::<SearchHit>() + name.len())?;
    Ok(SearchHit {
        key: Bytes::copy_from_slice(name),
        ..SearchHit::default()
    })
}

/// One search of a shard.
struct Run<'a> {
    shard: &'a Shard<'a>,
    request: &'a SearchRequest,
    filter: Weighted,
    scoring: Scoring,
    /// The best matches so far, with their ids.
    found: Vec<(SearchHit, u64)>,
    most_found: usize,
    answer: ShardAnswer,
}

impl Run<'_> {
    /// Considers documents from the nearest on, until `count` have matched.
    fn consider_nearest(
        &mut self,
        count: usize,
        probe: &Probe,
        ids: Option<Vec<u64>>,
        allowance: &mut Allowance,
    ) -> SearchResult<()> {
        let index = &self.shard.index;
        let mut distances = if ids.is_none() {
            index.distances(probe, allowance)?
        } else {
            Vec::new()
        };
        for id in ids.unwrap_or_default() {
            allowance.keep(size_of::<(f64, u64)>())?;
            distances.extend(index.distance(probe, id)?.map(|it| (it, id)));
        }
        let mut nearest = BinaryHeap::from_iter(
            distances
                .into_iter()
                .map(|(distance, id)| Reverse((to_sort_key(distance), id))),
        );
        while self.found.len() < count
            && let Some(Reverse((distance, id))) = nearest.pop()
        {
            index.record(id)?.map_or(Ok(()), |record| {
                self.consider(id, record, from_sort_key(distance), allowance)
            })?;
        }
        Ok(())
    }

    /// Scores a document as it was just read, instead of as the index has it.
    fn score_anew(
        &self,
        document: &Indexed,
        allowance: &mut Allowance,
    ) -> SearchResult<Option<f64>> {
        let is_within = |probe: &Probe, _: &[u64]| {
            document
                .vectors_of(probe.field)
                .and_then(|it| probe.distance(it))
                .is_some()
        };
        let has_vector = self
            .request
            .query
            .nearest
            .as_ref()
            .is_none_or(|(_, probe)| is_within(probe, &[]));
        let score = Matcher::new(&self.scoring, &document.record, &is_within)
            .score(&self.filter, allowance)?;
        Ok(score.filter(|_| has_vector))
    }

    fn consider(
        &mut self,
        id: u64,
        mut record: Record,
        distance: f64,
        allowance: &mut Allowance,
    ) -> SearchResult<()> {
        let (index, written) = (&self.shard.index, record.written);
        allowance.spend(1)?;
        let score = if !self
            .shard
            .has(index.replica.partitions().of_key(&record.key))
        {
            None
        } else if record.may_have_expired(self.shard.now) {
            let Some(document) = Indexed::read(
                index.replica,
                &index.definition,
                &record.key,
                self.shard.now,
            )?
            else {
                return Ok(());
            };
            let score = self.score_anew(&document, allowance)?;
            record = document.record;
            score
        } else {
            let is_within = |_: &Probe, ids: &[u64]| ids.binary_search(&id).is_ok();
            Matcher::new(&self.scoring, &record, &is_within).score(&self.filter, allowance)?
        };
        let Some(score) = score else {
            return Ok(());
        };
        self.answer.total += 1;
        self.answer.best_score = self.answer.best_score.max(score);
        // The record lies in a block of the store, which a slice of it would keep in memory.
        let mut hit = SearchHit {
            key: Bytes::copy_from_slice(&record.key),
            written,
            score,
            distance,
            ..SearchHit::default()
        };
        if let Some((origin, _)) = &self.request.order {
            hit.sort_key = match self.stored_attribute(origin, &record) {
                Some(_) => self
                    .shard
                    .read(&hit.key, |it| {
                        self.value(origin, (&hit, id, &record), Some(it))
                    })?
                    .flatten(),
                None => self.value(origin, (&hit, id, &record), None)?,
            };
        }
        if self.found.len() == self.most_found {
            self.most_found += 1;
            allowance.keep(
                size_of::<SearchHit>()
                    + hit.key.len()
                    + hit.sort_key.as_ref().map_or(0, Datum::memory_bytes),
            )?;
        }
        self.found.push((hit, id));
        if self.found.len() / 2 > self.needed().max(32) {
            self.keep_best();
        }
        Ok(())
    }

    /// Returns how many results the merge may need. Which neighbours are the nearest of all is only known there.
    fn needed(&self) -> usize {
        self.request
            .query
            .nearest
            .as_ref()
            .map_or(self.request.page.end, |it| it.0)
    }

    fn keep_best(&mut self) {
        self.found
            .sort_indirect_by(|one, other| one.0.compare(&other.0, self.request));
        self.found.truncate(self.needed());
    }

    /// Returns what must be read from the document for a value, if the index does not have it.
    fn stored_attribute<'a>(
        &'a self,
        origin: &'a Origin,
        record: &Record,
    ) -> Option<&'a Attribute> {
        match origin {
            Origin::Stored { attribute, .. } => Some(attribute),
            Origin::Field(field) if record.field(*field)?.sort_key.is_none() => {
                Some(&self.shard.index.definition.fields[*field].attribute)
            }
            _ => None,
        }
    }

    fn value(
        &self,
        origin: &Origin,
        (hit, id, record): (&SearchHit, u64, &Record),
        document: Option<&mut OpenDocument>,
    ) -> SearchResult<Option<Datum>> {
        let stored = self.stored_attribute(origin, record).zip(document);
        let content = stored.map_or(Ok(None), |(attribute, document)| document.get(attribute))?;
        let value = match origin {
            Origin::Key => Some(Datum::Text(hit.key.clone())),
            Origin::Score => Some(Datum::Number(hit.score)),
            Origin::Distance(at) => match &self.request.query.named_distances[*at].1 {
                Probe { radius: None, .. } => Some(Datum::Number(hit.distance)),
                range => self.shard.index.distance(range, id)?.map(Datum::Number),
            },
            Origin::Field(field) => content
                .map(|it| it.first())
                .or_else(|| record.field(*field)?.sort_key.clone()),
            Origin::Stored { is_number, .. } => content.map(|content| {
                let value = if self.request.options.query.dialect > 2 {
                    content.all()
                } else {
                    content.first()
                };
                is_number
                    .then(|| value.number())
                    .flatten()
                    .map_or(value, Datum::Number)
            }),
            Origin::HashFields => None,
        };
        Ok(value.map(|it| {
            if let Datum::Text(text) = it {
                Datum::Text(Bytes::copy_from_slice(&text))
            } else {
                it
            }
        }))
    }

    fn row(
        &self,
        found: (&SearchHit, u64, &Record),
        mut document: Option<&mut OpenDocument>,
        allowance: &mut Allowance,
    ) -> SearchResult<ResultRow> {
        let mut row = ResultRow::new();
        for Column { name, origin } in &self.request.columns {
            if let (Origin::HashFields, Some(document)) = (origin, &mut document) {
                let named = row.len();
                for (name, value) in document.hash_fields()? {
                    allowance.keep(name.len() + value.memory_bytes())?;
                    let is_computed = |it: &Column| {
                        it.name == name && matches!(it.origin, Origin::Distance(_) | Origin::Score)
                    };
                    match row[..named].iter_mut().find(|it| it.0 == name) {
                        None => row.push((name, value)),
                        // A search returns a number as it was written, with all its digits. A stage needs it as a number.
                        Some(known)
                            if self.request.stages.is_empty()
                                && !self.request.columns.iter().any(is_computed) =>
                        {
                            known.1 = value
                        }
                        Some(_) => {}
                    }
                }
            }
            if let Some(value) = self.value(origin, found, document.as_deref_mut())? {
                allowance.keep(name.len() + value.memory_bytes())?;
                row.push((name.clone(), value));
            }
        }
        Ok(row)
    }

    /// Returns the values of a match. `None` if its document has changed since the snapshot, and matches no longer.
    fn load(
        &self,
        hit: &SearchHit,
        id: u64,
        allowance: &mut Allowance,
    ) -> SearchResult<Option<ResultRow>> {
        let (definition, mut record) = (
            &self.shard.index.definition,
            self.shard.index.record(id)?.unwrap_or_default(),
        );
        if record.may_have_expired(self.shard.now) {
            record
                .fields
                .iter_mut()
                .flatten()
                .for_each(|it| it.sort_key = None);
        }
        let is_stored = |it: &Column| {
            matches!(it.origin, Origin::HashFields)
                || self.stored_attribute(&it.origin, &record).is_some()
        };
        if !self.request.columns.iter().any(is_stored) {
            return self.row((hit, id, &record), None, allowance).map(Some);
        }
        let read = self.shard.read(&hit.key, |document| {
            let changed = (document.fingerprint != record.fingerprint)
                .then(|| Source::read(definition, &hit.key, document));
            Ok((
                changed.transpose()?,
                self.row((hit, id, &record), Some(document), allowance)?,
            ))
        })?;
        match read {
            Some((Some(changed), row)) => Ok(self
                .score_anew(&changed.analyze(definition), allowance)?
                .and(Some(row))),
            unchanged => Ok(unchanged.map(|it| it.1)),
        }
    }

    fn load_results(mut self, allowance: &mut Allowance) -> SearchResult<ShardAnswer> {
        self.keep_best();
        let is_only_shard = self.shard.partitions.len()
            == usize::from(self.shard.index.replica.partitions().count());
        for (mut hit, id) in std::mem::take(&mut self.found) {
            let may_be_shown =
                !is_only_shard || self.request.page.contains(&self.answer.hits.len());
            if may_be_shown && !self.request.columns.is_empty() {
                let Some(row) = self.load(&hit, id, allowance)? else {
                    (self.answer.total, self.answer.has_lost_hits) = (self.answer.total - 1, true);
                    continue;
                };

                hit.row = row;
            }
            self.answer.hits.push(hit);
        }
        Ok(self.answer)
    }
}
