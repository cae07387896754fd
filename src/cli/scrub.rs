//! `redynamo scrub`: verifies the stored data on all nodes and waits for the results.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::client::{NodeClient, field, is_true, items, text};
use super::survey::{Entrance, SurveyedNode, connect_to};
use redynamo_resp::Reply;
use redynamo_storage::DAMAGE_HELP;

/// How often to ask whether a node has finished.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Scrubs all nodes. Returns one report row per node, and whether all data is intact afterwards.
pub(super) async fn run(entrance: &Entrance, client: &mut NodeClient) -> io::Result<(Reply, bool)> {
    let members = client.ask(&["DYNAMO.NODES"])?;
    let mut nodes: Vec<_> = items(&members).iter().map(SurveyedNode::of).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let results = join_all(nodes.iter().map(|node| scrub(entrance, node))).await;
    let (mut rows, mut is_intact) = (Vec::new(), true);
    for (node, result) in nodes.into_iter().zip(results) {
        let problem = result
            .as_ref()
            .map_or_else(|error| Some(error.to_string()), problem);
        is_intact &= problem.is_none();
        let status = result.unwrap_or(Reply::Nil);
        let state = problem.unwrap_or_else(|| "intact".into());
        rows.push(Reply::map([
            ("node", Reply::bulk(node.name)),
            ("read-bytes", field(&status, "read-bytes").clone()),
            ("found", field(&status, "found").clone()),
            ("state", Reply::bulk(state)),
        ]));
    }
    Ok((Reply::Array(rows), is_intact))
}

async fn scrub(entrance: &Entrance, node: &SurveyedNode) -> io::Result<Reply> {
    let mut client = connect_to(entrance, node)?;
    client.ask(&["DYNAMO.SCRUB", "NOW"])?;
    loop {
        sleep(CHECK_INTERVAL).await;
        let status = client.ask(&["DYNAMO.SCRUB"])?;
        if !is_true(&status, "running") {
            return Ok(status);
        }
    }
}

fn problem(status: &Reply) -> Option<String> {
    if let Some(first) = items(field(status, "damage")).first() {
        Some(format!("damaged: {}; {DAMAGE_HELP}", text(first)))
    } else if is_true(status, "refilling") {
        Some("refilling from the other owners".into())
    } else {
        let error = field(status, "error");
        (*error != Reply::Nil).then(|| format!("not all data was read: {}", text(error)))
    }
}
