//! `redynamo status` and `DYNAMO.STATUS`: a cluster on one screen, and whether anything is wrong with it.

use std::fmt::Write;

use serde_json::{Value, json};

use super::doctor::{self, Grade, findings};
use super::{NoReport, Own, Survey, SurveyedNode};
use crate::counts::count_of_copies;

/// A column's title, and the function that formats its cells.
type Column = (&'static str, fn(&SurveyedNode, &Own) -> String);

/// The columns of the node table.
const COLUMNS: [Column; 11] = [
    ("STATE", |_, own| state(own).to_owned()),
    ("ZONE", |node, _| node.zone.clone()),
    ("WEIGHT", |node, _| node.weight.to_string()),
    ("SHARE", |node, own| {
        share(node.owned as f64 / own.number("partitions").max(1.0))
    }),
    ("COMMANDS/S", |_, own| {
        own.text("instantaneous_ops_per_sec").to_owned()
    }),
    ("P99", |_, own| {
        duration(own.number("foreground_p99_us") / 1e6)
    }),
    ("DATA", |_, own| bytes(own.number("storage_disk_bytes"))),
    ("DISK FREE", |_, own| {
        // The size is 0 if the node has just started and has not measured its disk yet.
        let size = own.number("disk_size_bytes");
        if size > 0.0 {
            share(own.number("disk_free_bytes") / size)
        } else {
            "-".to_owned()
        }
    }),
    ("HINTS", |_, own| own.text("hints").to_owned()),
    ("UNVERIFIED", |_, own| {
        duration(own.number("oldest_unverified_seconds"))
    }),
    ("VERSION", |_, own| own.version().to_owned()),
];

/// Returns a short label for the node's state.
fn state(own: &Own) -> &'static str {
    if !own.text("writes_refused").is_empty() {
        "read only"
    } else if !own.text("damage").is_empty() {
        "damaged"
    } else if own.is("amnesiac") {
        "recovering"
    } else if !own.text("sick").is_empty() {
        "sick"
    } else if !own.has_caught_up() {
        "catching up"
    } else {
        "live"
    }
}

/// Returns the state that a member reports, or else the queried node's view of it.
pub(super) fn state_of(node: &SurveyedNode) -> &str {
    match &node.own {
        Ok(own) => state(own),
        Err(NoReport::Starting(_)) => "starting",
        Err(_) => &node.opinion,
    }
}

/// Returns a node's table row. An unreachable node shows only its state, zone and weight.
pub(crate) fn line(node: &SurveyedNode) -> Vec<String> {
    match &node.own {
        Ok(own) => COLUMNS.iter().map(|(_, show)| show(node, own)).collect(),
        Err(_) => {
            let state = state_of(node).to_owned();
            let mut cells = vec![state, node.zone.clone(), node.weight.to_string()];
            cells.resize(COLUMNS.len(), "-".to_owned());
            cells
        }
    }
}

/// Summarizes the layout and key counts in one line.
pub(crate) fn contents(survey: &Survey) -> String {
    let first = survey.answered().next().map(|(_, own)| own);
    let own = |name: &str| first.map_or("?", |own| own.text(name));
    let apart = match first.map_or("", |own| own.text("database_replicas")) {
        "" => String::new(),
        of_databases => format!(" (by database: {of_databases})"),
    };
    let keys = first.map_or(0, keys);
    let replicas = own("replicas").parse::<usize>().unwrap_or(0);
    let copies = count_of_copies(replicas.min(survey.owners().count()));
    format!(
        "layout {}, {} partitions, {copies} of each{apart}, {keys} keys, {} with siblings",
        own("layout_version"),
        own("partitions"),
        own("keys_with_siblings"),
    )
}

