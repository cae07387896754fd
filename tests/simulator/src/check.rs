//! Checks that run after all faults have healed: replicas are identical, in-memory state matches the disk, and the causal
//! invariants hold.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::clients::ask;
use super::world::{Crash, World};
use redynamo_base::codec::Reader;
use redynamo_base::id::{Db, NodeId, Partition, Region, Term};
use redynamo_base::kind::RowRole;
use redynamo_causality::expiry::key_level_deadline;
use redynamo_causality::{Cell, Clock};
use redynamo_model::ReadText;
use redynamo_model::RowKey;
use redynamo_model::key_reader::earliest_deadline;
use redynamo_node::Node;
use redynamo_replica::load_paged_values;
use redynamo_replica::{KeyCounts, Replica};
use redynamo_resp::Reply;
use redynamo_storage::Space;

/// Everything that two owners of a region must agree on.
#[derive(Debug, PartialEq, Eq)]
struct Held {
    rows: BTreeMap<Bytes, Bytes>,
    root: u128,
    clock: u64,
    keys: u64,
    expiring: u64,
    tombstones: u64,
    siblings: u64,
}

/// A region and its owners' nodes.
type Owned = (Region, Vec<Arc<Node>>);

/// Returns every region with its owners.
fn regions(world: &World) -> Result<Vec<Owned>, String> {
    let nodes: BTreeMap<NodeId, Arc<Node>> = (0..world.len())
        .filter_map(|at| world.node(at))
        .map(|(node, _)| (node.me, node))
        .collect();
    let view = nodes
        .values()
        .next()
        .ok_or("no node is up")?
        .executor
        .view()
        .load_full();
    let mut all = Vec::new();
    for partition in view.ring.partitions().iter() {
        for region in (0..world.config.options.databases).map(|db| Region {
            db: Db(db as u8),
            partition,
        }) {
            let owners = view
                .ring
                .owners_of(region)
                .iter()
                .filter_map(|id| nodes.get(id).cloned());
            all.push((region, owners.collect()));
        }
    }
    Ok(all)
}

/// Checks that all owners of each region hold identical state.
pub fn converged(world: &World) -> Result<(), String> {
    for (region, owners) in regions(world)? {
        let mut held = Vec::new();
        for owner in &owners {
            held.push((owner.me, held_by(owner.replica(), region)?));
        }
        if let Some(pair) = held.windows(2).find(|pair| pair[0].1 != pair[1].1) {
            return Err(format!("{region} differs: {:?} and {:?}", pair[0], pair[1]));
        }
    }
    Ok(())
}

/// Checks that two sites, each of which has converged, hold the same versions and count the same keys.
pub fn sites_are_equal(one: &World, other: &World) -> Result<(), String> {
    for ((region, here), (_, there)) in regions(one)?.into_iter().zip(regions(other)?) {
        let held = |owners: &[Arc<Node>]| {
            let held = held_by(owners.first().ok_or("no owner")?.replica(), region)?;
            Ok::<_, String>((
                held.rows,
                [held.keys, held.expiring, held.tombstones, held.siblings],
            ))
        };
        let (here, there) = (held(&here)?, held(&there)?);
        let mut rows = here.0.keys().chain(there.0.keys());
        if let Some(row) = rows.find(|it| here.0.get(*it) != there.0.get(*it)) {
            let [here, there] = [&here.0, &there.0]
                .map(|rows| Cell::read(&mut Reader::new(rows.get(row)?.clone())).ok());
            return Err(format!(
                "SitesDiffer in {row:?} of {region}: {here:?} and {there:?}"
            ));
        }
        if here.1 != there.1 {
            return Err(format!(
                "SitesDiffer in the counts of {region}: {:?} and {:?}",
                here.1, there.1
            ));
        }
    }
    Ok(())
}

/// Returns how many rows of keys that begin with `prefix` are stored in a database, including tombstones.
pub fn rows_with_prefix(world: &World, db: Db, prefix: &[u8]) -> Result<usize, String> {
    let mut count = 0;
    for (region, owners) in regions(world)?.into_iter().filter(|it| it.0.db == db) {
        let rows = rows_of(owners.first().ok_or("no owner")?.replica(), region)?.into_keys();
        count += rows
            .filter(|row| RowKey::decode(row.clone()).is_ok_and(|it| it.key.starts_with(prefix)))
            .count();
    }
    Ok(count)
}

