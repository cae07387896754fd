//! An owner's side of consensus: it stores intents and fences, and reports them to a new coordinator.

use futures_util::future::FutureExt;
use tokio::time::Instant;

use super::calls::{self, StepResponseFuture, ready_response};
use super::{Consensus, gather};
use redynamo_base::id::{Db, NodeId, Partition, Region, Term};
use redynamo_base::metrics;
use redynamo_base::sort::set_of;
use redynamo_model::intent::{Fence, Intent};
use redynamo_peer::{Gathered, StepResponse};
use redynamo_replica::Rejection;
use redynamo_storage::CommitTicket;

/// Stores an intent. One that `is_divisible` needs no sync.
pub(crate) fn accept_intent(
    consensus: &Consensus,
    intent: Intent,
    is_divisible: bool,
) -> StepResponseFuture {
    let began = Instant::now();
    let acknowledged = match consensus.replica.intents().accept(intent) {
        Ok((ticket, intent)) => {
            (consensus.publisher).on_intent_stored_or_removed(&intent, true);
            let syncs = intent.needs_fsync() && !is_divisible;
            ack_intent_or_fence(consensus, ticket, intent.terms(), syncs)
        }
        Err(rejection) => refuse(rejection),
    };
    acknowledged
        .inspect(move |_| metrics::REPLICA_DURATION.note(0, began.elapsed()))
        .boxed()
}

/// Stores the fences of a new coordinator, and the intents that they accept.
pub(crate) fn accept_fences(
    consensus: &Consensus,
    fences: Vec<(Region, Fence)>,
    intents: Vec<Intent>,
) -> StepResponseFuture {
    let terms = Vec::from_iter(fences.iter().map(|(at, fence)| (at.partition, fence.term)));
    let accepted = consensus
        .replica
        .intents()
        .accept_fences_and_intents(fences, intents);
    accepted.map_or_else(refuse, |ticket| {
        ack_intent_or_fence(consensus, ticket, terms.into_iter(), true)
    })
}

fn refuse(rejection: Rejection) -> StepResponseFuture {
    ready_response(match rejection {
        Rejection::Deposed(terms) => StepResponse::Deposed { terms },
        Rejection::Fault(_) => StepResponse::Declined,
    })
}

/// Acknowledges an accepted intent or fence once it is stored and no other node holds a conflicting lease. See rule 14 (read
/// leases).
fn ack_intent_or_fence(
    consensus: &Consensus,
    ticket: CommitTicket,
    terms: impl Iterator<Item = (Partition, Term)>,
    sync_to_disk: bool,
) -> StepResponseFuture {
    let stored = calls::ack_when_stored(consensus, ticket, sync_to_disk);
    let leases = consensus.given_leases.clone();
    let forbidden =
        Vec::from_iter(terms.filter(|(at, term)| leases.has_lease_blocking_term(*at, *term)));
    if forbidden.is_empty() {
        return stored.boxed();
    }
    Box::pin(async move {
        leases.await_end_of_earlier_leases(&forbidden).await;
        stored.await
    })
}

/// Answers a new coordinator: grants its terms, then reads the local intents, then the row digests. This order misses no write,
/// since an intent is removed only after it is applied.
pub(crate) async fn grant_terms_and_report_intents(
    consensus: &Consensus,
    from: NodeId,
    db: Option<Db>,
    claims: Vec<(Partition, Term)>,
) -> Option<StepResponse> {
    let replica = &consensus.replica;
    let (terms, _) = replica.terms().grant_terms(&claims).ok()?;
    if db.is_some() && terms != claims {
        return Some(StepResponse::Deposed { terms });
    }
    let partitions = set_of(terms.iter().map(|(partition, _)| *partition));
    let is_wanted = |region: Region| {
        db.is_none_or(|db| db == region.db) && partitions.contains(&region.partition)
    };
    let votes = !replica.identity().is_amnesiac();
    let (fences, mut intents) = replica.intents().snapshot_fences_and_intents(is_wanted);
    calls::prepare_intents_for(consensus, from, &mut intents).ok()?;
    let mut digests = Vec::new();
    let needs_digest = |region: &Region| db.is_some() && is_wanted(*region);
    for region in Vec::from_iter(replica.regions().filter(needs_digest)) {
        gather::await_region_unlocked(consensus, region).await;
        digests.push((
            region,
            replica.reclaimer().merkle_root_and_clock_hash(region),
        ));
    }
    consensus.core.await_pending_writes_stored().await.ok()?;
    Some(StepResponse::Gathered {
        gathered: Gathered {
            votes,
            fences,
            intents,
            digests,
        },
    })
}
