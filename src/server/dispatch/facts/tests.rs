//! Tests the facts that `INFO` reports.

use std::collections::BTreeMap;

use super::*;
use crate::testing::{run, server, server_among};
use redynamo_commands::find;
use redynamo_commands::node::info::{render, topics};

fn section(server: &Server, name: &str) -> String {
    let asked = [name.to_lowercase()];
    render(&of(server, &topics(&asked)), &asked)
}

fn info(server: &Server) -> BTreeMap<String, String> {
    let text = section(server, "everything");
    let pairs = text
        .split("\r\n")
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    pairs
        .map(|line| {
            line.split_once(':')
                .unwrap_or_else(|| panic!("{line:?} is no pair"))
        })
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

#[test]
fn info_reports_command_and_keyspace_statistics() {
    let server = server();
    for command in [
        "set a 1",
        "set b 2 ex 100",
        "get a",
        "get missing",
        "mget a b missing",
        "set",
        "foo",
    ] {
        run(&server, command);
    }
    let info = info(&server);
    let is = |name: &str, value: &str| {
        assert_eq!(info.get(name).map(String::as_str), Some(value), "{name}")
    };
    let ttl = info.get("db0").and_then(|db| {
        db.strip_prefix("keys=2,expires=1,avg_ttl=")?
            .parse::<u64>()
            .ok()
    });
    assert!(
        ttl.is_some_and(|ms| (50_000..=100_000).contains(&ms)),
        "{:?}",
        info.get("db0")
    );
    is("keyspace_hits", "3");
    is("keyspace_misses", "2");
    is("total_commands_processed", "5");
    is("total_error_replies", "2");
    is("errorstat_ERR", "count=2");
    is(
        "cmdstat_set",
        "calls=2,usec=120,usec_per_call=60.00,rejected_calls=1,failed_calls=0",
    );
    is(
        "latency_percentiles_usec_get",
        "p50=100.000,p99=100.000,p99.9=100.000",
    );
    is("redynamo_version", VERSION);
    is("node_name", "node-1");
    is("partitions_owned", "16");
    is("ready", "1");
    is("loading", "0");
    is("process_supervised", "no");
    is("rdb_changes_since_last_save", "2");
}

/// The other topics keep their defaults, so a section that read one would differ.
#[test]
fn each_section_needs_only_its_own_topic() {
    let server = server();
    for command in ["set a 1 ex 100", "get a", "foo"] {
        run(&server, command);
    }
    let everything = ["everything".to_owned()];
    let mut all = of(&server, &topics(&everything));
    all.stats.tracking.clients = 3;
    all.stats.evicted_keys = 4;
    let text = render(&all, &everything);
    for title in text.lines().filter_map(|it| it.strip_prefix("# ")) {
        let asked = [title.to_lowercase()];
        let (whole, mut own) = (all.clone(), of(&server, &[]));
        own.server = whole.server;
        match topics(&asked)[..] {
            [] => {}
            [FactTopic::Clients] => own.clients = whole.clients,
            [FactTopic::Memory] => (own.memory, own.eviction) = (whole.memory, whole.eviction),
            [FactTopic::Persistence] => own.persistence = whole.persistence,
            [FactTopic::Stats] => own.stats = whole.stats,
            [FactTopic::Replication] => own.replication = whole.replication,
            [FactTopic::Cpu] => own.cpu = whole.cpu,
            [FactTopic::Commands] => own.commands = whole.commands,
            [FactTopic::Errors] => own.errors = whole.errors,
            [FactTopic::Keyspace] => own.keyspace = whole.keyspace,
            [FactTopic::Own] => own.own = whole.own,
            [FactTopic::Usage] => own.usage = whole.usage,
            _ => panic!("{title} has several topics"),
        }
        assert_eq!(render(&own, &asked), render(&all, &asked));
    }
}

#[test]
fn info_shows_the_configured_latency_percentiles() {
    let server = server();
    run(&server, "set a 1");
    let shown = || info(&server).remove("latency_percentiles_usec_set");
    server
        .settings
        .set(&[("latency-tracking-info-percentiles", "0.0 100.0")])
        .unwrap();
    assert_eq!(shown().as_deref(), Some("p0=100.000,p100=100.000"));
    server
        .settings
        .set(&[("latency-tracking-info-percentiles", "")])
        .unwrap();
    assert_eq!(shown().as_deref(), Some(""));
    assert_eq!(server.histograms().len(), 1);
    server.settings.set(&[("latency-tracking", "no")]).unwrap();
    assert_eq!((shown(), server.histograms().len()), (None, 0));
}

#[test]
fn keys_with_siblings_are_counted_over_all_databases() {
    let server = server();
    let shown = || info(&server).remove("keys_with_siblings");
    for command in ["set k a", "set other b"] {
        run(&server, command);
    }
    assert_eq!(shown().as_deref(), Some("0"));
    run(&server, "dynamo put k - b");
    assert_eq!(shown().as_deref(), Some("1"));
}

#[test]
fn memory_statistics_report_usage_peak_and_maxmemory() {
    let server = server();
    let memory = of(&server, &[FactTopic::Memory]).memory;
    assert!(memory.used > 0 && memory.peak >= memory.used && memory.limit > 0);
    server.settings.set(&[("maxmemory", "1gb")]).unwrap();
    assert_eq!(of(&server, &[FactTopic::Memory]).memory.limit, 1 << 30);
}

#[test]
fn info_reports_an_unreachable_peer() {
    let info = info(&server_among(2, "").0);
    let of = |name: &str| info.get(name).cloned().unwrap_or_default();
    assert_eq!(
        (of("nodes"), of("nodes_live"), of("ready")),
        ("2".into(), "1".into(), "0".into())
    );
    assert_eq!(
        (of("partitions_unsettled"), of("partitions_coordinated")),
        ("16".into(), "16".into())
    );
}

#[test]
fn run_ids_are_unique_and_have_40_hex_digits() {
    let (one, other) = (server(), server());
    assert!(one.run_id.len() == 40 && one.run_id.bytes().all(|byte| byte.is_ascii_hexdigit()));
    assert_ne!(one.run_id, other.run_id);
}

#[test]
fn percentiles_are_upper_bounds_of_histogram_buckets() {
    let stats = Stats::default();
    let get = find(b"get").unwrap();
    for (micros, calls) in [(20, 90), (300, 9), (u64::MAX, 1)] {
        (0..calls).for_each(|_| stats.ran(get, Duration::from_micros(micros), false));
    }
    let (_, of_get) = stats
        .commands()
        .find(|(spec, _)| spec.full_name() == "get")
        .unwrap();
    let shown = percentiles(&of_get, "0 50 99 99.9").unwrap();
    assert_eq!(
        shown.iter().map(|(_, usec)| *usec).collect::<Vec<_>>(),
        [25.0, 25.0, 400.0, 6_553_600.0]
    );
    let histogram = histograms(&stats).pop().unwrap();
    assert_eq!((histogram.command.as_str(), histogram.calls), ("get", 100));
    assert_eq!(
        histogram.cumulative,
        [(25, 90), (400, 99)],
        "what is above every bound is in the calls alone"
    );
}
