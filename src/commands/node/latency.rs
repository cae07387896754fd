//! `LATENCY`: command latency histograms, and events that took at least `latency-monitor-threshold`.
//!
//! The events are `command`, `fast-command` and `commit` (waiting for the group commit). Redis has more events, because other
//! work also blocks its single thread.

use crate::core::call::{Call, int_reply};
use crate::core::errors::Answer;
use crate::core::facts::{Histogram, LatencyEvent};
use crate::core::host::Host;
use crate::core::session::Session;
use crate::core::spec::{Flags, Group, Handler, NodeFn, Spec};
use crate::help;
use redynamo_resp::Reply;

pub static TABLE: &[Spec] = &[
    sub("DOCTOR", "", doctor)
        .doc("Returns a readable latency report.", "2.8.13", "O(1)")
        .tips(EACH_NODE),
    sub("GRAPH", "event", graph)
        .doc("Draws a latency graph for an event.", "2.8.13", "O(1)")
        .tips(EACH_NODE),
    help::spec("LATENCY", Group::Server, "2.8.13"),
    sub("HISTOGRAM", "[command [command ...]]", histogram)
        .doc(
            "Returns a cumulative latency histogram for each command.",
            "7.0.0",
            "O(N) where N is the number of commands with latency information being retrieved.",
        )
        .tips(EACH_NODE),
    sub("HISTORY", "event", history)
        .doc(
            "Returns the samples of an event: when, and how many milliseconds.",
            "2.8.13",
            "O(1)",
        )
        .tips(EACH_NODE),
    sub("LATEST", "", latest)
        .doc(
            "Returns the latest sample of each event, and the longest ever.",
            "2.8.13",
            "O(1)",
        )
        .tips(EACH_NODE),
    sub("RESET", "[event [event ...]]", reset)
        .doc(
            "Clears latency samples and returns the number of events reset.",
            "2.8.13",
            "O(1)",
        )
        .tips(&["request_policy:all_nodes", "response_policy:agg_sum"]),
];

const EACH_NODE: &[&str] = &[
    "nondeterministic_output",
    "request_policy:all_nodes",
    "response_policy:special",
];

const fn sub(name: &'static str, syntax: &'static str, run: NodeFn) -> Spec {
    Spec::new(name, syntax, Group::Server, Handler::Node(run))
        .of("LATENCY")
        .flags(Flags::NODE_ADMIN)
}

fn latest(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    let latest = |event: LatencyEvent| {
        let &(at, ms) = event.samples.last()?;
        Some(Reply::array([
            Reply::bulk_static(event.name),
            int_reply(at),
            int_reply(ms),
            int_reply(event.max_ms),
        ]))
    };
    let events = host.latency_events();
    Ok(Reply::array(events.into_iter().filter_map(latest)))
}

fn history(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let samples = named(call.arg(2), host).map_or(Vec::new(), |event| event.samples);
    let sample = |(at, ms)| Reply::array([int_reply(at), int_reply(ms)]);
    Ok(Reply::array(samples.into_iter().map(sample)))
}

fn reset(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    Ok(int_reply(host.reset_latency_events(call.cursor(2).rest())))
}

fn named(name: &[u8], host: &dyn Host) -> Option<LatencyEvent> {
    host.latency_events()
        .into_iter()
        .find(|event| event.name.as_bytes().eq_ignore_ascii_case(name))
}

/// The height and width of `LATENCY GRAPH`, in characters.
const GRAPH: (u64, usize) = (4, 80);

/// Draws one column per sample, newest on the right, scaled to the largest sample.
fn graph(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let event = named(call.arg(2), host).filter(|event| !event.samples.is_empty());
    let name = String::from_utf8_lossy(call.arg(2));
    let event = event.ok_or_else(|| format!("ERR No samples available for event '{name}'"))?;
    let (rows, columns) = GRAPH;
    let shown = &event.samples[event.samples.len().saturating_sub(columns)..];
    let high = shown.iter().map(|(_, ms)| *ms).max().unwrap_or(0);
    let low = shown.iter().map(|(_, ms)| *ms).min().unwrap_or(0);
    let title = format!(
        "{} - high {high} ms, low {low} ms (all time high {} ms)\n",
        event.name, event.max_ms
    );
    let line = "-".repeat(columns);
    let row = |row: u64| {
        let reaches = |ms: u64| ms.saturating_mul(rows) > high.saturating_mul(row);
        let mark = |&(_, ms): &(_, u64)| if reaches(ms) { '#' } else { ' ' };
        shown.iter().map(mark).chain(['\n']).collect::<String>()
    };
    let bars: String = (0..rows).rev().map(row).collect();
    Ok(Reply::text(format!("{title}{line}\n{bars}{line}\n")))
}

