//! Finds the matches of a query in postings and columns, one block of ids at a time, and bounds their scores.
//!
//! The index does not tell everything: positions, several numbers in a field, values that may have expired. So a clause selects the
//! documents that are sure to match, and those that possibly do. The [matcher](super::matcher) decides the rest from their records.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::datum::Datum;
use super::index::columns::{DocumentTable, FieldColumn};
use super::index::id_set::{IdSet, IdSets, add_id, split_id};
use super::index::postings::PostingBlock;
use super::index::row_names::{field_of, last_number};
use super::index::{IndexSnapshot, Part};
use super::matcher::Scoring;
use super::query::{Clause, Scope, Terms, Weighted};
use super::{Allowance, SearchResult};
use redynamo_base::sort::IndirectSort;
use redynamo_commands::geo::{Point, score_ranges_around};
use redynamo_model::Fault;

pub(super) struct OpenBlock<'a> {
    pub(super) index: &'a IndexSnapshot<'a>,
    pub(super) part: Part,
    pub(super) table: Arc<DocumentTable>,
    /// The documents of which the index may have more than they still hold.
    pub(super) expired: IdSet,
}

impl<'a> OpenBlock<'a> {
    pub(super) fn new(index: &'a IndexSnapshot<'a>, part: Part, now: u64) -> Result<Self, Fault> {
        let table = index.documents(part)?;
        Ok(OpenBlock {
            index,
            part,
            expired: table.expired(now),
            table,
        })
    }

    pub(super) fn values(&self, field: usize) -> Result<Arc<FieldColumn>, Fault> {
        self.index.values(field, self.part)
    }
}

#[derive(Default)]
pub(super) struct Selection {
    pub(super) sure: IdSet,
    /// Includes the sure ones.
    pub(super) possible: IdSet,
}

/// A clause with the postings that it needs.
pub(super) struct Plan<'q> {
    query: &'q Weighted,
    parts: Vec<Plan<'q>>,
    /// By block, the postings of each term in the order of the terms, with the number of all its documents.
    postings: BTreeMap<u64, Vec<(u64, PostingBlock)>>,
    /// The documents in a vector range, or those whose postings have the form of release 0.4.0.
    listed: IdSets,
    /// The blocks that may have matches, in ascending order. `None` for all.
    pub(super) blocks: Option<Vec<u64>>,
}

/// Returns a number that orders clauses by how many documents they have, as far as that is known.
fn breadth(clause: &Clause) -> u64 {
    match clause {
        Clause::Terms(terms) => terms.counts.values().sum(),
        Clause::Within(_, Some(ids)) => ids.len() as u64,
        Clause::All(parts, _) => parts
            .iter()
            .map(|it| breadth(&it.clause))
            .fold(u64::MAX, u64::min),
        Clause::Any(parts) => parts
            .iter()
            .map(|it| breadth(&it.clause))
            .fold(0, u64::saturating_add),
        // A range costs little to try, and may spare a common word most of its blocks.
        Clause::Between { .. } | Clause::Near { .. } => 1_000,
        _ => u64::MAX,
    }
}

fn fields_of(terms: &Terms) -> u64 {
    match terms.scope {
        Scope::Text(fields) => fields,
        Scope::Tag(_) => u64::MAX,
    }
}

fn sorted(blocks: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let mut blocks = Vec::from_iter(blocks);
    blocks.sort_unstable();
    blocks.dedup();
    blocks
}

/// Returns the blocks that have numbers in some ranges. `None` if reading the column of each block is about as fast.
fn blocks_with_numbers(
    index: &IndexSnapshot,
    (field, ranges): (usize, impl Iterator<Item = (f64, f64)>),
    within: Option<&[u64]>,
) -> Result<Option<Vec<u64>>, Fault> {
    let most = within.map_or(index.last_block as usize, <[_]>::len) / 2;
    if index.definition.fields[field].has("NOINDEX") {
        return Ok(Some(Vec::new()));
    } else if most == 0 {
        return Ok(None);
    }
    let row_of = |number| index.names.postings_of_number(field, number);
    let ranges = ranges.filter(|(low, high)| low <= high);
    let rows = ranges.flat_map(|(low, high)| index.rows(&row_of(low), &row_of(high)));
    let blocks = rows
        .take(most + 1)
        .map(|row| Ok(split_id(last_number(&row?.0)).0));
    let blocks = blocks.collect::<Result<Vec<_>, Fault>>()?;
    Ok((blocks.len() <= most).then(|| sorted(blocks)))
}

