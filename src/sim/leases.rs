//! Read leases: the check of what they promise, and a planted bug that needs a task.
//!
//! A client notices a wrong lease only if it reads just that key at just that node in time. The check asks every node at once.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::world::World;
use crate::base::id::Region;
use crate::causality::Dot;
use crate::node::Node;
use crate::peer::Leased;

/// A write of this dot was acknowledged by a quorum of owners, so a node that would answer reads by itself must have it.
pub fn holders_have(world: &World, region: Region, dot: Dot) -> Result<(), String> {
    let lacks = |at: &usize| {
        world.node(*at).is_some_and(|(node, _)| {
            node.coordinator.leases().hold(region) && !node.replica().clock(region).contains(dot)
        })
    };
    match (0..world.len()).find(lacks) {
        Some(at) => Err(format!(
            "node {at} reads {region} under leases, and lacks the acknowledged {dot:?}"
        )),
        None => Ok(()),
    }
}

/// What a node does under [`Plant::LeaseKeptOverLayouts`](super::Plant): from the first change of layout on it keeps its
/// leases, though no owner stands by them any more.
pub(super) async fn keep_over_layouts(node: Arc<Node>) {
    let (leases, view) = (node.coordinator.leases(), &node.coordinator.view);
    let ms = node.options().peer_timeout.as_millis() as u64 / 4;
    let pause = Duration::from_millis(ms / 2);
    while !view.load().epoch.is_changing() {
        sleep(pause).await;
    }
    loop {
        for peer in view.load_full().nodes.keys() {
            let asked = leases.request(*peer);
            let partitions = asked.terms.iter().map(|(at, _)| *at).collect();
            leases.take(&asked, &Leased { ms, partitions });
        }
        sleep(pause).await;
    }
}
