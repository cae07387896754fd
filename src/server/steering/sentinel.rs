//! Chooses the node that Sentinel clients use as master, and notifies them when it changes.
//!
//! Any node can act as master, so there is no election. Each node reports the live node that ranks first as coordinator and usually
//! coordinates the most partitions, which minimizes forwarding. Nodes with the same view agree, and the failure of a third node does
//! not change the choice.
//!
//! Clients check a Sentinel's answer against the role that a node reports, whereas some clients with a single address refuse a
//! replica. So the port decides. The regular ports always report a master. Sentinel names `sentinel-data-port`, which reports a
//! master only while Sentinel names it as that.

mod topology;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use self::topology::{Subject, Topology, listed, lists_tls};
use crate::clients::Clients;
use crate::clients::pubsub::PubSub;
use crate::shared::cluster_settings::ClusterSettings;
use redynamo_base::id::NodeId;
use redynamo_cluster::{ClusterView, Demotion, Member};
use redynamo_commands::Session;
use redynamo_commands::core::facts::{ReportedRole, RoleQuery, SentinelFacts, SentinelNode};
use redynamo_commands::core::session::ClientMode;
use redynamo_commands::core::spec::{Flags, Group};
use redynamo_config::Settings;
use redynamo_node::{CurrentNode, LinkState};

/// How often to check for changes that Sentinel clients must be notified of.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The longest master name that is answered without being configured.
const MAX_MASTER_NAME_BYTES: usize = 256;

/// Chooses the master that Sentinel clients use.
pub struct Sentinel {
    current: CurrentNode,
    settings: Arc<Settings>,
    cluster_settings: Arc<ClusterSettings>,
    clients: Arc<Clients>,
    pubsub: Arc<PubSub>,
    choice: Mutex<Choice>,
    down_since: Mutex<BTreeMap<NodeId, Instant>>,
}

/// The masters of one view. They are cached because choosing visits all partitions, and every handshake asks for the role.
#[derive(Default)]
struct Choice {
    /// A weak reference, because a layout change waits until all strong references to older views are dropped.
    view: Weak<ClusterView>,
    plaintext: Option<Member>,
    tls: Option<Member>,
}

impl Sentinel {
    pub(crate) fn new(
        current: &CurrentNode,
        settings: &Arc<Settings>,
        cluster_settings: &Arc<ClusterSettings>,
        clients: &Arc<Clients>,
        pubsub: &Arc<PubSub>,
    ) -> Self {
        Self {
            current: current.clone(),
            settings: settings.clone(),
            cluster_settings: cluster_settings.clone(),
            clients: clients.clone(),
            pubsub: pubsub.clone(),
            choice: Mutex::default(),
            down_since: Mutex::default(),
        }
    }

    /// The cluster as a Sentinel client sees it.
    pub(crate) fn facts(&self, session: &Session) -> SentinelFacts {
        let (config, node) = (self.settings.config(), self.current.get());
        let view = node.executor.view().load();
        let master = self.master(&view, session.tls).map(|member| member.id);
        let tls = lists_tls(&view, session.tls);
        let nodes = view.nodes.values().filter_map(|standing| {
            let is_master = master == Some(standing.member.id);
            let member = listed(&standing.member, tls, is_master)?;
            let down_for = self.down_since.lock().get(&member.id).map(Instant::elapsed);
            Some(SentinelNode {
                id: run_id(&member),
                host: self.host_for(session, &member).to_owned(),
                port: member.port,
                sentinel_port: self.sentinel_port_for(session, &standing.member),
                is_up: standing.live,
                down_ms: down_for.unwrap_or_default().as_millis() as u64,
                is_master,
                is_myself: view.me == member.id,
            })
        });
        SentinelFacts {
            names: self.master_names(),
            lists_names: session.is_sentinel || !config.sentinel_names.is_empty(),
            nodes: nodes.collect(),
            is_follower: !node.executor.site().is_writable(),
            write_quorum: config.write_quorum.into(),
            down_after_ms: config.failure_timeout.as_millis() as u64,
        }
    }

    fn master_names(&self) -> Vec<String> {
        match &self.settings.config().sentinel_names[..] {
            [] => vec!["mymaster".into()],
            names => names.to_vec(),
        }
    }

    /// Returns whether to answer for a master name, which then gets events from all nodes. A client may ask one node and listen
    /// to another, and does not ask again after a restart, so the name is stored with the cluster's settings.
    pub(crate) fn adopt_name(&self, name: &[u8]) -> bool {
        // Clients split an event at spaces, so a name with those could forge the address of another name's master.
        let is_word = |name: &&str| {
            (1..=MAX_MASTER_NAME_BYTES).contains(&name.len())
                && !name.contains(|it: char| it.is_whitespace() || it.is_control())
        };
        self.master_names().iter().any(|it| it.as_bytes() == name)
            || str::from_utf8(name)
                .ok()
                .filter(is_word)
                .is_some_and(|name| self.cluster_settings.add_master_name(name))
    }

