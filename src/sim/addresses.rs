//! Addresses that change hands.
//!
//! In a run with [`Faults::moves`](super::config::Faults::moves), a message reaches the node that its sender has linked to, which need not be
//! the one that it meant. Nodes dial the addresses that they know. The product's code admits the dialler, checks who has
//! answered, and says where to search; only sockets and secrets are left out.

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
use crate::base::id::NodeId;
use crate::cluster::Membership;
use crate::env::Env;
use crate::node::{Node, Reception};
use crate::peer::handshake::check_sender;

/// The host of all nodes: their ports tell them apart.
pub(super) const HOST: &str = "sim";

/// How many more addresses than machines there are.
const VACANT: usize = 2;

const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const DIAL_PAUSE: Duration = Duration::from_millis(50);
const SEARCH_PAUSE: Duration = Duration::from_secs(1);

/// Where machines are, and where their links lead.
#[derive(Default)]
pub(super) struct Addresses {
    /// The ports that differ from [`first_port`], by machine.
    ports: BTreeMap<usize, u16>,
    /// The `join` list of all nodes.
    join: Vec<String>,
    /// For each node that dials: the member that a link is meant for, and the node at its other end.
    links: BTreeMap<NodeId, BTreeMap<NodeId, NodeId>>,
}

fn first_port(at: usize) -> u16 {
    2 + at as u16
}

impl Addresses {
    /// A machine's port. Its first life has the first port, which is what founders know of each other.
    pub fn port(&self, at: usize, incarnation: u64) -> u16 {
        let moved = self.ports.get(&at).filter(|_| incarnation > 1);
        moved.copied().unwrap_or(first_port(at))
    }

    /// The node that receives what `from` sends to `to`; none without a link.
    pub fn route(&self, from: NodeId, to: NodeId) -> Option<NodeId> {
        self.links
            .get(&from)
            .map_or(Some(to), |links| links.get(&to).copied())
    }

    /// Closes the links to a node that has ended.
    pub fn close_links_to(&mut self, id: NodeId) {
        for links in self.links.values_mut() {
            links.retain(|_, end| *end != id);
        }
    }
}

impl World {
    /// Swaps the addresses of two machines that are down. A number from [`World::len`] on stands for a vacant address.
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
    /// Some or all nodes end, and return one by one, at each other's addresses or at vacant ones.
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

/// Makes the links of one life of a node.
#[derive(Clone)]
pub(super) struct Dialler {
    net: Arc<Net>,
    node: Arc<Node>,
    env: Arc<SimEnv>,
    plant: Option<Plant>,
}

impl Dialler {
    /// From now on `node` reaches only the peers that it has dialled.
    pub fn start(world: &World, node: &Arc<Node>, env: &Arc<SimEnv>) {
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
            for id in self.node.coordinator.view.load_full().nodes.keys() {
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
                    .coordinator
                    .view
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
                self.node.gossip.lost(id);
            }
            sleep(DIAL_PAUSE).await;
        }
    }

    async fn link(&self, id: NodeId, address: &str) -> Option<()> {
        let (acceptor, membership) = self.dial(address).await?;
        let lies = self.plant == Some(Plant::AddressTakenForMember);
        let sender = if lies { id } else { acceptor };
        check_sender(&membership, Some(sender), id).ok()?;
        self.net
            .addresses
            .lock()
            .links
            .get_mut(&self.node.me)?
            .insert(id, acceptor);
        self.node.gossip.met(id);
        self.env.spawn(Box::pin(self.node.gossip.clone().ping(id)));
        Some(())
    }

    async fn keep_searching(self) {
        loop {
            sleep(SEARCH_PAUSE).await;
            let join = self.net.addresses.lock().join.clone();
            let addresses = self.node.members.addresses_to_search(&join);
            join_all(addresses.iter().map(|address| self.dial(address))).await;
        }
    }

    /// A handshake. Returns the node that has welcomed this one, and the members that it knows.
    async fn dial(&self, address: &str) -> Option<(NodeId, Membership)> {
        let me = self.node.me;
        let (acceptor, env) = self.net.listener(me, address)?;
        let (answer, answered) = oneshot::channel();
        let (members, member) = (acceptor.members.clone(), self.node.member()?);
        env.spawn(Box::pin(async move {
            // The dialler may have given up.
            let _ = answer.send(members.admit(member, false).await);
        }));
        let reception = timeout(DIAL_TIMEOUT, answered).await.ok()?.ok()?.ok()?;
        // The acceptor may have ended, or been cut off, meanwhile.
        self.net
            .listener(me, address)
            .filter(|(node, _)| Arc::ptr_eq(node, &acceptor))?;
        let membership = acceptor.membership();
        let former = match reception {
            Reception::New => None,
            Reception::Known(former) => Some(former),
            Reception::Dismissed(why) => {
                // No simulated node has a twin.
                if membership.present().any(|member| member.id == me) {
                    self.net
                        .oracle
                        .lock()
                        .violate(format!("member {me} is dismissed: {why}"));
                }
                self.node.members.dismiss(&why);
                return None;
            }
        };
        self.node.members.welcomed(&membership, former);
        Some((acceptor.me, membership))
    }
}
