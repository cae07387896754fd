//! Faults that leave a node running, or from which it returns. See rule 25 (leadership).

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::nemesis::Source;
use super::net::Cut;
use super::world::World;

/// A starved node runs for the first time, and stands still for the second.
const STARVED: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(200));

/// A way in which one node is sick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sickness {
    /// The process stands still.
    Paused,
    /// All its packets are lost, in both directions.
    Isolated,
    /// It responds to the other nodes, but cannot connect to them.
    CannotConnect,
    /// It connects to the other nodes, but they cannot connect to it.
    CannotBeReached,
    /// Its disk neither stores anything nor fails.
    HungDisk,
    /// Its disk takes up to 400 ms for each write.
    SlowDisk,
    /// It gets a twentieth of its CPU time.
    Starved,
    /// It stands still for two failure timeouts, runs for as long, and so on.
    Flapping,
}

impl Sickness {
    /// All but the slow disk, for which random runs have a source of its own.
    pub const ALL: [Sickness; 7] = [
        Sickness::Paused,
        Sickness::Isolated,
        Sickness::CannotConnect,
        Sickness::CannotBeReached,
        Sickness::HungDisk,
        Sickness::Starved,
        Sickness::Flapping,
    ];

    /// Makes node `at` sick for `time`. `name` tells its cut links from those of other faults.
    pub async fn befall(self, world: &World, at: usize, time: Duration, name: u64) {
        let end = Instant::now() + time;
        let flap = world.config.options.failure_timeout * 2;
        world.count("sickness");
        match self {
            Sickness::Paused => stutter(world, at, (Duration::ZERO, time), end).await,
            Sickness::Starved => stutter(world, at, STARVED, end).await,
            Sickness::Flapping => stutter(world, at, (flap, flap), end).await,
            Sickness::Isolated => cut(world, (at, name), Cut::Stall, [true, true], end).await,
            Sickness::CannotConnect => {
                cut(world, (at, name), Cut::HalfOpen, [true, false], end).await
            }
            Sickness::CannotBeReached => {
                cut(world, (at, name), Cut::HalfOpen, [false, true], end).await
            }
            Sickness::SlowDisk => {
                world.set_slow_disk(at, true);
                sleep_until(end).await;
                world.set_slow_disk(at, false);
            }
            Sickness::HungDisk => {
                let node = world.node(at);
                node.iter().for_each(|(_, env)| env.set_hung_disk(true));
                sleep_until(end).await;
                node.iter().for_each(|(_, env)| env.set_hung_disk(false));
            }
        }
    }
}

/// Lets a node alternately stand still and run, until `end`.
async fn stutter(world: &World, at: usize, (runs, stands): (Duration, Duration), end: Instant) {
    loop {
        world.set_paused(at, true);
        sleep_until(end.min(Instant::now() + stands)).await;
        world.set_paused(at, false);
        if Instant::now() + runs >= end {
            return sleep_until(end).await;
        }
        sleep(runs).await;
    }
}

/// Cuts the links that leave a node, those that reach it, or both, until `end`.
async fn cut(
    world: &World,
    (at, name): (usize, u64),
    cut: Cut,
    [out, back]: [bool; 2],
    end: Instant,
) {
    let others = (0..world.len()).filter(|other| *other != at);
    let ways = others.flat_map(|other| [out.then_some((at, other)), back.then_some((other, at))]);
    let ways: Vec<_> = ways
        .flatten()
        .map(|(from, to)| (world.id(from), world.id(to)))
        .collect();
    for (from, to) in &ways {
        world.net.add_cut(name, *from, *to, cut);
    }
    sleep_until(end).await;
    for (from, to) in ways {
        world.net.heal_cut(name, from, to);
    }
}

impl Source {
    /// Repeatedly makes a random node sick.
    pub(super) async fn sicknesses(mut self) {
        loop {
            self.pause(100, 2_000).await;
            let (at, kind) = (self.node(), self.rng.below(Sickness::ALL.len() as u64));
            let time = Duration::from_millis(200 + self.rng.below(5_000));
            if self.acts() {
                let sickness = Sickness::ALL[kind as usize];
                sickness.befall(&self.world, at, time, self.name()).await;
            } else {
                sleep(time).await;
            }
        }
    }
}
