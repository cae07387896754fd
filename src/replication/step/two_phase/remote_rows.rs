//! Rows fetched from other coordinators, over which a draft is evaluated.
//!
//! Waiting for each row would take a round trip each. So a draft records the missing rows, and the step is evaluated again after
//! they are fetched. Three techniques limit the number of evaluations. Missing rows are guessed for a while, as absent or as those of
//! a [lookalike](super::lookalikes), so that one evaluation discovers many. Range fetches double in size. A whole collection is
//! fetched once the evaluations have cost as much as that fetch would.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::listing_cache::KeyListingCache;
use super::lookalikes::{Lookalikes, renamed};
use crate::step::predictions::kept_rows::{KeptKey, max_key_bytes};
use crate::step::rows::fetched_key::FetchedKey;
use redynamo_base::id::{ActorId, Db, Region, Term};
use redynamo_base::rng::Rng;
use redynamo_base::type_settings::TypeSettings;
use redynamo_causality::text::PagedString;
use redynamo_causality::{Cell, Clock, Dot, Moment, StringData};
use redynamo_model::compact::CompactLimits;
use redynamo_model::intent::DotSource;
use redynamo_model::key_list::{FlushMethod, KeyPage, PageRequest};
use redynamo_model::key_reader::{RowPage, kind_of_head};
use redynamo_model::rank::{RankedRows, holds_element};
use redynamo_model::row::next_row_key;
use redynamo_model::view::KeyUsage;
use redynamo_model::{
    DraftContext, Fault, Fencing, ReplicaBacking, RowKey, RowSource, SizeThresholds,
};
use redynamo_peer::{Found, Query};
use redynamo_replica::Replica;

/// The initial byte limit of a request for rows from another coordinator. The limit grows with the amount that the step has
/// already fetched.
const MIN_FETCH_BYTES: usize = 64 << 10;

/// After a command reads a row that has not been fetched from its coordinator, it may make this many more reads, so that other
/// missing rows are found and fetched in the same round trip. Each argument and fetched row raises the limit.
const MAX_READS_AFTER_MISS: usize = 256;

/// For estimating the cost of a step's fetches, one round trip counts as much as fetching this many rows.
const ROUND_TRIP_COST_ROWS: usize = 32;

/// A round that lacks a row pays a round trip and a second evaluation of all its tasks, which costs about as much as so many rows.
const MISS_COST_ROWS: usize = 256;

/// A step is evaluated again whenever it needs rows that were not fetched yet. After this many evaluations, a miss in one
/// collection also prefetches the step's other collections.
const PREFETCH_AFTER_EVALUATIONS: usize = 6;

/// The rows fetched so far for a step's keys, all of which are locked.
pub(crate) struct RemoteRows {
    replica: Arc<Replica>,
    /// By head row.
    keys: BTreeMap<Bytes, FetchedKey>,
    /// The number of rows and ranges received.
    received: usize,
    /// The rows of earlier rounds, until their head rows arrive.
    pub(crate) kept: BTreeMap<Bytes, KeptKey>,
    /// The number of rows of each collection, by its head row.
    sizes: BTreeMap<Bytes, usize>,
    /// Rank indexes of the collections that have been fetched completely.
    orders: BTreeMap<Bytes, RankedRows>,
    ranks: BTreeMap<Bytes, u64>,
    at_ranks: BTreeMap<(Bytes, u64), Option<Bytes>>,
    /// For each paged value: its row, and the fetched chunks with their offsets.
    pages: BTreeMap<u64, (Bytes, Vec<(usize, Bytes)>)>,
    pub(crate) digest_offsets: BTreeMap<Bytes, u128>,
    pub(crate) regions: BTreeMap<Region, (Term, DotSource)>,
    /// How many dots after that of `regions` belong to the step.
    pub(crate) reserved: BTreeMap<Region, u64>,
    /// The head rows of the keys on which clients are blocked.
    pub(crate) awaited: BTreeSet<Bytes>,
    /// The regions in which the step deletes the expired keys that it encounters.
    pub(crate) reapable: BTreeSet<Region>,
    /// Whether a participant has reported [`Found::UndecidedSteps`].
    pub(crate) has_undecided_steps: bool,
    pub(crate) listings: KeyListingCache,
    pub(crate) bytes: usize,
    /// Queries for the data that the last evaluation lacked.
    pub(crate) missing: BTreeSet<Query>,
    /// The head rows of the keys that the last evaluation read. A command opens a key before it reads ranges or ranks.
    pub(crate) used: BTreeSet<Bytes>,
    /// The time of the latest write among the rows received since this was last reset.
    pub(crate) latest_write_ms: u64,
    lookalikes: Lookalikes,
    guesses: usize,
    pub(crate) evaluations: usize,
    /// The number of tasks in the step. Where one reads a range, the others probably read on.
    tasks: usize,
    /// The estimated cost of evaluating the step so far, as an equivalent number of fetched rows. Collections up to this size are
    /// fetched whole.
    cost: usize,
    rng: Rng,
}

