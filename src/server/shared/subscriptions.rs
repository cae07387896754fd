//! Keeps the peers' copies of this node's [subscriber counts](redynamo_executor::pubsub::subscriber_counts) current.
//!
//! One task for each peer sends the updates, one at a time, so the changes of all clients during a round trip share the next one.
//! A client that waits takes a ticket, and an update covers all tickets taken before it was made.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::clients::pubsub::PubSub;
use redynamo_base::id::NodeId;
use redynamo_base::timeouts::replication::{
    RENEW_SUBSCRIBER_LEASES, SUBSCRIBER_PROMISE, UNAWAITED_SUBSCRIBER_UPDATE,
};
use redynamo_cluster::SHARES_CLIENTS;
use redynamo_executor::pubsub::publish::LocalSubscribers;
use redynamo_node::CurrentNode;
use redynamo_peer::{LeaseTerms, Request, Response, ServerRequest};

/// Sends this node's subscriber counts to its peers.
pub(crate) struct SubscriptionSharing {
    current: CurrentNode,
    pubsub: Arc<PubSub>,
    started: Instant,
    state: Mutex<State>,
    /// Notified when an attempt to update a peer ends.
    attempted: Notify,
    /// Notified of a change that no client waits for.
    changed: Notify,
}

#[derive(Default)]
struct State {
    last_ticket: u64,
    peers: BTreeMap<NodeId, PeerProgress>,
}

struct PeerProgress {
    /// Wakes the peer's task.
    bell: Arc<Notify>,
    /// The last ticket whose changes the peer has.
    confirmed: u64,
    /// The last ticket for which an attempt has ended.
    attempted: u64,
    /// Until then the peer may rely on counts that lack the later tickets' changes.
    promised_until: Instant,
    /// The ticket with which the peer last asked for the counts.
    asked: u64,
}

impl PeerProgress {
    /// Returns whether the peer waits for the counts, and so is tried even if it is considered down.
    fn has_asked(&self) -> bool {
        self.attempted < self.asked
    }
}

impl SubscriptionSharing {
    pub(super) fn new(current: &CurrentNode, pubsub: &Arc<PubSub>) -> Arc<Self> {
        Arc::new(SubscriptionSharing {
            current: current.clone(),
            pubsub: pubsub.clone(),
            started: Instant::now(),
            state: Mutex::default(),
            attempted: Notify::new(),
            changed: Notify::new(),
        })
    }

    /// Waits until no peer withholds the messages of the current subscriptions: each has the counts, or no lease.
    pub(crate) async fn share(self: &Arc<Self>) {
        self.await_updates(|_, progress, deadline| deadline.max(Some(progress.promised_until)))
            .await;
    }

    /// Waits until the live peers have the current counts, or have failed to answer.
    pub(crate) async fn share_with_live_peers(self: &Arc<Self>) {
        self.await_updates(|_, _, deadline| deadline).await;
    }

    /// Waits until a peer that is starting has the current counts, or has failed to answer.
    pub(super) async fn share_on_request(self: &Arc<Self>, asking: NodeId) {
        {
            let mut state = self.state.lock();
            let next_ticket = state.last_ticket + 1;
            self.progress_of(&mut state, asking).asked = next_ticket;
        }
        self.await_updates(|peer, _, deadline| deadline.filter(|_| peer == asking))
            .await;
    }

    /// Has the peers updated soon.
    pub(crate) fn note_change(&self) {
        self.changed.notify_one();
    }

    /// Renews the peers' leases, and sends the changes that no client waits for.
    pub(super) async fn keep_peers_updated(self: Arc<Self>) {
        loop {
            let changed = timeout(RENEW_SUBSCRIBER_LEASES, self.changed.notified()).await;
            self.take_ticket();
            if changed.is_ok() {
                sleep(UNAWAITED_SUBSCRIBER_UPDATE).await;
            }
        }
    }

    /// Has all peers updated, and waits for those that have not confirmed it. `waits_until` says how long; it is given the peer
    /// timeout while an attempt may still succeed.
    async fn await_updates(
        self: &Arc<Self>,
        waits_until: impl Fn(NodeId, &PeerProgress, Option<Instant>) -> Option<Instant>,
    ) {
        let ticket = self.take_ticket();
        let deadline = Instant::now() + self.current.get().options().peer_timeout;
        loop {
            let attempted = self.attempted.notified();
            let until = {
                let view = self.current.get().executor.view().load_full();
                let state = self.state.lock();
                let behind = state.peers.iter().filter(|(_, it)| it.confirmed < ticket);
                let ends = behind.filter_map(|(&peer, it)| {
                    let is_tried = it.attempted < ticket && (it.has_asked() || view.is_live(peer));
                    waits_until(peer, it, is_tried.then_some(deadline))
                });
                ends.max()
            };
            let Some(until) = until.filter(|until| Instant::now() < *until) else {
                return;
            };
            let _ = timeout_at(until, attempted).await;
        }
    }

