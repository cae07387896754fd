//! Scenarios for bugs in changes of layout: see rule 5 (ownership change).

use std::time::Duration;

use redynamo::base::id::{Db, Partition};
use redynamo::node::LayoutRequest;
use redynamo::resp::Reply;
use simulator::config::Weather;
use simulator::world::Crash;
use simulator::{World, check};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::scenario::{Trial, Verdict, reads_show, stall};
use crate::ranked::{Cluster, STRICT, bulk};
use crate::scenarios::{config, send};
use crate::simulate;

const KEYS: usize = 60;
const LONG: Duration = Duration::from_secs(60);

async fn write_all(world: &World) {
    for key in 0..KEYS {
        let written = send(world, key % 3, &format!("SET key:{key} 1")).await;
        assert_eq!(written, Reply::ok());
    }
    sleep(Duration::from_secs(2)).await;
}

fn wish(world: &World, wish: &LayoutRequest) {
    world
        .node(0)
        .unwrap()
        .0
        .layout
        .stage_edit(wish, true)
        .unwrap();
}

/// The move of a partition with N = 1, so that no other replica can mask a write that the new owner lacks.
struct Move {
    cluster: Cluster,
    /// The preference list positions of the new owner and of the uninvolved node. The current owner is at 0.
    next: usize,
    bystander: usize,
}

impl Move {
    /// Writes `k`, and begins to drain its owner.
    async fn begin(trial: Trial) -> Move {
        let mut config = config(3, 1, 1);
        config.options.sync_interval = Duration::from_secs(3_600);
        let cluster = trial.start(config).await;
        assert_eq!(cluster.ask(0, STRICT, "SET k v").await, Reply::ok());
        sleep(Duration::from_secs(2)).await;
        cluster.world.net.set_weather(Weather {
            delay_ms: 50,
            ..Weather::default()
        });
        let drain = LayoutRequest::Join {
            node: cluster.node(0).me,
            weight: Some(0),
            zone: None,
        };
        cluster.node(1).layout.stage_edit(&drain, true).unwrap();
        let owner = cluster
            .node(1)
            .membership()
            .latest_layout()
            .owners(Partition(0))[0];
        let next = if owner == cluster.node(1).me { 1 } else { 2 };
        Move {
            cluster,
            next,
            bystander: 3 - next,
        }
    }

    /// Returns whether the new owner has fetched the partition and serves its reads.
    fn has_flipped(&self) -> bool {
        let next = self.cluster.node(self.next);
        next.executor.view().load().owns(Partition(0))
    }
}

/// The layout change must wait, and the current owner must keep the partition.
pub fn the_next_owner_cannot_pull(trial: Trial) -> Verdict {
    simulate(async {
        let Move { cluster, next, .. } = Move::begin(trial).await;
        stall(&cluster, [next]);
        reads_show(&cluster, &bulk("v")).await
    })
}

/// Writes continue during the transfer, and the old owner dies before its final handoff.
pub fn an_owner_dies_once_it_was_pulled_from(trial: Trial) -> Verdict {
    simulate(async {
        let moving = Move::begin(trial).await;
        let cluster = &moving.cluster;
        let mut writes = JoinSet::new();
        while !moving.has_flipped() {
            assert!(writes.len() < 5_000, "the change does not go on");
            let (world, owner) = (cluster.world.clone(), cluster.order[0]);
            let key = format!("k{}", writes.len());
            writes.spawn(async move {
                let words = format!("DYNAMO.WITH STRICT SET {key} v");
                (send(&world, owner, &words).await == Reply::ok()).then_some(key)
            });
            sleep(Duration::from_millis(5)).await;
        }
        cluster.kill(0);
        // A takeover waits until the old owner returns or is removed.
        sleep(Duration::from_secs(5)).await;
        let remove = LayoutRequest::Remove(cluster.world.id(cluster.order[0]));
        cluster
            .node(moving.next)
            .layout
            .stage_edit(&remove, true)
            .unwrap();
        for key in writes.join_all().await.into_iter().flatten() {
            let words = format!("GET {key}");
            if cluster.insist(moving.next, STRICT, &words).await != bulk("v") {
                return Err(format!("{key} was acknowledged and is lost"));
            }
        }
        Ok(())
    })
}

/// The old owner still serves reads locally, so no write may be acknowledged without it.
pub fn an_owner_does_not_hear_that_it_was_replaced(trial: Trial) -> Verdict {
    simulate(async {
        let moving = Move::begin(trial).await;
        let cluster = &moving.cluster;
        let flipped = async {
            while !moving.has_flipped() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(10 * LONG, flipped).await.unwrap();
        // Unlike cutting a link, pausing also holds back messages in flight.
        cluster.world.net.set_paused(cluster.node(0).me, true);
        for place in [moving.next, moving.bystander].into_iter().cycle().take(30) {
            if cluster.ask(place, STRICT, "SET k new").await == Reply::ok()
                && cluster.ask(0, STRICT, "GET k").await == bulk("v")
            {
                return Err("a read returns a value that was replaced".into());
            }
            sleep(Duration::from_secs(2)).await;
        }
        Ok(())
    })
}

/// Raises a database's N from 1 to 3 without changing the preference lists, then kills a node.
pub fn a_database_gets_more_owners(trial: Trial) -> Verdict {
    simulate(async {
        let mut config = config(3, 3, 16);
        config.options.sync_interval = Duration::from_secs(3_600);
        let world = trial.start_world(config).await;
        wish(&world, &LayoutRequest::ReplicasOf(Db(0), Some(1)));
        world.rests(LONG).await.unwrap();
        write_all(&world).await;
        assert_eq!(check::given_back(&world), Ok(()));
        wish(&world, &LayoutRequest::ReplicasOf(Db(0), None));
        world.rests(LONG).await.unwrap();
        world.crash(2, Crash::Kill);
        sleep(Duration::from_secs(5)).await;
        for key in 0..KEYS {
            let read = send(&world, key % 2, &format!("GET key:{key}")).await;
            if read != Reply::bulk("1") {
                return Err(format!("key:{key} was set to 1 and reads {read:?}"));
            }
        }
        Ok(())
    })
}

/// The paused node can learn of its removal only from the members that it contacts after resuming.
pub fn a_paused_node_is_removed(trial: Trial) -> Verdict {
    simulate(async {
        let world = trial.start_world(config(4, 3, 16)).await;
        write_all(&world).await;
        world.set_paused(3, true);
        sleep(Duration::from_secs(5)).await;
        wish(&world, &LayoutRequest::Remove(world.id(3)));
        let (member, removed) = (world.node(1).unwrap().0, world.node(3).unwrap().0);
        while member
            .membership()
            .active_layout()
            .member(removed.me)
            .is_some()
        {
            sleep(Duration::from_millis(50)).await;
        }
        write_all(&world).await;
        world.set_paused(3, false);
        let written = send(&world, 3, "SET key:1 late").await;
        if !written.is_error() && send(&world, 0, "GET key:1").await != Reply::bulk("late") {
            return Err("a removed node acknowledges a write that members do not read".into());
        }
        sleep(Duration::from_secs(2)).await;
        let why = removed.members.why_membership_ended();
        if !why.is_some_and(|why| why.contains("was removed")) {
            return Err("a removed node goes on serving clients".into());
        }
        Ok(())
    })
}
