//! Clients that contend for a few lists, strings, accounts and single keys, and record their history.

pub mod pipelines;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use redynamo_base::rng::Rng;

use super::check::check;
use super::history::{ACCOUNTS, Account, Element, Key, Kind, Op, Outcome, Step};
use super::requests::{Command, Connection, Keyspace, Request, answered};
use crate::single_keys::check::Call;
use crate::single_keys::model::{TYPES, render};
use crate::single_keys::plan::{Drawn, SingleKeys};
use crate::wire::Value;

/// The request kinds that clients choose from at random.
pub const KINDS: [Kind; 9] = [
    Kind::Append,
    Kind::Read,
    Kind::Mget,
    Kind::Transaction,
    Kind::Watched,
    Kind::Script,
    Kind::Transfer,
    Kind::WatchedTransfer,
    Kind::Audit,
];

/// The database of each active key, and whether it is a string or a list.
const SHAPES: [(u8, bool); 6] = [
    (0, true),
    (0, true),
    (0, false),
    (0, false),
    (1, true),
    (1, false),
];
/// A key is replaced after this many appending transactions, because each read returns its whole value.
const APPENDS: usize = 24;
/// The bytes of each element of a small string.
const NARROW: usize = 8;
/// The size of the bulk append that some lists receive halfway through their use.
const MANY: Element = 310;
const BANKS: u8 = 2;

/// The successful and total request counts of each kind.
pub type Tally = BTreeMap<Kind, (usize, usize)>;

/// State shared by all clients of a run.
pub struct Workload {
    keyspace: Keyspace,
    moments: AtomicU64,
    plan: Mutex<Plan>,
    steps: Mutex<Vec<Step>>,
    singles: Mutex<SingleKeys>,
    log: Box<Log>,
}

type Log = dyn Fn(&dyn Display) + Send + Sync;

/// Generates random operations.
struct Plan {
    rng: Rng,
    wide: usize,
    /// The active keys, each with the number of transactions that may have appended to it.
    active: Vec<(Key, usize)>,
    all: Vec<Key>,
    next: Element,
}

impl Plan {
    fn new_key(&mut self, db: u8, is_string: bool) -> Key {
        let width = if self.rng.chance(0.4) {
            self.wide
        } else {
            NARROW
        };
        let key = Key {
            number: self.all.len() as u32,
            db,
            width: is_string.then_some(width),
        };
        self.all.push(key);
        key
    }

    fn append(&mut self) -> Op {
        let at = self.rng.below(self.active.len() as u64) as usize;
        let (key, appends) = self.active[at];
        if appends >= APPENDS {
            self.active[at] = (self.new_key(key.db, key.width.is_some()), 0);
        }
        let first = self.next;
        self.next += if key.width.is_none() && appends == APPENDS / 2 && self.rng.chance(0.15) {
            MANY
        } else {
            1 + Element::from(self.rng.chance(0.2))
        };
        Op::Append(key, (first..self.next).collect(), None)
    }

    fn read(&mut self) -> Op {
        Op::Read(self.rng.pick(&self.active).unwrap().0, None)
    }

    fn append_or_read(&mut self) -> Op {
        if self.rng.chance(0.55) {
            self.append()
        } else {
            self.read()
        }
    }

    /// Generates the reads to run under `WATCH`, and the transaction's own operations.
    fn draw(&mut self, kind: Kind) -> (Vec<Op>, Vec<Op>) {
        let mut accounts = Vec::from_iter(accounts_of(self.rng.below(BANKS.into()) as u8));
        self.rng.shuffle(&mut accounts);
        let balances = accounts.iter().map(|it| Op::Balance(*it, None));
        let watched = match kind {
            Kind::Watched => (0..=self.rng.below(2)).map(|_| self.read()).collect(),
            Kind::WatchedTransfer => balances.clone().take(2).collect(),
            _ => Vec::new(),
        };
        let ops = match kind {
            Kind::Append => vec![self.append()],
            Kind::Read | Kind::Final => vec![self.read()],
            Kind::Mget => {
                let keys = self.active.iter().map(|(key, _)| *key);
                let strings = keys.filter(|key| key.db == 0 && key.width.is_some());
                strings.map(|key| Op::Read(key, None)).collect()
            }
            Kind::Transaction | Kind::Watched | Kind::Script => (0..2 + self.rng.below(4))
                .map(|_| self.append_or_read())
                .collect(),
            Kind::Transfer | Kind::WatchedTransfer => {
                let amount = 1 + self.rng.below(1_000) as i64;
                vec![
                    Op::Add(accounts[0], -amount),
                    self.append(),
                    Op::Add(accounts[1], amount),
                ]
            }
            Kind::Audit => balances.collect(),
            Kind::Single(_) | Kind::Pipelined => unreachable!("these are drawn elsewhere"),
        };
        (watched, ops)
    }

