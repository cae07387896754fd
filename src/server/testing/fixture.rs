//! Test fixtures of this crate and `redynamo-admin`: an in-memory node without reachable peers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, ready};
use tokio::sync::Notify;

use super::ADMIN;
use redynamo_base::id::{ActorId, ClusterId, NodeId};
use redynamo_causality::context::{ContextKey, ContextSigner};
use redynamo_cluster::{FEATURES, Layouts, Member, MemberState, Membership};
use redynamo_commands::Session;
use redynamo_config::Sources;
use redynamo_node::{CurrentNode, Node, NodeOptions};
use redynamo_peer::env::{CallError, Env};
use redynamo_peer::{Request, Response};
use redynamo_replica::{Options, Replica};
use redynamo_replication::StartedCommand;
use redynamo_resp::Reply;
use redynamo_ring::Partitions;
use redynamo_server::observe::system::now_ms;
use redynamo_server::{Renames, Server};
use redynamo_storage::{MemoryStore, SyncPolicy};

/// An environment in which no peer is reachable.
struct Nowhere;

impl Env for Nowhere {
    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn uptime_ms(&self) -> u64 {
        0
    }

    fn random(&self) -> u64 {
        4
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn block(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        tokio::task::spawn_blocking(work).map(|_| ()).boxed()
    }

    fn step_aside(&self) {}

    fn call(&self, _: NodeId, _: &Request) -> BoxFuture<'static, Result<Response, CallError>> {
        ready(Err(CallError::NotSent)).boxed()
    }
}

/// A server with the settings of `config`, and the store below it.
pub(crate) fn server_and_store(config: &str) -> (Arc<Server>, Arc<MemoryStore>) {
    server_among(1, config)
}

/// Returns a server in a cluster of `members` nodes, where all other nodes are unreachable.
pub(crate) fn server_among(members: u64, config: &str) -> (Arc<Server>, Arc<MemoryStore>) {
    let settings = Sources {
        stdin: Some(config.to_owned()),
        ..Sources::default()
    }
    .load()
    .unwrap();
    let store = Arc::new(MemoryStore::new());
    let partitions = Partitions::new(16).unwrap();
    let options = Options {
        databases: 16,
        partitions,
        cache_bytes: 1 << 20,
        sealer: ContextSigner {
            cluster: ClusterId(7),
            key: ContextKey::derive(b"secret"),
        },
        hash_seed: 1,
        fresh_actor: ActorId(9),
        returning: false,
        max_skew_ms: 500,
        text_sizes: Default::default(),
        sync: SyncPolicy::EverySec,
    };
    let replica = Arc::new(Replica::open(store.clone(), options).unwrap());
    let member = |id: u64| Member {
        id: NodeId(id),
        incarnation: 1,
        name: format!("node-{id}"),
        host: "127.0.0.1".into(),
        port: 6379,
        cluster_port: 7000,
        tls_port: 0,
        sentinel: None,
        peer_port: 16379,
        zone: "here".into(),
        weight: 1,
        features: FEATURES,
        state: MemberState::Up,
        decision: 0,
    };
    let members: BTreeMap<NodeId, Member> =
        (1..=members).map(|id| (NodeId(id), member(id))).collect();
    let membership = Membership {
        cluster: ClusterId(7),
        key: [1; 32],
        partitions,
        replicas: 3,
        members,
        layouts: Layouts::default(),
        link: None,
    };
    let node = Node::new(
        Arc::new(Nowhere),
        replica,
        membership,
        NodeId(1),
        NodeOptions::default(),
    );
    let renames = Renames::of(settings.renamed_commands()).unwrap();
    (
        Server::new(
            CurrentNode::new(node),
            Arc::new(settings),
            Arc::new(Notify::new()),
            renames,
            ADMIN,
        ),
        store,
    )
}

pub fn server() -> Arc<Server> {
    server_and_store("").0
}

/// Runs a local command and records its statistics, without waiting for its commit.
pub fn run(server: &Arc<Server>, command: &str) -> Reply {
    let mut args: redynamo_resp::Arguments = command
        .split(' ')
        .map(|arg| Bytes::copy_from_slice(arg.as_bytes()))
        .collect();
    let mut session = Session::new(1, "127.0.0.1:5".into(), String::new(), true);
    let called = server.lookup(&mut args);
    let (started, spec) = server.start(
        &server.node(),
        &mut session,
        called,
        args,
        &Default::default(),
    );
    let reply = match started {
        StartedCommand::Done(finished) | StartedCommand::Committed(finished, _) => finished.reply,
        StartedCommand::Later(_) => panic!("{command} needs others"),
    };
    if let Some(spec) = spec {
        server
            .stats()
            .ran(spec, std::time::Duration::from_micros(60), reply.is_error());
        server.stats().looked_up(spec, &reply);
    }
    if let Reply::Error(text) = &reply {
        server.stats().error(text);
    }
    reply
}
