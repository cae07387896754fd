//! The configuration generated from a seed: cluster topology, settings, clients and faults.

use std::time::Duration;

use super::layouts::Operators;
use super::old;
use redynamo_base::id::Db;
use redynamo_base::rng::Rng;
use redynamo_config::StrictDatabases;
use redynamo_model::SizeThresholds;
use redynamo_node::NodeOptions;
use redynamo_replication::shared::throttle::ThrottleSettings;
use redynamo_ring::{Partitions, Replicas};
use redynamo_storage::SyncPolicy;

/// Everything that a run depends on besides its random numbers.
#[derive(Debug, Clone)]
pub struct SimConfig {
    /// 1 for the second of two [sites](super::sites), which has an id and a hash seed of its own.
    pub site: u8,
    /// The number of nodes, 1 to 9.
    pub nodes: usize,
    /// The configured replication factor, 1 to 5. The effective value is at most `nodes`.
    pub replicas: u8,
    /// Disables batched replication and read leases.
    pub unbatched: bool,
    /// Disables demotions and pre-votes, so that sick coordinators stay and rival ones depose each other.
    pub without_demotions: bool,
    /// Enables `spread-coordinators`, so that each partition is coordinated by its own first owner.
    pub spread: bool,
    /// Monotonic clock drift in parts per million. A third of the nodes run fast by this much, and a third slow.
    pub drift: i64,
    /// Overrides the replication factor and the read and write quorums for database 1.
    pub second: Option<Second>,
    /// The number of zones, assigned to nodes round-robin; 0 for none.
    pub zones: usize,
    /// The partition count, kept small so that clients contend.
    pub partitions: Partitions,
    /// Settings of every node.
    pub options: NodeOptions,
    /// When disks are synced.
    pub sync: SyncPolicy,
    /// Bytes for each node's row cache.
    pub cache_bytes: u64,
    /// The maximum bytes of hints per node. Some runs use a small limit, so that hints are dropped.
    pub hint_limit: u64,
    pub clients: usize,
    /// Clients with an index below this number use strict quorums.
    pub strict_clients: usize,
    /// Longest pause between two commands of a client.
    pub think: Duration,
    /// The number of keys per workload, kept small so that clients contend.
    pub keys: u64,
    /// How long clients and faults run.
    pub chaos: Duration,
    pub faults: Faults,
    /// Whether clients flush a database now and then.
    pub flushes: bool,
    /// Whether half of the commands operate on collections.
    pub collections: bool,
    /// Whether the workload consists only of clients competing for the same counters, locks and appended strings.
    pub contended: bool,
    /// The size of each collection that is preloaded before the run.
    pub old: Vec<u64>,
    /// The maximum bytes of rows in one anti-entropy message.
    pub page: u64,
    /// The size thresholds at which values are stored in pages and sent in parts.
    pub text_sizes: SizeThresholds,
    /// The layout changes that operators make.
    pub operators: Operators,
}

/// The replication factor and the read and write quorums of database 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Second {
    /// The replication factor, at most the number of nodes.
    pub replicas: u8,
    pub read: u8,
    pub write: u8,
}

/// The faults to inject. Fault injectors run concurrently, so faults overlap.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// The number of concurrent crash injectors.
    pub crashes: usize,
    /// Longest time that a crashed node stays down.
    pub(crate) down: Duration,
    /// A crash may be a power cut.
    pub(crate) power_cuts: bool,
    /// A node may come back with an empty disk.
    pub wipes: bool,
    /// A majority of the owners does not lose the only copies of a step. With a higher W, that step was not acknowledged, but a client
    /// may have read it: see the limits in docs/consistency.md.
    pub spares_last_copies: bool,
    /// A node may restart from an older disk image, with or without rolling back the `MARK` file that detects data loss.
    pub(crate) rollbacks: bool,
    /// Now and then all nodes crash at once.
    pub blackouts: bool,
    /// Crashed nodes may restart at other nodes' addresses.
    pub moves: bool,
    /// The number of concurrent network partition injectors.
    pub cuts: usize,
    /// The number of concurrent process pause injectors.
    pub pauses: usize,
    /// Raises the maximum duration of a network partition or pause above the default of a few seconds.
    pub longest: Duration,
    /// The number of concurrent tasks that inject worst-case fault sequences into the owners of one partition.
    pub ambushes: usize,
    /// Upper bounds on message loss, duplication, reordering and delay.
    pub weather: Weather,
    /// The maximum wall clock offset or jump.
    pub skew_ms: u64,
    /// Disks become slow now and then.
    pub(crate) slow_disks: bool,
    /// Disks occasionally fill up or fail writes for a while.
    pub(crate) sick_disks: bool,
    /// Nodes become [sick](super::sickness) now and then.
    pub(crate) sicknesses: bool,
    /// The probability that a memory reservation fails; 0 disables `maxmemory`.
    pub shortage: f64,
}

