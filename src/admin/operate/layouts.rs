//! Handles an operator's requests to show or change the cluster layout: see [`redynamo_commands::dynamo::layout`].
//!
//! Partition sizes are estimated from this node's data, assuming that all partitions are equally large.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::removal_loss::{RemovalLoss, removal_loss};
use super::{find_member, int, millis, name_of, names, node_or_nil};
use crate::counts::{count_of_copies, count_of_nodes};
use redynamo_base::id::{Db, NodeId, Partition};
use redynamo_cluster::{ClusterView, LayoutEditTarget, Member, Membership};
use redynamo_commands::core::errors::DB_OUT_OF_RANGE;
use redynamo_commands::dynamo::layout::{LayoutEdit, OfLayout};
use redynamo_node::{LayoutError, LayoutRequest, Node};
use redynamo_replication::routing::availability::FaultTolerance;
use redynamo_resp::Reply;
use redynamo_ring::Layout;

pub(crate) fn answer_of_layout(node: &Node, asked: &OfLayout) -> Result<Reply, String> {
    let error = |why: LayoutError| format!("ERR {why}");

    match asked {
        OfLayout::Show => Ok(layout(node)),
        OfLayout::Plan(change) => plan(node, change.as_ref()),
        OfLayout::Transfers => Ok(transfers(node)),
        OfLayout::Change(change, commits) => {
            let before = node.executor.view().load_full();
            let done = node
                .layout
                .stage_edit(&resolve_names(node, change)?, *commits);
            if let Some(RemovalLoss { at_risk, lost, .. }) =
                removal_loss(node, &before, &node.membership())
                && at_risk > 0
            {
                tracing::warn!(
                    "Acknowledged writes of {at_risk} partitions may be lost with the removed nodes; {lost} have no other copy"
                );
            }
            done.map(|()| Reply::ok()).map_err(error)
        }
        OfLayout::Commit => node.layout.commit(&[]).map(|()| Reply::ok()).map_err(error),
        OfLayout::Revert => node.layout.revert().map(|()| Reply::ok()).map_err(error),
    }
}

/// Resolves the node names of a layout edit to ids.
fn resolve_names(node: &Node, change: &LayoutEdit) -> Result<LayoutRequest, String> {
    let members = node.membership();
    let id = |called: &String| find_member(members.current_members(), called);
    Ok(match change {
        LayoutEdit::Join { node, weight, zone } => LayoutRequest::Join {
            node: id(node)?,
            weight: *weight,
            zone: zone.clone(),
        },
        LayoutEdit::Zone { node, zone } => LayoutRequest::Zone {
            node: id(node)?,
            zone: zone.clone(),
        },
        LayoutEdit::Leave(node) => LayoutRequest::Leave(id(node)?),
        LayoutEdit::Remove(nodes) => {
            LayoutRequest::RemoveAll(nodes.iter().map(id).collect::<Result<_, _>>()?)
        }
        LayoutEdit::Replace { gone, by } => LayoutRequest::Replace {
            gone: id(gone)?,
            by: id(by)?,
        },
        LayoutEdit::Replicas { replicas, db: None } => {
            LayoutRequest::Replicas(replicas.unwrap_or_default())
        }
        LayoutEdit::Replicas { db: Some(db), .. }
            if u16::from(db.0) >= node.options().databases =>
        {
            return Err(DB_OUT_OF_RANGE.into());
        }
        LayoutEdit::Replicas {
            replicas,
            db: Some(db),
        } => LayoutRequest::ReplicasOf(*db, *replicas),
    })
}

