//! Tells from the index how early a document could come among the results, so that only those that may be returned are read.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::datum::Datum;
use super::definition::FieldType;
use super::index::IndexSnapshot;
use super::index::id_set::IdSet;
use super::matcher::{Scorer, Scoring};
use super::plan::{OpenBlock, Plan};
use super::search_request::{Origin, SearchRequest};
use super::shard::SearchHit;
use super::{Allowance, SearchResult};
use redynamo_base::kind::Kind;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Unknown,
    Score(Reverse<i64>),
    Ascending(Datum),
    Descending(Reverse<Datum>),
    Missing,
}

/// Orders documents as [`SearchHit::compare`] does, except by their keys.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(Standing, (u64, u64));

impl Rank {
    const UNKNOWN: Rank = Rank(Standing::Unknown, (0, 0));

    fn of_score(score: f64, written: (u64, u64)) -> Rank {
        let bits = score.to_bits().cast_signed();
        let ordered = if bits < 0 { bits ^ i64::MAX } else { bits };
        Rank(Standing::Score(Reverse(ordered)), written)
    }

    fn of_bound(score: f64, written: (u64, u64)) -> Rank {
        if score.is_nan() {
            Rank::UNKNOWN
        } else {
            Rank::of_score(score, written)
        }
    }

    fn of_age(written: (u64, u64)) -> Rank {
        Rank(Standing::Missing, written)
    }

    fn of_value(value: Option<Datum>, descends: bool, written: (u64, u64)) -> Rank {
        let standing = match value {
            None => Standing::Missing,
            Some(value) if descends => Standing::Descending(Reverse(value)),
            Some(value) => Standing::Ascending(value),
        };
        Rank(
            standing,
            if descends {
                (!written.0, !written.1)
            } else {
                written
            },
        )
    }
}

/// Returns the field whose column has the values of `origin`.
pub(super) fn column_of(index: &IndexSnapshot, origin: &Origin) -> Option<usize> {
    let (kind, fields) = (
        index.definition.kind,
        &index.definition.fields[..index.indexed_fields],
    );
    let field = match origin {
        Origin::Field(field) => *field,
        // The index has a field of a hash as it is stored, unless it has changed its case or read it as a number.
        Origin::Stored {
            attribute,
            is_number,
            ..
        } if kind == Kind::Hash => fields.iter().position(|it| {
            it.attribute.path == attribute.path
                && matches!(it.kind, FieldType::Numeric) == *is_number
                && (!it.has("SORTABLE") || it.has("UNF"))
        })?,
        _ => return None,
    };
    let declared = fields.get(field)?;
    let has_values = match declared.kind {
        FieldType::Numeric | FieldType::Tag { .. } => true,
        FieldType::Text { .. } => declared.has("SORTABLE"),
        FieldType::Geo | FieldType::Vector { .. } => false,
    };
    has_values.then_some(field)
}

#[derive(Clone, Copy)]
enum Criterion {
    Score,
    Age,
    /// A field, and whether it descends.
    Column(usize, bool),
}

/// What the results are ordered by, and the ranks of the best ones so far.
pub(super) struct Ranking {
    criterion: Criterion,
    needed: usize,
    best: BinaryHeap<Rank>,
}

impl Ranking {
    /// `None` if the index cannot tell the order.
    pub(super) fn new(request: &SearchRequest, index: &IndexSnapshot) -> Option<Ranking> {
        let criterion = match &request.order {
            None | Some((Origin::Nothing, _)) if index.has_former_rows => return None,
            None => Criterion::Score,
            // Each score is divided by the best of all.
            Some(_) if request.options.scorer == Scorer::Bm25Normalized => return None,
            Some((Origin::Nothing, _)) => Criterion::Age,
            Some((origin, descends)) => Criterion::Column(column_of(index, origin)?, *descends),
        };
        Some(Ranking {
            criterion,
            needed: request.page.end,
            best: BinaryHeap::new(),
        })
    }

    pub(super) fn add(&mut self, hit: &SearchHit) {
        self.best.push(match self.criterion {
            Criterion::Score => Rank::of_score(hit.score, hit.written),
            Criterion::Age => Rank::of_age(hit.written),
            Criterion::Column(_, descends) => {
                Rank::of_value(hit.sort_key.clone(), descends, hit.written)
            }
        });
        if self.best.len() > self.needed {
            self.best.pop();
        }
    }

    /// Returns whether a document of this rank could be among the results.
    #[inline]
    pub(super) fn admits(&self, rank: &Rank) -> bool {
        self.best.len() < self.needed || self.best.peek().is_some_and(|last| rank <= last)
    }

    /// Returns a rank that none of some documents comes before.
    pub(super) fn best_in(
        &self,
        (block, places): (&OpenBlock, &IdSet),
        (plan, scoring): (&Plan, &Scoring),
    ) -> SearchResult<Rank> {
        let table = &block.table;
        let (field, descends) = match self.criterion {
            Criterion::Score => {
                let sum = plan.best_sum(block, scoring);
                let bound = scoring.upper_bound(sum, table.best_score, table.shortest);
                return Ok(Rank::of_bound(bound, table.oldest));
            }
            Criterion::Age => return Ok(Rank::of_age(table.oldest)),
            Criterion::Column(field, descends) => (field, descends),
        };
        let column = block.values(field)?;
        if !column.unknown.clone().and(places).is_empty() {
            return Ok(Rank::UNKNOWN);
        }
        let value = column
            .extremes
            .as_ref()
            .map(|it| it[usize::from(descends)].clone());
        let written = if descends { table.newest } else { table.oldest };
        Ok(Rank::of_value(value, descends, written))
    }

    /// Returns those of some documents that could be among the results, with their places. None comes before its rank.
    pub(super) fn contenders(
        &self,
        (block, places): (&OpenBlock, &IdSet),
        (plan, scoring): (&Plan, &Scoring),
        allowance: &mut Allowance,
    ) -> SearchResult<BinaryHeap<Reverse<(Rank, usize)>>> {
        allowance.spend(places.count() / 32)?;
        let (table, mut contenders) = (&block.table, Vec::new());
        let mut offer = |rank: Rank, place| {
            if self.admits(&rank) {
                contenders.push(Reverse((rank, place)));
            }
        };
        if let Criterion::Age = self.criterion {
            places
                .places()
                .for_each(|place| offer(Rank::of_age(table.written[place]), place));
        } else if let Criterion::Column(field, descends) = self.criterion {
            let column = block.values(field)?;
            for place in places.places() {
                let known = || Rank::of_value(column.value(place), descends, table.written[place]);
                offer(
                    if column.unknown.contains(place) {
                        Rank::UNKNOWN
                    } else {
                        known()
                    },
                    place,
                );
            }
        } else {
            let sums = plan.sums((block, places), scoring, allowance)?;
            let last = self.best.peek().filter(|_| self.best.len() == self.needed);
            // Most documents are ruled out by one comparison of numbers.
            let least = match last {
                Some(Rank(Standing::Score(Reverse(bits @ 0..)), _)) => f64::from_bits(*bits as u64),
                _ => f64::NEG_INFINITY,
            };
            places.places().for_each(|place| {
                let bound =
                    scoring.upper_bound(sums[place], table.score(place), table.lengths[place]);
                if bound >= least || bound.is_nan() {
                    offer(Rank::of_bound(bound, table.written[place]), place);
                }
            });
        }
        Ok(contenders.into())
    }
}
