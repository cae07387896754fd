//! Which room may import which, and the words that only some rooms may use.

use super::source::{Source, check, sources};

/// The rooms of `src/` from the ground up: one imports only those before it, and itself.
///
/// `metrics` and `config` lie low because they know of nobody; `commands` lies below `replica` and `replication` because a
/// command is a pure function over rows, however they are stored or shipped. `sim` stands beside `server` and `runtime` and
/// instead of them: it may know of neither, see [`FORBIDDEN`].
const ROOMS: &[&str] = &[
    "base",
    "memory",
    "causality",
    "ring",
    "resp",
    "rdb",
    "lua",
    "model",
    "commands",
    "metrics",
    "config",
    "tls",
    "storage",
    "replica",
    "cluster",
    "peer",
    "env",
    "replication",
    "node",
    "sim",
    "server",
    "runtime",
    "log",
    "cli",
];

/// Imports that the order of the rooms would allow: from, of, why not.
const FORBIDDEN: &[(&str, &str, &str)] = &[
    (
        "server",
        "sim",
        "the program holds nothing of the test world",
    ),
    (
        "runtime",
        "sim",
        "the program holds nothing of the test world",
    ),
    ("cli", "sim", "the program holds nothing of the test world"),
    (
        "causality",
        "ring",
        "causality knows nothing of where data lies",
    ),
    (
        "replica",
        "commands",
        "what is stored and shipped is rows, never a command",
    ),
    (
        "storage",
        "commands",
        "what is stored and shipped is rows, never a command",
    ),
    (
        "storage",
        "resp",
        "what is stored and shipped is rows, never a command",
    ),
];

/// Words that only these rooms say, outside of tests.
const RESERVED: &[(&str, &[&str], &str)] = &[
    (
        "tokio::net",
        &["runtime", "server", "tls"],
        "sockets end where the node begins",
    ),
    (
        "std::net::Tcp",
        &["cli", "runtime", "server"],
        "sockets end where the node begins",
    ),
    (
        "socket2::",
        &["runtime", "server"],
        "sockets end where the node begins",
    ),
    (
        "crate::tls",
        &["cli", "runtime", "server", "storage", "tls"],
        "sockets end where the node begins; storage has the client for buckets",
    ),
    ("fjall::", &["storage"], "other rooms know a Store"),
    ("redis_protocol::", &["resp"], "other rooms know a Reply"),
    (
        "SystemTime",
        &["log", "runtime", "server"],
        "time comes through Env, so that the simulator rules it",
    ),
    (
        "std::time::Instant",
        &["cli", "log", "runtime", "server", "storage"],
        "tokio's clock is the one that the simulator rules",
    ),
    (
        "tokio::spawn",
        &["cli", "runtime", "server", "sim"],
        "tasks begin through Env, so that the simulator orders them",
    ),
    (
        "spawn_blocking",
        &["cli", "runtime", "server", "sim", "tls"],
        "tasks begin through Env, so that the simulator orders them",
    ),
    (
        "std::thread",
        &["cli", "runtime", "server", "storage"],
        "tasks begin through Env, so that the simulator orders them",
    ),
    (
        "getrandom::",
        &["runtime", "server"],
        "chance comes through Env, so that a seed is a run",
    ),
    (
        "dashmap::",
        &["runtime", "server"],
        "its order is another one in each run",
    ),
    (
        "tokio::fs",
        &[],
        "files belong to the store, which has threads of its own",
    ),
];

/// Imports of rooms that lie above, or that are forbidden.
fn imports(source: &Source) -> Vec<String> {
    let Some(room) = source.room() else {
        return Vec::new();
    };
    if ["lib", "main"].contains(&room) {
        return Vec::new();
    }
    let Some(height) = ROOMS.iter().position(|known| *known == room) else {
        return vec![source.report(
            1,
            &format!("the room '{room}' has no place in the order of rooms"),
        )];
    };
    let mut found = Vec::new();
    for (line, code) in source.code() {
        for rest in code.split("crate::").skip(1) {
            let other: String = rest
                .chars()
                .take_while(|c| c.is_alphanumeric() || *c == '_')
                .collect();
            if other.is_empty() {
                found.push(source.report(
                    line,
                    "rooms are imported one by one, so that this test sees them",
                ));
            }
            if ROOMS
                .iter()
                .position(|known| *known == other)
                .is_some_and(|of| of > height)
            {
                found.push(source.report(
                    line,
                    &format!("'{room}' lies below '{other}' and may not know of it"),
                ));
            }
            let forbidden = FORBIDDEN
                .iter()
                .find(|(from, of, _)| *from == room && *of == other);
            found.extend(
                forbidden.map(|(.., why)| {
                    source.report(line, &format!("'{room}' and '{other}': {why}"))
                }),
            );
        }
    }
    found
}

