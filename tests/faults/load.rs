//! The client workload: registers updated with causal contexts, plain keys and counters. Under strict quorums it also uses logs,
//! queues and locks, which must behave as on a single Redis. So must the numbers, queues and locks of clients in the default mode.
//!
//! A key's first letter identifies its workload, and selects its final check in `check`.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use simulator::history::{Deed, Outcome};

use super::client::{Client, Told};
use super::cluster::{STRICT_DATABASE, held};
use super::logbook::Phase;
use super::queue::HandedOut;
use super::wire::Value;

/// Keys of each kind that are in use at once.
const SETS: u64 = 4;
const REGISTERS: u64 = 40;
const OWN: u64 = 6;
const COUNTERS: u64 = 8;
const QUEUES: u64 = 3;

/// The mean pause between a client's commands.
const PACE_MS: u64 = 40;

/// The locks in use: an even one in the default mode, and an odd one in the strict database. A lock whose holder is unknown is
/// abandoned for the next.
static LOCKS: [AtomicU64; 2] = [AtomicU64::new(0), AtomicU64::new(1)];

/// What a client lets stand-ins serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Sloppy,
    Default,
    Strict,
}

/// A client that runs random workload operations.
pub struct Worker {
    pub client: Client,
    mode: Mode,
    written: u64,
}

impl Worker {
    pub fn new(client: Client, mode: Mode) -> Worker {
        Worker {
            client: match mode {
                Mode::Sloppy => client.greeting(&["DYNAMO.QUORUM", "STRICT", "no"]),
                Mode::Default => client,
                Mode::Strict => client.greeting(&["SELECT", STRICT_DATABASE]),
            },
            mode,
            written: 0,
        }
    }

    /// Runs or pauses according to the shared phase, until the run ends.
    pub fn run(mut self) {
        let book = self.client.book.clone();
        loop {
            match book.phase() {
                Phase::End => return,
                Phase::Work => {
                    self.step();
                    let pause = PACE_MS / 2 + self.client.rng.below(PACE_MS);
                    sleep(Duration::from_millis(pause));
                }
                Phase::Rest => {
                    book.resting().fetch_add(1, Ordering::SeqCst);
                    while book.phase() == Phase::Rest {
                        sleep(Duration::from_millis(20));
                    }
                    book.resting().fetch_sub(1, Ordering::SeqCst);
                }
            }
        }
    }

    fn step(&mut self) {
        let (round, mine) = (self.client.book.round(), self.client.number);
        let mut some = |most| self.client.rng.below(most);
        let kind = some(10);
        let set = some(SETS);
        let register = some(REGISTERS);
        let own = some(OWN);
        let counter = some(COUNTERS);
        match (self.mode, kind) {
            (Mode::Sloppy, 0..=2) => self.add(format!("a{round}-{set}").into()),
            (Mode::Sloppy, 3..=6) => self.change(format!("r{round}-{register}").into()),
            (Mode::Sloppy, 7..=8) => self.write(format!("s{mine}-{own}").into()),
            (Mode::Sloppy, _) => self.count(format!("c{counter}").into()),
            (Mode::Strict, 0..=2) => self.write_read_or_delete(format!("d{mine}-{own}").into()),
            (Mode::Strict, 3) => self.append(format!("l{mine}-{round}").into()),
            (Mode::Strict, 4) => self.take_a_number(format!("n{counter}").into()),
            (Mode::Strict, 5..=6) => self.push_or_pop(format!("q{}", counter % QUEUES).into()),
            (Mode::Default, 0) => self.write(format!("s{mine}-{own}").into()),
            (Mode::Default, 1) => self.take_a_number(format!("cn{counter}").into()),
            (Mode::Default, 2..=6) => self.push_or_pop(format!("j{counter}").into()),
            _ => self.lock(),
        }
    }

    /// Merges a key's siblings, and writes them back with one new element.
    fn add(&mut self, key: Bytes) {
        let word = self.word();
        let Some((context, seen)) = self.read(&key) else {
            return;
        };
        let mut words: BTreeSet<&[u8]> = seen
            .iter()
            .flat_map(|value| value.split_inclusive(|byte| *byte == b';'))
            .collect();
        words.insert(&word);
        let union = words.into_iter().collect::<Vec<_>>().concat();
        let deed = Deed::Append(word.clone());
        self.tell("add", &key, &[b"DYNAMO.PUT", &key, &context, &union], deed);
    }

    /// Overwrites or deletes the versions that it read. One call in ten writes without reading.
    fn change(&mut self, key: Bytes) {
        let value = self.word();
        let blind = self.client.rng.chance(0.1);
        let read = if blind {
            Some((Bytes::from_static(b"-"), BTreeSet::new()))
        } else {
            self.read(&key)
        };
        let Some((context, seen)) = read else { return };
        if !blind && self.client.rng.chance(0.3) {
            self.tell(
                "delete",
                &key,
                &[b"DYNAMO.DEL", &key, &context],
                Deed::Remove(seen),
            );
        } else {
            let deed = Deed::Put {
                value: value.clone(),
                seen,
            };
            self.tell("put", &key, &[b"DYNAMO.PUT", &key, &context, &value], deed);
        }
    }

