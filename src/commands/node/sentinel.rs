//! `SENTINEL` emulation. Every node directs Sentinel clients to one node, which it reports as the master; the other nodes appear
//! as replicas.

use bytes::Bytes;

use crate::core::call::Call;
use crate::core::errors::{Answer, CommandError, unknown_command};
use crate::core::facts::{SentinelFacts, SentinelNode};
use crate::core::handling::Mark;
use crate::core::host::Host;
use crate::core::operator::{FailoverRequest, OperatorRequest};
use crate::core::session::Session;
use crate::core::spec::{Flags, Group, Handler, NodeFn, Spec};
use crate::help;
use redynamo_base::program::VERSION;
use redynamo_base::version::redis_version;
use redynamo_resp::Reply;

pub static TABLE: &[Spec] = &[
    sub("CKQUORUM", "master-name", check_quorum).doc(
        "Checks whether this node can reach a write quorum.",
        "2.8.4",
        "O(1)",
    ),
    sub("FAILOVER", "master-name", failover)
        .doc(
            "Makes another node the coordinator and the advertised master.",
            "2.8.4",
            "O(1)",
        )
        .flags(Flags::ADMIN)
        .categories(&[]),
    by_name("GET-MASTER-ADDR-BY-NAME", address).doc(
        "Returns the address of the node advertised as master.",
        "2.8.4",
        "O(1)",
    ),
    help::spec("SENTINEL", Group::Server, "6.2.0"),
    by_name("MASTER", master).doc("Describes the node advertised as master.", "2.8.4", "O(1)"),
    sub("MASTERS", "", masters).doc(
        "Describes the advertised master for each master name.",
        "2.8.4",
        "O(1)",
    ),
    sub("MYID", "", my_id).doc("Returns the id of this node.", "6.2.0", "O(1)"),
    by_name("REPLICAS", replicas).doc(
        "Describes all nodes except the advertised master.",
        "5.0.0",
        "O(N)",
    ),
    by_name("SENTINELS", sentinels).doc(
        "Describes the cluster's other nodes as Sentinels.",
        "2.8.4",
        "O(N)",
    ),
    by_name("SLAVES", replicas).doc("The former name of SENTINEL REPLICAS.", "2.8.0", "O(N)"),
];

/// `LOADING` makes redis-py ask the next Sentinel; it would pass any other error on to the application. Other
/// libraries move on only if the connection fails, so `sentinel-port` closes its connections instead.
const NO_MASTER: &str =
    "LOADING this node reaches too few others to name a master: ask another node";
const NOT_HOME: &str = "LOADING this site follows another: ask a node of that";

/// Declares a `SENTINEL` subcommand. Unlike in Redis Sentinel, a query needs no admin rights, because applications send it as their
/// normal user.
const fn sub(name: &'static str, syntax: &'static str, run: NodeFn) -> Spec {
    Spec::new(name, syntax, Group::Server, Handler::Node(run))
        .of("SENTINEL")
        .flags(Flags::NOSCRIPT.and(Flags::STALE))
        .categories(&["connection"])
}

/// Declares a query for the addresses of a master name. The reply waits until the other nodes know the name, if it is new.
const fn by_name(name: &'static str, run: NodeFn) -> Spec {
    sub(name, "master-name", run).mark(Mark::ChangesSettings)
}

/// Returns the facts for a query that [`by_name`] declares.
fn facts_by_name(
    call: &Call,
    session: &Session,
    host: &dyn Host,
) -> Result<SentinelFacts, CommandError> {
    if !host.adopt_master_name(call.arg(2)) {
        return Err("ERR No such master with that name".into());
    }
    Ok(host.sentinel(session))
}

fn master_of(facts: &SentinelFacts) -> Result<&SentinelNode, CommandError> {
    let master = facts.nodes.iter().find(|node| node.is_master);
    master.ok_or(
        if facts.is_follower {
            NOT_HOME
        } else {
            NO_MASTER
        }
        .into(),
    )
}

fn address(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    // A client asks its next Sentinel if one does not know the master.
    let Some(facts) = facts_by_name(call, session, host)
        .ok()
        .filter(|it| !it.is_follower)
    else {
        return Ok(Reply::NilArray);
    };
    let master = master_of(&facts)?;
    Ok(Reply::array(
        [master.host.clone(), master.port.to_string()].map(Reply::bulk),
    ))
}

fn check_quorum(_: &Call, session: &Session, host: &dyn Host) -> Answer {
    let facts = host.sentinel(session);
    let usable = facts.nodes.iter().filter(|node| node.is_up).count();
    if master_of(&facts).is_err() {
        return Err(format!(
            "NOQUORUM {usable} usable Sentinels. Too few nodes are reachable to write"
        )
        .into());
    }
    let text =
        format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached");
    Ok(Reply::Simple(text.into()))
}