/// Returns the current layout, the change in progress and the staged changes.
fn layout(node: &Node) -> Reply {
    let members = node.membership();
    let view = node.executor.view().load_full();
    let settled = members.active_layout();
    let nodes = members.current_members().map(|member| {
        let (place, share) = (settled.member(member.id), settled.share(member.id));
        let zone = place.map_or(Reply::Nil, |place| Reply::bulk(place.zone.clone()));
        let weight = place.map_or(Reply::Nil, |place| int(place.weight.into()));
        let coordinated = view.partitions_normally_coordinated(member.id);
        Reply::map([
            ("node", node_or_nil(&view, Some(member.id))),
            ("state", Reply::bulk_static(members.state_of(member).name())),
            ("live", Reply::Bool(view.is_live(member.id))),
            ("zone", zone),
            ("weight", weight),
            ("owned", int(share.owned)),
            ("coordinated", int(coordinated as u64)),
        ])
    });
    let overrides = settled.replicas().format_overrides();
    let staged = staged_list(&members, &view, members.staged_edits());
    Reply::map([
        ("version", int(settled.version())),
        ("hash", Reply::bulk(format!("{:032x}", settled.hash()))),
        ("replicas", int(settled.replicas().default_factor().into())),
        ("database-replicas", Reply::bulk(overrides)),
        ("partitions", int(settled.partitions().count().into())),
        ("nodes", Reply::array(nodes)),
        ("staged", staged),
        ("change", change_in_progress(&members, &view)),
    ])
}

/// Describes the layout change in progress; nil if there is none.
fn change_in_progress(members: &Membership, view: &ClusterView) -> Reply {
    if members.layouts.change_in_progress().is_none() {
        return Reply::Nil;
    }
    let (next, changing) = (members.latest_layout(), members.changing_partitions().len());
    let done = changing - members.unswitched_partitions().len();
    Reply::map([
        ("version", int(next.version())),
        ("hash", Reply::bulk(format!("{:032x}", next.hash()))),
        ("partitions", int(changing as u64)),
        ("done", int(done as u64)),
        ("waits-for", names(view, members.nodes_blocking_change())),
    ])
}

/// Reports the data that a layout edit would move. If `change` is `None`, uses the running or else the staged layout change.
fn plan(node: &Node, change: Option<&LayoutEdit>) -> Result<Reply, String> {
    let view = node.executor.view().load_full();
    let (members, subjects) = match change {
        Some(change) => node
            .layout
            .preview_edit(&resolve_names(node, change)?)
            .map_err(|why| format!("ERR {why}"))?,
        None => {
            let members = node.membership();
            let staged = members.staged_edits();
            (members, staged)
        }
    };
    let next = match members.layouts.change_in_progress() {
        Some(_) if change.is_none() => members.latest_layout(),
        _ => members.plan_layout(&subjects).into(),
    };
    // When previewing the edit in `change`, count data moves from the target of any layout change in progress, since the edit
    // could start only after that one ends.
    let settled = if change.is_some() {
        members.latest_layout()
    } else {
        members.active_layout()
    };
    let moves = settled.moves(&next);
    let least = next.min_moves(&settled);
    let bytes = bytes_of(node, &settled, &next);
    let of_both = settled.members().iter().chain(next.members());
    let ids: BTreeSet<NodeId> = of_both.map(|member| member.id).collect();
    let nodes = ids.into_iter().map(|id| {
        let owned = |layout: &Layout| layout.share(id).owned;
        Reply::map([
            ("node", node_or_nil(&view, Some(id))),
            ("partitions", int(owned(&settled))),
            ("partitions-then", int(owned(&next))),
            ("bytes", int(bytes.owned(&settled, id))),
            ("bytes-then", int(bytes.owned(&next, id))),
        ])
    });
    let mut ways: BTreeMap<(Option<NodeId>, NodeId), (u64, u64)> = BTreeMap::new();
    for one in &moves {
        let (count, size) = ways.entry((one.from, one.to)).or_default();
        (*count, *size) = (*count + 1, *size + bytes.of(one.db));
    }
    let ways = ways.into_iter().map(|((from, to), (count, size))| {
        Reply::map([
            ("from", node_or_nil(&view, from)),
            ("to", node_or_nil(&view, Some(to))),
            ("partitions", int(count)),
            ("bytes", int(size)),
        ])
    });
    let [at_risk, lost, down] = match removal_loss(node, &view, &members) {
        Some(loss) => [
            int(loss.at_risk),
            int(loss.lost),
            Reply::array(loss.down.into_iter().map(Reply::bulk)),
        ],
        None => [Reply::Nil, Reply::Nil, Reply::Nil],
    };
    let bytes_moved = moves.iter().map(|one| bytes.of(one.db)).sum();
    let [now, then] = [&settled, &next].map(|it| node.executor.fault_tolerance_of(it));
    let is_weaker = then.nodes < now.nodes || now.survives_zone && !then.survives_zone;
    Ok(Reply::map([
        ("version", int(next.version())),
        ("changes", staged_list(&members, &view, subjects)),
        ("nodes", Reply::array(nodes)),
        ("moves", Reply::array(ways)),
        ("partitions-moved", int(moves.len() as u64)),
        ("least-possible", int(least)),
        ("bytes-moved", int(bytes_moved)),
        ("partitions-at-risk", at_risk),
        ("partitions-lost", lost),
        ("also-down", down),
        ("warning", sloppy_warning(node, &settled, &next)),
        ("tolerance", describe_tolerance(now)),
        ("tolerance-then", describe_tolerance(then)),
        ("tolerance-falls", Reply::Bool(is_weaker)),
    ]))
}

