//! Ambushes: worst-case sequences of faults aimed at the owners of one partition. A single fault rarely exposes a bug. Bugs show
//! when the owners that have a write disappear just as stale owners are queried.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::config::Faults;
use super::nemesis::Source;
use super::net::Cut;
use super::world::Crash;
use redynamo_base::id::{Db, NodeId, Partition, Region};

/// How long to wait for an ownership change, and the polling interval.
const HANDING_OVER: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Directed links between nodes.
type Ways = Vec<(NodeId, NodeId)>;

impl Source {
    /// Runs random targeted fault sequences in a loop.
    pub(super) async fn ambushes(mut self) {
        loop {
            self.pause(200, 1_500).await;
            let partition = self
                .rng
                .below(u64::from(self.world.config.partitions.count()));
            let owners = self.world.owners(Partition(partition as u16));
            let kind = self.rng.below(10);
            if owners.is_empty() || !self.acts() {
                continue;
            }
            match kind {
                0..=4 => self.relay(owners).await,
                5..=7 => self.bridge(owners).await,
                8 => self.split(owners).await,
                _ => self.vacate(&owners).await,
            }
        }
    }

    /// Injects a fault sequence designed to expose lost writes. First, some owners are isolated while at most W others accept
    /// writes. Then one up-to-date owner crashes, may lose data, and rejoins the stale owners, while the other up-to-date owners
    /// are isolated.
    async fn relay(&mut self, mut owners: Vec<usize>) {
        let write = self.world.config.write_quorum();
        let enough = self.rng.chance(0.7);
        let know = if enough {
            write
        } else {
            1 + self.rng.below(write as u64) as usize
        };
        if self.rng.chance(0.4) {
            self.rng.shuffle(&mut owners);
        }
        let ignorant = owners.split_off(know.min(owners.len().saturating_sub(1)).max(1));
        let sick = self.world.config.faults.sick_disks && self.rng.chance(0.5);
        // For a disk failure pick the last owner, since the first one coordinates and must remain able to write.
        let last = if sick {
            owners.len() as u64 - 1
        } else {
            self.rng.below(owners.len() as u64)
        };
        let forgetful = owners.remove(last as usize);
        let keepers = owners;
        self.world.count("ambush of those who know");
        let before = self.cut_off(&ignorant);
        self.pause(100, if enough { 2_000 } else { 700 }).await;
        if sick {
            self.world.break_disk(forgetful);
            self.pause(50, 400).await;
        }
        let after = self.cut_off(&keepers);
        let crash = if sick { Crash::Kill } else { self.forgetting() };
        self.strike(forgetful, crash);
        self.heal(before.into_iter().filter(|way| !after.contains(way)));
        self.pause(10, 200).await;
        self.world.start(forgetful);
        self.pause(300, 2_500).await;
        self.heal(after);
    }

    /// Injects faults during an ownership change: some old owners miss writes, and the up-to-date owners become unreachable right
    /// after the handoff. This exposes a new owner that did not copy the data or missed writes.
    pub(super) async fn hand_over(&mut self) {
        let partition = Partition(
            self.rng
                .below(u64::from(self.world.config.partitions.count())) as u16,
        );
        let region = Region {
            db: Db(u8::from(self.rng.chance(0.3))),
            partition,
        };
        // Split the owners into those that keep receiving writes and those that will miss them (`ignorant`). The first owner
        // coordinates, so it must be among the former.
        let mut owners = self.world.owners_of(region);
        let (_, _, write) = self.world.config.quorums_of(region.db);
        let ignorant = owners.split_off(
            write
                .min(owners.len().saturating_sub(1))
                .max(1)
                .min(owners.len()),
        );
        let Some(leaver) = self.rng.pick(&owners).copied() else {
            return;
        };
        let strangers = (0..self.world.len())
            .filter(|at| !owners.contains(at))
            .collect::<Vec<_>>();
        self.world.count("ambush of those who hand over");
        // Cut only the links between up-to-date and stale owners, so the layout change can proceed through other nodes.
        let before = self.cut(self.ways_between(&owners, &ignorant));
        self.pause(200, 1_200).await;
        let former = self.seen_by(&strangers, region);
        for _ in 0..3 {
            // Request the layout change several times, because each request goes to a random node, which may be down or refuse
            // it.
            self.take_from(leaver, region.db);
            self.pause(5, 50).await;
        }
        let end = Instant::now() + HANDING_OVER;
        while self.seen_by(&strangers, region) == former && Instant::now() < end {
            sleep(POLL_INTERVAL).await;
        }
        let after = self.cut_off(&owners);
        self.heal(before.into_iter().filter(|way| !after.contains(way)));
        // Wait for the failover, and then a little longer.
        sleep(self.world.config.options.failure_timeout).await;
        self.pause(500, 2_500).await;
        if self.rng.chance(0.3) {
            self.forsake(leaver);
        }
        self.heal(after);
        self.weigh(self.world.id(leaver), 1);
    }

