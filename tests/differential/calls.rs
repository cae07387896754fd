//! Generates random commands from the syntax in the command tables, with any combination of options and plausible values. Some
//! have an extra, missing or wrong argument.
//!
//! The generator avoids blocking, and commands whose reply in Redis is not deterministic: generated ids and cursors, removal of a
//! random member, and lexicographic ranges over unequal scores.

use std::collections::VecDeque;

use bytes::Bytes;
use redynamo::base::rng::Rng;
use redynamo::commands::core::spec::{Group, Handler, Spec};
use redynamo::commands::core::syntax::{Argument, ArgumentKind, parse};
use redynamo::commands::{all, resolve};

use super::newer::OPTIONS;

/// Commands that are never generated, each with the reason.
const LEFT_OUT: &[(&str, &str)] = &[
    ("SCAN", "walks all keys, in an order of its own"),
    ("KEYS", "walks all keys"),
    (
        "DBSIZE",
        "counts what has expired until somebody asks for it",
    ),
    ("RANDOMKEY", "is random"),
    ("FLUSHDB", "leaves nothing to compare"),
    ("FLUSHALL", "leaves nothing to compare"),
    ("SWAPDB", "goes where nobody looks"),
    ("MOVE", "goes where nobody looks"),
    ("WAIT", "is about replicas"),
    ("WAITAOF", "is about replicas"),
    ("DUMP", "is about Redis' own representation"),
    ("PFDEBUG", "is about Redis' own representation"),
    ("PFSELFTEST", "is about Redis' own representation"),
    ("XINFO|CONSUMERS", "is mostly about time"),
    ("OBJECT|ENCODING", "is about Redis' own representation"),
    ("OBJECT|REFCOUNT", "is about Redis' own representation"),
    ("MEMORY|USAGE", "is about Redis' own representation"),
    ("OBJECT|IDLETIME", "is about time"),
    ("OBJECT|FREQ", "is about time"),
];

/// The letter that marks each type of key in key names, and its command group. Lexicographic ranges use extra sorted sets (`y`)
/// with equal scores, since Redis' reply otherwise depends on the shape of its skip list.
const KEYS: &[(char, &str)] = &[
    ('s', "string"),
    ('b', "bitmap"),
    ('p', "hyperloglog"),
    ('h', "hash"),
    ('e', "set"),
    ('l', "list"),
    ('z', "sorted-set"),
    ('g', "geo"),
    ('x', "stream"),
];

const ODD: &[&str] = &[
    "",
    "x",
    "-1",
    "nx",
    "9223372036854775808",
    "COUNT",
    "1.5",
    "+1",
    "007",
    "-0",
    "\r\n",
];
const NUMBERS: &[&str] = &[
    "0", "1", "2", "3", "5", "17", "100", "-1", "-2", "-3", "-100",
];
const COUNTS: &[&str] = &["1", "2", "3", "10", "0", "1"];
const LARGE: &[&str] = &[
    "9223372036854775807",
    "-9223372036854775808",
    "4611686018427387904",
    "-4611686018427387904",
];
const FLOATS: &[&str] = &[
    "0", "1", "-1", "2.5", "0.1", "3", "-7.25", "1e3", "5.0e-3", "10", "inf", "-inf", "nan",
];
const TEXTS: &[&str] = &[
    "a", "b", "c", "d", "e", "f", "1", "2", "10", "-5", "0.5", "", "a b", "\0\u{ff}", LONG,
];
const LONG: &str = "a text that is longer than what Redis keeps in its compact encodings, which are of up to 64 bytes";
const BOUNDS: &[&str] = &[
    "-inf", "+inf", "0", "(0", "1", "(1", "2.5", "-7.25", "10", "(1e3", "x",
];
const NAMES: &[&str] = &[
    "-", "+", "-", "+", "[a", "(b", "[c", "(e", "[2", "(", "a", "[a b",
];
const IDS: &[&str] = &[
    "0", "0-1", "1-1", "2", "2-7", "3-0", "4", "5-5", "8", "13", "21", "34-1", "55",
];

/// Generates sequences of random commands. Each sequence uses a few keys of its own.
pub struct Caller {
    rng: Rng,
    specs: Vec<(&'static Spec, Vec<Argument>)>,
    /// The prefix of all keys of the current sequence.
    begin: String,
    /// The number of repetitions of the next variadic argument, if a count such as `numkeys` has fixed it.
    times: Option<usize>,
    /// Generated commands that have not been returned yet.
    next: VecDeque<Vec<Bytes>>,
    /// The number of TTLs generated in this sequence.
    lives: i64,
}

/// The centre of the generated TTLs and their minimum spacing, in seconds.
const LIFE: i64 = 1_000_000;
const APART: i64 = 1_000;

impl Caller {
    /// Creates a generator for the commands that `knows` accepts, with the options of Redis 7.
    pub fn new(knows: impl FnMut(&str) -> bool) -> Caller {
        Caller::without(OPTIONS, knows)
    }

