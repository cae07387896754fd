//! `redynamo doctor`: checks for common problems and gives advice. Each check is a function of the nodes' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::verdict::served_keys;
use super::{NoReport, Own, Survey, SurveyedNode};
use redynamo_config::table::{self, SettingScope};
use redynamo_replication::routing::availability::KeyspaceCoverage;
use redynamo_storage::DAMAGE_HELP;

/// Settings that each node has for itself, but on which all should agree. Of a secret, nodes show only whether it is set.
const ALIKE: [&str; 18] = [
    "databases",
    "spread-coordinators",
    "peer-timeout-ms",
    "failure-timeout-ms",
    "max-clock-skew-ms",
    "redis-version",
    "protected-mode",
    "requirepass",
    "sentinel-requirepass",
    "enable-debug-command",
    "tls-cluster",
    "tls-auth-clients",
    "tls-auth-clients-user",
    "cluster-port-tls",
    "sentinel-port-tls",
    "backup-location",
    "backup-s3-endpoint",
    "backup-s3-region",
];

/// Returns the names of all settings that should agree. Cluster-wide ones differ if they come from files that do.
pub(super) fn compared_settings() -> impl Iterator<Item = &'static str> {
    let shared = table::all().filter(|it| it.scope == SettingScope::Cluster);
    ALIKE.into_iter().chain(shared.map(|it| it.name))
}

/// The file descriptors needed for the store and peer links, in addition to those of clients.
const OWN_FILES: f64 = 512.0;

/// The default of `max-clock-skew-ms`, for a node that does not show its settings.
const USUAL_SKEW_MS: u64 = 500;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grade {
    Good,
    /// Worth knowing, but it may be intended. Only `doctor` shows it.
    Notable,
    /// A warning: this may cause a problem later.
    Doubtful,
    /// A problem that affects the cluster now.
    Bad,
}

impl Grade {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Grade::Good => "ok",
            Grade::Notable => "note",
            Grade::Doubtful => "warn",
            Grade::Bad => "BAD",
        }
    }
}

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub grade: Grade,
    pub(crate) what: String,
    /// What to do; empty if nothing is to be done.
    pub(crate) advice: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<5} {}", self.grade.word(), self.what)?;
        if self.advice.is_empty() {
            Ok(())
        } else {
            write!(f, "\n      {}", self.advice)
        }
    }
}

type Check = fn(&Survey) -> Vec<Finding>;

/// Every check, with the message to show when it passes.
const CHECKS: [(Check, &str); 19] = [
    (answers, "all nodes answer"),
    (quorums, "all keys have their quorums"),
    (reachability, "all nodes reach each other"),
    (layouts, "all nodes have the same layout"),
    (health, "all nodes have caught up and take writes"),
    (copies, "there are enough nodes and zones for all copies"),
    (clocks, "the clocks agree"),
    (disks, "all nodes have enough free disk space"),
    (data_limit, "no data is refused for reaching max-data"),
    (damage, "no stored data is known to be damaged"),
    (backups, "no backup has failed or is overdue"),
    (link, "no other site is behind or out of reach"),
    (strain, "no node shows signs of overload"),
    (limits, "the open file limit is high enough for all clients"),
    (settings, "settings that must match are equal on all nodes"),
    (certificates, "no certificate expires within a month"),
    (scripts, "no busy script spans coordinators"),
    (versions, "all nodes run the same version"),
    (
        repairs,
        "replicas are compared on schedule, and no hints are overdue",
    ),
];

/// Runs all checks, and returns their results, including those that pass.
pub fn findings(survey: &Survey) -> Vec<Finding> {
    let checked = if survey.answered().count() < survey.nodes.len() {
        "the nodes that answer"
    } else {
        "all nodes"
    };
    let run_check = |(check, well): &(Check, &str)| match check(survey) {
        found if found.is_empty() => vec![good(well.replace("all nodes", checked), "")],
        found => found,
    };
    CHECKS.iter().flat_map(run_check).collect()
}

/// Formats the findings as text.
pub fn text(findings: &[Finding]) -> String {
    findings.iter().map(|it| format!("{it}\n")).collect()
}

/// Runs `check` on the name and report of each node that has answered.
fn check_each(survey: &Survey, check: impl Fn(&str, &Own) -> Option<Finding>) -> Vec<Finding> {
    survey
        .answered()
        .filter_map(|(node, own)| check(&node.name, own))
        .collect()
}

