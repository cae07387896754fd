//! The safety check for read leases, and a deliberate lease bug that tests the simulator.
//!
//! A client notices an invalid lease only if it happens to read the affected key at the affected node in time, so the check
//! inspects all nodes directly.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::world::World;
use redynamo_base::id::Region;
use redynamo_causality::Dot;
use redynamo_node::Node;
use redynamo_peer::GrantedLeases;

/// Checks that every node with read leases on `region` has the write `dot`, which a quorum of owners acknowledged. The node
/// must have applied the write, or hold its intent so that reads wait until it is applied: with the keys locked, or before its
/// fence, which no read precedes.
pub(crate) fn holders_have(world: &World, region: Region, dot: Dot) -> Result<(), String> {
    let lacks = |at: &usize| {
        world.node(*at).is_some_and(|(node, _)| {
            let is_fenced = node
                .executor
                .step_engine()
                .consensus()
                .own_coordinator_term(region)
                .is_some();
            let is_locked = node.replica().intents().all().iter().any(|intent| {
                intent
                    .parts()
                    .any(|part| (part.region, part.dot) == (region, dot))
                    && (!is_fenced || node.executor.step_engine().awaits_outcome_of(intent))
            });
            node.executor.leases().has_lease_quorum(region)
                && !node.replica().clock(region).contains(dot)
                && !is_locked
        })
    };
    match (0..world.len()).find(lacks) {
        Some(at) => Err(format!(
            "node {at} reads {region} under leases, and lacks the acknowledged {dot:?}"
        )),
        None => Ok(()),
    }
}

/// Implements the planted bug [`Plant::LeaseKeptOverLayouts`](super::Plant): once a layout change begins, the node keeps renewing
/// its read leases without asking the owners.
pub(super) async fn keep_over_layouts(node: Arc<Node>) {
    let (leases, view) = (node.executor.leases(), node.executor.view());
    let ms = node.options().peer_timeout.as_millis() as u64 / 4;
    let pause = Duration::from_millis(ms / 2);
    while !view.load().epoch.is_changing() {
        sleep(pause).await;
    }
    loop {
        for peer in view.load_full().nodes.keys() {
            let asked = leases.build_request(*peer);
            let partitions = asked.terms.iter().map(|(at, _)| *at).collect();
            leases.record_grants(&asked, &GrantedLeases { ms, partitions });
        }
        sleep(pause).await;
    }
}
