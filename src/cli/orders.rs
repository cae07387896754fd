//! Subcommands that change a cluster or show one aspect of it: `redynamo leave node-4`,
//! `redynamo layout plan`, `redynamo where KEY`. They send `DYNAMO` commands, and add a preview of
//! what a change would move and its progress until it is over.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::Command;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::client::{NodeClient, STARTING, field, int, is_true, items, text};
use super::completion::{until_compared, until_known_to_all};
use super::departure::{self, DownTimer};
use super::output::{eprint, eprint_line, print_line};
use super::survey::{Entrance, connect, named};
use super::{archives, backup, report, take_flag, take_value, with_raw_words};
use redynamo_admin::survey::status::{bytes, duration, table};
use redynamo_base::timeouts::cli::JOIN_TIMEOUT;
use redynamo_commands::core::known_error::KnownError;
use redynamo_resp::Reply;

/// How often to poll the progress of a layout change.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// The width of the progress bar, in characters.
const BAR: usize = 30;

/// Subcommands that change the layout: name, arguments and help.
const CHANGES: &[(&str, &str, &str)] = &[
    (
        "join",
        "NODE [weight N] [zone NAME]",
        "Assign a member its share of the data",
    ),
    (
        "leave",
        "NODE",
        "Move a node's data to other nodes, then stop it",
    ),
    (
        "drain",
        "NODE",
        "Move a node's data to other nodes, and keep it running",
    ),
    (
        "remove",
        "NODE [NODE ...] [--partial]",
        "Remove nodes that are permanently down",
    ),
    (
        "replace",
        "GONE NODE",
        "Replace a permanently failed node with another node",
    ),
    (
        "weight",
        "NODE N",
        "Change how much of the data a node owns",
    ),
    ("zone", "NODE NAME", "Change a node's zone (failure domain)"),
    (
        "replicas",
        "N [db NUMBER]",
        "Change the number of replicas, for all databases or for one",
    ),
];

/// Admin subcommands that need no confirmation: name, arguments and help.
const QUESTIONS: &[(&str, &str, &str)] = &[
    (
        "layout",
        "[show | plan | stage CHANGE | commit | revert]",
        "Show how data is distributed, and stage layout changes",
    ),
    (
        "failover",
        "from NODE | to NODE | reset",
        "Move coordination away from a node or to it, for example before maintenance",
    ),
    (
        "events",
        "[COUNT]",
        "Show the cluster's history: failovers, joins, flushes, backups, and changes of users and settings",
    ),
    (
        "report",
        "[FILE.tar.gz]",
        "Write the status, settings, history, logs and metrics of all nodes for a bug report",
    ),
    ("transfers", "", "Show the progress of a layout change"),
    (
        "where",
        "KEY",
        "Show which nodes own a key, and the state of each copy",
    ),
    (
        "backup",
        "NAME [full] [partial]",
        "Back up the cluster at one moment, to a directory or a bucket",
    ),
    (
        "backups",
        "[archive]",
        "List the backups, and the spans of the archive that can be restored",
    ),
    (
        "restore",
        backup::RESTORE_USAGE,
        "Restore a backup or any moment of the archive: fill a new cluster, bring back deleted keys, or roll back",
    ),
    (
        "link",
        "[add HOST[:PORT],... [back HOST[:PORT],...] [user NAME] [password PASSWORD] [tls] | home [--force] | share DB | merge | remove [--force]]",
        "Show the link to another site; make this empty cluster follow one; make this site the home; let both write a database",
    ),
    (
        "scrub",
        "",
        "Verify the stored data on every node; exit code 1 if damage remains",
    ),
    (
        "sync",
        "[now]",
        "Show when replicas were last compared, or compare them now",
    ),
];

/// Whether `name` is a subcommand of this module.
pub(super) fn is_one(name: &str) -> bool {
    arguments_of(name).is_some()
}

/// Returns the syntax of a subcommand's arguments.
fn arguments_of(name: &str) -> Option<&'static str> {
    let mut all = CHANGES.iter().chain(QUESTIONS);
    all.find_map(|(one, words, _)| (*one == name).then_some(*words))
}