/// Network conditions: message loss, duplication, reordering and delay.
#[derive(Debug, Clone, Copy, Default)]
pub struct Weather {
    /// The probability that a message is lost.
    pub loss: f64,
    /// The probability that a message is delivered twice.
    pub duplication: f64,
    /// The probability that later messages may overtake a message.
    pub reordering: f64,
    /// The maximum message latency.
    pub delay_ms: u64,
}

impl Faults {
    /// Whether no node is stopped during the run.
    pub fn nobody_ends(&self) -> bool {
        self.crashes + self.ambushes == 0 && !self.blackouts && !self.sick_disks
    }
}

impl SimConfig {
    /// Generates a random configuration.
    pub fn draw(rng: &mut Rng) -> SimConfig {
        // Favour typical cluster sizes.
        let nodes = match rng.below(20) {
            0 | 1 => 1 + rng.below(2),
            2..=14 => 3 + rng.below(3),
            _ => 3 + rng.below(7),
        } as usize;
        let replicas = [3, 3, 3, 3, 3, 5, 5, 4, 4, 2, 1][rng.below(11) as usize];
        let owners = u64::from(replicas).min(nodes as u64);
        let pick = |rng: &mut Rng| 1 + rng.below(owners) as u8;
        // Favour majority quorums, which most clusters use.
        let majority = (owners / 2 + 1) as u8;
        let (read, write) = if rng.chance(0.7) {
            (majority, majority)
        } else {
            (pick(rng), pick(rng))
        };
        let clients = 2 + rng.below(4) as usize;
        let faults = if rng.chance(0.1) {
            Faults::default()
        } else {
            Faults::draw(rng)
        };
        let longer = if faults.ambushes > 0 { 3_000 } else { 0 };
        let strict_clients = match rng.below(5) {
            0 => 0,
            1..=3 => clients,
            _ => rng.below(clients as u64 + 1) as usize,
        };
        let config = SimConfig {
            site: 0,
            nodes,
            replicas,
            unbatched: false,
            without_demotions: false,
            spread: rng.clone().fork().fork().chance(0.3),
            drift: 0,
            second: None,
            zones: if rng.chance(0.7) {
                0
            } else {
                1 + rng.below(4) as usize
            },
            partitions: Partitions::new([1, 1, 2, 2, 4, 4, 8][rng.below(7) as usize])
                .expect("a power of two"),
            options: options(rng, read, write, strict_clients == clients),
            sync: [SyncPolicy::Always, SyncPolicy::EverySec, SyncPolicy::No][rng.below(3) as usize],
            cache_bytes: if rng.chance(0.5) { 1 << 12 } else { 1 << 22 },
            hint_limit: [0, rng.below(2_000), 1 << 20, 1 << 20][rng.below(4) as usize],
            clients,
            strict_clients,
            think: Duration::from_millis(10 + rng.below(80)),
            keys: 1 + rng.below(4),
            chaos: Duration::from_millis(3_000 + longer + rng.below(7_000)),
            faults,
            flushes: rng.chance(0.5),
            collections: false,
            contended: Rng::new(rng.clone().next_u64() ^ 0xc047).chance(0.1),
            old: Vec::new(),
            page: ThrottleSettings::default().page,
            text_sizes: SizeThresholds::default(),
            operators: Operators::default(),
        };
        SimConfig {
            operators: Operators::draw(&config, rng),
            ..config
        }
        .with_second(rng)
        .with_old(rng)
        .with_large_values(rng)
        .with_drift(rng)
        .with_shortage(rng)
        .with_moves(rng)
        .with_sicknesses(rng)
    }

