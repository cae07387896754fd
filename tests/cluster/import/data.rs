//! Generates source data of all types, changes it continuously, and compares source and target.

use std::sync::mpsc::{Sender, TryRecvError, channel};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;
use redynamo::ring::Slot;

use super::rig::Redis;
use crate::process::Node;
use crate::wire::{Value, Wire, request};

/// The number of keys that `USER` creates. In the templates, `@` is a per-user key prefix and `#` a number.
const KEYS_OF_USER: usize = 10;
const USER: &str = "SET @name somebody-#; SET @visits #; SET @session token-# EX 90000; SETBIT @days 77 1; \
    PFADD @seen a #; HSET @profile age # town Springfield; SADD @tags 1 #; ZADD @scores 0.1 a # b; \
    RPUSH @inbox first # last; PEXPIRE @inbox 80000000; XADD @events * kind #";

const CHANGES: &str = "INCR @visits; INCRBY @visits #; APPEND @name x; SETEX @session 70000 #; PERSIST @session; \
    EXPIRE @profile 60000; HINCRBY @profile age 1; HINCRBYFLOAT @profile sum 0.1; HSET @profile f# v; \
    HDEL @profile town; SADD @tags t#; SPOP @tags; ZINCRBY @scores 0.3 a; ZADD @scores # m#; ZPOPMIN @scores; \
    RPUSH @inbox #; LPUSH @inbox #; LPOP @inbox; RPOPLPUSH @inbox @read; XADD @events MAXLEN ~ 50 * n #; \
    XGROUP CREATE @events g 0; XREADGROUP GROUP g c COUNT 1 STREAMS @events >; PFADD @seen #; SETBIT @days 9 1; \
    RENAME @session @old; SUNIONSTORE @all @tags @none; MSET @a # @b #; DEL @a @old; SET @lock # NX PX 50000000; \
    EVAL redis.call('incr',KEYS[1]) 1 @visits";

/// Values at encoding boundaries, and streams in unusual states. Older servers reject some of these commands.
const ODD: &str = "SET @empty ; SADD @short 1 -300; SADD @wide 1 -70000 9223372036854775807; \
    RPUSH @numbers 0 12 127 128 -1 -4096 4095 -32768 8388607 -8388609 2147483648 -9223372036854775808 007; \
    ZADD @edges inf a -inf b 1e-300 c 1.7976931348623157e308 d; GEOADD @places 13.36 38.11 a; \
    XGROUP CREATE @unused g $ MKSTREAM; XADD @gaps 1-5 a 1; XADD @gaps 2-0 b 2 c 3; XADD @gaps 3-0 a 3; \
    XADD @gaps 4-0 a 4; XGROUP CREATE @gaps g 0; XREADGROUP GROUP g c STREAMS @gaps >; XCLAIM @gaps g d 0 2-0; \
    XGROUP CREATECONSUMER @gaps g idle; COPY @gaps @trimmed; XTRIM @trimmed MAXLEN 2; COPY @gaps @drained; \
    XTRIM @drained MAXLEN 0; XDEL @gaps 1-5 3-0; HSET @fields a 1 b 2 c 3; HEXPIRE @fields 50000 FIELDS 2 a b; \
    HSETEX @fields EX 40000 FIELDS 1 d 4; HEXPIRE @hash 50000 FIELDS 1 f7; HEXPIRE @hash 60000 FIELDS 1 f8; \
    COPY @trimmed @acked; XACK @acked g 1-5 2-0; MSETEX 2 @m 1 @n 2 EX 50000";

/// Pipelines to one server, or to the three of [`Redis::cluster`].
struct Pipes(Vec<(Wire, Vec<Vec<u8>>)>);

impl Pipes {
    fn to(sources: &[Redis]) -> Pipes {
        Pipes(
            sources
                .iter()
                .map(|source| (source.wire(), Vec::new()))
                .collect(),
        )
    }

