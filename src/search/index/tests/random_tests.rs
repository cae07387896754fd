//! Whatever a search leaves unread, its answer is that of the matcher over all documents.

use std::collections::BTreeSet;

use super::*;
use crate::datum::Datum;
use crate::index::id_set::IDS_PER_BLOCK;
use crate::index::postings::terms_of;
use crate::index::row_names::field_of;
use crate::indexed::Record;
use crate::matcher::{Matcher, SCORERS, Scoring};
use crate::query::{Clause, Probe};
use crate::replies::merge;
use crate::search_request::Origin;
use crate::shard::SearchHit;
use crate::{ShardAnswer, aggregate_rows};
use redynamo_base::rng::Rng;

pub(super) const DEFINITION: &str = "FT.CREATE i SCORE_FIELD score SCHEMA title TEXT WEIGHT 3 SORTABLE body TEXT \
    kind TAG INDEXMISSING n NUMERIC INDEXMISSING at GEO v VECTOR HNSW 6 TYPE INT8 DIM 1 DISTANCE_METRIC L2";
const KEYS: u64 = 500;
const WORDS: [&str; 12] = [
    "red", "run", "running", "runs", "rune", "bed", "bread", "über", "uber", "zoo", "ab", "read",
];

pub(super) struct Trial {
    pub(super) indexes: LocalIndexes,
    rng: Rng,
}

impl Trial {
    pub(super) fn new(seed: u64) -> Trial {
        Trial {
            indexes: with_partitions(4, &[DEFINITION]),
            rng: Rng::new(seed),
        }
    }

