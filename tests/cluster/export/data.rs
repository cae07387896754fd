//! Generates data of all types, changes it randomly, and compares it between servers.

use std::collections::BTreeMap;

use redynamo::base::rng::Rng;

use crate::wire::{Value, Wire, request};

/// Long timeouts that prevent false failure detection on a busy machine.
pub const PATIENT: &[&str] = &[
    "--peer-timeout-ms",
    "10000",
    "--failure-timeout-ms",
    "10000",
    "--partitions",
    "32",
];

pub const LIBRARY: &str = "#!lua name=one\nredis.register_function('one', function() return 1 end)";

/// Command templates: `#` becomes a random digit and `@` a recent stream id. The commands may fail.
const CHANGES: &str = "SET text:# v#; SET text:# v# EX 900#; APPEND text:# x; INCRBY number:# #; SETBIT bits ## 1; \
    PFADD visitors u###; DEL text:#; RENAME text:# text:#; MOVE text:# 3; MSET text:# a number:# #; \
    HSET hash f## v#; HINCRBY hash n# #; HDEL hash f## f##; HSET hash:# f# v; HDEL hash:# f# f# f#; EXPIRE hash:# 900#; \
    PERSIST hash:#; SADD set m## ##; SPOP set; SMOVE set set:# m##; SUNIONSTORE any:# set set:#; PEXPIRE any:# ##; \
    ZADD zset #.# m##; ZINCRBY zset 0.# m##; ZPOPMIN zset; ZADD zset:# inf m#; ZREMRANGEBYRANK zset:# 0 #; \
    RPUSH list e# e# e#; LPUSH list e# e#; LPOP list; RPOP list; LSET list ## s#; LREM list 2 e#; LTRIM list 1 -2; \
    LMOVE list list:# LEFT RIGHT; LINSERT list:# BEFORE e# i#; RPOP list:#; RPUSH any:# x; SADD any:# y#; \
    COPY hash any:# REPLACE; COPY list any:# REPLACE; COPY stream:# stream:# REPLACE; COPY stream stream:#; \
    XADD stream @ f# v#; XADD stream @ a # b #; XADD stream MAXLEN 9# @ a # b #; XDEL stream @; XADD stream:# @ f v; \
    XTRIM stream:# MAXLEN #; XGROUP CREATE stream g# @; XGROUP CREATE stream g# $; XGROUP DESTROY stream g#; \
    XREADGROUP GROUP g# c# COUNT # STREAMS stream >; XREADGROUP GROUP g c# COUNT 3 STREAMS stream >; XACK stream g @ @; \
    XAUTOCLAIM stream g c# 0 @ COUNT 2; XGROUP DELCONSUMER stream g c#; XGROUP SETID stream g# @; DEL stream:#";
const FIELD_EXPIRY: &str = "; HEXPIRE hash 900# FIELDS 2 f## n#; HPERSIST hash FIELDS 1 n#; HEXPIRE hash:# 900 FIELDS 1 f#";

/// Changes keys at random.
pub struct Writer {
    rng: Rng,
    templates: Vec<String>,
    written: u64,
}

impl Writer {
    pub fn new(field_expiry: bool) -> Writer {
        let templates = format!("{CHANGES}{}", if field_expiry { FIELD_EXPIRY } else { "" });
        Writer {
            rng: Rng::new(25),
            templates: templates.split("; ").map(str::to_owned).collect(),
            written: 0,
        }
    }

    /// Writes large and small values to two databases.
    pub fn fill(&mut self, wire: &mut Wire) {
        let mut lines = vec![format!("SET large {}", "text,".repeat(150_000))];
        let many = |each: fn(u64) -> String| (1..=600).map(each).collect::<String>();
        lines.push(format!("HSET large:hash{}", many(|n| format!(" f{n} {n}"))));
        lines.push(format!(
            "ZADD large:zset{}",
            many(|n| format!(" {n}e-7 m{n}"))
        ));
        lines.push(format!("SADD large:set{}", many(|n| format!(" {n}"))));
        lines.push(format!("RPUSH list{}", many(|n| format!(" e{}", n % 10))));
        lines.extend(
            (1..=150).map(|n| format!("XADD large:stream {}-{} n -{n}", u64::pow(n, 7), 7000 / n)),
        );
        // The lengths at which encodings of listpacks change.
        for length in [0, 63, 64, 125, 126, 4095, 4096, 16_377, 16_379] {
            lines.push(format!("XADD lengths * f {} g after", "x".repeat(length)));
        }
        lines.extend((0..50).map(|n| format!("SET user:{n} {}", n * n * n - 300)));
        lines.extend(
            [
                "XGROUP CREATE stream g 0 MKSTREAM",
                "SELECT 3",
                "SET \0\u{ff} ",
                "SELECT 0",
            ]
            .map(str::to_owned),
        );
        assert_eq!(send(wire, &lines).into_iter().find(Value::is_error), None);
        (0..6).for_each(|_| self.change(wire, 100));
    }

