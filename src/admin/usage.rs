//! Who uses what: each node's part of `DYNAMO.USAGE` and `DYNAMO.LARGEST`, and the sum of the parts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use bytes::Bytes;

use crate::operate::int;
use redynamo_base::id::Db;
use redynamo_base::sort::IndirectSort;
use redynamo_commands::core::operator::MAX_LARGEST;
use redynamo_model::Fault;
use redynamo_node::Node;
use redynamo_peer::env::blocking;
use redynamo_replication::CommandResult;
use redynamo_resp::Reply;
use redynamo_resp::parts::{self, field, items};
use redynamo_server::Server;

/// Longer names are cut, which bounds the memory and the reply of a sample.
const NAME_BYTES: usize = 256;
/// The figures of a user that add up over the nodes.
const USER_FIGURES: [&str; 6] = [
    "commands",
    "usec",
    "waited-usec",
    "commands-per-second",
    "usec-per-second",
    "waited-usec-per-second",
];

pub(crate) fn local_usage(server: &Server) -> Reply {
    let databases = server.node().evictors.usage_by_database().into_iter();
    let databases = databases.map(|(db, it)| {
        Reply::map([
            ("db", int(db.0.into())),
            ("keys", int(it.coordinated_keys)),
            ("bytes", int(it.coordinated_bytes)),
            ("node-bytes", int(it.bytes)),
            ("max-data", int(it.max_data.unwrap_or(0))),
            ("full", int(it.is_full.into())),
        ])
    });
    let users = server.user_meters().all().into_iter().map(|it| {
        let figures =
            [it.totals(), it.per_second()].map(|it| [it.commands, it.usec, it.waited_usec]);
        let figures = USER_FIGURES
            .into_iter()
            .zip(figures.into_iter().flatten().map(int));
        let about = [
            ("user", Reply::Bulk(it.name().clone())),
            ("rate", int(it.rate().into())),
        ];
        Reply::map(about.into_iter().chain(figures))
    });
    Reply::map([
        ("databases", Reply::array(databases)),
        ("users", Reply::array(users)),
    ])
}

/// Builds the reply to `DYNAMO.USAGE` from the answers of the nodes.
pub(crate) fn total_usage(server: &Server, answers: &[(String, Reply)], missing: Reply) -> Reply {
    let config = server.settings().config();
    let databases = group(answers, "databases", |it| number(it, "db"));
    let databases = databases.into_iter().map(|(db, parts)| {
        let fullest = parts
            .iter()
            .copied()
            .max_by_key(|it| number(it, "node-bytes"));
        let of_fullest = |name| int(fullest.map_or(0, |it| number(it, name)));
        Reply::map([
            ("db", int(db)),
            ("keys", int(sum(&parts, "keys"))),
            ("bytes", int(sum(&parts, "bytes"))),
            ("fullest-node-bytes", of_fullest("node-bytes")),
            ("max-data", of_fullest("max-data")),
            (
                "policy",
                Reply::bulk(config.policy_name_of(Db(db as u8)).to_owned()),
            ),
            ("full", int(sum(&parts, "full").min(1))),
        ])
    });
    let users = group(answers, "users", |it| name(it, "user")).into_iter();
    let users = users.map(|(user, parts)| {
        let rate = parts.iter().map(|it| number(it, "rate")).max().unwrap_or(0);
        let figures = USER_FIGURES.map(|it| (it, int(sum(&parts, it))));
        Reply::map(
            [("user", Reply::Bulk(user)), ("rate", int(rate))]
                .into_iter()
                .chain(figures),
        )
    });
    Reply::map([
        ("databases", Reply::array(databases)),
        ("users", Reply::array(users)),
        ("missing", missing),
    ])
}

pub(crate) async fn local_largest(server: &Server, db: Db, prefix: Bytes, samples: u64) -> Reply {
    let node = server.node();
    let env = node.executor.env().clone();
    match blocking(&*env, move || sample(&node, db, &prefix, samples)).await {
        Some(Ok(reply)) => reply,
        Some(Err(fault)) => CommandResult::too_few_replicas(fault).reply,
        None => CommandResult::too_few_replicas("the node is stopping").reply,
    }
}

