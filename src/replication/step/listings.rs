//! The listings and counts of whole databases that a step has fetched from their coordinators, which it has all locked.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;

use super::runner::Ended;
use crate::base::id::{Db, NodeId, Region};
use crate::commands::core::outcome::Obstacle;
use crate::memory::HEADROOM;
use crate::model::Fault;
use crate::model::key_list::{KeyFilter, KeyPage, PageRequest};
use crate::replication::StepRouter;
use crate::replication::multi_key::sweep_error::SweepError;
use crate::ring::Token;

/// The most regions that are read concurrently.
const REGIONS_AT_ONCE: usize = 32;
/// The most keys that are requested from a region at once.
const KEYS_AT_ONCE: usize = 2_000;
/// The memory that a listed key takes besides its name.
const KEY_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Listings {
    /// The regions of the locked databases that were ever written, with their coordinators.
    pub(super) written: BTreeMap<Region, NodeId>,
    /// The fetched pages of each listing, by the token at which they start.
    pages: BTreeMap<KeyFilter, BTreeMap<u64, KeyPage>>,
    counts: BTreeMap<Db, u64>,
    /// What the last evaluation lacked.
    missing: BTreeSet<Missing>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Missing {
    Page(PageRequest),
    Count(Db),
}

impl Listings {
    /// Serves a request from the fetched pages. Otherwise notes it as missing, and stops the evaluation.
    pub(super) fn page(&mut self, request: &PageRequest) -> Result<KeyPage, Fault> {
        let pages = self.pages.entry(request.filter.clone()).or_default();
        let mut earlier = pages.range(..=request.from).rev();
        let Some((_, (keys, next))) =
            earlier.find(|(_, (_, next))| next.is_none_or(|next| next > request.from))
        else {
            // Double the fetched amount, so that a script that scans in a loop is evaluated only a few times.
            let fetched = pages.values().map(|(keys, _)| keys.len()).sum();
            self.missing.insert(Missing::Page(PageRequest {
                count: request.count.max(fetched),
                ..request.clone()
            }));
            return Err(Fault::Stopped);
        };
        let rest = &keys[keys.partition_point(|(token, _)| *token < request.from)..];
        let may_end = |at: &usize| Token::ORDER.may_split(rest[at - 1].0, rest[*at].0);
        Ok(match (request.count.max(1)..rest.len()).find(may_end) {
            Some(end) => (rest[..end].to_vec(), Some(rest[end].0)),
            None => (rest.to_vec(), *next),
        })
    }

    /// Returns the fetched number of keys in a database. Otherwise notes it as missing, and stops the evaluation.
    pub(super) fn count(&mut self, db: Db) -> Result<u64, Fault> {
        self.counts.get(&db).copied().ok_or_else(|| {
            self.missing.insert(Missing::Count(db));
            Fault::Stopped
        })
    }

    /// Returns the databases of which the last evaluation lacked a page or the count.
    pub(super) fn missing_databases(&self) -> BTreeSet<Db> {
        let db_of = |missing: &Missing| match missing {
            Missing::Page(request) => request.filter.db,
            Missing::Count(db) => *db,
        };
        self.missing.iter().map(db_of).collect()
    }

    /// Fetches what the last evaluation lacked. Reports progress in `home`, so that a long listing makes no command time out.
    pub(super) async fn fetch(
        &mut self,
        steps: &StepRouter<'_>,
        home: Region,
    ) -> Result<(), Ended> {
        for missing in std::mem::take(&mut self.missing) {
            match missing {
                Missing::Page(request) => {
                    let page = self.fetch_page(steps, home, &request).await?;
                    let pages = self.pages.entry(request.filter).or_default();
                    pages.insert(request.from, page);
                }
                Missing::Count(db) => {
                    let mut shares = BTreeMap::<NodeId, Vec<Region>>::new();
                    for (region, node) in self.written.iter().filter(|it| it.0.db == db) {
                        shares.entry(*node).or_default().push(*region);
                    }
                    let tally = steps.scanner().tally_at(shares).await.map_err(ended)?;
                    self.counts.insert(db, tally.keys);
                }
            }
        }
        Ok(())
    }

    async fn fetch_page(
        &self,
        steps: &StepRouter<'_>,
        home: Region,
        PageRequest {
            filter,
            from,
            count,
        }: &PageRequest,
    ) -> Result<KeyPage, Ended> {
        let (scanner, partitions) = (steps.scanner(), steps.replica.partitions());
        let start_in = |region: &Region| {
            let tokens = partitions.tokens(region.partition)?;
            (region.db == filter.db && tokens.end().raw() >= *from)
                .then(|| tokens.start().raw().max(*from))
        };
        let unread = self.written.iter().rev();
        let unread = unread.filter_map(|(region, node)| Some((start_in(region)?, *region, *node)));
        // The lowest token is last.
        let mut unread: Vec<_> = unread.collect();
        let (mut found, mut growth, mut width) = (Vec::new(), HEADROOM.growth(), 1);
        let began = tokio::time::Instant::now();
        while let Some(&(next, ..)) = unread.last() {
            if found.len() >= *count {
                found.sort();
                let complete = found.partition_point(|(token, _)| *token < next);
                if complete >= *count {
                    found.truncate(complete);
                    return Ok((found, Some(next)));
                }
            }
            let asked = unread.split_off(unread.len().saturating_sub(width));
            let wanted = ((*count).min(KEYS_AT_ONCE) as u32, filter.kind);
            let pages = asked
                .iter()
                .map(|&(from, region, node)| scanner.page_at(node, region, from, wanted));
            let pages = try_join_all(Vec::from_iter(pages)).await.map_err(ended)?;
            for ((_, region, node), (keys, next)) in asked.into_iter().zip(pages) {
                unread.extend(next.map(|from| (from, region, node)));
                for (token, key) in keys.into_iter().filter(|it| filter.admits_name(&it.1)) {
                    growth.keep(KEY_BYTES + key.len())?;
                    found.push((token, key));
                }
            }
            width = (2 * width).min(REGIONS_AT_ONCE);
            if steps.core.progress.is_worth_reporting(began.elapsed()) {
                steps.core.progress.advance(home);
            }
        }
        found.sort();
        Ok((found, None))
    }
}

/// Damaged data needs the detour to another owner, which only a listing outside a step can take.
fn ended(error: SweepError) -> Ended {
    if error.may_be_damage() {
        Obstacle::OtherRegion.into()
    } else {
        Ended::Aborted
    }
}
