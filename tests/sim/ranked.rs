//! A cluster of one partition, for scenarios that depend on which node coordinates or stands in.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redynamo::base::id::{Db, Partition, Region};
use redynamo::commands::core::session::Quorum;
use redynamo::commands::core::spec::Handler;
use redynamo::commands::{Call, resolve};
use redynamo::model::{Delta, Draft, RowKey};
use redynamo::resp::{Arguments, Reply};
use simulator::clients::{Asking, ask_as};
use simulator::net::Cut;
use simulator::world::Crash;
use simulator::{SimConfig, World, check};
use tokio::time::sleep;

use super::scenarios::{config, started, started_deaf};

pub const STRICT: Quorum = Quorum {
    strict: Some(true),
    ..Quorum::PLAIN
};
pub const SLOPPY: Quorum = Quorum {
    strict: Some(false),
    ..PLAIN
};
pub const PLAIN: Quorum = Quorum::PLAIN;

/// A cluster of one partition, its nodes in the order in which they coordinate: owners, then stand-ins.
pub struct Cluster {
    pub world: Arc<World>,
    pub order: Vec<usize>,
}

impl Cluster {
    pub async fn start(nodes: usize, seed: u64) -> Cluster {
        Cluster::of(config(nodes, 3, 1), seed).await
    }

    /// Starts a cluster in which both ends of a broken link coordinate: see [`started_deaf`].
    pub async fn of(config: SimConfig, seed: u64) -> Cluster {
        Cluster::in_world(started_deaf(config, seed).await).await
    }

    /// Starts a cluster with relays, demotions and pre-votes, unlike [`Cluster::of`].
    pub async fn ordinary(config: SimConfig, seed: u64) -> Cluster {
        Cluster::in_world(started(config, seed).await).await
    }

    pub async fn in_world(world: Arc<World>) -> Cluster {
        let nodes = world.config.nodes;
        let view = world.node(0).unwrap().0.executor.view().load_full();
        let list = view.ring.preference_list(Partition(0)).to_vec();
        let order: Vec<usize> = list
            .iter()
            .map(|id| (0..nodes).find(|at| world.id(*at) == *id).unwrap())
            .collect();
        let cluster = Cluster { world, order };
        while !cluster
            .node(0)
            .executor
            .terms()
            .is_authoritative(Partition(0))
        {
            sleep(Duration::from_millis(10)).await;
        }
        cluster
    }

    pub fn node(&self, place: usize) -> Arc<redynamo::node::Node> {
        self.world.node(self.order[place]).unwrap().0
    }

    /// Sends a command to the node at position `place` of the preference list.
    pub async fn ask(&self, place: usize, quorum: Quorum, words: &str) -> Reply {
        let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
        let asking = Asking {
            db: Db(0),
            quorum,
            wrote: None,
        };
        ask_as(&self.world, self.order[place], asking, &args)
            .await
            .reply
    }

    /// Retries a command until it succeeds. Panics on UNKNOWN, except for DEL, which is safe to repeat.
    pub async fn insist(&self, place: usize, quorum: Quorum, words: &str) -> Reply {
        for _ in 0..200 {
            let reply = self.ask(place, quorum, words).await;
            if !reply.is_error() {
                return reply;
            }
            assert!(
                !starts_with(&reply, "UNKNOWN") || words.starts_with("DEL "),
                "{words}: {reply:?}"
            );
            sleep(Duration::from_millis(50)).await;
        }
        panic!(
            "{words} was never done: {:?}",
            self.ask(place, quorum, words).await
        );
    }

    pub fn part(&self, one: usize, other: usize, cut: Option<Cut>) {
        self.world.set_cut(self.order[one], self.order[other], cut);
        self.world.set_cut(self.order[other], self.order[one], cut);
    }

    pub fn kill(&self, place: usize) {
        self.world.crash(self.order[place], Crash::Kill);
    }

    pub fn revive(&self, place: usize) {
        self.world.start(self.order[place]);
    }

    /// Waits until node `by` considers node `coordinator` the coordinator.
    pub async fn follows(&self, by: usize, coordinator: usize) {
        let id = self.world.id(self.order[coordinator]);
        for _ in 0..2_000 {
            if self
                .node(by)
                .executor
                .view()
                .load()
                .coordinator(Partition(0))
                == Some(id)
            {
                return;
            }
            sleep(Duration::from_millis(10)).await;
        }
        panic!("{by} never took {coordinator} for the coordinator");
    }

    pub async fn heal(&self) {
        self.world.calm();
        assert!(self.world.settled(Duration::from_secs(60)).await);
        sleep(Duration::from_secs(8)).await;
        assert_eq!(check::converged(&self.world), Ok(()));
    }

    /// Runs a write at the first of `places` and gives it to the rest, without any message. Returns its delta.
    pub fn write_only_at(&self, places: Range<usize>, words: &str) -> Delta {
        let args: Arguments = words
            .split(' ')
            .map(|arg| Bytes::copy_from_slice(arg.as_bytes()))
            .collect();
        let spec = resolve(&args).unwrap();
        let Handler::Write(write) = spec.run else {
            panic!("{words} is no write");
        };
        let region = Region {
            db: Db(0),
            partition: Partition(0),
        };
        let node = self.node(places.start);
        let now = node.executor.env().now_ms();
        let change = |draft: &mut Draft| write(&Call { spec, args: &args }, draft);
        let told = Some(|delta, _| delta);
        let (_, commit) = node.replica().update(region, now, change, told).unwrap();
        let delta = commit.unwrap().replicated.unwrap();
        for place in places.skip(1) {
            self.node(place)
                .replica()
                .apply(&delta, now, false)
                .unwrap();
        }
        delta
    }

    /// Makes all other nodes adopt a later term of the second owner, without telling the first.
    pub fn depose_unnoticed(&self) {
        let second = self.node(1);
        let term = second
            .replica()
            .terms()
            .latest(Partition(0))
            .next(second.me);
        for node in (1..self.order.len()).map(|place| self.node(place)) {
            node.replica()
                .terms()
                .adopt_term_if_newer(Partition(0), term)
                .unwrap();
        }
    }

    /// Returns the number of concurrent versions of a key on the first owner.
    pub fn siblings(&self, key: &str) -> usize {
        let region = Region {
            db: Db(0),
            partition: Partition(0),
        };
        let cell = self
            .node(0)
            .replica()
            .reader()
            .read_cell(region, &RowKey::head(Db(0), key.as_bytes()))
            .unwrap();
        cell.versions().len()
    }
}

pub fn starts_with(reply: &Reply, prefix: &str) -> bool {
    matches!(reply, Reply::Error(text) if text.starts_with(prefix.as_bytes()))
}

pub fn bulk(text: &str) -> Reply {
    Reply::bulk(text.to_owned())
}
