//! `CLUSTER` and related commands. In standalone mode only `KEYSLOT` works. In cluster mode (`cluster-port`), all nodes report
//! the same map, with one node per slot and no replicas. Redis' membership commands return an error that names the redynamo
//! equivalent.
//!
//! Cluster mode has its own port because clients change their behaviour when they see `cluster_enabled:1`, which standalone
//! clients must not do.

use std::fmt::Write;

use crate::absent::instead_of;
use crate::core::call::{Call, int_reply};
use crate::core::errors::{Answer, CommandError};
use crate::core::facts::{ClusterFacts, ClusterNode};
use crate::core::handling::Mark;
use crate::core::host::Host;
use crate::core::operator::{FailoverRequest, OperatorRequest};
use crate::core::session::{ClientMode, Session};
use crate::core::spec::{ClusterCall, Flags, Group, Handler, NodeFn, Spec};
use crate::help;
use redynamo_base::num::parse_i64;
use redynamo_resp::Reply;
use redynamo_ring::slot::{SLOTS, Slot};

pub static TABLE: &[Spec] = &[
    accepted("ASKING").flags(Flags::FAST).doc(
        "Follows an ASK redirect; accepted on cluster-port, where any node serves any key.",
        "3.0.0",
        "O(1)",
    ),
    Spec::new("CLUSTER", "", Group::Cluster, Handler::Container)
        .doc(
            "A container for commands about Redis Cluster.",
            "3.0.0",
            "Depends on subcommand.",
        )
        .children(SUBCOMMANDS),
    accepted("READONLY").flags(MODE).doc(
        "Lets a cluster client read from replicas; on cluster-port only.",
        "3.0.0",
        "O(1)",
    ),
    accepted("READWRITE")
        .flags(MODE)
        .doc("Ends READONLY; on cluster-port only.", "3.0.0", "O(1)"),
];

