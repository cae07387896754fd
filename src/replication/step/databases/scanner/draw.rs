//! Draws random keys of a database: first a coordinator by its count of keys, and there a key.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join_all;

use super::KeyScanner;
use crate::step::databases::sweep_error::KeyspaceCommandError;
use crate::step::two_phase::listing_cache::{MAX_DRAWN_KEYS, RegionNodes};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::rng::Rng;
use redynamo_base::timeouts::replication::SCAN_PAGE;
use redynamo_cluster::DRAWS_KEYS;
use redynamo_peer::env::blocking;
use redynamo_peer::{CommandRequest, Request, Response};

impl KeyScanner<'_> {
    /// Draws `count` keys, each from all that exist. A draw gives `None` if there are no keys, or if its node fails to find one.
    pub(crate) async fn draw_keys(
        self,
        sources: &RegionNodes,
        count: usize,
    ) -> Result<Vec<Option<Bytes>>, KeyspaceCommandError> {
        let nodes = self.fetch_key_counts_by_node(sources).await?;
        let weights = Vec::from_iter(nodes.iter().map(|(.., counts)| counts.keys).enumerate());
        let (mut rng, mut shares) = (Rng::new(self.core.env.random()), BTreeMap::new());
        for (at, _) in (0..count).filter_map(|_| rng.pick_by_weight(&weights)) {
            *shares.entry(at).or_insert(0) += 1;
        }
        let asked = shares.into_iter().map(|(at, count)| {
            let (node, regions, _) = &nodes[at];
            self.draw_keys_at(*node, regions, count)
        });
        let drawn = join_all(Vec::from_iter(asked)).await;
        let mut keys = Vec::from_iter(drawn.into_iter().flatten().flatten().map(Some));
        keys.resize(count, None);
        rng.shuffle(&mut keys);
        Ok(keys)
    }

    async fn draw_keys_at(
        self,
        node: NodeId,
        regions: &[Region],
        count: u32,
    ) -> Option<Vec<Bytes>> {
        if node == self.core.view.load().me {
            return self.draw_local_keys(regions, count).await.ok();
        }
        if !self.core.view.load().supports(node, DRAWS_KEYS) {
            return None;
        }
        let regions = regions.to_vec();
        let request = Request::Command(CommandRequest::DrawKeys { regions, count });
        let limit = SCAN_PAGE.of(self.core.timeout);
        match self.core.query_peer(node, &request, limit).await? {
            Ok(Response::Keys { keys, .. }) => Some(keys.into_iter().map(|it| it.1).collect()),
            _ => None,
        }
    }

    /// Draws up to `count` keys from the local replica, which has caught up when it counted them.
    pub async fn draw_local_keys(
        self,
        regions: &[Region],
        count: u32,
    ) -> Result<Vec<Bytes>, KeyspaceCommandError> {
        // Draws read the store directly, so wait until it has every acknowledged write.
        self.core.await_pending_writes_stored().await?;
        let (replica, env) = (self.core.replica.clone(), &*self.core.env);
        let valid = regions.iter().filter(|it| replica.is_valid_region(**it));
        let weights = Vec::from_iter(valid.map(|it| (*it, replica.key_counts(*it).keys)));
        let (mut rng, now) = (Rng::new(env.random()), env.now_ms());
        let draw = move || {
            let mut keys = Vec::new();
            for _ in 0..MAX_DRAWN_KEYS.min(count as usize) {
                if let Some(region) = rng.pick_by_weight(&weights) {
                    keys.extend(replica.reader().draw_key(region, None, &mut rng, now)?);
                }
            }
            Ok(keys)
        };
        blocking(env, draw)
            .await
            .ok_or(KeyspaceCommandError::Stopping)?
    }
}