impl RemoteRows {
    pub(crate) fn new(replica: Arc<Replica>) -> RemoteRows {
        RemoteRows {
            replica,
            keys: BTreeMap::new(),
            received: 0,
            kept: BTreeMap::new(),
            ranks: BTreeMap::new(),
            at_ranks: BTreeMap::new(),
            pages: BTreeMap::new(),
            digest_offsets: BTreeMap::new(),
            regions: BTreeMap::new(),
            reserved: BTreeMap::new(),
            awaited: BTreeSet::new(),
            reapable: BTreeSet::new(),
            has_undecided_steps: false,
            listings: KeyListingCache::default(),
            bytes: 0,
            missing: BTreeSet::new(),
            used: BTreeSet::new(),
            latest_write_ms: 0,
            lookalikes: Lookalikes::default(),
            guesses: 0,
            evaluations: 0,
            tasks: 1,
            cost: 0,
            sizes: BTreeMap::new(),
            orders: BTreeMap::new(),
            rng: Rng::new(0),
        }
    }

    /// Prepares to evaluate the step's commands, which is repeated as missing rows are fetched. With the same `rng_seed`, the
    /// commands pick the same random elements each time.
    pub(crate) fn begin_evaluation(&mut self, rng_seed: u64, tasks: usize, argument_count: usize) {
        self.tasks = tasks;
        self.used.clear();
        self.rng = Rng::new(rng_seed);
        self.listings.begin_evaluation();
        self.evaluations += 1;
        self.cost += ROUND_TRIP_COST_ROWS + argument_count;
        self.guesses = MAX_READS_AFTER_MISS * tasks + 4 * (argument_count + self.received);
    }

    /// Returns whether the last evaluation lacked a row or a listing.
    pub(crate) fn lacks_any(&self) -> bool {
        !self.missing.is_empty() || !self.listings.databases_with_cache_misses().is_empty()
    }

    /// Moves all rows out, and leaves none.
    pub(crate) fn take(&mut self) -> RemoteRows {
        std::mem::replace(self, RemoteRows::new(self.replica.clone()))
    }

    pub(crate) fn add_query_result(&mut self, found: Found) {
        self.bytes += found.approximate_bytes();
        match found {
            Found::Rows { from, to, rows } => {
                for (row, cell) in &rows {
                    let times = cell.versions().iter().map(|it| it.stamp.ms());
                    self.latest_write_ms = times.fold(self.latest_write_ms, u64::max);
                    if let Some(summary) = cell.summary() {
                        let size = summary.parts.iter().map(|part| part.rows as usize).sum();
                        self.sizes.insert(row.clone(), size);
                    }
                    for paged in cell.value_data().filter_map(StringData::as_paged) {
                        self.pages
                            .entry(paged.id)
                            .or_insert_with(|| (row.clone(), Vec::new()));
                    }
                }
                self.received += 1 + rows.len();
                let key = self
                    .keys
                    .entry(RowKey::head_of(&from).unwrap_or_default())
                    .or_default();
                if let Some(kept) = self.kept.remove(&from)
                    && let Some(kept) = rows
                        .first()
                        .and_then(|(_, head)| kept.into_rows_if_current(head))
                {
                    let fresh = std::mem::replace(key, kept);
                    key.merge(fresh);
                }
                key.add_range(from, to, rows);
            }
            Found::DigestOffset { head, offset } => drop(self.digest_offsets.insert(head, offset)),
            Found::Reapable { region } => drop(self.reapable.insert(region)),
            Found::UndecidedSteps => self.has_undecided_steps = true,
            Found::Reserved { region, count } => drop(self.reserved.insert(region, count)),
            Found::Awaited { head } => drop(self.awaited.insert(head)),
            Found::Contended { .. } | Found::Digest { .. } => {}
            Found::Rank { row, rank } => drop(self.ranks.insert(row, rank)),
            Found::AtRank { row, rank, found } => drop(self.at_ranks.insert((row, rank), found)),
            Found::Pages { id, start, bytes } => {
                self.pages.entry(id).or_default().1.push((start, bytes))
            }
        }
    }