/// The subcommands of this module, for clap.
pub(super) fn subcommands() -> impl Iterator<Item = Command> {
    let changes = CHANGES.iter().map(|about| (about, "[--yes] [--json]"));
    let questions = QUESTIONS.iter().map(|about| (about, "[--json]"));
    changes.chain(questions).map(|((name, words, about), flags)| {
        let usage = format!("redynamo {name} {words} {flags} [--port 6379] [--bind ADDRESS] [--requirepass PASSWORD]");
        with_raw_words(name, &usage.replace("  ", " ")).about(*about)
    })
}

/// A parsed admin subcommand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    /// The subcommand and its arguments.
    words: Vec<String>,
    /// Skip the confirmation prompt.
    yes: bool,
    /// Succeed even if a removal is blocked by another member that is down.
    partial: bool,
    /// Print the output as JSON.
    json: bool,
}

impl Order {
    /// Removes and parses the subcommand's arguments from `words`, leaving the connection settings.
    pub(super) fn take(name: &str, words: &mut Vec<String>) -> Order {
        let mut options = Vec::new();
        if name == "restore" {
            for flag in ["--db", "--at", "--before"] {
                let value = take_value(words, flag).into_iter();
                options.extend(value.flat_map(|value| [flag[2..].to_owned(), value]));
            }
            options.extend(take_flag(words, "--dry-run").then(|| "dryrun".to_owned()));
        }
        if name == "link" {
            options.extend(take_flag(words, "--force").then(|| "force".to_owned()));
        }
        let own = words.iter().take_while(|it| !it.starts_with("--")).count();
        let has_flag = |flag: &str| words.iter().skip(own).any(|word| word == flag);
        let mut order = Order {
            words: vec![name.to_owned()],
            yes: has_flag("--yes"),
            partial: has_flag("--partial"),
            json: has_flag("--json"),
        };
        order.words.extend(words.drain(..own).chain(options));
        // For backup and restore, `--partial` is an alias of the `partial` argument.
        if order.partial && matches!(name, "backup" | "restore") && own > 0 {
            order.words.push("partial".to_owned());
        }
        words.retain(|word| !matches!(word.as_str(), "--yes" | "--json" | "--partial"));
        order
    }

    /// Runs the subcommand. The exit code is 1 if the cluster refuses or the user does not confirm.
    pub fn run(&self, entrance: &Entrance) -> ExitCode {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        let given = runtime.and_then(|runtime| {
            let mut client = connect(entrance)?;
            let given = runtime.block_on(self.give(&mut client, entrance));
            given.map_err(|error| match error.kind() {
                STARTING => named(entrance, error),
                _ => error,
            })
        });
        super::exit_code(given.map_err(|error| self.complaint(&error)))
    }

    /// Formats an error, adding the subcommand's usage to a syntax error.
    fn complaint(&self, error: &io::Error) -> String {
        let error = error.to_string();
        let error = error.trim_start_matches("ERR ");
        let is_misspelled = matches!(
            KnownError::of_text(error),
            Some(KnownError::Syntax | KnownError::WrongArity)
        );
        let name = self.words.first().map_or("", String::as_str);
        match arguments_of(name) {
            Some(words) if is_misspelled => format!("{error}. Usage: redynamo {name} {words}"),
            _ => error.to_owned(),
        }
    }

