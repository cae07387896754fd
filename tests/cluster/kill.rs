//! Kills nodes with SIGKILL while clients write through all three. Acknowledged writes must survive, refused writes must not
//! appear, and no increment may count twice.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;

use super::process::{ALONE, Cluster, TIMEOUT, holdings};
use super::wire::{Value, Wire, request};

/// The number of writing clients, spread evenly over the nodes.
const WORKERS: usize = 12;
/// The number of counters that all clients increment.
const COUNTERS: usize = 200;
/// The number of private keys that each client overwrites repeatedly.
const REWRITTEN: u64 = 20;
/// The number of private keys that each client appends to.
const LOGS: u64 = 5;
/// Requests may fail for this long after a kill, until those in flight have timed out.
const GRACE: Duration = Duration::from_secs(3);

fn keys() -> u64 {
    std::env::var("REDYNAMO_KILL_KEYS").map_or(10_000, |text| text.parse().unwrap())
}

/// Returns the number of node kills in a run.
fn kills() -> u64 {
    std::env::var("REDYNAMO_KILLS").map_or(2, |text| text.parse().unwrap())
}

#[derive(Debug, Clone, Copy)]
enum Op {
    /// Writes a unique key once.
    Set(u64),
    /// Writes two unique keys in one command.
    Pair(u64),
    /// Writes the next version of a key that only this client writes.
    Rewrite { key: u64, version: u64 },
    /// Appends to a private key, which requires the coordinator to have the current value.
    Append { key: u64, id: u64 },
    /// Increments the shared counter with this index.
    Increment(usize),
}

/// The result of an operation as its client sees it.
#[derive(Debug, Clone, PartialEq)]
enum Outcome {
    Done,
    /// An error that guarantees that the write was not applied.
    Refused(String),
    /// An `UNKNOWN` error or a broken connection: the write may have been applied.
    Unknown(String),
}

impl Outcome {
    fn of_error(text: &str) -> Outcome {
        if text.starts_with("NOREPLICAS") {
            Outcome::Refused(text.to_owned())
        } else if text.starts_with("UNKNOWN") {
            Outcome::Unknown(text.to_owned())
        } else {
            panic!("an error that says neither done nor unknown: {text}")
        }
    }
}

trait Client {
    /// Runs operations, and returns their outcomes and whether the connection is still usable.
    fn run(&mut self, name: usize, ops: &[Op]) -> (Vec<Outcome>, bool);
}

/// A redis-rs client that sends one command at a time.
struct Library(redis::Connection);

impl Library {
    fn open(port: u16) -> Option<Library> {
        let client = redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
        let connection = client
            .get_connection_with_timeout(Duration::from_secs(5))
            .ok()?;
        connection
            .set_read_timeout(Some(super::wire::TIMEOUT))
            .unwrap();
        Some(Library(connection))
    }
}

impl Client for Library {
    fn run(&mut self, name: usize, ops: &[Op]) -> (Vec<Outcome>, bool) {
        let mut outcomes = Vec::new();
        for op in ops {
            let words = op.words(name);
            let mut command = redis::cmd(&words[0]);
            words[1..].iter().for_each(|word| {
                command.arg(word);
            });
            match command.query::<redis::Value>(&mut self.0) {
                Ok(_) => outcomes.push(Outcome::Done),
                Err(error) => match error.code() {
                    Some(code) => {
                        outcomes.push(Outcome::of_error(&format!(
                            "{code} {}",
                            error.detail().unwrap_or_default()
                        )));
                    }
                    None => {
                        // The caller sends the remaining operations on a new connection.
                        outcomes.push(Outcome::Unknown(error.to_string()));
                        return (outcomes, false);
                    }
                },
            }
        }
        (outcomes, true)
    }
}

/// A client that pipelines its commands.
struct Pipeline(Wire);

impl Client for Pipeline {
    fn run(&mut self, name: usize, ops: &[Op]) -> (Vec<Outcome>, bool) {
        let bytes: Vec<u8> = ops.iter().flat_map(|op| request(&op.words(name))).collect();
        let sent = self.0.send(&bytes);
        let mut outcomes = Vec::new();
        for _ in ops {
            outcomes.push(match self.0.read() {
                Ok(Value::Error(text)) => Outcome::of_error(&text),
                Ok(_) => Outcome::Done,
                Err(error) => Outcome::Unknown(error.to_string()),
            });
        }
        let good = sent.is_ok()
            && !matches!(outcomes.last(), Some(Outcome::Unknown(why)) if !why.starts_with("UNKNOWN"));
        (outcomes, good)
    }
}