fn describe_tolerance(tolerance: FaultTolerance) -> Reply {
    let (copies, nodes) = (
        count_of_copies(tolerance.copies),
        count_of_nodes(tolerance.nodes),
    );
    let zone = if tolerance.survives_zone {
        " or a whole zone"
    } else {
        ""
    };
    Reply::bulk(format!("{copies} of each key, {nodes}{zone} may fail"))
}

/// Warns of the databases that are not strict and get their first stand-ins in the layout `next`; nil if there are none.
fn sloppy_warning(node: &Node, settled: &Layout, next: &Layout) -> Reply {
    let (executor, before) = (&node.executor, node.executor.dbs_with_stand_ins(settled));
    let is_weakened = |db: &Db| !before.contains(db) && !executor.quorums().is_strict(*db);
    if !executor.dbs_with_stand_ins(next).iter().any(is_weakened) {
        return Reply::Nil;
    }
    Reply::bulk(format!(
        "{}. To keep reads from missing writes then, run CONFIG SET strict-databases all",
        executor.describe_stand_ins(next)
    ))
}

/// Reports a layout change's data transfers: the progress of each new owner, and how much this node has pulled.
fn transfers(node: &Node) -> Reply {
    let members = node.membership();
    let view = node.executor.view().load_full();
    let own = node.layout.transfer_progress();
    let elapsed = node.layout.transfer_elapsed().unwrap_or_default();
    let took = elapsed.as_secs_f64().max(0.001);
    let gains = members.gained_and_copied_counts();
    let (settled, latest) = (members.active_layout(), members.latest_layout());
    let bytes = bytes_of(node, &settled, &latest);
    let moves = settled.moves(&latest);
    let mut sum = 0;
    let mut longest = Some(Duration::ZERO);
    let nodes = gains.iter().map(|(id, (due, held))| {
        let incoming = moves.iter().filter(|one| one.to == *id);
        let all: u64 = incoming.map(|one| bytes.of(one.db)).sum();
        let left = all * (due - held) as u64 / (*due).max(1) as u64;
        // The exact number of transferred bytes is known only for this node.
        let pulled = if *id == node.me {
            own.brought.bytes
        } else {
            all - left
        };
        let (rate, eta) = if held < due {
            let eta = node.layout.transfer_time_left((*due, *held));
            longest = longest.and_then(|longest| Some(longest.max(eta?)));
            (pulled as f64 / took, eta)
        } else {
            (0.0, None)
        };
        sum += rate as u64;
        Reply::map([
            ("node", node_or_nil(&view, Some(*id))),
            ("partitions", int(*due as u64)),
            ("done", int(*held as u64)),
            ("bytes-left", int(left)),
            ("bytes-per-second", int(rate as u64)),
            ("eta-ms", eta.map_or(Reply::Nil, millis)),
        ])
    });
    let nodes = Reply::array(nodes);
    let eta = longest.filter(|longest| !longest.is_zero());
    Reply::map([
        ("change", change_in_progress(&members, &view)),
        ("nodes", nodes),
        ("pulled-for", int(own.version)),
        ("pulled-partitions", int(own.partitions as u64)),
        ("pulled-rows", int(own.brought.rows)),
        ("pulled-bytes", int(own.brought.bytes)),
        ("bytes-per-second", int(sum)),
        ("eta-ms", eta.map_or(Reply::Nil, millis)),
    ])
}

