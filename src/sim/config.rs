//! What a seed draws: the shape of its cluster, its settings, its clients and its weather.

use std::time::Duration;

use super::layouts::Operators;
use super::old;
use crate::base::id::Db;
use crate::base::rng::Rng;
use crate::config::StrictDatabases;
use crate::model::TextSizes;
use crate::node::NodeOptions;
use crate::replication::repair::throttle::Rules;
use crate::ring::{Partitions, Replicas};
use crate::storage::SyncPolicy;

/// Everything that a run depends on besides its random numbers.
#[derive(Debug, Clone)]
pub struct SimConfig {
    /// How many nodes, 1 to 9.
    pub nodes: usize,
    /// N as it is set, 1 to 5; no more than `nodes` count.
    pub replicas: u8,
    /// Nodes send no batches and hold no read leases.
    pub unbatched: bool,
    /// Nodes take no steps, as beside a node of 0.2.0.
    pub unfenced: bool,
    /// The first owner of each partition coordinates it.
    pub spread: bool,
    /// By how many millionths a third of the nodes' uptime clocks are too fast, and a third too slow.
    pub drift: i64,
    /// What the second database has for itself.
    pub second: Option<Second>,
    /// How many zones the nodes stand in, in turn; 0 for none.
    pub zones: usize,
    /// How the slots are cut: few partitions, so that clients meet.
    pub partitions: Partitions,
    /// Settings of every node.
    pub options: NodeOptions,
    /// When disks are synced.
    pub sync: SyncPolicy,
    /// Bytes for each node's row cache.
    pub cache_bytes: u64,
    /// Bytes of hints that a node keeps: few now and then, so that they are not all.
    pub hint_limit: u64,
    /// How many clients.
    pub clients: usize,
    /// How many of them, the first ones, let only owners count.
    pub strict_clients: usize,
    /// Longest pause between two commands of a client.
    pub think: Duration,
    /// Keys of each family: few, so that clients meet.
    pub keys: u64,
    /// How long clients and faults run.
    pub chaos: Duration,
    /// What goes wrong.
    pub faults: Faults,
    /// Whether clients flush a database now and then.
    pub flushes: bool,
    /// Whether half of the commands are about collections.
    pub collections: bool,
    /// Whether clients do nothing but compete for numbers, locks and the ends of strings.
    pub contended: bool,
    /// How many members each collection has that is there when it begins.
    pub old: Vec<u64>,
    /// Most bytes of rows in one message of a comparison.
    pub page: u64,
    /// From which sizes on values are paged, and travel in parts.
    pub text_sizes: TextSizes,
    /// The layout changes that operators make.
    pub operators: Operators,
}

/// N, R and W of the second database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Second {
    /// No more than there are nodes.
    pub replicas: u8,
    /// R.
    pub read: u8,
    /// W.
    pub write: u8,
}

/// What goes wrong, and how often. Sources of faults run side by side, so that faults overlap.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// How many sources of crashes.
    pub crashes: usize,
    /// Longest time that a crashed node stays down.
    pub down: Duration,
    /// A crash may be a power cut.
    pub power_cuts: bool,
    /// A node may come back with an empty disk.
    pub wipes: bool,
    /// A node may come back with an older disk, with or without the mark of then.
    pub rollbacks: bool,
    /// Now and then all nodes crash at once.
    pub blackouts: bool,
    /// Nodes dial addresses, and return from crashes at those of others.
    pub moves: bool,
    /// How many sources of cuts.
    pub cuts: usize,
    /// How many sources of pauses.
    pub pauses: usize,
    /// How long a cut or a pause may last, if not a few seconds.
    pub longest: Duration,
    /// How many sources of ambushes.
    pub ambushes: usize,
    /// Worst weather: a message is lost, duplicated, overtaken with up to these chances.
    pub weather: Weather,
    /// Clocks are set wrong and jump by up to so many milliseconds.
    pub skew_ms: u64,
    /// Disks become slow now and then.
    pub slow_disks: bool,
    /// Disks are full, or refuse to write, for a while now and then.
    pub sick_disks: bool,
    /// The chance that a node finds no memory when it asks for some; 0 for no `maxmemory`.
    pub shortage: f64,
}

