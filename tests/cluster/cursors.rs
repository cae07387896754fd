//! The cursors of scans are as small as Redis', so that they survive doubles, 32-bit integers and Lua's conversions.

use std::collections::BTreeMap;

use redynamo::model::name::with_hash_prefix;
use redynamo::ring::slot::Token;

use super::process::{Cluster, Node, SPREAD};
use super::wire::{Value, Wire, request};

/// A scan in progress.
pub struct Scan {
    /// The command, up to its cursor.
    pub command: String,
    pub cursor: u64,
    /// The keys, fields or members that it has returned.
    pub found: Vec<String>,
}

impl Scan {
    pub fn new(command: &str) -> Scan {
        Scan {
            command: command.to_owned(),
            cursor: 0,
            found: Vec::new(),
        }
    }

    /// Reads a page, and returns whether there are more.
    pub fn advance(&mut self, wire: &mut Wire, count: usize) -> bool {
        let page = wire.say(&format!("{} {} COUNT {count}", self.command, self.cursor));
        let stride = 1 + usize::from(self.command.starts_with(['H', 'Z']));
        let names = page.items()[1].items().iter().step_by(stride);
        self.found.extend(names.map(Value::text));
        self.cursor = page.items()[0].text().parse().unwrap();
        self.cursor != 0
    }

    /// Reads the remaining pages from `wires` in turn, and checks that the whole scan has returned each of `names` once.
    /// Returns the largest cursor that it got.
    pub fn finish(mut self, wires: &mut [Wire], count: usize, names: &[String]) -> u64 {
        let (mut pages, mut largest) = (0, 0);
        while self.advance(&mut wires[pages % wires.len()], count) {
            (pages, largest) = (pages + 1, largest.max(self.cursor));
            assert!(pages <= names.len(), "{} does not end", self.command);
        }
        let mut names = names.to_vec();
        names.sort();
        self.found.sort();
        assert_eq!(self.found, names, "{}", self.command);
        largest
    }
}

pub fn is_short(cursor: u64) -> bool {
    i32::try_from(cursor).is_ok()
}

/// The scans of the collections that [`fill_collections`] makes.
pub const OF_COLLECTIONS: [&str; 3] = ["HSCAN fields", "SSCAN members", "ZSCAN scores"];

/// Returns names that are too long for a compact collection, which a scan would return whole.
pub fn long_names(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{number:.<70}")).collect()
}

pub fn fill_collections(wire: &mut Wire, names: &[String]) {
    let with = |form: &str| {
        let elements = names.iter().map(|name| form.replace('*', name));
        elements.collect::<Vec<_>>().join(" ")
    };
    for (add, form) in [
        ("HSET fields", "* 1"),
        ("SADD members", "*"),
        ("ZADD scores", "1 *"),
    ] {
        let added = wire.say(&format!("{add} {}", with(form)));
        assert_eq!(added, Value::Int(names.len() as i64));
    }
}

pub fn fill_keys(wire: &mut Wire, names: &[String]) {
    let sets: Vec<_> = names.iter().map(|it| request(&["SET", it, "v"])).collect();
    assert!(wire.pipeline(&sets).iter().all(|it| *it == "OK".into()));
}

/// Returns three pairs of long names, each of which agrees in the upper 31 bits of `position`.
fn colliding(prefix: &str, position: impl Fn(&[u8]) -> u64) -> Vec<String> {
    let mut seen = BTreeMap::new();
    let names = (0..).map(|number| format!("{prefix}{number:.<70}"));
    let pair = |name: String| Some([seen.insert(position(name.as_bytes()), name.clone())?, name]);
    names.filter_map(pair).take(3).flatten().collect()
}

#[test]
fn cursors_fit_in_31_bits_and_names_that_share_one_are_returned_once() {
    let cluster = Cluster::of(3, &[&SPREAD[..], &["--partitions", "16"]].concat());
    let mut wires: Vec<Wire> = cluster.nodes.iter().map(Node::wire).collect();
    // The first of these hash tags has slot 0, where a scan starts.
    let token = |key: &[u8]| Token::of(key).raw() >> 31;
    let keys = [
        long_names(40),
        colliding("{06S}", token),
        colliding("{a}", token),
    ]
    .concat();
    fill_keys(&mut wires[0], &keys);
    assert!(is_short(Scan::new("SCAN").finish(&mut wires, 1, &keys)));

    let hash =
        |name: &[u8]| u32::from_be_bytes(*with_hash_prefix(name).first_chunk().unwrap()).into();
    let names = [long_names(40), colliding("m", hash)].concat();
    fill_collections(&mut wires[0], &names);
    for command in OF_COLLECTIONS {
        assert!(is_short(Scan::new(command).finish(&mut wires, 1, &names)));
    }
}

/// Lua prints a number with 14 digits in `tostring` and `..`, and `redis.call` converts it in its own way.
#[test]
fn a_script_may_keep_a_cursor_in_a_number() {
    let cluster = Cluster::of(1, &[]);
    let mut wire = cluster.nodes[0].wire();
    let names = long_names(300);
    fill_collections(&mut wire, &names);
    fill_keys(&mut wire, &names[3..]);
    for (command, expected) in [
        ("'SCAN'", 300),
        ("'HSCAN', 'fields'", 600),
        ("'SSCAN', 'members'", 300),
        ("'ZSCAN', 'scores'", 600),
    ] {
        for cursor in ["at", "tostring(at)", "at .. ''", "cjson.encode(at)"] {
            let script = format!(
                "local at, found = 0, 0
                 repeat
                   local page = redis.call({command}, {cursor})
                   at, found = tonumber(page[1]), found + #page[2]
                 until at == 0
                 return found"
            );
            let found = wire.call(&["EVAL", &script, "0"]);
            assert_eq!(found, Value::Int(expected), "{command}, {cursor}");
        }
    }
}