    /// Returns for each region the dot after which a draft numbers its writes.
    pub(crate) fn last_dots(&self) -> Vec<Dot> {
        self.regions.values().map(|(_, dots)| dots.last).collect()
    }

    fn key_of(&self, row: &Bytes) -> Option<(&Bytes, &FetchedKey)> {
        self.keys
            .range::<Bytes, _>(..=row)
            .next_back()
            .filter(|(head, _)| RowKey::belongs_to_key(row, head))
    }

    fn fetched_range_end(&self, row: &Bytes) -> Option<&Bytes> {
        self.key_of(row)?.1.end_of_range_with(row)
    }

    /// Returns whether a fetched key existed before the step.
    pub(crate) fn has_key(&self, head: &Bytes, now_ms: u64) -> bool {
        let found = self
            .keys
            .get(head)
            .and_then(|it| it.rows_in(head.clone()..next_row_key(head)).next());
        found.is_some_and(|(_, cell)| kind_of_head(cell, now_ms).is_some())
    }

    /// Removes the rows of a key, once the step is evaluated.
    pub(crate) fn take_key(&mut self, head: &Bytes) -> Option<FetchedKey> {
        self.keys.remove(head)
    }

    /// Asks for more rows of the kept collections, the more rounds have lacked one: longer ranges, and in the end all.
    pub(crate) fn widen_queries_on_kept_keys(&mut self) {
        let mut counted = BTreeSet::new();
        for mut query in std::mem::take(&mut self.missing) {
            if let Some(head) = RowKey::head_of(query.row())
                && let (Some(key), Some(&size)) = (self.keys.get_mut(&head), self.sizes.get(&head))
            {
                let is_first = counted.insert(head);
                let affordable = (key.rounds_with_misses * MISS_COST_ROWS)
                    .min(max_key_bytes() / 2 / key.memory_per_row().max(1));
                key.rounds_with_misses += usize::from(is_first);
                if let Query::Range { limit, .. } = &mut query {
                    *limit = affordable.max(*limit);
                } else if let Some((row, to)) =
                    RowKey::collection_bounds(query.row()).filter(|_| is_first && size < affordable)
                {
                    self.missing.insert(Query::Range {
                        row,
                        to,
                        descends: false,
                        limit: size + 1,
                        bytes: 0,
                    });
                }
            }
            self.missing.insert(query);
        }
    }

    /// Returns an index by rank over the collection that contains `row`, if all its rows have been fetched.
    fn rank_index_of(&mut self, row: &Bytes) -> Option<&RankedRows> {
        let (first, end) = RowKey::collection_bounds(row)?;
        self.fetched_range_end(&first)
            .filter(|until| **until >= end)?;
        let rows = self
            .keys
            .get(&RowKey::head_of(row)?)?
            .rows_in(first.clone()..end);
        let ranked = rows.filter(|(_, cell)| holds_element(*cell));
        let build = || ranked.map(|(row, _)| row.clone()).collect();
        Some(self.orders.entry(first).or_insert_with(build))
    }

    /// Requests all rows of the collection that contains the missing `row`, to avoid evaluating the step again for each one.
    /// After many evaluations, also requests the step's other collections. The total number of rows is limited to `self.cost`.
    fn queue_whole_collection_fetch(&mut self, row: &Bytes) -> Option<()> {
        let (tag, _) = RowKey::tag_and_element(row).filter(|_| !RowKey::is_head(row))?;
        let mut budget = self.cost;
        let prefetches = self.evaluations > PREFETCH_AFTER_EVALUATIONS;
        let others = self.sizes.iter().take_while(|_| prefetches);
        let own = self.sizes.get_key_value(&RowKey::head_of(row)?);
        for (head, size) in own.into_iter().chain(others) {
            let first = RowKey::element(head, tag, b"");
            let to = RowKey::tag_upper_bound(head, tag);
            let row = self.fetched_range_end(&first).cloned().unwrap_or(first);
            if row < to && *size <= budget {
                budget -= size;
                let bytes = self.bytes.max(MIN_FETCH_BYTES);
                self.missing.insert(Query::Range {
                    row,
                    to,
                    descends: false,
                    limit: size + 1,
                    bytes,
                });
            }
        }
        Some(())
    }