static SUBCOMMANDS: &[Spec] = &[
    sub("ADDSLOTS", "slot [slot ...]", manage).flags(CHANGES).doc(
        "Assigns slots to the node; refused: the cluster manages this itself.",
        "3.0.0",
        "O(N) where N is the total number of hash slot arguments",
    ),
    sub("ADDSLOTSRANGE", "start-slot end-slot [start-slot end-slot ...]", manage).flags(CHANGES).doc(
        "Assigns slot ranges to the node; refused: the cluster manages this itself.",
        "7.0.0",
        "O(N) where N is the total number of the slots between the start slot and end slot arguments.",
    ),
    sub("BUMPEPOCH", "", manage)
        .flags(CHANGES)
        .doc("Advances the epoch; refused: the cluster manages this itself.", "3.0.0", "O(1)")
        .tips(VARIES),
    sub("COUNT-FAILURE-REPORTS", "node-id", failure_reports)
        .flags(Flags::ADMIN)
        .doc(
            "Counts a node's failure reports; on cluster-port only.",
            "3.0.0",
            "O(N) where N is the number of failure reports",
        )
        .tips(VARIES),
    new("COUNTKEYSINSLOT", "slot", Handler::Cluster(count_keys)).mark(Mark::AskedWithinStep).doc(
        "Counts the keys of a slot; on cluster-port only.",
        "3.0.0",
        "O(1)",
    ),
    sub("DELSLOTS", "slot [slot ...]", manage).flags(CHANGES).doc(
        "Removes slots from the node; refused: the cluster manages this itself.",
        "3.0.0",
        "O(N) where N is the total number of hash slot arguments",
    ),
    sub("DELSLOTSRANGE", "start-slot end-slot [start-slot end-slot ...]", manage).flags(CHANGES).doc(
        "Removes slot ranges from the node; refused: the cluster manages this itself.",
        "7.0.0",
        "O(N) where N is the total number of the slots between the start slot and end slot arguments.",
    ),
    sub("FAILOVER", "[FORCE | TAKEOVER]", failover).flags(CHANGES).doc(
        "Makes this node the master of all slots that it stores.",
        "3.0.0",
        "O(1)",
    ),
    sub("FLUSHSLOTS", "", manage).flags(CHANGES).doc(
        "Removes all slots from the node; refused: the cluster manages this itself.",
        "3.0.0",
        "O(1)",
    ),
    sub("FORGET", "node-id", manage).flags(CHANGES).doc(
        "Removes a node; refused: the cluster manages this itself.",
        "3.0.0",
        "O(1)",
    ),
    new("GETKEYSINSLOT", "slot count", Handler::Cluster(get_keys)).mark(Mark::AskedWithinStep)
        .doc("Lists keys of a slot; on cluster-port only.", "3.0.0", "O(N) where N is the number of requested keys")
        .tips(VARIES),
    sub("HELP", "", help).flags(Flags::LOADING).doc(
        "Lists the subcommands; on cluster-port only.",
        "5.0.0",
        "O(1)",
    ),
    sub("INFO", "", info).doc("Describes the cluster; on cluster-port only.", "3.0.0", "O(1)").tips(VARIES),
    sub("KEYSLOT", "key", key_slot).mark(Mark::Pure).doc(
        "Returns the slot of a key.",
        "3.0.0",
        "O(N) where N is the number of bytes in the key",
    ),
    sub("LINKS", "", links)
        .doc(
            "Lists links between nodes; on cluster-port only.",
            "7.0.0",
            "O(N) where N is the total number of Cluster nodes",
        )
        .tips(VARIES),
    sub("MEET", "ip port [cluster-bus-port]", manage).flags(CHANGES).doc(
        "Adds a node; refused: the cluster manages this itself.",
        "3.0.0",
        "O(1)",
    ),
    sub("MYID", "", my_id).doc("Returns the node's id; on cluster-port only.", "3.0.0", "O(1)"),
    sub("MYSHARDID", "", my_id)
        .doc("Returns the id of the node's shard; on cluster-port only.", "7.2.0", "O(1)")
        .tips(VARIES),
    new("NODES", "", Handler::Session(nodes))
        .doc("Lists the nodes; on cluster-port only.", "3.0.0", "O(N) where N is the total number of Cluster nodes")
        .tips(VARIES),
    sub("REPLICAS", "node-id", replicas)
        .flags(Flags::ADMIN)
        .doc(
            "Lists the replicas of a node; on cluster-port only.",
            "5.0.0",
            "O(N) where N is the number of replicas.",
        )
        .tips(VARIES),
    sub("REPLICATE", "node-id", manage).flags(CHANGES).doc(
        "Makes the node a replica; refused: the cluster manages this itself.",
        "3.0.0",
        "O(1)",
    ),
    sub("RESET", "[HARD | SOFT]", manage).flags(Flags::ADMIN.and(Flags::NOSCRIPT)).doc(
        "Makes the node forget the cluster; refused: the cluster manages this itself.",
        "3.0.0",
        "O(N) where N is the number of known nodes. The command may execute a FLUSHALL as a side effect.",
    ),
    sub("SAVECONFIG", "", accept).flags(CHANGES).doc(
        "Writes the cluster's state to disk; on cluster-port only.",
        "3.0.0",
        "O(1)",
    ),
    sub("SET-CONFIG-EPOCH", "config-epoch", manage).flags(CHANGES).doc(
        "Sets the epoch of a new node; refused: the cluster manages this itself.",
        "3.0.0",
        "O(1)",
    ),
    sub("SETSLOT", "slot <IMPORTING node-id | MIGRATING node-id | NODE node-id | STABLE>", manage)
        .flags(CHANGES)
        .doc("Assigns a slot to a node; refused: the cluster manages this itself.", "3.0.0", "O(1)"),
    new("SHARDS", "", Handler::Session(shards))
        .flags(Flags::LOADING)
        .doc(
            "Lists shards with their slots and nodes; on cluster-port only.",
            "7.0.0",
            "O(N) where N is the total number of cluster nodes",
        )
        .tips(VARIES),
    sub("SLAVES", "node-id", replicas)
        .flags(Flags::ADMIN)
        .doc(
            "The former name of CLUSTER REPLICAS; on cluster-port only.",
            "3.0.0",
            "O(N) where N is the number of replicas.",
        )
        .tips(VARIES)
        .deprecated("5.0.0", "`CLUSTER REPLICAS`"),
    new("SLOTS", "", Handler::Session(slots))
        .flags(Flags::LOADING)
        .doc(
            "Lists slots with their nodes; on cluster-port only.",
            "3.0.0",
            "O(N) where N is the total number of Cluster nodes",
        )
        .tips(VARIES)
        .deprecated("7.0.0", "`CLUSTER SHARDS`"),
];

