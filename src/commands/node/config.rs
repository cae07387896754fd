//! `CONFIG`. This file parses the requests; the node validates and applies the settings.

use bytes::Bytes;

use crate::core::call::Call;
use crate::core::errors::{Answer, SYNTAX};
use crate::core::handling::{Mark, Secrets};
use crate::core::host::Host;
use crate::core::session::Session;
use crate::core::spec::{Flags, Group, Handler, NodeFn, Spec};
use crate::help;
use redynamo_resp::Reply;

pub static TABLE: &[Spec] = &[
    sub("GET", "parameter [parameter ...]", get).doc(
        "Returns the settings whose names match the given patterns.",
        "2.0.0",
        "O(N) when N is the number of configuration parameters provided",
    ),
    help::spec("CONFIG", Group::Server, "5.0.0"),
    sub("RESETSTAT", "", reset_stats)
        .doc("Resets the statistics that INFO shows.", "2.0.0", "O(1)")
        .tips(ALL_NODES),
    sub("REWRITE", "", rewrite)
        .doc(
            "Writes the settings into the configuration file.",
            "2.8.0",
            "O(1)",
        )
        .mark(Mark::ChangesSettings)
        .tips(ALL_NODES),
    sub("SET", "parameter value [parameter value ...]", set)
        .doc(
            "Changes settings of this node or of the cluster, all or none.",
            "2.0.0",
            "O(N) when N is the number of configuration parameters provided",
        )
        .tips(ALL_NODES)
        .mark(Mark::ChangesSettings)
        .secrets(Secrets::SettingValues),
];

const ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];

const fn sub(name: &'static str, syntax: &'static str, run: NodeFn) -> Spec {
    Spec::new(name, syntax, Group::Server, Handler::Node(run))
        .of("CONFIG")
        .flags(Flags::NODE_ADMIN)
}

fn get(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let found = host.config_get(call.cursor(2).rest());
    let pair = |(name, value)| (Reply::bulk(name), Reply::bulk(value));
    Ok(Reply::Map(found.into_iter().map(pair).collect()))
}

fn set(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let mut pairs: Vec<(Bytes, Bytes)> = Vec::new();
    for pair in call.cursor(2).rest().chunks(2) {
        let [name, value] = pair else {
            return Err(SYNTAX.into());
        };
        pairs.push((name.clone(), value.clone()));
    }
    host.config_set(session, &pairs)?;
    Ok(Reply::ok())
}

fn rewrite(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    host.config_rewrite()?;
    Ok(Reply::ok())
}

fn reset_stats(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    host.reset_stats();
    Ok(Reply::ok())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use crate::testing::Bench;

    #[test]
    fn config_get_accepts_several_patterns() {
        let mut bench = Bench::new();
        bench.check(
            "CONFIG GET maxmemory",
            "*2\r\n$9\r\nmaxmemory\r\n$1\r\n0\r\n",
        );
        assert!(bench.run("CONFIG GET max* port").starts_with("*6\r\n"));
        bench.check("CONFIG GET nothing", "*0\r\n");
        bench.check(
            "CONFIG GET",
            "-ERR wrong number of arguments for 'config|get' command\r\n",
        );
        bench.run("HELLO 3");
        bench.check("CONFIG GET port", "%1\r\n$4\r\nport\r\n$4\r\n6379\r\n");
    }

    #[test]
    fn config_set_requires_pairs_of_known_names_and_values() {
        let mut bench = Bench::new();
        bench.check("CONFIG SET maxmemory 1mb", "+OK\r\n");
        bench.check("CONFIG SET maxmemory 1mb foo", "-ERR syntax error\r\n");
        bench.check(
            "CONFIG SET maxmemory 1mb foo bar",
            "-ERR Unknown option or number of arguments for CONFIG SET - 'foo'\r\n",
        );
    }

    #[test]
    fn config_rewrite_and_resetstat_are_passed_to_the_node() {
        let mut bench = Bench::new();
        bench.check(
            "CONFIG REWRITE",
            "-ERR The server is running without a config file\r\n",
        );
        bench.check("CONFIG RESETSTAT", "+OK\r\n");
        assert_eq!(bench.host.resets.load(Relaxed), 1);
    }
}
