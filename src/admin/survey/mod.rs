//! A snapshot of the reports of all nodes, for `redynamo status`, `top`, `doctor` and `DYNAMO.STATUS`. The command line queries
//! every node as a client; a node queries the others as a peer.

pub mod doctor;
pub(crate) mod overview;
pub mod status;
pub mod top;
mod verdict;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use crate::probe::probed_health;
use crate::{figures, operate};
use redynamo_base::timeouts::replication::PROBE_WAIT;
use redynamo_commands::core::host::Host;
use redynamo_commands::node::info::{render, topics};
use redynamo_node::Node;
use redynamo_replication::StartedCommand;
use redynamo_resp::Reply;
use redynamo_resp::parts::{field, int, items, text};
use redynamo_server::Server;

/// A snapshot of the state of all nodes.
#[derive(Debug, Clone)]
pub struct Survey {
    /// When the snapshot was taken.
    pub at: Instant,
    /// All members of the cluster.
    pub nodes: Vec<SurveyedNode>,
}

/// A member as the first queried node sees it, together with its own report.
#[derive(Debug, Clone)]
pub struct SurveyedNode {
    pub id: String,
    pub name: String,
    /// `host:port` for clients.
    pub address: String,
    /// `host:port` for TLS clients; empty if the node has no separate TLS port.
    pub tls_address: String,
    /// The node's failure zone.
    pub zone: String,
    /// The node's relative share of the data.
    pub weight: i64,
    /// The number of partitions that the node owns.
    pub owned: i64,
    /// The node's state according to the first queried node: `live`, `suspect`, `cut`, `dead` or `away`.
    pub opinion: String,
    /// The node's own report, or why it is missing.
    pub own: Result<Own, NoReport>,
}

/// Why a member has given no report.
#[derive(Debug, Clone)]
pub enum NoReport {
    /// The node does not respond.
    Silent(String),
    /// The node is loading its data or joining the cluster.
    Starting(String),
    /// The node rejected the login or a command.
    Denied(String),
}

/// A node's report about itself.
#[derive(Debug, Clone, Default)]
pub struct Own {
    /// The node's `INFO` fields, by name.
    pub info: BTreeMap<String, String>,
    pub settings: BTreeMap<String, String>,
    /// The node's view of its peers.
    pub peers: Vec<Peer>,
    /// The hottest keys, with their commands per second.
    pub hot_keys: Vec<(String, f64)>,
}

/// A node as another one sees it.
#[derive(Debug, Clone, Default)]
pub struct Peer {
    pub(crate) name: String,
    /// Whether the peer is reachable.
    pub(crate) live: bool,
    /// How far the peer's clock is ahead of the reporting node's, in milliseconds.
    pub(crate) ahead_ms: Option<i64>,
}

impl Survey {
    /// The members that own data.
    pub(crate) fn owners(&self) -> impl Iterator<Item = &SurveyedNode> {
        self.nodes.iter().filter(|node| node.owned > 0)
    }

    /// Returns the nodes that responded, with their reports.
    pub(crate) fn answered(&self) -> impl Iterator<Item = (&SurveyedNode, &Own)> {
        self.nodes
            .iter()
            .filter_map(|node| Some((node, node.own.as_ref().ok()?)))
    }
}

impl SurveyedNode {
    /// Parses an entry of `DYNAMO.NODES`. The member's own report is left empty.
    pub fn of(reply: &Reply) -> SurveyedNode {
        let string = |name| text(field(reply, name));
        let number = |name| int(field(reply, name)).unwrap_or(0);
        let opinion = if string("myself") == "true" {
            "live".to_owned()
        } else {
            string("opinion")
        };
        SurveyedNode {
            id: string("id"),
            name: string("name"),
            address: string("address"),
            tls_address: string("tls-address"),
            zone: string("zone"),
            weight: number("weight"),
            owned: number("owned"),
            opinion,
            own: Ok(Own::default()),
        }
    }
}