impl<'q> Plan<'q> {
    /// Reads what a query needs in some ascending blocks, or in all. Its terms must have been looked up.
    pub(super) fn new(
        index: &IndexSnapshot,
        (query, within): (&'q Weighted, Option<&[u64]>),
        allowance: &mut Allowance,
    ) -> SearchResult<Plan<'q>> {
        allowance.spend(1)?;
        let mut plan = Plan {
            query,
            parts: Vec::new(),
            postings: BTreeMap::new(),
            listed: IdSets::new(),
            blocks: None,
        };
        match &query.clause {
            Clause::Terms(terms) => plan.read_postings(index, (terms, within), allowance)?,
            Clause::Within(_, Some(ids)) => {
                ids.iter().for_each(|id| add_id(&mut plan.listed, *id));
                plan.blocks = Some(plan.listed.keys().copied().collect());
            }
            Clause::Between { field, low, high } => {
                let ranges = std::iter::once((*low, *high));
                plan.blocks = blocks_with_numbers(index, (*field, ranges), within)?;
            }
            Clause::Near {
                field,
                centre,
                metres,
            } => {
                let ranges = score_ranges_around(*centre, *metres);
                plan.blocks = blocks_with_numbers(index, (*field, ranges), within)?;
            }
            Clause::All(parts, _) => plan.intersect(index, (parts, within), allowance)?,
            clause => {
                for part in clause.parts() {
                    plan.parts
                        .push(Plan::new(index, (part, within), allowance)?);
                }
                let blocks = plan.parts.iter().map(|it| it.blocks.as_ref());
                let blocks = blocks.collect::<Option<Vec<_>>>();
                let blocks = blocks.filter(|_| matches!(clause, Clause::Any(_)));
                plan.blocks = blocks.map(|all| sorted(all.into_iter().flatten().copied()));
            }
        }
        match (&mut plan.blocks, within) {
            (Some(own), Some(within)) => own.retain(|it| within.binary_search(it).is_ok()),
            (own @ None, within) => *own = within.map(<[_]>::to_vec),
            (Some(_), None) => {}
        }
        allowance.keep(plan.blocks.as_deref().map_or(0, size_of_val))?;
        Ok(plan)
    }

