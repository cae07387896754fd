//! The node's process: threads, sockets, signals, and the order of startup and shutdown.
//!
//! It offers [`run_node`]. This crate is compiled without optimization: what runs for each request is in the crates below.
//!
//! ```text
//! startup:  bind ports → pid file → reply LOADING → open store → identity, members (or join) → load rows
//!           → committer threads → peer links → node → load Redis' files → serve clients → notify supervisor
//! shutdown: hand coordination and clients to peers → stop background loops → write clocks
//!           → drain and sync committer → write clean-shutdown marker
//! ```

mod assertions;
mod discovery;
mod disk_probe;
pub mod first_load;
mod founding;
mod guard;
mod healing;
mod history_file;
mod keeper;
mod lifeline;
mod link_settings;
mod pidfile;
mod private_file;
mod schedule;
mod sockets;
pub mod supervisor;
mod unix_socket;
mod vacant;
mod write_limits;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

pub use redynamo_network::env;

use self::first_load::{FirstLoad, LoadFile};
use self::founding::{Halt, Seeds, log_overridden_settings, stop_on_cluster_claim};
use self::healing::{handle_read_failure, mark_store_for_replacement};
use self::keeper::{OpenStore, StopReason, StoreMonitor};
use self::pidfile::PidFile;
use self::sockets::Listeners;
use self::supervisor::Supervisor;
use self::vacant::placeholder_node;
use redynamo_admin::{Operations, announce_writers, keep_figures};
use redynamo_base::history::log_event;
use redynamo_base::id::{ActorId, ClusterId, NodeId};
use redynamo_base::memory::index_bytes;
use redynamo_base::timeouts::server::{
    BE_CLAIMED_TIMEOUT, BE_KNOWN_TIMEOUT, COMMITTER_STOP_TIMEOUT, DIRECTORY_LOCK_RETRY,
    DIRECTORY_LOCK_TIMEOUT, LISTENER_CLOSE_TIMEOUT,
};
use redynamo_causality::context::{ContextKey, ContextSigner};
use redynamo_cluster::{FEATURES, Layouts, Member, MemberState, Membership};
use redynamo_config::{Config, Settings};
use redynamo_model::SizeThresholds;
use redynamo_network::env::{random, system_env};
use redynamo_network::links::Links;
use redynamo_network::meeting::{HandshakeContext, Welcome};
use redynamo_node::{CurrentNode, MEMBERSHIP_KEY, Node, NodeOptions};
use redynamo_replica::{self as replica, Options, Replica};
use redynamo_ring::Partitions;
use redynamo_server::observe::system::now_ms;
use redynamo_server::{
    Renames, Server, allow_clients, memory_shares, store_joined_users, sync_policy,
};
use redynamo_storage::format::BACKUPS;
use redynamo_storage::wait_group::WaitGroup;
use redynamo_storage::{
    Change, ClosableStore, Committer, DiskOptions, Durability, OpenError, Space, Store, StoreError,
};

/// The key in [`Space::Node`] under which the node's id is stored.
const NODE_ID_KEY: &[u8] = b"id";

/// The maximum number of threads for blocking work, such as scans, anti-entropy and cleanup.
const BLOCKING_THREADS: usize = 32;

/// A one-line message on why a node failed to start or stopped unexpectedly.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StartError(pub String);

impl StartError {
    fn from_error(error: impl fmt::Display) -> StartError {
        StartError(error.to_string())
    }
}

/// Runs a node until shutdown.
pub fn run_node(settings: Arc<Settings>, importer: LoadFile) -> Result<(), StartError> {
    let config = settings.config();
    log_event!(
        info,
        Node,
        "redynamo is starting: version {}, pid {}",
        env!("CARGO_PKG_VERSION"),
        std::process::id()
    );
    for line in settings.notes() {
        tracing::info!("{line}");
    }
    for fact in config.facts() {
        tracing::info!("{fact}");
    }
    for doubt in &config.doubts {
        tracing::warn!("{doubt}");
    }
    assertions::set_up(&config);
    if config.announces_7_2 {
        redynamo_base::version::announce_7_2();
    }
    lower_maxclients(&settings);
    // Startup runs twice if the store is damaged. Both runs share this, so a signal during the first also stops the second.
    let stop = Arc::new(Notify::new());
    match run_node_once(settings.clone(), stop.clone(), importer) {
        Err(error) if healing::should_retry_start(&config) => {
            tracing::error!("{error}");
            run_node_once(settings, stop, importer)
        }
        ended => ended,
    }
}

