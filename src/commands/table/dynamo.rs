//! The table of `DYNAMO` commands, in subcommand form (`DYNAMO GET`) and dotted form (`DYNAMO.GET`).

use super::prefix::{TRACE, WITH};
use crate::core::spec::{Group, Handler, Keys, Spec};
use crate::dynamo::inspect::{ACTIVITY, EVENTS, LARGEST, OVERVIEW, REPORT, SIBLINGS, USAGE};
use crate::dynamo::layout::{
    DRAIN, JOIN, LAYOUT, LEAVE, REMOVE, REPLACE, REPLICAS, TRANSFERS, WEIGHT, ZONE,
};
use crate::dynamo::operate::{
    BACKUP, BACKUPS, FAILOVER, HINTS, HOT, NODES, RESTORE, SCRUB, SLOW, SYNC, TERMS,
};
use crate::dynamo::sites::{LINK, SITE};
use crate::dynamo::{DEL, GET, HELP, PUT, QUORUM, READY, SINCE, STATUS, WHERE};

pub const TABLE: &[Spec] = &[Spec::new("DYNAMO", "", Group::Dynamo, Handler::Container)
    .doc(
        "A container for commands about siblings, quorums and data placement.",
        SINCE,
        "Depends on the subcommand",
    )
    .children(SUBCOMMANDS)];

const SUBCOMMANDS: &[Spec] = &[
    GET, PUT, DEL, QUORUM, WITH, TRACE, WHERE, STATUS, READY, NODES, HINTS, SYNC, TERMS, HOT, SLOW,
    LAYOUT, TRANSFERS, JOIN, LEAVE, DRAIN, REMOVE, REPLACE, WEIGHT, ZONE, REPLICAS, FAILOVER,
    BACKUP, BACKUPS, RESTORE, SCRUB, OVERVIEW, EVENTS, ACTIVITY, REPORT, SIBLINGS, USAGE, LARGEST,
    LINK, SITE, HELP,
];

/// The dotted aliases of the `DYNAMO` subcommands, such as `DYNAMO.GET`.
pub(crate) const DOTTED: &[Spec] = &[
    dotted(GET, "DYNAMO.GET"),
    dotted(PUT, "DYNAMO.PUT"),
    dotted(DEL, "DYNAMO.DEL"),
    dotted(QUORUM, "DYNAMO.QUORUM"),
    dotted(WITH, "DYNAMO.WITH"),
    dotted(TRACE, "DYNAMO.TRACE"),
    dotted(WHERE, "DYNAMO.WHERE"),
    dotted(STATUS, "DYNAMO.STATUS"),
    dotted(READY, "DYNAMO.READY"),
    dotted(NODES, "DYNAMO.NODES"),
    dotted(HINTS, "DYNAMO.HINTS"),
    dotted(SYNC, "DYNAMO.SYNC"),
    dotted(SCRUB, "DYNAMO.SCRUB"),
    dotted(TERMS, "DYNAMO.TERMS"),
    dotted(BACKUP, "DYNAMO.BACKUP"),
    dotted(BACKUPS, "DYNAMO.BACKUPS"),
    dotted(RESTORE, "DYNAMO.RESTORE"),
    dotted(HOT, "DYNAMO.HOT"),
    dotted(SLOW, "DYNAMO.SLOW"),
    dotted(LAYOUT, "DYNAMO.LAYOUT"),
    dotted(TRANSFERS, "DYNAMO.TRANSFERS"),
    dotted(JOIN, "DYNAMO.JOIN"),
    dotted(LEAVE, "DYNAMO.LEAVE"),
    dotted(DRAIN, "DYNAMO.DRAIN"),
    dotted(REMOVE, "DYNAMO.REMOVE"),
    dotted(REPLACE, "DYNAMO.REPLACE"),
    dotted(WEIGHT, "DYNAMO.WEIGHT"),
    dotted(ZONE, "DYNAMO.ZONE"),
    dotted(REPLICAS, "DYNAMO.REPLICAS"),
    dotted(FAILOVER, "DYNAMO.FAILOVER"),
    dotted(OVERVIEW, "DYNAMO.OVERVIEW"),
    dotted(EVENTS, "DYNAMO.EVENTS"),
    dotted(ACTIVITY, "DYNAMO.ACTIVITY"),
    dotted(REPORT, "DYNAMO.REPORT"),
    dotted(SIBLINGS, "DYNAMO.SIBLINGS"),
    dotted(USAGE, "DYNAMO.USAGE"),
    dotted(LARGEST, "DYNAMO.LARGEST"),
    dotted(LINK, "DYNAMO.LINK"),
    dotted(SITE, "DYNAMO.SITE"),
];

const fn dotted(mut spec: Spec, name: &'static str) -> Spec {
    spec.name = name;
    spec.container = "";
    spec.arity -= spec.arity.signum();
    if let Keys::Range { .. } = spec.keys {
        spec.keys = Keys::FIRST;
    }
    spec
}
