//! Waits for the completion of admin commands that a node runs asynchronously.

use std::io;

use tokio::time::sleep;

use super::client::{NodeClient, field, int, is_true, items, text};
use super::orders::CHECK_INTERVAL;
use super::output::eprint_line;
use super::survey::{Entrance, SurveyedNode, connect_to};
use redynamo_resp::Reply;

/// The number of polls without progress after which waiting stops.
const IDLE_CHECKS: u32 = 20;

/// Waits until the replica comparisons started by `DYNAMO.SYNC NOW` are done.
pub(super) async fn until_compared(client: &mut NodeClient) -> io::Result<()> {
    let (mut before, mut idle) = (0, 0);
    loop {
        let status = client.ask(&["DYNAMO.SYNC"])?;
        let left = int(field(&status, "wanted")).unwrap_or(0);
        if left == 0 {
            return Ok(());
        }
        if left != before {
            (before, idle) = (left, 0);
        } else if *field(&status, "running") == Reply::Nil {
            idle += 1;
        }
        if idle == IDLE_CHECKS {
            return Err(io::Error::other(format!(
                "{left} copies are not compared yet, and the comparison has stalled: 'redynamo status' shows which node is down or takes no writes"
            )));
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until all nodes have the same members, layout and staged changes as the connected node, so that the next command can go
/// to any of them. Unreachable nodes are skipped; gossip updates them.
pub(super) async fn until_known_to_all(
    client: &mut NodeClient,
    entrance: &Entrance,
) -> io::Result<()> {
    // Ignore a failure to list the members, such as a missing permission: the operator's command has already succeeded.
    let members = client.ask(&["DYNAMO.NODES"]).unwrap_or(Reply::Nil);
    let mut behind: Vec<_> = items(&members)
        .iter()
        .filter(|node| is_true(node, "live") && !is_true(node, "myself"))
        .map(SurveyedNode::of)
        .filter_map(|node| Some((connect_to(entrance, &node).ok()?, node.name)))
        .collect();
    for _ in 0..IDLE_CHECKS {
        let ours = knowledge(client)?;
        behind.retain_mut(|(other, _)| knowledge(other).is_ok_and(|theirs| theirs != ours));
        if behind.is_empty() {
            break;
        }
        sleep(CHECK_INTERVAL).await;
    }
    for (_, name) in behind {
        eprint_line(format_args!(
            "Warning: {name} has not received this change yet"
        ));
    }
    Ok(())
}

fn knowledge(client: &mut NodeClient) -> io::Result<(String, usize, Reply)> {
    let layout = client.ask(&["DYNAMO.LAYOUT"])?;
    Ok((
        text(field(&layout, "hash")),
        items(field(&layout, "nodes")).len(),
        field(&layout, "staged").clone(),
    ))
}
