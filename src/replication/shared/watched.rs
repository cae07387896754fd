//! The coordinator's side of `WATCH`: begins [watches](redynamo_replica::Watches), copies them to the other owners, and keeps writes
//! that change nothing visible from ending them.
//!
//! Adding an existing member gives it a new dot, so that it survives a concurrent removal, and deliveries to a group write rows
//! of the stream. Redis sees no change in either, so the coordinator cancels such writes in the key's offset. The other owners do
//! not, so they count as changes if the coordinator fails.

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::Replicator;
use redynamo_base::id::{NodeId, Region};
use redynamo_base::kind::Kind;
use redynamo_base::timeouts::replication::WATCH_COPY;
use redynamo_commands::events::{has_changed_nothing, may_change_nothing};
use redynamo_commands::{Answer, Call};
use redynamo_model::intent::KeyId;
use redynamo_model::key_reader::kind_of_head;
use redynamo_model::{Draft, KeyTransition, View};
use redynamo_peer::{Request, Response, StepRequest, StepResponse};
use redynamo_replica::{RegionWatches, fingerprint};
use redynamo_resp::Reply;
use redynamo_ring::Token;

/// How often a watch is sent to an owner that declines it.
const MAX_COPY_TRIES: usize = 8;

/// Takes the fingerprints of watched keys.
pub(crate) struct KeyWatcher {
    core: Arc<Replicator>,
    pub(crate) in_use: Arc<WatchesInUse>,
}

/// The keys that this node's clients watch, one list for each `WATCH`. A list lives as long as its connection needs it.
#[derive(Default)]
pub(crate) struct WatchesInUse(Mutex<Vec<Weak<Vec<KeyId>>>>);

impl WatchesInUse {
    /// Counts `keys` as watched until the result is dropped.
    pub(crate) fn register_until_dropped(&self, keys: Vec<KeyId>) -> Arc<Vec<KeyId>> {
        let (keys, mut lists) = (Arc::new(keys), self.0.lock());
        if lists.len() == lists.capacity() {
            lists.retain(|list| list.strong_count() > 0);
            let room = lists.len();
            lists.reserve(room);
        }
        lists.push(Arc::downgrade(&keys));
        keys
    }

    pub(crate) fn keys(&self) -> Vec<KeyId> {
        let lists: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        lists.iter().flat_map(|list| list.iter().copied()).collect()
    }
}

impl KeyWatcher {
    pub(crate) fn new(core: &Arc<Replicator>) -> Arc<KeyWatcher> {
        Arc::new(KeyWatcher {
            core: core.clone(),
            in_use: Arc::default(),
        })
    }

    /// Returns the offset of the key with this head row; 0 if it is not watched.
    pub(crate) fn watch_digest_offset(&self, head_row: &Bytes) -> u128 {
        let watches = self.core.replica.watches();
        let key = KeyId::of_row(head_row).filter(|_| watches.any_active());
        key.and_then(|key| watches.digest_offset(key)).unwrap_or(0)
    }

    /// `.SEEN key`: watches a key that this node coordinates, and returns its fingerprint.
    pub(crate) fn watch_key(&self, call: &Call, view: &mut View) -> Answer {
        let (key, db, now) = (call.arg(1), view.db(), view.now());
        let cell = view.cell(key)?;
        if kind_of_head(&cell, now) == Some(Kind::Text) {
            return Ok(Reply::Bulk(fingerprint(&cell, now, 0)));
        }
        let fresh = 1 << 64 | u128::from(self.core.env.random());
        let id = KeyId(db, Token::of(key));
        let offset = self
            .core
            .replica
            .watches()
            .watch_and_get_digest_offset(id, &cell, now, fresh);
        self.remove_unused_watches_if_due();
        Ok(Reply::Bulk(fingerprint(&cell, now, offset)))
    }

