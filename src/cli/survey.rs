//! Queries the state of all nodes concurrently, for `status`, `top` and `doctor`.

use std::io;
use std::time::Instant;

use futures_util::future::join_all;
use tokio::task::spawn_blocking;

use super::client::{NodeClient, STARTING, is_true, items, text};
use super::mistakes::with_cure;
use redynamo_admin::survey::NoReport;
pub(crate) use redynamo_admin::survey::{Own, Survey, SurveyedNode};
use redynamo_base::timeouts::cli::NODE_REPLY_TIMEOUT;
pub use redynamo_import::Entrance;
use redynamo_peer::HandshakeRefusal;
use redynamo_resp::Reply;

/// The `CONFIG GET` pattern for the settings that `redynamo doctor` compares between nodes.
const SETTINGS: &str = "*";

/// Fetches the member list from the node at `entrance`, then queries each member.
///
/// # Errors
/// Fails if the node at `entrance` does not respond.
pub(crate) async fn take_survey(entrance: &Entrance) -> io::Result<Survey> {
    let at = Instant::now();
    let first = entrance.clone();
    let (members, own) =
        spawn_blocking(move || report(&mut connect(&first)?).map_err(|error| named(&first, error)))
            .await??;
    let own = &own;
    let asked = items(&members).iter().map(|member| async move {
        let node = SurveyedNode::of(member);
        // The node that supplied the member list has already reported its status. Do not connect to it again: if it was
        // reached through a tunnel, its announced address may be unreachable.
        let own = if is_true(member, "myself") {
            Ok(own.clone())
        } else {
            let (entrance, member) = (entrance.at(&node), node.clone());
            let asked = spawn_blocking(move || ask(&entrance, &member)).await;
            asked.map_err(io::Error::other).flatten()
        };
        let own = own.map_err(|error| match error.kind() {
            STARTING => NoReport::Starting(error.to_string()),
            io::ErrorKind::PermissionDenied => NoReport::Denied(error.to_string()),
            _ => NoReport::Silent(error.to_string()),
        });
        SurveyedNode { own, ..node }
    });
    let mut nodes = join_all(asked).await;
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Survey { at, nodes })
}

/// Connects to the node that the user has named.
pub(super) fn connect(entrance: &Entrance) -> io::Result<NodeClient> {
    NodeClient::connect(entrance, NODE_REPLY_TIMEOUT)
        .map_err(|error| named(entrance, with_cure(entrance, error)))
}

/// Returns whether a node that is running has answered with an error.
fn is_refusal(error: &io::Error) -> bool {
    [io::ErrorKind::PermissionDenied, io::ErrorKind::Other].contains(&error.kind())
}

/// Adds the node's address to an error.
pub(super) fn named(entrance: &Entrance, error: io::Error) -> io::Error {
    let does = match error.kind() {
        STARTING => "is starting",
        _ if is_refusal(&error) => "refuses",
        _ => "does not answer",
    };
    let why = format!("{} {does}: {error}", entrance.address);
    io::Error::new(error.kind(), why)
}

/// Connects to a member. Fails if another node has taken its address: see rule 15 (identity).
pub(super) fn connect_to(entrance: &Entrance, member: &SurveyedNode) -> io::Result<NodeClient> {
    let entrance = entrance.at(member);
    let mut client = NodeClient::connect(&entrance, NODE_REPLY_TIMEOUT)
        .map_err(|error| named(&entrance, error))?;
    check_identity(&client.ask(&["DYNAMO.NODES"])?, member)?;
    Ok(client)
}

/// Checks that a `DYNAMO.NODES` reply came from `member`.
fn check_identity(members: &Reply, member: &SurveyedNode) -> io::Result<()> {
    let is_itself = |node: &&Reply| is_true(node, "myself");
    match items(members).iter().find(is_itself).map(SurveyedNode::of) {
        Some(found) if found.id == member.id => Ok(()),
        Some(found) => Err(io::Error::other(HandshakeRefusal::OtherMember(found.name))),
        None => Err(io::Error::other(
            "the node at this address does not identify itself",
        )),
    }
}

fn ask(entrance: &Entrance, member: &SurveyedNode) -> io::Result<Own> {
    let (members, own) = report(&mut NodeClient::connect(entrance, NODE_REPLY_TIMEOUT)?)?;
    check_identity(&members, member).map(|()| own)
}

/// Has a node probe its coordinators, and fetches a section of its `INFO`, which then shows the result.
pub(super) fn probed_info(client: &mut NodeClient, section: &str) -> io::Result<Reply> {
    // An older node does not know the command, and a monitoring user may lack permission.
    if let Err(error) = client.ask(&["DYNAMO.READY"])
        && !(is_refusal(&error) || error.kind() == STARTING)
    {
        return Err(error);
    }
    client.ask(&["INFO", section])
}

/// Fetches a node's member list and its own status.
fn report(client: &mut NodeClient) -> io::Result<(Reply, Own)> {
    let members = client.ask(&["DYNAMO.NODES"])?;
    let info = probed_info(client, "everything")?;
    // CONFIG GET and DYNAMO.HOT are optional: a monitoring user may lack permission, and CONFIG may be renamed.
    let mut optional = |words: &[&str]| match client.ask(words) {
        Err(error) if is_refusal(&error) => Ok(Reply::Nil),
        reply => reply,
    };
    let settings = optional(&["CONFIG", "GET", SETTINGS])?;
    let hot = optional(&["DYNAMO.HOT"])?;
    let hot_keys = items(&hot).iter().map(|pair| match items(pair) {
        [key, Reply::Double(rate)] => (text(key), *rate),
        _ => (String::new(), 0.0),
    });
    let own = Own {
        hot_keys: hot_keys.collect(),
        ..Own::of(&info, &settings, &members)
    };
    Ok((members, own))
}
