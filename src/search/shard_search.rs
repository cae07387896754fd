//! One search of a shard: finds the best matches, and loads their values.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::aggregate::Stage;
use super::content::{Attribute, OpenDocument};
use super::datum::{Datum, ResultRow};
use super::dictionary::look_up_terms;
use super::highlight::Found;
use super::index::Part;
use super::index::id_set::{IdSet, IdSets, add_id, join_id};
use super::indexed::{Indexed, Record, Source, language_in};
use super::matcher::{Matcher, Scoring};
use super::neighbours::{Candidates, Neighbours};
use super::plan::{OpenBlock, Plan, Selection};
use super::query::{Clause, Probe, Weighted};
use super::ranking::{Ranking, column_of};
use super::search_request::{Column, Origin, SearchRequest};
use super::shard::{SearchHit, Shard, ShardAnswer};
use super::{Allowance, SearchResult};
use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_base::sort::IndirectSort;

pub(super) fn search(
    shard: &Shard,
    request: &SearchRequest,
    allowance: &mut Allowance,
) -> SearchResult<ShardAnswer> {
    let (index, options) = (&shard.index, &request.options);
    let documents = index.count(&index.names.documents())?;
    let (reach, mut filter) = (
        Reach::new(shard, request, documents)?,
        request.query.filter.clone(),
    );
    look_up_terms(index, &mut filter.clause, allowance)?;
    if filter.clause.has_vector_range() {
        // Until its vectors are measured, a range may hold every document.
        let candidates = reach.candidates(&filter, allowance)?;
        measure_ranges(shard, (&mut filter.clause, &candidates), allowance)?;
    }
    let scoring = Scoring {
        scorer: options.scorer,
        tanh_factor: options.tanh_factor,
        documents: documents as f64,
        average_length: index.count(&index.names.total_length())? as f64 / documents.max(1) as f64,
    };
    let mut run = Run {
        shard,
        request,
        filter: &filter,
        scoring,
        found: Vec::new(),
        most_found: 0,
        answer: ShardAnswer::default(),
    };
    if let Some((count, probe)) = &request.query.nearest {
        let candidates = reach.candidates(&filter, allowance)?;
        let mut neighbours = Neighbours::new(index, (probe, &candidates), allowance)?;
        while run.found.len() < *count
            && let Some((distance, ids)) = neighbours.next_tie(allowance)?
        {
            for id in ids {
                if run.found.len() < *count
                    && let Some(record) = index.record(id)?
                    && let Some(hit) = run.hit_of(id, record, distance, allowance)?
                {
                    run.answer.total += 1;
                    run.keep(hit, id, allowance)?;
                }
            }
        }
    } else if let Some(fields) = fields_to_group(shard, request) {
        run.read_columns(&reach, &fields, allowance)?;
    } else {
        run.find_best(&reach, allowance)?;
    }
    run.load_results(allowance)
}

fn measure_ranges(
    shard: &Shard,
    (clause, candidates): (&mut Clause, &Candidates),
    allowance: &mut Allowance,
) -> SearchResult<()> {
    let Clause::Within(probe, ids) = clause else {
        let mut parts = clause.parts_mut().iter_mut();
        return parts
            .try_for_each(|it| measure_ranges(shard, (&mut it.clause, candidates), allowance));
    };
    let (mut within, ids) = (
        Neighbours::new(&shard.index, (probe, candidates), allowance)?,
        ids.insert(Vec::new()),
    );
    while let Some((_, id)) = within.next(allowance)? {
        ids.push(id);
    }
    ids.sort_unstable();
    Ok(())
}

/// If an aggregation groups all matches, and needs only values that columns have, returns their fields.
fn fields_to_group(shard: &Shard, request: &SearchRequest) -> Option<Vec<usize>> {
    let is_row_by_row = |it: &&Stage| matches!(it, Stage::Apply(..) | Stage::Filter(_));
    let Stage::Group { .. } = request.stages.iter().find(|it| !is_row_by_row(it))? else {
        return None;
    };
    let columns = request.columns.iter();
    columns
        .map(|it| column_of(&shard.index, &it.origin))
        .collect()
}