/// What happens to messages.
#[derive(Debug, Clone, Copy, Default)]
pub struct Weather {
    /// Chance of being lost.
    pub loss: f64,
    /// Chance of being delivered twice.
    pub duplication: f64,
    /// Chance of being overtaken by later ones.
    pub reordering: f64,
    /// Longest way, in milliseconds.
    pub delay_ms: u64,
}

impl Faults {
    /// Whether no node is stopped during the run.
    pub fn nobody_ends(&self) -> bool {
        self.crashes + self.ambushes == 0 && !self.blackouts && !self.sick_disks
    }
}

impl SimConfig {
    /// Draws a configuration.
    pub fn draw(rng: &mut Rng) -> SimConfig {
        // Mostly as clusters are.
        let nodes = match rng.below(20) {
            0 | 1 => 1 + rng.below(2),
            2..=14 => 3 + rng.below(3),
            _ => 3 + rng.below(7),
        } as usize;
        let replicas = [3, 3, 3, 3, 3, 5, 5, 4, 4, 2, 1][rng.below(11) as usize];
        let owners = u64::from(replicas).min(nodes as u64);
        let pick = |rng: &mut Rng| 1 + rng.below(owners) as u8;
        // Majorities, as most clusters have them.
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
            nodes,
            replicas,
            unbatched: false,
            spread: rng.clone().fork().fork().chance(0.3),
            unfenced: rng.clone().fork().chance(0.2),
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
            page: Rules::default().page,
            text_sizes: TextSizes::default(),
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
    }

    /// Gives the second database an N of its own in a part of the runs, without taking anything from the stream of chance that
    /// all else depends on. Its quorums meet where those of the first do, so that one promise holds for both.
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

    /// Whether quorums of the second database meet where those of the first do.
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

    /// Some clusters are old: much is there, and what is compared does not fit into one message. In some of these cuts last for up to
    /// a minute, and what was sent before arrives after them.
    fn with_old(mut self, rng: &Rng) -> SimConfig {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0x01d5);
        if !rng.chance(0.25) || self.replicas == 1 {
            return self;
        }
        self.old = old::draw(&mut rng);
        self.page = 2 << (10 + rng.below(5));
        // No collection takes more than some thousand pages.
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