fn run_node_once(
    settings: Arc<Settings>,
    stop: Arc<Notify>,
    importer: LoadFile,
) -> Result<(), StartError> {
    let config = settings.config();
    let renames = Renames::of(settings.renamed_commands()).map_err(StartError)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(config.io_threads.unwrap_or_else(io_threads))
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS)
        .thread_name("redynamo-io")
        .build()
        .map_err(StartError::from_error)?;
    let ended = runtime.block_on(serve(settings, renames, stop, importer));
    // The node has stopped, so shut down the Tokio runtime without running its remaining tasks to completion.
    if healing::should_retry_start(&config) {
        // Wait for the ports to be released before the next start attempt.
        runtime.shutdown_timeout(COMMITTER_STOP_TIMEOUT);
    } else {
        runtime.shutdown_background();
    }
    match ended {
        Ok(()) => Ok(()),
        Err(Halt::Failed(error)) => Err(error),
        Err(Halt::Restart(join)) => Err(founding::discard_store_and_restart(&config, join)),
    }
}

/// Lowers `maxclients` to fit the limit of open files, so that clients cannot take the store's
/// descriptors.
fn lower_maxclients(settings: &Settings) {
    let wanted = settings.config().maxclients;
    let most = allow_clients(wanted);
    if most < wanted {
        tracing::warn!(
            "maxclients has been reduced from {wanted} to {most} to compensate for low ulimit. If you need higher maxclients \
             increase 'ulimit -n'."
        );
        if let Err(error) = settings.set(&[("maxclients", most.to_string())]) {
            tracing::warn!("{error}");
        }
    }
}

/// Returns the default number of I/O threads: half the cores, leaving the rest for flushes, compactions, syncs and other
/// processes. Fewer threads also give larger group commits and fewer cross-core wakeups.
///
/// On two cores, a second thread speeds up pipelines, but raises the CPU use and tail latency of single commands.
fn io_threads() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1))
}