    fn request(&mut self, kind: Kind, mut commands: Vec<Command>) -> Request {
        let are_gets = commands.iter().all(|it| it.words[0] == "GET");
        let declared = [0, 1, usize::MAX][self.rng.below(3) as usize];
        match kind {
            Kind::Append | Kind::Read | Kind::Final => Request::Command(commands.remove(0)),
            Kind::Mget => Request::mget(&commands),
            Kind::Audit if are_gets && self.rng.chance(0.5) => Request::mget(&commands),
            Kind::Script => Request::script(commands, declared),
            Kind::Transfer | Kind::Audit if self.rng.chance(0.5) => {
                Request::script(commands, declared)
            }
            _ => Request::Transaction(commands),
        }
    }
}

/// Returns the operations of a request with their results.
fn answers_in(reply: &Value, ops: &[Op]) -> Result<Vec<Op>, Outcome> {
    let replies = match reply {
        _ if ops.len() == 1 => std::slice::from_ref(reply),
        Value::Many(replies) if replies.len() == ops.len() => replies,
        _ => return Err(malformed(reply)),
    };
    let answer = |(op, reply)| answered(op, reply).ok_or_else(|| malformed(reply));
    ops.iter().zip(replies).map(answer).collect()
}

fn accounts_of(bank: u8) -> impl Iterator<Item = Account> {
    (0..ACCOUNTS).map(move |number| Account { bank, number })
}

impl Workload {
    /// Creates a workload that passes each finished request to `log`.
    pub fn new(
        keyspace: Keyspace,
        mut rng: Rng,
        log: impl Fn(&dyn Display) + Send + Sync + 'static,
    ) -> Workload {
        let singles = SingleKeys::new(keyspace.prefixes.clone(), rng.fork());
        let mut plan = Plan {
            rng,
            wide: keyspace.wide,
            active: Vec::new(),
            all: Vec::new(),
            next: 1,
        };
        for (db, is_string) in SHAPES {
            let key = plan.new_key(db % keyspace.prefixes.len() as u8, is_string);
            plan.active.push((key, 0));
        }
        Workload {
            keyspace,
            moments: AtomicU64::new(0),
            plan: Mutex::new(plan),
            steps: Mutex::default(),
            singles: Mutex::new(singles),
            log: Box::new(log),
        }
    }

    /// Returns the next timestamp of the shared logical clock.
    pub fn moment(&self) -> u64 {
        self.moments.fetch_add(1, Ordering::SeqCst)
    }

    /// Runs a request of a random kind.
    pub async fn any_step(&self, connection: &mut impl Connection) {
        let kind = *self.plan.lock().rng.pick(&KINDS).unwrap();
        self.step(kind, connection).await;
    }

    /// Runs a request of the given kind, preceded by its `WATCH` reads.
    pub async fn step(&self, kind: Kind, connection: &mut impl Connection) {
        let (watched, ops) = self.plan.lock().draw(kind);
        let mut known = Vec::new();
        for read in watched {
            let Command { db, mut words } = self.keyspace.command(&read);
            let (began, key) = (self.moment(), words.remove(1));
            if let Err(outcome) = connection.send(Request::Watch { db, key }).await {
                return self.note(kind, connection, began, outcome, Vec::new());
            }
            let Some(read) = self
                .send(Kind::Read, Vec::new(), vec![read], connection)
                .await
            else {
                return;
            };
            known.extend(read);
        }
        self.send(kind, known, ops, connection).await;
    }

    /// Sends a command for a single key.
    pub async fn any_single(&self, connection: &mut impl Connection) {
        let drawn = self.singles.lock().draw();
        self.send_single(drawn, connection).await;
    }

