//! The first line of `status` and `doctor`: whether keys can be read and written, and how many more nodes may fail.

use super::{Own, Survey};
use crate::counts::count_of_nodes;
use redynamo_replication::routing::availability::{Availability, KeyspaceCoverage};

impl Own {
    /// Returns the availability that the node reports, if its report has one.
    pub(crate) fn availability(&self) -> Option<Availability> {
        Some(Availability {
            serves: self.text("not_serving").is_empty(),
            readable: KeyspaceCoverage::from_name(self.text("keys_readable"))?,
            writable: KeyspaceCoverage::from_name(self.text("keys_writable"))?,
            needs_stand_ins: self.is("stand_ins_needed"),
            failures_tolerated: self.number("failures_tolerated") as usize,
        })
    }
}

impl Survey {
    /// Returns the cluster's availability, on which the nodes may disagree. Among the nodes that can serve the most keys, uses
    /// the report that tolerates the fewest further failures. Also returns how many nodes can serve fewer keys.
    pub(crate) fn availability(&self) -> Option<(Availability, usize)> {
        let all = || self.answered().filter_map(|(_, own)| own.availability());
        let keys = |it: &Availability| (it.writable, it.readable);
        let most = all().map(|it| keys(&it)).max()?;
        let best = all().filter(|it| keys(it) == most);
        let cautious = best.min_by_key(|it| (it.failures_tolerated, !it.needs_stand_ins))?;
        Some((cautious, all().filter(|it| keys(it) < most).count()))
    }

    pub(super) fn attendance(&self) -> String {
        let first = self.answered().next();
        let name = first.map_or("?", |(_, own)| own.text("cluster_name"));
        let (answered, nodes) = (self.answered().count(), self.nodes.len());
        format!("{name}: {answered} of {nodes} nodes answer")
    }

    /// Returns the summary line of `status` and `doctor`.
    pub fn verdict(&self) -> String {
        let begin = self.attendance();
        let Some((available, worse)) = self.availability() else {
            return format!(
                "{begin}, but their version is too old to report whether keys can be read and written"
            );
        };
        let except = match worse {
            0 => String::new(),
            _ => format!(" (but not at {})", count_of_nodes(worse)),
        };
        let may_fail = count_of_nodes(available.failures_tolerated);
        let follows = |own: &Own| !matches!(own.text("link_role"), "" | "home");
        let is_filling = |own: &Own| own.text("link_state") == "partial";
        let served = match self.answered().find(|it| follows(it.1)) {
            Some((_, own)) if is_filling(own) => {
                "NO keys can be read until the other site's data has arrived".to_owned()
            }
            Some((_, own)) => format!(
                "{} can be read, writes go to the other site{}",
                keys(available.readable),
                if own.text("link_shared_databases").is_empty() {
                    ""
                } else {
                    " unless their database is shared"
                }
            ),
            None => served_keys(available),
        };
        format!("{begin}, {served}{except}, {may_fail} may fail")
    }
}

fn keys(share: KeyspaceCoverage) -> &'static str {
    match share {
        KeyspaceCoverage::No => "NO keys",
        KeyspaceCoverage::Some => "ONLY SOME keys",
        KeyspaceCoverage::All => "all keys",
    }
}

/// Returns a phrase that says whether all, some or no keys can be read and written.
pub(super) fn served_keys(available: Availability) -> String {
    match (available.readable, available.writable) {
        (KeyspaceCoverage::No, KeyspaceCoverage::No) => "NO keys can be read or written".to_owned(),
        (KeyspaceCoverage::All, KeyspaceCoverage::All) if available.needs_stand_ins => {
            "all keys can be written, but reads MAY MISS earlier writes, and locks, counters and queues MAY FAIL".to_owned()
        }
        (read, written) if read == written => format!("{} can be read and written", keys(read)),
        (read, written) => format!(
            "{} can be read, {} can be written",
            keys(read),
            keys(written)
        ),
    }
}
