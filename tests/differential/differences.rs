//! Intentional differences from Redis 7.0, with reasons. A test fails if a listed command does not differ as described, so the
//! list cannot go stale.

use bytes::Bytes;
use redynamo::commands::resolve;

use super::wire::Frame;

/// A line of a test script whose reply intentionally differs from Redis'.
pub struct Difference {
    line: &'static str,
    /// The expected prefix of redynamo's reply.
    ours: &'static str,
    why: &'static str,
}

const ENCODING: &str =
    "nothing is kept in Redis' encodings: the answer is that of a string written whole";
const DAMAGED: &str = "what is damaged is found before something is added to it";
const CURSOR: &str = "no scan returns a cursor with a sign or above 2^63, so one is refused rather than wrapped around";

const WORDS: &str = "help is drawn from the tables, in our own words";
const LATER: &str = "Redis 7.2 brought it, the one compared with is 7.0";
const DEPTH: &str =
    "each level takes room on the stack of a thread that serves clients: 200 are enough";

const MODULES: &str = "JSON, Bloom filters and search are listed as modules, as in Redis 8";

const DIFFERENCES: &[Difference] = &[
    Difference {
        line: "MODULE LIST",
        ours: "*3\r\n",
        why: MODULES,
    },
    Difference {
        line: "INFO modules",
        ours: "",
        why: MODULES,
    },
    Difference {
        line: "INFO cluster modules",
        ours: "",
        why: MODULES,
    },
    Difference {
        line: "PFADD runs a",
        ours: "-INVALIDOBJ Corrupted HLL object detected\r\n",
        why: DAMAGED,
    },
    Difference {
        line: "EVAL 'local t = {} t[1] = t return {pcall(cjson.encode, t)}' 0",
        ours: "*2\r\n",
        why: DEPTH,
    },
    Difference {
        line: r#"EVAL 'return redis.call("BLPOP", KEYS[1], 0)' 1 waited"#,
        ours: "*2\r\n$6\r\nwaited\r\n$1\r\na\r\n",
        why: LATER,
    },
    Difference {
        line: r#"EVAL 'return redis.call("BLPOP", KEYS[1], 0)' 1 {waited}"#,
        ours: "",
        why: LATER,
    },
    Difference {
        line: "OBJECT HELP",
        ours: "*11\r\n+OBJECT <subcommand> [<arg> [value]",
        why: WORDS,
    },
    Difference {
        line: "OBJECT help",
        ours: "*11\r\n+OBJECT <subcommand> [<arg> [value]",
        why: WORDS,
    },
    Difference {
        line: "CLIENT HELP",
        ours: "*39\r\n+CLIENT <subcommand> [<arg> [value]",
        why: WORDS,
    },
    Difference {
        line: "CLIENT NO-TOUCH on",
        ours: "+OK\r\n",
        why: LATER,
    },
    Difference {
        line: "CLIENT SETINFO lib-name library",
        ours: "+OK\r\n",
        why: LATER,
    },
    Difference {
        line: "OBJECT ENCODING appended",
        ours: "$3\r\nint\r\n",
        why: ENCODING,
    },
    Difference {
        line: "OBJECT ENCODING ranged",
        ours: "$6\r\nembstr\r\n",
        why: ENCODING,
    },
    Difference {
        line: "OBJECT ENCODING floated",
        ours: "$3\r\nint\r\n",
        why: ENCODING,
    },
    Difference {
        line: "OBJECT REFCOUNT floated",
        ours: ":2147483647\r\n",
        why: ENCODING,
    },
    Difference {
        line: "SCAN -1 MATCH nothing",
        ours: "-ERR invalid cursor\r\n",
        why: CURSOR,
    },
    Difference {
        line: "SCAN +0 COUNT 1000",
        ours: "-ERR invalid cursor\r\n",
        why: CURSOR,
    },
    Difference {
        line: "SCAN '' COUNT 1000",
        ours: "-ERR invalid cursor\r\n",
        why: CURSOR,
    },
    Difference {
        line: "SCAN 18446744073709551615 MATCH nothing",
        ours: "-ERR invalid cursor\r\n",
        why: CURSOR,
    },
    Difference {
        line: "WAIT 0 9223372036854775807",
        ours: "-ERR timeout is out of range\r\n",
        why: "Redis 7.2 refuses a timeout that overflows its clock, 7.0 does not",
    },
    Difference {
        line: r#"SET k v "NX\x00""#,
        ours: "-ERR syntax error\r\n",
        why: "an option is its whole word; Redis reads some up to a NUL byte",
    },
    Difference {
        line: "ZRANK r d WITHSCORE",
        ours: "*2\r\n:3\r\n",
        why: LATER,
    },
    Difference {
        line: "ZREVRANK r none WITHSCORE",
        ours: "",
        why: LATER,
    },
    Difference {
        line: "ZRANK r d SCORE",
        ours: "-ERR syntax error\r\n",
        why: LATER,
    },
    Difference {
        line: "WAITAOF 0 0 0",
        ours: "*2\r\n",
        why: LATER,
    },
    Difference {
        line: "XADD full 5-* f v",
        ours: "-ERR The ID specified in XADD is equal",
        why: LATER,
    },
    Difference {
        line: "XSETID t 10-0",
        ours: "-ERR The ID specified in XSETID is smaller than current",
        why: LATER,
    },
    Difference {
        line: "XREAD STREAMS a b 0",
        ours: "-ERR Unbalanced 'xread' list of streams",
        why: LATER,
    },
    Difference {
        line: "LREM r -9223372036854775808 a",
        ours: "-ERR value is out of range, value must",
        why: LATER,
    },
    Difference {
        line: "LPOS p 3 RANK -9223372036854775808",
        ours: "-ERR value is out of range, value must",
        why: LATER,
    },
    Difference {
        line: "BLPOP none 99999999999999999999",
        ours: "-ERR timeout is out of range\r\n",
        why: LATER,
    },
    Difference {
        line: "BLPOP none inf",
        ours: "-ERR timeout is out of range\r\n",
        why: LATER,
    },
    Difference {
        line: "BLPOP none 1e400",
        ours: "-ERR timeout is not a float or out of range\r\n",
        why: LATER,
    },
    Difference {
        line: "XREADGROUP GROUP g carol COUNT 1 STREAMS a b >",
        ours: "-ERR Unbalanced 'xreadgroup' list of streams",
        why: LATER,
    },
];

