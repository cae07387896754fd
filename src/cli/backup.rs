//! `redynamo backup`, `backups` and `restore`: start the operation on the nodes and wait for it to finish.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use tokio::time::sleep;

use super::archives;
use super::client::{NodeClient, field, int, is_true, items, text};
use super::moment::{parse_time, time_before_event};
use super::survey::{Entrance, SurveyedNode, connect_to};
use redynamo_commands::core::known_error::KnownError;
use redynamo_commands::core::operator::{LATEST_MOMENT, OWN_ARCHIVE};
use redynamo_node::{BackupCoverage, BackupStage, moment_text};
use redynamo_resp::Reply;

/// How often to poll a node for completion.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) const RESTORE_USAGE: &str = "[NAME] [missing|replace|exact|users|settings] [match PATTERN] [partial] [--at TIME | --before EVENT] [--db NUMBER] [--dry-run]";

const MODES: [&str; 6] = ["missing", "anew", "replace", "exact", "users", "settings"];

/// The counters reported by a restore that writes keys anew.
const KEY_COUNTS: &[&str] = &[
    "keys-written",
    "keys-existing",
    "keys-ended",
    "keys-forbidden",
    "keys-deleted",
];

/// The outcome of a backup or a restore.
pub(super) struct Report {
    /// One row for each node that took part.
    pub(super) nodes: Vec<Reply>,
    /// Warnings to print even on success.
    pub(super) warnings: Vec<String>,
    /// A one-line error message, if the operation failed.
    pub(super) failure: Option<String>,
}

/// The result of a backup or restore on one node.
struct NodeOutcome {
    node: String,
    /// The node's last reply to `DYNAMO.BACKUP`; nil if there was none.
    status: Reply,
    error: Option<String>,
}

impl NodeOutcome {
    fn new(node: String, ended: io::Result<Reply>) -> NodeOutcome {
        let error = match &ended {
            Ok(status) => Some(text(field(status, "error"))).filter(|error| !error.is_empty()),
            Err(error) => Some(error.to_string()),
        };
        NodeOutcome {
            node,
            status: ended.unwrap_or(Reply::Nil),
            error,
        }
    }

    fn is(&self, known: KnownError) -> bool {
        self.error.as_deref().and_then(KnownError::of_text) == Some(known)
    }

    fn why(&self) -> Option<&str> {
        Some(self.error.as_ref()?.trim_start_matches("ERR "))
    }

    fn list(&self, name: &str) -> Vec<String> {
        items(field(&self.status, name)).iter().map(text).collect()
    }

    /// Returns which files of the backup the node found missing, if it has checked.
    fn coverage(&self) -> Option<BackupCoverage> {
        (*field(&self.status, "missing") != Reply::Nil).then(|| BackupCoverage {
            complete: text(field(&self.status, "complete")).parse().ok(),
            missing: self.list("missing"),
            unreachable: self.list("unreachable"),
        })
    }