    /// Counts one row read. After a command hits an unfetched row, it may read on to discover more rows to fetch; this fails with
    /// [`Fault::Stopped`] once that allowance is used up.
    fn charge_read_to_budget(&mut self) -> Result<(), Fault> {
        self.cost += 1;
        if !self.missing.is_empty() {
            self.guesses = self.guesses.checked_sub(1).ok_or(Fault::Stopped)?;
        }
        Ok(())
    }

    /// Returns the head row and the rows of a fetched key that is probably like the key of `head`, if that has not been fetched.
    fn lookalike_of(&mut self, head: &Bytes) -> Option<(&Bytes, &FetchedKey)> {
        if self.keys.contains_key(head) {
            return None;
        }
        self.keys.get_key_value(self.lookalikes.first_like(head)?)
    }

    fn guess_row(&mut self, row: &Bytes) -> Option<Arc<Cell>> {
        let head = RowKey::head_of(row)?;
        let (like, rows) = self.lookalike_of(&head)?;
        rows.row(&renamed(row, &head, like)?).cloned()
    }

    fn guess_range(
        &mut self,
        (from, to): (&Bytes, &Bytes),
        descends: bool,
        limit: usize,
    ) -> Option<RowPage> {
        let head = RowKey::head_of(from)?;
        let (like, rows) = self.lookalike_of(&head)?;
        let (from, to) = (renamed(from, &head, like)?, renamed(to, &head, like)?);
        let (page, next) = rows.read_page((&from, &to), descends, limit)?;
        let own = |(row, cell): (Bytes, _)| Some((renamed(&row, like, &head)?, cell));
        let next = next.and_then(|it| renamed(&it, like, &head));
        Some((page.into_iter().filter_map(own).collect(), next))
    }

    fn record_miss_and_abort<T>(&mut self, query: Query) -> Result<T, Fault> {
        self.queue_whole_collection_fetch(query.row());
        self.missing.insert(query);
        Err(Fault::Stopped)
    }

    fn read_fetched_range(
        &mut self,
        (from, to): (&Bytes, &Bytes),
        descends: bool,
        limit: usize,
    ) -> Result<RowPage, Fault> {
        self.charge_read_to_budget()?;
        let is_guessed = !self.missing.is_empty()
            && RowKey::head_of(from).is_some_and(|row| self.missing.contains(&Query::Row { row }));
        if from >= to {
            return Ok(RowPage::default());
        }
        if is_guessed {
            let guess = self.guess_range((from, to), descends, limit);
            return Ok(guess.unwrap_or_default());
        }
        let key = self.key_of(from).map(|(_, key)| key);
        if let Some(page) = key.and_then(|it| it.read_page((from, to), descends, limit)) {
            return Ok(page);
        }
        let fetched = key.map_or(0, |it| {
            it.rows_in(widen_range_to_collection(from, to))
                .take(self.received)
                .count()
        });
        self.record_miss_and_abort(Query::Range {
            row: from.clone(),
            to: to.clone(),
            descends,
            limit: limit.max(fetched).max(4) + 2 * (self.tasks - 1),
            bytes: self.bytes.max(MIN_FETCH_BYTES),
        })
    }
}

/// Returns the row range of the whole collection that contains `from`, or `from..to` if there is none.
fn widen_range_to_collection(from: &Bytes, to: &Bytes) -> Range<Bytes> {
    RowKey::collection_bounds(from)
        .map_or_else(|| from.clone()..to.clone(), |(first, end)| first..end)
}