impl Op {
    fn words(&self, name: usize) -> Vec<String> {
        match self {
            Op::Set(id) => vec!["SET".to_owned(), set_key(name, *id), set_value(name, *id)],
            Op::Pair(id) => {
                let [one, other] = pair_keys(name, *id);
                vec![
                    "MSET".to_owned(),
                    one,
                    set_value(name, *id),
                    other,
                    set_value(name, *id),
                ]
            }
            Op::Rewrite { key, version } => vec![
                "SET".to_owned(),
                rewritten_key(name, *key),
                version.to_string(),
            ],
            Op::Append { key, id } => {
                vec!["APPEND".to_owned(), log_key(name, *key), format!("{id} ")]
            }
            Op::Increment(counter) => vec!["INCR".to_owned(), counter_key(*counter)],
        }
    }
}

fn set_key(name: usize, id: u64) -> String {
    format!("set:{name}:{id}")
}

fn pair_keys(name: usize, id: u64) -> [String; 2] {
    [format!("one:{name}:{id}"), format!("other:{name}:{id}")]
}

fn set_value(name: usize, id: u64) -> String {
    format!("value of {id} by {name}")
}

fn rewritten_key(name: usize, key: u64) -> String {
    format!("again:{name}:{key}")
}

fn log_key(name: usize, key: u64) -> String {
    format!("log:{name}:{key}")
}

fn counter_key(counter: usize) -> String {
    format!("counter:{counter}")
}

/// The versions that a repeatedly overwritten key may hold.
#[derive(Default)]
struct Versions {
    acknowledged: u64,
    /// Versions whose writes have an unknown outcome and may still take effect.
    unknown: Vec<u64>,
}

/// A client's operations and their outcomes.
struct ClientLog {
    sets: Vec<(u64, Outcome)>,
    pairs: Vec<(u64, Outcome)>,
    rewritten: BTreeMap<u64, Versions>,
    appended: BTreeMap<u64, Vec<(u64, Outcome)>>,
    /// Per counter, the number of acknowledged increments and of those with an unknown outcome.
    increments: Vec<(u64, u64)>,
    failures: Vec<(Instant, String)>,
}

/// A writing client that switches to the next node when its connection fails.
struct Worker<'t> {
    name: usize,
    ports: &'t [u16],
    /// The offset of the current node from the client's preferred node.
    away: usize,
    client: Option<Box<dyn Client>>,
    client_log: ClientLog,
}

impl Worker<'_> {
    fn work(mut self, share: u64, done: &AtomicU64) -> ClientLog {
        let mut rng = Rng::new(self.name as u64);
        let mut ops = Vec::new();
        for id in 0..share {
            ops.push(Op::Set(id));
            if id % 2 == 0 {
                ops.push(Op::Increment(rng.below(COUNTERS as u64) as usize));
            }
            if id % 10 == 0 {
                ops.push(Op::Pair(id));
            }
            if id % 10 == 5 {
                ops.push(Op::Append {
                    key: rng.below(LOGS),
                    id,
                });
            }
            if id % 5 == 0 {
                ops.push(Op::Rewrite {
                    key: rng.below(REWRITTEN),
                    version: id + 1,
                });
            }
        }
        let mut at = 0;
        while at < ops.len() {
            let batch = &ops[at..ops.len().min(at + 16)];
            let name = self.name;
            let (outcomes, good) = self.client().run(name, batch);
            if !good {
                self.client = None;
            }
            let failed = outcomes.iter().any(|outcome| *outcome != Outcome::Done);
            at += outcomes.len();
            batch
                .iter()
                .zip(outcomes)
                .for_each(|(op, outcome)| self.note(*op, outcome));
            done.fetch_add(16, Ordering::Relaxed);
            if failed {
                sleep(Duration::from_millis(20));
            } else if self.away > 0 && rng.chance(0.02) {
                // Reconnect to the preferred node, which may have restarted.
                self.away = 0;
                self.client = None;
            }
        }
        self.client_log
    }

    /// Returns the connection, reconnecting to the next available node if necessary.
    fn client(&mut self) -> &mut dyn Client {
        let began = Instant::now();
        while self.client.is_none() {
            let port = self.ports[(self.name + self.away) % self.ports.len()];
            self.client = match self.name / self.ports.len() % 2 {
                0 => Library::open(port).map(|client| Box::new(client) as Box<dyn Client>),
                _ => Wire::open(port)
                    .ok()
                    .map(|wire| Box::new(Pipeline(wire)) as Box<dyn Client>),
            };
            if self.client.is_none() {
                assert!(began.elapsed() < TIMEOUT, "no node accepts connections");
                self.away += 1;
                sleep(Duration::from_millis(5));
            }
        }
        &mut **self.client.as_mut().unwrap()
    }

    fn note(&mut self, op: Op, outcome: Outcome) {
        if let Outcome::Refused(why) | Outcome::Unknown(why) = &outcome {
            self.client_log.failures.push((Instant::now(), why.clone()));
        }
        match op {
            Op::Set(id) => self.client_log.sets.push((id, outcome)),
            Op::Pair(id) => self.client_log.pairs.push((id, outcome)),
            Op::Append { key, id } => self
                .client_log
                .appended
                .entry(key)
                .or_default()
                .push((id, outcome)),
            Op::Rewrite { key, version } => {
                let versions = self.client_log.rewritten.entry(key).or_default();
                match outcome {
                    Outcome::Done => versions.acknowledged = version,
                    Outcome::Unknown(_) => versions.unknown.push(version),
                    Outcome::Refused(_) => {}
                }
            }
            Op::Increment(counter) => {
                let (acknowledged, unknown) = &mut self.client_log.increments[counter];
                match outcome {
                    Outcome::Done => *acknowledged += 1,
                    Outcome::Unknown(_) => *unknown += 1,
                    Outcome::Refused(_) => {}
                }
            }
        }
    }
}

