//! Transactions, scripts and commands of real processes are strictly serializable. See `tests/support/list_append`
//! and `tests/support/single_keys`.
//!
//! Three-node clusters use the defaults, and five-node clusters use strict quorums. Each round has its own keys and history,
//! logged in `clients.log`. `REDYNAMO_SEED` repeats a fault sequence, and `REDYNAMO_SOAK_MINUTES` sets the duration of each long
//! test.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use redynamo::base::rng::Rng;

use super::arena::within;
use super::client::Told;
use super::cluster::Cluster;
use super::list_append::history::Outcome;
use super::list_append::requests::{Command, Connection, Keyspace, Request, SCRIPT};
use super::list_append::workload::pipelines::Pipelining;
use super::list_append::workload::{KINDS, Tally, Workload, too_few};
use super::logbook::Logbook;
use super::mixed::clock;
use super::nemesis::{Fault, Nemesis};
use super::net::address;
use super::number;
use super::wire::{Value, Wire, request};

/// The number of transaction clients, spread over all nodes.
const CLIENTS: usize = 10;
/// The number of additional clients that send single-key commands simultaneously.
const SINGLE_CLIENTS: usize = 5;
/// Clients send requests at multiples of this interval, so that even a light load causes contention.
const TICK_MS: u64 = 6;
/// The longest pause between a client's requests, in ticks.
const THINK_TICKS: u64 = 5;
/// How long a client waits for an answer.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long clients contend before and after the faults.
const CALM: Duration = Duration::from_secs(2);
/// Requests may still fail for this long after a fault ends.
const AFTERMATH: Duration = Duration::from_secs(3);
/// The minimum number of successful requests of each kind per round of faults.
const LEAST_DONE: usize = 3;
const ROUNDS_TO_MAKE_UP: usize = 3;

const COMMON_FAULTS: &[Fault] = &[Fault::Kill, Fault::Partition, Fault::Pause];
const SHORT: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn a_single_node_is_strictly_serializable() {
    within(
        "serializable::a_single_node_is_strictly_serializable",
        |dir| {
            let mut run = Run::begin(dir, 1, &[]);
            run.round_without_faults();
            run.conclude();
        },
    );
}

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn three_nodes_are_serializable_under_common_faults() {
    within(
        "serializable::three_nodes_are_serializable_under_common_faults",
        |dir| {
            Run::begin(dir, 3, COMMON_FAULTS).go_on_for(SHORT, SHORT);
        },
    );
}

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn five_nodes_are_serializable_under_common_faults() {
    within(
        "serializable::five_nodes_are_serializable_under_common_faults",
        |dir| {
            Run::begin(dir, 5, COMMON_FAULTS).go_on_for(SHORT, SHORT);
        },
    );
}

mod long {
    use super::{Duration, Fault, Path, Run, number, within};
    use crate::mixed::MENU;

    fn soak(dir: &Path, nodes: usize, menu: &[Fault]) {
        let time = Duration::from_secs(60 * number("REDYNAMO_SOAK_MINUTES").unwrap_or(3));
        let mut run = Run::begin(dir, nodes, menu);
        // A long run collects enough requests at a lower rate, which saves CPU.
        run.tick_ms = 40;
        run.go_on_for(time, Duration::from_secs(25));
    }

    #[test]
    #[ignore = "long: minutes of faults"]
    fn three_nodes_are_serializable_under_all_faults() {
        within(
            "serializable::long::three_nodes_are_serializable_under_all_faults",
            |dir| {
                let mut menu = MENU.to_vec();
                // A smaller N would enable sloppy quorums, and no node can leave a cluster of N nodes.
                menu.retain(|fault| !matches!(fault, Fault::Owners | Fault::Leave));
                soak(dir, 3, &menu);
            },
        );
    }

    #[test]
    #[ignore = "long: minutes of faults"]
    fn five_nodes_are_serializable_under_all_faults() {
        within(
            "serializable::long::five_nodes_are_serializable_under_all_faults",
            |dir| {
                soak(dir, 5, MENU);
            },
        );
    }
}

struct Run {
    cluster: Cluster,
    book: Arc<Logbook>,
    nemesis: Nemesis,
    rng: Rng,
    tick_ms: u64,
}

impl Run {
    fn begin(dir: &Path, nodes: usize, menu: &[Fault]) -> Run {
        let seed = number("REDYNAMO_SEED").unwrap_or_else(clock);
        println!("REDYNAMO_SEED={seed}");
        let words: &[&str] = if nodes > 3 {
            &["--strict-databases", "all"]
        } else {
            &[]
        };
        let small_disks = 2 * usize::from(menu.contains(&Fault::FullDisk));
        let (mut rng, book) = (Rng::new(seed), Arc::new(Logbook::new(dir)));
        Run {
            cluster: Cluster::of(nodes, small_disks, dir, words),
            nemesis: Nemesis::new(rng.fork(), menu, &book),
            book,
            rng,
            tick_ms: TICK_MS,
        }
    }

