//! Finding other nodes by address: a cluster to join, and members that have moved.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, sleep, timeout};

use super::founding::Seeds;
use super::sockets::Listeners;
use redynamo_base::timeouts::server::{DIAL_TIMEOUT, IDENTIFY_TIMEOUT};
use redynamo_cluster::{Member, Membership};
use redynamo_config::Config;
use redynamo_network::meeting::{
    ClusterClaim, DISMISSED_ERROR, HandshakeContext, NoClusterError, OTHER_CLUSTER_ERROR, Welcome,
    dial,
};
use redynamo_network::peers::answer_without_cluster;
use redynamo_node::{CurrentNode, Node};

/// The pause before a joining node tries its seed addresses again.
const JOIN_PAUSE: Duration = Duration::from_millis(300);
/// The interval between searches for missing members: (no peer reachable, some peer reachable).
const ISOLATED_SEARCH_PAUSE: Duration = Duration::from_secs(1);
const CONNECTED_SEARCH_PAUSE: Duration = Duration::from_secs(3);

/// Joins a cluster through any of `seeds`, retrying indefinitely. Returns `None` if this node should create a new cluster.
pub(crate) async fn join(
    config: &Config,
    seeds: &Seeds,
    listeners: &Listeners,
    introduction: &HandshakeContext,
    me: &Member,
) -> Option<Welcome> {
    // While searching for a cluster, tell connecting peers that this node belongs to none. Stop when the search ends, because the
    // node then joins or creates one.
    let answers = answer_without_cluster(listeners.peers(), me.id, introduction);
    let welcome = tokio::select! {
        biased;
        welcome = ask_seeds(config, seeds, introduction, me) => welcome,
        never = answers, if config.found_by_majority => match never {},
    };
    introduction.failures.set_joining(None);
    welcome
}

async fn ask_seeds(
    config: &Config,
    seeds: &Seeds,
    introduction: &HandshakeContext,
    me: &Member,
) -> Option<Welcome> {
    let greeting = introduction.startup_dial_options(None, Some(me));
    let needed = if config.found_by_majority {
        config.join.len() / 2 + 1
    } else {
        1
    };
    let mut logged = BTreeMap::new();
    let mut not_founding = None;
    let publish = |logged: &BTreeMap<&String, String>, not_founding: &Option<String>| {
        let seeds = logged.iter().map(|(seed, why)| format!("{seed}: {why}"));
        let all: Vec<String> = seeds.chain(not_founding.clone()).collect();
        introduction.failures.set_joining(Some(&all.join("; ")));
    };
    loop {
        let (mut is_first, mut is_refused) = (seeds.is_first, false);
        // Count by id, since two addresses may reach one node. Reset on each pass, since a node may have joined a cluster
        // meanwhile.
        let mut without_cluster = BTreeSet::from([me.id]);
        for seed in &seeds.others {
            let why = match timeout(DIAL_TIMEOUT, dial(seed, &greeting)).await {
                Ok(Ok(welcome)) => return Some(welcome),
                Ok(Err(error)) if error.kind() == ErrorKind::PermissionDenied => {
                    is_refused = true;
                    error.to_string()
                }
                Ok(Err(error)) => match NoClusterError::sender(&error) {
                    // This seed is the node itself. That goes unnoticed at startup if the seed's DNS name does not resolve yet.
                    Some(id) if id == me.id => {
                        is_first |= config.join.first() == Some(seed);
                        continue;
                    }
                    Some(id) => {
                        without_cluster.insert(id);
                        error.to_string()
                    }
                    None => diagnose_wrong_port(seed)
                        .await
                        .unwrap_or_else(|| format!("{error}; start that node, or correct 'join'")),
                },
                Err(_) => diagnose_wrong_port(seed).await.unwrap_or_else(|| {
                    "the node does not answer; it may still be joining the cluster".to_owned()
                }),
            };
            if logged.get(seed) != Some(&why) {
                logged.insert(seed, why.clone());
                publish(&logged, &not_founding);
                tracing::info!("Not joined yet, trying again: {seed}: {why}");
            }
        }
        if is_first && !is_refused {
            let count = without_cluster.len();
            if count >= needed {
                return None;
            }
            let why = format!(
                "Not founding a cluster yet: {count} of the {} nodes in 'join' reported that they have no cluster, and \
                     'found-by-majority' needs {needed}. Start the others with that setting",
                config.join.len()
            );
            if not_founding.as_ref() != Some(&why) {
                not_founding = Some(why.clone());
                publish(&logged, &not_founding);
                tracing::info!("{why}");
            }
        }
        sleep(JOIN_PAUSE).await;
    }
}