    /// Chooses the master. A node without a write quorum returns `None`, so that it does not draw clients away from working
    /// nodes. So does a site that follows another.
    pub fn master(&self, view: &Arc<ClusterView>, tls: bool) -> Option<Member> {
        if !self.has_quorum() || !self.is_home() {
            return None;
        }
        let mut choice = self.choice.lock();
        if choice.view.as_ptr() != Arc::as_ptr(view) {
            *choice = Choice {
                view: Arc::downgrade(view),
                plaintext: first_in_rank(view, lists_tls(view, false)),
                tls: first_in_rank(view, lists_tls(view, true)),
            };
        }
        if tls {
            choice.tls.clone()
        } else {
            choice.plaintext.clone()
        }
    }

    pub(crate) fn has_quorum(&self) -> bool {
        let node = self.current.get();
        node.executor
            .unfenced_writer()
            .is_any_write_quorum_reachable()
    }

    fn is_home(&self) -> bool {
        self.current.load().executor.site().is_writable()
    }

    /// Reports this node as a replica of the home.
    fn as_follower(&self) -> Option<ReportedRole> {
        let status = self.current.get().sites.status()?;
        let (host, port) = status.link.contact.1.addresses.first()?.rsplit_once(':')?;
        Some(ReportedRole::Replica {
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port.parse().ok()?,
            is_linked: status.state == LinkState::Following,
            is_read_only: true,
        })
    }

    pub(crate) fn role(&self, session: &Session, query: RoleQuery) -> ReportedRole {
        if !self.is_home()
            && let Some(role) = self.as_follower()
        {
            return role;
        }
        let view = || self.current.get().executor.view().load_full();
        if session.is_sentinel_data {
            // Lock before the view is read, so that `dismiss_misinformed` cannot miss an answer from an older view.
            let client = self.clients.get(session.id);
            let mut state = client.as_ref().map(|it| it.state.lock());
            let view = view();
            if let Some(state) = &mut state {
                state.asked_at_master = Some(self.is_master(&view, session.tls));
            }
            if !self.is_data_port_master(&view, session.tls) {
                return self.as_replica(session, self.master(&view, session.tls));
            }
        } else if query == RoleQuery::Explicit && self.may_come_from_former_sentinel(session) {
            let view = view();
            let master = self.master(&view, session.tls);
            if master.as_ref().is_some_and(|it| it.id != view.me) {
                return self.as_replica(session, master);
            }
        }
        ReportedRole::Master
    }

    fn is_master(&self, view: &Arc<ClusterView>, tls: bool) -> bool {
        self.master(view, tls).is_some_and(|it| it.id == view.me)
    }

    /// Returns whether Sentinel names this node's `sentinel-data-port` as the master.
    fn is_data_port_master(&self, view: &Arc<ClusterView>, tls: bool) -> bool {
        let own = (view.me, self.settings.config().sentinel_data_port);
        self.master(view, tls)
            .is_some_and(|it| (it.id, Some(it.port)) == own)
    }

    /// A node of 0.4.0 lists the regular ports as replicas. While one runs, `ROLE` must confirm that, or Predis cannot read.
    fn may_come_from_former_sentinel(&self, session: &Session) -> bool {
        let view = self.current.get().executor.view().load_full();
        self.settings.config().sentinel_port.is_some()
            && session.mode == ClientMode::Standalone
            && !session.is_unix
            && view
                .nodes
                .values()
                .any(|it| it.live && it.member.sentinel.is_none())
    }

    fn as_replica(&self, session: &Session, master: Option<Member>) -> ReportedRole {
        let master = master.as_ref();
        ReportedRole::Replica {
            host: master.map_or("?", |it| self.host_for(session, it)).into(),
            port: master.map_or(0, |it| it.port),
            is_linked: master.is_some(),
            is_read_only: false,
        }
    }