    fn read(&mut self, key: &Bytes) -> Option<(Bytes, BTreeSet<Bytes>)> {
        match self.client.send("read", &[b"DYNAMO.GET", key.as_ref()]) {
            Told::Answer(answer) => match held(&answer) {
                Ok((context, held)) => Some((context, held.siblings)),
                Err(why) => {
                    self.client.book.violation(why);
                    None
                }
            },
            _ => None,
        }
    }

    fn write(&mut self, key: Bytes) {
        let value = self.word();
        self.tell(
            "set",
            &key,
            &[b"SET", &key, &value],
            Deed::Set(value.clone()),
        );
    }

    fn count(&mut self, key: Bytes) {
        let by = 1 + self.client.rng.below(5) as i64;
        self.tell(
            "count",
            &key,
            &[b"INCRBY", &key, by.to_string().as_bytes()],
            Deed::Add(by),
        );
    }

    fn write_read_or_delete(&mut self, key: Bytes) {
        match self.client.rng.below(10) {
            0..=4 => {
                let value = self.word();
                self.tell(
                    "strict",
                    &key,
                    &[b"SET", &key, &value],
                    Deed::Set(value.clone()),
                );
            }
            5..=6 => drop(self.tell("strict", &key, &[b"DEL", &key], Deed::Delete)),
            _ => {
                let began = self.client.book.moment();
                if let Told::Answer(answer) =
                    self.client.send("strict read", &[b"GET", key.as_ref()])
                {
                    let value =
                        (answer != Value::Nil).then(|| Bytes::from(answer.text().into_bytes()));
                    self.client.book.note(
                        self.client.number,
                        began,
                        &key,
                        Deed::Get(value),
                        Outcome::Done,
                    );
                }
            }
        }
    }

    fn append(&mut self, key: Bytes) {
        let word = self.word();
        self.tell(
            "strict",
            &key,
            &[b"APPEND", &key, &word],
            Deed::Append(word.clone()),
        );
    }

    /// Increments a counter, and checks that no other increment returned the same number.
    fn take_a_number(&mut self, key: Bytes) {
        if let Told::Answer(Value::Int(number)) =
            self.tell("strict", &key, &[b"INCR", &key], Deed::Add(1))
        {
            self.hand_out(|out| out.number(&key, number));
        }
    }

    fn push_or_pop(&mut self, key: Bytes) {
        if self.client.rng.chance(0.5) {
            let word = self.word();
            let kind = if self.mode == Mode::Strict {
                "strict"
            } else {
                "push"
            };
            if let Told::Answer(_) = self.client.send(kind, &[&b"RPUSH"[..], &key, &word]) {
                self.client.book.handed_out().pushed(&key, word);
            }
            return;
        }
        match self.client.send("strict", &[&b"LPOP"[..], &key]) {
            Told::Answer(Value::Nil) | Told::NotDone(_) => {}
            Told::Answer(word) => {
                self.hand_out(|out| out.popped(&key, word.text().into_bytes().into()))
            }
            Told::Unknown(_) => self.client.book.handed_out().lost(&key),
        }
    }

    fn hand_out(&self, hand: impl FnOnce(&mut HandedOut) -> Result<(), String>) {
        let handed = hand(&mut self.client.book.handed_out());
        handed.unwrap_or_else(|twice| self.client.book.violation(twice));
    }

    /// Takes a lock, holds it briefly and releases it. After an unknown outcome the lock is
    /// abandoned for good.
    fn lock(&mut self) {
        let in_use = &LOCKS[usize::from(self.mode == Mode::Strict)];
        let lock = in_use.load(Ordering::SeqCst);
        let key = format!("k{lock}");
        let who = self.client.number.to_string();
        let leave_behind = || {
            in_use.fetch_max(lock + 2, Ordering::SeqCst);
        };
        match self.client.send("lock", &["SET", &key, &who, "NX"]) {
            Told::Answer(Value::Nil) | Told::NotDone(_) => return,
            Told::Unknown(_) => return leave_behind(),
            Told::Answer(_) => self.client.book.locked(lock, self.client.number),
        }
        sleep(Duration::from_millis(self.client.rng.below(30)));
        self.client.book.unlocks(lock);
        let release: &[&str] = match self.mode {
            Mode::Strict => &["DEL", &key],
            _ => &["DELIFEQ", &key, &who],
        };
        match self.client.send("lock", release) {
            Told::Answer(Value::Int(1)) => {}
            Told::Answer(other) => self
                .client
                .book
                .violation(format!("lock {lock} was gone when given back: {other:?}")),
            _ => leave_behind(),
        }
    }

    /// Sends a command, and records its outcome in the history.
    fn tell(&mut self, kind: &'static str, key: &Bytes, args: &[&[u8]], deed: Deed) -> Told {
        let began = self.client.book.moment();
        let told = self.client.send(kind, args);
        self.client
            .book
            .note(self.client.number, began, key, deed, told.outcome());
        told
    }

    /// Returns a token that is unique across all clients.
    fn word(&mut self) -> Bytes {
        self.written += 1;
        format!("{}.{};", self.client.number, self.written).into()
    }
}