#[test]
fn killing_nodes_loses_no_acknowledged_write_and_duplicates_no_increment() {
    let _alone = ALONE
        .lock()
        .unwrap_or_else(|poisoned| poisoned.into_inner());
    let mut cluster = Cluster::of(3, &[]);
    let began = Instant::now();
    let (client_logs, deaths) = write_while_nodes_die(&mut cluster);
    let wrote = began.elapsed();
    report(&client_logs, &deaths);
    cluster.wait_until_whole();
    thread::scope(|scope| {
        for port in cluster.ports() {
            let client_logs = &client_logs;
            scope.spawn(move || check(port, client_logs));
        }
    });
    let checked = began.elapsed();
    wait_until_replicas_agree(&cluster, &client_logs);
    eprintln!(
        "wrote for {wrote:?}, had checked after {checked:?}, replicas agreed after {:?}",
        began.elapsed()
    );
    let is_late = |at: &Instant| {
        !deaths
            .iter()
            .any(|death| at >= death && at.duration_since(*death) <= GRACE)
    };
    let failures = client_logs
        .iter()
        .flat_map(|client_log| &client_log.failures);
    let late: Vec<_> = failures
        .filter(|(at, _)| is_late(at))
        .map(|(at, why)| (at.duration_since(began), why))
        .collect();
    // Allow a few failures unrelated to kills: a busy machine causes occasional timeouts.
    assert!(
        late.len() as u64 <= keys() / 1000,
        "deaths at {:?}, failures at {late:?}",
        since(&deaths, began)
    );
}

/// Runs the workload, and returns each client's log and the times of the kills.
fn write_while_nodes_die(cluster: &mut Cluster) -> (Vec<ClientLog>, Vec<Instant>) {
    let share = keys() / WORKERS as u64;
    let ports = cluster.ports();
    let done = AtomicU64::new(0);
    let total = share * WORKERS as u64 * 19 / 10;
    let ports = &ports;
    let done = &done;
    thread::scope(|scope| {
        let workers: Vec<_> = (0..WORKERS)
            .map(|name| {
                let client_log = ClientLog {
                    sets: Vec::new(),
                    pairs: Vec::new(),
                    rewritten: BTreeMap::new(),
                    appended: BTreeMap::new(),
                    increments: vec![(0, 0); COUNTERS],
                    failures: Vec::new(),
                };
                scope.spawn(move || {
                    Worker {
                        name,
                        ports,
                        away: 0,
                        client: None,
                        client_log,
                    }
                    .work(share, done)
                })
            })
            .collect();
        let mut deaths = Vec::new();
        for death in 0..kills() {
            // Kill the second node first, then the founding node.
            let node = &mut cluster.nodes[[1, 0, 2][death as usize % 3]];
            wait_for(done, total * (4 * death + 1) / (4 * kills()));
            deaths.push(Instant::now());
            node.kill();
            wait_for(done, total * (4 * death + 3) / (4 * kills()));
            node.serve();
            cluster.wait_until_whole();
        }
        (
            workers
                .into_iter()
                .map(|worker| worker.join().unwrap())
                .collect(),
            deaths,
        )
    })
}

