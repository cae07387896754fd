//! Finds the documents whose vectors are near that of a query.
//!
//! An exact search measures every vector. An approximate one scans the [codes](super::quantizer) in the nearest
//! [lists](super::index::vector_lists), and measures only the vectors whose estimates leave room for them to come next. So distances
//! are always exact, but a neighbour may be missed.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::Arc;

use super::definition::FieldType;
use super::index::id_set::{IdSet, IdSets, WORDS_PER_BLOCK, ids_of, split_id};
use super::index::vector_lists::Centroids;
use super::index::{IndexSnapshot, Part};
use super::quantizer::{Estimator, rotated};
use super::query::Probe;
use super::{Allowance, SearchResult};
use redynamo_commands::core::call::int_as;
use redynamo_model::score::{from_sort_key, to_sort_key};

/// A lookup of a vector costs as much as measuring this many cached ones, or passing this many ids in lists.
const VECTORS_PER_LOOKUP: usize = 32;
const IDS_PER_LOOKUP: usize = 1_024;
/// Up to this many vectors of a field, or that pass a filter, a search is exact.
const MAX_EXACT_VECTORS: usize = 2_048;
const MAX_EXACT_LOOKUPS: usize = 64;
/// A search scans this many codes among 100,000 that pass its filter, and four times as many among ten times more. It scans at
/// least some thousands, and a share for each result.
const USUAL_CODES: f64 = 18_000.0;
const CODES_EXPONENT: f64 = 0.6;
const MIN_CODES: usize = 6_000;
const CODES_PER_RESULT: usize = 128;
/// By how many standard deviations an estimate may be too high, for the nearest neighbours and for a range.
const NEAREST_MARGIN: f64 = 2.1;
const RANGE_MARGIN: f64 = 3.5;
/// Redis' default for `EF_RUNTIME`.
const USUAL_EFFORT: usize = 10;
/// The memory for putting one of several equally near documents in order.
const TIED_BYTES: usize = 40;

/// The documents that pass a filter.
pub(super) struct Candidates {
    /// `None` for all of the index.
    sets: Option<IdSets>,
    /// The sets as one bitmap, in which a scan looks up each id without a branch. It begins with an empty block.
    bits: Vec<u64>,
    /// For each block from `first_block` on, where its bits begin.
    starts: Vec<usize>,
    first_block: u64,
    count: usize,
    documents: usize,
}

impl Candidates {
    /// `documents` is the number in the index.
    pub(super) fn new(sets: Option<IdSets>, documents: usize) -> Candidates {
        let first_block = sets.iter().flatten().next().map_or(0, |it| *it.0);
        let (mut bits, mut starts) = (vec![0; WORDS_PER_BLOCK], Vec::new());
        for (block, set) in sets.iter().flatten() {
            starts.resize((block - first_block) as usize, 0);
            starts.push(bits.len());
            bits.extend(*set.0);
        }
        Candidates {
            count: (sets.as_ref()).map_or(documents, |it| it.values().map(IdSet::count).sum()),
            sets,
            bits,
            starts,
            first_block,
            documents,
        }
    }

    /// Returns the places in `ids` of those that pass.
    fn choose(&self, ids: &[u64]) -> Vec<usize> {
        let (mut chosen, mut count) = (Vec::from_iter(0..ids.len()), 0);
        if self.sets.is_some() {
            for (at, id) in ids.iter().enumerate() {
                chosen[count] = at;
                count += usize::from(self.has(*id));
            }
            chosen.truncate(count);
        }
        chosen
    }

    #[inline]
    fn has(&self, id: u64) -> bool {
        let (block, place) = split_id(id);
        let start = self
            .starts
            .get(block.wrapping_sub(self.first_block) as usize);
        self.sets.is_none() || self.bits[start.unwrap_or(&0) + place / 64] >> (place % 64) & 1 == 1
    }
}

/// Ids by distance, the nearest first.
type Queue = BinaryHeap<Reverse<(u64, u64)>>;

fn queued(distance: f64, id: u64) -> Reverse<(u64, u64)> {
    Reverse((to_sort_key(distance), id))
}

/// Ids by the lower bounds of their distances. Few of them are ever taken, so only the nearest are sorted.
#[derive(Default)]
struct Estimates {
    /// The last is the nearest of all.
    sorted: Vec<(f32, u64)>,
    rest: Vec<(f32, u64)>,
    taken: usize,
}

impl Estimates {
    fn extend(&mut self, more: impl Iterator<Item = (f32, u64)>) {
        self.rest.append(&mut self.sorted);
        self.rest.extend(more);
    }

    fn len(&self) -> usize {
        self.sorted.len() + self.rest.len()
    }

