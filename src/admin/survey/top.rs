//! The screen of `redynamo top`, made from the last two surveys.

use std::io;

use tabled::Table;
use tabled::builder::Builder;
use tabled::grid::util::string::get_line_width;
use tabled::settings::object::{Columns, Rows};
use tabled::settings::style::LineText;
use tabled::settings::{Color, Padding, Style, Width};

use super::doctor::{Grade, findings};
use super::status::{bytes, contents, duration, line};
use super::{Own, Survey};

/// The number of hot keys shown.
const HOT_KEYS: usize = 9;
/// The columns, and the rows, that the border of a panel takes.
const BORDERS: usize = 2;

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
pub struct Screen {
    now: Option<Survey>,
    before: Option<Survey>,
    trouble: Option<String>,
}

impl Screen {
    /// Records the result of a poll.
    pub fn take(&mut self, seen: io::Result<Survey>) {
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

    /// Returns the lines for a terminal of this size. Their only control characters are those that set colours.
    pub fn draw(&self, width: usize, height: usize) -> Vec<String> {
        let plain = |text: &str| {
            grid(vec![vec![text.to_owned()]], &[width], 1)
                .with(Style::empty())
                .to_string()
        };
        let Some(survey) = &self.now else {
            return vec![plain(self.trouble.as_deref().unwrap_or("asking"))];
        };
        let parts = [
            plain(&format!("{}; {}", survey.verdict(), contents(survey))),
            nodes_table(survey, width).to_string(),
            self.middle_panels(survey, width).to_string(),
        ];
        let mut shown = parts.join("\n");
        if let Some(rows @ 1..) = height.checked_sub(shown.lines().count() + BORDERS) {
            let problems = wrong(self, survey).into_iter().map(|line| vec![line]);
            let problems = panel(
                "Problems",
                problems.collect(),
                &[width.saturating_sub(BORDERS)],
                rows,
            );
            shown = format!("{shown}\n{problems}");
        }
        shown.lines().take(height).map(str::to_owned).collect()
    }

    /// Builds the panels of rates, background work and hot keys, side by side.
    fn middle_panels(&self, survey: &Survey, width: usize) -> Table {
        let rates =
            RATES.map(|(title, name)| vec![title.to_owned(), format!("{:.1}", self.rate(name))]);
        let work = survey
            .answered()
            .map(|(node, own)| vec![node.name.clone(), work_of(own)]);
        let hot = self.hot_keys().into_iter();
        let hot = hot.map(|(key, rate)| vec![key, format!("{rate:.0}/s")]);
        let panels = [
            pairs("Cluster, per second", rates.into(), width / 3),
            pairs("Background work", work.collect(), (width + 1) / 3),
            pairs("Hot keys", hot.collect(), width.div_ceil(3)),
        ];
        let mut row = Builder::from(vec![panels.to_vec()]).build();
        row.with(Style::empty()).with(Padding::zero());
        row
    }
}

/// Builds the table of nodes. Trailing columns that do not fit in `width` are omitted rather than truncated.
fn nodes_table(survey: &Survey, width: usize) -> Table {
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
    let mut rows = vec![titles.map(str::to_owned).to_vec()];
    rows.extend(
        survey
            .nodes
            .iter()
            .map(|node| [vec![node.name.clone()], line(node)].concat()),
    );
    let mut widths = vec![0; titles.len()];
    for cells in &rows {
        for (width, cell) in widths.iter_mut().zip(cells) {
            *width = get_line_width(cell).max(*width);
        }
    }
    // Each column is followed by a blank or the right border.
    let needed = |widths: &[usize]| 1 + widths.len() + widths.iter().sum::<usize>();
    while widths.len() > 1 && needed(&widths) > width {
        widths.pop();
    }
    let (spare, count) = (width.saturating_sub(needed(&widths)), widths.len());
    for (at, column) in widths.iter_mut().enumerate() {
        *column = (*column + (spare + at) / count).min(width.saturating_sub(BORDERS));
    }
    let mut table = panel("Nodes", rows, &widths, 1 + survey.nodes.len());
    table.modify(Rows::first(), Color::BOLD);
    for (at, node) in survey.nodes.iter().enumerate() {
        if node.own.is_err() {
            table.modify(Rows::one(1 + at), Color::FG_RED);
        }
    }
    table
}

/// Builds a two-column panel of names and values.
fn pairs(title: &str, rows: Vec<Vec<String>>, width: usize) -> String {
    let inner = width.saturating_sub(BORDERS + 1);
    let values = inner * 2 / 5;
    panel(title, rows, &[inner - values, values], HOT_KEYS).to_string()
}

/// Builds a [`grid`] with a border and a title.
fn panel(title: &str, rows: Vec<Vec<String>>, widths: &[usize], height: usize) -> Table {
    let style = Style::modern()
        .remove_horizontal()
        .vertical(' ')
        .intersection_top('─')
        .intersection_bottom('─');
    let mut table = grid(rows, widths, height);
    table
        .with(style)
        .with(LineText::new(title, Rows::first()).offset(1));
    table
}

/// Builds a table with exactly these column widths and this many rows. Control characters are dropped, since clients choose the
/// names of keys and could otherwise drive the terminal.
fn grid(mut rows: Vec<Vec<String>>, widths: &[usize], height: usize) -> Table {
    rows.resize(height, Vec::new());
    for cells in &mut rows {
        cells.resize(widths.len(), String::new());
        cells
            .iter_mut()
            .for_each(|cell| cell.retain(|it| !it.is_control()));
    }
    let mut table = Builder::from(rows).build();
    table.with(Padding::zero());
    for (at, width) in widths.iter().enumerate() {
        table.modify(Columns::one(at), Width::truncate(*width));
        table.modify(Columns::one(at), Width::increase(*width));
    }
    table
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

fn wrong(screen: &Screen, survey: &Survey) -> Vec<String> {
    let age = duration(survey.at.elapsed().as_secs_f64());
    let mut all = Vec::new();
    if let Some(why) = &screen.trouble {
        all.push(format!("BAD   {why}; the display is {age} old"));
    }
    for finding in findings(survey)
        .iter()
        .filter(|it| it.grade >= Grade::Doubtful)
    {
        let text = finding.to_string();
        all.extend(text.lines().map(str::to_owned));
    }
    if all.is_empty() {
        all.push("None. Press q to quit.".to_owned());
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::survey::NoReport;
    use crate::survey::doctor::tests::cluster;
    use std::time::Duration;

    fn drawn(screen: &Screen) -> String {
        screen.draw(140, 30).join("\n")
    }

    fn screen_of(survey: Survey) -> Screen {
        let mut screen = Screen::default();
        screen.take(Ok(survey));
        screen
    }

    #[test]
    fn narrow_terminal_does_not_truncate_node_names() {
        let mut survey = cluster();
        survey.nodes[1].name = "cache-eu-west-1b-6379".into();
        let shown = nodes_table(&survey, 80).to_string();
        for part in ["node-1 ", "cache-eu-west-1b-6379 ", "node-3 ", "CMDS/S"] {
            assert!(shown.contains(part), "{part} in\n{shown}");
        }
    }

    #[test]
    fn lines_fill_the_terminal_and_hold_no_control_characters_of_keys() {
        let mut survey = cluster();
        let key = "a\x1b[2J\r\n\u{9b}b".to_owned() + &"鍵".repeat(50);
        survey.nodes[0].own.as_mut().unwrap().hot_keys = vec![(key, 9.0)];
        let screen = screen_of(survey);
        assert!(drawn(&screen).contains("a[2Jb鍵"));
        for (width, height) in (15..150).map(|width| (width, 30)).chain([(80, 5)]) {
            let lines = screen.draw(width, height);
            assert_eq!(lines.len(), height);
            for line in lines {
                let text = line
                    .replace(Color::BOLD.get_prefix(), "")
                    .replace(Color::BOLD.get_suffix(), "");
                assert!(!text.contains(char::is_control), "{text:?}");
                assert_eq!(get_line_width(&text), width, "{text}");
            }
        }
        for size in 0..15 {
            assert!(screen.draw(size, size).len() <= size);
        }
    }

    #[test]
    fn a_node_without_a_report_is_red() {
        let mut survey = cluster();
        survey.nodes[2].own = Err(NoReport::Silent("it refuses".into()));
        let shown = drawn(&screen_of(survey));
        let is_red = |name: &str| shown.contains(&format!("{}{name}", Color::FG_RED.get_prefix()));
        assert!(is_red("node-3") && !is_red("node-2"), "{shown}");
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
