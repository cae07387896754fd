//! Finds the documents that may match a query, in the postings. The cost follows the most selective clause.

use bytes::Bytes;

use super::index::IndexSnapshot;
use super::index::row_names::last_number;
use super::query::{Clause, Scope, Terms};
use super::words::STEM_MARK;
use super::{Allowance, SearchResult};
use redynamo_commands::geo::score_ranges_around;

const FIRST_LIMIT: usize = 64;
/// Beyond this many candidates, all records are read in order, which takes no memory.
const LAST_LIMIT: usize = 1 << 21;

pub(super) struct Planner<'a, 'b> {
    pub(super) index: &'a IndexSnapshot<'a>,
    pub(super) allowance: &'a mut Allowance<'b>,
}

impl Planner<'_, '_> {
    /// Fills in what a query must know of the whole index: its terms with their counts, and the documents in its vector ranges.
    pub(super) fn look_up(&mut self, clause: &mut Clause) -> SearchResult<()> {
        match clause {
            Clause::Terms(terms) => self.look_up_terms(terms)?,
            Clause::Within(probe, ids) => ids.extend(
                self.index
                    .distances(probe, self.allowance)?
                    .iter()
                    .map(|it| it.1),
            ),
            Clause::All(parts, _) | Clause::Any(parts) => parts
                .iter_mut()
                .try_for_each(|it| self.look_up(&mut it.clause))?,
            Clause::Not(inner) | Clause::Optional(inner) => self.look_up(&mut inner.clause)?,
            Clause::Everything
            | Clause::Between { .. }
            | Clause::Near { .. }
            | Clause::Missing(_) => {}
        }
        Ok(())
    }

    fn look_up_terms(
        &mut self,
        Terms {
            scope,
            counts,
            patterns,
        }: &mut Terms,
    ) -> SearchResult<()> {
        for (term, count) in &mut *counts {
            *count = self.index.count(&self.index.names.term(*scope, term))?;
        }
        for pattern in patterns {
            let first = self.index.names.term(*scope, pattern.prefix());
            for row in self.index.rows(&first, &first) {
                let (name, count) = row?;
                let term = name
                    .get(first.len() - pattern.prefix().len()..)
                    .unwrap_or_default();
                let is_stem = matches!(scope, Scope::Text(_))
                    && pattern.prefix().is_empty()
                    && term.starts_with(&[STEM_MARK as u8]);
                self.allowance.spend(1 + term.len() / 8)?;
                if !is_stem && pattern.matches(term) {
                    self.allowance.keep(64 + term.len())?;
                    counts.insert(Bytes::copy_from_slice(term), last_number(&count));
                }
            }
        }
        Ok(())
    }

    /// Returns ascending ids that include every match, or `None` if there would be well over `most`.
    pub(super) fn candidates(
        &mut self,
        clause: &Clause,
        most: usize,
    ) -> SearchResult<Option<Vec<u64>>> {
        let mut limit = FIRST_LIMIT;
        loop {
            let found = self.ids(clause, limit)?;
            if found.is_some() || limit >= most.min(LAST_LIMIT) {
                return Ok(found);
            }
            limit = most.min(limit * 8);
        }
    }

    fn ids(&mut self, clause: &Clause, limit: usize) -> SearchResult<Option<Vec<u64>>> {
        let names = self.index.names;
        let numbers = |field: &usize, (low, high): (f64, f64)| {
            [low, high].map(|it| names.postings_of_number(*field, it))
        };
        let (mut ids, mut ranges) = (Vec::new(), Vec::new());
        match clause {
            Clause::Terms(terms) if terms.counts.values().sum::<u64>() <= limit as u64 => {
                let used = terms
                    .counts
                    .iter()
                    .filter(|it| *it.1 > 0)
                    .map(|it| names.postings(terms.scope, it.0));
                ranges.extend(used.map(|postings| [postings.clone(), postings]));
            }
            Clause::Between { field, low, high } => {
                ranges.extend((low <= high).then(|| numbers(field, (*low, *high))))
            }
            Clause::Near {
                field,
                centre,
                metres,
            } => ranges.extend(score_ranges_around(*centre, *metres).map(|it| numbers(field, it))),
            Clause::Within(_, found) if found.len() <= limit => ids.extend(found),
            Clause::Any(parts) => {
                for part in parts {
                    match self.ids(&part.clause, limit - ids.len())? {
                        Some(found) => ids.extend(found),
                        None => return Ok(None),
                    }
                }
            }
            Clause::All(parts, _) => {
                let mut common: Option<Vec<u64>> = None;
                for part in parts {
                    match (&mut common, self.ids(&part.clause, limit)?) {
                        (Some(common), Some(found)) => {
                            common.retain(|id| found.binary_search(id).is_ok())
                        }
                        (None, found) => common = found,
                        (_, None) => {}
                    }
                }
                return Ok(common);
            }
            _ => return Ok(None),
        }
        for row in ranges
            .iter()
            .flat_map(|[first, last]| self.index.rows(first, last))
        {
            if ids.len() == limit {
                return Ok(None);
            }
            self.allowance.spend(1)?;
            ids.push(last_number(&row?.0));
        }
        ids.sort_unstable();
        ids.dedup();
        Ok(Some(ids))
    }
}
