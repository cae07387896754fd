//! What this node has seen happen in its cluster, and its latest log lines.
//!
//! Like the metrics, both belong to the process, so any module can add to them. Nodes do not replicate their histories: most
//! events are seen by all nodes, and a query [merges](merge) what those that answer have seen.

use crate::sort::IndirectSort;
use std::collections::{BTreeMap, VecDeque};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::{Condvar, Mutex};
use serde_json::{Value, json};

/// How many events of each kind a node keeps. A flood of one kind therefore displaces no other.
const EVENTS_PER_KIND: usize = 200;
const MAX_LOG_LINES: usize = 1_000;
const MAX_TEXT_CHARS: usize = 500;
/// Equal reports from different nodes are one event if they are at most this far apart.
const SAME_EVENT_MS: u64 = 10_000;

pub static HISTORY: History = History::new();

/// Logs a line at the given level, and adds it to the history as an event of the given kind.
#[macro_export]
macro_rules! log_event {
    ($level:ident, $kind:ident, $($format:tt)+) => {{
        let text = format!($($format)+);
        tracing::$level!("{text}");
        $crate::history::HISTORY.record($crate::history::HistoryKind::$kind, &text);
    }};
}
pub use log_event;

#[derive(Debug, Clone, Copy)]
pub enum HistoryKind {
    Failover,
    /// A node started, failed or returned.
    Node,
    /// A node joined or left, or partitions moved.
    Layout,
    Setting,
    Backup,
    Disk,
}

