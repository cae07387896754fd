//! Lists and counts the keys of a database, with one request to each coordinator. It takes no locks itself: a step that needs one
//! moment [holds them](super::flush::lock_all_keys_in_regions).
//!
//! A scan's cursor [stands for a token](redynamo_base::scan_order), so scans are stateless, and return every key that exists for the
//! whole scan.

mod catch_up;
mod draw;

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use tokio::time::Instant;

use super::WholeDatabases;
use super::sweep_error::KeyspaceCommandError;
use crate::Replicator;
use crate::step::two_phase::listing_cache::{RegionNodes, page_end};
use redynamo_base::glob;
use redynamo_base::id::{Db, NodeId, Partition, Region};
use redynamo_base::kind::Kind;
use redynamo_base::memory::HEADROOM;
use redynamo_base::sort::IndirectSort;
use redynamo_base::timeouts::replication::{SCAN_PAGE, STEP};
use redynamo_cluster::ClusterView;
use redynamo_model::key_list::KeyPage;
use redynamo_peer::env::blocking;
use redynamo_peer::{CommandRequest, Request, Response};
use redynamo_replica::KeyCounts;
use redynamo_resp::Reply;
use redynamo_ring::{Slot, Token};

/// The maximum number of keys requested per page.
const MAX_PAGE_KEYS: u32 = 10_000;

/// Which partitions a keyspace-wide command covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanScope {
    /// All partitions, because a client in standalone mode asks only one node.
    Everywhere,
    /// Only this node's slots, because a client in cluster mode asks every node and combines the replies.
    OwnSlots,
}

/// Returns whether `scope` includes a partition. All slots of a partition belong to one node, so the first slot decides.
pub fn is_in_scope(scope: ScanScope, view: &ClusterView, partition: Partition) -> bool {
    let first = view.ring.partitions().slots(partition).start;
    scope == ScanScope::Everywhere || view.slots.node_of(first) == Some(view.me)
}

/// Lists and counts keys at the coordinators of their partitions.
#[derive(Clone, Copy)]
pub struct KeyScanner<'a> {
    databases: &'a WholeDatabases,
    core: &'a Replicator,
}

impl WholeDatabases {
    pub(crate) fn scanner(&self) -> KeyScanner<'_> {
        KeyScanner {
            databases: self,
            core: &self.core,
        }
    }
}