impl Own {
    /// Builds a report from the replies to `INFO everything`, `CONFIG GET` and `DYNAMO.NODES`.
    pub fn of(info: &Reply, settings: &Reply, members: &Reply) -> Own {
        let pair = |line: &str| {
            line.split_once(':')
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
        };
        let settings = match settings {
            Reply::Map(pairs) => pairs
                .iter()
                .map(|(name, value)| (text(name), text(value)))
                .collect(),
            _ => BTreeMap::new(),
        };
        let is_itself = |node: &&Reply| text(field(node, "myself")) == "true";
        let others = items(members).iter().filter(|node| !is_itself(node));
        let peers = others.map(|node| Peer {
            name: text(field(node, "name")),
            live: text(field(node, "live")) == "true",
            ahead_ms: int(field(node, "clock-ahead-ms")),
        });
        let info = text(info).lines().filter_map(pair).collect();
        Own {
            info,
            settings,
            peers: peers.collect(),
            hot_keys: Vec::new(),
        }
    }

    pub(crate) fn version(&self) -> &str {
        self.text("redynamo_version")
    }

    /// Returns the node's version, with its Git commit if reported.
    pub(crate) fn build(&self) -> String {
        match self.text("redynamo_commit") {
            "" => self.version().to_owned(),
            commit => format!("{} ({commit})", self.version()),
        }
    }

    /// Returns the value of an `INFO` field, or an empty string if it is missing.
    pub fn text(&self, name: &str) -> &str {
        self.info.get(name).map_or("", String::as_str)
    }

    /// Returns the value of a numeric `INFO` field, or 0 if it is missing.
    pub fn number(&self, name: &str) -> f64 {
        self.text(name).parse().unwrap_or(0.0)
    }

    /// Whether the node has caught up with its reachable peers.
    pub fn has_caught_up(&self) -> bool {
        self.is("caught_up") || self.is("ready")
    }

    /// Returns whether the `INFO` field `name` is 1.
    pub(crate) fn is(&self, name: &str) -> bool {
        self.text(name) == "1"
    }
}

/// Reports this node's `INFO`, settings and member list to a peer. Only the settings that `doctor` compares are included.
pub(crate) fn status_report(server: &Server) -> Reply {
    let compared = Vec::from_iter(doctor::compared_settings().map(Bytes::from));
    let settings = server
        .config_get(&compared)
        .into_iter()
        .map(|(name, value)| (Reply::bulk(name), Reply::bulk(value)));
    let everything = ["everything".to_owned()];
    let info = render(&server.facts(&topics(&everything)), &everything)
        + &figures::report_lines(server.stats())
        + &overview::console_line(server);
    Reply::Array(vec![
        Reply::bulk(info),
        Reply::Map(settings.collect()),
        operate::nodes(&server.node()),
    ])
}

/// Replies with the output of `redynamo status`, as an array of lines.
pub(crate) fn start_status(server: &Arc<Server>) -> StartedCommand {
    let (server, node) = (server.clone(), server.node());
    StartedCommand::Later(Box::pin(async move {
        let _ = probed_health(&server, PROBE_WAIT).await;
        let survey = survey(&server, &node).await;
        let shown = status::text(&survey);
        let lines = shown.lines().filter(|line| !line.is_empty());
        Reply::array(lines.map(|line| Reply::bulk(line.to_owned()))).into()
    }))
}

async fn survey(server: &Server, node: &Node) -> Survey {
    let at = Instant::now();
    let mut reports = node.fetch_status_reports().await;
    let members = operate::nodes(&server.node());
    let mut nodes = Vec::from_iter(items(&members).iter().map(SurveyedNode::of));
    for member in &mut nodes {
        member.own = match reports.remove(&member.id) {
            Some(Ok(own)) => Ok(match items(&own) {
                [info, settings, members] => Own::of(info, settings, members),
                _ => Own::default(),
            }),
            Some(Err(why)) => Err(NoReport::Silent(why.to_string())),
            None => Err(NoReport::Silent("the node has only just joined".into())),
        };
    }
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    Survey { at, nodes }
}
