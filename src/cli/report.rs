//! `redynamo events`, and `redynamo report`: one archive with all that a bug report needs, and no keys, values or secrets.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;

use super::client::{NodeClient, field, int, is_true, items, text};
use super::output::{eprint_line, print_line};
use super::survey::{Entrance, SurveyedNode, connect_to, take_survey};
use redynamo_admin::survey::{doctor, status};
use redynamo_config as config;
use redynamo_resp::Reply;

/// More events than the nodes keep.
const ALL_EVENTS: &str = "100000";
/// Up to this many nodes that saw an event are named.
const NAMED_NODES: usize = 3;

/// Formats a reply of `DYNAMO.EVENTS`.
pub(super) fn events_text(reply: &Reply) -> String {
    let mut rows = vec![
        ["TIME (UTC)", "KIND", "SEEN BY", "EVENT"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for event in items(field(reply, "events")) {
        let at = int(field(event, "at-ms")).and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let nodes = match items(field(event, "nodes")) {
            many if many.len() > NAMED_NODES => format!("{} nodes", many.len()),
            few => Vec::from_iter(few.iter().map(text)).join(","),
        };
        let at = at.unwrap_or_default().strftime("%F %T").to_string();
        rows.push(vec![
            at,
            text(field(event, "kind")),
            nodes,
            text(field(event, "text")),
        ]);
    }
    let missing = items(field(reply, "missing")).iter();
    missing.fold(status::table(&rows), |all, why| {
        all + &text(why) + ": what only that node has seen is missing\n"
    })
}

/// Writes the archive. What a node does not supply is listed in it, since a report is most needed when nodes fail.
pub(super) async fn write(
    entrance: &Entrance,
    client: &mut NodeClient,
    path: Option<&str>,
) -> io::Result<()> {
    let (survey, now) = (take_survey(entrance).await?, Timestamp::now());
    let mut files = vec![
        ("status.txt".to_owned(), status::text(&survey)),
        (
            "doctor.txt".to_owned(),
            doctor::text(&doctor::findings(&survey)),
        ),
    ];
    let mut missing = Vec::new();
    match client.ask(&["DYNAMO.EVENTS", ALL_EVENTS]) {
        Ok(events) => files.push(("history.txt".to_owned(), events_text(&events))),
        Err(error) => missing.push(format!("the history: {error}")),
    }
    let members = client.ask(&["DYNAMO.NODES"])?;
    let first = items(&members).iter().find(|it| is_true(it, "myself"));
    let first_id = first.map(|it| text(field(it, "id"))).unwrap_or_default();
    for node in &survey.nodes {
        // The first node may be reached through a tunnel, and not at the address that it announces.
        let connected = (node.id == first_id).then_some(&mut *client);
        if let Err(error) = add_node(&mut files, entrance, node, connected) {
            missing.push(format!("{}: {error}", node.name));
        }
    }
    if !missing.is_empty() {
        files.push(("missing.txt".to_owned(), missing.join("\n") + "\n"));
    }
    let folder = format!("redynamo-report-{}", now.strftime("%Y%m%d-%H%M%S"));
    let path = path.map_or_else(|| format!("{folder}.tar.gz"), str::to_owned);
    let created = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    created
        .and_then(|file| {
            pack(file, &folder, &files, now).inspect_err(|_| drop(fs::remove_file(&path)))
        })
        .map_err(|error| io::Error::other(format!("Cannot write {path}: {error}")))?;
    for what in missing {
        eprint_line(format_args!("Not in the report: {what}"));
    }
    print_line(format_args!(
        "Wrote {path}. It holds names and addresses of nodes and clients, but no keys, values or passwords"
    ));
    Ok(())
}

fn add_node(
    files: &mut Vec<(String, String)>,
    entrance: &Entrance,
    node: &SurveyedNode,
    connected: Option<&mut NodeClient>,
) -> io::Result<()> {
    let own = node
        .own
        .as_ref()
        .map_err(|_| io::Error::other("it gave no status, see doctor.txt"))?;
    let plain = node
        .name
        .replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', "_");
    let mut add = |name: &str, text: String| {
        files.push((
            format!("{plain}.{}/{name}", node.id.replace(['/', '.'], "")),
            text,
        ))
    };
    // Scripts choose error codes, and may put anything into them.
    let info = own
        .info
        .iter()
        .filter(|(name, _)| !name.starts_with("errorstat_"));
    add(
        "info.txt",
        info.flat_map(|(name, value)| [name, ":", value, "\n"])
            .collect(),
    );
    let is_public = |name: &str| config::find(name).is_some_and(|it| !it.concealed);
    let settings = own.settings.iter().flat_map(|(name, value)| {
        let is_shown = value.is_empty() || is_public(name);
        let value = if is_shown { value.as_str() } else { "***" };
        [name.as_str(), " ", value, "\n"]
    });
    add("settings.txt", settings.collect());
    let report = match connected {
        Some(client) => client.ask(&["DYNAMO.REPORT"]),
        None => connect_to(entrance, node)?.ask(&["DYNAMO.REPORT"]),
    }?;
    add("log.txt", text(field(&report, "log")));
    add("metrics.txt", text(field(&report, "metrics")));
    Ok(())
}

fn pack(file: File, folder: &str, files: &[(String, String)], now: Timestamp) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now.as_second().unsigned_abs());
        archive.append_data(&mut header, format!("{folder}/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish().map(drop)
}