const VARIES: &[&str] = &["nondeterministic_output"];
const CHANGES: Flags = Flags::ADMIN.and(Flags::NO_ASYNC_LOADING);
const MODE: Flags = Flags::FAST.and(Flags::LOADING).and(Flags::STALE);

/// Clients recognise this error and treat the server as standalone.
const DISABLED: &str = "ERR This instance has cluster support disabled";

const fn accepted(name: &'static str) -> Spec {
    Spec::new(name, "", Group::Cluster, Handler::Node(accept)).categories(&["connection"])
}

const fn sub(name: &'static str, syntax: &'static str, run: NodeFn) -> Spec {
    new(name, syntax, Handler::Node(run))
}

const fn new(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::Cluster, run)
        .of("CLUSTER")
        .flags(Flags::STALE)
}

/// Returns an error unless the client is in cluster mode.
fn in_cluster_mode(session: &Session) -> Result<(), CommandError> {
    if session.mode == ClientMode::Cluster {
        Ok(())
    } else {
        Err(DISABLED.into())
    }
}

/// `ASKING`, `READONLY` and `READWRITE` are no-ops, because every node serves every key. So is `CLUSTER SAVECONFIG`,
/// because membership is saved on every change.
fn accept(_: &Call, session: &Session, _: &dyn Host) -> Answer {
    in_cluster_mode(session).map(|()| Reply::ok())
}

fn help(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    in_cluster_mode(session)?;
    help::help(call, session, host)
}

/// Refuses a command that manages a Redis Cluster, and names this store's equivalent if there is
/// one.
fn manage(call: &Call, session: &Session, _: &dyn Host) -> Answer {
    in_cluster_mode(session)?;
    let instead = instead_of(&call.spec.full_name());
    Err(format!("ERR CLUSTER {} is not supported: {instead}", call.spec.name).into())
}

/// `FORCE` and `TAKEOVER` change nothing: a failover never needs the old master, and always needs a majority.
fn failover(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    in_cluster_mode(session)?;
    let mut rest = call.cursor(2);
    let _ = rest.take("FORCE") || rest.take("TAKEOVER");
    rest.finish()?;
    Ok(host.operate(&OperatorRequest::Failover(FailoverRequest::ToThisNode))?)
}

fn key_slot(call: &Call, _: &Session, _: &dyn Host) -> Answer {
    Ok(Reply::Int(i64::from(Slot::of(call.arg(2)).number())))
}

fn slot(arg: &[u8]) -> Option<Slot> {
    Slot::new(parse_i64(arg).and_then(|number| u16::try_from(number).ok())?)
}

fn count_keys(call: &Call, session: &Session) -> Result<ClusterCall, CommandError> {
    in_cluster_mode(session)?;
    call.int(2)?;
    let slot = slot(call.arg(2)).ok_or("ERR Invalid slot")?;
    Ok(ClusterCall::CountInSlot(slot))
}

fn get_keys(call: &Call, session: &Session) -> Result<ClusterCall, CommandError> {
    in_cluster_mode(session)?;
    call.int(2)?;
    match (slot(call.arg(2)), usize::try_from(call.int(3)?)) {
        (Some(slot), Ok(count)) => Ok(ClusterCall::KeysInSlot { slot, count }),
        _ => Err("ERR Invalid slot or number of keys".into()),
    }
}

fn my_id(_: &Call, session: &Session, host: &dyn Host) -> Answer {
    in_cluster_mode(session)?;
    let me = host.cluster().nodes.into_iter().find(|node| node.myself);
    let me = me.ok_or("ERR this node has no cluster-port")?;
    Ok(Reply::bulk(me.id))
}

