//! `redynamo top`: a live view of the cluster that polls all nodes once a second.

use std::io::{self, stdout};
use std::time::Duration;

use ratatui::backend::{Backend, TermionBackend};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Line;
use ratatui::widgets::{Block, Paragraph, Row, Table};
use ratatui::{Frame, Terminal, termion};
use termion::event::Key;
use termion::input::TermRead;
use termion::raw::IntoRawMode;
use termion::screen::IntoAlternateScreen;
use tokio::time::{Instant, sleep, sleep_until};

use super::survey::{Entrance, Own, Survey, take_survey};
use redynamo_server::observe::survey::doctor::{Grade, findings};
use redynamo_server::observe::survey::status::{bytes, contents, duration, line};

/// The polling intervals for the cluster and for the keyboard.
const EVERY: Duration = Duration::from_secs(1);
const KEYS_EVERY: Duration = Duration::from_millis(50);
/// The number of hot keys shown.
const HOT_KEYS: usize = 9;

/// The counters shown as per-second rates: title and `INFO` field.
const RATES: [(&str, &str); 9] = [
    ("forwards", "forwards"),
    ("repaired by reads", "repaired_by_read"),
    ("repaired by syncs", "repaired_by_sync"),
    ("hints delivered", "hints_delivered"),
    ("regions synced", "synced_regions"),
    ("rows transferred", "transferred_rows"),
    ("siblings made", "siblings_made"),
    ("writes refused", "write_quorum_failures"),
    ("outcome unknown", "unknown_outcomes"),
];

/// The state of the screen: the last two poll results, and the error if the latest poll failed.
#[derive(Debug, Default)]
struct Screen {
    now: Option<Survey>,
    before: Option<Survey>,
    trouble: Option<String>,
}

/// Shows the cluster until the user presses q, even while it is unreachable.
pub async fn run(entrance: &Entrance) -> io::Result<()> {
    let keys = termion::async_stdin().keys();
    let output = stdout().into_raw_mode()?.into_alternate_screen()?;
    let terminal = Terminal::new(TermionBackend::new(output))?;
    tokio::select! {
        () = until_ended(keys) => Ok(()),
        failed = watch(entrance, terminal) => failed,
    }
}

async fn until_ended(mut keys: impl Iterator<Item = io::Result<Key>>) {
    while !matches!(
        keys.next(),
        Some(Ok(Key::Char('q') | Key::Esc | Key::Ctrl('c')))
    ) {
        sleep(KEYS_EVERY).await;
    }
}

/// Polls the cluster and redraws in a loop. Returns only on a terminal error.
async fn watch(entrance: &Entrance, mut terminal: Terminal<impl Backend>) -> io::Result<()> {
    let mut screen = Screen::default();
    let mut next = Instant::now();
    loop {
        terminal.draw(|frame| draw(frame, &screen))?;
        sleep_until(next).await;
        next = Instant::now() + EVERY;
        screen.take(take_survey(entrance).await);
    }
}

impl Screen {
    fn take(&mut self, seen: io::Result<Survey>) {
        match seen {
            Ok(survey) => {
                self.before = self.now.replace(survey);
                self.trouble = None;
            }
            Err(error) => self.trouble = Some(error.to_string()),
        }
    }

    /// Returns the per-second rate of an `INFO` counter, summed over all nodes.
    fn rate(&self, name: &str) -> f64 {
        let (Some(now), Some(before)) = (&self.now, &self.before) else {
            return 0.0;
        };
        let elapsed = now.at.saturating_duration_since(before.at);
        let seconds = elapsed.as_secs_f64().max(1e-3);
        let grown = now.answered().filter_map(|(node, own)| {
            let (_, earlier) = before.answered().find(|(it, _)| it.name == node.name)?;
            // Clamp the difference at 0, because a restart resets a node's counters.
            Some((own.number(name) - earlier.number(name)).max(0.0))
        });
        // An empty float sum is -0.0; adding 0.0 drops the sign.
        (0.0 + grown.sum::<f64>()) / seconds
    }

    /// Returns the most accessed keys across all nodes.
    fn hot_keys(&self) -> Vec<(String, f64)> {
        let mut all = std::collections::BTreeMap::<&str, f64>::new();
        let answered = self.now.iter().flat_map(Survey::answered);
        for (key, rate) in answered.flat_map(|(_, own)| &own.hot_keys) {
            *all.entry(key).or_default() += rate;
        }
        let mut all = Vec::from_iter(all.into_iter().map(|(key, rate)| (key.to_owned(), rate)));
        all.sort_by(|a, b| b.1.total_cmp(&a.1));
        all.retain(|(_, rate)| *rate >= 1.0);
        all.truncate(HOT_KEYS);
        all
    }
}

