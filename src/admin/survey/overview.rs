//! `DYNAMO.OVERVIEW`: the status of the cluster as a map, for the console.

use std::collections::BTreeMap;

use super::doctor::{Finding, Grade, findings};
use super::{Survey, SurveyedNode, status, survey};
use crate::figures::SAMPLE_MS;
use crate::operate::{int, name_of};
use crate::probe::probed_health;
use redynamo_base::history::HISTORY;
use redynamo_base::id::{ActorId, NodeId};
use redynamo_base::metrics::BUCKETS_US;
use redynamo_base::timeouts::replication::PROBE_WAIT;
use redynamo_cluster::{ClusterView, Membership};
use redynamo_config::Requirement;
use redynamo_resp::Reply;
use redynamo_ring::Layout;
use redynamo_server::Server;
use redynamo_server::observe::system::now_ms;

/// The numbers of a node's report that the overview passes on. One that the node's release lacks is nil.
const COUNTERS: &[&str] = &[
    "client_commands",
    "client_errors",
    "coordinated_steps",
    "coordinated_quorums",
    "used_memory_rss",
    "uptime_in_seconds",
    "backup_failed",
    "backup_overdue",
    "archive_behind",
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

/// Returns the line of a node's report that says where its console is: the scheme and the port, or nothing.
pub(super) fn console_line(server: &Server) -> String {
    let config = server.settings().config();
    let scheme = match config.tls.admin_port {
        Requirement::Yes => "https",
        _ => "http",
    };
    let place = config.admin_port.map(|port| format!("{scheme}:{port}"));
    format!("console:{}\r\n", place.unwrap_or_default())
}

fn is_changing(survey: &Survey) -> bool {
    survey.answered().any(|(_, own)| own.is("layout_changing"))
}

/// Returns the problems, without those that are only signs of a planned change. A change cannot finish while a member is
/// away, so then nothing is left out.
fn unplanned_problems(survey: &Survey) -> Vec<Finding> {
    let mut calm = survey.clone();
    if survey.answered().count() == survey.nodes.len() {
        // Nodes switch partitions one after another, and compare copies only once they have them.
        let signs: &[&str] = if is_changing(survey) {
            &["layout_changing", "layout_hash", "sync_overdue"]
        } else {
            &[]
        };
        for node in &mut calm.nodes {
            let Ok(own) = &mut node.own else { continue };
            own.info.retain(|name, _| !signs.contains(&name.as_str()));
            // A newcomer has missed nothing that it should have.
            if node.owned == 0 {
                own.info.insert("caught_up".into(), "1".into());
            }
        }
    }
    let mut problems = findings(&calm);
    problems.retain(|it| it.grade >= Grade::Doubtful);
    problems
}

pub(crate) async fn build(server: &Server) -> Reply {
    let _ = probed_health(server, PROBE_WAIT).await;
    let node = server.node();
    let survey = survey(server, &node).await;
    let problems = unplanned_problems(&survey).into_iter().map(|it| {
        Reply::map([
            ("grade", Reply::bulk_static(it.grade.word())),
            ("what", Reply::bulk(it.what)),
            ("advice", Reply::bulk(it.advice)),
        ])
    });
    let writers = HISTORY.writers().into_iter();
    let writers =
        writers.map(|(actor, name)| (Reply::bulk(ActorId(actor).to_string()), Reply::bulk(name)));
    let (view, members) = (node.executor.view().load(), node.membership());
    let nodes = survey.nodes.iter().map(|it| describe_node(it, &members));
    let has_schedule = server.settings().config().backup.schedule.is_some();
    Reply::map([
        ("node", Reply::bulk(name_of(&view, view.me))),
        (
            "uptime-ms",
            int(survey.at.duration_since(server.started()).as_millis() as u64),
        ),
        ("now-ms", int(now_ms())),
        ("sample-ms", int(SAMPLE_MS)),
        ("verdict", Reply::bulk(survey.verdict())),
        ("contents", Reply::bulk(status::contents(&survey))),
        (
            "link",
            status::link(&survey).map_or(Reply::Nil, Reply::bulk),
        ),
        ("problems", Reply::array(problems)),
        ("changing", Reply::Bool(is_changing(&survey))),
        ("backups-scheduled", Reply::Bool(has_schedule)),
        ("nodes", Reply::array(nodes)),
        ("ring", ring(&survey, &view)),
        ("latency-bounds-us", Reply::array(BUCKETS_US.map(int))),
        ("writers", Reply::Map(writers.collect())),
    ])
}

/// Returns whether the layout change in progress adds or removes this node.
fn part_in_change(node: &SurveyedNode, members: &Membership) -> Option<&'static str> {
    let (now, next) = (members.active_layout(), members.latest_layout());
    let is_in = |layout: &Layout| {
        layout
            .members()
            .iter()
            .any(|it| it.id.to_string() == node.id)
    };
    match (is_in(&now), is_in(&next)) {
        (false, true) => Some("joining"),
        (true, false) => Some("leaving"),
        _ => None,
    }
}