/// Words that another room keeps for itself.
fn reserved_words(source: &Source) -> Vec<String> {
    let Some(room) = source.room().filter(|_| !source.is_test()) else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for (line, code) in source.code() {
        for (word, rooms, why) in RESERVED {
            if says(code, word) && !rooms.contains(&room) {
                found.push(source.report(line, &format!("'{word}' in '{room}': {why}")));
            }
        }
    }
    found
}

/// Whether a line says a word; `std::time::{Duration, Instant}` says `std::time::Instant`.
fn says(code: &str, word: &str) -> bool {
    let in_braces = || {
        let (path, name) = word.rsplit_once("::")?;
        let list = code.split(&format!("{path}::{{")).nth(1)?;
        list.split(['{', '}', ','])
            .any(|item| !name.is_empty() && item.trim() == name)
            .then_some(())
    };
    code.contains(word) || in_braces().is_some()
}

#[test]
fn rooms_know_only_of_rooms_below_them() {
    check(imports);
}

#[test]
fn every_room_has_its_place_and_every_place_its_room() {
    let sources = sources();
    for room in ROOMS {
        assert!(
            sources.iter().any(|source| source.room() == Some(room)),
            "there is no room '{room}'"
        );
    }
}

#[test]
fn words_stay_in_their_rooms() {
    check(reserved_words);
}

#[test]
fn what_is_planted_is_found() {
    let found =
        |rule: fn(&Source) -> Vec<String>, path: &str, text: &str| rule(&Source::new(path, text));
    let import = |path, text| found(imports, path, text);
    assert_eq!(
        import(
            "src/ring/mod.rs",
            "//! x\nuse crate::base::num;\nuse crate::node::Node;\n"
        ),
        ["src/ring/mod.rs:3: 'ring' lies below 'node' and may not know of it"]
    );
    assert_eq!(
        import("src/env.rs", "fn f(x: &crate::server::Server) {}").len(),
        1
    );
    assert_eq!(
        import("src/ring/a.rs", "use crate::{node::Node, base::num};").len(),
        1
    );
    assert_eq!(import("src/cupboard.rs", "").len(), 1);
    assert_eq!(
        import("src/commands/get.rs", "use crate::metrics;").len(),
        1,
        "who runs a command counts"
    );
    assert_eq!(
        import("src/runtime/a.rs", "use crate::sim::World;").len(),
        1
    );
    assert!(
        import(
            "src/node/a.rs",
            "use crate::node::b;\nuse crate::base::id;\n// crate::runtime is above\n"
        )
        .is_empty()
    );
    assert!(
        import(
            "src/node/a.rs",
            "#[cfg(test)]\nmod tests { use crate::runtime::x; }"
        )
        .is_empty()
    );

    let word = |path, text| found(reserved_words, path, text);
    assert_eq!(word("src/node/a.rs", "use tokio::net::TcpStream;").len(), 1);
    assert_eq!(
        word("src/node/a.rs", "use std::time::{Duration, Instant};").len(),
        1
    );
    assert_eq!(
        word("src/replica/a.rs", "let now = SystemTime::now();").len(),
        1
    );
    assert_eq!(word("src/replica/a.rs", "use ::fjall::Database;").len(), 1);
    assert!(
        word(
            "src/node/a.rs",
            "use tokio::time::Instant;\nuse std::time::Duration;"
        )
        .is_empty()
    );
    assert!(word("src/storage/fjall.rs", "use ::fjall::Database;").is_empty());
    assert!(
        word(
            "src/resp/encode.rs",
            "#[cfg(test)]\nmod tests { use redis_protocol::resp2; }"
        )
        .is_empty()
    );
}
