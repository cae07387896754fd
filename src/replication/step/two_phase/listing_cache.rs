//! What a step knows of whole databases: their listings, counts and random keys, fetched from their coordinators, and which it has flushed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use redynamo_base::id::{Db, NodeId, Region};
use redynamo_model::Fault;
use redynamo_model::key_list::{FlushMethod, KeyFilter, KeyPage, PageRequest};
use redynamo_ring::Token;

/// The most random keys that are fetched at once.
pub(crate) const MAX_DRAWN_KEYS: usize = 256;

#[derive(Default)]
pub(crate) struct KeyListingCache {
    /// The regions that may have keys, with their coordinators, for each database that the step uses as a whole.
    pub(crate) sources: BTreeMap<Db, Vec<(Region, NodeId)>>,
    /// Whether the step has locked all keys of those databases.
    pub(crate) is_locked: bool,
    /// The databases that the last evaluation has flushed.
    pub(crate) flushed: BTreeSet<Db>,
    /// The fetched pages of each listing, by the token at which they start.
    pages: BTreeMap<KeyFilter, BTreeMap<u64, KeyPage>>,
    counts: BTreeMap<Db, u64>,
    /// The random keys of each database, and how many of them the last evaluation has used.
    drawn: BTreeMap<Db, (Vec<Option<Bytes>>, usize)>,
    /// What the last evaluation lacked.
    missing: BTreeSet<MissingListing>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MissingListing {
    Page(PageRequest),
    Count(Db),
    /// This many further random keys.
    Drawn(Db, usize),
}

impl KeyListingCache {
    pub(super) fn begin_evaluation(&mut self) {
        self.flushed.clear();
        self.drawn.values_mut().for_each(|(_, used)| *used = 0);
    }

    /// Serves a request from the fetched pages. Otherwise notes it as missing, and stops the evaluation.
    pub(super) fn cached_key_page(&mut self, request: &PageRequest) -> Result<KeyPage, Fault> {
        let pages = self.pages.entry(request.filter.clone()).or_default();
        let mut earlier = pages.range(..=request.from).rev();
        let Some((_, (keys, next))) =
            earlier.find(|(_, (_, next))| next.is_none_or(|next| next > request.from))
        else {
            // Double the fetched amount, so that a script that scans in a loop is evaluated only a few times.
            let fetched = pages.values().map(|(keys, _)| keys.len()).sum();
            self.missing.insert(MissingListing::Page(PageRequest {
                count: request.count.max(fetched),
                ..request.clone()
            }));
            return Err(Fault::Stopped);
        };
        let rest = &keys[keys.partition_point(|(token, _)| *token < request.from)..];
        let (len, next) = page_end((rest, *next), request.count);
        Ok((rest[..len].to_vec(), next))
    }

    /// Returns the fetched number of keys in a database. Otherwise notes it as missing, and stops the evaluation.
    pub(super) fn key_count(&mut self, db: Db) -> Result<u64, Fault> {
        self.counts.get(&db).copied().ok_or_else(|| {
            self.missing.insert(MissingListing::Count(db));
            Fault::Stopped
        })
    }

    /// Returns the next of the fetched random keys. Otherwise notes that as many again are missing, and stops the evaluation.
    pub(super) fn next_drawn_key(&mut self, db: Db) -> Result<Option<Bytes>, Fault> {
        let (keys, used) = self.drawn.entry(db).or_default();
        let Some(key) = keys.get(*used) else {
            let count = keys.len().clamp(1, MAX_DRAWN_KEYS);
            self.missing.insert(MissingListing::Drawn(db, count));
            return Err(Fault::Stopped);
        };
        *used += 1;
        Ok(key.clone())
    }

    pub(super) fn plan_flushdb(&mut self, db: Db) -> FlushMethod {
        // If the database is not locked yet, the listing has it locked for the next evaluation.
        if !(self.is_locked && self.sources.contains_key(&db)) {
            return FlushMethod::ByListing;
        }
        self.flushed.insert(db);
        FlushMethod::AtCommit
    }

    pub(crate) fn source_node_per_region(&self, db: Db) -> &RegionNodes {
        self.sources.get(&db).map_or(&[], Vec::as_slice)
    }

    /// Returns the databases of which the last evaluation lacked something.
    pub(crate) fn databases_with_cache_misses(&self) -> BTreeSet<Db> {
        let db_of = |missing: &MissingListing| match missing {
            MissingListing::Page(request) => request.filter.db,
            MissingListing::Count(db) | MissingListing::Drawn(db, _) => *db,
        };
        self.missing.iter().map(db_of).collect()
    }

    pub(crate) fn take_missing(&mut self) -> BTreeSet<MissingListing> {
        std::mem::take(&mut self.missing)
    }

    pub(crate) fn add_page(&mut self, request: PageRequest, page: KeyPage) {
        let pages = self.pages.entry(request.filter).or_default();
        pages.insert(request.from, page);
    }

    pub(crate) fn add_count(&mut self, db: Db, keys: u64) {
        self.counts.insert(db, keys);
    }

    pub(crate) fn add_drawn_keys(&mut self, db: Db, keys: Vec<Option<Bytes>>) {
        self.drawn.entry(db).or_default().0.extend(keys);
    }
}

/// Regions of one database in ascending order, each with the node at which it is read.
pub(crate) type RegionNodes = [(Region, NodeId)];

/// Returns the length of a page that is shortened to about `count` keys, and where the next begins. It ends only where a cursor can.
pub(crate) fn page_end(
    (keys, next): (&[(u64, Bytes)], Option<u64>),
    count: usize,
) -> (usize, Option<u64>) {
    let may_end = |at: &usize| Token::ORDER.may_split(keys[at - 1].0, keys[*at].0);
    let end = (count.max(1)..keys.len()).find(may_end);
    end.map_or((keys.len(), next), |end| (end, Some(keys[end].0)))
}