async fn serve(
    settings: Arc<Settings>,
    renames: Option<Renames>,
    stop: Arc<Notify>,
    importer: LoadFile,
) -> Result<(), Halt> {
    let config = settings.config();
    watch_shutdown_signals(&config, &stop)?;
    let mut listeners = Listeners::bind(&config)?;
    // Create the data directory first, since it may hold the Unix socket and the pid file.
    std::fs::create_dir_all(&config.dir).map_err(|error| {
        let dir = config.dir.display();
        StartError(format!("{dir}: {error}; set 'dir' to a writable directory"))
    })?;
    let _socket_file = listeners.bind_unix(&config)?;
    let _pid_file = config.pid_file.as_deref().and_then(PidFile::write);
    let supervisor = Supervisor::detect(config.supervised);
    let links = Arc::new(Links::new(memory_shares(&config).peer_link));
    let env = system_env(links.clone());
    let current = CurrentNode::new(placeholder_node(&config, env.clone())?);
    let server = Server::new(
        current.clone(),
        settings.clone(),
        stop.clone(),
        renames,
        &Operations,
    );
    server
        .tls()
        .configure(&config.tls)
        .map_err(|why| StartError(format!("Failed to configure TLS: {why}")))?;
    tokio::spawn(server.tls().clone().watch_files());
    server.keep_closed();
    listeners.serve_clients(&server);
    server.logins().start_watching();
    let store = open_store(&config)?;
    link_settings::restore_and_keep(&settings, server.tls());
    let introduction = HandshakeContext::for_server(&server);
    let me = Member {
        sentinel: Some(listeners.sentinel),
        ..own_member(&*store, &config)?
    };
    let seeds = Seeds::from_config(&config);
    let joined = tokio::select! {
        biased;
        () = stop.notified() => return Ok(()),
        joined = establish_membership(&*store, &config, &introduction, me, &seeds, &listeners) => joined?,
    };
    let (membership, me, load) = (joined.membership, joined.me, joined.load);
    let unreadable = |error| handle_read_failure(&config, &error);
    let shared = server.shared();
    shared.read(&*store).map_err(unreadable)?;
    let replica = open_replica(&config, store.share(), &membership, joined.returning)?;
    let replica = Arc::new(replica);
    let open = OpenStore {
        committing: start_commit_threads(replica.committer())?,
        store,
    };
    let node = Node::new(env.clone(), replica, membership, me, node_options(&config));
    node.members
        .set_previous_incarnation(joined.last_incarnation);
    node.members.store_current_membership();
    server.switch_to(node.clone());
    node.sites.start(Arc::<Server>::downgrade(&server));
    // Before anything here writes, as the deletion of expired keys would.
    node.sites.check_other_site().await;
    node.start();
    node.backups.start_archive();
    if let Some(load) = &load {
        tokio::select! {
            biased;
            () = stop.notified() => return Ok(()),
            loaded = load.load_file(&server, importer) => loaded?,
        }
    }
    listeners.serve_peers(&current, &links, &introduction);
    tokio::select! {
        biased;
        () = stop.notified() => return Ok(shut_down(&node, open)?),
        why = node.members.wait_until_membership_ends() => return Ok(shut_down_dismissed(&node, open, why)?),
        claim = introduction.wait_for_cluster_claim(&current) => return Err(match load {
            // Another cluster lists this node as a member. The store can be discarded to join it, because all its keys were
            // imported from a Redis file that still exists.
            Some(_) => shut_down(&node, open).map(|()| founding::request_rejoin(&config, claim))?,
            None => stop_on_cluster_claim(&node, open, &config, claim)?,
        }),
        () = discover_peers(&current, &links, &introduction, joined.founded) => {}
    }
    let searching = discovery::member_search_loop(seeds, introduction.clone(), current.clone());
    tokio::spawn(searching);
    Arc::clone(&links).maintain_links(current.clone(), introduction.clone());
    shared.take_up(&*open.store).await.map_err(unreadable)?;
    history_file::load_and_keep_saved(&config.dir).map_err(StartError::from_error)?;
    server.open();
    server.spawn_background_tasks();
    tokio::spawn(announce_writers(server.clone()));
    tokio::spawn(keep_figures(server.clone()));
    tokio::spawn(schedule::run_backup_schedule(server.clone()));
    tokio::spawn(healing::healing_loop(server.clone()));
    tracing::info!("Ready to accept connections");
    if let Some(port) = config.port {
        tracing::info!("try: redis-cli -p {port} ping");
    }
    supervisor.notify_ready();
    drop(node);
    guard::start_watchdog(current.clone(), settings.clone()).map_err(StartError::from_error)?;
    let mut keeper = StoreMonitor::new(server.clone(), env, links, open);
    let ended = tokio::select! {
        biased;
        () = stop.notified() => None,
        ended = keeper.monitor_until_stopped() => Some(ended),
        claim = introduction.wait_for_cluster_claim(&current) => {
            return Err(stop_on_cluster_claim(&current.get(), keeper.into_store(), &config, claim)?);
        }
    };
    supervisor.notify_stopping();
    if !matches!(ended, Some(StopReason::Lost(_))) {
        tokio::select! {
            biased;
            // A second stop request skips waiting for clients to leave.
            () = stop.notified() => {}
            () = server.handover().hand_over() => {}
        }
    }
    let node = current.get();
    match ended {
        None => shut_down(&node, keeper.into_store())?,
        Some(StopReason::Dismissed(why)) => shut_down_dismissed(&node, keeper.into_store(), why)?,
        Some(StopReason::Lost(error)) => return Err(error.into()),
    }
    history_file::save_before_exit(&config.dir);
    // Close the listening ports before the client connections: a client may restart the node as soon as it is disconnected, and
    // the ports must then be free. The timeout uses a blocking thread, as a script may block Tokio's timers.
    tokio::select! {
        biased;
        () = listeners.close() => {}
        _ = tokio::task::spawn_blocking(|| std::thread::sleep(LISTENER_CLOSE_TIMEOUT)) => {}
    }
    Ok(())
}

