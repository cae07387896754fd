//! Collects the tombstones of deleted collections and counters. See rule 2 (range tombstones) and rule 3 (counters).
//!
//! A counter's tombstone is needed while a later version of a share that it records can still appear. The coordinator asks every
//! member twice whether it has a share in that row, or may be writing one. After the first round no node holds a share to add
//! to. The second finds what was under way during the first.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::time::Instant;

use super::Router;
use crate::shared::throttle::WorkPriority;
use crate::step::locks::{KeyIds, KeyLockMode};
use crate::step::rounds::lock_requests::lock_keys_with_deadline;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::metrics;
use redynamo_base::sort::set_of;
use redynamo_cluster::CLEAN_DELETIONS;
use redynamo_model::Fault;
use redynamo_model::intent::KeyId;
use redynamo_peer::env::blocking;
use redynamo_peer::{Request, Response, SyncRequest};
use redynamo_replica::{DeletedCounter, TombstoneCursor};

/// Removes the tombstones that no node needs any more.
#[derive(Clone, Copy)]
pub struct TombstoneCollector<'a> {
    router: &'a Arc<Router>,
}

impl Router {
    pub fn tombstone_collector(self: &Arc<Self>) -> TombstoneCollector<'_> {
        TombstoneCollector { router: self }
    }
}

impl TombstoneCollector<'_> {
    /// Removes a region's spent tombstones, and returns how many other rows it had to read. Reads nothing for tombstones that
    /// wait for an absent node.
    pub async fn collect_and_count_other_rows(self, region: Region) -> Result<usize, Fault> {
        let (core, cleaner) = (&self.router.core, self.router.tombstone_cleaner());
        let view = core.view.load_full();
        if view.nodes.keys().all(|node| view.is_live(*node)) {
            let heads = core
                .replica
                .reclaimer()
                .keys_with_saved_counter_totals(region);
            cleaner.reconcile_deleted_counters(region, &heads).await?;
        }
        let counts = core.replica.reclaimer().tombstones_in(region);
        let mut other_rows = 0;
        let mut next = Some(TombstoneCursor::default());
        while let Some(at) = next {
            let with_counters = counts.counters > 0
                && core.site.may_remove_counter_tombstones(region, &[])
                && self.can_ask_all_members();
            if !(with_counters || counts.collections > 0) || !self.coordinates_live_owners(region) {
                break;
            }
            let replica = core.replica.clone();
            let find = move || {
                replica
                    .reclaimer()
                    .find_tombstones(region, at, with_counters)
            };
            let page = blocking(&*core.env, find).await.ok_or(Fault::Stopped)??;
            metrics::TOMBSTONE_SEARCH_ROWS.add(page.rows_read as u64);
            let spent = cleaner
                .range_tombstones_seen_by_all(region, &page.collections)
                .await?;
            let mut removed = cleaner.remove_and_count(region, spent).await?;
            let mut counters = page.counters;
            counters.retain(|(_, dots)| core.site.may_remove_counter_tombstones(region, dots));
            let spent = self.gone_on_all_members(region, counters).await;
            let spent = self.gone_on_all_members(region, spent).await;
            removed += cleaner.remove_and_count(region, spent).await?;
            other_rows += page.rows_read.saturating_sub(removed);
            core.throttle
                .acquire_rows(WorkPriority::Repair, page.rows_read, 0)
                .await;
            next = page.next;
        }
        Ok(other_rows)
    }

    fn coordinates_live_owners(self, region: Region) -> bool {
        let view = self.router.core.view.load();
        view.coordinator(region.partition) == Some(view.me)
            && view.joint_owners(region).iter().all(|it| view.is_live(*it))
            && self.router.terms.is_authoritative_in_region(region)
    }

    fn can_ask_all_members(self) -> bool {
        let view = self.router.core.view.load();
        self.router.lost_copies.has_been_whole_for_a_while()
            && !view.epoch.is_changing()
            && view.all_support(CLEAN_DELETIONS)
    }

    /// Asks all members once, and returns those of `counters` for which each has agreed.
    async fn gone_on_all_members(
        self,
        region: Region,
        counters: Vec<DeletedCounter>,
    ) -> Vec<DeletedCounter> {
        if counters.is_empty() || !self.can_ask_all_members() {
            return Vec::new();
        }
        let view = self.router.core.view.load_full();
        let ask = |node: &NodeId| self.ask_member(*node, region, counters.clone());
        let answers = join_all(view.nodes.keys().map(ask)).await;
        let is_gone = |at: usize| answers.iter().all(|it| it.get(at) == Some(&true));
        let numbered = counters.into_iter().enumerate();
        numbered
            .filter_map(|(at, counter)| is_gone(at).then_some(counter))
            .collect()
    }

    async fn ask_member(
        self,
        node: NodeId,
        region: Region,
        counters: Vec<DeletedCounter>,
    ) -> Vec<bool> {
        let core = &self.router.core;
        if node == core.view.load().me {
            let own = self.check_counters_are_gone(region, counters).await;
            return own.unwrap_or_default();
        }
        let request = Request::Sync(SyncRequest::DeletedCounters { region, counters });
        match core.call_peer(node, &request).await {
            Some(Response::Agreed(answers)) => answers,
            _ => Vec::new(),
        }
    }

    /// Returns for each deleted counter whether this node can do without its tombstones.
    pub async fn check_counters_are_gone(
        self,
        region: Region,
        counters: Vec<DeletedCounter>,
    ) -> Result<Vec<bool>, Fault> {
        let (core, rounds) = (&self.router.core, self.router.steps.rounds());
        let keys = Vec::from_iter(counters.iter().map(|(row, _)| KeyId::of_row(row)));
        // The removal changes a collection's digest, which would abort a transaction that watches it.
        let mut busy = set_of(rounds.key_watcher.in_use.keys());
        // A step that has read a share holds its key's lock until there is an intent.
        let deadline = Instant::now() + core.timeout / 2;
        for key in set_of(keys.iter().flatten().copied()) {
            let only = KeyIds::from_iter([key]);
            let locking = lock_keys_with_deadline(rounds, only, KeyLockMode::Shared, deadline);
            busy.extend(locking.await.is_none().then_some(key));
        }
        let (replica, is_owner) = (
            core.replica.clone(),
            core.view.load().is_joint_owner(region),
        );
        let check = move || replica.check_counters_are_gone(region, &counters, is_owner);
        let gone = blocking(&*core.env, check).await.ok_or(Fault::Stopped)??;
        let is_free = |key: Option<KeyId>| key.is_some_and(|it| !busy.contains(&it));
        let answers = gone.into_iter().zip(keys);
        Ok(answers
            .map(|(is_gone, key)| is_gone && is_free(key))
            .collect())
    }
}
