//! Decides whether a document matches a query, and gives it Redis' score.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;

use bytes::Bytes;

use super::indexed::{Record, Word};
use super::query::{Clause, Probe, Proximity, Scope, Terms, Weighted};
use super::refusals::over_limit;
use super::{Allowance, SearchResult};
use redynamo_commands::geo::Point;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Scorer {
    Bm25,
    /// Divided by the best score, which is known only once the shards are merged.
    Bm25Normalized,
    Bm25Tanh,
    /// What Redis calls `BM25`: it ignores the length of the document.
    LegacyBm25,
    TfIdf,
    TfIdfByLength,
    DisMax,
    DocumentScore,
}

pub(super) const SCORERS: [(&str, Scorer); 8] = [
    ("BM25STD", Scorer::Bm25),
    ("BM25STD.NORM", Scorer::Bm25Normalized),
    ("BM25STD.TANH", Scorer::Bm25Tanh),
    ("BM25", Scorer::LegacyBm25),
    ("TFIDF", Scorer::TfIdf),
    ("TFIDF.DOCNORM", Scorer::TfIdfByLength),
    ("DISMAX", Scorer::DisMax),
    ("DOCSCORE", Scorer::DocumentScore),
];

/// Redis computes with these in single precision, which shows in the last digits of a score.
const K1: f32 = 1.2;
const B: f64 = 0.75;

/// The most clauses, words and positions that are looked at in one document. The positions are held in memory.
const MAX_WORK: usize = 1 << 22;

/// What scores depend on besides the document. The numbers cover all documents of this node.
pub(super) struct Scoring {
    pub(super) scorer: Scorer,
    pub(super) tanh_factor: f64,
    pub(super) documents: f64,
    pub(super) average_length: f64,
}

impl Scoring {
    /// Returns the inverse document frequency as the older scorers have it.
    fn plain_rarity(&self, documents_with_term: f64) -> f64 {
        (1.0 + (self.documents + 1.0) / documents_with_term.max(1.0))
            .log2()
            .floor()
    }

    #[inline]
    fn is_bm25(&self) -> bool {
        matches!(
            self.scorer,
            Scorer::Bm25 | Scorer::Bm25Normalized | Scorer::Bm25Tanh
        )
    }

    /// Returns the weight of a term that so many documents have.
    pub(super) fn rarity(&self, documents: u64) -> f64 {
        let with = documents as f64;
        if self.is_bm25() {
            (1.0 + (self.documents.max(with) - with + 0.5) / (with + 0.5)).ln()
        } else {
            self.plain_rarity(with)
        }
    }

    /// Scores one term in a document of some length. The score is never negative, and does not rise with the length.
    #[inline]
    pub(super) fn term_score(&self, frequency: u64, rarity: f64, length: u64) -> f64 {
        let (frequency, k1) = (frequency as f64, f64::from(K1));
        match self.scorer {
            Scorer::DisMax | Scorer::DocumentScore => frequency,
            Scorer::TfIdf | Scorer::TfIdfByLength => frequency * rarity,
            Scorer::LegacyBm25 => {
                rarity * frequency / (frequency + k1 * (0.5 + 0.5 * self.average_length))
            }
            _ if self.average_length == 0.0 => 0.0,
            _ => {
                rarity * frequency * f64::from(K1 + 1.0)
                    / (frequency + k1 * (1.0 - B + B * length as f64 / self.average_length))
            }
        }
    }

    /// Scores a match of a numeric range or of a place.
    pub(super) fn number_score(&self) -> f64 {
        if self.is_bm25() {
            0.0
        } else {
            self.term_score(1, 1.0, 0)
        }
    }

    /// Combines the scores of two alternatives that both match.
    #[inline]
    pub(super) fn either(&self, one: f64, other: f64) -> f64 {
        if self.scorer == Scorer::DisMax {
            one.max(other)
        } else {
            one + other
        }
    }

    /// Returns the highest score of a document with this sum of term scores, own score and length. That is its score, unless the
    /// scorer depends on positions or the own score is negative.
    #[inline]
    pub(super) fn upper_bound(&self, sum: f64, own: f64, length: u64) -> f64 {
        let scaled = sum * if own < 0.0 { 0.0 } else { own };
        match self.scorer {
            Scorer::Bm25 | Scorer::Bm25Normalized | Scorer::LegacyBm25 | Scorer::TfIdf => scaled,
            Scorer::Bm25Tanh => (scaled / self.tanh_factor).tanh(),
            Scorer::TfIdfByLength => scaled / length.max(1) as f64,
            Scorer::DisMax => sum,
            Scorer::DocumentScore => own,
        }
    }
}

/// Returns whether the document is in a vector range, whose ids are given too.
type RangeTest<'a> = &'a dyn Fn(&Probe, &[u64]) -> bool;

pub(super) struct Matcher<'a> {
    scoring: &'a Scoring,
    record: &'a Record,
    is_within: RangeTest<'a>,
    words: OnceCell<Vec<Word<'a>>>,
    work: Cell<usize>,
}