/// The documents that a search may return: those of the shard's partitions and of `INKEYS`.
struct Reach<'a> {
    shard: &'a Shard<'a>,
    keys: Option<IdSets>,
    /// By partition, whether the shard has it. Empty if it has all.
    partitions: Vec<bool>,
    /// The number of documents in the index.
    documents: usize,
}

impl<'a> Reach<'a> {
    fn new(shard: &'a Shard<'a>, request: &SearchRequest, documents: u64) -> SearchResult<Self> {
        let mut keys = request.options.only_keys.as_ref().map(|_| IdSets::new());
        for key in request
            .options
            .only_keys
            .iter()
            .flatten()
            .filter(|it| it.len() <= MAX_KEY_BYTES)
        {
            if let Some(id) = shard.index.id_of(key)? {
                add_id(keys.get_or_insert_default(), id);
            }
        }
        let all = shard
            .index
            .replica
            .partitions()
            .iter()
            .take_while(|_| !shard.has_all());
        Ok(Reach {
            shard,
            keys,
            partitions: all.map(|it| shard.has(it)).collect(),
            documents: documents as usize,
        })
    }

    fn plan<'q>(&self, filter: &'q Weighted, allowance: &mut Allowance) -> SearchResult<Plan<'q>> {
        let blocks = self
            .keys
            .as_ref()
            .map(|it| Vec::from_iter(it.keys().copied()));
        Plan::new(&self.shard.index, (filter, blocks.as_deref()), allowance)
    }

    /// Calls `visit` with the matches in each block that has any.
    fn select(
        &self,
        plan: &Plan,
        allowance: &mut Allowance,
        mut visit: impl FnMut(&OpenBlock, Selection, &mut Allowance) -> SearchResult<()>,
    ) -> SearchResult<()> {
        let index = &self.shard.index;
        for part in index.blocks(plan.blocks.as_deref())? {
            let block = OpenBlock::new(index, part, self.shard.now)?;
            let mut among = block.table.live.clone().or(&block.expired);
            if let Some(named) = self.keys.as_ref().and_then(|it| it.get(&part.number)) {
                among = among.and(named);
            }
            let Selection { sure, mut possible } = plan.select(&block, &among, allowance)?;
            if !self.partitions.is_empty() {
                let partition = |place: &usize| usize::from(block.table.partitions[*place]);
                let is_own = |place: &usize| self.partitions.get(partition(place)) == Some(&true);
                let own = possible.places().filter(is_own).collect();
                possible = own;
            }
            if !possible.is_empty() {
                allowance.keep(2 * size_of_val(&*possible.0))?;
                let sure = sure.and(&possible).without(&block.expired);
                visit(&block, Selection { sure, possible }, allowance)?;
            }
        }
        Ok(())
    }

    fn candidates(&self, filter: &Weighted, allowance: &mut Allowance) -> SearchResult<Candidates> {
        let is_open = matches!(filter.clause, Clause::Everything | Clause::Within(_, None));
        if is_open && self.keys.is_none() && self.partitions.is_empty() {
            return Ok(Candidates::new(None, self.documents));
        }
        let mut sets = IdSets::new();
        self.select(
            &self.plan(filter, allowance)?,
            allowance,
            |block, found, _| {
                sets.insert(block.part.number, found.possible);
                Ok(())
            },
        )?;
        Ok(Candidates::new(Some(sets), self.documents))
    }
}

struct Run<'a> {
    shard: &'a Shard<'a>,
    request: &'a SearchRequest,
    filter: &'a Weighted,
    scoring: Scoring,
    /// The best matches so far, with their ids.
    found: Vec<(SearchHit, u64)>,
    most_found: usize,
    answer: ShardAnswer,
}