    /// Runs one round without faults, then rounds with faults for `rage` each, until `time` elapses or a check fails.
    fn go_on_for(mut self, time: Duration, rage: Duration) {
        self.round_without_faults();
        let end = Instant::now() + time;
        let mut tally = Tally::new();
        for round in 1.. {
            let workload = self.next_workload();
            let healed = contend(
                &workload,
                self.cluster.len(),
                self.tick_ms,
                self.rng.fork(),
                || {
                    self.nemesis.rage(&mut self.cluster, rage);
                    workload.count(0, &mut tally);
                    self.nemesis.heal(&mut self.cluster)
                },
            );
            self.note(healed.err());
            sleep(AFTERMATH);
            self.end_round(&workload, "after all was healed");
            // Overlapping faults can leave no majority for a whole round. Further rounds must then make up for it.
            let shortfall = too_few(&tally, round * LEAST_DONE);
            let may_end = shortfall.is_none() || round >= ROUNDS_TO_MAKE_UP;
            if Instant::now() >= end && may_end || !self.book.violations().is_empty() {
                self.note(shortfall);
                break;
            }
        }
        println!("(done, sent) under {:?}: {tally:?}", self.nemesis.counts);
        self.conclude();
    }

    fn round_without_faults(&mut self) {
        let workload = self.next_workload();
        self.end_round(&workload, "without any fault");
        let mut tally = Tally::new();
        workload.count(0, &mut tally);
        println!("(done, sent) without faults: {tally:?}");
    }

    fn next_workload(&mut self) -> Workload {
        self.book.next_round();
        let (book, round) = (self.book.clone(), self.book.round());
        let keyspace = Keyspace {
            // `Cluster` derives a key's database from its first letter.
            prefixes: vec![format!("k{round}:"), format!("d{round}:")],
            // At this element size, a string is replicated as patches after a few appends, and stored in pages halfway through
            // its use.
            wide: 1_100,
        };
        Workload::new(keyspace, self.rng.fork(), move |step| {
            book.line(format_args!("round {round}: {step}"));
        })
    }

    /// Runs requests that must all succeed, reads all keys, and checks the history.
    fn end_round(&mut self, workload: &Workload, when: &str) {
        let (nodes, since) = (self.cluster.len(), workload.moment());
        contend(workload, nodes, self.tick_ms, self.rng.fork(), || {
            sleep(CALM)
        });
        let mut connections: Vec<_> = (0..nodes).map(TcpConnection::to).collect();
        // Without contention, even a `WATCH` transaction must succeed.
        for (kind, at) in KINDS.into_iter().zip((0..nodes).cycle()) {
            wait(workload.step(kind, &mut connections[at]));
        }
        // Read before and after anti-entropy, which must not resurrect any data.
        let keys = wait(workload.read_all(&mut connections));
        let keys = keys.into_iter().map(Bytes::from).collect();
        self.note(self.cluster.wait_until_equal(keys).err());
        self.nemesis.all_is_equal();
        connections.rotate_left(1);
        wait(workload.read_all(&mut connections));
        self.note(workload.anomalies());
        self.note(workload.failures(since, when));
        let panicked = self
            .cluster
            .nodes
            .iter()
            .filter(|it| it.log().contains("panicked"));
        self.note(panicked.map(|node| format!("{} panicked", node.name)));
    }

    fn note(&self, violations: impl IntoIterator<Item = String>) {
        let round = self.book.round();
        for what in violations {
            self.book.violation(format!("round {round}: {what}"));
        }
    }

    fn conclude(self) {
        let violations = self.book.violations();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }
}

/// Runs workload clients on all nodes until `meanwhile` returns.
fn contend<T>(
    workload: &Workload,
    nodes: usize,
    tick_ms: u64,
    mut rng: Rng,
    meanwhile: impl FnOnce() -> T,
) -> T {
    scope(|scope| {
        // The clients stop when this is dropped, even on a panic.
        let running = Arc::new(());
        let began = Instant::now();
        let until_next = move |period: u64| period - began.elapsed().as_millis() as u64 % period;
        for client in 0..CLIENTS + SINGLE_CLIENTS {
            let (running, mut rng) = (Arc::downgrade(&running), rng.fork());
            scope.spawn(move || {
                let mut connection = TcpConnection::to(client % nodes);
                while running.strong_count() > 0 {
                    // Skip requests while the node is unreachable, to keep the history short.
                    let pause = if connection.open().is_err() {
                        tick_ms * THINK_TICKS
                    } else if client < CLIENTS {
                        if rng.chance(0.1) {
                            wait(workload.pipeline(&mut connection));
                        } else {
                            wait(workload.any_step(&mut connection));
                        }
                        until_next(tick_ms) + tick_ms * rng.below(THINK_TICKS)
                    } else {
                        wait(workload.any_single(&mut connection));
                        until_next(tick_ms * THINK_TICKS)
                    };
                    sleep(Duration::from_millis(pause));
                }
            });
        }
        meanwhile()
    })
}

