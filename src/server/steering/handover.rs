//! Graceful shutdown. The node delivers its hints to their owners. Clients that asked for notices
//! (`CLIENT MAINT_NOTIFICATIONS`) learn where to reconnect, and the node keeps serving until
//! they have left or most of `shutdown-timeout` has passed, so a restart costs them nothing. Other
//! cluster clients get a `MOVED` from any node with their next command, and a short time to follow
//! it.
//!
//! A shutdown does not wait for blocked clients or subscribers to move, because such connections do not. Its last step is to
//! answer every command that has started, so that a client can safely repeat a command that got no reply.
//!
//! Notifications use a timestamp as their sequence number, because redis-py ignores a number that it has received from another
//! node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::future::{BoxFuture, join};
use tokio::task::spawn_blocking;
use tokio::time::{Duration, timeout};

use crate::clients::{Client, ClientState, Clients};
use crate::observe::system::now_ms;
use redynamo_base::timeouts::server::{LAST_REPLIES_TIMEOUT, REDIRECT_GRACE, handover_timeout};
use redynamo_cluster::Member;
use redynamo_commands::Session;
use redynamo_commands::core::session::{ClientMode, Notices};
use redynamo_config::Settings;
use redynamo_node::{CurrentNode, Node};
use redynamo_resp::Reply;

/// Moves clients to other nodes before a shutdown.
pub struct Handover {
    current: CurrentNode,
    settings: Arc<Settings>,
    clients: Arc<Clients>,
    /// The sequence number of the last `MOVING` notification. Clients ignore a number that they have already seen, so it is a
    /// timestamp, which does not repeat after a restart.
    last_notice: AtomicU64,
    /// Whether the shutdown skips handing clients and coordination over to peers, as `SHUTDOWN NOW` requests.
    hurried: AtomicBool,
}

impl Handover {
    pub(crate) fn new(
        current: &CurrentNode,
        settings: &Arc<Settings>,
        clients: &Arc<Clients>,
    ) -> Self {
        Self {
            current: current.clone(),
            settings: settings.clone(),
            clients: clients.clone(),
            last_notice: AtomicU64::new(0),
            hurried: AtomicBool::new(false),
        }
    }

    /// Makes the shutdown skip the handover to other nodes, so that it waits for neither clients nor peers.
    pub(crate) fn skip(&self) {
        self.hurried.store(true, Ordering::Relaxed);
    }

    /// Builds a client's `MOVING` notification: a sequence number, the seconds until shutdown, and another node's address.
    pub(crate) fn notice(&self, session: &Session) -> Option<Reply> {
        let address = self.successor(session)?;
        let address = match session.notices {
            Notices::Address => Reply::Bulk(address.into()),
            Notices::Bare | Notices::Off => Reply::Nil,
        };
        let seconds =
            Reply::Int(handover_timeout(self.settings.config().shutdown_timeout).as_secs() as i64);
        let number = Reply::Int(self.last_notice.load(Ordering::Relaxed) as i64);
        let name = Reply::bulk_static("MOVING");
        Some(Reply::Push(vec![name, number, seconds, address]))
    }