    async fn give(&self, client: &mut NodeClient, entrance: &Entrance) -> io::Result<bool> {
        let words: Vec<&str> = self.words.iter().map(String::as_str).collect();
        match words[..] {
            ["transfers"] if !self.json => {
                let until = Instant::now() + JOIN_TIMEOUT;
                loop {
                    self.follow(client, false).await?;
                    let layout = client.ask(&["DYNAMO.LAYOUT"])?;
                    if without_part(&layout).is_empty() || Instant::now() > until {
                        until_known_to_all(client, entrance).await?;
                        self.report_in_force(&layout);
                        return Ok(true);
                    }
                    sleep(CHECK_INTERVAL).await;
                }
            }
            ["events", ..] if !self.json => {
                print_line(report::events_text(&ask(client, &words)?).trim_end());
                Ok(true)
            }
            ["report"] | ["report", _] => report::write(entrance, client, words.get(1).copied())
                .await
                .map(|()| true),
            ["report", ..] => Err(io::Error::other("Usage: redynamo report [FILE.tar.gz]")),
            ["link", ..] => {
                let (before, after) = super::link_order::give(entrance, &words[1..]).await?;
                before.iter().for_each(eprint_line);
                match after {
                    Reply::Nil if !self.json => {
                        print_line("This cluster has no link to another site")
                    }
                    status => self.show(&status),
                }
                Ok(true)
            }
            ["scrub"] => {
                let (nodes, is_intact) = super::scrub::run(entrance, client).await?;
                self.show(&nodes);
                Ok(is_intact)
            }
            ["scrub", ..] => Err(io::Error::other("redynamo scrub")),
            ["layout", "commit"] => {
                let [plan, commit] = ["PLAN", "COMMIT"].map(|verb| ["DYNAMO.LAYOUT", verb]);
                self.change(client, entrance, &plan, &commit).await
            }
            ["backup" | "restore", name, ..] if name.contains('/') => Err(io::Error::other(
                "specify a backup name, such as 'nightly'; the directory or bucket comes from the nodes' setting backup-location",
            )),
            ["backup", name, ref options @ ..]
                if options.iter().all(|it| ["full", "partial"].contains(it)) =>
            {
                self.conclude(backup::make(entrance, client, name, options).await?)
            }
            ["backups"] => {
                let listing = backup::list(client).await?;
                self.show(field(&listing, "backups"));
                if !self.json {
                    self.show_archives(&archives::list_beside(listing, entrance, client).await?);
                }
                Ok(true)
            }
            ["restore"] | ["backups", "archive"] => {
                let found = archives::list(entrance, client).await?;
                self.show_archives(&found);
                match words[..] {
                    ["restore"] => Err(backup::restore_usage()),
                    _ => Ok(true),
                }
            }
            ["restore", ..] => self.conclude(backup::restore(entrance, client, &words[1..]).await?),
            ["backups", ..] => Err(io::Error::other("redynamo backups [archive]")),
            ["layout", "stage", "remove" | "replace", ..] => {
                // Warn of data loss now rather than at `layout commit`: staging a removal already removes the member from the
                // cluster, and defers only the new layout.
                warn_of_losses(&client.ask(&[&["DYNAMO.LAYOUT", "PLAN"], &words[2..]].concat())?);
                self.show(&ask(client, &words)?);
                until_known_to_all(client, entrance).await.map(|()| true)
            }
            ["layout", verb, ..]
                if ["stage", "revert", "commit"].contains(&verb.to_lowercase().as_str()) =>
            {
                self.show(&ask(client, &words)?);
                if verb.eq_ignore_ascii_case("commit") {
                    self.follow(client, false).await?;
                }
                until_known_to_all(client, entrance).await.map(|()| true)
            }
            ["sync", now, ..] if now.eq_ignore_ascii_case("now") => {
                self.show(&ask(client, &words)?);
                until_compared(client).await.map(|()| true)
            }
            [
                "layout" | "transfers" | "where" | "sync" | "backup" | "failover" | "events",
                ..,
            ] => {
                self.show(&ask(client, &words)?);
                Ok(true)
            }
            _ => {
                let plan = [&["DYNAMO.LAYOUT", "PLAN"][..], &words[..]].concat();
                let name = format!("DYNAMO.{}", words[0]);
                let begin = [&[name.as_str()][..], &words[1..]].concat();
                self.change(client, entrance, &plan, &begin).await
            }
        }
    }

    fn show_archives(&self, spans: &[archives::ListedSpan]) {
        if self.json || !spans.is_empty() {
            self.show(&Reply::array(spans.iter().map(archives::ListedSpan::row)));
        }
    }

    fn conclude(&self, report: backup::Report) -> io::Result<bool> {
        self.show(&Reply::Array(report.nodes));
        report.warnings.iter().for_each(eprint_line);
        report
            .failure
            .map_or(Ok(true), |why| Err(io::Error::other(why)))
    }