/// A class of commands whose replies intentionally differ from Redis', matched by name and reply prefixes.
struct Explained {
    /// The command name. An empty name matches every command.
    name: &'static str,
    /// The prefix of Redis' reply.
    redis: &'static str,
    /// The prefix of redynamo's reply.
    ours: &'static str,
    #[allow(dead_code, reason = "for whoever reads it")]
    why: &'static str,
}

const GIVEN: &str = "Redis 8 believes no group to have been given more than there ever was, and knows the lag of an \
                     empty stream";
const SLOTS: &str =
    "keys of several slots are asked one after the other, each for all that concerns it";

const EXPLAINED: &[Explained] = &[
    Explained {
        name: "XINFO|GROUPS",
        redis: "*",
        ours: "*",
        why: GIVEN,
    },
    Explained {
        name: "XINFO|STREAM",
        redis: "*",
        ours: "*",
        why: GIVEN,
    },
    Explained {
        name: "SSCAN",
        redis: "-WRONGTYPE",
        ours: "-ERR invalid cursor\r\n",
        why: CURSOR,
    },
    Explained {
        name: "HSCAN",
        redis: "-WRONGTYPE",
        ours: "-ERR invalid cursor\r\n",
        why: CURSOR,
    },
    Explained {
        name: "ZSCAN",
        redis: "-WRONGTYPE",
        ours: "-ERR invalid cursor\r\n",
        why: CURSOR,
    },
    Explained {
        name: "PFADD",
        redis: ":",
        ours: "-INVALIDOBJ",
        why: DAMAGED,
    },
    Explained {
        name: "XREADGROUP",
        redis: "-ERR Invalid stream ID",
        ours: "-NOGROUP",
        why: SLOTS,
    },
    Explained {
        name: "XSETID",
        redis: "+OK",
        ours: "-ERR The ID specified in XSETID is smaller than current",
        why: LATER,
    },
    Explained {
        name: "SSCAN",
        redis: "*2\r\n",
        ours: "-ERR invalid cursor\r\n",
        why: CURSOR,
    },
    Explained {
        name: "HSCAN",
        redis: "*2\r\n",
        ours: "-ERR invalid cursor\r\n",
        why: CURSOR,
    },
    Explained {
        name: "ZSCAN",
        redis: "*2\r\n",
        ours: "-ERR invalid cursor\r\n",
        why: CURSOR,
    },
    Explained {
        name: "",
        redis: "-ERR timeout is negative",
        ours: "-ERR timeout is out of range",
        why: LATER,
    },
    Explained {
        name: "ZRANK",
        redis: "-ERR wrong number of arguments",
        ours: "",
        why: LATER,
    },
    Explained {
        name: "ZREVRANK",
        redis: "-ERR wrong number of arguments",
        ours: "",
        why: LATER,
    },
    Explained {
        name: "XREAD",
        redis: "-ERR Unbalanced XREAD list",
        ours: "-ERR Unbalanced 'xread' list",
        why: LATER,
    },
    Explained {
        name: "XREADGROUP",
        redis: "-ERR Unbalanced XREAD list",
        ours: "-ERR Unbalanced 'xreadgroup' list",
        why: LATER,
    },
];

