//! Divides each user's rate among the nodes, so that it holds for the cluster however the user's connections are spread.
//!
//! Once a second, nodes tell each other how many commands each such user wants. A node where it wants less than an equal share gets
//! that, and the others share the rest equally (max-min fairness). So a user that begins at several nodes at once gets its rate at
//! each for about a second.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::spreading::live_peers;
use crate::observe::user_meters::UserMeters;
use redynamo_base::id::NodeId;
use redynamo_cluster::QUOTAS;
use redynamo_node::CurrentNode;
use redynamo_peer::{Request, ServerRequest};

/// The demands of a peer count for this long. Then its share returns to the others.
const DEMANDS_LAST: Duration = Duration::from_secs(3);

type Demands = BTreeMap<Bytes, u64>;

pub(crate) struct RateSharing {
    current: CurrentNode,
    meters: Arc<UserMeters>,
    of_peers: Mutex<BTreeMap<NodeId, (Instant, Demands)>>,
}

impl RateSharing {
    pub(super) fn new(current: &CurrentNode, meters: &Arc<UserMeters>) -> RateSharing {
        RateSharing {
            current: current.clone(),
            meters: meters.clone(),
            of_peers: Mutex::default(),
        }
    }

    /// Sends this node's demands to its peers, without waiting for them.
    pub(crate) fn send_demands(&self) {
        self.set_shares();
        let limited = self.meters.all().into_iter().filter(|it| it.has_rate());
        let demands = Vec::from_iter(limited.map(|it| (it.name().clone(), it.demand())));
        if demands.is_empty() {
            return;
        }
        let (node, request) = (
            self.current.get(),
            Request::Server(ServerRequest::Demands { demands }),
        );
        for peer in live_peers(&self.current) {
            if node.executor.view().load().supports(peer, QUOTAS) {
                tokio::spawn(timeout(
                    DEMANDS_LAST,
                    node.executor.env().call(peer, &request),
                ));
            }
        }
    }

    pub(super) fn receive_demands(&self, from: NodeId, demands: Vec<(Bytes, u64)>) {
        let received = (Instant::now(), demands.into_iter().collect());
        self.of_peers.lock().insert(from, received);
        self.set_shares();
    }

    fn set_shares(&self) {
        let mut of_peers = self.of_peers.lock();
        of_peers.retain(|_, (at, _)| at.elapsed() < DEMANDS_LAST);
        for meter in self.meters.all().iter().filter(|it| it.has_rate()) {
            let others = of_peers
                .values()
                .filter_map(|(_, all)| all.get(meter.name()));
            meter.set_share(fair_share(meter.rate(), others.copied().collect()));
        }
    }
}

/// Returns the most that this node may use of `rate`, given the demands of the others.
fn fair_share(rate: u32, mut others: Vec<u64>) -> f64 {
    others.sort_unstable();
    let (mut left, mut nodes) = (f64::from(rate), others.len() as f64 + 1.0);
    for demand in others {
        left -= (demand as f64).min(left / nodes);
        nodes -= 1.0;
    }
    left
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gets_what_the_others_leave_and_at_least_an_equal_share() {
        for (others, share) in [
            (&[][..], 900.0),
            (&[0, 0], 900.0),
            (&[100, 50], 750.0),
            (&[u64::MAX, 100], 400.0),
            (&[800, 0], 450.0),
            (&[u64::MAX, u64::MAX], 300.0),
        ] {
            assert_eq!(fair_share(900, others.to_vec()), share, "{others:?}");
        }
    }
}
