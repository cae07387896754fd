//! Decides whether a node creates or joins a cluster, and resolves conflicts between two clusters.
//!
//! A node with an empty directory founds a cluster if it has no address to join, or if the first
//! address is its own and no other answers. That is a mistake if the node is a member that lost its
//! disk. The other members keep dialling its address, and name the member that they expect. A lone
//! node that is addressed by its own name from another cluster stops serving: if it holds no data,
//! it restarts and joins that cluster; otherwise it exits with advice. The same applies to a
//! founder that is later configured to join another cluster.
//!
//! With `found-by-majority`, a majority of the `join` list must explicitly report having no cluster. Only the first node of the
//! list may create one, so two majorities cannot create two clusters.

use std::net::{ToSocketAddrs, UdpSocket};
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::keeper::OpenStore;
use super::{StartError, shut_down};
use redynamo_cluster::Membership;
use redynamo_config::Config;
use redynamo_network::meeting::ClusterClaim;
use redynamo_node::Node;
use redynamo_storage::{Change, Durability, Space, Store, StoreError, format};

/// The key in [`Space::Node`] for the address of another cluster that claims this node as a member.
const RIVAL_KEY: &[u8] = b"rival";

/// Why a node stopped without a shutdown request.
#[derive(Debug)]
pub(crate) enum Halt {
    Failed(StartError),
    /// The node holds no data and restarts to join another cluster, through this address or its `join` setting.
    Restart(Option<String>),
}

impl From<StartError> for Halt {
    fn from(error: StartError) -> Halt {
        Halt::Failed(error)
    }
}

/// Stops this node because another cluster lists it as a member, and decides whether it can join that cluster. The decision
/// depends on whether the node holds data, so it is made only after writes have stopped. A node without keys joins that cluster; a
/// node with keys records the conflict and exits with an error.
pub(crate) fn stop_on_cluster_claim(
    node: &Node,
    open: OpenStore,
    config: &Config,
    claim: ClusterClaim,
) -> Result<Halt, StartError> {
    let store = open.store.clone();
    shut_down(node, open)?;
    let keys = super::count_keys(node.replica());
    if keys == 0 {
        return Ok(request_rejoin(config, claim));
    }
    // Store the address of the other cluster that claims this node. Otherwise, after a restart, this node would serve clients
    // until that cluster contacted it again.
    let rival = Change::put(Space::Node, RIVAL_KEY, claim.at.clone().into_bytes());
    if let Err(error) = store.write(vec![rival], Durability::Synced) {
        tracing::warn!(
            "could not record the address of a second cluster that lists this node as a member: {error}"
        );
    }
    let held = format!("{keys} key{}", if keys == 1 { "" } else { "s" });
    Ok(Halt::Failed(cluster_conflict_error(config, &claim, &held)))
}

/// Requests a restart in which this node discards its own cluster and joins the one in `claim`. The node must hold no client
/// writes.
pub(crate) fn request_rejoin(config: &Config, claim: ClusterClaim) -> Halt {
    tracing::warn!(
        "This node holds no data: it discards its own cluster, and joins {} ({})",
        claim.at,
        claim.clusters
    );
    Halt::Restart(Some(claim.at).filter(|at| !config.join.contains(at)))
}

/// Returns the stored address of another cluster that claimed this node as a member.
pub(crate) fn stored_claimant_address(store: &dyn Store) -> Result<Option<String>, StoreError> {
    Ok(store
        .get(Space::Node, RIVAL_KEY)?
        .and_then(|raw| String::from_utf8(raw.to_vec()).ok()))
}

/// Returns the startup error for a node that has founded its own cluster and stored data in it, while another cluster also lists
/// it as a member.
pub(crate) fn cluster_conflict_error(
    config: &Config,
    ClusterClaim { at, clusters }: &ClusterClaim,
    held: &str,
) -> StartError {
    StartError(format!(
        "This node is in two clusters ({clusters}): it founded one of its own, in {dir}, which holds {held}, and is also a \
         member of the cluster at {at}. It cannot serve both. To join that cluster, move {dir} away and start it with \
         '--join {at}'; to keep its data, give it another 'cluster-name', and remove that cluster from 'join'",
        dir = config.dir.display()
    ))
}

/// Discards the node's store and re-executes the program. Returns only on failure.
pub(crate) fn discard_store_and_restart(config: &Config, join: Option<String>) -> StartError {
    if let Err(error) = format::mark_for_recreation(&config.dir) {
        return StartError::from_error(error);
    }
    let mut arguments = std::env::args_os().skip(1).collect::<Vec<_>>();
    if let Some(join) = join {
        arguments.extend(["--join".into(), join.into()]);
    }
    let program = std::env::current_exe();
    let error = program
        .map(|program| Command::new(program).args(arguments).exec())
        .unwrap_or_else(|error| error);
    StartError(format!(
        "The process could not restart itself: {error}; start it again"
    ))
}

/// Logs configured values of `partitions` and `replicas` that the existing cluster overrides.
pub(crate) fn log_overridden_settings(config: &Config, membership: &Membership) {
    if membership.partitions.count() != config.partitions {
        let count = membership.partitions.count();
        tracing::info!(
            "partitions: the cluster was founded with {count}; the configured value {} is not used",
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

/// The seed addresses of the `join` setting, as resolved at startup.
pub(crate) struct Seeds {
    /// The addresses in the `join` list, except this node's own.
    pub(crate) others: Vec<String>,
    /// Whether this node is first in the `join` list, and so may create a cluster.
    pub(crate) is_first: bool,
}

impl Seeds {
    /// Splits the `join` list into this node's own address and those of other nodes.
    pub(crate) fn from_config(config: &Config) -> Seeds {
        let others = config.join.iter().filter(|it| !is_own_address(config, it));
        let others: Vec<String> = others.cloned().collect();
        Seeds {
            is_first: others.first() != config.join.first(),
            others,
        }
    }
}

/// Returns whether `address` is this node's own peer address.
fn is_own_address(config: &Config, address: &str) -> bool {
    let announced = config
        .announce_ip
        .as_ref()
        .is_some_and(|host| *address == format!("{host}:{}", config.peer_port));
    let Ok(mut addresses) = address.to_socket_addrs() else {
        return announced;
    };
    let listens = |host: &str, at: std::net::IpAddr| match host {
        // With a wildcard listener, test whether the address is local by binding to it.
        "0.0.0.0" | "::" => UdpSocket::bind((at, 0)).is_ok(),
        host => (host, 0)
            .to_socket_addrs()
            .is_ok_and(|mut own| own.any(|own| own.ip() == at)),
    };
    let is_bound = |ip| config.peer_bind.iter().any(|bind| listens(&bind.host, ip));
    announced || addresses.any(|at| at.port() == config.peer_port && is_bound(at.ip()))
}
