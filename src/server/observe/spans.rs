//! Sends traces of sampled commands to an OpenTelemetry collector (OTLP over HTTP, as JSON), with a
//! span for each node that took part.
//!
//! Spans reuse the events of `DYNAMO.TRACE`, so there is one tracing mechanism, which costs nothing for untraced commands. The
//! OpenTelemetry crates would add an HTTP client, a gRPC server and protobuf for one JSON document.
//!
//! Traces contain no keys or values. There is no TLS, since a collector runs next to its node, and failed exports are not
//! retried.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use redynamo_base::program::VERSION;
use redynamo_base::timeouts::server::TRACE_EXPORT_TIMEOUT;
use redynamo_commands::core::facts::FormattedTraceEvent;
use redynamo_config::Config;
use redynamo_node::CurrentNode;

/// The interval between exports to the collector.
const EVERY: Duration = Duration::from_secs(2);
/// The maximum number of traces queued for export; further ones are dropped.
const MAX_QUEUED_TRACES: usize = 1_000;
/// The bytes read of the collector's response. Only its status line is used.
const ANSWER_BYTES: u64 = 1_024;
/// The OTLP codes for a server span and for an error status.
const KIND_SERVER: u8 = 2;
const STATUS_ERROR: u8 = 2;

/// Samples commands for tracing, and queues their traces for the collector.
#[derive(Debug, Default)]
pub(crate) struct Spans {
    /// One in this many commands is traced; 0 disables tracing.
    one_in: AtomicU64,
    commands: AtomicU64,
    waiting: Mutex<Vec<Followed>>,
}

/// The trace of a finished command.
#[derive(Debug)]
pub(crate) struct Followed {
    pub(crate) name: String,
    /// The time at which the command ended, since the Unix epoch.
    pub(crate) ended: Duration,
    pub(crate) took: Duration,
    /// Whether the reply was an error.
    pub(crate) failed: bool,
    pub(crate) steps: Vec<FormattedTraceEvent>,
}

impl Spans {
    pub(crate) fn new(config: &Config) -> Spans {
        let spans = Spans::default();
        spans.configure(config);
        spans
    }

    /// Applies the configured sampling rate.
    pub(crate) fn configure(&self, config: &Config) {
        let collector = config.trace_collector.as_ref();
        let one_in = collector.map_or(0, |_| config.trace_one_in);
        self.one_in.store(one_in, Ordering::Relaxed);
    }

    /// Returns whether to trace the next command.
    pub(crate) fn draw(&self) -> bool {
        let one_in = self.one_in.load(Ordering::Relaxed);
        let next_number = || self.commands.fetch_add(1, Ordering::Relaxed);
        one_in > 0 && next_number().is_multiple_of(one_in)
    }

    /// Queues a traced command for the next export.
    pub(crate) fn take(&self, followed: Followed) {
        let mut waiting = self.waiting.lock();
        if waiting.len() < MAX_QUEUED_TRACES {
            waiting.push(followed);
        }
    }

    /// Exports traces for as long as the process runs. An unreachable collector is logged once.
    pub(crate) async fn export(self: Arc<Self>, current: CurrentNode, collector: String) {
        let mut well = true;
        loop {
            sleep(EVERY).await;
            let followed = std::mem::take(&mut *self.waiting.lock());
            if followed.is_empty() {
                continue;
            }
            let member = current.get().own_member();
            let name = member.map(|member| member.name).unwrap_or_default();
            let body = export_body(&followed, &name);
            let sent = timeout(TRACE_EXPORT_TIMEOUT, post(&collector, &body.to_string())).await;
            let sent = sent.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
            if let Err(error) = &sent
                && well
            {
                tracing::info!("Could not send traces to the collector at {collector}: {error}");
            }
            well = sent.is_ok();
        }
    }
}