/// Returns a hash of each region's clock, which changes with any write.
pub fn clocks(world: &World) -> Result<Vec<u64>, String> {
    let clock = |(region, owners): Owned| {
        Ok(held_by(owners.first().ok_or("no owner")?.replica(), region)?.clock)
    };
    regions(world)?.into_iter().map(clock).collect()
}

/// Checks that no node still holds a hint, or a row or clock of a region that it does not own.
pub fn given_back(world: &World) -> Result<(), String> {
    for (node, _) in (0..world.len()).filter_map(|at| world.node(at)) {
        let me = node.me;
        let replica = node.replica();
        let view = node.executor.view().load_full();
        let stored = |space| {
            replica
                .store()
                .range(space, &[], &[], usize::MAX)
                .map_err(|error| error.to_string())
        };
        let hints = stored(Space::Hints)?.len();
        if hints > 0 || replica.hints().stats().values().any(|kept| kept.count > 0) {
            return Err(format!(
                "{me} still keeps {hints} hints: {:?}",
                replica.hints().stats()
            ));
        }
        if let Some(region) = replica
            .reclaimer()
            .unowned_regions(|region| view.owns_region(region))
            .first()
        {
            return Err(format!("{me} still stands in for the owners of {region}"));
        }
        let region_of = |row: &Bytes| {
            let partition = world.config.partitions.of_token(RowKey::token_of(row)?);
            Some(Region {
                db: Db(*row.first()?),
                partition,
            })
        };
        let strange = |row: &Bytes| region_of(row).is_none_or(|region| !view.owns_region(region));
        if let Some((row, _)) = stored(Space::Data)?
            .into_iter()
            .find(|(row, _)| strange(row))
        {
            return Err(format!("{me} has row {row:?}, which it does not own"));
        }
    }
    Ok(())
}

/// Checks that a term has changed hands for each change of coordinator that a node has reported. Call it when the node ends.
pub(crate) fn reported_moves_happened(world: &World, node: &Node) {
    // The oracle learns of terms when they are written.
    let committer = node.replica().committer();
    if committer.has_failed() || committer.committed() < committer.last_submitted() {
        return;
    }
    let (changes, mut oracle) = (node.members.roles.changes(), world.oracle.lock());
    for change in &changes {
        let reports = changes
            .iter()
            .filter(|it| (it.from, it.to) == (change.from, change.to));
        let (reports, terms) = (reports.count(), oracle.successions(change.from, change.to));
        if reports > terms {
            let (me, text) = (node.me, &change.text);
            return oracle.violate(format!(
                "{me} has {reports} moves {text}, for {terms} terms"
            ));
        }
    }
}

/// Checks that all nodes agree on each partition's coordinator, and that the coordinator has been granted a term for the
/// partition.
pub(crate) fn agree(world: &World) -> Result<(), String> {
    let nodes: Vec<Arc<Node>> = (0..world.len())
        .filter_map(|at| world.node(at))
        .map(|(node, _)| node)
        .collect();
    for partition in world.config.partitions.iter() {
        let coordinators: BTreeSet<Option<NodeId>> = nodes
            .iter()
            .map(|node| node.executor.view().load().coordinator(partition))
            .collect();
        if coordinators.len() != 1 {
            return Err(format!(
                "several coordinate {partition:?}: {coordinators:?}"
            ));
        }
        if let Some(node) = nodes
            .iter()
            .find(|node| coordinators.contains(&Some(node.me)))
            .filter(|_| nodes.len() > 1)
            && !node.executor.terms().is_authoritative(partition)
        {
            return Err(format!(
                "{} coordinates {partition:?} and has not settled in it",
                node.me
            ));
        }
        // Skip a partition for which no term was ever claimed. Until the first claim, the cluster's founding node coordinates
        // without a term.
        if nodes
            .iter()
            .all(|node| node.replica().terms().latest(partition) == Term::NONE)
        {
            continue;
        }
        let settled = nodes
            .iter()
            .filter(|node| coordinators.contains(&Some(node.me)));
        let foreign = |node: &&Arc<Node>| {
            node.executor.terms().is_authoritative(partition)
                && node.replica().terms().latest(partition).node != node.me
        };
        if let Some(node) = settled.filter(|_| nodes.len() > 1).find(foreign) {
            let term = node.replica().terms().latest(partition);
            return Err(format!(
                "{} is settled in {partition:?} in another's term {term:?}",
                node.me
            ));
        }
    }
    Ok(())
}