/// Exchanges liveness and readiness with the other members before serving clients. Otherwise this node would consider them dead
/// and coordinate every key itself.
async fn discover_peers(
    current: &CurrentNode,
    links: &Links,
    introduction: &HandshakeContext,
    founded: bool,
) {
    if founded {
        sleep(BE_CLAIMED_TIMEOUT).await;
    }
    links.wait_for_first_attempts(current, introduction).await;
    let node = current.get();
    if node.is_isolated() && discovery::search_missing_members(introduction, &node).await {
        let met = node.liveness.wait_until(|| !node.is_isolated());
        let _ = timeout(BE_KNOWN_TIMEOUT, met).await;
    }
    node.gossip.ping_all().await;
    let known = node
        .liveness
        .wait_until(|| node.liveness.is_seen_live_by_all());
    // Wait until all live peers consider this node live, but ignore a timeout, so that a peer that cannot reach this node does
    // not block startup.
    let _ = timeout(BE_KNOWN_TIMEOUT, known).await;
}

/// Stops the node, syncs all data and writes the clean-shutdown marker.
fn shut_down(node: &Node, open: OpenStore) -> Result<(), StartError> {
    let replica = node.replica();
    tracing::info!("User requested shutdown...");
    node.stop();
    if let Err(fault) = replica.checkpoints().write() {
        tracing::warn!("could not save the version clocks: {fault}");
    }
    replica.committer().stop();
    if replica.committer().has_failed() && !open.committing.wait(COMMITTER_STOP_TIMEOUT) {
        return Err(StartError(
            "unclean shutdown: a write to the disk is hanging".to_owned(),
        ));
    }
    open.committing.wait(Duration::MAX);
    match replica.record_clean_shutdown() {
        Ok(()) => tracing::info!("redynamo is now ready to exit, bye bye..."),
        Err(error) => return Err(StartError(format!("unclean shutdown: {error}"))),
    }
    Ok(())
}

/// Stops a node that has ceased to be a member. Returns an error unless it left on request.
fn shut_down_dismissed(node: &Node, open: OpenStore, why: String) -> Result<(), StartError> {
    shut_down(node, open)?;
    if node.members.has_left() {
        tracing::info!("{why}");
        return Ok(());
    }
    Err(StartError(why))
}

/// Notifies `stop` on SIGTERM, on SIGINT and, with `exit-with-stdin`, when standard input closes.
fn watch_shutdown_signals(config: &Config, stop: &Arc<Notify>) -> Result<(), StartError> {
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let mut signals = signal(kind).map_err(StartError::from_error)?;
        let stop = stop.clone();
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                tracing::info!("Received a signal, scheduling shutdown...");
                stop.notify_one();
            }
        });
    }
    // Ignore SIGHUP from a closed terminal or log rotation. The log file is reopened for each line anyway.
    let mut hangups = signal(SignalKind::hangup()).map_err(StartError::from_error)?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            tracing::info!("Received SIGHUP, which is ignored");
        }
    });
    if config.exit_with_stdin {
        let stop = stop.clone();
        lifeline::when_stdin_closes(move || stop.notify_one()).map_err(StartError::from_error)?;
    }
    Ok(())
}