impl Run<'_> {
    /// Calls `take` with the matches among some documents, as their records tell.
    fn check_records(
        &mut self,
        (block, places): (Part, &IdSet),
        allowance: &mut Allowance,
        mut take: impl FnMut(&mut SearchHit),
    ) -> SearchResult<()> {
        let index = &self.shard.index;
        index.visit_records((block, places), |id, record| {
            let Some(mut hit) = self.hit_of(id, record, 0.0, allowance)? else {
                return Ok(());
            };
            self.answer.total += 1;
            take(&mut hit);
            self.keep(hit, id, allowance)
        })
    }

    /// Counts all matches. Then it takes the blocks, and the documents in each, from the most promising on, as long as they could
    /// be among the results.
    fn find_best(&mut self, reach: &Reach, allowance: &mut Allowance) -> SearchResult<()> {
        let (index, plan) = (&self.shard.index, reach.plan(self.filter, allowance)?);
        let ranking = Ranking::new(self.request, index);
        let (mut ranking, mut blocks) = (
            ranking.filter(|_| self.needed() < reach.documents),
            Vec::new(),
        );
        reach.select(&plan, allowance, |block, found, allowance| {
            let Selection { sure, mut possible } = found;
            if self.needed() == 0 || ranking.is_some() {
                possible = possible.without(&sure);
                self.answer.total += sure.count() as u64;
            }
            if let Some(ranking) = ranking
                .as_ref()
                .filter(|_| self.needed() > 0 && !sure.is_empty())
            {
                let best = ranking.best_in((block, &sure), (&plan, &self.scoring))?;
                blocks.push((best, block.part, sure));
            }
            let rank = |hit: &mut SearchHit| ranking.iter_mut().for_each(|it| it.add(hit));
            self.check_records((block.part, &possible), allowance, rank)
        })?;
        let Some(mut ranking) = ranking else {
            return Ok(());
        };
        blocks.sort_indirect_by(|one, other| one.0.cmp(&other.0));
        for (best, part, sure) in blocks {
            if !ranking.admits(&best) {
                break;
            }
            let block = OpenBlock::new(index, part, self.shard.now)?;
            let mut contenders =
                ranking.contenders((&block, &sure), (&plan, &self.scoring), allowance)?;
            while let Some(Reverse((rank, place))) = contenders.pop()
                && ranking.admits(&rank)
            {
                let id = join_id(part.number, place);
                let Some(record) = index.record(id)? else {
                    continue;
                };
                if let Some(hit) = self.hit_of(id, record, 0.0, allowance)? {
                    ranking.add(&hit);
                    self.keep(hit, id, allowance)?;
                }
            }
        }
        Ok(())
    }

    /// Returns a row for each match, from the columns of `fields`. The rows are only grouped, so they get no key and no score.
    fn read_columns(
        &mut self,
        reach: &Reach,
        fields: &[usize],
        allowance: &mut Allowance,
    ) -> SearchResult<()> {
        let plan = reach.plan(self.filter, allowance)?;
        reach.select(&plan, allowance, |block, found, allowance| {
            let columns = fields.iter().map(|it| block.values(*it));
            let columns = columns.collect::<Result<Vec<_>, _>>()?;
            let known = columns
                .iter()
                .fold(found.sure, |known, it| known.without(&it.unknown));
            for place in known.places() {
                let named = self.request.columns.iter().zip(&columns);
                let row =
                    named.filter_map(|(it, column)| Some((it.name.clone(), column.value(place)?)));
                let row = ResultRow::from_iter(row);
                let values: usize = row.iter().map(|it| it.1.memory_bytes()).sum();
                allowance.keep(size_of::<SearchHit>() + values)?;
                self.answer.total += 1;
                self.answer.hits.push(SearchHit {
                    written: block.table.written[place],
                    row,
                    ..SearchHit::default()
                });
            }
            let others = found.possible.without(&known);
            self.check_records((block.part, &others), allowance, |it| it.score = 0.0)
        })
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
            .score(self.filter, allowance)?;
        Ok(score.filter(|_| has_vector))
    }

    /// Returns the hit for a document, if it matches.
    fn hit_of(
        &self,
        id: u64,
        mut record: Record,
        distance: f64,
        allowance: &mut Allowance,
    ) -> SearchResult<Option<SearchHit>> {
        let (index, written) = (&self.shard.index, record.written);
        allowance.spend(1)?;
        let score = if record.may_have_expired(self.shard.now) {
            let Some(document) = Indexed::read(
                index.replica,
                &index.definition,
                &record.key,
                self.shard.now,
            )?
            else {
                return Ok(None);
            };
            let score = self.score_anew(&document, allowance)?;
            record = document.record;
            score
        } else {
            let is_within = |_: &Probe, ids: &[u64]| ids.binary_search(&id).is_ok();
            Matcher::new(&self.scoring, &record, &is_within).score(self.filter, allowance)?
        };
        let Some(score) = score else {
            return Ok(None);
        };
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
                Some(_) => index
                    .read_document(&hit.key, self.shard.now, |it| {
                        self.value(origin, (&hit, id, &record), Some(it))
                    })?
                    .flatten(),
                None => self.value(origin, (&hit, id, &record), None)?,
            };
        }
        Ok(Some(hit))
    }

    fn keep(&mut self, hit: SearchHit, id: u64, allowance: &mut Allowance) -> SearchResult<()> {
        self.answer.best_score = self.answer.best_score.max(hit.score);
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
        let dialect = self.request.options.query.dialect;
        let value = match origin {
            Origin::Key => Some(Datum::Text(hit.key.clone())),
            Origin::Score => Some(Datum::Number(hit.score)),
            Origin::Distance(at) => match &self.request.query.named_distances[*at] {
                (_, Probe { radius: None, .. }) => Some(Datum::Number(hit.distance)),
                (name, range) => {
                    let is_within = |_: &Probe, ids: &[u64]| ids.binary_search(&id).is_ok();
                    let matcher = Matcher::new(&self.scoring, record, &is_within);
                    let distance = self.shard.index.distance(range, id)?;
                    distance
                        .filter(|_| matcher.matches_by_range(self.filter, name))
                        .map(Datum::Number)
                }
            },
            Origin::Field(field) => match content {
                None => record.field(*field).and_then(|it| it.sort_key.clone()),
                Some(content)
                    if dialect > 2 || self.shard.definition().fields[*field].has("SORTABLE") =>
                {
                    content.first_item()
                }
                Some(content) => Some(content.first()),
            },
            Origin::Stored {
                is_number,
                is_sortable,
                ..
            } => content.and_then(|content| {
                // Redis takes a sortable field from its index, which holds a single value without brackets.
                let is_plain = *is_sortable && content.is_single();
                let value = if dialect > 2 && !is_plain {
                    content.all()?
                } else {
                    content.first()
                };
                let number = is_number.then(|| value.number()).flatten();
                Some(number.map_or(value, Datum::Number))
            }),
            Origin::Nothing | Origin::HashFields => None,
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
        let read = self
            .shard
            .index
            .read_document(&hit.key, self.shard.now, |document| {
                let changed = (document.fingerprint != record.fingerprint)
                    .then(|| Source::read(definition, &hit.key, document));
                let language = definition
                    .language_field
                    .as_ref()
                    .filter(|_| self.request.highlighting.is_some());
                let language = language_in(language.map_or(Ok(None), |it| document.get(it))?);
                Ok((
                    changed.transpose()?,
                    language,
                    self.row((hit, id, &record), Some(document), allowance)?,
                ))
            })?;
        let Some((changed, language, mut row)) = read else {
            return Ok(None);
        };
        if let Some(source) = changed {
            match source.map(|it| it.analyze(definition)) {
                Some(document) if self.score_anew(&document, allowance)?.is_some() => {
                    record = document.record
                }
                _ => return Ok(None),
            }
        }
        if let Some(highlighting) = &self.request.highlighting {
            let is_within = |_: &Probe, ids: &[u64]| ids.binary_search(&id).is_ok();
            let (matcher, mut terms) = (
                Matcher::new(&self.scoring, &record, &is_within),
                BTreeMap::new(),
            );
            matcher.add_matched_words(self.filter, &mut terms);
            matcher.account(allowance)?;
            let language = language.unwrap_or(definition.language);
            highlighting.apply(
                &Found {
                    index: definition,
                    language,
                    terms,
                },
                &mut row,
                allowance,
            )?;
        }
        Ok(Some(row))
    }

    fn load_results(mut self, allowance: &mut Allowance) -> SearchResult<ShardAnswer> {
        self.keep_best();
        let is_only_shard = self.shard.has_all();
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
