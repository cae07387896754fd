//! What a step knows of whole databases: their listings and counts, fetched from their coordinators, and which it has flushed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::StepEngine;
use super::runner::CrossNodeStepError;
use super::scanner::{RegionNodes, truncate_page};
use super::sweep_error::KeyspaceCommandError;
use crate::CommandResult;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_base::memory::HEADROOM;
use redynamo_model::Fault;
use redynamo_model::key_list::{FlushMethod, KeyFilter, KeyPage, PageRequest};

/// The most keys that are requested from a node at once.
const MAX_KEYS_PER_REQUEST: usize = 2_000;
/// The memory that a listed key takes besides its name.
const KEY_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct KeyListingCache {
    /// The regions that may have keys, with their coordinators, for each database that the step uses as a whole.
    pub(super) sources: BTreeMap<Db, Vec<(Region, NodeId)>>,
    /// Whether the step has locked all keys of those databases.
    pub(super) is_locked: bool,
    /// The databases that the last evaluation has flushed.
    pub(super) flushed: BTreeSet<Db>,
    /// The fetched pages of each listing, by the token at which they start.
    pages: BTreeMap<KeyFilter, BTreeMap<u64, KeyPage>>,
    counts: BTreeMap<Db, u64>,
    /// What the last evaluation lacked.
    missing: BTreeSet<MissingListing>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum MissingListing {
    Page(PageRequest),
    Count(Db),
}

impl KeyListingCache {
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
        Ok(truncate_page((rest, *next), request.count))
    }

    /// Returns the fetched number of keys in a database. Otherwise notes it as missing, and stops the evaluation.
    pub(super) fn key_count(&mut self, db: Db) -> Result<u64, Fault> {
        self.counts.get(&db).copied().ok_or_else(|| {
            self.missing.insert(MissingListing::Count(db));
            Fault::Stopped
        })
    }

    pub(super) fn plan_flushdb(&mut self, db: Db) -> FlushMethod {
        // If the database is not locked yet, the listing has it locked for the next evaluation.
        if !(self.is_locked && self.sources.contains_key(&db)) {
            return FlushMethod::ByListing;
        }
        self.flushed.insert(db);
        FlushMethod::AtCommit
    }

    fn source_node_per_region(&self, db: Db) -> &RegionNodes {
        self.sources.get(&db).map_or(&[], Vec::as_slice)
    }

    /// Returns the databases of which the last evaluation lacked a page or the count.
    pub(super) fn databases_with_cache_misses(&self) -> BTreeSet<Db> {
        let db_of = |missing: &MissingListing| match missing {
            MissingListing::Page(request) => request.filter.db,
            MissingListing::Count(db) => *db,
        };
        self.missing.iter().map(db_of).collect()
    }

    /// Fetches what the last evaluation lacked. Reports progress in `home`, so that a long listing makes no command time out.
    pub(super) async fn fetch_missing_listings(
        &mut self,
        steps: &Arc<StepEngine>,
        home: Region,
    ) -> Result<(), CrossNodeStepError> {
        for missing in std::mem::take(&mut self.missing) {
            match missing {
                MissingListing::Page(request) => {
                    let page = self.fetch_page(steps, home, &request).await?;
                    let pages = self.pages.entry(request.filter).or_default();
                    pages.insert(request.from, page);
                }
                MissingListing::Count(db) => {
                    let tally = steps
                        .scanner()
                        .fetch_key_counts(self.source_node_per_region(db))
                        .await
                        .map_err(to_step_error)?;
                    self.counts.insert(db, tally.keys);
                }
            }
        }
        Ok(())
    }

    async fn fetch_page(
        &self,
        steps: &Arc<StepEngine>,
        home: Region,
        PageRequest {
            filter,
            from,
            count,
        }: &PageRequest,
    ) -> Result<KeyPage, CrossNodeStepError> {
        let (sources, wanted) = (
            self.source_node_per_region(filter.db),
            ((*count).min(MAX_KEYS_PER_REQUEST) as u32, filter.kind),
        );
        let (mut found, mut growth, mut next) = (Vec::new(), HEADROOM.growth(), Some(*from));
        let began = tokio::time::Instant::now();
        while let Some(from) = next.filter(|_| found.len() < *count) {
            let (keys, rest) = steps
                .scanner()
                .fetch_key_page_of_regions(sources, from, wanted)
                .await
                .map_err(to_step_error)?;
            for (token, key) in keys.into_iter().filter(|it| filter.matches_name(&it.1)) {
                growth.keep(KEY_BYTES + key.len())?;
                found.push((token, key));
            }
            next = rest;
            if steps.core.progress.needs_progress_report(began.elapsed()) {
                steps.core.progress.record_local_progress(home);
            }
        }
        Ok((found, next))
    }
}

/// Another try may succeed, unless no owner could read its data.
pub(super) fn to_step_error(error: KeyspaceCommandError) -> CrossNodeStepError {
    match error {
        KeyspaceCommandError::Fault(_) | KeyspaceCommandError::NoReplica => {
            CrossNodeStepError::from_result(CommandResult::too_few_replicas(error))
        }
        _ => CrossNodeStepError::Aborted,
    }
}