    /// Notifies Sentinel clients of changes, for as long as the process runs.
    pub(crate) async fn watch_topology(self: Arc<Self>) {
        let mut announced = [(false, None), (true, None)];
        let (mut seen, mut was_home) = (Weak::new(), self.is_home());
        loop {
            let view = self.current.get().executor.view().load_full();
            if !std::mem::replace(&mut seen, Arc::downgrade(&view)).ptr_eq(&seen) {
                self.record_down_times(&view);
                self.dismiss_misinformed(&view);
                if !self.is_home() {
                    was_home = false;
                    self.dismiss_clients_of_former_home();
                }
                let has_become_home = !was_home
                    && self
                        .master(&view, false)
                        .or(self.master(&view, true))
                        .is_some();
                was_home |= has_become_home;
                for (tls, topology) in &mut announced {
                    if let Some(master) = self.master(&view, *tls) {
                        let new = Topology::of(&view, master, *tls);
                        if has_become_home {
                            // The other site's master is not known here, and clients use only the new address.
                            let switch = ("+switch-master", Subject::SwitchFrom(&new.master));
                            self.announce(vec![switch], &new, *tls);
                        } else if let Some(old) = topology {
                            self.announce(topology::events_between(old, &new), &new, *tls);
                        }
                        *topology = Some(new);
                    }
                }
            }
            drop(view);
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn record_down_times(&self, view: &ClusterView) {
        let mut since = self.down_since.lock();
        let down = view.nodes.iter().filter(|(_, standing)| !standing.live);
        *since = down
            .map(|(id, _)| (*id, since.get(id).copied().unwrap_or_else(Instant::now)))
            .collect();
    }

    /// Closes the connections that asked for a role before this node's changed, as Redis Sentinel does: StackExchange.Redis looks
    /// for a new master only when it has to reconnect. Without a quorum, also closes those of `sentinel-port`.
    fn dismiss_misinformed(&self, view: &Arc<ClusterView>) {
        let has_quorum = self.has_quorum();
        let is_master = [false, true].map(|tls| self.is_master(view, tls));
        for client in self.clients.all() {
            let state = client.state.lock();
            if state.asked_at_master == Some(!is_master[usize::from(state.session.tls)]) {
                client.dismiss();
            } else if state.session.is_sentinel && !has_quorum {
                client.kill();
            }
        }
    }

    /// Closes the connections from the time when this site was the home, as Redis Sentinel does at a former master. Those of
    /// operators and of the other site stay, as do those that wait for Sentinel's events.
    fn dismiss_clients_of_former_home(&self) {
        let node = self.current.get();
        for client in self.clients.all() {
            let state = client.state.lock();
            let is_exempt = state.session.is_sentinel
                || state
                    .last
                    .is_some_and(|it| it.group == Group::Dynamo && it.flags.has(Flags::ADMIN));
            if !is_exempt && node.executor.site().was_writable_since(client.since) {
                client.dismiss();
            }
        }
    }

    fn announce(&self, events: Vec<(&'static str, Subject)>, new: &Topology, tls: bool) {
        let mut names = BTreeSet::from_iter(self.master_names());
        names.extend(self.cluster_settings.master_names());
        for (channel, subject) in events {
            for name in &names {
                self.pubsub.send_sentinel_event(channel, |to| {
                    self.event_text(to, subject, name, new)
                        .filter(|_| to.tls == tls)
                });
            }
        }
    }

    /// Formats an event as Redis Sentinel does, with the addresses that this client can use.
    fn event_text(
        &self,
        to: &Session,
        subject: Subject,
        name: &str,
        topology: &Topology,
    ) -> Option<String> {
        let at = |member: &Member| format!("{} {}", self.host_for(to, member), member.port);
        let master = at(&topology.master);
        Some(match subject {
            Subject::SwitchFrom(old) => format!("{name} {} {master}", at(old)),
            Subject::Master(member) => format!("master {name} {}", at(member)),
            Subject::Replica(member) => {
                let address = at(&listed(member, topology.tls, false)?);
                format!(
                    "slave {} {address} @ {name} {master}",
                    address.replace(' ', ":")
                )
            }
            Subject::Sentinel(member) => {
                let (host, port) = (
                    self.host_for(to, member),
                    self.sentinel_port_for(to, member)?,
                );
                format!(
                    "sentinel {} {host} {port} @ {name} {master}",
                    run_id(member)
                )
            }
        })
    }

    /// Returns the port on which the client should ask `member` as a Sentinel.
    fn sentinel_port_for(&self, session: &Session, member: &Member) -> Option<u16> {
        let config = self.settings.config();
        let Some(own) = config.sentinel_port.filter(|_| session.is_sentinel) else {
            return Some(member.with_tls_or_plaintext_port(session.tls)?.port);
        };
        if let Some(ports) = member.sentinel {
            return Some(ports.queries).filter(|port| *port != 0);
        }
        // Nodes of 0.4.0 do not announce their Sentinel port, so assume the same offset from the client port as on this node.
        let offset = i32::from(own) - i32::from(config.client_port());
        u16::try_from(i32::from(member.port) + offset).ok()
    }

    /// Returns the host at which the client can reach `member`. Without a cluster secret, members announce loopback addresses,
    /// which remote clients cannot use.
    fn host_for<'a>(&self, session: &'a Session, member: &'a Member) -> &'a str {
        let is_loopback = |host: &str| host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let is_out_of_reach = is_loopback(&member.host)
            && !is_loopback(session.local_host())
            && self.settings.config().announce_ip.is_none();
        if member.host.is_empty() || is_out_of_reach {
            session.local_host()
        } else {
            &member.host
        }
    }
}

fn run_id(member: &Member) -> String {
    format!("{:016x}{:024}", member.id.0, 0)
}

/// Returns the live member that is best suited as master, with the port for clients with or without `tls`.
fn first_in_rank(view: &ClusterView, tls: bool) -> Option<Member> {
    let live = view.nodes.values().filter(|standing| standing.live);
    let (member, _) = live
        .filter_map(|standing| Some((listed(&standing.member, tls, true)?, standing.health)))
        .max_by_key(|(member, health)| {
            (
                view.can_coordinate(member.id),
                health.votes,
                Reverse(Demotion::owner_sort_key(view.demotion(member.id))),
                view.partitions_normally_coordinated(member.id),
                // Break ties by lowest name. When one node coordinates all partitions, its successor is chosen in the same
                // order.
                Reverse(member.name.clone()),
            )
        })?;
    Some(member)
}