    /// Creates a generator that omits the flags listed in `options`, and any alternative that begins with one.
    pub fn without(options: &[&str], mut knows: impl FnMut(&str) -> bool) -> Caller {
        let called = |spec: &&'static Spec| {
            let of_data = matches!(spec.run, Handler::Read(_) | Handler::Write(_))
                && spec.group != Group::Dynamo;
            let name = spec.full_name().to_uppercase();
            of_data && !LEFT_OUT.iter().any(|(left_out, _)| *left_out == name) && knows(&name)
        };
        let specs = all()
            .flat_map(|spec| std::iter::once(spec).chain(spec.children))
            .filter(called);
        let specs = specs
            .map(|spec| (spec, pruned(parse(spec), options, false)))
            .collect();
        Caller {
            rng: Rng::new(0),
            specs,
            begin: String::new(),
            times: None,
            next: VecDeque::new(),
            lives: 0,
        }
    }

    /// Starts the sequence for `seed`. With an even seed, all keys hash to one slot.
    pub fn begin(&mut self, seed: u64) {
        (self.rng, self.next, self.lives) = (Rng::new(seed), VecDeque::new(), 0);
        self.begin = if seed.is_multiple_of(2) {
            format!("{{{seed}}}")
        } else {
            format!("{seed}:")
        };
    }

    /// Returns the next command. Stream consumers are created explicitly first, since only Redis 7.2 and later always create them
    /// on first use.
    pub fn call(&mut self) -> Vec<Bytes> {
        if self.next.is_empty() {
            let call: Vec<Bytes> = self.draw().into_iter().map(Bytes::from).collect();
            self.next.extend(consumers(&call));
            self.next.push_back(call);
        }
        self.next.pop_front().expect("a call")
    }

    fn draw(&mut self) -> Vec<String> {
        let (spec, arguments) = self.rng.pick(&self.specs).cloned().expect("a table");
        if spec.name == "ZADD" && self.rng.chance(0.3) {
            let members = [self.one_of(TEXTS), self.one_of(TEXTS)];
            let scored = members
                .into_iter()
                .flat_map(|member| ["0".to_owned(), member]);
            return ["zadd".to_owned(), self.key_of('y')]
                .into_iter()
                .chain(scored)
                .collect();
        }
        self.times = None;
        let mut words: Vec<String> = spec.full_name().split('|').map(str::to_owned).collect();
        let own = words.len();
        arguments
            .iter()
            .for_each(|argument| self.put(spec, argument, &mut words));
        self.bound(spec, &mut words);
        if !is_delicate(spec) && self.rng.chance(0.04) {
            // A blocking command might parse a stray number as its timeout.
            let odd = if spec.waits.is_some() {
                "x".to_owned()
            } else {
                self.one_of(ODD)
            };
            self.spoil(own, &mut words, odd);
        }
        words
    }

    /// Fills in suitable bounds for a score range or a lexicographic range.
    fn bound(&mut self, spec: &Spec, words: &mut [String]) {
        let has = |option: &str| words.iter().any(|word| word == option);
        let pool = if (spec.group == Group::SortedSet && spec.name.contains("LEX")) || has("BYLEX")
        {
            NAMES
        } else if has("BYSCORE") {
            BOUNDS
        } else {
            return;
        };
        let first = if spec.name == "ZRANGESTORE" { 3 } else { 2 };
        (first..first + 2).for_each(|at| words[at] = self.one_of(pool));
        if pool == NAMES {
            (1..first).for_each(|at| words[at] = self.key_of('y'));
        }
    }

    /// Removes, duplicates or replaces one argument.
    fn spoil(&mut self, own: usize, words: &mut Vec<String>, odd: String) {
        let at = own + self.rng.below((words.len() - own).max(1) as u64) as usize;
        match self.rng.below(3) {
            _ if at >= words.len() => words.push(odd),
            0 => drop(words.remove(at)),
            1 => words.insert(at, words[at].clone()),
            _ => words[at] = odd,
        }
    }