fn good(what: String, advice: &str) -> Finding {
    Finding {
        grade: Grade::Good,
        what,
        advice: advice.to_owned(),
    }
}

fn bad(what: String, advice: &str) -> Finding {
    Finding {
        grade: Grade::Bad,
        what,
        advice: advice.to_owned(),
    }
}

fn doubtful(what: String, advice: &str) -> Finding {
    Finding {
        grade: Grade::Doubtful,
        what,
        advice: advice.to_owned(),
    }
}

fn certificates(survey: &Survey) -> Vec<Finding> {
    let advice =
        "write a new certificate to the same files: redynamo help RedynamoCertificateExpiring";
    check_each(survey, |name, own| {
        let seconds: i64 = own.text("certificate_seconds_left").parse().ok()?;
        let subject = format!("the certificate of {name}");
        match seconds.div_euclid(86_400) {
            ..0 => Some(bad(format!("{subject} has expired"), advice)),
            days @ 0..30 => Some(doubtful(
                format!("{subject} expires in {days} days"),
                advice,
            )),
            _ => None,
        }
    })
}

fn answers(survey: &Survey) -> Vec<Finding> {
    let finding = |node: &SurveyedNode| {
        let name = &node.name;
        Some(match node.own.as_ref().err()? {
            NoReport::Starting(why) => bad(
                format!("{name} is starting: {why}"),
                "no action is needed unless the message reports an error",
            ),
            NoReport::Denied(why) => bad(
                format!("{name} refuses to report: {why}"),
                "the node is running: give it the same users and passwords as the others",
            ),
            NoReport::Silent(why) => {
                let advice = if node.opinion == "live" {
                    format!(
                        "other nodes reached it a moment ago: check the network path from here to {}; redynamo help RedynamoNodeSilent",
                        node.address
                    )
                } else {
                    "start it again with the same directory: redynamo help RedynamoNodeDown; \
                     if it hangs: redynamo help RedynamoNodeSilent"
                        .to_owned()
                };
                bad(format!("{name} does not answer: {why}"), &advice)
            }
        })
    };
    survey.nodes.iter().filter_map(finding).collect()
}

fn quorums(survey: &Survey) -> Vec<Finding> {
    let mut found = check_each(survey, |name, own| {
        let available = own.availability()?;
        if available.readable == KeyspaceCoverage::All
            && (available.writable == KeyspaceCoverage::All || own.is("data_limit_reached"))
            && !available.needs_stand_ins
        {
            return None;
        }
        let mut what = format!("at {name}, {}", served_keys(available));
        if !available.serves {
            what = format!("{what}: {}", own.text("not_serving"));
        }
        Some(bad(
            what,
            "bring the unavailable nodes back, and do not stop any other node: redynamo help RedynamoQuorumAtRisk",
        ))
    });
    let weak = survey.answered().map(|(_, own)| own.text("weak_databases"));
    if let Some(weak) = weak.max().filter(|it| !it.is_empty()) {
        found.push(doubtful(
            format!("R or W is too low for the number of copies, so reads may miss acknowledged writes in database {weak}"),
            "set write-quorum to more than half of the copies, and read-quorum to more than the rest",
        ));
    }
    found
}

/// A condition on a node's report, the message if it holds, and the advice.
type Symptom = (fn(&Own) -> bool, &'static str, &'static str);

fn warnings(survey: &Survey, symptoms: &[Symptom]) -> Vec<Finding> {
    let mut found = Vec::new();
    for (shows, what, advice) in symptoms {
        let nodes = survey.answered().filter(|(_, own)| shows(own));
        found.extend(nodes.map(|(node, _)| doubtful(format!("{} {what}", node.name), advice)));
    }
    found
}

fn link(survey: &Survey) -> Vec<Finding> {
    let troubled = survey
        .answered()
        .filter(|(_, own)| !matches!(own.text("link_state"), "" | "following"));
    // A node finds a cut link behind until its own request has timed out.
    let best_informed = troubled.min_by_key(|(_, own)| own.text("link_state") != "cut");
    let found = best_informed.map(|(node, own)| {
        let problem = Some(own.text("link_problem")).filter(|it| !it.is_empty());
        let problem = problem.map(|it| format!(": {it}")).unwrap_or_default();
        let what = format!(
            "{} finds the link to the other site {}{problem}",
            node.name,
            own.text("link_state")
        );
        doubtful(what, "redynamo help RedynamoLinkBehind")
    });
    Vec::from_iter(found)
}