    /// Previews a layout change, asks for confirmation, and waits for the change to complete.
    ///
    /// # Errors
    /// Fails if a concurrent layout change took precedence, which is detected only at the end.
    async fn change(
        &self,
        client: &mut NodeClient,
        entrance: &Entrance,
        plan: &[&str],
        begin: &[&str],
    ) -> io::Result<bool> {
        let plan = client.ask(plan)?;
        self.show(&plan);
        warn_of_losses(&plan);
        if !self.yes && !agrees()? {
            return Ok(false);
        }
        let leaving = departure::nodes_to("LEAVE", field(&plan, "changes"));
        if !leaving.is_empty() {
            departure::turn_to_staying_node(client, entrance, &leaving)?;
        }
        let removed = departure::nodes_to("REMOVE", field(&plan, "changes"));
        if let Followed::WaitsFor(down) = self.carry_out(client, begin, !removed.is_empty()).await?
        {
            let why = format!(
                "Removed {}, but the other nodes cannot take over without {}: start the nodes that are down, or run 'redynamo remove {}'",
                removed.join(", "),
                down.join(", "),
                down.join(" ")
            );
            eprint_line(why);
            return Ok(self.partial);
        }
        let layout = client.ask(&["DYNAMO.LAYOUT"])?;
        if let Some(left) = left_staged(&plan, &layout) {
            return Err(io::Error::other(format!(
                "a concurrent layout change took precedence. Still staged: {left}; run 'redynamo layout commit' to apply it"
            )));
        }
        let layout = departure::wait_until_gone(client, &leaving, layout).await?;
        until_known_to_all(client, entrance).await?;
        self.report_in_force(&layout);
        Ok(true)
    }

    /// Starts a layout change and waits for it to complete. If another change is in progress, waits for that one first.
    async fn carry_out(
        &self,
        client: &mut NodeClient,
        change: &[&str],
        removes: bool,
    ) -> io::Result<Followed> {
        let mut words = change.to_vec();
        while let Err(error) = client.ask(&words) {
            if KnownError::of_text(&error.to_string()) != Some(KnownError::ChangeUnderWay) {
                return Err(error);
            }
            eprint_line("Another layout change is in progress; this change will follow it");
            if let stalled @ Followed::WaitsFor(_) = self.follow(client, removes).await? {
                return Ok(stalled);
            }
            if let ["DYNAMO.replace", _, by] = change {
                // The refused request has still removed the old node, so the retry only needs to make its replacement join.
                words = vec!["DYNAMO.JOIN", *by];
            }
        }
        self.follow(client, removes).await
    }

    fn report_in_force(&self, layout: &Reply) {
        if !self.json {
            print_line(format_args!(
                "Layout {} is in force, and no change is in progress",
                int(field(layout, "version")).unwrap_or_default()
            ));
            for node in without_part(layout) {
                print_line(format_args!(
                    "{node} owns nothing: 'redynamo join {node}' assigns it a share of the data"
                ));
            }
        }
    }

    fn show(&self, reply: &Reply) {
        let shown = if self.json {
            format!("{:#}\n", to_json(reply))
        } else {
            readable(reply)
        };
        // A reader that closes the pipe early is not an error.
        let _ = io::stdout().write_all(shown.as_bytes());
    }

