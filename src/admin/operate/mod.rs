//! Replies to operator commands about members, hints, anti-entropy and terms.
//!
//! Nodes are identified by name, and times are integers in the unit of the field's name. Unknown values are nil and no field is
//! omitted, so all replies of a kind have the same shape.

mod backups;
mod layouts;
mod removal_loss;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::backups::{backup_list, backups};
use self::layouts::answer_of_layout;
use redynamo_base::id::{NodeId, Partition, Term};
use redynamo_base::metrics::REPAIRED_ROWS;
use redynamo_cluster::view::MemberStatus;
use redynamo_cluster::{ClusterView, Member, Membership, PeerDiagnosis, Placement};
use redynamo_commands::dynamo::operate::{FailoverRequest, OperatorRequest, SyncScope};
use redynamo_node::{BackupError, BackupTrigger, Failover, FailoverError, Node, SyncAge};
use redynamo_replica::HintStats;
use redynamo_replication::shared::trace::events_to_reply;
use redynamo_resp::Reply;
use redynamo_server::Server;
use redynamo_server::facts::oldest_hint_ms;
use redynamo_server::observe::hot::HotKeys;
use redynamo_server::observe::slow::SlowLog;
use redynamo_server::observe::system::now_ms;

pub(crate) fn answer_operator(server: &Server, asked: &OperatorRequest) -> Result<Reply, String> {
    let begun = |result: Result<(), BackupError>| {
        result
            .map(|()| Reply::ok())
            .map_err(|why| format!("ERR {why}"))
    };
    let (node, config) = (&server.node(), &server.settings().config());
    match asked {
        OperatorRequest::Nodes => Ok(nodes(node)),
        OperatorRequest::Hints => Ok(hints(node)),
        OperatorRequest::Sync => Ok(sync_status(node)),
        OperatorRequest::Terms(which) => terms(node, *which),
        OperatorRequest::Scrub { now } => Ok(server.scrubs().answer_scrub(*now)),
        OperatorRequest::Hot => Ok(hot_keys(server.hot_keys())),
        OperatorRequest::Slow(count) => Ok(slow_with_steps(server.slow_log(), *count)),
        OperatorRequest::SyncOf(partition) => sync_of(node, *partition),
        OperatorRequest::SyncNow(scope) => begin_sync(node, scope),
        OperatorRequest::Backups(rights) => Ok(backups(node, config, rights)),
        OperatorRequest::Backup { name, is_full } => {
            let trigger = if *is_full {
                BackupTrigger::FullCopy
            } else {
                BackupTrigger::Command
            };
            begun(node.backups.begin_backup(name, trigger))
        }
        OperatorRequest::BackupList { refresh } => Ok(backup_list(node, config, *refresh)),
        OperatorRequest::Restore(restore) => {
            let config = config.backup.clone();
            begun(node.backups.begin_restore((**restore).clone(), config))
        }
        OperatorRequest::Layout(asked) => answer_of_layout(node, asked),
        OperatorRequest::Failover(asked) => fail_over(server, node, asked),
    }
}

fn fail_over(server: &Server, node: &Node, asked: &FailoverRequest) -> Result<Reply, String> {
    let view = node.executor.view().load_full();
    let moved = match asked {
        FailoverRequest::From(called) => Ok(Failover::From(member_called(&view, called)?)),
        FailoverRequest::To(called) => Ok(Failover::To(member_called(&view, called)?)),
        FailoverRequest::FromMaster { tls } => {
            let master = server.sentinel_service().master(&view, *tls);
            master
                .map(|it| Failover::From(it.id))
                .ok_or(FailoverError::NoMajority)
        }
        FailoverRequest::ToThisNode => Ok(Failover::To(view.me)),
        FailoverRequest::Reset => Ok(Failover::Reset),
    };
    match (moved.and_then(|it| node.gossip.fail_over(it)), asked) {
        (Ok(()), _) => Ok(Reply::ok()),
        (Err(_), FailoverRequest::FromMaster { .. }) => {
            Err("NOGOODSLAVE No suitable replica to promote".to_owned())
        }
        (Err(why), _) => Err(format!("ERR {why}")),
    }
}

/// Returns the member with this name or id.
fn member_called(view: &ClusterView, called: &str) -> Result<NodeId, String> {
    find_member(view.nodes.values().map(|it| &it.member), called)
}