fn backups(survey: &Survey) -> Vec<Finding> {
    const SYMPTOMS: [Symptom; 3] = [
        (
            |own| own.is("archive_behind"),
            "cannot keep the archive up to date",
            "redynamo help RedynamoArchiveBehind",
        ),
        (
            |own| own.is("backup_failed"),
            "could not complete its last backup",
            "'redynamo backup' at that node says why; redynamo help RedynamoBackupFailed",
        ),
        (
            |own| own.is("backup_overdue"),
            "has missed a scheduled backup",
            "redynamo help RedynamoBackupTooOld",
        ),
    ];
    let mut found = warnings(survey, &SYMPTOMS);
    // A node of an earlier release does not say.
    if survey
        .answered()
        .all(|(_, own)| own.text("backup_made") == "0")
    {
        found.push(Finding {
            grade: Grade::Notable,
            what: "no node that answers has ever written a backup".to_owned(),
            advice: "copies do not protect against FLUSHALL or wrong writes: run 'redynamo backup NAME', or set backup-schedule".to_owned(),
        });
    }
    found
}

/// Checks for signs of overload, with the same thresholds as the Prometheus alerts.
fn strain(survey: &Survey) -> Vec<Finding> {
    const SYMPTOMS: [Symptom; 6] = [
        (
            |own| own.number("foreground_p99_us") > 300_000.0,
            "has a p99 command latency above 300 ms",
            "redynamo help RedynamoSlow",
        ),
        (
            |own| own.number("storage_flushes_pending") > 1.0,
            "receives writes faster than its disk can store them",
            "redynamo help RedynamoCompactionBacklog",
        ),
        (
            |own| own.number("open_files") > 0.8 * own.number("open_files_limit"),
            "is close to its open file limit",
            "redynamo help RedynamoFileDescriptors",
        ),
        (
            |own| {
                let limit = own.number("storage_index_limit_bytes");
                limit > 0.0 && own.number("storage_index_bytes") > 0.75 * limit
            },
            "is running out of memory for table indexes",
            "redynamo help RedynamoIndexMemory",
        ),
        (
            |own| {
                own.number("keys_with_siblings") as u64 > (super::status::keys(own) / 100).max(100)
            },
            "has many keys with conflicting values (siblings)",
            "redynamo help RedynamoTooManySiblings",
        ),
        (
            |own| own.number("sync_missed_rows") > 0.0,
            "has had to repeat a replica comparison that missed rows",
            "redynamo help RedynamoSyncMissedRows",
        ),
    ];
    warnings(survey, &SYMPTOMS)
}

fn reachability(survey: &Survey) -> Vec<Finding> {
    let answering = BTreeSet::from_iter(survey.answered().map(|(node, _)| node.name.as_str()));
    let missed = survey.answered().flat_map(|(node, own)| {
        let missed = own
            .peers
            .iter()
            .filter(|peer| !peer.live && answering.contains(peer.name.as_str()));
        missed.map(|peer| {
            format!(
                "{} does not reach {}, which is reachable from here",
                node.name, peer.name
            )
        })
    });
    let advice = "the network between them is cut, a firewall closes the port for nodes (client port + 10000), or one of them has \
                  founded a cluster of its own: its log has the reason; redynamo help RedynamoNetworkCut";
    missed.map(|what| bad(what, advice)).collect()
}

fn layouts(survey: &Survey) -> Vec<Finding> {
    let hashes = by_value(survey, |own| own.text("layout_hash").to_owned());
    let advice = "this resolves once all nodes have the latest layout: see DYNAMO.TRANSFERS; redynamo help RedynamoLayoutDisagreement";
    let is_changing = survey.answered().any(|(_, own)| own.is("layout_changing"));
    let what = match different(&hashes) {
        Some(who) => format!("layouts differ: {who}"),
        None if is_changing => {
            "the layout is changing, which needs every member to be up".to_owned()
        }
        None => return Vec::new(),
    };
    vec![doubtful(what, advice)]
}

fn health(survey: &Survey) -> Vec<Finding> {
    check_each(survey, of_health)
}