impl RowSource for RemoteRows {
    fn read_row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault> {
        self.charge_read_to_budget()?;
        if let Some((head, key)) = self
            .key_of(row)
            .filter(|(_, key)| key.end_of_range_with(row).is_some())
        {
            let (head, cell) = (head.clone(), key.row(row).cloned());
            self.used.insert(head);
            return Ok(cell.unwrap_or_default());
        }
        self.used.extend(RowKey::head_of(row));
        if self.missing.is_empty() && self.evaluations > PREFETCH_AFTER_EVALUATIONS {
            self.queue_whole_collection_fetch(row);
        }
        self.missing.insert(Query::Row { row: row.clone() });
        Ok(self.guess_row(row).unwrap_or_default())
    }

    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.read_fetched_range((from, to), false, limit)
    }

    fn range_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        self.read_fetched_range((from, to), true, limit)
    }

    fn rank(&mut self, row: &Bytes) -> Result<u64, Fault> {
        let known = self.ranks.get(row).copied();
        let known = known.or_else(|| Some(self.rank_index_of(row)?.rank(row)));
        known.map_or_else(
            || self.record_miss_and_abort(Query::Rank { row: row.clone() }),
            Ok,
        )
    }

    fn at_rank(&mut self, collection_row: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        let known = self.at_ranks.get(&(collection_row.clone(), rank)).cloned();
        let known =
            known.or_else(|| Some(self.rank_index_of(collection_row)?.at_rank(rank).cloned()));
        let query = |row| Query::AtRank { row, rank };
        known.map_or_else(
            || self.record_miss_and_abort(query(collection_row.clone())),
            Ok,
        )
    }

    fn read_pages(&mut self, paged: &PagedString, range: Range<usize>) -> Result<Bytes, Fault> {
        let (row, parts) = self.pages.get(&paged.id).ok_or_else(|| {
            Fault::Store(
                "cannot find the row of a large value that is being read from another node".into(),
            )
        })?;
        if let Some((start, bytes)) = parts
            .iter()
            .find(|(start, bytes)| *start <= range.start && range.end <= start + bytes.len())
        {
            return Ok(bytes.slice(range.start - start..range.end - start));
        }
        let fetched: usize = parts.iter().map(|(_, bytes)| bytes.len()).sum();
        let more = fetched.max(MIN_FETCH_BYTES);
        let (start, end) = if more >= paged.len {
            (0, paged.len)
        } else {
            (range.start, paged.len.min(range.end + more))
        };
        self.record_miss_and_abort(Query::Pages {
            row: row.clone(),
            id: paged.id,
            start,
            end,
        })
    }

    fn open_pages_snapshot(&mut self, paged: &PagedString) -> Result<StringData, Fault> {
        self.read_pages(paged, 0..paged.len).map(StringData::from)
    }

    fn size_thresholds(&self) -> SizeThresholds {
        self.replica.large_values().size_thresholds()
    }

    fn region_clock(&self, head: &[u8]) -> Clock {
        let region =
            RowKey::region_of(head, self.replica.partitions()).and_then(|it| self.regions.get(&it));
        region.map_or_else(Clock::default, |(_, dots)| dots.clock.clone())
    }

    /// Returns the state that a draft needs to write to `region`. If nothing has been fetched from the region yet, the actor and
    /// counter are placeholders. That is safe, because the draft will then need an unfetched row and be discarded.
    fn lock_region(&mut self, region: Region, moment: Moment) -> Result<DraftContext, Fault> {
        let fetched = self.regions.get(&region);
        let dots = fetched.map(|(_, dots)| (dots.last, dots.forgot));
        let (Dot { actor, counter }, forgot) = dots.unwrap_or((Dot::new(ActorId(0), 0), 0));
        Ok(DraftContext {
            region,
            partitions: self.replica.partitions(),
            moment,
            actor,
            counter,
            forgot,
            fencing: Fencing::Unfenced,
            may_be_partitioned: false,
            backing: match fetched {
                Some((Term::NONE, _)) => ReplicaBacking::PartialCopy,
                _ => ReplicaBacking::Owners,
            },
        })
    }

    fn list_keys(&mut self, request: &PageRequest, _: u64) -> Result<Option<KeyPage>, Fault> {
        self.listings.cached_key_page(request).map(Some)
    }

    fn count_keys(&mut self, db: Db) -> Result<Option<u64>, Fault> {
        self.listings.key_count(db).map(Some)
    }

    fn draw_key(&mut self, db: Db, _: u64) -> Result<Option<Bytes>, Fault> {
        self.listings.next_drawn_key(db)
    }

    fn flush(&mut self, db: Db) -> Result<FlushMethod, Fault> {
        Ok(self.listings.plan_flushdb(db))
    }

    fn missing_row_count(&self) -> usize {
        self.missing.len()
    }

    fn next_random(&mut self) -> u64 {
        self.rng.next_u64()
    }

    fn type_settings(&self) -> TypeSettings {
        self.replica.row_cache().type_settings()
    }

    fn compact_encoding_limits(&self) -> CompactLimits {
        self.replica.row_cache().compact_encoding_limits()
    }

    fn key_access_stats(&self, db: Db, key: &[u8], now: u64) -> KeyUsage {
        self.replica.access_stats().usage_of(db, key, now)
    }
}
