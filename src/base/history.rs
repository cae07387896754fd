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
pub const SAME_EVENT_MS: u64 = 10_000;
/// What a client does again within this time is a repetition.
const REPETITION_MS: u64 = 3_600_000;
/// Precedes the client of an event. Only the client's node knows that part.
const BY: &str = ", by ";
/// Precedes the cause of a failover, on which its witnesses may differ.
const BECAUSE: &str = ", because ";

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryKind {
    Failover,
    /// A node started, failed or returned.
    Node,
    /// A node joined or left, or partitions moved.
    Layout,
    Setting,
    User,
    /// A command removed or replaced whole databases, indexes, scripts or functions.
    Flush,
    Backup,
    Disk,
    /// A link between sites was added or removed, or the home moved.
    Link,
}

impl HistoryKind {
    pub fn name(self) -> &'static str {
        match self {
            HistoryKind::Failover => "failover",
            HistoryKind::Node => "node",
            HistoryKind::Layout => "layout",
            HistoryKind::Setting => "setting",
            HistoryKind::User => "user",
            HistoryKind::Flush => "flush",
            HistoryKind::Backup => "backup",
            HistoryKind::Disk => "disk",
            HistoryKind::Link => "link",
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

impl HistoryEvent {
    /// Returns whether another node's report describes the same event.
    fn is_same_as(&self, other: &HistoryEvent) -> bool {
        let extends = |long: &str, short: &str| {
            (long.strip_prefix(short)).is_some_and(|rest| rest.is_empty() || rest.starts_with(BY))
        };
        match (
            self.text.split_once(BECAUSE),
            other.text.split_once(BECAUSE),
        ) {
            _ if self.kind != other.kind => false,
            (Some((one, _)), Some((other, _))) if self.kind == HistoryKind::Failover.name() => {
                one == other
            }
            _ => extends(&self.text, &other.text) || extends(&other.text, &self.text),
        }
    }
}

/// Something that a client did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientEvent {
    kind: HistoryKind,
    what: String,
    user: String,
    address: String,
    /// When the command began, if the event is recorded only at its end.
    began_ms: Option<u64>,
}

impl ClientEvent {
    /// `what` must hold no key, value or secret. It is cut so that the line keeps room for the client.
    pub fn new(kind: HistoryKind, what: &str, user: &[u8], address: &str) -> ClientEvent {
        ClientEvent {
            kind,
            what: one_line(what, MAX_TEXT_CHARS / 2),
            user: one_line(&String::from_utf8_lossy(user), MAX_TEXT_CHARS / 8),
            address: one_line(address, MAX_TEXT_CHARS / 8),
            began_ms: None,
        }
    }

    /// Dates the event before its command runs, so that a restore to that time has none of the command's effects.
    pub fn beginning_now(mut self) -> ClientEvent {
        self.began_ms = Some(wall_ms());
        self
    }

    pub fn remarking(mut self, remark: &str) -> ClientEvent {
        self.what = format!("{} {remark}", self.what);
        self
    }

    /// Logs the event, and adds it to the history.
    pub fn record(&self) {
        tracing::info!("{}", self.text());
        HISTORY.record_client_event(self, self.began_ms.unwrap_or_else(wall_ms));
    }

    fn text(&self) -> String {
        format!("{}{BY}{} at {}", self.what, self.user, self.address)
    }

    /// Ignores the port, since a program may connect anew each time.
    fn repeats(&self, earlier: &ClientEvent) -> bool {
        let [host, earlier_host] = [self, earlier].map(|it| it.address.rsplit_once(':'));
        (&self.what, &self.user) == (&earlier.what, &earlier.user)
            && host.map(|it| it.0) == earlier_host.map(|it| it.0)
    }
}

pub struct History {
    state: Mutex<State>,
    changed: Condvar,
    log: Mutex<VecDeque<String>>,
}

struct State {
    /// Oldest first.
    events: VecDeque<KeptEvent>,
    /// The name of the node behind each actor id. A version names only its actor, and may outlive the node.
    writers: BTreeMap<u64, String>,
    is_saved: bool,
}

struct KeptEvent {
    event: HistoryEvent,
    /// For a client's event of this run: the event, and how often it had happened before.
    repetition: Option<(ClientEvent, u64)>,
}

impl State {
    fn push(&mut self, event: HistoryEvent, repetition: Option<(ClientEvent, u64)>) {
        let is_of_kind = |it: &KeptEvent| it.event.kind == event.kind;
        if self.events.iter().filter(|it| is_of_kind(it)).count() >= EVENTS_PER_KIND
            && let Some(oldest) = self.events.iter().position(is_of_kind)
        {
            self.events.remove(oldest);
        }
        self.events.push_back(KeptEvent { event, repetition });
    }