/// Names the coordinators, the latest change of one, and what stand-ins serve. Empty for a single node.
fn coordinators(survey: &Survey) -> String {
    if survey.nodes.len() < 2 {
        return String::new();
    }
    let coordinating = survey.answered().filter_map(|(node, own)| {
        let partitions = own.number("partitions_coordinated");
        (partitions > 0.0).then(|| format!("{} ({partitions} partitions)", node.name))
    });
    let names = Vec::from_iter(coordinating).join(", ");
    let mut out = format!("coordinated by {names}\n");
    let changes = survey.answered().filter_map(|(_, own)| {
        let ago: u64 = own.text("coordinator_changed_seconds_ago").parse().ok()?;
        Some((ago, own.text("coordinator_changed")))
    });
    if let Some((ago, change)) = changes.min() {
        let ago = duration(ago.max(1) as f64);
        // Writing to a string cannot fail.
        let _ = writeln!(out, "last moved {ago} ago {change}");
    }
    let rules = survey.answered().map(|(_, own)| own.text("stand_ins"));
    if let Some(rules) = rules.max().filter(|it| !it.is_empty()) {
        let _ = writeln!(out, "{}", rules.replace("; ", "\n"));
    }
    out
}

/// Describes the link to another site, if there is one.
pub(super) fn link(survey: &Survey) -> Option<String> {
    let linked = || {
        survey
            .answered()
            .map(|it| it.1)
            .filter(|it| !it.text("link_role").is_empty())
    };
    let own = linked().next()?;
    let sum = |name| bytes(linked().map(|it| it.number(name)).sum());
    let lag = match own.text("link_lag_ms") {
        "" => "unknown".to_owned(),
        _ => duration(own.number("link_lag_ms").max(1.0) / 1e3),
    };
    let shared = match own.text("link_shared_databases") {
        "" => String::new(),
        dbs => format!("; both write database {dbs}"),
    };
    Some(format!(
        "{} {}: {}, lag {lag}, {} sent, {} received{shared}",
        if own.text("link_role") == "home" {
            "the home of"
        } else {
            "a follower of"
        },
        own.text("link_other_site"),
        own.text("link_state"),
        sum("link_sent_bytes"),
        sum("link_received_bytes"),
    ))
}

/// Describes the archive, if a node writes one.
fn archive(survey: &Survey) -> Option<String> {
    let mut nodes = survey.answered();
    let (node, own) = nodes.find(|it| !it.1.text("archive_lag_ms").is_empty())?;
    let lag = duration(own.number("archive_lag_ms").max(1.0) / 1e3);
    Some(format!("{} writes the archive, lag {lag}", node.name))
}

/// Returns the number of keys in all databases.
pub(super) fn keys(own: &Own) -> u64 {
    let databases = own.info.iter().filter(|(name, _)| {
        name.strip_prefix("db")
            .is_some_and(|db| db.parse::<u8>().is_ok())
    });
    let counts = databases.filter_map(|(_, facts)| {
        let count = facts.strip_prefix("keys=")?.split(',').next()?;
        count.parse::<u64>().ok()
    });
    counts.sum()
}

/// Formats the output of `redynamo status`.
pub fn text(survey: &Survey) -> String {
    let titles = std::iter::once("NODE").chain(COLUMNS.map(|(title, _)| title));
    let mut rows = vec![titles.map(str::to_owned).collect()];
    for node in &survey.nodes {
        rows.push([vec![node.name.clone()], line(node)].concat());
    }
    let mut out = format!(
        "{}\n\n{}\n{}\n{}\n",
        survey.verdict(),
        table(&rows),
        contents(survey),
        [link(survey), archive(survey)]
            .into_iter()
            .flatten()
            .fold(coordinators(survey), |lines, it| lines + &it + "\n")
    );
    let mut wrong = findings(survey);
    wrong.retain(|finding| finding.grade >= Grade::Doubtful);
    if wrong.is_empty() {
        out.push_str("No problems found.\n");
    }
    out + &doctor::text(&wrong)
}

