//! An empty in-memory node that backs the server during startup, so that status commands work. It never serves keys; see
//! `server/dispatch/starting.rs`.

use std::sync::Arc;

use super::{StartError, build_replica, node_options, own_member};
use redynamo_base::id::ClusterId;
use redynamo_cluster::{Layouts, Membership};
use redynamo_config::Config;
use redynamo_network::env::random;
use redynamo_node::Node;
use redynamo_peer::env::Env;
use redynamo_ring::Partitions;
use redynamo_storage::{MemoryStore, Store};

/// Creates the placeholder node that is used during startup.
pub(crate) fn placeholder_node(
    config: &Config,
    env: Arc<dyn Env>,
) -> Result<Arc<Node>, StartError> {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    let member = own_member(&*store, config)?;
    let me = member.id;
    let membership = Membership {
        cluster: ClusterId(random()),
        key: [0; 32],
        partitions: Partitions::ONE,
        replicas: config.replicas,
        members: [(me, member)].into(),
        layouts: Layouts::default(),
        link: None,
    };
    let replica = Arc::new(build_replica(config, store, &membership, false)?);
    let options = node_options(config);
    Ok(Node::new(env, replica, membership, me, options))
}
