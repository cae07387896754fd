//! Fetches the listings and counts that the evaluation of a step has lacked.

use super::WholeDatabases;
use super::sweep_error::KeyspaceCommandError;
use crate::CommandResult;
use crate::step::two_phase::listing_cache::{KeyListingCache, MissingListing};
use crate::step::two_phase::runner::CrossNodeStepError;
use redynamo_base::id::Region;
use redynamo_base::memory::HEADROOM;
use redynamo_model::key_list::{KeyPage, PageRequest};

/// The most keys that are requested from a node at once.
const MAX_KEYS_PER_REQUEST: usize = 2_000;
/// The memory that a listed key takes besides its name.
const KEY_BYTES: usize = 128;

/// Fetches what the last evaluation lacked. Reports progress in `home`, so that a long listing makes no command time out.
pub(crate) async fn fetch_missing_listings(
    databases: &WholeDatabases,
    cache: &mut KeyListingCache,
    home: Region,
) -> Result<(), CrossNodeStepError> {
    for missing in cache.take_missing() {
        match missing {
            MissingListing::Page(request) => {
                let page = fetch_page(databases, cache, home, &request).await?;
                cache.add_page(request, page);
            }
            MissingListing::Count(db) => {
                let tally = databases
                    .scanner()
                    .fetch_key_counts(cache.source_node_per_region(db))
                    .await
                    .map_err(to_step_error)?;
                cache.add_count(db, tally.keys);
            }
            MissingListing::Drawn(db, count) => {
                let sources = cache.source_node_per_region(db);
                let keys = databases.scanner().draw_keys(sources, count).await;
                cache.add_drawn_keys(db, keys.map_err(to_step_error)?);
            }
        }
    }
    Ok(())
}

async fn fetch_page(
    databases: &WholeDatabases,
    cache: &KeyListingCache,
    home: Region,
    PageRequest {
        filter,
        from,
        count,
    }: &PageRequest,
) -> Result<KeyPage, CrossNodeStepError> {
    let (sources, wanted) = (
        cache.source_node_per_region(filter.db),
        ((*count).min(MAX_KEYS_PER_REQUEST) as u32, filter.kind),
    );
    let (mut found, mut growth, mut next) = (Vec::new(), HEADROOM.growth(), Some(*from));
    let began = tokio::time::Instant::now();
    while let Some(from) = next.filter(|_| found.len() < *count) {
        let (keys, rest) = databases
            .scanner()
            .fetch_key_page_of_regions(sources, from, wanted)
            .await
            .map_err(to_step_error)?;
        for (token, key) in keys.into_iter().filter(|it| filter.matches_name(&it.1)) {
            growth.keep(KEY_BYTES + key.len())?;
            found.push((token, key));
        }
        next = rest;
        if databases
            .core
            .progress
            .needs_progress_report(began.elapsed())
        {
            databases.core.progress.record_local_progress(home);
        }
    }
    Ok((found, next))
}

/// Another try may succeed, unless no owner could read its data.
pub(crate) fn to_step_error(error: KeyspaceCommandError) -> CrossNodeStepError {
    match error {
        KeyspaceCommandError::Fault(_) | KeyspaceCommandError::NoReplica => {
            CrossNodeStepError::from_result(CommandResult::too_few_replicas(error))
        }
        _ => CrossNodeStepError::Aborted,
    }
}
