//! `FLUSHDB` and `FLUSHALL`: a coordinator clears all its regions as one step.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::ballot::{self, Failure};
use super::locks::{KeyIds, Mode};
use super::{entry, takeover};
use crate::base::id::Region;
use crate::causality::Dot;
use crate::commands::core::session::Quorum;
use crate::model::intent::Part;
use crate::replication::Coordinator;
use crate::replication::multi_key::sweep_error::SweepError;

/// Whether a region is cleared by a step: its database's writes are, and no stand-ins have to serve it now.
pub fn is_fenced(coordinator: &Coordinator, region: Region) -> bool {
    let view = coordinator.view.load();
    let owners = view.ring.owner_count(region);
    let need = coordinator.quorums.write_all(region.db, owners);
    view.has_steps()
        && need.replicas > owners / 2
        && (need.strict
            || !view.has_stand_ins(region)
            || takeover::is_possible(coordinator, &view, region))
}

/// Clears regions, and returns the dots of the clears. `None` if nothing was done, and another try may succeed.
pub async fn clear(
    coordinator: &Arc<Coordinator>,
    regions: &[Region],
) -> Result<Option<Vec<(Region, Dot)>>, SweepError> {
    let (steps, deadline) = (&coordinator.steps, Instant::now() + coordinator.timeout);
    if regions.is_empty() {
        return Ok(Some(Vec::new()));
    }
    regions
        .iter()
        .for_each(|region| _ = takeover::term_or_begin(coordinator, *region));
    for region in regions {
        match takeover::await_fence(coordinator, *region, (deadline, true), || true).await {
            Ok(_) => {}
            Err(takeover::Unfenced::NoMajority) if is_fenced(coordinator, *region) => {
                return Err(SweepError::NoMajority(*region));
            }
            Err(_) => return Ok(None),
        }
    }
    let guard = entry::lock(
        coordinator,
        KeyIds::new(),
        Mode::Everything,
        Instant::now() + coordinator.timeout,
    )
    .await;
    let term = |region: &Region| {
        Some((*region, steps.fences.term(*region)?)).filter(|_| !steps.locks.has_doubts_in(*region))
    };
    let (Some(guard), Some(mut terms)) =
        (guard, regions.iter().map(term).collect::<Option<Vec<_>>>())
    else {
        return Ok(None);
    };
    terms.sort_unstable();
    terms.dedup();
    // A region that is empty here gets no part, so no owner would report a later term.
    if !takeover::confirm(coordinator, &terms).await {
        return Ok(None);
    }
    let mut deltas = Vec::new();
    for (region, term) in terms {
        deltas.extend(
            coordinator
                .replica
                .draft_clear(region)?
                .map(|(dot, delta)| (Part { region, term, dot }, delta)),
        );
    }
    let dots = deltas
        .iter()
        .map(|(part, _)| (part.region, part.dot))
        .collect();
    let committed = ballot::commit(coordinator, deltas, Bytes::new(), 1).await;
    drop(guard);
    match committed {
        Ok(ballot) => Ok(ballot.reach(Quorum::PLAIN).await.map(|_| Some(dots))?),
        Err(Failure::Aborted) => Ok(None),
        Err(Failure::Fault(fault)) => Err(fault.into()),
        Err(Failure::Unknown(why)) => Err(why.into()),
    }
}
