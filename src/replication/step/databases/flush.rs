//! `FLUSHDB` and `FLUSHALL` as one step, for which each coordinator locks all its keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use crate::shared::write_error::WriteError;
use crate::step::entry::{KEYS_LOCKED_ERROR, NO_TAKEOVER_ERROR};
use crate::step::two_phase::TwoPhase;
use crate::step::two_phase::runner::{CrossNodeStepError, LockDeadline, TwoPhaseCommit};
use crate::{CommandResult, Replicator, Task};
use redynamo_base::id::{NodeId, Region};
use redynamo_base::timeouts::replication::{LOCK_ALL, STALLED_OWNERS};
use redynamo_causality::Dot;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::session::Quorum;
use redynamo_model::Delta;
use redynamo_model::intent::IntentPart;
use redynamo_peer::Action;

/// Deletes all keys in those `regions` that use the atomic step protocol, and leaves only the other regions in the list. Returns
/// the dots of the range tombstones. `client_task` is the command, if it came from a client of this node.
pub(crate) async fn flush_regions_atomically(
    two_phase: &Arc<TwoPhase>,
    regions: &mut Vec<Region>,
    client_task: Option<&Task>,
) -> Result<Vec<(Region, Dot)>, Box<CommandResult>> {
    let _member = two_phase.cluster_membership_guard();
    let mut deadline =
        LockDeadline::new(Instant::now() + LOCK_ALL.of(two_phase.core.timeout), false);
    // An overloaded owner may briefly be marked as down. If that aborts the first attempt to flush, later attempts wait until
    // this time for it to return.
    let mut patient_until = None;
    loop {
        let (fenced, unfenced): (Vec<Region>, Vec<Region>) = {
            let view = two_phase.core.view.load();
            regions
                .iter()
                .partition(|it| can_flush_atomically(&two_phase.core, &view, **it))
        };
        if fenced.is_empty() {
            return Ok(Vec::new());
        }
        let why = match try_flush_regions(two_phase, fenced, &mut deadline, patient_until).await {
            Ok(dots) => {
                *regions = unfenced;
                return Ok(dots);
            }
            Err(CrossNodeStepError::With(finished)) => return Err(finished),
            Err(CrossNodeStepError::Contended) => KEYS_LOCKED_ERROR,
            Err(CrossNodeStepError::Aborted)
                if client_task.is_some_and(|it| !it.allows_retry(false)) =>
            {
                return Err(Box::new(CommandResult::client_disconnected()));
            }
            Err(CrossNodeStepError::Aborted) => NO_TAKEOVER_ERROR,
        };
        patient_until.get_or_insert(Instant::now() + STALLED_OWNERS.of(two_phase.core.timeout));
        if !deadline.count_failure_and_may_retry(&two_phase.core) {
            return Err(Box::new(CommandResult::too_few_replicas(why)));
        }
        two_phase
            .consensus
            .terms
            .back_off_before_next_claim(4)
            .await;
    }
}

/// Returns whether the region can be flushed atomically in a step: W is a majority, and no stand-ins are needed.
fn can_flush_atomically(core: &Replicator, view: &ClusterView, region: Region) -> bool {
    let owners = view.ring.owner_count(region);
    let need = core.quorums.default_write_quorum(region.db, owners);
    !view.is_sole_member_and_owner()
        && view.is_member(view.me)
        && need.replicas > owners / 2
        && (need.strict || !view.has_stand_ins(region) || view.has_live_or_relayed_majority(region))
}

/// Locks all keys at the coordinators of these regions, and records in `runner` which regions have ever been written.
pub(crate) async fn lock_all_keys_in_regions(
    core: &Replicator,
    runner: &mut TwoPhaseCommit<'_>,
    regions: Vec<Region>,
    deadline: &mut LockDeadline,
    await_owners_until: Option<Instant>,
) -> Result<(), CrossNodeStepError> {
    let mut by_node = BTreeMap::<NodeId, Vec<Region>>::new();
    for region in regions {
        let view = core.view.load();
        let node = match view.coordinator(region.partition) {
            Some(node) if view.has_live_or_relayed_majority(region) => node,
            _ if core.has_view_changed_recently() || Some(Instant::now()) < await_owners_until => {
                return Err(CrossNodeStepError::Aborted);
            }
            _ => {
                let refused = CommandResult::too_few_replicas(WriteError::NoMajority);
                return Err(CrossNodeStepError::from_result(refused));
            }
        };
        runner.add_participant_if_new(node);
        runner.coordinators.insert(region, node);
        by_node.entry(node).or_default().push(region);
    }
    let actions = |action: fn(Vec<Region>) -> Action| {
        by_node
            .iter()
            .map(|(node, regions)| (*node, action(regions.clone())))
            .collect()
    };
    // Finish all takeovers first, so that no node holds its locks while it waits for another's takeover.
    let takeovers = actions(|regions| Action::TakeOver { regions });
    runner.send_actions(takeovers).await?;
    let locks = actions(|regions| Action::LockAll { regions });
    runner.await_locks(locks, deadline).await
}

async fn try_flush_regions(
    two_phase: &Arc<TwoPhase>,
    regions: Vec<Region>,
    deadline: &mut LockDeadline,
    await_owners_until: Option<Instant>,
) -> Result<Vec<(Region, Dot)>, CrossNodeStepError> {
    let mut runner = TwoPhaseCommit::new(two_phase, Quorum::PLAIN);
    lock_all_keys_in_regions(
        &two_phase.core,
        &mut runner,
        regions,
        deadline,
        await_owners_until,
    )
    .await?;
    two_phase.core.site.check_writable()?;
    let counts = runner.rows.regions.keys().map(|at| (*at, 1)).collect();
    runner
        .reserve_dots_and_check_unchanged(&counts, |_| false)
        .await?;
    let mut deltas = Vec::new();
    for (region, (term, dots)) in std::mem::take(&mut runner.rows.regions) {
        let dot = Dot::new(dots.last.actor, dots.last.counter + 1);
        let delta = Delta {
            clear: Some(dots.clock),
            first: Some(dot),
            ..Delta::new(region)
        };
        deltas.push((IntentPart { region, term, dot }, delta));
    }
    let mut packed = runner.group_deltas_into_intents(deltas, BTreeMap::new(), false)?;
    runner.prepare(&mut packed).await?;
    runner.commit(&packed, &[], false).await?;
    Ok(packed.dots)
}