/// Checks that, without injected clock skew, measured clock offsets stay within the drift regardless of message delays.
pub(crate) fn clocks_are_judged_right(world: &World) -> Result<(), String> {
    // Each clock drifts by up to 0.1% of the elapsed time, so two clocks may differ by twice that.
    let drifted = 2 * world.net.now_ms().div_ceil(1_000);
    for (node, _) in (0..world.len())
        .filter_map(|at| world.node(at))
        .filter(|_| world.config.faults.skew_ms == 0)
    {
        for (peer, opinion) in node.liveness.peer_diagnoses() {
            if let Some(ahead_ms) = opinion.ahead_ms.filter(|ms| ms.unsigned_abs() > drifted) {
                return Err(format!(
                    "{} takes the clock of {peer} to be off by {ahead_ms} ms",
                    node.me
                ));
            }
        }
    }
    Ok(())
}

/// Checks that each owner's region clock covers every version in its stored rows.
pub fn sound(world: &World) -> Result<(), String> {
    for (region, owners) in regions(world)? {
        for owner in owners {
            every_dot_is_in_the_clock(owner.replica(), region)
                .and_then(|()| only_late_writes_outlive(owner.replica(), region))
                .map_err(|why| format!("{}: {why}", owner.me))?;
        }
    }
    Ok(())
}

/// Stops every node and checks that its disk reopens to the same state. Nothing runs afterwards.
pub(crate) fn survives_a_restart(world: &World) -> Result<(), String> {
    let regions = regions(world)?;
    for at in world.members() {
        let Some((node, _)) = world.node(at) else {
            continue;
        };
        let owned = regions
            .iter()
            .filter(|(_, owners)| owners.iter().any(|owner| owner.me == node.me));
        let owned: Vec<Region> = owned.map(|(region, _)| *region).collect();
        // Background work, such as the collection of a tombstone, may be in the tree and the counts but not yet in the store.
        node.replica().committer().commit_pending();
        let mut before = Vec::new();
        for region in &owned {
            before.push(held_by(node.replica(), *region)?);
        }
        world.crash(at, Crash::Kill);
        let again = world.open_again(at)?;
        for (region, before) in owned.iter().zip(before) {
            let after = held_by(&again, *region)?;
            if before != after {
                return Err(format!(
                    "{region} of {} was {before:?} and opens as {after:?}",
                    node.me
                ));
            }
        }
    }
    Ok(())
}

/// Returns whether any stored data has expired or expires within `time`, by its owner's clock.
pub fn ends_within(world: &World, time: Duration) -> Result<bool, String> {
    let ends = |region: Region, owner: &Node| {
        let until = owner.executor.env().now_ms() + time.as_millis() as u64;
        (1..=until).contains(&owner.replica().key_counts(region).next_deadline)
    };
    Ok(regions(world)?
        .iter()
        .any(|(region, owners)| owners.iter().any(|owner| ends(*region, owner))))
}

/// Describes each owner's first deadline within a minute, and its keys, for the message of a failure.
pub fn first_deadlines(world: &World) -> Result<String, String> {
    let mut text = String::new();
    for (region, owners) in regions(world)? {
        for owner in owners {
            let (replica, now) = (owner.replica(), owner.executor.env().now_ms());
            let first = replica.key_counts(region).next_deadline;
            if (1..=now + 60_000).contains(&first) {
                text += &format!(
                    "\n{region} on {}: {first} at {now}",
                    owner.executor.view().load().me
                );
                let describe = |key: &[u8], head: &Cell| {
                    if earliest_deadline(head, 0) == Some(first) {
                        text += &format!(", {}: {head:?}", key.escape_ascii());
                    }
                };
                let read = replica.reader().for_each_head_row(region, describe);
                read.map_err(|fault| fault.to_string())?;
            }
        }
    }
    Ok(text)
}

