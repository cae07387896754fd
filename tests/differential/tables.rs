//! Compares the command tables with Redis' command metadata.

use std::collections::BTreeSet;

use bytes::Bytes;
use redynamo::base::limits::MAX_STRING_BYTES;
use redynamo::commands::core::spec::{Flags, Group, Keys, Spec};
use redynamo::commands::{
    all, bitmap, generic, geo, hash, hyperloglog, list, resolve, set, stream, string, zset,
};
use redynamo::resp::{Protocol, Reply};

use super::newer::is_newer;
use super::servers::Server;
use super::wire::{Connection, Frame};

/// Commands whose declaration is not that of Redis 7.0, with the reason.
const DECLARED_OTHERWISE: &[(&str, &str)] = &[
    ("georadius", "its keys are found by a function"),
    ("georadiusbymember", "its keys are found by a function"),
    ("migrate", "its keys are found by a function"),
    (
        "sort",
        "Redis does not say where the key stands that it writes to",
    ),
    ("wait", "Redis 7.2 allows it in scripts"),
    ("blmove", "Redis 7.2 lets scripts call it"),
    ("blpop", "Redis 7.2 lets scripts call it"),
    ("brpop", "Redis 7.2 lets scripts call it"),
    ("brpoplpush", "Redis 7.2 lets scripts call it"),
    ("bzpopmax", "Redis 7.2 lets scripts call it"),
    ("bzpopmin", "Redis 7.2 lets scripts call it"),
    ("waitaof", "Redis 7.2 brought it"),
    ("zrank", "Redis 7.2 answers the score as well"),
    ("zrevrank", "Redis 7.2 answers the score as well"),
];

/// Returns the data commands that Redis 7.2 also has, including subcommands.
fn shared() -> impl Iterator<Item = &'static Spec> {
    let sets = [set::TABLE, zset::TABLE, geo::TABLE, list::TABLE];
    let others = [
        string::TABLE,
        bitmap::TABLE,
        hyperloglog::TABLE,
        hash::TABLE,
        stream::TABLE,
        generic::TABLE,
    ];
    let tables = sets.into_iter().chain(others).flatten();
    tables
        .flat_map(|spec| [spec].into_iter().chain(spec.children))
        .filter(|spec| !is_newer(spec))
}

#[test]
#[ignore = "needs redis-server"]
fn commands_are_declared_as_redis_declares_them() {
    let redis = Server::redis();
    let mut redis = redis.connect(Protocol::Resp2);
    for spec in shared() {
        let name = spec.full_name();
        let theirs = Declared::by_redis(&mut redis, &name);
        let otherwise = DECLARED_OTHERWISE.iter().any(|(named, _)| *named == name);
        assert_eq!(
            theirs != Some(Declared::by_us(spec)),
            otherwise,
            "{name}: Redis says {theirs:?}"
        );
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Declared {
    arity: i64,
    flags: BTreeSet<String>,
    /// The first key position, the last key position and the step, as in `COMMAND INFO`.
    keys: [i64; 3],
}

impl Declared {
    fn by_us(spec: &Spec) -> Declared {
        let keys = match spec.keys {
            Keys::Range { first, last, step } => [first as i64, last as i64, step as i64],
            Keys::Counted { beside: true, .. } => [1; 3],
            _ => [0; 3],
        };
        Declared {
            arity: spec.arity.into(),
            flags: spec.flags.names().map(str::to_owned).collect(),
            keys,
        }
    }

    fn by_redis(redis: &mut Connection, name: &str) -> Option<Declared> {
        let words = ["COMMAND", "INFO", name].map(|word| Bytes::copy_from_slice(word.as_bytes()));
        let Frame::Many(_, answers) = Frame::parse(&redis.call(&words)) else {
            panic!("an array")
        };
        let [Frame::Many(_, facts)] = answers.as_slice() else {
            return None;
        };
        let number = |at: usize| facts[at].text().parse::<i64>().unwrap();
        Some(Declared {
            arity: number(1),
            flags: facts[2].items().iter().map(Frame::text).collect(),
            keys: [number(3), number(4), number(5)],
        })
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_wrong_number_of_arguments_is_refused_as_redis_refuses_it() {
    let redis = Server::redis();
    let mut redis = redis.connect(Protocol::Resp2);
    for spec in shared().filter(|spec| spec.name != "WAITAOF") {
        let name: Vec<Bytes> = spec
            .full_name()
            .split('|')
            .map(|word| Bytes::from(word.to_owned()))
            .collect();
        let least = usize::from(spec.arity.unsigned_abs());
        for count in [name.len(), least - 1, least + 1] {
            let mut args = name.clone();
            args.resize(count.max(name.len()), Bytes::from_static(b"k"));
            let refused = resolve(&args).map_err(|error| error.into_reply());
            let Err(Reply::Error(text)) = refused else {
                continue;
            };
            let theirs = redis.call(&args);
            assert_eq!(
                theirs,
                Bytes::from([b"-", &text[..], b"\r\n"].concat()),
                "{args:?}"
            );
        }
    }
}

#[test]
#[ignore = "needs redis-server"]
fn unknown_commands_get_the_same_error_as_in_redis() {
    let redis = Server::redis();
    let mut redis = redis.connect(Protocol::Resp2);
    let long = "x".repeat(200);
    let calls: [&[&str]; 9] = [
        &["nonsense"],
        &["Nonsense", "a", "b c", ""],
        &[&long],
        &["nonsense", &long, "never shown"],
        &["nonsense", &long[..100], &long[..100], "never shown"],
        &["get\0more", "cut\0off"],
        &["", ""],
        &["object", "nonsense", "k"],
        &["OBJECT", &long],
    ];
    for words in calls {
        let args: Vec<Bytes> = words
            .iter()
            .map(|word| Bytes::copy_from_slice(word.as_bytes()))
            .collect();
        let Err(error) = resolve(&args) else {
            panic!("{words:?} is a command")
        };
        let Reply::Error(text) = error.into_reply() else {
            panic!("an error")
        };
        assert_eq!(
            redis.call(&args),
            Bytes::from([b"-", &text[..], b"\r\n"].concat()),
            "{words:?}"
        );
    }
}

#[test]
#[ignore = "needs redis-server"]
fn the_maximum_string_length_matches_redis() {
    let redis = Server::redis();
    let mut redis = redis.connect(Protocol::Resp2);
    let args = [&b"CONFIG"[..], b"GET", b"proto-max-bulk-len"].map(Bytes::from_static);
    assert_eq!(
        Frame::parse(&redis.call(&args)).items()[1].text(),
        MAX_STRING_BYTES.to_string()
    );
}

#[test]
#[ignore = "needs redis-server"]
fn dynamo_command_names_do_not_collide_with_redis_commands() {
    let redis = Server::redis();
    let mut redis = redis.connect(Protocol::Resp2);
    for spec in all().filter(|spec| spec.group == Group::Dynamo) {
        assert_eq!(
            Declared::by_redis(&mut redis, &spec.full_name()),
            None,
            "{}",
            spec.name
        );
        assert!(!spec.flags.has(Flags::NO_AUTH));
    }
}
