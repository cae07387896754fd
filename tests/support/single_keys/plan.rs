//! Generates random single-key commands, and records each key's history.

use porcupine_rs::CheckResult;
use redynamo_base::rng::Rng;

use super::check::{Call, check};
use super::model::{TYPES, Type};
use crate::list_append::requests::Command;

/// The number of keys in use at a time. It is small to ensure contention.
const ACTIVE: usize = 2;
/// After this many successful replies, a key is replaced by one of the next type. Errors do not count, so a key outlasts an
/// outage.
pub const REPLIES: usize = 20;
/// The limit on a key's running or in-doubt writes, because the checker may try all their orders.
pub const OPEN_WRITES: usize = 5;

pub const NOT_LINEARIZABLE: &str = "NotLinearizable";

/// The keys of the linearizability workload, with their histories.
pub struct SingleKeys {
    rng: Rng,
    /// The key prefix for each database in use.
    prefixes: Vec<String>,
    keys: Vec<Key>,
    active: [usize; ACTIVE],
    drawn: u64,
}

struct Key {
    db: u8,
    name: String,
    holds: Type,
    calls: Vec<Call>,
    open_writes: usize,
}

/// A generated command, whose result must be passed to [`SingleKeys::note`].
pub struct Drawn {
    key: usize,
    is_write: bool,
    pub holds: Type,
    pub without_key: String,
    pub command: Command,
}

impl SingleKeys {
    pub fn new(prefixes: Vec<String>, rng: Rng) -> SingleKeys {
        let mut all = SingleKeys {
            rng,
            prefixes,
            keys: Vec::new(),
            active: [0; ACTIVE],
            drawn: 0,
        };
        all.active = std::array::from_fn(|_| all.new_key());
        all
    }

    fn new_key(&mut self) -> usize {
        let holds = match self.keys.last() {
            Some(last) => TYPES[(last.holds as usize + 1) % TYPES.len()],
            None => *self.rng.pick(&TYPES).unwrap(),
        };
        let db = self.rng.below(self.prefixes.len() as u64) as u8;
        let name = format!(
            "{}{holds:?}{}",
            self.prefixes[usize::from(db)],
            self.keys.len()
        );
        self.keys.push(Key {
            db,
            name,
            holds,
            calls: Vec::new(),
            open_writes: 0,
        });
        self.keys.len() - 1
    }

    /// Generates a random command for an active key.
    pub fn draw(&mut self) -> Drawn {
        let place = self.rng.below(ACTIVE as u64) as usize;
        let calls = &self.keys[self.active[place]].calls;
        if calls.iter().filter(|it| it.reply.is_ok()).count() >= REPLIES {
            self.active[place] = self.new_key();
        }
        let key = &mut self.keys[self.active[place]];
        let is_write = key.open_writes < OPEN_WRITES && self.rng.chance(0.65);
        key.open_writes += usize::from(is_write);
        let templates = if is_write {
            key.holds.writes()
        } else {
            key.holds.reads()
        };
        self.drawn += 1;
        let command = self
            .rng
            .pick(templates)
            .unwrap()
            .replace('#', &self.drawn.to_string())
            .replace('@', self.rng.pick(&["a", "b"]).unwrap());
        self.for_key(self.active[place], is_write, command)
    }

    /// A read of the whole value for each key that was ever used.
    pub fn final_reads(&self) -> Vec<Drawn> {
        let read = |(at, key): (usize, &Key)| self.for_key(at, false, key.holds.reads()[0].into());
        self.keys.iter().enumerate().map(read).collect()
    }

    fn for_key(&self, key: usize, is_write: bool, without_key: String) -> Drawn {
        let Key { db, holds, .. } = self.keys[key];
        let mut words: Vec<_> = without_key.split(' ').map(String::from).collect();
        words.insert(1, self.keys[key].name.clone());
        Drawn {
            key,
            is_write,
            holds,
            without_key,
            command: Command { db, words },
        }
    }

    pub fn note(&mut self, drawn: &Drawn, call: Call) {
        let key = &mut self.keys[drawn.key];
        key.open_writes -= usize::from(drawn.is_write && !call.is_in_doubt());
        if drawn.is_write || call.reply.is_ok() {
            key.calls.push(call);
        }
    }

    /// The history of the first key that is not shown to be linearizable.
    pub fn violation(&self) -> Option<String> {
        self.keys.iter().find_map(|key| {
            let what = match check(&key.calls) {
                CheckResult::Ok => return None,
                CheckResult::Illegal => NOT_LINEARIZABLE,
                CheckResult::Unknown => "CheckerTimeout",
            };
            let calls: Vec<_> = key.calls.iter().map(Call::to_string).collect();
            Some(format!("{what} {}\n    {}", key.name, calls.join("\n    ")))
        })
    }
}