/// The status of a cluster as JSON.
pub fn to_json(survey: &Survey) -> Value {
    let node = |node: &SurveyedNode| {
        let own = node.own.as_ref().ok();
        json!({
            "name": node.name, "address": node.address, "zone": node.zone, "weight": node.weight,
            "answers": own.is_some(), "state": state_of(node),
            "partitions": node.owned, "info": own.map(|own| &own.info),
        })
    };
    let findings = findings(survey)
        .into_iter()
        .map(|finding| json!({"grade": finding.grade.word(), "what": finding.what, "advice": finding.advice}));
    let available = survey.availability().map(|(available, _)| available);
    json!({
        "summary": format!("{}, {}", survey.attendance(), contents(survey)), "verdict": survey.verdict(),
        "readable": available.map(|it| it.readable.name()), "writable": available.map(|it| it.writable.name()),
        "failures-tolerated": available.map(|it| it.failures_tolerated),
        "nodes": survey.nodes.iter().map(node).collect::<Vec<_>>(),
        "findings": findings.collect::<Vec<_>>(),
    })
}

/// Formats rows as a table with aligned columns.
pub fn table(rows: &[Vec<String>]) -> String {
    let width = |at: usize| {
        let cells = rows.iter().filter_map(|row| row.get(at));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len)).map(width).collect();
    let mut out = String::new();
    for row in rows {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:<width$}"));
        out.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        out.push('\n');
    }
    out
}

/// Formats a fraction as a percentage.
pub(crate) fn share(part: f64) -> String {
    format!("{:.0} %", part * 100.0)
}

/// Formats a duration in a human-readable unit.
pub fn duration(seconds: f64) -> String {
    match seconds {
        0.0 => "-".to_owned(),
        ..1.0 => format!("{:.1} ms", seconds * 1e3),
        ..120.0 => format!("{seconds:.0} s"),
        _ => format!("{:.0} min", seconds / 60.0),
    }
}

/// A size in bytes, formatted for people.
pub fn bytes(count: f64) -> String {
    let units = ["B", "KB", "MB", "GB", "TB"];
    let at = (0..units.len() - 1)
        .find(|at| count < 1024f64.powi(*at as i32 + 1))
        .unwrap_or(units.len() - 1);
    format!("{:.0} {}", count / 1024f64.powi(at as i32), units[at])
}

#[cfg(test)]
mod tests {
    use super::super::doctor::tests::cluster;
    use super::*;

    #[test]
    fn status_shows_a_node_table_followed_by_problems() {
        let mut survey = cluster();
        let shown = text(&survey);
        assert!(
            shown.starts_with(
                "redynamo: 3 of 3 nodes answer, all keys can be read and written, 1 node may fail\n"
            ),
            "{shown}"
        );
        assert!(
            shown.contains("\nnode-1  live   default  1       100 %  100         1.5 ms  2 MB"),
            "{shown}"
        );
        assert!(
            shown.contains("\nlayout 1, 256 partitions, 3 copies of each, 5 keys"),
            "{shown}"
        );
        assert!(shown.ends_with("\nNo problems found.\n"), "{shown}");
        survey.nodes[0]
            .own
            .as_mut()
            .unwrap()
            .info
            .retain(|name, _| !name.starts_with("db"));
        assert!(text(&survey).contains(" 0 keys"), "{}", text(&survey));
        let unmeasured = &mut survey.nodes[0].own.as_mut().unwrap().info;
        unmeasured.retain(|name, _| !name.starts_with("disk_"));
        assert!(!text(&survey).contains(" 0 %"), "{}", text(&survey));
        survey.nodes[1].own = Err(NoReport::Silent("it refuses".into()));
        survey.nodes[1].opinion = "dead".into();
        let shown = text(&survey);
        assert!(
            shown.contains("\nnode-2  dead   default  1       -"),
            "{shown}"
        );
        assert!(
            shown.contains("\nBAD   node-2 does not answer: it refuses\n"),
            "{shown}"
        );
        let json = to_json(&survey);
        assert_eq!(
            (&json["nodes"][1]["answers"], &json["nodes"][1]["state"]),
            (&json!(false), &json!("dead"))
        );
    }

    #[test]
    fn sizes_and_durations_use_human_readable_units() {
        assert_eq!(
            [0.0, 1023.0, 1024.0, 3e9].map(bytes),
            ["0 B", "1023 B", "1 KB", "3 GB"]
        );
        assert_eq!(
            [0.0, 0.0015, 5.0, 600.0].map(duration),
            ["-", "1.5 ms", "5 s", "10 min"]
        );
    }
}