fn is_known(call: &Call, session: &Session, host: &dyn Host) -> Result<(), CommandError> {
    in_cluster_mode(session)?;
    let id = call.arg(2);
    let nodes = host.cluster().nodes;
    if nodes.iter().any(|node| id == node.id.as_bytes()) {
        Ok(())
    } else {
        Err(format!("ERR Unknown node {}", String::from_utf8_lossy(id)).into())
    }
}

fn replicas(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    is_known(call, session, host).map(|()| Reply::Array(Vec::new()))
}

/// Always replies 0: each node detects failures independently, without failure reports.
fn failure_reports(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    is_known(call, session, host).map(|()| Reply::Int(0))
}

/// Returns the cluster topology, and records that the client has received this slot map.
fn report_topology(session: &mut Session, host: &dyn Host) -> Result<ClusterFacts, CommandError> {
    in_cluster_mode(session)?;
    let cluster = host.cluster();
    (session.slots_seen, session.slots_noticed_ms) = (Some(cluster.hash), None);
    Ok(cluster)
}

/// Returns the host to report for a node. If the local node has none, uses the address that the client connected to.
pub(super) fn host_of<'a>(node: &'a ClusterNode, session: &'a Session) -> &'a str {
    if node.host.is_empty() && node.myself {
        session.local_host()
    } else {
        &node.host
    }
}

fn slots(_: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    let cluster = report_topology(session, host)?;
    let row = |(first, last, at): &(u16, u16, usize)| {
        let node = cluster.nodes.get(*at)?;
        Some(Reply::array([
            Reply::Int((*first).into()),
            Reply::Int((*last).into()),
            Reply::array([
                Reply::bulk(host_of(node, session).to_owned()),
                Reply::Int(node.port.into()),
                Reply::bulk(node.id.clone()),
                // The node has no additional host names.
                Reply::Map(Vec::new()),
            ]),
        ]))
    };
    Ok(Reply::array(cluster.slots.iter().filter_map(row)))
}

fn shards(_: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    let cluster = report_topology(session, host)?;
    let shard = |(at, node): (usize, &ClusterNode)| {
        let own = cluster.slots.iter().filter(|(.., owner)| *owner == at);
        let slots = own
            .flat_map(|(first, last, _)| [Reply::Int((*first).into()), Reply::Int((*last).into())]);
        let host = host_of(node, session).to_owned();
        let health = if node.live { "online" } else { "fail" };
        let node = Reply::map([
            ("id", Reply::bulk(node.id.clone())),
            ("port", Reply::Int(node.port.into())),
            ("ip", Reply::bulk(host.clone())),
            ("endpoint", Reply::bulk(host)),
            ("role", Reply::bulk_static("master")),
            ("replication-offset", Reply::Int(0)),
            ("health", Reply::bulk_static(health)),
        ]);
        Reply::map([
            ("slots", Reply::array(slots)),
            ("nodes", Reply::array([node])),
        ])
    };
    Ok(Reply::array(cluster.nodes.iter().enumerate().map(shard)))
}

/// `CLUSTER NODES`: every node returns equal lines, except for the flag `myself`.
fn nodes(_: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    let cluster = report_topology(session, host)?;
    let mut lines = String::new();
    for (at, node) in cluster.nodes.iter().enumerate() {
        let host = host_of(node, session);
        let myself = if node.myself { "myself," } else { "" };
        let (fail, link) = if node.live {
            ("", "connected")
        } else {
            (",fail", "disconnected")
        };
        // Writing to a String cannot fail.
        let _ = write!(lines, "{} {host}:{}@{}", node.id, node.port, node.peer_port);
        let _ = write!(lines, " {myself}master{fail} - 0 0 {} {link}", at + 1);
        for (first, last, _) in cluster.slots.iter().filter(|(.., owner)| *owner == at) {
            let _ = if first == last {
                write!(lines, " {first}")
            } else {
                write!(lines, " {first}-{last}")
            };
        }
        lines.push('\n');
    }
    Ok(Reply::text(lines))
}

