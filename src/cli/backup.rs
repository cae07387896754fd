//! `redynamo backup NAME`: has every node of a cluster write all that it holds, at the same time, and waits for all.
//! `redynamo restore NAME [anew]`: has every node that has files of a backup take them in, and waits likewise.

use std::io;
use std::time::Duration;

use tokio::time::sleep;

use super::client::{Client, field, items, text};
use super::survey::{Entrance, Node, connect};
use crate::resp::Reply;

/// How often to ask whether a node is through.
const LOOK: Duration = Duration::from_millis(100);

/// Makes the backup `name`; answers what became of it at each node, and whether all have written theirs.
pub(super) async fn make(entrance: &Entrance, client: &mut Client, name: &str) -> io::Result<(Reply, bool)> {
    let members = client.ask(&["DYNAMO.NODES"])?;
    let begun =
        items(&members).iter().map(Node::of).map(|node| (begin(entrance, &node, &["DYNAMO.BACKUP", name]), node.name));
    let (mut told, mut whole) = (Vec::new(), true);
    for (begun, node) in begun.collect::<Vec<_>>() {
        let written = match begun {
            Ok(client) => wait(client).await,
            Err(error) => Err(error),
        };
        whole &= written.as_ref().is_ok_and(|status| text(field(status, "stage")) == "written");
        told.push(row(node, written));
    }
    Ok((Reply::Array(told), whole))
}

/// Has the nodes that have files of the backup `name` take them in; answers what became of it at each, and whether all of them
/// have, and any. `how` is `anew` if its keys are to be written anew.
pub(super) async fn take_in(
    entrance: &Entrance,
    client: &mut Client,
    name: &str,
    how: &[&str],
) -> io::Result<(Reply, bool)> {
    let members = client.ask(&["DYNAMO.NODES"])?;
    let (mut told, mut whole) = (Vec::new(), true);
    for node in items(&members).iter().map(Node::of) {
        if !how.is_empty() && whole && !told.is_empty() {
            // It has read the files of all nodes.
            break;
        }
        let taken = match begin(entrance, &node, &[&["DYNAMO.RESTORE", name], how].concat()) {
            Ok(client) => wait(client).await,
            Err(error) => Err(error),
        };
        let said = taken.as_ref().map_or_else(ToString::to_string, |status| text(field(status, "error")));
        if said.contains("there is no backup") {
            continue;
        }
        whole &= taken.as_ref().is_ok_and(|status| matches!(field(status, "error"), Reply::Nil));
        told.push(row(node.name, taken));
    }
    let any = !told.is_empty();
    if any { Ok((Reply::Array(told), whole)) } else { Err(io::Error::other(format!("no node has a backup {name}"))) }
}

fn begin(entrance: &Entrance, node: &Node, words: &[&str]) -> io::Result<Client> {
    let mut client = connect(&entrance.at(node))?;
    client.ask(words).map(|_| client)
}

/// Waits until a node is through; answers how it stands then.
async fn wait(mut client: Client) -> io::Result<Reply> {
    loop {
        let status = client.ask(&["DYNAMO.BACKUP"])?;
        if text(field(&status, "running")) != "true" {
            return Ok(status);
        }
        sleep(LOOK).await;
    }
}

fn row(node: String, written: io::Result<Reply>) -> Reply {
    let (status, error) = match written {
        Ok(status) => (status, None),
        Err(error) => (Reply::Nil, Some(error.to_string())),
    };
    let said = |name| field(&status, name).clone();
    Reply::map([
        ("node", Reply::bulk(node)),
        ("stage", said("stage")),
        ("regions", said("regions")),
        ("rows", said("rows")),
        ("took-ms", said("took-ms")),
        ("error", error.map_or_else(|| said("error"), Reply::bulk)),
    ])
}