    fn put(&mut self, spec: &'static Spec, argument: &Argument, words: &mut Vec<String>) {
        if argument.optional && !is_needed(spec, argument) && self.rng.chance(0.6) {
            return;
        }
        if argument.token == Some("STREAMS") {
            self.times = Some(1 + self.rng.below(3) as usize);
        }
        let times = if argument.multiple {
            self.times.unwrap_or_else(|| 1 + self.rng.below(3) as usize)
        } else {
            1
        };
        for time in 0..times {
            if time == 0 || argument.multiple_token {
                words.extend(argument.token.map(str::to_owned));
            }
            match argument.kind {
                ArgumentKind::PureToken => {}
                ArgumentKind::Block => argument
                    .arguments
                    .iter()
                    .for_each(|part| self.put(spec, part, words)),
                ArgumentKind::OneOf => {
                    let all = &argument.arguments;
                    let chosen = self.rng.below(all.len() as u64) as usize;
                    // Avoid `*` and `~`: generated stream ids vary, and approximate trimming depends on Redis' storage layout.
                    let chosen = if matches!(all[chosen].token, Some("*" | "~")) {
                        1 - chosen
                    } else {
                        chosen
                    };
                    self.put(spec, &all[chosen].clone(), words);
                }
                _ => {
                    let value = self.value(spec, argument);
                    words.push(value);
                }
            }
        }
    }

    fn value(&mut self, spec: &'static Spec, argument: &Argument) -> String {
        let name = argument.name.as_str();
        match (argument.kind, spec.group, name) {
            (ArgumentKind::Key, ..) => return self.key(spec),
            (_, _, "numkeys" | "numfields" | "numids") => {
                let times = 1 + self.rng.below(3) as usize;
                self.times = Some(times);
                return times.to_string();
            }
            _ => {}
        }
        let pool = match (argument.kind, spec.group, name) {
            // A BY pattern without `*` disables sorting, which would expose the unspecified order of sets.
            (ArgumentKind::Pattern, ..) if argument.token == Some("BY") => {
                &["*", "w_*", "h*->a"][..]
            }
            (ArgumentKind::Pattern, ..) if spec.name.starts_with("SORT") => {
                &["#", "*", "w_*", "h*->a", "x"]
            }
            (ArgumentKind::Pattern, ..) => &["*", "a*", "[ab]*", "?", "\\*", "[^a]"][..],
            (ArgumentKind::UnixTime, _, "unix-time-seconds") => {
                &["33177117420", "40000000000", "1", "35000000000"]
            }
            (ArgumentKind::UnixTime, ..) => {
                &["33177117420123", "40000000000000", "1", "35000000000500"]
            }
            (_, _, "cursor") => &["0"],
            (_, _, "count") if spec.name.ends_with("SCAN") || spec.name == "SPOP" => &["1000"],
            (_, _, "count") if is_delicate(spec) => &["0", "1", "2", "3", "100", "-1", "-5"],
            (_, _, "timeout") => &["0.001", "0.001", "0.001", "-1", "x"],
            (_, Group::Stream, "milliseconds") => &["1"],
            (_, _, "seconds" | "milliseconds") if self.rng.chance(0.6) => {
                return self.life(name == "milliseconds");
            }
            (_, _, "seconds" | "milliseconds") => &["0", "-1"],
            (_, _, "destination-db") => &["0", "0", "1", "99"],
            (_, Group::Bitmap | Group::String, "offset") => {
                &["0", "1", "3", "7", "8", "30", "100", "#1", "-1"]
            }
            (_, Group::Bitmap, "bit" | "value") if spec.name != "BITFIELD" => &["0", "1", "1", "2"],
            (_, _, "longitude") => &["13.361389", "15.087269", "2.349014", "-122.4", "180", "181"],
            (_, _, "latitude") => &[
                "38.115556",
                "37.502669",
                "48.864716",
                "0",
                "85.05112878",
                "86",
            ],
            (_, _, "radius" | "width" | "height") => {
                &["0", "1", "100", "200.5", "3000", "1000000", "-1"]
            }
            (_, _, "score" | "weight") => FLOATS,
            (_, _, "integer" | "lowerbound" | "upperbound") if self.rng.chance(0.15) => LARGE,
            (_, _, "lowerbound" | "upperbound") => NUMBERS,
            // The digests of "a" and "1", and a malformed digest.
            (_, _, "ifdeq-digest" | "ifdne-digest") => {
                &["e6c632b61e964e1f", "65CD25028F98F158", "e6"]
            }
            (_, _, "min" | "max") => BOUNDS,
            (_, _, "encoding") => &[
                "i5", "u8", "u3", "i64", "u63", "u64", "i16", "u1", "i0", "x",
            ],
            (_, _, "increment") if argument.kind == ArgumentKind::Double => FLOATS,
            (_, _, "increment" | "decrement" | "value") if self.rng.chance(0.1) => LARGE,
            (_, _, "increment" | "decrement") => NUMBERS,
            (_, Group::Stream, "id") if spec.name == "XREADGROUP" && self.rng.chance(0.7) => &[">"],
            (_, Group::Stream, "id") if spec.name == "XADD" => return self.new_id(),
            (_, Group::Stream, "start") if self.rng.chance(0.3) => &["-", "(2-7", "+", "(4"],
            (_, Group::Stream, "end") if self.rng.chance(0.3) => &["+", "(5-5", "-", "(21"],
            (
                _,
                Group::Stream,
                "id" | "start" | "end" | "last-id" | "lastid" | "max-deleted-id",
            ) => IDS,
            (_, Group::Stream, "threshold") => &["0", "1", "3", "5-5", "10", "4"],
            (_, Group::Stream, "group") => &["g", "g", "g", "other"],
            (_, Group::Stream, "consumer") => &["alice", "bob"],
            (_, Group::Stream, "min-idle-time" | "ms") => &["0", "0", "1000000"],
            (_, _, "count") => COUNTS,
            (ArgumentKind::Integer, ..) => NUMBERS,
            (ArgumentKind::Double, ..) => FLOATS,
            _ => TEXTS,
        };
        self.one_of(pool)
    }