fn open_store(config: &Config) -> Result<Arc<ClosableStore>, StartError> {
    let shares = memory_shares(config);
    let options = || DiskOptions {
        cache_bytes: shares.blocks,
        index_bytes: index_bytes(shares.all),
        segment_bytes: shares.segment,
        ..DiskOptions::default()
    };
    // The kernel may close the sockets of an exiting process before it releases the process's file locks. A client that restarts
    // the node as soon as it is disconnected can therefore find the directory still locked.
    let began = Instant::now();
    let opened = loop {
        match ClosableStore::open(&config.dir, options()) {
            Err(OpenError::InUse(_)) if began.elapsed() < DIRECTORY_LOCK_TIMEOUT => {
                std::thread::sleep(DIRECTORY_LOCK_RETRY)
            }
            opened => break opened,
        }
    };
    let store = opened.map_err(|error| match error {
        OpenError::Damaged { what, .. } => mark_store_for_replacement(config, what),
        error => StartError::from_error(error),
    })?;
    tracing::info!(
        "Data directory {}: {} bytes on disk",
        config.dir.display(),
        store.usage().disk_bytes
    );
    Ok(Arc::new(store))
}

fn open_replica(
    config: &Config,
    store: Arc<dyn Store>,
    membership: &Membership,
    returning: bool,
) -> Result<Replica, StartError> {
    let began = Instant::now();
    let replica = build_replica(config, store, membership, returning)?;
    let keys = count_keys(&replica);
    let seconds = began.elapsed().as_secs_f64();
    tracing::info!("DB loaded: {keys} keys in {seconds:.3} seconds");
    Ok(replica)
}

fn count_keys(replica: &Replica) -> u64 {
    let tallies = replica.regions().map(|region| replica.key_counts(region));
    tallies.map(|tally| tally.keys).sum()
}

fn build_replica(
    config: &Config,
    store: Arc<dyn Store>,
    membership: &Membership,
    returning: bool,
) -> Result<Replica, StartError> {
    let hash_seed = blake3::derive_key("redynamo 2026-11 hash tree seed", &membership.key);
    let options = Options {
        databases: database_count(config),
        partitions: membership.partitions,
        cache_bytes: memory_shares(config).rows,
        sealer: ContextSigner {
            cluster: membership.cluster,
            key: ContextKey::derive(&membership.key),
        },
        hash_seed: hash_seed
            .first_chunk()
            .map_or(0, |raw| u64::from_be_bytes(*raw)),
        fresh_actor: ActorId(random()),
        returning,
        text_sizes: SizeThresholds::default(),
        max_skew_ms: config.max_clock_skew.as_millis() as u64,
        sync: sync_policy(config.fsync),
    };
    Replica::open(store, options).map_err(|error| match error {
        replica::ReplicaOpenError::Store(error) => handle_read_failure(config, &error),
        replica::ReplicaOpenError::Damaged(what) => mark_store_for_replacement(config, what),
        error @ replica::ReplicaOpenError::Database(_) => {
            StartError(format!("{}: {error}", config.dir.display()))
        }
    })
}

/// Starts the committer's threads: one for commits, and one for syncs and store maintenance.
fn start_commit_threads(committer: &Committer) -> Result<WaitGroup, StartError> {
    committer.enable_commit_by_waiters();
    let (threads, token) = WaitGroup::new();
    let start = |name: &str, work: fn(&Committer)| {
        let (committer, token) = (committer.clone(), token.clone());
        let run = move || {
            work(&committer);
            drop((committer, token));
        };
        let thread = std::thread::Builder::new().name(name.to_owned());
        thread.spawn(run).map_err(StartError::from_error)
    };
    start("redynamo-commit", Committer::run_commit_loop)?;
    start("redynamo-sync", Committer::run_sync_loop)?;
    Ok(threads)
}