async fn post(collector: &str, body: &str) -> io::Result<()> {
    let mut stream = TcpStream::connect(collector).await?;
    let head = format!(
        "POST /v1/traces HTTP/1.1\r\nHost: {collector}\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(body.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(ANSWER_BYTES).read_to_end(&mut answer).await?;
    let status_line = answer.split_inclusive(|byte| *byte == b'\n').next();
    let mut response = httparse::Response::new(&mut []);
    response
        .parse(status_line.unwrap_or_default())
        .map_err(|_| io::Error::other("the collector's response is not HTTP"))?;
    match response.code {
        Some(200..300) => Ok(()),
        Some(code) => Err(io::Error::other(format!(
            "the collector returned status {code}"
        ))),
        None => Err(ErrorKind::UnexpectedEof.into()),
    }
}

/// The body of an export: spans, grouped by node.
fn export_body(all: &[Followed], here: &str) -> Value {
    let mut by_node: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for (at, followed) in all.iter().enumerate() {
        for (node, span) in spans_of(followed, here, at) {
            by_node.entry(node).or_default().push(span);
        }
    }
    let nodes = by_node.into_iter().map(|(node, spans)| {
        let attributes = [
            attribute("service.name", "redynamo"),
            attribute("service.instance.id", &node),
        ];
        json!({
            "resource": {"attributes": attributes},
            "scopeSpans": [{"scope": {"name": "redynamo", "version": VERSION}, "spans": spans}],
        })
    });
    json!({"resourceSpans": nodes.collect::<Vec<_>>()})
}

/// Returns a root span for the client's node, and a child span for each other node that took part.
fn spans_of(followed: &Followed, here: &str, at: usize) -> Vec<(String, Value)> {
    let (ended, began) = (followed.ended, followed.ended.saturating_sub(followed.took));
    let nanos = |us: u64| (began + Duration::from_micros(us)).as_nanos().to_string();
    let took_us = u64::try_from(followed.took.as_micros()).unwrap_or(u64::MAX);
    let mut steps: BTreeMap<&str, Vec<&FormattedTraceEvent>> = BTreeMap::from([(here, Vec::new())]);
    for step in &followed.steps {
        steps.entry(&step.node).or_default().push(step);
    }
    let (trace, root) = (id::<16>(ended, at), id::<8>(ended, at));
    let span = |(node, steps): (&str, Vec<&FormattedTraceEvent>)| {
        let mine = node == here;
        let last = steps.last().map_or(0, |step| step.at_us);
        let (first, last) = if mine {
            (0, took_us)
        } else {
            (steps.first().map_or(0, |step| step.at_us), last)
        };
        let events: Vec<Value> = steps
            .iter()
            .map(|step| json!({"timeUnixNano": nanos(step.at_us), "name": step.what}))
            .collect();
        let span = json!({
            "traceId": trace,
            "spanId": if mine { root.clone() } else { id::<8>(ended, at) },
            "parentSpanId": if mine { "" } else { &root },
            "name": followed.name,
            "kind": KIND_SERVER,
            "startTimeUnixNano": nanos(first),
            "endTimeUnixNano": nanos(last.max(first)),
            "events": events,
            "status": if followed.failed { json!({"code": STATUS_ERROR}) } else { json!({}) },
        });
        (node.to_owned(), span)
    };
    steps.into_iter().map(span).collect()
}

fn attribute(key: &str, value: &str) -> Value {
    json!({"key": key, "value": {"stringValue": value}})
}

/// A random id in hex. If randomness is unavailable, it is derived from the time and the position
/// in the export.
fn id<const BYTES: usize>(now: Duration, at: usize) -> String {
    let mut bytes = [0; BYTES];
    if getrandom::fill(&mut bytes).is_err() {
        let mark = (now.as_nanos() as u64).wrapping_add(at as u64);
        for (byte, mark) in bytes.iter_mut().zip(mark.to_be_bytes()) {
            *byte = mark;
        }
    }
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::server;
    use tokio::net::TcpListener;

    fn followed() -> Followed {
        let step = |at_us, node: &str, what: &str| FormattedTraceEvent {
            at_us,
            node: node.into(),
            what: what.into(),
        };
        let steps = vec![
            step(5, "a", "sends it on to b"),
            step(20, "b", "has evaluated the command"),
            step(90, "b", "c has it"),
        ];
        let (ended, took) = (Duration::from_secs(1), Duration::from_micros(120));
        Followed {
            name: "SET".into(),
            ended,
            took,
            failed: false,
            steps,
        }
    }

    #[test]
    fn each_other_participating_node_gets_a_child_span() {
        let body = export_body(&[followed()], "a");
        let span = |node: usize| &body["resourceSpans"][node]["scopeSpans"][0]["spans"][0];
        let (here, there) = (span(0), span(1));
        assert_eq!(
            body["resourceSpans"][1]["resource"]["attributes"][1],
            attribute("service.instance.id", "b")
        );
        assert_eq!(
            (&here["name"], &here["parentSpanId"]),
            (&json!("SET"), &json!(""))
        );
        assert_eq!(
            (&there["traceId"], &there["parentSpanId"]),
            (&here["traceId"], &here["spanId"])
        );
        assert_eq!(
            (&here["startTimeUnixNano"], &here["endTimeUnixNano"]),
            (&json!("999880000"), &json!("1000000000"))
        );
        assert_eq!(
            (&there["startTimeUnixNano"], &there["endTimeUnixNano"]),
            (&json!("999900000"), &json!("999970000"))
        );
        assert_eq!(
            there["events"][0],
            json!({"timeUnixNano": "999900000", "name": "has evaluated the command"})
        );
        assert_eq!(here["traceId"].as_str().map(str::len), Some(32));
    }

    #[test]
    fn traces_are_sampled_at_the_set_rate_and_only_with_a_collector() {
        let settings = redynamo_config::Sources::default().load().unwrap();
        assert!(!Spans::new(&settings.config()).draw());
        let flags = ["--trace-collector", "127.0.0.1:1", "--trace-one-in", "10"]
            .map(str::to_owned)
            .to_vec();
        let settings = redynamo_config::Sources {
            flags,
            ..Default::default()
        }
        .load()
        .unwrap();
        let spans = Spans::new(&settings.config());
        assert_eq!((0..100).filter(|_| spans.draw()).count(), 10);
        (0..2 * MAX_QUEUED_TRACES).for_each(|_| spans.take(followed()));
        assert_eq!(spans.waiting.lock().len(), MAX_QUEUED_TRACES);
    }

    #[tokio::test(start_paused = true)]
    async fn queued_traces_are_exported_in_one_request() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (server, address) = (server(), listener.local_addr().unwrap().to_string());
        (0..3).for_each(|_| server.spans.take(followed()));
        tokio::spawn(server.spans.clone().export(server.current.clone(), address));
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"}]}]}") {
            assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
        }
        let request = String::from_utf8(request).unwrap();
        assert!(
            request.starts_with("POST /v1/traces HTTP/1.1\r\n"),
            "{request}"
        );
        let (_, body) = request.split_once("\r\n\r\n").unwrap();
        let body: Value = body.parse().unwrap();
        assert_eq!(
            body["resourceSpans"][0]["scopeSpans"][0]["spans"]
                .as_array()
                .map(Vec::len),
            Some(3)
        );
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
            .await
            .unwrap();
    }
}