    fn add(&mut self, user: usize, lines: &str, number: u64) {
        // Without a hash tag, a command's keys lie in different partitions of the target.
        let prefix = if self.0.len() > 1 {
            format!("user:{{{user}}}:")
        } else {
            format!("user:{user}:")
        };
        let server = usize::from(Slot::of(prefix.as_bytes()).number()) / 5462 % self.0.len();
        let lines = lines
            .replace('@', &prefix)
            .replace('#', &number.to_string());
        self.0[server].1.extend(
            lines
                .split("; ")
                .map(|line| request(&line.split(' ').collect::<Vec<_>>())),
        );
        if self.0[server].1.len() > 2000 {
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.0
            .iter_mut()
            .for_each(|(wire, requests)| drop(wire.pipeline(&std::mem::take(requests))));
    }
}

/// Writes at least `keys` keys: many small ones, and a large one of each type.
pub fn fill(sources: &[Redis], keys: usize) {
    let mut pipes = Pipes::to(sources);
    (0..keys / KEYS_OF_USER).for_each(|user| pipes.add(user, USER, user as u64));
    for number in 0..(keys as u64 / 20).max(600) {
        pipes.add(
            0,
            "HSET @hash f# v#; SADD @set m#; ZADD @zset #.5 m#; RPUSH @list e#; XADD @stream * n #",
            number,
        );
    }
    for length in [63, 64, 300, 4095, 4096, 16_377, 16_378, 16_379, 70_000] {
        pipes.add(1, &format!("RPUSH @lengths {}", "x".repeat(length)), 0);
    }
    pipes.add(
        2,
        "SETRANGE @long 2500000 end; SETRANGE @long 1048570 across-two-parts",
        0,
    );
    pipes.add(0, ODD, 0);
    pipes.flush();
    assert!(
        sources
            .iter()
            .map(|source| source.run("DBSIZE").int())
            .sum::<i64>()
            > keys as i64
    );
}

/// Makes `count` changes of all kinds.
pub fn change(sources: &[Redis], keys: usize, count: usize) {
    send_changes(&mut Pipes::to(sources), &mut Rng::new(1), keys, count);
}

fn send_changes(pipes: &mut Pipes, rng: &mut Rng, keys: usize, count: usize) {
    let changes: Vec<&str> = CHANGES.split("; ").collect();
    for _ in 0..count {
        let users = if rng.chance(0.2) {
            10
        } else {
            keys / KEYS_OF_USER
        };
        pipes.add(
            rng.below(users as u64) as usize,
            rng.pick(&changes).unwrap(),
            rng.below(1000),
        );
    }
    pipes.flush();
}

/// A client that makes changes at a steady rate.
pub struct Writer(Sender<()>, JoinHandle<()>);

impl Writer {
    pub fn start(sources: &[Redis], keys: usize, rate: usize) -> Writer {
        let (mut pipes, (stop, stopped)) = (Pipes::to(sources), channel());
        let write = move || {
            let (began, mut rng, mut sent) = (Instant::now(), Rng::new(2), 0);
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                let due = began.elapsed().as_millis() as usize * rate / 1000;
                send_changes(&mut pipes, &mut rng, keys, due - sent);
                sent = due;
                sleep(Duration::from_millis(10));
            }
            println!("The client sent {sent} commands in {:.1?}", began.elapsed());
        };
        Writer(stop, spawn(write))
    }

    pub fn stop(self) {
        drop(self.0);
        self.1.join().unwrap();
    }
}

/// Redis 6.2 has no `PEXPIRETIME`.
const EXPIRETIME: &str =
    "local function now() local t = redis.call('time') return t[1] * 1000 + math.floor(t[2] / 1000) end
    while true do
        local before, left = now(), redis.call('pttl', KEYS[1])
        if left < 0 then return left elseif before == now() then return before + left end
    end";

/// The fields of `XINFO STREAM FULL` that no command can set, or that describe the server's memory.
const UNSETTABLE: &str = "radix-tree-keys radix-tree-nodes seen-time active-time lag idmp-duration idmp-maxsize \
    pids-tracked iids-tracked iids-added iids-duplicates nacked-count";
const SINCE_7: &str = "max-deleted-entry-id entries-added recorded-first-entry-id entries-read";

/// Stream fields that an AOF does not record.
pub const NOT_LOGGED: &[&str] = &["entries-read"];