/// Checks that `SCAN` and `DBSIZE` on every node match the number of stored keys.
pub(crate) async fn listed(world: &World) -> Result<(), String> {
    for db in (0..world.config.options.databases).map(|db| Db(db as u8)) {
        let there: u64 = regions(world)?
            .iter()
            .filter(|(region, _)| region.db == db)
            .filter_map(|(region, owners)| Some(owners.first()?.replica().key_counts(*region).keys))
            .sum();
        for at in world.members() {
            let counted = ask(world, at, db, &[b"DBSIZE"]).await.reply;
            let listed = list(world, at, db).await?;
            if counted != Reply::Int(there as i64) || listed.len() as u64 != there {
                let what = format!(
                    "{there} keys of {db:?} are there, node {at} counts {counted:?}, lists {}",
                    listed.len()
                );
                return Err(format!(
                    "{what}; not listed: {:?}",
                    not_listed(world, db, &listed)?
                ));
            }
        }
    }
    Ok(())
}

/// Returns the rows stored at each region's first owner whose keys are missing from `listed`.
fn not_listed(
    world: &World,
    db: Db,
    listed: &BTreeSet<Bytes>,
) -> Result<Vec<(Bytes, Arc<Cell>)>, String> {
    let mut missing = Vec::new();
    for (region, owners) in regions(world)?
        .into_iter()
        .filter(|(region, _)| region.db == db)
    {
        let Some(owner) = owners.first() else {
            continue;
        };
        for row in rows_of(owner.replica(), region)?.into_keys() {
            let key = RowKey::decode(row.clone())
                .map_err(|error| error.to_string())?
                .key;
            if !listed.contains(&key) {
                missing.push((
                    key,
                    owner
                        .replica()
                        .reader()
                        .read_cell(region, &row)
                        .map_err(|fault| fault.to_string())?,
                ));
            }
        }
    }
    Ok(missing)
}

/// Lists all keys with `SCAN`.
async fn list(world: &World, at: usize, db: Db) -> Result<BTreeSet<Bytes>, String> {
    let mut cursor = Bytes::from_static(b"0");
    let mut found = BTreeSet::new();
    loop {
        let received = ask(world, at, db, &[b"SCAN", &cursor, b"COUNT", b"7"])
            .await
            .reply;
        let Reply::Array(parts) = &received else {
            return Err(format!("node {at} does not scan: {received:?}"));
        };
        let [Reply::Bulk(next), Reply::Array(keys)] = &parts[..] else {
            return Err(format!("a scan: {received:?}"));
        };
        found.extend(keys.iter().filter_map(|key| {
            if let Reply::Bulk(key) = key {
                Some(key.clone())
            } else {
                None
            }
        }));
        if next == "0" {
            return Ok(found);
        }
        cursor = next.clone();
    }
}

/// Returns the versions of a key at its first owner.
pub(crate) fn cell_of(world: &World, db: Db, key: &[u8]) -> Result<Arc<Cell>, String> {
    let partition = world.config.partitions.of_key(key);
    let region = Region { db, partition };
    let found = regions(world)?
        .into_iter()
        .find(|(at, _)| *at == region)
        .and_then(|(_, owners)| owners.first().cloned());
    let owner = found.ok_or("a region without an owner")?;
    let loaded = owner.replica().with_region_view(region, 0, |view| {
        let cell = view.cell(key)?;
        view.load_large_values(cell)
    });
    loaded.map_err(|fault| fault.to_string())
}