fn wait_for(done: &AtomicU64, wanted: u64) {
    let mut last = (Instant::now(), 0);
    while done.load(Ordering::Relaxed) < wanted {
        let now = done.load(Ordering::Relaxed);
        if now != last.1 {
            last = (Instant::now(), now);
        }
        assert!(
            last.0.elapsed() < TIMEOUT,
            "nothing was done for {TIMEOUT:?}, after {now} of {wanted}"
        );
        sleep(Duration::from_millis(2));
    }
}

fn since(deaths: &[Instant], began: Instant) -> Vec<Duration> {
    deaths
        .iter()
        .map(|death| death.duration_since(began))
        .collect()
}

fn report(client_logs: &[ClientLog], deaths: &[Instant]) {
    let sets = || {
        client_logs
            .iter()
            .flat_map(|client_log| client_log.sets.iter().chain(&client_log.pairs))
    };
    let count =
        |wanted: fn(&Outcome) -> bool| sets().filter(|(_, outcome)| wanted(outcome)).count();
    let increments = |of: fn(&(u64, u64)) -> u64| {
        client_logs
            .iter()
            .flat_map(|j| &j.increments)
            .map(of)
            .sum::<u64>()
    };
    eprintln!(
        "writes: {} acknowledged, {} refused, {} unknown; increments: {} acknowledged, {} unknown",
        count(|outcome| *outcome == Outcome::Done),
        count(|outcome| matches!(outcome, Outcome::Refused(_))),
        count(|outcome| matches!(outcome, Outcome::Unknown(_))),
        increments(|(acknowledged, _)| *acknowledged),
        increments(|(_, unknown)| *unknown),
    );
    let mut kinds: BTreeMap<&str, (u64, i128, i128)> = BTreeMap::new();
    for (at, why) in client_logs
        .iter()
        .flat_map(|client_log| &client_log.failures)
    {
        // Milliseconds between the preceding kill and this failure.
        let death = deaths.iter().filter(|death| *death <= at).max();
        let after = death.map_or(-1, |death| at.duration_since(*death).as_millis() as i128);
        let kind = kinds.entry(why).or_insert((0, after, after));
        *kind = (kind.0 + 1, kind.1.min(after), kind.2.max(after));
    }
    for (why, (count, first, last)) in kinds {
        eprintln!("  {count} times, {first} to {last} ms after a death: {why}");
    }
}

/// Reads all keys through one node, and checks them against the client logs.
fn check(port: u16, client_logs: &[ClientLog]) {
    let mut wire = Wire::to(port);
    let mut wrong = Vec::new();
    for (name, client_log) in client_logs.iter().enumerate() {
        let sets = client_log
            .sets
            .iter()
            .map(|(id, outcome)| (set_key(name, *id), id, outcome));
        let pairs = client_log.pairs.iter();
        let pairs =
            pairs.flat_map(|(id, outcome)| pair_keys(name, *id).map(|key| (key, id, outcome)));
        let once: Vec<_> = sets.chain(pairs).collect();
        for sets in once.chunks(1000) {
            let values = get(&mut wire, sets.iter().map(|(key, ..)| key.clone()));
            for ((key, id, outcome), value) in sets.iter().zip(values) {
                let there = value.as_deref() == Some(&set_value(name, **id));
                let right = match outcome {
                    Outcome::Done => there,
                    Outcome::Refused(_) => value.is_none(),
                    Outcome::Unknown(_) => there || value.is_none(),
                };
                if !right {
                    wrong.push(format!("{key}: {outcome:?}, but it is {value:?}"));
                }
            }
        }
        let values = get(
            &mut wire,
            client_log
                .rewritten
                .keys()
                .map(|key| rewritten_key(name, *key)),
        );
        for ((key, versions), value) in client_log.rewritten.iter().zip(values) {
            let version = value.map_or(0, |text| text.parse().unwrap());
            if version != versions.acknowledged && !versions.unknown.contains(&version) {
                let Versions {
                    acknowledged,
                    unknown,
                } = versions;
                let key = rewritten_key(name, *key);
                wrong.push(format!(
                    "{key}: version {version}, acknowledged {acknowledged}, unknown {unknown:?}"
                ));
            }
        }
    }
    for (name, client_log) in client_logs.iter().enumerate() {
        let values = get(
            &mut wire,
            client_log.appended.keys().map(|key| log_key(name, *key)),
        );
        for ((key, appended), value) in client_log.appended.iter().zip(values) {
            let held = value.unwrap_or_default();
            if let Some(why) = misfit(&held, appended) {
                wrong.push(format!("{}: {why}: {held}", log_key(name, *key)));
            }
        }
    }
    let values = get(&mut wire, (0..COUNTERS).map(counter_key));
    for (counter, value) in values.into_iter().enumerate() {
        let sum = |of: fn(&(u64, u64)) -> u64| {
            client_logs
                .iter()
                .map(|j| of(&j.increments[counter]))
                .sum::<u64>()
        };
        let acknowledged = sum(|(acknowledged, _)| *acknowledged);
        let unknown = sum(|(_, unknown)| *unknown);
        let value = value.map_or(0, |text| text.parse::<u64>().unwrap());
        if value < acknowledged || value > acknowledged + unknown {
            wrong.push(format!(
                "{}: {value}, of {acknowledged} and perhaps {unknown}",
                counter_key(counter)
            ));
        }
    }
    assert!(
        wrong.is_empty(),
        "through port {port}, {} wrong:\n{}",
        wrong.len(),
        wrong[..wrong.len().min(40)].join("\n")
    );
}

