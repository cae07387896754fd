//! Command-line support for taking members out of a cluster: warns about possible data loss, and waits until they are gone.

use std::io;

use tokio::time::{Instant, sleep};

use super::client::{NodeClient, field, int, is_true, items, text};
use super::orders::CHECK_INTERVAL;
use super::survey::{Entrance, SurveyedNode, connect_to};
use redynamo_base::timeouts::cli::MEMBER_DOWN_TIMEOUT;
use redynamo_resp::Reply;

/// Returns the node names that follow `verb` in a list of changes such as `["REMOVE a", "LEAVE b"]`.
pub(super) fn nodes_to(verb: &str, changes: &Reply) -> Vec<String> {
    let node = |change: &Reply| Some(text(change).strip_prefix(verb)?.trim_start().to_owned());
    items(changes).iter().filter_map(node).collect()
}

/// Returns the warnings to show before `plan` is committed.
pub(super) fn warnings(plan: &Reply) -> Vec<String> {
    let removed = nodes_to("REMOVE", field(plan, "changes")).join(", ");
    let mut lines = Vec::new();
    match int(field(plan, "partitions-at-risk")) {
        None | Some(0) => {}
        Some(count) => lines.push(format!(
            "acknowledged writes may be lost with {removed}: {count} partitions lose a write quorum of their copies. \
             A removed node cannot come back with its data"
        )),
    }
    if let Some(count @ 1..) = int(field(plan, "partitions-lost")) {
        lines.push(format!(
            "{count} partitions have keys with no other copy: only a backup brings those back"
        ));
    }
    for node in items(field(plan, "also-down")).iter().map(text) {
        lines.push(format!(
            "{node} is down too, and the removal cannot finish without it. If it does not return, acknowledged writes may be lost"
        ));
    }
    if is_true(plan, "tolerance-falls") {
        let then = text(field(plan, "tolerance-then"));
        lines.push(format!("the cluster will tolerate fewer failures: {then}"));
    }
    lines
}

/// Returns whether a `DYNAMO.LAYOUT` reply shows that removed members may still own partitions.
pub(super) fn is_removing(layout: &Reply) -> bool {
    *field(layout, "change") != Reply::Nil
        || !nodes_to("REMOVE", field(layout, "staged")).is_empty()
}

/// If the connected node is in `leaving`, reconnects `client` to a node that stays and has the same staged changes.
pub(super) fn turn_to_staying_node(
    client: &mut NodeClient,
    entrance: &Entrance,
    leaving: &[String],
) -> io::Result<()> {
    let members = client.ask(&["DYNAMO.NODES"])?;
    let staying = items(&members)
        .iter()
        .filter(|node| !leaving.contains(&text(field(node, "name"))));
    if staying.clone().any(|node| is_true(node, "myself")) {
        return Ok(());
    }
    let ours = client.ask(&["DYNAMO.LAYOUT"])?;
    let same = |theirs: &Reply, name| field(theirs, name) == field(&ours, name);
    let agrees = |theirs: Reply| same(&theirs, "hash") && same(&theirs, "staged");
    for node in staying.filter(|node| is_true(node, "ready")) {
        if let Ok(mut other) = connect_to(entrance, &SurveyedNode::of(node))
            && other.ask(&["DYNAMO.LAYOUT"]).is_ok_and(agrees)
        {
            *client = other;
            break;
        }
    }
    Ok(())
}

/// Waits until the `leaving` nodes, which own no partitions in `layout`, have handed off their rows and hints and left the
/// cluster. Returns the final layout.
pub(super) async fn wait_until_gone(
    client: &mut NodeClient,
    leaving: &[String],
    mut layout: Reply,
) -> io::Result<Reply> {
    let mut timer = DownTimer::default();
    loop {
        let mut nodes = items(field(&layout, "nodes")).iter();
        let Some(node) = nodes.find(|node| leaving.contains(&text(field(node, "node")))) else {
            return Ok(layout);
        };
        let name = text(field(node, "node"));
        if text(field(node, "state")) != "leaving" {
            return Err(io::Error::other(format!(
                "{name} stays a member: another command cancelled its departure"
            )));
        }
        if let Some(down) = timer.overdue(&layout) {
            return Err(io::Error::other(format!(
                "{name} is still a member, and may need {} to finish leaving: start the nodes that are down, or remove the leaving node with 'redynamo remove'",
                down.join(", ")
            )));
        }
        sleep(CHECK_INTERVAL).await;
        layout = client.ask(&["DYNAMO.LAYOUT"]).map_err(|error| {
            io::Error::other(format!(
                "the contacted node no longer answers ({error}): 'redynamo layout' on another node shows whether {name} has left"
            ))
        })?;
    }
}

/// Detects members that stay down, since they block a layout change.
#[derive(Default)]
pub(super) struct DownTimer(Option<Instant>);

impl DownTimer {
    /// Returns the members that are down, once the outage has lasted for [`MEMBER_DOWN_TIMEOUT`].
    pub(super) fn overdue(&mut self, layout: &Reply) -> Option<Vec<String>> {
        let nodes = items(field(layout, "nodes")).iter();
        let down = nodes.filter(|node| *field(node, "live") == Reply::Bool(false));
        let down: Vec<String> = down.map(|node| text(field(node, "node"))).collect();
        self.0 = (!down.is_empty()).then(|| self.0.unwrap_or_else(Instant::now));
        (self.0?.elapsed() >= MEMBER_DOWN_TIMEOUT).then_some(down)
    }
}