/// Runs a workload future to completion. It is async only for the simulator; these sockets block.
fn wait<T>(work: impl Future<Output = T>) -> T {
    work.now_or_never().expect("sockets block")
}

/// A connection that reconnects after each failure, which also clears its `WATCH` state.
struct TcpConnection {
    at: usize,
    wire: Option<Wire>,
}

impl TcpConnection {
    fn to(at: usize) -> TcpConnection {
        TcpConnection { at, wire: None }
    }

    fn open(&mut self) -> io::Result<&mut Wire> {
        let wire = self
            .wire
            .take()
            .map_or_else(|| Wire::dial(address(self.at), TIMEOUT), Ok)?;
        Ok(self.wire.insert(wire))
    }

    fn write(&mut self, db: u8, bytes: &[u8]) -> Result<(), Outcome> {
        let wire = self
            .open()
            .map_err(|error| Outcome::NotDone(error.to_string()))?;
        // Send `SELECT` separately: if a starting node refuses it, the commands must not run in the wrong database.
        match wire.try_call(&["SELECT", &db.to_string()]) {
            Ok(reply) if !reply.is_error() => {}
            refused => return Err(Outcome::NotDone(format!("SELECT: {refused:?}"))),
        }
        wire.send(bytes)
            .map_err(|error| Outcome::Open(error.to_string()))
    }

    fn read(&mut self, commands: &[Vec<u8>]) -> Result<Value, Outcome> {
        let wire = self
            .wire
            .as_mut()
            .ok_or(Outcome::Open("an earlier reply is missing".into()))?;
        let broken = |error: io::Error| Outcome::Open(error.to_string());
        let replies = commands.iter().map(|_| wire.read().map_err(broken));
        let mut replies = replies
            .collect::<Result<Vec<_>, _>>()
            .inspect_err(|_| self.wire = None)?;
        // The first error says why an `EXEC` was discarded.
        let Some(error) = replies.iter().find(|it| it.is_error()) else {
            let mut reply = replies.pop().unwrap();
            if let Value::Many(items) = &mut reply {
                // The workload expects no replies to the `SELECT`s within a transaction.
                let selects = ["0", "1"].map(|db| request(&["SELECT", db]));
                let mut queued = commands.iter().skip(1);
                items.retain(|_| queued.next().is_none_or(|it| !selects.contains(it)));
            }
            return Ok(reply);
        };
        Err(match Told::of_error(error.text()) {
            Some(Told::NotDone(text)) => Outcome::NotDone(text),
            Some(Told::Unknown(text)) => Outcome::Unknown(text),
            _ => Outcome::Malformed(error.text()),
        })
    }
}

impl Connection for TcpConnection {
    fn node(&self) -> usize {
        self.at + 1
    }

    async fn send(&mut self, asked: Request) -> Result<Value, Outcome> {
        self.send_all(vec![asked]).await.remove(0)
    }
}

impl Pipelining for TcpConnection {
    async fn send_all(&mut self, requests: Vec<Request>) -> Vec<Result<Value, Outcome>> {
        let (dbs, all): (Vec<_>, Vec<_>) = requests.into_iter().map(commands_of).unzip();
        let sent = self.write(dbs[0], &all.concat().concat());
        let replies = Vec::from_iter(
            all.iter()
                .map(|it| sent.clone().and_then(|()| self.read(it))),
        );
        if replies.iter().any(Result::is_err) {
            self.wire = None;
        }
        replies
    }
}

/// Returns a request's initial database and its encoded commands.
fn commands_of(asked: Request) -> (u8, Vec<Vec<u8>>) {
    match asked {
        Request::Command(Command { db, words }) => (db, vec![request(&words)]),
        Request::Watch { db, key } => (db, vec![request(&["WATCH", &key])]),
        Request::Script { db, keys, args } => {
            let head = vec!["EVAL".into(), SCRIPT.into(), keys.len().to_string()];
            (db, vec![request(&[head, keys, args].concat())])
        }
        Request::Transaction(queued) => {
            let mut commands = vec![request(&["MULTI"])];
            let mut selected = queued[0].db;
            for Command { db, words } in &queued {
                if std::mem::replace(&mut selected, *db) != *db {
                    commands.push(request(&["SELECT", &db.to_string()]));
                }
                commands.push(request(words));
            }
            commands.push(request(&["EXEC"]));
            (queued[0].db, commands)
        }
    }
}