#[derive(Default)]
struct Matched {
    score: f64,
    /// Collected only where a clause above needs them.
    positions: Vec<u64>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(scoring: &'a Scoring, record: &'a Record, is_within: RangeTest<'a>) -> Self {
        Matcher {
            scoring,
            record,
            is_within,
            words: OnceCell::new(),
            work: Cell::new(0),
        }
    }

    /// Returns the score, if the document matches.
    pub(super) fn score(
        &self,
        query: &Weighted,
        allowance: &mut Allowance,
    ) -> SearchResult<Option<f64>> {
        let score = self.score_within_limit(query);
        self.account(allowance).map(|()| score)
    }

    /// Fails if there has been too much work, which makes what was found incomplete.
    pub(super) fn account(&self, allowance: &mut Allowance) -> SearchResult<()> {
        self.spend(0)
            .ok_or_else(|| over_limit("The number of comparisons with one document", MAX_WORK))?;
        allowance.spend(self.work.get())
    }

    /// Adds the words and stems by which the document matches, each with its rarity.
    pub(super) fn add_matched_words(&self, query: &Weighted, found: &mut BTreeMap<&'a [u8], f64>) {
        match &query.clause {
            _ if self.matches(query, false).is_none() => {}
            Clause::Terms(Terms {
                scope: Scope::Text(fields),
                counts,
                ..
            }) => {
                let words = self
                    .words()
                    .iter()
                    .filter(|it| it.fields & fields != 0 && self.spend(1).is_some());
                found.extend(words.filter_map(|it| {
                    Some((
                        it.text,
                        self.scoring.plain_rarity(*counts.get(it.text)? as f64),
                    ))
                }));
            }
            clause => clause
                .parts()
                .iter()
                .for_each(|it| self.add_matched_words(it, found)),
        }
    }

    /// Returns whether the vector range whose distance has this name is among the clauses by which the document matches.
    pub(super) fn matches_by_range(&self, query: &Weighted, name: &Bytes) -> bool {
        let has_range = match &query.clause {
            Clause::Within(probe, _) => probe.distance_name.as_ref() == Some(name),
            clause => clause
                .parts()
                .iter()
                .any(|it| self.matches_by_range(it, name)),
        };
        has_range && self.matches(query, false).is_some()
    }

    /// Returns `None` once there has been too much work. Nothing matches from then on.
    fn spend(&self, work: usize) -> Option<()> {
        self.work.update(|it| it + work);
        (self.work.get() <= MAX_WORK).then_some(())
    }

    fn score_within_limit(&self, query: &Weighted) -> Option<f64> {
        let sum = self
            .matches(query, false)
            .filter(|_| self.record.failure.is_none())?
            .score;
        let scaled = sum * self.record.score;
        let divided = |by: u64| {
            if by == 0 {
                0.0
            } else {
                scaled / by as f64 / self.spread(query)
            }
        };
        Some(match self.scoring.scorer {
            Scorer::Bm25 | Scorer::Bm25Normalized => scaled,
            Scorer::Bm25Tanh => (scaled / self.scoring.tanh_factor).tanh(),
            Scorer::LegacyBm25 => divided(1),
            Scorer::TfIdf => divided(
                self.words()
                    .iter()
                    .map(|it| it.frequency)
                    .max()
                    .unwrap_or(0),
            ),
            Scorer::TfIdfByLength => divided(self.record.length),
            Scorer::DisMax => sum,
            Scorer::DocumentScore => self.record.score,
        })
    }

    fn words(&self) -> &[Word<'a>] {
        self.words.get_or_init(|| self.record.words().collect())
    }

    fn add_alternative(&self, sum: &mut Option<Matched>, part: Matched) {
        let sum = sum.get_or_insert_default();
        sum.score = self.scoring.either(sum.score, part.score);
        sum.positions.extend(part.positions);
    }

    fn matches(&self, query: &Weighted, needs_positions: bool) -> Option<Matched> {
        self.spend(1)?;
        let scored = |score| Matched {
            score,
            positions: Vec::new(),
        };
        let has_number = |field: &usize, test: &dyn Fn(f64) -> bool| {
            self.record
                .field(*field)?
                .numbers
                .iter()
                .copied()
                .any(test)
                .then(|| scored(self.scoring.number_score()))
        };
        let mut matched = match &query.clause {
            Clause::Everything => Some(scored(self.scoring.term_score(1, 1.0, self.record.length))),
            Clause::Terms(terms) => self.matches_terms(terms, needs_positions),
            Clause::Between { field, low, high } => {
                has_number(field, &|it| *low <= it && it <= *high)
            }
            Clause::Near {
                field,
                centre,
                metres,
            } => has_number(field, &|it| {
                Point::of_score(it).distance(*centre) <= *metres
            }),
            Clause::Missing(field) => self.record.field(*field).is_none().then(Matched::default),
            Clause::Within(probe, ids) => {
                (self.is_within)(probe, ids.as_deref().unwrap_or_default()).then(Matched::default)
            }
            Clause::Not(inner) => self.matches(inner, false).is_none().then(Matched::default),
            Clause::Optional(inner) => {
                Some(self.matches(inner, needs_positions).unwrap_or_default())
            }
            Clause::All(parts, proximity) => self.matches_all(parts, *proximity, needs_positions),
            Clause::Any(parts) => {
                let mut sum = None;
                parts
                    .iter()
                    .filter_map(|it| self.matches(it, needs_positions))
                    .for_each(|it| self.add_alternative(&mut sum, it));
                sum
            }
        }?;
        matched.score *= query.weight;
        matched.positions.sort_unstable();
        matched.positions.dedup();
        self.spend(matched.positions.len())?;
        Some(matched)
    }