    /// Returns how often a client's event has happened before, and removes the line of its last repetition.
    fn take_repetitions(&mut self, event: &ClientEvent, now_ms: u64) -> Option<u64> {
        let mut latest_first = self.events.iter().enumerate().rev();
        let (at, before) = latest_first.find_map(|(at, kept)| {
            let (earlier, before) = kept.repetition.as_ref()?;
            let is_recent = now_ms.abs_diff(kept.event.at_ms) <= REPETITION_MS;
            (is_recent && event.repeats(earlier)).then_some((at, *before))
        })?;
        if before > 0 {
            self.events.remove(at);
        }
        Some(before + 1)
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
        self.add(&mut self.state.lock(), (wall_ms(), kind, text), None);
    }

    /// Of a client that does the same again and again, keeps only the first and the latest time.
    fn record_client_event(&self, event: &ClientEvent, now_ms: u64) {
        let mut state = self.state.lock();
        let before = state.take_repetitions(event, now_ms).unwrap_or(0);
        let text = match before {
            0 | 1 => event.text(),
            _ => format!("{} (the latest of {} times)", event.text(), before + 1),
        };
        let repetition = Some((event.clone(), before));
        self.add(&mut state, (now_ms, event.kind, &text), repetition);
    }

    fn add(
        &self,
        state: &mut State,
        (at_ms, kind, text): (u64, HistoryKind, &str),
        repetition: Option<(ClientEvent, u64)>,
    ) {
        let (kind, text) = (kind.name().to_owned(), one_short_line(text));
        state.push(HistoryEvent { at_ms, kind, text }, repetition);
        state.is_saved = false;
        self.changed.notify_one();
    }

    /// Returns up to `count` of the latest events, oldest first.
    pub fn latest(&self, count: usize) -> Vec<HistoryEvent> {
        let events = &self.state.lock().events;
        let latest = events.iter().skip(events.len().saturating_sub(count));
        latest.map(|it| it.event.clone()).collect()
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
        let events = Vec::from_iter(state.events.iter().map(|it| it.event.clone()));
        let writers = state.writers.clone();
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
                state.push(HistoryEvent { at_ms, kind, text }, None);
            }
            state
                .writers
                .extend(line["actor"].as_u64().zip(text("node")));
        }
        for kept in later {
            state.push(kept.event, kept.repetition);
        }
    }
}

fn wall_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_millis() as u64
}

fn one_short_line(text: &str) -> String {
    one_line(text, MAX_TEXT_CHARS)
}

fn one_line(text: &str, max_chars: usize) -> String {
    let kept = text.chars().take(max_chars);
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
        match recent.find(|(it, nodes)| it.is_same_as(&event) && !nodes.contains(&node)) {
            Some((known, nodes)) => {
                nodes.push(node);
                if event.text.starts_with(&known.text) {
                    known.text = event.text;
                }
            }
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
    fn reports_merge_if_only_one_names_the_client_or_their_causes_differ() {
        let reports = [
            ("setting", "x was set", "a"),
            ("setting", "x was set, by ann at h:1", "b"),
            ("setting", "x was set, by bob at h:2", "c"),
            ("failover", "from d to a, because d stopped", "a"),
            ("failover", "from d to a, because d was away", "b"),
            ("failover", "from d to c, because d stopped", "c"),
        ];
        let reports = (0..).zip(reports).map(|(at_ms, (kind, text, node))| {
            let (kind, text) = (kind.into(), text.into());
            (HistoryEvent { at_ms, kind, text }, node.to_owned())
        });
        let merged = merge(reports.collect()).into_iter();
        assert_eq!(
            Vec::from_iter(merged.map(|(it, nodes)| format!("{} {}", nodes.concat(), it.text))),
            [
                "ab x was set, by ann at h:1",
                "c x was set, by bob at h:2",
                "ab from d to a, because d stopped",
                "c from d to c, because d stopped"
            ]
        );
    }

    #[test]
    fn a_client_that_repeats_itself_takes_two_lines() {
        let history = History::new();
        let flush = |at_ms: u64, user: &str| {
            let address = format!("h:{}", at_ms % 1_000);
            let event = ClientEvent::new(HistoryKind::Flush, "FLUSHALL", user.as_bytes(), &address);
            history.record_client_event(&event, at_ms);
        };
        flush(0, "in\ntern");
        (1..=500).for_each(|at_ms| flush(at_ms, "tests"));
        flush(501 + REPETITION_MS, "tests");
        assert_eq!(
            Vec::from_iter(history.latest(9).into_iter().map(|it| it.text)),
            [
                "FLUSHALL, by in tern at h:0",
                "FLUSHALL, by tests at h:1",
                "FLUSHALL, by tests at h:500 (the latest of 500 times)",
                "FLUSHALL, by tests at h:501"
            ]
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
