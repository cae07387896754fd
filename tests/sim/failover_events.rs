//! The failovers that nodes report are those in which a term changed hands. Random seeds check only that none is invented.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use redynamo::base::id::{NodeId, Partition};
use redynamo::node::{CoordinatorChange, Failover};
use redynamo::resp::Reply;
use simulator::World;
use simulator::net::Cut;
use simulator::world::Crash;
use tokio::time::sleep;

use super::scenarios::{config, send, started};
use super::simulate;

/// Longer than the time within which the history takes equal reports for one event.
const APART: Duration = Duration::from_secs(12);

/// A cluster, with what its nodes had reported and its terms had done at the last check.
struct Witnessed {
    world: Arc<World>,
    reports: Vec<(usize, CoordinatorChange)>,
    handovers: BTreeMap<(NodeId, NodeId), usize>,
}

impl Witnessed {
    async fn start(nodes: usize, seed: u64) -> Witnessed {
        let mut config = config(nodes, 3, 8);
        (config.spread, config.operators.spares) = (false, 1);
        config.options.sync_interval = Duration::from_secs(1_000);
        let mut this = Witnessed {
            world: started(config, seed).await,
            reports: Vec::new(),
            handovers: BTreeMap::new(),
        };
        assert_eq!(send(&this.world, 0, "SET k v").await, Reply::ok());
        this.news().await;
        this
    }

    fn coordinator(&self, asked: usize) -> usize {
        let view = self
            .world
            .node(asked)
            .unwrap()
            .0
            .executor
            .view()
            .load_full();
        let is_it = |at: &usize| view.coordinator(Partition(0)) == Some(self.world.id(*at));
        (0..self.world.len()).find(is_it).unwrap()
    }

    /// Waits, and returns the new reports, and the pairs of nodes between which terms have passed since the last call.
    async fn news(&mut self) -> (Vec<(usize, CoordinatorChange)>, BTreeSet<(NodeId, NodeId)>) {
        sleep(APART).await;
        let mut reports = Vec::new();
        for at in 0..self.world.len() {
            let changes = self.world.node(at).map(|it| it.0.members.roles.changes());
            reports.extend(changes.into_iter().flatten().map(|it| (at, it)));
        }
        reports.retain(|it| !self.reports.contains(it));
        self.reports.extend(reports.clone());
        let handovers = self.world.oracle.lock().handovers();
        let new = handovers
            .iter()
            .filter(|(pair, count)| self.handovers.get(pair) != Some(count));
        let new = new.map(|(pair, _)| *pair).collect();
        self.handovers = handovers;
        (reports, new)
    }

    /// Checks that the history gets one line for each handover of terms, with this cause. `None` expects none.
    async fn expect(&mut self, cause: Option<&str>) {
        let (reports, handovers) = self.news().await;
        assert_eq!(
            handovers.is_empty(),
            cause.is_none(),
            "{cause:?}: {handovers:?}"
        );
        let reported = BTreeSet::from_iter(reports.iter().map(|(_, it)| (it.from, it.to)));
        assert_eq!(reported, handovers, "{cause:?}: {reports:#?}");
        let distinct = BTreeSet::from_iter(reports.iter().map(|(at, it)| (at, it.from, it.to)));
        assert_eq!(distinct.len(), reports.len(), "{reports:#?}");
        let fits = |it: &CoordinatorChange| {
            it.is_failover && cause.is_some_and(|end| it.text.ends_with(end))
        };
        assert!(reports.iter().all(|(_, it)| fits(it)), "{reports:#?}");
    }

    fn isolate(&self, node: usize, cut: Option<Cut>) {
        for other in (0..self.world.len()).filter(|it| *it != node) {
            self.world.set_cut(node, other, cut);
            self.world.set_cut(other, node, cut);
        }
    }

    fn end(self) {
        self.world.end();
        assert_eq!(self.world.oracle.lock().violations(), [""; 0]);
    }
}

#[test]
fn each_failover_is_reported_once_and_a_followers_trouble_is_none() {
    for seed in 0..3 {
        simulate(async {
            let mut cluster = Witnessed::start(3, seed).await;
            let (world, first) = (cluster.world.clone(), cluster.coordinator(0));
            let followers = [(first + 1) % 3, (first + 2) % 3];
            for (at, crash) in followers.into_iter().zip([Crash::Stop, Crash::Kill]) {
                world.crash(at, crash);
                world.start(at);
                cluster.expect(None).await;
            }
            for cut in [Some(Cut::Swallow), None] {
                cluster.isolate(followers[0], cut);
                cluster.expect(None).await;
            }

            world.crash(first, Crash::Kill);
            cluster.expect(Some("was unreachable")).await;
            world.start(first);
            cluster.expect(None).await;

            let second = cluster.coordinator(first);
            cluster.isolate(second, Some(Cut::Swallow));
            cluster.expect(Some("was unreachable")).await;
            cluster.isolate(second, None);
            cluster.expect(None).await;

            let third = cluster.coordinator(second);
            world.set_paused(third, true);
            cluster.expect(Some("was unreachable")).await;
            world.set_paused(third, false);
            cluster.expect(None).await;

            let gossip = world.node(third).unwrap().0.gossip.clone();
            gossip.fail_over(Failover::To(world.id(third))).unwrap();
            cluster.expect(Some("on request")).await;
            cluster.end();
        });
    }
}

#[test]
fn growth_is_no_failover_and_a_death_after_it_is_one_for_each_successor() {
    for seed in 0..3 {
        simulate(async {
            let mut cluster = Witnessed::start(4, seed).await;
            let world = cluster.world.clone();
            world.join(4).await;
            world.rests(Duration::from_secs(60)).await.unwrap();
            let (reports, handovers) = cluster.news().await;
            assert!(!handovers.is_empty() && !reports.is_empty());
            assert!(
                reports.iter().all(|(_, it)| !it.is_failover),
                "{reports:#?}"
            );

            let coordinator = cluster.coordinator(0);
            world.crash(coordinator, Crash::Kill);
            cluster.expect(Some("was unreachable")).await;
            world.start(coordinator);
            cluster.expect(Some("took its usual share")).await;
            cluster.end();
        });
    }
}