fn of_health(name: &str, own: &Own) -> Option<Finding> {
    let refused = own.text("writes_refused");
    if !refused.is_empty() {
        let advice = "free space or repair the disk: the node resumes automatically; redynamo help RedynamoStoreFailed";
        Some(bad(format!("{name} takes no writes: {refused}"), advice))
    } else if own.is("amnesiac") {
        let advice =
            "the node recovers the data from the other owners; keep them running until then";
        let what =
            format!("{name} may have lost acknowledged writes, and does not count in quorums");
        Some(bad(what, advice))
    } else if !own.text("sick").is_empty() {
        Some(doubtful(
            format!("{name} has given up coordinating: {}", own.text("sick")),
            "check its CPU, disk, clock and network; redynamo help RedynamoNodeSick",
        ))
    } else if !own.has_caught_up() && own.text("damage").is_empty() {
        Some(doubtful(
            format!("{name} is catching up with the other nodes and coordinates no partitions yet"),
            "wait",
        ))
    } else {
        None
    }
}

/// Reports frequent scripts whose keys span coordinators. They are correct but slower, so this is only advice.
fn scripts(survey: &Survey) -> Vec<Finding> {
    const BUSY: u64 = 100;
    check_each(survey, |name, own| {
        let (script, runs) = own.text("spanning_script").rsplit_once(',')?;
        let what = format!("{name} has run the script {script} across coordinators {runs} times");
        let advice = "the script would be faster if all its keys had the same {hashtag}";
        (runs.parse::<u64>().ok()? >= BUSY).then(|| good(what, advice))
    })
}

fn damage(survey: &Survey) -> Vec<Finding> {
    check_each(survey, |name, own| {
        let what = match own.text("damage") {
            "" if !own.is("refilling") => return None,
            "" => format!("{name} has set a damaged store aside"),
            first => format!("{name} has damaged data: {first}"),
        };
        let advice = match own.text("damage_kept") {
            "" => {
                format!("the data is replaced if another owner has an intact copy; {DAMAGE_HELP}")
            }
            kept => format!("its store is not replaced: {kept}; {DAMAGE_HELP}"),
        };
        Some(bad(what, &advice))
    })
}

fn copies(survey: &Survey) -> Vec<Finding> {
    let Some((_, own)) = survey.answered().next() else {
        return Vec::new();
    };
    let of_databases = own
        .text("database_replicas")
        .split(',')
        .filter_map(|one| one.split_once('=')?.1.parse().ok());
    let wanted = of_databases.fold(own.number("replicas") as usize, usize::max);
    let zones: BTreeSet<&str> = survey.owners().map(|node| node.zone.as_str()).collect();
    let mut found = Vec::new();
    let owners = survey.owners().count();
    if owners < wanted {
        let what = match owners {
            1 => "there is only one copy of each key".to_owned(),
            _ => format!("{wanted} copies are configured, and there are {owners} nodes"),
        };
        found.push(doubtful(what, "start more nodes with --join"));
    }
    if zones.len() > 1 && zones.len() < wanted {
        let what = format!(
            "{wanted} copies are in only {} zones: one zone failure can lose several copies",
            zones.len()
        );
        found.push(doubtful(what, "use as many zones as copies"));
    }
    found
}

fn clocks(survey: &Survey) -> Vec<Finding> {
    let off = survey.answered().flat_map(|(node, own)| {
        let set = own.settings.get("max-clock-skew-ms");
        let limit = set
            .and_then(|text| text.parse().ok())
            .unwrap_or(USUAL_SKEW_MS);
        let peers = own.peers.iter().filter(|peer| peer.live);
        let off = peers.filter_map(move |peer| {
            Some((peer, peer.ahead_ms.filter(|ms| ms.unsigned_abs() > limit)?))
        });
        off.map(|(peer, ms)| {
            format!(
                "the clock of {} is off by {:+.1} s relative to {}",
                peer.name,
                ms as f64 / 1e3,
                node.name
            )
        })
    });
    let advice = "start the time service on that machine; redynamo help RedynamoClockSkew";
    off.map(|what| bad(what, advice)).collect()
}

fn disks(survey: &Survey) -> Vec<Finding> {
    let advice = "free disk space; with less than 'disk-free-min' the node accepts deletions only: redynamo help RedynamoDiskNearlyFull";
    check_each(survey, |name, own| {
        let (free, size) = (own.number("disk_free_bytes"), own.number("disk_size_bytes"));
        let nearly = free < 2.0 * own.number("disk_free_limit_bytes") || free < size / 20.0;
        let left = super::status::bytes(free);
        nearly.then(|| bad(format!("{name} has {left} left on its disk"), advice))
    })
}