/// Samples the keys that this node coordinates. The figures of prefixes are scaled to all of them.
fn sample(node: &Node, db: Db, prefix: &[u8], samples: u64) -> Result<Reply, Fault> {
    // The sample reads the store, which lacks the writes that are still queued.
    node.replica().committer().commit_pending();
    let (env, regions) = (node.executor.env(), node.evictors.coordinated_regions(db));
    let keys: u64 = regions.iter().map(|(_, size)| size.keys).sum();
    let share = (samples as f64 / keys.max(1) as f64).min(1.0);
    let offset = env.random() as f64 / u64::MAX as f64;
    let (mut largest, mut sampled) = (BinaryHeap::new(), 0);
    let mut prefixes = BTreeMap::<Bytes, (u64, u64)>::new();
    for (region, size) in regions.iter().filter(|(_, size)| size.keys > 0) {
        let reclaimer = node.replica().reclaimer();
        reclaimer.sample_keys(
            (*region, size),
            (share, offset),
            env.now_ms(),
            &mut |key, kind, bytes| {
                sampled += 1;
                let Some(rest) = key.strip_prefix(prefix) else {
                    return;
                };
                let shown = |length: usize| Bytes::copy_from_slice(&key[..length.min(NAME_BYTES)]);
                let colon = rest.iter().position(|byte| *byte == b':');
                let group = prefixes
                    .entry(shown(prefix.len() + colon.map_or(0, |at| at + 1)))
                    .or_default();
                *group = (group.0 + bytes, group.1 + 1);
                largest.push(Reverse((bytes, shown(key.len()), kind.name())));
                if largest.len() > MAX_LARGEST {
                    largest.pop();
                }
            },
        )?;
    }
    let largest = largest.into_iter().map(|Reverse((bytes, key, kind))| {
        Reply::map([
            ("key", Reply::Bulk(key)),
            ("type", Reply::bulk_static(kind)),
            ("bytes", int(bytes)),
        ])
    });
    let mut prefixes = Vec::from_iter(prefixes);
    prefixes.sort_indirect_by_key(|(_, size)| Reverse(*size));
    let scaled = |count: u64| (count as f64 / share).round() as u64;
    let prefixes = prefixes.into_iter().take(MAX_LARGEST);
    let prefixes =
        prefixes.map(|(prefix, (bytes, keys))| prefix_row(prefix, scaled(keys), scaled(bytes)));
    Ok(Reply::map([
        ("sampled", int(sampled)),
        ("of", int(keys)),
        ("keys", Reply::array(largest)),
        ("prefixes", Reply::array(prefixes)),
    ]))
}

fn prefix_row(prefix: Bytes, keys: u64, bytes: u64) -> Reply {
    Reply::map([
        ("prefix", Reply::Bulk(prefix)),
        ("keys", int(keys)),
        ("bytes", int(bytes)),
    ])
}

/// Builds the reply to `DYNAMO.LARGEST` from the answers of the nodes.
pub(crate) fn total_largest(answers: &[(String, Reply)], count: usize, missing: Reply) -> Reply {
    let all = Vec::from_iter(answers.iter().map(|(_, answer)| answer));
    if let Some(error) = all.iter().find(|it| it.is_error()) {
        return (*error).clone();
    }
    let largest = |mut rows: Vec<Reply>| {
        rows.sort_indirect_by_key(|it| Reverse(number(it, "bytes")));
        rows.truncate(count);
        Reply::Array(rows)
    };
    // Two nodes report a key while they disagree about its coordinator.
    let keys = group(answers, "keys", |it| name(it, "key")).into_values();
    let keys = keys.filter_map(|parts| parts.first().copied().cloned());
    let prefixes = group(answers, "prefixes", |it| name(it, "prefix")).into_iter();
    let prefixes =
        prefixes.map(|(it, parts)| prefix_row(it, sum(&parts, "keys"), sum(&parts, "bytes")));
    Reply::map([
        ("sampled", int(sum(&all, "sampled"))),
        ("of", int(sum(&all, "of"))),
        ("keys", largest(keys.collect())),
        ("prefixes", largest(prefixes.collect())),
        ("missing", missing),
    ])
}

/// Groups the rows of one list in all answers.
fn group<'a, K: Ord>(
    answers: &'a [(String, Reply)],
    list: &str,
    key_of: impl Fn(&Reply) -> K,
) -> BTreeMap<K, Vec<&'a Reply>> {
    let mut groups = BTreeMap::<K, Vec<&Reply>>::new();
    for row in answers
        .iter()
        .flat_map(|(_, answer)| items(field(answer, list)))
    {
        groups.entry(key_of(row)).or_default().push(row);
    }
    groups
}

fn sum(rows: &[&Reply], name: &str) -> u64 {
    rows.iter()
        .map(|it| number(it, name))
        .fold(0, u64::saturating_add)
}

fn number(row: &Reply, name: &str) -> u64 {
    parts::int(field(row, name)).map_or(0, i64::unsigned_abs)
}

fn name(row: &Reply, name: &str) -> Bytes {
    match field(row, name) {
        Reply::Bulk(bytes) => bytes.clone(),
        _ => Bytes::new(),
    }
}
