//! Parses the `DYNAMO` commands behind the console, `redynamo events` and `redynamo report`.

use super::{first, sub};
use crate::core::call::{Call, above_zero};
use crate::core::errors::CommandError;
use crate::core::operator::Inspection;
use crate::core::session::Session;
use crate::core::spec::{ClusterCall, Flags, Handler, Spec};
use redynamo_base::scan_order::parse_cursor;

const SINCE: &str = "0.4.0";
const DEFAULT_EVENTS: usize = 100;
/// An open console would otherwise fill the slow log with its own commands.
const POLLED: Flags = Flags::SKIP_SLOWLOG;

pub(crate) const OVERVIEW: Spec = sub(
    "OVERVIEW",
    "",
    Handler::Cluster(|_, _| Ok(ClusterCall::Inspect(Inspection::Overview))),
)
.doc(
    "Returns the facts of DYNAMO STATUS as a map, with the ring and each node's counters.",
    SINCE,
    "O(N), N the number of nodes",
)
.flags(POLLED);
pub(crate) const EVENTS: Spec = sub("EVENTS", "[count]", Handler::Cluster(events))
    .doc("Returns the cluster's latest failovers, joins, changed settings and backups, oldest first.", SINCE, "O(N), N the number of events on all nodes")
    .flags(POLLED.and(Flags::ADMIN));
pub(crate) const ACTIVITY: Spec = sub(
    "ACTIVITY",
    "",
    Handler::Cluster(|_, _| Ok(ClusterCall::Inspect(Inspection::Activity))),
)
.doc(
    "Returns the replies of all nodes to DYNAMO SLOW and DYNAMO HOT.",
    SINCE,
    "O(N), N the number of nodes",
)
.flags(POLLED.and(Flags::ADMIN));
pub(crate) const REPORT: Spec = sub(
    "REPORT",
    "",
    Handler::Cluster(|_, _| Ok(ClusterCall::Inspect(Inspection::Report))),
)
.doc(
    "Returns this node's latest log lines and its metrics, for a bug report.",
    SINCE,
    "O(1)",
)
.flags(Flags::ADMIN);
pub(crate) const SIBLINGS: Spec = sub("SIBLINGS", "cursor [COLLECTIONS]", Handler::Cluster(siblings))
    .doc(
        "Iterates over the strings that have siblings; COLLECTIONS adds fields, scores and keys of several types.",
        SINCE,
        "O(N) for a whole iteration, N the number of keys, with COLLECTIONS of elements",
    )
    .flags(Flags::READONLY);

fn events(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let mut rest = call.cursor(first(call));
    let count = rest
        .next_arg()
        .map_or(Some(DEFAULT_EVENTS), |it| above_zero(it));
    rest.finish()?;
    let count = count.ok_or("ERR count should be greater than 0")?;
    Ok(ClusterCall::Inspect(Inspection::Events(count)))
}

fn siblings(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let mut rest = call.cursor(first(call));
    let cursor = parse_cursor(rest.expect()?)?;
    let in_collections = rest.take("COLLECTIONS");
    rest.finish()?;
    Ok(ClusterCall::Inspect(Inspection::Siblings {
        cursor,
        in_collections,
    }))
}
