//! The spans of the archives. Without a `backup-location`, each node holds those that it has written.

use std::io;

use jiff::Timestamp;

use super::backup;
use super::client::{NodeClient, field, is_true, items, text};
use super::output::eprint_line;
use super::survey::{Entrance, SurveyedNode, connect_to};
use redynamo_commands::core::operator::OWN_ARCHIVE;
use redynamo_resp::Reply;

/// A span of an archive that can be restored.
pub(super) struct ListedSpan {
    archive: String,
    is_own: bool,
    /// The node on whose disk it lies; `None` in a shared location.
    node: Option<String>,
    from: String,
    to: String,
}

impl ListedSpan {
    pub(super) fn row(&self) -> Reply {
        let texts = [
            ("archive", &self.archive),
            ("from", &self.from),
            ("to", &self.to),
        ];
        let texts = texts
            .into_iter()
            .chain(self.node.iter().map(|it| ("node", it)));
        let texts = texts.map(|(name, text)| (name, Reply::bulk(text.clone())));
        Reply::map(texts.chain([("this-cluster", Reply::Bool(self.is_own))]))
    }
}

/// Lists the spans, oldest first in each archive, and warns of missing files.
pub(super) async fn list(
    entrance: &Entrance,
    client: &mut NodeClient,
) -> io::Result<Vec<ListedSpan>> {
    let listing = backup::list(client).await?;
    list_beside(listing, entrance, client).await
}

/// Like [`list`], given the connected node's listing.
pub(super) async fn list_beside(
    listing: Reply,
    entrance: &Entrance,
    client: &mut NodeClient,
) -> io::Result<Vec<ListedSpan>> {
    let mut listings = Vec::new();
    if is_true(&client.ask(&["DYNAMO.BACKUP"])?, "shared") {
        listings.push((None, listing));
    } else {
        let members = client.ask(&["DYNAMO.NODES"])?;
        for node in items(&members)
            .iter()
            .filter(|it| is_true(it, "live"))
            .map(SurveyedNode::of)
        {
            let listed = async { backup::list(&mut connect_to(entrance, &node)?).await };
            match listed.await {
                Ok(listing) => listings.push((Some(node.name), listing)),
                Err(error) => eprint_line(format!(
                    "The archive of {} is not listed: {error}",
                    node.name
                )),
            }
        }
    }
    let mut spans = Vec::new();
    for (node, listing) in &listings {
        for archive in items(field(listing, "archives")) {
            let name = text(field(archive, "name"));
            for file in items(field(archive, "missing")) {
                eprint_line(format!(
                    "{name}/{} is missing, or still being written",
                    text(file)
                ));
            }
            spans.extend(
                items(field(archive, "spans"))
                    .iter()
                    .map(|span| ListedSpan {
                        archive: name.clone(),
                        is_own: is_true(archive, "own"),
                        node: node.clone(),
                        from: text(field(span, "from")),
                        to: text(field(span, "to")),
                    }),
            );
        }
    }
    spans.sort_by(|one, other| (&one.archive, &one.from).cmp(&(&other.archive, &other.from)));
    Ok(spans)
}

/// Returns the node that has the moment nearest before `at_ms` on its disk, or else the earliest one.
pub(super) fn node_with_moment<'a>(
    spans: &'a [ListedSpan],
    name: &str,
    at_ms: u64,
) -> Option<&'a str> {
    let ms = |text: &str| {
        text.parse()
            .map_or(0, |it: Timestamp| it.as_millisecond().unsigned_abs())
    };
    let spans = spans
        .iter()
        .filter(|it| it.archive == name || it.is_own && name == OWN_ARCHIVE);
    let earlier = spans.clone().filter(|it| ms(&it.from) <= at_ms);
    let nearest = earlier.max_by_key(|it| ms(&it.to).min(at_ms));
    nearest.or(spans.clone().next())?.node.as_deref()
}