    /// Earlier words are more common.
    fn word(&mut self) -> &'static str {
        let most = 1 + self.rng.below(WORDS.len() as u64);
        WORDS[self.rng.below(most) as usize]
    }

    fn text(&mut self, most: u64) -> String {
        Vec::from_iter((0..=self.rng.below(most)).map(|_| self.word())).join(",")
    }

    fn any_write(&mut self) -> String {
        let (key, number) = (format!("k{}", self.rng.below(KEYS)), self.rng.below(100));
        let (title, body, kind) = (self.text(2), self.text(6), self.text(2));
        match self.rng.below(40) {
            0..3 => format!("DEL {key}"),
            3 => format!("HDEL {key} kind n title"),
            4 => format!("PEXPIREAT {key} 500"),
            5 => format!("HPEXPIREAT {key} 500 FIELDS 2 kind body"),
            6 => format!("HSET {key} n none"),
            7 => format!("HSET {key} score {}", number as f64 / 50.0 - 0.5),
            8 => format!(
                "HSET {key} title {} kind {}",
                "long,".repeat(30),
                "k".repeat(130)
            ),
            9..14 => format!("HSET {key} body {body}"),
            _ => format!(
                "HSET {key} title {title} body {body} kind {kind} n {} at 1.{number:02},2 v {}",
                self.rng.below(100),
                number % 10
            ),
        }
    }

    /// Spreads the new documents over several blocks, of which the first is dense.
    pub(super) fn change_documents(&mut self, count: usize) {
        for done in 0..count {
            let line = self.any_write();
            write(&self.indexes, &line);
            if self.rng.chance(0.05) {
                while !self.indexes.index_changes().unwrap() {}
            }
            if (count < 500 || done > 700) && self.rng.chance(0.03) {
                let (mut batch, gap) = (self.indexes.batch(), self.rng.below(2 * IDS_PER_BLOCK));
                batch.add(RowNames(1).last_id(), gap as i64).unwrap();
                batch.commit().unwrap();
            }
        }
    }

    fn clause(&mut self, depth: u64) -> String {
        let (word, other, low) = (self.word(), self.word(), self.rng.below(100));
        let kind = self.rng.below(if depth == 0 { 13 } else { 24 });
        let mut part = || self.clause(depth - 1);
        match kind {
            0 | 1 => word.to_owned(),
            2 => format!("@title:{word}"),
            3 => format!("@kind:{{{word}|{other}}}"),
            4 => format!("@n:[{low} {}]", low + 40),
            5 => format!("@n:[{low} {low}]"),
            6 => format!("@at:[1.{low:02} 2 {low}1 km]"),
            7 => format!("ismissing(@{})", ["kind", "n"][low as usize % 2]),
            8 => format!("\"{word} {other}\""),
            9 => format!("{}*", String::from_iter(word.chars().take(2))),
            10 => format!("%{word}%"),
            11 => format!("%%{word}%%"),
            12 => "@v:[VECTOR_RANGE 4 $v]".to_owned(),
            13..17 => format!("({} {})", part(), part()),
            17..20 => format!("({}|{})", part(), part()),
            20 | 21 => format!("(-{})", part()),
            22 => format!("({} ~{})", part(), part()),
            _ => format!("(({})=>{{$weight:{}}})", part(), low as f64 / 32.0),
        }
    }

    fn query(&mut self, command: &str) -> Vec<Bytes> {
        let query = if self.rng.chance(0.1) {
            "*".to_owned()
        } else {
            self.clause(2)
        };
        let mut args = vec![command.to_owned().into(), "i".into(), query.into()];
        let scorer = if self.rng.chance(0.5) {
            self.rng.below(8)
        } else {
            0
        };
        args.extend(words(&format!(
            "DIALECT 2 PARAMS 2 v 5 SCORER {}",
            SCORERS[scorer as usize].0
        )));
        if self.rng.chance(0.1) {
            args.extend(words("INKEYS 40"));
            args.extend((0..40).map(|_| format!("k{}", self.rng.below(KEYS)).into()));
        }
        args
    }

    /// Asserts that random searches and groupings have the right answers.
    pub(super) fn check_queries(&mut self, count: usize) {
        let now = self.rng.below(2) * 1_000;
        let partitions = Vec::from_iter((self.rng.below(2) as u16..4).map(Partition));
        let searches = Vec::from_iter((0..count).map(|_| {
            let order = ["n", "n DESC", "title", "title DESC", "kind", "body"];
            let order = order
                .get(self.rng.below(12) as usize)
                .map(|it| format!(" SORTBY {it}"));
            let (count, order) = (
                [0, 1, 10, 60][self.rng.below(4) as usize],
                order.unwrap_or_default(),
            );
            let options = words(&format!("NOCONTENT LIMIT 0 {count}{order}"));
            (
                [self.query("FT.SEARCH"), options].concat(),
                self.query("FT.AGGREGATE"),
            )
        }));
        let shard = shard_of(&self.indexes, DEFINITION, (&partitions, now));
        let (reference, index) = (Reference::of(&shard), shard.definition());
        let search = |request: &SearchRequest| {
            shard
                .search(request, &mut Allowance::without_deadline())
                .unwrap()
        };
        for (args, grouping) in searches {
            let request = SearchRequest::of_search(index, &args).unwrap();
            let shown = |answer| {
                let (total, hits) = merge(&request, answer);
                (
                    total,
                    Vec::from_iter(hits.into_iter().map(|it| (it.key, it.score.to_bits()))),
                )
            };
            assert_eq!(
                shown(search(&request)),
                shown(reference.answer(&request)),
                "{args:?} at {now}"
            );

            let args = [
                grouping,
                words("GROUPBY 2 @kind @title REDUCE SUM 1 @n REDUCE COUNT 0"),
            ]
            .concat();
            let request = SearchRequest::of_aggregate(index, &args).unwrap();
            let groups = |answer| {
                let rows = aggregate_rows(&request, answer, &mut Allowance::without_deadline());
                format!("{rows:?}")
            };
            assert_eq!(
                groups(search(&request)),
                groups(reference.answer(&request)),
                "{args:?} at {now}"
            );
        }
    }
}

/// All documents, as they are read from the keys.
struct Reference<'a> {
    shard: &'a Shard<'a>,
    /// With what has expired, which counts for the scores.
    stored: Vec<Record>,
    current: Vec<Indexed>,
}

impl<'a> Reference<'a> {
    fn of(shard: &'a Shard<'a>) -> Self {
        let index = &shard.index;
        let read = |now| {
            let keys = (0..KEYS).map(|n| Bytes::from(format!("k{n}")));
            keys.filter_map(move |key| {
                Indexed::read(index.replica, &index.definition, &key, now).unwrap()
            })
        };
        let mut current = Vec::from_iter(read(shard.now));
        current.retain(|it| shard.has(index.replica.partitions().of_key(&it.record.key)));
        for Indexed { record, .. } in &mut current {
            let id = index.id_of(&record.key).unwrap().unwrap();
            record.written = index.record(id).unwrap().unwrap().written;
        }
        Reference {
            shard,
            stored: read(0)
                .map(|it| it.record)
                .filter(|it| it.failure.is_none())
                .collect(),
            current,
        }
    }