    /// Returns a key of the command's data type, or occasionally of a random type.
    fn key(&mut self, spec: &Spec) -> String {
        let own = KEYS
            .iter()
            .find(|(_, group)| *group == spec.group.name())
            .map(|(kind, _)| *kind);
        let any = self.rng.pick(KEYS).map(|(kind, _)| *kind);
        let kind = own
            .filter(|_| !self.rng.chance(0.05))
            .or(any)
            .unwrap_or('s');
        self.key_of(kind)
    }

    fn key_of(&mut self, kind: char) -> String {
        format!("{}{kind}{}", self.begin, self.rng.below(3))
    }

    /// Returns a TTL far from all others in the sequence, so that the order of two deadlines does not depend on timing.
    fn life(&mut self, in_milliseconds: bool) -> String {
        self.lives += 1;
        let apart = if self.rng.chance(0.5) { APART } else { -APART };
        let seconds = LIFE + apart * self.lives;
        (if in_milliseconds {
            seconds * 1_000
        } else {
            seconds
        })
        .to_string()
    }

    /// Returns a random stream entry id for XADD.
    fn new_id(&mut self) -> String {
        match self.rng.below(8) {
            0 => self.one_of(IDS),
            1 => format!("{}-*", self.rng.below(60)),
            _ => format!("{}-{}", self.rng.below(60), self.rng.below(3)),
        }
    }

    fn one_of(&mut self, pool: &[&str]) -> String {
        self.rng.pick(pool).copied().unwrap_or_default().to_owned()
    }
}

fn pruned(arguments: Vec<Argument>, options: &[&str], are_choices: bool) -> Vec<Argument> {
    let prune = |mut it: Argument| {
        let is_choice = it.kind == ArgumentKind::OneOf;
        it.arguments = pruned(it.arguments, options, is_choice);
        let is_named = it.token.is_some_and(|token| options.contains(&token));
        let is_option =
            are_choices || it.kind == ArgumentKind::PureToken || it.token == Some("CLAIM");
        let goes = (is_named && is_option) || (is_choice && it.arguments.is_empty());
        (!goes).then_some(it)
    };
    arguments.into_iter().filter_map(prune).collect()
}

/// Returns the `XGROUP CREATECONSUMER` commands for the consumers that `call` uses.
fn consumers(call: &[Bytes]) -> Vec<Vec<Bytes>> {
    let make = |key: &Bytes, group: &Bytes, consumer: &Bytes| {
        let words = ["XGROUP", "CREATECONSUMER"].map(|word| Bytes::from_static(word.as_bytes()));
        words
            .into_iter()
            .chain([key, group, consumer].map(Bytes::clone))
            .collect()
    };
    let asks = resolve(call).map(|spec| (spec.name, spec.keys.positions(call)));
    match (asks, call) {
        (Ok(("XCLAIM" | "XAUTOCLAIM", _)), [_, key, group, consumer, ..]) => {
            vec![make(key, group, consumer)]
        }
        (Ok(("XREADGROUP", keys)), [_, _, group, consumer, ..]) => keys
            .into_iter()
            .map(|at| make(&call[at], group, consumer))
            .collect(),
        _ => Vec::new(),
    }
}

/// Returns whether each command is preceded by the commands that create its stream consumers.
pub fn makes_consumers(calls: &[Vec<Bytes>]) -> bool {
    calls
        .iter()
        .enumerate()
        .all(|(at, call)| calls[..at].ends_with(&consumers(call)))
}

/// Returns whether a corrupted argument could make the command remove random members or produce a huge reply.
fn is_delicate(spec: &Spec) -> bool {
    spec.name == "SPOP" || spec.name.contains("RAND")
}

/// Returns whether an optional argument must always be generated. Without a count, the results of scans and SPOP are unspecified.
fn is_needed(spec: &Spec, argument: &Argument) -> bool {
    argument.name == "count" && (spec.name.ends_with("SCAN") || spec.name == "SPOP")
}