    /// Returns the owners of a region according to each of `nodes`.
    fn seen_by(&self, nodes: &[usize], region: Region) -> Vec<Vec<NodeId>> {
        let views = nodes
            .iter()
            .filter_map(|at| self.world.node(*at))
            .map(|(node, _)| node.executor.view().load_full());
        views
            .map(|view| view.ring.owners_of(region).to_vec())
            .collect()
    }

    /// Picks a kind of crash, preferring the enabled kinds that lose data.
    fn forgetting(&mut self) -> Crash {
        let Faults {
            power_cuts,
            wipes,
            rollbacks,
            ..
        } = self.world.config.faults;
        let with_mark = self.rng.chance(0.5);
        let ways = [
            (power_cuts, Crash::PowerCut),
            (power_cuts, Crash::PowerCut),
            (wipes, Crash::Wipe),
            (rollbacks, Crash::RollBack { with_mark }),
        ];
        let ways: Vec<Crash> = ways
            .into_iter()
            .filter(|(may, _)| *may)
            .map(|(_, way)| way)
            .collect();
        let at = self.rng.below(ways.len() as u64 + 1) as usize;
        ways.get(at).copied().unwrap_or(Crash::Kill)
    }

    /// Tries to make two nodes coordinate one partition at once: cuts the link between the first owner and another, and divides
    /// the non-owners between the two sides. The remaining owners reach both sides, and restart meanwhile.
    async fn bridge(&mut self, mut owners: Vec<usize>) {
        if owners.len() < 2 {
            return;
        }
        self.rng.shuffle(&mut owners[1..]);
        let between = owners.split_off(2);
        let mut one = vec![owners[0]];
        let mut other = vec![owners[1]];
        for at in (0..self.world.len()).filter(|at| !owners.contains(at) && !between.contains(at)) {
            if self.rng.chance(0.5) {
                one.push(at)
            } else {
                other.push(at)
            }
        }
        self.world.count("ambush on a bridge");
        let cut = self.cut(self.ways_between(&one, &other));
        for at in between.iter().cycle().take(2 * between.len()) {
            self.pause(200, 1_200).await;
            let crash = if self.rng.chance(0.5) {
                Crash::Kill
            } else {
                Crash::Stop
            };
            if self.rng.chance(0.7) {
                self.world.crash(*at, crash);
                self.pause(1, 60).await;
                self.world.start(*at);
            }
        }
        self.pause(100, 1_000).await;
        self.heal(cut);
    }

    /// Splits the owners into two groups that cannot reach each other. Other nodes reach both.
    async fn split(&mut self, mut owners: Vec<usize>) {
        if self.rng.chance(0.5) {
            self.rng.shuffle(&mut owners);
        }
        let at = 1 + self.rng.below((owners.len() as u64 - 1).max(1)) as usize;
        let other = owners.split_off(at.min(owners.len()));
        self.world.count("ambush between owners");
        let cut = self.cut(self.ways_between(&owners, &other));
        self.pause(500, 3_500).await;
        self.heal(cut);
    }

    /// Kills or isolates all owners, then brings them back one by one.
    async fn vacate(&mut self, owners: &[usize]) {
        self.world.count("ambush on all owners");
        let ends = self.rng.chance(0.5);
        let cut = if ends {
            Ways::new()
        } else {
            self.cut_off(owners)
        };
        if ends {
            owners
                .iter()
                .for_each(|at| self.world.crash(*at, Crash::Kill));
        }
        self.pause(500, 3_000).await;
        for at in owners {
            self.world.start(*at);
            let id = self.world.id(*at);
            self.heal(
                cut.iter()
                    .copied()
                    .filter(|(from, to)| *from == id || *to == id),
            );
            self.pause(1, 500).await;
        }
    }

    /// Cuts nodes off from all others, not from each other.
    fn cut_off(&mut self, nodes: &[usize]) -> Ways {
        let others: Vec<usize> = (0..self.world.len())
            .filter(|at| !nodes.contains(at))
            .collect();
        self.cut(self.ways_between(nodes, &others))
    }

    fn cut(&mut self, ways: Ways) -> Ways {
        let cut = [Cut::Refuse, Cut::Swallow, Cut::Stall][self.rng.below(3) as usize];
        ways.iter()
            .for_each(|(from, to)| self.world.net.add_cut(self.name(), *from, *to, cut));
        ways
    }

    fn heal(&self, ways: impl IntoIterator<Item = (NodeId, NodeId)>) {
        ways.into_iter()
            .for_each(|(from, to)| self.world.net.heal_cut(self.name(), from, to));
    }

    fn ways_between(&self, some: &[usize], others: &[usize]) -> Ways {
        let pairs = some.iter().flat_map(|one| {
            others
                .iter()
                .flat_map(move |other| [(*one, *other), (*other, *one)])
        });
        pairs
            .map(|(from, to)| (self.world.id(from), self.world.id(to)))
            .collect()
    }
}
