//! `DYNAMO.OVERVIEW`: the status of the cluster as a map, for the console.

use std::collections::BTreeMap;

use super::doctor::{Grade, findings};
use super::{Survey, SurveyedNode, status, survey};
use crate::operate::{int, name_of};
use crate::probe::probed_health;
use redynamo_base::history::HISTORY;
use redynamo_base::id::{ActorId, NodeId};
use redynamo_base::metrics::BUCKETS_US;
use redynamo_base::timeouts::replication::PROBE_WAIT;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::spec::{Flags, Group, Handler};
use redynamo_resp::Reply;
use redynamo_server::Server;
use redynamo_server::observe::stats::Stats;

/// The numbers of a node's report that the overview passes on.
const COUNTERS: [&str; 14] = [
    "client_commands",
    "client_errors",
    "storage_disk_bytes",
    "disk_free_bytes",
    "disk_size_bytes",
    "hints",
    "hint_bytes",
    "hints_oldest_seconds",
    "repaired_by_read",
    "repaired_by_sync",
    "repaired_by_hint",
    "repaired_by_gap",
    "oldest_unverified_seconds",
    "sync_overdue",
];

/// Returns lines for a node's report that count its clients' commands, without those that only ask about the cluster.
pub(super) fn traffic_lines(stats: &Stats) -> String {
    let (mut commands, mut errors, mut buckets) = (0, 0, [0; BUCKETS_US.len() + 1]);
    for (spec, stats) in stats.commands() {
        let has_keys = matches!(
            spec.run,
            Handler::Read(_) | Handler::Write(_) | Handler::Prefix(_)
        );
        if spec.group == Group::Dynamo && !has_keys || spec.name == "QUIT" {
            continue;
        }
        commands += stats.calls.get() + stats.rejected.get();
        errors += stats.failed.get() + stats.rejected.get();
        if !spec.flags.has(Flags::BLOCKING) {
            buckets
                .iter_mut()
                .zip(&stats.buckets)
                .for_each(|(sum, it)| *sum += it.get());
        }
    }
    let buckets = buckets.map(|it| it.to_string()).join(",");
    format!(
        "client_commands:{commands}\r\nclient_errors:{errors}\r\nclient_latencies:{buckets}\r\n"
    )
}

pub(crate) async fn build(server: &Server) -> Reply {
    let _ = probed_health(server, PROBE_WAIT).await;
    let node = server.node();
    let survey = survey(server, &node).await;
    let problems = findings(&survey)
        .into_iter()
        .filter(|it| it.grade != Grade::Good);
    let problems = problems.map(|it| {
        Reply::map([
            ("grade", Reply::bulk_static(it.grade.word())),
            ("what", Reply::bulk(it.what)),
            ("advice", Reply::bulk(it.advice)),
        ])
    });
    let writers = HISTORY.writers().into_iter();
    let writers =
        writers.map(|(actor, name)| (Reply::bulk(ActorId(actor).to_string()), Reply::bulk(name)));
    let view = node.executor.view().load();
    Reply::map([
        ("node", Reply::bulk(name_of(&view, view.me))),
        (
            "uptime-ms",
            int(survey.at.duration_since(server.started()).as_millis() as u64),
        ),
        ("verdict", Reply::bulk(survey.verdict())),
        ("contents", Reply::bulk(status::contents(&survey))),
        ("problems", Reply::array(problems)),
        (
            "nodes",
            Reply::array(survey.nodes.iter().map(describe_node)),
        ),
        ("ring", ring(&survey, &view)),
        ("latency-bounds-us", Reply::array(BUCKETS_US.map(int))),
        ("writers", Reply::Map(writers.collect())),
    ])
}

fn describe_node(node: &SurveyedNode) -> Reply {
    let report = node.own.as_ref().map_or(Reply::Nil, |own| {
        let latencies = own
            .text("client_latencies")
            .split(',')
            .filter_map(|it| it.parse().ok());
        let counters = COUNTERS.map(|name| (name, int(own.number(name) as u64)));
        let others = [
            ("version", Reply::bulk(own.version().to_owned())),
            ("client_latencies", Reply::array(latencies.map(int))),
        ];
        Reply::map(counters.into_iter().chain(others))
    });
    Reply::map([
        ("name", Reply::bulk(node.name.clone())),
        ("address", Reply::bulk(node.address.clone())),
        ("zone", Reply::bulk(node.zone.clone())),
        ("state", Reply::bulk(status::state_of(node).to_owned())),
        ("report", report),
    ])
}

/// Lists for each partition its coordinator and then its owners, as positions in the list of nodes.
fn ring(survey: &Survey, view: &ClusterView) -> Reply {
    let position = |id: &NodeId| {
        let text = id.to_string();
        Some((*id, survey.nodes.iter().position(|it| it.id == text)?))
    };
    let positions = BTreeMap::from_iter(view.nodes.keys().filter_map(position));
    let shown = |id: Option<NodeId>| {
        id.and_then(|id| positions.get(&id))
            .map_or(Reply::Nil, |at| int(*at as u64))
    };
    Reply::array(view.ring.partitions().iter().map(|at| {
        let owners = view.ring.owners(at).iter().copied().map(Some);
        Reply::array([view.coordinator(at)].into_iter().chain(owners).map(shown))
    }))
}
