//! Commands and options added by Redis 8 and Valkey. The files in `newer/` hold recorded replies, so neither server is needed.
//!
//! In the recorded files, each command is followed by its RESP2 reply, and by its RESP3 reply if that differs. The long tests
//! check the files against the binaries in `REDIS_8` and `VALKEY`, and rewrite them if `REDYNAMO_RECORD` is set.

use std::fs;

use redynamo::commands::core::spec::Spec;
use redynamo::commands::resolve;
use redynamo::resp::{Protocol, Reply};

use super::script::words;
use super::servers::{AS_7_2, Server};

/// The options that Redis 7.2 does not have.
pub const OPTIONS: &[&str] = &[
    "ACKED",
    "ANDOR",
    "BYPOLYGON",
    "CLAIM",
    "COUNT",
    "DELREF",
    "DIFF",
    "DIFF1",
    "IDMP",
    "IDMPAUTO",
    "IFDEQ",
    "IFDNE",
    "IFEQ",
    "IFNE",
    "KEEPREF",
    "NOSCORES",
    "NOVALUES",
    "ONE",
];

/// Each file of recorded replies, and the environment variable with the path of the server that produced them.
const FILES: &[(&str, &str)] = &[
    ("fields", "REDIS_8"),
    ("producers", "REDIS_8"),
    ("released", "REDIS_8"),
    ("scripts", "REDIS_8"),
    ("swap", "REDIS_8"),
    ("hotkeys", "REDIS_8"),
    ("string", "REDIS_8"),
    ("streams", "REDIS_8"),
    ("options", "REDIS_8"),
    ("valkey", "VALKEY"),
];

/// Whether a command came after Redis 7.2.
pub fn is_newer(spec: &Spec) -> bool {
    spec.since > "7.2.0"
}

fn path(name: &str) -> String {
    format!(
        "{}/tests/differential/newer/{name}.txt",
        env!("CARGO_MANIFEST_DIR")
    )
}

/// Replays a recorded file, and returns its text with this server's replies.
fn replay(server: &Server, recorded: &str) -> String {
    let lines = || recorded.lines().filter(|line| !line.starts_with(' '));
    let [two, three] = [Protocol::Resp2, Protocol::Resp3].map(|protocol| {
        let mut connection = server.connect(protocol);
        assert_eq!(connection.call(&words("FLUSHALL")), "+OK\r\n");
        let reply = |line: &str| match line.chars().next() {
            None | Some('#') => String::new(),
            _ => format!("    {}\n", connection.call(&words(line)).escape_ascii()),
        };
        lines().map(reply).collect::<Vec<_>>()
    });
    let mut replayed = String::new();
    for ((line, two), three) in lines().zip(&two).zip(&three) {
        replayed.extend([line, "\n", two, if two == three { "" } else { three }]);
    }
    replayed
}

fn check(server: &Server, name: &str) {
    let recorded = fs::read_to_string(path(name)).unwrap();
    let [expected, seen] =
        [&recorded, &replay(server, &recorded)].map(|text| text.replace("\n ", " "));
    let pairs = expected.lines().zip(seen.lines());
    let wrong: Vec<_> = pairs
        .filter(|(a, b)| a != b)
        .map(|(a, b)| format!("- {a}\n+ {b}"))
        .collect();
    assert!(wrong.is_empty(), "{name}:\n{}", wrong.join("\n"));
}

#[test]
fn a_node_and_a_cluster_match_the_recorded_replies_of_redis_8_and_valkey() {
    let (node, cluster) = (Server::ours(), Server::our_cluster());
    for (name, _) in FILES {
        check(&node, name);
        check(&cluster[0], name);
    }
}

/// The packaged Redis servers lack the JSON and Bloom modules, so the long tests skip these files. Each file states the source of
/// its replies.
#[test]
fn json_and_bloom_filters_give_the_expected_replies() {
    let (node, cluster) = (Server::ours(), Server::our_cluster());
    for name in ["json", "bloom"] {
        check(&node, name);
        check(&cluster[0], name);
    }
}

#[test]
fn the_reported_redis_version_is_consistent_and_can_be_set_to_7_2() {
    for (settings, version, fields) in [(&[][..], "8.8.0", "*32"), (AS_7_2, "7.2.4", "*20")] {
        let node = Server::ours_with(settings);
        let mut connection = node.connect(Protocol::Resp2);
        let mut ask = |line| connection.call(&words(line)).escape_ascii().to_string();
        for line in [
            "INFO server",
            "HELLO",
            "LOLWUT",
            "EVAL 'return redis.REDIS_VERSION' 0",
        ] {
            assert!(ask(line).contains(version), "{line}");
        }
        ask("XADD s IDMP producer name * f v");
        assert!(ask("XINFO STREAM s").starts_with(fields));
    }
}

#[test]
fn errors_for_unsupported_commands_name_the_missing_feature() {
    for (line, ending) in [
        (
            "ft.spellcheck index word",
            "not support this part of search",
        ),
        ("TS.ADD k * 1", "not support time series"),
        ("VADD k", "not support vector sets"),
        ("ARNEXT k", "not support arrays"),
        ("FT k", "beginning with: 'k' "),
    ] {
        let reply = resolve(&words(line))
            .map(drop)
            .map_err(|error| error.into_reply());
        assert!(
            matches!(&reply, Err(Reply::Error(it)) if it.starts_with(b"ERR unknown command") && it.ends_with(ending.as_bytes())),
            "{reply:?}"
        );
    }
}

mod long {
    use super::*;
    use crate::calls::Caller;
    use crate::fuzz::compare;

    /// Groups of commands that are new or extended in Redis 8, with older commands that populate and read their keys.
    const FAMILIES: [&str; 4] = [
        "HSET HGETALL HEXPIRE HPEXPIRE HEXPIREAT HPEXPIREAT HPERSIST HGETDEL HGETEX HSETEX",
        "SET GET DELEX DIGEST MSETEX INCREX INCR APPEND PTTL",
        "XADD XTRIM XDELEX XACKDEL XGROUP|CREATE XREADGROUP XACK XRANGE XLEN XPENDING XNACK XCFGSET XREAD",
        "SETBIT BITOP BITFIELD_RO HSET HSCAN ZADD ZUNION ZINTER ZUNIONSTORE ZINTERSTORE",
    ];

    #[test]
    #[ignore = "long: needs Redis 8.8 and Valkey 9.1"]
    fn redis_8_and_valkey_match_their_recorded_replies() {
        for (name, variable) in FILES {
            let server = Server::named_by(variable);
            if std::env::var_os("REDYNAMO_RECORD").is_some() {
                let replayed = replay(&server, &fs::read_to_string(path(name)).unwrap());
                fs::write(path(name), replayed).unwrap();
            }
            check(&server, name);
        }
    }

    #[test]
    #[ignore = "long: needs Redis 8.8"]
    fn random_commands_on_a_node_and_a_cluster_get_the_same_replies_as_on_redis_8() {
        let (redis, node, cluster) = (
            Server::named_by("REDIS_8"),
            Server::ours(),
            Server::our_cluster(),
        );
        for ours in [&node, &cluster[0]] {
            for family in FAMILIES {
                // Redis 8.8 replies twice to a SET with GET and a malformed digest.
                let caller =
                    Caller::without(&["GET"], |name| family.split(' ').any(|it| it == name));
                compare(&redis, ours, caller, |_, _, _, _| false);
            }
        }
    }
}
