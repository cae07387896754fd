//! `redynamo backup`, `backups` and `restore`: they start the work on the nodes and wait for its end.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::client::{NodeClient, field, items, text};
use super::survey::{Entrance, SurveyedNode, connect_to};
use crate::commands::core::known_error::KnownError;
use crate::resp::Reply;

/// How often to ask whether a node is through.
const LOOK: Duration = Duration::from_millis(100);

/// The outcome of a backup or a restore.
pub(super) struct Report {
    /// One row for each node that took part.
    pub(super) nodes: Vec<Reply>,
    /// One line that says why it failed.
    pub(super) failure: Option<String>,
}

impl Report {
    fn new(nodes: Vec<Reply>, failed: &str) -> Report {
        let error = nodes
            .iter()
            .map(|row| field(row, "error"))
            .find(|error| **error != Reply::Nil);
        let failure =
            error.map(|error| format!("{failed}: {}", text(error).trim_start_matches("ERR ")));
        Report { nodes, failure }
    }
}

/// Has all nodes write the backup `name` at the same time.
pub(super) async fn make(
    entrance: &Entrance,
    client: &mut NodeClient,
    name: &str,
) -> io::Result<Report> {
    let members = client.ask(&["DYNAMO.NODES"])?;
    let begun = items(&members)
        .iter()
        .map(SurveyedNode::of)
        .map(|node| (begin(entrance, &node, &["DYNAMO.BACKUP", name]), node.name));
    let rows =
        join_all(begun.map(|(begun, node)| async move { row(node, wait(begun, name).await) }))
            .await;
    Ok(Report::new(rows, "not all nodes have written theirs"))
}

/// The backups that the node of `client` sees.
pub(super) async fn list(client: &mut NodeClient) -> io::Result<Reply> {
    client.ask(&["DYNAMO.BACKUPS", "REFRESH"])?;
    let listing = poll(client, "DYNAMO.BACKUPS").await?;
    match field(&listing, "error") {
        Reply::Nil => Ok(field(&listing, "backups").clone()),
        error => Err(io::Error::other(text(error))),
    }
}

/// Restores the backup `name`: through the node of `client` if the location is shared, else on the nodes that have
/// files of it. `options` are those of `DYNAMO.RESTORE`.
pub(super) async fn restore(
    entrance: &Entrance,
    client: &mut NodeClient,
    name: &str,
    options: &[&str],
) -> io::Result<Report> {
    let shared = *field(&client.ask(&["DYNAMO.BACKUP"])?, "shared") == Reply::Bool(true);
    let members = client.ask(&["DYNAMO.NODES"])?;
    let asked = items(&members)
        .iter()
        .filter(|member| !shared || *field(member, "myself") == Reply::Bool(true));
    let mut rows = Vec::new();
    for node in asked.map(SurveyedNode::of) {
        let status = wait(
            begin(
                entrance,
                &node,
                &[&["DYNAMO.RESTORE", name], options].concat(),
            ),
            name,
        )
        .await;
        let restored = status
            .iter()
            .filter(|status| *field(status, "error") == Reply::Nil);
        for file in restored.flat_map(|status| items(field(status, "skipped"))) {
            eprintln!("{} is damaged and was left out", text(file));
        }
        let row = row(node.name, status);
        // To write keys anew, one node reads the files of all.
        let done = options.contains(&"anew") && *field(&row, "error") == Reply::Nil;
        let failure = KnownError::of_text(&text(field(&row, "error")));
        if shared || failure != Some(KnownError::NoBackup) {
            rows.push(row);
        }
        if done {
            break;
        }
    }
    if rows.is_empty() {
        return Err(io::Error::other(format!("no node has a backup {name}")));
    }
    Ok(Report::new(rows, "not all of it was taken in"))
}

fn begin(entrance: &Entrance, node: &SurveyedNode, words: &[&str]) -> io::Result<NodeClient> {
    let mut client = connect_to(entrance, node)?;
    client.ask(words).map(|_| client)
}

/// Waits until a node has finished its work on the backup `name`, and returns its status.
async fn wait(begun: io::Result<NodeClient>, name: &str) -> io::Result<Reply> {
    let status = poll(&mut begun?, "DYNAMO.BACKUP").await?;
    if text(field(&status, "name")) != name {
        return Err(io::Error::other(
            "the node has gone on to another backup; its log has the outcome of this one",
        ));
    }
    Ok(status)
}

async fn poll(client: &mut NodeClient, command: &str) -> io::Result<Reply> {
    loop {
        let status = client.ask(&[command])?;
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
