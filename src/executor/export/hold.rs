//! A coordinator's side of a [cut](super::cut): it pauses its steps, and vouches that its regions hold all that have committed.
//!
//! The pause alone does not show that. A step that a failed predecessor left undecided may be applied at another coordinator and not
//! yet here, and a successor may be committing steps while this node believes that it holds them up.

use std::sync::Arc;

use tokio::time::{Duration, Instant, timeout_at};

use super::ExportError;
use crate::Executor;
use redynamo_base::id::{Db, Partition, Region, Term};
use redynamo_cluster::ClusterView;
use redynamo_replication::Replicator;
use redynamo_replication::repair::sync::CatchUpError;
use redynamo_replication::shared::gate::WritePauseGuard;
use redynamo_replication::shared::quorum::min_overlapping_owners;
use redynamo_replication::step::consensus::{cuts, takeover};
use redynamo_replication::step::locks::KeyLockGuard;
use redynamo_replication::step::rounds::lock_requests;

/// Pauses this node's commands while it exists.
pub(super) struct CommandPause {
    closed: WritePauseGuard,
    _guard: Option<KeyLockGuard>,
    /// The terms under which this node had applied all committed steps when the pause began.
    terms: Vec<(Region, Term)>,
}

impl CommandPause {
    /// Takes the regions over and catches up, so that the pause need not wait for that.
    pub(super) async fn take_over_and_catch_up(
        executor: &Arc<Executor>,
        regions: &[Region],
    ) -> Result<(), ExportError> {
        check_owner_quorums_up(executor, regions)?;
        if !takeover::await_earlier_steps_applied(executor.step_engine().consensus(), regions).await
        {
            return Err(CatchUpError::TooMuch.into());
        }
        Ok(executor.anti_entropy_puller().catch_up(regions).await?)
    }

    /// Holds new commits back, and waits for those that have begun. `id` names the pause at all coordinators.
    pub(super) async fn of_commits(
        executor: &Arc<Executor>,
        regions: &[Region],
        (id, deadline): (u64, Instant),
    ) -> Result<CommandPause, ExportError> {
        // A single node runs a write again if it ends while the gate is closed, which a long one should be spared.
        let free = timeout_at(deadline, executor.await_regions_free(regions));
        free.await.map_err(|_| ExportError::Slow)?;
        let closed = executor.write_gate().close(id);
        let quiet = async {
            cuts::await_steps_before_cut(executor.step_engine().consensus(), &closed).await;
            executor.await_regions_free(regions).await;
        };
        (timeout_at(deadline, quiet).await).map_err(|_| ExportError::Slow)?;
        CommandPause::new(executor, regions, closed, None)
    }

    /// Waits for all running steps, and lets no new one begin. Nodes of 0.4.0 pause in this way, and would wait in vain for a step
    /// whose commit this node holds back.
    pub(super) async fn of_all_steps(
        executor: &Arc<Executor>,
        regions: &[Region],
        (id, deadline): (u64, Instant),
    ) -> Result<CommandPause, ExportError> {
        let locked =
            lock_requests::lock_everything_first(executor.step_engine().rounds(), deadline);
        let guard = locked.await.ok_or(ExportError::Slow)?;
        CommandPause::new(
            executor,
            regions,
            executor.write_gate().close(id),
            Some(guard),
        )
    }

    fn new(
        executor: &Executor,
        regions: &[Region],
        closed: WritePauseGuard,
        guard: Option<KeyLockGuard>,
    ) -> Result<CommandPause, ExportError> {
        let terms =
            takeover::terms_if_all_steps_applied(executor.step_engine().consensus(), regions);
        Ok(CommandPause {
            closed,
            _guard: guard,
            terms: terms.ok_or(ExportError::Unsettled)?,
        })
    }

    pub(super) fn duration(&self) -> Duration {
        self.closed.closed_at.elapsed()
    }

    /// Resumes commands. Fails unless this node has remained the coordinator of its regions throughout.
    pub(super) async fn release(mut self, executor: &Arc<Executor>) -> Result<(), ExportError> {
        let terms = std::mem::take(&mut self.terms);
        drop(self);
        let is_confirmed =
            takeover::confirm_terms_are_current(executor.step_engine().consensus(), &terms).await;
        is_confirmed.then_some(()).ok_or(ExportError::Unsettled)
    }
}

/// Returns a partition's region in each database of the clients.
pub(super) fn regions_of(
    core: &Replicator,
    partition: Partition,
) -> impl Iterator<Item = Region> + use<> {
    (0..core.database_count()).map(move |db| Region {
        db: Db(db as u8),
        partition,
    })
}

/// Returns whether enough owners of a region are up to know all its acknowledged writes and committed steps. Stand-ins do not
/// count, because they lack keys written before the outage.
pub(super) fn has_owner_quorum_up(core: &Replicator, view: &ClusterView, region: Region) -> bool {
    let owners = view.ring.owners_of(region);
    let needed = match owners.len() {
        // Every step is stored on both of two owners.
        2 => min_overlapping_owners(2, core.quorums().configured_w(region.db).into()),
        count => count / 2 + 1,
    };
    let voters = owners.iter().filter(|id| view.counts_in_quorum(**id));
    voters.count() >= needed
}

/// Fails unless this node owns each region, and enough of its owners are up.
pub(super) fn check_owner_quorums_up(
    core: &Replicator,
    regions: &[Region],
) -> Result<(), ExportError> {
    core.replica().write_acceptance().check_operational()?;
    let view = core.view().load();
    let speaks_for = |region: Region| {
        core.replica().is_valid_region(region)
            && view.owns_region(region)
            && has_owner_quorum_up(core, &view, region)
    };
    let lacking = regions.iter().find(|region| !speaks_for(**region));
    lacking.map_or(Ok(()), |it| Err(ExportError::Owners(it.partition.0)))
}