pub(crate) fn find_member<'a>(
    mut members: impl Iterator<Item = &'a Member>,
    called: &str,
) -> Result<NodeId, String> {
    let found = members.find(|it| it.name == called || it.id.to_string() == called);
    found
        .map(|it| it.id)
        .ok_or_else(|| format!("ERR there is no node {called}"))
}

pub(crate) fn nodes(node: &Node) -> Reply {
    let view = node.executor.view().load_full();
    let members = node.membership();
    let opinions = BTreeMap::from_iter(node.liveness.peer_diagnoses());
    Reply::array(view.nodes.values().map(|standing| {
        let id = standing.member.id;
        let described = described(&view, &members, standing);
        let believed = believed(&view, standing, opinions.get(&id));
        let own = local_only_fields(node, id == view.me);
        let tls = standing.member.with_tls_or_plaintext_port(true);
        let tls = tls.map(|member| ("tls-address", Reply::bulk(member.client_addr())));
        let fields = described.into_iter().chain(believed);
        Reply::map(fields.chain(round_trip(node, id)).chain(own).chain(tls))
    }))
}

/// Returns the `DYNAMO.NODES` fields that nodes do not share with each other. Their values are nil unless the entry describes
/// this node (`myself`).
fn local_only_fields(node: &Node, myself: bool) -> [(&'static str, Reply); 4] {
    let own = |reply: Reply| if myself { reply } else { Reply::Nil };
    let own_bool = |yes: bool| own(Reply::Bool(yes));

    let (replica, ring) = (node.replica(), node.executor.view().load().ring.clone());
    let hash = format!("{:032x}", ring.layout().hash());
    let intake = replica.write_acceptance();
    [
        ("amnesiac", own_bool(replica.identity().is_amnesiac())),
        ("sick", own_bool(intake.check_accepts_all_writes().is_err())),
        ("alone", own_bool(node.members.has_lost_all_peers())),
        ("layout-hash", own(Reply::bulk(hash))),
    ]
}

fn round_trip(node: &Node, id: NodeId) -> [(&'static str, Reply); 3] {
    let pace = node.executor.peer_latencies().for_peer(id);
    let same = !node.gossip.peers_with_other_layout().contains(&id);
    [
        ("mean-us", micros(pace.mean())),
        ("p99-us", micros(pace.p99())),
        ("same-layout", Reply::Bool(same)),
    ]
}

/// The hints that this node keeps, by owner.
fn hints(node: &Node) -> Reply {
    let view = node.executor.view().load_full();
    let stats = node.replica().hints().stats();
    let sum = |of: fn(&HintStats) -> u64| int(stats.values().map(of).sum());
    let now = now_ms();
    let owners = stats.iter().map(|(owner, stats)| {
        Reply::map([
            ("node", node_or_nil(&view, Some(*owner))),
            ("live", Reply::Bool(view.is_live(*owner))),
            ("count", int(stats.count)),
            ("bytes", int(stats.bytes)),
            ("oldest-ms", age(stats.oldest_ms, now)),
            ("skipped", int(stats.skipped)),
        ])
    });
    let oldest = oldest_hint_ms(stats.values()).unwrap_or(0);
    Reply::map([
        ("count", sum(|stats| stats.count)),
        ("bytes", sum(|stats| stats.bytes)),
        ("oldest-ms", age(oldest, now)),
        ("skipped", sum(|stats| stats.skipped)),
        ("owners", Reply::array(owners)),
    ])
}

fn sync_status(node: &Node) -> Reply {
    let view = node.executor.view().load_full();
    let status = node.sync_schedule.sync_status();
    let pairs = node.sync_schedule.sync_ages();
    let peers: BTreeSet<NodeId> = pairs.iter().map(|pair| pair.peer).collect();
    let running = status.running.map(|(peer, partitions)| {
        Reply::map([
            ("node", node_or_nil(&view, Some(peer))),
            ("partitions", int(partitions as u64)),
        ])
    });
    let repaired = REPAIRED_ROWS.all().map(|(cause, rows)| (cause, int(rows)));
    let nodes = peers.iter().map(|peer| verified_with(&view, *peer, &pairs));
    Reply::map([
        ("period-ms", millis(status.period)),
        ("pairs", int(status.pairs as u64)),
        ("overdue", int(status.overdue as u64)),
        ("wanted", int(status.wanted as u64)),
        ("oldest", pair_or_nil(&view, status.oldest)),
        ("oldest-live", pair_or_nil(&view, status.oldest_live)),
        ("running", running.unwrap_or(Reply::Nil)),
        ("nodes", Reply::array(nodes)),
        ("repaired", Reply::map(repaired)),
        ("background", background_reply(node)),
    ])
}

/// Reports when anti-entropy last compared this node's replica of `partition` with each other owner.
fn sync_of(node: &Node, partition: Partition) -> Result<Reply, String> {
    let view = node.executor.view().load_full();
    if !view.owns(partition) {
        return Err(format!("ERR this node owns no partition {}", partition.0));
    }
    let mut pairs = node.sync_schedule.sync_ages();
    pairs.retain(|pair| pair.partition == partition);
    let replies = pairs.into_iter().map(|pair| pair_or_nil(&view, Some(pair)));
    Ok(Reply::array(replies))
}

/// Schedules immediate anti-entropy, and returns the number of (partition, peer) pairs to compare.
fn begin_sync(node: &Node, scope: &SyncScope) -> Result<Reply, String> {
    let view = node.executor.view().load_full();
    let (partition, peer) = match scope {
        SyncScope::All => (None, None),
        SyncScope::Partition(partition) if view.owns(*partition) => (Some(*partition), None),
        SyncScope::Partition(partition) => {
            return Err(format!("ERR this node owns no partition {}", partition.0));
        }
        SyncScope::Node(called) => (None, Some(member_called(&view, called)?)),
    };
    Ok(int(
        node.sync_schedule.schedule_syncs_now(partition, peer) as u64
    ))
}

/// Returns the current rate limit of background work, and the reason for it.
fn background_reply(node: &Node) -> Reply {
    let throttle = node.executor.background_throttle();
    let slice = throttle.current_rate();
    Reply::map([
        ("bytes-per-second", int(slice.bytes_per_s)),
        ("reason", Reply::bulk_static(slice.reason.name())),
        ("foreground-p99-us", micros(slice.foreground)),
        ("calm-p99-us", micros(slice.calm)),
        ("limit-us", micros(slice.limit)),
        ("waited-ms", int(throttle.total_wait().as_millis() as u64)),
    ])
}

fn terms(node: &Node, which: Option<Partition>) -> Result<Reply, String> {
    let view = node.executor.view().load_full();
    let partitions = view.ring.partitions();
    let count = partitions.count();
    if let Some(Partition(at)) = which.filter(|at| at.0 >= count) {
        return Err(format!("ERR there is no partition {at}: there are {count}"));
    }
    let wanted = partitions
        .iter()
        .filter(|at| which.map_or(view.owns(*at), |which| which == *at));
    Ok(Reply::array(wanted.map(|at| term_reply(node, &view, at))))
}

fn term_reply(node: &Node, view: &ClusterView, partition: Partition) -> Reply {
    let term = Some(node.replica().terms().latest(partition)).filter(|term| *term != Term::NONE);
    let coordinator = view.coordinator(partition);
    let is_settled = node.executor.terms().is_authoritative(partition);
    let owners = view.ring.owners(partition).iter().copied();
    Reply::map([
        ("partition", Reply::Int(partition.0.into())),
        ("owners", names(view, owners)),
        ("coordinator", node_or_nil(view, coordinator)),
        ("settled", Reply::Bool(is_settled)),
        ("term", int(term.map_or(0, |term| term.number))),
        ("claimed-by", node_or_nil(view, term.map(|term| term.node))),
    ])
}

/// Returns the slow log entries with their traces, newest first.
pub(crate) fn slow_with_steps(slow: &SlowLog, count: usize) -> Reply {
    Reply::array(slow.latest(count).into_iter().map(|entry| {
        let args = entry.args.into_iter().map(Reply::Bulk);
        Reply::map([
            ("id", int(entry.id)),
            ("at", int(entry.at_s)),
            ("took-us", int(entry.took_us)),
            ("command", Reply::array(args)),
            ("client", Reply::bulk(entry.addr)),
            ("client-name", Reply::Bulk(entry.name)),
            ("steps", events_to_reply(entry.steps)),
        ])
    }))
}

/// Returns keys with their commands per second, the hottest first.
pub(crate) fn hot_keys(hot: &HotKeys) -> Reply {
    let hottest = hot.hottest(std::time::Instant::now());
    let reply =
        |(key, rate): (_, f64)| Reply::array([Reply::Bulk(key), Reply::Double(rate.round())]);
    Reply::array(hottest.into_iter().map(reply))
}

/// Returns the fields that a member announces, and its position in the layout.
fn described(
    view: &ClusterView,
    members: &Membership,
    standing: &MemberStatus,
) -> [(&'static str, Reply); 11] {
    let (member, id) = (&standing.member, standing.member.id);
    let place = members.latest_placement(id).unwrap_or(Placement {
        weight: member.weight,
        zone: member.zone.clone(),
    });
    let partitions = view.ring.partitions().iter();
    let coordinated = partitions.filter(|at| view.coordinator(*at) == Some(id));
    [
        ("id", Reply::bulk(id.to_string())),
        ("name", Reply::bulk(member.name.clone())),
        ("address", Reply::bulk(member.client_addr())),
        ("peer-address", Reply::bulk(member.peer_addr())),
        ("zone", Reply::bulk(place.zone)),
        ("weight", int(place.weight.into())),
        ("state", Reply::bulk_static(members.state_of(member).name())),
        ("incarnation", int(member.incarnation)),
        ("features", int(member.features)),
        ("owned", int(view.ring.layout().share(id).owned)),
        ("coordinated", int(coordinated.count() as u64)),
    ]
}

/// The failure detector's opinion of a member, with its evidence. A node has no opinion of itself.
fn believed(
    view: &ClusterView,
    standing: &MemberStatus,
    opinion: Option<&PeerDiagnosis>,
) -> [(&'static str, Reply); 10] {
    let verdict = opinion.map(|it| it.verdict.name());
    let phi = opinion.map_or(0.0, |it| it.phi);
    let ahead_ms = opinion.and_then(|it| it.ahead_ms);
    let reached_by = opinion.into_iter().flat_map(|it| &it.reached_by);
    let missed_by = opinion.into_iter().flat_map(|it| &it.missed_by);
    let silence = opinion.and_then(|opinion| opinion.silence);
    [
        ("myself", Reply::Bool(standing.member.id == view.me)),
        ("live", Reply::Bool(standing.live)),
        ("ready", Reply::Bool(standing.health.ready)),
        ("counted", Reply::Bool(standing.health.votes)),
        ("opinion", verdict.map_or(Reply::Nil, Reply::bulk_static)),
        ("phi", Reply::Double((phi * 100.0).round() / 100.0)),
        ("silent-ms", silence.map_or(Reply::Nil, millis)),
        ("clock-ahead-ms", ahead_ms.map_or(Reply::Nil, Reply::Int)),
        ("reached-by", names(view, reached_by.copied())),
        ("missed-by", names(view, missed_by.copied())),
    ]
}

/// Returns the node's name, its id if the name is unknown, or nil for `None`.
pub(crate) fn node_or_nil(view: &ClusterView, node: Option<NodeId>) -> Reply {
    node.map_or(Reply::Nil, |id| Reply::bulk(name_of(view, id)))
}

pub(crate) fn name_of(view: &ClusterView, id: NodeId) -> String {
    let known = view.nodes.get(&id);
    known.map_or_else(|| id.to_string(), |it| it.member.name.clone())
}

pub(crate) fn names(view: &ClusterView, nodes: impl IntoIterator<Item = NodeId>) -> Reply {
    Reply::array(nodes.into_iter().map(|id| Reply::bulk(name_of(view, id))))
}

/// Describes a (partition, peer) pair, with the time since its last anti-entropy run, or since startup if there was none.
fn pair_or_nil(view: &ClusterView, pair: Option<SyncAge>) -> Reply {
    pair.map_or(Reply::Nil, |pair| {
        Reply::map([
            ("partition", Reply::Int(pair.partition.0.into())),
            ("node", node_or_nil(view, Some(pair.peer))),
            ("live", Reply::Bool(view.is_live(pair.peer))),
            ("age-ms", millis(pair.age)),
            ("verified", Reply::Bool(pair.once)),
        ])
    })
}

/// Summarizes the anti-entropy state with one peer.
fn verified_with(view: &ClusterView, peer: NodeId, pairs: &[SyncAge]) -> Reply {
    let shared = || pairs.iter().filter(|pair| pair.peer == peer);
    let oldest = shared().map(|pair| pair.age).max().unwrap_or_default();
    let verified = shared().filter(|pair| pair.once).count();
    Reply::map([
        ("node", node_or_nil(view, Some(peer))),
        ("live", Reply::Bool(view.is_live(peer))),
        ("partitions", int(shared().count() as u64)),
        ("verified", int(verified as u64)),
        ("oldest-ms", millis(oldest)),
    ])
}

pub(crate) fn int(value: u64) -> Reply {
    Reply::Int(value.try_into().unwrap_or(i64::MAX))
}

fn micros(time: Option<Duration>) -> Reply {
    time.map_or(Reply::Nil, |time| int(time.as_micros() as u64))
}

pub(crate) fn millis(time: Duration) -> Reply {
    int(time.as_millis() as u64)
}

/// Returns the milliseconds since `since_ms`, or nil if that is unset (0).
fn age(since_ms: u64, now_ms: u64) -> Reply {
    if since_ms == 0 {
        Reply::Nil
    } else {
        int(now_ms.saturating_sub(since_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{run, server, server_among};
    use redynamo_resp::Reply::{Bool, Int};

    fn field(map: &Reply, name: &str) -> Reply {
        let Reply::Map(pairs) = map else {
            panic!("{map:?} is no map")
        };
        let found = pairs
            .iter()
            .find(|(key, _)| *key == Reply::bulk(name.to_owned()));
        found
            .unwrap_or_else(|| panic!("no {name} in {map:?}"))
            .1
            .clone()
    }

    fn array(reply: Reply) -> Vec<Reply> {
        let Reply::Array(items) = reply else {
            panic!("{reply:?} is no array")
        };
        items
    }

    /// Names of the fields of a map, in order.
    fn shape(map: &Reply) -> Vec<Reply> {
        let Reply::Map(pairs) = map else {
            panic!("{map:?} is no map")
        };
        pairs.iter().map(|(name, _)| name.clone()).collect()
    }

    #[test]
    fn dynamo_nodes_lists_every_member_with_the_same_fields() {
        let nodes = array(run(&server_among(2, "").0, "DYNAMO NODES"));
        assert_eq!(nodes.len(), 2);
        let (own, other) = (&nodes[0], &nodes[1]);
        assert_eq!(shape(own), shape(other));
        assert_eq!(
            (
                field(own, "myself"),
                field(own, "live"),
                field(own, "owned")
            ),
            (Bool(true), Bool(true), Int(16))
        );
        assert_eq!(
            (
                field(other, "myself"),
                field(other, "live"),
                field(other, "coordinated")
            ),
            (Bool(false), Bool(false), Int(0))
        );
        assert_eq!(
            field(other, "peer-address"),
            Reply::bulk_static("127.0.0.1:16379")
        );
        assert_eq!(
            field(own, "coordinated"),
            Int(16),
            "nobody else is there to do it"
        );
        assert_eq!(
            (field(own, "amnesiac"), field(other, "amnesiac")),
            (Bool(false), Reply::Nil)
        );
        assert_eq!(
            (field(own, "opinion"), field(other, "opinion")),
            (Reply::Nil, Reply::bulk_static("away"))
        );
        assert_eq!(
            (field(own, "phi"), field(other, "phi")),
            (Reply::Double(0.0), Reply::Double(99.0))
        );
        assert_eq!(
            (field(own, "state"), field(other, "same-layout")),
            (Reply::bulk_static("up"), Bool(true))
        );
    }

    #[test]
    fn hints_are_reported_per_owner_and_in_total() {
        let server = server_among(2, "").0;
        let none = run(&server, "DYNAMO.HINTS");
        assert_eq!(
            (field(&none, "count"), field(&none, "oldest-ms")),
            (Int(0), Reply::Nil)
        );
        assert_eq!(field(&none, "owners"), Reply::Array(vec![]));
        let region = server
            .node()
            .executor
            .region_of(redynamo_base::id::Db(0), b"k");
        let kept = redynamo_model::Delta::new(region);
        for at in [1_000, 2_000] {
            server
                .node()
                .replica()
                .hints()
                .store_for_own_write(NodeId(2), &kept, at)
                .unwrap();
        }
        let some = run(&server, "DYNAMO HINTS");
        assert_eq!(shape(&some), shape(&none));
        assert_eq!(field(&some, "count"), Int(2));
        let owners = array(field(&some, "owners"));
        assert_eq!(
            (owners.len(), field(&owners[0], "node")),
            (1, Reply::bulk_static("node-2"))
        );
        let Int(age) = field(&owners[0], "oldest-ms") else {
            panic!("an age")
        };
        assert!(
            age > 1_600_000_000_000,
            "{age} milliseconds since the first second of 1970"
        );
    }

    #[test]
    fn terms_are_reported_for_one_or_all_owned_partitions() {
        let server = server();
        assert_eq!(array(run(&server, "DYNAMO TERMS")).len(), 16);
        let node = server.node().me;
        server
            .node()
            .replica()
            .terms()
            .grant_terms(&[(Partition(3), Term { number: 7, node })])
            .unwrap();
        let of_three = array(run(&server, "DYNAMO.TERMS 3"));
        let [term] = &of_three[..] else { panic!("one") };
        assert_eq!(
            (field(term, "partition"), field(term, "term")),
            (Int(3), Int(7))
        );
        assert_eq!(field(term, "claimed-by"), Reply::bulk_static("node-1"));
        let of_four = array(run(&server, "DYNAMO.TERMS 4"));
        assert_eq!(
            (field(&of_four[0], "term"), field(&of_four[0], "claimed-by")),
            (Int(0), Reply::Nil)
        );
        assert_eq!(shape(term), shape(&of_four[0]));
        assert!(run(&server, "DYNAMO TERMS 16").is_error());
    }

    #[test]
    fn syncs_are_reported_per_node_and_partition_and_can_be_requested() {
        let node = server_among(2, "").0;
        let status = run(&node, "DYNAMO SYNC");
        let nodes = array(field(&status, "nodes"));
        assert_eq!((nodes.len(), field(&nodes[0], "partitions")), (1, Int(16)));
        assert_eq!(
            (field(&nodes[0], "node"), field(&nodes[0], "verified")),
            (Reply::bulk_static("node-2"), Int(0))
        );
        assert_eq!(
            (field(&status, "pairs"), field(&status, "wanted")),
            (Int(16), Int(0))
        );
        assert_eq!(
            (field(&status, "running"), field(&status, "oldest-live")),
            (Reply::Nil, Reply::Nil)
        );
        assert_eq!(field(&field(&status, "oldest"), "live"), Bool(false));
        let [one] = &array(run(&node, "DYNAMO.SYNC PARTITION 3"))[..] else {
            panic!("one pair")
        };
        assert_eq!(
            (field(one, "partition"), field(one, "verified")),
            (Int(3), Bool(false))
        );
        assert_eq!(run(&node, "DYNAMO SYNC NOW 3"), Int(1));
        assert_eq!(run(&node, "DYNAMO SYNC NOW node-2"), Int(16));
        assert_eq!(run(&node, "DYNAMO SYNC NOW 0000000000000002"), Int(16));
        assert_eq!(field(&run(&node, "DYNAMO SYNC"), "wanted"), Int(16));
        for wrong in [
            "DYNAMO SYNC NOW nobody",
            "DYNAMO SYNC NOW 16",
            "DYNAMO SYNC PARTITION 16",
        ] {
            assert!(run(&node, wrong).is_error(), "{wrong}");
        }
        assert_eq!(
            shape(&status),
            shape(&run(&server(), "DYNAMO.SYNC")),
            "alone, too"
        );
    }

    #[test]
    fn sync_status_reports_the_background_throttle_and_repair_causes() {
        let status = run(&server(), "DYNAMO SYNC");
        let background = field(&status, "background");
        assert_eq!(field(&background, "reason"), Reply::bulk_static("idle"));
        assert_eq!(field(&background, "calm-p99-us"), Reply::Nil);
        assert_eq!(
            shape(&field(&status, "repaired")),
            ["read", "sync", "hint", "gap"].map(Reply::bulk_static)
        );
    }
}