    pub fn change(&mut self, wire: &mut Wire, count: usize) {
        send(wire, &(0..count).map(|_| self.draw()).collect::<Vec<_>>());
    }

    fn draw(&mut self) -> String {
        self.written += 1;
        let template = self.rng.pick(&self.templates).unwrap();
        let fill = |letter| match letter {
            '#' => self.rng.below(10).to_string(),
            '@' => (self.written / 10 + self.rng.below(3)).to_string(),
            letter => letter.to_string(),
        };
        template.chars().map(fill).collect()
    }
}

pub fn send(wire: &mut Wire, lines: &[String]) -> Vec<Value> {
    wire.pipeline(
        &lines
            .iter()
            .map(|line| request(&line.split(' ').collect::<Vec<_>>()))
            .collect::<Vec<_>>(),
    )
}

/// Waits for the keys with millisecond TTLs to expire.
pub fn let_expire() {
    std::thread::sleep(std::time::Duration::from_millis(110));
}

pub fn keys(wire: &mut Wire) -> Vec<String> {
    wire.say("KEYS *").items().iter().map(Value::text).collect()
}

pub fn assert_same(one: u16, other: u16) {
    for db in ["0", "3"] {
        let [one, other] = [one, other].map(|port| {
            let mut wire = Wire::to(port);
            wire.call(&["SELECT", db]);
            let keys = keys(&mut wire);
            let describe = |key: String| {
                (
                    key.clone(),
                    (value(&mut wire, &key), wire.call(&["PEXPIRETIME", &key])),
                )
            };
            keys.into_iter().map(describe).collect::<BTreeMap<_, _>>()
        });
        one.keys()
            .chain(other.keys())
            .for_each(|key| assert_eq!(one.get(key), other.get(key), "{key} in {db}"));
    }
}

/// Returns a key's contents in a form that can be compared across servers.
pub fn value(wire: &mut Wire, key: &str) -> Vec<String> {
    let sorted = |mut lines: Vec<String>| {
        lines.sort();
        lines
    };
    match &wire.call(&["TYPE", key]).text()[..] {
        "list" => wire
            .call(&["LRANGE", key, "0", "-1"])
            .items()
            .iter()
            .map(shown)
            .collect(),
        "set" => sorted(
            wire.call(&["SMEMBERS", key])
                .items()
                .iter()
                .map(shown)
                .collect(),
        ),
        "hash" => sorted(hash(wire, key)),
        "zset" => {
            let scored = |pair: &[Value]| {
                format!(
                    "{} {}",
                    pair[0].text(),
                    pair[1].text().parse::<f64>().unwrap()
                )
            };
            wire.call(&["ZRANGE", key, "0", "-1", "WITHSCORES"])
                .items()
                .chunks(2)
                .map(scored)
                .collect()
        }
        "stream" => stream(wire, key),
        _ => vec![shown(&wire.call(&["GET", key]))],
    }
}

fn hash(wire: &mut Wire, key: &str) -> Vec<String> {
    let pairs = wire.call(&["HGETALL", key]);
    let names: Vec<String> = pairs.items().iter().step_by(2).map(Value::text).collect();
    let times = wire.say(&format!(
        "HPEXPIRETIME {key} FIELDS {} {}",
        names.len(),
        names.join(" ")
    ));
    let time = |at: usize| {
        if times.is_error() {
            -1
        } else {
            times.items()[at].int()
        }
    };
    names
        .iter()
        .enumerate()
        .map(|(at, name)| format!("{name} {} {}", shown(&pairs.items()[2 * at + 1]), time(at)))
        .collect()
}

fn stream(wire: &mut Wire, key: &str) -> Vec<String> {
    let info = wire.call(&["XINFO", "STREAM", key, "FULL", "COUNT", "0"]);
    let fields = |of: &Value, names: &[&str]| {
        names
            .iter()
            .map(|name| format!("{name} {} ", shown(of.field(name))))
            .collect()
    };
    let mut lines = vec![
        fields(
            &info,
            &[
                "length",
                "last-generated-id",
                "max-deleted-entry-id",
                "entries-added",
                "entries",
            ],
        ),
        shown(&wire.call(&["XREVRANGE", key, "+", "-"])),
    ];
    for group in info.field("groups").items() {
        lines.push(fields(
            group,
            &["name", "last-delivered-id", "entries-read", "pending"],
        ));
        lines.extend(
            group
                .field("consumers")
                .items()
                .iter()
                .map(|consumer| fields(consumer, &["name", "pending"])),
        );
    }
    lines
}

fn shown(value: &Value) -> String {
    match value {
        Value::Text(text) => text.escape_ascii().to_string(),
        Value::Many(items) => format!(
            "[{}]",
            items.iter().map(shown).collect::<Vec<_>>().join(" ")
        ),
        other => format!("{other:?}"),
    }
}