    fn matches_terms(
        &self,
        Terms {
            scope,
            counts,
            patterns,
        }: &Terms,
        needs_positions: bool,
    ) -> Option<Matched> {
        let mut sum = None;
        let count_of = |term: &[u8]| self.spend(1).and_then(|()| counts.get(term).copied());
        let mut add = |count, frequency, positions| {
            // Of the terms that match a pattern, only one counts.
            let score = if sum.is_none() || patterns.is_empty() {
                let rarity = self.scoring.rarity(count);
                self.scoring
                    .term_score(frequency, rarity, self.record.length)
            } else {
                0.0
            };
            self.add_alternative(&mut sum, Matched { score, positions });
        };
        match *scope {
            Scope::Tag(field) => {
                self.record
                    .field(field)?
                    .tags
                    .iter()
                    .filter_map(|it| count_of(it))
                    .for_each(|count| add(count, 1, Vec::new()));
            }
            Scope::Text(fields) => {
                let add_word = |(word, count): (&Word, u64)| {
                    if word.fields & fields != 0 {
                        add(
                            count,
                            word.frequency,
                            word.positions().take_while(|_| needs_positions).collect(),
                        );
                    }
                };
                let words = self.words();
                if patterns.is_empty() {
                    let find = |term: &[u8]| {
                        words.get(words.binary_search_by_key(&term, |it| it.text).ok()?)
                    };
                    counts
                        .iter()
                        .filter_map(|(term, count)| Some((find(term)?, *count)))
                        .for_each(add_word);
                } else {
                    words
                        .iter()
                        .filter_map(|word| Some((word, count_of(word.text)?)))
                        .for_each(add_word);
                }
            }
        }
        sum
    }

    fn matches_all(
        &self,
        parts: &[Weighted],
        proximity: Proximity,
        needs_positions: bool,
    ) -> Option<Matched> {
        let is_bounded = proximity.slop.is_some() || proximity.in_order;
        let (mut score, mut lists) = (0.0, Vec::new());
        for part in parts {
            let matched = self.matches(part, needs_positions || is_bounded)?;
            score += matched.score;
            lists.extend(Some(matched.positions).filter(|it| !it.is_empty()));
        }
        (!is_bounded || are_close(&lists, proximity, &|| self.spend(1))).then(|| Matched {
            score,
            positions: if needs_positions {
                lists.concat()
            } else {
                Vec::new()
            },
        })
    }

    /// Returns how far the matches of the query's parts lie apart, by which the older scorers divide.
    fn spread(&self, query: &Weighted) -> f64 {
        let (Clause::All(parts, _) | Clause::Any(parts)) = &query.clause else {
            return 1.0;
        };
        let mut lists = Vec::from_iter(
            parts
                .iter()
                .filter_map(|it| Some(self.matches(it, true)?.positions)),
        );
        let gaps = lists.len().max(2) - 1;
        lists.retain(|it| !it.is_empty());
        let nearest = |pair: &[Vec<u64>]| {
            let around = |position: &u64| {
                pair[1][pair[1]
                    .partition_point(|it| it < position)
                    .saturating_sub(1)..]
                    .iter()
                    .take(2)
            };
            pair[0]
                .iter()
                .flat_map(|one| around(one).map(|other| one.abs_diff(*other)))
                .min()
        };
        let squares: f64 = lists
            .windows(2)
            .filter_map(nearest)
            .map(|it| (it as f64).powi(2))
            .sum();
        if squares == 0.0 {
            gaps as f64
        } else {
            squares.sqrt().floor()
        }
    }
}

/// Returns whether one position can be chosen from each list, so that at most `slop` other words stand between them.
fn are_close(
    lists: &[Vec<u64>],
    Proximity { slop, in_order, .. }: Proximity,
    spend: &dyn Fn() -> Option<()>,
) -> bool {
    let [first, _, ..] = lists else {
        return true;
    };
    let width = slop.map_or(u64::MAX, |it| {
        (it as u64).saturating_add(lists.len() as u64 - 1)
    });
    let first_from = |list: &Vec<u64>, least: u64| {
        spend().and_then(|()| list.get(list.partition_point(|it| *it < least)).copied())
    };
    if in_order {
        let end_of = |start: u64| {
            lists[1..].iter().try_fold(start, |last, list| {
                first_from(list, last + 1).filter(|it| it - start <= width)
            })
        };
        return first.iter().any(|start| end_of(*start).is_some());
    }
    let mut starts = lists.iter().flatten();
    starts.any(|start| {
        lists
            .iter()
            .all(|list| first_from(list, *start).is_some_and(|it| it - start <= width))
    })
}