impl KeyScanner<'_> {
    pub async fn scan(
        self,
        scope: ScanScope,
        db: Db,
        cursor: u64,
        pattern: Option<Bytes>,
        kind: Option<Bytes>,
        count: u64,
    ) -> Result<Reply, KeyspaceCommandError> {
        let reply =
            |cursor: u64, keys| Reply::array([Reply::bulk(cursor.to_string()), Reply::Array(keys)]);
        let of = kind.as_deref().map(Kind::named);
        if of == Some(None) {
            // An unknown `TYPE` filter matches no key.
            return Ok(reply(0, Vec::new()));
        }
        let of = of.flatten();
        let pattern = pattern.filter(|pattern| !glob::is_everything(pattern));

        let (mut from, mut left, mut found) = (
            Some(Token::ORDER.position_of(cursor)),
            count.clamp(1, u64::from(MAX_PAGE_KEYS)) as u32,
            Vec::new(),
        );
        while let Some(token) = from.filter(|_| left > 0) {
            let (keys, next) = self.fetch_key_page(scope, db, token, (left, of)).await?;
            let (len, next) = page_end((&keys, next), left as usize);
            left = left.saturating_sub(len as u32);
            found.extend(keys.into_iter().take(len).map(|(_, key)| key));
            from = next;
        }
        if let Some(pattern) = pattern {
            found.retain(|key| glob::matches(&pattern, key));
        }
        let keys = found.into_iter().map(Reply::bulk).collect();
        let next = from.map_or(0, |token| Token::ORDER.cursor_at(token));
        Ok(reply(next, keys))
    }

    pub async fn keys(
        self,
        scope: ScanScope,
        db: Db,
        pattern: &Bytes,
    ) -> Result<Reply, KeyspaceCommandError> {
        let all = glob::is_everything(pattern);
        let mut from = Some(0);
        let (mut found, mut growth) = (Vec::new(), HEADROOM.growth());
        while let Some(token) = from {
            let (keys, next) = self
                .fetch_key_page(scope, db, token, (MAX_PAGE_KEYS, None))
                .await?;
            for (_, key) in keys {
                if all || glob::matches(pattern, &key) {
                    let key = Reply::bulk(key);
                    if let Err(refused) = growth.keep(key.memory()) {
                        return Ok(refused.into());
                    }
                    found.push(key);
                }
            }
            from = next;
        }
        Ok(Reply::Array(found))
    }

    /// Retries `operation` while a coordinator is unresponsive and enough owners remain to replace it.
    async fn retry_across_failovers<T, F: Future<Output = Result<T, KeyspaceCommandError>>>(
        self,
        db: Db,
        operation: impl Fn() -> F,
    ) -> Result<T, KeyspaceCommandError> {
        let deadline = Instant::now() + STEP.of(self.core.timeout);
        let may_recover =
            || {
                let view = self.core.view.load();
                !view.is_sole_member_and_owner()
                    && view.ring.partitions().iter().all(|partition| {
                        view.has_live_or_relayed_majority(Region { db, partition })
                    })
            };
        loop {
            match operation().await {
                Err(error)
                    if error.may_be_failover() && Instant::now() < deadline && may_recover() => {}
                answer => return answer,
            }
            self.databases
                .consensus
                .terms
                .back_off_before_next_claim(4)
                .await;
        }
    }

    async fn fetch_key_page(
        self,
        scope: ScanScope,
        db: Db,
        start_token: u64,
        count_and_type: (u32, Option<Kind>),
    ) -> Result<KeyPage, KeyspaceCommandError> {
        let once = || async move {
            let _epoch = self.core.view.load().epoch.clone();
            self.fetch_key_page_of_regions(
                &self.node_for_each_region(scope, db)?,
                start_token,
                count_and_type,
            )
            .await
        };
        self.retry_across_failovers(db, once).await
    }

    /// Fetches about `count` live keys from each node, optionally of one type, starting at `start_token`.
    pub(super) async fn fetch_key_page_of_regions(
        self,
        sources: &RegionNodes,
        start_token: u64,
        count_and_type: (u32, Option<Kind>),
    ) -> Result<KeyPage, KeyspaceCommandError> {
        let partitions = self.core.replica.partitions();
        let is_past = |it: &(Region, NodeId)| {
            partitions
                .tokens(it.0.partition)
                .is_none_or(|it| it.end().raw() < start_token)
        };
        let sources = &sources[sources.partition_point(is_past)..];
        let Some(&(first, node)) = sources.first() else {
            return Ok(KeyPage::default());
        };
        let mut width = if start_token > self.first_token_of(first) {
            // The last page ended within a region, which may well fill this page too.
            sources.iter().take_while(|it| it.1 == node).count()
        } else {
            sources.len()
        };
        let mut page = self
            .fetch_and_merge_key_pages(&sources[..width], start_token, count_and_type)
            .await;
        if page
            .as_ref()
            .is_err_and(KeyspaceCommandError::may_be_data_corruption)
        {
            let view = self.core.view.load_full();
            let others = view
                .ring
                .owners_of(first)
                .iter()
                .filter(|it| **it != node && view.counts_in_quorum(**it));
            for node in Vec::from_iter([node].into_iter().chain(others.copied())) {
                if page.is_err() {
                    (page, width) = (
                        self.fetch_key_page_from_node(
                            node,
                            vec![first],
                            start_token,
                            count_and_type,
                        )
                        .await
                        .or(page),
                        1,
                    );
                }
            }
        }
        let (keys, next) = page?;
        Ok((
            keys,
            next.or_else(|| Some(self.first_token_of(sources.get(width)?.0))),
        ))
    }

    /// Asks all nodes at once, and returns their keys up to the first token that one of them has not reached.
    async fn fetch_and_merge_key_pages(
        self,
        sources: &RegionNodes,
        start_token: u64,
        count_and_type: (u32, Option<Kind>),
    ) -> Result<KeyPage, KeyspaceCommandError> {
        let asked = regions_by_node(sources).into_iter().map(|(node, regions)| {
            self.fetch_key_page_from_node(node, regions, start_token, count_and_type)
        });
        let mut pages = try_join_all(Vec::from_iter(asked)).await?;
        if let [only] = &mut pages[..] {
            return Ok(std::mem::take(only));
        }
        let next = pages.iter().filter_map(|(_, next)| *next).min();
        let mut keys = Vec::from_iter(pages.into_iter().flat_map(|(keys, _)| keys));
        keys.retain(|(token, _)| next.is_none_or(|next| *token < next));
        keys.sort_indirect();
        Ok((keys, next))
    }

    fn first_token_of(self, region: Region) -> u64 {
        let tokens = self.core.replica.partitions().tokens(region.partition);
        tokens.map_or(0, |it| it.start().raw())
    }

    /// Reads a page of live keys from the replica on `node`: see [`KeyScanner::read_local_key_page`].
    async fn fetch_key_page_from_node(
        self,
        node: NodeId,
        regions: Vec<Region>,
        start_token: u64,
        (count, type_filter): (u32, Option<Kind>),
    ) -> Result<KeyPage, KeyspaceCommandError> {
        if node == self.core.view.load().me {
            return self
                .read_local_key_page(&regions, start_token, count, type_filter)
                .await;
        }
        let request = match regions[..] {
            [region] => CommandRequest::Scan {
                region,
                from: start_token.max(self.first_token_of(region)),
                count,
                of: type_filter,
            },
            _ => CommandRequest::ScanRegions {
                regions,
                from: start_token,
                count,
                of: type_filter,
            },
        };
        let (request, limit) = (Request::Command(request), SCAN_PAGE.of(self.core.timeout));
        match self.core.query_peer(node, &request, limit).await {
            Some(Ok(Response::Keys { keys, next })) => Ok((keys, next)),
            Some(Ok(Response::Refused(why))) => Err(KeyspaceCommandError::Refused(why)),
            _ => Err(KeyspaceCommandError::ScanUnanswered(node)),
        }
    }

    /// Reads a page of live keys from the local replica. The cursor is `None` at the end of the last region.
    pub async fn read_local_key_page(
        self,
        regions: &[Region],
        start_token: u64,
        count: u32,
        type_filter: Option<Kind>,
    ) -> Result<KeyPage, KeyspaceCommandError> {
        let (replica, mut expected) = (self.core.replica.clone(), 0);
        let fills_page = |region: &Region| {
            expected += replica.key_counts(*region).keys;
            expected >= count.into()
        };
        let (regions, rest) = regions.split_at(
            regions
                .iter()
                .position(fills_page)
                .map_or(regions.len(), |last| last + 1),
        );
        let end = rest.first().map(|region| self.first_token_of(*region));
        self.request_leases(regions);
        // A peer takes a refusal for a sign of damage, so a failover is awaited here.
        let db = regions.first().map_or(Db(0), |it| it.db);
        let _pinned = self
            .retry_across_failovers(db, || self.fetch_acknowledged_writes(regions, None))
            .await?;
        let filled = regions
            .iter()
            .filter(|region| replica.key_counts(**region).keys > 0);
        let starts = Vec::from_iter(
            filled.map(|region| (*region, start_token.max(self.first_token_of(*region)))),
        );
        if starts.is_empty() {
            return Ok((Vec::new(), end));
        }
        // Scans read the store directly, so wait until it has every acknowledged write.
        self.core.await_pending_writes_stored().await?;
        let now = self.core.env.now_ms();
        let scan = move || {
            let mut found = Vec::new();
            for (region, start_token) in starts {
                let left = (count as usize).saturating_sub(found.len());
                if left == 0 {
                    return Ok((found, Some(start_token)));
                }
                let (keys, next) =
                    replica
                        .reader()
                        .scan_keys(region, start_token, left, now, type_filter)?;
                found.extend(keys.into_iter().map(|it| (it.token.raw(), it.key)));
                if next.is_some() {
                    return Ok((found, next));
                }
            }
            Ok((found, end))
        };
        blocking(&*self.core.env, scan)
            .await
            .ok_or(KeyspaceCommandError::Stopping)?
    }

    /// Returns at most `count` keys of a hash slot.
    pub async fn keys_in_slot(
        self,
        db: Db,
        slot: Slot,
        count: usize,
    ) -> Result<Vec<Bytes>, KeyspaceCommandError> {
        let last = Token::last_of(slot).raw();
        let mut from = Some(Token::first_of(slot).raw());
        let mut found = Vec::new();
        while let Some(token) = from.filter(|token| *token <= last && found.len() < count) {
            let (keys, next) = self
                .fetch_key_page(
                    ScanScope::Everywhere,
                    db,
                    token,
                    (found.len().clamp(64, MAX_PAGE_KEYS as usize) as u32, None),
                )
                .await?;
            found.extend(
                keys.into_iter()
                    .take_while(|(token, _)| *token <= last)
                    .map(|(_, key)| key),
            );
            from = next;
        }
        found.truncate(count);
        Ok(found)
    }

    pub async fn random_key(self, scope: ScanScope, db: Db) -> Result<Reply, KeyspaceCommandError> {
        const MAX_RANDOM_KEY_TRIES: u64 = 64;
        if let Ok(sources) = self.node_for_each_region(scope, db)
            && let Ok(mut drawn) = self.draw_keys(&sources, 1).await
            && let Some(Some(key)) = drawn.pop()
        {
            return Ok(Reply::Bulk(key));
        }
        let start = self.core.env.random() & Token::MAX.raw();
        let mut from = start;
        let mut wrapped = false;
        loop {
            let (keys, next) = self
                .fetch_key_page(scope, db, from, (MAX_RANDOM_KEY_TRIES as u32, None))
                .await?;
            if !keys.is_empty() {
                let at = (self.core.env.random() % keys.len() as u64) as usize;
                return Ok(Reply::bulk_or_nil(
                    keys.into_iter().nth(at).map(|(_, key)| key),
                ));
            }
            match next {
                Some(_) if wrapped && from >= start => return Ok(Reply::Nil),
                Some(token) => from = token,
                None if wrapped => return Ok(Reply::Nil),
                None => (from, wrapped) = (0, true),
            }
        }
    }

    /// Returns a database's key statistics, summed over all partitions.
    pub async fn db_key_counts(self, db: Db) -> Result<KeyCounts, KeyspaceCommandError> {
        self.key_counts_in_scope(ScanScope::Everywhere, db).await
    }

    pub async fn count_keys(self, scope: ScanScope, db: Db) -> Result<u64, KeyspaceCommandError> {
        let tally = self
            .retry_across_failovers(db, || self.key_counts_in_scope(scope, db))
            .await?;
        Ok(tally.keys)
    }

    async fn key_counts_in_scope(
        self,
        scope: ScanScope,
        db: Db,
    ) -> Result<KeyCounts, KeyspaceCommandError> {
        let _epoch = self.core.view.load().epoch.clone();
        self.fetch_key_counts(&self.node_for_each_region(scope, db)?)
            .await
    }

    /// Asks each node for the key statistics of its regions, and returns their sum.
    pub(crate) async fn fetch_key_counts(
        self,
        sources: &RegionNodes,
    ) -> Result<KeyCounts, KeyspaceCommandError> {
        let mut sum = KeyCounts::default();
        for (.., counts) in self.fetch_key_counts_by_node(sources).await? {
            sum.add(&counts);
        }
        Ok(sum)
    }

    async fn fetch_key_counts_by_node(
        self,
        sources: &RegionNodes,
    ) -> Result<Vec<(NodeId, Vec<Region>, KeyCounts)>, KeyspaceCommandError> {
        let asked = regions_by_node(sources)
            .into_iter()
            .map(|(node, regions)| async move {
                let counts = if node == self.core.view.load().me {
                    self.local_key_counts(&regions, None).await.ok()
                } else {
                    self.key_counts_of_peer(node, regions.clone()).await
                };
                let counts = counts.ok_or(KeyspaceCommandError::CountUnanswered)?;
                Ok((node, regions, counts))
            });
        join_all(asked).await.into_iter().collect()
    }

    async fn key_counts_of_peer(self, node: NodeId, regions: Vec<Region>) -> Option<KeyCounts> {
        let request = Request::Command(CommandRequest::Tally(regions));
        match self
            .core
            .query_peer(node, &request, self.core.timeout)
            .await
        {
            Some(Ok(Response::Tally(tally))) => Some(tally),
            _ => None,
        }
    }

    /// Returns the local key statistics, summed over `regions`.
    pub async fn local_key_counts(
        self,
        regions: &[Region],
        asker: Option<NodeId>,
    ) -> Result<KeyCounts, KeyspaceCommandError> {
        self.core.replica.write_acceptance().check_operational()?;
        let _pinned = self.fetch_acknowledged_writes(regions, asker).await?;
        let known = regions
            .iter()
            .filter(|region| self.core.replica.is_valid_region(**region));
        Ok(known.fold(KeyCounts::default(), |mut sum, region| {
            sum.add(&self.core.replica.key_counts(*region));
            sum
        }))
    }

    /// Returns the regions of a database, each with the node through which its coordinator is reached.
    pub(crate) fn node_for_each_region(
        self,
        scope: ScanScope,
        db: Db,
    ) -> Result<Vec<(Region, NodeId)>, KeyspaceCommandError> {
        let view = self.core.view.load();
        let source = |partition| {
            let node = view
                .coordinator(partition)
                .ok_or(KeyspaceCommandError::NoReplica)?;
            Ok((Region { db, partition }, view.next_hop(node)))
        };
        let partitions = view.ring.partitions().iter();
        partitions
            .filter(|at| is_in_scope(scope, &view, *at))
            .map(source)
            .collect()
    }
}

pub(crate) fn regions_by_node(sources: &RegionNodes) -> BTreeMap<NodeId, Vec<Region>> {
    let mut nodes = BTreeMap::<NodeId, Vec<Region>>::new();
    for (region, node) in sources {
        nodes.entry(*node).or_default().push(*region);
    }
    nodes
}
