//! Compares `ACL` with Redis. Its replies vary between versions, so `acl.txt` records those of Redis 7.2. `REDYNAMO_RECORD=1`
//! rewrites the file from a redis-server of that version.

use std::collections::BTreeMap;

use bytes::Bytes;
use redynamo::resp::Protocol;

use super::calls::Caller;
use super::script::words;
use super::servers::Server;
use super::wire::Frame;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/differential/acl.txt");

/// Replays `dialogue` and returns it with this server's replies. `name> command` is sent on the connection of that name.
fn replay(server: &Server, dialogue: &str) -> String {
    let mut connections = BTreeMap::new();
    let mut replayed = String::new();
    for line in dialogue.lines().filter(|line| !line.starts_with(' ')) {
        replayed += &format!("{line}\n");
        let Some((name, command)) = line.split_once("> ") else {
            continue;
        };
        let protocol = if name.ends_with('3') {
            Protocol::Resp3
        } else {
            Protocol::Resp2
        };
        let connection = connections
            .entry(name)
            .or_insert_with(|| server.connect(protocol));
        let reply = match connection.try_call(&words(command)) {
            // Cut `ACL LOG` entries off at `age-seconds`: the times and addresses that follow vary.
            Ok(reply) => String::from_utf8_lossy(&reply)
                .split("age-seconds")
                .next()
                .unwrap()
                .replace("\r\n", "¶"),
            Err(_) => "closed".to_owned(),
        };
        replayed += &format!("  {reply}\n");
    }
    replayed
}

#[test]
fn acl_replies_match_redis_7_2_byte_for_byte() {
    let mut dialogue = std::fs::read_to_string(PATH).unwrap();
    if std::env::var_os("REDYNAMO_RECORD").is_some() {
        let redis = Server::redis();
        let info = redis.connect(Protocol::Resp2).call(&words("INFO server"));
        assert!(
            String::from_utf8_lossy(&info).contains("redis_version:7.2."),
            "recording needs a redis-server 7.2"
        );
        dialogue = replay(&redis, &dialogue);
        std::fs::write(PATH, &dialogue).unwrap();
    }
    let replayed = replay(&Server::ours(), &dialogue);
    let differing: Vec<_> = (1..)
        .zip(dialogue.lines().zip(replayed.lines()))
        .filter(|(_, (a, b))| a != b)
        .collect();
    assert!(differing.is_empty(), "{differing:#?}");
}

/// Normalizes an `ACL DRYRUN` reply by removing the parts that differ between Redis 7.0 and 7.2: the user's name, and the rest of
/// a key after a zero byte.
fn verdict(reply: &Bytes) -> String {
    let said = Frame::parse(reply)
        .text()
        .rsplit("permissions")
        .next()
        .unwrap()
        .to_owned();
    match (said.find('\0'), said.rfind('\'')) {
        (Some(zero), Some(quote)) => [&said[..zero], &said[quote..]].concat(),
        _ => said,
    }
}

/// Checks, with random options, which arguments count as keys and whether each needs read or write permission.
#[test]
#[ignore = "needs redis-server"]
fn commands_require_the_same_acl_permissions_as_in_redis() {
    let redis = Server::redis();
    let ours = Server::ours();
    let [mut real, mut own] = [&redis, &ours].map(|server| server.connect(Protocol::Resp2));
    let users = [
        "+@all",
        "+@all %R~*",
        "+@all %W~*",
        "+@all %R~* %W~*",
        "~* +@read +@fast -@hash",
        "~* +@write -@slow +@set",
    ];
    for (name, rules) in users.iter().enumerate() {
        let set = words(&format!("ACL SETUSER {name} {rules}"));
        assert_eq!(real.call(&set), own.call(&set));
    }
    let mut caller =
        Caller::new(|name| real.call(&words(&format!("COMMAND INFO {name}"))).len() > 20);
    let mut differing = BTreeMap::new();
    for seed in 0..10_000 {
        caller.begin(seed);
        let call = caller.call();
        // Skip invalid commands, whose keys do not matter, and two quirks of Redis: it finds no key in a PFMERGE without sources,
        // and `%R~*` does not match the empty key.
        if real.call(&call).starts_with(b"-")
            || (call[0] == "pfmerge" && call.len() == 2)
            || call.iter().any(Bytes::is_empty)
        {
            continue;
        }
        let asked: Vec<_> = (0..users.len())
            .map(|name| [words(&format!("ACL DRYRUN {name}")), call.clone()].concat())
            .collect();
        let [theirs, mine] = [&mut real, &mut own]
            .map(|to| to.pipeline(&asked).iter().map(verdict).collect::<Vec<_>>());
        if theirs != mine {
            differing.insert(
                call[0].clone(),
                format!("{call:?}: {theirs:?} and {mine:?}"),
            );
        }
    }
    assert!(differing.is_empty(), "{differing:#?}");
}