fn draw(frame: &mut Frame, screen: &Screen) {
    let Some(survey) = &screen.now else {
        let trouble = screen.trouble.as_deref().unwrap_or("asking");
        return frame.render_widget(Paragraph::new(trouble), frame.area());
    };
    let rows = survey.nodes.len() as u16 + 3;
    let heights = [
        Constraint::Length(1),
        Constraint::Length(rows),
        Constraint::Length(HOT_KEYS as u16 + 2),
        Constraint::Min(0),
    ];
    let [head, nodes, middle, trouble] = Layout::vertical(heights).areas(frame.area());
    let summary = format!("{}; {}", survey.verdict(), contents(survey));
    frame.render_widget(Paragraph::new(summary), head);
    frame.render_widget(nodes_table(survey, nodes.width), nodes);
    let [rates, work, keys] = Layout::horizontal([Constraint::Fill(1); 3]).areas(middle);
    let per_second =
        RATES.map(|(title, name)| (title.to_owned(), format!("{:.1}", screen.rate(name))));
    frame.render_widget(pairs("Cluster, per second", per_second), rates);
    let answered = survey.answered();
    let by_node = answered.map(|(node, own)| (node.name.clone(), work_of(own)));
    frame.render_widget(pairs("Background work", by_node), work);
    let hot = screen.hot_keys().into_iter();
    let hot = hot.map(|(key, rate)| (key, format!("{rate:.0}/s")));
    frame.render_widget(pairs("Hot keys", hot), keys);
    let problems = Paragraph::new(wrong(screen, survey)).block(Block::bordered().title("Problems"));
    frame.render_widget(problems, trouble);
}

/// Builds the table of nodes. Trailing columns that do not fit in `width` are omitted rather than truncated.
fn nodes_table(survey: &Survey, width: u16) -> Table<'static> {
    let titles = [
        "NODE",
        "STATE",
        "ZONE",
        "WEIGHT",
        "SHARE",
        "CMDS/S",
        "P99",
        "DATA",
        "FREE",
        "HINTS",
        "UNVERIFIED",
        "VERSION",
    ];
    let mut widths = titles.map(str::len);
    let rows = survey.nodes.iter().map(|node| {
        let cells = [vec![node.name.clone()], line(node)].concat();
        for (width, cell) in widths.iter_mut().zip(&cells) {
            *width = Line::from(cell.as_str()).width().max(*width);
        }
        let colour = if node.own.is_ok() {
            Color::Reset
        } else {
            Color::Red
        };
        Row::new(cells).style(Style::new().fg(colour))
    });
    let rows: Vec<Row> = rows.collect();
    // Each column is followed by a blank or the right border.
    let needed = |count: usize| 1 + count + widths[..count].iter().sum::<usize>();
    let count = (1..=widths.len())
        .rfind(|count| needed(*count) <= usize::from(width))
        .unwrap_or(1);
    let widths = widths[..count]
        .iter()
        .map(|width| Constraint::Min(*width as u16));
    let head = Row::new(titles).style(Style::new().add_modifier(Modifier::BOLD));
    Table::new(rows, widths)
        .header(head)
        .block(Block::bordered().title("Nodes"))
}