    /// Makes nodes sick in half of the runs that have network partitions and pauses, which sickness resembles.
    fn with_sicknesses(mut self, rng: &Rng) -> SimConfig {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0x51c4);
        self.faults.sicknesses = self.faults.cuts > 0 && self.faults.pauses > 0 && rng.chance(0.5);
        self
    }

    /// Gives database 1 its own replication factor in some runs, without advancing `rng`. Its quorums overlap exactly when those
    /// of database 0 do, so the same guarantees apply to both.
    fn with_second(mut self, rng: &Rng) -> SimConfig {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0x2db1);
        if !rng.chance(0.25) {
            return self;
        }
        let replicas = 1 + rng.below(self.nodes.min(5) as u64) as u8;
        let pairs = (1..=replicas).flat_map(|read| {
            (1..=replicas).map(move |write| Second {
                replicas,
                read,
                write,
            })
        });
        let pairs: Vec<Second> = pairs.filter(|second| self.suits(second)).collect();
        let Some(second) = rng.pick(&pairs).copied() else {
            return self;
        };
        let others = (1..=5).map(|replicas| Second { replicas, ..second });
        let fits =
            |other: &Second| other.read.max(other.write) <= other.replicas && self.suits(other);
        if self.operators.count > 0 {
            let others =
                others.filter(|other| usize::from(other.replicas) <= self.nodes && fits(other));
            self.operators.second = others.map(|other| other.replicas).collect();
        }
        self.options.database_quorums = vec![(1, second.read, second.write)];
        SimConfig {
            second: Some(second),
            ..self
        }
    }

    /// Returns whether a second database's quorums give the same guarantees as those of database 0: each of R + W > N and W > N/2
    /// must hold for both databases or for neither.
    fn suits(
        &self,
        Second {
            replicas,
            read,
            write,
        }: &Second,
    ) -> bool {
        (read + write > *replicas) == self.quorums_meet()
            && (2 * write > *replicas) == self.writes_meet()
    }

    /// Preloads some runs with more data than fits in one anti-entropy message. In some of these runs, network partitions last up
    /// to a minute and delay messages until they heal.
    fn with_old(mut self, rng: &Rng) -> SimConfig {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0x01d5);
        if !rng.chance(0.25) || self.replicas == 1 {
            return self;
        }
        self.old = old::draw(&mut rng);
        self.page = 2 << (10 + rng.below(5));
        // Make anti-entropy messages large enough that a few thousand of them can transfer the preloaded collections.
        self.page = self
            .page
            .max(self.old.iter().sum::<u64>() / 100_000 * 32_768);
        if rng.chance(0.3) && self.faults.cuts + self.faults.pauses > 0 {
            self.faults.longest = Duration::from_secs(60);
            self.chaos += Duration::from_secs(30 + rng.below(60));
            self.think *= 8;
        }
        self
    }

    /// Lowers the large-value thresholds to a few dozen bytes in some runs, to exercise paging, patches and transfers in parts.
    fn with_large_values(mut self, rng: &Rng) -> SimConfig {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0xb10b);
        if rng.chance(0.3) {
            // Raise the large-value thresholds with preloaded collections, which would otherwise be sent in too many pieces.
            let scale = if self.old.is_empty() { 1 } else { 64 };
            self.text_sizes = SizeThresholds {
                edited: 20,
                paged: 20,
                blob: scale * (24 + rng.below(60) as usize),
                message: scale * (150 + rng.below(600) as usize),
                part: scale * (16 + rng.below(100) as usize),
                long_rows: 2 + rng.below(40) as usize,
            };
        }
        self
    }

    /// Enables, in some runs, the maximum clock drift that read leases tolerate.
    fn with_drift(mut self, rng: &Rng) -> SimConfig {
        if Rng::new(rng.clone().next_u64() ^ 0xd21f).chance(0.15) && !self.is_calm() {
            self.drift = 25_000;
        }
        self
    }

    /// Enables memory shortages in some runs that have other faults.
    fn with_shortage(mut self, rng: &Rng) -> SimConfig {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0x00e3);
        if rng.chance(0.2) && !self.is_calm() {
            self.faults.shortage = [0.02, 0.1, 0.3][rng.below(3) as usize];
        }
        self
    }

    /// In a quarter of the runs that have crashes, lets crashed nodes restart at other nodes' addresses.
    fn with_moves(mut self, rng: &Rng) -> SimConfig {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0xadd2);
        self.faults.moves = self.faults.crashes > 0 && rng.chance(0.25);
        self
    }

    /// Returns whether clients write some large values.
    pub(crate) fn has_large_values(&self) -> bool {
        self.text_sizes != SizeThresholds::default()
    }

    /// Gives all databases the same N, which some regression seeds depend on.
    pub fn alike(mut self) -> SimConfig {
        self.options.database_quorums.clear();
        self.operators.second.clear();
        SimConfig {
            second: None,
            ..self
        }
    }

    /// Lets stand-ins serve every command.
    pub fn sloppy(mut self) -> SimConfig {
        self.options.sloppy = StrictDatabases::All;
        self
    }

    /// Selects strict majority quorums, and restricts faults to the network, clocks, pauses and slow disks.
    pub(crate) fn only_links(mut self) -> SimConfig {
        let majority = (self.owners() / 2 + 1) as u8;
        (self.options.read_quorum, self.options.write_quorum) = (majority, majority);
        self.options.strict = StrictDatabases::These(vec![1]);
        (self.strict_clients, self.operators) = (self.clients, Operators::default());
        let Faults {
            cuts,
            pauses,
            longest,
            weather,
            skew_ms,
            slow_disks,
            ..
        } = self.faults;
        self.faults = Faults {
            cuts: cuts.max(1),
            pauses,
            longest,
            weather,
            skew_ms,
            slow_disks,
            ..Faults::default()
        };
        self.alike()
    }

    /// Returns the replication factor of each database.
    pub(crate) fn all_replicas(&self) -> Replicas {
        let mut replicas = Replicas::from(self.replicas);
        self.second
            .iter()
            .for_each(|second| replicas.set_override(Db(1), Some(second.replicas)));
        replicas
    }

    /// Returns the number of owners of a key in the first database.
    pub fn owners(&self) -> usize {
        usize::from(self.replicas).min(self.nodes)
    }

    /// The highest number of owners that any database has.
    pub fn most_owners(&self) -> usize {
        self.second
            .map_or(0, |second| second.replicas.into())
            .max(self.owners())
    }

    /// Returns N, R and W of a database, capped by the number of nodes.
    pub(crate) fn quorums_of(&self, db: Db) -> (usize, usize, usize) {
        match self.second.filter(|_| db == Db(1)) {
            Some(Second {
                replicas,
                read,
                write,
            }) => (replicas.into(), read.into(), write.into()),
            None => {
                let owners = self.owners();
                (
                    owners,
                    usize::from(self.options.read_quorum).clamp(1, owners),
                    self.write_quorum(),
                )
            }
        }
    }

    /// Returns the default W of the first database. No command requests less.
    pub(crate) fn write_quorum(&self) -> usize {
        usize::from(self.options.write_quorum).clamp(1, self.owners())
    }

    /// Returns how many replicas may lose data at the same time without losing an acknowledged write.
    pub(crate) fn may_forget(&self) -> usize {
        [Db(0), Db(1)]
            .map(|db| self.quorums_of(db).2)
            .into_iter()
            .min()
            .unwrap_or(1)
            - 1
    }

    /// Returns whether read and write quorums overlap (R + W > N).
    pub fn quorums_meet(&self) -> bool {
        usize::from(self.options.read_quorum) + self.write_quorum() > self.owners()
    }

    /// Returns whether any two write quorums overlap (W > N/2).
    pub fn writes_meet(&self) -> bool {
        2 * self.write_quorum() > self.owners()
    }

    /// Returns whether a node may lose writes that it acknowledged.
    pub fn forgets(&self) -> bool {
        let Faults {
            crashes,
            ambushes,
            power_cuts,
            wipes,
            rollbacks,
            ..
        } = &self.faults;
        let cuts = *power_cuts && self.sync != SyncPolicy::Always;
        self.may_forget() > 0 && crashes + ambushes > 0 && (cuts || *wipes || *rollbacks)
    }

    /// Returns whether a client uses strict quorums, in which only owners count.
    pub(crate) fn is_strict(&self, client: usize) -> bool {
        client < self.strict_clients
    }

    /// Returns whether a client's reads must see all acknowledged writes. Under faults this needs strict quorums and R + W > N;
    /// sloppy quorums need not overlap.
    pub(crate) fn reads_meet(&self, client: usize) -> bool {
        self.is_calm() || (self.is_strict(client) && self.quorums_meet())
    }

    /// Returns whether a client's writes are serialized, whichever nodes receive them. Under faults this needs strict quorums and
    /// W > N/2 (see rule 7 (terms)).
    pub(crate) fn writes_follow(&self, client: usize) -> bool {
        self.is_calm() || (self.is_strict(client) && self.writes_meet())
    }

    /// Returns whether all clients use strict quorums.
    pub fn all_strict(&self) -> bool {
        self.strict_clients == self.clients
    }

    /// Returns whether the writes of all clients are serialized.
    pub(crate) fn all_follow(&self) -> bool {
        self.all_strict() && self.writes_follow(0)
    }

    /// Returns whether this configuration can expose most bugs: it has at least three owners, overlapping quorums and faults.
    pub(crate) fn shows_much(&self) -> bool {
        self.owners() > 2 && self.quorums_meet() && self.writes_meet() && !self.is_calm()
    }

    /// Returns whether the run is free of faults.
    pub fn is_calm(&self) -> bool {
        let Faults {
            crashes,
            blackouts,
            cuts,
            pauses,
            ambushes,
            skew_ms,
            slow_disks,
            sick_disks,
            ..
        } = &self.faults;
        let sources = crashes + cuts + pauses + ambushes;
        let weather = &self.faults.weather;
        // A peer timeout below 250 ms counts as a fault, because it can expire in a healthy cluster: a simulated disk can take
        // 100 ms, and peers get only half of the timeout to reply.
        let patient = self.options.peer_timeout >= Duration::from_millis(250);
        patient
            && sources == 0
            && !blackouts
            && *skew_ms == 0
            && !slow_disks
            && !sick_disks
            && weather.delay_ms == 0
    }
}