    fn count_terms(&self, clause: &mut Clause, all: &BTreeMap<(usize, &[u8]), u64>) {
        if let Clause::Terms(terms) = clause {
            for ((_, text), count) in all.iter().filter(|it| it.0.0 == field_of(terms.scope)) {
                let is_found =
                    !text.starts_with(b"+") && terms.patterns.iter().any(|it| it.matches(text));
                if is_found || terms.counts.contains_key(*text) {
                    terms.counts.insert(Bytes::copy_from_slice(text), *count);
                }
            }
        }
        clause
            .parts_mut()
            .iter_mut()
            .for_each(|it| self.count_terms(&mut it.clause, all));
    }

    fn value(&self, origin: &Origin, record: &Record) -> Option<Datum> {
        let Origin::Field(field) = origin else {
            panic!()
        };
        let attribute = &self.shard.definition().fields[*field].attribute;
        let stored = || {
            self.shard
                .index
                .read_document(&record.key, self.shard.now, |it| it.get(attribute))
        };
        let known = record.field(*field)?.sort_key.clone();
        known.or_else(|| Some(stored().unwrap()??.first()))
    }

    fn answer(&self, request: &SearchRequest) -> ShardAnswer {
        let (mut filter, mut counts) = (request.query.filter.clone(), BTreeMap::new());
        for (term, _) in self.stored.iter().flat_map(terms_of) {
            *counts.entry(term).or_default() += 1;
        }
        self.count_terms(&mut filter.clause, &counts);
        let (options, documents) = (&request.options, self.stored.len() as f64);
        let scoring = Scoring {
            scorer: options.scorer,
            tanh_factor: options.tanh_factor,
            documents,
            average_length: self.stored.iter().map(|it| it.length).sum::<u64>() as f64 / documents,
        };
        let (mut answer, keys) = (
            ShardAnswer::default(),
            options.only_keys.as_ref().map(BTreeSet::from_iter),
        );
        for document @ Indexed { record, .. } in &self.current {
            let is_within = |probe: &Probe, _: &[u64]| {
                document
                    .vectors_of(probe.field)
                    .and_then(|it| probe.distance(it))
                    .is_some()
            };
            let matcher = Matcher::new(&scoring, record, &is_within);
            let score = matcher
                .score(&filter, &mut Allowance::without_deadline())
                .unwrap();
            if let Some(score) =
                score.filter(|_| keys.as_ref().is_none_or(|it| it.contains(&record.key)))
            {
                let columns = request.columns.iter();
                (answer.total, answer.best_score) =
                    (answer.total + 1, answer.best_score.max(score));
                answer.hits.push(SearchHit {
                    key: record.key.clone(),
                    written: record.written,
                    score,
                    distance: 0.0,
                    sort_key: request
                        .order
                        .as_ref()
                        .and_then(|it| self.value(&it.0, record)),
                    row: columns
                        .filter_map(|it| Some((it.name.clone(), self.value(&it.origin, record)?)))
                        .collect(),
                });
            }
        }
        answer
    }
}

#[test]
fn each_answer_is_that_of_the_matcher_over_all_documents() {
    let first = std::env::var("PROPTEST_RNG_SEED").map_or(1, |it| it.parse().unwrap());
    let mut trial = Trial::new(first);
    for changes in [900, 5, 100, 1, 200, 30] {
        trial.change_documents(changes);
        trial.check_queries(30);
    }
    assert!(is_sound(&trial.indexes, DEFINITION));
}

#[test]
fn among_equal_values_a_descending_order_finds_the_newest_in_an_old_block() {
    let indexes = with_indexes(&[DEFINITION]);
    for key in ["a", "b", "c", "d", "e"] {
        write(&indexes, &format!("HSET {key} n 1"));
        settle(&indexes);
        let mut batch = indexes.batch();
        let gap = if key == "b" { IDS_PER_BLOCK as i64 } else { 0 };
        batch.add(RowNames(1).last_id(), gap).unwrap();
        batch.commit().unwrap();
    }
    write(&indexes, "HSET b body changed");
    let shard = shard_of(&indexes, DEFINITION, (&[PARTITION], 0));
    let args = words("FT.SEARCH i * NOCONTENT SORTBY n DESC LIMIT 0 2");
    let request = SearchRequest::of_search(shard.definition(), &args).unwrap();
    let answer = shard.search(&request, &mut Allowance::without_deadline());
    let hits = merge(&request, answer.unwrap()).1;
    assert_eq!(Vec::from_iter(hits.iter().map(|it| &it.key)), ["b", "e"]);
}