    async fn send_single(&self, drawn: Drawn, connection: &mut impl Connection) {
        let (node, began) = (connection.node(), self.moment());
        let reply = connection
            .send(Request::Command(drawn.command.clone()))
            .await;
        let (ended, command) = (self.moment(), drawn.without_key.clone());
        let reply = reply.map(|it| render(&command, &it));
        self.steps.lock().push(Step {
            kind: Kind::Single(drawn.holds),
            node,
            began,
            ended,
            outcome: reply.clone().err().unwrap_or(Outcome::Done),
            ops: Vec::new(),
        });
        let call = Call {
            node,
            began,
            ended,
            command,
            reply,
        };
        (self.log)(&format_args!("{} {call}", drawn.command.words[1]));
        self.singles.lock().note(&drawn, call);
    }

    /// Reads every key and account ever used, and returns their names. No other request may be running.
    pub async fn read_all(&self, connections: &mut [impl Connection]) -> Vec<String> {
        let keys = self.plan.lock().all.clone();
        let reads = keys.into_iter().map(|key| Op::Read(key, None));
        let balances = (0..BANKS)
            .flat_map(accounts_of)
            .map(|it| Op::Balance(it, None));
        let mut names = Vec::new();
        for (op, at) in reads.chain(balances).zip((0..connections.len()).cycle()) {
            names.push(self.keyspace.command(&op).words.remove(1));
            self.send(Kind::Final, Vec::new(), vec![op], &mut connections[at])
                .await;
        }
        let reads = self.singles.lock().final_reads();
        for (read, at) in reads.into_iter().zip((0..connections.len()).cycle()) {
            names.push(read.command.words[1].clone());
            self.send_single(read, &mut connections[at]).await;
        }
        names
    }

    /// Reads every key and account from a copy of the data that was made between the two times. The keys are recorded as one
    /// transaction, and so is each bank.
    #[allow(dead_code, reason = "only the simulator restores backups")]
    pub async fn read_copy(&self, (began, ended): (u64, u64), copy: &mut impl Connection) {
        let keys = self.plan.lock().all.clone();
        let reads = keys.into_iter().map(|key| Op::Read(key, None));
        let audit = |bank| accounts_of(bank).map(|it| Op::Balance(it, None)).collect();
        let groups: Vec<Vec<Op>> = (0..BANKS).map(audit).chain([reads.collect()]).collect();
        for mut ops in groups {
            let mut outcome = Outcome::Done;
            for op in &mut ops {
                let reply = copy.send(Request::Command(self.keyspace.command(op))).await;
                match reply.and_then(|reply| answered(op, &reply).ok_or_else(|| malformed(&reply)))
                {
                    Ok(read) => *op = read,
                    Err(failed) => outcome = failed,
                }
            }
            self.steps.lock().push(Step {
                kind: Kind::Audit,
                node: copy.node(),
                began,
                ended,
                outcome,
                ops,
            });
        }
    }

    /// Reads the active keys or a bank in one transaction, from a copy that may be of any earlier time.
    #[allow(dead_code, reason = "only the simulator has a site that follows")]
    pub async fn read_past(&self, copy: &mut impl Connection) -> Option<Vec<Op>> {
        let (ops, request) = {
            let mut plan = self.plan.lock();
            let reads = Vec::from_iter(plan.active.iter().map(|it| Op::Read(it.0, None)));
            let ops = if plan.rng.chance(0.3) {
                plan.draw(Kind::Audit).1
            } else {
                reads
            };
            let commands = ops.iter().map(|op| self.keyspace.command(op)).collect();
            (ops, Request::Transaction(commands))
        };
        let answers = copy
            .send(request)
            .await
            .and_then(|reply| answers_in(&reply, &ops));
        let outcome = answers.as_ref().err().cloned().unwrap_or(Outcome::Done);
        self.note(
            Kind::Audit,
            copy,
            0,
            outcome,
            answers.clone().unwrap_or(ops),
        );
        answers.ok()
    }