impl Faults {
    fn draw(rng: &mut Rng) -> Faults {
        let faults = Faults::of_all_kinds(rng);
        match rng.below(3) {
            // Run targeted fault sequences alone, so that other faults do not disturb them.
            0 => faults.only_ambushes(rng),
            1 => Faults {
                ambushes: 1,
                ..faults
            },
            _ => faults,
        }
    }

    fn only_ambushes(self, rng: &mut Rng) -> Faults {
        let weather = Weather {
            delay_ms: self.weather.delay_ms,
            ..Weather::default()
        };
        let ambushes = 1 + rng.below(2) as usize;
        Faults {
            ambushes,
            crashes: 0,
            cuts: 0,
            pauses: 0,
            blackouts: false,
            slow_disks: false,
            weather,
            ..self
        }
    }

    fn of_all_kinds(rng: &mut Rng) -> Faults {
        Faults {
            crashes: rng.below(3) as usize,
            down: Duration::from_millis(if rng.chance(0.3) { 6_000 } else { 2_000 }),
            power_cuts: rng.chance(0.6),
            wipes: rng.chance(0.4),
            spares_last_copies: false,
            rollbacks: rng.chance(0.4),
            blackouts: rng.chance(0.2),
            cuts: rng.below(3) as usize,
            pauses: rng.below(3) as usize,
            longest: Duration::ZERO,
            ambushes: 0,
            weather: Weather {
                loss: sometimes(rng, 0.3),
                duplication: sometimes(rng, 0.3),
                reordering: sometimes(rng, 0.3),
                delay_ms: 1 + rng.below(30),
            },
            skew_ms: match rng.below(4) {
                0 | 1 => 0,
                2 => 1 + rng.below(5_000),
                _ => 1 + rng.below(HOUR_MS),
            },
            slow_disks: rng.chance(0.4),
            sick_disks: rng.chance(0.4),
            shortage: 0.0,
            moves: false,
            sicknesses: false,
        }
    }
}