    /// Wakes the tasks of all peers. Returns the ticket that their next updates cover.
    fn take_ticket(self: &Arc<Self>) -> u64 {
        let view = self.current.get().executor.view().load_full();
        let mut state = self.state.lock();
        state.last_ticket += 1;
        for &peer in view.nodes.keys().filter(|peer| **peer != view.me) {
            self.progress_of(&mut state, peer);
        }
        state.peers.values().for_each(|it| it.bell.notify_one());
        state.last_ticket
    }

    /// Returns the state of a peer, and starts its task if it has none.
    fn progress_of<'a>(
        self: &Arc<Self>,
        state: &'a mut State,
        peer: NodeId,
    ) -> &'a mut PeerProgress {
        state.peers.entry(peer).or_insert_with(|| {
            let bell = Arc::new(Notify::new());
            tokio::spawn(self.clone().update_while_member(peer, bell.clone()));
            PeerProgress {
                bell,
                confirmed: 0,
                attempted: 0,
                // The peer may have a lease from this node's previous run.
                promised_until: self.started + SUBSCRIBER_PROMISE,
                asked: 0,
            }
        })
    }

    async fn update_while_member(self: Arc<Self>, peer: NodeId, bell: Arc<Notify>) {
        let mut answered = None;
        loop {
            bell.notified().await;
            while !self.send_update(peer, &mut answered).await {}
            if !self.current.get().executor.view().load().is_member(peer) {
                self.pubsub.cluster_subscriber_counts().end_series(peer);
                self.state.lock().peers.remove(&peer);
                return self.attempted.notify_waiters();
            }
            self.attempted.notify_waiters();
        }
    }

    /// Sends the next update to a peer, unless it is down. Returns false if another must follow. `answered` is when the peer accepted
    /// the previous update, if it did.
    async fn send_update(&self, peer: NodeId, answered: &mut Option<Instant>) -> bool {
        let counts = self.pubsub.cluster_subscriber_counts();
        let (ticket, is_complete, call) = {
            let node = self.current.get();
            let (env, view) = (node.executor.env(), node.executor.view().load());
            // Hold the lock while the update is made. A client whose change it lacks then sees the promise that it makes.
            let mut state = self.state.lock();
            let ticket = state.last_ticket;
            let Some(progress) = state.peers.get_mut(&peer) else {
                return true;
            };
            if !view.is_live(peer) && !progress.has_asked() {
                counts.end_series(peer);
                (progress.attempted, *answered) = (ticket, None);
                return true;
            }
            let (update, is_complete) = counts.next_update(peer, || env.random());
            let leased_from = answered.take().filter(|_| is_complete);
            let request = if view.supports(peer, SHARES_CLIENTS) {
                if let Some(from) = leased_from {
                    progress.promised_until = from + SUBSCRIBER_PROMISE;
                }
                let terms = LeaseTerms {
                    is_complete,
                    renews: leased_from.is_some(),
                };
                ServerRequest::LeasedSubscribers { update, terms }
            } else {
                ServerRequest::Subscribers { update }
            };
            let call = env.call(peer, &Request::Server(request));
            let call = timeout(node.options().peer_timeout, call);
            (ticket, is_complete, call)
        };
        match call.await {
            Ok(Ok(Response::Number(0))) => {
                counts.end_series(peer);
                return false;
            }
            Ok(Ok(Response::Number(_))) => *answered = Some(Instant::now()),
            _ => {}
        }
        if answered.is_some() && !is_complete {
            return false;
        }
        if let Some(progress) = self.state.lock().peers.get_mut(&peer) {
            progress.attempted = ticket;
            if answered.is_some() {
                progress.confirmed = ticket;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::server_among;

    #[tokio::test(start_paused = true)]
    async fn a_subscription_waits_until_the_lease_of_an_unreachable_peer_has_ended() {
        let (began, server) = (Instant::now(), server_among(2, "").0);
        let sharing = server.shared.subscriptions();
        sharing.share_with_live_peers().await;
        assert_eq!(Instant::now(), began);
        for _ in 0..2 {
            sharing.share().await;
            assert_eq!(began.elapsed().as_secs(), SUBSCRIBER_PROMISE.as_secs());
        }
    }
}