/// Estimates the bytes per partition of each database, to predict how much data a layout change moves. This node's disk usage is
/// divided among databases by key count, and evenly among partitions.
fn bytes_of(node: &Node, settled: &Layout, next: &Layout) -> Bytes {
    let kinds: Vec<_> = settled.replication_classes(next).collect();
    let kind_of = |db: Db| Some(db).filter(|db| kinds.contains(&Some(*db)));
    let mut held: BTreeMap<Option<Db>, (BTreeSet<Partition>, u64)> = BTreeMap::new();
    for region in node.replica().regions() {
        let (partitions, keys) = held.entry(kind_of(region.db)).or_default();
        partitions.insert(region.partition);
        *keys += node.replica().key_counts(region).keys;
    }
    let all = held.values().map(|(_, keys)| keys).sum::<u64>();
    let stored = node.replica().store().usage().disk_bytes;
    let each = |partitions: &BTreeSet<Partition>, keys: u64| {
        (u128::from(stored) * u128::from(keys) / u128::from(all.max(1))) as u64
            / partitions.len().max(1) as u64
    };
    Bytes(
        held.iter()
            .map(|(db, (partitions, keys))| (*db, each(partitions, *keys)))
            .collect(),
    )
}

/// The estimated bytes per partition, for each group of databases that have the same owners.
struct Bytes(BTreeMap<Option<Db>, u64>);

impl Bytes {
    fn of(&self, db: Option<Db>) -> u64 {
        self.0.get(&db).copied().unwrap_or(0)
    }

    /// Returns the estimated bytes that `node` owns in `layout`.
    fn owned(&self, layout: &Layout, node: NodeId) -> u64 {
        self.0
            .iter()
            .map(|(db, bytes)| layout.owned_partition_count(node, *db) * bytes)
            .sum()
    }
}

fn staged_list(members: &Membership, view: &ClusterView, subjects: Vec<LayoutEditTarget>) -> Reply {
    Reply::array(subjects.into_iter().map(|it| staged(members, view, it)))
}

/// Formats a staged layout change as the command arguments that stage it.
fn staged(members: &Membership, view: &ClusterView, subject: LayoutEditTarget) -> Reply {
    let id = match subject {
        LayoutEditTarget::Member(id) => id,
        LayoutEditTarget::Replicas => {
            return Reply::bulk(format!("REPLICAS {}", members.staged_replication_factor()));
        }
        LayoutEditTarget::ReplicasOf(Db(db)) => {
            let own = members
                .staged_db_replication_factor(Db(db))
                .map_or("-".into(), |replicas| replicas.to_string());
            return Reply::bulk(format!("REPLICAS {own} DB {db}"));
        }
    };
    let name = name_of(view, id);
    if !members
        .members
        .get(&id)
        .is_some_and(Member::is_current_member)
    {
        return Reply::bulk(format!("REMOVE {name}"));
    }
    Reply::bulk(match members.staged_placement(id) {
        Some(place) if members.latest_placement(id).is_none() => {
            format!("JOIN {name} WEIGHT {}", place.weight)
        }
        Some(place) => format!("JOIN {name} WEIGHT {} ZONE {}", place.weight, place.zone),
        None => format!("LEAVE {name}"),
    })
}