    /// Takes the nearest id, unless its bound is above `limit`.
    fn take_within(&mut self, limit: f64) -> Option<u64> {
        if self.sorted.is_empty() && !self.rest.is_empty() {
            let descending = |one: &(f32, u64), other: &(f32, u64)| other.0.total_cmp(&one.0);
            let kept = self.rest.len().saturating_sub(self.taken.max(256));
            self.rest.select_nth_unstable_by(kept, descending);
            self.sorted = self.rest.split_off(kept);
            self.sorted.sort_unstable_by(descending);
        }
        let (_, id) = self.sorted.pop_if(|it| f64::from(it.0) <= limit)?;
        self.taken += 1;
        Some(id)
    }
}

/// The lists of an approximate search.
struct ListScan {
    estimator: Estimator,
    centroids: Arc<Centroids>,
    lists: Arc<Vec<Part>>,
    /// The places of the centroids whose lists are not scanned yet.
    unscanned: Queue,
    /// The number of codes that have passed the filter, and how many must before the first result.
    scanned: usize,
    budget: usize,
    margin: f32,
}

pub(super) struct Neighbours<'a> {
    index: &'a IndexSnapshot<'a>,
    probe: &'a Probe,
    candidates: &'a Candidates,
    scan: Option<ListScan>,
    estimated: Estimates,
    measured: Queue,
    /// A document has a code for each of its vectors.
    seen: BTreeSet<u64>,
    returned: usize,
}

impl<'a> Neighbours<'a> {
    pub(super) fn new(
        index: &'a IndexSnapshot<'a>,
        (probe, candidates): (&'a Probe, &'a Candidates),
        allowance: &mut Allowance,
    ) -> SearchResult<Self> {
        let mut neighbours = Neighbours {
            index,
            probe,
            candidates,
            scan: None,
            estimated: Estimates::default(),
            measured: Queue::new(),
            seen: BTreeSet::new(),
            returned: 0,
        };
        neighbours.scan = neighbours.plan_scan()?;
        if probe.radius.is_some() {
            while neighbours.scan_next_list(allowance)? {}
            // In a wide range, reading the vectors in order is faster.
            if neighbours.estimated.len() * VECTORS_PER_LOOKUP > candidates.documents {
                (neighbours.scan, neighbours.estimated) = (None, Estimates::default());
            }
        }
        if neighbours.scan.is_none() {
            neighbours.measure_all(allowance)?;
        }
        Ok(neighbours)
    }

    /// `None` for an exact search.
    fn plan_scan(&self) -> SearchResult<Option<ListScan>> {
        let (index, probe, count) = (self.index, self.probe, self.candidates.count);
        let FieldType::Vector { tuning, .. } = &index.definition.fields[probe.field].kind else {
            return Ok(None);
        };
        if index.has_former_rows || index.replica.row_cache().type_settings().has_exact_vectors {
            return Ok(None);
        }
        let lists = index.lists(probe.field)?;
        let vectors = lists
            .iter()
            .map(|it| it.content as usize)
            .fold(0, usize::saturating_add);
        let is_worthwhile =
            vectors > MAX_EXACT_VECTORS && count > MAX_EXACT_LOOKUPS.max(vectors / IDS_PER_LOOKUP);
        let Some(query) = is_worthwhile
            .then(|| rotated(probe.space, &probe.vector))
            .flatten()
        else {
            return Ok(None);
        };
        let (estimator, centroids) = (
            Estimator::new(probe.space.metric, query),
            index.centroids(probe.field)?,
        );
        let distances = centroids
            .iter()
            .map(|it| estimator.distance_to_centroid(&it.1));
        let declared = tuning.iter().find(|it| it.0 == "EF_RUNTIME");
        let effort = probe.effort.or_else(|| int_as(&declared?.1));
        let effort = effort.unwrap_or(0).max(USUAL_EFFORT) as f64 / USUAL_EFFORT as f64;
        let margin = probe
            .radius
            .map_or(NEAREST_MARGIN + effort.log10(), |_| RANGE_MARGIN);
        let scale = effort * count.min(vectors) as f64 / 100_000.0;
        Ok(Some(ListScan {
            unscanned: distances
                .zip(0..)
                .map(|(it, at)| queued(it.into(), at))
                .collect(),
            scanned: 0,
            budget: MIN_CODES.max((USUAL_CODES * scale.powf(CODES_EXPONENT)) as usize),
            margin: margin as f32,
            estimator,
            centroids,
            lists,
        }))
    }

    fn measure(&mut self, id: u64, allowance: &mut Allowance) -> SearchResult<()> {
        allowance.keep(size_of::<(u64, u64)>())?;
        let distance = self.index.distance(self.probe, id)?;
        self.measured.extend(distance.map(|it| queued(it, id)));
        Ok(())
    }