    /// Plans the narrowest part first, so that the others skip the blocks in which it has nothing.
    fn intersect(
        &mut self,
        index: &IndexSnapshot,
        (parts, within): (&'q [Weighted], Option<&[u64]>),
        allowance: &mut Allowance,
    ) -> SearchResult<()> {
        let mut order = Vec::from_iter(parts.iter().map(|it| breadth(&it.clause)).zip(0..));
        order.sort_unstable();
        let mut planned = Vec::<(usize, Plan)>::new();
        for (_, at) in order {
            let within = planned.last().map_or(within, |it| it.1.blocks.as_deref());
            let part = Plan::new(index, (&parts[at], within), allowance)?;
            planned.push((at, part));
        }
        self.blocks = planned.last().and_then(|it| it.1.blocks.clone());
        // Scores are added in the order of the query.
        planned.sort_indirect_by_key(|it| it.0);
        self.parts.extend(planned.into_iter().map(|it| it.1));
        Ok(())
    }

    fn read_postings(
        &mut self,
        index: &IndexSnapshot,
        (terms, within): (&Terms, Option<&[u64]>),
        allowance: &mut Allowance,
    ) -> SearchResult<()> {
        for (term, count) in terms.counts.iter().filter(|it| *it.1 > 0) {
            let term = (field_of(terms.scope), &term[..]);
            allowance.spend(if index.has_former_rows {
                *count as usize
            } else {
                1
            })?;
            for (block, postings) in index.postings(term, within, &mut self.listed)? {
                allowance.keep(postings.memory_bytes())?;
                self.postings
                    .entry(block)
                    .or_default()
                    .push((*count, postings));
            }
        }
        self.blocks = Some(sorted(
            self.postings.keys().chain(self.listed.keys()).copied(),
        ));
        Ok(())
    }

    fn postings_in(&self, block: &OpenBlock) -> &[(u64, PostingBlock)] {
        self.postings.get(&block.part.number).map_or(&[], |it| it)
    }

    fn skips(&self, block: &OpenBlock) -> bool {
        let lacks = |all: &Vec<u64>| all.binary_search(&block.part.number).is_err();
        self.blocks.as_ref().is_some_and(lacks)
    }

    /// Returns the matches among some documents of a block.
    pub(super) fn select(
        &self,
        block: &OpenBlock,
        among: &IdSet,
        allowance: &mut Allowance,
    ) -> SearchResult<Selection> {
        allowance.spend(1 + self.postings_in(block).len())?;
        if self.skips(block) || among.is_empty() {
            return Ok(Selection::default());
        }
        let listed = || {
            let listed = self.listed.get(&block.part.number);
            listed.map_or_else(IdSet::default, |it| it.clone().and(among))
        };
        let (found, unknown) = match &self.query.clause {
            Clause::Everything | Clause::Optional(_) => (among.clone(), IdSet::default()),
            Clause::Terms(terms) => {
                let (mut found, postings) = (IdSet::default(), self.postings_in(block).iter());
                postings.for_each(|it| it.1.add_to(&mut found, among, fields_of(terms)));
                (found, listed())
            }
            Clause::Within(_, Some(_)) => (listed(), IdSet::default()),
            Clause::Within(_, None) => (IdSet::default(), among.clone()),
            Clause::Between { field, low, high } => {
                let column = block.values(*field)?;
                let found = between(&column, among, (*low, *high));
                (found, column.unknown.clone().and(among))
            }
            Clause::Near {
                field,
                centre,
                metres,
            } => {
                let column = block.values(*field)?;
                allowance.spend(among.count() / 16)?;
                let found = near(&column, among, (*centre, *metres));
                (found, column.unknown.clone().and(among))
            }
            Clause::Missing(field) => {
                let found = among.clone().without(&block.values(*field)?.present);
                (found, block.expired.clone().and(among))
            }
            Clause::All(..) | Clause::Any(_) | Clause::Not(_) => {
                return self.combine(block, among, allowance);
            }
        };
        Ok(Selection {
            possible: unknown.or(&found),
            sure: found.without(&block.expired),
        })
    }

    fn combine(
        &self,
        block: &OpenBlock,
        among: &IdSet,
        allowance: &mut Allowance,
    ) -> SearchResult<Selection> {
        let mut all = Selection::default();
        if let Clause::All(_, proximity) = &self.query.clause {
            all.possible = among.clone();
            if proximity.slop.is_none() && !proximity.in_order {
                all.sure = among.clone();
            }
            // A column is compared only for the documents that the postings have left.
            let (first, later): (Vec<_>, _) =
                self.parts.iter().partition(|it| !it.postings.is_empty());
            for part in first.into_iter().chain(later) {
                let Selection { sure, possible } = part.select(block, &all.possible, allowance)?;
                (all.sure, all.possible) = (sure.and(&all.sure), possible);
            }
            return Ok(all);
        }
        for part in &self.parts {
            let Selection { sure, possible } = part.select(block, among, allowance)?;
            (all.sure, all.possible) = (sure.or(&all.sure), possible.or(&all.possible));
        }
        if let Clause::Not(_) = self.query.clause {
            return Ok(Selection {
                sure: among.clone().without(&all.possible),
                possible: among.clone().without(&all.sure),
            });
        }
        Ok(all)
    }

    /// Returns a sum of term scores that no document of a block exceeds.
    pub(super) fn best_sum(&self, block: &OpenBlock, scoring: &Scoring) -> f64 {
        let parts = self.parts.iter().map(|it| it.best_sum(block, scoring));
        let sum = match &self.query.clause {
            _ if self.skips(block) => 0.0,
            Clause::Everything => scoring.term_score(1, 1.0, block.table.shortest),
            Clause::Between { .. } | Clause::Near { .. } => scoring.number_score(),
            Clause::Terms(terms) => {
                let best = self.postings_in(block).iter().map(|(count, postings)| {
                    let rarity = scoring.rarity(*count);
                    let classes = postings.classes.iter();
                    let classes = classes.filter(|it| it.fields & fields_of(terms) != 0);
                    let scores =
                        classes.map(|it| scoring.term_score(it.frequency, rarity, it.length));
                    scores.fold(0.0, f64::max)
                });
                if terms.patterns.is_empty() {
                    best.fold(0.0, |sum, it| scoring.either(sum, it))
                } else {
                    best.fold(0.0, f64::max)
                }
            }
            Clause::All(..) | Clause::Optional(_) => parts.fold(0.0, |sum, it| sum + it),
            Clause::Any(_) => parts.fold(0.0, |sum, it| scoring.either(sum, it)),
            Clause::Missing(_) | Clause::Within(..) | Clause::Not(_) => 0.0,
        };
        sum * self.query.weight
    }

    /// Returns by place the sums of term scores of some documents. A sum is too high only if a clause is not sure about its document.
    pub(super) fn sums(
        &self,
        (block, wanted): (&OpenBlock, &IdSet),
        scoring: &Scoring,
        allowance: &mut Allowance,
    ) -> SearchResult<Vec<f64>> {
        allowance.spend(4 + self.postings_in(block).len())?;
        let (clause, lengths) = (&self.query.clause, &block.table.lengths);
        let mut sums = vec![0.0; lengths.len()];
        match clause {
            Clause::Everything => {
                let score = |place: usize| sums[place] = scoring.term_score(1, 1.0, lengths[place]);
                wanted.places().for_each(score);
            }
            Clause::Between { .. } | Clause::Near { .. } if scoring.number_score() != 0.0 => {
                let matches = self.select(block, wanted, allowance)?.possible;
                matches
                    .places()
                    .for_each(|it| sums[it] = scoring.number_score());
            }
            Clause::Terms(terms) => {
                // Of the terms that match a pattern, only the first counts.
                let (mut scored, counts_all) = (IdSet::default(), terms.patterns.is_empty());
                for (count, postings) in self.postings_in(block) {
                    let (rarity, fields) = (scoring.rarity(*count), fields_of(terms));
                    postings.visit(wanted, |place, it| {
                        if it.fields & fields != 0 && (counts_all || !scored.contains(place)) {
                            let score = scoring.term_score(it.frequency, rarity, lengths[place]);
                            sums[place] = scoring.either(sums[place], score);
                            scored.insert(place);
                        }
                    });
                }
            }
            Clause::All(..) | Clause::Any(_) | Clause::Optional(_) => {
                let are_alternatives = !matches!(clause, Clause::All(..));
                let matches = (!are_alternatives).then(|| self.select(block, wanted, allowance));
                let matches = matches.transpose()?.map(|it| it.possible);
                for part in self.parts.iter().filter(|it| !it.skips(block)) {
                    let wanted = matches.as_ref().unwrap_or(wanted);
                    let more = part.sums((block, wanted), scoring, allowance)?;
                    let pairs = sums.iter_mut().zip(more);
                    if are_alternatives {
                        pairs.for_each(|(sum, it)| *sum = scoring.either(*sum, it));
                    } else {
                        pairs.for_each(|(sum, it)| *sum += it);
                    }
                }
            }
            _ => {}
        }
        if self.query.weight != 1.0 {
            // An infinite weight must leave the documents without a match at 0.
            let matched = sums.iter_mut().filter(|it| **it != 0.0);
            matched.for_each(|it| *it *= self.query.weight);
        }
        Ok(sums)
    }
}

fn with_numbers(column: &FieldColumn, among: &IdSet) -> IdSet {
    among.clone().and(&column.present).without(&column.unknown)
}

fn between(column: &FieldColumn, among: &IdSet, (low, high): (f64, f64)) -> IdSet {
    let Some([Datum::Number(least), Datum::Number(greatest)]) = column.extremes else {
        return IdSet::default();
    };
    if greatest < low || high < least {
        return IdSet::default();
    }
    let mut found = with_numbers(column, among);
    if least < low || high < greatest {
        let words = found.0.iter_mut().zip(column.numbers.chunks(64));
        for (word, numbers) in words.filter(|it| *it.0 != 0) {
            let add = |bits: u64, it: &f64| bits << 1 | u64::from((low <= *it) & (*it <= high));
            *word &= numbers.iter().rfold(0, add);
        }
    }
    found
}

fn near(column: &FieldColumn, among: &IdSet, (centre, metres): (Point, f64)) -> IdSet {
    let tiles = Vec::from_iter(score_ranges_around(centre, metres));
    let is_near = |hash: &f64| {
        tiles.iter().any(|(low, high)| (low..=high).contains(&hash))
            && Point::of_score(*hash).distance(centre) <= metres
    };
    let known = with_numbers(column, among);
    let places = known.places();
    places
        .filter(|it| column.numbers.get(*it).is_some_and(is_near))
        .collect()
}