/// Probes an address that failed the handshake, and returns advice if it is a client or HTTP port.
async fn diagnose_wrong_port(address: &str) -> Option<String> {
    let asking = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        stream.write_all(b"PING\r\n").await.ok()?;
        let mut reply = [0; 16];
        let read = stream.read(&mut reply).await.ok()?;
        reply.get(..read).and_then(|reply| reply.first().copied())
    };
    let port = match timeout(IDENTIFY_TIMEOUT, asking).await.ok()?? {
        b'+' | b'-' => "for clients",
        b'H' => "for HTTP",
        _ => return None,
    };
    Some(format!(
        "this is a port {port}: 'join' needs the peer port, which is the client port plus 10000"
    ))
}

/// Returns the first of `seeds` that belongs to another cluster. Used by a node without peers.
pub(crate) async fn find_other_cluster(
    seeds: &[String],
    introduction: &HandshakeContext,
    membership: &Membership,
    me: &Member,
) -> Option<ClusterClaim> {
    let greeting = introduction.startup_dial_options(Some(membership.cluster), Some(me));
    for seed in seeds {
        if let Ok(Err(error)) = timeout(IDENTIFY_TIMEOUT, dial(seed, &greeting)).await
            && error.kind() == OTHER_CLUSTER_ERROR
        {
            return Some(ClusterClaim {
                at: seed.clone(),
                clusters: error.to_string(),
            });
        }
    }
    None
}

/// Dials every address where a missing member may be, and exchanges member addresses with each node that responds. Returns
/// whether any did.
///
/// The search continues after the first response, since after an address change the members may have reconnected in separate
/// groups.
pub(crate) async fn search_missing_members(introduction: &HandshakeContext, node: &Node) -> bool {
    // Search all names in the `join` setting, even one that resolved to this node at startup, because it may also resolve to
    // other nodes.
    let join = introduction.policy.settings.config().join.clone();
    let names = node.members.rediscovery_addresses(&join);
    let searches = names
        .iter()
        .map(|name| search_members_at(name, introduction, node));
    join_all(searches).await.contains(&true)
}

/// Dials all addresses that `name` resolves to.
async fn search_members_at(name: &str, introduction: &HandshakeContext, node: &Node) -> bool {
    let Ok(Ok(addresses)) = timeout(DIAL_TIMEOUT, lookup_host(name)).await else {
        tracing::debug!(%name, "could not resolve an address");
        return false;
    };
    let greeting = &introduction.dial_options(node);
    let dials = addresses.map(|address| async move {
        match timeout(DIAL_TIMEOUT, dial(&address.to_string(), greeting)).await {
            Ok(Ok(welcome)) => {
                node.members.merge_from_handshake(&welcome.membership, welcome.former);
                return true;
            }
            Ok(Err(error)) if error.kind() == DISMISSED_ERROR => node.members.end_own_membership(&error.to_string()),
            Ok(Err(error)) => tracing::debug!(%address, %error, "no member found"),
            Err(_) => tracing::debug!(%address, "no member found in time: the connection attempt timed out"),
        }
        false
    });
    join_all(dials).await.contains(&true)
}

/// Periodically searches for unreachable members, which may have changed address. A node without peers also checks whether its
/// `join` addresses belong to a cluster that was down when it started.
pub(crate) async fn member_search_loop(
    seeds: Seeds,
    introduction: HandshakeContext,
    current: CurrentNode,
) {
    let mut searched = Instant::now();
    loop {
        sleep(ISOLATED_SEARCH_PAUSE).await;
        let node = current.get();
        if node.is_isolated() || searched.elapsed() >= CONNECTED_SEARCH_PAUSE {
            search_missing_members(&introduction, &node).await;
            searched = Instant::now();
        }
        if node.executor.view().load().is_sole_member()
            && let Some(me) = node.own_member()
            && let Some(claim) =
                find_other_cluster(&seeds.others, &introduction, &node.membership(), &me).await
        {
            introduction.claims.record(claim);
        }
    }
}
