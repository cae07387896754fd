//! Which cluster a node belongs to, when its directory does not say so or others say otherwise.
//!
//! A node with an empty directory founds a cluster if it has no address to join, or if the first
//! address is its own and no other answers. That is a mistake if the node is a member that lost its
//! disk. The other members keep dialling its address, and name the member that they expect. A lone
//! node that is addressed by its own name from another cluster stops serving: if it holds no data,
//! it restarts and joins that cluster; otherwise it exits with advice. The same applies to a
//! founder that is later told to join another cluster.
//!
//! With `found-by-majority` silence is not enough: a majority of the list must say that they have no
//! cluster. Still only the first founds one, so two majorities cannot make two clusters.

use std::net::{ToSocketAddrs, UdpSocket};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

use super::keeper::OpenStore;
use super::meeting::Introduction;
use super::{StartError, end};
use crate::cluster::Membership;
use crate::config::Config;
use crate::node::Node;
use crate::storage::{Change, Durability, Space, Store, StoreError, format};

/// The key in [`Space::Node`] under which it stands where the other cluster was last seen.
const RIVAL_KEY: &[u8] = b"rival";

/// Another cluster that this node belongs to, as others say or as it was told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterClaim {
    /// A node of that cluster, `host:peer-port`.
    pub at: String,
    /// Which clusters, in words.
    pub clusters: String,
}

/// The first claim that another cluster made on this node. Clones share their state.
#[derive(Clone, Default)]
pub struct Claims(Arc<(OnceLock<ClusterClaim>, Notify)>);

impl Claims {
    /// Makes a claim.
    pub fn make(&self, claim: ClusterClaim) {
        if self.0.0.set(claim).is_ok() {
            self.0.1.notify_one();
        }
    }

    /// Resolves when one has been made.
    pub async fn made(&self) -> ClusterClaim {
        loop {
            if let Some(claim) = self.0.0.get() {
                return claim.clone();
            }
            self.0.1.notified().await;
        }
    }
}

/// Why a node does not go on.
#[derive(Debug)]
pub enum Halt {
    /// The node has failed.
    Failed(StartError),
    /// Its directory holds nothing, and it is to join another cluster: one of its configuration, or of this address.
    Restart(Option<String>),
}

impl From<StartError> for Halt {
    fn from(error: StartError) -> Halt {
        Halt::Failed(error)
    }
}

/// Stops a node that another cluster has claimed, and decides how it goes on. Writes end before the
/// check whether it holds data.
pub fn end_claimed(
    node: &Node,
    open: OpenStore,
    config: &Config,
    claim: ClusterClaim,
) -> Result<Halt, StartError> {
    let store = open.store.clone();
    end(node, open)?;
    Ok(judge(node, &*store, config, claim))
}

/// What becomes of a node that has ended since another cluster claims it.
fn judge(node: &Node, store: &dyn Store, config: &Config, claim: ClusterClaim) -> Halt {
    let replica = node.replica();
    let keys: u64 = replica
        .regions()
        .map(|region| replica.tally(region).keys)
        .sum();
    if keys == 0 {
        return give_way(config, claim);
    }
    // Or it would serve again until it is dialled.
    let rival = Change::put(Space::Node, RIVAL_KEY, claim.at.clone().into_bytes());
    if let Err(error) = store.write(vec![rival], Durability::Synced) {
        tracing::warn!("it could not be noted where the other cluster is: {error}");
    }
    Halt::Failed(two_truths(
        config,
        &claim,
        &format!("{keys} key{}", if keys == 1 { "" } else { "s" }),
    ))
}

/// Has a node to which no client has written join the cluster that claims it.
pub fn give_way(config: &Config, claim: ClusterClaim) -> Halt {
    tracing::warn!(
        "Nothing was written here: this node begins anew, and joins {} ({})",
        claim.at,
        claim.clusters
    );
    Halt::Restart(Some(claim.at).filter(|at| !config.join.contains(at)))
}