impl HistoryKind {
    pub fn name(self) -> &'static str {
        match self {
            HistoryKind::Failover => "failover",
            HistoryKind::Node => "node",
            HistoryKind::Layout => "layout",
            HistoryKind::Setting => "setting",
            HistoryKind::Backup => "backup",
            HistoryKind::Disk => "disk",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryEvent {
    /// The wall time at the node that saw it.
    pub at_ms: u64,
    /// Text, since a later release may know more kinds.
    pub kind: String,
    pub text: String,
}

pub struct History {
    state: Mutex<State>,
    changed: Condvar,
    log: Mutex<VecDeque<String>>,
}

struct State {
    /// Oldest first.
    events: VecDeque<HistoryEvent>,
    /// The name of the node behind each actor id. A version names only its actor, and may outlive the node.
    writers: BTreeMap<u64, String>,
    is_saved: bool,
}

impl State {
    fn push(&mut self, event: HistoryEvent) {
        let is_of_kind = |it: &HistoryEvent| it.kind == event.kind;
        if self.events.iter().filter(|it| is_of_kind(it)).count() >= EVENTS_PER_KIND
            && let Some(oldest) = self.events.iter().position(is_of_kind)
        {
            self.events.remove(oldest);
        }
        self.events.push_back(event);
    }
}

impl History {
    const fn new() -> History {
        History {
            state: Mutex::new(State {
                events: VecDeque::new(),
                writers: BTreeMap::new(),
                is_saved: true,
            }),
            changed: Condvar::new(),
            log: Mutex::new(VecDeque::new()),
        }
    }

    pub fn record(&self, kind: HistoryKind, text: &str) {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let mut state = self.state.lock();
        state.push(HistoryEvent {
            at_ms: now.as_millis() as u64,
            kind: kind.name().to_owned(),
            text: one_short_line(text),
        });
        state.is_saved = false;
        self.changed.notify_one();
    }

    /// Returns up to `count` of the latest events, oldest first.
    pub fn latest(&self, count: usize) -> Vec<HistoryEvent> {
        let events = &self.state.lock().events;
        events
            .iter()
            .skip(events.len().saturating_sub(count))
            .cloned()
            .collect()
    }

    pub fn record_writer(&self, actor: u64, node_name: String) {
        let mut state = self.state.lock();
        if state.writers.get(&actor) != Some(&node_name) {
            state.writers.insert(actor, node_name);
            state.is_saved = false;
            self.changed.notify_one();
        }
    }

    pub fn writers(&self) -> BTreeMap<u64, String> {
        self.state.lock().writers.clone()
    }

    pub fn record_log_line(&self, line: &str) {
        let mut log = self.log.lock();
        if log.len() >= MAX_LOG_LINES {
            log.pop_front();
        }
        log.push_back(one_short_line(line.trim_end()));
    }

    pub fn log_text(&self) -> String {
        self.log
            .lock()
            .iter()
            .flat_map(|line| [line, "\n"])
            .collect()
    }

    /// Blocks until something was added since the last call of [`History::encode`].
    pub fn wait_for_change(&self) {
        self.changed
            .wait_while(&mut self.state.lock(), |it| it.is_saved);
    }

    /// Returns one line of JSON for each event and writer.
    pub fn encode(&self) -> String {
        let mut state = self.state.lock();
        state.is_saved = true;
        let (events, writers) = (state.events.clone(), state.writers.clone());
        drop(state);
        let events = events
            .iter()
            .map(|it| json!({"at_ms": it.at_ms, "kind": it.kind, "text": it.text}));
        let writers = writers
            .iter()
            .map(|(actor, node)| json!({"actor": actor, "node": node}));
        writers
            .chain(events)
            .map(|it| it.to_string() + "\n")
            .collect()
    }

    /// Puts what an earlier run has encoded before the events of this run. Skips damaged lines.
    pub fn load(&self, encoded: &str) {
        let mut state = self.state.lock();
        let later = std::mem::take(&mut state.events);
        for line in encoded.lines().filter_map(|it| it.parse::<Value>().ok()) {
            let text = |name: &str| line[name].as_str().map(one_short_line);
            if let (Some(at_ms), Some(kind), Some(text)) =
                (line["at_ms"].as_u64(), text("kind"), text("text"))
            {
                state.push(HistoryEvent { at_ms, kind, text });
            }
            state
                .writers
                .extend(line["actor"].as_u64().zip(text("node")));
        }
        later.into_iter().for_each(|event| state.push(event));
    }
}

fn one_short_line(text: &str) -> String {
    let kept = text.chars().take(MAX_TEXT_CHARS);
    kept.map(|it| if it.is_control() { ' ' } else { it })
        .collect()
}

/// Turns the reports of several nodes into one history, oldest first, in which each event has the nodes that saw it.
pub fn merge(mut reports: Vec<(HistoryEvent, String)>) -> Vec<(HistoryEvent, Vec<String>)> {
    reports.sort_indirect_by_key(|(event, _)| event.at_ms);
    let mut merged: Vec<(HistoryEvent, Vec<String>)> = Vec::new();
    for (event, node) in reports {
        let start = merged.partition_point(|(it, _)| event.at_ms - it.at_ms > SAME_EVENT_MS);
        let mut recent = merged.iter_mut().skip(start);
        match recent.find(|(it, nodes)| it.text == event.text && !nodes.contains(&node)) {
            Some((_, nodes)) => nodes.push(node),
            None => merged.push((event, vec![node])),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_different_nodes_merge_and_repeats_of_one_node_do_not() {
        let reports = [
            (0, "down", "a"),
            (9, "up", "a"),
            (20, "down", "a"),
            (5, "down", "b"),
            (25, "down", "b"),
            (60_000, "down", "c"),
        ];
        let reports = reports.map(|(at_ms, text, node)| {
            (
                HistoryEvent {
                    at_ms,
                    kind: "node".into(),
                    text: text.into(),
                },
                node.to_owned(),
            )
        });
        let merged = merge(reports.into());
        let shown = merged
            .iter()
            .map(|(it, nodes)| format!("{} {} {}", it.at_ms, it.text, nodes.concat()));
        assert_eq!(
            Vec::from_iter(shown),
            ["0 down ab", "9 up a", "20 down ab", "60000 down c"]
        );
    }

    #[test]
    fn an_event_survives_a_flood_of_another_kind_a_restart_and_damage_to_other_lines() {
        let (before, after) = (History::new(), History::new());
        before.record(HistoryKind::Failover, "\"moved\"\n");
        before.record_writer(u64::MAX, "a".into());
        (0..500).for_each(|at| before.record(HistoryKind::Setting, &at.to_string()));
        after.record(HistoryKind::Node, "started");
        after.load(&format!("[1]\n\0\n{}{{\"at_ms\":", before.encode()));
        let texts = Vec::from_iter(after.latest(usize::MAX).into_iter().map(|it| it.text));
        assert_eq!(texts[..2], ["\"moved\" ", "300"]);
        assert_eq!(texts[EVENTS_PER_KIND..], ["499", "started"]);
        assert_eq!(after.writers()[&u64::MAX], "a");
    }
}