    /// Waits for a layout change to complete, printing its progress. On a terminal, one line is updated in place.
    ///
    /// If `removes` is set, also waits for staged removals of members to complete. Gives up if they are blocked by other members
    /// that stay down.
    async fn follow(&self, client: &mut NodeClient, removes: bool) -> io::Result<Followed> {
        let live = io::stderr().is_terminal();
        let mut last = String::new();
        let mut timer = DownTimer::default();
        loop {
            let mut now = progress(&client.ask(&["DYNAMO.TRANSFERS"])?);
            let mut end = Followed::Over;
            if removes {
                let layout = client.ask(&["DYNAMO.LAYOUT"])?;
                if !departure::is_removing(&layout) {
                    now = None;
                } else if let Some(down) = timer.overdue(&layout) {
                    (now, end) = (None, Followed::WaitsFor(down));
                } else {
                    now.get_or_insert_with(|| {
                        "Waiting for a node that is ready to begin the layout change".to_owned()
                    });
                }
            }
            if self.json {
                // JSON output has no progress lines.
            } else if live {
                let line = now.as_deref().unwrap_or_default();
                eprint(format_args!("\r\x1b[K{line}"));
            } else if let Some(now) = now.as_ref().filter(|now| **now != last) {
                eprint_line(now);
            }
            let Some(now) = now else { return Ok(end) };
            last = now;
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// The result of waiting for a layout change.
enum Followed {
    Over,
    /// The change is blocked by these members, which are down.
    WaitsFor(Vec<String>),
}

fn warn_of_losses(plan: &Reply) {
    for line in departure::warnings(plan) {
        eprint_line(format_args!("Warning: {line}"));
    }
}

fn ask(client: &mut NodeClient, words: &[&str]) -> io::Result<Reply> {
    let name = format!("DYNAMO.{}", words[0]);
    client.ask(&[&[name.as_str()][..], &words[1..]].concat())
}

/// Asks the user at the terminal for confirmation.
fn agrees() -> io::Result<bool> {
    if !io::stdin().is_terminal() {
        return Err(io::Error::other(
            "cannot ask for confirmation without a terminal: pass --yes",
        ));
    }
    eprint("Continue? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

/// Returns the layout changes in `plan` that are still staged rather than applied.
fn left_staged(plan: &Reply, layout: &Reply) -> Option<String> {
    let staged = items(field(layout, "staged"));
    let changes = items(field(plan, "changes")).iter();
    let left = Vec::from_iter(changes.filter(|one| staged.contains(one)).map(text));
    (!left.is_empty()).then(|| left.join(", "))
}

/// Returns the live nodes that own no partitions, because they are new or were drained.
fn without_part(layout: &Reply) -> Vec<String> {
    let nodes = items(field(layout, "nodes")).iter();
    let idle = nodes.filter(|node| *field(node, "weight") == Reply::Nil && is_true(node, "live"));
    idle.map(|node| text(field(node, "node"))).collect()
}

/// Formats the progress of the current layout change, if there is one.
fn progress(transfers: &Reply) -> Option<String> {
    let change = field(transfers, "change");
    let done = int(field(change, "done"))?;
    let all = int(field(change, "partitions"))?;
    let filled = (BAR as i64 * done / all.max(1)) as usize;
    let left: i64 = items(field(transfers, "nodes"))
        .iter()
        .filter_map(|node| int(field(node, "bytes-left")))
        .sum();
    let mut line = format!("[{:<BAR$}] {done} of {all} partitions", "=".repeat(filled));
    if left > 0 {
        line.push_str(&format!(", about {} left", bytes(left as f64)));
    }
    if let Some(rate) = int(field(transfers, "bytes-per-second")).filter(|rate| *rate > 0) {
        line.push_str(&format!(", {} a second", bytes(rate as f64)));
    }
    if let Some(eta) = int(field(transfers, "eta-ms")) {
        line.push_str(&format!(", {} to go", duration(eta as f64 / 1e3)));
    }
    let waits: Vec<String> = items(field(change, "waits-for")).iter().map(text).collect();
    if !waits.is_empty() {
        line.push_str(&format!("; waits for {}", waits.join(", ")));
    }
    Some(line)
}

/// Formats a reply for display: maps as name-value lines, and lists of maps as tables.
fn readable(reply: &Reply) -> String {
    let pairs = match reply {
        Reply::Map(pairs) => pairs,
        Reply::Array(all) => return list(all),
        other => return format!("{}\n", text(other)),
    };
    let mut facts = Vec::new();
    let mut parts = String::new();
    for (name, value) in pairs {
        match value {
            Reply::Array(all) if all.iter().any(|one| matches!(one, Reply::Map(_))) => {
                parts.push_str(&format!("\n{}:\n{}", text(name), list(all)));
            }
            Reply::Map(_) => parts.push_str(&format!("\n{}:\n{}", text(name), readable(value))),
            Reply::Nil => {}
            value => facts.push(vec![text(name), in_cell(name, value)]),
        }
    }
    table(&facts) + &parts
}

fn list(all: &[Reply]) -> String {
    let Some(Reply::Map(first)) = all.first() else {
        return all.iter().map(|one| format!("{}\n", text(one))).collect();
    };
    let titles = first.iter().map(|(name, _)| text(name).to_uppercase());
    let mut rows: Vec<Vec<String>> = vec![titles.collect()];
    for one in all {
        if let Reply::Map(pairs) = one {
            let cells = pairs.iter().map(|(name, value)| in_cell(name, value));
            rows.push(cells.collect());
        }
    }
    table(&rows)
}

fn in_cell(name: &Reply, value: &Reply) -> String {
    match value {
        Reply::Int(count) if text(name).starts_with("bytes") => bytes(*count as f64),
        Reply::Nil => "-".to_owned(),
        Reply::Array(all) => all.iter().map(text).collect::<Vec<_>>().join(", "),
        value => text(value),
    }
}

fn to_json(reply: &Reply) -> Value {
    match reply {
        Reply::Map(pairs) => pairs
            .iter()
            .map(|(name, value)| (text(name), to_json(value)))
            .collect(),
        Reply::Array(all) => Value::Array(all.iter().map(to_json).collect()),
        Reply::Int(number) => (*number).into(),
        Reply::Double(number) => (*number).into(),
        Reply::Bool(yes) => (*yes).into(),
        Reply::Nil => Value::Null,
        other => text(other).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(name: &str, words: &[&str]) -> (Order, Vec<String>) {
        let mut words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        (Order::take(name, &mut words), words)
    }

    #[test]
    fn subcommand_arguments_are_separated_from_connection_settings() {
        let (leave, settings) = order("leave", &["node-4", "--port", "7000", "--yes"]);
        assert_eq!(
            (leave.words, leave.yes, leave.json),
            (vec!["leave".to_owned(), "node-4".to_owned()], true, false)
        );
        assert_eq!(settings, ["--port", "7000"]);
        assert!(order("layout", &["--json"]).0.json);
    }

    fn transfers() -> Reply {
        Reply::map([
            (
                "change",
                Reply::map([
                    ("done", Reply::Int(64)),
                    ("partitions", Reply::Int(256)),
                    ("waits-for", Reply::array([Reply::bulk("node-2")])),
                ]),
            ),
            (
                "nodes",
                Reply::array([Reply::map([
                    ("node", Reply::bulk("a")),
                    ("bytes-left", Reply::Int(3 << 20)),
                ])]),
            ),
            ("bytes-per-second", Reply::Int(1 << 20)),
            ("eta-ms", Reply::Int(3_000)),
        ])
    }

    #[test]
    fn layout_change_progress_is_formatted_as_one_line() {
        assert_eq!(
            progress(&transfers()).unwrap(),
            "[=======                       ] 64 of 256 partitions, about 3 MB left, 1 MB a second, 3 s to go; \
             waits for node-2"
        );
        assert_eq!(progress(&Reply::map([("change", Reply::Nil)])), None);
    }

    #[test]
    fn requested_layout_changes_that_were_not_applied_are_reported() {
        let list =
            |all: &[&'static str]| Reply::array(all.iter().map(|one| Reply::bulk_static(one)));
        let plan = Reply::map([("changes", list(&["LEAVE b", "REPLICAS 5"]))]);
        let left =
            |staged: &[&'static str]| left_staged(&plan, &Reply::map([("staged", list(staged))]));
        assert_eq!(left(&["LEAVE c"]), None);
        assert_eq!(left(&["LEAVE b", "LEAVE c"]).as_deref(), Some("LEAVE b"));
    }

    #[test]
    fn live_nodes_without_partitions_are_listed() {
        let node = |name: &'static str, live: bool, weight: Reply| {
            Reply::map([
                ("node", Reply::bulk_static(name)),
                ("live", Reply::Bool(live)),
                ("weight", weight),
            ])
        };
        let nodes = [
            node("a", true, Reply::Int(1)),
            node("b", true, Reply::Nil),
            node("c", false, Reply::Nil),
        ];
        assert_eq!(
            without_part(&Reply::map([("nodes", Reply::array(nodes))])),
            ["b"]
        );
    }

    #[test]
    fn maps_print_as_lines_and_lists_of_maps_as_tables() {
        let shown = readable(&transfers());
        assert!(
            shown.starts_with("bytes-per-second  1 MB\neta-ms            3000\n"),
            "{shown}"
        );
        assert!(
            shown.contains("\nnodes:\nNODE  BYTES-LEFT\na     3 MB\n"),
            "{shown}"
        );
        assert_eq!(to_json(&transfers())["nodes"][0]["bytes-left"], 3 << 20);
    }
}