/// Returns this node's own membership record. Generates and stores an id at the first start.
fn own_member(store: &dyn Store, config: &Config) -> Result<Member, StartError> {
    let unreadable = |error: StoreError| handle_read_failure(config, &error);
    let damaged = |what| mark_store_for_replacement(config, what);
    let stored = store.get(Space::Node, NODE_ID_KEY).map_err(unreadable)?;
    let id = match stored.as_deref().map(<[u8; 8]>::try_from) {
        Some(Ok(raw)) => NodeId(u64::from_be_bytes(raw)),
        Some(Err(_)) => return Err(damaged("the node's id cannot be read")),
        None if store.mark().map_err(unreadable)?.is_some() => {
            return Err(damaged(
                "all rows are missing, though the MARK file shows that the directory was used before",
            ));
        }
        None => store_node_id(store, NodeId(random()))?,
    };
    Ok(Member {
        id,
        // Use the start time as the incarnation, so that this run's membership record supersedes those of earlier runs. Nothing
        // else relies on the wall clock advancing between runs.
        incarnation: now_ms(),
        name: config.node_name.clone(),
        host: sockets::announced_host(config),
        port: config.client_port(),
        tls_port: config.tls.port.unwrap_or_default(),
        sentinel: None,
        cluster_port: config
            .cluster_port
            .map_or(0, |port| config.announce_port.unwrap_or(port)),
        peer_port: config.peer_port,
        zone: config.zone.clone(),
        weight: config.weight,
        features: FEATURES
            | (u64::from(config.spread_coordinators) * redynamo_cluster::SPREADS_COORDINATORS),
        state: MemberState::Up,
        decision: 0,
    })
}

fn store_node_id(store: &dyn Store, id: NodeId) -> Result<NodeId, StartError> {
    let change = Change::put(Space::Node, NODE_ID_KEY, id.0.to_be_bytes().to_vec());
    store
        .write(vec![change], Durability::Synced)
        .map_err(StartError::from_error)?;
    Ok(id)
}

/// The cluster membership and this node's identity, as determined at startup.
struct StartupMembership {
    membership: Membership,
    me: NodeId,
    /// This node's previous incarnation number as stored on disk; 0 if none, `u64::MAX` after joining with an empty directory.
    last_incarnation: u64,
    /// Whether the node rejoins as an existing member, but with an empty directory.
    returning: bool,
    /// Whether this node has just created the cluster, and must wait in case an existing cluster claims it as a member.
    founded: bool,
    load: Option<FirstLoad>,
}

/// Loads the stored membership, or else joins or creates a cluster.
async fn establish_membership(
    store: &dyn Store,
    config: &Config,
    introduction: &HandshakeContext,
    me: Member,
    seeds: &Seeds,
    listeners: &Listeners,
) -> Result<StartupMembership, Halt> {
    let stored = store
        .get(Space::Node, MEMBERSHIP_KEY)
        .map_err(|error| handle_read_failure(config, &error))?;
    if let Some(raw) = stored {
        let mut reader = redynamo_base::codec::Reader::new(raw);
        let mut membership = Membership::read(&mut reader).map_err(|error| {
            mark_store_for_replacement(config, format!("cannot read the member list: {error}"))
        })?;
        log_overridden_settings(config, &membership);
        if membership.current_members().all(|it| it.id == me.id) {
            check_no_other_cluster(store, config, introduction, &membership, &me, &seeds.others)
                .await?;
        }
        let id = me.id;
        let last_incarnation = membership.members.get(&id).map_or(0, |it| it.incarnation);
        register_new_incarnation(&mut membership, me)?;
        return Ok(StartupMembership {
            membership,
            me: id,
            last_incarnation,
            returning: false,
            founded: false,
            load: None,
        });
    }
    if !config.join.is_empty()
        && let Some(Welcome {
            mut membership,
            former,
            users,
            ..
        }) = discovery::join(config, seeds, listeners, introduction, &me).await
    {
        log_event!(
            info,
            Layout,
            "Joined cluster {} with {} members",
            membership.cluster,
            membership.members.len()
        );
        log_overridden_settings(config, &membership);
        first_load::warn_not_loaded(config, "this node has joined a cluster");
        store_joined_users(store, &users).map_err(StartError::from_error)?;
        let me = adopt_replaced_id(store, &membership, me)?;
        let id = me.id;
        if former.is_some() {
            register_new_incarnation(&mut membership, me)?;
        }
        return Ok(StartupMembership {
            membership,
            me: id,
            last_incarnation: u64::MAX,
            returning: former.is_some(),
            founded: false,
            load: None,
        });
    }
    let count = config.partitions;
    let partitions = Partitions::new(count)
        .ok_or_else(|| StartError(format!("{count} partitions: not a power of two")))?;
    let mut key = [0; 32];
    key.as_chunks_mut().0.fill_with(|| random().to_be_bytes());
    let cluster = ClusterId(random());
    log_event!(
        info,
        Layout,
        "Founded cluster {cluster} '{}'",
        config.cluster_name
    );
    let id = me.id;
    let membership = Membership {
        cluster,
        key,
        partitions,
        replicas: config.replicas,
        members: [(id, me)].into(),
        layouts: Layouts::default(),
        link: None,
    };
    let load = FirstLoad::prepare(config)?;
    let founded = config.cluster_secret.is_some() || load.is_some();
    Ok(StartupMembership {
        membership,
        me: id,
        last_incarnation: 0,
        returning: false,
        founded,
        load,
    })
}

