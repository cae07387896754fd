//! Parses the `DYNAMO` commands behind the console, `redynamo events` and `redynamo report`.

use bytes::Bytes;

use super::{first, sub};
use crate::core::call::{Call, above_zero};
use crate::core::errors::CommandError;
use crate::core::operator::{Inspection, MAX_LARGEST};
use crate::core::session::Session;
use crate::core::spec::{ClusterCall, Flags, Handler, Spec};
use redynamo_base::scan_order::parse_cursor;

const SINCE: &str = "0.4.0";
const DEFAULT_EVENTS: usize = 100;
const DEFAULT_LARGEST: usize = 10;
const DEFAULT_SAMPLES: usize = 10_000;
const MAX_SAMPLES: usize = 100_000;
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

pub(crate) const USAGE: Spec = sub(
    "USAGE",
    "",
    Handler::Cluster(|_, _| Ok(ClusterCall::Inspect(Inspection::Usage))),
)
.doc(
    "Returns the keys and bytes of each database, and the commands and time of each user, on all nodes.",
    "0.5.0",
    "O(N), N the number of nodes, databases and users",
)
.flags(POLLED.and(Flags::ADMIN));
pub(crate) const LARGEST: Spec = sub("LARGEST", "[PREFIX prefix] [COUNT count] [SAMPLES samples]", Handler::Cluster(largest))
    .doc(
        "Returns the largest keys of the database, and its largest prefixes up to a colon, estimated from a sample.",
        "0.5.0",
        "O(N), N the number of samples",
    )
    .flags(Flags::ADMIN);

fn largest(call: &Call, _: &Session) -> Result<ClusterCall, CommandError> {
    let (mut prefix, mut count, mut samples) = (Bytes::new(), DEFAULT_LARGEST, DEFAULT_SAMPLES);
    let up_to = |most: usize, name: &str, arg: &Bytes| {
        let number = above_zero(arg).filter(|it| *it <= most);
        number.ok_or_else(|| format!("ERR {name} should be between 1 and {most}"))
    };
    let mut rest = call.cursor(first(call));
    while let Some(option) = rest.take_any(&["PREFIX", "COUNT", "SAMPLES"]) {
        let value = rest.expect()?;
        match option {
            "PREFIX" => prefix = value.clone(),
            "COUNT" => count = up_to(MAX_LARGEST, "count", value)?,
            _ => samples = up_to(MAX_SAMPLES, "samples", value)?,
        }
    }
    rest.finish()?;
    Ok(ClusterCall::Inspect(Inspection::Largest {
        prefix,
        count,
        samples: samples as u64,
    }))
}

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