    /// Returns the node's row in the report, with the status fields `more` as extra columns.
    fn row(&self, more: &[&'static str]) -> Reply {
        let reported = |name| field(&self.status, name).clone();
        let usual = [
            ("node", Reply::bulk(self.node.clone())),
            ("stage", reported("stage")),
            ("regions", reported("regions")),
            ("rows", reported("rows")),
            ("took-ms", reported("took-ms")),
            ("error", self.error.clone().map_or(Reply::Nil, Reply::bulk)),
        ];
        let more = more.iter().map(|name| (*name, reported(*name)));
        Reply::map(usual.into_iter().chain(more))
    }
}

/// Writes the backup `name`, and waits for the files of all nodes. With `partial`, it succeeds if at least one node does.
pub(super) async fn make(
    entrance: &Entrance,
    client: &mut NodeClient,
    name: &str,
    options: &[&str],
) -> io::Result<Report> {
    let (partial, mut order) = (options.contains(&"partial"), vec!["DYNAMO.BACKUP", name]);
    order.extend(options.iter().find(|it| **it == "full"));
    let members = client.ask(&["DYNAMO.NODES"])?;
    let (own, others): (Vec<&Reply>, _) = items(&members)
        .iter()
        .partition(|member| is_true(member, "myself"));
    let (mut first, mut begun, mut notes) = (Reply::Nil, Vec::new(), Vec::new());
    for node in own.into_iter().chain(others).map(SurveyedNode::of) {
        let joined = take_part(entrance, &node, &order, &mut first, begun.is_empty()).await;
        begun.push((node.name, joined));
        if let Some(ms) = int(field(&first, "moment-ms")) {
            notes.push(format!(
                "The backup keeps the moment {} of the archive; add 'full' for files that stand alone",
                moment_text(ms.unsigned_abs())
            ));
            break;
        }
    }
    begun.sort_by(|one, other| one.0.cmp(&other.0));
    let ended = begun
        .into_iter()
        .map(|(node, begun)| async move { NodeOutcome::new(node, wait(begun, name).await) });
    let outcomes = join_all(ended).await;
    let (warning, failure) = match shortfall(&outcomes) {
        why if outcomes.iter().all(|one| one.error.is_some()) => (None, why),
        why if partial => (why, None),
        Some(why) => (None, Some(format!("{why}; add 'partial' to accept that"))),
        None => (None, None),
    };
    Ok(Report {
        nodes: outcomes.iter().map(|one| one.row(&[])).collect(),
        warnings: notes.into_iter().chain(warning).collect(),
        failure,
    })
}

/// Starts the backup on a node, unless it is already writing the snapshot in `first`. That is the status of the first node, which
/// takes the snapshot for all that it can reach.
async fn take_part(
    entrance: &Entrance,
    node: &SurveyedNode,
    order: &[&str],
    first: &mut Reply,
    is_first: bool,
) -> io::Result<NodeClient> {
    let mut client = connect_to(entrance, node)?;
    let snapshot = field(first, "snapshot");
    if *snapshot == Reply::Nil || field(&client.ask(&["DYNAMO.BACKUP"])?, "snapshot") != snapshot {
        client.ask(order)?;
    }
    if is_first {
        let status = poll_while(&mut client, "DYNAMO.BACKUP", |status| {
            is_running(status) && text(field(status, "stage")) == BackupStage::Snapshotting.name()
        });
        *first = status.await?;
    }
    Ok(client)
}

/// Returns an error message if the new backup is incomplete.
fn shortfall(outcomes: &[NodeOutcome]) -> Option<String> {
    if let Some(why) = outcomes.iter().find_map(NodeOutcome::why) {
        let failed = outcomes.iter().filter(|one| one.error.is_some());
        let mut nodes: Vec<&str> = failed.map(|one| one.node.as_str()).collect();
        nodes.sort_unstable();
        return Some(format!(
            "not all nodes wrote their backup files: {why}; the backup lacks the files of {}",
            nodes.join(", ")
        ));
    }
    // Each node reports which backup files were missing when it finished. Use the report with the fewest, since nodes that
    // finished early could not see the files written later.
    let seen = outcomes.iter().map(NodeOutcome::coverage);
    let seen: Vec<BackupCoverage> = seen.collect::<Option<_>>()?;
    let best = seen.iter().min_by_key(|coverage| coverage.missing.len())?;
    (best.complete == Some(false)).then(|| {
        format!("the backup is incomplete: {}, so the nodes do not share one backup-location or do not reach each other", best.describe_missing())
    })
}

/// Returns the backups and archives that the connected node can see.
pub(super) async fn list(client: &mut NodeClient) -> io::Result<Reply> {
    client.ask(&["DYNAMO.BACKUPS", "REFRESH"])?;
    let listing = poll_while(client, "DYNAMO.BACKUPS", is_running).await?;
    match field(&listing, "error") {
        Reply::Nil => Ok(listing),
        error => Err(io::Error::other(text(error))),
    }
}

pub(super) fn restore_usage() -> io::Error {
    io::Error::other(format!(
        "redynamo restore {RESTORE_USAGE}; 'match', --db and --dry-run require 'missing', 'replace' or 'exact'; only --at and --before need no NAME"
    ))
}

/// Restores a backup through the connected node if it can read all files, otherwise through each node that has files. `words` are
/// the arguments of `DYNAMO.RESTORE`.
pub(super) async fn restore(
    entrance: &Entrance,
    client: &mut NodeClient,
    words: &[&str],
) -> io::Result<Report> {
    let (name, options) = match words {
        [first, ..]
            if ["at", "before"].contains(first)
                && words.len() == 2
                && !MODES.contains(&words[1])
                && words[1] != "partial" =>
        {
            (OWN_ARCHIVE, words)
        }
        [first, .., "at" | "before", _] | [first, .., "at" | "before", _, "dryrun"]
            if MODES.contains(first) =>
        {
            (OWN_ARCHIVE, words)
        }
        [name, options @ ..] => (*name, options),
        [] => return Err(restore_usage()),
    };
    let (columns, mut rest) = match options {
        ["missing" | "anew" | "replace" | "exact", rest @ ..] => (Some(KEY_COUNTS), rest),
        ["users", rest @ ..] => (Some(&["users-written"][..]), rest),
        ["settings", rest @ ..] => (Some(&["settings-written"][..]), rest),
        rest => (None, rest),
    };
    let (mut partial, takes_keys) = (false, columns == Some(KEY_COUNTS));
    let (mut at_ms, mut args) = (None, vec!["DYNAMO.RESTORE", name]);
    args.extend(&options[..options.len() - rest.len()]);
    while let [word, after @ ..] = rest {
        partial |= *word == "partial";
        let taken = match (*word, after.first()) {
            ("partial", _) => 1,
            ("dryrun", _) if takes_keys => 1,
            ("match" | "db", Some(_)) if takes_keys => 2,
            ("at" | "before", Some(value)) if at_ms.is_none() => {
                at_ms = Some(match *word {
                    "at" => parse_time(value, Timestamp::now())?,
                    _ => time_before_event(client, value)?,
                });
                rest = &after[1..];
                continue;
            }
            _ => return Err(restore_usage()),
        };
        args.extend(&rest[..taken]);
        rest = &rest[taken..];
    }
    let at = at_ms.map(|ms| {
        if ms == LATEST_MOMENT {
            "LATEST".to_owned()
        } else {
            ms.to_string()
        }
    });
    args.extend(at.iter().flat_map(|at| ["AT", at]));
    let shared = is_true(&client.ask(&["DYNAMO.BACKUP"])?, "shared");
    let members = client.ask(&["DYNAMO.NODES"])?;
    let reads_all = shared || columns.is_some() || at_ms.is_some();
    let mut holder = None;
    if let Some(at_ms) = at_ms.filter(|_| !shared) {
        let spans = archives::list(entrance, client).await?;
        holder = archives::node_with_moment(&spans, name, at_ms).map(str::to_owned);
    }
    let (mut outcomes, mut warnings) = (Vec::new(), Vec::new());
    for member in items(&members) {
        let node = SurveyedNode::of(member);
        let is_chosen = holder
            .as_ref()
            .map_or(is_true(member, "myself"), |it| *it == node.name);
        if reads_all && !is_chosen {
            continue;
        }
        if partial && !is_true(member, "live") {
            warnings.push(format!(
                "{} is down: its backup files, if any, were skipped",
                node.name
            ));
            continue;
        }
        let ended = wait(begin(entrance, &node, &args), name).await;
        outcomes.push(NodeOutcome::new(node.name, ended));
    }
    outcomes.retain(|one| shared || !one.is(KnownError::NoBackup));
    if outcomes.is_empty() {
        return Err(io::Error::other(format!("no node has a backup {name}")));
    }
    let restored = outcomes.iter().find(|one| one.error.is_none());
    if let Some(restored) = restored {
        let moment =
            int(field(&restored.status, "moment-ms")).map(|it| moment_text(it.unsigned_abs()));
        warnings.extend(
            moment
                .iter()
                .map(|it| format!("The restored moment is {it}")),
        );
        let source = moment
            .filter(|_| at_ms.is_some())
            .map_or(String::new(), |it| format!(" --at {it}"));
        warnings.extend(describe_keys(&restored.status));
        let forbidden = restored.list("forbidden").join(", ");
        if !forbidden.is_empty() {
            warnings.push(format!(
                "Left out, since this user may not change them: {forbidden}"
            ));
        }
        let skipped = outcomes.iter().flat_map(|one| one.list("skipped"));
        warnings.extend(skipped.map(|file| format!("{file} is damaged and was left out")));
        for (what, mode) in [
            ("users", "users"),
            ("libraries", "replace"),
            ("indexes", "replace"),
            ("settings", "settings"),
        ] {
            let names = restored.list(&format!("{what}-skipped")).join(", ");
            if !names.is_empty() && options.first() == Some(&"settings") {
                warnings.push(format!(
                    "These settings do not fit this cluster, as the node's log explains: {names}"
                ));
            } else if !names.is_empty() {
                warnings.push(format!("These {what} differ from the backup: {names}. 'redynamo restore {name} {mode}{source}' rolls them back"));
            }
        }
        if let Some(coverage) = restored.coverage()
            && coverage.complete != Some(true)
            && at_ms.is_none()
        {
            let missing = coverage.describe_missing();
            warnings.push(format!("The backup may lack keys: {missing}"));
        }
    }
    // If some node has restored data, a node whose backup files are all damaged does not make the restore fail.
    let counts = |one: &&NodeOutcome| restored.is_none() || !one.is(KnownError::AllDamaged);
    let why = outcomes.iter().filter(counts).find_map(NodeOutcome::why);
    let columns = columns.unwrap_or_default();
    Ok(Report {
        nodes: outcomes.iter().map(|one| one.row(columns)).collect(),
        warnings,
        failure: why.map(|why| format!("the backup was not fully restored: {why}")),
    })
}

/// Returns a line for each key that a restore has skipped, or that a dry run would write.
fn describe_keys(status: &Reply) -> Vec<String> {
    let describe = |entry: &Reply| {
        let key = match field(entry, "key") {
            Reply::Bulk(key) => key.escape_ascii().to_string(),
            other => text(other),
        };
        let key = format!("\"{key}\" in database {}", text(field(entry, "db")));
        match text(field(entry, "outcome")).as_str() {
            "due" => format!("Would write {key}"),
            "surplus" => format!("Would delete {key}"),
            "exists" => format!("Skipped {key}: it exists"),
            "ended" => format!("Skipped {key}: it has expired, or was deleted before the backup"),
            _ => format!("Skipped {key}: this user may not write it"),
        }
    };
    let mut lines = Vec::from_iter(items(field(status, "keys")).iter().map(describe));
    let is_dry_run = is_true(status, "dry-run");
    let counts = KEY_COUNTS
        .iter()
        .filter(|it| is_dry_run || !["keys-written", "keys-deleted"].contains(it));
    let count: i64 = counts.filter_map(|it| int(field(status, it))).sum();
    let unnamed = count - lines.len() as i64;
    if unnamed > 0 {
        lines.push(format!("{unnamed} more keys are not named here"));
    }
    if is_dry_run {
        lines.push("This was a dry run: nothing was written".to_owned());
    }
    lines
}

fn begin(entrance: &Entrance, node: &SurveyedNode, words: &[&str]) -> io::Result<NodeClient> {
    let mut client = connect_to(entrance, node)?;
    client.ask(words).map(|_| client)
}

/// Waits until a node has finished its work on the backup `name`, and returns its status.
async fn wait(begun: io::Result<NodeClient>, name: &str) -> io::Result<Reply> {
    let status = poll_while(&mut begun?, "DYNAMO.BACKUP", is_running).await?;
    if text(field(&status, "name")) != name {
        return Err(io::Error::other(
            "the node has started another backup; its log has the outcome of this one",
        ));
    }
    Ok(status)
}

fn is_running(status: &Reply) -> bool {
    text(field(status, "running")) == "true"
}

async fn poll_while(
    client: &mut NodeClient,
    command: &str,
    goes_on: fn(&Reply) -> bool,
) -> io::Result<Reply> {
    loop {
        let status = client.ask(&[command])?;
        if !goes_on(&status) {
            return Ok(status);
        }
        sleep(CHECK_INTERVAL).await;
    }
}