/// Checks that a node has the same keys as the sources, with the same contents and expiries.
pub fn assert_equal(sources: &[Redis], node: &Node, ignored: &[&str]) {
    let (mut ours, mut count) = (node.wire(), 0);
    for source in sources {
        let (mut theirs, is_old, fields_expire) = (
            source.wire(),
            source.version() < (7, 0),
            source.has("HEXPIRE"),
        );
        let skipped = UNSETTABLE
            .split(' ')
            .chain(SINCE_7.split(' ').filter(|_| is_old));
        let skipped: Vec<Value> = skipped
            .chain(ignored.iter().copied())
            .map(Value::from)
            .collect();
        let keys: Vec<String> = theirs
            .say("KEYS *")
            .items()
            .iter()
            .map(Value::text)
            .collect();
        count += keys.len() as i64;
        for keys in keys.chunks(1000) {
            let each = |words: &[&str]| {
                keys.iter()
                    .map(|key| request(&[words, &[key]].concat()))
                    .collect::<Vec<_>>()
            };
            let kinds: Vec<String> = theirs
                .pipeline(&each(&["TYPE"]))
                .iter()
                .map(Value::text)
                .collect();
            let reads: Vec<_> = keys
                .iter()
                .zip(&kinds)
                .map(|(key, kind)| read(key, kind))
                .collect();
            let pairs = theirs
                .pipeline(&reads)
                .into_iter()
                .zip(ours.pipeline(&reads));
            let mut fields = Vec::new();
            for ((key, kind), (wanted, got)) in keys.iter().zip(&kinds).zip(pairs) {
                if kind == "hash" && fields_expire {
                    let names = wanted.items().iter().step_by(2);
                    fields.extend(
                        names.map(|name| {
                            request(&["HPEXPIRETIME", key, "FIELDS", "1", &name.text()])
                        }),
                    );
                }
                if wanted != got {
                    assert_eq!(
                        canonical(kind, &got, &skipped),
                        canonical(kind, &wanted, &skipped),
                        "{key}"
                    );
                }
            }
            assert_eq!(ours.pipeline(&fields), theirs.pipeline(&fields));
            let asked = each(&["PEXPIRETIME"]);
            let got = ours.pipeline(&asked);
            let wanted = theirs.pipeline(&if is_old {
                each(&["EVAL", EXPIRETIME, "1"])
            } else {
                asked
            });
            keys.iter()
                .zip(got)
                .zip(wanted)
                .for_each(|((key, got), wanted)| assert_eq!(got, wanted, "{key}"));
        }
    }
    assert_eq!(ours.say("DBSIZE").int(), count);
    println!("{count} keys are equal");
}

fn read(key: &str, kind: &str) -> Vec<u8> {
    match kind {
        // Equal registers of a HyperLogLog can be encoded in several ways.
        "string" if key.ends_with(":seen") => request(&["PFCOUNT", key]),
        "string" => request(&["GET", key]),
        "hash" => request(&["HGETALL", key]),
        "set" => request(&["SMEMBERS", key]),
        "zset" => request(&["ZRANGE", key, "0", "-1", "WITHSCORES"]),
        "list" => request(&["LRANGE", key, "0", "-1"]),
        _ => request(&["XINFO", "STREAM", key, "FULL", "COUNT", "0"]),
    }
}

/// Normalizes a reply for comparison: member order, score formatting and `skipped` fields are ignored.
fn canonical(kind: &str, value: &Value, skipped: &[Value]) -> Vec<String> {
    let Value::Many(items) = value else {
        return vec![if let Value::Text(bytes) = value {
            bytes.escape_ascii().to_string()
        } else {
            format!("{value:?}")
        }];
    };
    let score = |value: &Value| value.text().parse::<f64>().unwrap();
    let mut lines: Vec<String> = match kind {
        "hash" => items
            .chunks(2)
            .map(|pair| format!("{} {}", pair[0].text(), pair[1].text()))
            .collect(),
        "zset" => items
            .chunks(2)
            .map(|pair| format!("{} {:e}", pair[0].text(), score(&pair[1])))
            .collect(),
        _ => {
            let kept = items
                .chunks(2)
                .filter(|pair| !skipped.contains(&pair[0]))
                .flatten();
            kept.flat_map(|item| canonical(kind, item, skipped))
                .collect()
        }
    };
    if kind == "hash" || kind == "set" {
        lines.sort();
    }
    lines
}