/// Returns an error unless `held` contains every acknowledged append once and in order, and no refused append.
fn misfit(held: &str, appended: &[(u64, Outcome)]) -> Option<String> {
    let mut rest = held
        .split_whitespace()
        .map(|word| word.parse::<u64>().unwrap())
        .peekable();
    for (id, outcome) in appended {
        match outcome {
            Outcome::Done if rest.next() != Some(*id) => {
                return Some(format!("{id} is not where it should be"));
            }
            Outcome::Done | Outcome::Refused(_) => {}
            Outcome::Unknown(_) => {
                rest.next_if_eq(id);
            }
        }
    }
    rest.next()
        .map(|id| format!("{id} should not be there, or only once"))
}

/// Reads keys, retrying those that fail with `NOREPLICAS`.
fn get(wire: &mut Wire, keys: impl Iterator<Item = String>) -> Vec<Option<String>> {
    let requests: Vec<_> = keys.map(|key| request(&["GET", &key])).collect();
    let mut values = wire.pipeline(&requests);
    let began = Instant::now();
    for (value, request) in values.iter_mut().zip(&requests) {
        while matches!(value, Value::Error(text) if text.starts_with("NOREPLICAS")) {
            assert!(began.elapsed() < TIMEOUT, "{value:?}");
            *value = wire.pipeline(std::slice::from_ref(request)).remove(0);
        }
    }
    values
        .into_iter()
        .map(|value| (value != Value::Nil).then(|| value.text()))
        .collect()
}

/// Waits until the owners of a sample of keys hold the very same versions.
fn wait_until_replicas_agree(cluster: &Cluster, client_logs: &[ClientLog]) {
    let mut wire = cluster.nodes[0].wire();
    let sets = client_logs
        .iter()
        .enumerate()
        .flat_map(|(name, client_log)| {
            let acknowledged = client_log
                .sets
                .iter()
                .filter(|(_, outcome)| *outcome == Outcome::Done);
            acknowledged
                .step_by(50)
                .map(move |(id, _)| set_key(name, *id))
        });
    let rewritten = client_logs.iter().enumerate();
    let rewritten = rewritten.flat_map(|(name, client_log)| {
        client_log
            .rewritten
            .keys()
            .map(move |key| rewritten_key(name, *key))
    });
    let mut left: Vec<String> = sets
        .chain(rewritten)
        .chain((0..COUNTERS).map(counter_key))
        .collect();
    let began = Instant::now();
    loop {
        left.retain(|key| {
            let held = holdings(&wire.call(&["DYNAMO.WHERE", key]));
            held.len() != 3 || held[0].is_none() || held.iter().any(|dots| *dots != held[0])
        });
        if left.is_empty() {
            return;
        }
        let first = left
            .iter()
            .take(5)
            .map(|key| (key, holdings(&wire.call(&["DYNAMO.WHERE", key]))))
            .collect::<Vec<_>>();
        assert!(
            began.elapsed() < TIMEOUT,
            "{} keys differ between their owners: {first:?}",
            left.len()
        );
        sleep(Duration::from_millis(100));
    }
}