    /// Sends and records a transaction. The reads in `watched` count as part of it, because `WATCH` validates them at commit.
    async fn send(
        &self,
        kind: Kind,
        mut watched: Vec<Op>,
        ops: Vec<Op>,
        connection: &mut impl Connection,
    ) -> Option<Vec<Op>> {
        let commands = ops.iter().map(|op| self.command(op, &watched)).collect();
        let request = self.plan.lock().request(kind, commands);
        let began = self.moment();
        let answers = connection
            .send(request)
            .await
            .and_then(|reply| match reply {
                Value::Nil if ops.len() > 1 && !watched.is_empty() => Err(Outcome::Aborted),
                reply => answers_in(&reply, &ops),
            });
        watched.extend_from_slice(answers.as_ref().unwrap_or(&ops));
        let outcome = answers.as_ref().err().cloned().unwrap_or(Outcome::Done);
        self.note(kind, connection, began, outcome, watched);
        answers.ok()
    }

    /// Builds the command for `op`. A watched account is written with `SET` instead of `INCRBY`, so that the total depends on
    /// `WATCH`.
    fn command(&self, op: &Op, watched: &[Op]) -> Command {
        let set = watched.iter().find_map(|read| match (op, read) {
            (Op::Add(account, amount), Op::Balance(read, Some(balance))) if account == read => {
                Some(
                    self.keyspace
                        .on_account("SET", *account, Some(balance + amount)),
                )
            }
            _ => None,
        });
        set.unwrap_or_else(|| self.keyspace.command(op))
    }

    fn note(
        &self,
        kind: Kind,
        connection: &impl Connection,
        began: u64,
        outcome: Outcome,
        ops: Vec<Op>,
    ) {
        let step = Step {
            kind,
            node: connection.node(),
            began,
            ended: self.moment(),
            outcome,
            ops,
        };
        (self.log)(&step);
        // Refused appends do not count towards replacing a key, so keys with in-doubt writes stay active until an outage ends.
        if !step.is_refused() {
            for (key, appends) in &mut self.plan.lock().active {
                *appends += usize::from(step.appended().any(|(it, _)| it == *key));
            }
        }
        self.steps.lock().push(step);
    }

    /// Adds the requests that began at or after `since` to `tally`.
    pub fn count(&self, since: u64, tally: &mut Tally) {
        for step in self.steps.lock().iter().filter(|it| it.began >= since) {
            let (done, all) = tally.entry(step.kind).or_default();
            *done += usize::from(step.outcome == Outcome::Done);
            *all += 1;
        }
    }

    /// Reports the requests that failed from `since` on, or else the request kinds that never succeeded.
    pub fn failures(&self, since: u64, when: &str) -> Option<String> {
        let steps = self.steps.lock();
        let steps = steps.iter().filter(|it| it.began >= since);
        let mut failed = steps
            .clone()
            .filter(|it| !matches!(it.outcome, Outcome::Done | Outcome::Aborted));
        if let Some(first) = failed.next() {
            let count = 1 + failed.count();
            return Some(format!("Failures ({count}): {when}\n    {first}"));
        }
        let mut missing = KINDS.to_vec();
        for step in steps.filter(|it| it.outcome == Outcome::Done) {
            missing.retain(|kind| *kind != step.kind);
        }
        (!missing.is_empty()).then(|| format!("no step of {missing:?} was done {when}"))
    }

    /// An example of each anomaly in the history.
    pub fn anomalies(&self) -> Vec<String> {
        let found = check(&self.steps.lock()).into_iter();
        found
            .map(|(anomaly, (count, example))| format!("{anomaly:?} ({count}): {example}"))
            .chain(self.singles.lock().violation())
            .collect()
    }
}

fn malformed(reply: &Value) -> Outcome {
    let text = match reply {
        Value::Text(_) | Value::Error(_) => reply.text(),
        _ => format!("{reply:?}"),
    };
    Outcome::Malformed(text.chars().take(200).collect())
}

/// Reports request kinds with fewer than `least` successes, because a store that refuses everything shows no anomaly.
pub fn too_few(tally: &Tally, least: usize) -> Option<String> {
    let done = |kind: &Kind| tally.get(kind).map_or(0, |(done, _)| *done);
    let mut rare = KINDS.to_vec();
    rare.retain(|kind| done(kind) < least);
    // Data types are used in rotation, so a short run may not reach all of them.
    let singles = TYPES.map(Kind::Single);
    if singles.iter().map(done).sum::<usize>() < least * TYPES.len() {
        rare.extend(singles.iter().filter(|kind| done(kind) < least));
    }
    (!rare.is_empty()).then(|| format!("fewer than {least} steps were done of {rare:?}"))
}
