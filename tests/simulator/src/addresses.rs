//! Simulates nodes that restart at new addresses, including those of other nodes.
//!
//! With [`Faults::moves`](super::config::Faults::moves), a message reaches the node that its sender actually connected to, which
//! may not be the intended one. Admission, identity checks and address discovery run production code; only sockets and secrets
//! are omitted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::env::SimEnv;
use super::nemesis::Source;
use super::net::Net;
use super::plant::Plant;
use super::world::{Crash, World};
use redynamo_base::id::NodeId;
use redynamo_cluster::Membership;
use redynamo_node::{AdmitOutcome, Node};
use redynamo_peer::env::Env;
use redynamo_peer::handshake::check_sender;

/// The host name shared by all simulated nodes, which differ only by port.
pub(super) const HOST: &str = "sim";

/// The number of spare addresses that no machine uses.
const VACANT: usize = 2;

const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const DIAL_PAUSE: Duration = Duration::from_millis(50);
const SEARCH_PAUSE: Duration = Duration::from_secs(1);

/// The machines' addresses and the connections between them.
#[derive(Default)]
pub(super) struct Addresses {
    /// The current port of each machine whose address has changed, by machine index.
    ports: BTreeMap<usize, u16>,
    /// The seed addresses in every node's `join` setting.
    join: Vec<String>,
    /// For each dialling node: a map from the intended peer to the node that it actually connected to.
    links: BTreeMap<NodeId, BTreeMap<NodeId, NodeId>>,
}

fn first_port(at: usize) -> u16 {
    2 + at as u16
}

impl Addresses {
    /// Returns a machine's port. The first incarnation uses the initial port, which the founding members know.
    pub(crate) fn port(&self, at: usize, incarnation: u64) -> u16 {
        let moved = self.ports.get(&at).filter(|_| incarnation > 1);
        moved.copied().unwrap_or(first_port(at))
    }

    /// Returns the node that actually receives messages from `from` to `to`; `None` without a link.
    pub(crate) fn route(&self, from: NodeId, to: NodeId) -> Option<NodeId> {
        self.links
            .get(&from)
            .map_or(Some(to), |links| links.get(&to).copied())
    }

    /// Closes the links to a stopped node.
    pub(crate) fn close_links_to(&mut self, id: NodeId) {
        for links in self.links.values_mut() {
            links.retain(|_, end| *end != id);
        }
    }
}

impl World {
    /// Swaps the addresses of two stopped machines. An index of [`World::len`] or more denotes a spare address.
    pub fn swap_addresses(&self, one: usize, other: usize) {
        let mut addresses = self.net.addresses.lock();
        let ports = [other, one].map(|at| addresses.port(at, u64::MAX));
        addresses.ports.extend([one, other].into_iter().zip(ports));
    }

    /// Sets the `join` list of all nodes to the present addresses of these machines.
    pub fn set_join_list(&self, machines: impl IntoIterator<Item = usize>) {
        let mut addresses = self.net.addresses.lock();
        let address = |at| format!("{HOST}:{}", addresses.port(at, u64::MAX));
        addresses.join = machines.into_iter().map(address).collect();
    }
}

impl Source {
    /// Repeatedly stops some or all nodes and restarts them one by one at swapped or spare addresses.
    pub(super) async fn moves(mut self) {
        let vacant = self.world.len()..self.world.len() + VACANT;
        self.world.set_join_list(0..vacant.end);
        loop {
            self.pause(500, 4_000).await;
            let mut moving = self.world.members();
            self.rng.shuffle(&mut moving);
            moving.truncate([2, 2, 3, usize::MAX][self.rng.below(4) as usize]);
            let unused = vacant
                .clone()
                .take(self.rng.below(VACANT as u64 + 1) as usize);
            let mut places: Vec<usize> = moving.iter().copied().chain(unused).collect();
            self.rng.shuffle(&mut places);
            if self.acts() {
                moving
                    .iter()
                    .for_each(|at| self.world.crash(*at, Crash::Kill));
                for pair in places.windows(2) {
                    self.world.swap_addresses(pair[0], pair[1]);
                }
                self.world.count("addresses change hands");
            }
            for at in moving {
                self.pause(10, 1_000).await;
                self.world.start(at);
            }
        }
    }
}