    /// Hands the node's work over to other nodes, and answers the commands that have started. `SHUTDOWN NOW` skips both.
    pub fn hand_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.pass_on_and_answer())
    }

    async fn pass_on_and_answer(&self) {
        if self.hurried.load(Ordering::Relaxed) {
            return;
        }
        let node = self.current.get();
        let time_limit = handover_timeout(self.settings.config().shutdown_timeout);
        if !time_limit.is_zero() {
            self.pass_on_work(&node, time_limit).await;
        }
        self.clients.stop();
        // A Redis replica receives changes until the end, and a paused client's command has not started.
        let is_answered = |client: &Arc<Client>| {
            client.paused.load(Ordering::Relaxed)
                || client.state.lock().session.follower.command.is_some()
        };
        let are_answered = || self.clients.all().iter().all(is_answered);
        // The time limit uses a blocking thread, as a script may block Tokio's timers. Dropping the sender ends that thread.
        let (_waiting, ended) = std::sync::mpsc::channel::<()>();
        tokio::select! {
            biased;
            () = node.wait_until(self.clients.changes(), are_answered) => {}
            _ = spawn_blocking(move || ended.recv_timeout(LAST_REPLIES_TIMEOUT)) => {
                tracing::warn!("Some commands are still running at the shutdown: their clients get no reply");
            }
        }
    }

    /// Hands coordination and clients over to other nodes, and delivers hints to their owners.
    async fn pass_on_work(&self, node: &Arc<Node>, time_limit: Duration) {
        let moving = timeout(time_limit, self.move_clients(node));
        let delivering = timeout(time_limit, node.handoff.drain_hints_and_count_remaining());
        let (gone, left) = join(moving, delivering).await;
        if gone.is_err() {
            tracing::info!(
                "Some clients are still connected after being asked to move to another node"
            );
        }
        match left {
            Ok(0) => {}
            Ok(left) => tracing::warn!(
                "{left} hints for unreachable owners remain on this node: start it again to deliver them"
            ),
            Err(_) => tracing::warn!(
                "Not all hints could be delivered in time for the shutdown: start this node again to deliver the rest"
            ),
        }
    }

    /// Asks clients to move to other nodes, if any are available, and waits until they have left.
    async fn move_clients(&self, node: &Arc<Node>) {
        if [false, true].into_iter().all(|tls| {
            self.successor(&Session {
                tls,
                ..Session::default()
            })
            .is_none()
        }) {
            return;
        }
        node.resign_as_coordinator().await;
        self.last_notice.store(now_ms(), Ordering::Relaxed);
        // Notify repeatedly, because some clients reconnect to this node before they process the notification.
        let notified = node.wait_until(self.clients.changes(), || {
            let clients = self.clients.all();
            clients.iter().filter(|client| self.notify(client)).count() == 0
        });
        let redirected = timeout(REDIRECT_GRACE, self.await_redirected(node));
        let ((), _) = join(notified, redirected).await;
        node.drain_forwarded_commands().await;
    }

    /// Waits until the cluster-mode clients without maintenance notifications have disconnected.
    async fn await_redirected(&self, node: &Node) {
        let is_expected = |client: &Arc<Client>| {
            let state = client.state.lock();
            state.session.mode == ClientMode::Cluster
                && state.session.notices == Notices::Off
                && may_move(&state)
        };
        let have_left = || !self.clients.all().iter().any(is_expected);
        node.wait_until(self.clients.changes(), have_left).await;
    }

    /// Asks a client with maintenance notifications enabled to move to another node. Returns whether it is expected to leave.
    fn notify(&self, client: &Client) -> bool {
        let state = client.state.lock();
        let goes = match state.session.mode {
            ClientMode::Standalone => self.successor(&state.session).is_some(),
            // Do not wait for redis-py to leave: it reads only after sending a command, so an idle connection never sees the
            // notification.
            ClientMode::Cluster => self.answers_for_no_slot() && !is_redis_py(&state.session),
        };
        if state.session.notices == Notices::Off || !goes {
            return false;
        }
        client.ask_to_move();
        may_move(&state)
    }

    /// Returns whether all slots are assigned to other nodes.
    fn answers_for_no_slot(&self) -> bool {
        let view = self.current.get().executor.view().load_full();
        !view.slots.ranges.is_empty() && view.slots.ranges.iter().all(|range| range.node != view.me)
    }

    /// `host:port` of the node to which a client should move, if any. Clients are spread over the
    /// nodes.
    fn successor(&self, client: &Session) -> Option<String> {
        let view = self.current.get().executor.view().load_full();
        let own = &view.nodes.get(&view.me)?.member;
        let port = own
            .with_tls_or_plaintext_port(client.tls)
            .map(|own| own.port);
        let others = view.nodes.values().filter_map(|standing| {
            let member = standing.member.with_tls_or_plaintext_port(client.tls)?;
            // Send redis-py only to a node with the same port as this one. It ignores the port in the notification, so on a
            // single machine it would reconnect to this node.
            let finds = Some(member.port) == port || !is_redis_py(client);
            address_for(client, &member)
                .filter(|_| member.id != view.me && standing.live && standing.health.ready && finds)
        });
        let others: Vec<_> = others.collect();
        others
            .get((client.id % others.len().max(1) as u64) as usize)
            .cloned()
    }
}

/// Returns whether a client can be expected to move to another node before this one shuts down. Subscribers, monitors and blocked
/// clients cannot: they stay connected until the end.
fn may_move(state: &ClientState) -> bool {
    !state.session.receives_pushes() && state.unblock.is_none()
}

/// Formats `host:port` for the client's library, or returns `None` if it cannot parse the address. For IPv6, some libraries need
/// brackets (go-redis), some need none, and some end the host at the first colon.
fn address_for(client: &Session, member: &Member) -> Option<String> {
    let Member { host, port, .. } = member;
    let is_ipv6 = host.contains(':');
    if is_ipv6 && is_redis_py(client) {
        Some(format!("{host}:{port}"))
    } else if is_ipv6 && (client.is_by("node-redis") || client.is_by("Lettuce")) {
        None
    } else {
        (!host.is_empty()).then(|| member.client_addr())
    }
}

fn is_redis_py(client: &Session) -> bool {
    client.is_by("redis-py")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::server_among;

    #[test]
    fn redirect_addresses_use_the_ipv6_notation_of_the_client_library_or_are_omitted() {
        let server = server_among(1, "").0;
        let node = server.node();
        let mut member = node.membership().members.get(&node.me).unwrap().clone();
        let mut notified = |host: &str, library: &'static str| {
            member.host = host.to_owned();
            address_for(
                &Session {
                    lib_name: library.into(),
                    ..Session::default()
                },
                &member,
            )
        };
        for library in [
            "redis-py",
            "node-redis",
            "Lettuce",
            "go-redis(,go1.25.1)",
            "",
        ] {
            assert_eq!(
                notified("10.0.0.1", library).as_deref(),
                Some("10.0.0.1:6379"),
                "{library}"
            );
            assert_eq!(notified("", library), None);
        }
        assert_eq!(
            notified("::1", "redis-py(kombu_v5.6)").as_deref(),
            Some("::1:6379")
        );
        assert_eq!(
            notified("::1", "go-redis(,go1.25.1)").as_deref(),
            Some("[::1]:6379")
        );
        assert_eq!(
            (notified("::1", "node-redis"), notified("::1", "Lettuce")),
            (None, None)
        );
    }
}