    /// Copies a key's watch, if it has one, to its other owners, and waits a while for those that are well. A majority is not
    /// enough: after a failover, nobody could vouch for a write that only an owner without the watch has seen.
    pub(crate) async fn copy_watch_to_owners(&self, key: KeyId) {
        let (region, mut copies) = (key.region(self.core.replica.partitions()), Vec::new());
        if self.core.replica.watches().digest_offset(key).is_none() {
            return;
        }
        let view = self.core.view.load_full();
        for peer in view.live_joint_peers(region) {
            let (copying, ended) = oneshot::channel::<()>();
            let copy = send_watch(self.core.clone(), peer, key).map(move |()| drop(copying));
            self.core.env.spawn(Box::pin(copy));
            if view.active_demotion_reason(peer).is_none() {
                copies.push(ended);
            }
        }
        drop(view);
        let _ = timeout(WATCH_COPY.of(self.core.timeout), join_all(copies)).await;
    }

    /// Removes the watches that no client needs, once there are many. Asking all nodes now and then is cheaper than a message at
    /// the end of each transaction.
    pub(crate) fn remove_unused_watches_if_due(&self) {
        if !self.core.replica.watches().begin_sweep_if_due() {
            return;
        }
        let (core, own) = (self.core.clone(), self.in_use.clone());
        self.core.env.spawn(Box::pin(async move {
            let mut in_use = HashSet::new();
            let request = Request::Step(Box::new(StepRequest::WatchedKeys));
            for response in core.call_live_peers(&request).await {
                if let Response::Step(response) = response
                    && let StepResponse::WatchedKeys { keys } = *response
                {
                    in_use.extend(keys);
                }
            }
            in_use.extend(own.keys());
            core.replica.watches().end_sweep(&in_use);
        }));
    }

    /// Returns whether a command may rewrite a watched key without changing its visible value. If so, call
    /// [`KeyWatcher::hide_no_op_writes_from_watch`] afterwards, so that `WATCH` does not see the rewrite as a change.
    pub(crate) fn may_be_no_op_on_watched_key(&self, call: &Call, draft: &Draft) -> bool {
        let watches = self.core.replica.watches();
        let id = |key: &Bytes| KeyId(draft.db(), Token::of(key));
        let is_watched = |key: &Bytes| watches.digest_offset(id(key)).is_some();
        watches.any_active() && may_change_nothing(call.spec) && call.keys().any(is_watched)
    }

    /// Keeps writes without a visible effect from aborting a `WATCH`: for each watched key that was so rewritten since the
    /// draft's savepoint, records a correction that cancels the change of its digest. Also appends the corrections to `undo_log`,
    /// for rollback.
    pub(crate) fn hide_no_op_writes_from_watch(
        &self,
        call: &Call,
        draft: &Draft,
        undo_log: &mut Vec<(Bytes, u128)>,
    ) {
        let replica = &self.core.replica;
        let is_unchanged =
            |became: &KeyTransition| has_changed_nothing(call.spec, became, draft.now());
        let changes = draft.working_set().changes_since_savepoint();
        for became in changes.into_iter().filter(is_unchanged) {
            let hash = |row, cell| replica.row_hash(row, cell);
            let by = became.rows.iter().fold(0, |by, (row, before, after)| {
                by ^ hash(row, before) ^ hash(row, after)
            });
            replica.watches().xor_digest_offset(&became.head, by);
            undo_log.push((became.head, by));
        }
    }
}

async fn send_watch(core: Arc<Replicator>, peer: NodeId, key: KeyId) {
    let region = key.region(core.replica.partitions());
    for _ in 0..MAX_COPY_TRIES {
        let Some(watches) = core.replica.watches_in(region, Some(key)) else {
            return;
        };
        let request = Request::Step(Box::new(StepRequest::Watch { watches }));
        match core.call_peer(peer, &request).await {
            // The peer has applied writes that this node had not. Usually it has checked them by now.
            Some(Response::Step(it)) if matches!(*it, StepResponse::Declined) => {}
            _ => return,
        }
    }
}

/// Returns a peer's watches in `regions`; none if it does not respond.
pub(crate) async fn fetch_watches(
    core: &Replicator,
    peer: NodeId,
    regions: &[Region],
) -> Vec<RegionWatches> {
    let regions = regions.to_vec();
    let request = Request::Step(Box::new(StepRequest::Watches { regions }));
    let is_member = core.view.load().is_member(peer);
    if is_member
        && let Some(Response::Step(response)) = core.call_peer(peer, &request).await
        && let StepResponse::Watches { watches } = *response
    {
        return watches;
    }
    Vec::new()
}