/// Where another cluster was that claimed this node.
pub fn rival(store: &dyn Store) -> Result<Option<String>, StoreError> {
    Ok(store
        .get(Space::Node, RIVAL_KEY)?
        .and_then(|raw| String::from_utf8(raw.to_vec()).ok()))
}

/// What to say of a node that has data and belongs to another cluster as well.
pub fn two_truths(
    config: &Config,
    ClusterClaim { at, clusters }: &ClusterClaim,
    held: &str,
) -> StartError {
    StartError(format!(
        "This node is in two clusters ({clusters}): it founded one of its own, in {dir}, which holds {held}, and belongs to that of \
         {at}. It does not serve both. To have it join that one, move {dir} away and start it with '--join {at}'; to keep what it \
         has, give it another 'cluster-name', and no 'join' that leads there",
        dir = config.dir.display()
    ))
}

/// Starts this program once more in the place of this process, with an empty directory. Returns only if that fails.
pub fn restart(config: &Config, join: Option<String>) -> StartError {
    if let Err(error) = format::start_over(&config.dir) {
        return StartError::because(error);
    }
    let mut arguments = std::env::args_os().skip(1).collect::<Vec<_>>();
    arguments.extend(
        join.into_iter()
            .flat_map(|join| ["--join".into(), join.into()]),
    );
    let program = std::env::current_exe();
    let error = program
        .map(|program| Command::new(program).args(arguments).exec())
        .unwrap_or_else(|error| error);
    StartError(format!(
        "This program could not be started anew: {error}; start it again"
    ))
}

/// What was fixed when the cluster was founded is not changed by a configuration.
pub fn note_fixed(config: &Config, membership: &Membership) {
    if membership.partitions.count() != config.partitions {
        let count = membership.partitions.count();
        tracing::info!(
            "partitions: the cluster was founded with {count}; {} is not used",
            config.partitions
        );
    }
    if membership.replicas != config.replicas {
        tracing::info!(
            "replicas: the cluster has {}; {} is not used",
            membership.replicas,
            config.replicas
        );
    }
}

/// The `join` list, as it resolves at the start.
pub struct Seeds {
    /// The addresses of other nodes.
    pub others: Vec<String>,
    /// Whether this node comes first, and so may found a cluster.
    pub is_first: bool,
}

impl Seeds {
    /// Finds this node in its `join` list.
    pub fn of(config: &Config) -> Seeds {
        let others = config.join.iter().filter(|it| !is_own(config, it));
        let others: Vec<String> = others.cloned().collect();
        Seeds {
            is_first: others.first() != config.join.first(),
            others,
        }
    }
}

/// Whether an address is that at which this node is met by others.
fn is_own(config: &Config, address: &str) -> bool {
    let announced = config
        .announce_ip
        .as_ref()
        .is_some_and(|host| *address == format!("{host}:{}", config.peer_port));
    let Ok(mut addresses) = address.to_socket_addrs() else {
        return announced;
    };
    let listens = |host: &str, at: std::net::IpAddr| match host {
        // Only addresses of this machine can be bound.
        "0.0.0.0" | "::" => UdpSocket::bind((at, 0)).is_ok(),
        host => (host, 0)
            .to_socket_addrs()
            .is_ok_and(|mut own| own.any(|own| own.ip() == at)),
    };
    announced
        || addresses.any(|at| {
            at.port() == config.peer_port
                && config
                    .peer_bind
                    .iter()
                    .any(|bind| listens(&bind.host, at.ip()))
        })
}

impl Introduction {
    /// Whether a node that is by itself was claimed; never resolves for one that has others.
    pub async fn claimed(&self, current: &crate::node::CurrentNode) -> ClusterClaim {
        loop {
            let claim = self.claims.made().await;
            if current.get().coordinator.view.load().is_alone() {
                return claim;
            }
            tracing::warn!(
                "Two clusters know this node, and both have others: {}, at {}",
                claim.clusters,
                claim.at
            );
            std::future::pending::<()>().await;
        }
    }
}