const HOUR_MS: u64 = 3_600_000;

/// Returns a random probability below `most` in half of the runs, and 0 in the others.
fn sometimes(rng: &mut Rng, most: f64) -> f64 {
    if rng.chance(0.5) {
        most * rng.below(1000) as f64 / 1000.0
    } else {
        0.0
    }
}

/// Generates random node options. `strict` makes database 1, which clients flush, use strict quorums: `FLUSHDB` ignores the
/// client's own quorum setting.
fn options(rng: &mut Rng, read_quorum: u8, write_quorum: u8, strict: bool) -> NodeOptions {
    NodeOptions {
        databases: 2,
        read_quorum,
        write_quorum,
        database_quorums: Vec::new(),
        strict: StrictDatabases::These(if strict { vec![1] } else { Vec::new() }),
        // Most runs let every command use stand-ins, which gives the most to merge.
        sloppy: if Rng::new(rng.clone().next_u64() ^ 0x5109).chance(0.7) {
            StrictDatabases::All
        } else {
            NodeOptions::default().sloppy
        },
        peer_timeout: Duration::from_millis(150 + rng.below(500)),
        failure_timeout: Duration::from_millis(
            200 + [800, 800, 2_000].map(|most| rng.below(most))[rng.below(3) as usize],
        ),
        max_skew: Duration::from_millis(100 + rng.below(500)),
        sync_interval: Duration::from_millis(
            if rng.chance(0.3) { 100 } else { 500 } + rng.below(2_000),
        ),
        joins_staged: false,
        lanes: 1 + Rng::new(rng.clone().next_u64() ^ 0x1a9e).below(4) as usize,
        backups: std::path::PathBuf::new(),
    }
}