fn describe_node(node: &SurveyedNode, members: &Membership) -> Reply {
    let report = node.own.as_ref().map_or(Reply::Nil, |own| {
        let latencies = own
            .text("client_latencies")
            .split(',')
            .filter_map(|it| it.parse().ok());
        let number = |name| own.text(name).parse().map_or(Reply::Nil, int);
        let counters = COUNTERS.iter().map(|name| (*name, number(name)));
        let text = |name| own.info.get(name).cloned().map_or(Reply::Nil, Reply::bulk);
        let cpu_s = own.number("used_cpu_user") + own.number("used_cpu_sys");
        let others = [
            ("cpu_ms", int((cpu_s * 1e3) as u64)),
            ("samples", text("samples")),
            ("console", text("console")),
            ("version", Reply::bulk(own.version().to_owned())),
            ("client_latencies", Reply::array(latencies.map(int))),
        ];
        Reply::map(counters.chain(others))
    });
    Reply::map([
        ("name", Reply::bulk(node.name.clone())),
        ("address", Reply::bulk(node.address.clone())),
        ("zone", Reply::bulk(node.zone.clone())),
        ("state", Reply::bulk(status::state_of(node).to_owned())),
        (
            "change",
            part_in_change(node, members).map_or(Reply::Nil, Reply::bulk_static),
        ),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::survey::NoReport;
    use crate::survey::doctor::tests::cluster;

    fn says(survey: &mut Survey, at: usize, name: &str, value: &str) {
        let own = survey.nodes[at].own.as_mut().unwrap();
        own.info.insert(name.into(), value.into());
    }

    fn shows(survey: &Survey, text: &str) -> bool {
        let problems = unplanned_problems(survey);
        problems.iter().any(|it| it.what.contains(text))
    }

    #[test]
    fn a_planned_change_hides_only_its_own_signs_and_only_while_all_nodes_answer() {
        let mut survey = cluster();
        says(&mut survey, 0, "layout_hash", "cd");
        says(&mut survey, 0, "sync_overdue", "7");
        says(&mut survey, 1, "writes_refused", "no space left");
        says(&mut survey, 2, "ready", "0");
        let signs = ["layouts differ", "not compared", "catching up"];
        assert_eq!(signs.map(|it| shows(&survey, it)), [true; 3]);
        says(&mut survey, 1, "layout_changing", "1");
        assert_eq!(signs.map(|it| shows(&survey, it)), [false, false, true]);
        survey.nodes[2].owned = 0;
        assert!(!shows(&survey, "catching up") && !shows(&survey, "layout"));
        assert!(shows(&survey, "no space left"));
        survey.nodes[2].own = Err(NoReport::Silent("it refuses".into()));
        assert!(shows(&survey, "layouts differ"));
    }
}