fn info(_: &Call, session: &Session, host: &dyn Host) -> Answer {
    in_cluster_mode(session)?;
    let ClusterFacts { nodes, slots, .. } = host.cluster();
    let covered: usize = slots
        .iter()
        .map(|(first, last, _)| usize::from(last - first) + 1)
        .sum();
    let answering = (0..nodes.len())
        .filter(|at| slots.iter().any(|(.., owner)| owner == at))
        .count();
    let own = nodes.iter().position(|node| node.myself);
    let state = if covered == usize::from(SLOTS) {
        "ok"
    } else {
        "fail"
    };
    let mut lines = format!("cluster_state:{state}\r\n");
    for (name, value) in [
        ("slots_assigned", covered),
        ("slots_ok", covered),
        ("slots_pfail", 0),
        ("slots_fail", 0),
        ("known_nodes", nodes.len()),
        ("size", answering),
        ("current_epoch", nodes.len()),
        ("my_epoch", own.map_or(0, |at| at + 1)),
        ("stats_messages_sent", 0),
        ("stats_messages_received", 0),
    ] {
        let _ = write!(lines, "cluster_{name}:{value}\r\n");
    }
    lines.push_str("total_cluster_links_buffer_limit_exceeded:0\r\n");
    Ok(Reply::text(lines))
}

