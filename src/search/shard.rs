//! Answers a command for the partitions that this node coordinates.

use std::cmp::Ordering;

use bytes::Bytes;

use super::datum::{Datum, ResultRow, compare_sort_keys};
use super::index::IndexSnapshot;
use super::index::id_set::{IdSet, IdSets, ids_of};
use super::indexed::{Indexed, Record};
use super::search_request::SearchRequest;
use super::shard_search::search;
use super::{Allowance, IndexDefinition, SearchResult};
use redynamo_base::id::Partition;
use redynamo_base::wire::{Wire, wire};

#[derive(Default)]
pub struct SearchHit {
    pub key: Bytes,
    pub(super) written: (u64, u64),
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

/// The documents of a shard that one field keeps out of the index. They travel as a hit, which release 0.4.0 ignores.
pub(super) struct FieldFailures {
    pub(super) field: usize,
    pub(super) count: u64,
    /// A key, and the reason.
    pub(super) last: (Bytes, Bytes),
}

wire!(struct FieldFailures { field, count, last });

impl FieldFailures {
    fn into_hit(self) -> SearchHit {
        SearchHit {
            key: self.to_bytes(),
            ..SearchHit::default()
        }
    }
}

impl ShardAnswer {
    pub(super) fn field_failures(&self) -> impl Iterator<Item = FieldFailures> {
        self.hits
            .iter()
            .filter_map(|it| Wire::from_bytes(it.key.clone()).ok())
    }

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
    pub(super) fn compare_ages(&self, other: &SearchHit) -> Ordering {
        (self.written, &self.key).cmp(&(other.written, &other.key))
    }

    /// Orders results. As in Redis, the older of two equal ones comes first, unless the order descends.
    pub(super) fn compare(&self, other: &SearchHit, request: &SearchRequest) -> Ordering {
        let by_age = || self.compare_ages(other);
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
        let last_failure = |field| -> SearchResult<Option<(Bytes, Bytes)>> {
            let row = index.get(&names.last_failure(field))?;
            Ok(row.and_then(|it| Wire::from_bytes(it).ok()))
        };
        let mut hits = Vec::new();
        for field in 0..index.definition.fields.len() {
            let Some(last) = last_failure(Some(field))? else {
                continue;
            };
            let rows = self.partitions.iter();
            let counts = rows.map(|it| index.count(&names.failures_by_field(*it, field)));
            let count = counts.sum::<Result<u64, _>>()?;
            hits.push(FieldFailures { field, count, last }.into_hit());
        }
        Ok(ShardAnswer {
            hits,
            total: count(false)?,
            failures: count(true)?,
            last_failure: last_failure(None)?,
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
        let (all, mut answer) = (self.index.names.term((field, b"")), ShardAnswer::default());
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
        search(self, request, allowance)
    }

    /// The index also has the tags of expired keys, and of copies that may lag behind their coordinator.
    fn has_tag(&self, field: usize, tag: &Bytes, allowance: &mut Allowance) -> SearchResult<bool> {
        let (index, mut ids) = (&self.index, IdSets::new());
        let all = IdSet::full();
        for (block, postings) in index.postings((field, tag), None, &mut ids)? {
            postings.add_to(ids.entry(block).or_default(), &all, u64::MAX);
        }
        for id in ids_of(&ids) {
            allowance.spend(1)?;
            let mut record = index
                .record(id)?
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

    pub(super) fn has_all(&self) -> bool {
        self.partitions.len() == usize::from(self.index.replica.partitions().count())
    }

    pub(super) fn has(&self, partition: Partition) -> bool {
        self.partitions.binary_search(&partition).is_ok()
    }
}

fn named_hit(name: &[u8], allowance: &mut Allowance) -> SearchResult<SearchHit> {
    allowance.keep(size_of::<SearchHit>() + name.len())?;
    Ok(SearchHit {
        key: Bytes::copy_from_slice(name),
        ..SearchHit::default()
    })
}
