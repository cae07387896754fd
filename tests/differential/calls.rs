//! Calls made up from the tables' own syntax: any options of any command together, with values that mean something to it,
//! and now and then a word too many, too few or out of place.
//!
//! Left out is what Redis itself answers now so and now otherwise: ids and cursors that it makes up, a random member that
//! is taken away, ranges by name where scores differ, timeouts that would be waited for.

use std::collections::VecDeque;

use bytes::Bytes;
use redynamo::base::rng::Rng;
use redynamo::commands::core::spec::{Group, Handler, Spec};
use redynamo::commands::core::syntax::{Argument, ArgumentKind, parse};
use redynamo::commands::{all, resolve};

use super::newer::OPTIONS;

/// Commands that are not called, and why.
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

/// Kinds of keys: what stands for each in a name, and whose they are. Sorted sets in which all have one score (`y`) are for
/// ranges by name: of others Redis returns what its skip list happens to lead to.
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

/// Draws calls; all of a sequence from the same few keys.
pub struct Caller {
    rng: Rng,
    specs: Vec<(&'static Spec, Vec<Argument>)>,
    /// What every key begins with.
    begin: String,
    /// How often what may be repeated is repeated, where something before has said so.
    times: Option<usize>,
    /// Calls that belong together.
    next: VecDeque<Vec<Bytes>>,
    /// How many times to live the sequence has.
    lives: i64,
}

/// What times to live lie around, and are apart at least, in seconds.
const LIFE: i64 = 1_000_000;
const APART: i64 = 1_000;

impl Caller {
    /// One that draws from what `knows` knows, with the options of Redis 7.
    pub fn new(knows: impl FnMut(&str) -> bool) -> Caller {
        Caller::without(OPTIONS, knows)
    }

    /// One that uses none of these words without a value, nor any choice that begins with one.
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

    /// Begins the sequence of a seed. The keys of every other one lie in one slot.
    pub fn begin(&mut self, seed: u64) {
        (self.rng, self.next, self.lives) = (Rng::new(seed), VecDeque::new(), 0);
        self.begin = if seed.is_multiple_of(2) {
            format!("{{{seed}}}")
        } else {
            format!("{seed}:")
        };
    }

    /// A call. From Redis 7.2 on a consumer is there as soon as it asks for something: so it is made before.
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
            // Any number may pass for a time to wait.
            let odd = if spec.waits.is_some() {
                "x".to_owned()
            } else {
                self.one_of(ODD)
            };
            self.spoil(own, &mut words, odd);
        }
        words
    }

    /// Gives ranges by score or by name the bounds that they take.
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

    /// One word is lost, doubled, or another one.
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
                    // Of ids that Redis makes up no two are the same, and what `~` removes depends on how it stores them.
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
            // Without a star nothing is sorted, and sets have orders of their own.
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
            // Those of "a" and "1".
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

    /// A key that holds what the command is about, or, seldom, any other.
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

    /// A time to live that no other of the sequence comes near: of two deadlines that are as good as equal it depends on the
    /// moment which is the later one.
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

    /// Ids that grow, mostly.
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

/// What makes the consumers that a call names, in its streams.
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

/// Whether each call comes behind those that make its consumers.
pub fn makes_consumers(calls: &[Vec<Bytes>]) -> bool {
    calls
        .iter()
        .enumerate()
        .all(|(at, call)| calls[..at].ends_with(&consumers(call)))
}

/// Whether a call with any other word may take what is random, or give what nobody can hold.
fn is_delicate(spec: &Spec) -> bool {
    spec.name == "SPOP" || spec.name.contains("RAND")
}

/// Whether what may be left out is not: how much a scan returns at once is Redis' own affair, and which members are taken.
fn is_needed(spec: &Spec, argument: &Argument) -> bool {
    argument.name == "count" && (spec.name.ends_with("SCAN") || spec.name == "SPOP")
}