fn doctor(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    let events = host.latency_events();
    let more =
        "LATENCY HISTOGRAM shows how long commands take, SLOWLOG GET which ones took long.\n";
    if events.is_empty() {
        return Ok(Reply::text(format!(
            "No latency spikes were recorded. CONFIG SET latency-monitor-threshold sets the threshold in milliseconds. {more}"
        )));
    }
    let describe = |event: &LatencyEvent| {
        let count = event.samples.len();
        let times = event.samples.iter().map(|(_, ms)| *ms);
        let mean = times.fold(0, u64::saturating_add) / count.max(1) as u64;
        format!(
            "{}: {count} spikes, {mean} ms on average, {} ms at most.\n",
            event.name, event.max_ms
        )
    };
    let report: String = events.iter().map(describe).collect();
    Ok(Reply::text(report + more))
}

fn histogram(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let asked = call.cursor(2).rest();
    let wanted = |histogram: &&Histogram| {
        let mut specs = asked.iter().filter_map(|name| host.find_command(name));
        asked.is_empty()
            || specs.any(|spec| {
                let name = spec.full_name();
                histogram.command == name || histogram.command.starts_with(&format!("{name}|"))
            })
    };
    let pairs = host.histograms().iter().filter(wanted).map(shown).collect();
    Ok(Reply::Map(pairs))
}

fn shown(histogram: &Histogram) -> (Reply, Reply) {
    let steps = histogram
        .cumulative
        .iter()
        .map(|&(micros, calls)| (int_reply(micros), int_reply(calls)))
        .collect();
    let body = Reply::map([
        ("calls", int_reply(histogram.calls)),
        ("histogram_usec", Reply::Map(steps)),
    ]);
    (Reply::bulk(histogram.command.clone()), body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn latency_events_appear_in_latest_history_graph_and_doctor() {
        let mut bench = Bench::new();
        let event = LatencyEvent {
            name: "command",
            samples: vec![(7, 300), (9, 100)],
            max_ms: 400,
        };
        bench.host.latency = vec![event];
        bench.check(
            "LATENCY LATEST",
            "*1\r\n*4\r\n$7\r\ncommand\r\n:9\r\n:100\r\n:400\r\n",
        );
        bench.check(
            "LATENCY HISTORY Command",
            "*2\r\n*2\r\n:7\r\n:300\r\n*2\r\n:9\r\n:100\r\n",
        );
        let line = "-".repeat(80);
        let graph = format!(
            "high 300 ms, low 100 ms (all time high 400 ms)\n{line}\n# \n# \n##\n##\n{line}\n"
        );
        assert!(bench.run("LATENCY GRAPH command").contains(&graph));
        assert!(
            bench
                .run("LATENCY DOCTOR")
                .contains("command: 2 spikes, 200 ms on average, 400 ms at most.\n")
        );
    }

    #[test]
    fn latency_reports_no_events_without_spikes() {
        let mut bench = Bench::new();
        bench.check("LATENCY LATEST", "*0\r\n");
        bench.check("LATENCY HISTORY command", "*0\r\n");
        bench.check("LATENCY RESET", ":0\r\n");
        bench.check(
            "LATENCY GRAPH command",
            "-ERR No samples available for event 'command'\r\n",
        );
    }

    #[test]
    fn latency_histogram_is_cumulative_and_can_be_filtered_by_command() {
        let mut bench = Bench::new();
        let of = |command: &str| Histogram {
            command: command.into(),
            calls: 3,
            cumulative: vec![(1, 2), (4, 3)],
        };
        bench.host.histograms = vec![of("client|id"), of("echo")];
        let echo = "$4\r\necho\r\n*4\r\n$5\r\ncalls\r\n:3\r\n$14\r\nhistogram_usec\r\n*4\r\n:1\r\n:2\r\n:4\r\n:3\r\n";
        bench.check("LATENCY HISTOGRAM echo nosuch", &format!("*2\r\n{echo}"));
        assert!(bench.run("LATENCY HISTOGRAM").starts_with("*4\r\n"));
        assert!(
            bench
                .run("LATENCY HISTOGRAM client")
                .starts_with("*2\r\n$9\r\nclient|id\r\n")
        );
    }
}
