//! An empty in-memory node that backs the server during startup, so that status commands work. It never serves keys; see
//! [`crate::server::starting`].

use std::sync::Arc;

use super::env::{TokioEnv, random};
use super::{StartError, build_replica, node_options, own_member};
use crate::base::id::ClusterId;
use crate::cluster::{Layouts, Membership};
use crate::config::Config;
use crate::node::Node;
use crate::ring::Partitions;
use crate::storage::{MemoryStore, Store};

/// Creates the placeholder node that is used during startup.
pub(crate) fn placeholder_node(
    config: &Config,
    env: Arc<TokioEnv>,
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
    };
    let replica = Arc::new(build_replica(config, store, &membership, false)?);
    let options = node_options(config);
    Ok(Node::new(env, replica, membership, me, options))
}