/// Builds a two-column table of names and values.
fn pairs(title: &'static str, all: impl IntoIterator<Item = (String, String)>) -> Table<'static> {
    let rows = all.into_iter().map(|(name, value)| Row::new([name, value]));
    Table::new(rows, [Constraint::Fill(3), Constraint::Fill(2)])
        .block(Block::bordered().title(title))
}

/// Describes a node's partition transfer progress, or else its background throttle rate and the reason for it.
fn work_of(own: &Own) -> String {
    let left = own.number("transfer_partitions_left");
    match own.text("background_reason") {
        _ if left > 0.0 => format!(
            "receiving {left}, {}",
            duration(own.number("transfer_eta_seconds"))
        ),
        "unlimited" | "idle" => own.text("background_reason").to_owned(),
        reason => format!(
            "{reason}, {}/s",
            bytes(own.number("background_bytes_per_second"))
        ),
    }
}

fn wrong(screen: &Screen, survey: &Survey) -> Vec<Line<'static>> {
    let age = duration(survey.at.elapsed().as_secs_f64());
    let mut all = Vec::new();
    if let Some(why) = &screen.trouble {
        all.push(Line::from(format!("BAD   {why}; the display is {age} old")));
    }
    for finding in findings(survey).iter().filter(|it| it.grade != Grade::Good) {
        let text = finding.to_string();
        all.extend(text.lines().map(|line| Line::from(line.to_owned())));
    }
    if all.is_empty() {
        all.push(Line::from("None. Press q to quit."));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use ratatui::backend::TestBackend;
    use redynamo_server::observe::survey::NoReport;
    use redynamo_server::observe::survey::{Peer, SurveyedNode};
    use std::collections::BTreeMap;
    use std::time::Instant;

    /// Returns the reports of three healthy nodes.
    fn cluster() -> Survey {
        let names = ["node-1", "node-2", "node-3"];
        let pairs = |text: &str| {
            let pairs = text.split(' ').filter_map(|pair| pair.split_once(':'));
            pairs
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect::<BTreeMap<_, _>>()
        };
        let own = |name: &str| Own {
            info: pairs(
                "cluster_name:redynamo layout_version:1 layout_hash:ab partitions:256 replicas:3 ready:1 counted:1 \
                 amnesiac:0 db0:keys=5,expires=0 db1:keys=0 keys_with_siblings:0 instantaneous_ops_per_sec:100 \
                 foreground_p99_us:1500 storage_disk_bytes:2097152 disk_free_bytes:900 disk_size_bytes:1000 hints:0 \
                 keys_readable:all keys_writable:all failures_tolerated:1 \
                 maxclients:10000 open_files_limit:100000 oldest_unverified_seconds:5 redynamo_version:0.1.0",
            ),
            settings: pairs("write-quorum:2 max-clock-skew-ms:500"),
            peers: names
                .iter()
                .filter(|other| **other != name)
                .map(|other| Peer {
                    name: (*other).to_owned(),
                    live: true,
                    ahead_ms: Some(3),
                })
                .collect(),
            hot_keys: vec![("user:1".to_owned(), 40.0)],
        };
        let node = |name: &&str| SurveyedNode {
            id: String::new(),
            name: (*name).to_owned(),
            tls_address: String::new(),
            address: "127.0.0.1:1".to_owned(),
            zone: "default".to_owned(),
            weight: 1,
            owned: 256,
            opinion: "live".to_owned(),
            own: Ok(own(name)),
        };
        Survey {
            at: Instant::now(),
            nodes: names.iter().map(node).collect(),
        }
    }

    fn drawn(screen: &Screen) -> String {
        let mut terminal = Terminal::new(TestBackend::new(140, 30)).unwrap();
        terminal.draw(|frame| draw(frame, screen)).unwrap();
        terminal.backend().to_string()
    }

    #[test]
    fn narrow_terminal_does_not_truncate_node_names() {
        let mut survey = cluster();
        survey.nodes[1].name = "cache-eu-west-1b-6379".into();
        let mut terminal = Terminal::new(TestBackend::new(80, 8)).unwrap();
        terminal
            .draw(|frame| frame.render_widget(nodes_table(&survey, 80), frame.area()))
            .unwrap();
        let shown = terminal.backend().to_string();
        for part in ["node-1 ", "cache-eu-west-1b-6379 ", "node-3 ", "CMDS/S"] {
            assert!(shown.contains(part), "{part} in\n{shown}");
        }
    }

    #[test]
    fn top_shows_rates_between_two_polls_and_unreachable_nodes() {
        let mut screen = Screen::default();
        assert!(drawn(&screen).contains("asking"));
        let mut first = cluster();
        let mut second = cluster();
        second.at = first.at + Duration::from_secs(2);
        for (survey, count) in [(&mut first, "10"), (&mut second, "30")] {
            survey.nodes[0]
                .own
                .as_mut()
                .unwrap()
                .info
                .insert("forwards".into(), count.into());
        }
        screen.take(Ok(first));
        assert!(drawn(&screen).contains("None. Press q to quit."));
        second.nodes[2].own = Err(NoReport::Silent("it refuses".into()));
        second.nodes[2].opinion = "dead".into();
        screen.take(Ok(second));
        assert!((screen.rate("forwards") - 10.0).abs() < 1e-9);
        assert_eq!(
            screen.hot_keys(),
            [("user:1".to_owned(), 80.0)],
            "of two nodes"
        );
        let shown = drawn(&screen);
        for part in [
            "node-3",
            "dead",
            "user:1",
            "80/s",
            "node-3 does not answer: it refuses",
        ] {
            assert!(shown.contains(part), "{part} in\n{shown}");
        }
        screen.take(Err(io::Error::other("nobody answers")));
        assert!(drawn(&screen).contains("nobody answers; the display is"));
    }
}