/// Checks whether a node without peers is configured to join another cluster, or is listed as a member by one.
async fn check_no_other_cluster(
    store: &dyn Store,
    config: &Config,
    introduction: &HandshakeContext,
    membership: &Membership,
    me: &Member,
    seeds: &[String],
) -> Result<(), Halt> {
    let unreadable = |error: StoreError| handle_read_failure(config, &error);
    let rival = founding::stored_claimant_address(store).map_err(unreadable)?;
    let asked: Vec<String> = rival.into_iter().chain(seeds.iter().cloned()).collect();
    let Some(claim) = discovery::find_other_cluster(&asked, introduction, membership, me).await
    else {
        return Ok(());
    };
    let first_row = store.range(Space::Data, b"", b"", 1).map_err(unreadable)?;
    if first_row.is_empty() {
        let join = Some(claim.at).filter(|at| !seeds.contains(at));
        return Err(Halt::Restart(join));
    }
    Err(founding::cluster_conflict_error(config, &claim, "data").into())
}

/// If the cluster admitted this empty node as the replacement for a member of the same name, stores that member's id and returns
/// `me` with that id. Otherwise returns `me` unchanged.
fn adopt_replaced_id(
    store: &dyn Store,
    membership: &Membership,
    me: Member,
) -> Result<Member, StartError> {
    match membership.member_named(&me.name) {
        Some(former) if !membership.members.contains_key(&me.id) => {
            tracing::info!(
                "This node takes the place of member {} with the same name, without that member's data",
                former.id
            );
            let id = store_node_id(store, former.id)?;
            Ok(Member { id, ..me })
        }
        _ => Ok(me),
    }
}

/// Replaces this node's membership record with one of a higher incarnation, even if the clock was set back.
fn register_new_incarnation(membership: &mut Membership, mut me: Member) -> Result<(), StartError> {
    let former = membership.members.get(&me.id);
    if former.is_some_and(|former| !former.is_current_member()) {
        return Err(StartError(format!(
            "node {} was removed from cluster {}: to join again it needs an empty directory",
            me.id, membership.cluster
        )));
    }
    (me.state, me.decision) = former.map_or((MemberState::Up, 0), |it| (it.state, it.decision));
    let later = former.map_or(0, |former| former.incarnation.saturating_add(1));
    me.incarnation = me.incarnation.max(later);
    membership.members.insert(me.id, me);
    Ok(())
}

fn node_options(config: &Config) -> NodeOptions {
    NodeOptions {
        lanes: config.io_threads.unwrap_or_else(io_threads),
        databases: database_count(config),
        read_quorum: config.read_quorum,
        write_quorum: config.write_quorum,
        database_quorums: config.database_quorums.clone(),
        strict: config.strict_databases.clone(),
        sloppy: config.sloppy_databases.clone(),
        peer_timeout: config.peer_timeout,
        failure_timeout: config.failure_timeout,
        max_skew: config.max_clock_skew,
        sync_interval: config.sync_interval,
        joins_staged: config.join_staged,
        backups: config.dir.join(BACKUPS),
    }
}

fn database_count(config: &Config) -> u16 {
    config.databases.clamp(1, 255) as u16
}