fn held_by(replica: &Replica, region: Region) -> Result<Held, String> {
    let KeyCounts {
        keys,
        expiring,
        tombstones,
        siblings,
        ..
    } = replica.key_counts(region);
    let digests = replica
        .anti_entropy()
        .region_digests(u16::from(region.db.0) + 1, region.partition);
    let (root, clock) = digests
        .iter()
        .find(|(at, ..)| *at == region)
        .map_or((0, empty_clock()), |(_, root, clock)| (*root, *clock));
    Ok(Held {
        rows: rows_of(replica, region)?,
        root,
        clock,
        keys,
        expiring,
        tombstones,
        siblings,
    })
}

/// Returns the hash of an empty clock, as used in digests.
fn empty_clock() -> u64 {
    let mut clock = Vec::new();
    Clock::new().put(&mut clock);
    xxh3_64(&clock)
}

fn rows_of(replica: &Replica, region: Region) -> Result<BTreeMap<Bytes, Bytes>, String> {
    let Region {
        db,
        partition: Partition(at),
    } = region;
    let tokens = replica
        .partitions()
        .tokens(Partition(at))
        .ok_or("no such partition")?;
    let from = RowKey::token_lower_bound(db, tokens.start().raw());
    let to = RowKey::token_lower_bound(db, tokens.end().raw() + 1);
    let rows = replica
        .store()
        .range(Space::Data, &from, &to, usize::MAX)
        .map_err(|error| error.to_string())?;
    let index = |row: &Bytes| {
        RowKey::tag_and_element(row).is_some_and(|(tag, _)| tag.role() == RowRole::Index)
    };
    let rows = rows
        .into_iter()
        .filter(|(row, _)| !index(row))
        .map(|(row, raw)| Ok((row, replicated_part(replica, raw)?)));
    let rows: Result<BTreeMap<Bytes, Bytes>, String> = rows.collect();
    Ok(rows?
        .into_iter()
        .filter(|(_, raw)| !raw.is_empty())
        .collect())
}

/// Re-encodes a stored row without its replica-local metadata. The result is empty if the row has no versions.
fn replicated_part(replica: &Replica, raw: Bytes) -> Result<Bytes, String> {
    let mut cell = Cell::read_stored(&mut Reader::new(raw)).map_err(|error| error.to_string())?;
    load_paged_values(&**replica.store(), &mut cell).map_err(|fault| fault.to_string())?;
    let mut out = Vec::new();
    if !cell.is_empty() {
        cell.put(&mut out);
    }
    Ok(out.into())
}

fn every_dot_is_in_the_clock(replica: &Replica, region: Region) -> Result<(), String> {
    for (row, raw) in rows_of(replica, region)? {
        let cell = Cell::read(&mut Reader::new(raw)).map_err(|error| error.to_string())?;
        if let Some(dot) = cell.dots().find(|dot| !replica.has_seen_dot(region, *dot)) {
            return Err(format!(
                "{dot} is in row {row:?} of {region} and not in the clock"
            ));
        }
    }
    Ok(())
}

/// A key whose summary claims a write after its deadline is listed and not deleted, so some row must have such a write.
fn only_late_writes_outlive(replica: &Replica, region: Region) -> Result<(), String> {
    let rows = rows_of(replica, region)?;
    let decode = |raw| Cell::read_stored(&mut Reader::new(raw)).unwrap_or_default();
    for row in rows.keys().filter(|row| RowKey::is_head(row)) {
        let stored = replica.store().get(Space::Data, row);
        let head = decode(stored.map_err(|it| it.to_string())?.unwrap_or_default());
        let cutoff = key_level_deadline(head.versions()).expiry_cutoff_ms(head.versions());
        let is_late = |ms: u64| cutoff.is_some_and(|cutoff| ms > cutoff);
        let has_late =
            |raw: &Bytes| (decode(raw.clone()).versions().iter()).any(|it| is_late(it.stamp.ms()));
        let mut parts = head.summary().into_iter().flat_map(|it| &it.parts);
        let of_key = rows.range(row.clone()..RowKey::key_upper_bound(row));
        if parts.any(|it| is_late(it.latest)) && !of_key.skip(1).any(|it| has_late(it.1)) {
            return Err(format!(
                "{row:?} of {region} outlives its deadline: {head:?}"
            ));
        }
    }
    Ok(())
}
