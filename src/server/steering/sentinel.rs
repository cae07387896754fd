//! Chooses the node that Sentinel clients use as master, and notifies them when it changes.
//!
//! Any node can act as master, so there is no election. Each node reports the live node that ranks first as coordinator and usually
//! coordinates the most partitions, which minimizes forwarding. Nodes with the same view agree, and the failure of a third node does
//! not change the choice.
//!
//! Clients check a Sentinel's answer against the role that a node reports, so with a `sentinel-port` the other nodes report as
//! replicas.

mod topology;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use self::topology::{Subject, Topology};
use crate::clients::Clients;
use crate::clients::pubsub::PubSub;
use redynamo_base::id::NodeId;
use redynamo_cluster::{ClusterView, Demotion, Member};
use redynamo_commands::Session;
use redynamo_commands::core::facts::{ReportedRole, SentinelFacts, SentinelNode};
use redynamo_commands::core::session::{ClientMode, Discovery};
use redynamo_config::Settings;
use redynamo_node::CurrentNode;

/// How often to check for changes that Sentinel clients must be notified of.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Chooses the master that Sentinel clients use.
pub struct Sentinel {
    current: CurrentNode,
    settings: Arc<Settings>,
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
        clients: &Arc<Clients>,
        pubsub: &Arc<PubSub>,
    ) -> Self {
        Self {
            current: current.clone(),
            settings: settings.clone(),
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
        let nodes = view.nodes.values().filter_map(|standing| {
            let member = standing.member.with_tls_or_plaintext_port(session.tls)?;
            let down_for = self.down_since.lock().get(&member.id).map(Instant::elapsed);
            Some(SentinelNode {
                id: run_id(&member),
                host: self.host_for(session, &member).to_owned(),
                port: member.port,
                sentinel_port: self.sentinel_port_for(session, &standing.member),
                is_up: standing.live,
                down_ms: down_for.unwrap_or_default().as_millis() as u64,
                is_master: master == Some(member.id),
                is_myself: view.me == member.id,
            })
        });
        SentinelFacts {
            names: self.master_names(),
            lists_names: session.is_sentinel || !config.sentinel_names.is_empty(),
            nodes: nodes.collect(),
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

    /// Chooses the master. A node without a write quorum returns `None`, so that it does not draw clients away from working
    /// nodes.
    pub fn master(&self, view: &Arc<ClusterView>, tls: bool) -> Option<Member> {
        if !self.has_quorum() {
            return None;
        }
        let mut choice = self.choice.lock();
        if choice.view.as_ptr() != Arc::as_ptr(view) {
            *choice = Choice {
                view: Arc::downgrade(view),
                plaintext: first_in_rank(view, false),
                tls: first_in_rank(view, true),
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

    /// Returns whether a Sentinel may have sent the client here. To all others, every node is a master.
    pub(crate) fn reports_roles_to(&self, session: &Session) -> bool {
        // Valkey GLIDE has no Sentinel mode, and does not start unless it finds a master. Lettuce asks for the role only
        // without Sentinel, and would then go round a load balancer to the master.
        let has_address = session.discovery == Discovery::Address
            || session.lib_name.starts_with(b"Glide")
            || session.lib_name.starts_with(b"Lettuce");
        self.settings.config().sentinel_port.is_some()
            && session.mode == ClientMode::Standalone
            && !(session.is_sentinel || session.is_unix || has_address)
    }

    pub(crate) fn role(&self, session: &Session) -> ReportedRole {
        if !self.reports_roles_to(session) {
            return ReportedRole::Master;
        }
        let view = self.current.get().executor.view().load_full();
        match self.master(&view, session.tls) {
            Some(master) if master.id != view.me => ReportedRole::Replica {
                host: self.host_for(session, &master).to_owned(),
                port: master.port,
                is_linked: true,
            },
            // The other nodes may have a master.
            None if !view.is_sole_member() => ReportedRole::Replica {
                host: "?".into(),
                port: 0,
                is_linked: false,
            },
            _ => ReportedRole::Master,
        }
    }

    /// Notifies Sentinel clients of changes, for as long as the process runs.
    pub(crate) async fn watch_topology(self: Arc<Self>) {
        let mut announced = [(false, None, false), (true, None, false)];
        let mut seen = Weak::new();
        loop {
            let view = self.current.get().executor.view().load_full();
            if !std::mem::replace(&mut seen, Arc::downgrade(&view)).ptr_eq(&seen) {
                self.record_down_times(&view);
                if !self.has_quorum() {
                    self.disconnect(|it| it.is_sentinel);
                }
                for (tls, topology, was_master) in &mut announced {
                    let master = self.master(&view, *tls);
                    let is_master = master.as_ref().is_some_and(|it| it.id == view.me);
                    if std::mem::replace(was_master, is_master) != is_master {
                        // StackExchange.Redis asks for the role only once a minute, unless it has to reconnect. Redis Sentinel
                        // disconnects all clients of a server whose role it changes.
                        self.disconnect(|it| it.tls == *tls && it.discovery == Discovery::Sentinel);
                    }
                    if let Some(master) = master {
                        let new = Topology::of(&view, master, *tls);
                        if let Some(old) = topology {
                            self.announce(old, &new, *tls);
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

    fn disconnect(&self, is_affected: impl Fn(&Session) -> bool) {
        for client in self.clients.all() {
            if is_affected(&client.state.lock().session) {
                client.kill.notify_one();
            }
        }
    }

    fn announce(&self, old: &Topology, new: &Topology, tls: bool) {
        for (channel, subject) in topology::events_between(old, new) {
            for name in self.master_names() {
                self.pubsub.send_sentinel_event(channel, |to| {
                    self.event_text(to, subject, &name, &new.master)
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
        master: &Member,
    ) -> Option<String> {
        let at = |member: &Member| format!("{} {}", self.host_for(to, member), member.port);
        let master = at(master);
        Some(match subject {
            Subject::SwitchFrom(old) => format!("{name} {} {master}", at(old)),
            Subject::Master(member) => format!("master {name} {}", at(member)),
            Subject::Replica(member) => {
                let address = at(&member.with_tls_or_plaintext_port(to.tls)?);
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
        // Members do not announce their Sentinel port, so assume the same offset from the client port as on this node.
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
        .filter_map(|standing| {
            Some((
                standing.member.with_tls_or_plaintext_port(tls)?,
                standing.health,
            ))
        })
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