fn data_limit(survey: &Survey) -> Vec<Finding> {
    let is_reached = survey
        .answered()
        .any(|(_, own)| own.is("data_limit_reached"));
    let what = "max-data is reached and no key can be evicted, so commands that add data get OOM";
    let advice = "delete keys, raise max-data, or set a maxmemory-policy: redynamo help RedynamoDataLimitReached";
    let lines = survey.answered().flat_map(|(_, own)| &own.info);
    let full = lines.filter(|(_, line)| line.ends_with(",full=1"));
    let full = BTreeSet::from_iter(full.filter_map(|(name, _)| name.strip_prefix("database_")));
    let of_databases = full.into_iter().map(|db| {
        let what =
            format!("database {db} is at its own limit, so commands that add data to it get OOM");
        doubtful(
            what,
            "delete keys, or raise database-max-data: redynamo help RedynamoDataLimitReached",
        )
    });
    let of_nodes = is_reached.then(|| bad(what.to_owned(), advice));
    of_nodes.into_iter().chain(of_databases).collect()
}

fn limits(survey: &Survey) -> Vec<Finding> {
    let advice = "raise the limit (ulimit -n, LimitNOFILE= in a unit), or lower 'maxclients'";
    check_each(survey, |name, own| {
        let (files, clients) = (own.number("open_files_limit"), own.number("maxclients"));
        let what = format!("{name} may open {files} files, but allows up to {clients} clients");
        (files < clients + OWN_FILES).then(|| doubtful(what, advice))
    })
}

fn settings(survey: &Survey) -> Vec<Finding> {
    const HIDDEN: Symptom = (
        |own| own.settings.is_empty(),
        "does not show its settings",
        "to compare settings, this user needs the permission +config|get",
    );
    let hidden = warnings(survey, &[HIDDEN]);
    if !hidden.is_empty() {
        return hidden;
    }
    // A node of an earlier release lacks some.
    let is_known = |name: &&str| {
        survey
            .answered()
            .all(|(_, own)| own.settings.contains_key(*name))
    };
    let differing = compared_settings().filter(is_known).filter_map(|name| {
        let values = by_value(survey, |own| {
            own.settings.get(name).cloned().unwrap_or_default()
        });
        Some(format!("'{name}' differs: {}", different(&values)?))
    });
    differing
        .map(|what| doubtful(what, "use the same value on all nodes"))
        .collect()
}

fn versions(survey: &Survey) -> Vec<Finding> {
    let versions = by_value(survey, |own| own.build());
    let advice = "this is expected during a rolling upgrade; finish the upgrade soon";
    let what = different(&versions).map(|who| format!("versions differ: {who}"));
    Vec::from_iter(what.map(|what| doubtful(what, advice)))
}

fn repairs(survey: &Survey) -> Vec<Finding> {
    let all_answer = survey.answered().count() == survey.nodes.len();
    let late = check_each(survey, |name, own| {
        let count = own.text("sync_overdue");
        let what = format!("{name} has not compared {count} copies in time");
        let advice = "see DYNAMO.SYNC; redynamo help RedynamoSyncStalled";
        (all_answer && own.number("sync_overdue") > 0.0).then(|| doubtful(what, advice))
    });
    let hints = check_each(survey, |name, own| {
        let count = own.text("hints");
        let what = format!("{name} holds {count} undelivered hints for owners that are up");
        let advice = "see DYNAMO.HINTS; redynamo help RedynamoHintsPilingUp";
        (all_answer && own.number("hints_oldest_seconds") > 60.0).then(|| doubtful(what, advice))
    });
    [late, hints].concat()
}

/// Groups node names by a value that each node reports.
fn by_value(survey: &Survey, of: impl Fn(&Own) -> String) -> BTreeMap<String, Vec<&str>> {
    let mut all: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    survey
        .answered()
        .for_each(|(node, own)| all.entry(of(own)).or_default().push(&node.name));
    all
}

