//! ACL categories, derived from each command's family and flags.

use crate::core::spec::{Flags, Group, Spec};

/// All categories, in Redis' order.
pub(crate) const CATEGORIES: [&str; 25] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    "json",
    "bloom",
    "search",
    "dynamo",
];

/// Returns a command's categories in the order of [`CATEGORIES`]: the declared ones (by default its family's), plus those implied
/// by its flags.
pub(crate) fn categories(spec: &Spec) -> Vec<&'static str> {
    let family: &[&str] = match spec.group {
        Group::String => &["string"],
        Group::Hash => &["hash"],
        Group::Set => &["set"],
        Group::List => &["list"],
        Group::SortedSet => &["sortedset"],
        Group::Geo => &["geo"],
        Group::Json => &["json"],
        Group::Bloom => &["bloom"],
        Group::Search => &["search"],
        Group::Stream => &["stream"],
        Group::Bitmap => &["bitmap"],
        Group::Hyperloglog => &["hyperloglog"],
        Group::Generic => &["keyspace"],
        Group::Connection => &["connection"],
        Group::Dynamo => &["dynamo"],
        Group::Transactions => &["transaction"],
        Group::Scripting => &["scripting"],
        Group::PubSub | Group::Server | Group::Cluster => &[],
    };
    let declared = spec.categories.unwrap_or(family);
    let (fast, is_script) = (spec.flags.has(Flags::FAST), spec.group == Group::Scripting);
    let implied = |category: &str| match category {
        // As in Redis, these are declared: `+@write` does not let a user create an index.
        "read" | "write" if spec.group == Group::Search => false,
        "write" => spec.flags.has(Flags::WRITE),
        "read" => spec.flags.has(Flags::READONLY) && !is_script,
        "admin" | "dangerous" => spec.flags.has(Flags::ADMIN),
        "pubsub" => spec.flags.has(Flags::PUBSUB),
        "blocking" => spec.flags.has(Flags::BLOCKING),
        "fast" => fast,
        "slow" => !fast,
        _ => false,
    };
    CATEGORIES
        .into_iter()
        .filter(|category| declared.contains(category) || implied(category))
        .collect()
}