/// Opens the peer connections of one incarnation of a node.
#[derive(Clone)]
pub(super) struct Dialler {
    net: Arc<Net>,
    node: Arc<Node>,
    env: Arc<SimEnv>,
    plant: Option<Plant>,
}

impl Dialler {
    /// Starts dialling. Afterwards `node` reaches only the peers that it has connected to.
    pub(crate) fn start(world: &World, node: &Arc<Node>, env: &Arc<SimEnv>) {
        world
            .net
            .addresses
            .lock()
            .links
            .insert(node.me, BTreeMap::new());
        let dialler = Dialler {
            net: world.net.clone(),
            node: node.clone(),
            env: env.clone(),
            plant: world.plant(),
        };
        env.spawn(Box::pin(dialler.clone().keep_links()));
        env.spawn(Box::pin(dialler.keep_searching()));
    }

    async fn keep_links(self) {
        let mut known = BTreeSet::from([self.node.me]);
        loop {
            for id in self.node.executor.view().load_full().nodes.keys() {
                if known.insert(*id) {
                    self.env.spawn(Box::pin(self.clone().keep_link(*id)));
                }
            }
            sleep(DIAL_PAUSE).await;
        }
    }

    async fn keep_link(self, id: NodeId) {
        let address = || {
            Some(
                self.node
                    .executor
                    .view()
                    .load()
                    .nodes
                    .get(&id)?
                    .member
                    .peer_addr(),
            )
        };
        while let Some(address) = address() {
            let is_linked = self.net.addresses.lock().route(self.node.me, id).is_some();
            if !is_linked && self.link(id, &address).await.is_none() {
                self.node.gossip.note_connect_failed(id);
            }
            sleep(DIAL_PAUSE).await;
        }
    }

    async fn link(&self, id: NodeId, address: &str) -> Option<()> {
        let (acceptor, membership) = self.dial(address).await?;
        let lies = self.plant == Some(Plant::AddressTakenForMember);
        let sender = if lies { id } else { acceptor };
        check_sender(&membership, sender, id).ok()?;
        self.net
            .addresses
            .lock()
            .links
            .get_mut(&self.node.me)?
            .insert(id, acceptor);
        self.node.gossip.note_link_up(id);
        self.env.spawn(Box::pin(self.node.gossip.clone().ping(id)));
        Some(())
    }

    async fn keep_searching(self) {
        loop {
            sleep(SEARCH_PAUSE).await;
            let join = self.net.addresses.lock().join.clone();
            let addresses = self.node.members.rediscovery_addresses(&join);
            join_all(addresses.iter().map(|address| self.dial(address))).await;
        }
    }

    /// Performs a handshake. Returns the id and the membership of the accepting node.
    async fn dial(&self, address: &str) -> Option<(NodeId, Membership)> {
        let me = self.node.me;
        let (acceptor, env) = self.net.listener(me, address)?;
        let (answer, answered) = oneshot::channel();
        let (members, member) = (acceptor.members.clone(), self.node.own_member()?);
        env.spawn(Box::pin(async move {
            // Ignore a failed send: the dialling node may have timed out and dropped the receiver.
            let _ = answer.send(members.admit(member, false).await);
        }));
        let reception = timeout(DIAL_TIMEOUT, answered).await.ok()?.ok()?.ok()?;
        // The accepting node may have stopped or become unreachable meanwhile.
        self.net
            .listener(me, address)
            .filter(|(node, _)| Arc::ptr_eq(node, &acceptor))?;
        let membership = acceptor.membership();
        let former = match reception {
            AdmitOutcome::New => None,
            AdmitOutcome::Known(former) => Some(former),
            AdmitOutcome::Dismissed(why) => {
                // Simulated nodes never share an id, so rejecting a current member is a bug.
                if membership.current_members().any(|member| member.id == me) {
                    self.net
                        .oracle
                        .lock()
                        .violate(format!("member {me} is dismissed: {why}"));
                }
                self.node.members.end_own_membership(&why);
                return None;
            }
        };
        self.node.members.merge_from_handshake(&membership, former);
        Some((acceptor.me, membership))
    }
}