fn failover(_: &Call, session: &Session, host: &dyn Host) -> Answer {
    let asked = FailoverRequest::FromMaster { tls: session.tls };
    Ok(host.operate(&OperatorRequest::Failover(asked))?)
}

fn my_id(_: &Call, session: &Session, host: &dyn Host) -> Answer {
    let facts = host.sentinel(session);
    let me = facts.nodes.into_iter().find(|node| node.is_myself);
    Ok(me.map_or(Reply::Nil, |me| Reply::bulk(me.id)))
}

fn master(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    describe_master(&facts_by_name(call, session, host)?, call.arg(2).clone())
}

fn masters(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let facts = host.sentinel(session);
    // Unless this node is meant to act as a Sentinel, report an unknown command. RedisInsight and StackExchange.Redis probe every
    // server with `SENTINEL MASTERS`, and treat it as a Sentinel if the command succeeds.
    if !facts.lists_names {
        return Err(unknown_command(call.args));
    }
    let describe = |name: &String| describe_master(&facts, name.clone().into());
    let all = facts.names.iter().map(describe);
    all.collect::<Result<_, _>>().map(Reply::Array)
}

fn describe_master(facts: &SentinelFacts, name: Bytes) -> Answer {
    let (node, count) = (master_of(facts)?, facts.nodes.len());
    let more = [
        ("role-reported", "master".into()),
        ("down-after-milliseconds", facts.down_after_ms.to_string()),
        // Nodes choose the master without an election, so the epoch is always 0.
        ("config-epoch", "0".into()),
        ("num-slaves", (count - 1).to_string()),
        ("num-other-sentinels", (count - 1).to_string()),
        ("quorum", facts.write_quorum.min(count).to_string()),
    ];
    Ok(describe(node, name, node.port, "master", more))
}

fn replicas(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let facts = facts_by_name(call, session, host)?;
    let master = master_of(&facts)?;
    let others = facts.nodes.iter().filter(|node| !node.is_master);
    Ok(Reply::array(others.map(|node| {
        let link = if node.is_up { "ok" } else { "err" };
        let more = [
            ("role-reported", "slave".into()),
            ("master-link-status", link.into()),
            ("master-host", master.host.clone()),
            ("master-port", master.port.to_string()),
            ("slave-priority", "100".into()),
            ("slave-repl-offset", "0".into()),
        ];
        let name = format!("{}:{}", node.host, node.port);
        describe(node, name.into(), node.port, "slave", more)
    })))
}

fn sentinels(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let facts = facts_by_name(call, session, host)?;
    let others = facts.nodes.iter().filter(|node| !node.is_myself);
    Ok(Reply::array(others.filter_map(|node| {
        let name = node.id.clone().into();
        Some(describe(node, name, node.sentinel_port?, "sentinel", []))
    })))
}

fn describe(
    node: &SentinelNode,
    name: Bytes,
    port: u16,
    role: &str,
    more: impl IntoIterator<Item = (&'static str, String)>,
) -> Reply {
    let flags = if node.is_up {
        role.into()
    } else {
        format!("s_down,{role},disconnected")
    };
    // Predis reads these fields by position.
    let common = [
        ("ip", node.host.clone()),
        ("port", port.to_string()),
        ("runid", node.id.clone()),
        ("flags", flags),
    ];
    // rueidis recognizes a failed replica by this field, not by its flags.
    let down = (!node.is_up).then(|| ("s-down-time", node.down_ms.to_string()));
    let fields = common
        .into_iter()
        .chain(down)
        .chain(more)
        .map(|(field, value)| (field, Reply::bulk(value)));
    Reply::map([("name", Reply::Bulk(name))].into_iter().chain(fields))
}

/// `ROLE` on `sentinel-port`.
pub(super) fn role(facts: SentinelFacts) -> Reply {
    Reply::array([
        Reply::bulk_static("sentinel"),
        Reply::array(facts.names.into_iter().map(Reply::bulk)),
    ])
}

/// Builds the `INFO` reply for `sentinel-port`, which reveals nothing about the data.
pub(super) fn info(facts: &SentinelFacts) -> Reply {
    let mut lines = vec![
        "# Server".into(),
        format!("redis_version:{}", redis_version()),
        format!("redynamo_version:{VERSION}"),
        "redis_mode:sentinel\r\n\r\n# Sentinel".into(),
        format!("sentinel_masters:{}", facts.names.len()),
    ];
    let state = master_of(facts).map_or("odown".into(), |node| {
        format!("ok,address={}:{}", node.host, node.port)
    });
    let (count, others) = (facts.nodes.len(), facts.nodes.len().saturating_sub(1));
    for (at, name) in facts.names.iter().enumerate() {
        lines.push(format!(
            "master{at}:name={name},status={state},slaves={others},sentinels={count}"
        ));
    }
    Reply::text(lines.join("\r\n") + "\r\n")
}