    /// In some clusters values of some dozen bytes are large: they are paged, patched, and fetched in parts.
    fn with_large_values(mut self, rng: &Rng) -> SimConfig {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0xb10b);
        if rng.chance(0.3) {
            // Old collections would take too many parts.
            let scale = if self.old.is_empty() { 1 } else { 64 };
            self.text_sizes = TextSizes {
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

    /// In some clusters the pace of clocks differs by as much as read leases allow.
    fn with_drift(mut self, rng: &Rng) -> SimConfig {
        if Rng::new(rng.clone().next_u64() ^ 0xd21f).chance(0.15) && !self.is_calm() {
            self.drift = 25_000;
        }
        self
    }

    /// In some clusters memory runs short while the other faults last.
    fn with_shortage(mut self, rng: &Rng) -> SimConfig {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0x00e3);
        if rng.chance(0.2) && !self.is_calm() {
            self.faults.shortage = [0.02, 0.1, 0.3][rng.below(3) as usize];
        }
        self
    }

    /// In some clusters whose nodes crash, addresses change hands.
    fn with_moves(mut self, rng: &Rng) -> SimConfig {
        let mut rng = Rng::new(rng.clone().next_u64() ^ 0xadd2);
        self.faults.moves = self.faults.crashes > 0 && rng.chance(0.25);
        self
    }

    /// Whether some of the values that clients write are to be large.
    pub fn has_large_values(&self) -> bool {
        self.text_sizes != TextSizes::default()
    }

    /// All databases have one N, as it was when earlier seeds were found.
    pub fn alike(mut self) -> SimConfig {
        self.options.database_quorums.clear();
        self.operators.second.clear();
        SimConfig {
            second: None,
            ..self
        }
    }

    /// Majorities of owners, strict clients, and only links, clocks, pauses and the weather go wrong.
    pub fn only_links(mut self) -> SimConfig {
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

    /// N by database.
    pub fn all_replicas(&self) -> Replicas {
        let mut replicas = Replicas::from(self.replicas);
        self.second
            .iter()
            .for_each(|second| replicas.set_own(Db(1), Some(second.replicas)));
        replicas
    }

    /// How many owners a key of the first database has.
    pub fn owners(&self) -> usize {
        usize::from(self.replicas).min(self.nodes)
    }

    /// The highest number of owners that any database has.
    pub fn most_owners(&self) -> usize {
        self.second
            .map_or(0, |second| second.replicas.into())
            .max(self.owners())
    }

    /// N, R and W of a database, as far as there are nodes.
    pub fn quorums_of(&self, db: Db) -> (usize, usize, usize) {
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

    /// W of most commands in the first database; none asks for less.
    pub fn write_quorum(&self) -> usize {
        usize::from(self.options.write_quorum).clamp(1, self.owners())
    }

    /// How many replicas may have forgotten data at a time without losing an acknowledged write.
    pub fn may_forget(&self) -> usize {
        [Db(0), Db(1)]
            .map(|db| self.quorums_of(db).2)
            .into_iter()
            .min()
            .unwrap_or(1)
            - 1
    }

    /// R and W meet in at least one owner.
    pub fn quorums_meet(&self) -> bool {
        usize::from(self.options.read_quorum) + self.write_quorum() > self.owners()
    }

    /// Any two writes meet in at least one owner.
    pub fn writes_meet(&self) -> bool {
        2 * self.write_quorum() > self.owners()
    }

    /// Nodes may forget what they had acknowledged.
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

    /// Whether a client lets only owners count.
    pub fn is_strict(&self, client: usize) -> bool {
        client < self.strict_clients
    }

    /// Whether what a client reads was acknowledged to it or to others before: where only owners count, and R + W > N.
    /// Through stand-ins R + W > N never holds.
    pub fn reads_meet(&self, client: usize) -> bool {
        self.is_calm() || (self.is_strict(client) && self.quorums_meet())
    }

    /// Whether writes of a client follow each other, wherever it sends them: where only owners count, and W > N/2 (see
    /// rule 7 (terms)).
    pub fn writes_follow(&self, client: usize) -> bool {
        self.is_calm() || (self.is_strict(client) && self.writes_meet())
    }

    /// Whether all clients are strict.
    pub fn all_strict(&self) -> bool {
        self.strict_clients == self.clients
    }

    /// Whether writes of all clients follow each other.
    pub fn all_follow(&self) -> bool {
        self.all_strict() && self.writes_follow(0)
    }

    /// Whether runs of this configuration can show most bugs: three owners, quorums that meet,
    /// faults.
    pub fn shows_much(&self) -> bool {
        self.owners() > 2 && self.quorums_meet() && self.writes_meet() && !self.is_calm()
    }

    /// Nothing goes wrong.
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
        // Disks take up to 100 ms now and then, and half of the timeout is for hearing others.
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
            // Nothing else keeps them from taking effect.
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
        }
    }
}

const HOUR_MS: u64 = 3_600_000;

/// A chance below `most` in half of the runs, none in the others.
fn sometimes(rng: &mut Rng, most: f64) -> f64 {
    if rng.chance(0.5) {
        most * rng.below(1000) as f64 / 1000.0
    } else {
        0.0
    }
}

/// With `strict` only owners count in the database that is flushed: a flush goes by its database alone.
fn options(rng: &mut Rng, read_quorum: u8, write_quorum: u8, strict: bool) -> NodeOptions {
    NodeOptions {
        databases: 2,
        read_quorum,
        write_quorum,
        database_quorums: Vec::new(),
        strict: StrictDatabases::These(if strict { vec![1] } else { Vec::new() }),
        peer_timeout: Duration::from_millis(150 + rng.below(500)),
        failure_timeout: Duration::from_millis(
            200 + [800, 800, 2_000].map(|most| rng.below(most))[rng.below(3) as usize],
        ),
        max_skew: Duration::from_millis(100 + rng.below(500)),
        sync_interval: Duration::from_millis(
            if rng.chance(0.3) { 100 } else { 500 } + rng.below(2_000),
        ),
        joins_staged: false,
        backups: std::path::PathBuf::new(),
    }
}