/// Returns whether the two replies differ in a known, intentional way.
pub fn explains(before: &[Vec<Bytes>], args: &[Bytes], redis: &[u8], ours: &[u8]) -> bool {
    let name = resolve(args)
        .map(|spec| spec.full_name())
        .unwrap_or_default();
    EXPLAINED.iter().any(|explained| {
        applies(explained.why, before, args)
            && (explained.name.is_empty() || name.eq_ignore_ascii_case(explained.name))
            && redis.starts_with(explained.redis.as_bytes())
            && ours.starts_with(explained.ours.as_bytes())
            && (explained.why != GIVEN || differ_in_progress_only(&name, redis, ours))
    })
}

/// Returns whether two `XINFO` replies differ only in the progress of consumer groups. `XINFO STREAM` contains timestamps, so
/// only its structure is compared.
fn differ_in_progress_only(name: &str, redis: &[u8], ours: &[u8]) -> bool {
    // Redis reports `active-time` only since 7.2.
    let names: [&[u8]; 3] = [b"entries-read", b"lag", b"active-time"];
    let rest = |reply: &[u8]| {
        names
            .iter()
            .fold(Frame::parse(reply), |frame, name| frame.without(name))
    };
    let (redis, ours) = (rest(redis), rest(ours));
    if name.eq_ignore_ascii_case("XINFO|STREAM") {
        redis.shape() == ours.shape()
    } else {
        redis == ours
    }
}

/// Returns whether the reason `why` can apply to this command. For example, a HyperLogLog is corrupt only after a command has
/// edited its bytes, and keys with a hash tag never span slots.
fn applies(why: &str, before: &[Vec<Bytes>], args: &[Bytes]) -> bool {
    const DAMAGES: [&str; 5] = ["APPEND", "SETRANGE", "SETBIT", "BITFIELD", "BITOP"];
    let damages = |call: &Vec<Bytes>| resolve(call).is_ok_and(|spec| DAMAGES.contains(&spec.name));
    match why {
        DAMAGED => before
            .iter()
            .any(|call| damages(call) && args.get(1).is_some_and(|key| call.contains(key))),
        GIVEN => before.iter().any(|call| {
            call.first()
                .is_some_and(|name| name.eq_ignore_ascii_case(b"xgroup"))
        }),
        SLOTS => !args.iter().any(|arg| arg.starts_with(b"{")),
        _ => true,
    }
}

/// Looks up the intentional difference for a line of a test script.
pub fn of(line: &str) -> Option<&'static Difference> {
    DIFFERENCES
        .iter()
        .find(|difference| difference.line == line)
}

impl Difference {
    /// Returns a failure message unless the replies differ as this entry describes.
    pub fn check(&self, redis: &[u8], ours: &[u8]) -> Option<String> {
        let as_said = redis != ours && ours.starts_with(self.ours.as_bytes());
        let shown = String::from_utf8_lossy(ours).escape_debug().to_string();
        (!as_said).then(|| {
            format!(
                "{}\n    is to differ, since {};\n    other: {shown}",
                self.line, self.why
            )
        })
    }
}

#[test]
fn every_listed_difference_from_redis_occurs_in_a_test_script() {
    let scripts = super::script::all();
    for difference in DIFFERENCES {
        let mut lines = scripts.iter().flat_map(|script| &script.lines);
        assert!(
            lines.any(|line| line.text() == difference.line),
            "{}",
            difference.line
        );
    }
}