/// Reports one inbound and one outbound link for each reachable peer.
fn links(_: &Call, session: &Session, host: &dyn Host) -> Answer {
    in_cluster_mode(session)?;
    let ClusterFacts { nodes, .. } = host.cluster();
    let others = nodes.iter().filter(|node| node.live && !node.myself);
    let link = |direction, events, node: &ClusterNode| {
        Reply::map([
            ("direction", Reply::bulk_static(direction)),
            ("node", Reply::bulk(node.id.clone())),
            ("create-time", int_reply(node.started_ms)),
            ("events", Reply::bulk_static(events)),
            ("send-buffer-allocated", Reply::Int(0)),
            ("send-buffer-used", Reply::Int(0)),
        ])
    };
    let links = others.flat_map(|node| [link("to", "rw", node), link("from", "r", node)]);
    Ok(Reply::array(links))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::by_full_name;
    use crate::testing::Bench;

    #[test]
    fn standalone_mode_rejects_cluster_commands_except_keyslot() {
        let mut bench = Bench::new();
        for command in [
            "CLUSTER SLOTS",
            "CLUSTER NODES",
            "CLUSTER SHARDS",
            "CLUSTER INFO",
            "CLUSTER MYID",
            "READONLY",
        ] {
            bench.check(
                command,
                "-ERR This instance has cluster support disabled\r\n",
            );
        }
        for command in [
            "ASKING",
            "READWRITE",
            "CLUSTER MEET h 1",
            "CLUSTER HELP",
            "CLUSTER LINKS",
        ] {
            bench.check(
                command,
                "-ERR This instance has cluster support disabled\r\n",
            );
        }
        bench.check("CLUSTER KEYSLOT somekey", ":11058\r\n");
        bench.check("CLUSTER KEYSLOT foo{hash_tag}", ":2515\r\n");
        bench.check(
            "CLUSTER foo",
            "-ERR unknown subcommand 'foo'. Try CLUSTER HELP.\r\n",
        );
    }

    fn mode() -> Bench {
        let mut bench = Bench::new();
        bench.session.mode = ClientMode::Cluster;
        let node = |at: u16| ClusterNode {
            id: format!("{at:040}"),
            host: if at == 1 {
                String::new()
            } else {
                "10.0.0.2".into()
            },
            port: 7000 + at,
            peer_port: 17000 + at,
            live: at < 3,
            myself: at == 1,
            ..ClusterNode::default()
        };
        let slots = vec![(0, 99, 1), (100, 100, 0), (101, 16383, 1)];
        bench.host.cluster = ClusterFacts {
            nodes: (1..4).map(node).collect(),
            slots,
            hash: 7,
        };
        bench
    }

    #[test]
    fn cluster_mode_reports_one_node_per_slot() {
        let mut bench = mode();
        let text = bench.run("CLUSTER SLOTS");
        assert!(
            text.starts_with("*3\r\n*3\r\n:0\r\n:99\r\n*4\r\n$8\r\n10.0.0.2\r\n:7002\r\n$40\r\n"),
            "{text}"
        );
        assert!(
            text.contains(":100\r\n:100\r\n*4\r\n$9\r\n127.0.0.1\r\n:7001\r\n"),
            "{text}"
        );
        assert_eq!(bench.session.slots_seen, Some(7));
        let text = bench.run("CLUSTER NODES");
        let one = format!(
            "{:040} 127.0.0.1:7001@17001 myself,master - 0 0 1 connected 100\n",
            1
        );
        let two = format!(
            "{:040} 10.0.0.2:7002@17002 master - 0 0 2 connected 0-99 101-16383\n",
            2
        );
        let three = format!(
            "{:040} 10.0.0.2:7003@17003 master,fail - 0 0 3 disconnected\n",
            3
        );
        assert!(text.contains(&[one, two, three].concat()), "{text}");
        let text = bench.run("CLUSTER SHARDS");
        assert!(
            text.starts_with(
                "*3\r\n*4\r\n$5\r\nslots\r\n*2\r\n:100\r\n:100\r\n$5\r\nnodes\r\n*1\r\n*14\r\n"
            ),
            "{text}"
        );
        let text = bench.run("CLUSTER INFO");
        assert!(
            text.contains("cluster_state:ok\r\n") && text.contains("cluster_size:2\r\n"),
            "{text}"
        );
        bench.check("CLUSTER MYID", &format!("$40\r\n{:040}\r\n", 1));
        assert!(
            bench
                .run("CLUSTER LINKS")
                .starts_with("*2\r\n*12\r\n$9\r\ndirection\r\n$2\r\nto\r\n")
        );
        bench.check(&format!("CLUSTER REPLICAS {:040}", 2), "*0\r\n");
        bench.check("CLUSTER REPLICAS x", "-ERR Unknown node x\r\n");
    }

    #[test]
    fn cluster_mode_matches_redis_cluster_in_select_hello_and_info() {
        let mut bench = mode();
        for command in [
            "READONLY",
            "READWRITE",
            "ASKING",
            "CLUSTER SAVECONFIG",
            "SELECT 0",
        ] {
            bench.check(command, "+OK\r\n");
        }
        bench.check("SELECT 1", "-ERR SELECT is not allowed in cluster mode\r\n");
        assert!(
            bench
                .run("HELLO")
                .contains("$4\r\nmode\r\n$7\r\ncluster\r\n")
        );
        let info = bench.run("INFO");
        assert!(info.contains("redis_mode:cluster\r\n") && info.contains("cluster_enabled:1\r\n"));
        assert!(bench.run("CLUSTER HELP").contains("+MYSHARDID\r\n"));
        bench.run("RESET");
        bench.check("READONLY", "+OK\r\n");
    }

    #[test]
    fn cluster_management_errors_name_the_dynamo_alternative() {
        let mut bench = mode();
        for (command, own) in [
            ("MEET h 1", "--join"),
            ("FORGET x", "REMOVE"),
            ("RESET", "LEAVE"),
            ("ADDSLOTS 1", "WEIGHT"),
            ("ADDSLOTSRANGE 1 2", "JOIN"),
            ("DELSLOTS 1", "DRAIN"),
            ("DELSLOTSRANGE 1 2", "DRAIN"),
            ("FLUSHSLOTS", "DRAIN"),
            ("SETSLOT 1 STABLE", "WEIGHT"),
            ("REPLICATE x", "REPLICAS"),
            ("BUMPEPOCH", "LAYOUT"),
            ("SET-CONFIG-EPOCH 1", "LAYOUT"),
        ] {
            let answer = bench.run(&format!("CLUSTER {command}"));
            let name = command.split(' ').next().unwrap();
            let reason = answer
                .strip_prefix(&format!("-ERR CLUSTER {name} is not supported: "))
                .unwrap_or_default();
            assert!(
                reason.contains("DYNAMO ") && reason.contains(own),
                "{answer}"
            );
            assert!(
                own == "--join" || by_full_name(format!("dynamo|{own}").as_bytes()).is_some(),
                "{own}"
            );
        }
    }
}