/// Which nodes report which value, if they disagree.
fn different(values: &BTreeMap<String, Vec<&str>>) -> Option<String> {
    let describe =
        |(value, nodes): (&String, &Vec<&str>)| format!("{value:?} at {}", nodes.join(", "));
    (values.len() > 1).then(|| values.iter().map(describe).collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::Peer;
    use super::*;
    use std::time::Instant;

    /// Returns the reports of three healthy nodes.
    pub fn cluster() -> Survey {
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

    fn wrong(survey: &Survey) -> Vec<String> {
        let wrong = findings(survey)
            .into_iter()
            .filter(|finding| finding.grade >= Grade::Doubtful);
        wrong.map(|finding| finding.what).collect()
    }

    #[test]
    fn a_healthy_cluster_passes_every_check() {
        assert_eq!(wrong(&cluster()), Vec::<String>::new());
        assert_eq!(findings(&cluster()).len(), CHECKS.len());
        assert!(text(&findings(&cluster())).starts_with("ok    all nodes answer\n"));
    }

    #[test]
    fn doctor_says_if_no_backup_was_ever_made() {
        for (made, is_noted) in [
            (["0", "0", "0"], true),
            (["0", "1", "0"], false),
            (["0", "", "0"], false),
        ] {
            let mut survey = cluster();
            for (node, made) in survey.nodes.iter_mut().zip(made) {
                let info = &mut node.own.as_mut().unwrap().info;
                info.insert("backup_made".to_owned(), made.to_owned());
            }
            let said = text(&findings(&survey));
            assert_eq!(said.contains("note  no node that answers has"), is_noted);
            assert_eq!(said.contains("ok    no backup has failed"), !is_noted);
            assert!(super::super::status::text(&survey).ends_with("No problems found.\n"));
        }
    }

    #[test]
    fn doctor_reports_each_injected_problem() {
        type Fault = fn(&mut Survey);
        fn own(survey: &mut Survey) -> &mut Own {
            survey.nodes[1].own.as_mut().unwrap()
        }
        fn says(survey: &mut Survey, name: &str, value: &str) {
            own(survey).info.insert(name.to_owned(), value.to_owned());
        }
        let faults: [(Fault, &str); 20] = [
            (
                |all| says(all, "backup_overdue", "1"),
                "node-2 has missed a scheduled backup",
            ),
            (
                |all| says(all, "foreground_p99_us", "400000"),
                "node-2 has a p99 command latency above 300 ms",
            ),
            (
                |all| says(all, "storage_flushes_pending", "2"),
                "node-2 receives writes faster than its disk can store them",
            ),
            (
                |all| says(all, "sync_missed_rows", "1"),
                "node-2 has had to repeat a replica comparison that missed rows",
            ),
            (
                |all| all.nodes[1].own = Err(NoReport::Silent("it refuses".into())),
                "node-2 does not answer: it refuses",
            ),
            (
                |all| own(all).peers[0].live = false,
                "node-2 does not reach node-1, which is reachable from here",
            ),
            (
                |all| says(all, "layout_hash", "cd"),
                "layouts differ: \"ab\" at node-1, node-3; \"cd\" at node-2",
            ),
            (
                |all| says(all, "writes_refused", "no space left"),
                "node-2 takes no writes: no space left",
            ),
            (
                |all| says(all, "amnesiac", "1"),
                "node-2 may have lost acknowledged writes, and does not count in quorums",
            ),
            (
                |all| says(all, "ready", "0"),
                "node-2 is catching up with the other nodes and coordinates no partitions yet",
            ),
            (
                |all| all.nodes.truncate(2),
                "3 copies are configured, and there are 2 nodes",
            ),
            (
                |all| all.nodes[0].zone = "b".into(),
                "3 copies are in only 2 zones: one zone failure can lose several copies",
            ),
            (
                |all| own(all).peers[1].ahead_ms = Some(-5000),
                "the clock of node-3 is off by -5.0 s relative to node-2",
            ),
            (
                |all| says(all, "disk_free_bytes", "40"),
                "node-2 has 40 B left on its disk",
            ),
            (
                |all| says(all, "open_files_limit", "1024"),
                "node-2 may open 1024 files, but allows up to 10000 clients",
            ),
            (
                |all| drop(own(all).settings.insert("write-quorum".into(), "1".into())),
                "'write-quorum' differs: \"1\" at node-2; \"2\" at node-1, node-3",
            ),
            (
                |all| says(all, "redynamo_version", "0.2.0"),
                "versions differ: \"0.1.0\" at node-1, node-3; \"0.2.0\" at node-2",
            ),
            (
                |all| says(all, "redynamo_commit", "abcdef0"),
                "versions differ: \"0.1.0\" at node-1, node-3; \"0.1.0 (abcdef0)\" at node-2",
            ),
            (
                |all| says(all, "sync_overdue", "7"),
                "node-2 has not compared 7 copies in time",
            ),
            (
                |all| {
                    says(all, "storage_index_bytes", "76");
                    says(all, "storage_index_limit_bytes", "100");
                },
                "node-2 is running out of memory for table indexes",
            ),
        ];
        for (fault, what) in faults {
            let mut survey = cluster();
            fault(&mut survey);
            assert_eq!(wrong(&survey), [what]);
        }
    }
}
