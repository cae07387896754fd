//! Long polling between nodes for changed keys, for client-side caching: sends polls and answers them. Changes are polled rather
//! than pushed, so that the polling node can tell by itself when it may have missed one.

use std::collections::btree_map::Entry;
use std::sync::Arc;

use tokio::time::{sleep, timeout};

use super::key_log::ChangedKeyLog;
use super::{ClientCacheTracker, State};
use redynamo_base::id::NodeId;
use redynamo_base::timeouts::replication::{FIRST_POLLS, LONG_POLL, TRACKING_PAUSE};
use redynamo_peer::{ClientRequest, KeyLogPage, Request, Response};

impl ClientCacheTracker {
    /// Waits until each live peer has been polled once for changed keys, since a peer's first poll invalidates all cached keys.
    /// Call it after registering a tracking client.
    pub async fn await_all_peers_polled(self: &Arc<Self>) {
        self.ensure_running_if_needed(&mut self.state.lock());
        let is_connected = || self.state.lock().polled.values().all(|ended| *ended);
        loop {
            let connected = self.connected.notified();
            // Wait until each peer has been polled once for changed keys. A timeout is needed because the polls never finish if
            // this `Node` was replaced after a store failure.
            let limit = FIRST_POLLS.of(self.timeout);
            if is_connected() || timeout(limit, connected).await.is_err() {
                return;
            }
        }
    }

    /// Answers a peer's long poll for changed keys, starting at `log_position`. If there are none, waits for one for up to a
    /// quarter of the peer timeout.
    pub async fn answer_changed_keys_poll(self: Arc<Self>, log_position: Option<u64>) -> Response {
        let logged = self.logged.notified();
        let mut page = self.key_log_page(log_position);
        if log_position == Some(page.next) {
            let _ = timeout(LONG_POLL.of(self.timeout), logged).await;
            page = self.key_log_page(log_position);
        }
        Response::KeyLog(page)
    }

    fn key_log_page(self: &Arc<Self>, log_position: Option<u64>) -> KeyLogPage {
        let mut state = self.state.lock();
        let routing = state.routing.digest;
        let log = state
            .log
            .get_or_insert_with(|| ChangedKeyLog::new(self.env.random()));
        let page = log.read_page(log_position, routing);
        if !state.is_active {
            self.ensure_running_if_needed(&mut state);
        }
        page
    }

    pub(super) fn poll_new_peers(self: &Arc<Self>, state: &mut State) {
        for &peer in &state.routing.peers {
            if let Entry::Vacant(new) = state.polled.entry(peer) {
                new.insert(false);
                self.env
                    .spawn(Box::pin(self.clone().poll_changed_keys(peer)));
            }
        }
    }

    async fn poll_changed_keys(self: Arc<Self>, peer: NodeId) {
        let mut from = None;
        loop {
            let request = Request::Client(ClientRequest::KeyLog(from));
            let page = match timeout(self.timeout, self.env.call(peer, &request)).await {
                Ok(Ok(Response::KeyLog(page))) => Some(page),
                _ => None,
            };
            let page = page.filter(|it| it.routing == self.state.lock().routing.digest);
            from = page.as_ref().map(|it| it.next);
            let table = self.table();
            match page.and_then(|it| it.changes) {
                Some(changes) => changes.iter().for_each(|it| table.invalidate(it)),
                None => table.invalidate_all(),
            }
            if !self.finish_poll_and_check_repeat(peer) {
                return;
            }
            if from.is_none() {
                sleep(TRACKING_PAUSE).await;
            }
        }
    }

    /// Records that a poll for changed keys has ended. Returns whether to poll the peer again.
    fn finish_poll_and_check_repeat(&self, peer: NodeId) -> bool {
        let mut state = self.state.lock();
        let goes_on = state.table.has_clients() && state.routing.peers.contains(&peer);
        let had_ended = if goes_on {
            state.polled.insert(peer, true)
        } else {
            state.polled.remove(&peer)
        };
        if had_ended == Some(false) {
            self.connected.notify_waiters();
        }
        goes_on
    }
}
