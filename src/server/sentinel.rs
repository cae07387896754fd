//! Chooses the node that Sentinel clients use as master, and notifies them when it changes.
//!
//! Any node can act as master, so there is no election. Each node reports the live node that ranks first as coordinator and usually
//! coordinates the most partitions, which minimizes forwarding. Nodes with the same view agree, and the failure of a third node does
//! not change the choice.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::pubsub::PubSub;
use crate::cluster::{ClusterView, Demotion, Member};
use crate::commands::Session;
use crate::commands::core::facts::{SentinelFacts, SentinelNode};
use crate::config::Settings;
use crate::node::CurrentNode;

/// How often to check whether a different node has become the master for Sentinel clients, who must then be sent
/// `+switch-master`.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Chooses the master that Sentinel clients use.
pub(super) struct Sentinel {
    current: CurrentNode,
    settings: Arc<Settings>,
    pubsub: Arc<PubSub>,
}

impl Sentinel {
    pub(super) fn new(
        current: &CurrentNode,
        settings: &Arc<Settings>,
        pubsub: &Arc<PubSub>,
    ) -> Self {
        Self {
            current: current.clone(),
            settings: settings.clone(),
            pubsub: pubsub.clone(),
        }
    }

    /// The cluster as a Sentinel client sees it.
    pub(super) fn facts(&self, session: &Session) -> SentinelFacts {
        let (config, node) = (self.settings.config(), self.current.get());
        let view = node.coordinator.view().load();
        let master = self.master(&view, session.tls).map(|member| member.id);
        // Members do not announce their Sentinel port, so assume the same offset from the client port as on this node.
        let own = config.sentinel_port.filter(|_| session.is_sentinel);
        let offset = own.map(|own| i32::from(own) - i32::from(config.client_port()));
        let nodes = view.nodes.values().filter_map(|standing| {
            let member = standing.member.with_tls_or_plaintext_port(session.tls)?;
            let shifted = |offset| u16::try_from(i32::from(standing.member.port) + offset).ok();
            Some(SentinelNode {
                id: format!("{:016x}{:024}", member.id.0, 0),
                host: self.host_for(session, &member).to_owned(),
                port: member.port,
                sentinel_port: offset.map_or(Some(member.port), shifted),
                is_up: standing.live,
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
    pub(super) fn master(&self, view: &ClusterView, tls: bool) -> Option<Member> {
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
        let node = self.current.get();
        let has_quorum = node
            .coordinator
            .unfenced_writer()
            .is_any_write_quorum_reachable();
        has_quorum.then_some(member)
    }

    /// Notifies subscribers whenever the master changes, for as long as the process runs.
    pub(crate) async fn watch_master(self: Arc<Self>) {
        let mut named = [(false, None::<Member>), (true, None)];
        // Remember the last view by a weak reference, because a layout change waits until all strong references to older views
        // are dropped.
        let mut seen = std::sync::Weak::new();
        loop {
            let view = self.current.get().coordinator.view().load_full();
            if !std::mem::replace(&mut seen, Arc::downgrade(&view)).ptr_eq(&seen) {
                for (tls, former) in &mut named {
                    if let Some(new) = self.master(&view, *tls)
                        && let Some(old) = former.replace(new.clone())
                        && old.id != new.id
                    {
                        self.announce_switch(&old, &new, *tls);
                    }
                }
            }
            drop(view);
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn announce_switch(&self, old: &Member, new: &Member, tls: bool) {
        let at = |session: &Session, member: &Member| {
            format!("{} {}", self.host_for(session, member), member.port)
        };
        for name in self.master_names() {
            self.pubsub.send_sentinel_event("+switch-master", |to| {
                (to.tls == tls).then(|| format!("{name} {} {}", at(to, old), at(to, new)))
            });
            // Sentinel also sends `+slave` after a failover. node-redis reacts to it, but not to `+switch-master`.
            self.pubsub.send_sentinel_event("+slave", |to| {
                let (old, new) = (at(to, old), at(to, new));
                (to.tls == tls)
                    .then(|| format!("slave {} {old} @ {name} {new}", old.replace(' ', ":")))
            });
        }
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