    fn measure_all(&mut self, allowance: &mut Allowance) -> SearchResult<()> {
        let (probe, candidates, mut found) = (self.probe, self.candidates, Vec::new());
        let are_few = candidates.count * VECTORS_PER_LOOKUP <= candidates.documents;
        if let Some(sets) = candidates.sets.as_ref().filter(|_| are_few) {
            return ids_of(sets).try_for_each(|id| self.measure(id, allowance));
        }
        for chunk in self.index.vector_chunks(probe.field)?.iter() {
            let (chunk, known) = (self.index.vectors(probe.field, *chunk)?, found.len());
            for (id, vectors) in chunk.documents().filter(|it| candidates.has(it.0)) {
                found.extend(probe.distance(vectors).map(|it| queued(it, id)));
            }
            allowance.spend(64)?;
            allowance.keep(size_of_val(&found[known..]))?;
        }
        self.measured = found.into();
        Ok(())
    }

    /// Returns false if there is none.
    fn scan_next_list(&mut self, allowance: &mut Allowance) -> SearchResult<bool> {
        let Some(scan) = &mut self.scan else {
            return Ok(false);
        };
        let Some(Reverse((_, at))) = scan.unscanned.pop() else {
            return Ok(false);
        };
        let (list, centroid) = &scan.centroids[at as usize];
        let Ok(list) = scan.lists.binary_search_by_key(list, |it| it.number) else {
            return Ok(true);
        };
        let codes = self.index.codes(self.probe, scan.lists[list])?;
        let chosen = self.candidates.choose(&codes.ids);
        scan.scanned += chosen.len();
        let bounds = (scan.estimator).lower_bounds((&codes, centroid), &chosen, scan.margin);
        let (radius, known) = (
            self.probe.radius.unwrap_or(f64::INFINITY),
            self.estimated.len(),
        );
        let ids = chosen.into_iter().map(|at| codes.ids[at]);
        let within = bounds
            .into_iter()
            .zip(ids)
            .filter(|it| f64::from(it.0) <= radius);
        self.estimated.extend(within);
        allowance.spend(codes.ids.len() / 32)?;
        allowance.keep((self.estimated.len() - known) * size_of::<(u64, u64)>())?;
        Ok(true)
    }

    /// Returns the next nearest document with its distance.
    pub(super) fn next(&mut self, allowance: &mut Allowance) -> SearchResult<Option<(f64, u64)>> {
        self.returned += 1;
        let least = self.returned * CODES_PER_RESULT;
        loop {
            let is_short = |it: &ListScan| it.scanned < it.budget.max(least);
            let is_dry = self.estimated.len() == 0 && self.measured.is_empty();
            if (is_dry || self.scan.as_ref().is_some_and(is_short))
                && self.scan_next_list(allowance)?
            {
                continue;
            }
            let nearest = self
                .measured
                .peek()
                .map(|it| (from_sort_key(it.0.0), it.0.1));
            // A distance that is not a number comes last.
            let limit = nearest.map_or(f64::INFINITY, |it| it.0.min(f64::INFINITY));
            match self.estimated.take_within(limit) {
                Some(id) if self.seen.insert(id) => self.measure(id, allowance)?,
                Some(_) => {}
                None => return Ok(self.measured.pop().and(nearest)),
            }
        }
    }

    /// Returns the next distance with all documents at it, the oldest first, since Redis keeps those of equally near ones. Ids do
    /// not tell the age: they follow the order of indexing, and a document keeps its id when it is written again.
    pub(super) fn next_tie(
        &mut self,
        allowance: &mut Allowance,
    ) -> SearchResult<Option<(f64, Vec<u64>)>> {
        let Some((distance, id)) = self.next(allowance)? else {
            return Ok(None);
        };
        let (mut ids, key) = (vec![id], to_sort_key(distance));
        while let Some(tied) = self.measured.peek_mut().filter(|it| it.0.0 == key) {
            allowance.keep(TIED_BYTES)?;
            ids.push(PeekMut::pop(tied).0.1);
        }
        self.returned += ids.len() - 1;
        if ids.len() > 1 {
            ids = self.oldest_first(&ids)?;
        }
        Ok(Some((distance, ids)))
    }

    /// `ids` must ascend, so that the table of each block is looked up once.
    fn oldest_first(&self, ids: &[u64]) -> SearchResult<Vec<u64>> {
        let mut aged = Vec::with_capacity(ids.len());
        for group in ids.chunk_by(|one, other| split_id(*one).0 == split_id(*other).0) {
            for block in self.index.blocks(Some(&[split_id(group[0]).0]))? {
                let table = self.index.documents(block)?;
                let written = |id: u64| table.written.get(split_id(id).1).copied();
                aged.extend(group.iter().map(|id| (written(*id), *id)));
            }
        }
        aged.sort_unstable();
        Ok(aged.into_iter().map(|it| it.1).collect())
    }
}
