//! The Redis commands that are unsupported or always refused, with the reasons. The tables in `docs/differences.md` are generated
//! from this file.

use std::fmt::Write;

/// Commands that are deliberately not implemented, each with the reason.
const REASONS: &[(&str, &str)] = &[
    ("pfselftest", "a test of Redis' own code"),
    ("sentinel|config", NO_ELECTIONS),
    ("sentinel|debug", NO_ELECTIONS),
    ("sentinel|flushconfig", NO_ELECTIONS),
    ("sentinel|info-cache", NO_ELECTIONS),
    ("sentinel|is-master-down-by-addr", NO_ELECTIONS),
    ("sentinel|monitor", NO_ELECTIONS),
    ("sentinel|pending-scripts", NO_ELECTIONS),
    ("sentinel|remove", NO_ELECTIONS),
    ("sentinel|reset", NO_ELECTIONS),
    ("sentinel|set", NO_ELECTIONS),
    ("sentinel|simulate-failure", NO_ELECTIONS),
];

/// Commands that are recognised but always return an error, each with the reason or an alternative.
const REFUSED: &[(&str, &str)] = &[
    ("cluster|addslots", SHARES),
    ("cluster|addslotsrange", SHARES),
    ("cluster|bumpepoch", NO_EPOCHS),
    ("cluster|delslots", DRAIN),
    ("cluster|delslotsrange", DRAIN),
    ("cluster|flushslots", DRAIN),
    (
        "cluster|forget",
        "DYNAMO LEAVE removes a running node after moving its data; DYNAMO REMOVE removes a permanently failed node",
    ),
    (
        "cluster|meet",
        "start the new node with --join and the host:peer-port of any member; DYNAMO NODES lists them",
    ),
    (
        "cluster|replicate",
        "no node is the replica of another; DYNAMO REPLICAS changes how many owners each key has",
    ),
    (
        "cluster|reset",
        "DYNAMO LEAVE removes a node after moving its data to other nodes",
    ),
    ("cluster|set-config-epoch", NO_EPOCHS),
    (
        "cluster|setslot",
        "slots move automatically when DYNAMO JOIN, WEIGHT or DRAIN changes the data distribution",
    ),
    ("failover", NO_REPLICATION),
    ("module|load", NO_MODULES),
    ("module|loadex", NO_MODULES),
    ("module|unload", NO_MODULES),
    ("replicaof", NO_REPLICATION),
    (
        "script|debug",
        "there is no debugger for scripts; a redis-server has one",
    ),
    ("slaveof", NO_REPLICATION),
];

const DRAIN: &str = "DYNAMO DRAIN moves a node's data to other nodes and keeps it in the cluster";
const NO_ELECTIONS: &str =
    "nodes watch each other, and any live one can be the master: there is nothing to manage";
const NO_EPOCHS: &str = "there are no epochs; DYNAMO LAYOUT shows which layout is in force";
const NO_MODULES: &str = "JSON, Bloom filters and search are built in; no others can be loaded";
const NO_REPLICATION: &str = "nodes replicate and fail over by themselves; --join makes a cluster, and `redynamo import` follows a Redis";

const SHARES: &str = "nodes share the slots by their weights: DYNAMO JOIN gives a node its share, DYNAMO WEIGHT changes it";

/// Returns the explanation for a command that is always refused: why, or what to use instead. Empty for other commands.
pub(super) fn instead_of(name: &str) -> &'static str {
    REFUSED
        .iter()
        .find(|(refused, _)| *refused == name)
        .map_or("", |(_, why)| why)
}

/// Renders the Markdown tables of unsupported and refused commands.
pub fn absent_markdown() -> String {
    let absent = rows("commands of Redis 7.2 that are not supported", REASONS);
    format!(
        "{absent}\n{}",
        rows("commands that are always refused", REFUSED)
    )
}

/// Renders one table. Commands with the same reason share a row.
fn rows(title: &str, reasons: &'static [(&str, &str)]) -> String {
    let mut rows: Vec<(&str, Vec<String>)> = Vec::new();
    for (name, why) in reasons {
        let name = format!("`{}`", name.to_uppercase().replace('|', " "));
        match rows.iter_mut().find(|(known, _)| known == why) {
            Some((_, names)) => names.push(name),
            None => rows.push((*why, vec![name])),
        }
    }
    let mut out = format!("| {title} | why, and what to use |\n|---|---|\n");
    for (why, names) in rows {
        // Writing to a String cannot fail.
        let _ = writeln!(out, "| {} | {why} |", names.join(", "));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::session::ClientMode;
    use crate::harness::TestReplica;
    use crate::{by_full_name, everything};
    use redynamo_resp::Reply;

    /// Names of all commands and subcommands of Redis 7.2, one a line, as in COMMAND INFO.
    const REDIS_7_2: &str = include_str!("redis_7_2.txt");

    #[test]
    fn every_redis_command_is_implemented_or_listed_as_unsupported() {
        let has_reason = |name: &str| REASONS.iter().any(|(absent, _)| name == *absent);
        let unsaid = REDIS_7_2
            .lines()
            .filter(|name| by_full_name(name.as_bytes()).is_none() && !has_reason(name));
        assert_eq!(unsaid.collect::<Vec<_>>(), Vec::<&str>::new());
    }

    #[test]
    fn commands_listed_as_unsupported_exist_only_in_redis() {
        for (name, _) in REASONS {
            assert!(
                REDIS_7_2.lines().any(|known| known == *name)
                    && by_full_name(name.as_bytes()).is_none(),
                "{name}"
            );
        }
    }

    #[test]
    fn commands_listed_as_refused_return_an_error() {
        let mut replica = TestReplica::new(1);
        replica.session.mode = ClientMode::Cluster;
        for (name, _) in REFUSED {
            let spec =
                by_full_name(name.as_bytes()).unwrap_or_else(|| panic!("{name} is not known"));
            let words = name.replace('|', " ");
            let missing = usize::from(spec.arity.unsigned_abs()) - words.split(' ').count();
            let answer = replica.run(&format!("{words}{}", " on".repeat(missing)));
            let Reply::Error(text) = &answer else {
                panic!("{name}: {answer:?}")
            };
            assert!(
                !String::from_utf8_lossy(text).contains("wrong number of arguments"),
                "{name}: {answer:?}"
            );
        }
    }

    #[test]
    fn commands_documented_as_refused_have_a_listed_reason() {
        let refused = everything()
            .filter(|spec| spec.summary.contains("refused") && spec.summary != SHOWS_REFUSALS);
        let unlisted = refused
            .map(crate::Spec::full_name)
            .filter(|name| instead_of(name).is_empty());
        assert_eq!(unlisted.collect::<Vec<_>>(), Vec::<String>::new());
    }

    /// The help summary of `ACL LOG`. The test finds unsupported commands by the word "refused" in their summaries, and must skip
    /// this one.
    const SHOWS_REFUSALS: &str = "Lists recent commands and logins that this node has refused.";
}
